//! One run of a member, from the opened store to the end of its replication.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::directory::DataDirectory;
use super::housekeeping;
use super::identity::MemberIdentity;
use super::{NodeOptions, StartError};
use crate::disk::{self, DiskMonitor};
use crate::kv::KvError;
use crate::log::{LogFailureKind, LogOptions, LogStore, LoggedMembership, MembershipTail};
use crate::metrics::Metrics;
use crate::raft::Raft;
use crate::raft::contact::LeaderContact;
use crate::raft::election::ElectionDriver;
use crate::raft::fitness::{Fitness, Unfit};
use crate::raft::network::{PeerNetworkFactory, PeerPool};
use crate::raft::proposer::{ProposalQueue, Proposer};
use crate::raft::reads::{ReadBarrier, ReadIndexWorker};
use crate::raft::rollback::RollbackDetector;
use crate::raft::timing::RaftTiming;
use crate::state::{self, AppliedState, OpenReport, SnapshotStore, StateMachine, StateOptions};
use crate::types::{MemberId, Membership, RaftStatus, WatchReceiver};

const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// A running member.
pub struct Member {
    identity: MemberIdentity,
    timing: RaftTiming,
    raft: Raft,
    log: LogStore,
    state: AppliedState,
    snapshots: SnapshotStore,
    proposals: ProposalQueue,
    read_barrier: ReadBarrier,
    peers: Arc<PeerPool>,
    leader_contact: Arc<LeaderContact>,
    disk: Arc<DiskMonitor>,
    repair_reason: Option<String>,
    rollback_detector: RollbackDetector,
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Member")
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

/// Why a member stopped unexpectedly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberFailure {
    /// A write failed because the disk is full.
    DiskFull(String),
    /// The stored data is damaged or unreadable.
    Damaged(String),
    /// The stored data is intact, but older than what other members rely on. The member must be re-seeded.
    RolledBack(String),
    /// Another failure. Reopening may help.
    Failed(String),
}

impl Member {
    /// Opens the store and starts replication. Must be called on the runtime that replication will use.
    pub(super) async fn open(
        directory: &DataDirectory,
        identity: MemberIdentity,
        options: &NodeOptions,
        metrics: &Arc<Metrics>,
        disk: Arc<DiskMonitor>,
        membership: watch::Sender<LoggedMembership>,
    ) -> Result<Self, StartError> {
        let (log, opened) = open_storage(directory, options, metrics, &disk).await?;
        let repair_reason = match opened.report {
            OpenReport::Intact => None,
            OpenReport::Rebuilt { reason } => Some(reason),
        };
        let peers = Arc::new(PeerPool::new(
            identity.cluster_id.clone(),
            tokio::runtime::Handle::current(),
            options.tls.clone(),
            options.shares_port,
        ));
        let leader_contact = Arc::new(LeaderContact::default());
        let (state, snapshots) = (opened.state, opened.machine.snapshots());
        let network = PeerNetworkFactory {
            peers: Arc::clone(&peers),
            contact: Arc::clone(&leader_contact),
            state: state.clone(),
            append_timeout: options.timing.lease,
        };
        let raft = start_raft(identity.member_id, options, network, &log, opened.machine).await?;
        follow_membership(&raft, &log, &identity, membership).await?;
        let stop = CancellationToken::new();
        let proposer = Proposer {
            id: identity.member_id,
            raft: raft.clone(),
            peers: Arc::clone(&peers),
            disk: Arc::clone(&disk),
            metrics: Arc::clone(&metrics.raft),
            progress_recorded_at: Mutex::default(),
        };
        let reader = ReadIndexWorker {
            id: identity.member_id,
            raft: raft.clone(),
            peers: Arc::clone(&peers),
            state: state.clone(),
            metrics: Arc::clone(&metrics.raft),
        };
        let (call_deadline, queued) = (options.timing.call_timeout, options.limits.queued_txns);
        let member = Self {
            timing: options.timing,
            rollback_detector: RollbackDetector::new(log.clone(), state.clone()),
            log,
            state,
            snapshots,
            proposals: proposer.spawn(call_deadline, queued, stop.clone()),
            read_barrier: reader.spawn(call_deadline, queued, stop.clone()),
            peers,
            leader_contact,
            disk,
            repair_reason,
            stop,
            tasks: TaskTracker::new(),
            identity,
            raft,
        };
        member.spawn_tasks(directory, metrics);
        Ok(member)
    }

    fn spawn_tasks(&self, directory: &DataDirectory, metrics: &Arc<Metrics>) {
        let elections = ElectionDriver {
            id: self.identity.member_id,
            raft: self.raft.clone(),
            log: self.log.clone(),
            peers: Arc::clone(&self.peers),
            contact: Arc::clone(&self.leader_contact),
            fitness: self.fitness(),
            timing: self.timing,
            metrics: Arc::clone(&metrics.raft),
        };
        self.tasks.spawn(elections.run(self.stop.clone()));
        let housekeeper = housekeeping::Housekeeper {
            raft: self.raft.clone(),
            log: self.log.clone(),
            state: self.state.clone(),
            metrics: Arc::clone(metrics),
            disk: Arc::clone(&self.disk),
            peers_file: directory.peers_file(),
            own_id: self.identity.member_id,
        };
        self.tasks.spawn(housekeeper.run(self.stop.clone()));
    }

    pub fn id(&self) -> MemberId {
        self.identity.member_id
    }

    pub fn identity(&self) -> &MemberIdentity {
        &self.identity
    }

    pub fn cluster_id(&self) -> &str {
        &self.identity.cluster_id
    }

    pub fn timing(&self) -> &RaftTiming {
        &self.timing
    }

    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    pub fn log(&self) -> LogStore {
        self.log.clone()
    }

    pub fn state(&self) -> &AppliedState {
        &self.state
    }

    pub fn rollback_detector(&self) -> &RollbackDetector {
        &self.rollback_detector
    }

    pub fn snapshots(&self) -> &SnapshotStore {
        &self.snapshots
    }

    pub fn proposals(&self) -> &ProposalQueue {
        &self.proposals
    }

    pub fn read_barrier(&self) -> &ReadBarrier {
        &self.read_barrier
    }

    pub fn peers(&self) -> &Arc<PeerPool> {
        &self.peers
    }

    pub fn leader_contact(&self) -> &LeaderContact {
        &self.leader_contact
    }

    fn fitness(&self) -> Fitness {
        Fitness {
            disk: Arc::clone(&self.disk),
            gate: self.log.sync_gate(),
            contact: Arc::clone(&self.leader_contact),
            timing: self.timing,
        }
    }

    /// Why another member should lead.
    pub fn unfit_reason(&self) -> Option<Unfit> {
        self.fitness().unfit_reason()
    }

    /// Says so if the disk hangs. This member then answers calls, but adds nothing to a quorum.
    pub fn disk_hang(&self) -> Option<String> {
        let hangs = self.log.sync_gate().waited_for_sync() >= self.timing.call_timeout;
        hangs.then(|| "the disk of its state directory hangs. Check that disk and the kernel log".to_owned())
    }

    /// Why the applied state was rebuilt when this member was opened, if it was.
    pub fn repair_reason(&self) -> Option<&str> {
        self.repair_reason.as_deref()
    }

    pub fn is_leader(&self) -> bool {
        self.raft.metrics().borrow_watched().state == ServerState::Leader
    }

    pub fn membership(&self) -> Membership {
        self.raft
            .metrics()
            .borrow_watched()
            .membership_config
            .membership()
            .clone()
    }

    /// The leader's id and address, if one is known.
    pub fn leader(&self) -> Option<(MemberId, String)> {
        crate::raft::known_leader(&self.raft).filter(|(_, address)| !address.is_empty())
    }

    /// Waits until the member stops unexpectedly, and returns the reason.
    pub(super) async fn wait_for_exit(&self) -> MemberFailure {
        tokio::select! {
            rollback = self.rollback_detector.wait_for_rollback() => MemberFailure::RolledBack(rollback.to_string()),
            failure = self.wait_for_failure() => failure,
        }
    }

    async fn wait_for_failure(&self) -> MemberFailure {
        let mut metrics_rx = self.raft.server_metrics();
        loop {
            if let Some(reason) = self.state.damage_reason() {
                return self.classify_failure(reason, true);
            }
            if let Some(reason) = self.fatal_error() {
                return self.classify_failure(reason, false);
            }
            // The log of a leader can fail after the leader has responded.
            if self.log.last_failure().is_some() {
                return self.classify_failure("the log has stopped".to_owned(), false);
            }
            // Neither a log failure nor damage found by a read triggers a notification, so check periodically.
            match tokio::time::timeout(Duration::from_millis(500), metrics_rx.changed()).await {
                Ok(Ok(())) | Err(_) => {}
                Ok(Err(_)) => {
                    let reason = self
                        .fatal_error()
                        .unwrap_or_else(|| "replication has stopped".to_owned());
                    return self.classify_failure(reason, false);
                }
            }
        }
    }

    fn fatal_error(&self) -> Option<String> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.running_state.as_ref().err().map(ToString::to_string)
    }

    fn classify_failure(&self, reason: String, damaged: bool) -> MemberFailure {
        match self.log.last_failure() {
            Some(failure) if failure.kind == LogFailureKind::DiskFull => MemberFailure::DiskFull(failure.to_string()),
            Some(failure) => MemberFailure::Failed(format!("{reason}: {failure}")),
            None if disk::says_disk_full(&reason) => MemberFailure::DiskFull(reason),
            None if damaged => MemberFailure::Damaged(reason),
            None => MemberFailure::Failed(reason),
        }
    }

    /// Stops all tasks and unlocks the directory.
    pub(super) async fn close(&self) {
        self.stop.cancel();
        self.state.close_watches();
        self.tasks.close();
        if tokio::time::timeout(Duration::from_secs(5), self.raft.shutdown())
            .await
            .is_err()
        {
            tracing::warn!("replication did not stop within 5 s");
        }
        self.tasks.wait().await;
        let log = self.log.clone();
        // Closing blocks until the last write is done.
        let _ = tokio::task::spawn_blocking(move || log.close()).await;
    }

    /// Takes a snapshot of the currently applied state and returns its index.
    pub async fn take_snapshot(&self) -> Result<u64, KvError> {
        let target_index = self.state.last_entry_boundary().applied.map_or(0, |id| id.index);
        let metrics_rx = self.raft.metrics();
        let taken = |metrics: &RaftStatus| metrics.snapshot.map_or(0, |id| id.index);
        if taken(&metrics_rx.borrow_watched()) < target_index {
            self.raft
                .trigger()
                .snapshot()
                .await
                .map_err(|fatal| KvError::Unavailable {
                    reason: fatal.to_string(),
                })?;
        }
        let waiting = crate::raft::wait_for_status(&self.raft, |metrics| taken(metrics) >= target_index);
        match tokio::time::timeout(SNAPSHOT_TIMEOUT, waiting).await {
            Ok(true) => Ok(taken(&metrics_rx.borrow_watched())),
            Ok(false) => Err(KvError::Unavailable {
                reason: "shutting down".to_owned(),
            }),
            Err(_) => Err(KvError::Timeout {
                waited_ms: u64::try_from(SNAPSHOT_TIMEOUT.as_millis()).unwrap_or(u64::MAX),
                reason: "the snapshot is still in progress".to_owned(),
            }),
        }
    }

    /// The error for requests that arrive while there is no leader.
    pub fn no_leader_error(&self) -> KvError {
        KvError::NoLeader {
            reason: format!("member {} has no leader", self.id()),
        }
    }
}

async fn start_raft(
    id: MemberId,
    options: &NodeOptions,
    network: PeerNetworkFactory,
    log: &LogStore,
    machine: StateMachine,
) -> Result<Raft, StartError> {
    let machine = machine.with_sync_gate(log.sync_gate());
    let config = options
        .timing
        .openraft_config()
        .validate()
        .map_err(|error| StartError::Raft {
            reason: error.to_string(),
        })?;
    Raft::new(id, Arc::new(config), network, log.clone(), machine)
        .await
        .map_err(|fatal| StartError::Raft {
            reason: fatal.to_string(),
        })
}

/// Nothing changes the membership before the member serves.
async fn follow_membership(
    raft: &Raft,
    log: &LogStore,
    identity: &MemberIdentity,
    published: watch::Sender<LoggedMembership>,
) -> Result<(), StartError> {
    let read = raft.with_raft_state(|state| {
        let memberships = &state.membership_state;
        [memberships.committed(), memberships.effective()].map(|it| it.as_ref().clone())
    });
    let memberships = read.await.map_err(|fatal| StartError::Raft {
        reason: fatal.to_string(),
    })?;
    let identity = (identity.cluster_id.clone(), identity.member_id);
    log.follow_membership(MembershipTail::new(identity, memberships, published));
    Ok(())
}

async fn open_storage(
    directory: &DataDirectory,
    options: &NodeOptions,
    metrics: &Arc<Metrics>,
    disk: &Arc<DiskMonitor>,
) -> Result<(LogStore, state::OpenedState), StartError> {
    use openraft::storage::RaftLogStorage;
    let mut log_options = LogOptions::new(directory.log_dir(), directory.watermark_file());
    let (observe, disk) = (metrics.fsync_observer(), Arc::clone(disk));
    log_options.observe_sync = Arc::new(move |took| {
        observe(took);
        disk.record_sync(took);
    });
    let mut log = tokio::task::spawn_blocking(move || LogStore::open(log_options))
        .await
        .map_err(StartError::from_panic)??;
    let log_state = log.get_log_state().await.map_err(|error| StartError::Raft {
        reason: error.to_string(),
    })?;
    let extent = state::LogExtent {
        purged: log_state.last_purged_log_id,
        last: log_state.last_log_id,
    };
    let state_options = StateOptions {
        directory: directory.root().to_owned(),
        limits: options.limits,
        flush: state::FlushLimits::default(),
    };
    let state_metrics = Arc::clone(&metrics.state);
    let opened = tokio::task::spawn_blocking(move || state::open(&state_options, extent, state_metrics))
        .await
        .map_err(StartError::from_panic)??;
    log.set_known_committed(opened.snapshot_log_id);
    Ok((log, opened))
}
