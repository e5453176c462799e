//! Prunes and checks a repository, and records the faults that any worker finds in one.

use std::time::Duration;

use plasmavmc_api::Backend;
use plasmavmc_api::backups::targets::repository;
use plasmavmc_backup_protocol::{BackupError, WorkerRequest};
use plasmavmc_core::backups::{self, faults};
use plasmavmc_disks::backup_worker::{BackupWorker, FaultInbox, WorkerSetup, repository_error};
use plasmavmc_store::clock::{next_tick, wall_ms};
use plasmavmc_types::{OperationError, Reason, RepositoryFaults, RepositoryTask, ShortName};
use tokio::time::sleep_until;

use super::{DiskOperation, with_notes};

const RECORD_INTERVAL: Duration = Duration::from_secs(1);

/// The request, and what its success means.
fn worker_request(work: RepositoryTask) -> (WorkerRequest, &'static str) {
    match work {
        RepositoryTask::Prune => (WorkerRequest::Prune, "unused data pruned"),
        RepositoryTask::Check { reads_data: true } => (WorkerRequest::Check { reads_data: true }, "no errors found"),
        RepositoryTask::Check { reads_data: false } => {
            let done = "no errors found in the metadata; the data was not read";
            (WorkerRequest::Check { reads_data: false }, done)
        }
        RepositoryTask::WeeklyCheck => {
            let part = backups::weekly_check_subset(wall_ms());
            let parts = backups::WEEKS_PER_FULL_CHECK;
            let done = "no errors found in the metadata or the sampled data";
            (WorkerRequest::CheckPart { part, parts }, done)
        }
    }
}

pub async fn prune_or_check(
    operation: &DiskOperation,
    target: &ShortName,
    work: RepositoryTask,
) -> Result<String, OperationError> {
    let prunes = work == RepositoryTask::Prune;
    let step = if prunes {
        "pruning unused data"
    } else {
        "checking the repository"
    };
    operation.report_step(step, 0);
    operation.backend().catch_up().await?;
    if prunes && operation.with_view(|view| backups::is_backup_running(view, target)) {
        return Ok("postponed because a backup is in progress".to_owned());
    }
    let repository = repository(operation.backend(), target.as_str())?;
    let expected = operation.with_view(|view| faults::expected_backups(view, target));
    let inventory = BackupWorker::list(&repository, operation.worker_setup()).await?;
    operation.backend().catch_up().await?;
    let missing = operation.with_view(|view| faults::missing_backups(view, target, &expected, &inventory));
    if prunes && !missing.is_empty() {
        record(operation, target, &missing).await?;
        return Err(repository_error(BackupError::Faulty(missing)).into());
    }
    if prunes && !operation.with_view(|view| backups::transfer::may_prune(view, target, &inventory)) {
        operation
            .commit(|view| Ok(faults::record_skipped_pruning(view, target)))
            .await?;
        return Ok("skipped, because the backups belong to another cluster".to_owned());
    }
    let (request, done) = worker_request(work);
    // No cache, and an inbox of its own.
    let setup = WorkerSetup::default();
    let outcome = BackupWorker::run_request(&repository, &setup, request).await;
    let mut found = missing.clone();
    found.extend(setup.faults.take().values().flat_map(RepositoryFaults::iter).cloned());
    match &outcome {
        // It has not seen everything, so it clears nothing.
        Err(error) if error.reason != Reason::RepositoryDamaged => record(operation, target, &found).await?,
        _ => {
            operation
                .commit(|view| Ok(faults::record_survey(view, target, work, &found)))
                .await?
        }
    }
    outcome?;
    if !missing.is_empty() {
        return Err(repository_error(BackupError::Faulty(found)).into());
    }
    Ok(with_notes(done, (!found.is_empty()).then(|| found.to_string())))
}

async fn record(operation: &DiskOperation, target: &ShortName, found: &RepositoryFaults) -> Result<(), OperationError> {
    let backend = operation.backend();
    Ok(backend.change(|view| Ok(faults::record(view, target, found))).await?)
}

/// Stores what backups and restores have come across. A restore that has found a good copy says nothing itself.
pub async fn record_faults(backend: Backend, inbox: FaultInbox) {
    loop {
        sleep_until(next_tick(RECORD_INTERVAL)).await;
        for (url, found) in inbox.take() {
            let mut targets = backend.cache.read(|view| view.backup_targets.clone());
            targets.retain(|_, target| target.value.repository.url == url);
            for name in targets.keys() {
                // Without a quorum, the next round tries again.
                if backend
                    .change(|view| Ok(faults::record(view, name, &found)))
                    .await
                    .is_err()
                {
                    inbox.add(&url, found.iter().cloned());
                }
            }
        }
    }
}
