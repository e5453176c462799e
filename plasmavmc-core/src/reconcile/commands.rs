//! Executes clients' commands (stop, reboot, pause and so on) for a VM on this host.
//!
//! ```text
//!  pending --verdict--> finished at once, failed at once, or taken (Running, with this host as its runner)
//!  taken --> order at the machine --> outcome, or the process gone --> finished or failed
//! ```
//! After a restart, the server finds the commands that its previous process claimed. It continues stops and restarts,
//! repeats pauses and resumes, and reports an unknown outcome for the rest.

use plasmavmc_types::{
    AgentHealth, AgentPolicy, Code, Condition, DesiredPower, Operation, OperationError, OperationKind, OperationState,
    Reason, VmState,
};

use super::context::PlacedVm;
use super::input::{MachineActivity, MachinePhase, ObservedMachine};
use super::{AgentCheck, CommandRequest, HostAction, LifecycleCommand, WriteKind, disk_space};
use crate::transaction::Transaction;
use crate::view::Stored;
use crate::vms::conditions;
use crate::vms::lifecycle::{AdmissionVerdict, admission_verdict, has_io_error};

/// How long after its deadline a running command may still report its own outcome.
const DEADLINE_GRACE_MS: u64 = 3000;
/// How long a guest may take to shut down after a request by a previous server process, or by a command that has since
/// failed. Its agent keeps responding for a while.
pub(super) const GUEST_SHUTDOWN_GRACE_MS: u64 = 30_000;

/// What is to be written about an operation, if anything.
pub(super) fn next_operation_update(placed: &PlacedVm<'_>) -> Option<HostAction> {
    if placed.record.value.is_deleted() {
        return None;
    }
    let Some(operation) = next_command(placed) else {
        return restore_desired_power(placed);
    };
    match operation.value.state {
        OperationState::Pending => begin_command(placed, operation),
        OperationState::Running if !placed.is_claimed_here(operation) => {
            let error = Reason::HostChanged.error("the VM was moved to another host during the operation");
            Some(fail_command(placed, operation, error))
        }
        OperationState::Running => advance_command(placed, operation),
        _ => None,
    }
}

/// The next action on the machine.
pub(super) fn next_action(placed: &PlacedVm<'_>) -> Option<HostAction> {
    let operation = next_command(placed).filter(|operation| placed.is_claimed_here(operation))?;
    // A guest that has powered off accepts no commands. Its process exits soon, and that decides what follows.
    let ignores_commands = |machine: &&ObservedMachine| {
        matches!(
            machine.observed,
            MachinePhase::Prepared | MachinePhase::Frozen | MachinePhase::PoweredOff
        )
    };
    let machine = placed.live_machine().filter(|machine| !ignores_commands(machine))?;
    let status = &placed.status()?.value;
    let outcome = placed.context.local.outcome.as_ref();
    if outcome.is_some_and(|outcome| outcome.operation == operation.value.id) {
        return None;
    }
    let command = match operation.value.lifecycle_kind()? {
        OperationKind::Stop { force: false } => graceful_stop_command(placed, operation),
        OperationKind::Restart { force: false } if conditions::has(status, conditions::RESTARTING) => {
            stop_to_restart(placed, operation)?
        }
        // Not repeated after a server restart: the guest may have rebooted already.
        OperationKind::Reboot if placed.context.local.claimed_command == Some(operation.value.id) => {
            LifecycleCommand::Reboot
        }
        OperationKind::Reset => LifecycleCommand::Reset,
        OperationKind::Pause => LifecycleCommand::Pause,
        OperationKind::Resume => LifecycleCommand::Resume,
        _ => return None,
    };
    Some(HostAction::Command(Box::new(CommandRequest {
        vm: placed.context.id,
        operation: operation.value.id,
        attempt: machine.attempt,
        command,
        deadline_ms: operation.value.deadline_ms,
    })))
}

/// The command to handle now: a forced stop first, otherwise the oldest.
fn next_command<'a>(placed: &PlacedVm<'a>) -> Option<&'a Stored<Operation>> {
    let commands = || {
        placed
            .operations()
            .filter(|operation| operation.value.lifecycle_kind_matches(OperationKind::is_host_command))
    };
    let is_waiting_to_be_cancelled =
        |operation: &Operation| operation.cancel_requested && operation.state == OperationState::Pending;
    let active = || commands().filter(|operation| !is_waiting_to_be_cancelled(&operation.value));
    let is_forced_stop =
        |operation: &&Stored<Operation>| operation.value.lifecycle_kind() == Some(OperationKind::Stop { force: true });
    active().find(is_forced_stop).or_else(|| active().next())
}

/// Handles a command that no host has claimed yet.
fn begin_command(placed: &PlacedVm<'_>, operation: &Stored<Operation>) -> Option<HostAction> {
    let kind = operation.value.lifecycle_kind()?;
    if placed.now_ms() >= operation.value.deadline_ms {
        let error = Reason::QueueTimeout.error(format!("the {kind} timed out while queued; try again"));
        return Some(fail_command(placed, operation, error));
    }
    let is_forced_stop = kind == OperationKind::Stop { force: true };
    if placed.context.local.activity.is_some() && !is_forced_stop {
        return None;
    }
    let state = placed.local_state();
    // The VM is claimed and has no process: there is nothing to stop, and it must not be started any more.
    let is_idle = placed.context.machine().is_none() && placed.context.local.activity.is_none();
    if matches!(kind, OperationKind::Stop { .. }) && state == VmState::Starting && is_idle {
        return Some(finish_command(placed, operation, "not running; the VM stays stopped"));
    }
    match admission_verdict(kind, state) {
        _ if kind == OperationKind::Pause && is_stalled_on_replica(placed) => Some(refuse_pause(placed, operation)),
        AdmissionVerdict::AlreadyDone(_) if is_run_state_in_doubt(placed, kind) => {
            let message = "QEMU is not responding: wait, or force-stop the VM";
            Some(fail_command(placed, operation, Reason::NotPossibleNow.error(message)))
        }
        AdmissionVerdict::AlreadyDone(step) => Some(finish_command(placed, operation, step)),
        AdmissionVerdict::Refused(reason, what_to_do) => {
            let name = &placed.record.value.spec().name;
            let message = format!("VM {name} is {state}: {what_to_do}");
            Some(fail_command(placed, operation, reason.error(message)))
        }
        _ if kind == OperationKind::Resume && disk_space::pool_shortage(placed).is_some() => {
            let message = format!("{}: free up space first", disk_space::pool_shortage(placed)?);
            let error = Reason::NoSpace.error(message).with_code(Code::FailedPrecondition);
            Some(fail_command(placed, operation, error))
        }
        // It will be thawed or killed soon.
        _ if state == VmState::Frozen && !kind.is_forced() => None,
        // Its guest does not execute yet, but will soon.
        _ if state == VmState::Starting && !kind.is_forced() => None,
        _ if placed.status().is_none() => None,
        _ => claim_command(placed, operation),
    }
}

fn claim_command(placed: &PlacedVm<'_>, operation: &Stored<Operation>) -> Option<HostAction> {
    let kind = operation.value.lifecycle_kind()?;
    let step = match kind {
        OperationKind::Stop { force: true } | OperationKind::Restart { force: true } => "forcing power off",
        OperationKind::Stop { .. } | OperationKind::Restart { .. } | OperationKind::Reboot => {
            match agent_policy(placed) {
                AgentPolicy::None => "requesting guest shutdown",
                _ => "contacting the guest agent",
            }
        }
        _ => "in progress",
    };
    let mut taken = operation
        .value
        .with_state(OperationState::Running, step, placed.now_ms());
    taken.runner = Some((placed.context.snapshot.host, placed.session().epoch));
    let mut change = placed.transaction().replace_operation(operation, taken);
    let id = operation.value.id;
    let marker = match kind {
        OperationKind::Restart { .. } => Some((conditions::RESTARTING, format!("restarting (operation {id})"))),
        OperationKind::Reboot => Some((
            conditions::REBOOTING,
            format!("the guest is rebooting (operation {id})"),
        )),
        _ => None,
    };
    if let Some((name, text)) = marker {
        let marked = placed.edit_status(|fields| {
            fields
                .conditions
                .retain(|condition| !conditions::is_operation_marker(condition));
            conditions::set(&mut fields.conditions, name, text);
        })?;
        change = placed.put_status(change, marked);
    }
    if kind == (OperationKind::Stop { force: true }) {
        change = placed.with_desired_power(change, DesiredPower::Off);
    }
    Some(placed.write_action(WriteKind::ClaimCommand(id), change))
}

/// Continues a command that this host has claimed.
fn advance_command(placed: &PlacedVm<'_>, operation: &Stored<Operation>) -> Option<HostAction> {
    let local = placed.context.local;
    let (id, kind) = (operation.value.id, operation.value.lifecycle_kind()?);
    let outcome = local.outcome.as_ref().filter(|outcome| outcome.operation == id);
    if let Some(Err(error)) = outcome.map(|outcome| &outcome.result) {
        return Some(fail_command(placed, operation, error.clone()));
    }
    let is_executing = local.activity == Some(MachineActivity::Command(id));
    let grace_ms = if is_executing { DEADLINE_GRACE_MS } else { 0 };
    if placed.now_ms() >= operation.value.deadline_ms.saturating_add(grace_ms) {
        return Some(fail_command(placed, operation, timeout_error(placed, kind)));
    }
    if is_executing {
        return None;
    }
    let is_done = outcome.is_some();
    match kind {
        OperationKind::Stop { .. } => finish_if_stopped(placed, operation),
        OperationKind::Restart { .. } => advance_restart(placed, operation, conditions::RESTARTING),
        OperationKind::Reboot if is_done => Some(finish_command(placed, operation, "rebooted")),
        OperationKind::Reboot => advance_restart(placed, operation, conditions::REBOOTING),
        _ if is_done => Some(finish_command(placed, operation, "done")),
        _ if placed.live_machine().is_none() => {
            let error = Reason::VmStopped.error("the VM stopped during the operation");
            Some(fail_command(placed, operation, error))
        }
        OperationKind::Pause if is_stalled_on_replica(placed) => Some(refuse_pause(placed, operation)),
        _ if is_run_state_in_doubt(placed, kind) => None,
        OperationKind::Pause if placed.local_state() == VmState::Paused => {
            Some(finish_command(placed, operation, "paused"))
        }
        OperationKind::Resume if placed.local_state() == VmState::Running => {
            Some(finish_command(placed, operation, "running"))
        }
        OperationKind::Reset => {
            (local.claimed_command != Some(id)).then(|| fail_command(placed, operation, unknown_outcome_error(kind)))
        }
        // Idempotent commands are executed again.
        _ => None,
    }
}

/// A QEMU that does not respond may still execute an earlier pause or resume, so a new one cannot count as done.
fn is_run_state_in_doubt(placed: &PlacedVm<'_>, kind: OperationKind) -> bool {
    let machine = placed.live_machine();
    matches!(kind, OperationKind::Pause | OperationKind::Resume)
        && machine.is_some_and(|machine| machine.observed == MachinePhase::Unreachable)
}

/// Such a guest only looks paused: the keeper resumes it as soon as the failed replica is detached.
fn is_stalled_on_replica(placed: &PlacedVm<'_>) -> bool {
    placed.context.vm.stored.replicas.is_some()
        && placed
            .status()
            .is_some_and(|status| has_io_error(&status.value) && conditions::no_space_reason(&status.value).is_none())
}

fn refuse_pause(placed: &PlacedVm<'_>, operation: &Stored<Operation>) -> HostAction {
    let message = "cannot pause the VM while it is waiting for a replicated disk: try again when it is running";
    fail_command(placed, operation, Reason::NotPossibleNow.error(message))
}

fn finish_if_stopped(placed: &PlacedVm<'_>, operation: &Stored<Operation>) -> Option<HostAction> {
    let is_stopped = placed.live_machine().is_none() && placed.local_state() == VmState::Stopped;
    let is_at_rest = placed.live_machine().is_none() && placed.context.local.activity.is_none();
    (is_stopped || is_at_rest).then(|| finish_command(placed, operation, "stopped"))
}

/// Handles a restart, or a reboot whose process ended. The status says how far it is.
fn advance_restart(placed: &PlacedVm<'_>, operation: &Stored<Operation>, name: &str) -> Option<HostAction> {
    let status = &placed.status()?.value;
    let id = operation.value.id;
    if placed.record.value.power() == DesiredPower::Off {
        let error = Reason::Superseded.error("the VM was stopped during the operation");
        return Some(fail_command(placed, operation, error));
    }
    if conditions::has(status, name) {
        let is_lost = name == conditions::REBOOTING
            && placed.context.local.claimed_command != Some(id)
            && placed.live_machine().is_some();
        let is_grace_expired = placed.now_ms() >= operation.value.updated_at_ms.saturating_add(GUEST_SHUTDOWN_GRACE_MS);
        return (is_lost && is_grace_expired)
            .then(|| fail_command(placed, operation, unknown_outcome_error(OperationKind::Reboot)));
    }
    let reason = match placed.local_state() {
        VmState::Failed => "the VM failed to start again: see its status for the reason",
        VmState::Running => return wait_for_agent(placed, operation),
        VmState::Stopped if placed.context.snapshot.shutdown_deadline_ms.is_some() => {
            let message = "its host is shutting down; the desired state remains running, and the VM will \
                 start on the host where it is placed next";
            return Some(fail_command(placed, operation, Reason::HostShuttingDown.error(message)));
        }
        _ => return None,
    };
    let error = Reason::VmFailed.error(reason);
    Some(fail_command(placed, operation, error))
}

fn wait_for_agent(placed: &PlacedVm<'_>, operation: &Stored<Operation>) -> Option<HostAction> {
    let answers = placed
        .live_machine()
        .is_some_and(|machine| machine.agent == AgentHealth::Responding);
    if answers || agent_policy(placed) != AgentPolicy::Required {
        return Some(finish_command(placed, operation, "running again"));
    }
    let step = "running again; waiting for the guest agent";
    if operation.value.step == step {
        return None;
    }
    let change = placed.advance_operation(operation, OperationState::Running, step);
    Some(placed.write_action(WriteKind::Report, change))
}

/// A graceful stop. Once the agent check passes, the desired power is set to off, which also records that the check
/// passed.
fn graceful_stop_command(placed: &PlacedVm<'_>, operation: &Stored<Operation>) -> LifecycleCommand {
    if placed.record.value.power() == DesiredPower::Off {
        return LifecycleCommand::Stop {
            agent_check: AgentCheck::Passed,
            passed: None,
        };
    }
    let mut change = placed.advance_operation(operation, OperationState::Running, "the guest is powering off");
    if placed.context.vm.cold_migration_stop == Some(operation.value.id) {
        let text =
            "the guest was asked to power off for a migration or a change, and is started again as it was if it does";
        let marked =
            placed.edit_status(|fields| conditions::set(&mut fields.conditions, conditions::POWERING_OFF, text));
        if let Some(marked) = marked {
            change = placed.put_status(change, marked);
        }
    }
    let passed = placed.with_desired_power(change, DesiredPower::Off);
    LifecycleCommand::Stop {
        agent_check: AgentCheck::Pending,
        passed: Some(Box::new(passed)),
    }
}

/// The same for a restart. The desired power stays on, so a condition records that the agent check passed.
fn stop_to_restart(placed: &PlacedVm<'_>, operation: &Stored<Operation>) -> Option<LifecycleCommand> {
    let status = &placed.status()?.value;
    if conditions::has(status, conditions::POWERING_OFF) {
        return Some(LifecycleCommand::Stop {
            agent_check: AgentCheck::Passed,
            passed: None,
        });
    }
    let step = "the guest is powering off";
    let marked =
        placed.edit_status(|fields| conditions::set(&mut fields.conditions, conditions::POWERING_OFF, step))?;
    let change = placed.advance_operation(operation, OperationState::Running, step);
    Some(LifecycleCommand::Stop {
        agent_check: AgentCheck::Pending,
        passed: Some(Box::new(placed.put_status(change, marked))),
    })
}

fn finish_command(placed: &PlacedVm<'_>, operation: &Stored<Operation>, step: &str) -> HostAction {
    let mut change = placed.advance_operation(operation, OperationState::Done, step);
    if matches!(operation.value.lifecycle_kind(), Some(OperationKind::Stop { .. })) {
        change = placed.with_desired_power(change, DesiredPower::Off);
    }
    let is_halted = placed.status().is_some_and(|status| has_io_error(&status.value));
    let change = edit_conditions(placed, change, |list| {
        list.retain(|condition| !conditions::is_operation_marker(condition));
        match operation.value.lifecycle_kind() {
            // A VM that a client has paused must not resume by itself.
            Some(OperationKind::Pause) => {
                conditions::unset(list, conditions::NO_SPACE);
                if is_halted {
                    conditions::set(list, conditions::KEPT_PAUSED, "it stays paused until it is resumed");
                }
            }
            Some(OperationKind::Resume | OperationKind::Reset) => conditions::unset(list, conditions::KEPT_PAUSED),
            _ => {}
        }
    });
    placed.write_action(WriteKind::FinishCommand(operation.value.id), change)
}

/// A failed command changes nothing: if the VM still runs, its desired power is set back to on.
fn fail_command(placed: &PlacedVm<'_>, operation: &Stored<Operation>, error: OperationError) -> HostAction {
    let state = OperationState::Failed(error);
    let mut change = placed.advance_operation(operation, state, "failed");
    let is_stop = operation.value.lifecycle_kind() == Some(OperationKind::Stop { force: false });
    if is_stop && placed.live_machine().is_some() {
        change = placed.with_desired_power(change, DesiredPower::On);
    }
    // A guest that was asked to power off may still do so, and must then be started again. The other conditions stay,
    // to record that.
    let change = edit_conditions(placed, change, |list| conditions::unset(list, conditions::RESTARTING));
    placed.write_action(WriteKind::FailCommand(operation.value.id), change)
}

/// Writes the status too, if the end of the command changes its conditions.
fn edit_conditions(placed: &PlacedVm<'_>, change: Transaction, edit: impl FnOnce(&mut Vec<Condition>)) -> Transaction {
    let Some(status) = placed.status() else { return change };
    match placed.edit_status(|fields| edit(&mut fields.conditions)) {
        Some(next) if next != status.value => placed.put_status(change, next),
        _ => change,
    }
}

/// Handles a running VM with desired power off and no stop in progress: a stop was abandoned while no server ran here.
/// A failed stop changes nothing, so the desired power is set back to on.
fn restore_desired_power(placed: &PlacedVm<'_>) -> Option<HostAction> {
    let runs = matches!(
        placed.live_machine()?.observed,
        MachinePhase::Running | MachinePhase::Paused(_)
    );
    let is_left = placed.record.value.power() == DesiredPower::Off && placed.context.local.activity.is_none();
    if !runs || !is_left {
        return None;
    }
    let change = placed.with_desired_power(placed.transaction(), DesiredPower::On);
    Some(placed.write_action(WriteKind::RestoreDesiredPower, change))
}

fn agent_policy(placed: &PlacedVm<'_>) -> AgentPolicy {
    placed.record.value.spec().agent
}

fn timeout_error(placed: &PlacedVm<'_>, kind: OperationKind) -> OperationError {
    let runs = placed.local_state() == VmState::Running;
    let (reason, message) = match kind {
        OperationKind::Stop { force: false } => (
            Reason::GuestDidNotPowerOff,
            "the guest did not power off in time and might still be shutting down. Check its console, or use force",
        ),
        OperationKind::Restart { .. } | OperationKind::Reboot if runs => (
            Reason::AgentUnresponsive,
            "the VM is running, but its guest agent did not respond in time: check its console",
        ),
        OperationKind::Restart { .. } => (
            Reason::NotRestarted,
            "timed out waiting for the VM to start again; the desired state remains running",
        ),
        _ => (Reason::NotDone, "the operation timed out; check the VM, then try again"),
    };
    reason.error(message).with_code(Code::DeadlineExceeded)
}

fn unknown_outcome_error(kind: OperationKind) -> OperationError {
    let message = format!("the server was restarted during the {kind}; the outcome is unknown: check the VM");
    Reason::ServerRestarted.error(message)
}
