//! What happens inside the guests of this host, through their agents.
//!
//! Must never: wait long for a silent agent, or keep what a client has left unfinished.

mod describe;
mod exec;
mod files;

pub use describe::describe;
pub use exec::exec;
pub use files::{read, write};

use super::LocalNode;
use plasmavmc_api::console::no_connection_error;
use plasmavmc_api::error::ApiError;
use plasmavmc_kvm::guests;
use plasmavmc_kvm::guests::{
    AGENT_TIMEOUT, ComponentHealth, GuestHealthReport, GuestProblem, InstallOutcome, diagnose_unresponsive,
};
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::qga::QgaError;
use plasmavmc_proto::api::guest_part::State;
use plasmavmc_proto::api::{
    CheckGuestRequest, GuestChannel, GuestHealth, GuestPart, RepairGuestRequest, RepairGuestResponse,
};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::clock::{millis, wall_ms};
use plasmavmc_store::task;
use plasmavmc_types::{Reason, VmId};

/// The machine of a VM on this host.
fn find_machine(local: &LocalNode, reference: &str) -> Result<(VmId, Machine), ApiError> {
    let (vm, name) = local.backend.cache.read(|view| {
        let vm = local.backend.find_vm(view, reference)?;
        Ok::<_, ApiError>((vm, view.vm_name(vm)))
    })?;
    let machine = local.consoles.machine(vm);
    let machine = machine.map_err(|error| no_connection_error(&name, &error.to_string()))?;
    Ok((vm, machine))
}

/// Makes sure within two seconds that the agent answers, before anything is asked of it.
async fn ping_agent(machine: &Machine) -> Result<(), ApiError> {
    let health = machine.agent().ping(AGENT_TIMEOUT).await;
    health.map_err(|error| agent_error(machine, &error))
}

/// Converts an agent error into an API error.
fn agent_error(machine: &Machine, error: &QgaError) -> ApiError {
    let (reason, message) = match error {
        QgaError::Busy { .. } if !machine.agent().activity().command.is_empty() => {
            (Reason::AgentBusy, error_chain(error))
        }
        QgaError::NotConnected { .. }
        | QgaError::Unresponsive { .. }
        | QgaError::Busy { .. }
        | QgaError::Closed { .. } => {
            let GuestProblem { problem, remedy } = diagnose_unresponsive(machine);
            let name = machine.state().borrow().spec.name.to_string();
            let message = format!("the guest agent of {name} is not responding: {problem}; {remedy}");
            (Reason::AgentUnresponsive, message)
        }
        QgaError::Unsupported { .. } => {
            let message = format!(
                "{error}. To enable it, edit the agent configuration in the guest: \
                 /etc/sysconfig/qemu-ga on Red Hat-based systems, /etc/qemu/qemu-ga.conf elsewhere"
            );
            (Reason::AgentForbids, message)
        }
        QgaError::Refused { .. } => (Reason::GuestRefused, error_chain(error)),
        QgaError::BadArguments { .. } => (Reason::InvalidArgument, error_chain(error)),
        QgaError::StillRunning { .. } => (Reason::ProgramStillRuns, error_chain(error)),
        _ => (Reason::OutcomeUnknown, error_chain(error)),
    };
    reason.error(message).into()
}

pub async fn check_health(local: &LocalNode, request: CheckGuestRequest) -> Result<GuestHealth, ApiError> {
    let (vm, machine) = find_machine(local, &request.id)?;
    // The check itself is a command of the agent.
    let channel = channel_status(&machine);
    let health = guests::check_health(&machine).await;
    Ok(record_health(local, vm, &machine, channel, health))
}

pub async fn repair(local: &LocalNode, request: RepairGuestRequest) -> Result<RepairGuestResponse, ApiError> {
    let (vm, machine) = find_machine(local, &request.id)?;
    let channel = channel_status(&machine);
    let (mut repaired, health) = guests::repair(&machine).await;
    let mut not_installed = String::new();
    if health.agent_responded() {
        // Continues if the client disconnects, so that an installed agent that does not report is rolled back.
        let (installer, machine) = (local.installer.clone(), machine.clone());
        match task::spawn(async move { installer.ensure_installed(vm, &machine).await }).await {
            Ok(Ok(InstallOutcome::Skipped(why))) => why.clone_into(&mut not_installed),
            Ok(Ok(installed)) => repaired.extend(installed.message().map(str::to_owned)),
            Ok(Err(error)) => not_installed = error_chain(&error),
            Err(error) => not_installed = error_chain(&error),
        }
    }
    Ok(RepairGuestResponse {
        repaired,
        health: Some(record_health(local, vm, &machine, channel, health)),
        not_installed,
    })
}

fn channel_status(machine: &Machine) -> GuestChannel {
    let (connection, activity) = (machine.agent().channel_state(), machine.agent().activity());
    GuestChannel {
        connected: connection.connected,
        peer_pid: connection.peer_pid.unwrap_or_default(),
        opened: machine.state().borrow().agent_port_open,
        command: activity.command,
        waiting: u32::try_from(activity.waiting).unwrap_or(u32::MAX),
    }
}

/// The health as a message. It is kept, so that a later refusal can name what is broken.
fn record_health(
    local: &LocalNode,
    vm: VmId,
    machine: &Machine,
    channel: GuestChannel,
    health: GuestHealthReport,
) -> GuestHealth {
    local.consoles.record_health(vm, &health);
    let parts = health.findings.iter().map(|(part, finding)| {
        let (state, trouble) = match finding {
            ComponentHealth::Healthy => (State::Ok, None),
            ComponentHealth::Unknown(trouble) => (State::Unknown, Some(trouble)),
            ComponentHealth::Broken(trouble) => (State::Broken, Some(trouble)),
        };
        GuestPart {
            name: part.to_string(),
            state: state.into(),
            problem: trouble.map(|trouble| trouble.problem.clone()).unwrap_or_default(),
            remedy: trouble.map(|trouble| trouble.remedy.clone()).unwrap_or_default(),
        }
    });
    let parts = parts.collect();
    let answered = machine.agent().activity().last_response;
    let boot_id = match health.boot_id.as_str() {
        "" => local.consoles.last_health(vm).map(|known| known.boot_id),
        known => Some(known.to_owned()),
    };
    GuestHealth {
        boot_id: boot_id.unwrap_or_default(),
        checked_at_ms: answered.map_or(0, |answered| wall_ms().saturating_sub(millis(answered.elapsed()))),
        parts,
        channel: Some(channel),
    }
}
