//! After a recovery: VMs that may run on a lost host stay as they are, until that host is removed.

use plasmavmc_types::{Incarnation, SessionState};

use super::*;
use crate::samples::NOW_MS;
use crate::stored::QuorumRecovery;
use crate::view::Stored;

/// Host 1 continues, host 2 was lost.
fn recovered(mut cluster: Cluster) -> Cluster {
    let recovery = QuorumRecovery {
        generation: 7,
        at_ms: NOW_MS + 10_000,
    };
    cluster.view.edit_settings(|config| config.recovery = recovery);
    let session = &mut cluster.view.hosts.get_mut(&host_id(2)).unwrap().session;
    let before = session.take().unwrap();
    let state = SessionState::Unconfirmed;
    *session = Some(Stored::new(
        plasmavmc_types::Session { state, ..before.value },
        before.revision,
    ));
    cluster
}

/// The VM waits, and its decision names the host. Once host 2 was removed, it starts on host 1, with an incarnation
/// above all earlier ones.
fn check_held(cluster: Cluster, kind: ControlActionKind) {
    let cluster = recovered(cluster);
    let noted = check(&cluster, &[ControlActionKind::RecordWaiting]);
    let text = &noted[0].change.decision.as_ref().unwrap().text;
    assert!(text.contains("host h2") && text.contains("as dead"), "{text}");
    let actions = check(&cluster.without_host(2), &[kind]);
    assert_eq!(
        placement_in(&actions[0]),
        (host_id(1), Incarnation::generation_floor(7).get() + 1)
    );
}

#[test]
fn what_may_run_on_a_lost_host_waits_until_it_is_said_to_be_off() {
    let placed = || Cluster::with_hosts(2).with_vm(1).with_placement(1, 2);
    let leased = placed().with_vm_status(1, |fields| {
        fields.leased = true;
        fields.state = ObservedState::Running;
        fields.process = Some(crate::samples::qemu_process());
    });
    check_held(leased, ControlActionKind::Relocate);
    // Its last report may be outdated.
    check_held(
        placed().with_vm_state(1, ObservedState::Stopped),
        ControlActionKind::Relocate,
    );
    check_held(placed(), ControlActionKind::Relocate);
}

#[test]
fn what_was_to_be_placed_may_have_been_placed_by_those_who_were_lost() {
    check_held(Cluster::with_hosts(2).with_vm(1), ControlActionKind::Place);
    let mut later = recovered(Cluster::with_hosts(2).with_vm(1));
    later.view.edit_settings(|config| config.recovery.at_ms = 0);
    let actions = check(&later, &[ControlActionKind::Place]);
    assert_eq!(placement_in(&actions[0]).0, host_id(1), "ordered since, it is nowhere");
}

#[test]
fn generations_go_up_whatever_a_backup_knows_and_the_clock_says() {
    let known = QuorumRecovery {
        generation: 7,
        at_ms: 1,
    };
    assert_eq!(known.next(0).generation, 8);
    let at_ms = 1_767_225_600_000 + 90 * 60_000;
    assert_eq!(known.next(at_ms).generation, 90);
    assert_eq!(QuorumRecovery::default().next(at_ms).generation, 90);
    assert_eq!(known.next(at_ms).incarnation_floor().get(), 90 << 32);
}
