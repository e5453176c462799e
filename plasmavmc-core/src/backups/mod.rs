//! The backups of VMs, and what is wrong with them.

pub mod boot_test;
pub mod faults;
pub mod live_restore;
pub mod rehearsal;
pub mod restored;
pub mod retention;
pub mod schedule;
pub mod take_over;
pub mod targets;
pub mod temporary;
pub mod transfer;
pub mod watch;

use std::cmp::Reverse;
use std::num::NonZeroU64;

use plasmavmc_types::{
    BackupFailure, BackupPlan, BackupState, BackupTarget, Code, Disk, DiskTask, LastBackup, Operation, OperationError,
    OperationId, Reason, RepositoryTask, ShortName, Task, VmId, VmName, VmRecord, WorkAction,
};

pub use self::temporary::{is_drill_vm, is_temporary_vm};
use crate::problem::{BySubject, Cause, LONG_DELAY_MS, Problem, SHORT_DELAY_MS};
use crate::snapshots::{self, VmDisks};
use crate::stored::Entry;
use crate::transaction::Transaction;
use crate::view::ClusterView;
use crate::vms::lifecycle::{Rejection, rejection};

const DAY_MS: u64 = 24 * 3_600_000;
const WEEK_MS: u64 = 7 * DAY_MS;
/// The number of weeks that the weekly check takes to read all data.
pub const WEEKS_PER_FULL_CHECK: u32 = 13;

/// A backup may be this much older than the interval of its plan, or twice as old if the interval is shorter.
const OVERDUE_GRACE_MS: u64 = 6 * 3_600_000;
/// The clocks of the hosts may differ by this much.
const CLOCK_TOLERANCE_MS: u64 = 60_000;

/// Whether a VM has data of its own.
pub fn has_data_to_back_up(record: &VmRecord) -> bool {
    !record.is_deleted() && !is_temporary_vm(record) && !record.spec().own_volumes().is_empty()
}

/// Reports expired temporary VMs and replaced disks that were not deleted, whatever the cause.
fn cleanup_problems(view: &ClusterView, now_ms: u64) -> BySubject<Problem> {
    let earlier_ms = now_ms.saturating_sub(LONG_DELAY_MS);
    let leftover = |record: &VmRecord| {
        let (vm, name) = (record.id(), &record.spec().name);
        let test = view.operations.get(&OperationId::from_uuid(vm.as_uuid()));
        let replaced = snapshots::restore_points(view, vm)
            .replaced
            .filter(|_| !record.is_deleted());
        let text = if temporary::is_expired(view, record, earlier_ms)
            && !snapshots::is_changing_sites(view, vm)
            && test.is_none_or(|operation| operation.value.updated_at_ms < earlier_ms)
        {
            format!("temporary VM {name} has expired, and its host has not deleted it: force-delete the VM")
        } else if replaced.is_some_and(|replaced| replaced.is_expired(earlier_ms)) {
            format!(
                "the replaced disks of VM {name} have expired, and its host has not deleted \
                     them: delete the snapshot named undo"
            )
        } else {
            return None;
        };
        Some((format!("leftover {vm}"), Problem::with_delay(SHORT_DELAY_MS, text)))
    };
    view.vm_records().filter_map(leftover).collect()
}

/// The plans of a VM, with their names. Each makes and keeps its own backups.
pub fn plans_for_vm<'a>(view: &'a ClusterView, record: &VmRecord) -> Vec<(&'a ShortName, &'a BackupPlan)> {
    let is_saved = has_data_to_back_up(record) && transfer::state(view, record.id()).is_none();
    let plans = view.backup_plans.iter().map(|(name, plan)| (name, &plan.value));
    plans
        .filter(|(_, plan)| is_saved && plan.covers_vm(record.id(), record.spec()))
        .collect()
}

/// The VMs that a plan names, by their current names.
pub fn plan_vm_names(view: &ClusterView, plan: &BackupPlan) -> Vec<VmName> {
    let current = |name: &VmName| {
        let record = plan.vm_ids.get(name).and_then(|id| view.vm_record(*id));
        let renamed = record.filter(|record| !record.is_deleted() && record.spec().name != *name);
        let renamed = renamed.map(|record| record.spec().name.clone());
        let own = (renamed.is_none() || view.names.contains_key(name)).then(|| name.clone());
        own.into_iter().chain(renamed)
    };
    let renamed = plan.renamed_ids.iter().filter_map(|id| view.vm_record(*id));
    let renamed = renamed.filter(|record| !record.is_deleted() && !plan.vms.contains(&record.spec().name));
    let renamed = renamed.map(|record| record.spec().name.clone());
    plan.vms.iter().flat_map(current).chain(renamed).collect()
}

/// Keeps a renamed VM in the plans that refer to it only by its current name. A plan gets no new names, and forgets
/// deleted VMs, so it never has more ids than its names and the existing VMs together.
pub fn rename_vm_in_plans(
    view: &ClusterView,
    record: &VmRecord,
    new_name: &VmName,
    mut write: Transaction,
) -> Transaction {
    let (vm, name) = (record.id(), &record.spec().name);
    let exists = |id: &VmId| view.vm_record(*id).is_some_and(|record| !record.is_deleted());
    for (plan_name, stored) in view.backup_plans.iter().filter(|_| name != new_name) {
        let mut plan = stored.value.clone();
        if !plan.vms.contains(name) || plan.has_vm_id(vm) {
            continue;
        }
        plan.renamed_ids.retain(exists);
        // The name may still stand for the VM that had it first.
        if plan.vm_ids.get(name).is_some_and(exists) {
            plan.renamed_ids.push(vm);
        } else {
            plan.vm_ids.insert(name.clone(), vm);
        }
        write = write.put_if_revision(stored.revision, Entry::BackupPlan(plan_name.clone(), plan));
    }
    write
}

/// The time of a plan's last backup of a VM, by the clock of the host that made it.
fn planned_at_ms(plan: &ShortName, state: &BackupState) -> Option<u64> {
    state.last.as_ref()?;
    state.planned_at_ms.get(plan).copied()
}

/// The same, unless it is in the future. Such a time comes from a clock that was wrong, and must not stop backups until then.
fn last_backup_ms(plan: &ShortName, state: &BackupState, now_ms: u64) -> Option<u64> {
    planned_at_ms(plan, state).filter(|last_ms| *last_ms < now_ms + CLOCK_TOLERANCE_MS)
}

pub fn backup_state(view: &ClusterView, vm: VmId, target: &ShortName) -> BackupState {
    let mut states = snapshots::restore_points(view, vm).backups;
    states.remove(target).unwrap_or_default()
}

/// Changes nothing if the VM is deleted.
pub fn edit_backup_state(
    view: &ClusterView,
    vm: VmId,
    target: &ShortName,
    change: impl FnOnce(&mut BackupState),
) -> Transaction {
    snapshots::edit_restore_points(view, vm, |points| {
        change(points.backups.entry(target.clone()).or_default())
    })
    .unwrap_or_default()
}

pub fn last_backup(view: &ClusterView, vm: VmId, target: &ShortName) -> Result<LastBackup, Rejection> {
    backup_state(view, vm, target).last.ok_or_else(|| {
        let vm = view.vm_name(vm);
        let message = format!("VM {vm} has no backup in {target} yet: create one first");
        rejection(Reason::BackupNotFound, message).with_code(Code::FailedPrecondition)
    })
}

fn disk_task(task: &Task) -> Option<&DiskTask> {
    match task {
        Task::Disks { work, .. } => Some(work),
        _ => None,
    }
}

/// Which part of the data the weekly check reads now, from 1 to [`WEEKS_PER_FULL_CHECK`].
pub fn weekly_check_subset(now_ms: u64) -> u32 {
    u32::try_from(now_ms / WEEK_MS).unwrap_or(0) % WEEKS_PER_FULL_CHECK + 1
}

fn unfinished_tasks(view: &ClusterView) -> impl Iterator<Item = &Task> {
    let open = view.unfinished_operations();
    open.map(|operation| &operation.task)
}

/// A backup waits while this is true, and pruning yields if [`is_backup_running`] is. Each checks after its own operation is
/// stored, so at least one of them sees the other.
pub fn is_prune_running(view: &ClusterView, name: &ShortName) -> bool {
    unfinished_tasks(view)
        .any(|task| matches!(task, Task::Repository { target, work: RepositoryTask::Prune } if target == name))
}

pub fn is_backup_running(view: &ClusterView, name: &ShortName) -> bool {
    running_backups(view, name) > 0
}

fn running_backups(view: &ClusterView, name: &ShortName) -> u64 {
    let open = view.unfinished_operations();
    open.filter(|operation| is_backup_to(operation, name)).count() as u64
}

fn is_backup_to(operation: &Operation, name: &ShortName) -> bool {
    matches!(disk_task(&operation.task), Some(DiskTask::Backup { target, .. }) if target == name)
}

/// The share of each running backup in the upload limit of its target.
pub fn upload_bytes_per_s(view: &ClusterView, name: &ShortName) -> Option<NonZeroU64> {
    let mbit = view.backup_targets.get(name)?.value.upload_mbit?;
    NonZeroU64::new(u64::from(mbit.get()) * 125_000 / running_backups(view, name).max(1))
}

/// Whether an operation reads or writes a target.
pub fn is_target_in_use(view: &ClusterView, name: &ShortName) -> bool {
    unfinished_tasks(view).any(|task| uses_target(task, name))
}

fn uses_target(task: &Task, name: &ShortName) -> bool {
    match task {
        Task::Disks { work, .. } => work.backup_target() == Some(name),
        Task::Repository { target, .. } => target == name,
        Task::Workflow(workflow) => workflow
            .items
            .iter()
            .any(|item| matches!(&item.action, WorkAction::Site(target, _) if target == name)),
        _ => false,
    }
}

/// The backup problems to report, by subject.
pub fn problems(view: &ClusterView, now_ms: u64) -> BySubject<Problem> {
    let mut found = cleanup_problems(view, now_ms);
    found.extend(transfer::problems(view));
    let mut add = |subject: String, cause: Cause, delay_ms: u64, text: String| {
        found.insert(subject, Problem::with_delay(delay_ms, text).because(cause));
    };
    for (name, target) in &view.backup_targets {
        if !target.value.is_key_confirmed {
            let text = format!(
                "if this cluster is lost, backup target {name} can be read only with a copy of its key. \
                 Store a copy outside the cluster, then enter it to confirm the key of the backup target"
            );
            add(format!("key {name}"), Cause::Reported, LONG_DELAY_MS, text);
        }
        for (kind, cause, delay_ms, text) in own_problems(&target.value) {
            add(
                format!("{kind} {name}"),
                cause,
                delay_ms,
                format!("backup target {name}: {text}"),
            );
        }
    }
    for (name, plan) in &view.backup_plans {
        if let Some(why) = selector_problem(view, &plan.value) {
            let text = format!("backup plan {name} {why}: change the plan, or delete it");
            add(format!("plan {name}"), Cause::Reported, SHORT_DELAY_MS, text);
        }
    }
    for record in view.vm_records() {
        let (vm, name) = (record.id(), &record.spec().name);
        let mut plans = plans_for_vm(view, record);
        // Among the plans for one target, the one with the shortest interval takes precedence.
        plans.sort_by_key(|(_, plan)| Reverse(plan.every_s));
        for (plan_name, plan) in plans {
            let target = &plan.target;
            let state = backup_state(view, vm, target);
            let subject = format!("backup {vm} {target}");
            match (
                overdue_message(view, record, (plan_name, plan), &state, now_ms),
                blocking_reason(view, vm, target, &state),
            ) {
                (Some(late), why) => {
                    let why = why.or_else(|| schedule::delay_reason(view, vm, target, now_ms));
                    let why = why.map(|why| format!(": {why}")).unwrap_or_default();
                    let text = format!("the backup of VM {name} to {target} is overdue. {late}{why}");
                    add(subject, Cause::BackupFailed, SHORT_DELAY_MS, text);
                }
                (None, Some(why)) => add(
                    subject,
                    Cause::BackupFailed,
                    LONG_DELAY_MS,
                    format!("the backup of VM {name} to {target} is failing: {why}"),
                ),
                (None, None) => {}
            }
            if let Some(failure) = state.test_failure {
                let text = format!(
                    "the backup of VM {name} in {target} failed its restore test: {}. Run the test again to clear this",
                    failure.text
                );
                add(format!("test {vm} {target}"), Cause::BackupFailed, LONG_DELAY_MS, text);
            }
        }
    }
    found
}

/// What is wrong with a target itself: the kind, the cause, the delay of the alert, and the text.
fn own_problems(target: &BackupTarget) -> impl Iterator<Item = (&'static str, Cause, u64, String)> {
    let rehearsal = target
        .rehearsal
        .as_ref()
        .and_then(|it| it.failure.as_ref())
        .filter(|_| target.watch.is_some());
    let all = [
        (
            "faults",
            Cause::BackupFailed,
            SHORT_DELAY_MS,
            (!target.faults.is_empty()).then(|| target.faults.to_string()),
        ),
        (
            "target",
            Cause::BackupFailed,
            LONG_DELAY_MS,
            target.failure.as_ref().map(ToString::to_string),
        ),
        (
            "unreachable",
            Cause::BackupFailed,
            LONG_DELAY_MS,
            target.unreachable.as_ref().map(|outage| outage.error.message.clone()),
        ),
        (
            "watch",
            Cause::Reported,
            0,
            target.watch.as_ref().and_then(|it| it.overdue.clone()),
        ),
        (
            "rehearsal",
            Cause::Reported,
            SHORT_DELAY_MS,
            rehearsal.map(|why| format!("its last rehearsal did not pass: {why}")),
        ),
    ];
    all.into_iter()
        .filter_map(|(kind, cause, delay_ms, text)| Some((kind, cause, delay_ms, text?)))
}

fn format_minutes(ms: u64) -> String {
    format!("{} h {} min", ms / 3_600_000, ms / 60_000 % 60)
}

/// Why a target is not in order: for a reason of its own, or because the last planned backup of a VM has failed.
pub fn target_problem(view: &ClusterView, name: &ShortName, target: &BackupTarget) -> Option<String> {
    if let Some((.., text)) = own_problems(target).next() {
        return Some(text);
    }
    let is_planned = |record: &&VmRecord| plans_for_vm(view, record).iter().any(|(_, plan)| plan.target == *name);
    let mut records = view.vm_records().filter(is_planned);
    records.find_map(|record| {
        let failure = backup_state(view, record.id(), name).failure?;
        Some(format!(
            "the last backup of VM {} failed: {}",
            record.spec().name,
            failure.text
        ))
    })
}

/// The VMs with a planned backup that is overdue or failing.
pub fn overdue_vms(view: &ClusterView, now_ms: u64) -> std::collections::BTreeSet<VmId> {
    let vm_of = |subject: String| subject.strip_prefix("backup ")?.split_once(' ')?.0.parse().ok();
    problems(view, now_ms).into_keys().filter_map(vm_of).collect()
}

/// Why a plan does not match the VMs that it was meant for.
fn selector_problem(view: &ClusterView, plan: &BackupPlan) -> Option<String> {
    if let Some(missing) = plan_vm_names(view, plan)
        .iter()
        .find(|name| !view.names.contains_key(*name))
    {
        return Some(format!("refers to VM {missing}, which does not exist"));
    }
    let selects = !plan.vms.is_empty() || !plan.labels.is_empty();
    (selects && !matches_any_vm(view, plan)).then(|| "matches no VM with a disk".to_owned())
}

pub fn matches_any_vm(view: &ClusterView, plan: &BackupPlan) -> bool {
    let is_covered = |record: &VmRecord| has_data_to_back_up(record) && plan.covers_vm(record.id(), record.spec());
    view.vm_records().any(is_covered)
}

/// Uses only the age of the last backup, so it also catches unforeseen causes.
fn overdue_message(
    view: &ClusterView,
    record: &VmRecord,
    (name, plan): (&ShortName, &BackupPlan),
    state: &BackupState,
    now_ms: u64,
) -> Option<String> {
    let interval_ms = plan.every_s.get().saturating_mul(1000);
    let limit_ms = interval_ms.saturating_add(interval_ms.min(OVERDUE_GRACE_MS));
    let is_late = |since_ms: u64| now_ms.saturating_sub(since_ms) > limit_ms;
    if let Some(last_ms) = planned_at_ms(name, state) {
        let distance = format_minutes(now_ms.abs_diff(last_ms));
        if last_ms.saturating_sub(now_ms) > limit_ms {
            return Some(format!(
                "The last backup of plan {name} is dated {distance} in the future, so a clock is or was wrong"
            ));
        }
        return is_late(last_ms).then(|| format!("The last backup of plan {name} was {distance} ago"));
    }
    // A VM gets its disks at its first start. An old VM may have come into the plan just now.
    let has_data = view.vms.get(&record.id()).is_some_and(|vm| vm.has_volumes());
    // A host makes few first backups at a time.
    let host = VmDisks::for_vm(view, record.id()).ok().map(|disks| disks.host);
    let is_backing_up = |operation: &Operation| {
        is_backup_to(operation, &plan.target) && operation.host() == host && !is_late(operation.created_at_ms)
    };
    let is_queued = state.failure.is_none() && view.unfinished_operations().any(is_backing_up);
    let since_ms = record.created_at_ms().max(plan.created_at_ms.unwrap_or(0));
    (has_data && !is_queued && is_late(since_ms)).then(|| format!("Plan {name} has not created a backup yet"))
}

/// The known reason why a VM cannot be backed up, if any.
fn blocking_reason(view: &ClusterView, vm: VmId, target: &ShortName, state: &BackupState) -> Option<String> {
    let work = DiskTask::Backup {
        target: target.clone(),
        plan: None,
    };
    let refused = VmDisks::for_vm(view, vm)
        .ok()
        .and_then(|disks| disks.admit_operation(&work).err());
    let lasting = refused.filter(|refused| refused.code == Code::FailedPrecondition);
    let failure = state.failure.as_ref().map(|failure| failure.text.clone());
    lasting.map(|refused| refused.message).or(failure)
}

/// Returns the previous backup's operation if an incremental backup is possible. `saved_bytes` is the disk's size in that
/// backup, if the repository still has it.
pub fn incremental_base(
    last: &LastBackup,
    disk: &Disk,
    size_bytes: u64,
    saved_bytes: Option<u64>,
) -> Option<OperationId> {
    let is_same = *last.volumes.get(disk.name.as_str())? == disk.own_volume()? && saved_bytes? <= size_bytes;
    is_same.then_some(last.operation)
}

/// How well the VMs with disks are backed up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Coverage {
    pub vms: u32,
    pub backed_up: u32,
    pub boot_tested: u32,
    /// Of the newest backups of all VMs, the oldest. 0: there is none.
    pub oldest_ms: u64,
    /// The same among those that are known to boot.
    pub oldest_booted_ms: u64,
    /// What would survive a fire.
    pub off_site: u32,
    pub oldest_off_site_ms: u64,
}

pub fn coverage(view: &ClusterView, sees: impl Fn(VmId) -> bool) -> Coverage {
    let mut found = Coverage::default();
    let count = |newest_ms: Option<u64>, vms: &mut u32, oldest_ms: &mut u64| {
        if let Some(newest_ms) = newest_ms {
            *oldest_ms = if *vms == 0 {
                newest_ms
            } else {
                newest_ms.min(*oldest_ms)
            };
            *vms += 1;
        }
    };
    for record in view.vm_records().filter(|record| {
        has_data_to_back_up(record) && sees(record.id()) && transfer::state(view, record.id()).is_none()
    }) {
        let mut states = snapshots::restore_points(view, record.id()).backups;
        states.retain(|target, _| view.backup_targets.contains_key(target));
        let last = states
            .values()
            .filter_map(|state| Some(state.last.as_ref()?.created_at_ms));
        let booted = states
            .values()
            .filter_map(|state| Some(state.booted.as_ref().filter(|it| !it.has_only_started)?.created_at_ms));
        let off_site = states
            .iter()
            .filter(|(target, _)| view.backup_targets[*target].value.is_off_site);
        let off_site = off_site.filter_map(|(_, state)| Some(state.last.as_ref()?.created_at_ms));
        found.vms += 1;
        count(off_site.max(), &mut found.off_site, &mut found.oldest_off_site_ms);
        count(last.max(), &mut found.backed_up, &mut found.oldest_ms);
        count(booted.max(), &mut found.boot_tested, &mut found.oldest_booted_ms);
    }
    found
}

/// Adds a change of a target to a transaction, if the target still exists.
pub fn edit_target(
    view: &ClusterView,
    name: &ShortName,
    write: Transaction,
    change: impl FnOnce(&mut BackupTarget),
) -> Transaction {
    let Some(stored) = view.backup_targets.get(name) else {
        return write;
    };
    let mut target = stored.value.clone();
    change(&mut target);
    write.put_if_revision(stored.revision, Entry::BackupTarget(name.clone(), target))
}

/// A cancelled operation has shown nothing, so it neither causes a problem nor clears one. Prunings and checks need no
/// record, because their next time counts from their beginning.
pub fn record_cancellation(view: &ClusterView, task: &Task, now_ms: u64) -> Transaction {
    let Task::Disks { vm, work, .. } = task else {
        return Transaction::new();
    };
    match work {
        DiskTask::Backup { target, .. } => edit_backup_state(view, *vm, target, |it| it.cancelled_at_ms = Some(now_ms)),
        DiskTask::Test { target } => edit_backup_state(view, *vm, target, |it| it.test_cancelled_at_ms = Some(now_ms)),
        _ => Transaction::new(),
    }
}

/// Returns the transaction that records an operation's failure.
pub fn record_failure(view: &ClusterView, task: &Task, error: &OperationError, now_ms: u64) -> Transaction {
    let text = error.message.as_str();
    let failure = Some(BackupFailure {
        at_ms: now_ms,
        text: text.to_owned(),
    });
    match task {
        Task::Disks { vm, work, .. } => match work {
            DiskTask::Backup { target, .. } if error.is(Reason::NotOwner) => {
                transfer::record_loss(view, *vm, target, text).unwrap_or_else(|| {
                    let text = format!("{text}. If it no longer runs there, reclaim it in this target");
                    edit_backup_state(view, *vm, target, |it| {
                        it.failure = Some(BackupFailure { at_ms: now_ms, text })
                    })
                })
            }
            DiskTask::Backup { target, .. } => edit_backup_state(view, *vm, target, |it| it.failure = failure),
            DiskTask::Test { target } => edit_backup_state(view, *vm, target, |it| it.test_failure = failure),
            _ => Transaction::new(),
        },
        Task::Repository { target, work } => edit_target(view, target, Transaction::new(), |it| {
            faults::record_failure(it, *work, error);
        }),
        _ => Transaction::new(),
    }
}

#[cfg(test)]
pub(crate) mod tests;
