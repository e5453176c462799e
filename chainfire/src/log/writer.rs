//! Submits writes to the log, and lets them share syncs.
//!
//! The underlying log writes and syncs on its own thread. A write reaches that thread directly and is acknowledged from
//! it. Writes that arrive during a flush share the next one. After the first error nothing more is written: the content
//! of the disk is then uncertain, and only reopening the log can determine it.
//!
//! Locking: `watermark` or `failure` may be locked while `running` is held, never the other way round. The sync thread
//! also locks `running`, so a holder of that lock must not wait for the thread: one call submits at most
//! `MAX_APPEND_BYTES`, for which the queue between the two always has room.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use raft_log::RaftLog;
use raft_log::api::raft_log_writer::RaftLogWriter;
use tokio::sync::oneshot;

use super::directory::LogDirectory;
use super::error::LogFailure;
use super::faults::LogFaults;
use super::flush::{FlushGroup, SyncWaiter};
use super::payload::LogTypes;
use super::watermark::{DurablePosition, Watermark};
use crate::types::{Entry, LogId};

/// The most that one call may append; half the capacity of the queue to the underlying log.
pub const MAX_APPEND_BYTES: usize = 32 * 1024 * 1024;

/// Receives the duration of each write and sync, on the thread that made it.
pub type SyncObserver = Arc<dyn Fn(Duration) + Send + Sync>;

/// The state shared by all handles to one open log.
pub struct LogWriter {
    /// `None` once closed.
    running: RwLock<Option<OpenLog>>,
    watermark: Mutex<Watermark>,
    failure: Mutex<Option<RecordedFailure>>,
    observe_sync: SyncObserver,
    faults: LogFaults,
}

struct RecordedFailure {
    reason: LogFailure,
    /// The log thread has ended, and only the underlying log knows the reason.
    is_indirect: bool,
}

/// The fields are dropped in this order: the directory may be unlocked only after the log thread has ended.
struct OpenLog {
    raft_log: RaftLog<LogTypes>,
    is_flushing: bool,
    waiting: Vec<SyncWaiter>,
    _directory: LogDirectory,
}

impl LogWriter {
    pub fn new(
        raft_log: RaftLog<LogTypes>,
        directory: LogDirectory,
        watermark: Watermark,
        observe_sync: SyncObserver,
    ) -> Self {
        Self {
            running: RwLock::new(Some(OpenLog {
                raft_log,
                is_flushing: false,
                waiting: Vec::new(),
                _directory: directory,
            })),
            watermark: Mutex::new(watermark),
            failure: Mutex::new(None),
            observe_sync,
            faults: LogFaults::from_environment(),
        }
    }

    #[cfg(feature = "faults")]
    pub fn faults(&self) -> &LogFaults {
        &self.faults
    }

    pub fn epoch(&self) -> u64 {
        self.watermark.lock().epoch()
    }

    pub fn failure(&self) -> Option<LogFailure> {
        self.resolve_root_cause();
        self.failure.lock().as_ref().map(|failure| failure.reason.clone())
    }

    /// Queries the log without waiting for pending writes.
    pub fn with_log<T>(&self, query: impl FnOnce(&RaftLog<LogTypes>) -> T) -> io::Result<T> {
        let running = self.running.read();
        let running = running.as_ref().ok_or_else(closed_error)?;
        Ok(query(&running.raft_log))
    }

    /// Reads entries from `from` up to but excluding `to`. Returns at least one if there is one, and stops before
    /// `budget_bytes` are exceeded.
    pub fn read_entries(&self, from: u64, to: u64, budget_bytes: usize) -> io::Result<Vec<Entry>> {
        self.with_log(|raft_log| {
            let mut entries = Vec::new();
            let mut bytes = 0;
            if from >= to {
                return Ok(entries);
            }
            for record in raft_log.read(from, to) {
                let (id, payload) = record?;
                bytes += payload.body_bytes();
                if !entries.is_empty() && bytes > budget_bytes {
                    break;
                }
                entries.push(payload.into_entry(id)?);
            }
            Ok(entries)
        })?
    }

    /// Submits a write. With a waiter, the write is synced and the waiter notified. Without one, it is synced together
    /// with the next write that has a waiter.
    pub fn submit_write(
        self: &Arc<Self>,
        waiter: Option<SyncWaiter>,
        write: impl FnOnce(&mut RaftLog<LogTypes>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut running = self.running.write();
        let running = running.as_mut().ok_or_else(closed_error)?;
        if let Some(failure) = self.failure.lock().as_ref() {
            return Err(failure.reason.clone().into_io());
        }
        write(&mut running.raft_log).inspect_err(|error| self.fail(error))?;
        if let Some(waiter) = waiter {
            running.waiting.push(waiter);
            running.flush(self).inspect_err(|error| self.fail(error))?;
        }
        Ok(())
    }

    /// Submits a write and waits until its sync succeeds or fails.
    pub async fn submit_and_sync(
        self: &Arc<Self>,
        write: impl FnOnce(&mut RaftLog<LogTypes>) -> io::Result<()>,
    ) -> io::Result<()> {
        let (reply, durable) = oneshot::channel();
        self.submit_write(Some(SyncWaiter::Caller(reply)), write)?;
        durable.await.unwrap_or_else(|_| Err(closed_error()))
    }

    /// Lowers the watermark before a truncation. No write may be in progress.
    pub fn lower_watermark(&self, last: Option<LogId>) -> io::Result<()> {
        self.watermark.lock().lower(last).inspect_err(|error| self.fail(error))
    }

    /// Stops all writes permanently. Keeps the first reason.
    pub fn fail(&self, error: &io::Error) {
        // The underlying log returns either the original error with its kind, or `Other` because its thread is gone.
        self.record_failure(LogFailure::from_io(error), error.kind() == io::ErrorKind::Other);
    }

    pub fn fail_with(&self, reason: LogFailure) {
        self.record_failure(reason, false);
    }

    fn record_failure(&self, reason: LogFailure, is_indirect: bool) {
        let mut failure = self.failure.lock();
        if failure.is_none() {
            tracing::error!(kind = ?reason.kind, detail = %reason.detail, "the log stopped");
            *failure = Some(RecordedFailure { reason, is_indirect });
        }
    }

    /// Replaces an indirect failure by the error that ended the log thread: a write without a waiter may have failed.
    fn resolve_root_cause(&self) {
        let is_indirect = self.failure.lock().as_ref().is_some_and(|failure| failure.is_indirect);
        if !is_indirect {
            return;
        }
        // This does not block: the thread is gone and has already stored its error.
        if let Ok(Err(error)) = self.with_log(|raft_log| raft_log.wait_worker_idle()) {
            let reason = LogFailure::from_io(&error);
            tracing::error!(kind = ?reason.kind, detail = %reason.detail, "cause of the log failure");
            *self.failure.lock() = Some(RecordedFailure {
                reason,
                is_indirect: false,
            });
        }
    }

    /// Ends the log thread and unlocks the directory. Remaining waiters get an error.
    pub fn close(&self) {
        self.resolve_root_cause();
        let running = self.running.write().take();
        if running.is_none() {
            return;
        }
        // Drop it outside the lock, because the ending thread may still need the lock.
        drop(running);
        if let Err(error) = self.watermark.lock().sync() {
            tracing::warn!(%error, "failed to sync the watermark on close");
        }
    }

    pub(super) fn record_synced(&self, mark: DurablePosition, started_at: Instant) -> io::Result<()> {
        self.faults.delay_sync();
        self.watermark.lock().raise(mark)?;
        (self.observe_sync)(started_at.elapsed());
        Ok(())
    }

    pub(super) fn flush_next(self: &Arc<Self>) {
        if let Err(error) = self.watermark.lock().sync_if_due() {
            self.fail(&error);
        }
        let mut running = self.running.write();
        let Some(running) = running.as_mut() else { return };
        running.is_flushing = false;
        if let Err(error) = running.flush(self) {
            self.fail(&error);
        }
    }
}

impl OpenLog {
    fn flush(&mut self, writer: &Arc<LogWriter>) -> io::Result<()> {
        if self.is_flushing || self.waiting.is_empty() {
            return Ok(());
        }
        let group = FlushGroup {
            writer: Arc::clone(writer),
            mark: log_position(&self.raft_log),
            waiters: std::mem::take(&mut self.waiting),
            started_at: Instant::now(),
            is_finished: false,
        };
        self.is_flushing = true;
        self.raft_log.flush(true, Some(group))
    }
}

/// The position of a log after all submitted writes are synced.
pub fn log_position(raft_log: &RaftLog<LogTypes>) -> DurablePosition {
    let state = raft_log.log_state();
    DurablePosition {
        last: state.last().map(|id| id.0),
        purged: state.purged().map(|id| id.0),
        vote: state.vote().map(|vote| vote.0),
    }
}

fn closed_error() -> io::Error {
    io::Error::other("the log is closed")
}
