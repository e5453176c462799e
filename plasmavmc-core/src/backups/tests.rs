use std::collections::BTreeMap;
use std::num::NonZeroU64;

use plasmavmc_types::{
    BackupTarget, BootTestedBackup, OperationState, Repository, Retention, SiteAction, TargetOutage, TargetWatch,
    WorkflowKind,
};

use super::schedule::*;
use super::*;
use crate::operations::workflow::WorkflowBuilder;
use crate::operations::{cancelled_error, finish_operation};
use crate::samples::{Cluster, host_id, operation_id, vm_id};
use crate::snapshots::tests::{change, disk, name, with_disk, with_work};
use crate::stored::Entry;

const HOUR_MS: u64 = 3_600_000;
/// Midnight.
const TODAY_MS: u64 = 20_000 * DAY_MS;

/// Every day at two, tested once a week.
pub fn plan() -> BackupPlan {
    BackupPlan {
        target: name("nas"),
        vms: Vec::new(),
        labels: BTreeMap::new(),
        every_s: NonZeroU64::new(DAY_MS / 1000).unwrap(),
        at_s: 7200,
        vm_ids: BTreeMap::new(),
        renamed_ids: Vec::new(),
        time_zone: None,
        created_at_ms: None,
        keep: Retention::default(),
        test_every_s: NonZeroU64::new(7 * DAY_MS / 1000),
        parallel: std::num::NonZeroU32::MIN,
    }
}

pub fn backed_up(created_at_ms: u64) -> BackupState {
    let (id, operation) = (created_at_ms.to_string(), operation_id(1));
    BackupState {
        last: Some(LastBackup {
            id,
            created_at_ms,
            operation,
            volumes: [].into(),
        }),
        planned_at_ms: [(name("nightly"), created_at_ms)].into(),
        ..BackupState::default()
    }
}

fn failed(at_ms: u64) -> Option<BackupFailure> {
    let text = "no space".to_owned();
    Some(BackupFailure { at_ms, text })
}

pub fn target() -> BackupTarget {
    BackupTarget {
        repository: Repository {
            url: "/mnt".to_owned(),
            key: String::new(),
            credentials: BTreeMap::new(),
        },
        is_append_only: false,
        is_key_confirmed: false,
        pruned_at_ms: TODAY_MS,
        checked_at_ms: Some(TODAY_MS),
        ..BackupTarget::default()
    }
}

pub fn planned() -> Cluster {
    let mut cluster = with_disk(with_disk(Cluster::with_hosts(2), 1, 1), 2, 1);
    cluster.view.put(Entry::BackupTarget(name("nas"), target()), 1);
    cluster.view.put(Entry::BackupPlan(name("nightly"), plan()), 1);
    cluster
}

#[test]
fn a_backup_is_due_once_in_each_period_and_again_soon_after_a_failure() {
    let is_due = |state: &BackupState, hours: u64| {
        let now_ms = TODAY_MS + hours * HOUR_MS;
        is_backup_due(&name("nightly"), due_since_ms(&plan(), now_ms, 0), state, now_ms)
    };
    assert!(is_due(&BackupState::default(), 1));
    let yesterday = backed_up(TODAY_MS - 21 * HOUR_MS);
    assert_eq!([1, 2, 23].map(|hours| is_due(&yesterday, hours)), [false, true, true]);
    let today = backed_up(TODAY_MS + 2 * HOUR_MS);
    assert_eq!([3, 25, 26].map(|hours| is_due(&today, hours)), [false, false, true]);
    let failure = failed(TODAY_MS + 3 * HOUR_MS);
    let state = BackupState { failure, ..yesterday };
    assert_eq!([3, 4].map(|hours| is_due(&state, hours)), [false, true]);
    assert!(is_due(&backed_up(TODAY_MS + 400 * DAY_MS), 3), "a wrong clock");
}

#[test]
fn the_first_backup_is_tested_at_once_and_later_ones_in_their_time() {
    let is_due = |state: &BackupState, days: u64| is_restore_test_due(&plan(), state, TODAY_MS + days * DAY_MS);
    assert!(!is_due(&BackupState::default(), 0));
    let mut state = backed_up(TODAY_MS);
    assert!(is_due(&state, 0));
    state.booted = Some(BootTestedBackup {
        id: "older".to_owned(),
        created_at_ms: 1,
        tested_at_ms: TODAY_MS,
        has_only_started: false,
    });
    assert_eq!([6, 7].map(|days| is_due(&state, days)), [false, true]);
    state.test_failure = failed(TODAY_MS);
    assert_eq!([0, 1].map(|days| is_due(&state, days)), [false, true]);
}

#[test]
fn a_host_backs_up_its_own_vms_oldest_first_and_within_the_limit() {
    let now_ms = TODAY_MS + 3 * HOUR_MS;
    let next =
        |cluster: &Cluster, host| next_due_task(&cluster.view, host_id(host), now_ms, |_| 0).map(|task| task.subject());
    let mut cluster = planned();
    change(&mut cluster, 1, |points| {
        drop(points.backups.insert(name("nas"), backed_up(TODAY_MS)))
    });
    assert_eq!(
        (next(&cluster, 1).as_deref(), next(&cluster, 2)),
        (Some("VM vm2"), None)
    );
    // A restore test and a backup do not wait for each other.
    let beside = |work| {
        next_due_task(
            &with_work(cluster.clone(), OperationState::Running, work).view,
            host_id(1),
            now_ms,
            |_| 0,
        )
        .unwrap()
        .verb()
    };
    assert_eq!(beside(backup_task()), "backup-test");
    assert_eq!(beside(DiskTask::Test { target: name("nas") }), "backup");
    let found = coverage(&cluster.view, |_| true);
    assert_eq!(
        (found.vms, found.backed_up, found.boot_tested, found.oldest_ms),
        (2, 1, 0, TODAY_MS)
    );
}

#[test]
fn people_are_told_of_an_unconfirmed_key_and_of_failures() {
    let mut cluster = planned();
    change(&mut cluster, 2, |points| {
        points.backups.entry(name("nas")).or_default().failure = failed(1)
    });
    let told: Vec<String> = told(&cluster, 1);
    assert_eq!(told.len(), 2, "{told:?}");
    assert_eq!(told[0], "the backup of VM vm2 to nas is failing: no space");
    assert!(told[1].contains("confirm the key"), "{told:?}");
}

#[test]
fn a_target_is_not_in_order_while_backups_to_it_fail() {
    let problem = |cluster: &Cluster| {
        let target = &cluster.view.backup_targets[&name("nas")].value;
        target_problem(&cluster.view, &name("nas"), target)
    };
    let mut cluster = with_backups_at(TODAY_MS);
    assert_eq!(problem(&cluster), None);
    change(&mut cluster, 2, |points| {
        points.backups.entry(name("nas")).or_default().failure = failed(1)
    });
    assert_eq!(problem(&cluster).unwrap(), "the last backup of VM vm2 failed: no space");
}

#[test]
fn only_the_same_volume_with_the_same_size_is_backed_up_incrementally() {
    let (root, mut last) = (disk("root"), backed_up(0).last.unwrap());
    assert_eq!(incremental_base(&last, &root, 8, Some(8)), None);
    last.volumes.insert("root".to_owned(), root.own_volume().unwrap());
    let since = [Some(8), Some(4), Some(9), None].map(|saved_bytes| incremental_base(&last, &root, 8, saved_bytes));
    assert_eq!(since, [Some(last.operation), Some(last.operation), None, None]);
    let swapped = Disk {
        name: root.name,
        ..disk("other")
    };
    assert_eq!(incremental_base(&last, &swapped, 8, Some(8)), None);
}

fn told(cluster: &Cluster, now_ms: u64) -> Vec<String> {
    problems(&cluster.view, now_ms)
        .into_values()
        .map(|problem| problem.text)
        .collect()
}

fn with_backups_at(at_ms: u64) -> Cluster {
    let mut cluster = planned();
    for vm in [1, 2] {
        change(&mut cluster, vm, |points| {
            drop(points.backups.insert(name("nas"), backed_up(at_ms)))
        });
    }
    cluster
}

#[test]
fn the_time_of_a_plan_is_in_its_time_zone() {
    let noon_ms = TODAY_MS + 12 * HOUR_MS;
    let since_ms = [0, 9 * 3600, -5 * 3600].map(|offset_s| due_since_ms(&plan(), noon_ms, offset_s));
    assert_eq!(
        since_ms,
        [TODAY_MS + 2 * HOUR_MS, TODAY_MS - 7 * HOUR_MS, TODAY_MS + 7 * HOUR_MS]
    );
}

#[test]
fn each_plan_for_one_vm_and_target_makes_its_own_backups() {
    let (mut cluster, now_ms) = (with_backups_at(TODAY_MS + 2 * HOUR_MS), TODAY_MS + 3 * HOUR_MS);
    cluster.view.put(Entry::BackupPlan(name("often"), plan()), 1);
    let next = next_due_task(&cluster.view, host_id(1), now_ms, |_| 0);
    assert!(
        matches!(next, Some(Task::Disks { work: DiskTask::Backup { plan: Some(plan), .. }, .. }) if plan == name("often"))
    );
}

#[test]
fn a_backup_is_overdue_by_its_age_alone() {
    let cluster = with_backups_at(TODAY_MS);
    let overdue = |hours: u64| {
        let told = told(&cluster, TODAY_MS + hours * HOUR_MS);
        told.into_iter().find(|text| text.contains("overdue"))
    };
    assert_eq!(overdue(30), None);
    let expected = "the backup of VM vm1 to nas is overdue. The last backup of plan nightly was 31 h 0 min \
         ago";
    assert_eq!(overdue(31).as_deref(), Some(expected));
}

#[test]
fn a_renamed_vm_stays_in_its_plan_and_a_missing_one_is_reported() {
    let mut cluster = with_backups_at(TODAY_MS);
    let [old, gone]: [VmName; 2] = ["old", "gone"].map(|name| name.parse().unwrap());
    let named = BackupPlan {
        vms: vec![old.clone(), gone],
        vm_ids: [(old, vm_id(1))].into(),
        ..plan()
    };
    cluster.view.put(Entry::BackupPlan(name("nightly"), named), 2);
    let planned = cluster
        .view
        .vm_records()
        .map(|record| plans_for_vm(&cluster.view, record).len());
    assert_eq!(planned.collect::<Vec<_>>(), [1, 0]);
    let told = told(&cluster, TODAY_MS);
    assert!(
        told.iter()
            .any(|text| text.contains("refers to VM gone, which does not exist")),
        "{told:?}"
    );
}

#[test]
fn each_target_is_pruned_daily_and_checked_weekly() {
    let mut view = planned().view;
    let work = |view: &ClusterView, days: u64| {
        due_maintenance(view, host_id(1), TODAY_MS + days * DAY_MS).map(|task| task.verb())
    };
    assert_eq!([work(&view, 0), work(&view, 1)], [None, Some("prune")]);
    view.backup_targets.get_mut(&name("nas")).unwrap().value.is_append_only = true;
    assert_eq!([work(&view, 6), work(&view, 7)], [None, Some("check")]);
}

#[test]
fn a_vm_that_has_taken_over_the_name_in_a_plan_stays_in_it_when_it_is_renamed() {
    let [name_now, next]: [VmName; 2] = ["vm1", "next"].map(|name| name.parse().unwrap());
    // The VM that had the name first is renamed, or gone.
    for (first, is_vm2_covered) in [(2, true), (7, false)] {
        let mut view = planned().view;
        let named = BackupPlan {
            vms: vec![name_now.clone()],
            vm_ids: [(name_now.clone(), vm_id(first))].into(),
            ..plan()
        };
        view.put(Entry::BackupPlan(name("nightly"), named), 2);
        let record = view.vm_records().next().unwrap().clone();
        let renamed = record.with_spec(record.spec().edit(|fields| fields.name = next.clone()).unwrap());
        let write = Transaction::new().update_vm(&record, renamed.unwrap());
        assert!(rename_vm_in_plans(&view, &record, &next, write).apply_to(&mut view, 900));
        let covered = view.vm_records().map(|record| !plans_for_vm(&view, record).is_empty());
        assert_eq!(covered.collect::<Vec<_>>(), [true, is_vm2_covered]);
    }
}

#[test]
fn a_plan_does_not_grow_with_vms_that_take_its_name_and_are_renamed_and_deleted() {
    let mut cluster = planned();
    let web: VmName = "web".parse().unwrap();
    let named = BackupPlan {
        vms: vec![web.clone()],
        vm_ids: [(web.clone(), vm_id(1))].into(),
        ..plan()
    };
    cluster.view.put(Entry::BackupPlan(name("nightly"), named), 2);
    for number in 10..20 {
        cluster = cluster.with_custom_vm(number, |fields| fields.name = web.clone());
        let record = cluster.view.vm_record(vm_id(number)).unwrap().clone();
        let next: VmName = format!("next{number}").parse().unwrap();
        let write = rename_vm_in_plans(&cluster.view, &record, &next, Transaction::new());
        assert!(write.apply_to(&mut cluster.view, 900 + u64::from(number)));
        let stored = &cluster.view.backup_plans[&name("nightly")].value;
        assert!(stored.has_vm_id(vm_id(1)) && stored.has_vm_id(vm_id(number)));
        assert_eq!(
            (stored.vms.len(), stored.vm_ids.len(), stored.renamed_ids.len()),
            (1, 1, 1)
        );
        cluster.view.vms.remove(&vm_id(number));
    }
}

#[test]
fn a_vm_that_waits_for_its_first_backup_behind_another_one_is_not_overdue() {
    let is_overdue = |cluster: &Cluster| {
        let told = told(cluster, crate::samples::NOW_MS + 40 * HOUR_MS);
        told.iter().any(|text| text.contains("VM vm2 to nas is overdue"))
    };
    let behind_one_of = |hours: u64| {
        planned().with_pull(1, 1, |operation| {
            let work = DiskTask::Backup {
                target: name("nas"),
                plan: None,
            };
            operation.task = Task::Disks {
                vm: vm_id(1),
                name: "vm1".parse().unwrap(),
                work,
            };
            operation.created_at_ms = crate::samples::NOW_MS + (40 - hours) * HOUR_MS;
        })
    };
    assert!(is_overdue(&planned()) && !is_overdue(&behind_one_of(1)) && is_overdue(&behind_one_of(31)));
}

pub fn backup_task() -> DiskTask {
    DiskTask::Backup {
        target: name("nas"),
        plan: None,
    }
}

#[test]
fn a_planned_backup_waits_for_merges_but_not_for_ever() {
    let mut cluster = with_work(planned(), OperationState::Done, backup_task());
    cluster
        .view
        .operations
        .values_mut()
        .for_each(|operation| operation.value.updated_at_ms = TODAY_MS);
    let next = |cluster: &Cluster, hours: u64| {
        next_due_task(&cluster.view, host_id(1), TODAY_MS + hours * HOUR_MS, |_| 0)
            .unwrap()
            .subject()
    };
    assert_eq!(next(&cluster, 0), "VM vm1");
    change(&mut cluster, 1, |points| points.merge_backlogs = [host_id(1)].into());
    assert_eq!([next(&cluster, 0), next(&cluster, 1)], ["VM vm2", "VM vm1"]);
    // This host no longer has the disks.
    change(&mut cluster, 1, |points| points.merge_backlogs = [host_id(2)].into());
    assert_eq!(next(&cluster, 0), "VM vm1");
}

#[test]
fn backups_leave_a_gap_for_pruning_which_grows_each_day() {
    let cluster = with_disk(planned(), 3, 2);
    let next = |host, hours: u64| {
        next_due_task(&cluster.view, host_id(host), TODAY_MS + hours * HOUR_MS, |_| 0).map(|task| task.verb())
    };
    assert_eq!(next(1, 25), Some("prune"));
    assert_eq!(
        [23, 24, 25, 49, 50].map(|hours| next(2, hours).is_some()),
        [true, false, true, false, true]
    );
}

#[test]
fn only_backups_in_an_off_site_target_count_against_a_fire() {
    let mut cluster = with_backups_at(TODAY_MS);
    cluster.view.put(
        Entry::BackupTarget(
            name("far"),
            BackupTarget {
                is_off_site: true,
                ..target()
            },
        ),
        1,
    );
    change(&mut cluster, 1, |points| {
        drop(points.backups.insert(name("far"), backed_up(7)))
    });
    let found = coverage(&cluster.view, |_| true);
    assert_eq!((found.backed_up, found.off_site, found.oldest_off_site_ms), (2, 1, 7));
}

/// Both VMs have a plan for `nas` and one for `far`. Their backups are from yesterday, and have their disks.
fn with_two_targets() -> Cluster {
    let mut cluster = planned();
    let far = BackupPlan {
        target: name("far"),
        ..plan()
    };
    cluster.view.put(Entry::BackupTarget(name("far"), target()), 1);
    cluster.view.put(Entry::BackupPlan(name("distant"), far), 1);
    for vm in [1, 2] {
        for (target, plan, at_ms) in [("nas", "nightly", TODAY_MS), ("far", "distant", TODAY_MS - HOUR_MS)] {
            let mut state = backed_up(at_ms);
            state.planned_at_ms = [(name(plan), at_ms)].into();
            state.last.as_mut().unwrap().volumes = [("root".to_owned(), disk("root").own_volume().unwrap())].into();
            change(&mut cluster, vm, |points| {
                drop(points.backups.insert(name(target), state))
            });
        }
    }
    cluster
}

/// The backups that host 1 begins, in their order, if none of them ends.
fn begun_backups(cluster: &mut Cluster, now_ms: u64) -> Vec<String> {
    let mut begun = Vec::new();
    for number in 100..110 {
        let Some(task) = next_due_task(&cluster.view, host_id(1), now_ms, |_| 0) else {
            break;
        };
        if let Some(DiskTask::Backup { target, .. }) = disk_task(&task) {
            begun.push(format!("{} to {target}", task.subject()));
        }
        *cluster = cluster.clone().with_pull(number, 1, |operation| operation.task = task);
    }
    begun
}

#[test]
fn a_backup_that_hangs_delays_no_other_target_even_of_its_own_vm() {
    let begun = begun_backups(&mut with_two_targets(), TODAY_MS + 3 * HOUR_MS);
    assert_eq!(begun, ["VM vm1 to far", "VM vm1 to nas"]);
}

#[test]
fn a_first_backup_leaves_a_slot_for_the_later_ones_of_other_vms() {
    let mut cluster = with_disk(with_disk(with_two_targets(), 3, 1), 4, 1);
    let begun = begun_backups(&mut cluster, TODAY_MS + 3 * HOUR_MS);
    assert_eq!(
        begun,
        ["VM vm3 to far", "VM vm3 to nas", "VM vm1 to far", "VM vm1 to nas"]
    );
}

#[test]
fn a_vm_whose_backup_has_failed_lets_the_others_go_first() {
    let mut cluster = with_two_targets();
    change(&mut cluster, 1, |points| {
        points.backups.get_mut(&name("nas")).unwrap().failure = failed(TODAY_MS + HOUR_MS)
    });
    let begun = begun_backups(&mut cluster, TODAY_MS + 3 * HOUR_MS);
    assert_eq!(begun, ["VM vm1 to far", "VM vm2 to nas"]);
}

fn with_outage(host: u32, reason: Reason) -> Cluster {
    let mut cluster = with_two_targets();
    cluster
        .view
        .backup_targets
        .get_mut(&name("far"))
        .unwrap()
        .value
        .unreachable = Some(TargetOutage {
        host: host_id(host),
        error: reason.error("no answer"),
    });
    cluster
}

#[test]
fn a_host_begins_no_backup_to_a_target_that_it_cannot_reach() {
    let begun = |host, reason| begun_backups(&mut with_outage(host, reason), TODAY_MS + 3 * HOUR_MS);
    assert_eq!(begun(1, Reason::TargetFails), ["VM vm1 to nas"]);
    assert_eq!(begun(2, Reason::TargetFails).len(), 2);
    assert_eq!(begun(1, Reason::FeatureLevel).len(), 2);
}

#[test]
fn only_a_slow_upload_of_changes_gets_the_advice_to_choose_a_longer_interval() {
    let now_ms = TODAY_MS + 3 * HOUR_MS;
    let advice = |mut cluster: Cluster, vm, done_bytes| {
        begun_backups(&mut cluster, now_ms);
        for operation in cluster.view.operations.values_mut() {
            operation.value.progress.done_bytes = done_bytes;
        }
        delay_reason(&cluster.view, vm_id(vm), &name("far"), now_ms).unwrap()
    };
    for (found, expected) in [
        (advice(with_two_targets(), 2, 1), "choose a longer interval"),
        (advice(with_two_targets(), 2, 0), "VM vm1 is not uploading"),
        (
            advice(with_disk(with_two_targets(), 3, 1), 3, 1),
            "a full backup of VM vm3",
        ),
        (
            advice(with_outage(1, Reason::TargetFails), 2, 1),
            "host h1 cannot reach the target",
        ),
    ] {
        assert!(found.contains(expected), "{found}");
    }
}

#[test]
fn a_clock_that_has_gone_back_neither_stops_backups_nor_hides_that_they_are_missing() {
    let mut cluster = with_backups_at(TODAY_MS + 3 * HOUR_MS);
    let often = BackupPlan {
        every_s: NonZeroU64::new(300).unwrap(),
        ..plan()
    };
    cluster.view.put(Entry::BackupPlan(name("nightly"), often), 2);
    let is_overdue = |now_ms| !overdue_vms(&cluster.view, now_ms).is_empty();
    let begun = |now_ms| begun_backups(&mut cluster.clone(), now_ms).len();
    let set_back_ms = TODAY_MS + HOUR_MS;
    assert_eq!((begun(set_back_ms), is_overdue(set_back_ms)), (1, true));
    let slightly_behind_ms = TODAY_MS + 3 * HOUR_MS - 2000;
    assert_eq!((begun(slightly_behind_ms), is_overdue(slightly_behind_ms)), (0, false));
}

fn after_cancelling(cluster: Cluster, task: Task, now_ms: u64) -> Cluster {
    let mut cluster = cluster.with_pull(9, 1, |operation| operation.task = task);
    let stored = &cluster.view.operations[&operation_id(9)];
    let write = finish_operation(&cluster.view, stored, &Err(cancelled_error()), now_ms);
    assert!(write.apply_to(&mut cluster.view, 900));
    cluster
}

#[test]
fn what_is_cancelled_causes_no_problem_and_does_not_begin_again_at_once() {
    let now_ms = TODAY_MS + 3 * HOUR_MS;
    let mut before = with_backups_at(TODAY_MS);
    before.view.backup_targets.get_mut(&name("nas")).unwrap().value.watch = Some(TargetWatch {
        max_age_s: NonZeroU64::MAX,
        rehearse_every_s: Some(NonZeroU64::MAX),
        overdue: None,
    });
    let check = |task: Task, wait_ms: u64, is_due: &dyn Fn(&ClusterView, u64) -> bool| {
        let after = after_cancelling(before.clone(), task.clone(), now_ms);
        assert_eq!(told(&after, now_ms), told(&before, now_ms), "{task:?}");
        let found = [now_ms + wait_ms - 1, now_ms + wait_ms].map(|at_ms| is_due(&after.view, at_ms));
        assert_eq!(found, [false, true], "{task:?}");
    };
    let on_disks = |work| Task::Disks {
        vm: vm_id(1),
        name: "vm1".parse().unwrap(),
        work,
    };
    let state = |view: &ClusterView| backup_state(view, vm_id(1), &name("nas"));
    check(on_disks(backup_task()), 600_000, &|view, at_ms| {
        is_backup_due(&name("nightly"), due_since_ms(&plan(), at_ms, 0), &state(view), at_ms)
    });
    check(
        on_disks(DiskTask::Test { target: name("nas") }),
        DAY_MS,
        &|view, at_ms| is_restore_test_due(&plan(), &state(view), at_ms),
    );
    let mut new_id = || operation_id(50);
    let mut items = WorkflowBuilder::new(&mut new_id);
    let end = SiteAction::EndRehearsal {
        rehearsal: operation_id(9),
        is_complete: true,
    };
    items.add_next_stage("the copies", WorkAction::Site(name("nas"), end));
    let rehearsal = Task::Workflow(items.build(WorkflowKind::Rehearsal, "all VMs", 1));
    check(rehearsal, DAY_MS, &|view, at_ms| {
        watch::is_rehearsal_due(view, &name("nas"), at_ms)
    });
    for work in [RepositoryTask::Prune, RepositoryTask::WeeklyCheck] {
        let target = name("nas");
        let after = after_cancelling(before.clone(), Task::Repository { target, work }, now_ms);
        assert_eq!(told(&after, now_ms), told(&before, now_ms), "{work:?}");
    }
}
