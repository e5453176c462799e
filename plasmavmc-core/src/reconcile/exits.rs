//! Records how an attempt ended, and what follows from it.

use plasmavmc_types::{
    AgentHealth, DesiredPower, ObservedState, Operation, OperationKind, OperationState, QemuExit, Reason,
    ReportedGuestInfo, VmStatus, VmStatusFields,
};

use super::context::PlacedVm;
use super::input::{LaunchFailure, LaunchFailureKind};
use super::report::advance_start_operations;
use super::{HostAction, WriteKind, disk_space, hang, host_shutdown, kill};
use crate::transaction::{MAX_OPERATIONS_PER_TXN, Transaction};
use crate::view::Stored;
use crate::vms::conditions;
use crate::vms::restart::{RestartDecision, decide_restart};
use crate::vms::visible::{failure_message, format_duration};

/// A process is gone, or was never found.
pub(super) fn record_exit(placed: &PlacedVm<'_>, exit: QemuExit, log_tail: &str) -> Option<HostAction> {
    let status = &placed.status()?.value;
    let may_have_obeyed = matches!(exit, QemuExit::GuestPoweredOff | QemuExit::Stopped | QemuExit::Unseen);
    let is_stopped_to_start = match placed.active_restart() {
        Some(_) => status.conditions.iter().any(conditions::is_operation_marker),
        // The command has failed since. A late shutdown is still followed by a start, but a crash is counted.
        None => {
            (conditions::has(status, conditions::POWERING_OFF) || conditions::has(status, conditions::REBOOTING))
                && may_have_obeyed
        }
    };
    // The shutdown of the host may have been cancelled since, or may have expired while there was no quorum.
    let is_stopped_for_host = may_have_obeyed && placed.context.local.stopped_for_shutdown == Some(status.attempt);
    if !placed.should_run_here() || is_stopped_to_start || is_stopped_for_host {
        return record_stop(placed, Some(exit));
    }
    if exit == QemuExit::Killed {
        return record_kill(placed, status, log_tail);
    }
    if !matches!(exit, QemuExit::GuestPoweredOff | QemuExit::Stopped) {
        return record_crash(placed, &format!("QEMU {}", exit), log_tail, Some(exit));
    }
    // The guest has powered off, so the desired power becomes off, whoever requested it.
    let next = placed.edit_status(|fields| clear_process_fields(fields, ObservedState::Stopped, Some(exit)))?;
    let change = placed.with_desired_power(placed.transaction(), DesiredPower::Off);
    let change = advance_start_operations(
        placed,
        change,
        OperationState::Done,
        "started, then the guest powered off",
    );
    let change = finish_stop_operations(placed, placed.put_status(change, next));
    Some(placed.write_action(WriteKind::Report, change))
}

/// Only this host kills a QEMU on request. That is a crash only if something was wrong with the VM. The order for any
/// other kill may have ended by now, because QEMU was slow to exit, or because there was no quorum to report it.
fn record_kill(placed: &PlacedVm<'_>, status: &VmStatus, log_tail: &str) -> Option<HostAction> {
    let exit = Some(QemuExit::Killed);
    if let Some(what) = kill::lost_storage_reason(placed) {
        return record_crash(placed, what, "", exit);
    }
    if hang::is_declared_hung(status) {
        return record_crash(placed, hang::HUNG_MESSAGE, log_tail, exit);
    }
    match (&status.state, placed.launch_failure()) {
        // A failed launch kills its QEMU, which is adopted if it is slow to exit.
        (ObservedState::Starting, Some(failure)) => record_launch_failure(placed, failure),
        // The pause keeps a cause that remains from starting one QEMU after the other.
        (ObservedState::Starting, None) => {
            record_start_blocked(placed, conditions::WAITING_FOR_RESOURCE, "its start was cancelled")
        }
        _ => record_stop(placed, exit),
    }
}

pub(super) fn record_launch_failure(placed: &PlacedVm<'_>, failure: &LaunchFailure) -> Option<HostAction> {
    let text = &failure.text;
    match failure.kind {
        LaunchFailureKind::Refused => record_failure(placed, text, None, placed.status()?.value.crashes_at_ms.clone()),
        LaunchFailureKind::ResourceBusy => record_start_blocked(placed, conditions::WAITING_FOR_RESOURCE, text),
        LaunchFailureKind::NoDisks => record_start_blocked(placed, conditions::NO_DISKS, text),
        LaunchFailureKind::NoGuard => record_start_blocked(placed, conditions::NO_GUARD, text),
        LaunchFailureKind::Transient => record_crash(placed, "QEMU failed to start", text, None),
    }
}

/// Nothing of the VM is left, as expected.
pub(super) fn record_stop(placed: &PlacedVm<'_>, exit: Option<QemuExit>) -> Option<HostAction> {
    let next = placed.edit_status(|fields| clear_process_fields(fields, ObservedState::Stopped, exit))?;
    let mut change = placed.put_status(placed.transaction(), next);
    if exit == Some(QemuExit::Killed)
        && let Some(decision) = host_shutdown::kill_decision(placed)
    {
        change = change.with_decision(decision);
    }
    let change = if placed.should_run() {
        record_restart_step(placed, change, "QEMU exited; starting the VM again")
    } else {
        finish_stop_operations(placed, change)
    };
    Some(placed.write_action(WriteKind::Report, change))
}

/// The VM crashed: it is restarted after a backoff, or marked as failed.
pub(super) fn record_crash(
    placed: &PlacedVm<'_>,
    what: &str,
    log_tail: &str,
    exit: Option<QemuExit>,
) -> Option<HostAction> {
    let status = &placed.status()?.value;
    let now_ms = placed.now_ms();
    let mut crashes = status.crashes_at_ms.clone();
    crashes.push(now_ms);
    let message = match log_tail.trim() {
        "" => what.to_owned(),
        words => format!("{what}; output: {words}"),
    };
    match decide_restart(placed.record.value.spec().restart, &crashes, now_ms) {
        RestartDecision::At { at_ms } => {
            let pause = format_duration(at_ms.saturating_sub(now_ms));
            let text = format!("restarting after {pause}: {message}");
            let next = placed.edit_status(|fields| {
                clear_process_fields(fields, ObservedState::Starting, exit);
                fields.crashes_at_ms = crashes;
                fields.since_ms = now_ms;
                conditions::set(&mut fields.conditions, conditions::CRASHED, text);
            })?;
            Some(placed.report_status(placed.transaction(), next))
        }
        RestartDecision::GiveUp { reason } => record_failure(placed, &format!("{reason}; {message}"), exit, crashes),
    }
}

/// Something else holds a resource that the VM needs; the start is retried soon.
pub(super) fn record_start_blocked(placed: &PlacedVm<'_>, why: &str, text: &str) -> Option<HostAction> {
    let now_ms = placed.now_ms();
    let next = placed.edit_status(|fields| {
        clear_process_fields(fields, ObservedState::Starting, None);
        fields.since_ms = now_ms;
        conditions::set(&mut fields.conditions, why, text);
    })?;
    let mut change = placed.transaction();
    // Only the user can end this wait, so the operation shows it.
    if disk_space::pool_shortage(placed).is_some() {
        change = advance_start_operations(placed, change, OperationState::Pending, text);
        change = record_restart_step(placed, change, text);
    }
    Some(placed.report_status(change, next))
}

fn record_failure(
    placed: &PlacedVm<'_>,
    reason: &str,
    exit: Option<QemuExit>,
    crashes: Vec<u64>,
) -> Option<HostAction> {
    let reason = match conditions::truncate_start(reason) {
        empty if empty.is_empty() => "failed to start".to_owned(),
        reason => reason,
    };
    let generation = placed.generation().get();
    let next = placed.edit_status(|fields| {
        let reason = reason.clone();
        clear_process_fields(fields, ObservedState::Failed { reason }, exit);
        fields.crashes_at_ms = crashes;
        // This generation failed: only a new one is worth another attempt.
        fields.generation = generation;
    })?;
    let message = failure_message(&reason, &placed.record.value.spec().name);
    let error = Reason::VmFailed.error(message);
    let state = OperationState::Failed(error);
    let change = advance_start_operations(placed, placed.transaction(), state, "the VM failed to start");
    Some(placed.report_status(change, next))
}

/// Ends the stop operations that wait for this.
fn finish_stop_operations(placed: &PlacedVm<'_>, change: Transaction) -> Transaction {
    let is_stop =
        |operation: &&Stored<Operation>| matches!(operation.value.lifecycle_kind(), Some(OperationKind::Stop { .. }));
    let stops = placed.operations().filter(is_stop).take(MAX_OPERATIONS_PER_TXN);
    stops.fold(change, |change, operation| {
        change.advance_operation(operation, OperationState::Done, "stopped", placed.now_ms())
    })
}

/// Updates the step of the restart or reboot that is in progress.
fn record_restart_step(placed: &PlacedVm<'_>, change: Transaction, step: &str) -> Transaction {
    let Some(operation) = placed
        .active_restart()
        .filter(|operation| !operation.value.is_finished())
    else {
        return change;
    };
    change.advance_operation(operation, OperationState::Running, step, placed.now_ms())
}

/// Clears the fields that describe a process, because none is left.
fn clear_process_fields(fields: &mut VmStatusFields, state: ObservedState, exit: Option<QemuExit>) {
    fields.state = state;
    fields.process = None;
    fields.qemu = None;
    fields.agent = AgentHealth::NotAsked;
    fields.guest = ReportedGuestInfo::default();
    fields.ready_since_ms = None;
    fields.conditions.clear();
    if exit.is_some() {
        fields.last_exit = exit;
    }
}

/// When the next attempt may follow one that ended; `None`: at once.
pub(super) fn next_start_ms(placed: &PlacedVm<'_>, status: &VmStatus) -> Option<u64> {
    const BUSY_RETRY_DELAY_MS: u64 = 500;
    // A file system may be unavailable for days.
    const NO_DISKS_RETRY_DELAY_MS: u64 = 5000;
    if conditions::is_waiting(status) {
        let wait_ms = match conditions::has(status, conditions::NO_DISKS) {
            true => NO_DISKS_RETRY_DELAY_MS,
            false => BUSY_RETRY_DELAY_MS,
        };
        return Some(status.since_ms.saturating_add(wait_ms).min(placed.now_ms() + wait_ms));
    }
    if !conditions::has(status, conditions::CRASHED) {
        return None;
    }
    match decide_restart(
        placed.record.value.spec().restart,
        &status.crashes_at_ms,
        placed.now_ms(),
    ) {
        RestartDecision::At { at_ms } => Some(at_ms),
        // The policy was made stricter meanwhile: the next crash is the last.
        RestartDecision::GiveUp { .. } => None,
    }
}
