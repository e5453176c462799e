//! A member of a cluster, from the first start to the shutdown.
//!
//! The program holds a [`Node`]. Inside it, a supervisor opens the stored state, runs a [`Member`], and reacts when
//! that member ends:
//!
//! ```text
//!            ┌───────── room again ◄────────── disk full ◄──────────┐
//!            ▼                                                      │
//! start ─► open ──────────────────────────────────────► serving ────┤
//!            │ ▲                                                    │
//!            │ └── joined under a new id ◄── set aside ◄── damaged ─┤
//!            └► refused: locked, newer format, damaged and alone    └► stopped
//! ```
//! What must never happen: a member that lost stored data votes under its old id; a data directory is wiped; a
//! temporary problem needs a manual restart.

mod directory;
mod housekeeping;
mod identity;
mod join;
mod member;
pub mod membership;
mod recover;
mod store;
mod supervisor;

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::claim::DirectoryLock;
use crate::kv::{KvError, KvLimits};
use crate::log::LoggedMembership;
use crate::metrics::Metrics;
use crate::raft::timing::RaftTiming;
use crate::types::MemberId;

pub use directory::DirectoryError;
pub use identity::MemberIdentity;
pub use member::Member;
pub use recover::{ClusterRecovery, FormerMember, RecoverError, resume_recovery};
pub use store::RaftKv;
pub use supervisor::StartError;

/// The settings of a member.
#[derive(Debug, Clone)]
pub struct NodeOptions {
    pub directory: PathBuf,
    pub name: String,
    /// The address at which other members reach this one: `host:port`.
    pub advertise: String,
    pub start: StartMode,
    pub limits: KvLimits,
    pub timing: RaftTiming,
    /// Refuses writes while the disk has less free space than this, or than 1/16 of a small disk.
    pub disk_reserve_bytes: u64,
    /// Encrypts connections to other members. `None`: they are not encrypted.
    pub tls: Option<Arc<ClientConfig>>,
    /// Whether the members serve clients and each other on one port, as [`Server`](crate::service::Server) does.
    pub shares_port: bool,
}

/// How a directory without an identity gets one. A directory that already has an identity keeps it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartMode {
    /// Only resume the member that the directory already contains.
    Resume,
    /// Bootstrap a new single-member cluster.
    Bootstrap,
    /// Join a cluster through any of these members.
    Join { via: Vec<String>, as_learner: bool },
}

/// A running node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Node {
    inner: Arc<NodeInner>,
}

#[derive(Debug)]
struct NodeInner {
    options: NodeOptions,
    metrics: Arc<Metrics>,
    replication: tokio::runtime::Handle,
    phase: watch::Sender<NodePhase>,
    timing_scale: watch::Sender<u32>,
    membership: watch::Sender<LoggedMembership>,
    stop: CancellationToken,
    supervisor: Mutex<Option<tokio::task::JoinHandle<()>>>,
    /// Locks the directory while this node uses it.
    lock: Mutex<Option<DirectoryLock>>,
}

/// The current phase of a node.
#[derive(Debug, Clone)]
pub enum NodePhase {
    Serving(Arc<Member>),
    /// The node does not serve, for this reason. It resumes by itself when the reason goes away.
    Down {
        problem: KvError,
    },
    Stopped,
}

impl Node {
    /// Opens the directory and starts the member. Its replication runs on `runtime`.
    pub async fn start(
        options: NodeOptions,
        metrics: Arc<Metrics>,
        runtime: tokio::runtime::Handle,
    ) -> Result<Self, StartError> {
        supervisor::start(options, metrics, runtime).await
    }

    pub fn options(&self) -> &NodeOptions {
        &self.inner.options
    }

    pub fn metrics(&self) -> &Metrics {
        &self.inner.metrics
    }

    /// The running member, or the reason why none is running.
    pub fn member(&self) -> Result<Arc<Member>, KvError> {
        match &*self.inner.phase.borrow() {
            NodePhase::Serving(member) => Ok(Arc::clone(member)),
            NodePhase::Down { problem } => Err(problem.clone()),
            NodePhase::Stopped => Err(KvError::Unavailable {
                reason: "shutting down".to_owned(),
            }),
        }
    }

    /// Scales the member's [`RaftTiming`] by this factor, persistently. The member reopens within seconds to apply it;
    /// if all members are changed at once, they reopen one at a time.
    pub fn set_timing_scale(&self, scale: u32) {
        self.inner
            .timing_scale
            .send_if_modified(|known| std::mem::replace(known, scale) != scale);
    }

    /// The runtime that replication runs on.
    pub fn replication_runtime(&self) -> &tokio::runtime::Handle {
        &self.inner.replication
    }

    pub fn phase(&self) -> watch::Receiver<NodePhase> {
        self.inner.phase.subscribe()
    }

    /// It changes before the member acknowledges the change, and stays while the member is down.
    pub fn logged_membership(&self) -> watch::Receiver<LoggedMembership> {
        self.inner.membership.subscribe()
    }

    /// The key-value store, accessed through this member.
    pub fn kv(&self) -> RaftKv {
        RaftKv::new(self.clone())
    }

    /// The id of the running member; 0 when there is none.
    pub fn id(&self) -> MemberId {
        self.member().map_or(0, |member| member.id())
    }

    /// Ends watches and calls, then stops the member. When this returns, the directory may be opened again.
    pub async fn shutdown(&self) {
        self.inner.stop.cancel();
        let supervisor = self.inner.supervisor.lock().take();
        if let Some(supervisor) = supervisor {
            // The panic hook has already reported a panic of this task.
            let _ = supervisor.await;
        }
        self.inner.lock.lock().take();
    }
}

#[cfg(test)]
mod tests;
