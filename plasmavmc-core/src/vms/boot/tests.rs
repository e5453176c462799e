use plasmavmc_types::VmSpecFields;

use super::*;
use crate::samples::{Cluster, NOW_MS, host_id, vm_id};

/// VM 1 depends on VM 2. Checks what VM 1 waits for.
fn check(cluster: Cluster, expected: Option<&str>) {
    let found = unmet_dependencies(&cluster.view, vm_id(1), NOW_MS);
    match (&found, expected) {
        (None, None) => {}
        (Some(text), Some(words)) if text.contains(words) => {}
        _ => panic!("{found:?} instead of {expected:?}"),
    }
}

fn needing(until: DependencyCondition) -> Cluster {
    Cluster::with_hosts(1).with_custom_vm(1, move |fields| {
        fields.depends_on = vec![Dependency { vm: vm_id(2), until }];
    })
}

fn running(cluster: Cluster, agent: AgentHealth) -> Cluster {
    cluster.with_placement(2, 1).with_vm_status(2, |fields| {
        fields.state = ObservedState::Running;
        fields.process = Some(crate::samples::qemu_process());
        fields.agent = agent;
        fields.since_ms = NOW_MS - 5000;
    })
}

#[test]
fn a_vm_without_dependencies_waits_for_nothing() {
    check(Cluster::with_hosts(1).with_vm(1), None);
}

#[test]
fn running_is_enough_where_that_is_asked_for() {
    let cluster = needing(DependencyCondition::Running).with_vm(2);
    check(cluster.clone(), Some("VM vm2, which is not placed"));
    check(
        cluster
            .clone()
            .with_placement(2, 1)
            .with_vm_state(2, ObservedState::Stopped),
        Some("vm2, which is stopped"),
    );
    check(running(cluster, AgentHealth::NotAsked), None);
}

#[test]
fn ready_means_that_the_agent_answered() {
    let cluster = needing(DependencyCondition::Ready).with_vm(2);
    check(
        running(cluster.clone(), AgentHealth::NotResponding),
        Some("the guest agent of VM vm2"),
    );
    check(running(cluster, AgentHealth::Responding), None);
    let silent = |fields: &mut VmSpecFields| fields.agent = AgentPolicy::None;
    let cluster = needing(DependencyCondition::Ready).with_custom_vm(2, silent);
    check(running(cluster, AgentHealth::NotAsked), None);
}

#[test]
fn a_vm_that_says_when_it_is_ready_is_so_only_then() {
    let check = |when: ReadyCondition, says: &str| {
        let cluster = needing(DependencyCondition::Ready).with_custom_vm(2, |fields| fields.ready_when = Some(when));
        check(cluster.clone(), Some("VM vm2, which is not placed"));
        let answers = running(cluster, AgentHealth::Responding);
        check(answers.clone(), Some(says));
        let ready = |since_ms: u64| {
            answers.clone().with_vm_status(2, |fields| {
                fields.state = ObservedState::Running;
                fields.process = Some(crate::samples::qemu_process());
                fields.ready_since_ms = Some(since_ms);
            })
        };
        check(ready(NOW_MS), None);
        let delayed = ready(NOW_MS - 1000).change_vm(1, |record| {
            let spec = record.spec().edit(|fields| fields.start_delay_s = 3).unwrap();
            record.with_spec(spec).unwrap()
        });
        check(delayed, Some("the start delay of 3.0 s after VM vm2"));
    };
    let script = ReadyCondition::Script("pg_isready -q".to_owned());
    check(
        script,
        "waiting for the readiness script of VM vm2, which has not succeeded yet",
    );
    let port = ReadyCondition::Port(std::num::NonZeroU16::new(5432).unwrap());
    check(port, "waiting for port 5432 of VM vm2, which has no network card");
}

#[test]
fn a_delay_counts_from_when_the_dependency_was_there() {
    let delayed = |seconds: u32| {
        let cluster = needing(DependencyCondition::Running).with_vm(2).change_vm(1, |record| {
            let spec = record.spec().edit(|fields| fields.start_delay_s = seconds).unwrap();
            record.with_spec(spec).unwrap()
        });
        running(cluster, AgentHealth::NotAsked)
    };
    check(delayed(6), Some("the start delay of 6.0 s after VM vm2"));
    check(delayed(5), None);
}

#[test]
fn a_deleted_vm_is_waited_for_only_while_a_restore_replaces_it() {
    use plasmavmc_types::{DiskTask, OperationState, Task};
    check(needing(DependencyCondition::Ready), None);
    let deleted = needing(DependencyCondition::Ready).with_vm(2).with_deleted_vm(2);
    check(deleted.clone(), None);
    let restoring = deleted.with_pull(1, 1, |operation| {
        let work = DiskTask::Recreate {
            target: "nas".parse().unwrap(),
            backup: String::new(),
            start: true,
            succeeds: true,
            is_live: false,
            drops_affinity: false,
        };
        let (vm, name) = (vm_id(3), "vm2".parse().unwrap());
        (operation.state, operation.task) = (OperationState::Running, Task::Disks { vm, name, work });
    });
    check(restoring, Some("VM vm2"));
}

#[test]
fn what_ran_does_not_wait_for_what_was_stopped_since() {
    let ran = |cluster: Cluster| {
        cluster
            .with_placement(1, 1)
            .with_vm_state(1, ObservedState::Running)
            .with_placement(1, 1)
    };
    let stopped = || needing(DependencyCondition::Running).with_vm(2).with_power_off(2);
    check(stopped(), Some("VM vm2"));
    check(ran(stopped()), None);
    // VM 2 failed or waits itself, which may pass.
    check(ran(needing(DependencyCondition::Running).with_vm(2)), Some("VM vm2"));
    // VM 2 powered off because its host was switched off.
    let shut_down = |cluster: Cluster| cluster.with_placement(1, 1).with_vm_state(1, ObservedState::Stopped);
    check(shut_down(stopped()), None);
    check(shut_down(stopped()).with_power_off(1).with_power_on(1), Some("VM vm2"));
}

#[test]
fn after_a_power_failure_a_dependency_counts_only_once_its_host_has_reported() {
    let heard = |cluster: Cluster, vms: u32| cluster.with_host(2, |fields| fields.usage.vms = vms);
    let before = heard(needing(DependencyCondition::Running), 1)
        .with_vm(2)
        .with_placement(2, 2)
        .with_vm_state(2, ObservedState::Running)
        .with_placement(1, 1);
    let ended = |exit: QemuExit| before.clone().with_vm_status(1, |fields| fields.last_exit = Some(exit));
    let waits = Some("VM vm2, whose host h2 has not reported yet");
    check(ended(QemuExit::Stopped), None);
    check(ended(QemuExit::Unseen), waits);
    check(heard(ended(QemuExit::Unseen), 0), waits);
    check(heard(ended(QemuExit::Unseen), 1), None);

    let mut fenced = ended(QemuExit::Unseen);
    let session = fenced
        .view
        .hosts
        .get_mut(&host_id(2))
        .unwrap()
        .session
        .as_mut()
        .unwrap();
    session.value = session.value.fenced();
    check(fenced.clone(), Some("VM vm2, whose host h2 is offline"));
    check(fenced.clone().with_power_off(2), None);
    let moved = fenced.clone().with_placement(2, 1);
    check(moved.with_vm_state(2, ObservedState::Running), None);
    let started_since = fenced.with_vm_status(1, |fields| {
        (fields.state, fields.process) = (ObservedState::Running, Some(crate::samples::qemu_process()));
        fields.last_exit = Some(QemuExit::Unseen);
    });
    check(started_since, None);
}
