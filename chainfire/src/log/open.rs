//! Opens a log, and validates it before the member votes or acknowledges anything.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raft_log::RaftLog;
use raft_log::api::raft_log_writer::RaftLogWriter;

use super::directory::LogDirectory;
use super::error::{OpenError, RollbackEvidence};
use super::payload::LogTypes;
use super::watermark::{DurablePosition, Watermark};
use super::writer::{LogWriter, SyncObserver, log_position};

/// The newest chunk is held in memory completely, so chunks are small. Smaller ones would sync the directory too often.
const DEFAULT_CHUNK_BYTES: usize = 4 * 1024 * 1024;
/// The cache size for older chunks.
const CACHE_BYTES: usize = 512 * 1024;
const CACHE_ENTRIES: usize = 4096;
const READ_BUFFER_BYTES: usize = 256 * 1024;

/// The paths and settings of a log.
#[derive(Clone)]
pub struct LogOptions {
    pub directory: PathBuf,
    /// Must be outside the directory, so that it survives whatever happens to the directory.
    pub watermark: PathBuf,
    /// The size at which a new chunk begins. Purging frees whole chunks.
    pub chunk_bytes: usize,
    pub observe_sync: SyncObserver,
}

impl LogOptions {
    pub fn new(directory: impl Into<PathBuf>, watermark: impl Into<PathBuf>) -> Self {
        Self {
            directory: directory.into(),
            watermark: watermark.into(),
            chunk_bytes: DEFAULT_CHUNK_BYTES,
            observe_sync: Arc::new(|_| {}),
        }
    }
}

pub(super) fn open(options: LogOptions) -> Result<LogWriter, OpenError> {
    let path = options.directory.as_path();
    let in_directory = |error| OpenError::from_io(path, error);

    let directory = LogDirectory::acquire(path)?;
    let watermark = match Watermark::load(&options.watermark) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            return Err(rollback_error(path, RollbackEvidence::WatermarkUnreadable));
        }
        loaded => loaded.map_err(in_directory)?,
    };
    directory.rewrite_suspect_chunks().map_err(in_directory)?;
    let config = raft_log_config(&directory.chunks_dir(), options.chunk_bytes).map_err(in_directory)?;
    let mut raft_log = RaftLog::<LogTypes>::open(Arc::new(config)).map_err(in_directory)?;

    check_entries(path, &raft_log)?;
    let mark = log_position(&raft_log);
    let mut watermark = match watermark {
        Some(watermark) => match watermark.position().detect_rollback(&mark) {
            Some(evidence) => return Err(rollback_error(path, evidence)),
            None => watermark,
        },
        None if mark == DurablePosition::default() => Watermark::create(&options.watermark).map_err(in_directory)?,
        None => return Err(rollback_error(path, RollbackEvidence::WatermarkMissing)),
    };
    // The process that wrote this data may not have synced it.
    raft_log.flush(true, None).map_err(in_directory)?;
    raft_log.wait_worker_idle().map_err(in_directory)?;
    watermark.begin_epoch(mark).map_err(in_directory)?;
    Ok(LogWriter::new(raft_log, directory, watermark, options.observe_sync))
}

fn rollback_error(directory: &Path, evidence: RollbackEvidence) -> OpenError {
    OpenError::RolledBack {
        directory: directory.to_path_buf(),
        evidence,
    }
}

fn raft_log_config(chunks: &Path, chunk_bytes: usize) -> io::Result<raft_log::Config> {
    let chunks = chunks
        .to_str()
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the log path must be valid UTF-8"))?;
    let mut config = raft_log::Config::new(chunks);
    config.wal.chunk_max_size = Some(chunk_bytes);
    config.wal.read_buffer_size = Some(READ_BUFFER_BYTES);
    // The writer lets appends share a sync, so a delay to batch several would only be slower.
    config.wal.flush_batch_wait = Some(Duration::ZERO);
    config.log_cache_capacity = Some(CACHE_BYTES);
    config.log_cache_max_items = Some(CACHE_ENTRIES);
    Ok(config)
}

/// Checks that the log contains all entries that its state claims, from the first unpurged one to the last. The
/// underlying log has already checked that the entries in between are consecutive.
fn check_entries(directory: &Path, raft_log: &RaftLog<LogTypes>) -> Result<(), OpenError> {
    let mark = log_position(raft_log);
    let first = mark.purged.map_or(0, |id| id.index + 1);
    let Some(last) = mark.last.filter(|last| last.index >= first) else {
        return Ok(());
    };
    for index in [first, last.index] {
        let id = match raft_log.read(index, index + 1).next() {
            Some(record) => Some(record.map_err(|error| OpenError::from_io(directory, error))?.0),
            None => None,
        };
        let is_expected = id.is_some_and(|id| index != last.index || id.0 == last);
        if !is_expected {
            return Err(OpenError::Corrupt {
                directory: directory.to_path_buf(),
                detail: format!("entry {index} of {first} to {} is missing", last.index),
            });
        }
    }
    Ok(())
}
