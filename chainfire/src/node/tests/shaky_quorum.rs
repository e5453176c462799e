//! A leader whose quorum answers late, or not at all.

use std::cell::Cell;

use super::{CASE_TIMEOUT, ThreeVoterCluster, serving};
use crate::kv::{Kv, KvError, KvLimits};
use crate::raft::election::quorum_silence;
use crate::raft::wait_for_status;

#[tokio::test]
async fn a_leader_without_a_quorum_does_not_spin_on_a_write() {
    let cluster = ThreeVoterCluster::start(KvLimits::default()).await;
    let leader = cluster.leader();
    let member = serving(leader).await;
    for (node, _) in &cluster.members {
        if serving(node).await.id() != member.id() {
            node.shutdown().await;
        }
    }
    let has_no_lease = |status: &_| quorum_silence(status) > Some(member.timing().lease);
    let expired = tokio::time::timeout(CASE_TIMEOUT, wait_for_status(member.raft(), has_no_lease));
    assert_eq!(expired.await, Ok(true));

    let changes = Cell::new(0);
    let count = wait_for_status(member.raft(), |_| {
        changes.update(|count| count + 1);
        false
    });
    let kv = leader.kv();
    let refused = tokio::select! {
        outcome = kv.put("k".into(), "v".into()) => outcome.unwrap_err(),
        _ = count => panic!("the leader has stopped"),
    };
    assert!(matches!(refused, KvError::NoLeader { .. }), "{refused}");
    // Each try changes the status, as each heartbeat does.
    assert!(changes.get() < 1000, "the status changed {} times", changes.get());
}
