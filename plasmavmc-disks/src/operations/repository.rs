//! Prunes and checks a repository.

use plasmavmc_api::ApiError;
use plasmavmc_api::backups::targets::repository;
use plasmavmc_core::backups;
use plasmavmc_storage::backups::{Request, Worker};
use plasmavmc_store::Transaction;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::{BackupTarget, RepositoryWork, ShortName};

use super::{DiskJob, repository_error};

pub async fn maintain(job: &DiskJob, target: &ShortName, work: RepositoryWork) -> Result<String, ApiError> {
    let (request, step, done, word) = match work {
        RepositoryWork::Prune => (
            Request::Prune,
            "pruning unused data",
            "unused data pruned",
            "its pruning",
        ),
        RepositoryWork::Check { reads_data } => {
            let (done, word) = match reads_data {
                true => ("no errors found", "its "),
                false => ("no errors found in the metadata; the data was not read", "its check"),
            };
            (Request::Check { reads_data }, "checking the repository", done, word)
        }
        RepositoryWork::WeeklyCheck => {
            let (part, parts) = (backups::part_to_check(wall_ms()), backups::CHECK_PARTS);
            let done = "no errors found in the metadata or the sampled data";
            (
                Request::CheckPart { part, parts },
                "checking the repository",
                done,
                "its check",
            )
        }
    };
    job.step(step, 0);
    job.backend().catch_up().await?;
    if work == RepositoryWork::Prune && job.backend().cache.read(|view| backups::is_written(view, target)) {
        return Ok("postponed because a backup is in progress".to_owned());
    }
    Worker::start(&repository(job.backend(), target)?, request)
        .await
        .map_err(repository_error)?
        .done()
        .await
        .map_err(repository_error)?;
    // Only a check that reads as much shows that the damage is gone which a check has found.
    let clear = |target: &mut BackupTarget| {
        if target.problem.starts_with(word) {
            target.problem.clear();
        }
    };
    job.commit(|view| Ok(backups::edit_target(view, target, Transaction::new(), clear)))
        .await?;
    Ok(done.to_owned())
}
