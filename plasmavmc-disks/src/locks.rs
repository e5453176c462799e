//! Per-VM locks for changing or opening disk files on this host.
//!
//! A process is given the names of all layers, and opens them a moment later. A seal or a merge in between would give
//! these names to other files.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use plasmavmc_types::VmId;
use tokio::sync::{Mutex, OwnedMutexGuard};

#[derive(Debug, Default)]
pub struct VmDiskLocks(parking_lot::Mutex<BTreeMap<VmId, Weak<Mutex<()>>>>);

#[derive(Debug)]
pub struct VmDiskLock(OwnedMutexGuard<()>);

impl VmDiskLocks {
    fn mutex(&self, vm: VmId) -> Arc<Mutex<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(&vm).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(vm, Arc::downgrade(&lock));
        lock
    }

    /// Does not wait long: long-running holders poll [`VmDiskLock::has_waiters`], and all steps have deadlines.
    pub async fn lock(&self, vm: VmId) -> VmDiskLock {
        VmDiskLock(self.mutex(vm).lock_owned().await)
    }

    /// For work that can be done later.
    pub fn try_lock(&self, vm: VmId) -> Option<VmDiskLock> {
        self.mutex(vm).try_lock_owned().ok().map(VmDiskLock)
    }

    pub fn is_locked(&self, vm: VmId) -> bool {
        self.0.lock().get(&vm).is_some_and(|lock| lock.strong_count() > 0)
    }
}

impl VmDiskLock {
    /// Whether somebody waits.
    pub fn has_waiters(&self) -> bool {
        Arc::strong_count(OwnedMutexGuard::mutex(&self.0)) > 1
    }
}
