//! The role of replicas in live migration.
//!
//! The destination gets a replica like any other host. Once it is in sync, the primary's keeper writes the move into
//! the replica record. From then on the keeper resumes the guest only after removing the move again, and the
//! migration's commit compares this record.

use plasmavmc_types::{HostId, Migration, ReplicaMigration, ReplicaRecord, ReplicaState};

use super::{ReplicaSet, leader, mark_out_of_sync};
use crate::stored::Key;
use crate::transaction::Transaction;
use crate::view::{Stored, VmView};

/// The move that the replica record must contain for this migration.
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

    /// The destination of a migration or a handover, which needs a replica regardless of the desired replica count.
    pub fn destination(&self) -> Option<HostId> {
        self.migration()
            .map(|migration| migration.value.to.placement.host)
            .or_else(|| Some(self.view.vms.get(&self.vm)?.disk_copy()?.to))
            .or(self.handover())
    }

    /// Lets the migration proceed if its destination is in sync. Called by a primary that is otherwise idle.
    pub fn mark_migration_ready(&self) -> Option<Transaction> {
        let migration = self.migration().filter(|it| it.value.receiver.is_none())?;
        let ReplicaMigration { to, attempt } = replica_move(&migration.value);
        Some(leader::begin_primary_move(self, to, attempt)?.expect(Key::Migration(self.vm), migration.revision))
    }

    /// Whether the migration that this move belongs to is still in progress.
    pub(super) fn is_migrating(&self, moving: ReplicaMigration) -> bool {
        self.migration().is_some_and(|it| replica_move(&it.value) == moving)
    }

    /// Whether the memory transfer may be in progress or has just finished. The primary does not touch its QEMU
    /// meanwhile.
    pub fn is_switching_over(&self) -> bool {
        let is_arriving = self.view.vms.get(&self.vm).is_some_and(VmView::is_arriving);
        is_arriving || self.migration().is_some_and(|it| it.value.receiver.is_some())
    }
}

/// The record after a live migration to this host. All replicas are identical at that moment, but the new QEMU writes
/// only to the local one.
pub(crate) fn record_after_migration(mut replicas: ReplicaRecord, to: HostId, now_ms: u64) -> ReplicaRecord {
    for (_, replica) in replicas.replicas.iter_mut().filter(|(host, _)| **host != to) {
        if replica.state == ReplicaState::InSync {
            *replica = mark_out_of_sync(replica, now_ms);
        }
    }
    replicas
}
