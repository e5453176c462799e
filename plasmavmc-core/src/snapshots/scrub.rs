//! When a host verifies its replica against its checksums, and what users are told about the result.

use plasmavmc_types::{HostId, OperationId, ScrubReport, VmId};

use super::{disk_jobs, edit_restore_points};
use crate::problem::{BySubject, Problem};
use crate::replicas::{ReplicaSet, damage};
use crate::transaction::Transaction;
use crate::view::ClusterView;
use crate::vms::lifecycle::Rejection;

pub const DEFAULT_INTERVAL_DAYS: u32 = 30;
const DAY_MS: u64 = 24 * 3_600_000;

/// The operation that waits for all replicas to be scrubbed.
pub fn requested_by(view: &ClusterView, vm: VmId) -> Option<OperationId> {
    let request = view.vms.get(&vm)?.restore_points.as_ref()?.value.scrub_request;
    request.filter(|id| disk_jobs(view, vm).any(|(job, _)| job.id == *id))
}

/// An empty report, if this host should scrub now. With `interval_days` 0, it does so only on request.
pub fn due_scrub(set: &ReplicaSet<'_>, host: HostId, interval_days: u32, now_ms: u64) -> Option<ScrubReport> {
    let record = set
        .view
        .vm_record(set.vm)
        .filter(|record| record.spec().is_replicated())?;
    let last = set.scrub_report(host);
    let job = requested_by(set.view, set.vm);
    // The host with the intact data may have been offline, and a restore replaces the damaged data.
    let days = if last.is_some_and(ScrubReport::has_failed) {
        interval_days.min(1)
    } else {
        interval_days
    };
    let age_ms = now_ms.saturating_sub(last.map_or(record.created_at_ms(), |last| last.finished_at_ms));
    let is_due = match job {
        Some(_) => last.is_none_or(|last| last.job != job),
        None => days > 0 && age_ms >= u64::from(days) * DAY_MS,
    };
    is_due.then_some(ScrubReport {
        replica: Some(set.replica(host)?.id),
        job,
        ..ScrubReport::default()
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
                damaged_bytes: 0,
                error: None,
                is_unreadable: false,
                ..*report
            }
        });
    })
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

/// `None` until all replicas that are in sync have reported.
pub fn outcome(view: &ClusterView, vm: VmId, job: OperationId) -> Option<Result<String, Rejection>> {
    let failed = |reason, message| Some(Err(super::failed_precondition(reason, message)));
    let Some(set) = ReplicaSet::for_vm(view, vm)
        .filter(|set| !set.is_deleted() && set.spec().is_some_and(|spec| spec.is_replicated()))
    else {
        return failed(
            "NOT_REPLICATED",
            "the VM has no replica: set its replicas to 2".to_owned(),
        );
    };
    let hosts = || set.replicas.value.replicas.keys().copied();
    let result_of = |host| {
        let result = match set.scrub_report(host).filter(|report| report.job == Some(job)) {
            Some(report) => describe(report),
            None if set.is_in_sync(host) => return None,
            None => "skipped, not in sync".to_owned(),
        };
        Some(format!("{}: {result}", view.host_name(host)))
    };
    let mut results = hosts().map(result_of).collect::<Option<Vec<_>>>()?;
    results.sort();
    let text = results.join("; ");
    if hosts().any(|host| set.is_damaged(host)) {
        return failed("DISK_DAMAGED", format!("{text}. {}", remedy(&set)));
    }
    if hosts().any(|host| set.scrub_report(host).is_some_and(|report| report.has_failed())) {
        return failed("DISKS_FAIL", text);
    }
    let is_skipped = |host| set.scrub_report(host).is_none_or(|report| report.job != Some(job));
    if set
        .replicas
        .value
        .replicas
        .iter()
        .any(|(host, replica)| !replica.is_surplus && is_skipped(*host))
    {
        return failed(
            "SCRUB_INCOMPLETE",
            format!("{text}. Scrub the VM again when all replicas are in sync"),
        );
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
    if report.damaged_bytes > 0 {
        parts.push(format!("{} KiB damaged and not repaired", report.damaged_bytes >> 10));
    }
    parts.extend(report.error.as_ref().map(|error| format!("not finished: {error}")));
    if parts.len() == 1 {
        parts.push("no damage".to_owned());
    }
    parts.join(", ")
}

/// What to do about a replica with damage.
fn remedy(set: &ReplicaSet<'_>) -> &'static str {
    let is_intact = |host: &HostId| set.is_in_sync(*host) && !set.is_damaged(*host);
    if set.replicas.value.replicas.keys().any(is_intact) {
        "Scrub the VM again. If the damage stays, migrate it to the intact replica, and set its replicas to 1 and then to 2"
    } else {
        "Scrub the VM again when an intact replica is in sync, or after you have restored a backup"
    }
}

pub(super) fn problems(view: &ClusterView) -> BySubject<Problem> {
    let mut found = BySubject::new();
    for set in view
        .vms
        .keys()
        .filter_map(|vm| ReplicaSet::for_vm(view, *vm))
        .filter(|set| !set.is_deleted())
    {
        for host in set.replicas.value.replicas.keys() {
            let Some(report) = set
                .scrub_report(*host)
                .filter(|it| it.has_failed() || it.repaired_bytes > 0)
            else {
                continue;
            };
            let remedy = if report.is_unreadable && set.has_readable_member() {
                "This replica is rebuilt by itself once the VM does not run on it: migrate the VM if it does"
            } else if report.has_damage() {
                remedy(&set)
            } else {
                "Check the drives of that host. The next clean scrub clears this"
            };
            let text = format!(
                "a scrub found a problem in the disks of VM {} on host {}: {}. {remedy}",
                view.vm_name(set.vm),
                view.host_name(*host),
                describe(report)
            );
            found.insert(
                format!("scrub {} {host} {}", set.vm, report.has_damage()),
                Problem::with_delay(0, text),
            );
        }
    }
    found
}
