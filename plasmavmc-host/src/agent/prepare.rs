//! Prepares what a VM needs on this host before its QEMU is started: images, firmware variables and taps.
//!
//! ```text
//!   spec --> its pools are there, --> claimed, if leased --> volumes are there --> preflight: everything that is
//!            its files allowed        (beside its disks)                           wrong, at once
//!                                                                            --> firmware's variables --> plan
//!   before its first start the same, but the volumes are created: empty, or as linked clones
//! ```
//! Must never happen: a new disk overwrites an existing one, or replaces a missing one; a file outside of a pool is
//! created because a specification names it; a VM is started although something about it was refused.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::migration::cpu::common_model;
use plasmavmc_core::view::ClusterView;
use plasmavmc_disks::context::{DiskContext, StorageError, sentence};
use plasmavmc_disks::files::HostFiles as NamedFiles;
use plasmavmc_disks::images::{CopyError, Images};
use plasmavmc_disks::pools::Pools;
use plasmavmc_disks::pools::identity::PoolError;
use plasmavmc_disks::pools::storage::{Silence, Storage};
use plasmavmc_disks::turns::Turns;
use plasmavmc_guard::wire::Lease;
use plasmavmc_kvm::argv::{HostFacts, Incoming, Placed, PlacedImage, UefiFirmwares, cpu_model};
use plasmavmc_kvm::images::{ImageError, QemuImg};
use plasmavmc_kvm::machine::{Host, MachineError, StartPlan, is_refusal};
use plasmavmc_kvm::preflight::{HostFiles, Programs};
use plasmavmc_kvm::refused::{Reason, Refused};
use plasmavmc_kvm::tap::TapError;
use plasmavmc_kvm::{accel, preflight};
use plasmavmc_net::NetError;
use plasmavmc_store::Cache;
use plasmavmc_types::{
    AttemptId, CardName, Cdrom, Disk, Firmware, Generation, Incarnation, Processor, ShortName, VmId, VmSpec, Volume,
};

use super::claims::{ClaimError, Claimant};
use super::migration::MigrationError;
use super::networks::{NetworkError, Networks};
use super::volumes::{find_volumes, protect_bases, with_layers};
use super::{AgentConfig, claims};

/// Limits the wait for hanging storage when only the files of a deleted VM are removed.
const FORGET_WITHIN: Duration = Duration::from_secs(2);

/// Everything that is needed to start VMs on a host.
#[derive(Debug)]
pub struct Provisioner {
    pub disks: Arc<DiskContext>,
    pub config: AgentConfig,
    pub(super) uefi: UefiFirmwares,
    claimant: Arc<Claimant>,
    pub(super) networks: Networks,
}

impl std::ops::Deref for Provisioner {
    type Target = DiskContext;

    fn deref(&self) -> &DiskContext {
        &self.disks
    }
}

/// The parts of the host agent that prepare what VMs need.
#[derive(Debug)]
pub struct Prepares {
    pub pools: Arc<Pools>,
    pub storage: Storage,
    pub networks: Networks,
    pub images: Images,
}

/// One start of a VM.
#[derive(Debug, Clone)]
pub struct Start {
    pub id: VmId,
    pub attempt: AttemptId,
    /// Its incarnation, if it is leased.
    pub leased: Option<Incarnation>,
    /// Generation of the specification.
    pub generation: Generation,
    pub spec: VmSpec,
    /// The volumes that were already created for it.
    pub made: BTreeSet<Volume>,
}

impl Start {
    /// The same start, reduced to these disks, to add them to a running VM.
    pub fn with_disks(&self, is_meant: impl Fn(&Disk) -> bool) -> Result<Self, StartError> {
        self.reduced(is_meant, |_| false)
    }

    /// The same start, reduced to one CD-ROM drive.
    pub fn with_drive(&self, name: &ShortName) -> Result<Self, StartError> {
        self.reduced(|_| false, |cdrom| cdrom.name == *name)
    }

    fn reduced(
        &self,
        is_disk_meant: impl Fn(&Disk) -> bool,
        is_drive_meant: impl Fn(&Cdrom) -> bool,
    ) -> Result<Self, StartError> {
        let spec = self.spec.edit(|fields| {
            fields.disks.retain(is_disk_meant);
            fields.boot_order.clear();
            fields.cdroms.retain(is_drive_meant);
            fields.nics.clear();
            fields.direct_boot = None;
            // Its QEMU already has the UEFI variables and the TPM.
            fields.firmware = Firmware::Bios;
            fields.tpm = false;
        });
        let spec = spec.map_err(|invalid| StartError::Machine(MachineError::Invalid(invalid)))?;
        Ok(Self { spec, ..self.clone() })
    }
}

/// Why a VM cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A person has to change something first; a retry does not help.
    #[error("{}", sentence(.0))]
    Refused(Vec<Refused>),
    #[error(transparent)]
    Accelerator(#[from] accel::Refusal),
    #[error(transparent)]
    Taps(#[from] TapError),
    #[error("cannot connect the VM to network card {card} of this host")]
    Card {
        card: CardName,
        #[source]
        source: NetError,
    },
    #[error(
        "the VM is attached directly to network card {card} of this host, and the rules of such a \
         link cannot be changed while it is in use"
    )]
    Linked { card: CardName },
    #[error(transparent)]
    Networks(#[from] NetworkError),
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error(transparent)]
    Pool(#[from] PoolError),
    #[error(
        "{volume} not found: {}, which holds data of this VM, is missing. Check that the correct \
         file system is mounted. If the file is lost, restore it, or specify another volume name \
         to start with a new disk",
        path.display()
    )]
    VolumeGone { volume: Volume, path: PathBuf },
    #[error("{volume} cannot be taken over from VM {from}: {why}")]
    NotKept {
        volume: Volume,
        from: String,
        why: &'static str,
    },
    #[error("disk replication: {0}")]
    Copies(String),
    #[error(transparent)]
    Migration(#[from] MigrationError),
    #[error("cannot claim the disks of the VM")]
    Claim(#[source] ClaimError),
    #[error("cannot prepare the disks: {0}")]
    Image(ImageError),
    #[error("cannot test the accelerator: {0}")]
    Trial(#[from] accel::TrialError),
    #[error(transparent)]
    KvmLost(accel::AccelError),
    #[error("{0}; waiting for the storage to recover")]
    Silent(#[from] Silence),
    #[error("preparing the VM timed out after {} s", .within.as_secs())]
    NotReady { within: Duration },
    #[error(transparent)]
    Machine(MachineError),
}

impl StartError {
    /// Whether a retry with nothing changed would fail in the same way.
    pub fn is_final(&self) -> bool {
        match self {
            Self::Refused(refusals) => !refusals.iter().any(may_pass),
            Self::Accelerator(_) | Self::NotKept { .. } | Self::Linked { .. } | Self::Migration(_) => true,
            Self::Taps(error) => !matches!(error, TapError::Io { .. }),
            Self::Card { source, .. } => matches!(source, NetError::Missing { .. } | NetError::NotPermitted { .. }),
            Self::Claim(error) => error.is_final(),
            Self::Pool(_) | Self::VolumeGone { .. } | Self::Image(_) | Self::Trial(_) | Self::KvmLost(_) => false,
            Self::Silent(_) | Self::NotReady { .. } | Self::Networks(_) | Self::Copy(_) | Self::Copies(_) => false,
            // QEMU may have opened its monitor briefly before it refused to start.
            Self::Machine(MachineError::EndedAtStart { said } | MachineError::Monitor { said, .. }) => is_refusal(said),
            Self::Machine(error) => matches!(error, MachineError::Refused(_) | MachineError::Invalid(_)),
        }
    }
}

/// Whether the cause may go away by itself: another host's QEMU is still stopping, or a storage server is slow.
fn may_pass(refused: &Refused) -> bool {
    matches!(
        refused.reason,
        Reason::InUse { .. } | Reason::StorageHangs { .. } | Reason::ProgramFailed { .. }
    )
}

impl From<StorageError> for StartError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Refused(refusals) => Self::Refused(refusals),
            StorageError::Copy(error) => error.into(),
            StorageError::Pool(error) => error.into(),
            StorageError::Image(error) => error.into(),
            StorageError::Silent(error) => error.into(),
            StorageError::Copies(why) => Self::Copies(why),
        }
    }
}

impl From<ImageError> for StartError {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::Refused(refused) => Self::Refused(vec![refused]),
            other => Self::Image(other),
        }
    }
}

impl From<MachineError> for StartError {
    fn from(error: MachineError) -> Self {
        match error {
            MachineError::Refused(refused) => Self::Refused(vec![refused]),
            other => Self::Machine(other),
        }
    }
}

/// Directories whose files no VM may name by their path.
fn own_directories(kvm: &Host, config: &AgentConfig) -> Vec<PathBuf> {
    let pools = config.pools.values().map(|pool| pool.directory.clone());
    pools.chain([config.state.clone(), kvm.vms.clone()]).collect()
}

impl Provisioner {
    pub async fn open(
        kvm: Arc<Host>,
        config: AgentConfig,
        claimant: Claimant,
        cache: Cache,
        parts: Prepares,
    ) -> Result<Self, Refused> {
        let Prepares {
            pools,
            storage,
            networks,
            images,
        } = parts;
        let qemu_img = QemuImg::find(config.qemu_img.as_deref()).await?;
        let disks = DiskContext {
            files: NamedFiles {
                allow: config.files.clone(),
                never: own_directories(&kvm, &config),
            },
            pools,
            storage,
            kvm,
            qemu_img,
            cache,
            turns: Turns::default(),
            images,
            storage_address: config.storage_address,
            resync_mb: config.resync_mb,
            backup_percent: config.backup_percent,
        };
        Ok(Self {
            disks: Arc::new(disks),
            config,
            uefi: UefiFirmwares::installed(),
            claimant: Arc::new(claimant),
            networks,
        })
    }

    /// The accelerator that this host has for such a VM, with the reason.
    pub async fn accelerator_for(&self, spec: &VmSpec) -> Result<accel::Verdict, StartError> {
        let kvm = plasmavmc_kvm::argv::Accelerator::Kvm;
        let question = accel::Question {
            program: self.kvm.qemu.program(),
            machine: spec.machine.as_str(),
            cpu: cpu_model(spec, None, kvm),
        };
        let memory = self.config.state.join("accelerator.json");
        match accel::probe(self.config.accelerator, question, &memory).await {
            Ok(verdict) => Ok(verdict),
            Err(accel::AccelError::Refused(refused)) => Err(refused.into()),
            Err(lost @ accel::AccelError::Lost(_)) => Err(StartError::KvmLost(lost)),
            Err(accel::AccelError::Trial(error)) => Err(error.into()),
        }
    }

    pub async fn processor(&self, accelerator: accel::Accelerator) -> std::io::Result<Processor> {
        let memory = self.config.state.join("processor.json");
        accel::processor(self.kvm.qemu.program(), accelerator, &memory).await
    }

    /// Prepares everything for a start of a VM whose volumes were created before. Starts nothing yet.
    pub async fn plan(&self, start: &Start) -> Result<StartPlan, StartError> {
        let Start { id, spec, .. } = start;
        self.images.check_unread(*id)?;
        let facts = self.facts(spec).await?;
        let mut placed = self.place(start).await?;
        // The claim comes before any access to a disk, because it makes another host release the disks.
        let lease = match start.leased {
            Some(incarnation) => Some(self.claim(*id, incarnation, spec).await?),
            None => None,
        };
        placed.images = self.images(start, &facts, &placed).await?;
        placed.uefi_vars = self.uefi_vars(start).await?;
        self.plan_with(start, facts, placed, lease).await
    }

    /// The same for a QEMU that waits for the memory of a VM on another host. The disks are in use there, so they are
    /// neither claimed nor grown, and only their headers are checked.
    pub async fn plan_incoming(&self, start: &Start, incoming: Incoming) -> Result<StartPlan, StartError> {
        let mut facts = self.facts(&start.spec).await?;
        facts.cpu_model.clone_from(&incoming.cpu_model);
        let mut placed = self.place(start).await?;
        find_volumes(start, &placed).await?;
        // Each call waits for some seconds.
        while let Err(error) = self.provide_isos(&start.spec).await {
            if !matches!(error, StorageError::Copy(CopyError::UnderWay { .. })) {
                return Err(error.into());
            }
        }
        for disk in &start.spec.disks {
            placed = with_layers(placed, disk).await?;
        }
        placed.uefi_vars = self.incoming_uefi_vars(start).await?;
        placed.incoming = Some(incoming);
        // The guard has to know where a later host claims the VM, even if this one never gets to write its own claim.
        let (id, pools) = (start.id, self.pools.shared_below(&start.spec));
        let claims = tokio::task::spawn_blocking(move || claims::directories(&pools, id)).await;
        let claims = claims.map_err(|stopped| self.stopped("access", stopped))?;
        let claims = claims.map_err(StartError::Claim)?;
        let lease = start.leased.map(|incarnation| Lease { incarnation, claims });
        self.plan_with(start, facts, placed, lease).await
    }

    async fn plan_with(
        &self,
        start: &Start,
        facts: HostFacts,
        mut placed: Placed,
        lease: Option<Lease>,
    ) -> Result<StartPlan, StartError> {
        let Start { id, spec, .. } = start;
        // So that it can get a replica later, without a restart.
        placed.copies = spec.can_be_replicated() && self.pools.shared_below(spec).is_empty();
        self.networks.ready(*id, spec).await?;
        let taps = self.networks.open_taps(*id, spec).await?;
        let tpm = self.tpm(start).await?;
        Ok(StartPlan {
            id: *id,
            attempt: start.attempt,
            spec: spec.clone(),
            facts,
            placed,
            taps,
            seed: self.networks.seed(*id, spec),
            tpm,
            lease,
        })
    }

    /// The images of disks that are added to a running VM, or of a disc for one of its CD-ROM drives.
    pub async fn images_of(&self, start: &Start) -> Result<Vec<PlacedImage>, StartError> {
        let facts = self.facts(&start.spec).await?;
        let placed = self.place(start).await?;
        self.images(start, &facts, &placed).await
    }

    /// Checks all images and returns them. Volumes whose wanted size has increased are grown first.
    async fn images(&self, start: &Start, facts: &HostFacts, placed: &Placed) -> Result<Vec<PlacedImage>, StartError> {
        find_volumes(start, placed).await?;
        self.provide_isos(&start.spec).await?;
        self.grow_volumes(&start.spec, placed).await?;
        self.check_bases(&start.spec).await?;
        let images = self.check(&start.spec, facts, placed).await?;
        protect_bases(&start.spec, placed).await;
        Ok(images)
    }

    pub(super) async fn facts(&self, spec: &VmSpec) -> Result<HostFacts, StartError> {
        let accelerator = self.accelerator_for(spec).await?.accelerator;
        let own = self.processor(accelerator).await.ok();
        let common = |view: &ClusterView| common_model(view, self.claimant.host, own.as_ref()?).cloned();
        Ok(HostFacts {
            qemu: self.kvm.qemu.version(),
            accelerator,
            cpu_model: self.cache.read(common),
            uefi: self.uefi.clone(),
        })
    }

    pub(super) async fn place(&self, start: &Start) -> Result<Placed, StartError> {
        Ok(self.disks.place(start.id, &start.spec, &start.made).await?)
    }

    pub(super) fn stopped(&self, what: &'static str, stopped: tokio::task::JoinError) -> StartError {
        let (path, source) = (self.config.state.clone(), stopped.into());
        StartError::Image(ImageError::Io { what, path, source })
    }

    /// Claims the VM on a separate thread, which may hang with the storage without blocking the caller's task.
    pub async fn claim(&self, id: VmId, incarnation: Incarnation, spec: &VmSpec) -> Result<Lease, StartError> {
        let (claimant, pools) = (Arc::clone(&self.claimant), self.pools.shared_below(spec));
        let claim = tokio::task::spawn_blocking(move || claimant.claim(&pools, id, incarnation));
        let claims = claim.await.map_err(|stopped| {
            let (what, path) = ("create a claim in", self.config.state.clone());
            let source = stopped.into();
            StartError::Claim(ClaimError::Io { what, path, source })
        })?;
        let claims = claims.map_err(StartError::Claim)?;
        Ok(Lease { incarnation, claims })
    }

    pub(super) async fn check(
        &self,
        spec: &VmSpec,
        facts: &HostFacts,
        placed: &Placed,
    ) -> Result<Vec<PlacedImage>, StartError> {
        let programs = Programs {
            qemu: &self.kvm.qemu,
            qemu_img: &self.qemu_img,
        };
        let checked = preflight::check(spec, programs, facts, HostFiles::own(), placed).await;
        checked.map_err(StartError::Refused)
    }

    /// Removes the files of a deleted VM, and any remains of its disks unless the disks are to be kept.
    pub async fn forget(&self, id: VmId, gives_up_disks: bool) {
        let vars = self.uefi_vars_of(id);
        match tokio::fs::remove_file(&vars).await {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                tracing::warn!(file = %vars.display(), %error, "failed to remove the UEFI variables of a deleted VM");
            }
            _ => {}
        }
        for (place, pool) in self.pools.one_by_one() {
            // A thread that accesses hanging storage is blocked, and lost for other work.
            if let Err(silence) = self.storage.answers(&[place]).await {
                tracing::warn!(vm = %id, %silence, "failed to remove the files of a deleted VM");
                continue;
            }
            let forgets = tokio::task::spawn_blocking(move || forget_in(&pool, id, gives_up_disks));
            if tokio::time::timeout(FORGET_WITHIN, forgets).await.is_err() {
                tracing::warn!(vm = %id, "the files of a deleted VM will be removed when their pool responds");
            }
        }
    }
}

fn forget_in(pools: &Pools, id: VmId, gives_up_disks: bool) {
    if gives_up_disks {
        pools.sweep(id);
    }
    for (_, pool) in pools.shared() {
        if let Err(error) = claims::forget(pool, id) {
            tracing::warn!(pool = %pool.display(), vm = %id, %error, "failed to remove the claims of a deleted VM");
        }
    }
}
