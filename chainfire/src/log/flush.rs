//! Completes a flush: updates the watermark, sends the acknowledgements, and starts the next flush.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use openraft::storage::IOFlushed;
use tokio::sync::oneshot;

use super::sync_gate::PendingSync;
use super::watermark::DurablePosition;
use super::writer::LogWriter;
use crate::types::TypeConfig;

/// Notified when a write is durable. If this is dropped without a notification, the write counts as failed.
pub enum SyncWaiter {
    /// An append without entries has no pending sync.
    Append(IOFlushed<TypeConfig>, Option<PendingSync>),
    Caller(oneshot::Sender<io::Result<()>>),
}

impl SyncWaiter {
    fn notify(self, result: &io::Result<()>) {
        let result = match result {
            Ok(()) => Ok(()),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        };
        match self {
            SyncWaiter::Append(flushed, pending) => {
                if let Some(pending) = pending.filter(|_| result.is_ok()) {
                    pending.confirm();
                }
                flushed.io_completed(result);
            }
            // The caller may have gone away, but the write is durable.
            SyncWaiter::Caller(reply) => drop(reply.send(result)),
        }
    }
}

/// The writes that one sync of the log makes durable.
pub struct FlushGroup {
    pub(super) writer: Arc<LogWriter>,
    pub(super) mark: DurablePosition,
    pub(super) waiters: Vec<SyncWaiter>,
    pub(super) started_at: Instant,
    pub(super) is_finished: bool,
}

impl FlushGroup {
    fn complete_flush(&mut self, result: io::Result<()>) {
        let result = result.and_then(|()| self.writer.record_synced(self.mark, self.started_at));
        if let Err(error) = &result {
            self.writer.fail(error);
        }
        for waiter in self.waiters.drain(..) {
            waiter.notify(&result);
        }
        if result.is_ok() {
            self.writer.flush_next();
        }
        self.is_finished = true;
    }
}

/// Runs on the thread that made the sync.
impl raft_log::Callback for FlushGroup {
    fn send(mut self, result: Result<(), io::Error>) {
        self.complete_flush(result);
    }
}

/// Also runs after a panic, so that no task waits forever for this flush.
impl Drop for FlushGroup {
    fn drop(&mut self) {
        if !self.is_finished {
            self.complete_flush(Err(io::Error::other("the log was closed before it was synced")));
        }
    }
}
