//! Implements the state machine interface of openraft.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::storage::{RaftStateMachine, Snapshot, SnapshotMeta};
use openraft::{AnyError, EntryPayload, ErrorSubject, ErrorVerb, OptionalSend, RaftSnapshotBuilder, StorageIOError};
use parking_lot::Mutex;

use super::apply::{self, ApplyError};
use super::open::{self, StateDirectory};
use super::persist::{FlushLimits, Flusher};
use super::read::AppliedState;
use super::snapshot::{SnapshotError, SnapshotFile, SnapshotStore};
use crate::log::SyncGate;
use crate::metrics::StateMetrics;
use crate::proto;
use crate::types::{
    CommandResult, CommandResults, Entry, LogId, MemberId, Peer, StorageError, StoredMembership, TypeConfig,
};

/// How long the applier may wait for the flusher before the member stops.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// The only writer of a member's window. openraft passes it the committed entries in order.
#[derive(Debug)]
pub struct StateMachine {
    state: AppliedState,
    snapshots: SnapshotStore,
    directory: StateDirectory,
    current: Arc<Mutex<Option<SnapshotFile>>>,
    metrics: Arc<StateMetrics>,
    flush_limits: FlushLimits,
    gate: SyncGate,
    _flusher: Flusher,
}

impl StateMachine {
    pub(super) fn new(
        state: AppliedState,
        snapshots: SnapshotStore,
        directory: StateDirectory,
        current: Option<SnapshotFile>,
        flush_limits: FlushLimits,
        metrics: Arc<StateMetrics>,
    ) -> std::io::Result<Self> {
        state.set_snapshot_bytes(current.as_ref().map_or(0, |file| file.bytes));
        let flusher = Flusher::spawn(state.clone(), flush_limits)?;
        Ok(Self {
            state,
            snapshots,
            directory,
            current: Arc::new(Mutex::new(current)),
            metrics,
            flush_limits,
            gate: SyncGate::default(),
            _flusher: flusher,
        })
    }

    /// Delays entries until this member's log has synced them.
    pub fn with_sync_gate(self, gate: SyncGate) -> Self {
        Self { gate, ..self }
    }

    pub fn snapshots(&self) -> SnapshotStore {
        self.snapshots.clone()
    }

    fn apply_entry(&self, entry: Entry) -> Result<CommandResults, ApplyError> {
        let at = entry.log_id;
        let mut window = self.state.window_mut();
        match entry.payload {
            EntryPayload::Normal(commands) => apply::apply_commands(&mut window, at, commands.0),
            EntryPayload::Blank => {
                apply::apply_blank_entry(&mut window, at);
                Ok(CommandResults::new())
            }
            EntryPayload::Membership(membership) => {
                apply::apply_membership(&mut window, at, StoredMembership::new(Some(at), membership));
                Ok(CommandResults::new())
            }
        }
    }

    /// Pauses the applier while the flusher is far behind.
    async fn wait_for_capacity(&self) -> Result<(), StorageError> {
        let begun = tokio::time::Instant::now();
        loop {
            let flushed = self.state.flush_done_signal().notified();
            let bytes = self.state.window_bytes();
            if bytes > self.flush_limits.high_water_bytes {
                self.state.flush_request_signal().notify_one();
            }
            if let Some(reason) = self.state.damage_reason() {
                return Err(write_error(&std::io::Error::other(reason)));
            }
            if bytes <= self.flush_limits.stall_bytes {
                return Ok(());
            }
            if begun.elapsed() > FLUSH_TIMEOUT {
                return Err(write_error(&std::io::Error::other(
                    "flushing the state timed out after 30 s",
                )));
            }
            // A reader that blocks the flusher may end without a flush, so check again soon.
            let _ = tokio::time::timeout(Duration::from_millis(100), flushed).await;
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        let boundary = self.state.last_entry_boundary();
        Ok((boundary.applied, boundary.settings.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<CommandResults>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut answers = Vec::new();
        for entry in entries {
            let at = entry.log_id;
            self.gate
                .wait_until_synced(at.index)
                .await
                .map_err(|error| write_error(&error))?;
            let answer = self.apply_entry(entry).map_err(|error| {
                tracing::error!(%error, index = at.index, "failed to apply an entry");
                if let ApplyError::Base(error) = &error {
                    self.state.mark_damaged(error);
                }
                StorageError::from(StorageIOError::apply(at, AnyError::new(&error)))
            })?;
            let unknown = answer.iter().filter(|answer| matches!(answer, CommandResult::Unknown));
            self.metrics.commands_unknown.inc_by(unknown.count() as u64);
            self.state.notify_applied();
            self.wait_for_capacity().await?;
            answers.push(answer);
        }
        Ok(answers)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            state: self.state.clone(),
            snapshots: self.snapshots.clone(),
            current: Arc::clone(&self.current),
            metrics: Arc::clone(&self.metrics),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotFile>, StorageError> {
        // Snapshots are received as files without this method. A caller gets a snapshot of the current state to
        // overwrite.
        let (state, snapshots) = (self.state.clone(), self.snapshots.clone());
        tokio::task::spawn_blocking(move || snapshots.create_unlinked(&state))
            .await
            .map_err(|error| write_error(&std::io::Error::other(error)))?
            .map(Box::new)
            .map_err(|error| write_error(&error))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<MemberId, Peer>,
        snapshot: Box<SnapshotFile>,
    ) -> Result<(), StorageError> {
        tracing::info!(snapshot = %meta.snapshot_id, bytes = snapshot.bytes, "installing a snapshot");
        let directory = self.directory.clone();
        let file = (*snapshot).clone();
        let loaded = tokio::task::spawn_blocking(move || open::base_from_snapshot(&directory, &file))
            .await
            .map_err(|error| write_error(&std::io::Error::other(error)))?;
        let (base, tip, generation) = loaded.map_err(|error| snapshot_error(meta, &error))?;
        self.state.window_mut().replace_base(base, tip);
        self.state.notify_state_replaced();
        self.directory.remove_other_generations(generation);
        keep_if_newest(&snapshot, &self.current, &self.snapshots, &self.state);
        self.metrics.snapshots_installed.inc();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, StorageError> {
        let current = self.current.lock().clone();
        match current {
            Some(file) => Ok(Some(to_snapshot(file)?)),
            None => Ok(None),
        }
    }
}

/// Takes a snapshot while entries are applied.
#[derive(Debug)]
pub struct SnapshotBuilder {
    state: AppliedState,
    snapshots: SnapshotStore,
    current: Arc<Mutex<Option<SnapshotFile>>>,
    metrics: Arc<StateMetrics>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, StorageError> {
        let state = self.state.clone();
        let snapshots = self.snapshots.clone();
        let begun = std::time::Instant::now();
        let file = tokio::task::spawn_blocking(move || write_snapshot(&state, &snapshots))
            .await
            .map_err(|error| write_error(&std::io::Error::other(error)))?
            .map_err(|error| write_error(&error))?;
        self.metrics.snapshot_seconds.observe(begun.elapsed().as_secs_f64());
        self.metrics.snapshots_built.inc();
        keep_if_newest(&file, &self.current, &self.snapshots, &self.state);
        to_snapshot(file)
    }
}

/// A snapshot from the leader may arrive while an older one is being built, and the log is then purged up to it.
fn keep_if_newest(
    file: &SnapshotFile,
    current: &Mutex<Option<SnapshotFile>>,
    snapshots: &SnapshotStore,
    state: &AppliedState,
) {
    let newest = {
        let mut current = current.lock();
        current.take_if(|current| current.last_log_id() <= file.last_log_id());
        let newest = current.get_or_insert_with(|| file.clone());
        state.set_snapshot_bytes(newest.bytes);
        newest.clone()
    };
    snapshots.delete_older_than(&newest);
}

fn write_snapshot(state: &AppliedState, snapshots: &SnapshotStore) -> Result<SnapshotFile, SnapshotError> {
    let pinned = state.pin_revision(0)?;
    let rows = pinned.rows().map(|row| row.map_err(SnapshotError::from));
    snapshots.create(pinned.boundary().to_meta(), rows)
}

#[expect(clippy::result_large_err, reason = "the error is openraft's")]
fn to_snapshot(file: SnapshotFile) -> Result<Snapshot<TypeConfig>, StorageError> {
    let last_membership = file.membership().map_err(|error| write_error(&error))?;
    Ok(Snapshot {
        meta: SnapshotMeta {
            last_log_id: file.last_log_id(),
            last_membership,
            snapshot_id: file.id(),
        },
        snapshot: Box::new(file),
    })
}

fn write_error(error: &(impl std::error::Error + 'static)) -> StorageError {
    StorageError::from_io_error(
        ErrorSubject::StateMachine,
        ErrorVerb::Write,
        std::io::Error::other(error.to_string()),
    )
}

fn snapshot_error(meta: &SnapshotMeta<MemberId, Peer>, error: &(impl std::error::Error + 'static)) -> StorageError {
    StorageIOError::write_snapshot(Some(meta.signature()), AnyError::new(error)).into()
}

/// Encodes the commands of one entry, with the known sync positions of the members.
pub fn encode_commands(commands: Vec<proto::Command>, progress: Vec<proto::Progress>) -> Bytes {
    use prost::Message;
    proto::CommandBatch { commands, progress }.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use openraft::CommittedLeaderId;

    use super::*;
    use crate::kv::KvLimits;
    use crate::metrics::Metrics;
    use crate::state::{LogExtent, StateOptions};

    /// A state that has applied this many entries.
    async fn machine(entries: u64) -> (StateMachine, tempfile::TempDir) {
        let directory = tempfile::tempdir().unwrap();
        let options = StateOptions {
            directory: directory.path().to_owned(),
            limits: KvLimits::default(),
            flush: FlushLimits::default(),
        };
        let opened = open::open(&options, LogExtent::default(), Arc::clone(&Metrics::default().state));
        let mut machine = opened.unwrap().machine;
        let blank = |index| Entry {
            log_id: LogId::new(CommittedLeaderId::new(1, 1), index),
            payload: EntryPayload::Blank,
        };
        machine.apply((1..=entries).map(blank)).await.unwrap();
        (machine, directory)
    }

    async fn build(machine: &mut StateMachine) -> Snapshot<TypeConfig> {
        machine.get_snapshot_builder().await.build_snapshot().await.unwrap()
    }

    #[tokio::test]
    async fn a_snapshot_that_is_built_late_does_not_displace_a_newer_one_from_the_leader() {
        let ((mut leader, _leader_files), (mut follower, _files)) = (machine(9).await, machine(3).await);
        let sent = build(&mut leader).await;
        let (path, _) = follower.snapshots.begin_receiving().unwrap();
        std::fs::copy(&sent.snapshot.path, &path).unwrap();
        let received = follower.snapshots.adopt_received(&path).unwrap();

        // One build ends between the arrival and the installation, and one after both.
        let old = build(&mut follower).await.snapshot;
        let installed = follower.install_snapshot(&sent.meta, Box::new(received.clone()));
        installed.await.unwrap();
        keep_if_newest(&old, &follower.current, &follower.snapshots, &follower.state);

        let current = follower.get_current_snapshot().await.unwrap().unwrap();
        assert_eq!(current.meta.last_log_id, sent.meta.last_log_id);
        assert_eq!((received.path.exists(), old.path.exists()), (true, false));
    }
}
