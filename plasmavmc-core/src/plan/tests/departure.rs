//! Hosts that are shut down on purpose.

use super::*;

#[test]
fn what_is_wanted_leaves_a_host_that_is_shut_down_unless_it_is_to_wait_there() {
    let departs = |cluster: &Cluster, leaving| cluster.clone().with_departing_host(1, leaving, NOW_MS);
    for cluster in [stopped(), placed()] {
        for gone in [cluster.clone(), cluster.clone().with_silent_host(1, 60_000)] {
            let actions = check(&departs(&gone, DeparturePolicy::Move), &[ControlActionKind::Relocate]);
            assert_eq!(placement_in(&actions[0]), (host_id(2), 2));
            check(&departs(&gone, DeparturePolicy::Stay), &[]);
        }
        check(&departs(&cluster.clone().with_power_off(1), DeparturePolicy::Move), &[]);
        // Once it is back, it is an ordinary host.
        for leaving in [DeparturePolicy::Move, DeparturePolicy::Stay] {
            check(&departs(&cluster, leaving).with_rebooted_host(1), &[]);
            check(
                &departs(&cluster, leaving)
                    .with_rebooted_host(1)
                    .with_silent_host(1, 60_000),
                &[ControlActionKind::Relocate],
            );
        }
    }
}

#[test]
fn nothing_is_placed_on_a_host_that_is_shut_down() {
    let cluster = Cluster::with_hosts(1)
        .with_vm(1)
        .with_departing_host(1, DeparturePolicy::Move, NOW_MS);
    let actions = check(&cluster, &[ControlActionKind::RecordWaiting]);
    let text = &actions[0].change.decision.as_ref().unwrap().text;
    assert!(text.contains("h1: shutting down"), "{text}");
    check(&cluster.with_rebooted_host(1), &[ControlActionKind::Place]);
}
