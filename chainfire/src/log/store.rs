//! Implements the log storage interface of openraft.

use std::fmt::{self, Debug};
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, OnceLock};

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use raft_log::api::raft_log_writer::RaftLogWriter;

use super::error::{LogFailure, LogFailureKind, OpenError};
use super::flush::SyncWaiter;
use super::membership::MembershipTail;
use super::open::{self, LogOptions};
use super::payload::{MAX_ENTRY_BYTES, StoredLogId, StoredPayload, StoredVote};
use super::sync_gate::SyncGate;
use super::writer::{LogWriter, MAX_APPEND_BYTES};
use crate::types::{Entry, LogId, TypeConfig, Vote};

/// The maximum size of one message to a follower, unless a single entry is larger.
const MAX_REPLICATION_BYTES: usize = 1024 * 1024;

/// The durable log of one member. Clones share it; dropping the last one closes it.
#[derive(Clone)]
pub struct LogStore {
    handle: Arc<LogHandle>,
}

/// Closes the log when the last clone is dropped, on the thread that drops it, never on the log's own thread.
struct LogHandle {
    writer: Arc<LogWriter>,
    known_committed: Mutex<Option<LogId>>,
    gate: SyncGate,
    membership: OnceLock<MembershipTail>,
}

impl Drop for LogHandle {
    fn drop(&mut self) {
        self.writer.close();
    }
}

impl Debug for LogStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogStore")
            .field("failure", &self.last_failure())
            .finish_non_exhaustive()
    }
}

impl LogStore {
    /// Opens the log, or creates a new one. Blocks while it reads.
    pub fn open(options: LogOptions) -> Result<Self, OpenError> {
        let writer = Arc::new(open::open(options)?);
        Ok(Self {
            handle: Arc::new(LogHandle {
                writer,
                known_committed: Mutex::new(None),
                gate: SyncGate::default(),
                membership: OnceLock::new(),
            }),
        })
    }

    /// Writes pending data, ends the log thread and unlocks the directory, even if there are still clones. They return
    /// errors from then on.
    pub fn close(&self) {
        self.handle.writer.close();
    }

    /// Why the log stopped, if it did.
    pub fn last_failure(&self) -> Option<LogFailure> {
        self.handle.writer.failure()
    }

    /// Records the position of a snapshot as committed, even if the log has not stored that.
    pub fn set_known_committed(&self, at: Option<LogId>) {
        *self.handle.known_committed.lock() = at;
    }

    /// From now on, the tail is told of each change before that is acknowledged.
    pub fn follow_membership(&self, tail: MembershipTail) {
        self.handle.membership.get_or_init(|| tail);
    }

    pub fn membership_tail(&self) -> Option<&MembershipTail> {
        self.handle.membership.get()
    }

    /// The gate for tasks that must not be ahead of this log's disk.
    pub fn sync_gate(&self) -> SyncGate {
        self.handle.gate.clone()
    }

    /// How often this log was opened. The number grows with each start of the member, even after a crash.
    pub fn boot_epoch(&self) -> u64 {
        self.handle.writer.epoch()
    }

    /// The size of the chunks on disk; 0 once the log is closed.
    pub fn bytes_on_disk(&self) -> u64 {
        self.writer().with_log(|log| log.on_disk_size()).unwrap_or(0)
    }

    fn writer(&self) -> &Arc<LogWriter> {
        &self.handle.writer
    }

    /// The positions of the last purged, the last, and the last committed entry.
    fn boundary_log_ids(&self) -> io::Result<[Option<LogId>; 3]> {
        self.writer().with_log(|log| {
            let state = log.log_state();
            [state.purged(), state.last(), state.committed()].map(|id| id.map(|id| id.0))
        })
    }

    /// Checks entries before any of them is written. Skips purged entries that are sent again, since they were
    /// committed.
    fn prepare_entries(&self, entries: impl Iterator<Item = Entry>) -> io::Result<Vec<(StoredLogId, StoredPayload)>> {
        let [purged, ..] = self.boundary_log_ids()?;
        let mut total_bytes = 0;
        let mut prepared = Vec::with_capacity(entries.size_hint().0);
        for entry in entries.filter(|entry| purged.is_none_or(|purged| entry.log_id.index > purged.index)) {
            if let Some(tail) = self.membership_tail() {
                tail.on_append(&entry);
            }
            let payload = StoredPayload::from(&entry.payload);
            let bytes = payload.body_bytes();
            total_bytes += bytes;
            if bytes > MAX_ENTRY_BYTES || total_bytes > MAX_APPEND_BYTES {
                let reason = LogFailure {
                    kind: LogFailureKind::TooLarge,
                    detail: format!(
                        "entry {} is too large: {bytes} bytes (limit: {MAX_ENTRY_BYTES}), batch \
                         total {total_bytes} bytes (limit: {MAX_APPEND_BYTES})",
                        entry.log_id
                    ),
                };
                self.writer().fail_with(reason.clone());
                return Err(reason.into_io());
            }
            prepared.push((StoredLogId(entry.log_id), payload));
        }
        Ok(prepared)
    }

    /// The id that this log has at the index of `kept`.
    fn stored_id(&self, kept: Option<LogId>) -> io::Result<Option<LogId>> {
        let Some(LogId { index, .. }) = kept else {
            return Ok(None);
        };
        let [purged, ..] = self.boundary_log_ids()?;
        if purged.is_some_and(|purged| purged.index == index) {
            return Ok(purged);
        }
        match self.writer().read_entries(index, index + 1, 0)?.first() {
            Some(entry) => Ok(Some(entry.log_id)),
            None => Err(io::Error::other(format!(
                "cannot truncate the log after entry {index}: entry not found"
            ))),
        }
    }

    fn record_committed(&self, committed: LogId) -> io::Result<()> {
        let [_, last, recorded] = self.boundary_log_ids()?;
        // This is only a hint for the next start. The log cannot record the position of an entry that it does not have
        // yet.
        if Some(committed) <= recorded || Some(committed) > last {
            return Ok(());
        }
        self.writer()
            .submit_write(None, |log| log.commit(StoredLogId(committed)).map(drop))
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let (mut from, to) = half_open_bounds(&range);
        let mut entries = Vec::new();
        // Read in parts, so that a long range does not block appends.
        loop {
            let batch = self.writer().read_entries(from, to, MAX_REPLICATION_BYTES)?;
            match batch.last() {
                Some(last) => from = last.log_id.index + 1,
                None => return Ok(entries),
            }
            entries.extend(batch);
        }
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.writer().read_entries(start, end, MAX_REPLICATION_BYTES)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.writer().with_log(|log| log.log_state().vote().map(|vote| vote.0))
    }
}

fn half_open_bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let [last_purged_log_id, last_log_id, _] = self.boundary_log_ids()?;
        Ok(LogState {
            last_purged_log_id,
            last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = StoredVote(*vote);
        self.writer().submit_and_sync(|log| log.save_vote(vote).map(drop)).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        committed.map_or(Ok(()), |committed| self.record_committed(committed))
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let [_, last, committed] = self.boundary_log_ids()?;
        let known = (*self.handle.known_committed.lock()).filter(|known| Some(*known) <= last);
        Ok(committed.max(known))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let (writer, entries) = (self.writer(), self.prepare_entries(entries.into_iter())?);
        #[cfg(feature = "faults")]
        if writer.faults().acks_before_sync() {
            return super::faults::append_without_sync(writer, entries, callback);
        }
        let mut pending = None;
        if let Some(((first, _), (last, _))) = entries.first().zip(entries.last()) {
            // Each entry counts, also an empty one.
            let bytes = entries.iter().map(|(_, payload)| payload.body_bytes() + 1).sum();
            let tracked = self.handle.gate.track_unsynced(first.0.index, last.0.index, bytes);
            pending = Some(tracked.await?);
        }
        let waiter = SyncWaiter::Append(callback, pending);
        writer.submit_write(Some(waiter), |log| log.append(entries).map(drop))
    }

    async fn truncate_after(&mut self, kept: Option<LogId>) -> io::Result<()> {
        let [_, last, _] = self.boundary_log_ids()?;
        let index = kept.map_or(0, |kept| kept.index + 1);
        if last.is_none_or(|last| last.index < index) {
            return Ok(());
        }
        if let Some(tail) = self.membership_tail() {
            tail.on_truncate(kept);
        }
        // A flush in progress would raise the watermark again, so it must end first.
        self.writer().submit_and_sync(|_| Ok(())).await?;
        self.writer().lower_watermark(self.stored_id(kept)?)?;
        self.writer().submit_and_sync(|log| log.truncate(index).map(drop)).await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let log_id = StoredLogId(log_id);
        self.writer().submit_and_sync(|log| log.purge(log_id).map(drop)).await
    }
}
