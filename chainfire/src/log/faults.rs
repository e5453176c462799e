//! Injects faults: a slow disk, and a log that acknowledges data before it is written.
//!
//! The broken log proves that the tests detect one. The faults are compiled only with the feature `faults`; without it,
//! this module does nothing.

#[cfg(feature = "faults")]
use std::{
    io,
    sync::Arc,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

#[cfg(feature = "faults")]
use openraft::storage::IOFlushed;
#[cfg(feature = "faults")]
use raft_log::api::raft_log_writer::RaftLogWriter;

#[cfg(feature = "faults")]
use super::payload::{StoredLogId, StoredPayload};
#[cfg(feature = "faults")]
use super::{flush::SyncWaiter, writer::LogWriter};
#[cfg(feature = "faults")]
use crate::types::TypeConfig;

/// The faults requested by environment variables.
#[derive(Debug, Default)]
pub struct LogFaults {
    #[cfg(feature = "faults")]
    delay: Duration,
    #[cfg(feature = "faults")]
    acks_before_sync: bool,
    #[cfg(feature = "faults")]
    write_is_due: AtomicBool,
}

#[cfg(not(feature = "faults"))]
impl LogFaults {
    pub fn from_environment() -> Self {
        Self {}
    }

    pub fn delay_sync(&self) {}
}

#[cfg(feature = "faults")]
impl LogFaults {
    /// `CHAINFIRE_FAULT_LOG_DELAY_MS`: delays each sync by this time. `CHAINFIRE_FAULT_BREAK=ack-before-fsync`:
    /// acknowledges appends before they are written.
    pub fn from_environment() -> Self {
        let delay_ms = std::env::var("CHAINFIRE_FAULT_LOG_DELAY_MS")
            .ok()
            .and_then(|text| text.parse().ok())
            .unwrap_or(0);
        Self {
            delay: Duration::from_millis(delay_ms),
            acks_before_sync: std::env::var("CHAINFIRE_FAULT_BREAK").is_ok_and(|name| name == "ack-before-fsync"),
            write_is_due: AtomicBool::new(false),
        }
    }

    /// Called once for each data sync.
    #[expect(clippy::disallowed_methods, reason = "a slow disk blocks the thread that syncs")]
    pub fn delay_sync(&self) {
        if !self.delay.is_zero() {
            std::thread::sleep(self.delay);
        }
    }

    pub fn acks_before_sync(&self) -> bool {
        self.acks_before_sync
    }
}

/// Acknowledges an append immediately and writes it later.
#[cfg(feature = "faults")]
#[expect(
    clippy::disallowed_methods,
    reason = "a lie that is told on purpose, by a thread that nobody waits for"
)]
pub fn append_without_sync(
    writer: &Arc<LogWriter>,
    entries: Vec<(StoredLogId, StoredPayload)>,
    callback: IOFlushed<TypeConfig>,
) -> io::Result<()> {
    const MIN_DELAY: Duration = Duration::from_millis(50);
    writer.submit_write(None, |log| log.append(entries).map(drop))?;
    callback.io_completed(Ok(()));
    if !writer.faults().write_is_due.swap(true, Ordering::AcqRel) {
        let writer = Arc::clone(writer);
        std::thread::spawn(move || {
            std::thread::sleep(writer.faults().delay.max(MIN_DELAY));
            writer.faults().write_is_due.store(false, Ordering::Release);
            let (answer, _) = tokio::sync::oneshot::channel();
            writer.submit_write(Some(SyncWaiter::Caller(answer)), |_| Ok(()))
        });
    }
    Ok(())
}
