//! The host agent: maintains this host's session and heartbeats, runs its VMs and serves their consoles.
//!
//! ```text
//!   instance             which boot of which machine this is
//!   hardware             distinguishes this machine from another one with a copy of its disk
//!   heartbeat            opens the session and sends heartbeats, with what this host has (facts)
//!   lease                sends the guard the deadline of leased VMs after every committed heartbeat
//!   vms                  the loop: stored and local state -> core::reconcile -> QEMU and transactions
//!   departure            a shutdown of this host without a quorum
//!   prepare              what a VM needs before its QEMU is started
//!   networks             links and rules for the networks of VMs
//!   room                 the free space of the pools
//!   volumes              the disks of a VM: created once, and removed with it
//!   migration            carries the memory of a running VM to another host
//!   uefi_vars, tpm       the boot entries of a guest, and its TPM, beside its first disk
//!   pool_volumes         all volumes in the pools, also those that no VM has any more
//!   probe                whether a pool that is configured as shared really is
//!   claims               files beside the disks of a leased VM: which host starts it
//!   installer            gives guests the plasmavmc-agent of this host
//!   console              the serial consoles of the VMs
//! ```
//! Must never: write without a session, start a VM that it has not claimed, or end a QEMU because the server stops.

mod claims;
mod console;
mod departure;
pub mod facts;
mod hardware;
mod heartbeat;
mod installer;
pub mod instance;
mod lease;
pub mod migration;
mod named_files;
mod networks;
mod owners;
pub mod pool_volumes;
mod prepare;
mod probe;
mod room;
#[cfg(test)]
mod tests;
mod tpm;
mod uefi_vars;
mod vms;
mod volumes;

use plasmavmc_store::Store;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::{NonZeroU32, NonZeroU64};
use std::path::PathBuf;
use std::sync::Arc;

use chainfire::kv::Kv;
use plasmavmc_core::session::Rights;
use plasmavmc_kvm::accel;
use plasmavmc_kvm::machine::SharedHost;
use plasmavmc_kvm::refused::Refused;
use plasmavmc_storage::catalogue::{Catalogue, CatalogueError};
use plasmavmc_types::{HostId, PoolName};
use rustls::ClientConfig;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub use console::{Attached, ConsoleError, ConsoleHub, Keyboard};
pub use departure::LocalDeparture;
pub use facts::CapacityRule;
pub use installer::Installer;
pub use plasmavmc_disks::pools::Pool;
pub use plasmavmc_disks::replicas::Keepers;

use claims::Claimant;
use facts::Inventory;
use hardware::Hardware;
use heartbeat::Heartbeats;
use instance::{Instance, InstanceError};
use lease::{GuardLink, GuardSeen};
use networks::Networks;
use plasmavmc_disks::images::Images;
use plasmavmc_disks::layers::Disks;
use plasmavmc_disks::pools::Pools;
use plasmavmc_disks::pools::storage::Storage;
use plasmavmc_store::{Cache, task};
use pool_volumes::PoolVolumes;
use prepare::{Prepares, Provisioner};
use probe::Probes;
use vms::{Books, Vms};

/// Configuration of the host agent.
#[derive(Debug, Clone)]
pub struct AgentConfig {
    /// Directory for the state of this host: the firmware variables of its VMs, its pool ids, what the accelerator
    /// probe found.
    pub state: PathBuf,
    /// The file that holds the instance nonce.
    pub instance: PathBuf,
    pub pools: BTreeMap<PoolName, Pool>,
    /// Directories of files that VMs may name by their path.
    pub files: Vec<PathBuf>,
    pub accelerator: accel::Wanted,
    /// A file with images that the owner of the host offers.
    pub images: Option<PathBuf>,
    /// The plasmavmc-agent that guests get.
    pub guest_agent: Option<PathBuf>,
    /// Searched in `PATH` if absent.
    pub qemu_img: Option<PathBuf>,
    /// Where replicas on this host are written to, if not at its address in the cluster.
    pub storage_address: Option<IpAddr>,
    /// The most MiB per second with which the replica of a disk is brought up to date.
    pub resync_mb: Option<NonZeroU64>,
    /// The part of the time in which a backup may read while guests use their disks.
    pub backup_percent: Option<NonZeroU32>,
    pub capacity: CapacityRule,
    /// Number of QEMUs that may start at the same time; 0 means two per processor.
    pub launches: usize,
}

impl AgentConfig {
    /// Default settings, with all state in one directory.
    pub fn at(directory: impl Into<PathBuf>) -> Self {
        let state = directory.into();
        Self {
            instance: state.join("instance"),
            state,
            pools: BTreeMap::new(),
            files: Vec::new(),
            images: None,
            guest_agent: None,
            accelerator: accel::Wanted::default(),
            qemu_img: None,
            storage_address: None,
            resync_mb: None,
            backup_percent: None,
            capacity: CapacityRule::default(),
            launches: 0,
        }
    }

    fn launches_at_once(&self) -> usize {
        let cpus = || std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        match self.launches {
            0 => cpus().saturating_mul(2).max(2),
            launches => launches,
        }
    }
}

/// What the host agent needs to run.
#[derive(Debug)]
pub struct AgentParts {
    pub host: HostId,
    pub kv: Arc<dyn Kv>,
    pub cache: Cache,
    pub kvm: SharedHost,
    pub config: AgentConfig,
    /// Number of voters of the store, as far as this member knows.
    pub voters: watch::Receiver<usize>,
    /// For connections to other servers.
    pub tls: Arc<ClientConfig>,
    /// Runs the heartbeats and renews the lease, whatever blocks the other threads.
    pub control: tokio::runtime::Handle,
    pub stop: CancellationToken,
}

#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("this host cannot run VMs")]
    Refused(#[from] Refused),
    #[error(transparent)]
    Catalogue(#[from] CatalogueError),
    #[error("cannot determine the instance ID of this host")]
    Instance(#[from] InstanceError),
}

/// The running host agent. QEMUs keep running after it is stopped.
#[derive(Debug)]
pub struct HostAgent {
    images: Images,
    volumes: PoolVolumes,
    consoles: ConsoleHub,
    installer: Installer,
    keepers: Keepers,
    disks: Disks,
    departure: LocalDeparture,
    rights: watch::Receiver<Rights>,
    port_warnings: watch::Sender<Vec<String>>,
    stop: CancellationToken,
    tasks: Vec<JoinHandle<()>>,
}

impl HostAgent {
    /// Starts the host agent. After this call returns, it takes over running VMs as soon as the guard answers, and
    /// makes decisions about VMs as soon as the store answers. If it fails, what runs by then ends.
    pub async fn start(parts: AgentParts) -> Result<Self, AgentError> {
        let stop = parts.stop.child_token();
        let unfinished = stop.clone().drop_guard();
        let instance = Instance::load(&parts.config.instance, instance::boot_id()?, Hardware::own())?;
        let (rights, rights_seen) = watch::channel(Rights::default());
        let (provisioner, networking) = open_provisioner(&parts, &instance, &stop).await?;
        let keepers = start_keepers(&parts, &provisioner, &rights_seen, &stop);
        let (disks, consoles) = start_disks(&parts, &provisioner, &stop);
        let AgentParts { host, kv, cache, .. } = parts;
        let (books, books_seen) = watch::channel(Books::default());
        let probes = Probes::new(host, instance.life.nonce, provisioner.pools());
        let mut inventory = Inventory::new(Arc::clone(&provisioner), probes, cache.clone(), books_seen);
        let (load, load_seen) = watch::channel(inventory.first().await);
        let (guard, guard_seen) = watch::channel(GuardSeen::not_yet());
        let heartbeats = Heartbeats {
            host,
            instance,
            kv: Arc::clone(&kv),
            cache: cache.clone(),
            capacity: parts.config.capacity.own(),
            load: load_seen,
            rights,
            guard: guard_seen,
            stop: stop.clone(),
            complained: None,
        };
        let installer = Installer::new(provisioner.config.guest_agent.clone());
        let (vms, told) = Vms::new(vms::Parts {
            host,
            kv,
            cache,
            provisioner: Arc::clone(&provisioner),
            rights: rights_seen.clone(),
            voters: parts.voters,
            tls: parts.tls,
            books,
            consoles: consoles.clone(),
            installer: installer.clone(),
            keepers: keepers.clone(),
            stop: stop.clone(),
        });
        let link = GuardLink {
            kvm: provisioner.kvm.clone(),
            rights: rights_seen.clone(),
            told: vms.teller(),
            guard,
            stop: stop.clone(),
        };
        let teller = vms.teller();
        let tasks = vec![
            networking,
            parts.control.spawn(task::boxed(keep_session(link, heartbeats))),
            task::spawn(inventory.keep(load, stop.clone())),
            task::spawn(vms.run(told)),
        ];
        unfinished.disarm();
        Ok(Self {
            images: provisioner.images.clone(),
            volumes: PoolVolumes::new(&provisioner, teller.clone()),
            consoles,
            installer,
            keepers,
            disks,
            departure: LocalDeparture(teller),
            rights: rights_seen,
            port_warnings: provisioner.networks.port_warnings(),
            stop,
            tasks,
        })
    }

    /// The consoles of the VMs on this host.
    pub fn consoles(&self) -> ConsoleHub {
        self.consoles.clone()
    }

    /// Gives guests the plasmavmc-agent of this host.
    pub fn installer(&self) -> Installer {
        self.installer.clone()
    }

    /// Keep the copies of replicated disks on this host.
    pub fn keepers(&self) -> Keepers {
        self.keepers.clone()
    }

    /// The layers of the disks on this host.
    pub fn disks(&self) -> Disks {
        self.disks.clone()
    }

    pub fn departure(&self) -> LocalDeparture {
        self.departure.clone()
    }

    /// The images in the pools of this host.
    pub fn images(&self) -> Images {
        self.images.clone()
    }

    /// The volumes in the pools of this host.
    pub fn volumes(&self) -> PoolVolumes {
        self.volumes.clone()
    }

    /// What this host reports about exposed ports that it cannot open.
    pub fn port_warnings(&self) -> watch::Sender<Vec<String>> {
        self.port_warnings.clone()
    }

    /// The session and the lease of this host.
    pub fn rights(&self) -> watch::Receiver<Rights> {
        self.rights.clone()
    }

    /// Stops all tasks and releases the VMs, which keep running.
    pub async fn stop(self) {
        self.stop.cancel();
        for task in self.tasks {
            // The runtime has already reported a panic of the task.
            let _ = task.await;
        }
        // Last, because a download from a silent publisher ends late.
        self.images.ended().await;
    }
}

fn start_disks(parts: &AgentParts, provisioner: &Arc<Provisioner>, stop: &CancellationToken) -> (Disks, ConsoleHub) {
    let machines = ConsoleHub::sampling(stop.clone());
    let disks = Disks {
        host: parts.host,
        store: Store::new(Arc::clone(&parts.kv), parts.cache.clone()),
        context: Arc::clone(&provisioner.disks),
        machines: Arc::clone(&machines.machines),
        tls: Arc::clone(&parts.tls),
    };
    // It may end at any step, as the process may.
    task::spawn(stop.clone().run_until_cancelled_owned(disks.clone().keep_tidy()));
    (disks, machines)
}

fn start_keepers(
    parts: &AgentParts,
    provisioner: &Arc<Provisioner>,
    rights: &watch::Receiver<Rights>,
    stop: &CancellationToken,
) -> Keepers {
    Keepers::start(plasmavmc_disks::replicas::Parts {
        host: parts.host,
        kv: Arc::clone(&parts.kv),
        cache: parts.cache.clone(),
        context: Arc::clone(&provisioner.disks),
        rights: rights.clone(),
        tls: Arc::clone(&parts.tls),
        stop: stop.clone(),
    })
}

/// Opens what prepares VMs for their start. Also returns the task that keeps their networks.
async fn open_provisioner(
    parts: &AgentParts,
    instance: &Instance,
    stop: &CancellationToken,
) -> Result<(Arc<Provisioner>, JoinHandle<()>), AgentError> {
    let AgentParts {
        host,
        kv,
        cache,
        kvm,
        config,
        tls,
        ..
    } = parts;
    let catalogue = Catalogue::load(config.images.as_deref())?;
    let directory = config.state.join("networks");
    let (networks, networking) = Networks::start(*host, cache.clone(), directory, stop.clone());
    let (pools, storage) = (
        Arc::new(Pools::new(config.pools.clone(), &config.state)),
        Storage::default(),
    );
    let images = Images::start(plasmavmc_disks::images::Parts {
        host: *host,
        kv: Arc::clone(kv),
        cache: cache.clone(),
        pools: Arc::clone(&pools),
        storage: storage.clone(),
        qemu_img: config.qemu_img.clone().unwrap_or_else(|| "qemu-img".into()),
        catalogue,
        tls: Arc::clone(tls),
        stop: stop.clone(),
    });
    let claimant = Claimant {
        host: *host,
        instance: instance.clone(),
    };
    let prepares = Prepares {
        pools,
        storage,
        networks,
        images,
    };
    let opened = Provisioner::open(Arc::clone(kvm), config.clone(), claimant, cache.clone(), prepares).await?;
    Ok((Arc::new(opened), networking))
}

async fn keep_session(link: GuardLink, heartbeats: Heartbeats) {
    tokio::join!(link.run(), heartbeats.run());
}
