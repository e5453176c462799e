//! Carries out clients' orders for a VM on this host.
//!
//! ```text
//!  pending --verdict--> finished at once, failed at once, or taken (Running, with this host as its runner)
//!  taken --> order at the machine --> outcome, or the process gone --> finished or failed
//! ```
//! After a restart, the server finds orders that its earlier run took. It continues those that can be continued (a
//! stop, a restart) and repeats those that can be repeated (pause, resume). For the rest it reports that the result is
//! unknown.

use plasmavmc_types::{
    AgentHealth, AgentPolicy, Condition, Operation, OperationError, OperationKind, OperationState, PowerWanted, VmState,
};

use super::case::Placed;
use super::here::{Doing, Machine, Observed};
use super::{Gate, HostAction, Order, Ordered, Why, room};
use crate::code::Code;
use crate::transaction::Transaction;
use crate::view::Stored;
use crate::vms::conditions;
use crate::vms::lifecycle::{Verdict, verdict};

/// How long after its deadline an order that is being carried out may still report its own outcome.
const GRACE_MS: u64 = 3000;
/// How long a guest may take to go down that was asked to by an earlier run of the server, or for an order that was
/// given up. Its agent still answers for a while.
pub(super) const GOES_DOWN_MS: u64 = 30_000;

/// What is to be written about an operation, if anything.
pub(super) fn write(placed: &Placed<'_>) -> Option<HostAction> {
    if placed.record.value.is_deleted() {
        return None;
    }
    let Some(operation) = next(placed) else {
        return keep_power(placed);
    };
    match operation.value.state {
        OperationState::Pending => begin(placed, operation),
        OperationState::Running if !placed.is_taken_here(operation) => {
            let error = Code::Aborted.error("HOST_CHANGED", "the VM was moved to another host during the operation");
            Some(fail(placed, operation, error))
        }
        OperationState::Running => go_on(placed, operation),
        _ => None,
    }
}

/// The next action on the machine.
pub(super) fn act(placed: &Placed<'_>) -> Option<HostAction> {
    let operation = next(placed).filter(|operation| placed.is_taken_here(operation))?;
    // A guest that has powered off takes no orders. Its process ends soon, and that decides what follows.
    let takes_none = |machine: &&Machine| {
        matches!(
            machine.observed,
            Observed::Prepared | Observed::Frozen | Observed::PoweredOff
        )
    };
    let machine = placed.living().filter(|machine| !takes_none(machine))?;
    let status = &placed.status()?.value;
    let is_ended = placed
        .case
        .local
        .outcome
        .as_ref()
        .is_some_and(|outcome| outcome.operation == operation.value.id);
    if is_ended {
        return None;
    }
    let order = match operation.value.action()? {
        OperationKind::Stop { force: false } => stop(placed, operation),
        OperationKind::Restart { force: false } if conditions::has(status, conditions::RESTARTING) => {
            stop_to_restart(placed, operation)?
        }
        // Not again after a restart of the server: the guest may have booted anew already.
        OperationKind::Reboot if placed.case.local.taken == Some(operation.value.id) => Order::Reboot,
        OperationKind::Reset => Order::Reset,
        OperationKind::Pause => Order::Pause,
        OperationKind::Resume => Order::Resume,
        _ => return None,
    };
    Some(HostAction::Order(Box::new(Ordered {
        vm: placed.case.id,
        operation: operation.value.id,
        attempt: machine.attempt,
        order,
        deadline_ms: operation.value.deadline_ms,
    })))
}

/// The order to handle now: a forced stop first, otherwise the oldest.
fn next<'a>(placed: &Placed<'a>) -> Option<&'a Stored<Operation>> {
    let orders = || {
        placed
            .operations()
            .filter(|operation| operation.value.is(OperationKind::is_order))
    };
    let is_waiting_to_be_cancelled =
        |operation: &Operation| operation.cancel_requested && operation.state == OperationState::Pending;
    let lively = || orders().filter(|operation| !is_waiting_to_be_cancelled(&operation.value));
    let pulls_plug =
        |operation: &&Stored<Operation>| operation.value.action() == Some(OperationKind::Stop { force: true });
    lively().find(pulls_plug).or_else(|| lively().next())
}

/// Handles an order that no host has taken yet.
fn begin(placed: &Placed<'_>, operation: &Stored<Operation>) -> Option<HostAction> {
    let kind = operation.value.action()?;
    if placed.now_ms() >= operation.value.deadline_ms {
        let error = Code::DeadlineExceeded.error("NOT_BEGUN", format!("the {kind} timed out while queued; try again"));
        return Some(fail(placed, operation, error));
    }
    let pulls_plug = kind == OperationKind::Stop { force: true };
    if placed.case.local.doing.is_some() && !pulls_plug {
        return None;
    }
    let state = placed.own_state();
    // The VM is claimed and has no process: there is nothing to stop, and it must not be started any more.
    let is_idle = placed.case.machine().is_none() && placed.case.local.doing.is_none();
    if matches!(kind, OperationKind::Stop { .. }) && state == VmState::Starting && is_idle {
        return Some(finish(placed, operation, "not running; the VM stays stopped"));
    }
    match verdict(kind, state) {
        Verdict::IsSo(step) => Some(finish(placed, operation, step)),
        Verdict::Refused(reason, what_to_do) => {
            let name = &placed.record.value.spec().name;
            let message = format!("VM {name} is {state}: {what_to_do}");
            Some(fail(placed, operation, Code::FailedPrecondition.error(reason, message)))
        }
        _ if kind == OperationKind::Resume && room::lacks(placed).is_some() => {
            let message = format!("{}: free up space first", room::lacks(placed)?);
            Some(fail(
                placed,
                operation,
                Code::FailedPrecondition.error("NO_ROOM", message),
            ))
        }
        // It will be thawed or killed soon.
        _ if state == VmState::Frozen && !kind.is_forced() => None,
        // Its guest does not execute yet, but will soon.
        _ if state == VmState::Starting && !kind.is_forced() => None,
        _ if placed.status().is_none() => None,
        _ => take(placed, operation),
    }
}

fn take(placed: &Placed<'_>, operation: &Stored<Operation>) -> Option<HostAction> {
    let kind = operation.value.action()?;
    let step = match kind {
        OperationKind::Stop { force: true } | OperationKind::Restart { force: true } => "forcing power off",
        OperationKind::Stop { .. } | OperationKind::Restart { .. } | OperationKind::Reboot => match agent(placed) {
            AgentPolicy::None => "requesting guest shutdown",
            _ => "contacting the guest agent",
        },
        _ => "in progress",
    };
    let mut taken = operation.value.moved(OperationState::Running, step, placed.now_ms());
    taken.runner = Some((placed.case.here.host, placed.session().epoch));
    let mut change = placed.guarded().replace_operation(operation, taken);
    let id = operation.value.id;
    let remembers = match kind {
        OperationKind::Restart { .. } => Some((conditions::RESTARTING, format!("restarting (operation {id})"))),
        OperationKind::Reboot => Some((
            conditions::REBOOTING,
            format!("the guest is rebooting (operation {id})"),
        )),
        _ => None,
    };
    if let Some((name, text)) = remembers {
        let marked = placed.edited(|fields| {
            fields
                .conditions
                .retain(|condition| !conditions::is_of_order(condition));
            conditions::set(&mut fields.conditions, name, text);
        })?;
        change = placed.put_status(change, marked);
    }
    if kind == (OperationKind::Stop { force: true }) {
        change = placed.with_power(change, PowerWanted::Off);
    }
    Some(placed.write(Why::TakeOrder(id), change))
}

/// Continues an order that this host has taken.
fn go_on(placed: &Placed<'_>, operation: &Stored<Operation>) -> Option<HostAction> {
    let local = placed.case.local;
    let (id, kind) = (operation.value.id, operation.value.action()?);
    let outcome = local.outcome.as_ref().filter(|outcome| outcome.operation == id);
    if let Some(Err(error)) = outcome.map(|outcome| &outcome.result) {
        return Some(fail(placed, operation, error.clone()));
    }
    let is_doing = local.doing == Some(Doing::Order(id));
    let grace_ms = if is_doing { GRACE_MS } else { 0 };
    if placed.now_ms() >= operation.value.deadline_ms.saturating_add(grace_ms) {
        return Some(fail(placed, operation, too_late(placed, kind)));
    }
    if is_doing {
        return None;
    }
    let is_done = outcome.is_some();
    match kind {
        OperationKind::Stop { .. } => stopped(placed, operation),
        OperationKind::Restart { .. } => started_anew(placed, operation, conditions::RESTARTING),
        OperationKind::Reboot if is_done => Some(finish(placed, operation, "rebooted")),
        OperationKind::Reboot => started_anew(placed, operation, conditions::REBOOTING),
        _ if is_done => Some(finish(placed, operation, "done")),
        _ if placed.living().is_none() => {
            let error = Code::Aborted.error("VM_STOPPED", "the VM stopped during the operation");
            Some(fail(placed, operation, error))
        }
        OperationKind::Pause if placed.own_state() == VmState::Paused => Some(finish(placed, operation, "paused")),
        OperationKind::Resume if placed.own_state() == VmState::Running => Some(finish(placed, operation, "running")),
        OperationKind::Reset => (local.taken != Some(id)).then(|| fail(placed, operation, nobody_knows(kind))),
        // Orders that can be repeated are carried out again.
        _ => None,
    }
}

fn stopped(placed: &Placed<'_>, operation: &Stored<Operation>) -> Option<HostAction> {
    let is_over = placed.living().is_none() && placed.own_state() == VmState::Stopped;
    let is_at_rest = placed.living().is_none() && placed.case.local.doing.is_none();
    (is_over || is_at_rest).then(|| finish(placed, operation, "stopped"))
}

/// Handles a restart, or a reboot whose process ended. The status says how far it is.
fn started_anew(placed: &Placed<'_>, operation: &Stored<Operation>, name: &str) -> Option<HostAction> {
    let status = &placed.status()?.value;
    let id = operation.value.id;
    if placed.record.value.power() == PowerWanted::Off {
        let error = Code::Aborted.error("OVERTAKEN", "the VM was stopped during the operation");
        return Some(fail(placed, operation, error));
    }
    if conditions::has(status, name) {
        let is_lost = name == conditions::REBOOTING && placed.case.local.taken != Some(id) && placed.living().is_some();
        let is_up_to_stay = placed.now_ms() >= operation.value.updated_at_ms.saturating_add(GOES_DOWN_MS);
        return (is_lost && is_up_to_stay).then(|| fail(placed, operation, nobody_knows(OperationKind::Reboot)));
    }
    let reason = match placed.own_state() {
        VmState::Failed => "the VM failed to start again: see its status for the reason",
        VmState::Running => return wait_for_agent(placed, operation),
        VmState::Stopped if placed.case.here.departs_by_ms.is_some() => {
            let message = "its host is shutting down; the desired state remains running, and the VM will \
                 start on the host where it is placed next";
            return Some(fail(placed, operation, Code::Aborted.error("HOST_DEPARTS", message)));
        }
        _ => return None,
    };
    Some(fail(
        placed,
        operation,
        Code::FailedPrecondition.error("VM_FAILED", reason),
    ))
}

fn wait_for_agent(placed: &Placed<'_>, operation: &Stored<Operation>) -> Option<HostAction> {
    let answers = placed
        .living()
        .is_some_and(|machine| machine.agent == AgentHealth::Responding);
    if answers || agent(placed) != AgentPolicy::Required {
        return Some(finish(placed, operation, "running again"));
    }
    let step = "running again; waiting for the guest agent";
    if operation.value.step == step {
        return None;
    }
    let noted = operation.value.moved(OperationState::Running, step, placed.now_ms());
    let change = placed.guarded().replace_operation(operation, noted);
    Some(placed.write(Why::Report, change))
}

/// A graceful stop. Once the gate is passed, the VM is wanted off, which also records that the gate was passed.
fn stop(placed: &Placed<'_>, operation: &Stored<Operation>) -> Order {
    if placed.record.value.power() == PowerWanted::Off {
        return Order::Stop {
            gate: Gate::Passed,
            passed: None,
        };
    }
    let next = operation
        .value
        .moved(OperationState::Running, "the guest is powering off", placed.now_ms());
    let change = placed.guarded().replace_operation(operation, next);
    let passed = placed.with_power(change, PowerWanted::Off);
    Order::Stop {
        gate: Gate::Ask,
        passed: Some(Box::new(passed)),
    }
}

/// The same for a restart. The VM stays wanted on, so a condition records that the gate was passed.
fn stop_to_restart(placed: &Placed<'_>, operation: &Stored<Operation>) -> Option<Order> {
    let status = &placed.status()?.value;
    if conditions::has(status, conditions::GOING_DOWN) {
        return Some(Order::Stop {
            gate: Gate::Passed,
            passed: None,
        });
    }
    let next = operation
        .value
        .moved(OperationState::Running, "the guest is powering off", placed.now_ms());
    let marked = placed.edited(|fields| {
        conditions::set(
            &mut fields.conditions,
            conditions::GOING_DOWN,
            "the guest is powering off",
        )
    })?;
    let change = placed.guarded().replace_operation(operation, next);
    Some(Order::Stop {
        gate: Gate::Ask,
        passed: Some(Box::new(placed.put_status(change, marked))),
    })
}

fn finish(placed: &Placed<'_>, operation: &Stored<Operation>, step: &str) -> HostAction {
    let ended = operation.value.moved(OperationState::Done, step, placed.now_ms());
    let mut change = placed.guarded().replace_operation(operation, ended);
    if matches!(operation.value.action(), Some(OperationKind::Stop { .. })) {
        change = placed.with_power(change, PowerWanted::Off);
    }
    // A VM that a client has paused must not resume by itself.
    let is_pause = operation.value.action() == Some(OperationKind::Pause);
    let change = unmarked(placed, change, |condition| {
        conditions::is_of_order(condition) || (is_pause && condition.name.as_str() == conditions::NO_ROOM)
    });
    placed.write(Why::FinishOrder(operation.value.id), change)
}

/// A failed order changes nothing: the VM is wanted on again, if it still runs.
fn fail(placed: &Placed<'_>, operation: &Stored<Operation>, error: OperationError) -> HostAction {
    let state = OperationState::Failed(error);
    let ended = operation.value.moved(state, "failed", placed.now_ms());
    let mut change = placed.guarded().replace_operation(operation, ended);
    let is_stop = operation.value.action() == Some(OperationKind::Stop { force: false });
    if is_stop && placed.living().is_some() {
        change = placed.with_power(change, PowerWanted::On);
    }
    // A guest that was asked to power off may still do so, and must then be started again. The other conditions stay,
    // to record that.
    let change = unmarked(placed, change, |condition| {
        condition.name.as_str() == conditions::RESTARTING
    });
    placed.write(Why::FailOrder(operation.value.id), change)
}

/// Removes the conditions that end with the order.
fn unmarked(placed: &Placed<'_>, change: Transaction, goes: impl Fn(&Condition) -> bool) -> Transaction {
    let Some(status) = placed.status() else { return change };
    if !status.value.conditions.iter().any(&goes) {
        return change;
    }
    match placed.edited(|fields| fields.conditions.retain(|condition| !goes(condition))) {
        Some(next) => placed.put_status(change, next),
        None => change,
    }
}

/// Handles a VM that runs and is wanted off, but has no stop in progress: a stop was given up while no server ran here.
/// A failed stop changes nothing, so the VM is wanted on again.
fn keep_power(placed: &Placed<'_>) -> Option<HostAction> {
    let runs = matches!(placed.living()?.observed, Observed::Running | Observed::Paused(_));
    let is_left = placed.record.value.power() == PowerWanted::Off && placed.case.local.doing.is_none();
    if !runs || !is_left {
        return None;
    }
    let change = placed.with_power(placed.guarded(), PowerWanted::On);
    Some(placed.write(Why::Settle, change))
}

fn agent(placed: &Placed<'_>) -> AgentPolicy {
    placed.record.value.spec().agent
}

fn too_late(placed: &Placed<'_>, kind: OperationKind) -> OperationError {
    let runs = placed.own_state() == VmState::Running;
    let (reason, message) = match kind {
        OperationKind::Stop { force: false } => (
            "GUEST_DID_NOT_POWER_OFF",
            "the guest did not power off in time and might still be shutting down. Check its \
             console, or use force",
        ),
        OperationKind::Restart { .. } | OperationKind::Reboot if runs => (
            "AGENT_SILENT",
            "the VM is running, but its guest agent did not respond in time: check its console",
        ),
        OperationKind::Restart { .. } => (
            "NOT_RESTARTED",
            "timed out waiting for the VM to start again; the desired state remains running",
        ),
        _ => ("NOT_DONE", "the operation timed out; check the VM, then try again"),
    };
    Code::DeadlineExceeded.error(reason, message)
}

fn nobody_knows(kind: OperationKind) -> OperationError {
    let message = format!("the server was restarted during the {kind}; the outcome is unknown: check the VM");
    Code::Aborted.error("SERVER_RESTARTED", message)
}
