//! The flusher: a thread that moves the oldest entries from the window to the base.
//!
//! It is the only writer of the base while a member runs. It works in small steps, so that a read never waits long for
//! sled. Each step contains whole entries and the matching metadata record.

use std::thread::JoinHandle;

use tokio_util::sync::CancellationToken;

use super::read::AppliedState;

/// Flushing begins when the window exceeds `high_water_bytes` and ends when it is below `low_water_bytes`.
#[derive(Debug, Clone, Copy)]
pub struct FlushLimits {
    pub high_water_bytes: usize,
    pub low_water_bytes: usize,
    /// The applier waits while the window is larger than this.
    pub stall_bytes: usize,
}

impl Default for FlushLimits {
    fn default() -> Self {
        Self {
            high_water_bytes: 8 << 20,
            low_water_bytes: 7 << 20,
            stall_bytes: 64 << 20,
        }
    }
}

/// The number of distinct keys per step.
const ROWS_PER_FLUSH: usize = 128;

/// The running flusher. Dropping it ends the thread after the current step.
#[derive(Debug)]
pub struct Flusher {
    stop: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

impl Flusher {
    pub fn spawn(state: AppliedState, limits: FlushLimits) -> std::io::Result<Self> {
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let thread = std::thread::Builder::new()
            .name("chainfire-flush".to_owned())
            .spawn(move || run_flusher(&state, limits, &stopped))?;
        Ok(Self {
            stop,
            thread: Some(thread),
        })
    }
}

impl Drop for Flusher {
    fn drop(&mut self) {
        self.stop.cancel();
        if let Some(thread) = self.thread.take() {
            // The panic hook has already reported a panic of this thread.
            let _ = thread.join();
        }
    }
}

fn run_flusher(state: &AppliedState, limits: FlushLimits, stop: &CancellationToken) {
    let runtime = match tokio::runtime::Builder::new_current_thread().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(%error, "failed to start the flusher");
            return;
        }
    };
    while !stop.is_cancelled() {
        if state.window_bytes() > limits.high_water_bytes {
            flush_to_low_water(state, limits.low_water_bytes, stop);
            flush_to_kernel(state);
        }
        if state.window_bytes() > limits.high_water_bytes && state.damage_reason().is_none() {
            // A pin blocks the flush. The end of the pin or the next entry wakes this thread.
            tracing::debug!("history is held by a reader");
        }
        runtime.block_on(async {
            tokio::select! {
                () = stop.cancelled() => {}
                () = state.flush_request_signal().notified() => {}
            }
        });
    }
}

/// Flushes the buffers of sled to the kernel. Otherwise a crash of the process would lose them, and their entries would
/// have to be applied again.
fn flush_to_kernel(state: &AppliedState) {
    let base = std::sync::Arc::clone(state.window().base());
    if let Err(error) = base.flush() {
        state.mark_damaged(&error);
    }
}

fn flush_to_low_water(state: &AppliedState, low_water_bytes: usize, stop: &CancellationToken) {
    while state.window_bytes() > low_water_bytes && !stop.is_cancelled() {
        let Some(flush) = state.window_mut().begin_flush(ROWS_PER_FLUSH, low_water_bytes) else {
            return;
        };
        if let Err(error) = flush.base.write(&flush.rows, Some(&flush.target.to_meta())) {
            tracing::error!(%error, "failed to persist the applied state");
            state.mark_damaged(&error);
            state.flush_done_signal().notify_waiters();
            return;
        }
        state.window_mut().finish_flush(&flush);
        state.flush_done_signal().notify_waiters();
    }
}

#[cfg(test)]
impl AppliedState {
    /// Drops the history below a revision, as the flusher does when the window is full.
    pub fn compact(&self, revision: crate::kv::Revision) -> Result<(), crate::kv::KvError> {
        if revision < self.oldest_revision() {
            return Ok(());
        }
        let _pinned = self.pin_revision(revision)?;
        loop {
            let Some(flush) = self.window_mut().begin_flush(ROWS_PER_FLUSH, 0) else {
                return Ok(());
            };
            flush
                .base
                .write(&flush.rows, Some(&flush.target.to_meta()))
                .map_err(|error| self.mark_damaged(&error))?;
            self.window_mut().finish_flush(&flush);
        }
    }
}
