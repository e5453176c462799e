//! Whether a guest can be controlled, and what can be repaired through its agent; copies of its files; the
//! installation of plasmavmc-agent.
//!
//! One short script in the guest says all of it. `judge` makes findings of its output, without a guest.
//!
//! Must never: change anything in a guest during a check; wait for a silent agent longer than [`ANSWERS_WITHIN`].

mod files;
mod install;
mod judge;

use std::time::Duration;

pub use files::{FileError, Found, NewFile, look};
pub use install::{InstallError, Installed, install};
pub use judge::{Finding, Health, Part, Trouble};

use crate::machine::{Machine, Phase};
use crate::qga::{Agent, Exec, ExecEnd, ExecOutcome, QgaError};
use judge::{Repair, Said, Silence};

/// A healthy agent answers within milliseconds.
pub const ANSWERS_WITHIN: Duration = Duration::from_secs(2);
/// The script takes a moment, but a guest without KVM may need seconds for it.
const SCRIPT_WITHIN: Duration = Duration::from_secs(20);
const OUTPUT_BYTES: usize = 64 * 1024;
const HEALTH: &str = include_str!("health.sh");
/// One repair may reveal the need for another: a service that was masked can also be disabled.
const ROUNDS: usize = 3;

/// Checks a guest now.
pub async fn check(machine: &Machine) -> Health {
    let (agent, vm) = (machine.agent(), name_of(machine));
    let info = match agent.health(ANSWERS_WITHIN).await {
        Ok(_) => agent.info(ANSWERS_WITHIN).await,
        Err(error) => Err(error),
    };
    let info = match info {
        Ok(info) => info,
        Err(QgaError::Busy { .. }) if !agent.activity().command.is_empty() => {
            return judge::silent(&vm, Silence::Busy);
        }
        Err(_) => return judge::silent(&vm, silence_of(machine)),
    };
    let allows = |name: &str| {
        info.supported_commands
            .iter()
            .any(|known| known.name == name && known.enabled)
    };
    let can_shut_down = allows("guest-shutdown");
    if !allows("guest-exec") || !allows("guest-exec-status") {
        return judge::closed(can_shut_down);
    }
    match run_script(agent, HEALTH, &[], SCRIPT_WITHIN).await {
        Ok(outcome) => judge::health(&vm, &Said::read(&outcome.stdout.bytes), can_shut_down),
        Err(error) => judge::unclear(&error.to_string(), can_shut_down),
    }
}

/// Repairs what can be repaired through the agent. Returns what was changed, one sentence each, and the health after
/// it.
pub async fn repair(machine: &Machine) -> (Vec<String>, Health) {
    let mut repaired = Vec::new();
    let mut health = check(machine).await;
    for _ in 0..ROUNDS {
        let mut has_changed = false;
        // What is needed again was of no use.
        let is_new = |repair: &&Repair| !repaired.contains(&repair.sentence);
        let repairs: Vec<Repair> = health.repairs.iter().filter(is_new).cloned().collect();
        for repair in repairs {
            let command = Exec::new("systemctl").args(&repair.arguments);
            let done = machine.agent().exec(&command, SCRIPT_WITHIN).await;
            if done.is_ok_and(|done| done.end == ExecEnd::Exited(0)) {
                repaired.push(repair.sentence);
                has_changed = true;
            }
        }
        if !has_changed {
            break;
        }
        health = check(machine).await;
    }
    (repaired, health)
}

/// What keeps a guest from shutting down when it is asked to. Its agent has just answered. `known` is the last check:
/// the script takes too long to run before each stop.
pub async fn why_no_shutdown(machine: &Machine, known: Option<&Health>) -> Option<Trouble> {
    let info = machine.agent().info(ANSWERS_WITHIN).await.ok()?;
    let mut commands = info.supported_commands.iter();
    if commands.any(|known| known.name == "guest-shutdown" && !known.enabled) {
        return Some(judge::shutdown_is_blocked());
    }
    known?.broken(Part::Shutdown)?;
    // Somebody may have repaired it since.
    check(machine).await.broken(Part::Shutdown).cloned()
}

/// Why an agent does not answer, as far as it shows from outside. Nothing is asked.
pub fn why_silent(machine: &Machine) -> Trouble {
    judge::trouble_of(&name_of(machine), silence_of(machine))
}

fn name_of(machine: &Machine) -> String {
    machine.state().borrow().spec.name.to_string()
}

fn silence_of(machine: &Machine) -> Silence {
    let state = machine.state();
    let state = state.borrow();
    if state.phase != Phase::Running || state.frozen {
        Silence::Paused
    } else if state.agent_port_open {
        Silence::Hangs
    } else {
        Silence::NotThere
    }
}

async fn run_script(
    agent: &Agent,
    script: &str,
    arguments: &[&str],
    within: Duration,
) -> Result<ExecOutcome, QgaError> {
    let shell = Exec::new("/bin/sh").args(["-c", script, "sh"]);
    let shell = Exec {
        output_limit_bytes: OUTPUT_BYTES,
        ..shell.args(arguments.iter().copied())
    };
    agent.exec(&shell, within).await
}
