//! Long-running operations: which host runs one, what happens to it after a crash, and how it ends.
//!
//! ```text
//!   admit --> pending --claim--> running --finish--> done, failed, cancelled
//! ```
//! The engine of each host carries these decisions out. Lifecycle operations need no engine: they follow the desired
//! state of a VM, and `plan` and `reconcile` end them.
//!
//! Must never: let a host commit for an operation that it no longer owns; leave an operation open for ever (I8).

pub mod action;
pub mod cancel;
pub mod drill;
pub mod environments;
pub mod patch;
pub mod plans;
pub mod replace;
pub mod shutdown;
pub mod sites;
pub mod temporary;
pub mod upgrade;
pub mod workflow;

use plasmavmc_types::{DiskTask, HostId, Operation, OperationError, OperationId, OperationState, Reason, Task};

use crate::snapshots::VmDisks;
use crate::stored::Key;
use crate::transaction::Transaction;
use crate::view::{ClusterView, Stored};
use crate::vms::lifecycle::{Rejection, default_timeout_ms, rejection};
use crate::{backups, snapshots};

const HOUR_MS: u64 = 3_600_000;
/// How long after the deadline the controller leaves it to the host to end an operation.
const DEADLINE_GRACE_MS: u64 = 600_000;

/// A human-readable summary of the result, or the error.
pub type OperationResult = Result<String, OperationError>;

pub fn cancelled_error() -> OperationError {
    Reason::OperationCancelled.error("the operation was cancelled")
}

pub fn host_lost_error() -> OperationError {
    Reason::HostLost.error("the server stopped or lost contact during the operation: try again")
}

/// The deadline is the last resort. Steps that stall have much shorter timeouts of their own.
fn timeout_ms(task: &Task) -> u64 {
    match task {
        Task::Lifecycle { kind, .. } => default_timeout_ms(*kind),
        Task::Disks {
            work: DiskTask::Snapshot { .. } | DiskTask::Revert { .. },
            ..
        } => 24 * HOUR_MS,
        // Enough for the first backup of 3 TB at 20 Mbit/s.
        _ => 14 * 24 * HOUR_MS,
    }
}

fn deadline_error(operation: &Operation, now_ms: u64) -> Option<OperationError> {
    (1..=now_ms).contains(&operation.deadline_ms).then(|| {
        let hours = operation.deadline_ms.saturating_sub(operation.created_at_ms) / HOUR_MS;
        Reason::DeadlineExceeded.error(format!("the {} timed out after {hours} hours", operation.title()))
    })
}

/// Stores a new operation for `host`. Work on the disks of an existing VM goes to the host of that VM instead.
pub fn admit_operation(
    view: &ClusterView,
    id: OperationId,
    task: Task,
    host: HostId,
    now_ms: u64,
) -> Result<Transaction, Rejection> {
    let (write, host) = match &task {
        Task::Disks {
            vm,
            name,
            work: DiskTask::Recreate { .. } | DiskTask::Open { .. } | DiskTask::Import,
        } => {
            if let Some((other, _)) = snapshots::disk_operations(view, *vm).next() {
                let message = format!("VM {name} is already being created (operation {})", other.id);
                return Err(rejection(Reason::OperationInProgress, message));
            }
            (Transaction::new(), host)
        }
        Task::Disks { vm, work, .. } => {
            let disks = VmDisks::for_vm(view, *vm)?;
            disks.admit_operation(work)?;
            let moving = match work {
                DiskTask::Move { disks: names, pool } => {
                    workflow::check_not_being_cloned(view, *vm)?;
                    Some(disks.admit_move(id, names, pool)?)
                }
                _ => None,
            };
            // Always a write, so that only one of two concurrent operations is admitted.
            (
                disks.edit_restore_points(|points| points.disk_move = moving.or(points.disk_move.take())),
                disks.host,
            )
        }
        Task::Workflow(new) => (workflow::conflict_precondition(view, new), host),
        _ => (Transaction::new(), host),
    };
    let may_run = !matches!(&task, Task::Workflow(workflow) if !drill::may_run_on(workflow, host));
    let runner = view.runner(host).filter(|_| may_run);
    // Any host can take over a workflow without a runner.
    if runner.is_none() && !matches!(task, Task::Workflow(_)) {
        let message = format!(
            "this operation requires host {}, which is unreachable",
            view.host_name(host)
        );
        return Err(rejection(Reason::HostAway, message));
    }
    let timeout_ms = timeout_ms(&task);
    Ok(write.create(Operation {
        runner,
        ..Operation::new(id, task, now_ms, timeout_ms)
    }))
}

/// The host that runs an operation, while the session in which it claimed the operation is open.
fn owning_host(view: &ClusterView, operation: &Operation) -> Option<HostId> {
    let (host, epoch) = operation.runner?;
    (view.open_session_epoch(host) == Some(epoch)).then_some(host)
}

/// Returns an operation that is open and belongs to this host.
pub fn owned_operation(
    view: &ClusterView,
    id: OperationId,
    host: HostId,
) -> Result<&Stored<Operation>, OperationError> {
    let stored = view.operations.get(&id);
    stored
        .filter(|stored| !stored.value.is_finished() && owning_host(view, &stored.value) == Some(host))
        .ok_or_else(host_lost_error)
}

/// What the engine of a host does with an operation that its process is not working on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TakeoverAction {
    Run,
    /// The work depended on a process or a client connection that is gone.
    Fail,
}

pub fn takeover_action(view: &ClusterView, operation: &Operation, host: HostId) -> Option<TakeoverAction> {
    let owner = owning_host(view, operation);
    match &operation.task {
        _ if operation.is_finished() => None,
        Task::Lifecycle { .. } => None,
        Task::Workflow(workflow) => {
            let is_free =
                owner.is_none() && drill::may_run_on(workflow, host) && view.open_session_epoch(host).is_some();
            (is_free || owner == Some(host)).then_some(TakeoverAction::Run)
        }
        _ if owner != Some(host) => None,
        Task::Disks {
            work: DiskTask::Import | DiskTask::Export,
            ..
        } => Some(TakeoverAction::Fail),
        Task::Disks { .. } | Task::Repository { .. } if operation.state == OperationState::Pending => {
            Some(TakeoverAction::Run)
        }
        _ => Some(TakeoverAction::Fail),
    }
}

/// Marks an operation as running on this host. `None`: it has ended, or belongs to another host.
pub fn claim(view: &ClusterView, id: OperationId, host: HostId, now_ms: u64) -> Option<Transaction> {
    let stored = view.operations.get(&id)?;
    takeover_action(view, &stored.value, host)?;
    let next = Operation {
        runner: Some(view.runner(host)?),
        ..stored
            .value
            .with_state(OperationState::Running, &stored.value.step, now_ms)
    };
    Some(Transaction::new().replace_operation(stored, next))
}

/// Why the work on an operation has to stop now.
pub fn abort_reason(operation: &Operation, now_ms: u64) -> Option<OperationError> {
    operation
        .cancel_requested
        .then(cancelled_error)
        .or_else(|| deadline_error(operation, now_ms))
}

/// Ends the work of a user who was removed or lost the role. A pull continues, because others may have joined it.
pub fn revocation_error(view: &ClusterView, operation: &Operation, now_ms: u64) -> Option<OperationError> {
    let refusal = workflow::requester_permissions(view, operation.requester.as_ref(), now_ms).err()?;
    (!matches!(operation.task, Task::PullImage { .. })).then(|| refusal.into())
}

/// Returns the comparison that every commit on behalf of an operation includes.
pub fn commit_precondition(
    view: &ClusterView,
    id: OperationId,
    host: HostId,
    now_ms: u64,
) -> Result<Transaction, OperationError> {
    let stored = owned_operation(view, id, host)?;
    let guard = Transaction::new().expect(Key::Operation(stored.value.id), stored.revision);
    abort_reason(&stored.value, now_ms).map_or(Ok(guard), Err)
}

/// Why the controller ends an operation in place of its host.
pub(crate) fn orphan_error(view: &ClusterView, operation: &Operation, now_ms: u64) -> Option<OperationError> {
    match (&operation.task, operation.host()) {
        _ if operation.is_finished() => None,
        (Task::Lifecycle { .. }, _) => None,
        (_, Some(host)) if owning_host(view, operation).is_none() && operation.workflow().is_none() => {
            let message = format!(
                "host {} went offline during the operation: try again",
                view.host_name(host)
            );
            Some(Reason::HostLost.error(message))
        }
        _ => deadline_error(operation, now_ms.saturating_sub(DEADLINE_GRACE_MS)),
    }
}

/// Ends an operation, together with the records that its end affects.
pub fn finish_operation(
    view: &ClusterView,
    stored: &Stored<Operation>,
    outcome: &OperationResult,
    now_ms: u64,
) -> Transaction {
    let operation = &stored.value;
    let mut ended = operation.with_state(final_state(outcome), outcome.as_deref().unwrap_or_default(), now_ms);
    let write = match (&mut ended.task, outcome) {
        (Task::Workflow(ended), _) => {
            let result = backups::rehearsal::record_end(view, ended, outcome, now_ms);
            workflow::finalize_workflow(view, ended, now_ms).merge(result.unwrap_or_default())
        }
        (Task::ApplyEnvironment { environment }, _) => environments::prune_record(view, environment),
        (
            Task::Disks {
                vm,
                work: DiskTask::Move { .. },
                ..
            },
            _,
        ) => snapshots::disk_move::end_operation(view, *vm, operation.id).unwrap_or_default(),
        (task, Err(error)) if error.is(Reason::OperationCancelled) => backups::record_cancellation(view, task, now_ms),
        // Without a recorded failure, a plan repeats an interrupted backup at once.
        (task, Err(error)) if !error.is(Reason::HostLost) => backups::record_failure(view, task, error, now_ms),
        _ => Transaction::new(),
    };
    write.replace_operation(stored, ended)
}

fn final_state(outcome: &OperationResult) -> OperationState {
    match outcome {
        Ok(_) => OperationState::Done,
        Err(error) if error.is(Reason::OperationCancelled) => OperationState::Cancelled,
        Err(error) => OperationState::Failed(error.clone()),
    }
}

/// `None` while the operation is open.
pub fn operation_result(operation: &Operation) -> Option<OperationResult> {
    match &operation.state {
        OperationState::Pending | OperationState::Running => None,
        OperationState::Done => Some(Ok(operation.step.clone())),
        OperationState::Failed(error) => Some(Err(error.clone())),
        OperationState::Cancelled => Some(Err(cancelled_error())),
    }
}

#[cfg(test)]
mod tests;
