//! The invariants of snapshots and backups.
//!
//! ```text
//!   at every backup         it has what the guest had written at its seal, and no rot that a checksum could reveal
//!   at every replacement    from its commit on, the guest must find the data of that snapshot or backup
//! ```

use plasmavmc_core::snapshots;
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::{DiskTask, OperationId, RestorePoints, VmId};

use super::super::BLOCKS_PER_VM;
use super::super::backup::BackupContent;
use crate::world::World;

impl World {
    /// Notes what a snapshot or a backup has to contain.
    pub(in super::super) fn note_seal(&mut self, vm: VmId, seal: OperationId, values: [u64; BLOCKS_PER_VM]) {
        self.write_ledger_mut(vm).seals.insert(seal, values);
    }

    pub(in super::super) fn backup_content(&self, vm: VmId, id: &str) -> Option<BackupContent> {
        self.checker.ledgers.get(&vm)?.backups.get(&id.parse().ok()?).copied()
    }

    pub(in super::super) fn check_backup(
        &mut self,
        site: usize,
        vm: VmId,
        operation: OperationId,
        content: BackupContent,
    ) {
        let ledger = self.write_ledger_mut(vm);
        let is_new = ledger.backups.insert(operation, content).is_none();
        let expected = ledger.seals.get(&operation).copied();
        if expected != Some(content.map(|it| it.value)) || content.iter().any(|it| it.is_rotten) && !ledger.may_keep_rot
        {
            let text = format!("the backup has {content:?}, expected {expected:?}");
            self.report_disk_violation("backups are right", site, vm, &text);
        }
        self.counts.backups += u64::from(is_new);
    }

    /// Follows a change of the restore points that has just been committed.
    pub fn check_restore_points(&mut self, before: &ClusterView, vm: VmId, next: &RestorePoints) {
        let old = before.vms.get(&vm).and_then(|vm| vm.restore_points.as_ref());
        match (old.and_then(|old| old.value.replacing), next.replacing) {
            (None, Some(operation)) => drop(self.expect_replaced_data(before, vm, operation)),
            (Some(_), None) => self.check_in_sync(vm),
            _ => {}
        }
    }

    fn expect_replaced_data(&mut self, before: &ClusterView, vm: VmId, operation: OperationId) -> Option<()> {
        let (_, work) = snapshots::disk_operations(before, vm).find(|(it, _)| it.id == operation)?;
        let ledger = self.checker.ledgers.get_mut(&vm)?;
        let at_seal = |seal| Some(ledger.seals.get(&seal)?.map(|value| vec![value]));
        let history = match work {
            DiskTask::Revert { snapshot, .. }
                if let Some(replaced) = snapshots::replaced_disks(before, vm, snapshot) =>
            {
                ledger.replaced.get(&replaced.operation)?.clone()
            }
            DiskTask::Revert { snapshot, .. } => at_seal(snapshots::find(before, vm, snapshot).ok()?.1.operation)?,
            DiskTask::Restore { backup, .. } => at_seal(backup.parse().ok()?)?,
            _ => return None,
        };
        let old = std::mem::replace(&mut ledger.history, history);
        ledger.replaced.insert(operation, old);
        ledger.acknowledged = [0; BLOCKS_PER_VM];
        self.counts.replacements += 1;
        Some(())
    }
}
