//! Removes from Ceph what is left of a VM that the cluster has forgotten, and of deleted volumes.
//!
//! Must never: remove what a restore has written since. It uses the same id, and so the same names.

use std::collections::BTreeSet;
use std::time::Duration;

use plasmavmc_core::pools::{is_caretaker, is_vm_id_in_use};
use plasmavmc_store::StoreError;
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::{PoolName, VmId, is_file_of_vm};

use crate::context::{DiskContext, StorageError};
use crate::pools::ceph::CephError;
use crate::pools::ceph::driver::{DISCARDED_PREFIX, firmware_object};
use crate::pools::identity::PoolError;

const DISCARD_INTERVAL: Duration = Duration::from_secs(30);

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

    /// Frees the space of deleted volumes whose removal was interrupted. Runs until it is dropped.
    pub(crate) async fn remove_discarded_images(&self) {
        let mut reported = BTreeSet::new();
        loop {
            tokio::time::sleep(DISCARD_INTERVAL).await;
            let mut pools: Vec<PoolName> = self.pools.locations().map(|(pool, _)| pool).collect();
            pools.retain(|pool| self.cache.read(|view| is_caretaker(view, pool, self.host)));
            for pool in pools {
                let Some(ceph) = self.pools.ceph(&pool) else { continue };
                // The state of the pool shows why it cannot be listed.
                let mut images = ceph.images().await.unwrap_or_default();
                images.retain(|image| image.starts_with(DISCARDED_PREFIX));
                for image in images {
                    let why = match ceph.remove(&image).await {
                        // The first removal has it open until it ends.
                        Ok(()) | Err(CephError::InUse(_)) => continue,
                        Err(error) => error_chain(&error),
                    };
                    let text = format!(
                        "could not free the space of a deleted volume in pool {pool} ({why}). It tries again. You can \
                         also remove the image {image} with `rbd rm`"
                    );
                    if reported.insert(image) {
                        self.report_leftover(&text).await;
                    }
                }
            }
        }
    }

    async fn check_id_unused(&self, vm: VmId) -> Result<(), PurgeError> {
        self.store.catch_up().await?;
        match self.cache.read(|view| is_vm_id_in_use(view, vm)) || self.cache.unreadable_count() > 0 {
            true => Err(PurgeError::IdInUse),
            false => Ok(()),
        }
    }
}
