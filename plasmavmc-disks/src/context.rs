//! What all work on the disks of this host shares.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::{NonZeroU32, NonZeroU64};
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::pools::ceph::CephError;
use parking_lot::Mutex;
use plasmavmc_core::ceph::NotOwner;
use plasmavmc_core::pools::leftover_decision;
use plasmavmc_core::snapshots;
use plasmavmc_core::view::ClusterView;
use plasmavmc_kvm::argv::VmResources;
use plasmavmc_kvm::images::layers;
use plasmavmc_kvm::images::{ImageError, QemuImg};
use plasmavmc_kvm::machine::{Hypervisor, Machine};
use plasmavmc_kvm::refused::PreflightError;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Cache, Store, StoreError, Transaction};
use plasmavmc_types::{DiskFormat, DiskLocation, HostId, VmId, VmSpec, Volume};

use crate::files::HostFilePolicy;
use crate::images::{ImageCopyError, ImageManager};
use crate::locks::VmDiskLocks;
use crate::pools::Pools;
use crate::pools::driver::{DriverError, Drivers};
use crate::pools::identity::PoolError;
use crate::pools::storage::{StorageMonitor, StorageUnresponsive, vm_locations};

/// The QEMUs of this host. The lock is held only for lookups and changes.
pub type Machines = Arc<Mutex<BTreeMap<VmId, Machine>>>;

#[derive(Debug)]
pub struct DiskContext {
    pub host: HostId,
    pub store: Store,
    pub kvm: Arc<Hypervisor>,
    pub pools: Arc<Pools>,
    pub files: HostFilePolicy,
    /// Checked before any file of a VM is accessed.
    pub storage: StorageMonitor,
    pub qemu_img: QemuImg,
    pub images: ImageManager,
    pub cache: Cache,
    pub vm_locks: Arc<VmDiskLocks>,
    pub backup_workers: crate::backup_worker::WorkerSetup,
    /// The settings of the server with these names.
    pub storage_address: Option<IpAddr>,
    pub replica_ports: RangeInclusive<u16>,
    pub resync_mb: Option<NonZeroU64>,
    pub backup_percent: Option<NonZeroU32>,
    pub scrub_days: Option<u32>,
}

/// Why the files of a VM are not available.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    #[error("{}", join_refusals(.0))]
    Refused(Vec<PreflightError>),
    #[error(transparent)]
    ImageCopy(#[from] ImageCopyError),
    #[error(transparent)]
    Pool(#[from] PoolError),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error("{0}; waiting for the storage to recover")]
    Unresponsive(#[from] StorageUnresponsive),
    #[error("disk replication: {0}")]
    Replication(String),
    #[error(transparent)]
    Driver(#[from] DriverError),
    #[error("cannot fence the disks on Ceph")]
    Fencing(#[from] FencingError),
}

#[derive(Debug, thiserror::Error)]
pub enum FencingError {
    #[error(transparent)]
    Ceph(#[from] CephError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    NotOwner(#[from] NotOwner),
    #[error("Ceph does not show the connection of QEMU to {0}")]
    NotConnected(Volume),
}

pub fn join_refusals(refusals: &[PreflightError]) -> String {
    let texts: Vec<String> = refusals.iter().map(ToString::to_string).collect();
    texts.join(" ")
}

impl DiskContext {
    pub fn pools(&self) -> &Pools {
        &self.pools
    }

    pub fn drivers(&self) -> Drivers {
        Drivers {
            pools: Arc::clone(&self.pools),
            qemu_img: self.qemu_img.clone(),
        }
    }

    /// Makes an event of something that this host has failed to remove from a pool: see [`leftover_decision`].
    pub async fn report_leftover(&self, text: &str) {
        let decide = |view: &ClusterView| {
            let decision = leftover_decision(view, self.host, text, wall_ms());
            Transaction::new().with_decision(decision)
        };
        let stored: Result<(), StoreError> = self.store.change(|view, _| Ok((Some(decide(view)), ()))).await;
        match stored {
            Ok(()) => tracing::warn!("this host {text}"),
            Err(error) => tracing::warn!(%error, "this host {text}. No event says so"),
        }
    }

    /// Fails unless all storage of a VM answers.
    pub(crate) async fn check_responsive(&self, spec: &VmSpec) -> Result<(), StorageError> {
        Ok(self.storage.check_responsive(&vm_locations(spec, &self.pools)).await?)
    }

    /// The paths of all volumes that a VM names, of which `made` exist. Fails if a file is not allowed or a pool is not mounted.
    pub async fn resolve_paths(
        &self,
        vm: VmId,
        spec: &VmSpec,
        made: &BTreeSet<Volume>,
    ) -> Result<VmResources, StorageError> {
        let (pools, spec, made) = (Arc::clone(&self.pools), spec.clone(), made.clone());
        let mut files = self.files.clone();
        files.deny.extend(pools.locations().map(|(_, pool)| pool.directory));
        let restored = self
            .cache
            .read(|view| Some(snapshots::tag(view.vms.get(&vm)?.live_restore()?.operation)));
        let resolved = tokio::task::spawn_blocking(move || {
            pools.check_mounted(&spec)?;
            let images = pools.resolve_paths(vm, &spec, &made);
            let refusals = files.check_spec(&spec);
            if refusals.is_empty() {
                let restoring = images.iter().filter(|image| {
                    restored
                        .as_ref()
                        .is_some_and(|tag| layers::lacks_backing_layer(&image.path, tag))
                });
                Ok(VmResources {
                    restoring: restoring.map(|image| image.location.clone()).collect(),
                    images,
                    ..VmResources::default()
                })
            } else {
                Err(StorageError::Refused(refusals))
            }
        });
        resolved.await.map_err(|stopped| ImageError::Io {
            action: "access",
            path: self.kvm.vms.clone(),
            source: stopped.into(),
        })?
    }

    /// Ensures that the cluster images that the VM references are on this host.
    pub async fn ensure_images(&self, spec: &VmSpec) -> Result<(), StorageError> {
        for disk in spec.disks.iter().filter(|disk| disk.has_cluster_image()) {
            if let Some(image) = disk.backing.first()
                && let DiskLocation::Volume { pool, volume } = &image.location
            {
                self.images.ensure_in_pool(pool, volume, image.format).await?;
            }
        }
        self.ensure_isos(spec).await
    }

    /// Brings the images that a VM needs to this host, however long that takes.
    pub async fn fetch_images(&self, spec: &VmSpec) -> Result<(), StorageError> {
        loop {
            // Each call waits for some seconds.
            match self.ensure_images(spec).await {
                Err(StorageError::ImageCopy(ImageCopyError::InProgress { .. })) => {}
                provided => return provided,
            }
        }
    }

    /// Ensures that the ISOs in the VM's CD-ROM drives are on this host. Other images are copied when a disk is created
    /// from them, but an ISO may be inserted long after the first start.
    pub async fn ensure_isos(&self, spec: &VmSpec) -> Result<(), StorageError> {
        for cdrom in spec.cdroms.iter().filter(|cdrom| cdrom.iso.is_some()) {
            if let Some(DiskLocation::Volume { pool, volume }) = &cdrom.image {
                self.images.ensure_in_pool(pool, volume, DiskFormat::Raw).await?;
            }
        }
        Ok(())
    }
}
