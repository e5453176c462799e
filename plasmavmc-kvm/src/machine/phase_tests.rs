use proptest::prelude::*;

use super::*;

fn reported(state: QemuRunState) -> PhaseEvent {
    PhaseEvent::Reported(state)
}

/// Applies signals one after the other, and checks each phase.
fn check(from: QemuPhase, steps: &[(PhaseEvent, QemuPhase)]) {
    let mut phase = from;
    for (signal, expected) in steps {
        let next = next_phase(phase, signal);
        assert_eq!(next, *expected, "{phase:?} and {signal:?}");
        phase = next;
    }
}

#[test]
fn a_life_from_start_to_graceful_stop() {
    check(
        QemuPhase::Prepared,
        &[
            (PhaseEvent::ActionStarted(MachineAction::Cont), QemuPhase::Prepared),
            (reported(QemuRunState::Running), QemuPhase::Running),
            (reported(QemuRunState::Paused), QemuPhase::Paused(PauseCause::Requested)),
            (reported(QemuRunState::Running), QemuPhase::Running),
            (PhaseEvent::ActionStarted(MachineAction::Stop), QemuPhase::Stopping),
            (reported(QemuRunState::Running), QemuPhase::Stopping),
            (
                reported(QemuRunState::Shutdown),
                QemuPhase::PoweredOff(PoweredOffBy::Request),
            ),
            (PhaseEvent::MonitorLost, QemuPhase::PoweredOff(PoweredOffBy::Request)),
            (
                PhaseEvent::ProcessEnded(ExitReason::Exited { code: 0 }),
                QemuPhase::Gone(QemuExit::Stopped),
            ),
            (reported(QemuRunState::Running), QemuPhase::Gone(QemuExit::Stopped)),
        ],
    );
}

#[test]
fn a_guest_that_powers_itself_off_is_told_from_a_killed_qemu() {
    check(
        QemuPhase::Running,
        &[
            (
                reported(QemuRunState::Shutdown),
                QemuPhase::PoweredOff(PoweredOffBy::Guest),
            ),
            (
                PhaseEvent::ActionStarted(MachineAction::Quit),
                QemuPhase::PoweredOff(PoweredOffBy::Guest),
            ),
            (
                PhaseEvent::ProcessEnded(ExitReason::KilledOnOrder),
                QemuPhase::Gone(QemuExit::GuestPoweredOff),
            ),
        ],
    );
    let signalled = ExitReason::Signalled {
        signal: 9,
        core_dumped: false,
    };
    check(
        QemuPhase::Running,
        &[(
            PhaseEvent::ProcessEnded(signalled),
            QemuPhase::Gone(QemuExit::Signal(9)),
        )],
    );
}

#[test]
fn a_reboot_passes_through_power_off_and_is_no_power_off() {
    check(
        QemuPhase::Running,
        &[
            (PhaseEvent::ActionStarted(MachineAction::Reboot), QemuPhase::Rebooting),
            (reported(QemuRunState::Shutdown), QemuPhase::Rebooting),
            (reported(QemuRunState::PreLaunch), QemuPhase::Rebooting),
            (reported(QemuRunState::Running), QemuPhase::Rebooting),
            (
                PhaseEvent::ActionFinished(MachineAction::Reboot, QemuRunState::Running),
                QemuPhase::Running,
            ),
        ],
    );
}

#[test]
fn a_paused_vm_that_is_reset_waits_for_a_resume_and_is_not_prepared_again() {
    let paused = QemuPhase::Paused(PauseCause::Requested);
    check(
        paused,
        &[
            (PhaseEvent::ActionStarted(MachineAction::Reset), paused),
            (reported(QemuRunState::PreLaunch), paused),
            (
                PhaseEvent::ActionFinished(MachineAction::Reset, QemuRunState::PreLaunch),
                paused,
            ),
            (reported(QemuRunState::Running), QemuPhase::Running),
        ],
    );
}

#[test]
fn an_action_that_failed_leaves_what_qemu_says() {
    check(
        QemuPhase::Running,
        &[
            (PhaseEvent::ActionStarted(MachineAction::Stop), QemuPhase::Stopping),
            (
                PhaseEvent::ActionFinished(MachineAction::Stop, QemuRunState::Running),
                QemuPhase::Running,
            ),
        ],
    );
}

#[test]
fn a_silent_monitor_is_unreachable_and_never_gone() {
    check(
        QemuPhase::Running,
        &[
            (PhaseEvent::MonitorLost, QemuPhase::Unreachable),
            (reported(QemuRunState::Running), QemuPhase::Running),
        ],
    );
}

#[test]
fn a_monitor_is_expected_to_close_only_once_the_guest_is_off_or_killed() {
    let ends = |signals: &[PhaseEvent]| signals.iter().fold(QemuPhase::Running, next_phase).is_exiting();
    let stop = [
        PhaseEvent::ActionStarted(MachineAction::Stop),
        reported(QemuRunState::Shutdown),
    ];
    assert!(ends(&stop) && ends(&[PhaseEvent::ActionStarted(MachineAction::Kill)]));
    assert!(!ends(&stop[..1]) && !ends(&[]));
    let reboot = [
        PhaseEvent::ActionStarted(MachineAction::Reboot),
        reported(QemuRunState::Shutdown),
    ];
    assert!(!ends(&reboot));
}

#[test]
fn trouble_has_its_cause() {
    for (state, cause) in [
        (QemuRunState::IoError, PauseCause::IoError),
        (QemuRunState::GuestPanicked, PauseCause::GuestPanicked),
        (QemuRunState::Watchdog, PauseCause::Watchdog),
    ] {
        check(QemuPhase::Running, &[(reported(state), QemuPhase::Paused(cause))]);
    }
}

#[test]
fn what_may_be_asked_when() {
    use MachineAction::*;
    let all = [Cont, Stop, Reboot, Reset, Pause, Resume, Devices, Quit, Kill];
    let table: &[(QemuPhase, &[MachineAction])] = &[
        (QemuPhase::Prepared, &[Cont, Devices, Kill]),
        (QemuPhase::Running, &[Stop, Reboot, Reset, Pause, Devices, Kill]),
        (
            QemuPhase::Paused(PauseCause::Requested),
            &[Reset, Resume, Devices, Kill],
        ),
        (QemuPhase::Paused(PauseCause::GuestPanicked), &[Reset, Devices, Kill]),
        (QemuPhase::Stopping, &[Kill]),
        (QemuPhase::Rebooting, &[Kill]),
        (QemuPhase::Killing, &[Kill]),
        (QemuPhase::PoweredOff(PoweredOffBy::Guest), &[Quit, Kill]),
        (QemuPhase::Unreachable, &[Kill]),
        (QemuPhase::Gone(QemuExit::Unseen), &[]),
    ];
    for (phase, allowed) in table {
        for action in all {
            assert_eq!(
                check_action_allowed(*phase, action).is_ok(),
                allowed.contains(&action),
                "{phase:?} {action:?}"
            );
        }
    }
}

fn any_state() -> impl Strategy<Value = QemuRunState> {
    prop::sample::select(vec![
        QemuRunState::PreLaunch,
        QemuRunState::Running,
        QemuRunState::Paused,
        QemuRunState::Shutdown,
        QemuRunState::IoError,
        QemuRunState::GuestPanicked,
        QemuRunState::Other("levitating".to_owned()),
    ])
}

fn any_signal() -> impl Strategy<Value = PhaseEvent> {
    let action = prop::sample::select(vec![
        MachineAction::Stop,
        MachineAction::Reboot,
        MachineAction::Kill,
        MachineAction::Pause,
        MachineAction::Quit,
    ]);
    prop_oneof![
        8 => any_state().prop_map(PhaseEvent::Reported),
        3 => action.clone().prop_map(PhaseEvent::ActionStarted),
        3 => (action, any_state()).prop_map(|(action, state)| PhaseEvent::ActionFinished(action, state)),
        2 => Just(PhaseEvent::MonitorLost),
        1 => Just(PhaseEvent::ProcessEnded(ExitReason::Exited { code: 0 })),
    ]
}

proptest! {
    #[test]
    fn only_the_end_of_the_process_makes_a_machine_gone_and_it_stays_so(
        signals in prop::collection::vec(any_signal(), 0..40),
    ) {
        let mut phase = QemuPhase::Prepared;
        let mut ended = false;
        for signal in signals {
            let next = next_phase(phase, &signal);
            ended |= matches!(signal, PhaseEvent::ProcessEnded(_));
            prop_assert_eq!(next.is_gone(), ended);
            if phase.is_gone() {
                prop_assert_eq!(next, phase);
            }
            let says_running = matches!(
                &signal,
                PhaseEvent::Reported(QemuRunState::Running) | PhaseEvent::ActionFinished(_, QemuRunState::Running)
            );
            if next == QemuPhase::Running && phase != QemuPhase::Running {
                prop_assert!(says_running, "running without QEMU saying so: {:?}", signal);
            }
            phase = next;
        }
    }
}
