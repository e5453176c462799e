//! Replication: openraft and the parts that it lacks.
//!
//! - [`proposer`]: combines many transactions into one log entry; a follower forwards them to the leader.
//! - [`reads`]: many linearizable reads share one quorum round.
//! - [`election`]: decides which member stands for election, and when. It stands only if a quorum would vote for it.
//! - [`fitness`]: whether this member should lead at all.
//! - [`network`]: the calls to other members, [`snapshot_stream`]: sends snapshots in parts, [`terms`]: rejects implausible terms
//!   of other members.
//! - [`rollback`]: detects a member whose disk was reverted to an older copy, before others rely on it.
//!
//! A leader that restarts must be elected again, because the last commit that it knows of may be older than what it
//! acknowledged. Members that do not vote get the log in paced batches.
//!
//! What must never happen: a client gets a response before its entry is committed and applied; a member acknowledges a
//! vote or an entry before it is on the disk, or after it has lost earlier ones; a request that may have been carried
//! out is retried.

pub mod contact;
pub mod election;
pub mod fitness;
pub mod network;
pub mod proposer;
pub mod reads;
pub mod rollback;
pub mod snapshot_stream;
pub mod terms;
pub mod timing;

use std::time::Duration;

use tokio::time::Instant;

use crate::kv::KvError;
use crate::types::{MemberId, RaftStatus, TypeConfig, WatchReceiver};

pub type Raft = openraft::Raft<TypeConfig, crate::state::StateMachine>;

/// The pause before the same leader is asked again. One that was just elected is ready after a round of heartbeats.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Waits before a request is retried that the leader `tried` has not accepted for this `reason`: until another leader is
/// known, or for a short pause. Other changes of the status do not count, because the refused request causes one itself.
async fn wait_to_retry(raft: &Raft, tried: Option<MemberId>, reason: String, deadline: Instant) -> Result<(), KvError> {
    if let Err(fatal) = &raft.metrics().borrow_watched().running_state {
        let reason = fatal.to_string();
        return Err(KvError::Unavailable { reason });
    }
    let until = Instant::now() + RETRY_PAUSE;
    if until >= deadline {
        return Err(KvError::NoLeader { reason });
    }
    let replaced = wait_for_status(raft, |status| status.current_leader != tried);
    match tokio::time::timeout_at(until, replaced).await {
        Ok(false) => Err(KvError::Unavailable {
            reason: "shutting down".to_owned(),
        }),
        Ok(true) | Err(_) => Ok(()),
    }
}

/// The leader that a member knows of, and its address. That is empty while the membership here lacks the leader.
pub fn known_leader(raft: &Raft) -> Option<(MemberId, String)> {
    let status = raft.metrics();
    let status = status.borrow_watched();
    let id = status.current_leader?;
    let peer = status.membership_config.membership().get_node(&id);
    Some((id, peer.map(|peer| peer.address.clone()).unwrap_or_default()))
}

/// Waits until the status of a member meets a condition. Returns `false` if the member stops first.
pub async fn wait_for_status(raft: &Raft, is_met: impl Fn(&RaftStatus) -> bool) -> bool {
    let mut status = raft.metrics();
    while !is_met(&status.borrow_and_update()) {
        if status.changed().await.is_err() {
            return false;
        }
    }
    true
}
