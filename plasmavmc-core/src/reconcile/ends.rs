//! Records how an attempt ended, and what follows from it.

use plasmavmc_types::{
    AgentHealth, Exit, GuestFacts, ObservedState, Operation, OperationKind, OperationState, PowerWanted, VmStatus,
    VmStatusFields,
};

use super::case::Placed;
use super::report::end_starts;
use super::{HostAction, Why};
use crate::code::Code;
use crate::transaction::{OPERATIONS_AT_ONCE, Transaction};
use crate::view::Stored;
use crate::vms::conditions;
use crate::vms::restart::{RestartDecision, next};
use crate::vms::visible::{after_failure, seconds};

/// A process is gone, or was never found.
pub(super) fn ended(placed: &Placed<'_>, how: Exit, last_words: &str) -> Option<HostAction> {
    let status = &placed.status()?.value;
    // Also if the order was given up since: what it began ends with a start.
    let is_stopped_to_start = conditions::has(status, conditions::GOING_DOWN)
        || conditions::has(status, conditions::REBOOTING)
        || (conditions::has(status, conditions::RESTARTING) && placed.new_start().is_some());
    if !placed.is_wanted_here() || is_stopped_to_start {
        return stopped(placed, Some(how));
    }
    if !matches!(how, Exit::GuestPoweredOff | Exit::Stopped) {
        return crashed(placed, &format!("QEMU {}", how), last_words, Some(how));
    }
    // The guest has powered off, so the VM is wanted off from now on, no matter who requested it.
    let next = placed.edited(|fields| over(fields, ObservedState::Stopped, Some(how)))?;
    let change = placed.with_power(placed.guarded(), PowerWanted::Off);
    let change = end_starts(
        placed,
        change,
        OperationState::Done,
        "started, then the guest powered off",
    );
    let change = finish_stops(placed, placed.put_status(change, next));
    Some(placed.write(Why::Report, change))
}

/// Nothing of the VM is left, as expected.
pub(super) fn stopped(placed: &Placed<'_>, exit: Option<Exit>) -> Option<HostAction> {
    let next = placed.edited(|fields| over(fields, ObservedState::Stopped, exit))?;
    let change = placed.put_status(placed.guarded(), next);
    let change = if placed.is_wanted_on() {
        note_restart(placed, change)
    } else {
        finish_stops(placed, change)
    };
    Some(placed.write(Why::Report, change))
}

/// The VM crashed: it is started again after a pause, or given up.
pub(super) fn crashed(placed: &Placed<'_>, what: &str, last_words: &str, exit: Option<Exit>) -> Option<HostAction> {
    let status = &placed.status()?.value;
    let now_ms = placed.now_ms();
    let mut crashes = status.crashes_at_ms.clone();
    crashes.push(now_ms);
    let said = match last_words.trim() {
        "" => what.to_owned(),
        words => format!("{what}; output: {words}"),
    };
    match next(placed.record.value.spec().restart, &crashes, now_ms) {
        RestartDecision::At { at_ms } => {
            let pause = seconds(at_ms.saturating_sub(now_ms));
            let text = format!("restarting after {pause}: {said}");
            let next = placed.edited(|fields| {
                over(fields, ObservedState::Starting, exit);
                fields.crashes_at_ms = crashes;
                fields.since_ms = now_ms;
                conditions::set(&mut fields.conditions, conditions::CRASHED, text);
            })?;
            let change = placed.put_status(placed.guarded(), next);
            Some(placed.write(Why::Report, change))
        }
        RestartDecision::GiveUp { reason } => failed(placed, &format!("{reason}; {said}"), exit, crashes),
    }
}

/// This host cannot provide what the VM needs.
pub(super) fn refused(placed: &Placed<'_>, text: &str) -> Option<HostAction> {
    let crashes = placed.status()?.value.crashes_at_ms.clone();
    failed(placed, text, None, crashes)
}

/// Something else holds a resource that the VM needs; the start is retried soon.
pub(super) fn waits(placed: &Placed<'_>, why: &str, text: &str) -> Option<HostAction> {
    let now_ms = placed.now_ms();
    let next = placed.edited(|fields| {
        over(fields, ObservedState::Starting, None);
        fields.since_ms = now_ms;
        conditions::set(&mut fields.conditions, why, text);
    })?;
    let change = placed.put_status(placed.guarded(), next);
    Some(placed.write(Why::Report, change))
}

fn failed(placed: &Placed<'_>, reason: &str, exit: Option<Exit>, crashes: Vec<u64>) -> Option<HostAction> {
    let reason = match conditions::shortened(reason) {
        empty if empty.is_empty() => "failed to start".to_owned(),
        reason => reason,
    };
    let generation = placed.generation().get();
    let next = placed.edited(|fields| {
        let reason = reason.clone();
        over(fields, ObservedState::Failed { reason }, exit);
        fields.crashes_at_ms = crashes;
        // This generation failed: only a new one is worth another attempt.
        fields.generation = generation;
    })?;
    let message = after_failure(&reason, &placed.record.value.spec().name);
    let error = Code::FailedPrecondition.error("VM_FAILED", message);
    let state = OperationState::Failed(error);
    let change = end_starts(placed, placed.guarded(), state, "the VM failed to start");
    let change = placed.put_status(change, next);
    Some(placed.write(Why::Report, change))
}

/// Ends the stop operations that wait for this.
fn finish_stops(placed: &Placed<'_>, change: Transaction) -> Transaction {
    let is_stop = |operation: &&Stored<Operation>| matches!(operation.value.action(), Some(OperationKind::Stop { .. }));
    let stops = placed.operations().filter(is_stop).take(OPERATIONS_AT_ONCE);
    stops.fold(change, |change, operation| {
        let ended = operation.value.moved(OperationState::Done, "stopped", placed.now_ms());
        change.replace_operation(operation, ended)
    })
}

/// Notes in the restart or reboot that caused this how far it is.
fn note_restart(placed: &Placed<'_>, change: Transaction) -> Transaction {
    let Some(operation) = placed.new_start().filter(|operation| !operation.value.is_ended()) else {
        return change;
    };
    let step = "QEMU exited; starting the VM again";
    let noted = operation.value.moved(OperationState::Running, step, placed.now_ms());
    change.replace_operation(operation, noted)
}

/// Clears the fields that describe a process, because none is left.
fn over(fields: &mut VmStatusFields, state: ObservedState, exit: Option<Exit>) {
    fields.state = state;
    fields.process = None;
    fields.qemu = None;
    fields.agent = AgentHealth::NotAsked;
    fields.guest = GuestFacts::default();
    fields.ready_since_ms = None;
    fields.conditions.clear();
    if exit.is_some() {
        fields.last_exit = exit;
    }
}

/// When the next attempt may follow one that ended; `None`: at once.
pub(super) fn may_start_at(placed: &Placed<'_>, status: &VmStatus) -> Option<u64> {
    const WAIT_MS: u64 = 500;
    // A file system may be unavailable for days.
    const WAIT_FOR_DISKS_MS: u64 = 5000;
    if conditions::waits(status) {
        let wait_ms = match conditions::has(status, conditions::NO_DISKS) {
            true => WAIT_FOR_DISKS_MS,
            false => WAIT_MS,
        };
        return Some(status.since_ms.saturating_add(wait_ms).min(placed.now_ms() + wait_ms));
    }
    if !conditions::has(status, conditions::CRASHED) {
        return None;
    }
    match next(
        placed.record.value.spec().restart,
        &status.crashes_at_ms,
        placed.now_ms(),
    ) {
        RestartDecision::At { at_ms } => Some(at_ms),
        // The policy was made stricter meanwhile: the next crash is the last.
        RestartDecision::GiveUp { .. } => None,
    }
}
