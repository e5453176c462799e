//! Several VMs at once: which host each one gets, and which one goes first.

use std::collections::BTreeMap;

use super::*;

#[test]
fn many_are_placed_in_one_plan_without_filling_a_host_twice() {
    let cluster = (1..=20).fold(Cluster::with_hosts(2), |cluster, number| cluster.with_vm(number));
    let actions = plan_of(&cluster);
    let mut per_host = BTreeMap::<HostId, u32>::new();
    for action in actions.iter().filter(|action| action.kind == ControlActionKind::Place) {
        *per_host.entry(placement_in(action).0).or_default() += 1;
    }
    assert_eq!(per_host.into_values().collect::<Vec<_>>(), [8, 8]);
    let waiting = actions
        .iter()
        .filter(|action| action.kind == ControlActionKind::RecordWaiting);
    assert_eq!(waiting.count(), 4);
}

#[test]
fn higher_priority_goes_first() {
    let high = |fields: &mut VmSpecFields| (fields.priority, fields.memory_mb) = (200, 5000);
    let low = |fields: &mut VmSpecFields| fields.memory_mb = 5000;
    let cluster = Cluster::with_hosts(1).with_custom_vm(1, low).with_custom_vm(2, high);
    let actions = check(&cluster, &[ControlActionKind::Place, ControlActionKind::RecordWaiting]);
    assert_eq!(actions[0].vm, Some(vm_id(2)));
}

#[test]
fn a_new_leader_waits_for_a_heartbeat_before_it_gives_a_vm_to_a_host_that_may_be_gone() {
    let both_unheard = Cluster::with_hosts(2)
        .with_vm(1)
        .with_silent_host(1, 900)
        .with_silent_host(2, 900);
    check(&both_unheard.clone().with_leader_tenure(100), &[]);
    let one_heard = both_unheard.clone().with_silent_host(2, 50).with_leader_tenure(100);
    let actions = check(&one_heard, &[ControlActionKind::Place]);
    assert_eq!(placement_in(&actions[0]).0, host_id(2));
    // Heartbeats are late everywhere, which is no reason to wait forever.
    let late = both_unheard
        .with_silent_host(1, 2_500)
        .with_silent_host(2, 2_400)
        .with_leader_tenure(2_000);
    check(&late, &[ControlActionKind::Place]);
}
