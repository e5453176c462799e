//! Keeps a member running: opens it, waits until it ends, and then reopens, repairs or re-seeds it, depending on the
//! cause.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::directory::{DataDirectory, DirectoryError};
use super::identity::{self, IdentityError, KnownPeers, MemberIdentity};
use super::member::{Member, MemberFailure};
use super::{Node, NodeInner, NodeOptions, NodePhase, StartMode, join};
use crate::disk::DiskMonitor;
use crate::kv::KvError;
use crate::log::{LoggedMembership, OpenError};
use crate::metrics::Metrics;
use crate::raft::timing::RaftTiming;
use crate::state::StateError;

/// The pause before the next attempt to open a member.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const TIMING_SCALE_FILE: &str = "pace.json";
/// The delay between members that reopen to apply a new timing scale.
const REOPEN_INTERVAL: Duration = Duration::from_secs(3);
/// How long a member that was reported as rolled back asks for a new id before it reopens its store. An available
/// majority elects a leader much sooner.
const ROLLBACK_REJOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a node cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("log: {0}")]
    Log(#[from] OpenError),
    #[error("state: {0}")]
    State(#[from] StateError),
    #[error("failed to start replication: {reason}")]
    Raft { reason: String },
    #[error("{directory} does not belong to a cluster yet: create one with --init, or join one with --join HOST:PORT")]
    NoIdentity { directory: String },
    #[error("recovery of this directory is incomplete ({path}): run the recovery again")]
    RecoveryIncomplete { path: std::path::PathBuf },
    #[error("cannot join: {reason}")]
    Join { reason: String },
    #[error(
        "the store in {directory} cannot be trusted ({reason}), and there is no known member to \
         reseed it from: recover the cluster from a backup"
    )]
    NoReseedSource { directory: String, reason: String },
}

impl StartError {
    pub(super) fn from_panic(error: tokio::task::JoinError) -> Self {
        StartError::Raft {
            reason: error.to_string(),
        }
    }

    fn repair_action(&self) -> RepairAction {
        match self {
            StartError::Log(OpenError::DiskFull { .. }) => RepairAction::WaitForSpace,
            StartError::State(error) if error.is_disk_full() => RepairAction::WaitForSpace,
            // openraft loads a snapshot that is ahead of the state.
            StartError::Raft { reason } if crate::disk::says_disk_full(reason) => RepairAction::WaitForSpace,
            StartError::Log(OpenError::Corrupt { .. } | OpenError::RolledBack { .. })
            | StartError::State(_)
            | StartError::Identity(IdentityError::Damaged { .. }) => RepairAction::Reseed,
            // A member that has just ended may still hold the lock.
            StartError::Log(OpenError::Locked { .. } | OpenError::Io { .. }) | StartError::Raft { .. } => {
                RepairAction::Retry
            }
            StartError::Identity(IdentityError::Io { source, .. })
            | StartError::Directory(DirectoryError::Io { source, .. })
                if source.kind() == io::ErrorKind::StorageFull =>
            {
                RepairAction::WaitForSpace
            }
            _ => RepairAction::Abort,
        }
    }
}

/// How to handle a member that does not open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RepairAction {
    WaitForSpace,
    Reseed,
    Retry,
    Abort,
}

/// Why a store must not be used any longer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReseedCause {
    Damaged,
    /// The store is intact, but other members report that it once held more.
    RolledBack,
}

struct Supervisor {
    directory: DataDirectory,
    options: NodeOptions,
    metrics: Arc<Metrics>,
    disk: Arc<DiskMonitor>,
    phase: watch::Sender<NodePhase>,
    timing_scale: watch::Sender<u32>,
    membership: watch::Sender<LoggedMembership>,
    stop: CancellationToken,
}

pub async fn start(
    options: NodeOptions,
    metrics: Arc<Metrics>,
    runtime: tokio::runtime::Handle,
) -> Result<Node, StartError> {
    let (directory, lock) = DataDirectory::acquire(&options.directory)?;
    if directory.recovery_file().exists() {
        return Err(StartError::RecoveryIncomplete {
            path: directory.recovery_file(),
        });
    }
    let (phase, _) = watch::channel(NodePhase::Down {
        problem: KvError::Unavailable {
            reason: "starting up".to_owned(),
        },
    });
    let stop = CancellationToken::new();
    // Kept in a file, because a slow cluster may elect no leader with the default timings.
    let kept = identity::read_checksummed::<u32>(&directory.root().join(TIMING_SCALE_FILE))
        .ok()
        .flatten();
    let timing_scale = watch::Sender::new(kept.unwrap_or(1).max(1));
    let membership = watch::Sender::default();
    let supervisor = Supervisor {
        membership: membership.clone(),
        timing_scale: timing_scale.clone(),
        disk: Arc::new(DiskMonitor::new(&options.directory, options.disk_reserve_bytes)),
        directory,
        options: options.clone(),
        metrics: Arc::clone(&metrics),
        phase: phase.clone(),
        stop: stop.clone(),
    };
    // The first attempt to open the store decides whether the node starts at all. Problems that can heal may take
    // longer.
    let (opened, first) = tokio::sync::oneshot::channel();
    let task = runtime.spawn(supervisor.run(opened));
    match first.await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => return Err(error),
        Err(_) => {
            return Err(StartError::Raft {
                reason: "the supervisor has exited".to_owned(),
            });
        }
    }
    Ok(Node {
        inner: Arc::new(NodeInner {
            options,
            metrics,
            replication: runtime,
            phase,
            timing_scale,
            membership,
            stop,
            supervisor: Mutex::new(Some(task)),
            lock: Mutex::new(Some(lock)),
        }),
    })
}

impl Supervisor {
    async fn run(self, opened: tokio::sync::oneshot::Sender<Result<(), StartError>>) {
        let mut first = Some(opened);
        let mut report = |outcome: Result<(), StartError>| match (first.take(), outcome) {
            // The caller that started this node may have gone away.
            (Some(waiting), outcome) => drop(waiting.send(outcome)),
            (None, Err(error)) => tracing::error!(%error, "this member failed and cannot continue"),
            (None, Ok(())) => {}
        };
        while !self.stop.is_cancelled() {
            let problem = match self.open_member().await {
                Ok(member) => {
                    report(Ok(()));
                    self.run_member(member).await
                }
                Err(error) => match self.handle_start_error(error).await {
                    Ok(problem) => {
                        report(Ok(()));
                        problem
                    }
                    Err(error) => {
                        self.mark_down(KvError::Unavailable {
                            reason: error.to_string(),
                        });
                        report(Err(error));
                        break;
                    }
                },
            };
            if let Some(problem) = problem {
                tracing::warn!(%problem, "this member is unavailable");
                self.mark_down(problem);
                self.sleep_unless_stopped(RETRY_INTERVAL).await;
            }
        }
        self.phase.send_replace(NodePhase::Stopped);
    }

    async fn open_member(&self) -> Result<Arc<Member>, StartError> {
        let identity = self.load_or_create_identity().await?;
        let options = NodeOptions {
            timing: self.timing(),
            ..self.options.clone()
        };
        let member = Member::open(
            &self.directory,
            identity,
            &options,
            &self.metrics,
            Arc::clone(&self.disk),
            self.membership.clone(),
        )
        .await?;
        Ok(Arc::new(member))
    }

    fn timing(&self) -> RaftTiming {
        self.options.timing.scaled(*self.timing_scale.borrow())
    }

    /// Returns when the member must reopen to apply new timings, which openraft reads only at startup. The leader
    /// reopens last.
    async fn wait_for_timing_change(&self, member: &Member) {
        let mut pace = self.timing_scale.subscribe();
        loop {
            while *member.timing() == self.timing() {
                // This supervisor holds a sender.
                let _ = pace.changed().await;
            }
            let membership = member.membership();
            let before = membership
                .nodes()
                .filter(|(id, _)| member.is_leader() || **id < member.id());
            tokio::time::sleep(REOPEN_INTERVAL * (1 + before.count() as u32)).await;
            if *member.timing() != self.timing() {
                break;
            }
        }
        let pace = *pace.borrow();
        tracing::info!(pace, "restarting this member with new timings");
        if let Err(error) = identity::write_checksummed(&self.directory.root().join(TIMING_SCALE_FILE), &pace) {
            tracing::warn!(%error, "failed to save the timings; the next start uses the previous ones");
        }
        self.mark_down(KvError::Unavailable {
            reason: "restarting with new timings".to_owned(),
        });
    }

    /// Reads the identity from the directory, or obtains a new one in the way that the start option requests.
    async fn load_or_create_identity(&self) -> Result<MemberIdentity, StartError> {
        if let Some(identity) = identity::read_checksummed::<MemberIdentity>(&self.directory.identity_file())? {
            return Ok(identity);
        }
        let identity = match &self.options.start {
            StartMode::Resume => {
                return Err(StartError::NoIdentity {
                    directory: self.directory.root().display().to_string(),
                });
            }
            StartMode::Bootstrap => MemberIdentity {
                cluster_id: uuid::Uuid::new_v4().to_string(),
                member_id: 1,
                wants_vote: false,
                replaces: None,
                founded: true,
            },
            StartMode::Join { via, as_learner } => {
                let params = join::JoinParams {
                    name: &self.options.name,
                    advertise: &self.options.advertise,
                    lost_store: false,
                    cluster_id: "",
                    tls: self.options.tls.as_ref(),
                };
                let mut identity = join::request_member_id(via, &params, join::JOIN_TIMEOUT).await?;
                identity.wants_vote = !as_learner;
                identity
            }
        };
        identity::write_checksummed(&self.directory.identity_file(), &identity)?;
        Ok(identity)
    }

    /// Runs a member until it stops. Returns the reason, or `None` after a requested stop, a reseed or a timing change.
    async fn run_member(&self, member: Arc<Member>) -> Option<KvError> {
        let join_task = tokio::spawn(join::finish_join(
            Arc::clone(&member),
            self.options.clone(),
            self.directory.identity_file(),
        ));
        self.phase.send_replace(NodePhase::Serving(Arc::clone(&member)));
        let ending = tokio::select! {
            () = self.stop.cancelled() => None,
            () = self.wait_for_timing_change(&member) => None,
            ending = member.wait_for_exit() => Some(ending),
        };
        join_task.abort();
        if let Some(ending) = &ending {
            tracing::error!(?ending, "this member has stopped");
            self.mark_down(to_kv_error(ending));
        }
        member.close().await;
        let ending = ending?;
        match &ending {
            MemberFailure::DiskFull(_) => self.wait_for_space().await,
            MemberFailure::RolledBack(reason) => match self.reseed(reason, ReseedCause::RolledBack).await {
                Ok(()) => return None,
                Err(error) => tracing::error!(%error, "failed to reseed this member"),
            },
            MemberFailure::Damaged(_) | MemberFailure::Failed(_) => {}
        }
        Some(to_kv_error(&ending))
    }

    /// Handles a member that does not open. Returns the problem to report to clients in the meantime.
    async fn handle_start_error(&self, error: StartError) -> Result<Option<KvError>, StartError> {
        match error.repair_action() {
            RepairAction::Abort => Err(error),
            RepairAction::Retry => Ok(Some(KvError::Unavailable {
                reason: error.to_string(),
            })),
            RepairAction::WaitForSpace => {
                self.mark_down(KvError::DiskFull {
                    reason: error.to_string(),
                });
                self.wait_for_space().await;
                Ok(None)
            }
            RepairAction::Reseed => {
                tracing::warn!(%error, "the store cannot be trusted");
                self.reseed(&error.to_string(), ReseedCause::Damaged).await?;
                Ok(None)
            }
        }
    }

    /// Quarantines the store and rejoins under a new id. If a rollback was only reported and no majority grants a new
    /// id, the member reopens its store: if the report is true, the others repeat it before this member votes or
    /// acknowledges anything.
    async fn reseed(&self, reason: &str, cause: ReseedCause) -> Result<(), StartError> {
        let known = identity::read_checksummed::<KnownPeers>(&self.directory.peers_file())
            .ok()
            .flatten()
            .unwrap_or_default();
        let mut via = known.addresses;
        if let StartMode::Join { via: given, .. } = &self.options.start {
            via.extend(given.iter().cloned());
        }
        if via.is_empty() {
            return Err(StartError::NoReseedSource {
                directory: self.directory.root().display().to_string(),
                reason: reason.to_owned(),
            });
        }
        let old = identity::read_checksummed::<MemberIdentity>(&self.directory.identity_file())
            .ok()
            .flatten();
        self.mark_down(KvError::Unavailable {
            reason: format!(
                "its store cannot be trusted ({reason}); the member will be reseeded with a new ID once a majority of \
                 members is reachable. If quorum is permanently lost, recover one member as a new cluster"
            ),
        });
        let params = join::JoinParams {
            name: &self.options.name,
            advertise: &self.options.advertise,
            lost_store: true,
            cluster_id: old.as_ref().map_or("", |identity| identity.cluster_id.as_str()),
            tls: self.options.tls.as_ref(),
        };
        let timeout = match cause {
            ReseedCause::Damaged => join::JOIN_TIMEOUT,
            ReseedCause::RolledBack => ROLLBACK_REJOIN_TIMEOUT,
        };
        loop {
            let result = tokio::select! {
                () = self.stop.cancelled() => return Ok(()),
                result = join::request_member_id(&via, &params, timeout) => result,
            };
            match result {
                Ok(identity) => {
                    // Move the store first: after a crash between the two steps, the member asks for a new id again.
                    let aside = self.directory.quarantine()?;
                    tracing::warn!(aside = %aside.display(), id = identity.member_id, "moved the store aside");
                    identity::write_checksummed(&self.directory.identity_file(), &identity)?;
                    return Ok(());
                }
                Err(error) => tracing::warn!(%error, "failed to rejoin the cluster"),
            }
            self.sleep_unless_stopped(RETRY_INTERVAL).await;
            if cause == ReseedCause::RolledBack {
                tracing::warn!("no quorum to rejoin the cluster: reopening the existing store");
                return Ok(());
            }
        }
    }

    /// Waits for free disk space after a write failed for lack of it.
    async fn wait_for_space(&self) {
        self.disk.record_failed_write();
        while !self.stop.is_cancelled() {
            let disk = Arc::clone(&self.disk);
            tokio::select! {
                () = self.stop.cancelled() => return,
                // The runtime has already reported a panic of this task.
                _ = tokio::task::spawn_blocking(move || disk.poll_space()) => {}
            }
            if self.disk.has_space_again() {
                return;
            }
            self.sleep_unless_stopped(crate::disk::POLL_INTERVAL).await;
        }
    }

    fn mark_down(&self, problem: KvError) {
        self.phase.send_replace(NodePhase::Down { problem });
    }

    async fn sleep_unless_stopped(&self, span: Duration) {
        tokio::select! {
            () = self.stop.cancelled() => {}
            () = tokio::time::sleep(span) => {}
        }
    }
}

fn to_kv_error(ending: &MemberFailure) -> KvError {
    match ending {
        MemberFailure::DiskFull(reason) => KvError::DiskFull { reason: reason.clone() },
        MemberFailure::Damaged(reason) | MemberFailure::RolledBack(reason) | MemberFailure::Failed(reason) => {
            KvError::Unavailable { reason: reason.clone() }
        }
    }
}
