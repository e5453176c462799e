//! What the copies of a VM have to do with its live migration.
//!
//! The destination gets a copy, as any other host would. Once that has everything, the owner's keeper writes the move
//! into the record of the copies. From then on it lets the guest go on only after it has taken the move out again, and
//! the commit of the migration compares this record.

use plasmavmc_types::{HostId, Migration, ReplicaMigration, ReplicaRecord, ReplicaState};

use super::{ReplicaSet, leader, mark_out_of_sync};
use crate::stored::Key;
use crate::transaction::Transaction;
use crate::view::{Stored, VmView};

/// The move that the record of the copies has to name for this migration.
pub(crate) fn replica_move(migration: &Migration) -> ReplicaMigration {
    ReplicaMigration {
        to: migration.to.placement.host,
        attempt: migration.to.attempt,
    }
}

impl<'a> ReplicaSet<'a> {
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
        let ReplicaMigration { to, attempt } = replica_move(&migration.value);
        Some(leader::begin_move(self, to, attempt)?.expect(Key::Migration(self.vm), migration.revision))
    }

    /// Whether the migration that this move belongs to is still in progress.
    pub(super) fn is_migrating(&self, moving: ReplicaMigration) -> bool {
        self.migration().is_some_and(|it| replica_move(&it.value) == moving)
    }

    /// Whether the memory may be on its way, or has just arrived. The owner leaves its QEMU alone meanwhile.
    pub fn is_switching_over(&self) -> bool {
        let is_arriving = self.view.vms.get(&self.vm).is_some_and(VmView::is_arriving);
        is_arriving || self.migration().is_some_and(|it| it.value.receiver.is_some())
    }
}

/// The record after a live migration to this host. The other copies are equal at that moment, but the new QEMU writes
/// only to its own.
pub(crate) fn after_migration(mut replicas: ReplicaRecord, to: HostId, now_ms: u64) -> ReplicaRecord {
    for (_, replica) in replicas.replicas.iter_mut().filter(|(host, _)| **host != to) {
        if replica.state == ReplicaState::InSync {
            *replica = mark_out_of_sync(replica, false, now_ms);
        } else {
            replica.needs_full_sync = true;
        }
    }
    replicas
}
