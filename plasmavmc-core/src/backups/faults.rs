//! What is wrong with the files of a target, and what takes that back.
//!
//! Whoever meets a fault records it at once. Only work that would have found it again clears it.

use std::collections::BTreeSet;

use plasmavmc_types::{
    BackupTarget, Inventory, LastBackup, MaintenanceFailure, OperationError, Reason, RepositoryFault, RepositoryFaults,
    RepositoryTask, ShortName, VmId,
};

use super::restored::ids_in_backups;
use super::{backup_state, edit_target, transfer};
use crate::transaction::Transaction;
use crate::view::ClusterView;

/// Whether new backups in a target may be unusable.
pub fn is_damaged(view: &ClusterView, target: &ShortName) -> bool {
    let target = view.backup_targets.get(target);
    target.is_some_and(|it| it.value.faults.iter().any(RepositoryFault::affects_new_backups))
}

fn last_backups<'a>(view: &'a ClusterView, target: &'a ShortName) -> impl Iterator<Item = (VmId, LastBackup)> + 'a {
    let is_here = |vm: &VmId| transfer::state(view, *vm).is_none();
    let vms = view.vms.keys().copied().filter(is_here);
    vms.filter_map(|vm| Some((vm, backup_state(view, vm, target).last?)))
}

/// The backups that a listing has to show, if it begins now.
pub fn expected_backups(view: &ClusterView, target: &ShortName) -> BTreeSet<String> {
    last_backups(view, target).map(|(_, last)| last.id).collect()
}

/// Compares a listing with the backups that were `expected` before it began. Some may have been deleted since.
pub fn missing_backups(
    view: &ClusterView,
    target: &ShortName,
    expected: &BTreeSet<String>,
    inventory: &Inventory,
) -> RepositoryFaults {
    let listed = BTreeSet::from_iter(inventory.backups.iter().map(|backup| &backup.id));
    let mut missing = RepositoryFaults::default();
    for (vm, last) in last_backups(view, target) {
        if !expected.contains(&last.id) || listed.contains(&last.id) {
            continue;
        }
        // Another cluster that had the VM meanwhile may have deleted it.
        let mut claims = ids_in_backups(view, vm)
            .into_iter()
            .flat_map(|id| inventory.claims_of(id));
        if !claims.any(|claim| claim.at_ms > last.created_at_ms) {
            missing.insert(RepositoryFault::MissingBackup(last.id));
        }
    }
    missing
}

/// `None`: it changes nothing.
fn change_faults(
    view: &ClusterView,
    name: &ShortName,
    change: impl FnOnce(&mut RepositoryFaults),
) -> Option<Transaction> {
    let old = &view.backup_targets.get(name)?.value.faults;
    let mut new = old.clone();
    change(&mut new);
    (new != *old).then(|| edit_target(view, name, Transaction::new(), |target| target.faults = new))
}

pub fn record(view: &ClusterView, name: &ShortName, found: &RepositoryFaults) -> Option<Transaction> {
    change_faults(view, name, |faults| faults.extend(found.iter().cloned()))
}

/// Records what a listing lacks, and takes that back for the backups that it shows.
pub fn record_listing(
    view: &ClusterView,
    name: &ShortName,
    expected: &BTreeSet<String>,
    inventory: &Inventory,
) -> Option<Transaction> {
    let is_listed = |id: &String| inventory.backups.iter().any(|backup| backup.id == *id);
    change_faults(view, name, |faults| {
        faults.retain(|fault| !matches!(fault, RepositoryFault::MissingBackup(id) if is_listed(id)));
        faults.extend(missing_backups(view, name, expected, inventory).iter().cloned());
    })
}

/// The backup whose id begins like this, if it is known to be missing.
pub fn find_missing(target: &BackupTarget, id: &str) -> Option<String> {
    target.faults.iter().find_map(|fault| match fault {
        RepositoryFault::MissingBackup(whole) if whole.starts_with(id) => Some(whole.clone()),
        _ => None,
    })
}

/// Forgets a backup that was deleted, with its faults.
pub fn record_deletion(view: &ClusterView, name: &ShortName, id: &str) -> Option<Transaction> {
    change_faults(view, name, |faults| faults.retain(|fault| fault.subject() != id))
}

/// Records a check or a pruning that has looked at the whole repository, and has `found` this.
pub fn record_survey(
    view: &ClusterView,
    name: &ShortName,
    work: RepositoryTask,
    found: &RepositoryFaults,
) -> Transaction {
    let has_read_all = work == RepositoryTask::Check { reads_data: true };
    edit_target(view, name, Transaction::new(), |target| {
        clear_failure(target, work);
        target.faults.retain(|fault| fault.needs_full_check() && !has_read_all);
        target.faults.extend(found.iter().cloned());
    })
}

pub fn record_skipped_pruning(view: &ClusterView, name: &ShortName) -> Transaction {
    edit_target(view, name, Transaction::new(), |target| {
        clear_failure(target, RepositoryTask::Prune)
    })
}

/// A full check clears every failure.
fn clear_failure(target: &mut BackupTarget, succeeded: RepositoryTask) {
    let has_read_all = succeeded == RepositoryTask::Check { reads_data: true };
    let prunes = succeeded == RepositoryTask::Prune;
    target
        .failure
        .take_if(|failure| has_read_all || failure.was_pruning == prunes);
}

pub(super) fn record_failure(target: &mut BackupTarget, work: RepositoryTask, error: &OperationError) {
    // Its faults are the cause, and are a problem of their own.
    if error.is(Reason::RepositoryDamaged) && !target.faults.is_empty() {
        return;
    }
    target.failure = Some(MaintenanceFailure {
        was_pruning: work == RepositoryTask::Prune,
        text: error.message.clone(),
    });
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::Task;

    use super::*;
    use crate::backups::tests::planned;
    use crate::backups::{edit_backup_state, problems};
    use crate::samples::{operation_id, vm_id};
    use RepositoryTask::{Check, Prune, WeeklyCheck};

    const QUICK: RepositoryTask = Check { reads_data: false };
    const FULL: RepositoryTask = Check { reads_data: true };

    fn nas() -> ShortName {
        "nas".parse().unwrap()
    }

    fn has_problem(view: &ClusterView, words: &str) -> bool {
        problems(view, 0).values().any(|problem| problem.text.contains(words))
    }

    #[test]
    fn a_fault_is_a_problem_until_work_that_would_have_found_it_does_not() {
        let tampered = RepositoryFault::Tampered("index/ab".to_owned());
        let junk = RepositoryFault::Junk("keys/ab".to_owned());
        for (fault, work, is_cleared) in [
            (&junk, Prune, true),
            (&junk, QUICK, true),
            (&tampered, Prune, false),
            (&tampered, WeeklyCheck, false),
            (&tampered, FULL, true),
        ] {
            let mut view = planned().view;
            let found = RepositoryFaults::from_iter([fault.clone()]);
            assert!(record(&view, &nas(), &found).unwrap().apply_to(&mut view, 900));
            assert!(record(&view, &nas(), &found).is_none());
            assert!(has_problem(&view, fault.subject()));
            assert_eq!(is_damaged(&view, &nas()), *fault == tampered);
            assert!(record_survey(&view, &nas(), work, &RepositoryFaults::default()).apply_to(&mut view, 901));
            assert_eq!(!has_problem(&view, fault.subject()), is_cleared, "{fault}, {work:?}");
        }
    }

    #[test]
    fn a_failure_is_cleared_by_the_same_kind_of_work() {
        for (failed, succeeded, is_cleared) in [
            (Prune, Prune, true),
            (Prune, WeeklyCheck, false),
            (QUICK, WeeklyCheck, true),
            (QUICK, Prune, false),
            (Prune, FULL, true),
        ] {
            let mut view = planned().view;
            let task = Task::Repository {
                target: nas(),
                work: failed,
            };
            let error = Reason::TargetFails.error("cannot list");
            assert!(crate::backups::record_failure(&view, &task, &error, 0).apply_to(&mut view, 900));
            assert!(record_survey(&view, &nas(), succeeded, &RepositoryFaults::default()).apply_to(&mut view, 901));
            assert_eq!(
                !has_problem(&view, "cannot list"),
                is_cleared,
                "{failed:?}, {succeeded:?}"
            );
        }
    }

    #[test]
    fn a_listing_that_lacks_the_last_backup_of_a_vm_is_a_problem() {
        let mut view = planned().view;
        let before = expected_backups(&view, &nas());
        let last = LastBackup {
            id: "abcd".to_owned(),
            created_at_ms: 1,
            operation: operation_id(1),
            volumes: [].into(),
        };
        let write = edit_backup_state(&view, vm_id(1), &nas(), |state| state.last = Some(last));
        assert!(write.apply_to(&mut view, 900));
        let empty = Inventory::default();
        let is_missing = |expected| {
            missing_backups(&view, &nas(), expected, &empty)
                .iter()
                .any(|it| it.subject() == "abcd")
        };
        assert!(!is_missing(&before), "it was made after the listing had begun");

        let write = record_listing(&view, &nas(), &expected_backups(&view, &nas()), &empty);
        assert!(write.unwrap().apply_to(&mut view, 901));
        assert!(has_problem(&view, "backup abcd is missing"));
        assert!(record_deletion(&view, &nas(), "abcd").unwrap().apply_to(&mut view, 902));
        assert!(!has_problem(&view, "backup abcd is missing"));
    }
}
