use plasmavmc_types::{HaPolicy, SessionState};

use super::*;
use crate::view::Stored;

/// A leader in good contact.
pub fn listening(mut cluster: Cluster) -> Cluster {
    cluster.heard.leading_for_ms = Some(60_000);
    cluster.heard.listening_for_ms = 600_000;
    cluster.heard.voters.gapless_for_ms = Some(60_000);
    cluster
}

pub fn fenced(mut cluster: Cluster, host: u32) -> Cluster {
    let revision = cluster.view.revision + 1;
    cluster.view.revision = revision;
    let session = &mut cluster.view.hosts.get_mut(&host_id(host)).unwrap().session;
    let over = session.as_ref().unwrap().value.fenced();
    *session = Some(Stored::new(over, revision));
    cluster
}

pub fn leased(cluster: Cluster, vm: u32) -> Cluster {
    cluster.with_vm_status(vm, |fields| {
        fields.leased = true;
        fields.state = ObservedState::Running;
        fields.process = Some(crate::samples::qemu_process());
    })
}

/// VM 1 runs leased on host 1 of three, which was fenced.
fn dead() -> Cluster {
    listening(fenced(
        leased(Cluster::with_hosts(3).with_vm(1).with_placement(1, 1), 1),
        1,
    ))
}

#[test]
fn a_silent_host_is_fenced_and_what_it_ran_leased_starts_elsewhere() {
    let alive = leased(Cluster::with_hosts(3).with_vm(1).with_placement(1, 1), 1);
    check(&listening(alive.clone().with_silent_host(1, 5000)), &[]);
    let silent = listening(alive.with_silent_host(1, 6000));
    let closing = after(&silent, &check(&silent, &[ControlActionKind::Closing]));
    check(&closing, &[]);
    let silent = closing.with_grants_run_out(1);
    let actions = plan_of(&silent);
    assert_eq!(
        actions.len(),
        1,
        "a fence is read before anybody acts on it: {actions:#?}"
    );
    assert_eq!(actions[0].kind, ControlActionKind::Fence);
    assert!(actions[0].change.expects.contains_key(&Key::Heartbeat(host_id(1))));
    let after = after(&silent, &actions);
    let session = after.view.hosts[&host_id(1)].session.as_ref().unwrap().value;
    assert_eq!(session.state, SessionState::Fenced);
    let next = check(&after, &[ControlActionKind::Failover]);
    assert_eq!(placement_in(&next[0]), (host_id(2), 2));
    let expects = &next[0].change.expects;
    for part in [
        Key::Session(host_id(1)),
        Key::Session(host_id(2)),
        Key::Status(vm_id(1)),
    ] {
        assert!(expects.contains_key(&part), "{part:?}");
    }
    assert!(!next[0].change.decision.as_ref().unwrap().evidence.is_empty());
}

#[test]
fn what_was_not_claimed_as_leased_waits_for_its_host() {
    let running = Cluster::with_hosts(3)
        .with_vm(1)
        .with_placement(1, 1)
        .with_vm_state(1, ObservedState::Running);
    check(&listening(fenced(running, 1)), &[]);
    let switched_off = dead().change_vm(1, |record| {
        let spec = record.spec().edit(|fields| fields.ha = HaPolicy::Off);
        record.with_spec(spec.unwrap()).unwrap()
    });
    check(&switched_off, &[ControlActionKind::RecordWaiting]);
}

#[test]
fn a_host_that_came_back_keeps_its_vms() {
    let actions = plan_of(&dead());
    let mut back = dead();
    let session = &mut back.view.hosts.get_mut(&host_id(1)).unwrap().session;
    let reopened = plasmavmc_types::Session {
        epoch: session.as_ref().unwrap().value.epoch.next().unwrap(),
        state: SessionState::Open,
        ..session.as_ref().unwrap().value
    };
    *session = Some(Stored::new(reopened, back.view.revision + 1));
    back.view.revision += 1;
    assert!(
        !actions[0].change.preconditions_hold(&back.view),
        "decided on a fence that is over"
    );
    check(&back, &[]);
}

#[test]
fn without_room_it_waits_visibly_and_starts_when_room_comes() {
    let large = |fields: &mut VmSpecFields| fields.memory_mb = 7000;
    let full = Cluster::with_hosts(2)
        .with_custom_vm(1, large)
        .with_placement(1, 1)
        .with_custom_vm(2, large)
        .with_placement(2, 2)
        .with_vm_state(2, ObservedState::Running);
    let full = listening(fenced(leased(full, 1), 1));
    let noted = check(&full, &[ControlActionKind::RecordWaiting]);
    let text = &noted[0].change.decision.as_ref().unwrap().text;
    assert!(text.contains("was fenced") && text.contains("7000 MiB"), "{text}");
    check(&full.with_host(3, |_| ()), &[ControlActionKind::Failover]);
}

#[test]
fn what_is_wanted_off_is_taken_from_its_host_and_started_nowhere() {
    let stopped = dead()
        .with_power_off(1)
        .with_operation(1, 1, OperationKind::Stop { force: true });
    let actions = check(&stopped, &[ControlActionKind::Failover]);
    assert_eq!(placement_in(&actions[0]), (host_id(1), 2));
    assert_eq!(operation_in(&actions[0]).state, OperationState::Done);
    let deleted = dead().with_deleted_vm(1).with_operation(1, 1, OperationKind::Delete);
    let actions = check(&deleted, &[ControlActionKind::FinishOperation]);
    assert_eq!(operation_in(&actions[0]).state, OperationState::Done);
}

#[test]
fn the_first_are_those_of_high_priority_and_no_host_gets_too_many_at_once() {
    let mut cluster = Cluster::with_hosts(2);
    for number in 1..=40 {
        let priority = |fields: &mut VmSpecFields| {
            fields.priority = u8::try_from(number).unwrap();
            fields.memory_mb = 64;
        };
        cluster = leased(
            cluster.with_custom_vm(number, priority).with_placement(number, 1),
            number,
        );
    }
    let cluster = listening(fenced(cluster, 1));
    let actions = plan_of(&cluster);
    let moved: Vec<_> = actions.iter().filter_map(|action| action.vm).collect();
    let expected: Vec<_> = (25..=40).rev().map(vm_id).collect();
    assert_eq!(moved, expected);
    let next = plan_of(&after(&cluster, &actions));
    assert_eq!(next, [], "the host has its hands full");
}

fn gives_up(cluster: Cluster) -> Cluster {
    cluster.with_vm_status(1, |fields| {
        fields.state = ObservedState::Failed {
            reason: "no such kernel".to_owned(),
        };
    })
}

/// The VM is tried on this host next, which gives it up as well.
#[track_caller]
fn tried_on(cluster: &Cluster, host: u32) -> Cluster {
    let actions = plan_of(cluster);
    let kinds: Vec<ControlActionKind> = actions.iter().map(|action| action.kind).collect();
    assert_eq!(kinds, [ControlActionKind::Retry], "{actions:#?}");
    assert_eq!(placement_in(&actions[0]).0, host_id(host));
    gives_up(after(cluster, &actions))
}

#[test]
fn what_a_host_gave_up_is_tried_on_every_other_one_once() {
    let placed = Cluster::with_hosts(5).with_vm(1);
    let placed = after(&placed, &check(&placed, &[ControlActionKind::Place]));
    let mut cluster = gives_up(placed);
    for host in 2..=5 {
        cluster = tried_on(&cluster, host);
    }
    check(&cluster, &[]);
    // The VM was changed: all hosts are worth another try.
    tried_on(&gives_up(cluster.with_power_on(1)), 1);
}

#[test]
fn what_nobody_else_can_start_goes_back_to_its_host_when_that_is_well_again() {
    let moved = after(&dead(), &check(&dead(), &[ControlActionKind::Failover]));
    let everywhere_else = tried_on(&gives_up(moved), 3);
    check(&everywhere_else, &[]);
    tried_on(&everywhere_else.with_rebooted_host(1), 1);
}
