//! What a shorter retention costs. This only predicts: the worker deletes, by the same rules as restic.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use plasmavmc_types::{Backup, BackupPlan, Retention, ShortName, VmId};

use super::restored::current_vm_id;
use crate::view::ClusterView;

/// Numbers for the hour, the day, the week, the month and the year in which a time lies.
pub type Periods = [i64; 5];

fn counts(keep: Retention) -> [u32; 6] {
    // The newest backup always stays.
    [
        keep.last.max(1),
        keep.hourly,
        keep.daily,
        keep.weekly,
        keep.monthly,
        keep.yearly,
    ]
}

/// The retention that a plan has now, if the cluster would delete more under `next`.
pub fn shortened(view: &ClusterView, name: &ShortName, next: &BackupPlan) -> Option<Retention> {
    let old = view.backup_plans.get(name)?.value.keep;
    let is_append_only = view.backup_targets.get(&next.target)?.value.is_append_only;
    let is_shorter = counts(next.keep)
        .into_iter()
        .zip(counts(old))
        .any(|(new, old)| new < old);
    (is_shorter && !is_append_only).then_some(old)
}

/// For each backup of one VM, newest first, whether it stays.
fn kept(backups: &[Periods], keep: Retention) -> Vec<bool> {
    let [last, mut left @ ..] = counts(keep);
    let stays = |index: usize| {
        let mut is_kept = index < last as usize;
        for (rule, left) in left.iter_mut().enumerate() {
            let is_last_of_period = index == 0 || backups[index - 1][rule] != backups[index][rule];
            let is_oldest = index + 1 == backups.len();
            if *left > 0 && (is_last_of_period || is_oldest) {
                *left -= 1;
                is_kept = true;
            }
        }
        is_kept
    };
    (0..backups.len()).map(stays).collect()
}

/// How many backups of a plan the retention `old` keeps, and `new` does not. Those of deleted VMs stay anyway.
pub fn count_lost(
    view: &ClusterView,
    plan: &ShortName,
    [old, new]: [Retention; 2],
    backups: &[Backup],
    periods: impl Fn(u64) -> Periods,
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
        times_ms.sort_unstable_by_key(|at_ms| Reverse(*at_ms));
        let backups: Vec<Periods> = times_ms.into_iter().map(&periods).collect();
        let both = kept(&backups, old).into_iter().zip(kept(&backups, new));
        both.filter(|(before, after)| *before && !*after).count()
    };
    by_vm.into_values().map(lost).sum()
}
