//! Periodic work of a running member: checks the disk, takes a snapshot when the log has grown, records the addresses
//! of the other members, and updates the gauges.

use std::path::PathBuf;
use std::sync::Arc;

use openraft::ServerState;
use tokio_util::sync::CancellationToken;

use super::identity::{self, KnownPeers};
use crate::disk::{self, DiskMonitor};
use crate::log::LogStore;
use crate::metrics::{Metrics, gauge_value};
use crate::raft::Raft;
use crate::state::AppliedState;
use crate::types::{MemberId, WatchReceiver};

/// Takes a snapshot when the log is larger than this and larger than the last snapshot, so that the cost of snapshots
/// stays proportional to the amount written.
const SNAPSHOT_LOG_BYTES: u64 = 96 << 20;

pub struct Housekeeper {
    pub raft: Raft,
    pub log: LogStore,
    pub state: AppliedState,
    pub metrics: Arc<Metrics>,
    pub disk: Arc<DiskMonitor>,
    pub peers_file: PathBuf,
    pub own_id: MemberId,
}

impl Housekeeper {
    pub async fn run(self, stop: CancellationToken) {
        let mut last_leader = None;
        let mut known = KnownPeers::default();
        let mut requested_index = 0;
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(disk::POLL_INTERVAL) => {}
            }
            let (disk, log) = (Arc::clone(&self.disk), self.log.clone());
            let measured = tokio::task::spawn_blocking(move || {
                disk.poll_space();
                log.bytes_on_disk()
            });
            let log_bytes = tokio::select! {
                () = stop.cancelled() => return,
                // The runtime has already reported a panic of this task.
                bytes = measured => bytes.unwrap_or(0),
            };
            self.record_leader(&mut last_leader);
            self.set_gauges();
            self.save_peers(&mut known);
            self.snapshot_when_due(log_bytes, &mut requested_index).await;
        }
    }

    fn record_leader(&self, last: &mut Option<MemberId>) {
        let leader = self.raft.metrics().borrow_watched().current_leader;
        if leader.is_some() && leader != *last {
            tracing::info!(leader, "leader changed");
            self.metrics.raft.leader_changes.inc();
            *last = leader;
        }
    }

    fn set_gauges(&self) {
        let raft = &self.metrics.raft;
        {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            raft.is_leader.set(i64::from(metrics.state == ServerState::Leader));
            raft.term.set(gauge_value(metrics.current_term));
            raft.last_log_index
                .set(gauge_value(metrics.last_log_index.unwrap_or(0)));
            raft.snapshot_index
                .set(gauge_value(metrics.snapshot.map_or(0, |id| id.index)));
        }
        let boundary = self.state.last_entry_boundary();
        raft.applied_index
            .set(gauge_value(boundary.applied.map_or(0, |id| id.index)));
        let state = &self.metrics.state;
        state.revision.set(gauge_value(boundary.revision));
        state.keys.set(gauge_value(boundary.keys));
        state.window_bytes.set(gauge_value(self.state.window_bytes()));
        state.watches.set(gauge_value(self.state.watch_count()));
    }

    /// A member that lost its store asks these members for a new id.
    fn save_peers(&self, known: &mut KnownPeers) {
        let metrics = self.raft.metrics();
        let membership = metrics.borrow_watched().membership_config.membership().clone();
        let addresses: Vec<String> = membership
            .nodes()
            .filter(|(id, _)| **id != self.own_id)
            .map(|(_, peer)| peer.address.clone())
            .collect();
        if addresses.is_empty() || addresses == known.addresses {
            return;
        }
        let now = KnownPeers { addresses };
        match identity::write_checksummed(&self.peers_file, &now) {
            Ok(()) => *known = now,
            Err(error) => tracing::warn!(%error, "failed to write the member list"),
        }
    }

    async fn snapshot_when_due(&self, log_bytes: u64, requested_index: &mut u64) {
        let (last, snapshot) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            (
                metrics.last_applied.map_or(0, |id| id.index),
                metrics.snapshot.map_or(0, |id| id.index),
            )
        };
        // Take one snapshot at a time: the next one is due only after the last requested one exists.
        let in_progress = snapshot < *requested_index;
        if in_progress || last <= snapshot {
            return;
        }
        if log_bytes > SNAPSHOT_LOG_BYTES.max(self.state.snapshot_bytes() * 2) {
            *requested_index = last;
            if let Err(fatal) = self.raft.trigger().snapshot().await {
                tracing::warn!(%fatal, "failed to take a snapshot");
            }
        }
    }
}
