//! Implements the state machine interface of openraft.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;

use super::apply::{self, ApplyError};
use super::open::{self, StateDirectory};
use super::persist::{FlushLimits, Flusher};
use super::read::AppliedState;
use super::snapshot::{SnapshotError, SnapshotFile, SnapshotStore};
use crate::log::SyncGate;
use crate::metrics::StateMetrics;
use crate::proto;
use crate::types::{CommandResult, CommandResults, Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};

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
    ) -> io::Result<Self> {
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

    /// Applies the next committed entry, once this member's disk has it.
    pub async fn apply_entry(&mut self, entry: Entry) -> io::Result<CommandResults> {
        let at = entry.log_id;
        self.gate.wait_until_synced(at.index).await?;
        let answer = self.apply_payload(entry).map_err(|error| {
            tracing::error!(%error, index = at.index, "failed to apply an entry");
            if let ApplyError::Base(error) = &error {
                self.state.mark_damaged(error);
            }
            io::Error::other(error)
        })?;
        let unknown = answer.iter().filter(|answer| matches!(answer, CommandResult::Unknown));
        self.metrics.commands_unknown.inc_by(unknown.count() as u64);
        self.state.notify_applied();
        self.wait_for_capacity().await?;
        Ok(answer)
    }

    fn apply_payload(&self, entry: Entry) -> Result<CommandResults, ApplyError> {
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
    async fn wait_for_capacity(&self) -> io::Result<()> {
        let begun = tokio::time::Instant::now();
        loop {
            let flushed = self.state.flush_done_signal().notified();
            let bytes = self.state.window_bytes();
            if bytes > self.flush_limits.high_water_bytes {
                self.state.flush_request_signal().notify_one();
            }
            if let Some(reason) = self.state.damage_reason() {
                return Err(io::Error::other(reason));
            }
            if bytes <= self.flush_limits.stall_bytes {
                return Ok(());
            }
            if begun.elapsed() > FLUSH_TIMEOUT {
                return Err(io::Error::other("flushing the state timed out after 30 s"));
            }
            // A reader that blocks the flusher may end without a flush, so check again soon.
            let _ = tokio::time::timeout(Duration::from_millis(100), flushed).await;
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let boundary = self.state.last_entry_boundary();
        Ok((boundary.applied, boundary.settings.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let answer = self.apply_entry(entry).await?;
            if let Some(responder) = responder {
                responder.send(answer);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            state: self.state.clone(),
            snapshots: self.snapshots.clone(),
            current: Arc::clone(&self.current),
            metrics: Arc::clone(&self.metrics),
        }
    }

    async fn install_snapshot(&mut self, _: &SnapshotMeta, snapshot: SnapshotFile) -> io::Result<()> {
        tracing::info!(snapshot = %snapshot.id(), bytes = snapshot.bytes, "installing a snapshot");
        let (directory, file) = (self.directory.clone(), snapshot.clone());
        let loaded = tokio::task::spawn_blocking(move || open::base_from_snapshot(&directory, &file)).await?;
        let (base, tip, generation) = loaded.map_err(io::Error::other)?;
        self.state.window_mut().replace_base(base, tip);
        self.state.notify_state_replaced();
        self.directory.remove_other_generations(generation);
        keep_if_newest(&snapshot, &self.current, &self.snapshots, &self.state);
        self.metrics.snapshots_installed.inc();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let current = self.current.lock().clone();
        current.map(to_snapshot).transpose()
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
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let state = self.state.clone();
        let snapshots = self.snapshots.clone();
        let begun = std::time::Instant::now();
        let file = tokio::task::spawn_blocking(move || write_snapshot(&state, &snapshots))
            .await?
            .map_err(io::Error::other)?;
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

fn to_snapshot(file: SnapshotFile) -> io::Result<Snapshot> {
    let meta = SnapshotMeta {
        last_log_id: file.last_log_id(),
        last_membership: file.membership().map_err(io::Error::other)?,
    };
    Ok(Snapshot { meta, snapshot: file })
}

/// Encodes the commands of one entry, with the known sync positions of the members.
pub fn encode_commands(commands: Vec<proto::Command>, progress: Vec<proto::Progress>) -> Bytes {
    use prost::Message;
    proto::CommandBatch { commands, progress }.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::KvLimits;
    use crate::metrics::Metrics;
    use crate::state::{LogExtent, StateOptions};
    use crate::types::new_log_id;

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
            log_id: new_log_id(1, 1, index),
            payload: EntryPayload::Blank,
        };
        for index in 1..=entries {
            machine.apply_entry(blank(index)).await.unwrap();
        }
        (machine, directory)
    }

    async fn build(machine: &mut StateMachine) -> Snapshot {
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
        let installed = follower.install_snapshot(&sent.meta, received.clone());
        installed.await.unwrap();
        keep_if_newest(&old, &follower.current, &follower.snapshots, &follower.state);

        let current = follower.get_current_snapshot().await.unwrap().unwrap();
        assert_eq!(current.meta.last_log_id, sent.meta.last_log_id);
        assert_eq!((received.path.exists(), old.path.exists()), (true, false));
    }
}
