//! Messages from broken, newer or hostile members: none of them may stop the store permanently.

use std::path::Path;
use std::time::Duration;

use prost::Message;
use tonic::{Code, Request};

use super::{Node, ThreeVoterCluster, options, serving, start_node};
use crate::kv::conformance::CASE_TIMEOUT;
use crate::kv::{Consistency, Kv, KvError, KvLimits, Op, Txn};
use crate::log::MAX_ENTRY_BYTES;
use crate::node::StartMode;
use crate::proto::command::Command;
use crate::proto::{self, raft_server::Raft};
use crate::service::RaftService;
use crate::state::{CommandResult, FEATURE_LEVEL};
use crate::types::{EncodedCommands, WatchReceiver};
use crate::wire::txn_to_command;

async fn start(directory: &Path, how: StartMode) -> Node {
    let node = start_node(options(directory, "127.0.0.1:1", how, KvLimits::default())).await;
    let member = serving(&node).await;
    // Wait until the cluster is founded, too.
    while member.state().last_entry_boundary().settings.cluster_id.is_empty() {
        node.kv().put("k".into(), "v".into()).await.unwrap();
    }
    node
}

fn put(key: &'static str, bytes: usize) -> Option<Command> {
    let put = Op::Put {
        key: key.into(),
        value: vec![0; bytes].into(),
    };
    Some(Command::Txn(txn_to_command(Txn::default().then(put))))
}

/// A comparison operator that a later version may add.
fn compared_anew() -> Option<Command> {
    let compare = proto::CompareCommand {
        key: "k".into(),
        relation: 77,
        target: Some(proto::compare_command::Target::Version(1)),
    };
    Some(Command::Txn(proto::TxnCommand {
        compares: vec![compare],
        ..proto::TxnCommand::default()
    }))
}

/// Writes commands to the log without checking them.
async fn commit(node: &Node, commands: impl IntoIterator<Item = Option<Command>>) -> Vec<CommandResult> {
    let commands = commands.into_iter().map(|command| proto::Command { command }).collect();
    let batch = proto::CommandBatch {
        commands,
        progress: Vec::new(),
    }
    .encode_to_vec();
    commit_bytes(node, batch).await
}

async fn commit_bytes(node: &Node, batch: Vec<u8>) -> Vec<CommandResult> {
    let member = serving(node).await;
    member
        .raft()
        .client_write(EncodedCommands(batch.into()))
        .await
        .unwrap()
        .data
}

#[tokio::test]
async fn a_term_near_the_end_of_its_range_is_not_taken_over() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path(), StartMode::Bootstrap).await;
    let member = serving(&node).await;
    let before = member.raft().metrics().borrow_watched().current_term;
    let service = RaftService::new(node.clone());
    let vote_in = |committed| {
        Some(proto::Vote {
            term: u64::MAX,
            node: 2,
            committed,
        })
    };
    let vote = proto::VoteRequest {
        cluster_id: member.cluster_id().to_owned(),
        to: member.id(),
        vote: vote_in(false),
        last: Some(proto::LogId {
            term: u64::MAX,
            leader: 2,
            index: u64::MAX,
        }),
        must_have: None,
    };
    let append = proto::AppendRequest {
        cluster_id: member.cluster_id().to_owned(),
        to: member.id(),
        vote: vote_in(true),
        ..proto::AppendRequest::default()
    };
    let refused = service.vote(Request::new(vote)).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
    let refused = service.append(Request::new(append)).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
    node.kv().put("k".into(), "v".into()).await.unwrap();
    assert_eq!(member.raft().metrics().borrow_watched().current_term, before);
    node.shutdown().await;
}

#[tokio::test]
async fn a_leader_proposes_only_what_it_could_apply() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path(), StartMode::Bootstrap).await;
    let member = serving(&node).await;
    let service = RaftService::new(node.clone());
    let beyond = proto::SetLevel {
        level: FEATURE_LEVEL + 1,
    };
    let too_large = put("k", MAX_ENTRY_BYTES);
    for command in [None, compared_anew(), Some(Command::SetLevel(beyond)), too_large] {
        let request = proto::ProposeRequest {
            cluster_id: member.cluster_id().to_owned(),
            to: member.id(),
            commands: vec![proto::Command { command }],
        };
        let last = member.raft().metrics().borrow_watched().last_log_index;
        let refused = service.propose(Request::new(request)).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
        assert_eq!(member.raft().metrics().borrow_watched().last_log_index, last);
    }
    node.shutdown().await;
}

#[tokio::test]
async fn a_command_in_the_log_that_nobody_knows_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path(), StartMode::Bootstrap).await;
    let before = serving(&node).await.state().revision();
    let answers = commit(&node, [put("a", 1), None, compared_anew(), put("b", 1)]).await;
    let is_unknown: Vec<bool> = answers.iter().map(|answer| *answer == CommandResult::Unknown).collect();
    assert_eq!(is_unknown, [false, true, true, false]);
    assert_eq!(commit_bytes(&node, vec![0xff]).await, [CommandResult::Unknown]);
    assert_eq!(node.metrics().state.commands_unknown.get(), 3);
    node.shutdown().await;

    let node = start(directory.path(), StartMode::Resume).await;
    node.kv().put("c".into(), "v".into()).await.unwrap();
    assert_eq!(serving(&node).await.state().revision(), before + 3);
    node.shutdown().await;
}

#[tokio::test]
async fn a_member_that_is_older_than_the_level_of_the_cluster_stops_instead_of_skipping() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path(), StartMode::Bootstrap).await;
    let level = FEATURE_LEVEL + 1;
    let answers = commit(&node, [Some(Command::SetLevel(proto::SetLevel { level }))]).await;
    assert_eq!(answers, [CommandResult::FeatureLevel(level)]);
    let refused = node.kv().put("k".into(), "v".into()).await.unwrap_err();
    assert!(!matches!(refused, KvError::Malformed { .. }), "{refused}");
    node.shutdown().await;
}

/// Requests a member's vote in the name of another member, and claims that it once had more entries.
async fn call_set_back(node: &Node, sender: u64) {
    let member = serving(node).await;
    let (term, last) = {
        let metrics = member.raft().metrics();
        let metrics = metrics.borrow_watched();
        (metrics.current_term, metrics.last_log_index.unwrap_or(0))
    };
    let beyond = |entries| {
        Some(proto::LogId {
            term,
            leader: sender,
            index: last + entries,
        })
    };
    let vote = proto::VoteRequest {
        cluster_id: member.cluster_id().to_owned(),
        to: member.id(),
        vote: Some(proto::Vote {
            term: term + 1,
            node: sender,
            committed: false,
        }),
        last: beyond(2000),
        must_have: beyond(1000),
    };
    let refused = RaftService::new(node.clone()).vote(Request::new(vote)).await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_majority_that_is_falsely_called_set_back_goes_on_with_what_it_has() {
    let cluster = ThreeVoterCluster::start(KvLimits::default()).await;
    let [(one, _), (two, _), (three, _)] = &cluster.members[..] else {
        panic!("three members");
    };
    one.kv().put("before".into(), "v".into()).await.unwrap();
    let sender = serving(three).await.id();
    tokio::join!(call_set_back(one, sender), call_set_back(two, sender));
    let goes_on = async {
        while three.kv().put("after".into(), "v".into()).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(CASE_TIMEOUT, goes_on).await.expect("it goes on");
    let kept = three
        .kv()
        .get("before".into(), Consistency::Linearizable)
        .await
        .unwrap();
    assert!(kept.kv.is_some());
    for (node, _) in &cluster.members {
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_snapshot_that_contradicts_the_applied_entries_is_refused() {
    let cluster = ThreeVoterCluster::start(KvLimits::default()).await;
    let node = cluster.leader();
    let member = serving(node).await;
    let applied = member.state().last_entry_boundary().applied.unwrap();
    let (term, sender) = (applied.leader_id.term + 1, member.id() + 1);
    let start = proto::SnapshotStart {
        cluster_id: member.cluster_id().to_owned(),
        to: member.id(),
        vote: Some(proto::Vote {
            term,
            node: sender,
            committed: true,
        }),
        last: Some(crate::types::new_log_id(term, sender, applied.index).into()),
        ..proto::SnapshotStart::default()
    };
    let parts = futures::stream::iter([proto::SnapshotPart {
        part: Some(proto::snapshot_part::Part::Start(start)),
    }]);
    let channel = member.peers().channel(&node.options().advertise).unwrap();
    let refused = proto::raft_client::RaftClient::new(channel)
        .install_snapshot(parts)
        .await;
    let refused = refused.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
}
