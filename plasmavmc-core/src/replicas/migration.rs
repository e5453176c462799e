//! What the copies of a VM have to do with its live migration.
//!
//! The destination gets a copy, as any other host would. Once that has everything, the owner's keeper writes the move
//! into the record of the copies. From then on it lets the guest go on only after it has taken the move out again, and
//! the commit of the migration compares this record.

use plasmavmc_types::{Copies, CopiesMove, CopyState, HostId, Migration};

use super::{Known, leader, left};
use crate::stored::Key;
use crate::transaction::Transaction;
use crate::view::{Stored, VmView};

/// The move that the record of the copies has to name for this migration.
pub(crate) fn move_of(migration: &Migration) -> CopiesMove {
    CopiesMove {
        to: migration.to.placement.host,
        attempt: migration.to.attempt,
    }
}

impl<'a> Known<'a> {
    fn migration(&self) -> Option<&'a Stored<Migration>> {
        self.view.vms.get(&self.vm)?.current_migration()
    }

    /// The host that needs a copy because the VM migrates to it, however many copies the VM is to have.
    pub fn destination(&self) -> Option<HostId> {
        self.migration().map(|migration| migration.value.to.placement.host)
    }

    /// Lets the migration go on, if its destination has everything. For an owner that has nothing else to do.
    pub fn ready_to_migrate(&self) -> Option<Transaction> {
        let migration = self.migration().filter(|it| it.value.receiver.is_none())?;
        let CopiesMove { to, attempt } = move_of(&migration.value);
        Some(leader::move_to(self, to, attempt)?.expect(Key::Migration(self.vm), migration.revision))
    }

    /// Whether the migration that this move belongs to is still in progress.
    pub(super) fn is_migrating(&self, moving: CopiesMove) -> bool {
        self.migration().is_some_and(|it| move_of(&it.value) == moving)
    }

    /// Whether the memory may be on its way, or has just arrived. The owner leaves its QEMU alone meanwhile.
    pub fn is_switching(&self) -> bool {
        let is_arriving = self.view.vms.get(&self.vm).is_some_and(VmView::is_arriving);
        is_arriving || self.migration().is_some_and(|it| it.value.receiver.is_some())
    }
}

/// The record after a live migration to this host. The other copies are equal at that moment, but the new QEMU writes
/// only to its own.
pub(crate) fn after_migration(mut copies: Copies, to: HostId, now_ms: u64) -> Copies {
    for (_, copy) in copies.copies.iter_mut().filter(|(host, _)| **host != to) {
        if copy.state == CopyState::In {
            *copy = left(copy, false, now_ms);
        } else {
            copy.full = true;
        }
    }
    copies
}
