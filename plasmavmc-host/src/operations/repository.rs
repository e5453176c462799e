//! Prunes and checks a repository.

use plasmavmc_api::backups::targets::repository;
use plasmavmc_backup_protocol::WorkerRequest;
use plasmavmc_core::backups;
use plasmavmc_disks::backup_worker::BackupWorker;
use plasmavmc_store::Transaction;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::{BackupTarget, OperationError, RepositoryTask, ShortName};

use super::DiskJob;

pub async fn prune_or_check(job: &DiskJob, target: &ShortName, work: RepositoryTask) -> Result<String, OperationError> {
    let (request, done, problem_prefix) = match work {
        RepositoryTask::Prune => (WorkerRequest::Prune, "unused data pruned", "its pruning"),
        RepositoryTask::Check { reads_data } => {
            let (done, problem_prefix) = match reads_data {
                true => ("no errors found", "its "),
                false => ("no errors found in the metadata; the data was not read", "its check"),
            };
            (WorkerRequest::Check { reads_data }, done, problem_prefix)
        }
        RepositoryTask::WeeklyCheck => {
            let (part, parts) = (backups::weekly_check_subset(wall_ms()), backups::WEEKS_PER_FULL_CHECK);
            let done = "no errors found in the metadata or the sampled data";
            (WorkerRequest::CheckPart { part, parts }, done, "its check")
        }
    };
    match work {
        RepositoryTask::Prune => job.report_step("pruning unused data", 0),
        RepositoryTask::Check { .. } | RepositoryTask::WeeklyCheck => job.report_step("checking the repository", 0),
    }
    job.backend().catch_up().await?;
    if work == RepositoryTask::Prune && job.with_view(|view| backups::is_backup_running(view, target)) {
        return Ok("postponed because a backup is in progress".to_owned());
    }
    BackupWorker::run_request(&repository(job.backend(), target)?, request).await?;
    // A problem found by a check is cleared only by a check that is at least as thorough.
    let clear = |target: &mut BackupTarget| {
        if target.problem.starts_with(problem_prefix) {
            target.problem.clear();
        }
    };
    job.commit(|view| Ok(backups::edit_target(view, target, Transaction::new(), clear)))
        .await?;
    Ok(done.to_owned())
}
