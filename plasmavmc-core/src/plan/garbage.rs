//! Removes what was kept long enough: operations that have ended, and notes about dropped images and kept
//! disks. Old requests and decisions are removed by the code that runs the plan, because a view does not show all of
//! them.

use super::{ControlKind, Planning};
use crate::operations::workflow;
use crate::stored::Key;
use crate::transaction::Transaction;

const KEEP_OPERATIONS_MS: u64 = 24 * 3600 * 1000;
const KEEP_OPERATIONS: usize = 1000;
/// Workflows can be large, so the items of those that are kept have a limit of their own.
const KEEP_ITEMS: usize = 10_000;
/// A VM may use a dropped image for years, and only then may hosts remove the file. Kept disks may stay in their pools
/// as long. So notes about them are not removed by their age.
const KEEP_NOTES: usize = 1000;
/// How far the limit may be exceeded before anything is removed, so that not every new operation costs another
/// transaction.
const SLACK: usize = 50;
/// Keys per transaction.
const BATCH: usize = 100;

/// When something ended, its key and its revision.
type Ended = (u64, Key, u64);

impl Planning<'_> {
    pub(super) fn collect_garbage(&mut self) {
        let swept = workflow::sweep(self.view, self.now_ms);
        let is_touched = |key: &Key| {
            self.actions
                .iter()
                .any(|action| action.change.expects.contains_key(key))
        };
        if !swept.expects.is_empty() && !swept.expects.keys().any(is_touched) {
            self.act(ControlKind::CollectGarbage, None, swept);
        }
        let mut parts = self.old_operations();
        let dropped = self.view.dropped_images.iter();
        let dropped = dropped.map(|(digest, note)| (note.value.at_ms, Key::DroppedImage(*digest), note.revision));
        parts.extend(surplus(dropped));
        let kept = self.view.kept_disks.iter();
        let kept = kept.map(|(vm, note)| (note.value.at_ms, Key::KeptDisks(*vm), note.revision));
        parts.extend(surplus(kept));
        for batch in parts.chunks(BATCH) {
            let change = batch.iter().fold(Transaction::new(), |change, (_, part, revision)| {
                change.expect(part.clone(), *revision).delete(part.clone())
            });
            self.act(ControlKind::CollectGarbage, None, change);
        }
    }

    fn old_operations(&self) -> Vec<Ended> {
        let needed = workflow::children(self.view);
        let operations = self
            .view
            .operations
            .values()
            .filter(|operation| operation.value.is_ended() && !needed.contains(&operation.value.id));
        let operations = operations.map(|operation| {
            let key = Key::of_operation(&operation.value);
            (operation.value.updated_at_ms, key, operation.revision)
        });
        let mut ended: Vec<Ended> = operations.collect();
        ended.sort_unstable();
        let mut items = 0;
        let newest_surplus = ended.iter().rposition(|(_, key, _)| {
            if let Key::Job(id) = key {
                items += self.view.operations[id]
                    .value
                    .workflow()
                    .map_or(0, |workflow| workflow.items.len());
            }
            items > KEEP_ITEMS
        });
        let beyond = beyond(ended.len(), KEEP_OPERATIONS).max(newest_surplus.map_or(0, |index| index + 1));
        let is_old = |at_ms: u64| at_ms.saturating_add(KEEP_OPERATIONS_MS) < self.now_ms;
        let old = ended.into_iter().enumerate();
        old.filter(|(index, (at_ms, ..))| *index < beyond || is_old(*at_ms))
            .map(|(_, ended)| ended)
            .collect()
    }
}

/// The oldest notes, if there are too many.
fn surplus(notes: impl Iterator<Item = Ended>) -> Vec<Ended> {
    let mut notes: Vec<Ended> = notes.collect();
    notes.sort_unstable();
    notes.truncate(beyond(notes.len(), KEEP_NOTES));
    notes
}

/// How many of the oldest to remove.
fn beyond(have: usize, keep: usize) -> usize {
    if have > keep + SLACK { have - keep } else { 0 }
}
