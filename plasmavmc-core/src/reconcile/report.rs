//! Writes the observed state of a VM to its status.

use plasmavmc_types::{
    AgentHealth, HaPolicy, ObservedState, Operation, OperationKind, OperationState, PauseCause, QemuExit, Replica,
    ReplicaState, VmStatus,
};

use super::commands::GUEST_SHUTDOWN_GRACE_MS;
use super::context::{PlacedVm, is_exit_recorded};
use super::input::{MachineActivity, MachinePhase, ObservedMachine};
use super::start::retry_soon;
use super::{HostAction, devices, disk_space, exits, hang, migrate};
use crate::transaction::{MAX_OPERATIONS_PER_TXN, Transaction};
use crate::view::Stored;
use crate::vms::conditions;
use crate::vms::lifecycle::migrates_paused;

/// How long a guest with an unresponsive agent may take to power off after the operation was abandoned, for example
/// while it installs updates.
const SLOW_SHUTDOWN_GRACE_MS: u64 = 30 * 60_000;
/// The maximum time until a guest resumes after a replica has left the in-sync set.
const REPLICA_DETACH_GRACE_MS: u64 = 2000;
/// A replica whose disk hangs is dropped within a third of this. A longer pause is reported, whatever its cause.
const MAX_HIDDEN_PAUSE_MS: u64 = 30_000;

/// Returns the status update for the VM, if one is needed.
pub(super) fn next_status_update(placed: &PlacedVm<'_>) -> Option<HostAction> {
    let status = &placed.status()?.value;
    if let Some(machine) = placed.machine() {
        return match machine.observed {
            MachinePhase::Exited(_) if is_exit_recorded(status) => None,
            MachinePhase::Exited(how) => exits::record_exit(placed, how, &machine.log_tail),
            _ if waits_for_replica(placed, machine) => Some(retry_soon(placed)),
            _ => report_live_machine(placed, status, machine),
        };
    }
    let failure = placed.launch_failure();
    if let Some(failure) = failure.filter(|_| placed.context.local.activity == Some(MachineActivity::Launch)) {
        let text = format!("its start is cancelled, but QEMU could not be killed: {}", failure.text);
        return report_stray_process(placed, status, text);
    }
    // The machine of another attempt is cleared first.
    let is_occupied = placed.context.machine().is_some()
        || matches!(
            placed.context.local.activity,
            Some(MachineActivity::Launch | MachineActivity::CreateDisks)
        );
    if is_occupied {
        return None;
    }
    if let Some(why) = &placed.context.local.adoption_failure {
        let text = format!("a process of the VM is running on this host and could not be adopted: {why}");
        return report_stray_process(placed, status, text);
    }
    if let Some(failure) = failure.filter(|_| !is_exit_recorded(status)) {
        return exits::record_launch_failure(placed, failure);
    }
    match &status.state {
        ObservedState::Stopped => None,
        ObservedState::Starting if status.process.is_none() => {
            (!placed.may_start_here()).then(|| exits::record_stop(placed, None))?
        }
        ObservedState::Failed { .. } if status.process.is_none() => {
            (!placed.should_run()).then(|| exits::record_stop(placed, None))?
        }
        // The status names a process, and there is none.
        _ => exits::record_exit(placed, QemuExit::Unseen, ""),
    }
}

/// Whether a write failed because a replica is being detached. The guest resumes shortly, and no disk needs repair. If
/// the local disk failed, the VM fails over to the replica, unless its HA policy forbids that.
fn waits_for_replica(placed: &PlacedVm<'_>, machine: &ObservedMachine) -> bool {
    let has_failed = machine.observed == MachinePhase::Paused(PauseCause::IoError)
        && placed.context.local.halted_for_ms < MAX_HIDDEN_PAUSE_MS;
    let may_move = placed.record.value.spec().ha != HaPolicy::Off;
    let leaves = |copy: &Replica| match copy.state {
        ReplicaState::InSync => may_move,
        _ => placed.now_ms().abs_diff(copy.left_at_ms) < REPLICA_DETACH_GRACE_MS,
    };
    let replicas = &placed.context.vm.stored.replicas;
    let mut copies = replicas.iter().flat_map(|copies| &copies.value.replicas);
    has_failed && copies.any(|(host, copy)| *host != placed.context.snapshot.host && leaves(copy))
}

fn observed_state(placed: &PlacedVm<'_>, status: &VmStatus, machine: &ObservedMachine) -> Option<ObservedState> {
    Some(match machine.observed {
        // Its guest will execute soon.
        MachinePhase::Prepared | MachinePhase::Exited(_) => return None,
        MachinePhase::Running | MachinePhase::Rebooting => ObservedState::Running,
        MachinePhase::Paused(cause) => ObservedState::Paused { cause },
        // After a failed migration, only the status knows that the guest was paused.
        MachinePhase::Frozen if migrates_paused(&placed.context.vm.stored) => status.state.clone(),
        // Only the status knows that the guest still has to be resumed.
        MachinePhase::Frozen if placed.context.vm.stored.is_arriving() => ObservedState::Migrating,
        MachinePhase::Frozen => ObservedState::Frozen,
        MachinePhase::Stopping | MachinePhase::PoweredOff | MachinePhase::Terminating => ObservedState::Stopping,
        MachinePhase::Unreachable => status.state.clone(),
    })
}

/// Reports the state of a machine whose process exists, if it differs from the stored status.
fn report_live_machine(placed: &PlacedVm<'_>, status: &VmStatus, machine: &ObservedMachine) -> Option<HostAction> {
    let state = observed_state(placed, status, machine)?;
    let keeps_marks = placed.active_restart().is_some()
        || placed.context.vm.cold_migration_stop.is_some()
        || may_still_power_off(placed, machine);
    let texts = condition_texts(placed, status, machine, &state);
    let is_settled = devices::is_hotplug_done(placed, machine);
    // The specification may ask for something else by now.
    let desired = placed.record.value.spec().ready_when.as_ref();
    let ready = machine.ready.as_ref().filter(|(probed, _)| Some(probed) == desired);
    let ready_since = ready.map(|(_, since_ms)| *since_ms);
    let next = placed.edit_status(|fields| {
        fields.state = state;
        if is_settled {
            fields.generation = placed.generation().get();
        }
        // Only at its start: the variables do not move to a first volume that is plugged in later.
        if let Some(runs) = machine.spec.as_ref().filter(|_| status.process.is_none()) {
            fields.firmware = runs.firmware_parts();
        }
        fields.process = machine.process.or(fields.process);
        // Until a guest has arrived, this says whether it was paused at the source.
        if fields.state != ObservedState::Migrating {
            fields.qemu = machine.qemu.clone();
        }
        fields.agent = machine.agent;
        fields.lacks_replica_support = machine.lacks_replica_support;
        fields.guest.clone_from(&machine.guest);
        fields.ready_since_ms = ready_since;
        // The specification may have changed between the claim and the launch.
        if let Some((claimed_mb, runs)) = fields.memory_mb.as_mut().zip(machine.spec.as_ref()) {
            *claimed_mb = runs.memory_mb;
        }
        fields
            .conditions
            .retain(|condition| keeps_marks && conditions::is_operation_marker(condition));
        fields.conditions.extend(machine.conditions.iter().cloned());
        for (name, text) in texts {
            if let Some(text) = text {
                conditions::set(&mut fields.conditions, name, text);
            }
        }
    })?;
    if next == *status {
        return None;
    }
    let is_up = matches!(next.state, ObservedState::Running | ObservedState::Paused { .. });
    let mut change = placed.transaction();
    if is_up {
        let step = match next.state {
            ObservedState::Paused { .. } => "paused",
            _ => "running",
        };
        change = advance_start_operations(placed, change, OperationState::Done, step);
        change = migrate::finish_operation(placed, change);
        change = change.finished_on(Some((placed.context.snapshot.host, placed.session().epoch)));
    }
    Some(placed.report_status(change, next))
}

/// The conditions that this host derives for a machine, each with its text if it applies.
fn condition_texts(
    placed: &PlacedVm<'_>,
    status: &VmStatus,
    machine: &ObservedMachine,
    state: &ObservedState,
) -> [(&'static str, Option<String>); 6] {
    let waits = disk_space::low_space_message(placed, status, machine);
    let kept_paused = conditions::text_of(status, conditions::KEPT_PAUSED).filter(|_| *state != ObservedState::Running);
    let pending_restart = devices::pending_changes_message(placed, machine);
    let retried = devices::retried_changes_message(placed, machine);
    let not_removed = devices::unplug_failure_message(placed, machine);
    let silence = hang::silence_message(placed, status, machine);
    [
        (conditions::NO_SPACE, waits),
        (conditions::RESTART_REQUIRED, pending_restart),
        (conditions::CHANGE_RETRIED, retried),
        (conditions::DEVICE_NOT_REMOVED, not_removed),
        (conditions::MONITOR_UNRESPONSIVE, silence),
        (conditions::KEPT_PAUSED, kept_paused.map(str::to_owned)),
    ]
}

/// Whether the guest may still power off because of an abandoned restart or reboot. Its agent may keep responding for a
/// while. A later response shows that the guest stays up, so a power-off after that is intentional.
fn may_still_power_off(placed: &PlacedVm<'_>, machine: &ObservedMachine) -> bool {
    let grace_ms = match machine.agent {
        AgentHealth::Responding => GUEST_SHUTDOWN_GRACE_MS,
        _ => SLOW_SHUTDOWN_GRACE_MS,
    };
    let given_up = placed.context.vm.restart_failed_at_ms;
    given_up.is_some_and(|at_ms| placed.now_ms() < at_ms.saturating_add(grace_ms))
}

/// Reports a process that the server could not adopt or kill. No second process is started, and the status says why.
fn report_stray_process(placed: &PlacedVm<'_>, status: &VmStatus, text: String) -> Option<HostAction> {
    let next = placed.edit_status(|fields| conditions::set(&mut fields.conditions, conditions::NOT_ADOPTED, text))?;
    if next == *status {
        return None;
    }
    Some(placed.report_status(placed.transaction(), next))
}

/// Updates or ends the operations that wait for the VM to start.
pub(super) fn advance_start_operations(
    placed: &PlacedVm<'_>,
    change: Transaction,
    state: OperationState,
    step: &str,
) -> Transaction {
    let starts = |operation: &&Stored<Operation>| operation.value.lifecycle_kind_matches(OperationKind::starts_vm);
    let starts = placed.operations().filter(starts).take(MAX_OPERATIONS_PER_TXN);
    starts.fold(change, |change, operation| {
        change.advance_operation(operation, state.clone(), step, placed.now_ms())
    })
}
