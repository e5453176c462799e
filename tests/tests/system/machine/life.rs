//! The lifecycle in order: boot, work, reboot, stop, power-off.

use std::time::Duration;

use plasmavmc_kvm::machine::{MachineError, PhaseError, QemuPhase};
use plasmavmc_kvm::qga::ExecExit;
use plasmavmc_tests::lab::machine::{boot_id, micro_spec, wait_for_boot};
use plasmavmc_types::{AgentPolicy, PauseCause, QemuExit};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::timeout;

use super::{SOON, STOP, at_a_place, cause, exec, until, words};

#[test]
fn a_thaw_waits_for_a_change_of_replicas() {
    at_a_place(async |place| {
        let machine = place.launch(micro_spec("change", "", |_| {})?).await?;
        machine.cont().await?;
        machine.freeze().await?;

        let changing = machine.inhibit_user_pause().await;
        let mut thawed = std::pin::pin!(machine.thaw());
        assert!(timeout(Duration::from_millis(500), &mut thawed).await.is_err());
        drop(changing);
        thawed.await?;
        until(&machine, "running", SOON, |state| state.phase == QemuPhase::Running).await;
        Ok(machine.kill().await?)
    });
}

#[test]
fn a_thaw_does_not_undo_a_pause_that_was_under_way() {
    at_a_place(async |place| {
        let machine = place.launch(micro_spec("meets", "", |_| {})?).await?;
        machine.cont().await?;
        let changing = machine.inhibit_user_pause().await;
        let freeze = async {
            until(&machine, "pausing", SOON, |state| state.action.is_some()).await;
            let frozen = machine.freeze().await;
            drop(changing);
            frozen
        };
        tokio::try_join!(machine.pause(), freeze)?;
        machine.thaw().await?;
        assert_eq!(machine.state().borrow().phase, QemuPhase::Paused(PauseCause::Requested));
        Ok(machine.kill().await?)
    });
}

#[test]
fn a_pause_that_the_thaw_would_undo_is_refused() {
    at_a_place(async |place| {
        let machine = place.launch(micro_spec("late", "", |_| {})?).await?;
        machine.cont().await?;
        machine.freeze().await?;
        let refused = machine.pause().await.unwrap_err().to_string();
        assert!(refused.contains("the VM is frozen"), "{refused}");
        Ok(machine.kill().await?)
    });
}

#[test]
fn a_thaw_that_follows_its_freeze_at_once_lets_the_guest_run() {
    at_a_place(async |place| {
        let machine = place.launch(micro_spec("quick", "", |_| {})?).await?;
        machine.cont().await?;
        for _ in 0..200 {
            machine.freeze().await?;
            machine.thaw().await?;
            until(&machine, "running", SOON, |state| state.phase == QemuPhase::Running).await;
        }
        Ok(machine.kill().await?)
    });
}

#[test]
fn a_thaw_does_not_end_a_later_freeze() {
    at_a_place(async |place| {
        let machine = place.launch(micro_spec("twice", "", |_| {})?).await?;
        machine.cont().await?;
        machine.freeze().await?;
        let (changing, mut state) = (machine.inhibit_user_pause().await, machine.state());
        let freeze_again = async {
            timeout(SOON, state.wait_for(|state| state.thawing)).await??;
            machine.mark_frozen().await?;
            drop(changing);
            anyhow::Ok(())
        };
        let (thawed, frozen) = tokio::join!(machine.thaw(), freeze_again);
        frozen?;
        assert!(thawed.is_err() && machine.state().borrow().frozen);
        machine.thaw().await?;
        until(&machine, "running", SOON, |state| state.phase == QemuPhase::Running).await;
        Ok(machine.kill().await?)
    });
}

#[test]
fn a_short_freeze_delays_a_change_of_layers_and_is_not_blamed_on_qemu() {
    at_a_place(async |place| {
        let machine = place.launch(micro_spec("frozen", "", |_| {})?).await?;
        machine.cont().await?;
        machine.freeze().await?;
        let refused = machine.disk_counters(["wr_bytes"]).await.unwrap_err().to_string();
        assert!(refused.contains("the VM is frozen"), "{refused}");

        let mut borrowed = std::pin::pin!(machine.borrow_monitor());
        assert!(timeout(Duration::from_millis(500), &mut borrowed).await.is_err());
        machine.thaw().await?;
        drop(borrowed.await?);
        Ok(machine.kill().await?)
    });
}

#[test]
fn a_command_for_a_change_of_layers_outlasts_a_freeze() {
    at_a_place(async |place| {
        let machine = place.launch(micro_spec("outlasts", "", |_| {})?).await?;
        machine.cont().await?;
        let pid = Pid::from_raw(machine.state().borrow().pid).unwrap();
        let (qmp, _devices) = machine.borrow_monitor().await?;
        machine.freeze().await?;
        kill_process(pid, Signal::STOP)?;

        let command = qmp.execute_raw("query-status", serde_json::json!({}), Duration::from_millis(200));
        let mut command = std::pin::pin!(command);
        assert!(timeout(Duration::from_secs(1), &mut command).await.is_err());
        kill_process(pid, Signal::CONT)?;
        command.await?;
        machine.thaw().await?;
        Ok(machine.kill().await?)
    });
}

#[test]
fn a_guest_whose_pause_was_not_answered_does_not_count_as_running() {
    at_a_place(async |place| {
        let machine = place.launch(micro_spec("late", "", |_| {})?).await?;
        machine.cont().await?;
        let pid = Pid::from_raw(machine.state().borrow().pid).unwrap();
        kill_process(pid, Signal::STOP)?;
        machine.pause().await.unwrap_err();
        assert_eq!(machine.state().borrow().phase, QemuPhase::Unreachable);
        kill_process(pid, Signal::CONT)?;
        until(&machine, "responding", SOON, |state| {
            state.phase != QemuPhase::Unreachable
        })
        .await;
        Ok(machine.kill().await?)
    });
}

#[test]
fn a_guest_boots_works_reboots_and_stops() {
    at_a_place(async |place| {
        let machine = place.launch(micro_spec("life", "", |_| {})?).await?;
        assert_eq!(machine.state().borrow().phase, QemuPhase::Prepared);
        let refused = machine.stop(SOON).await.unwrap_err();
        assert!(
            matches!(
                refused,
                MachineError::InvalidState {
                    reason: PhaseError::NotStarted,
                    ..
                }
            ),
            "{refused}"
        );
        machine.cont().await?;
        wait_for_boot(&machine).await?;
        assert_eq!(machine.state().borrow().phase, QemuPhase::Running);

        let agent = machine.agent();
        let outcome = agent
            .exec(&exec("/bin/sh", &["-c", "echo out; echo err >&2; exit 3"]), SOON)
            .await?;
        assert_eq!(
            (outcome.end, outcome.stdout.bytes),
            (ExecExit::Exited(3), b"out\n".to_vec())
        );
        let bytes: Vec<u8> = (0..100_000_u32).map(|number| number as u8).collect();
        agent.write_file("/run/blob", &bytes, SOON).await?;
        assert_eq!(agent.read_file("/run/blob", 1 << 20, SOON).await?.bytes, bytes);

        machine.pause().await?;
        assert_eq!(machine.state().borrow().phase, QemuPhase::Paused(PauseCause::Requested));
        let refused = machine.stop(SOON).await.unwrap_err();
        assert!(
            matches!(
                refused,
                MachineError::InvalidState {
                    reason: PhaseError::Paused,
                    ..
                }
            ),
            "{refused}"
        );
        machine.resume().await?;
        assert_eq!(machine.state().borrow().phase, QemuPhase::Running);

        let first = boot_id(&machine).await?;
        let pid = machine.state().borrow().pid;
        machine.reboot(STOP).await?;
        wait_for_boot(&machine).await?;
        assert_ne!(boot_id(&machine).await?, first, "it has not booted anew");
        assert_eq!(machine.state().borrow().pid, pid, "a reboot keeps the process");

        machine.stop(STOP).await?;
        assert_eq!(cause(&machine), Some(QemuExit::Stopped));
        let gone = machine.kill().await.unwrap_err();
        assert!(
            matches!(
                gone,
                MachineError::InvalidState {
                    reason: PhaseError::Gone,
                    ..
                }
            ),
            "{gone}"
        );
        Ok(())
    });
}

#[test]
fn a_guest_without_an_agent_powers_off_though_it_was_booting_when_it_was_asked() {
    at_a_place(async |place| {
        let machine = place
            .launch(micro_spec("early", "", |fields| fields.agent = AgentPolicy::None)?)
            .await?;
        machine.cont().await?;
        machine.stop(STOP).await?;
        assert_eq!(cause(&machine), Some(QemuExit::Stopped));
        Ok(())
    });
}

#[test]
fn without_an_agent_by_policy_the_acpi_button_is_pressed() {
    at_a_place(async |place| {
        let machine = place
            .launch(micro_spec("acpi", "", |fields| fields.agent = AgentPolicy::None)?)
            .await?;
        machine.cont().await?;
        wait_for_boot(&machine).await?;
        machine.stop(STOP).await?;
        assert_eq!(cause(&machine), Some(QemuExit::Stopped));
        Ok(())
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_guest_that_powers_itself_off_is_told_from_a_qemu_that_dies() {
        at_a_place(async |place| {
            let off = place.launch(micro_spec("off", "", |_| {})?).await?;
            let shot = place.launch(micro_spec("shot", "", |_| {})?).await?;
            off.cont().await?;
            wait_for_boot(&off).await?;
            // The guest may power off before it answers.
            let _ = words(&off, &["poweroff"]).await;
            until(&off, "gone", SOON, |state| state.phase.is_gone()).await;
            assert_eq!(cause(&off), Some(QemuExit::GuestPoweredOff));

            shot.cont().await?;
            let pid = Pid::from_raw(shot.state().borrow().pid).unwrap();
            kill_process(pid, Signal::KILL)?;
            until(&shot, "gone", SOON, |state| state.phase.is_gone()).await;
            assert_eq!(cause(&shot), Some(QemuExit::Signal(9)));
            Ok(())
        });
    }

    #[test]
    fn a_reset_of_a_paused_vm_leaves_it_paused_and_it_boots_when_it_is_resumed() {
        at_a_place(async |place| {
            let machine = place.launch(micro_spec("held", "", |_| {})?).await?;
            machine.cont().await?;
            wait_for_boot(&machine).await?;
            let first = boot_id(&machine).await?;
            machine.pause().await?;
            machine.reset().await?;
            let state = until(&machine, "reset", SOON, |state| state.resets > 0).await;
            assert_eq!(state.phase, QemuPhase::Paused(PauseCause::Requested));
            machine.resume().await?;
            wait_for_boot(&machine).await?;
            assert_ne!(boot_id(&machine).await?, first, "it has not booted anew");

            // A VM that is not paused continues at once after a reset.
            let resets = machine.state().borrow().resets;
            machine.reset().await?;
            until(&machine, "reset", SOON, |state| state.resets > resets).await;
            assert_eq!(machine.state().borrow().phase, QemuPhase::Running);
            machine.kill().await?;
            Ok(())
        });
    }

    #[test]
    fn a_silent_agent_fails_graceful_actions_fast_and_a_kill_works() {
        at_a_place(async |place| {
            let machine = place.launch(micro_spec("mute", "", |_| {})?).await?;
            machine.cont().await?;
            wait_for_boot(&machine).await?;
            words(&machine, &["mute"]).await?;
            // The agent stops answering a moment after it has confirmed the command.
            let deadline = std::time::Instant::now() + SOON;
            while machine.agent().ping(Duration::from_secs(3)).await.is_ok() {
                assert!(std::time::Instant::now() < deadline, "the agent does not fall silent");
            }
            let begun = std::time::Instant::now();
            for attempt in [machine.stop(STOP).await, machine.reboot(STOP).await] {
                let error = attempt.unwrap_err();
                assert!(matches!(error, MachineError::AgentUnresponsive { .. }), "{error}");
            }
            assert!(
                begun.elapsed() < Duration::from_secs(10),
                "it took {:?}",
                begun.elapsed()
            );
            assert_eq!(machine.state().borrow().phase, QemuPhase::Running);
            machine.kill().await?;
            assert_eq!(cause(&machine), Some(QemuExit::Killed));
            Ok(())
        });
    }

    #[test]
    fn a_guest_whose_agent_hangs_in_the_shutdown_is_given_up_in_time() {
        const TIMEOUT: Duration = Duration::from_secs(6);
        at_a_place(async |place| {
            let machine = place.launch(micro_spec("hung", "", |_| {})?).await?;
            machine.cont().await?;
            wait_for_boot(&machine).await?;
            let hangs = b"#!/bin/sh\nexec sleep 100000\n";
            machine.agent().write_file("/bin/shutdown", hangs, SOON).await?;
            let begun = std::time::Instant::now();
            let error = machine.stop(TIMEOUT).await.unwrap_err();
            assert!(matches!(error, MachineError::DidNotPowerOff { .. }), "{error}");
            // The agent alone is waited for up to 3 s.
            let took = begun.elapsed();
            assert!(took < TIMEOUT + Duration::from_secs(2), "it took {took:?}");
            machine.kill().await?;
            Ok(())
        });
    }
}
