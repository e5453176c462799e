//! Per-VM locks for changing or opening disk files on this host.
//!
//! A process is given the names of all layers, and opens them a moment later. A seal or a merge in between would give
//! these names to other files.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use plasmavmc_types::VmId;
use tokio::sync::{Mutex, OwnedMutexGuard};

#[derive(Debug, Default)]
pub struct VmDiskLocks {
    locks: PerKey<VmId, Mutex<()>>,
    merge_inhibitors: PerKey<VmId, ()>,
    firmware: PerKey<VmId, Mutex<()>>,
}

/// A value for each key, which exists as long as somebody holds it.
#[derive(Debug)]
pub(crate) struct PerKey<K, T>(parking_lot::Mutex<BTreeMap<K, Weak<T>>>);

#[derive(Debug)]
pub struct VmDiskLock(OwnedMutexGuard<()>);

impl<K, T> Default for PerKey<K, T> {
    fn default() -> Self {
        Self(parking_lot::Mutex::default())
    }
}

impl<K: Ord, T: Default> PerKey<K, T> {
    pub(crate) fn get(&self, key: K) -> Arc<T> {
        let mut values = self.0.lock();
        values.retain(|_, value| value.strong_count() > 0);
        let value = values.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        values.insert(key, Arc::downgrade(&value));
        value
    }

    fn is_held(&self, key: K) -> bool {
        self.0.lock().get(&key).is_some_and(|value| value.strong_count() > 0)
    }
}

impl VmDiskLocks {
    /// Does not wait long: long-running holders poll [`VmDiskLock::has_waiters`], and all steps have deadlines.
    pub async fn lock(&self, vm: VmId) -> VmDiskLock {
        VmDiskLock(self.locks.get(vm).lock_owned().await)
    }

    /// For work that can be done later.
    pub fn try_lock(&self, vm: VmId) -> Option<VmDiskLock> {
        self.locks.get(vm).try_lock_owned().ok().map(VmDiskLock)
    }

    /// Orders the transfers of a VM's firmware state to and from Ceph.
    pub(crate) async fn lock_firmware(&self, vm: VmId) -> OwnedMutexGuard<()> {
        self.firmware.get(vm).lock_owned().await
    }

    pub fn is_locked(&self, vm: VmId) -> bool {
        self.locks.is_held(vm)
    }

    /// Keeps merges from starting until the result is dropped. [`Self::lock`] then cancels one that is running.
    pub fn inhibit_merges(&self, vm: VmId) -> Arc<()> {
        self.merge_inhibitors.get(vm)
    }

    pub fn are_merges_inhibited(&self, vm: VmId) -> bool {
        self.merge_inhibitors.is_held(vm)
    }
}

impl VmDiskLock {
    /// Whether somebody waits.
    pub fn has_waiters(&self) -> bool {
        Arc::strong_count(OwnedMutexGuard::mutex(&self.0)) > 1
    }
}
