//! What happens inside the guests of this host, through their agents.
//!
//! Must never: wait long for a silent agent, or keep what a client has left unfinished.

mod describe;
mod exec;
mod files;

pub use describe::describe;
pub use exec::exec;
pub use files::{read, write};

use super::Host;
use plasmavmc_api::console::no_connection;
use plasmavmc_api::error::ApiError;
use plasmavmc_kvm::guests;
use plasmavmc_kvm::guests::{ANSWERS_WITHIN, Finding, Health, Installed, Trouble, why_silent};
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::qga::QgaError;
use plasmavmc_proto::api::guest_part::State;
use plasmavmc_proto::api::{
    CheckGuestRequest, GuestChannel, GuestHealth, GuestPart, RepairGuestRequest, RepairGuestResponse,
};
use plasmavmc_store::chain::chain;
use plasmavmc_store::clock::{millis, wall_ms};
use plasmavmc_store::task;
use plasmavmc_types::VmId;
use tonic::Code;

/// The machine of a VM on this host.
fn machine_of(place: &Host, called: &str) -> Result<(VmId, Machine), ApiError> {
    let (vm, name) = place.backend.cache.read(|view| {
        let vm = place.backend.find_vm(view, called)?;
        let record = view.vms.get(&vm).and_then(|vm| vm.record.as_ref());
        let name = record.map_or_else(|| called.to_owned(), |record| record.value.spec().name.to_string());
        Ok::<_, ApiError>((vm, name))
    })?;
    let machine = place.consoles.machine(vm);
    let machine = machine.map_err(|error| no_connection(&name, &error.to_string()))?;
    Ok((vm, machine))
}

/// Makes sure within two seconds that the agent answers, before anything is asked of it.
async fn answers(machine: &Machine) -> Result<(), ApiError> {
    let health = machine.agent().health(ANSWERS_WITHIN).await;
    health.map(drop).map_err(|error| refused(machine, &error))
}

/// An error of the agent, as an answer to a call.
fn refused(machine: &Machine, error: &QgaError) -> ApiError {
    let (code, reason, message) = match error {
        QgaError::Busy { .. } if !machine.agent().activity().command.is_empty() => {
            (Code::Aborted, "AGENT_BUSY", chain(error))
        }
        QgaError::NotConnected { .. }
        | QgaError::NotAnswering { .. }
        | QgaError::Busy { .. }
        | QgaError::Closed { .. } => {
            let Trouble { problem, remedy } = why_silent(machine);
            let name = machine.state().borrow().spec.name.to_string();
            let message = format!("the guest agent of {name} is not responding: {problem}; {remedy}");
            (Code::FailedPrecondition, "AGENT_SILENT", message)
        }
        QgaError::Unsupported { .. } => {
            let message = format!(
                "{error}. To enable it, edit the agent configuration in the guest: \
                 /etc/sysconfig/qemu-ga on Red Hat-based systems, /etc/qemu/qemu-ga.conf elsewhere"
            );
            (Code::FailedPrecondition, "AGENT_FORBIDS", message)
        }
        QgaError::Refused { .. } => (Code::FailedPrecondition, "GUEST_REFUSED", chain(error)),
        QgaError::BadArguments { .. } => (Code::InvalidArgument, "INVALID_ARGUMENT", chain(error)),
        QgaError::StillRunning { .. } => (Code::DeadlineExceeded, "PROGRAM_STILL_RUNS", chain(error)),
        _ => (Code::Unknown, "OUTCOME_UNKNOWN", chain(error)),
    };
    ApiError::Guest { code, reason, message }
}

pub async fn check(place: &Host, request: CheckGuestRequest) -> Result<GuestHealth, ApiError> {
    let (vm, machine) = machine_of(place, &request.id)?;
    // The check itself is a command of the agent.
    let channel = channel_of(&machine);
    let health = guests::check(&machine).await;
    Ok(told(place, vm, &machine, channel, health))
}

pub async fn repair(place: &Host, request: RepairGuestRequest) -> Result<RepairGuestResponse, ApiError> {
    let (vm, machine) = machine_of(place, &request.id)?;
    let channel = channel_of(&machine);
    let (mut repaired, health) = guests::repair(&machine).await;
    let mut not_installed = String::new();
    if health.is_answer() {
        // It goes on if the client leaves, so that a program that does not report is taken back.
        let (installer, machine) = (place.installer.clone(), machine.clone());
        match task::spawn(async move { installer.ensure(vm, &machine).await }).await {
            Ok(Ok(Installed::Skipped(why))) => why.clone_into(&mut not_installed),
            Ok(Ok(installed)) => repaired.extend(installed.sentence().map(str::to_owned)),
            Ok(Err(error)) => not_installed = chain(&error),
            Err(error) => not_installed = chain(&error),
        }
    }
    Ok(RepairGuestResponse {
        repaired,
        health: Some(told(place, vm, &machine, channel, health)),
        not_installed,
    })
}

fn channel_of(machine: &Machine) -> GuestChannel {
    let (connection, activity) = (machine.agent().connection(), machine.agent().activity());
    GuestChannel {
        connected: connection.connected,
        peer_pid: connection.peer_pid.unwrap_or_default(),
        opened: machine.state().borrow().agent_port_open,
        command: activity.command,
        waiting: u32::try_from(activity.waiting).unwrap_or(u32::MAX),
    }
}

/// The health as a message. It is kept, so that a later refusal can name what is broken.
fn told(place: &Host, vm: VmId, machine: &Machine, channel: GuestChannel, health: Health) -> GuestHealth {
    place.consoles.note_check(vm, &health);
    let parts = health.findings.iter().map(|(part, finding)| {
        let (state, trouble) = match finding {
            Finding::Fine => (State::Ok, None),
            Finding::Unknown(trouble) => (State::Unknown, Some(trouble)),
            Finding::Broken(trouble) => (State::Broken, Some(trouble)),
        };
        GuestPart {
            name: part.to_string(),
            state: state.into(),
            problem: trouble.map(|trouble| trouble.problem.clone()).unwrap_or_default(),
            remedy: trouble.map(|trouble| trouble.remedy.clone()).unwrap_or_default(),
        }
    });
    let parts = parts.collect();
    let answered = machine.agent().activity().answered;
    let boot_id = match health.boot_id.as_str() {
        "" => place.consoles.last_check(vm).map(|known| known.boot_id),
        known => Some(known.to_owned()),
    };
    GuestHealth {
        boot_id: boot_id.unwrap_or_default(),
        checked_at_ms: answered.map_or(0, |answered| wall_ms().saturating_sub(millis(answered.elapsed()))),
        parts,
        channel: Some(channel),
    }
}
