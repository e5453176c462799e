//! The layers of the disks on this host, for snapshots and backups. [`plasmavmc_core::snapshots`] has the rules.
//!
//! ```text
//!   seal      all disks of a VM at one moment, with its replicas; reads what is sealed
//!   stage     prepares files that replace disks, and gives them their names once that is committed
//!   owner     one task for each VM: checkpoints, merges and scrubs, and whatever a server has left
//!   replica_seal  the replicas' part of a seal
//!   checkpoint    measures what decides about checkpoints and pins
//!   firmware      UEFI variables and TPM state, for replicas and snapshots
//!   checksums     of sealed layers;  verify: checks bulk reads against them;  pacer: slows reads down for guests
//!   disk_move     copies disks to another pool
//!   live_restore  runs a VM from its backup
//! ```
//! Must never: change the files of a VM without holding its lock, or based on a possibly stale view.

mod checkpoint;
pub(crate) mod checksums;
pub mod disk_move;
mod firmware;
mod live_restore;
mod owner;
pub mod pacer;
pub(crate) mod peer;
mod replica_seal;
mod seal;
mod stage;
pub(crate) mod verify;

use plasmavmc_core::replicas::record;
use plasmavmc_core::snapshots::{restore_points, seals::TrustedSeals, tree::ACTIVE, tree::LayerTree};
use plasmavmc_kvm::machine::Machine;
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::{Store, StoreError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::content::DiskTools;
use plasmavmc_core::firmware::MissingFirmware;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::{Rejection, rejection};
use plasmavmc_kvm::argv::{VmResources, VolumeLayer};
use plasmavmc_kvm::images::{ImageError, layers};
use plasmavmc_kvm::layers::{LayerChain, LayerError, blocking_io};
use plasmavmc_kvm::machine::MachineError;
use plasmavmc_kvm::pool_fs;
use plasmavmc_kvm::qmp::{ConnectError, QmpError};
use plasmavmc_kvm::refused::{PreflightError, PreflightReason};
use plasmavmc_kvm::storage_daemon::ReplicaError;
use plasmavmc_types::{
    Disk, DiskFormat, FileKind, HostId, OperationError, OperationId, PoolName, Reason, Snapshot, VmId, VmSpec,
};
use rustls::ClientConfig;

pub use seal::{SealedDisk, SealedDisks};
pub(crate) use seal::{open_chains, prepare_seals, seal_chain, undo_seals};
pub use stage::StagedDisks;
pub use verify::VerifiedReader;

use crate::context::{DiskContext, Machines, StorageError};
use crate::pools::driver::{self, DriverError, PoolDriver, Seal};
use plasmavmc_store::Transaction;

#[derive(Debug, thiserror::Error)]
pub enum DisksError {
    #[error("{}", .0.message)]
    Rejected(Rejection),
    #[error("the VM is starting, stopping or migrating: try again in a moment")]
    VmInTransition,
    #[error("host {here} does not have this snapshot of disk {disk}: the snapshot list shows which hosts have it")]
    NoLayer { here: String, disk: String },
    #[error(
        "the disks from before the last restore or revert are on host {0}: migrate the VM to that host and try again"
    )]
    ReplacedElsewhere(String),
    #[error("pool {0} {1}")]
    NoSpace(PoolName, String),
    #[error("{} already exists: delete that volume, or choose another name for the VM", .0.display())]
    Exists(PathBuf),
    #[error("disk {0} not found")]
    NoDisk(String),
    #[error("some checksums could not be recorded: the cluster status says why")]
    NoChecksums,
    #[error("the qcow2 metadata of {} is damaged", .0.display())]
    DamagedLayer(PathBuf),
    #[error("a layer of snapshot {snapshot} of disk {disk} is missing, or has no qcow2 header")]
    LostSnapshot { snapshot: String, disk: String },
    #[error("{0}")]
    Damaged(String),
    #[error("the disks cannot be moved: {0}")]
    Unmovable(String),
    #[error("{0}")]
    Peer(String),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Driver(#[from] DriverError),
    #[error(transparent)]
    Layers(#[from] LayerError),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Refused(#[from] PreflightError),
    #[error(transparent)]
    Content(#[from] ReplicaError),
    #[error(transparent)]
    Machine(#[from] MachineError),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Qmp(#[from] QmpError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot read or write the disk files")]
    Io(#[from] io::Error),
    #[error("cannot read the UEFI variables and TPM state")]
    Firmware(#[source] io::Error),
    #[error("{0}. Start or restart the VM: that takes the state from a replica, or says what else can be done")]
    FirmwareMissing(MissingFirmware),
}

impl DisksError {
    /// Whether a file of a disk is missing or damaged.
    pub(crate) fn is_caused_by_files(&self) -> bool {
        match self {
            Self::DamagedLayer(_) | Self::LostSnapshot { .. } => true,
            Self::Io(error) | Self::Layers(LayerError::Io(error)) => {
                matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData)
            }
            Self::Content(ReplicaError::Refused(refused)) => !matches!(
                refused.reason,
                PreflightReason::StorageHangs { .. } | PreflightReason::ProgramFailed { .. }
            ),
            _ => false,
        }
    }
}

impl From<Rejection> for DisksError {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

/// Clones share everything.
#[derive(Debug, Clone)]
pub struct DiskManager {
    pub host: HostId,
    pub store: Store,
    pub context: Arc<DiskContext>,
    pub machines: Machines,
    pub tls: Arc<ClientConfig>,
    pub owners: Arc<owner::Owners>,
}

/// Where the files of one VM are on this host.
#[derive(Debug, Clone)]
pub(crate) struct VmPaths(pub VmResources);

impl VmPaths {
    pub fn volume(&self, disk: &Disk) -> Result<PathBuf, PreflightError> {
        Ok(self.0.resolve_image("disk", &disk.location)?.0.to_owned())
    }

    /// Whether the disk consists of qcow2 files.
    pub fn has_layers(&self, disk: &Disk) -> bool {
        disk.format == DiskFormat::Qcow2 && self.0.ceph(&disk.location).is_none()
    }

    /// Whether nothing was ever written to a disk, so that it equals any other one that was created from its settings.
    pub async fn is_empty(&self, disk: &Disk) -> Result<bool, DisksError> {
        let is_empty = |volume: &Path| Ok(layers::read_chain(volume)?.len() == 1 && layers::is_unwritten(volume)?);
        Ok(self.has_layers(disk) && self.run_io(disk, is_empty).await?)
    }

    /// The names of those of these disks that are empty.
    pub async fn empty_disks(&self, disks: Vec<&Disk>) -> Result<Vec<String>, DisksError> {
        let mut names = Vec::new();
        for disk in disks {
            names.extend(self.is_empty(disk).await?.then(|| disk.name.to_string()));
        }
        Ok(names)
    }

    /// Runs blocking I/O on the volume of a disk.
    pub async fn run_io<T: Send + 'static>(
        &self,
        disk: &Disk,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, DisksError> {
        let volume = self.volume(disk)?;
        Ok(blocking_io(move || work(&volume)).await?)
    }

    /// Fails if the active chain is damaged.
    pub async fn layers(&self, disk: &Disk) -> Result<Vec<VolumeLayer>, DisksError> {
        let image = self.image(disk);
        self.run_io(disk, move |volume| {
            let chain = layers::read_chain(volume)?;
            let lowest = chain.last().map_or(volume, |layer| &layer.path);
            let names_other = layers::layer_backing(lowest)?
                .is_some_and(|name| name.file_name() != image.as_deref().and_then(Path::file_name));
            if names_other
                && LayerTree(layers::read_checked_tree(volume, image.as_deref())?)
                    .chain(ACTIVE)
                    .is_empty()
            {
                let problem = format!("{}: the name of its backing file is damaged", lowest.display());
                return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
            }
            Ok(chain)
        })
        .await
    }

    fn image(&self, disk: &Disk) -> Option<PathBuf> {
        let (path, _) = self.0.resolve_image("disk", &disk.backing.first()?.location).ok()?;
        Some(path.to_owned())
    }

    pub async fn tree(&self, disk: &Disk) -> Result<LayerTree, DisksError> {
        let image = self.image(disk);
        let read = move |volume: &Path| layers::read_checked_tree(volume, image.as_deref());
        self.run_io(disk, read).await.map(LayerTree)
    }

    /// Returns the layers with these tags, and flushes them or a raw volume. A QEMU that died may not have.
    pub async fn flush_layers(&self, disk: &Disk, tags: Vec<String>) -> Result<Vec<VolumeLayer>, DisksError> {
        let is_raw = disk.format == DiskFormat::Raw;
        self.run_io(disk, move |volume| {
            if is_raw {
                pool_fs::open(volume)?.sync_all()?;
            }
            driver::flush_layers(volume, &tags)
        })
        .await
    }

    /// How far the unfinished layer with this key is flushed. If that is 0, all unfinished layers are removed.
    pub async fn resume_part(&self, disk: &Disk, key: &str) -> Result<u64, DisksError> {
        let key = key.to_owned();
        self.run_io(disk, move |volume| {
            let offset = |part: &PathBuf| u64::from_str_radix(FileKind::Part.id_in(part)?.strip_prefix(&key)?, 16).ok();
            let parts = layers::list_sibling_files(volume, FileKind::Part)?;
            match parts.iter().find_map(offset) {
                None | Some(0) => layers::remove_siblings(volume, &[FileKind::Part]).map(|()| 0),
                // The last writer may have died before it learned of a failed flush.
                Some(saved) => layers::drop_page_cache(&layers::part_path(volume, &key, saved)).map(|()| saved),
            }
        })
        .await
    }

    /// Removes the branches that nobody keeps.
    pub async fn remove_unused(&self, disk: &Disk, trusted: &TrustedSeals) -> Result<(), DisksError> {
        let (trusted, image) = (trusted.clone(), self.image(disk));
        self.run_io(disk, move |volume| {
            driver::remove_unused_layers(volume, image.as_deref(), &trusted)
        })
        .await
    }
}

/// Passes on the result of a write or a flush of an unfinished layer, and removes that layer after a failure. What
/// can be read from it may not be on the disk, and a second flush would succeed all the same.
pub(crate) async fn discard_part_on_error<E>(part: &Path, written: Result<(), E>) -> Result<(), E> {
    if written.is_err() {
        // If the pool refuses this too, the next attempt at least reads the layer from the disk.
        let _ = pool_fs::run(part, pool_fs::remove_file).await;
    }
    written
}

fn layer_tag(layer: &VolumeLayer) -> &str {
    FileKind::Layer.id_in(&layer.path).unwrap_or_default()
}

/// The disks that a VM writes, and that are volumes.
fn own_disks(spec: &VmSpec) -> impl Iterator<Item = &Disk> {
    spec.disks.iter().filter(|disk| disk.own_volume().is_some())
}

pub(crate) fn layered_disks(spec: &VmSpec) -> Vec<&Disk> {
    own_disks(spec)
        .filter(|disk| disk.format == DiskFormat::Qcow2)
        .collect()
}

/// The id of a seal that belongs to no operation.
pub fn new_seal_id() -> OperationId {
    OperationId::from_uuid(uuid::Uuid::new_v4())
}

fn is_in_snapshot(disk: &Disk, snapshot: &Snapshot) -> bool {
    disk.own_volume()
        .is_some_and(|volume| snapshot.volumes.contains(&volume))
}

fn vm_spec(view: &ClusterView, vm: VmId) -> Result<VmSpec, DisksError> {
    let record = view.vms.get(&vm).and_then(|vm| vm.record.as_ref());
    Ok(record.ok_or(DisksError::VmInTransition)?.value.spec().clone())
}

impl DiskManager {
    pub(crate) fn with_view<T>(&self, reader: impl FnOnce(&ClusterView) -> T) -> T {
        self.context.cache.read(reader)
    }

    fn spec(&self, vm: VmId) -> Result<VmSpec, DisksError> {
        self.with_view(|view| vm_spec(view, vm))
    }

    pub(crate) fn created_spec(&self, vm: VmId) -> Result<VmSpec, DisksError> {
        self.with_view(|view| record::created_spec(view.vms.get(&vm)?))
            .ok_or(DisksError::VmInTransition)
    }

    /// Fails unless the pools of the VM are mounted and answer.
    pub(crate) async fn vm_paths(&self, vm: VmId, spec: &VmSpec) -> Result<VmPaths, DisksError> {
        self.context.check_responsive(spec).await?;
        let placed = self.context.resolve_paths(vm, spec, &spec.own_volumes()).await?;
        Ok(VmPaths(placed))
    }

    fn machine(&self, vm: VmId) -> Option<Machine> {
        self.machines.lock().get(&vm).cloned()
    }

    /// `None`: the VM has no QEMU here. Fails while one is starting, has just exited, or is not adopted yet.
    pub fn adopted_machine(&self, vm: VmId) -> Result<Option<Machine>, DisksError> {
        let record = self
            .context
            .kvm
            .vms
            .join(vm.to_string())
            .join(plasmavmc_kvm::file::START_RECORD);
        let live = || {
            self.machine(vm)
                .filter(|machine| !machine.state().borrow().phase.is_gone())
                .ok_or(DisksError::VmInTransition)
        };
        record.exists().then(live).transpose()
    }

    fn running_vms(&self) -> Vec<VmId> {
        self.machines.lock().keys().copied().collect()
    }

    pub(crate) fn disk_tools(&self) -> DiskTools {
        DiskTools {
            qemu_img: self.context.qemu_img.clone(),
        }
    }

    fn driver(&self, disk: &Disk) -> Result<Box<dyn PoolDriver>, DriverError> {
        self.context.drivers().for_disk(disk)
    }

    pub(crate) async fn sync_cache(&self) -> Result<(), DisksError> {
        Ok(self.store.catch_up().await?)
    }

    /// Commits the transaction that `decide` returns for the current view, if any.
    pub(crate) async fn commit_change(
        &self,
        decide: impl Fn(&ClusterView) -> Result<Option<Transaction>, DisksError> + Sync,
    ) -> Result<(), DisksError> {
        self.store.change(|view, _| Ok((decide(view)?, ()))).await
    }

    pub(crate) fn trusted_seals(&self, vm: VmId) -> TrustedSeals {
        self.with_view(|view| TrustedSeals::for_vm(view, vm))
    }

    /// A seal of a disk, which this host must have.
    pub(crate) async fn find_seal(
        &self,
        vm: VmId,
        paths: &VmPaths,
        disk: &Disk,
        seal: OperationId,
    ) -> Result<Seal, DisksError> {
        self.sync_cache().await?;
        let (volume, trusted) = (paths.volume(disk)?, self.trusted_seals(vm));
        let found = self.driver(disk)?.find_seal(&volume, &trusted, seal).await?;
        if found.is_none() {
            driver::check_seal_files(&volume, &trusted, seal).await?;
        }
        found.ok_or_else(|| DisksError::NoLayer {
            here: self.with_view(|view| view.host_name(self.host)),
            disk: disk.name.to_string(),
        })
    }

    /// The layers of a disk, once no seal or merge is under way. Fails if the active chain is damaged.
    pub(crate) async fn settled_tree(&self, vm: VmId, paths: &VmPaths, disk: &Disk) -> Result<LayerTree, DisksError> {
        let _lock = self.context.vm_locks.lock(vm).await;
        self.sync_cache().await?;
        if let Some(machine) = self
            .machine(vm)
            .filter(|machine| !machine.state().borrow().phase.is_gone())
        {
            self.recover_chains(&machine).await?;
        }
        paths.layers(disk).await?;
        paths.tree(disk).await
    }

    /// Makes the files and QEMU agree before a VM migrates. With a shared pool, its destination opens them by name. No
    /// seal or merge begins afterwards, because the migration is stored.
    pub async fn before_migration(&self, vm: VmId) -> Result<(), DisksError> {
        let _lock = self.context.vm_locks.lock(vm).await;
        self.sync_cache().await?;
        let Some(machine) = self.machine(vm) else {
            return Ok(());
        };
        machine.unquiesce().await;
        // Only this host knows that the guest's file systems have to be thawed.
        if machine.is_quiesced() {
            return Err(DisksError::VmInTransition);
        }
        // A replica has files of its own, and a migration is how a VM gets away from damaged ones.
        let has_replica = self.with_view(|view| view.vms.get(&vm).is_some_and(|vm| vm.replicas.is_some()));
        match self.recover_chains(&machine).await {
            Err(error) if has_replica && error.is_caused_by_files() => Ok(()),
            recovered => recovered,
        }
    }

    /// Cleans up layer changes that an earlier server process left unfinished. The caller holds the VM's lock.
    async fn recover_chains(&self, machine: &Machine) -> Result<(), DisksError> {
        let spec = Arc::clone(&machine.state().borrow().spec);
        let paths = self.vm_paths(machine.key().vm, &spec).await?;
        for disk in layered_disks(&spec) {
            if paths.has_layers(disk) && paths.layers(disk).await?.len() > 1 {
                let ((qmp, _devices), volume, disk) =
                    (machine.borrow_monitor().await?, paths.volume(disk)?, disk.clone());
                LayerChain { qmp, disk, volume }.recover().await?;
            }
        }
        Ok(())
    }

    /// The names of the snapshots of a VM that this host has.
    pub async fn local_snapshot_names(&self, vm: VmId) -> Result<Vec<String>, DisksError> {
        self.sync_cache().await?;
        let (spec, points) = self.with_view(|view| (vm_spec(view, vm), restore_points(view, vm)));
        let (spec, mut snapshots) = (spec?, points.snapshots);
        let paths = self.vm_paths(vm, &spec).await?;
        let trusted = self.trusted_seals(vm);
        for disk in layered_disks(&spec) {
            let seals = self.driver(disk)?.seals(&paths.volume(disk)?, &trusted).await?;
            snapshots.retain(|snapshot| !is_in_snapshot(disk, snapshot) || seals.contains(&snapshot.operation));
        }
        let mut names: Vec<String> = snapshots.iter().map(|snapshot| snapshot.name.to_string()).collect();
        if let Some(replaced) = points.replaced
            && !self
                .pools_with_replaced(vm, &spec, replaced.operation)
                .await?
                .is_empty()
        {
            names.push(plasmavmc_types::ReplacedDisks::SNAPSHOT_NAME.to_owned());
        }
        Ok(names)
    }
}

impl From<DisksError> for Rejection {
    fn from(error: DisksError) -> Self {
        let reason = match error {
            DisksError::Rejected(refusal) => return refusal,
            DisksError::VmInTransition => Reason::DisksBusy,
            DisksError::Damaged(_) => Reason::DiskDamaged,
            DisksError::NoSpace(..) => Reason::NoSpace,
            _ => Reason::DisksFail,
        };
        rejection(reason, error_chain(&error))
    }
}

impl From<DisksError> for OperationError {
    fn from(error: DisksError) -> Self {
        Rejection::from(error).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_unfinished_layer_is_removed_only_after_a_failed_write() {
        let part = tempfile::NamedTempFile::new().unwrap();
        for written in [Ok(()), Err("the flush failed")] {
            assert_eq!(discard_part_on_error(part.path(), written).await, written);
            assert_eq!(part.path().exists(), written.is_ok());
        }
    }
}
