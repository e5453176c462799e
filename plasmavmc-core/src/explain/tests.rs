use plasmavmc_types::{Dependency, DependencyCondition, ObservedState};

use super::*;
use crate::samples::{Cluster, NOW_MS, vm_id};

#[track_caller]
fn check(cluster: &Cluster, expected: &str) {
    assert_eq!(
        vm_state_summary(&cluster.view, &cluster.heard, vm_id(1), 3, NOW_MS),
        expected
    );
}

#[test]
fn one_sentence_says_what_is_wanted_what_is_and_why() {
    let cluster = Cluster::with_hosts(1).with_vm(1);
    check(&cluster, "VM vm1 (desired state: running) is pending: not placed yet.");
    let running = cluster.with_placement(1, 1).with_vm_state(1, ObservedState::Running);
    check(&running, "VM vm1 is running on h1.");
    check(
        &running.clone().with_silent_host(1, 12_000),
        "VM vm1 (desired state: running) is unknown on h1: host h1 last seen 12 s ago; last known state: running.",
    );
    let stopping = running.with_custom_operation(1, 1, OperationKind::Stop { force: false }, |operation| {
        operation.step = "contacting the guest agent".to_owned();
    });
    check(
        &stopping,
        "VM vm1 is running on h1. Operation in progress (stop): contacting the guest agent.",
    );
    check(&Cluster::with_hosts(1), &format!("VM {} not found", vm_id(1)));
}

#[test]
fn what_it_waits_for_is_said_once() {
    let cluster = Cluster::with_hosts(1)
        .with_custom_vm(1, |fields| {
            let until = DependencyCondition::Running;
            fields.depends_on = vec![Dependency { vm: vm_id(2), until }];
        })
        .with_vm(2)
        .with_placement(1, 1)
        .with_vm_state(1, ObservedState::Stopped);
    check(
        &cluster,
        "VM vm1 (desired state: running) is stopped on h1. It is waiting for VM vm2, which is not placed.",
    );
}
