//! A host that is about to be switched off.

use plasmavmc_types::{DeparturePolicy, OperationKind, PauseCause};

use super::*;

const UNTIL_MS: u64 = NOW_MS + 60_000;

impl ReconcileFixture {
    fn departing(self) -> Self {
        self.cluster(|cluster| cluster.with_departing_host(1, DeparturePolicy::Move, UNTIL_MS))
    }
}

#[test]
fn what_runs_is_asked_to_power_off_and_stays_wanted_on() {
    let running = ReconcileFixture::running().departing();
    assert_eq!(
        running.step(),
        Some(HostAction::StopForShutdown {
            vm: vm_id(1),
            attempt: attempt_id(1),
            until_ms: UNTIL_MS
        })
    );
    running
        .clone()
        .local(|local| local.activity = Some(MachineActivity::StopForShutdown))
        .check("nothing");
    for how in [
        QemuExit::Stopped,
        QemuExit::GuestPoweredOff,
        QemuExit::Killed,
        QemuExit::Signal(11),
    ] {
        let gone = running
            .clone()
            .seen(MachinePhase::Exited(how))
            .written("report stopped");
        assert_eq!(gone.power(), DesiredPower::On, "{how:?}");
        gone.check("clear");
        gone.local(|local| local.machine = None).check("nothing");
    }
    running
        .cluster(|cluster| cluster.with_rebooted_host(1))
        .check("nothing");
}

#[test]
fn what_cannot_power_off_has_its_plug_pulled() {
    let departing = |observed| ReconcileFixture::running().seen(observed).departing();
    // (observed state, next step)
    let table = [
        (MachinePhase::Running, "leave"),
        (MachinePhase::Prepared, "kill not wanted"),
        (MachinePhase::Paused(PauseCause::IoError), "kill host departs"),
    ];
    for (observed, step) in table {
        departing(observed).check(step);
    }
    // These may still recover, as long as there is time.
    for observed in [
        MachinePhase::Frozen,
        MachinePhase::Unreachable,
        MachinePhase::PoweredOff,
    ] {
        let is_killed = |at_ms| {
            let step = departing(observed).at(at_ms).step();
            word(step.as_ref()) == "kill host departs"
        };
        assert!(!is_killed(UNTIL_MS - 1) && is_killed(UNTIL_MS), "{observed:?}");
    }
    let hangs = departing(MachinePhase::Running).local(|local| local.activity = Some(MachineActivity::StopForShutdown));
    hangs.clone().at(UNTIL_MS - 1).check("nothing");
    hangs.at(UNTIL_MS).check("kill host departs");
}

#[test]
fn nothing_is_started_where_a_host_is_shut_down() {
    ReconcileFixture::placed().departing().check("nothing");
    let claimed = ReconcileFixture::placed().written("claim starting");
    claimed.check("launch");
    claimed.departing().written("report stopped").check("nothing");
    let stopped = ReconcileFixture::of(
        Cluster::with_hosts(2)
            .with_vm(1)
            .with_placement(1, 1)
            .with_vm_state(1, ObservedState::Stopped),
    );
    stopped.check("claim starting");
    stopped.clone().departing().check("nothing");
    stopped
        .departing()
        .cluster(|cluster| cluster.with_rebooted_host(1))
        .check("claim starting");
}

#[test]
fn an_order_that_was_taken_is_carried_out_first() {
    let kind = OperationKind::Stop { force: false };
    let taken = ReconcileFixture::running()
        .cluster(|cluster| cluster.with_operation(1, 1, kind))
        .written("take")
        .departing();
    taken.check("ask and stop");
    // A restart ends when the guest has powered off.
    let kind = OperationKind::Restart { force: false };
    let restarted = ReconcileFixture::running()
        .cluster(|cluster| cluster.with_operation(1, 1, kind))
        .written("take running")
        .departing();
    restarted.check("ask and stop");
    let gone = restarted
        .seen(MachinePhase::Exited(QemuExit::Stopped))
        .written("report stopped")
        .written("fail");
    assert_eq!(
        (gone.operation(1).as_str(), gone.power()),
        ("HOST_SHUTTING_DOWN", DesiredPower::On)
    );
}

#[test]
fn a_host_that_was_not_shut_down_after_all_looks_at_its_vms_again_and_starts_them() {
    let departure = crate::reconcile::UnstoredDeparture { until_ms: UNTIL_MS };
    let here = |now_ms| ReconcileFixture::placed().at(now_ms).here().with_departure(departure);
    assert_eq!(here(NOW_MS).departure_due_ms, Some(UNTIL_MS));
    let lapses_at_ms = here(UNTIL_MS).departure_due_ms.unwrap();
    assert!(reconcile(&here(lapses_at_ms - 1)).is_empty());
    assert!(!reconcile(&here(lapses_at_ms)).is_empty());
}

#[test]
fn a_guest_that_was_shut_down_for_a_host_that_stays_on_is_started_again() {
    let asked = ReconcileFixture::running().local(|local| local.stopped_for_shutdown = Some(attempt_id(1)));
    let gone = |exit| asked.clone().seen(MachinePhase::Exited(exit)).written("report stopped");
    for exit in [
        QemuExit::Stopped,
        QemuExit::GuestPoweredOff,
        QemuExit::Unseen,
        QemuExit::Killed,
    ] {
        assert_eq!(gone(exit).power(), DesiredPower::On, "{exit:?}");
        gone(exit).local(|local| local.machine = None).check("claim starting");
    }
}

#[test]
fn a_shutdown_request_is_kept_until_the_exit_is_recorded_or_the_guest_has_ignored_it() {
    let request = crate::reconcile::ShutdownRequest {
        attempt: attempt_id(1),
        until_ms: UNTIL_MS,
    };
    let is_needed = |fixture: ReconcileFixture, now_ms| {
        let vm = fixture.here().vms.into_values().next().unwrap();
        let status = vm.stored.status.as_ref().map(|status| &status.value);
        request.is_needed(status, vm.local.machine.as_ref(), now_ms)
    };
    let (running, next_day_ms) = (ReconcileFixture::running, UNTIL_MS + 86_400_000);
    let forget = |fixture: ReconcileFixture| fixture.local(|local| local.machine = None);
    for (phase, expected) in [
        (MachinePhase::Frozen, Some(request)),
        (MachinePhase::Exited(QemuExit::Unseen), None),
    ] {
        let departure = crate::reconcile::UnstoredDeparture { until_ms: UNTIL_MS };
        let here = running().seen(phase).here().with_departure(departure);
        let vm = here.vms.values().next().unwrap();
        assert_eq!(crate::reconcile::ShutdownRequest::for_vm(&here, vm), expected);
    }
    assert!(is_needed(running(), UNTIL_MS + 600_000));
    assert!(!is_needed(running(), next_day_ms));
    assert!(is_needed(forget(running()), next_day_ms), "the host was off");
    let exited = running().seen(MachinePhase::Exited(QemuExit::GuestPoweredOff));
    assert!(is_needed(exited.clone(), next_day_ms), "the server was down");
    assert!(!is_needed(forget(exited.written("report stopped")), UNTIL_MS));
}

#[test]
fn a_guest_that_a_shutdown_has_killed_is_named_until_the_next_shutdown() {
    let killed_vms =
        |fixture: &ReconcileFixture| crate::operations::shutdown::killed_vms(&fixture.cluster.view, &[host_id(1)]);
    let exited = |fixture: ReconcileFixture, exit| fixture.seen(MachinePhase::Exited(exit)).written("report stopped");
    let running = ReconcileFixture::running().departing();
    assert_eq!(killed_vms(&exited(running.clone(), QemuExit::Stopped)), [""; 0]);

    let killed = exited(running, QemuExit::Killed);
    assert_eq!(killed_vms(&killed), ["vm1"]);
    let moved = killed.cluster(|cluster| cluster.with_placement(1, 2));
    assert_eq!(killed_vms(&moved), ["vm1"]);
    assert_eq!(killed_vms(&moved.departing()), [""; 0]);

    let forced = ReconcileFixture::running()
        .cluster(|cluster| cluster.with_operation(1, 1, OperationKind::Stop { force: true }))
        .written("take")
        .departing();
    let forced = forced.seen(MachinePhase::Exited(QemuExit::Killed));
    let Some(HostAction::Write(write)) = forced.step() else {
        panic!("its exit is not recorded");
    };
    assert_eq!(write.change.decision, None);
}
