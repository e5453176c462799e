//! The volumes in the pools of this host, whether a VM has them or not.
//!
//! Must never: remove a volume that a QEMU has open, or after the check that no VM needs it has become stale.

use std::time::Duration;

use futures::future::join_all;
use plasmavmc_core::pools::is_caretaker;
use plasmavmc_disks::pools::driver::{DriverError, Drivers, VolumeInfo};
use plasmavmc_disks::pools::storage::{StorageLocation, StorageMonitor, StorageUnresponsive};
use plasmavmc_kvm::storage_daemon;
use plasmavmc_store::Cache;
use plasmavmc_types::{HostId, PoolName, VmId, Volume};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::prepare::Provisioner;
use super::vms::HostEvent;

/// Less than the caller waits for the whole list.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(3);

/// Clones share everything.
#[derive(Debug, Clone)]
pub struct PoolVolumes {
    host: HostId,
    cache: Cache,
    drivers: Drivers,
    storage: StorageMonitor,
    /// Sends events to this host's VM loop.
    event_sender: mpsc::Sender<HostEvent>,
}

#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error(transparent)]
    Unresponsive(#[from] StorageUnresponsive),
    #[error(transparent)]
    Driver(#[from] DriverError),
}

impl PoolVolumes {
    pub fn new(provisioner: &Provisioner, event_sender: mpsc::Sender<HostEvent>) -> Self {
        Self {
            host: provisioner.host,
            cache: provisioner.cache.clone(),
            drivers: provisioner.drivers(),
            storage: provisioner.storage.clone(),
            event_sender,
        }
    }

    /// The volumes in one pool or in all pools, and why those of other pools are missing.
    /// Unless this host `is_alone` in being asked, it leaves measuring to the caretaker of a pool that has one.
    pub async fn list(&self, only: Option<&PoolName>, is_alone: bool) -> (Vec<VolumeInfo>, Vec<VolumeError>) {
        let is_selected = |name: &PoolName| only.is_none_or(|only| only == name);
        let pools = self.drivers.pools.locations().filter(|(name, _)| is_selected(name));
        let scans = pools.map(|(name, location)| self.run_in_pool(location, self.list_pool(name, is_alone)));
        let (mut found, mut missing) = (Vec::new(), Vec::new());
        for scanned in join_all(scans).await {
            match scanned {
                Ok(volumes) => found.extend(volumes),
                Err(error) => missing.push(error),
            }
        }
        (found, missing)
    }

    async fn list_pool(&self, pool: PoolName, is_alone: bool) -> Result<Vec<VolumeInfo>, DriverError> {
        let driver = self.drivers.for_pool(&pool)?;
        let measures = || is_alone || self.cache.read(|view| is_caretaker(view, &pool, self.host));
        if self.drivers.pools.capabilities(&pool).has_caretaker
            && measures()
            && let Ok(measured) = timeout(MEASURE_TIMEOUT, driver.list()).await
        {
            return measured;
        }
        driver.list_quickly().await
    }

    /// Stops the storage daemon of a disk that was removed from its VM. It would otherwise run until the next resync.
    pub async fn close_replica(&self, volume: &Volume, vm: VmId) -> Result<(), VolumeError> {
        let Some(directory) = self.drivers.pools.directory(&volume.pool) else {
            return Ok(());
        };
        let path = directory.join(volume.file_name(vm));
        Ok(storage_daemon::close_replica(&path).await.map_err(DriverError::from)?)
    }

    /// Whether this host has a volume. Refuses one that a QEMU has open.
    pub async fn has_unopened_volume(&self, volume: &Volume, vm: VmId) -> Result<bool, VolumeError> {
        let Some(location) = self.drivers.pools.location(&volume.pool) else {
            return Ok(false);
        };
        let path = location.directory.join(volume.file_name(vm));
        let driver = self.drivers.for_pool(&volume.pool)?;
        self.run_in_pool(location, async {
            let exists = driver.exists(&path).await?;
            if exists {
                driver.check_unused(&path).await?;
            }
            Ok(exists)
        })
        .await
    }

    /// Whether this host has a file that was moved aside. No QEMU opens one.
    pub async fn has_aside_file(&self, pool: &PoolName, name: &str) -> Result<bool, VolumeError> {
        let Some(location) = self.drivers.pools.location(pool) else {
            return Ok(false);
        };
        let path = location.directory.join(name);
        let driver = self.drivers.for_pool(pool)?;
        self.run_in_pool(location, driver.exists(&path)).await
    }

    /// Removes a volume or a file that was moved aside, unless the caller has stopped waiting. If it is the VM's last one
    /// in the pool, `with_rest` also removes the VM's other files there, such as its firmware state.
    pub async fn remove(&self, pool: &PoolName, name: &str, vm: VmId, with_rest: bool) -> Result<(), VolumeError> {
        let Some(location) = self.drivers.pools.location(pool) else {
            return Ok(());
        };
        let path = location.directory.join(name);
        let driver = self.drivers.for_pool(pool)?;
        self.run_in_pool(location, async {
            driver.discard(&path).await?;
            let is_disk =
                |other: &VolumeInfo| other.vm == vm && (other.aside_name.is_some() || !other.volume.is_uefi_vars());
            if with_rest && !driver.list_quickly().await?.iter().any(is_disk) {
                driver.remove_vm(vm).await?;
            }
            Ok(())
        })
        .await
    }

    /// Lets the VM have a new volume with the name of one that was deleted. Otherwise it would wait for the old one.
    pub async fn notify_deleted(&self, volume: Volume, vm: VmId) {
        // An error means that the host agent has stopped.
        let _ = self.event_sender.send(HostEvent::VolumeDeleted { vm, volume }).await;
    }

    /// Works in a pool for as long as its storage answers.
    async fn run_in_pool<T>(
        &self,
        location: StorageLocation,
        work: impl Future<Output = Result<T, DriverError>>,
    ) -> Result<T, VolumeError> {
        let locations = [location];
        self.storage.check_responsive(&locations).await?;
        tokio::select! {
            silence = self.storage.wait_unresponsive(&locations) => Err(silence.into()),
            worked = work => Ok(worked?),
        }
    }
}
