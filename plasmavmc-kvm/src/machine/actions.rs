//! The actions, each a sequence of steps with a deadline. They run concurrently with the task that owns the machine,
//! and see the machine only through its published state.

use std::time::Duration;

use plasmavmc_types::{AgentPolicy, PauseCause, QemuRunState};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout_at};

use super::context::{MachineContext, PAUSE_RETRY_INTERVAL, query_status};
use super::error::MachineError;
use super::{MachineAction, PhaseError, QemuPhase, timeouts};
use crate::runtime::RuntimeDirectory;

/// A guest that is still booting does not notice its power button, so it is pressed again.
const POWER_BUTTON_INTERVAL: Duration = Duration::from_secs(5);

/// Lets the guest execute, for the first time or again.
pub async fn cont(context: &MachineContext, action: MachineAction) -> Result<(), MachineError> {
    let command = match context.phase() {
        QemuPhase::Paused(PauseCause::Suspended) => "system_wakeup",
        _ => "cont",
    };
    resume_guest(context, action, command).await?;
    announce_on_network(context, action).await;
    let has_resumed = context
        .wait_until(timeouts::COMMAND, |state| {
            state.phase == QemuPhase::Running || state.phase.is_gone()
        })
        .await;
    let has_failed_again = context
        .state
        .borrow()
        .disk_error
        .as_ref()
        .is_some_and(|error| !error.is_full);
    if !has_resumed && has_failed_again {
        let reason = PhaseError::DiskFailsAgain;
        return Err(MachineError::InvalidState { action, reason });
    }
    Ok(())
}

/// Sends a command that lets the guest execute.
async fn resume_guest(context: &MachineContext, action: MachineAction, command: &str) -> Result<(), MachineError> {
    let Ok(_pausing) = tokio::time::timeout(timeouts::DISK_COMMAND, context.channels.lock_for_resume()).await else {
        let reason = PhaseError::WaitingForDisk;
        return Err(MachineError::InvalidState { action, reason });
    };
    context.run_qmp_command(action, command, json!({})).await
}

/// Makes QEMU send frames from the guest's addresses, so that switches and other hosts learn where it runs now. What a
/// booting guest sends may not leave its host, and the others would go on sending to the host where it ran before. QEMU
/// sends nothing for a guest that does not execute, so this comes after its start.
async fn announce_on_network(context: &MachineContext, action: MachineAction) {
    // As after a live migration: five times within a second, because frames may get lost.
    let times = json!({ "initial": 50, "max": 550, "rounds": 5, "step": 100 });
    if let Err(error) = context.run_qmp_command(action, "announce-self", times).await {
        tracing::warn!(vm = %context.key.vm, %error, "failed to announce the guest on the network; it might be briefly unreachable");
    }
}

/// A guest that is paused for a replica change, or after a failed write, is about to be resumed. That would undo this
/// pause, so wait until it runs again.
pub async fn pause(context: &MachineContext, directory: &RuntimeDirectory) -> Result<(), MachineError> {
    let qmp = context.qmp(MachineAction::Pause)?;
    let deadline = Instant::now() + timeouts::DISK_COMMAND;
    loop {
        let pausing = timeout_at(deadline, context.channels.pause_lock.lock()).await;
        if pausing.is_err() || Instant::now() >= deadline {
            let (action, reason) = (MachineAction::Pause, PhaseError::WaitingForDisk);
            return Err(MachineError::InvalidState { action, reason });
        }
        if !directory.is_marked_halted() {
            context.run_qmp_command(MachineAction::Pause, "stop", json!({})).await?;
            if query_status(qmp, timeouts::COMMAND).await? != QemuRunState::IoError {
                break;
            }
        }
        drop(pausing);
        sleep(PAUSE_RETRY_INTERVAL).await;
    }
    context
        .wait_until(timeouts::COMMAND, |state| state.phase != QemuPhase::Running)
        .await;
    Ok(())
}

/// The reset button: the guest is not asked. If a user has paused the VM, it stays paused until the user resumes it, as
/// with QEMU itself and libvirt. If it has stopped by itself (panic, watchdog, a disk error), it continues after the
/// reset.
pub async fn reset(context: &MachineContext) -> Result<(), MachineError> {
    let was = context.phase();
    context
        .run_qmp_command(MachineAction::Reset, "system_reset", json!({}))
        .await?;
    // QEMU keeps a stopped VM stopped through a reset, whatever stopped it.
    let is_held = matches!(was, QemuPhase::Paused(PauseCause::Requested | PauseCause::Debugger));
    if matches!(was, QemuPhase::Paused(_)) && !is_held {
        resume_guest(context, MachineAction::Reset, "cont").await?;
    }
    Ok(())
}

/// Asks the guest to power off, waits until it has, and ends QEMU.
pub async fn stop(context: &MachineContext, timeout: Duration) -> Result<(), MachineError> {
    request_power_off(context, MachineAction::Stop, timeout).await?;
    quit_qemu(context, MachineAction::Stop).await
}

/// Asks the guest to power off and starts it again in the same process. The guest never restarts itself, because a
/// requested reboot could then not be distinguished from a crash.
pub async fn reboot(context: &MachineContext, timeout: Duration) -> Result<(), MachineError> {
    let deadline = Instant::now() + timeout;
    request_power_off(context, MachineAction::Reboot, timeout).await?;
    let resets = context.state.borrow().resets;
    context
        .run_qmp_command(MachineAction::Reboot, "system_reset", json!({}))
        .await?;
    resume_guest(context, MachineAction::Reboot, "cont").await?;
    let left = deadline
        .saturating_duration_since(Instant::now())
        .max(timeouts::COMMAND);
    context.wait_until(left, |state| state.resets > resets).await;
    Ok(())
}

async fn request_power_off(
    context: &MachineContext,
    action: MachineAction,
    timeout: Duration,
) -> Result<(), MachineError> {
    let deadline = Instant::now() + timeout;
    let left = || deadline.saturating_duration_since(Instant::now());
    let agent = &context.channels.agent;
    let health = match context.policy {
        AgentPolicy::None => None,
        AgentPolicy::Required | AgentPolicy::Optional => Some(agent.ping(timeouts::AGENT_RESPONSE.min(timeout)).await),
    };
    match (health, context.policy) {
        (Some(Ok(())), _) => agent.shutdown(timeouts::AGENT_RESPONSE.min(timeout)).await?,
        (Some(Err(source)), AgentPolicy::Required) => return Err(MachineError::AgentUnresponsive { action, source }),
        (Some(Err(_)) | None, _) => return press_power_button(context, action, left()).await,
    }
    // An agent that hangs in the shutdown has used some of the time.
    match context.wait_powered_off(left()).await {
        true => Ok(()),
        false => Err(MachineError::DidNotPowerOff { timeout }),
    }
}

/// Presses the power button until the guest has powered off.
async fn press_power_button(
    context: &MachineContext,
    action: MachineAction,
    timeout: Duration,
) -> Result<(), MachineError> {
    let deadline = Instant::now() + timeout;
    loop {
        context.run_qmp_command(action, "system_powerdown", json!({})).await?;
        let left = deadline.saturating_duration_since(Instant::now());
        if context.wait_powered_off(left.min(POWER_BUTTON_INTERVAL)).await {
            return Ok(());
        }
        if left <= POWER_BUTTON_INTERVAL {
            return Err(MachineError::DidNotPowerOff { timeout });
        }
    }
}

/// Ends the process of a guest that has powered off.
pub async fn quit_qemu(context: &MachineContext, action: MachineAction) -> Result<(), MachineError> {
    // Without a flush that is known to have succeeded, replicas are compared at the next start.
    let _ = tokio::time::timeout(timeouts::QEMU_QUIT, context.channels.exit_lock.lock()).await;
    if let Some(qmp) = &context.qmp {
        // Only the end of the process counts, and it may come before the response.
        let _ = qmp.execute_raw("quit", json!({}), timeouts::QEMU_QUIT).await;
        if context.wait_for_exit(timeouts::QEMU_QUIT).await {
            return Ok(());
        }
    }
    tracing::warn!(vm = %context.key.vm, %action, "QEMU did not quit; killing it");
    kill(context).await
}

/// Kills the process at once. If no guard runs, the server kills it directly: a VM that may have been started elsewhere
/// has to release its disks.
pub async fn kill(context: &MachineContext) -> Result<(), MachineError> {
    match context.host.guard_client.kill(context.key).await {
        Err(error) if context.host.guard_client.is_guard_gone() => {
            tracing::warn!(vm = %context.key.vm, %error, "no guard is running; killing QEMU directly");
            context.process.kill().map_err(|_| error)?;
        }
        killed => killed?,
    }
    if context.wait_for_exit(timeouts::QEMU_KILL).await {
        Ok(())
    } else {
        Err(MachineError::KillTimedOut {
            timeout: timeouts::QEMU_KILL,
        })
    }
}
