//! Takes the steps that replace the disks of a VM. [`plasmavmc_core::operations::replace`] decides them.

use std::time::Duration;

use plasmavmc_api::{ApiError, Backend};
use plasmavmc_core::operations::replace::{Replacement, StagedFiles, Step, in_transition};
use plasmavmc_core::snapshots::restore_points;
use plasmavmc_core::view::{ClusterView, HeartbeatAges};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{failpoint, new_operation_id, task};
use plasmavmc_types::{LiveRestore, ReplacedDisks, VmId};
use tokio::time::{Instant, timeout_at};

use super::{DiskOperation, disks_error};

/// For a forced stop, and from then until the replica record shows that the VM is off.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);

/// Switches a VM off, gives it the files that the operation has staged, and starts it again if it was on.
pub async fn replace_disks(operation: &DiskOperation, vm: VmId, live: Option<LiveRestore>) -> Result<String, ApiError> {
    operation.report_step("replacing disks", 0);
    // An operation that has replaced the disks must not count as cancelled.
    operation.running.make_irrevocable();
    let stop = new_operation_id();
    let replacement = Replacement {
        vm,
        operation: operation.id,
        host: operation.backend.host,
        staged: Some(StagedFiles { stop, live }),
    };
    // The renames go on, with the lock of the VM, even if this host loses the operation.
    let outcome = task::spawn(take_all_steps(operation.clone(), replacement))
        .await
        .map_err(|stopped| ApiError::Internal(stopped.to_string()))??;
    let name = operation.with_view(|view| view.vm_name(vm));
    let undo = ReplacedDisks::SNAPSHOT_NAME;
    let replaced = operation.with_view(|view| restore_points(view, vm).replaced);
    if replaced.is_some_and(|replaced| replaced.operation != operation.id) {
        return Ok(format!(
            "{outcome}; the disks of the unfinished restore are deleted, and snapshot {undo} has those from before it"
        ));
    }
    Ok(format!(
        "{outcome}; to undo this within a day, revert {name} to snapshot {undo}"
    ))
}

/// Decides the next step, and commits its transaction, if it has one.
pub async fn take_step(backend: &Backend, replacement: &Replacement) -> Result<Step, ApiError> {
    let (store, start) = (backend.with_failpoint(failpoint::ENGINE), new_operation_id());
    let decide = |view: &ClusterView, heartbeat_ages: &HeartbeatAges| {
        let step = replacement.next_step(view, heartbeat_ages, start, wall_ms())?;
        Ok::<_, ApiError>((step.transaction().cloned(), step))
    };
    match store.change(decide).await? {
        Step::GiveUp(_, refusal) => Err(refusal.into()),
        step => Ok(step),
    }
}

async fn take_all_steps(operation: DiskOperation, mut replacement: Replacement) -> Result<&'static str, ApiError> {
    let committed = commit_staged(&operation.backend, &replacement).await;
    // The VM is started again also if nothing was committed.
    replacement.staged = None;
    committed.and(rename_and_restart(&operation, &replacement).await)
}

async fn commit_staged(backend: &Backend, replacement: &Replacement) -> Result<(), ApiError> {
    let deadline = Instant::now() + STOP_TIMEOUT;
    let has_next_step = |view: &ClusterView| {
        // Only the stored data decides whether the operation waits.
        let step = replacement.next_step(view, &HeartbeatAges::default(), replacement.operation, wall_ms());
        (!matches!(step, Ok(Step::Wait))).then_some(())
    };
    while matches!(take_step(backend, replacement).await?, Step::Stop(_) | Step::Wait) {
        let waited = timeout_at(deadline, backend.wait_for(has_next_step)).await;
        waited.map_err(|_| in_transition())??;
    }
    Ok(())
}

/// What fails here is taken over by the scheduler and the maintenance of the disks, once the operation has ended.
async fn rename_and_restart(operation: &DiskOperation, replacement: &Replacement) -> Result<&'static str, ApiError> {
    loop {
        match take_step(&operation.backend, replacement).await? {
            Step::Rename => operation
                .disks
                .finish_replacement(replacement.vm)
                .await
                .map_err(disks_error)?,
            Step::Start(_) => return Ok("the VM is restarting"),
            _ => return Ok("the VM remains stopped"),
        }
    }
}
