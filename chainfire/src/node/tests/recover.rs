//! Creating a new cluster from one member or from a backup.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;

use super::{Node, Server, ThreeVoterCluster, free_address, options, serving, start_node};
use crate::kv::conformance::CASE_TIMEOUT;
use crate::kv::{Consistency, Kv, KvLimits, Txn};
use crate::node::{ClusterRecovery, RecoverError, StartMode, resume_recovery};
use crate::transport::AcceptMode;

const ADDRESS: &str = "127.0.0.1:1";

async fn put(node: &Node, key: &'static str, value: &'static str) -> u64 {
    let store = node.kv();
    tokio::time::timeout(CASE_TIMEOUT, store.txn(Txn::put(key, value)))
        .await
        .expect("in time")
        .expect("a write")
        .revision
}

async fn value(node: &Node, key: &'static str) -> Option<Bytes> {
    let store = node.kv();
    let got = store.get(Bytes::from_static(key.as_bytes()), Consistency::Linearizable);
    let got = tokio::time::timeout(CASE_TIMEOUT, got)
        .await
        .expect("in time")
        .expect("a read");
    got.kv.map(|kv| kv.value)
}

async fn resume(directory: &Path) -> Node {
    let node = start_node(options(directory, ADDRESS, StartMode::Resume, KvLimits::default())).await;
    serving(&node).await;
    node
}

fn changes() -> BTreeMap<Bytes, Bytes> {
    let pairs = [("changed", "2"), ("new", "3")];
    pairs
        .into_iter()
        .map(|(key, value)| (key.into(), value.into()))
        .collect()
}

/// Checks that the old values exist, with the requested changes, and that the member accepts writes.
async fn check_goes_on(node: &Node, revision: u64, before: &str) {
    assert_eq!(value(node, "kept").await.as_deref(), Some(b"1".as_slice()));
    assert_eq!(value(node, "changed").await.as_deref(), Some(b"2".as_slice()));
    assert_eq!(value(node, "new").await.as_deref(), Some(b"3".as_slice()));
    assert!(put(node, "after", "4").await > revision + 1000);
    let member = node.member().expect("a member");
    assert_ne!(member.cluster_id(), before);
    assert_eq!(member.membership().voter_ids().collect::<Vec<_>>(), [member.id()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_left_goes_on_as_a_cluster_of_its_own() {
    let cluster = ThreeVoterCluster::start(KvLimits::default()).await;
    let (leader, _) = &cluster.members[0];
    put(leader, "kept", "1").await;
    let revision = put(leader, "changed", "1").await;
    let before = leader.member().expect("a member").cluster_id().to_owned();
    let (left, _) = cluster.members.last().expect("three");
    value(left, "changed").await;
    let directory = left.options().directory.clone();
    left.shutdown().await;

    let survivor = ClusterRecovery::from_member(&directory, KvLimits::default())
        .await
        .expect("a survivor");
    assert_eq!(
        (survivor.cluster_id(), survivor.revision()),
        (before.as_str(), revision)
    );
    let answering = survivor.reachable_members(None).await.expect("members");
    assert_eq!(answering.len(), 2, "{answering:?}");
    survivor.recover("left", ADDRESS, changes()).expect("recovered");

    let node = resume(&directory).await;
    check_goes_on(&node, revision, &before).await;
    assert!(node.id() > 3, "an id is never used twice");
    // Check again after a restart, which replays the log.
    node.shutdown().await;
    let node = resume(&directory).await;
    check_goes_on(&node, revision, &before).await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_that_was_interrupted_is_completed_and_nothing_starts_before() {
    let directory = tempfile::tempdir().unwrap();
    let node = start_node(options(
        directory.path(),
        ADDRESS,
        StartMode::Bootstrap,
        KvLimits::default(),
    ))
    .await;
    serving(&node).await;
    put(&node, "kept", "1").await;
    let before = node.member().expect("a member").cluster_id().to_owned();
    let revision = put(&node, "changed", "1").await;
    node.shutdown().await;
    let survivor = ClusterRecovery::from_member(directory.path(), KvLimits::default())
        .await
        .unwrap();
    survivor.recover("left", ADDRESS, changes()).unwrap();
    // Restore the state right before the last step.
    let snapshots = directory.path().join("snapshots");
    let written = std::fs::read_dir(&snapshots).unwrap().next().unwrap().unwrap().path();
    std::fs::rename(written, directory.path().join("recovered.snap")).unwrap();
    let options = options(directory.path(), ADDRESS, StartMode::Resume, KvLimits::default());
    let metrics = std::sync::Arc::default();
    let error = Node::start(options, metrics, tokio::runtime::Handle::current())
        .await
        .unwrap_err();
    assert!(error.to_string().contains("run the recovery again"), "{error}");
    assert!(resume_recovery(directory.path()).unwrap().is_some());
    assert!(resume_recovery(directory.path()).unwrap().is_none());
    let node = resume(directory.path()).await;
    check_goes_on(&node, revision, &before).await;
    node.shutdown().await;
}

#[tokio::test]
async fn a_directory_that_holds_nothing_or_something_is_left_alone() {
    let directory = tempfile::tempdir().unwrap();
    let error = ClusterRecovery::from_member(directory.path(), KvLimits::default())
        .await
        .unwrap_err();
    assert!(matches!(error, RecoverError::NoMember { .. }), "{error}");
    assert!(resume_recovery(directory.path()).unwrap().is_none());
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    let error = ClusterRecovery::from_backup(Path::new("/nowhere"), directory.path()).unwrap_err();
    assert!(matches!(error, RecoverError::Snapshot(_)), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_backup_goes_on_and_takes_members_in() {
    let directory = tempfile::tempdir().unwrap();
    let node = start_node(options(
        directory.path(),
        ADDRESS,
        StartMode::Bootstrap,
        KvLimits::default(),
    ))
    .await;
    serving(&node).await;
    let revision = put(&node, "kept", "1").await;
    // Each start begins a new term, so the term of the backup is later than the first term of a new cluster.
    node.shutdown().await;
    resume(directory.path()).await.shutdown().await;
    let node = resume(directory.path()).await;
    value(&node, "kept").await;
    serving(&node).await.take_snapshot().await.expect("a snapshot");
    node.shutdown().await;
    let mut snapshots = std::fs::read_dir(directory.path().join("snapshots")).unwrap();
    let backup = snapshots.next().expect("a snapshot").unwrap().path();

    let (restored, joined) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let addresses = [free_address(), free_address()];
    ClusterRecovery::from_backup(&backup, restored.path())
        .expect("a backup")
        .recover("restored", &addresses[0], BTreeMap::new())
        .expect("restored");
    let join = StartMode::Join {
        via: vec![addresses[0].clone()],
        as_learner: false,
    };
    let mut members = Vec::new();
    for (directory, address, how) in [
        (&restored, &addresses[0], StartMode::Resume),
        (&joined, &addresses[1], join),
    ] {
        let node = start_node(options(directory.path(), address, how, KvLimits::default())).await;
        let server = Server::start(node.clone(), address, AcceptMode::Plain)
            .await
            .expect("a server");
        serving(&node).await;
        members.push((node, server));
        assert!(put(&members[0].0, "after", "2").await > revision);
    }
    assert_eq!(value(&members[1].0, "kept").await.as_deref(), Some(b"1".as_slice()));
    assert_eq!(value(&members[1].0, "after").await.as_deref(), Some(b"2".as_slice()));
}
