//! What happens to a replica that a scrub could not repair, while another one is intact.
//!
//! ```text
//!   it is on the VM's host   the VM moves to the intact one first
//!   it cannot be opened      it leaves the set, its host moves its files aside, and a new replica is made
//!   it has damaged data      it leaves the set, and a resync replaces all its layers
//!   it may have copied some  it leaves the set, and a resync replaces what was written since the last checkpoint
//! ```
//! A host that misses a file of its replica does not wait for a scrub: it reports at once that it cannot be opened.
//!
//! Must never: give up a replica unless an online host has another one of the set; take a replica from a guest that
//! reads it.

use plasmavmc_types::{HostId, Replica, ReplicaState, ScrubReport, VmId};

use super::{ReplicaSet, leader, record};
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

/// Whether a scrub has repaired damage on this host that the guest may have copied up, and no comparison can follow.
pub(crate) fn may_have_copied_damage(set: &ReplicaSet<'_>, host: HostId) -> bool {
    set.was_left_unclean() && set.scrub_report(host).is_some_and(ScrubReport::has_repair)
}

/// Whether a scrub has left damage on one host, another will not repair it, and none is known on the other host.
fn is_worse(set: &ReplicaSet<'_>, damaged: HostId, intact: HostId) -> bool {
    let is_outdated = |host| set.scrub_report(host).is_some_and(|it| it.is_outdated);
    let is_suspect = may_have_copied_damage(set, damaged) && !may_have_copied_damage(set, intact);
    (set.is_damaged(damaged) || is_suspect) && !set.is_damaged(intact) && !is_outdated(damaged) && !is_outdated(intact)
}

/// The leader's step: lets a replica with damaged data resync. Its scrub report makes that replace everything.
pub fn rebuild_damaged(set: &ReplicaSet<'_>, now_ms: u64) -> Option<(HostId, Transaction)> {
    let primary = set.primary();
    let is_busy = set.replicas.value.moving.is_some() || set.destination().is_some();
    let mut others = set
        .in_sync_except(primary)
        .filter(|_| set.is_in_sync(primary) && !is_busy);
    let host = others.find(|host| is_worse(set, *host, primary))?;
    // A replica that stayed in the set would keep it unclean, and the suspicion would never end.
    let takes_all = may_have_copied_damage(set, host);
    let is_selected = |other, state| other == host || takes_all && state == ReplicaState::InSync;
    let write = record::request_resync(set, Transaction::new(), is_selected, now_ms)?;
    Some((host, write))
}

/// The hosts to which a VM should move, because it reads a damaged replica.
pub(crate) fn intact_destinations(set: &ReplicaSet<'_>) -> Vec<HostId> {
    let others = set.in_sync_except(set.primary());
    others.filter(|host| is_worse(set, set.primary(), *host)).collect()
}

/// Names the disks with damage, or else all, with their pools.
pub(crate) fn describe_disks(view: &ClusterView, vm: VmId, report: &ScrubReport) -> String {
    let disks = view.vm_record(vm).into_iter().flat_map(|it| &it.spec().disks);
    let disks = disks.filter(|disk| report.disks.is_empty() || report.disks.contains(&disk.name));
    let named = disks.filter_map(|disk| Some(format!("disk {} in pool {}", disk.name, disk.own_volume()?.pool)));
    named.collect::<Vec<_>>().join(", ")
}

/// The replicas that were given up within a day, and those that differ. A drive may be failing.
pub(crate) fn problems(view: &ClusterView, now_ms: u64) -> BySubject<Problem> {
    let mut found = BySubject::new();
    for set in view.vms.keys().filter_map(|vm| ReplicaSet::for_vm(view, *vm)) {
        let points = view.vms.get(&set.vm).and_then(|vm| vm.restore_points.as_ref());
        for (host, report) in points.iter().flat_map(|points| &points.value.scrubs) {
            let is_recent = now_ms.saturating_sub(report.finished_at_ms) < REPORT_FOR_MS;
            if report.is_unreadable && is_recent && set.scrub_report(*host).is_none() && !set.is_deleted() {
                let text = format!(
                    "the replica of VM {} on host {} ({}) could not be opened, and was given up: {}. Check the drives of \
                     that host. Disks that were left there were moved aside. Once the VM is protected, delete them in \
                     the list of volumes to get their space back",
                    view.vm_name(set.vm),
                    view.host_name(*host),
                    describe_disks(view, set.vm, report),
                    report.error.as_deref().unwrap_or("its files are damaged")
                );
                found.insert(
                    format!("scrub {} {host} true", set.vm),
                    Problem::about_vm(set.vm, 0, text),
                );
            }
            if report.differing_bytes > 0 && is_recent && *host == set.primary() && !set.is_deleted() {
                let text = format!(
                    "the replicas of VM {} differ in {} KiB, and nothing shows which is right. Both versions are kept, \
                     and the guest reads that of host {}. A guest that changes its memory during a write can cause \
                     this. If it grows, check the drives and the memory of its hosts",
                    view.vm_name(set.vm),
                    report.differing_bytes >> 10,
                    view.host_name(*host)
                );
                found.insert(format!("scrub {} differs", set.vm), Problem::about_vm(set.vm, 0, text));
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
