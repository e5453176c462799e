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

use crate::types::{RaftStatus, TypeConfig, WatchReceiver};

pub type Raft = openraft::Raft<TypeConfig, crate::state::StateMachine>;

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
