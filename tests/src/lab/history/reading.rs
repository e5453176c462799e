//! Listings and reads, including stale ones: each must show exactly the state at the revision that it names.

use chainfire::kv::{Key, KeyValue, Revision};

use super::op::{Answer, Nanos, Op, OpOutcome};
use super::truth::{ChangeLog, Replay};
use super::violation::Violation;

/// The result of one read of some keys. All pages of a listing are one reading.
#[derive(Debug, Clone)]
pub struct ReadResult {
    /// The client and member, for messages.
    pub reader: String,
    pub invoked: Nanos,
    pub returned: Nanos,
    /// Whether the read must be up to date. A stale read may be old, but never wrong.
    pub linearizable: bool,
    /// One key, or all keys under a prefix.
    pub scope: ReadScope,
    pub revision: Revision,
    pub rows: Vec<KeyValue>,
}

/// The keys that were read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadScope {
    Key(Key),
    Prefix(Key),
}

impl ReadResult {
    /// The reading of a get; `None` for other calls and unknown outcomes.
    pub fn from_op(op: &Op) -> Option<Self> {
        let OpOutcome::Known {
            at,
            revision,
            answer: Answer::Row(row),
        } = &op.end
        else {
            return None;
        };
        Some(Self {
            reader: format!("client {}", op.client),
            invoked: op.invoked,
            returned: *at,
            linearizable: true,
            scope: ReadScope::Key(op.key.clone()),
            revision: *revision,
            rows: row.iter().cloned().collect(),
        })
    }
}

/// Compares every reading with the changes replayed up to its revision. `end` is the last revision of the changes; no
/// correct read can show a later one.
pub fn check_reads(readings: &[ReadResult], truth: &ChangeLog, end: Revision, violations: &mut Vec<Violation>) {
    let mut in_order: Vec<&ReadResult> = readings.iter().collect();
    in_order.sort_by_key(|reading| reading.revision);
    let mut replay = Replay::default();
    let mut replayed = 0;
    for reading in in_order {
        if reading.revision > end {
            violations.push(wrong_read(
                reading,
                format!("a revision above {end}, the last there is"),
            ));
            continue;
        }
        for event in truth.events_between(replayed, reading.revision + 1) {
            replay.apply_event(event);
        }
        replayed = replayed.max(reading.revision + 1);
        if let Some(detail) = replay_mismatch(reading, &replay) {
            violations.push(wrong_read(reading, detail));
        }
    }
}

fn wrong_read(reading: &ReadResult, detail: String) -> Violation {
    let (ReadScope::Key(key) | ReadScope::Prefix(key)) = &reading.scope;
    Violation::WrongRead {
        key: key.clone(),
        revision: reading.revision,
        detail: format!("{detail} ({})", reading.reader),
    }
}

fn replay_mismatch(reading: &ReadResult, replay: &Replay) -> Option<String> {
    let expected: Vec<&KeyValue> = match &reading.scope {
        ReadScope::Key(key) => replay.rows.get(key).into_iter().collect(),
        ReadScope::Prefix(prefix) => {
            let from_prefix = replay.rows.range(prefix.clone()..);
            from_prefix
                .map(|(_, row)| row)
                .take_while(|row| row.key.starts_with(prefix))
                .collect()
        }
    };
    let shown: Vec<&KeyValue> = reading.rows.iter().collect();
    if shown == expected {
        return None;
    }
    let missing = expected.iter().find(|row| !shown.contains(row));
    let extra = shown.iter().find(|row| !expected.contains(row));
    Some(match (missing, extra) {
        (Some(right), Some(wrong)) => format!("{wrong:?} where {right:?} is right"),
        (Some(right), None) => format!("nothing where {right:?} is right"),
        (None, Some(wrong)) => format!("{wrong:?}, which is not there"),
        (None, None) => "the right rows in a wrong order or twice".into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::history::sample::{delete_event, put_event, row};
    use crate::lab::history::{ReceivedBatch, WatchRun};

    /// Checks a reading of all keys at a revision against: a=1@1, b=2@2, a deleted @3.
    fn judge(revision: Revision, rows: Vec<KeyValue>) -> Vec<Violation> {
        let events = vec![put_event("a", "1", 1), put_event("b", "2", 2), delete_event("a", 3)];
        let watch = WatchRun {
            watcher: "w".into(),
            prefix: Key::new(),
            from: 1,
            batches: vec![ReceivedBatch {
                events,
                next_revision: 4,
            }],
        };
        let mut violations = Vec::new();
        let truth = ChangeLog::from_watches(&[watch], &mut violations);
        let reading = ReadResult {
            reader: "r".into(),
            invoked: 0,
            returned: 1,
            linearizable: false,
            scope: ReadScope::Prefix(Key::new()),
            revision,
            rows,
        };
        check_reads(&[reading], &truth, 3, &mut violations);
        violations
    }

    #[test]
    fn a_listing_of_one_revision_is_right() {
        let (a, b) = (row("a", "1", 1, 1, 1), row("b", "2", 2, 2, 1));
        assert_eq!(judge(0, vec![]), []);
        assert_eq!(judge(1, vec![a.clone()]), []);
        assert_eq!(judge(2, vec![a, b.clone()]), []);
        assert_eq!(judge(3, vec![b]), []);
    }

    #[test]
    fn a_listing_mixed_of_two_revisions_is_wrong() {
        let (a, b) = (row("a", "1", 1, 1, 1), row("b", "2", 2, 2, 1));
        for (revision, rows) in [
            (1, vec![a.clone(), b.clone()]),
            (2, vec![b.clone()]),
            (3, vec![a.clone(), b.clone()]),
            (2, vec![b.clone(), a.clone()]),
            (2, vec![a.clone(), b.clone(), b.clone()]),
            (2, vec![a, row("b", "2", 2, 2, 7)]),
            (4, vec![b]),
        ] {
            let found = judge(revision, rows);
            assert!(
                matches!(found.as_slice(), [Violation::WrongRead { .. }]),
                "{revision}: {found:?}"
            );
        }
    }
}
