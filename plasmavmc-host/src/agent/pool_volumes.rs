//! The volumes in the pools of this host, whether a VM has them or not.
//!
//! Must never: remove a volume that a QEMU has open, or after the check that no VM needs it has become stale.

use std::fs::{File, Metadata};
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use futures::future::join_all;
use plasmavmc_disks::pools::identity::PoolError;
use plasmavmc_disks::pools::storage::{StorageLocation, StorageMonitor, StorageUnresponsive};
use plasmavmc_disks::pools::{Pools, remove_vm_files_in};
use plasmavmc_kvm::images::{check_unused, layers, size_for_display};
use plasmavmc_kvm::refused::PreflightError;
use plasmavmc_types::{PoolName, VmId, Volume};
use tokio::sync::mpsc;
use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;

use super::prepare::Provisioner;
use super::vms::HostEvent;

/// Clones share everything.
#[derive(Debug, Clone)]
pub struct PoolVolumes {
    pools: Arc<Pools>,
    storage: StorageMonitor,
    /// Sends events to this host's VM loop.
    event_sender: mpsc::Sender<HostEvent>,
}

/// A volume in a pool of this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeFileInfo {
    pub volume: Volume,
    /// The VM that it was created for.
    pub vm: VmId,
    /// The size that the guest sees; `None`: the file cannot be read.
    pub size_bytes: Option<u64>,
    /// The space that it takes.
    pub used_bytes: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error(transparent)]
    InUse(#[from] PreflightError),
    #[error(transparent)]
    Unresponsive(#[from] StorageUnresponsive),
    #[error(transparent)]
    Pool(#[from] PoolError),
    #[error("access to the pool was interrupted: try again")]
    Interrupted(#[from] JoinError),
}

impl PoolVolumes {
    pub fn new(provisioner: &Provisioner, event_sender: mpsc::Sender<HostEvent>) -> Self {
        Self {
            pools: Arc::clone(&provisioner.pools),
            storage: provisioner.storage.clone(),
            event_sender,
        }
    }

    /// The volumes in one pool or in all pools, and why those of other pools are missing.
    pub async fn list(&self, only: Option<&PoolName>) -> (Vec<VolumeFileInfo>, Vec<VolumeError>) {
        let is_selected = |name: &PoolName| only.is_none_or(|only| only == name);
        let pools = self.pools.locations().filter(|(name, _)| is_selected(name));
        let scans = pools.map(async |(name, location)| {
            let pool = name.clone();
            self.run_in_pool(&name, location, move |directory| scan_volumes(&pool, directory))
                .await
        });
        let (mut found, mut missing) = (Vec::new(), Vec::new());
        for scanned in join_all(scans).await {
            match scanned {
                Ok(volumes) => found.extend(volumes),
                Err(error) => missing.push(error),
            }
        }
        (found, missing)
    }

    /// Whether this host has a volume. Refuses one that a QEMU has open.
    pub async fn has_unopened_volume(&self, volume: &Volume, vm: VmId) -> Result<bool, VolumeError> {
        let Some(location) = self.pools.location(&volume.pool) else {
            return Ok(false);
        };
        let path = location.directory.join(volume.file_name(vm));
        let file = path.clone();
        let exists = move |_: &Path| match file.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            found => found.map(|found| found.is_file()),
        };
        if !self.run_in_pool(&volume.pool, location, exists).await? {
            return Ok(false);
        }
        let checked = check_unused(&path).await;
        checked.map_err(|reason| PreflightError::new("it", reason))?;
        Ok(true)
    }

    /// Removes a volume, unless the caller has stopped waiting. With the last disk of a VM that is gone, its UEFI
    /// variables and the state of its TPM are removed, too.
    pub async fn remove(&self, volume: &Volume, vm: VmId, is_vm_deleted: bool) -> Result<(), VolumeError> {
        let Some(location) = self.pools.location(&volume.pool) else {
            return Ok(());
        };
        // A thread that was blocked on storage must not continue later: a VM may need the volume by then.
        let cancelled = CancellationToken::new();
        let _ends = cancelled.clone().drop_guard();
        let (file, pool) = (volume.file_name(vm), volume.pool.clone());
        let remove = move |directory: &Path| {
            if cancelled.is_cancelled() {
                return Ok(());
            }
            let removed = match fs::remove_file(directory.join(&file)) {
                // Another host that shares the pool has already removed it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                removed => removed.and_then(|()| File::open(directory)?.sync_all()),
            };
            removed?;
            layers::remove_all(&directory.join(&file))?;
            match is_vm_deleted && !has_disk(&pool, directory, vm)? && !cancelled.is_cancelled() {
                true => remove_vm_files_in(directory, vm),
                false => Ok(()),
            }
        };
        self.run_in_pool(&volume.pool, location, remove).await
    }

    /// Lets the VM have a new volume with the name of one that was deleted. Otherwise it would wait for the old one.
    pub async fn notify_deleted(&self, volume: Volume, vm: VmId) {
        // An error means that the host agent has stopped.
        let _ = self.event_sender.send(HostEvent::VolumeDeleted { vm, volume }).await;
    }

    /// Works in the directory of a pool, on a thread that may hang with its storage.
    async fn run_in_pool<T: Send + 'static>(
        &self,
        pool: &PoolName,
        location: StorageLocation,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, VolumeError> {
        let locations = [location];
        self.storage.check_responsive(&locations).await?;
        let (pools, pool) = (Arc::clone(&self.pools), pool.clone());
        let works = tokio::task::spawn_blocking(move || {
            let directory = pools.mounted_dir(&pool)?;
            work(&directory).map_err(|source| PoolError::Io {
                path: directory,
                pool: pool.clone(),
                source,
            })
        });
        tokio::select! {
            silence = self.storage.wait_unresponsive(&locations) => Err(silence.into()),
            worked = works => Ok(worked??),
        }
    }
}

fn has_disk(pool: &PoolName, directory: &Path, vm: VmId) -> io::Result<bool> {
    for entry in fs::read_dir(directory)? {
        let found = Volume::from_file_name(pool, &entry?.file_name().to_string_lossy());
        if found.is_some_and(|(volume, of)| of == vm && !volume.is_uefi_vars()) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn scan_volumes(pool: &PoolName, directory: &Path) -> io::Result<Vec<VolumeFileInfo>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let Some((volume, vm)) = Volume::from_file_name(pool, &entry.file_name().to_string_lossy()) else {
            continue;
        };
        // The file may have been removed in the meantime.
        let is_file = entry.metadata().as_ref().is_ok_and(Metadata::is_file);
        let Some(used_bytes) = layers::used_bytes(&entry.path()).ok().filter(|_| is_file) else {
            continue;
        };
        found.push(VolumeFileInfo {
            volume,
            vm,
            size_bytes: size_for_display(&entry.path()).ok(),
            used_bytes,
        });
    }
    Ok(found)
}
