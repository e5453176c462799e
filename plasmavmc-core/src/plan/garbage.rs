//! Garbage collection of finished operations, and of the records of dropped images, kept disks and deleted VMs. Old
//! requests and decisions are removed by the code that runs the plan, because a view does not contain all of them.

use plasmavmc_types::{DiskTask, Operation, Task};

use super::{ControlActionKind, ControlPlanner};
use crate::operations::{drill, shutdown, workflow};
use crate::stored::Key;
use crate::transaction::Transaction;
use crate::view::Stored;

const OPERATION_RETENTION_MS: u64 = 24 * 3600 * 1000;
const MAX_OPERATIONS: usize = 1000;
/// Workflows can be large, so the items of those that are kept have a limit of their own.
const MAX_WORKFLOW_ITEMS: usize = 10_000;
/// A VM may use a dropped image for years before hosts may remove the file, and kept disks may stay as long. So their
/// records are limited by count, not by age.
const MAX_RECORDS: usize = 1000;
/// How far the limit may be exceeded before anything is removed, so that not every new operation costs another
/// transaction.
const RECORD_LIMIT_SLACK: usize = 50;
/// Keys per transaction.
const BATCH_SIZE: usize = 100;

/// When something ended, its key and its revision.
type GcCandidate = (u64, Key, u64);

impl ControlPlanner<'_> {
    pub(super) fn collect_garbage(&mut self) {
        let swept = workflow::remove_unused_images(self.view, self.now_ms);
        let is_touched = |key: &Key| {
            self.actions
                .iter()
                .any(|action| action.change.expects.contains_key(key))
        };
        if !swept.expects.is_empty() && !swept.expects.keys().any(is_touched) {
            self.push_action(ControlActionKind::CollectGarbage, None, swept);
        }
        let mut garbage = self.old_operations();
        let dropped = self.view.dropped_images.iter();
        let dropped = dropped.map(|(digest, record)| (record.value.at_ms, Key::DroppedImage(*digest), record.revision));
        garbage.extend(surplus_records(dropped));
        let kept = self.view.kept_disks.iter();
        let kept = kept.map(|(vm, record)| (record.value.at_ms, Key::KeptDisks(*vm), record.revision));
        garbage.extend(surplus_records(kept));
        let deleted = self.view.deleted_vms.iter();
        let deleted = deleted.map(|(vm, record)| (record.value.at_ms, Key::DeletedVm(*vm), record.revision));
        garbage.extend(surplus_records(deleted));
        for batch in garbage.chunks(BATCH_SIZE) {
            let change = batch.iter().fold(Transaction::new(), |change, (_, part, revision)| {
                change.expect(part.clone(), *revision).delete(part.clone())
            });
            self.push_action(ControlActionKind::CollectGarbage, None, change);
        }
    }

    fn old_operations(&self) -> Vec<GcCandidate> {
        let mut needed = workflow::child_operations(self.view);
        needed.extend(drill::kept(self.view).map(|operation| operation.id));
        // Without its reboot, a host that has not returned would count as shut down on purpose.
        let hosts = self.view.hosts.keys().copied();
        let offline = hosts.filter(|host| self.view.open_session_epoch(*host).is_none());
        needed.extend(offline.filter_map(|host| shutdown::pending_reboot(self.view, host)));
        let operations = self
            .view
            .operations
            .values()
            .filter(|operation| operation.value.is_finished() && !needed.contains(&operation.value.id));
        // Each has a limit of its own, so that backups every few minutes do not push out what people have done.
        let (routine, others): (Vec<_>, Vec<_>) = operations.partition(|it| is_routine(&it.value));
        let mut old = self.old_among(others);
        old.extend(self.old_among(routine));
        old
    }

    fn old_among(&self, operations: Vec<&Stored<Operation>>) -> Vec<GcCandidate> {
        let operations = operations.into_iter().map(|operation| {
            let key = Key::Operation(operation.value.id);
            (operation.value.updated_at_ms, key, operation.revision)
        });
        let mut ended: Vec<GcCandidate> = operations.collect();
        ended.sort_unstable();
        let mut items = 0;
        let newest_surplus = ended.iter().rposition(|(_, key, _)| {
            if let Key::Operation(id) = key {
                items += self.view.operations[id]
                    .value
                    .workflow()
                    .map_or(0, |workflow| workflow.items.len());
            }
            items > MAX_WORKFLOW_ITEMS
        });
        let beyond = excess_count(ended.len(), MAX_OPERATIONS).max(newest_surplus.map_or(0, |index| index + 1));
        let is_old = |at_ms: u64| at_ms.saturating_add(OPERATION_RETENTION_MS) < self.now_ms;
        let old = ended.into_iter().enumerate();
        old.filter(|(index, (at_ms, ..))| *index < beyond || is_old(*at_ms))
            .map(|(_, ended)| ended)
            .collect()
    }
}

fn is_routine(operation: &Operation) -> bool {
    matches!(&operation.task, Task::Disks { work: DiskTask::Backup { plan, .. }, .. } if plan.is_some())
}

/// The oldest records, if there are too many.
fn surplus_records(records: impl Iterator<Item = GcCandidate>) -> Vec<GcCandidate> {
    let mut records: Vec<GcCandidate> = records.collect();
    records.sort_unstable();
    records.truncate(excess_count(records.len(), MAX_RECORDS));
    records
}

/// How many of the oldest to remove.
fn excess_count(have: usize, keep: usize) -> usize {
    if have > keep + RECORD_LIMIT_SLACK {
        have - keep
    } else {
        0
    }
}
