//! Removes from Ceph what is left of a VM that the cluster has forgotten.
//!
//! Must never: remove what a restore has written since. It uses the same id, and so the same names.

use std::collections::BTreeSet;

use plasmavmc_core::pools::is_vm_id_in_use;
use plasmavmc_store::StoreError;
use plasmavmc_types::{PoolName, VmId, is_file_of_vm};

use crate::context::{DiskContext, StorageError};
use crate::pools::ceph::CephError;
use crate::pools::ceph::driver::firmware_object;
use crate::pools::identity::PoolError;

#[derive(Debug, thiserror::Error)]
pub enum PurgeError {
    #[error("a restore may be using its id: wait until that has ended")]
    IdInUse,
    #[error(transparent)]
    Pool(#[from] PoolError),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Ceph(#[from] CephError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl DiskContext {
    /// Fences the clients of a forgotten VM, and removes its firmware state and its images from these pools.
    pub async fn purge_from_ceph(&self, vm: VmId, pools: &BTreeSet<PoolName>) -> Result<(), PurgeError> {
        self.fence_old_writers(vm, pools.clone()).await?;
        for pool in pools {
            let Some(ceph) = self.pools.ceph(pool) else {
                return Err(PoolError::Unknown { pool: pool.clone() }.into());
            };
            // It is first, because it takes no time, and a restored VM must not find it.
            self.check_id_unused(vm).await?;
            ceph.remove_object(&firmware_object(vm)).await?;
            let mut images = ceph.images().await?;
            images.retain(|image| is_file_of_vm(image, vm));
            // A volume is removed after its former images, so that it is listed until all is gone.
            while let Some(image) = images.pop() {
                ceph.remove_checked(&image, move || self.check_id_unused(vm)).await?;
            }
        }
        Ok(())
    }

    async fn check_id_unused(&self, vm: VmId) -> Result<(), PurgeError> {
        self.store.catch_up().await?;
        match self.cache.read(|view| is_vm_id_in_use(view, vm)) || self.cache.unreadable_count() > 0 {
            true => Err(PurgeError::IdInUse),
            false => Ok(()),
        }
    }
}
