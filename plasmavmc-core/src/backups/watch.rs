//! When a host looks into a repository: for other owners of this cluster's VMs, and for the backups of another cluster.

use plasmavmc_types::{BackupPlan, DesiredPower, HostId, Inventory, ShortName, TargetWatch, VmRecord};

use super::{DAY_MS, backup_state, format_minutes, has_data_to_back_up, transfer};
use crate::snapshots::is_first_online_host;
use crate::view::ClusterView;

const RETRY_MS: u64 = 30_000;
const HOUR_MS: u64 = 3_600_000;

/// How often this host lists a target. `None`: another one does, or nobody has to.
pub fn interval_ms(view: &ClusterView, name: &ShortName, host: HostId) -> Option<u64> {
    let target = &view.backup_targets.get(name)?.value;
    // The VMs without disks may have been taken, too.
    let has_transfers = view
        .vms
        .values()
        .any(|vm| vm.transfer().is_some_and(|it| it.target == *name));
    // Not every host may be able to open it.
    let owning = view
        .vms
        .iter()
        .filter(|(vm, _)| backup_state(view, **vm, name).is_owned);
    let is_ours = match owning
        .filter_map(|(_, vm)| vm.host())
        .filter(|it| view.open_session_epoch(*it).is_some())
        .min()
    {
        Some(first) => first == host,
        None => {
            (has_transfers || target.watch.is_some() || target.unreachable.is_some())
                && is_first_online_host(view, host)
        }
    };
    let plans = view.backup_plans.values().filter(|plan| plan.value.target == *name);
    let intervals = plans
        .map(|plan| plan.value.every_s.get().saturating_mul(1000))
        .chain(
            target
                .watch
                .iter()
                .map(|it| it.max_age_s.get().saturating_mul(250).min(HOUR_MS)),
        )
        .chain(target.unreachable.iter().map(|_| RETRY_MS));
    is_ours.then(|| intervals.fold(DAY_MS, u64::min))
}

/// The VMs of another cluster that its plans back up, each with the time since its last backup. `saved` and `plans`
/// are all that it has.
pub fn foreign_ages<'a>(
    view: &ClusterView,
    inventory: &Inventory,
    saved: &'a [VmRecord],
    plans: &[(ShortName, BackupPlan)],
    now_ms: u64,
) -> Vec<(u64, &'a VmRecord)> {
    let writes_here = |name: &ShortName| inventory.backups.iter().any(|it| it.plan == name.as_str());
    let age = |record: &'a VmRecord| {
        let (vm, mut plans) = (record.id(), plans.iter());
        let (_, plan) = plans.find(|(name, plan)| plan.covers_vm(vm, record.spec()) && writes_here(name))?;
        // A time in the future must not silence the alarm.
        let backups = inventory.backups.iter().filter(|it| it.vm == vm);
        let Some(age_ms) = backups.map(|it| now_ms.abs_diff(it.state_at_ms())).min() else {
            let since_ms = record.created_at_ms().max(plan.created_at_ms.unwrap_or(0));
            let is_missed = has_data_to_back_up(record) && record.power() == DesiredPower::On;
            return (is_missed && !view.vms.contains_key(&vm)).then(|| (now_ms.abs_diff(since_ms), record));
        };
        transfer::other_owner(view, inventory, vm).filter(|owner| !owner.has_released())?;
        Some((age_ms, record))
    };
    saved.iter().filter_map(age).collect()
}

pub fn overdue_text(watch: &TargetWatch, ages: &[(u64, &VmRecord)]) -> Option<String> {
    let late = || ages.iter().filter(|(age_ms, _)| *age_ms / 1000 > watch.max_age_s.get());
    let (age_ms, oldest) = late().max_by_key(|(age_ms, _)| *age_ms)?;
    let advice = if late().count() == ages.len() {
        "That site or its link may be down"
    } else {
        "Look at the status of that cluster"
    };
    Some(format!(
        "the backups of {} of the other cluster's {} VMs are overdue. VM {} has had none for {}. {advice}",
        late().count(),
        ages.len(),
        oldest.spec().name,
        format_minutes(*age_ms)
    ))
}

/// A rehearsal that has failed or was cancelled is repeated after a day.
pub fn is_rehearsal_due(view: &ClusterView, name: &ShortName, now_ms: u64) -> bool {
    let Some(target) = view.backup_targets.get(name).map(|it| &it.value) else {
        return false;
    };
    let Some(every_s) = target.watch.as_ref().and_then(|it| it.rehearse_every_s) else {
        return false;
    };
    let retry_ms = every_s.get().saturating_mul(1000).min(DAY_MS);
    if target
        .rehearsal_cancelled_at_ms
        .is_some_and(|at_ms| now_ms.abs_diff(at_ms) < retry_ms)
    {
        return false;
    }
    let mut open = view.unfinished_operations().filter_map(|it| it.workflow());
    !open.any(|it| it.kind.is_between_sites() || it.kind.affects_hosts())
        && target.rehearsal.as_ref().is_none_or(|last| {
            let age_ms = now_ms.abs_diff(last.at_ms);
            age_ms / 1000 >= every_s.get() || last.failure.is_some() && age_ms >= DAY_MS
        })
}
