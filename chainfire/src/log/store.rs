//! Implements the log storage interface of openraft.

use std::fmt::{self, Debug};
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader, StorageIOError};
use parking_lot::Mutex;
use raft_log::api::raft_log_writer::RaftLogWriter;

use super::error::{LogFailure, LogFailureKind, OpenError};
use super::flush::SyncWaiter;
use super::open::{self, LogOptions};
use super::payload::{MAX_ENTRY_BYTES, StoredLogId, StoredPayload, StoredVote};
use super::sync_gate::{PendingSync, SyncGate};
use super::writer::{LogWriter, MAX_APPEND_BYTES};
use crate::types::{Entry, LogId, MemberId, StorageError, TypeConfig, Vote};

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
    own_id: Option<MemberId>,
    known_committed: Mutex<Option<LogId>>,
    gate: SyncGate,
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
        let own_id = options.own_id;
        let writer = Arc::new(open::open(options)?);
        Ok(Self {
            handle: Arc::new(LogHandle {
                writer,
                own_id,
                known_committed: Mutex::new(None),
                gate: SyncGate::default(),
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

    fn vote(&self) -> io::Result<Option<Vote>> {
        self.writer().with_log(|log| log.log_state().vote().map(|vote| vote.0))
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

    fn append_prepared(
        &self,
        entries: Vec<(StoredLogId, StoredPayload)>,
        callback: LogFlushed<TypeConfig>,
    ) -> io::Result<()> {
        let writer = self.writer();
        #[cfg(feature = "faults")]
        if writer.faults().acks_before_sync() {
            return super::faults::append_without_sync(writer, entries, callback);
        }
        let Some(pending) = self.try_early_ack(&entries)? else {
            return writer.submit_write(Some(SyncWaiter::Append(callback)), |log| log.append(entries).map(drop));
        };
        writer.submit_write(Some(SyncWaiter::EarlyAck(pending)), |log| log.append(entries).map(drop))?;
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    /// Marks entries for early acknowledgement. This is allowed only for a leader's own entries of its current term.
    fn try_early_ack(&self, entries: &[(StoredLogId, StoredPayload)]) -> io::Result<Option<PendingSync>> {
        let ([first, ..], Some(own)) = (entries, self.handle.own_id) else {
            return Ok(None);
        };
        let leads = |vote: Vote| vote.committed && vote.leader_id.node_id == own;
        let Some(vote) = self.vote()?.filter(|vote| leads(*vote)) else {
            return Ok(None);
        };
        let is_own = |id: LogId| id.leader_id.term == vote.leader_id.term && id.leader_id.node_id == own;
        if !entries.iter().all(|(id, _)| is_own(id.0)) {
            return Ok(None);
        }
        let bytes = entries.iter().map(|(_, payload)| payload.body_bytes()).sum::<usize>();
        let last = entries[entries.len() - 1].0.0.index;
        Ok(self
            .handle
            .gate
            .track_unsynced(first.0.0.index, last, bytes + entries.len()))
    }

    async fn truncate_from(&self, index: u64) -> io::Result<()> {
        let [purged, last, _] = self.boundary_log_ids()?;
        if last.is_none_or(|last| last.index < index) {
            return Ok(());
        }
        let kept = match index.checked_sub(1) {
            None => None,
            Some(kept) if purged.is_some_and(|purged| purged.index == kept) => purged,
            Some(kept) => match self.writer().read_entries(kept, index, 0)?.first() {
                Some(entry) => Some(entry.log_id),
                None => {
                    return Err(io::Error::other(format!(
                        "cannot truncate the log after entry {kept}: entry not found"
                    )));
                }
            },
        };
        // A flush in progress would raise the watermark again, so it must end first.
        self.writer().submit_and_sync(|_| Ok(())).await?;
        self.writer().lower_watermark(kept)?;
        self.writer().submit_and_sync(|log| log.truncate(index).map(drop)).await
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
    ) -> Result<Vec<Entry>, StorageError> {
        let (mut from, to) = half_open_bounds(&range);
        let mut entries = Vec::new();
        // Read in parts, so that a long range does not block appends.
        loop {
            let batch = self
                .writer()
                .read_entries(from, to, MAX_REPLICATION_BYTES)
                .map_err(|error| StorageIOError::read_logs(&error))?;
            match batch.last() {
                Some(last) => from = last.log_id.index + 1,
                None => return Ok(entries),
            }
            entries.extend(batch);
        }
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, StorageError> {
        let entries = self
            .writer()
            .read_entries(start, end, MAX_REPLICATION_BYTES)
            .map_err(|error| StorageIOError::read_logs(&error))?;
        Ok(entries)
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

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let [last_purged_log_id, last_log_id, _] = self
            .boundary_log_ids()
            .map_err(|error| StorageIOError::read_logs(&error))?;
        Ok(LogState {
            last_purged_log_id,
            last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let vote = StoredVote(*vote);
        self.writer()
            .submit_and_sync(|log| log.save_vote(vote).map(drop))
            .await
            .map_err(|error| StorageIOError::write_vote(&error))?;
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        let vote = self.vote().map_err(|error| StorageIOError::read_vote(&error))?;
        // Otherwise openraft would resume leading immediately with its last known commit index, and reads would miss
        // writes that were acknowledged before the crash. A member that led must be elected again.
        let own = self.handle.own_id;
        Ok(vote.map(|vote| match own {
            Some(id) if vote.leader_id.node_id == id => Vote::new(vote.leader_id.term, id),
            _ => vote,
        }))
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        if let Some(committed) = committed {
            self.record_committed(committed)
                .map_err(|error| StorageIOError::write_logs(&error))?;
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        let [_, last, committed] = self
            .boundary_log_ids()
            .map_err(|error| StorageIOError::read_logs(&error))?;
        let known = (*self.handle.known_committed.lock()).filter(|known| Some(*known) <= last);
        Ok(committed.max(known))
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.prepare_entries(entries.into_iter())
            .and_then(|entries| self.append_prepared(entries, callback))
            .map_err(|error| StorageIOError::write_logs(&error))?;
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.truncate_from(log_id.index)
            .await
            .map_err(|error| StorageIOError::write_logs(&error))?;
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.writer()
            .submit_and_sync(|log| log.purge(StoredLogId(log_id)).map(drop))
            .await
            .map_err(|error| StorageIOError::write_logs(&error))?;
        Ok(())
    }
}
