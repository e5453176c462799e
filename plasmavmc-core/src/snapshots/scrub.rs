//! When a host verifies its copy of a VM's disks against its checksums, and what users are told about the result.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{
    Decision, DiskFormat, DiskTask, HostId, OperationId, Reason, ScrubReport, ShortName, VmId, VmSpec, Volume,
};

use super::{disk_operations, edit_restore_points};
use crate::problem::{BySubject, Cause, Problem};
use crate::replicas::{ReplicaSet, damage};
use crate::stored::Key;
use crate::transaction::Transaction;
use crate::values::REPAIR_DECISION_KIND;
use crate::view::ClusterView;
use crate::vms::lifecycle::{Rejection, check_disks_settled, rejection};

pub const DEFAULT_INTERVAL_DAYS: u32 = 30;
pub const ACCEPT_REMEDY: &str = "To go on with the damaged data, run a scrub that accepts the damage";
const DAY_MS: u64 = 24 * 3_600_000;
/// Between two attempts to repair the same damage.
pub const RETRY_AFTER_MS: u64 = 60_000;

/// Whether one of a VM's disks can have layers, and so checksums.
pub fn has_layers(view: &ClusterView, spec: &VmSpec) -> bool {
    let disks = spec.disks.iter().filter(|disk| disk.format == DiskFormat::Qcow2);
    disks
        .filter_map(|disk| disk.own_volume())
        .any(|it| view.pool_capabilities(&it.pool).has_layers)
}

pub(crate) fn has_operation(view: &ClusterView, vm: VmId) -> bool {
    disk_operations(view, vm).any(|(_, work)| work.is_scrub())
}

/// The operation that waits for all replicas to be scrubbed.
pub fn requested_by(view: &ClusterView, vm: VmId) -> Option<OperationId> {
    let request = view.vms.get(&vm)?.restore_points.as_ref()?.value.scrub_request;
    request.filter(|id| disk_operations(view, vm).any(|(operation, _)| operation.id == *id))
}

/// Whether this host is to accept the damage that no other host can repair. Only the VM's host does it, and the other
/// replicas are then rebuilt from that one.
pub(crate) fn accepts_damage(view: &ClusterView, vm: VmId, host: HostId) -> bool {
    let request = requested_by(view, vm);
    disk_operations(view, vm).any(|(it, work)| Some(it.id) == request && *work == DiskTask::AcceptDamage)
        && view.vms.get(&vm).is_some_and(|vm| vm.host() == Some(host))
        && last_report(view, vm, host).is_some_and(|it| it.damaged_bytes > 0)
        && !has_intact_replica(view, vm)
}

fn has_intact_replica(view: &ClusterView, vm: VmId) -> bool {
    let set = ReplicaSet::for_vm(view, vm);
    let is_intact = |host: HostId| set.is_some_and(|set| set.is_member(host) && !set.is_damaged(host));
    hosts_with_disks(view, vm).into_iter().any(is_intact)
}

/// The last scrub of the files that this host has. Without replicas, they move with the VM.
pub fn last_report(view: &ClusterView, vm: VmId, host: HostId) -> Option<&ScrubReport> {
    if let Some(set) = ReplicaSet::for_vm(view, vm) {
        return set.scrub_report(host);
    }
    let vm = view.vms.get(&vm).filter(|vm| vm.host() == Some(host))?;
    let reports = vm.restore_points.as_ref()?.value.scrubs.iter();
    let own = reports.filter(|(at, report)| **at == host || report.replica.is_none());
    own.map(|(_, report)| report).max_by_key(|report| report.finished_at_ms)
}

/// A report about the files that this host has.
pub(crate) fn empty_report(view: &ClusterView, vm: VmId, host: HostId) -> Option<ScrubReport> {
    let replica = match ReplicaSet::for_vm(view, vm) {
        Some(set) => Some(set.replica(host)?.id),
        None => None,
    };
    Some(ScrubReport {
        replica,
        ..ScrubReport::default()
    })
}

/// Whether the time for a scrub has come. With `interval_days` 0, it never does.
pub fn is_scheduled(view: &ClusterView, vm: VmId, host: HostId, interval_days: u32, now_ms: u64) -> bool {
    let Some(record) = view.vm_record(vm).filter(|record| has_layers(view, record.spec())) else {
        return false;
    };
    let last = last_report(view, vm, host);
    // The guest may have overwritten the damaged data.
    let days = match last.is_some_and(ScrubReport::has_failed) {
        true => interval_days.min(1),
        false => interval_days,
    };
    let last_ms = last.map_or(0, |last| last.finished_at_ms).max(record.created_at_ms());
    days > 0 && now_ms.saturating_sub(last_ms) >= u64::from(days) * DAY_MS
}

/// An empty report, if this host should scrub now.
pub fn due_scrub(view: &ClusterView, vm: VmId, host: HostId, interval_days: u32, now_ms: u64) -> Option<ScrubReport> {
    let last = last_report(view, vm, host);
    let operation = requested_by(view, vm);
    let may_do_better = |last: &ScrubReport| {
        let are_online = |set: ReplicaSet<'_>| set.hosts_with_data_except(host).all(|it| set.has_open_session(it));
        !last.has_damage()
            || ReplicaSet::for_vm(view, vm).is_none_or(are_online)
                && now_ms.abs_diff(last.finished_at_ms) >= RETRY_AFTER_MS
    };
    let is_due = match operation {
        Some(_) => last.is_none_or(|last| last.operation != operation),
        None => {
            is_scheduled(view, vm, host, interval_days, now_ms)
                || last.is_some_and(|last| last.is_outdated && may_do_better(last))
        }
    };
    let report = empty_report(view, vm, host).filter(|_| is_due)?;
    Some(ScrubReport { operation, ..report })
}

/// Stores how far the scrub of a host has come, or its result.
pub fn record(
    view: &ClusterView,
    vm: VmId,
    host: HostId,
    report: &ScrubReport,
    is_finished: bool,
) -> Option<Transaction> {
    let mut stored = ScrubReport {
        has_later_repair: false,
        ..report.clone()
    };
    if let Some(last) = last_report(view, vm, host) {
        // Only a comparison sees what the guest has copied up, so a scrub without one must not end the suspicion.
        stored.has_unchecked_repair = last.has_repair() && (report.error.is_some() || is_uncomparable(view, vm));
        // A server that dies forgets its repairs. This makes the checkpoint due that their report would have caused.
        stored.has_unchecked_repair |= last.has_later_repair && report.repaired_bytes + report.accepted_bytes == 0;
        if report.error.is_some() {
            keep_findings(&mut stored, last);
        }
    }
    let write = edit_restore_points(view, vm, |points| {
        points.scrub_progress.insert(host, report.checked_bytes);
        points.scrubs.extend(is_finished.then_some((host, stored)));
    })?;
    if !is_finished || report.repaired_bytes == 0 {
        return Some(write);
    }
    // The next clean scrub replaces the report, but the events still show which drive keeps rotting.
    let (name, disks) = (view.host_name(host), damage::describe_disks(view, vm, report));
    let text = format!(
        "{} KiB were damaged on host {name} ({disks}), and are repaired",
        report.repaired_bytes >> 10
    );
    Some(write.with_decision(Decision::new(
        report.finished_at_ms,
        REPAIR_DECISION_KIND,
        Some(vm),
        Some(host),
        text,
    )))
}

/// A scrub that did not read everything proves nothing about what an earlier one has found.
fn keep_findings(report: &mut ScrubReport, last: &ScrubReport) {
    if last.damaged_bytes > report.damaged_bytes {
        report.damaged_bytes = last.damaged_bytes;
        report.damaged_ranges.clone_from(&last.damaged_ranges);
    }
    if last.is_unreadable && !report.is_unreadable {
        report.is_unreadable = true;
        report.error.clone_from(&last.error);
    }
    report.differing_bytes = report.differing_bytes.max(last.differing_bytes);
    report.disks.extend(last.disks.iter().cloned());
}

/// Whether the replicas may differ in the last writes of a QEMU that is gone.
fn is_uncomparable(view: &ClusterView, vm: VmId) -> bool {
    ReplicaSet::for_vm(view, vm).is_some_and(|set| !set.replicas.value.clean && !set.replicas.value.live)
}

/// Precedes every repair of a replica. The repair removes the only sign that the guest may have copied the damage up,
/// and the server may die before a scrub reports it. `None`: that is known, or there are no replicas.
pub fn note_repair(view: &ClusterView, vm: VmId, host: HostId) -> Option<Transaction> {
    let report = last_report(view, vm, host).cloned();
    let mut report = report.or_else(|| empty_report(view, vm, host))?;
    if report.has_later_repair || report.replica.is_none() {
        return None;
    }
    report.has_later_repair = true;
    edit_restore_points(view, vm, |points| drop(points.scrubs.insert(host, report)))
}

/// Records that a read has met damage on this host, which makes a scrub due. `None`: that is known.
pub fn note_damage(view: &ClusterView, vm: VmId, host: HostId) -> Option<Transaction> {
    let last = last_report(view, vm, host);
    if last.is_some_and(|last| last.has_damage() || last.is_outdated) {
        return None;
    }
    let mut report = last.cloned().or_else(|| empty_report(view, vm, host))?;
    report.is_outdated = true;
    edit_restore_points(view, vm, |points| {
        points.scrubs.retain(|_, other| other.replica.is_some());
        points.scrubs.insert(host, report);
    })
}

/// Records that a resync, backup or export has repaired so many bytes of a disk that it reads. A scrub has to follow.
pub fn record_repair(
    view: &ClusterView,
    vm: VmId,
    host: HostId,
    disk: &ShortName,
    bytes: u64,
    now_ms: u64,
) -> Option<Transaction> {
    let last = last_report(view, vm, host).cloned();
    let mut report = last.or_else(|| empty_report(view, vm, host)).filter(|_| bytes > 0)?;
    report.disks.insert(disk.clone());
    (report.repaired_bytes, report.finished_at_ms, report.is_outdated) = (bytes, now_ms, true);
    record(view, vm, host, &report, true)
}

/// Precedes a change of a sealed layer's checksums. A backup may have read what was wrong there, so the next one
/// reads everything.
pub fn note_wrong_checksums(view: &ClusterView, vm: VmId, host: HostId) -> Option<Transaction> {
    let report = last_report(view, vm, host)
        .cloned()
        .or_else(|| empty_report(view, vm, host));
    edit_restore_points(view, vm, |points| {
        super::space::release_backup_bases(points);
        points.scrubs.extend(report.map(|it| {
            (
                host,
                ScrubReport {
                    is_outdated: true,
                    ..it
                },
            )
        }));
    })
}

/// Whether a resync must replace all layers of the replica on this host. A damaged primary would only pass on its own
/// damage, so then the replica keeps what it has, and a scrub repairs each from the other.
pub fn needs_rebuild(set: &ReplicaSet<'_>, host: HostId) -> bool {
    set.is_damaged(host) && !set.is_damaged(set.primary())
}

/// Records that a resync has replaced all layers of a damaged replica with so many bytes.
pub fn record_rebuild(view: &ClusterView, vm: VmId, host: HostId, bytes: u64) -> Option<Transaction> {
    edit_restore_points(view, vm, |points| {
        points.scrubs.entry(host).and_modify(|report| {
            *report = ScrubReport {
                repaired_bytes: bytes,
                has_unchecked_repair: false,
                has_later_repair: false,
                damaged_bytes: 0,
                error: None,
                is_unreadable: false,
                is_outdated: false,
                ..report.clone()
            }
        });
    })
}

/// Records that a resync has brought damaged data in these disks, so that the replica does not count as a better one.
pub fn record_lost(
    view: &ClusterView,
    vm: VmId,
    host: HostId,
    lost: &BTreeMap<ShortName, u64>,
    now_ms: u64,
) -> Option<Transaction> {
    let report = ScrubReport {
        finished_at_ms: now_ms,
        damaged_bytes: Some(lost.values().sum()).filter(|bytes| *bytes > 0)?,
        disks: lost.keys().cloned().collect(),
        ..empty_report(view, vm, host)?
    };
    edit_restore_points(view, vm, |points| drop(points.scrubs.insert(host, report)))
}

/// The primary's step if it is to start the VM, has no QEMU, and finds that its files are missing or damaged.
pub fn give_up_own_replica(set: &ReplicaSet<'_>, why: &str, now_ms: u64) -> Option<Transaction> {
    let host = set.primary();
    let report = ScrubReport {
        replica: Some(set.replica(host)?.id),
        finished_at_ms: now_ms,
        error: Some(why.to_owned()),
        is_unreadable: true,
        ..ScrubReport::default()
    };
    let noted = super::edit_restore_points(set.view, set.vm, |points| drop(points.scrubs.insert(host, report)))?;
    Some(set.expect_sessions(damage::give_up(set, host, now_ms)?.merge(noted), [host]))
}

/// The volumes for which the record counts on this host. Empty while their files may be absent for a good reason, and
/// once their loss is known.
pub fn expected_volumes(set: &ReplicaSet<'_>, host: HostId) -> BTreeSet<Volume> {
    let Some((vm, spec)) = set.view.vms.get(&set.vm).zip(set.spec()) else {
        return BTreeSet::new();
    };
    let is_counted_on = set.is_member(host) && !set.is_unreadable(host) && !set.is_deleted();
    let are_settled = check_disks_settled(vm).is_ok() && super::restore_points(set.view, set.vm).replacing.is_none();
    match &vm.status {
        Some(status) if is_counted_on && are_settled => &spec.own_volumes() & &status.value.volumes,
        _ => BTreeSet::new(),
    }
}

/// The step of a host that has found, in a pool that is mounted, that a file of its [`expected_volumes`] is gone. QEMU
/// may still write to that file, but nothing can open it again. `set` must be from before the host has looked.
pub fn report_lost_files(set: &ReplicaSet<'_>, host: HostId, why: &str, now_ms: u64) -> Option<Transaction> {
    if expected_volumes(set, host).is_empty() {
        return None;
    }
    let report = ScrubReport {
        replica: Some(set.replica(host)?.id),
        finished_at_ms: now_ms,
        error: Some(why.to_owned()),
        is_unreadable: true,
        is_outdated: false,
        ..set.scrub_report(host).cloned().unwrap_or_default()
    };
    let status = Key::Status(set.vm);
    let write = edit_restore_points(set.view, set.vm, |points| drop(points.scrubs.insert(host, report)))?
        .expect(Key::Replicas(set.vm), set.replicas.revision)
        .expect(status.clone(), set.view.revision_of(&status));
    Some(set.expect_sessions(write, [host]))
}

/// The hosts that have a copy of the disks.
fn hosts_with_disks(view: &ClusterView, vm: VmId) -> Vec<HostId> {
    match ReplicaSet::for_vm(view, vm) {
        Some(set) => set.replicas.value.replicas.keys().copied().collect(),
        None => Vec::from_iter(view.vms.get(&vm).and_then(|vm| vm.host())),
    }
}

/// `None` until all hosts that can have reported.
pub fn outcome(view: &ClusterView, vm: VmId, operation: OperationId) -> Option<Result<String, Rejection>> {
    let failed = |reason, message| Some(Err(rejection(reason, message)));
    if let Err(rejection) = super::VmDisks::for_vm(view, vm) {
        return Some(Err(rejection));
    }
    let (set, hosts) = (ReplicaSet::for_vm(view, vm), hosts_with_disks(view, vm));
    let report_of = |host: &HostId| last_report(view, vm, *host).filter(|report| report.operation == Some(operation));
    let result_of = |host: &HostId| {
        let result = match report_of(host) {
            Some(report) => describe(report),
            None if set.is_none_or(|set| set.is_in_sync(*host)) => return None,
            None => "skipped, not in sync".to_owned(),
        };
        Some(format!("{}: {result}", view.host_name(*host)))
    };
    let mut results = hosts.iter().map(result_of).collect::<Option<Vec<_>>>()?;
    results.sort();
    let text = results.join("; ");
    let reports = || hosts.iter().filter_map(|host| last_report(view, vm, *host));
    let has_accepted = |it: &ScrubReport| it.accepted_bytes > 0 && !it.has_failed();
    if hosts.len() > 1 && hosts.iter().filter_map(report_of).any(has_accepted) {
        return Some(Ok(format!(
            "{text}. Damaged replicas are now rebuilt from the VM's host"
        )));
    }
    if reports().any(ScrubReport::has_damage) {
        return failed(Reason::DiskDamaged, format!("{text}. {}", remedy(view, vm)));
    }
    if reports().any(ScrubReport::has_failed) {
        return failed(Reason::DisksFail, text);
    }
    let is_surplus = |host: &HostId| set.and_then(|set| set.replica(*host)).is_some_and(|it| it.is_surplus);
    if hosts.iter().any(|host| report_of(host).is_none() && !is_surplus(host)) {
        let message = format!("{text}. Scrub the VM again when all replicas are in sync");
        return failed(Reason::ScrubIncomplete, message);
    }
    Some(Ok(text))
}

/// The result of one host, for users.
fn describe(report: &ScrubReport) -> String {
    let mut parts = vec![format!("{} MiB checked", report.checked_bytes.div_ceil(1 << 20))];
    if report.repaired_bytes > 0 {
        parts.push(format!(
            "{} KiB repaired from the other replica",
            report.repaired_bytes >> 10
        ));
    }
    if report.has_unchecked_repair && report.repaired_bytes == 0 && !report.has_damage() {
        parts.push("the guest may have written beside damage that is repaired by now".to_owned());
    }
    if report.accepted_bytes > 0 {
        parts.push(format!("{} KiB of damaged data accepted", report.accepted_bytes >> 10));
    }
    if report.damaged_bytes > 0 {
        parts.push(format!("{} KiB damaged and not repaired", report.damaged_bytes >> 10));
        let ranges = report.damaged_ranges.iter();
        parts
            .extend(ranges.map(|(disk, (from, to))| format!("from {} to {} KiB of disk {disk}", from >> 10, to >> 10)));
    }
    if report.differing_bytes > 0 {
        let size_kb = report.differing_bytes >> 10;
        parts.push(format!(
            "{size_kb} KiB differ from another replica, and both versions are kept"
        ));
    }
    parts.extend(report.error.as_ref().map(|error| format!("not finished: {error}")));
    if parts.len() == 1 {
        parts.push("no damage".to_owned());
    }
    parts.join(", ")
}

/// What happens to a VM with damage that is not repaired, or what a person can do.
pub(super) fn remedy(view: &ClusterView, vm: VmId) -> String {
    if has_intact_replica(view, vm) {
        return "The damaged replica is rebuilt from the intact one. A VM that is on it moves there first. If it does \
                not, stop it, and check that its placement rules and the free memory allow that host"
            .to_owned();
    }
    let text = format!(
        "No intact copy is available to repair it, and snapshots may share the damage. {}",
        backup_remedy(view, vm)
    );
    let has_damaged_data = |host| last_report(view, vm, host).is_some_and(|it| it.damaged_bytes > 0);
    match hosts_with_disks(view, vm).into_iter().any(has_damaged_data) {
        true => format!("{text}. {ACCEPT_REMEDY}"),
        false => text,
    }
}

/// A backup verifies what it reads, so the last one that has succeeded is good.
pub fn backup_remedy(view: &ClusterView, vm: VmId) -> String {
    let backups = super::restore_points(view, vm).backups.into_iter();
    let backups = backups.filter_map(|(target, state)| Some((state.last?, target)));
    match backups.max_by_key(|(last, _)| last.created_at_ms) {
        Some((last, target)) => format!(
            "The last good backup is {} in target {target}: restore it, or only \
             the files that the guest finds damaged",
            last.id.get(..8).unwrap_or(&last.id)
        ),
        None => "The VM has no backup. Save what its guest can still read".to_owned(),
    }
}

pub(super) fn problems(view: &ClusterView) -> BySubject<Problem> {
    let mut found = BySubject::new();
    for vm in view.vm_records().filter(|it| !it.is_deleted()).map(|it| it.id()) {
        for host in hosts_with_disks(view, vm) {
            let report = last_report(view, vm, host);
            let is_suspect = report.is_some_and(ScrubReport::has_repair)
                && ReplicaSet::for_vm(view, vm).is_some_and(|set| damage::may_have_copied_damage(&set, host));
            let Some(report) = report.filter(|it| it.has_failed() || it.repaired_bytes > 0 || is_suspect) else {
                continue;
            };
            let remedy = match report.has_damage() || is_suspect {
                true => remedy(view, vm),
                false => "Check the drives of that host. The next clean scrub clears this".to_owned(),
            };
            let text = format!(
                "a scrub found a problem in the disks of VM {} on host {} ({}): {}. {remedy}",
                view.vm_name(vm),
                view.host_name(host),
                damage::describe_disks(view, vm, report),
                describe(report)
            );
            let key = format!("scrub {vm} {host} {}", report.has_damage());
            let cause = if report.has_damage() {
                Cause::Damage
            } else {
                Cause::Reported
            };
            found.insert(key, Problem::about_vm(vm, 0, text).because(cause));
        }
    }
    found
}
