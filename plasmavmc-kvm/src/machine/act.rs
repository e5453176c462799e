//! The actions, each a sequence of steps with a deadline. They run concurrently with the task that owns the machine,
//! and see the machine only through its published state.

use std::time::Duration;

use plasmavmc_types::{AgentPolicy, PauseCause, QemuRunState};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout_at};

use super::error::MachineError;
use super::hands::{Hands, query_status};
use super::{Action, NotNow, Phase, patience};
use crate::qga::ShutdownMode;
use crate::runtime::RuntimeDirectory;

/// A guest that is still booting does not notice its power button, so it is pressed again.
const PRESS_EVERY: Duration = Duration::from_secs(5);
/// A change of replicas takes some of these.
const PAUSE_AGAIN: Duration = Duration::from_millis(20);

/// Lets the guest execute, for the first time or again.
pub async fn cont(hands: &Hands, action: Action) -> Result<(), MachineError> {
    let command = match hands.phase() {
        Phase::Paused(PauseCause::Suspended) => "system_wakeup",
        _ => "cont",
    };
    hands.command(action, command, json!({})).await?;
    announce(hands, action).await;
    hands
        .wait_until(patience::COMMAND, |state| {
            state.phase == Phase::Running || state.phase.is_gone()
        })
        .await;
    Ok(())
}

/// Makes QEMU send frames from the guest's addresses, so that switches and other hosts learn where it runs now. What a
/// booting guest sends may not leave its host, and the others would go on sending to the host where it ran before. QEMU
/// sends nothing for a guest that does not execute, so this comes after its start.
async fn announce(hands: &Hands, action: Action) {
    // As after a live migration: five times within a second, because frames may get lost.
    let times = json!({ "initial": 50, "max": 550, "rounds": 5, "step": 100 });
    if let Err(error) = hands.command(action, "announce-self", times).await {
        tracing::warn!(vm = %hands.key.vm, %error, "failed to announce the guest on the network; it might be briefly unreachable");
    }
}

/// A guest that stands still for a change of its replicas, or after a failed write, is about to be resumed. That would
/// undo the pause, so this waits until it executes again.
pub async fn pause(hands: &Hands, directory: &RuntimeDirectory) -> Result<(), MachineError> {
    let (qmp, deadline) = (hands.qmp(Action::Pause)?, Instant::now() + patience::DISK_COMMAND);
    loop {
        let pausing = timeout_at(deadline, hands.channels.pausing.lock()).await;
        if pausing.is_err() || Instant::now() >= deadline {
            let (action, reason) = (Action::Pause, NotNow::WaitsForDisk);
            return Err(MachineError::NotNow { action, reason });
        }
        if !directory.is_marked_halted() {
            hands.command(Action::Pause, "stop", json!({})).await?;
            if query_status(qmp, patience::COMMAND).await? != QemuRunState::IoError {
                break;
            }
        }
        drop(pausing);
        sleep(PAUSE_AGAIN).await;
    }
    hands
        .wait_until(patience::COMMAND, |state| state.phase != Phase::Running)
        .await;
    Ok(())
}

/// The reset button: the guest is not asked. If a user has paused the VM, it stays paused until the user resumes it, as
/// with QEMU itself and libvirt. If it has stopped by itself (panic, watchdog, a disk error), it continues after the
/// reset.
pub async fn reset(hands: &Hands) -> Result<(), MachineError> {
    let was = hands.phase();
    hands.command(Action::Reset, "system_reset", json!({})).await?;
    // QEMU keeps a stopped VM stopped through a reset, whatever stopped it.
    let is_held = matches!(was, Phase::Paused(PauseCause::Asked | PauseCause::Debugger));
    if matches!(was, Phase::Paused(_)) && !is_held {
        hands.command(Action::Reset, "cont", json!({})).await?;
    }
    Ok(())
}

/// Asks the guest to power off, waits until it has, and ends QEMU.
pub async fn stop(hands: &Hands, within: Duration) -> Result<(), MachineError> {
    ask_to_power_off(hands, Action::Stop, within).await?;
    finish(hands, Action::Stop).await
}

/// Asks the guest to power off and starts it again in the same process. The guest never restarts itself, because a
/// requested reboot could then not be distinguished from a crash.
pub async fn reboot(hands: &Hands, within: Duration) -> Result<(), MachineError> {
    let deadline = Instant::now() + within;
    ask_to_power_off(hands, Action::Reboot, within).await?;
    let resets = hands.seen.borrow().resets;
    hands.command(Action::Reboot, "system_reset", json!({})).await?;
    hands.command(Action::Reboot, "cont", json!({})).await?;
    let left = deadline
        .saturating_duration_since(Instant::now())
        .max(patience::COMMAND);
    hands.wait_until(left, |state| state.resets > resets).await;
    Ok(())
}

async fn ask_to_power_off(hands: &Hands, action: Action, within: Duration) -> Result<(), MachineError> {
    let deadline = Instant::now() + within;
    let left = || deadline.saturating_duration_since(Instant::now());
    let agent = &hands.channels.agent;
    let health = match hands.policy {
        AgentPolicy::None => None,
        AgentPolicy::Required | AgentPolicy::Optional => Some(agent.health(patience::AGENT.min(within)).await),
    };
    match (health, hands.policy) {
        (Some(Ok(_)), _) => {
            agent
                .shutdown(ShutdownMode::PowerDown, patience::AGENT.min(within))
                .await?;
        }
        (Some(Err(source)), AgentPolicy::Required) => return Err(MachineError::AgentSilent { action, source }),
        (Some(Err(_)) | None, _) => return press_power_button(hands, action, left()).await,
    }
    // An agent that hangs in the shutdown has used some of the time.
    match hands.wait_powered_off(left()).await {
        true => Ok(()),
        false => Err(MachineError::DidNotPowerOff { within }),
    }
}

/// Presses the power button until the guest has powered off.
async fn press_power_button(hands: &Hands, action: Action, within: Duration) -> Result<(), MachineError> {
    let deadline = Instant::now() + within;
    loop {
        hands.command(action, "system_powerdown", json!({})).await?;
        let left = deadline.saturating_duration_since(Instant::now());
        if hands.wait_powered_off(left.min(PRESS_EVERY)).await {
            return Ok(());
        }
        if left <= PRESS_EVERY {
            return Err(MachineError::DidNotPowerOff { within });
        }
    }
}

/// Ends the process of a guest that has powered off.
pub async fn finish(hands: &Hands, action: Action) -> Result<(), MachineError> {
    // Without a flush that is known to have succeeded, replicas are compared at the next start.
    let _ = tokio::time::timeout(patience::QUIT, hands.channels.end.lock()).await;
    if let Some(qmp) = &hands.qmp {
        // Only the end of the process counts, and it may come before the response.
        let _ = qmp.execute_raw("quit", json!({}), patience::QUIT).await;
        if hands.wait_gone(patience::QUIT).await {
            return Ok(());
        }
    }
    tracing::warn!(vm = %hands.key.vm, %action, "QEMU did not quit; killing it");
    kill(hands).await
}

/// Kills the process at once. If no guard runs, the server kills it directly: a VM that may have been started elsewhere
/// has to release its disks.
pub async fn kill(hands: &Hands) -> Result<(), MachineError> {
    match hands.host.guard_client.kill(hands.key).await {
        Err(error) if hands.host.guard_client.is_gone() => {
            tracing::warn!(vm = %hands.key.vm, %error, "no guard is running; killing QEMU directly");
            hands.lifeline.kill().map_err(|_| error)?;
        }
        killed => killed?,
    }
    if hands.wait_gone(patience::KILL).await {
        Ok(())
    } else {
        Err(MachineError::NotDying { within: patience::KILL })
    }
}
