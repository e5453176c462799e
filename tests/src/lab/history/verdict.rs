//! Everything that was recorded in one period, and its result.

use std::collections::BTreeMap;

use chainfire::kv::{Key, Revision};

use super::linear::RegisterModel;
use super::op::Op;
use super::reading::ReadResult;
use super::truth::ChangeLog;
use super::violation::Violation;
use super::watching::WatchRun;
use super::{linear, lost, reading, revisions, watching};

/// What all clients saw of a set of keys that did not exist at first.
#[derive(Debug, Default)]
pub struct History {
    /// The lowest revision that any of these calls can have created.
    pub from: Revision,
    pub ops: Vec<Op>,
    pub readings: Vec<ReadResult>,
    /// Together they must cover everything from the first write to the last reading.
    pub watches: Vec<WatchRun>,
    /// A linearizable listing of all keys after all faults were repaired and all clients had stopped.
    pub last: Option<ReadResult>,
}

/// The result of the checks.
#[derive(Debug, Default)]
pub struct Verdict {
    pub violations: Vec<Violation>,
    /// Number of checked calls and readings.
    pub operations: usize,
}

/// Checks a history.
pub fn check_history(history: &History) -> Verdict {
    let mut violations = Vec::new();
    let truth = ChangeLog::from_watches(&history.watches, &mut violations);
    for run in &history.watches {
        watching::check_watch_run(run, &truth, &mut violations);
    }
    let uncovered = history
        .last
        .as_ref()
        .and_then(|last| first_unwatched_range(history, last.revision));
    match uncovered {
        Some((from, to)) => violations.push(Violation::NotCovered { from, to }),
        None => truth.check_against_ops(&history.ops, &mut violations),
    }
    // Only a faultless list of changes may settle unknown calls.
    let complete = violations.is_empty() && history.last.is_some();

    let mut readings: Vec<ReadResult> = history.readings.clone();
    readings.extend(history.last.clone());
    revisions::check(&history.ops, &readings, &mut violations);
    if let Some(last) = &history.last {
        lost::check_lost_writes(&history.ops, &last.rows, &mut violations);
        readings.extend(history.ops.iter().filter_map(ReadResult::from_op));
        if uncovered.is_none() {
            reading::check_reads(&readings, &truth, last.revision, &mut violations);
        }
    }

    let mut by_key: BTreeMap<Key, Vec<Op>> = BTreeMap::new();
    for op in truth.resolve_unknown_ops(&history.ops, complete) {
        by_key.entry(op.key.clone()).or_default().push(op);
    }
    for ops in by_key.values() {
        violations.extend(linear::check_key(ops, RegisterModel::Revisions).err());
    }
    Verdict {
        violations,
        operations: history.ops.len() + history.readings.len(),
    }
}

/// The first revisions up to `to` that no watch has covered.
fn first_unwatched_range(history: &History, to: Revision) -> Option<(Revision, Revision)> {
    let mut runs: Vec<&WatchRun> = history.watches.iter().collect();
    runs.sort_by_key(|run| run.from);
    let mut next = history.from;
    for run in runs {
        if next <= to && run.from > next {
            return Some((next, run.from - 1));
        }
        next = next.max(run.covered_to());
    }
    (next <= to).then_some((next, to))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::history::reading::ReadScope;
    use crate::lab::history::sample::{get, put, put_action, put_event, row, unknown_op};
    use crate::lab::history::{ReceivedBatch, ViolationKind};

    fn history(ops: Vec<Op>) -> History {
        let events = vec![put_event("k", "a", 1), chained("b", 2)];
        let watch = |watcher: &str| WatchRun {
            watcher: watcher.into(),
            prefix: "k".into(),
            from: 1,
            batches: vec![ReceivedBatch {
                events: events.clone(),
                next_revision: 3,
            }],
        };
        History {
            from: 1,
            ops,
            readings: Vec::new(),
            watches: vec![watch("v"), watch("w")],
            last: Some(ReadResult {
                reader: "the last".into(),
                invoked: 100,
                returned: 101,
                linearizable: true,
                scope: ReadScope::Prefix("k".into()),
                revision: 2,
                rows: vec![row("k", "b", 1, 2, 2)],
            }),
        }
    }

    fn chained(text: &str, at: u64) -> chainfire::kv::Event {
        let mut event = put_event("k", text, at);
        event.kv.create_revision = 1;
        event.kv.version = at;
        event
    }

    fn kinds(history: &History) -> Vec<ViolationKind> {
        let mut kinds: Vec<_> = check_history(history).violations.iter().map(Violation::kind).collect();
        kinds.sort();
        kinds.dedup();
        kinds
    }

    #[test]
    fn an_honest_history_passes() {
        let honest = history(vec![
            put(0, 1, "a", 1),
            unknown_op(2, put_action("b")),
            unknown_op(3, put_action("c")),
        ]);
        assert_eq!(kinds(&honest), []);
        assert_eq!(check_history(&honest).operations, 3);
    }

    #[test]
    fn a_stale_read_is_found_twice() {
        let ops = vec![put(0, 1, "a", 1), put(2, 3, "b", 2), get(4, 5, Some(("a", 1)), 1)];
        assert_eq!(
            kinds(&history(ops)),
            [ViolationKind::Linearizability, ViolationKind::Revisions]
        );
    }

    #[test]
    fn a_lost_write_is_found_though_watches_saw_it() {
        let mut lossy = history(vec![put(0, 1, "a", 1), put(2, 3, "b", 2)]);
        lossy.last.as_mut().expect("a last reading").rows = vec![row("k", "a", 1, 1, 1)];
        let found = kinds(&lossy);
        assert!(found.contains(&ViolationKind::LostWrite), "{found:?}");
        assert!(found.contains(&ViolationKind::WrongRead), "{found:?}");
    }

    #[test]
    fn revisions_that_no_watch_covers_are_named() {
        let mut short = history(vec![put(0, 1, "a", 1), put(2, 3, "b", 2)]);
        for watch in &mut short.watches {
            watch.from = 2;
            watch.batches[0].events.remove(0);
        }
        assert_eq!(
            check_history(&short).violations,
            [Violation::NotCovered { from: 1, to: 1 }]
        );
        short.watches.clear();
        assert_eq!(
            check_history(&short).violations,
            [Violation::NotCovered { from: 1, to: 2 }]
        );
    }

    #[test]
    fn a_watch_with_a_gap_is_found() {
        let mut gap = history(vec![put(0, 1, "a", 1), put(2, 3, "b", 2)]);
        gap.watches[1].batches[0].events.remove(0);
        assert_eq!(kinds(&gap), [ViolationKind::Watch]);
    }
}
