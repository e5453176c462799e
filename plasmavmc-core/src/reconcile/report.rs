//! Writes the observed state of a VM to its status.

use plasmavmc_types::{
    AgentHealth, Copy, CopyState, Exit, HaPolicy, ObservedState, Operation, OperationKind, OperationState, PauseCause,
    VmStatus,
};

use super::case::{Placed, end_is_written};
use super::here::{Doing, LaunchFailureKind, Machine, Observed};
use super::orders::GOES_DOWN_MS;
use super::start::look_again;
use super::{HostAction, Why, devices, ends, migrate, room};
use crate::transaction::{OPERATIONS_AT_ONCE, Transaction};
use crate::view::Stored;
use crate::vms::conditions;

/// How long a guest without an answering agent may take to go down after the order was given up, such as one that
/// installs updates.
const HANGS_MS: u64 = 30 * 60_000;
/// How soon a guest goes on after a replica has left the record, at the latest.
const REPLICA_LEAVES_MS: u64 = 2000;

/// What is to be written about the VM itself, if anything.
pub(super) fn write(placed: &Placed<'_>) -> Option<HostAction> {
    let status = &placed.status()?.value;
    if let Some(machine) = placed.machine() {
        return match machine.observed {
            Observed::Gone(_) if end_is_written(status) => None,
            Observed::Gone(how) => ends::ended(placed, how, &machine.last_words),
            _ if waits_for_replica(placed, machine) => Some(look_again(placed)),
            _ => living(placed, status, machine),
        };
    }
    // The machine of another attempt is cleared first.
    let is_occupied =
        placed.case.machine().is_some() || matches!(placed.case.local.doing, Some(Doing::Launch | Doing::MakeDisks));
    if is_occupied {
        return None;
    }
    if let Some(why) = &placed.case.local.left_alone {
        return left_alone(placed, status, why);
    }
    let failure = placed.case.local.launch_failed.as_ref();
    if let Some(failure) = failure.filter(|failure| failure.attempt == status.attempt && !end_is_written(status)) {
        return match failure.kind {
            LaunchFailureKind::Refused => ends::refused(placed, &failure.text),
            LaunchFailureKind::Waits => ends::waits(placed, conditions::WAITING, &failure.text),
            LaunchFailureKind::NoDisks => ends::waits(placed, conditions::NO_DISKS, &failure.text),
            LaunchFailureKind::Broke => ends::crashed(placed, "QEMU failed to start", &failure.text, None),
        };
    }
    match &status.state {
        ObservedState::Stopped => None,
        ObservedState::Starting if status.process.is_none() => {
            (!placed.may_start_here()).then(|| ends::stopped(placed, None))?
        }
        ObservedState::Failed { .. } if status.process.is_none() => {
            (!placed.is_wanted_on()).then(|| ends::stopped(placed, None))?
        }
        // The status names a process, and there is none.
        _ => ends::ended(placed, Exit::Unseen, ""),
    }
}

/// Whether a write has failed because a replica leaves. The guest goes on in a moment, and no disk needs a repair. If it
/// is the own disk that has failed, the VM moves to the replica, unless its policy forbids that.
fn waits_for_replica(placed: &Placed<'_>, machine: &Machine) -> bool {
    let has_failed = machine.observed == Observed::Paused(PauseCause::IoError) || !machine.conditions.is_empty();
    let may_move = placed.record.value.spec().ha != HaPolicy::Off;
    let leaves = |copy: &Copy| match copy.state {
        CopyState::In => may_move,
        _ => placed.now_ms().abs_diff(copy.left_at_ms) < REPLICA_LEAVES_MS,
    };
    let mut copies = placed
        .case
        .vm
        .stored
        .copies
        .iter()
        .flat_map(|copies| &copies.value.copies);
    has_failed && copies.any(|(host, copy)| *host != placed.case.here.host && leaves(copy))
}

/// Reports the state of a machine whose process exists, if it differs from the stored status.
fn living(placed: &Placed<'_>, status: &VmStatus, machine: &Machine) -> Option<HostAction> {
    let state = match machine.observed {
        // Its guest will execute soon.
        Observed::Prepared | Observed::Gone(_) => return None,
        Observed::Running | Observed::Rebooting => ObservedState::Running,
        Observed::Paused(cause) => ObservedState::Paused { cause },
        Observed::Frozen => ObservedState::Frozen,
        Observed::Stopping | Observed::PoweredOff | Observed::Ending => ObservedState::Stopping,
        Observed::Unreachable => status.state.clone(),
    };
    let keeps_marks = placed.new_start().is_some() || may_go_down(placed, machine);
    let waits = room::waits(placed, status, machine);
    let counts_later = devices::waits(placed, machine);
    let not_removed = devices::not_removed(placed, machine);
    let is_settled = devices::is_settled(placed, machine);
    // The specification may ask for something else by now.
    let wanted = placed.record.value.spec().ready_when.as_ref();
    let ready = machine.ready.as_ref().filter(|(asked, _)| Some(asked) == wanted);
    let ready_since = ready.map(|(_, since_ms)| *since_ms);
    let next = placed.edited(|fields| {
        fields.state = state;
        if is_settled {
            fields.generation = placed.generation().get();
        }
        fields.process = machine.process.or(fields.process);
        fields.qemu = machine.qemu.clone();
        fields.agent = machine.agent;
        fields.guest.clone_from(&machine.guest);
        fields.ready_since_ms = ready_since;
        // The specification may have changed between the claim and the launch.
        if let Some((claimed_mb, runs)) = fields.memory_mb.as_mut().zip(machine.spec.as_ref()) {
            *claimed_mb = runs.memory_mb;
        }
        fields
            .conditions
            .retain(|condition| keeps_marks && conditions::is_of_order(condition));
        fields.conditions.extend(machine.conditions.iter().cloned());
        if let Some(text) = waits {
            conditions::set(&mut fields.conditions, conditions::NO_ROOM, text);
        }
        if let Some(text) = counts_later {
            conditions::set(&mut fields.conditions, conditions::NEXT_START, text);
        }
        if let Some(text) = not_removed {
            conditions::set(&mut fields.conditions, conditions::NOT_REMOVED, text);
        }
        if machine.observed == Observed::Unreachable {
            conditions::set(
                &mut fields.conditions,
                conditions::MONITOR_SILENT,
                "QEMU is running but not responding",
            );
        }
    })?;
    if next == *status {
        return None;
    }
    let is_up = matches!(next.state, ObservedState::Running | ObservedState::Paused { .. });
    let mut change = placed.guarded();
    if is_up {
        let step = match next.state {
            ObservedState::Paused { .. } => "paused",
            _ => "running",
        };
        change = end_starts(placed, change, OperationState::Done, step);
        change = migrate::end_arrival(placed, change);
    }
    let change = placed.put_status(change, next);
    Some(placed.write(Why::Report, change))
}

/// Whether the guest may still power off because of a restart or reboot that was given up. The agent of such a guest may
/// answer for a while. Later, an answer shows that the guest stays up, and if it powers off then, somebody wants it off.
fn may_go_down(placed: &Placed<'_>, machine: &Machine) -> bool {
    let patience_ms = match machine.agent {
        AgentHealth::Responding => GOES_DOWN_MS,
        _ => HANGS_MS,
    };
    let given_up = placed.case.vm.given_up_at_ms;
    given_up.is_some_and(|at_ms| placed.now_ms() < at_ms.saturating_add(patience_ms))
}

/// A process runs that the server could not take over. Nothing is started beside it, and the status says why.
fn left_alone(placed: &Placed<'_>, status: &VmStatus, why: &str) -> Option<HostAction> {
    let text = format!("a process of the VM is running on this host and could not be adopted: {why}");
    let next = placed.edited(|fields| conditions::set(&mut fields.conditions, conditions::LEFT_ALONE, text))?;
    if next == *status {
        return None;
    }
    let change = placed.put_status(placed.guarded(), next);
    Some(placed.write(Why::Report, change))
}

/// Ends the operations that wait for the VM to start.
pub(super) fn end_starts(placed: &Placed<'_>, change: Transaction, state: OperationState, step: &str) -> Transaction {
    let starts = |operation: &&Stored<Operation>| {
        matches!(
            operation.value.action(),
            Some(OperationKind::Create | OperationKind::Start)
        )
    };
    let starts = placed.operations().filter(starts).take(OPERATIONS_AT_ONCE);
    starts.fold(change, |change, operation| {
        let ended = operation.value.moved(state.clone(), step, placed.now_ms());
        change.replace_operation(operation, ended)
    })
}
