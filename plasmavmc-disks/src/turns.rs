//! Who may change or open the files of a VM's disks on this host: one at a time.
//!
//! A program is told the names of all layers, and opens them a moment later. A seal or a merge in between would give
//! these names to other files.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use plasmavmc_types::VmId;
use tokio::sync::{Mutex, OwnedMutexGuard};

#[derive(Debug, Default)]
pub struct Turns(parking_lot::Mutex<BTreeMap<VmId, Weak<Mutex<()>>>>);

#[derive(Debug)]
pub struct Turn(OwnedMutexGuard<()>);

impl Turns {
    fn lock_of(&self, vm: VmId) -> Arc<Mutex<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(&vm).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(vm, Arc::downgrade(&lock));
        lock
    }

    /// Does not wait long: whoever has long work asks [`Turn::is_wanted`], and all steps have deadlines.
    pub async fn take(&self, vm: VmId) -> Turn {
        Turn(self.lock_of(vm).lock_owned().await)
    }

    /// For work that can be done later.
    pub fn take_if_free(&self, vm: VmId) -> Option<Turn> {
        self.lock_of(vm).try_lock_owned().ok().map(Turn)
    }

    pub fn is_taken(&self, vm: VmId) -> bool {
        self.0.lock().get(&vm).is_some_and(|lock| lock.strong_count() > 0)
    }
}

impl Turn {
    /// Whether somebody waits.
    pub fn is_wanted(&self) -> bool {
        Arc::strong_count(OwnedMutexGuard::mutex(&self.0)) > 1
    }
}
