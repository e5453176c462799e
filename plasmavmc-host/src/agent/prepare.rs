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
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use plasmavmc_core::firmware::MissingFirmware;
use plasmavmc_core::migration::cpu::common_model;
use plasmavmc_core::snapshots::restore_points;
use plasmavmc_core::view::ClusterView;
use plasmavmc_disks::context::{DiskContext, StorageError, join_refusals};
use plasmavmc_disks::files::HostFilePolicy;
use plasmavmc_disks::images::{ImageCopyError, ImageManager};
use plasmavmc_disks::pools::Pools;
use plasmavmc_disks::pools::driver::DriverError;
use plasmavmc_disks::pools::identity::PoolError;
use plasmavmc_disks::pools::storage::{StorageMonitor, StorageUnresponsive};
use plasmavmc_guard::wire::Lease;
use plasmavmc_kvm::argv::{IncomingLayout, QemuCapabilities, ResolvedImage, UefiFirmwares, VmResources, cpu_model};
use plasmavmc_kvm::images::{ImageError, QemuImg};
use plasmavmc_kvm::machine::{Hypervisor, MachineError, StartPlan, check_vhost_net, is_permanent_error};
use plasmavmc_kvm::pool_fs::{self, if_exists};
use plasmavmc_kvm::preflight::{HostFiles, QemuPrograms};
use plasmavmc_kvm::refused::{PreflightError, PreflightReason};
use plasmavmc_kvm::tap::TapError;
use plasmavmc_kvm::{accel, preflight};
use plasmavmc_net::NetError;
use plasmavmc_store::Cache;
use plasmavmc_types::{
    AttemptId, Cdrom, Disk, Firmware, Generation, GuestOs, Incarnation, InterfaceName, ShortName, VmId, VmSpec, Volume,
};

use super::claims::{ClaimError, Claimant};
use super::migration::MigrationError;
use super::networks::{HostNetworks, NetworkError};
use super::volumes::{add_disk_layers, protect_base_images};
use super::{AgentConfig, claims};

/// Limits the wait for hanging storage when only the files of a deleted VM are removed.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Everything that is needed to start VMs on a host.
#[derive(Debug)]
pub struct Provisioner {
    pub disks: Arc<DiskContext>,
    pub config: AgentConfig,
    pub(super) uefi: UefiFirmwares,
    pub(super) claimant: Arc<Claimant>,
    pub(super) networks: HostNetworks,
    /// The free space of a pool is far from that in the last heartbeat.
    pub(super) has_space_changed: AtomicBool,
}

impl std::ops::Deref for Provisioner {
    type Target = DiskContext;

    fn deref(&self) -> &DiskContext {
        &self.disks
    }
}

/// The components that the provisioner depends on.
#[derive(Debug)]
pub struct ProvisionerDeps {
    pub pools: Arc<Pools>,
    pub storage: StorageMonitor,
    pub networks: HostNetworks,
    pub images: ImageManager,
}

/// One start of a VM.
#[derive(Debug, Clone)]
pub struct StartAttempt {
    pub id: VmId,
    pub attempt: AttemptId,
    /// Its incarnation, if it is leased.
    pub leased: Option<Incarnation>,
    /// Generation of the specification.
    pub generation: Generation,
    pub spec: VmSpec,
    /// The volumes that were already created for it.
    pub created_volumes: BTreeSet<Volume>,
}

impl StartAttempt {
    /// Whether the disk is a volume that was never created.
    pub fn is_new_volume(&self, disk: &Disk) -> bool {
        disk.own_volume()
            .is_some_and(|volume| !self.created_volumes.contains(&volume))
    }

    /// The same start, reduced to these disks, to add them to a running VM.
    pub fn with_only_disks(&self, is_selected: impl Fn(&Disk) -> bool) -> Result<Self, StartError> {
        self.with_only_devices(is_selected, |_| false)
    }

    /// The same start, reduced to one CD-ROM drive.
    pub fn with_only_cdrom(&self, name: &ShortName) -> Result<Self, StartError> {
        self.with_only_devices(|_| false, |cdrom| cdrom.name == *name)
    }

    fn with_only_devices(
        &self,
        keep_disk: impl Fn(&Disk) -> bool,
        keep_drive: impl Fn(&Cdrom) -> bool,
    ) -> Result<Self, StartError> {
        let spec = self.spec.edit(|fields| {
            fields.disks.retain(keep_disk);
            fields.boot_order.clear();
            fields.cdroms.retain(keep_drive);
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
    #[error("{}", join_refusals(.0))]
    Refused(Vec<PreflightError>),
    #[error(transparent)]
    Accelerator(#[from] accel::AccelSelectionError),
    #[error(transparent)]
    Taps(#[from] TapError),
    #[error("cannot connect the VM to network card {card} of this host")]
    Uplink {
        card: InterfaceName,
        #[source]
        source: NetError,
    },
    #[error(
        "the VM is attached directly to network card {card} of this host, and the rules of such a \
         link cannot be changed while it is in use"
    )]
    DirectlyAttached { card: InterfaceName },
    #[error(transparent)]
    Networks(#[from] NetworkError),
    #[error(transparent)]
    ImageCopy(#[from] ImageCopyError),
    #[error(transparent)]
    Pool(#[from] PoolError),
    #[error(
        "{volume} not found: {}, which holds data of this VM, is missing. Check that the correct file system is \
         mounted. If the disk was removed from the VM earlier, its file may be on the host that the VM had then: \
         remove the disk again, and then migrate the VM to that host, or delete the volume to free its name. If the \
         file is lost, restore it, or specify another volume name to start with a new disk",
        path.display()
    )]
    VolumeMissing { volume: Volume, path: PathBuf },
    #[error("{0}, and there is no replica with a copy. {remedy}", remedy = .0.remedy())]
    FirmwareMissing(MissingFirmware),
    #[error(
        "the UEFI variables in {} have another size than those of this host's firmware, which would erase them. \
         Install the same OVMF firmware on all hosts. To get new variables instead, set firmware to bios, let the VM \
         start, remove that file, set firmware back, and restart the VM",
        path.display()
    )]
    UefiVarsIncompatible { path: PathBuf },
    #[error("{volume} cannot be taken over from VM {from}: {why}")]
    KeptVolumeUnavailable {
        volume: Volume,
        from: String,
        why: &'static str,
    },
    #[error("the required device {name} {why}")]
    Device { name: ShortName, why: String },
    #[error("disk replication: {0}")]
    Replication(String),
    #[error(transparent)]
    Migration(#[from] MigrationError),
    /// It goes away when Ceph or the store is back.
    #[error(transparent)]
    Storage(StorageError),
    #[error("cannot claim the disks of the VM")]
    Claim(#[from] ClaimError),
    #[error("cannot prepare the disks: {0}")]
    Image(ImageError),
    #[error("cannot test the accelerator: {0}")]
    AcceleratorProbe(#[from] accel::TrialError),
    #[error(transparent)]
    KvmLost(accel::AccelError),
    #[error("{0}; waiting for the storage to recover")]
    StorageUnresponsive(#[from] StorageUnresponsive),
    #[error("preparing the VM timed out after {} s", .timeout.as_secs())]
    TimedOut { timeout: Duration },
    #[error("the start was cancelled")]
    Cancelled,
    #[error(transparent)]
    Machine(MachineError),
}

impl StartError {
    /// Whether a retry with nothing changed would fail in the same way.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Refused(refusals) => !refusals.iter().any(is_transient),
            Self::Accelerator(_)
            | Self::KeptVolumeUnavailable { .. }
            | Self::FirmwareMissing(_)
            | Self::UefiVarsIncompatible { .. }
            | Self::DirectlyAttached { .. }
            | Self::Migration(_) => true,
            Self::Taps(error) => !matches!(error, TapError::Io { .. }),
            Self::Uplink { source, .. } => {
                matches!(source, NetError::ProgramMissing { .. } | NetError::NotPermitted { .. })
            }
            Self::Claim(error) => error.is_permanent(),
            Self::Pool(_)
            | Self::VolumeMissing { .. }
            | Self::Image(_)
            | Self::AcceleratorProbe(_)
            | Self::KvmLost(_) => false,
            Self::StorageUnresponsive(_)
            | Self::TimedOut { .. }
            | Self::Cancelled
            | Self::Networks(_)
            | Self::Device { .. }
            | Self::ImageCopy(_)
            | Self::Storage(_)
            | Self::Replication(_) => false,
            // QEMU may have opened its monitor briefly before it refused to start.
            Self::Machine(MachineError::ExitedAtStart { output } | MachineError::Monitor { output, .. }) => {
                is_permanent_error(output)
            }
            Self::Machine(error) => matches!(error, MachineError::Refused(_) | MachineError::Invalid(_)),
        }
    }
}

/// Whether the cause may go away by itself: another host's QEMU is still stopping, or a storage server is slow.
fn is_transient(refused: &PreflightError) -> bool {
    matches!(
        refused.reason,
        PreflightReason::InUse { .. } | PreflightReason::StorageHangs { .. } | PreflightReason::ProgramFailed { .. }
    )
}

impl From<StorageError> for StartError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Refused(refusals) => Self::Refused(refusals),
            StorageError::ImageCopy(error) => error.into(),
            StorageError::Pool(error) => error.into(),
            StorageError::Image(error) => error.into(),
            StorageError::Unresponsive(error) => error.into(),
            StorageError::Replication(why) => Self::Replication(why),
            StorageError::Driver(error) => error.into(),
            StorageError::Fencing(_) => Self::Storage(error),
        }
    }
}

impl From<DriverError> for StartError {
    fn from(error: DriverError) -> Self {
        match error {
            DriverError::Pool(error) => error.into(),
            DriverError::Image(error) => error.into(),
            DriverError::Refused(error) => error.into(),
            other => Self::Storage(other.into()),
        }
    }
}

impl From<PreflightError> for StartError {
    fn from(refused: PreflightError) -> Self {
        Self::Refused(vec![refused])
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

impl Provisioner {
    pub async fn open(
        kvm: Arc<Hypervisor>,
        config: AgentConfig,
        claimant: Claimant,
        cache: Cache,
        deps: ProvisionerDeps,
    ) -> Result<Self, PreflightError> {
        let qemu_img = QemuImg::find(None).await?;
        let disks = DiskContext {
            host: claimant.host,
            store: deps.images.store.clone(),
            files: HostFilePolicy {
                allow: config.allowed_dirs.clone(),
                deny: vec![config.state_dir.clone(), kvm.vms.clone()],
            },
            pools: deps.pools,
            storage: deps.storage,
            kvm,
            qemu_img,
            cache,
            vm_locks: Arc::clone(&deps.images.vm_locks),
            images: deps.images,
            backup_workers: plasmavmc_disks::backup_worker::WorkerSetup {
                cache: Some(config.state_dir.join("backup-cache")),
                faults: Default::default(),
            },
            storage_address: config.storage_address,
            replica_ports: config.replica_ports.clone(),
            resync_mb: config.resync_mb,
            backup_percent: config.backup_percent,
            scrub_days: config.scrub_days,
        };
        Ok(Self {
            disks: Arc::new(disks),
            config,
            uefi: UefiFirmwares::installed(),
            claimant: Arc::new(claimant),
            networks: deps.networks,
            has_space_changed: AtomicBool::default(),
        })
    }

    /// The accelerator that this host has for such a VM, with the reason.
    pub async fn choose_accelerator(&self, spec: &VmSpec) -> Result<accel::AccelProbe, StartError> {
        let kvm = plasmavmc_kvm::argv::Accelerator::Kvm;
        // One trial serves all versions, so that a failover does not wait for another.
        let machine = spec.machine.with_version(None);
        let question = accel::ProbeTarget {
            program: self.kvm.qemu.program(),
            machine: machine.as_str(),
            cpu: cpu_model(spec, None, kvm),
        };
        let cache_file = self.config.state_dir.join("accelerator.json");
        match accel::probe(self.config.accelerator, question, &cache_file).await {
            Ok(verdict) => Ok(verdict),
            Err(accel::AccelError::Refused(refused)) => Err(refused.into()),
            Err(lost @ accel::AccelError::KvmStoppedWorking(_)) => Err(StartError::KvmLost(lost)),
            Err(accel::AccelError::Trial(error)) => Err(error.into()),
        }
    }

    pub async fn detect_features(&self, accelerator: accel::Accelerator) -> std::io::Result<accel::QemuFeatures> {
        let cache_file = self.config.state_dir.join("processor.json");
        accel::detect_features(self.kvm.qemu.program(), accelerator, &cache_file).await
    }

    /// Prepares everything for a start of a VM whose volumes were created before. Starts nothing yet.
    pub async fn plan_start(&self, start: &StartAttempt) -> Result<StartPlan, StartError> {
        let StartAttempt { id, spec, .. } = start;
        self.images.check_disks_idle(*id)?;
        let facts = self.host_capabilities(spec).await?;
        let mut placed = self.resolve_paths(start).await?;
        // The claim comes before any access to a disk, because it makes another host release the disks.
        let lease = match start.leased {
            Some(incarnation) => Some(self.claim_vm(*id, incarnation, spec).await?),
            None => None,
        };
        self.fence_old_writers(*id, spec.own_pools()).await?;
        placed.images = self.prepare_images(start, &facts, &placed).await?;
        placed.uefi_vars = self.prepare_firmware(start).await?;
        self.finish_plan(start, facts, placed, lease).await
    }

    /// The same for a QEMU that waits for the memory of a VM on another host. The disks are in use there, so they are
    /// neither claimed nor grown, and only their headers are checked.
    pub async fn plan_incoming(&self, start: &StartAttempt, incoming: IncomingLayout) -> Result<StartPlan, StartError> {
        let mut facts = self.host_capabilities(&start.spec).await?;
        facts.cpu_model.clone_from(&incoming.cpu_model);
        let mut placed = self.resolve_paths(start).await?;
        self.check_volumes_exist(start, &placed).await?;
        // Each call waits for some seconds.
        while let Err(error) = self.ensure_isos(&start.spec).await {
            if !matches!(error, StorageError::ImageCopy(ImageCopyError::InProgress { .. })) {
                return Err(error.into());
            }
        }
        for disk in &start.spec.disks {
            placed = add_disk_layers(placed, disk).await?;
        }
        placed.uefi_vars = self.ensure_uefi_vars(start).await?;
        placed.incoming = Some(incoming);
        // The guard has to know where a later host claims the VM, even if this one never gets to write its own claim.
        let (id, pools) = (start.id, self.pools.writable_shared_dirs(&start.spec));
        let claims = tokio::task::spawn_blocking(move || claims::directories(&pools, id)).await;
        let claims = claims.map_err(|stopped| self.task_join_error("access", stopped))??;
        let lease = start.leased.map(|incarnation| Lease { incarnation, claims });
        self.finish_plan(start, facts, placed, lease).await
    }

    async fn finish_plan(
        &self,
        start: &StartAttempt,
        capabilities: QemuCapabilities,
        mut resources: VmResources,
        lease: Option<Lease>,
    ) -> Result<StartPlan, StartError> {
        let StartAttempt { id, spec, .. } = start;
        // QEMU's own implementation has all features of the kernel's, so a guest can migrate to it.
        resources.vhost_net = resources.incoming.as_ref().is_none_or(|incoming| incoming.vhost_net)
            && capabilities.accelerator == accel::Accelerator::Kvm
            && check_vhost_net().is_ok();
        // So that it can get a replica later, without a restart, also of a first disk that is plugged in.
        let is_replicable = spec.disks.is_empty() || spec.can_be_replicated();
        resources.copies = is_replicable && !spec.own_pools().iter().any(|pool| self.pools.is_shared(pool));
        if spec.os == GuestOs::Windows {
            let rollback = self.cache.read(|view| restore_points(view, *id).rolled_back_by);
            resources.generation_id = Some(rollback.map_or(id.as_uuid(), |by| by.as_uuid()).to_string());
        }
        let device_locks = self.take_devices(start, &mut resources).await?;
        self.networks.wait_until_ready(*id, spec).await?;
        let taps = self.networks.open_taps(*id, spec).await?;
        let tpm = self.start_tpm(start, resources.incoming.is_some()).await?;
        Ok(StartPlan {
            id: *id,
            attempt: start.attempt,
            spec: spec.clone(),
            capabilities,
            resources,
            taps,
            seed: self.networks.cloud_init_seed(*id, spec),
            tpm,
            device_locks,
            lease,
        })
    }

    /// The images of disks that are added to a running VM, or of a disc for one of its CD-ROM drives.
    pub async fn hotplug_images(&self, start: &StartAttempt) -> Result<Vec<ResolvedImage>, StartError> {
        let facts = self.host_capabilities(&start.spec).await?;
        let placed = self.resolve_paths(start).await?;
        self.prepare_images(start, &facts, &placed).await
    }

    /// Checks all images and returns them. Volumes whose desired size has increased are grown first.
    async fn prepare_images(
        &self,
        start: &StartAttempt,
        facts: &QemuCapabilities,
        placed: &VmResources,
    ) -> Result<Vec<ResolvedImage>, StartError> {
        self.check_volumes_exist(start, placed).await?;
        self.ensure_isos(&start.spec).await?;
        self.grow_volumes(&start.spec, placed, |_| true).await?;
        self.check_backing_files(&start.spec).await?;
        let images = self.preflight(&start.spec, facts, placed).await?;
        protect_base_images(&start.spec, placed).await;
        Ok(images)
    }

    pub(super) async fn host_capabilities(&self, spec: &VmSpec) -> Result<QemuCapabilities, StartError> {
        let accelerator = self.choose_accelerator(spec).await?.accelerator;
        let own = self.detect_features(accelerator).await.ok();
        let common = |view: &ClusterView| common_model(view, self.claimant.host, &own.as_ref()?.processor).cloned();
        Ok(QemuCapabilities {
            // QEMU may have been upgraded since the server started.
            qemu: own.as_ref().map_or(self.kvm.qemu.version(), |it| it.version),
            accelerator,
            cpu_model: self.cache.read(common),
            uefi: self.uefi.clone(),
        })
    }

    pub(super) async fn resolve_paths(&self, start: &StartAttempt) -> Result<VmResources, StartError> {
        Ok(self
            .disks
            .resolve_paths(start.id, &start.spec, &start.created_volumes)
            .await?)
    }

    fn task_join_error(&self, action: &'static str, stopped: tokio::task::JoinError) -> StartError {
        let (path, source) = (self.config.state_dir.clone(), stopped.into());
        StartError::Image(ImageError::Io { action, path, source })
    }

    /// Claims the VM on a separate thread, which may hang with the storage without blocking the caller's task.
    pub async fn claim_vm(&self, id: VmId, incarnation: Incarnation, spec: &VmSpec) -> Result<Lease, StartError> {
        let (claimant, pools) = (Arc::clone(&self.claimant), self.pools.writable_shared_dirs(spec));
        let claim = tokio::task::spawn_blocking(move || claimant.claim(&pools, id, incarnation));
        let claims = claim.await.map_err(|stopped| {
            let (action, path) = ("create a claim in", self.config.state_dir.clone());
            let source = stopped.into();
            StartError::Claim(ClaimError::Io { action, path, source })
        })??;
        Ok(Lease { incarnation, claims })
    }

    pub(super) async fn preflight(
        &self,
        spec: &VmSpec,
        facts: &QemuCapabilities,
        placed: &VmResources,
    ) -> Result<Vec<ResolvedImage>, StartError> {
        let programs = QemuPrograms {
            qemu: &self.kvm.qemu,
            qemu_img: &self.qemu_img,
        };
        let checked = preflight::check_can_start(spec, programs, facts, HostFiles::local(), placed).await;
        checked.map_err(StartError::Refused)
    }

    /// Removes the files of a deleted VM, and any remains of its disks unless the disks are to be kept.
    pub async fn remove_vm_files(&self, id: VmId, delete_disks: bool) {
        let vars = self.local_uefi_vars_path(id);
        if let Err(error) = if_exists(pool_fs::run(&vars, pool_fs::remove_file).await) {
            tracing::warn!(file = %vars.display(), %error, "failed to remove the UEFI variables of a deleted VM");
        }
        for (location, pool) in self.pools.split_by_pool() {
            // A directory without the volumes is on this host, and works without their server.
            let may_hang = pool
                .locations()
                .all(|(name, _)| pool.capabilities(&name).has_volume_files);
            // A thread that accesses hanging storage is blocked, and lost for other work.
            if may_hang && let Err(silence) = self.storage.check_responsive(&[location]).await {
                tracing::warn!(vm = %id, %silence, "failed to remove the files of a deleted VM");
                continue;
            }
            let cleanup = tokio::task::spawn_blocking(move || remove_from_pools(&pool, id, delete_disks));
            if tokio::time::timeout(CLEANUP_TIMEOUT, cleanup).await.is_err() {
                tracing::warn!(vm = %id, "the files of a deleted VM will be removed when their pool responds");
            }
        }
    }
}

fn remove_from_pools(pools: &Pools, id: VmId, delete_disks: bool) {
    if delete_disks {
        pools.remove_vm_files(id);
    }
    // Kept disks are plain volumes. What fails here is removed by the cleaner of the pool, once they are gone.
    for (pool, location) in pools.locations() {
        if let Err(error) = plasmavmc_disks::pools::remove_replica_meta_in(&location.directory, id) {
            tracing::warn!(%pool, vm = %id, %error, "failed to remove the metadata of a deleted VM's disks");
        }
    }
    for (_, pool) in pools.shared() {
        if let Err(error) = claims::remove_all(&pool, id) {
            tracing::warn!(pool = %pool.display(), vm = %id, %error, "failed to remove the claims of a deleted VM");
        }
    }
}
