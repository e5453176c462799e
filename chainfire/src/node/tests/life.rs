//! Starting, refusing to start, repairing and changing members.

use crate::kv::{Consistency, Kv, KvLimits};
use crate::node::membership::{self, MembershipError};
use crate::node::{DirectoryError, NodePhase, StartError, StartMode};
use crate::raft::timing::RaftTiming;
use crate::state::EntryBoundary;
use crate::transport::AcceptMode;

use super::{CASE_TIMEOUT, Metrics, Node, Server, ThreeVoterCluster, free_address, options, serving, start_node};
use std::path::Path;
use std::sync::Arc;

const ADDRESS: &str = "127.0.0.1:1";

async fn try_start(directory: &Path, start: StartMode) -> Result<Node, StartError> {
    let options = options(directory, ADDRESS, start, KvLimits::default());
    Node::start(options, Arc::new(Metrics::default()), tokio::runtime::Handle::current()).await
}

async fn refused(directory: &Path, start: StartMode) -> StartError {
    match try_start(directory, start).await {
        Ok(node) => {
            node.shutdown().await;
            panic!("it should have refused");
        }
        Err(error) => error,
    }
}

async fn found(directory: &Path) -> Node {
    let node = start_node(options(directory, ADDRESS, StartMode::Bootstrap, KvLimits::default())).await;
    serving(&node).await;
    node
}

#[tokio::test]
async fn a_directory_without_identity_says_what_to_do() {
    let directory = tempfile::tempdir().unwrap();
    let error = refused(directory.path(), StartMode::Resume).await.to_string();
    assert!(error.contains("--init") && error.contains("--join"), "{error}");
}

#[tokio::test]
async fn two_servers_do_not_share_a_directory() {
    let directory = tempfile::tempdir().unwrap();
    let node = found(directory.path()).await;
    let error = refused(directory.path(), StartMode::Resume).await;
    assert!(
        matches!(error, StartError::Directory(DirectoryError::Locked { .. })),
        "{error}"
    );
    node.shutdown().await;
}

#[tokio::test]
async fn a_directory_of_another_version_is_refused_and_left_alone() {
    let directory = tempfile::tempdir().unwrap();
    found(directory.path()).await.shutdown().await;
    let format = directory.path().join("FORMAT");
    let own = std::fs::read(&format).unwrap();
    for (text, other) in [("1\n", 1), ("7\n", 7)] {
        std::fs::write(&format, text).unwrap();
        let error = refused(directory.path(), StartMode::Resume).await;
        assert!(
            matches!(error, StartError::Directory(DirectoryError::UnsupportedFormat { found, .. }) if found == other),
            "{error}"
        );
    }
    std::fs::write(&format, own).unwrap();
    try_start(directory.path(), StartMode::Resume)
        .await
        .unwrap()
        .shutdown()
        .await;
}

#[tokio::test]
async fn what_was_acknowledged_is_there_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let node = found(directory.path()).await;
    for index in 0..50 {
        node.kv().put(format!("k/{index}").into(), "v".into()).await.unwrap();
    }
    let before = serving(&node).await.state().last_entry_boundary();
    node.shutdown().await;
    let node = try_start(directory.path(), StartMode::Resume).await.unwrap();
    let member = serving(&node).await;
    let read = node.kv().get("k/49".into(), Consistency::Linearizable).await.unwrap();
    assert_eq!(read.kv.unwrap().mod_revision, 50);
    assert_eq!(member.state().last_entry_boundary().digest, before.digest);
    node.shutdown().await;
}

/// Writes 30 keys, some of which are in a snapshot, stops the member, and returns the metadata of the resulting state.
async fn fill_and_stop(directory: &Path) -> EntryBoundary {
    let node = found(directory).await;
    for index in 0..30 {
        node.kv().put(format!("k/{index}").into(), "v".into()).await.unwrap();
        if index == 20 {
            serving(&node).await.take_snapshot().await.unwrap();
        }
    }
    let boundary = serving(&node).await.state().last_entry_boundary();
    node.shutdown().await;
    boundary
}

#[tokio::test]
async fn a_lost_state_is_rebuilt_from_snapshot_and_log() {
    let directory = tempfile::tempdir().unwrap();
    let before = fill_and_stop(directory.path()).await;
    std::fs::remove_dir_all(directory.path().join("state/gen-1")).unwrap();
    std::fs::write(directory.path().join("state/CURRENT"), "garbage").unwrap();
    let node = try_start(directory.path(), StartMode::Resume).await.unwrap();
    let member = serving(&node).await;
    node.kv().get("k/1".into(), Consistency::Linearizable).await.unwrap();
    assert!(member.repair_reason().is_some());
    assert_eq!(member.state().last_entry_boundary().digest, before.digest);
    assert_eq!(member.state().last_entry_boundary().revision, 30);
    node.shutdown().await;
}

#[tokio::test]
async fn a_damaged_log_of_a_lone_member_is_refused_with_the_remedy() {
    let directory = tempfile::tempdir().unwrap();
    let node = found(directory.path()).await;
    node.kv().put("k".into(), "v".into()).await.unwrap();
    node.shutdown().await;
    std::fs::remove_file(directory.path().join("watermark")).unwrap();
    let error = refused(directory.path(), StartMode::Resume).await.to_string();
    assert!(error.contains("from a backup"), "{error}");
    assert!(directory.path().join("log").exists(), "nothing was moved");
}

#[tokio::test]
async fn the_last_voter_stays_and_strangers_are_unknown() {
    let directory = tempfile::tempdir().unwrap();
    let node = found(directory.path()).await;
    let member = serving(&node).await;
    node.kv().put("k".into(), "v".into()).await.unwrap();
    let last = membership::remove(&member, 1).await.unwrap_err();
    assert!(matches!(last, MembershipError::LastVoter { id: 1 }), "{last}");
    let unknown = membership::promote(&member, 99).await.unwrap_err();
    assert!(matches!(unknown, MembershipError::Unknown { id: 99 }), "{unknown}");
    let request = crate::proto::MemberAddRequest {
        address: "127.0.0.1:2".to_owned(),
        cluster_id: "another".to_owned(),
        ..crate::proto::MemberAddRequest::default()
    };
    let other = membership::add_learner(&member, &request).await.unwrap_err();
    assert!(matches!(other, MembershipError::ClusterMismatch { .. }), "{other}");
    node.shutdown().await;
}

#[tokio::test]
async fn a_removal_that_would_leave_no_quorum_is_refused() {
    let cluster = ThreeVoterCluster::start(KvLimits::default()).await;
    let [(first, _), (second, _), (third, _)] = &cluster.members[..] else {
        panic!("three members");
    };
    let leader = serving(first).await;
    let (second_id, third_id) = (second.id(), third.id());
    assert!(leader.is_leader());
    third.shutdown().await;
    let error = membership::remove(&leader, second_id).await.unwrap_err();
    assert!(matches!(error, MembershipError::NoQuorum { .. }), "{error}");
    membership::remove(&leader, third_id).await.unwrap();
    assert_eq!(leader.membership().voter_ids().count(), 2);
    first.kv().put("k".into(), "v".into()).await.unwrap();
}

/// Waits until this node knows the member by this address.
async fn until_at(node: &Node, id: u64, address: &str) {
    let member = serving(node).await;
    let is_there = crate::raft::wait_for_status(member.raft(), |metrics| {
        let peer = metrics.membership_config.membership().get_node(&id);
        peer.is_some_and(|peer| peer.address == address)
    });
    assert_eq!(
        tokio::time::timeout(CASE_TIMEOUT, is_there).await,
        Ok(true),
        "the address in time"
    );
}

#[tokio::test]
async fn a_member_that_starts_with_another_address_is_found_there() {
    let directory = tempfile::tempdir().unwrap();
    found(directory.path()).await.shutdown().await;
    let elsewhere = "127.0.0.1:2";
    let alone = start_node(options(
        directory.path(),
        elsewhere,
        StartMode::Resume,
        KvLimits::default(),
    ))
    .await;
    until_at(&alone, 1, elsewhere).await;
    alone.shutdown().await;

    let mut cluster = ThreeVoterCluster::start(KvLimits::default()).await;
    let (node, server) = cluster.members.pop().unwrap();
    let (first, _) = &cluster.members[0];
    let (id, directory, address) = (node.id(), node.options().directory.clone(), free_address());
    let request = crate::proto::MemberMoveRequest {
        cluster_id: String::new(),
        member_id: id,
        address: address.clone(),
    };
    let copied = membership::change_address(&*serving(first).await, &request)
        .await
        .unwrap_err();
    assert!(matches!(copied, MembershipError::OldAddressActive { .. }), "{copied}");

    node.shutdown().await;
    server.stop().await;
    let node = start_node(options(&directory, &address, StartMode::Resume, KvLimits::default())).await;
    let server = Server::start(node.clone(), &address, AcceptMode::Plain).await.unwrap();
    until_at(first, id, &address).await;
    // It learns this from the leader, which reaches it again.
    until_at(&node, id, &address).await;
    cluster.members.push((node, server));
}

#[tokio::test]
async fn one_of_two_voters_that_crashes_while_it_removes_itself_is_elected_to_finish_that() {
    use openraft::storage::{RaftLogStorage, RaftLogStorageExt};

    use crate::log::{LogOptions, LogStore};
    use crate::types::{Entry, Membership, Payload, new_log_id};

    let mut cluster = ThreeVoterCluster::start(KvLimits::default()).await;
    let leader = serving(&cluster.members[0].0).await;
    let (stays, third) = (cluster.members[1].0.id(), cluster.members[2].0.id());
    membership::remove(&leader, third).await.unwrap();
    let peer = leader.membership().get_node(&stays).unwrap().clone();
    drop(leader);
    let mut stopped = Vec::new();
    for (node, server) in cluster.members.drain(..) {
        stopped.push(node.options().clone());
        node.shutdown().await;
        server.stop().await;
    }

    // Only the leader has the entry.
    let (directory, lock) = crate::node::directory::DataDirectory::acquire(&stopped[0].directory).unwrap();
    let mut log = LogStore::open(LogOptions::new(directory.log_dir(), directory.watermark_file())).unwrap();
    let last = log.get_log_state().await.unwrap().last_log_id.unwrap();
    let remaining = Membership::new(vec![[stays].into()], std::collections::BTreeMap::from([(stays, peer)]));
    let removal = Entry {
        log_id: new_log_id(last.leader_id.term, last.leader_id.node_id, last.index + 1),
        payload: Payload::Membership(remaining.unwrap()),
    };
    log.blocking_append([removal]).await.unwrap();
    drop((log, lock));

    for before in &stopped[..2] {
        let resumed = options(&before.directory, &before.advertise, StartMode::Resume, before.limits);
        let node = start_node(resumed).await;
        let server = Server::start(node.clone(), &before.advertise, AcceptMode::Plain).await;
        cluster.members.push((node, server.unwrap()));
    }
    let member = serving(&cluster.members[1].0).await;
    let leads = crate::raft::wait_for_status(member.raft(), |status| {
        status.state.is_leader() && status.membership_config.voter_ids().eq([stays])
    });
    assert_eq!(tokio::time::timeout(CASE_TIMEOUT, leads).await, Ok(true));
}

#[tokio::test]
async fn a_leader_whose_controller_stands_still_hands_over() {
    let cluster = ThreeVoterCluster::start(KvLimits::default()).await;
    let stalled = serving(&cluster.members[0].0).await;
    let other = serving(&cluster.members[1].0).await;
    assert!(stalled.is_leader());
    stalled.leader_contact().controller_tick();
    let handed_over = crate::raft::wait_for_status(other.raft(), |metrics| {
        metrics.current_leader.is_some_and(|id| id != stalled.id())
    });
    let waited = tokio::time::timeout(std::time::Duration::from_secs(30), handed_over).await;
    assert_eq!(waited, Ok(true), "it still leads");
}

#[tokio::test]
async fn a_leader_without_a_quorum_confirms_no_address() {
    let mut cluster = ThreeVoterCluster::start(KvLimits::default()).await;
    let leader = serving(&cluster.members[0].0).await;
    let request = crate::proto::MemberMoveRequest {
        cluster_id: String::new(),
        member_id: leader.id(),
        address: cluster.members[0].0.options().advertise.clone(),
    };
    let confirmed = async { while membership::change_address(&leader, &request).await.is_err() {} };
    tokio::time::timeout(CASE_TIMEOUT, confirmed).await.unwrap();
    for (node, server) in cluster.members.drain(1..) {
        node.shutdown().await;
        server.stop().await;
    }
    let unconfirmed = membership::change_address(&leader, &request).await.unwrap_err();
    assert!(matches!(unconfirmed, MembershipError::InProgress), "{unconfirmed}");
}

#[tokio::test]
async fn a_member_takes_another_pace_and_keeps_it_across_starts() {
    let directory = tempfile::tempdir().unwrap();
    let node = found(directory.path()).await;
    let slow = RaftTiming::default().scaled(3);
    node.set_timing_scale(3);
    let mut phase = node.phase();
    let is_slow = |phase: &NodePhase| matches!(phase, NodePhase::Serving(member) if *member.timing() == slow);
    let reopened = tokio::time::timeout(std::time::Duration::from_secs(30), phase.wait_for(is_slow));
    assert!(reopened.await.is_ok_and(|phase| phase.is_ok()));
    let options = node.options().clone();
    node.shutdown().await;
    let node = start_node(options).await;
    assert_eq!(*serving(&node).await.timing(), slow);
    node.shutdown().await;
}
