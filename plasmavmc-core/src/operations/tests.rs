use plasmavmc_types::{
    Dependency, DependencyCondition, Image, ImageName, OperationKind, RebootPolicy, Requester, Role, Workflow,
};

use super::plans::{PatchOptions, PowerOptions};
use super::workflow::{WorkflowBuilder, WorkflowDecision};
use super::*;
use crate::samples::{Cluster, NOW_MS, host_id, image, operation_id, vm_id};

/// vm1 needs vm3, which needs vm2. vm4 needs nothing.
fn shop() -> Cluster {
    let needs = |vm| {
        vec![Dependency {
            vm: vm_id(vm),
            until: DependencyCondition::Running,
        }]
    };
    Cluster::with_hosts(2)
        .with_vm(2)
        .with_vm(4)
        .with_custom_vm(3, |spec| spec.depends_on = needs(2))
        .with_custom_vm(1, |spec| spec.depends_on = needs(3))
}

fn planned(plan: impl FnOnce(WorkflowBuilder<'_>, &ClusterView) -> Workflow) -> Operation {
    let mut ids = (100..).map(operation_id);
    let workflow = plan(WorkflowBuilder::new(&mut || ids.next().unwrap()), &shop().view);
    Operation::new(operation_id(1), Task::Workflow(workflow), NOW_MS, HOUR_MS)
}

fn patch(client_vm: Option<u32>) -> Operation {
    let options = PatchOptions {
        is_dry_run: false,
        parallel: 3,
        snapshot: false,
        reboot: RebootPolicy::IfNeeded,
        client_vm: client_vm.map(vm_id),
    };
    planned(|items, view| plans::patch_workflow(items, plans::in_dependency_order(view, |_| true), options))
}

/// Lists the items that run, round by round, and the end. The item `trouble` fails, or the user cancels during it.
fn trace(mut operation: Operation, trouble: &str, cancels: bool) -> String {
    let mut rounds = Vec::new();
    loop {
        let items = match workflow::decide_next_items(&operation, NOW_MS) {
            WorkflowDecision::Run(items) => items,
            WorkflowDecision::End(outcome) => {
                return format!(
                    "{} => {}",
                    rounds.join("; "),
                    outcome.map_or_else(|error| error.message, |_| "done".to_owned())
                );
            }
        };
        let mut round = Vec::new();
        for item in items {
            let name = format!("{} {}", item.action.verb(), item.subject);
            operation.cancel_requested |= cancels && name == trouble;
            let outcome = if name == trouble && !cancels {
                Err(Reason::Internal.error("broken"))
            } else {
                Ok(String::new())
            };
            workflow::end_item(workflow::item_mut(&mut operation, item.id).unwrap(), &outcome);
            round.push(name);
        }
        rounds.push(round.join(", "));
    }
}

#[test]
fn a_vm_that_does_not_arrive_from_another_site_keeps_no_other_one_down() {
    let take_over = planned(|mut items, view| {
        let arrival = |vm| plasmavmc_types::VmArrival {
            vm,
            backup: None,
            is_live: true,
            starts: true,
            may_discard: false,
        };
        let arrivals = [2, 4].map(vm_id).map(|vm| (view.vm_name(vm), arrival(vm)));
        sites::add_arrivals(&mut items, view, &"far".parse().unwrap(), arrivals.into());
        items.build(plasmavmc_types::WorkflowKind::TakeOver, "2 VMs", 1)
    });
    for trouble in ["take over vm2", "start vm2"] {
        assert_eq!(
            trace(take_over.clone(), trouble, false),
            "take over vm2; take over vm4; start vm2; start vm4 => done except for vm2: broken"
        );
    }
    assert!(trace(take_over, "take over vm2", true).starts_with("take over vm2 => "));
}

#[test]
fn a_take_over_waits_for_no_vm_whose_dependency_does_not_come_along() {
    let view = shop().with_power_off(2).view;
    let absent = |starting: &[u32]| {
        let starting = starting.iter().copied().map(vm_id).collect();
        sites::absent_dependency(&view, &starting, vm_id(1))
    };
    assert_eq!(absent(&[1, 3]), Some(vm_id(2)));
    assert_eq!(absent(&[1, 2, 3]), None);
}

fn restart_on_h2() -> plans::ColdMigrationSteps {
    plans::ColdMigrationSteps {
        to: host_id(2),
        copies_disks: false,
        is_running: true,
    }
}

#[test]
fn items_run_in_the_order_of_dependencies_and_only_cleanups_follow_a_failure() {
    let power = |kind| {
        planned(|items, view| {
            let options = PowerOptions {
                kind,
                timeout_s: 0,
                probes: Vec::new(),
                probe_timeout_s: 0,
            };
            plans::power_workflow(
                items,
                view,
                plans::in_dependency_order(view, |record| record.id() != vm_id(3)),
                &options,
            )
        })
    };
    let cold = || planned(|items, view| plans::cold_migration_workflow(items, view, vm_id(1), restart_on_h2(), 0));
    for (operation, trouble, cancels, expected) in [
        (
            power(OperationKind::Start),
            "",
            false,
            "start vm2; start vm4; start vm1 => done",
        ),
        (
            power(OperationKind::Stop { force: false }),
            "stop vm4",
            false,
            "stop vm1; stop vm4 => halted at vm4: broken",
        ),
        (
            patch(None),
            "patch vm3",
            false,
            "patch vm2, patch vm4; patch vm3 => halted at vm3: broken",
        ),
        (
            patch(Some(4)),
            "patch vm4",
            true,
            "patch vm2; patch vm3; patch vm1; patch vm4 => done",
        ),
        (
            cold(),
            "migrate vm1",
            false,
            "stop vm1; migrate vm1; start vm1 => halted at vm1: broken",
        ),
        (
            cold(),
            "stop vm1",
            true,
            "stop vm1; start vm1 => the operation was cancelled",
        ),
    ] {
        assert_eq!(trace(operation, trouble, cancels), expected);
    }
}

#[test]
fn only_a_workflow_survives_its_process_and_its_host() {
    let cluster = shop()
        .with_pull(1, 1, |_| ())
        .with_pull(2, 1, |it| it.task = patch(None).task);
    let fates = |view: &ClusterView, host| {
        [1, 2].map(|id| {
            let operation = &view.operations[&operation_id(id)].value;
            (
                takeover_action(view, operation, host_id(host)),
                orphan_error(view, operation, NOW_MS).is_some(),
            )
        })
    };
    assert_eq!(
        fates(&cluster.view, 1),
        [(Some(TakeoverAction::Fail), false), (Some(TakeoverAction::Run), false)]
    );
    assert_eq!(fates(&cluster.view, 2), [(None, false), (None, false)]);
    let lost = cluster.without_host(1).view;
    assert_eq!(fates(&lost, 2), [(None, true), (Some(TakeoverAction::Run), false)]);
    assert_eq!(
        commit_precondition(&lost, operation_id(2), host_id(1), NOW_MS),
        Err(host_lost_error())
    );
}

#[test]
fn the_host_ends_an_operation_at_its_deadline_and_the_controller_later() {
    let mut operation = patch(None);
    let ends = |operation: &Operation, at_ms| {
        (
            abort_reason(operation, at_ms).is_some(),
            orphan_error(&shop().view, operation, at_ms).is_some(),
        )
    };
    assert_eq!(ends(&operation, NOW_MS + HOUR_MS - 1), (false, false));
    assert_eq!(ends(&operation, NOW_MS + HOUR_MS), (true, false));
    assert_eq!(ends(&operation, NOW_MS + HOUR_MS + DEADLINE_GRACE_MS), (true, true));
    operation.deadline_ms = 0;
    assert_eq!(ends(&operation, u64::MAX), (false, false));
}

#[test]
fn temporary_images_go_with_their_workflow() {
    let mut view = shop().with_pull(1, 1, |it| it.task = patch(None).task).view;
    let [needed, abandoned] = [100, 999].map(|item| ImageName::temporary(operation_id(item)));
    for name in [
        needed.clone(),
        abandoned.clone(),
        ImageName::new("copy-of-web").unwrap(),
    ] {
        view.put(Image { name, ..image() }.into(), 1);
    }
    assert_eq!(
        workflow::remove_unused_images(&view, NOW_MS).deletes,
        [Key::Image(abandoned)]
    );
    assert_eq!(
        finish_operation(
            &view,
            &view.operations[&operation_id(1)],
            &Err(cancelled_error()),
            NOW_MS
        )
        .deletes,
        [Key::Image(needed)]
    );
}

#[test]
fn a_guest_is_patched_by_one_workflow_at_a_time_and_for_no_user_who_is_gone() {
    let view = shop().with_pull(1, 1, |it| it.task = patch(None).task).view;
    assert_eq!(
        workflow::check_admission(&view, patch(None).workflow().unwrap(), None)
            .unwrap_err()
            .operation,
        Some(operation_id(1))
    );
    let may = |name: &str| {
        workflow::requester_permissions(
            &view,
            Some(&Requester {
                name: name.to_owned(),
                role: Role::Admin,
            }),
            NOW_MS,
        )
        .is_ok()
    };
    assert!(may("root on h1") && !may("bob"));
}

#[test]
fn of_two_patches_that_are_admitted_at_once_one_is_decided_again() {
    let mut view = shop().view;
    view.edit_settings(|_| ());
    let [first, second] =
        [1, 2].map(|id| admit_operation(&view, operation_id(id), patch(None).task, host_id(id), NOW_MS).unwrap());
    assert!(first.apply_to(&mut view, 1000) && !second.preconditions_hold(&view));
}

#[test]
fn a_patch_keeps_its_reboot_on_record_and_cancels_it_at_its_own_end() {
    let cluster = || shop().with_pull(1, 1, |it| it.task = patch(None).task);
    let reboot = Key::Operation(operation_id(100));
    let old = cluster().with_custom_operation(100, 2, OperationKind::Reboot, |it| {
        it.state = OperationState::Done;
        it.updated_at_ms = 0;
    });
    assert!(
        crate::plan::plan(&old.view, &old.heard, NOW_MS)
            .iter()
            .all(|action| !action.change.deletes.contains(&reboot))
    );
    let mut view = cluster().with_operation(100, 2, OperationKind::Reboot).view;
    assert!(
        finish_operation(
            &view,
            &view.operations[&operation_id(1)],
            &Err(cancelled_error()),
            NOW_MS
        )
        .apply_to(&mut view, 1000)
    );
    assert!(view.operations[&operation_id(100)].value.cancel_requested);
}

#[test]
fn a_cold_migration_does_not_undo_the_stop_of_somebody_else() {
    let cold = planned(|items, view| plans::cold_migration_workflow(items, view, vm_id(1), restart_on_h2(), 0));
    for (stop, expected) in [(100, false), (7, true)] {
        let view = shop()
            .with_custom_operation(stop, 1, OperationKind::Stop { force: true }, |it| {
                it.state = OperationState::Done
            })
            .view;
        assert_eq!(workflow::is_stopped_by_others(&view, &cold, vm_id(1)), expected);
    }
}

#[test]
fn a_vm_has_one_cold_migration_at_a_time() {
    let cold = |vm| planned(|items, view| plans::cold_migration_workflow(items, view, vm_id(vm), restart_on_h2(), 0));
    let mut view = shop().view;
    view.put(cold(1).into(), 1);
    for (vm, is_admitted) in [(1, false), (2, true)] {
        let admitted = workflow::check_admission(&view, cold(vm).workflow().unwrap(), None);
        assert_eq!(admitted.is_ok(), is_admitted, "{admitted:?}");
    }
}

#[test]
fn two_servers_do_not_both_admit_a_clone() {
    let mut view = shop().view;
    view.edit_settings(|_| ());
    let clone = planned(|items, _| items.build(plasmavmc_types::WorkflowKind::Clone, "vm1", 1));
    let [first, second] = [1, 2]
        .map(|id| super::admit_operation(&view, operation_id(id), clone.task.clone(), host_id(id), NOW_MS).unwrap());
    assert!(second.preconditions_hold(&view));
    first.apply_to(&mut view, 1000);
    assert!(!second.preconditions_hold(&view));
}

#[test]
fn the_settings_of_a_vm_stay_until_its_last_clone_exists() {
    let mut clone = planned(|items, view| {
        let names = ["one", "two"].map(|name| plasmavmc_types::VmName::new(name).unwrap());
        plans::clone_workflow(items, view, view.vm_record(vm_id(4)).unwrap(), None, &names, false).unwrap()
    });
    let blocker = |clone: &Operation, vm| {
        let mut view = shop().view;
        view.put(clone.clone().into(), 1);
        workflow::check_not_being_cloned(&view, vm_id(vm)).err()?.operation
    };
    assert_eq!(blocker(&clone, 2), None);
    for index in 0..2 {
        assert_eq!(blocker(&clone, 4), Some(operation_id(1)));
        let id = clone.workflow().unwrap().items[index].id;
        workflow::end_item(workflow::item_mut(&mut clone, id).unwrap(), &Ok(String::new()));
    }
    assert_eq!(blocker(&clone, 4), None);
}

#[test]
fn the_disks_of_a_vm_do_not_move_while_it_is_cloned() {
    use crate::snapshots::disk_move::tests::{fast, with_pool};

    let mut view = with_pool(false, plasmavmc_types::ObservedState::Stopped).view;
    let name = plasmavmc_types::VmName::new("vm1").unwrap();
    let names = [plasmavmc_types::VmName::new("twin").unwrap()];
    let clone = planned(|items, _| {
        plans::clone_workflow(items, &view, view.vm_record(vm_id(1)).unwrap(), None, &names, false).unwrap()
    });
    let task = Task::Disks {
        vm: vm_id(1),
        name,
        work: DiskTask::Move {
            disks: Vec::new(),
            pool: fast(),
        },
    };
    let refusal = |view: &ClusterView| admit_operation(view, operation_id(2), task.clone(), host_id(1), NOW_MS).err();
    assert_eq!(refusal(&view), None);
    view.put(clone.into(), 900);
    assert_eq!(refusal(&view).unwrap().operation, Some(operation_id(1)));
}

#[test]
fn a_stop_or_restart_of_several_vms_goes_on_after_one_that_is_stopped_or_on_a_dead_host() {
    use plasmavmc_types::{ObservedState, ReadinessProbe};

    let runs = |cluster: Cluster, (vm, host): (u32, u32)| {
        let placed = cluster.with_vm(vm).with_placement(vm, host);
        placed.with_vm_state(vm, ObservedState::Running)
    };
    let before = [(1, 2), (2, 1), (3, 1)].into_iter().fold(Cluster::with_hosts(2), runs);
    // After the request, the host of vm1 dies, and somebody stops vm2.
    let mut now = before
        .clone()
        .with_power_off(2)
        .with_vm_state(2, ObservedState::Stopped);
    let session = now.view.hosts.get_mut(&host_id(2)).unwrap().session.as_mut().unwrap();
    session.value = session.value.fenced();
    let carried_out = |kind, probes| {
        let options = PowerOptions {
            kind,
            timeout_s: 0,
            probes,
            probe_timeout_s: 0,
        };
        let vms = plans::in_dependency_order(&before.view, |_| true);
        let mut operation = planned(|items, _| plans::power_workflow(items, &before.view, vms, &options));
        let mut names = Vec::new();
        loop {
            let item = match workflow::decide_next_items(&operation, NOW_MS) {
                WorkflowDecision::Run(mut items) => items.remove(0),
                WorkflowDecision::End(outcome) => return (names.join("; "), outcome.unwrap_err().message),
            };
            let passed = workflow::passed_over_result(&now.view, &now.heard, operation.workflow().unwrap(), &item);
            if passed.is_none() {
                names.push(format!("{} {}", item.action.verb(), item.subject));
            }
            let outcome = passed.unwrap_or(Ok(String::new()));
            workflow::end_item(workflow::item_mut(&mut operation, item.id).unwrap(), &outcome);
        }
    };
    for (kind, probes, expected) in [
        (
            OperationKind::Reboot,
            vec![ReadinessProbe::Agent],
            "reboot vm3; check vm3",
        ),
        (OperationKind::Stop { force: false }, Vec::new(), "stop vm3; stop vm2"),
    ] {
        let (names, error) = carried_out(kind, probes);
        assert_eq!(names, expected);
        assert!(error.starts_with("done except for vm1: host h2 of"), "{error}");
    }
}
