//! Completes a flush: updates the watermark, sends the acknowledgements, and starts the next flush.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use openraft::storage::LogFlushed;
use tokio::sync::oneshot;

use super::ahead::Debt;
use super::watermark::Mark;
use super::writer::Writer;
use crate::types::TypeConfig;

/// Notified when a write is durable. If this is dropped without a notification, the write counts as failed.
pub enum Waiter {
    Append(LogFlushed<TypeConfig>),
    /// The append was acknowledged early.
    HandedOn(Debt),
    Order(oneshot::Sender<io::Result<()>>),
}

impl Waiter {
    fn answer(self, result: &io::Result<()>) {
        let result = match result {
            Ok(()) => Ok(()),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        };
        match self {
            Waiter::Append(flushed) => flushed.log_io_completed(result),
            Waiter::HandedOn(debt) if result.is_ok() => debt.pay(),
            Waiter::HandedOn(unpaid) => drop(unpaid),
            // The caller may have gone away, but the write is durable.
            Waiter::Order(answer) => drop(answer.send(result)),
        }
    }
}

/// The writes that one sync of the log makes durable.
pub struct FlushGroup {
    pub(super) writer: Arc<Writer>,
    pub(super) mark: Mark,
    pub(super) waiters: Vec<Waiter>,
    pub(super) began: Instant,
    pub(super) ended: bool,
}

impl FlushGroup {
    fn end(&mut self, result: io::Result<()>) {
        let result = result.and_then(|()| self.writer.note_synced(self.mark, self.began));
        if let Err(error) = &result {
            self.writer.fail(error);
        }
        for waiter in self.waiters.drain(..) {
            waiter.answer(&result);
        }
        if result.is_ok() {
            self.writer.flush_next();
        }
        self.ended = true;
    }
}

/// Runs on the thread that made the sync.
impl raft_log::Callback for FlushGroup {
    fn send(mut self, result: Result<(), io::Error>) {
        self.end(result);
    }
}

/// Also runs after a panic, so that no task waits forever for this flush.
impl Drop for FlushGroup {
    fn drop(&mut self) {
        if !self.ended {
            self.end(Err(io::Error::other("the log was closed before it was synced")));
        }
    }
}
