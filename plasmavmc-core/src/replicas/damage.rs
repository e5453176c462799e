//! A replica that cannot be opened leaves the set. Its host moves its files aside, and a new replica is made.
//!
//! Must never: give up a replica unless an online host has another one of the set; take a replica from a guest that
//! reads it.

use plasmavmc_types::{HostId, Replica, ReplicaState};

use super::{ReplicaSet, leader};
use crate::problem::{BySubject, Problem};
use crate::transaction::Transaction;
use crate::view::ClusterView;

const REPORT_FOR_MS: u64 = 24 * 3_600_000;

/// The leader's step: gives up a replica that a scrub could not read, unless it has the last copy of a snapshot.
pub fn give_up_unreadable(set: &ReplicaSet<'_>, now_ms: u64) -> Option<(HostId, Transaction)> {
    let record = &set.replicas.value;
    let is_in_use = |host| record.moving.is_some() || record.live && host == set.primary();
    let mut unreadable = record
        .replicas
        .keys()
        .filter(|host| set.is_unreadable(**host) && !is_in_use(**host) && !leader::has_last_snapshot(set, **host));
    unreadable.find_map(|host| Some((*host, give_up(set, *host, now_ms)?)))
}

/// The replicas that were given up within a day. The VM no longer needs them, but their drive may be failing.
pub(crate) fn problems(view: &ClusterView, now_ms: u64) -> BySubject<Problem> {
    let mut found = BySubject::new();
    for set in view.vms.keys().filter_map(|vm| ReplicaSet::for_vm(view, *vm)) {
        let points = view.vms.get(&set.vm).and_then(|vm| vm.restore_points.as_ref());
        for (host, report) in points.iter().flat_map(|points| &points.value.scrubs) {
            let is_recent = now_ms.saturating_sub(report.finished_at_ms) < REPORT_FOR_MS;
            if report.is_unreadable && is_recent && set.scrub_report(*host).is_none() && !set.is_deleted() {
                let text = format!(
                    "the replica of VM {} on host {} could not be opened, and was given up: {}. Check the drives of \
                     that host. Its files there end in .aside-1, and can be deleted once the VM is protected",
                    view.vm_name(set.vm),
                    view.host_name(*host),
                    report.error.as_deref().unwrap_or("its files are damaged")
                );
                found.insert(format!("scrub {} {host} true", set.vm), Problem::with_delay(0, text));
            }
        }
    }
    found
}

pub(crate) fn give_up(set: &ReplicaSet<'_>, host: HostId, now_ms: u64) -> Option<Transaction> {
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
