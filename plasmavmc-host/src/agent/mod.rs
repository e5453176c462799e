//! The host agent: maintains this host's session and heartbeats, runs its VMs and serves their consoles.
//!
//! ```text
//!   instance             which boot of which machine this is
//!   hardware             distinguishes this machine from another one with a copy of its disk
//!   heartbeat            opens the session and writes heartbeats, with what this host has (inventory)
//!   lease                sends the guard the deadline of leased VMs after every renewal
//!   vms                  the loop: stored and local state -> core::reconcile -> QEMU and transactions
//!   shutdown             a shutdown of this host without a quorum
//!   prepare              what a VM needs before its QEMU is started
//!   networks             links and rules for the networks of VMs
//!   ports                tries the ports of the other hosts, to find a firewall
//!   disk_space           the free space of the pools
//!   volumes              the disks of a VM: created once, and removed with it
//!   migration            carries the memory of a running VM to another host
//!   firmware             the boot entries of a guest, and its TPM, beside its first disk
//!   pool_volumes         all volumes in the pools, also those that no VM has any more
//!   probe                whether a pool that is configured as shared really is
//!   claims               files beside the disks of a leased VM: which host starts it
//!   installer            gives guests the plasmavmc-agent of this host
//!   console              the serial consoles of the VMs
//! ```
//! Must never: write without a session, start a VM that it has not claimed, or end a QEMU because the server stops.

mod claims;
mod cluster_pools;
mod console;
mod devices;
mod disk_ownership;
mod disk_space;
mod firmware;
mod hardware;
mod heartbeat;
mod installer;
pub mod instance;
pub mod inventory;
mod lease;
mod limitations;
pub mod migration;
mod networks;
pub mod pool_volumes;
mod ports;
mod prepare;
mod probe;
mod referenced_files;
mod shutdown;
#[cfg(test)]
mod tests;
mod vms;
mod volumes;

use plasmavmc_store::Store;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::{NonZeroU32, NonZeroU64};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use chainfire::kv::Kv;
use plasmavmc_core::session::HostRights;
use plasmavmc_images::catalogue::{Catalogue, CatalogueError};
use plasmavmc_kvm::accel;
use plasmavmc_kvm::machine::SharedHypervisor;
use plasmavmc_kvm::refused::PreflightError;
use plasmavmc_types::{HostId, PoolName, REPLICA_PORTS};
use rustls::ClientConfig;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub use console::{AttachedConsole, ConsoleError, ConsoleHub, ConsoleWriter};
pub use installer::GuestAgentInstaller;
pub use inventory::OvercommitPolicy;
pub use plasmavmc_disks::pools::LocalPool;
pub use plasmavmc_disks::replicas::Keepers;
pub(crate) use ports::blocked_ports;
pub use shutdown::LocalShutdown;

use crate::leases::LeaseService;
use claims::Claimant;
use cluster_pools::ClusterPools;
use hardware::HardwareIds;
use heartbeat::HeartbeatTask;
use instance::{HostInstance, InstanceError};
use inventory::InventoryCollector;
use lease::{GuardHealth, GuardLink};
use networks::HostNetworks;
use plasmavmc_disks::images::ImageManager;
use plasmavmc_disks::layers::DiskManager;
use plasmavmc_disks::pools::Pools;
use plasmavmc_disks::pools::storage::StorageMonitor;
use plasmavmc_store::{Cache, task};
use pool_volumes::PoolVolumes;
use prepare::{Provisioner, ProvisionerDeps};
use vms::{HostUsage, VmManager};

/// Configuration of the host agent.
#[derive(Debug, Clone)]
pub struct AgentConfig {
    /// Directory for the state of this host: the firmware variables of its VMs, its pool ids, what the accelerator
    /// probe found.
    pub state_dir: PathBuf,
    /// The file that holds the instance nonce.
    pub instance_file: PathBuf,
    pub pools: BTreeMap<PoolName, LocalPool>,
    /// Directories of files that VMs may name by their path.
    pub allowed_dirs: Vec<PathBuf>,
    pub accelerator: accel::AccelSetting,
    /// A file with images that the owner of the host offers.
    pub image_catalogue: Option<PathBuf>,
    /// The plasmavmc-agent that guests get.
    pub guest_agent: Option<PathBuf>,
    /// The address on which this host receives replication traffic, if not its cluster address.
    pub storage_address: Option<IpAddr>,
    pub replica_ports: RangeInclusive<u16>,
    /// The bandwidth limit for resyncing the replica of one disk, in MiB/s.
    pub resync_mb: Option<NonZeroU64>,
    /// The least part of the time in which a backup reads while it slows guests down.
    pub backup_percent: Option<NonZeroU32>,
    pub scrub_days: Option<u32>,
    pub capacity: OvercommitPolicy,
}

impl AgentConfig {
    /// Default settings, with all state in one directory.
    pub fn with_state_dir(directory: impl Into<PathBuf>) -> Self {
        let state_dir = directory.into();
        Self {
            instance_file: state_dir.join("instance"),
            state_dir,
            pools: BTreeMap::new(),
            allowed_dirs: Vec::new(),
            image_catalogue: None,
            guest_agent: None,
            accelerator: accel::AccelSetting::default(),
            storage_address: None,
            replica_ports: REPLICA_PORTS,
            resync_mb: None,
            backup_percent: None,
            scrub_days: None,
            capacity: OvercommitPolicy::default(),
        }
    }
}

/// What the host agent needs to run.
#[derive(Debug)]
pub struct HostAgentDeps {
    pub host: HostId,
    pub kv: Arc<dyn Kv>,
    pub cache: Cache,
    pub kvm: SharedHypervisor,
    pub config: AgentConfig,
    /// Number of voters of the store, as far as this member knows.
    pub voters: watch::Receiver<usize>,
    /// For connections to other servers.
    pub tls: Arc<ClientConfig>,
    pub leases: LeaseService,
    /// Since when the loop of the VMs has been busy with one turn, so that a hang is noticed.
    pub vm_loop: watch::Sender<Option<tokio::time::Instant>>,
    /// Runs the session, whatever blocks the other threads.
    pub control: tokio::runtime::Handle,
    pub stop: CancellationToken,
}

#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("this host cannot run VMs")]
    Refused(#[from] PreflightError),
    #[error(transparent)]
    Catalogue(#[from] CatalogueError),
    #[error("cannot determine the instance ID of this host")]
    Instance(#[from] InstanceError),
}

/// The running host agent. QEMUs keep running after it is stopped.
#[derive(Debug)]
pub struct HostAgent {
    /// The images in the pools of this host.
    pub images: ImageManager,
    /// The volumes in the pools of this host.
    pub volumes: PoolVolumes,
    /// The consoles of the VMs on this host.
    pub consoles: ConsoleHub,
    /// Installs this host's plasmavmc-agent in guests.
    pub installer: GuestAgentInstaller,
    /// The keepers of the disk replicas on this host.
    pub keepers: Keepers,
    /// The layers of the disks on this host.
    pub disks: DiskManager,
    pub local_shutdown: LocalShutdown,
    /// The session and the lease of this host.
    pub rights: watch::Receiver<HostRights>,
    /// Why this host cannot open its session.
    pub session_refusal: watch::Receiver<Option<String>>,
    /// What this host reports about exposed ports that it cannot open.
    pub port_warnings: watch::Sender<Vec<String>>,
    stop: CancellationToken,
    tasks: Vec<JoinHandle<()>>,
}

impl HostAgent {
    /// Starts the host agent. After this call returns, it takes over running VMs as soon as the guard answers, and
    /// makes decisions about VMs as soon as the store answers. If it fails, what runs by then ends.
    pub async fn start(deps: HostAgentDeps) -> Result<Self, AgentError> {
        let stop = deps.stop.child_token();
        let unfinished = stop.clone().drop_guard();
        let instance = HostInstance::load(&deps.config.instance_file, instance::boot_id()?, HardwareIds::detect())?;
        let rights_rx = deps.leases.rights.subscribe();
        let pools = ClusterPools::load(&deps.config);
        let (provisioner, networking) = open_provisioner(&deps, &instance, &pools, &stop).await?;
        let (disks, consoles) = start_disk_manager(&deps, &provisioner, &stop);
        let keepers = start_keepers(&deps, &disks, &rights_rx, &stop);
        let HostAgentDeps { host, kv, cache, .. } = deps;
        let (usage, usage_rx) = watch::channel(HostUsage::default());
        let mut inventory = InventoryCollector::new(Arc::clone(&provisioner), pools, host, &instance, usage_rx, &stop);
        let (load, load_rx) = watch::channel(inventory.initial_payload().await);
        let (guard, guard_rx) = watch::channel(GuardHealth::initial());
        let (refusal, session_refusal) = watch::channel(None);
        let heartbeats = HeartbeatTask {
            host,
            instance,
            kv: Arc::clone(&kv),
            cache: cache.clone(),
            capacity: deps.config.capacity.local_capacity(),
            payload: load_rx,
            leases: deps.leases.clone(),
            refusal,
            guard: guard_rx,
            stop: stop.clone(),
            last_warning: None,
            stored: None,
        };
        let installer = GuestAgentInstaller::new(provisioner.config.guest_agent.clone());
        let (vms, events) = VmManager::new(vms::VmManagerDeps {
            host,
            kv,
            cache,
            provisioner: Arc::clone(&provisioner),
            rights: rights_rx.clone(),
            voters: deps.voters,
            busy_since: deps.vm_loop,
            tls: deps.tls,
            usage,
            consoles: consoles.clone(),
            installer: installer.clone(),
            keepers: keepers.clone(),
            stop: stop.clone(),
        });
        let link = GuardLink {
            kvm: provisioner.kvm.clone(),
            leases: deps.leases,
            event_sender: vms.event_sender(),
            guard,
            stop: stop.clone(),
        };
        let session = deps.control.spawn(task::boxed(run_session_tasks(link, heartbeats)));
        let inventory = task::spawn(inventory.run(load, stop.clone()));
        unfinished.disarm();
        Ok(Self {
            images: provisioner.images.clone(),
            volumes: PoolVolumes::new(&provisioner, vms.event_sender()),
            consoles,
            installer,
            keepers,
            disks,
            local_shutdown: LocalShutdown(vms.event_sender()),
            rights: rights_rx,
            session_refusal,
            port_warnings: provisioner.networks.port_warnings(),
            stop,
            tasks: vec![networking, session, inventory, task::spawn(vms.run(events))],
        })
    }

    /// Stops all tasks and releases the VMs, which keep running.
    pub async fn stop(self) {
        self.stop.cancel();
        for task in self.tasks {
            // The runtime has already reported a panic of the task.
            let _ = task.await;
        }
        // Last, because a download from a silent publisher ends late.
        self.images.wait_stopped().await;
    }
}

fn start_disk_manager(
    deps: &HostAgentDeps,
    provisioner: &Arc<Provisioner>,
    stop: &CancellationToken,
) -> (DiskManager, ConsoleHub) {
    let machines = ConsoleHub::with_sampler(stop.clone());
    let disks = DiskManager {
        host: deps.host,
        store: Store::new(Arc::clone(&deps.kv), deps.cache.clone()),
        context: Arc::clone(&provisioner.disks),
        machines: Arc::clone(&machines.machines),
        tls: Arc::clone(&deps.tls),
        owners: Arc::default(),
    };
    // It may end at any step, as the process may.
    task::spawn(stop.clone().run_until_cancelled_owned(disks.clone().run_maintenance()));
    (disks, machines)
}

fn start_keepers(
    deps: &HostAgentDeps,
    disks: &DiskManager,
    rights: &watch::Receiver<HostRights>,
    stop: &CancellationToken,
) -> Keepers {
    Keepers::start(plasmavmc_disks::replicas::KeeperDeps {
        host: deps.host,
        kv: Arc::clone(&deps.kv),
        cache: deps.cache.clone(),
        context: Arc::clone(&disks.context),
        disks: disks.clone(),
        resync_budget: Default::default(),
        rights: rights.clone(),
        stop: stop.clone(),
    })
}

/// Opens the provisioner. Also returns the task that reconciles the VM networks.
async fn open_provisioner(
    deps: &HostAgentDeps,
    instance: &HostInstance,
    pools: &ClusterPools,
    stop: &CancellationToken,
) -> Result<(Arc<Provisioner>, JoinHandle<()>), AgentError> {
    let HostAgentDeps {
        host, cache, config, ..
    } = deps;
    let catalogue = Catalogue::load(config.image_catalogue.as_deref())?;
    let directory = config.state_dir.join("networks");
    let (networks, networking) = HostNetworks::start(*host, cache.clone(), directory, stop.clone());
    let pools = Arc::new(Pools::new(pools.local_pools(), &config.state_dir));
    let storage = StorageMonitor::default();
    let images = ImageManager::start(plasmavmc_disks::images::ImageManagerDeps {
        host: *host,
        kv: Arc::clone(&deps.kv),
        cache: cache.clone(),
        pools: Arc::clone(&pools),
        storage: storage.clone(),
        qemu_img: "qemu-img".into(),
        catalogue,
        scrub_days: config.scrub_days,
        tls: Arc::clone(&deps.tls),
        stop: stop.clone(),
    });
    let claimant = Claimant {
        host: *host,
        instance: instance.clone(),
    };
    let provisioner_deps = ProvisionerDeps {
        pools,
        storage,
        networks,
        images,
    };
    let kvm = Arc::clone(&deps.kvm);
    let opened = Provisioner::open(kvm, config.clone(), claimant, cache.clone(), provisioner_deps).await?;
    Ok((Arc::new(opened), networking))
}

async fn run_session_tasks(link: GuardLink, heartbeats: HeartbeatTask) {
    tokio::join!(link.run(), heartbeats.run());
}
