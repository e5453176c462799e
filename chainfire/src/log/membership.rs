//! Follows the last membership in a member's log, for programs that let the voters decide something besides the log.
//!
//! Raft's own status shows a change only some time after the member has acknowledged it. This shows it before.
//!
//! What must never happen: the member acknowledges an entry or a snapshot whose membership is not published yet.

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::types::{Entry, LogId, MemberId, Payload, StoredMembership};

/// The last membership in the log of a member, whether it is committed or not.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LoggedMembership {
    pub cluster_id: String,
    pub member: MemberId,
    pub last: StoredMembership,
    /// How often any of this has changed. A reader may miss a membership that is truncated at once.
    pub changes: u64,
}

#[derive(Debug)]
pub struct MembershipTail {
    cluster_id: String,
    member: MemberId,
    entries: Mutex<TailEntries>,
    published: watch::Sender<LoggedMembership>,
}

#[derive(Debug)]
struct TailEntries {
    /// The last two are enough. A leader proposes one only after the one before it is committed.
    memberships: Vec<StoredMembership>,
    /// The end of the last snapshot that has arrived.
    snapshot_index: Option<u64>,
}

fn index_of(membership: &StoredMembership) -> Option<u64> {
    membership.log_id().map(|id| id.index)
}

impl MembershipTail {
    /// `memberships` are the last one that is committed, and the last one of all.
    pub fn new(
        (cluster_id, member): (String, MemberId),
        memberships: [StoredMembership; 2],
        published: watch::Sender<LoggedMembership>,
    ) -> Self {
        let entries = TailEntries {
            memberships: memberships.into(),
            snapshot_index: None,
        };
        let tail = Self {
            cluster_id,
            member,
            entries: Mutex::new(entries),
            published,
        };
        tail.change(|_| {});
        tail
    }

    pub fn on_append(&self, entry: &Entry) {
        let Payload::Membership(membership) = &entry.payload else {
            return;
        };
        let index = Some(entry.log_id.index);
        self.change(|tail| {
            if index > tail.snapshot_index {
                tail.memberships.retain(|earlier| index_of(earlier) < index);
                let appended = StoredMembership::new(Some(entry.log_id), membership.clone());
                tail.memberships.push(appended);
            }
        });
    }

    pub fn on_truncate(&self, kept: Option<LogId>) {
        self.change(|tail| {
            let kept = kept.map(|id| id.index).max(tail.snapshot_index);
            tail.memberships.retain(|membership| index_of(membership) <= kept);
        });
    }

    /// A snapshot has only what is committed, so its membership counts even if the snapshot is not installed in the end.
    pub fn on_snapshot(&self, last: Option<LogId>, membership: &StoredMembership) {
        let index = last.map(|id| id.index);
        self.change(|tail| {
            if index > tail.snapshot_index {
                tail.snapshot_index = index;
                tail.memberships.retain(|later| index_of(later) > index);
                tail.memberships.insert(0, membership.clone());
            }
        });
    }

    fn change(&self, edit: impl FnOnce(&mut TailEntries)) {
        let mut tail = self.entries.lock();
        edit(&mut tail);
        tail.memberships.dedup();
        let surplus = tail.memberships.len().saturating_sub(2);
        tail.memberships.drain(..surplus);
        let mut next = LoggedMembership {
            cluster_id: self.cluster_id.clone(),
            member: self.member,
            last: tail.memberships.last().cloned().unwrap_or_default(),
            changes: 0,
        };
        self.published.send_if_modified(|known| {
            next.changes = known.changes;
            if *known == next {
                return false;
            }
            next.changes += 1;
            *known = next;
            true
        });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::types::{Membership, Peer, new_log_id};

    fn at(index: u64) -> LogId {
        new_log_id(1, 1, index)
    }

    fn membership(index: u64) -> StoredMembership {
        let nodes = BTreeMap::from([(index, Peer::default())]);
        StoredMembership::new(Some(at(index)), Membership::new(vec![[index].into()], nodes).unwrap())
    }

    fn entry(index: u64) -> Entry {
        Entry {
            log_id: at(index),
            payload: Payload::Membership(membership(index).membership().clone()),
        }
    }

    #[test]
    fn it_follows_appends_truncations_and_snapshots_and_counts_each_change() {
        let (published, seen) = watch::channel(LoggedMembership::default());
        let tail = MembershipTail::new(("c".to_owned(), 1), [membership(3), membership(3)], published);
        let shown = || {
            let seen = seen.borrow();
            (index_of(&seen.last), seen.changes)
        };
        assert_eq!(shown(), (Some(3), 1));
        tail.on_append(&entry(7));
        tail.on_append(&entry(8));
        assert_eq!(shown(), (Some(8), 3));
        tail.on_truncate(Some(at(8)));
        assert_eq!(shown(), (Some(8), 3));
        tail.on_truncate(Some(at(7)));
        assert_eq!(shown(), (Some(7), 4));

        tail.on_snapshot(Some(at(5)), &membership(3));
        assert_eq!(shown(), (Some(7), 4), "the log is ahead of that snapshot");
        tail.on_snapshot(Some(at(20)), &membership(15));
        assert_eq!(shown(), (Some(15), 5));
        // Raft has refused it, and gets the same as entries.
        tail.on_truncate(Some(at(7)));
        tail.on_append(&entry(9));
        assert_eq!(shown(), (Some(15), 5));
        tail.on_append(&entry(21));
        assert_eq!(shown(), (Some(21), 6));
    }
}
