//! When backups expire, and what a shorter retention costs. The worker deletes by the same [`Retention::keeps`].

use std::cmp::Reverse;
use std::collections::BTreeMap;

use plasmavmc_types::{Backup, BackupPlan, CalendarPeriods, Retention, ShortName, VmId};

use super::restored::current_vm_id;
use super::{faults, live_restore};
use crate::view::ClusterView;

/// The retention to apply after a backup of this plan. `None`: nothing is deleted now. The next backup catches up.
pub fn due_after_backup(view: &ClusterView, target: &ShortName, plan: &ShortName) -> Option<Retention> {
    if view.backup_targets.get(target)?.value.is_append_only {
        return None;
    }
    if live_restore::postpones_expiry(view, target) {
        return None;
    }
    // New backups may build on the damaged data, so the old ones may be the only good ones.
    if faults::is_damaged(view, target) {
        return None;
    }
    Some(view.backup_plans.get(plan)?.value.keep)
}

/// The retention that a plan has now, if the cluster would delete more under `next`.
pub fn shortened(view: &ClusterView, name: &ShortName, next: &BackupPlan) -> Option<Retention> {
    let old = view.backup_plans.get(name)?.value.keep;
    let is_append_only = view.backup_targets.get(&next.target)?.value.is_append_only;
    (next.keep.is_shorter_than(old) && !is_append_only).then_some(old)
}

/// How many backups of a plan the retention `old` would keep after the next backup of each VM, and that of `next` does
/// not. Those of deleted VMs stay anyway.
pub fn count_lost(
    view: &ClusterView,
    plan: &ShortName,
    old: Retention,
    next: &BackupPlan,
    backups: &[Backup],
    now_ms: u64,
    periods: impl Fn(u64) -> CalendarPeriods,
) -> usize {
    let mut by_vm = BTreeMap::<VmId, Vec<u64>>::new();
    for backup in backups.iter().filter(|backup| backup.plan == plan.as_str()) {
        by_vm
            .entry(current_vm_id(view, backup.vm))
            .or_default()
            .push(backup.created_at_ms);
    }
    by_vm.retain(|vm, _| view.vm_record(*vm).is_some());
    let lost = |mut times_ms: Vec<u64>| {
        // The next backup takes one of the places.
        let newest_ms = times_ms.iter().copied().max().unwrap_or(0);
        let due_ms = newest_ms.saturating_add(next.every_s.get().saturating_mul(1000));
        times_ms.push(due_ms.max(now_ms));
        times_ms.sort_unstable_by_key(|at_ms| Reverse(*at_ms));
        let backups: Vec<CalendarPeriods> = times_ms.into_iter().map(&periods).collect();
        let both = old.keeps(&backups).into_iter().zip(next.keep.keeps(&backups));
        both.filter(|(before, after)| *before && !*after).count()
    };
    by_vm.into_values().map(lost).sum()
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{RepositoryFault, RepositoryFaults, RepositoryTask};

    use super::*;
    use crate::backups::tests::{plan, planned};
    use crate::snapshots::tests::name;

    #[test]
    fn no_backup_expires_while_its_target_is_damaged() {
        let mut view = planned().view;
        let target = name("nas");
        let due = |view: &ClusterView| due_after_backup(view, &target, &name("nightly"));
        let report = |view: &mut ClusterView, fault, revision| {
            let write = faults::record(view, &target, &RepositoryFaults::from_iter([fault]));
            assert!(write.unwrap().apply_to(view, revision));
        };
        report(&mut view, RepositoryFault::Junk("keys/ab".to_owned()), 900);
        assert_eq!(due(&view), Some(plan().keep));

        report(&mut view, RepositoryFault::Tampered("index/ab".to_owned()), 901);
        assert_eq!(due(&view), None);

        let full_check = RepositoryTask::Check { reads_data: true };
        let clean = faults::record_survey(&view, &target, full_check, &RepositoryFaults::default());
        assert!(clean.apply_to(&mut view, 902));
        assert_eq!(due(&view), Some(plan().keep));
    }
}
