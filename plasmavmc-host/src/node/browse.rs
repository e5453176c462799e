//! Streams the files of a backup from a worker to a client.

use std::time::Duration;

use futures::{StreamExt, stream};
use plasmavmc_api::ApiError;
use plasmavmc_api::transfer::TransferStream;
use plasmavmc_backup_protocol::{BackupError, FileEntry, WorkerFrame, WorkerRequest};
use plasmavmc_disks::backup_worker::{BackupWorker, WorkerSetup, repository_error, unexpected_frame};
use plasmavmc_proto::api::{BackupFile, BrowseBackupRequest, BrowseBackupResponse};
use plasmavmc_types::{Reason, Repository};
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Each worker holds the index of the repository in memory.
static WORKERS: Semaphore = Semaphore::const_new(4);
/// A worker keeps reporting that it is alive while a damaged file system holds it in a loop.
const FRAME_TIMEOUT: Duration = Duration::from_secs(300);

pub async fn open(
    repository: &Repository,
    setup: &WorkerSetup,
    BrowseBackupRequest {
        id, path, with_content, ..
    }: BrowseBackupRequest,
) -> Result<TransferStream<BrowseBackupResponse>, ApiError> {
    let permit = WORKERS.try_acquire().map_err(|_| {
        Reason::TooManyOperations.error("too many files are being read from backups: try again when one is done")
    })?;
    let worker = BackupWorker::start(repository, setup, WorkerRequest::Browse { id, path, with_content }).await?;
    let responses = stream::try_unfold((worker, permit), |(mut worker, permit)| async {
        let response = next_response(&mut worker).await?;
        Ok(response.map(|response| (response, (worker, permit))))
    });
    Ok(responses.boxed())
}

async fn next_response(worker: &mut BackupWorker) -> Result<Option<BrowseBackupResponse>, ApiError> {
    let late = |_| BackupError::File("timed out: the file system may be damaged".to_owned());
    let received = timeout(FRAME_TIMEOUT, worker.receive_frame()).await;
    let (frame, data) = received.map_err(late).map_err(repository_error)??;
    let file = match frame {
        WorkerFrame::Entry(FileEntry {
            name,
            kind,
            size_bytes,
            modified_at_ms,
        }) => Some(BackupFile {
            name,
            kind,
            size_bytes,
            modified_at_ms,
        }),
        WorkerFrame::Block(_) => None,
        WorkerFrame::Done => return Ok(None),
        other => return Err(unexpected_frame(&other).into()),
    };
    Ok(Some(BrowseBackupResponse { file, data }))
}
