//! Which backup, restore test, pruning or check a host begins next.
//!
//! Backups may follow each other without a gap, but merges and pruning run only in one. So planned backups wait for them.
//!
//! A host has separate slots for each target, because a target may hang. It also has separate slots for full backups,
//! which may take days.
//!
//! Must never: let backups wait without a limit; let one target take the slots of another.

use plasmavmc_types::{
    BackupPlan, BackupState, BackupTarget, DiskTask, HostId, Operation, Reason, RepositoryTask, ShortName, Task, VmId,
};

use super::{
    DAY_MS, WEEK_MS, backup_state, disk_task, is_backup_to, is_prune_running, is_target_in_use, last_backup_ms,
    plans_for_vm, uses_target,
};
use crate::replicas::ReplicaSet;
use crate::snapshots::seals::SealPurpose;
use crate::snapshots::{self, VmDisks};
use crate::view::ClusterView;

/// A backup that has failed or was cancelled is tried again after this time, unless the next one is due earlier.
const RETRY_DELAY_MS: u64 = 10 * 60_000;
/// How long after a backup the next one waits for merges.
const MERGE_GAP_MS: u64 = 3_600_000;
/// How long new backups wait each day for the running ones to end, while their target is due for pruning. The time
/// grows by an hour for each day without success.
const MIN_PRUNE_GAP_MS: u64 = 10 * 60_000;
const MAX_PRUNE_GAP_MS: u64 = 6 * 3_600_000;

/// When the latest backup of a plan became due. `utc_offset_s` is that of its time zone.
pub(super) fn due_since_ms(plan: &BackupPlan, now_ms: u64, utc_offset_s: i32) -> u64 {
    let interval_ms = i128::from(plan.every_s.get()) * 1000;
    let at_ms = (i128::from(plan.at_s) - i128::from(utc_offset_s)) * 1000;
    let since_ms = i128::from(now_ms) - (i128::from(now_ms) - at_ms).rem_euclid(interval_ms);
    u64::try_from(since_ms).unwrap_or(0)
}

pub(super) fn is_backup_due(plan: &ShortName, since_ms: u64, state: &BackupState, now_ms: u64) -> bool {
    let is_done = last_backup_ms(plan, state, now_ms).is_some_and(|last_ms| last_ms >= since_ms);
    let is_recent = |at_ms: u64| at_ms >= since_ms && now_ms.abs_diff(at_ms) < RETRY_DELAY_MS;
    let failed_at_ms = state.failure.as_ref().map(|failure| failure.at_ms);
    !is_done && !failed_at_ms.is_some_and(is_recent) && !state.cancelled_at_ms.is_some_and(is_recent)
}

pub(super) fn is_restore_test_due(plan: &BackupPlan, state: &BackupState, now_ms: u64) -> bool {
    let (Some(every_s), Some(last)) = (plan.test_every_s, &state.last) else {
        return false;
    };
    let interval_ms = every_s.get().saturating_mul(1000);
    let has_passed = |at_ms: u64, wait_ms: u64| now_ms.abs_diff(at_ms) >= wait_ms;
    let retry_ms = interval_ms.min(DAY_MS);
    if state
        .test_cancelled_at_ms
        .is_some_and(|at_ms| !has_passed(at_ms, retry_ms))
    {
        return false;
    }
    match (&state.test_failure, &state.booted) {
        (Some(failure), _) => has_passed(failure.at_ms, retry_ms),
        (None, Some(booted)) => booted.id != last.id && has_passed(booted.tested_at_ms, interval_ms),
        (None, None) => true,
    }
}

pub fn seal_purpose(view: &ClusterView, plan: Option<&ShortName>) -> SealPurpose {
    match plan.and_then(|plan| view.backup_plans.get(plan)) {
        Some(plan) if !plan.value.freezes_guests() => SealPurpose::FrequentBackup,
        _ => SealPurpose::Backup,
    }
}

fn is_backup(operation: &Operation) -> bool {
    matches!(disk_task(&operation.task), Some(DiskTask::Backup { .. }))
}

/// Whether a backup of this VM has to read a whole disk, as the first one does.
fn needs_full_backup(view: &ClusterView, vm: VmId, target: &ShortName) -> bool {
    let Some(last) = backup_state(view, vm, target).last else {
        return true;
    };
    let disks = VmDisks::for_vm(view, vm).map(|it| it.disks()).unwrap_or_default();
    disks.iter().any(|disk| !last.volumes.contains_key(disk.name.as_str()))
}

/// Whether a backup of this VM is running that is not likely to end soon. Nothing is merged until it does.
pub fn has_slow_backup(view: &ClusterView, vm: VmId) -> bool {
    snapshots::disk_operations(view, vm).any(|(_, work)| {
        let DiskTask::Backup { target, .. } = work else {
            return false;
        };
        needs_full_backup(view, vm, target) || backup_state(view, vm, target).failure.is_some()
    })
}

/// The running backups that take the slots which the next backup of this VM needs.
fn slot_holders<'a>(view: &'a ClusterView, host: HostId, vm: VmId, target: &ShortName) -> Vec<&'a Operation> {
    let is_full = needs_full_backup(view, vm, target);
    let is_same_kind = |other: VmId| needs_full_backup(view, other, target) == is_full;
    view.unfinished_operations()
        .filter(|operation| operation.host() == Some(host) && is_backup_to(operation, target))
        .filter(|operation| operation.vm().is_some_and(is_same_kind))
        .collect()
}

/// Whether this host has failed to reach a target, and still tries that twice a minute. What one host has found holds up no
/// other: its own mount or route may be the cause.
fn is_unreachable_from(target: &BackupTarget, host: HostId) -> bool {
    target.unreachable.as_ref().is_some_and(|outage| {
        outage.host == host && (outage.error.is(Reason::TargetFails) || outage.error.is(Reason::NoRepository))
    })
}

/// Why the next planned backup of a VM has to wait.
pub(super) fn hold_reason(view: &ClusterView, vm: VmId, target: &ShortName, now_ms: u64) -> Option<String> {
    if snapshots::is_changing_sites(view, vm) {
        return Some("the VM is being moved between clusters".to_owned());
    }
    if let Some(host) = view.vms.get(&vm)?.host()
        && let Some(stored) = view.backup_targets.get(target)
        && is_unreachable_from(&stored.value, host)
    {
        return Some(format!(
            "host {} cannot reach the target. Check the target and the link to it. Backups resume by themselves",
            view.host_name(host)
        ));
    }
    let has_disks = |host| {
        view.vms.get(&vm).is_some_and(|it| it.host() == Some(host))
            || ReplicaSet::for_vm(view, vm).is_some_and(|set| set.is_in_sync(host))
    };
    let is_at_work = |host: &HostId| view.open_session_epoch(*host).is_some() && has_disks(*host);
    let is_recent = |operation: &Operation| {
        is_backup(operation) && operation.vm() == Some(vm) && now_ms.abs_diff(operation.updated_at_ms) < MERGE_GAP_MS
    };
    if let Some(host) = snapshots::restore_points(view, vm)
        .merge_backlogs
        .into_iter()
        .find(is_at_work)
        && view.operations.values().any(|operation| is_recent(&operation.value))
    {
        let host = view.host_name(host);
        let obstacle = if has_slow_backup(view, vm) {
            ", which it cannot do until the running backup of the VM has ended"
        } else {
            ""
        };
        return Some(format!(
            "it waits until host {host} has merged the disk layers of earlier backups{obstacle}"
        ));
    }
    let is_gap = prune_delay_ms(&view.backup_targets.get(target)?.value, now_ms).is_some_and(|late_ms| {
        let gap_ms = (MIN_PRUNE_GAP_MS + late_ms / 24).min(MAX_PRUNE_GAP_MS);
        // An operation that has taken longer than that is not likely to end in it.
        let is_long = |operation: &Operation| {
            uses_target(&operation.task, target) && now_ms.abs_diff(operation.created_at_ms) > gap_ms
        };
        late_ms % DAY_MS < gap_ms && !view.unfinished_operations().any(is_long)
    });
    (is_gap || is_prune_running(view, target)).then(|| "it waits for the pruning of its target".to_owned())
}

/// Why a backup that is due has not ended, if nothing has failed.
pub(super) fn delay_reason(view: &ClusterView, vm: VmId, target: &ShortName, now_ms: u64) -> Option<String> {
    if let Some(why) = hold_reason(view, vm, target, now_ms) {
        return Some(why);
    }
    let holders = slot_holders(view, view.vms.get(&vm)?.host()?, vm, target);
    let own = holders.iter().find(|operation| operation.vm() == Some(vm));
    let operation = own.or(holders.first())?;
    let subject = operation.task.subject();
    Some(if operation.progress.done_bytes == 0 {
        format!("the backup of {subject} is not uploading. If that lasts, check the target and the link to it")
    } else if needs_full_backup(view, vm, target) {
        format!("a full backup of {subject} is still running. Later ones upload only the changes")
    } else {
        format!(
            "the backup of {subject} is still running. If the link to the target is too slow for what the guests \
             write, choose a longer interval"
        )
    })
}

/// The next scheduled operation for this host: maintenance, then the VM with the oldest attempt at a backup, and then a
/// restore test. `utc_offset_s` gives the current offset of a time zone.
pub fn next_due_task(
    view: &ClusterView,
    host: HostId,
    now_ms: u64,
    utc_offset_s: impl Fn(&str) -> i32,
) -> Option<Task> {
    // A test needs the memory of another VM, which a failover or a reboot of hosts may need more.
    let may_test = !view.unfinished_operations().any(|operation| {
        matches!(disk_task(&operation.task), Some(DiskTask::Test { .. }))
            || operation.workflow().is_some_and(|it| it.kind.affects_hosts())
    });
    let mut due = Vec::new();
    for record in view.vm_records() {
        for (name, plan) in plans_for_vm(view, record) {
            let vm = record.id();
            let Some(disks) = VmDisks::for_vm(view, vm).ok().filter(|disks| disks.host == host) else {
                continue;
            };
            let state = backup_state(view, vm, &plan.target);
            let target = plan.target.clone();
            let since_ms = due_since_ms(plan, now_ms, plan.time_zone.as_deref().map_or(0, &utc_offset_s));
            let has_slot = || slot_holders(view, host, vm, &plan.target).len() < plan.parallel.get() as usize;
            let (work, order) = if is_backup_due(name, since_ms, &state, now_ms) && has_slot() {
                // A VM whose backups fail must not be the first one each time.
                let failed_ms = state.failure.as_ref().map(|failure| failure.at_ms.min(now_ms));
                let tried_ms = last_backup_ms(name, &state, now_ms).max(failed_ms);
                let plan = Some(name.clone());
                (DiskTask::Backup { target, plan }, tried_ms.unwrap_or(0))
            } else if may_test && is_restore_test_due(plan, &state, now_ms) {
                (DiskTask::Test { target }, u64::MAX)
            } else {
                continue;
            };
            if hold_reason(view, vm, &plan.target, now_ms).is_none() && disks.admit_operation(&work).is_ok() {
                let name = record.spec().name.clone();
                due.push((order, Task::Disks { vm, name, work }));
            }
        }
    }
    let first = due.into_iter().min_by_key(|(order, _)| *order);
    due_maintenance(view, host, now_ms).or(first.map(|(_, task)| task))
}

/// For how long the daily pruning has been due.
fn prune_delay_ms(target: &BackupTarget, now_ms: u64) -> Option<u64> {
    now_ms
        .abs_diff(target.pruned_at_ms)
        .checked_sub(DAY_MS)
        .filter(|_| !target.is_append_only)
}

/// The first online host prunes each target once a day, and checks it once a week. Backups go on during a check.
pub(super) fn due_maintenance(view: &ClusterView, host: HostId, now_ms: u64) -> Option<Task> {
    if !snapshots::is_first_online_host(view, host) {
        return None;
    }
    let targets = view.backup_targets.iter();
    let mut targets = targets.filter(|(_, stored)| !is_unreachable_from(&stored.value, host));
    targets.find_map(|(name, stored)| {
        let is_maintenance =
            |operation: &Operation| matches!(&operation.task, Task::Repository { target, .. } if target == name);
        let work = if prune_delay_ms(&stored.value, now_ms).is_some() {
            (!is_target_in_use(view, name)).then_some(RepositoryTask::Prune)?
        } else {
            let is_due = now_ms.abs_diff(stored.value.checked_at_ms.unwrap_or(0)) >= WEEK_MS;
            (is_due && !view.unfinished_operations().any(is_maintenance)).then_some(RepositoryTask::WeeklyCheck)?
        };
        Some(Task::Repository {
            target: name.clone(),
            work,
        })
    })
}
