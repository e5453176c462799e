//! The operations on disks and repositories that this host carries out, and the scheduler of backup plans.
//!
//! Must never: stop a VM before everything that could refuse has been checked.

mod backups;
mod disk_move;
mod replace;
mod repository;
mod restore;
mod scrub;
mod snapshots;
pub mod transfer;

use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt;
use plasmavmc_api::{ApiError, Backend};
use plasmavmc_core::backups as plans;
use plasmavmc_core::operations::action::VmAction;
use plasmavmc_core::operations::host_lost_error;
use plasmavmc_core::operations::replace::Replacement;
use plasmavmc_core::operations::temporary::delete_expired;
use plasmavmc_core::snapshots::expire_replaced_disks;
use plasmavmc_core::view::{ClusterView, HeartbeatAges};
use plasmavmc_core::vms::lifecycle::Rejection;
use plasmavmc_disks::backup_worker::WorkerSetup;
use plasmavmc_disks::layers::{DiskManager, DisksError};
use plasmavmc_store::clock::{next_tick, utc_offset_s, wall_ms};
use plasmavmc_store::{RunningOperation, Transaction, failpoint, new_operation_id};
use plasmavmc_types::{DiskTask, OperationError, OperationId, OperationKind, RepositoryTask, Task};
use tokio::time::sleep_until;

pub use self::repository::record_faults;

/// How often plans are looked at.
const SCHEDULER_INTERVAL: Duration = Duration::from_secs(1);

/// An operation on disks or a repository that this host runs. Clones share it.
#[derive(Debug, Clone)]
pub struct DiskOperation {
    backend: Backend,
    pub disks: DiskManager,
    pub id: OperationId,
    pub running: Arc<RunningOperation>,
}

impl DiskOperation {
    pub fn new(backend: &Backend, disks: &DiskManager, running: RunningOperation) -> Self {
        Self {
            backend: backend.clone(),
            disks: disks.clone(),
            id: running.id,
            running: Arc::new(running),
        }
    }

    pub fn backend(&self) -> &Backend {
        &self.backend
    }

    fn worker_setup(&self) -> &WorkerSetup {
        &self.disks.context.backup_workers
    }

    fn with_view<T>(&self, reader: impl FnOnce(&ClusterView) -> T) -> T {
        self.backend.cache.read(reader)
    }

    pub fn report_step(&self, step: impl Into<String>, total_bytes: u64) {
        self.running.reporter.begin_step(step, total_bytes);
    }

    pub fn add_progress(&self, bytes: usize) {
        self.running.reporter.add_done_bytes(bytes);
    }

    pub async fn commit(
        &self,
        decide: impl Fn(&ClusterView) -> Result<Transaction, OperationError> + Send + Sync,
    ) -> Result<(), ApiError> {
        self.running.commit::<ApiError>(|view| Ok(decide(view)?)).await
    }

    /// Does the work, and then removes the files that it has staged and not used.
    pub async fn run(&self, work: impl Future<Output = Result<String, OperationError>> + Send) -> Result<(), ApiError> {
        // The conversion makes one short line of the message.
        let work = work.map_err(|error| OperationError::from(ApiError::Failed(error)));
        let outcome = self.running.run(work).await;
        self.disks.remove_stale_files().await;
        Ok(outcome.map(drop)?)
    }
}

pub async fn run(operation: DiskOperation, task: Task) {
    // The record of the operation has the outcome.
    let _ = operation.run(execute_task(&operation, &task)).await;
}

/// Stores the lifecycle operation that `begin` makes from its id and the time, and does not wait for it.
async fn begin_lifecycle_operation(
    backend: &Backend,
    begin: impl Fn(&ClusterView, &HeartbeatAges, OperationId, u64) -> Result<Transaction, Rejection> + Send + Sync,
) -> Result<(), ApiError> {
    let (store, id) = (backend.with_failpoint(failpoint::ORDER), new_operation_id());
    let decide = |view: &ClusterView, heartbeat_ages: &HeartbeatAges| {
        let write = begin(view, heartbeat_ages, id, wall_ms())?;
        Ok::<_, ApiError>((Some(write.requested_by(backend.requester.as_ref())), ()))
    };
    store.change(decide).await
}

async fn begin_vm_action(backend: &Backend, action: VmAction) -> Result<(), ApiError> {
    begin_lifecycle_operation(backend, |view, ages, id, now_ms| action.begin(view, ages, id, now_ms)).await
}

/// Starts the operations that are due in backup plans, and removes what has expired.
pub async fn run_scheduler(backend: Backend) {
    let backend = &backend;
    loop {
        sleep_until(next_tick(SCHEDULER_INTERVAL)).await;
        // A refusal that lasts becomes an event. Until then, the VM shows the operation or the stop that is in the way.
        for left in backend.cache.read(|view| Replacement::abandoned(view, backend.host)) {
            if let Err(error) = replace::take_step(backend, &left).await {
                tracing::debug!(vm = %left.vm, %error, "VM restart is still pending");
            }
        }
        // What is not deleted in time becomes a problem in the status.
        let expire = |view: &ClusterView| expire_replaced_disks(view, backend.host, wall_ms());
        if backend.cache.read(expire).is_some()
            && let Err(error) = backend.change(|view| Ok(expire(view))).await
        {
            tracing::debug!(%error, "removal of replaced disks postponed");
        }
        // Whatever keeps backups from beginning shows when they are overdue.
        if let Err(error) = start_due_operation(backend).await {
            tracing::debug!(%error, "failed to start a scheduled operation");
        }
        // Until it is paused, its problem says that it still runs.
        for vm in backend
            .cache
            .read(|view| plans::transfer::vms_to_pause(view, backend.host))
        {
            if let Err(error) = begin_vm_action(backend, VmAction::new(vm, OperationKind::Pause)).await {
                tracing::debug!(%vm, %error, "pause of a VM of another cluster postponed");
            }
        }
        // A rehearsal fails if they stay.
        let remove = |view: &ClusterView| plans::rehearsal::remove_network(view, backend.host);
        if backend.cache.read(remove).is_some()
            && let Err(error) = backend.change(|view| Ok(remove(view))).await
        {
            tracing::debug!(%error, "removal of a network of a rehearsal postponed");
        }
        let expired_vms = |view: &ClusterView| plans::temporary::expired_vms(view, backend.host, wall_ms());
        for vm in backend.cache.read(expired_vms) {
            let deletion = begin_lifecycle_operation(backend, |view, ages, id, now_ms| {
                delete_expired(view, ages, vm, id, now_ms)
            });
            if let Err(error) = deletion.await {
                tracing::debug!(%vm, %error, "deletion of a temporary VM postponed");
            }
        }
    }
}

async fn start_due_operation(backend: &Backend) -> Result<(), ApiError> {
    let due = |view: &ClusterView| {
        plans::schedule::next_due_task(view, backend.host, wall_ms(), |zone| utc_offset_s(zone).unwrap_or(0))
    };
    let is_due = backend.cache.read(|view| due(view).is_some());
    let decide = |view: &ClusterView| {
        let Some(task) = due(view) else { return Ok(None) };
        let write = backend.admit_operation(view, new_operation_id(), task.clone(), backend.host)?;
        Ok(Some(match &task {
            Task::Repository { target, work } => plans::edit_target(view, target, write, |it| match work {
                RepositoryTask::Prune => it.pruned_at_ms = wall_ms(),
                _ => it.checked_at_ms = Some(wall_ms()),
            }),
            _ => write,
        }))
    };
    if is_due { backend.change(decide).await } else { Ok(()) }
}

/// Returns a summary of the result for users.
async fn execute_task(operation: &DiskOperation, task: &Task) -> Result<String, OperationError> {
    match task {
        Task::Disks { vm, name, work } => match work {
            DiskTask::Snapshot { snapshot, description } => {
                snapshots::take(operation, *vm, snapshot, description).await
            }
            DiskTask::Revert { snapshot, .. } => snapshots::revert(operation, *vm, snapshot).await,
            DiskTask::Backup { target, plan } => backups::write_backup(operation, *vm, target, plan.as_ref()).await,
            DiskTask::Restore {
                target,
                backup,
                is_live,
                ..
            } => restore::restore_in_place(operation, *vm, (target, backup, *is_live)).await,
            DiskTask::Recreate {
                target,
                backup,
                is_live,
                ..
            } => restore::restore_as_new_vm(operation, (*vm, name), work, (target, backup, *is_live)).await,
            DiskTask::Open { target, backup, .. } => {
                restore::restore_as_new_vm(operation, (*vm, name), work, (target, backup, true)).await
            }
            DiskTask::Move { .. } => disk_move::run(operation, *vm).await,
            DiskTask::Scrub | DiskTask::AcceptDamage => scrub::run(operation, *vm).await,
            DiskTask::Test { target } => restore::test_backup(operation, *vm, target).await,
            // These are run by the RPC that owns their stream.
            DiskTask::Export | DiskTask::Import => Err(host_lost_error()),
        },
        Task::Repository { target, work } => repository::prune_or_check(operation, target, *work).await,
        _ => Err(host_lost_error()),
    }
}

fn with_notes(outcome: &str, notes: impl IntoIterator<Item = String>) -> String {
    let parts: Vec<String> = std::iter::once(outcome.to_owned()).chain(notes).collect();
    parts.join("; ")
}

pub fn disks_error(error: DisksError) -> ApiError {
    ApiError::Rejected(error.into())
}
