//! A replica that cannot be opened leaves the set. Its host moves its files aside, and a new replica is made.
//!
//! Must never: give up a replica unless an online host has another one of the set; take a replica from a guest that
//! reads it.

use plasmavmc_types::{HostId, Replica, ReplicaState, ScrubReport};

use super::{ReplicaSet, leader};
use crate::snapshots::{edit_restore_points, scrub};
use crate::transaction::Transaction;

/// The leader's step: gives up a replica that a scrub could not read, unless it has the last copy of a snapshot.
pub fn give_up_unreadable(set: &ReplicaSet<'_>, now_ms: u64) -> Option<(HostId, Transaction)> {
    let record = &set.replicas.value;
    let is_in_use = |host| record.moving.is_some() || record.live && host == set.primary();
    let mut unreadable = record
        .replicas
        .keys()
        .filter(|host| set.is_unreadable(**host) && !is_in_use(**host) && !leader::has_last_snapshot(set, **host));
    let found = unreadable.find_map(|host| Some((*host, give_up(set, *host, now_ms)?)));
    // An operation that waits for the scrub shows its result first.
    found.filter(|_| scrub::requested_by(set.view, set.vm).is_none())
}

/// The primary's step if it is to start the VM, has no QEMU, and finds that its files are missing or damaged.
pub fn give_up_own(set: &ReplicaSet<'_>, why: &str, now_ms: u64) -> Option<Transaction> {
    let host = set.primary();
    let report = ScrubReport {
        replica: Some(set.replica(host)?.id),
        finished_at_ms: now_ms,
        error: Some(why.to_owned()),
        is_unreadable: true,
        ..ScrubReport::default()
    };
    let noted = edit_restore_points(set.view, set.vm, |points| drop(points.scrubs.insert(host, report)))?;
    Some(set.expect_sessions(give_up(set, host, now_ms)?.merge(noted), [host]))
}

fn give_up(set: &ReplicaSet<'_>, host: HostId, now_ms: u64) -> Option<Transaction> {
    let replica = set.replica(host).filter(|it| it.state != ReplicaState::Diverged)?;
    let (other, _) = set
        .set_members_except(host)
        .find(|(other, _)| set.has_open_session(*other) && !set.is_unreadable(*other))?;
    let mut next = set.next_record()?;
    let given_up = Replica {
        state: ReplicaState::Diverged,
        left_at_ms: now_ms,
        ..*replica
    };
    next.replicas.insert(host, given_up);
    if host == set.primary() {
        (next.live, next.moving) = (false, None);
    }
    Some(set.expect_sessions(set.write_record(next), [other]))
}
