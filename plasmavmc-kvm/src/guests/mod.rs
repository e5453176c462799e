//! Guest health checks and repairs through the guest agent, file transfer, and the installation of plasmavmc-agent.
//!
//! One short script in the guest collects the data. `diagnose` turns its output into findings, and needs no guest.
//!
//! Must never: change anything in a guest during a check; wait for a silent agent longer than [`AGENT_TIMEOUT`].

mod diagnose;
mod files;
mod install;

use std::time::Duration;

pub use diagnose::{ComponentHealth, GuestComponent, GuestHealthReport, GuestProblem};
pub use files::{GuestFileError, GuestFileInfo, GuestFileWriter, stat};
pub use install::{InstallError, InstallOutcome, install_agent};

use crate::machine::{Machine, QemuPhase};
use crate::qga::{ExecExit, ExecOutcome, GuestExec, QgaClient, QgaError};
use diagnose::{GuestRepair, GuestScriptOutput, UnresponsiveReason};

/// A healthy agent answers within milliseconds.
pub const AGENT_TIMEOUT: Duration = Duration::from_secs(2);
/// The script takes a moment, but a guest without KVM may need seconds for it.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_OUTPUT_BYTES: usize = 64 * 1024;
const HEALTH_SCRIPT: &str = include_str!("health.sh");
/// One repair may reveal the need for another: a service that was masked can also be disabled.
const MAX_REPAIR_ROUNDS: usize = 3;

/// Checks a guest now.
pub async fn check_health(machine: &Machine) -> GuestHealthReport {
    let agent = machine.agent();
    let info = match agent.ping(AGENT_TIMEOUT).await {
        Ok(()) => agent.agent_info(AGENT_TIMEOUT).await,
        Err(error) => Err(error),
    };
    let info = match info {
        Ok(info) => info,
        Err(QgaError::Busy { .. }) if !agent.activity().command.is_empty() => {
            return diagnose::unresponsive_report(UnresponsiveReason::Busy);
        }
        Err(_) => return diagnose::unresponsive_report(unresponsive_reason(machine)),
    };
    let allows = |name: &str| {
        info.supported_commands
            .iter()
            .any(|known| known.name == name && known.enabled)
    };
    let can_shut_down = allows("guest-shutdown");
    if !allows("guest-exec") || !allows("guest-exec-status") {
        return diagnose::exec_blocked_report(can_shut_down);
    }
    match run_script(agent, HEALTH_SCRIPT, &[], SCRIPT_TIMEOUT).await {
        Ok(outcome) => diagnose::evaluate_health(&GuestScriptOutput::parse(&outcome.stdout.bytes), can_shut_down),
        Err(error) => diagnose::script_failed_report(&error.to_string(), can_shut_down),
    }
}

/// Repairs what can be repaired through the agent. Returns what was changed, one sentence each, and the health after
/// it.
pub async fn repair(machine: &Machine) -> (Vec<String>, GuestHealthReport) {
    let mut repaired = Vec::new();
    let mut health = check_health(machine).await;
    for _ in 0..MAX_REPAIR_ROUNDS {
        let mut has_changed = false;
        // A repair that is needed again did not help.
        let is_new = |repair: &&GuestRepair| !repaired.contains(&repair.message);
        let repairs: Vec<GuestRepair> = health.repairs.iter().filter(is_new).cloned().collect();
        for repair in repairs {
            let command = GuestExec::new("systemctl").args(&repair.arguments);
            let done = machine.agent().exec(&command, SCRIPT_TIMEOUT).await;
            if done.is_ok_and(|done| done.end == ExecExit::Exited(0)) {
                repaired.push(repair.message);
                has_changed = true;
            }
        }
        if !has_changed {
            break;
        }
        health = check_health(machine).await;
    }
    (repaired, health)
}

/// What keeps a guest from shutting down when it is asked to. Its agent has just answered. `known` is the last check:
/// the script takes too long to run before each stop.
pub async fn shutdown_blocker(machine: &Machine, known: Option<&GuestHealthReport>) -> Option<GuestProblem> {
    let info = machine.agent().agent_info(AGENT_TIMEOUT).await.ok()?;
    let mut commands = info.supported_commands.iter();
    if commands.any(|known| known.name == "guest-shutdown" && !known.enabled) {
        return Some(diagnose::shutdown_blocked_problem());
    }
    known?.problem(GuestComponent::Shutdown)?;
    // Somebody may have repaired it since.
    check_health(machine).await.problem(GuestComponent::Shutdown).cloned()
}

/// Why an agent does not respond, as far as the host can see. Does not contact the agent.
pub fn diagnose_unresponsive(machine: &Machine) -> GuestProblem {
    diagnose::describe_unresponsive(unresponsive_reason(machine))
}

fn unresponsive_reason(machine: &Machine) -> UnresponsiveReason {
    let state = machine.state();
    let state = state.borrow();
    if state.phase != QemuPhase::Running || state.frozen {
        UnresponsiveReason::Paused
    } else if state.agent_port_open {
        UnresponsiveReason::Hung
    } else {
        UnresponsiveReason::PortClosed
    }
}

async fn run_script(
    agent: &QgaClient,
    script: &str,
    arguments: &[&str],
    timeout: Duration,
) -> Result<ExecOutcome, QgaError> {
    let shell = GuestExec::new("/bin/sh").args(["-c", script, "sh"]);
    let shell = GuestExec {
        output_limit_bytes: MAX_OUTPUT_BYTES,
        ..shell.args(arguments.iter().copied())
    };
    agent.exec(&shell, timeout).await
}
