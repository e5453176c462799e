//! What differs between kinds of pools: how volumes are created, sealed, read, replaced and removed.
//!
//! A volume is named by its path in the directory of its pool. In Ceph, the file name is that of an RBD image.
//! Replicas, merges and live restores work on qcow2 layers, which only directories have.
//!
//! Must never: overwrite a volume, or change one that a commit has not released.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::content::{DiskReader, DiskWriter};
use crate::pools::ceph::CephError;
use plasmavmc_core::snapshots::seals::TrustedSeals;
use plasmavmc_kvm::argv::{VmResources, VolumeLayer};
use plasmavmc_kvm::images::{DiskContent, ImageError, QemuImg};
use plasmavmc_kvm::layers::{LayerChain, LayerError, PreparedSeal};
use plasmavmc_kvm::refused::PreflightError;
use plasmavmc_kvm::storage_daemon::ReplicaError;
use plasmavmc_types::{Disk, DiskLocation, OperationId, PoolName, VmId, Volume};

pub(crate) use super::ceph::driver::firmware_object;
pub(crate) use super::directory::{check_seal_files, flush_layers, remove_unused_layers};
use super::{ceph, directory};

use crate::pools::Pools;
use crate::pools::identity::PoolError;

#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    #[error(transparent)]
    Pool(#[from] PoolError),
    #[error(transparent)]
    Ceph(#[from] CephError),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Refused(#[from] PreflightError),
    #[error(transparent)]
    Layers(#[from] LayerError),
    #[error(transparent)]
    Content(#[from] ReplicaError),
    #[error("cannot read or write the disk files")]
    Io(#[from] io::Error),
}

pub(super) type Result<T, E = DriverError> = std::result::Result<T, E>;

/// A volume in a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeInfo {
    pub volume: Volume,
    /// The VM that it was created for.
    pub vm: VmId,
    /// The name of its file, if this is a former copy of the volume that was moved aside.
    pub aside_name: Option<String>,
    /// The size that the guest sees; `None`: it is not known.
    pub size_bytes: Option<u64>,
    /// The space that it takes.
    pub used_bytes: u64,
}

/// The content of a volume at one moment: a sealed layer, or an RBD snapshot.
#[derive(Debug, Clone)]
pub struct Seal {
    pub volume: PathBuf,
    pub path: PathBuf,
    /// In a directory: that layer, and those below it.
    pub layers: Vec<VolumeLayer>,
    pub size_bytes: u64,
}

impl Seal {
    /// The resources in which a disk has this content.
    pub fn resources(&self, disk: &Disk, resources: &VmResources) -> VmResources {
        resources.with_image_files(&disk.location, &self.path, &self.layers)
    }
}

/// The volumes of one pool. Every call may wait for the storage, and can be repeated after a crash.
#[tonic::async_trait]
pub trait PoolDriver: std::fmt::Debug + Send + Sync {
    async fn list(&self) -> Result<Vec<VolumeInfo>>;
    /// The same, without sizes if those take long to find out.
    async fn list_quickly(&self) -> Result<Vec<VolumeInfo>> {
        self.list().await
    }
    async fn exists(&self, volume: &Path) -> Result<bool>;
    /// Fails if a QEMU has the volume open.
    async fn check_unused(&self, volume: &Path) -> Result<()>;
    /// Creates an empty volume or a linked clone, unless it exists. `field` names the disk in errors.
    async fn create(&self, field: &str, disk: &Disk, resources: &VmResources) -> Result<()>;
    /// Grows a volume that nobody has open to the size of its disk.
    async fn grow(&self, field: &str, disk: &Disk, resources: &VmResources) -> Result<()>;
    /// Renames a volume with its seals, unless the new name exists.
    async fn rename(&self, from: &Path, to: &Path) -> Result<()>;
    /// Removes a volume with its seals.
    async fn remove(&self, volume: &Path) -> Result<()>;
    /// The same, but it ends soon whatever the size of the volume. The space may become free later.
    async fn discard(&self, volume: &Path) -> Result<()> {
        self.remove(volume).await
    }
    /// Removes everything that belongs to a VM.
    async fn remove_vm(&self, vm: VmId) -> Result<()>;

    /// Seals a volume that nobody has open.
    async fn seal_offline(&self, disk: &Disk, volume: &Path, tag: &str) -> Result<()>;
    /// Does the slow part of a seal of a volume that QEMU has open.
    async fn prepare_seal(&self, open: &LayerChain, tag: &str) -> Result<PreparedSeal>;
    /// Which of these seals a volume has.
    async fn seals(&self, volume: &Path, trusted: &TrustedSeals) -> Result<BTreeSet<OperationId>>;
    async fn find_seal(&self, volume: &Path, trusted: &TrustedSeals, seal: OperationId) -> Result<Option<Seal>>;
    /// Frees the seals that are not trusted, in a pool without layers. `operations` are the tags of staged or replaced disks.
    async fn prune(&self, _volume: &Path, _trusted: &TrustedSeals, _operations: &BTreeSet<String>) -> Result<()> {
        Ok(())
    }

    /// Reads the data of a disk that does not change.
    async fn open_reader(&self, disk: &Disk, resources: &VmResources) -> Result<DiskReader>;
    /// Reads what may differ between two seals. `None`: that is not known.
    async fn open_changes(&self, disk: &Disk, resources: &VmResources, seals: [&Seal; 2])
    -> Result<Option<DiskReader>>;
    /// Describes a seal, or else a disk that nobody writes, to `qemu-img`.
    async fn content(&self, disk: &Disk, resources: &VmResources, seal: Option<&Seal>) -> Result<DiskContent>;
    /// Creates a volume that has only zeros, apart from what is written.
    async fn create_writer(&self, disk: &Disk, resources: &VmResources) -> Result<DiskWriter>;

    /// Stages a volume with the content of a seal, for the operation with this tag.
    async fn stage_seal(&self, seal: &Seal, tag: &str) -> Result<()>;
    /// Whether the pool has volumes of a VM that the operation with this tag has replaced.
    async fn has_replaced(&self, vm: VmId, tag: &str) -> Result<bool>;
    /// Stages those volumes for another operation.
    async fn stage_replaced(&self, vm: VmId, replaced_by: &str, tag: &str) -> Result<()>;
    /// Makes what an operation has staged independent of a long chain of clones. Directories merge their layers instead.
    async fn flatten_staged(&self, _vm: VmId, _tag: &str) -> Result<()> {
        Ok(())
    }
    /// Puts what an operation has staged in place, and keeps what it replaces.
    async fn replace(&self, vm: VmId, tag: &str) -> Result<()>;
    /// What may be removed once its operation no longer needs it, with the tag of that operation.
    async fn list_staged(&self) -> Result<Vec<(PathBuf, String)>>;
    async fn remove_staged(&self, path: &Path) -> Result<()>;
}

/// Finds the driver of a pool.
#[derive(Debug, Clone)]
pub struct Drivers {
    pub pools: Arc<Pools>,
    pub qemu_img: QemuImg,
}

impl Drivers {
    pub fn for_pool(&self, pool: &PoolName) -> Result<Box<dyn PoolDriver>> {
        let local = self.pools.find(pool)?;
        let files = directory::DirectoryDriver {
            pools: Arc::clone(&self.pools),
            qemu_img: self.qemu_img.clone(),
            pool: pool.clone(),
            directory: local.directory,
        };
        Ok(match local.ceph {
            Some(ceph) => Box::new(ceph::driver::CephDriver { ceph, files }),
            None => Box::new(files),
        })
    }

    /// Fails for a disk that is not in a pool.
    pub fn for_disk(&self, disk: &Disk) -> Result<Box<dyn PoolDriver>> {
        match &disk.location {
            DiskLocation::Volume { pool, .. } => self.for_pool(pool),
            DiskLocation::File { .. } => Err(io::Error::from(io::ErrorKind::Unsupported).into()),
        }
    }
}
