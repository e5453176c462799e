//! Which backups and tests are due, and what is wrong with them.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

use plasmavmc_types::{
    BackupFailure, BackupPlan, BackupState, Disk, DiskWork, HostId, LastBackup, OperationId, RepositoryWork, ShortName,
    Task, VmId, VmRecord, VmSpec,
};

use crate::points::{self, AtHome};
use crate::view::ClusterView;

/// The label of a VM that exists only to boot a backup. Its value is the VM's id, which is also that of the job.
pub const TEST_LABEL: &str = "backup-test";
/// The same for a VM from which people copy files. It is deleted after a day.
pub const OPEN_LABEL: &str = "backup-open";
/// A backup that has failed is tried again after this time, unless the next one is due earlier.
const RETRY_MS: u64 = 10 * 60_000;
const DAY_MS: u64 = 24 * 3_600_000;
/// The part of the time in which a backup reads while guests use their disks.
const USUAL_PERCENT: u32 = 5;
/// However busy the guests keep the storage, the backup has to end.
const SLOWEST_BLOCK: Duration = Duration::from_millis(500);

/// People may give a VM these labels, but hardly with this value.
fn is_marked(vm: VmId, spec: &VmSpec, label: &str) -> bool {
    let mut labels = spec.labels.iter();
    labels.any(|(key, value)| key.as_str() == label && value.as_str() == vm.to_string())
}

/// Whether a VM only shows what is in a backup.
pub fn is_temporary(vm: VmId, spec: &VmSpec) -> bool {
    is_marked(vm, spec, TEST_LABEL) || is_marked(vm, spec, OPEN_LABEL)
}

/// Whether a VM has data of its own.
pub fn is_worth_saving(record: &VmRecord) -> bool {
    !record.is_deleted() && !is_temporary(record.id(), record.spec()) && !record.spec().own_volumes().is_empty()
}

/// The temporary VMs that this host has to delete.
pub fn expired_vms(view: &ClusterView, host: HostId, now_ms: u64) -> Vec<VmId> {
    let is_left = |record: &&VmRecord| {
        let (vm, job) = (record.id(), OperationId::from_uuid(record.id().as_uuid()));
        let has_ended = view.jobs.get(&job).is_none_or(|job| job.value.is_ended());
        let is_old = now_ms.saturating_sub(record.created_at_ms()) >= DAY_MS;
        let has = |label| is_marked(vm, record.spec(), label);
        let is_here = view.vms.get(&vm).is_some_and(|vm| vm.concerns(host));
        is_here && !record.is_deleted() && (has_ended && has(TEST_LABEL) || is_old && has(OPEN_LABEL))
    };
    view.vm_records().filter(is_left).map(VmRecord::id).collect()
}

/// The plans of a VM, by target. If several write to one target, the first one counts.
pub fn plans_of<'a>(
    view: &'a ClusterView,
    record: &VmRecord,
) -> BTreeMap<&'a ShortName, (&'a ShortName, &'a BackupPlan)> {
    let spec = record.spec();
    let is_saved = is_worth_saving(record);
    let plans = view.backup_plans.iter().rev().map(|(name, plan)| (name, &plan.value));
    let plans = plans.filter(|(_, plan)| is_saved && plan.covers(spec));
    plans.map(|(name, plan)| (&plan.target, (name, plan))).collect()
}

/// When the latest backup of a plan became due.
fn due_since_ms(plan: &BackupPlan, now_ms: u64) -> u64 {
    let every_ms = plan.every_s.get().saturating_mul(1000);
    let offset_ms = plan.at_s.saturating_mul(1000) % every_ms;
    now_ms - now_ms.saturating_sub(offset_ms) % every_ms
}

fn is_backup_due(plan: &BackupPlan, state: &BackupState, now_ms: u64) -> bool {
    let since_ms = due_since_ms(plan, now_ms);
    // A time in the future comes from a clock that was wrong, and must not stop backups until then.
    let is_recent = |at_ms: u64| (since_ms..now_ms + DAY_MS).contains(&at_ms);
    let is_done = state.last.as_ref().is_some_and(|last| is_recent(last.created_at_ms));
    let waits = |failure: &BackupFailure| is_recent(failure.at_ms) && now_ms < failure.at_ms + RETRY_MS;
    !is_done && !state.failure.as_ref().is_some_and(waits)
}

fn is_test_due(plan: &BackupPlan, state: &BackupState, now_ms: u64) -> bool {
    let (Some(every_s), Some(last)) = (plan.test_every_s, &state.last) else {
        return false;
    };
    let every_ms = every_s.get().saturating_mul(1000);
    let has_passed = |at_ms: u64, wait_ms: u64| now_ms.abs_diff(at_ms) >= wait_ms;
    match (&state.test_failure, &state.booted) {
        (Some(failure), _) => has_passed(failure.at_ms, every_ms.min(DAY_MS)),
        (None, Some(booted)) => booted.id != last.id && has_passed(booted.tested_at_ms, every_ms),
        (None, None) => true,
    }
}

/// The next job that plans want from this host: the backup that is oldest, and tests only when no backup is due.
pub fn due(view: &ClusterView, host: HostId, now_ms: u64) -> Option<Task> {
    let open = view.jobs.values().map(|job| &job.value).filter(|job| !job.is_ended());
    let is_planned = |task: &Task| {
        matches!(
            task,
            Task::Disks {
                work: DiskWork::Backup { .. } | DiskWork::Test { .. },
                ..
            }
        )
    };
    let running = open.filter(|job| job.host == host && is_planned(&job.task)).count();
    let mut due = Vec::new();
    for record in view.vm_records() {
        let plans = plans_of(view, record).into_iter();
        for (target, (name, plan)) in plans.filter(|(_, (_, plan))| running < plan.at_once.get() as usize) {
            let vm = record.id();
            let Some(home) = AtHome::of(view, vm).ok().filter(|home| home.host == host) else {
                continue;
            };
            let state = points::of(view, vm).backups.remove(target).unwrap_or_default();
            let (target, plan_name) = (target.clone(), Some(name.clone()));
            let (work, order) = if is_backup_due(plan, &state, now_ms) {
                let last_ms = state.last.map_or(0, |last| last.created_at_ms);
                (
                    DiskWork::Backup {
                        target,
                        plan: plan_name,
                    },
                    last_ms,
                )
            } else if is_test_due(plan, &state, now_ms) {
                (DiskWork::Test { target }, u64::MAX)
            } else {
                continue;
            };
            if home.admit(&work).is_ok() {
                let name = record.spec().name.clone();
                due.push((order, Task::Disks { vm, name, work }));
            }
        }
    }
    let first = due.into_iter().min_by_key(|(order, _)| *order);
    first.map(|(_, task)| task).or_else(|| prune(view, host, now_ms))
}

/// Once a day, the first host that is in contact frees the space of deleted backups.
fn prune(view: &ClusterView, host: HostId, now_ms: u64) -> Option<Task> {
    let mut targets = view.backup_targets.iter().filter(|_| points::is_first_host(view, host));
    let (target, _) = targets.find(|(name, target)| {
        let is_due = !target.value.is_append_only && now_ms.abs_diff(target.value.pruned_at_ms) >= DAY_MS;
        is_due && !is_in_use(view, name)
    })?;
    let (target, work) = (target.clone(), RepositoryWork::Prune);
    Some(Task::Repository { target, work })
}

fn open_tasks(view: &ClusterView) -> impl Iterator<Item = &Task> {
    let open = view.jobs.values().map(|job| &job.value).filter(|job| !job.is_ended());
    open.map(|job| &job.task)
}

/// A backup waits for this, and pruning gives way to [`is_written`]. Each asks after its own job is stored, so at least
/// one of them sees the other.
pub fn is_pruned(view: &ClusterView, name: &ShortName) -> bool {
    open_tasks(view)
        .any(|task| matches!(task, Task::Repository { target, work: RepositoryWork::Prune } if target == name))
}

pub fn is_written(view: &ClusterView, name: &ShortName) -> bool {
    open_tasks(view)
        .any(|task| matches!(task, Task::Disks { work: DiskWork::Backup { target, .. }, .. } if target == name))
}

/// Whether a job reads or writes a target.
pub fn is_in_use(view: &ClusterView, name: &ShortName) -> bool {
    open_tasks(view).any(|task| match task {
        Task::Disks { work, .. } => work.target() == Some(name),
        Task::Repository { target, .. } => target == name,
        _ => false,
    })
}

/// What people have to know, by subject.
pub fn problems(view: &ClusterView) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for (name, target) in &view.backup_targets {
        if !target.value.is_key_confirmed {
            let text = format!(
                "without its key, nobody can read backup target {name} once this cluster is lost. Keep a copy elsewhere, \
                 and confirm it: 'plasmavmc backup target confirm {name}'"
            );
            found.insert(format!("key {name}"), text);
        }
        if !target.value.problem.is_empty() {
            let text = format!("backup target {name}: {}", target.value.problem);
            found.insert(format!("target {name}"), text);
        }
    }
    for record in view.vm_records() {
        let (vm, name) = (record.id(), &record.spec().name);
        for (target, (plan, _)) in plans_of(view, record) {
            let state = points::of(view, vm).backups.remove(target).unwrap_or_default();
            let work = DiskWork::Backup {
                target: target.clone(),
                plan: Some(plan.clone()),
            };
            let refused = AtHome::of(view, vm).ok().and_then(|home| home.admit(&work).err());
            let lasting = refused.filter(|refused| refused.code == crate::code::Code::FailedPrecondition);
            let failure = state.failure.map(|failure| failure.text);
            if let Some(why) = lasting.map(|refused| refused.message).or(failure) {
                let text = format!("the backup of VM {name} to {target} fails: {why}");
                found.insert(format!("backup {vm} {target}"), text);
            }
            if let Some(failure) = state.test_failure {
                let text = format!(
                    "the backup of VM {name} in {target} has failed its test: {}",
                    failure.text
                );
                found.insert(format!("test {vm} {target}"), text);
            }
        }
    }
    found
}

/// The job from whose seal on the changes of a disk are enough for its next backup. `saved_bytes` is the size of the disk
/// in the last one, if the repository still has that.
pub fn changes_since(last: &LastBackup, disk: &Disk, size_bytes: u64, saved_bytes: Option<u64>) -> Option<OperationId> {
    let is_same = *last.volumes.get(disk.name.as_str())? == disk.own_volume()? && saved_bytes == Some(size_bytes);
    is_same.then_some(last.job)
}

/// How long a backup takes at least for a block that it has `read` in this time, while guests use their disks. Slow
/// storage so gets longer pauses, and a slow target causes none.
pub fn time_for_block(read: Duration, percent: Option<NonZeroU32>) -> Duration {
    (read * 100 / percent.map_or(USUAL_PERCENT, NonZeroU32::get)).min(SLOWEST_BLOCK)
}

/// How well the VMs with disks are backed up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Coverage {
    pub vms: u32,
    pub backed_up: u32,
    pub known_to_boot: u32,
    /// Of the newest backups of all VMs, the oldest. 0: there is none.
    pub oldest_ms: u64,
    /// The same among those that are known to boot.
    pub oldest_booted_ms: u64,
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
    for record in view
        .vm_records()
        .filter(|record| is_worth_saving(record) && sees(record.id()))
    {
        let mut states = points::of(view, record.id()).backups;
        states.retain(|target, _| view.backup_targets.contains_key(target));
        let last = states
            .values()
            .filter_map(|state| Some(state.last.as_ref()?.created_at_ms));
        let booted = states
            .values()
            .filter_map(|state| Some(state.booted.as_ref()?.created_at_ms));
        found.vms += 1;
        count(last.max(), &mut found.backed_up, &mut found.oldest_ms);
        count(booted.max(), &mut found.known_to_boot, &mut found.oldest_booted_ms);
    }
    found
}

#[cfg(test)]
mod tests;
