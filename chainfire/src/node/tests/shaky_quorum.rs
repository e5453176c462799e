//! A leader whose quorum answers late, or not at all.

use std::cell::Cell;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::{CASE_TIMEOUT, ThreeVoterCluster, free_address, options, serving, start_node};
use crate::kv::{Kv, KvError, KvLimits};
use crate::node::{Node, NodeOptions, StartMode};
use crate::proto::{self, raft_server::Raft};
use crate::raft::election::quorum_silence;
use crate::raft::timing::RaftTiming;
use crate::raft::wait_for_status;
use crate::service::{RaftService, Server};
use crate::transport::AcceptMode;
use crate::types::new_log_id;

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

/// Passes a connection on to a server, whose answers arrive later by the current delay.
async fn relay(mut client: TcpStream, server: String, delay: watch::Receiver<Duration>) -> std::io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    let ((mut requests, mut to_client), (mut answers, mut to_server)) = (client.split(), server.split());
    let (sender, mut on_the_way) = mpsc::channel(1024);
    let take = async {
        let mut bytes = Vec::new();
        while answers.read_buf(&mut bytes).await? > 0 {
            let due = Instant::now() + *delay.borrow();
            drop(sender.send((due, std::mem::take(&mut bytes))).await);
        }
        Ok(())
    };
    let deliver = async {
        while let Some((due, bytes)) = on_the_way.recv().await {
            tokio::time::sleep_until(due).await;
            to_client.write_all(&bytes).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = tokio::io::copy(&mut requests, &mut to_server) => ended.map(drop),
        ended = take => ended,
        ended = deliver => ended,
    }
}

/// Two voters. Returns the leader, the delay of the answers of the other one, and what keeps both running.
async fn two_voters(timing: RaftTiming) -> (Node, watch::Sender<Duration>, impl Sized) {
    let [first, advertised, hidden] = [(); 3].map(|()| free_address());
    let (listener, delay) = (TcpListener::bind(&advertised).await.unwrap(), watch::Sender::default());
    let (target, current) = (hidden.clone(), delay.subscribe());
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, target.clone(), current.clone()));
        }
    });
    let start = async |advertise: &str, listen: &str, how| {
        let directory = tempfile::tempdir().unwrap();
        let options = options(directory.path(), advertise, how, KvLimits::default());
        let node = start_node(NodeOptions { timing, ..options }).await;
        let server = Server::start(node.clone(), listen, AcceptMode::Plain).await.unwrap();
        (node, server, directory)
    };
    let (leader, server, directory) = start(&first, &first, StartMode::Bootstrap).await;
    let join = StartMode::Join {
        via: vec![first.clone()],
        as_learner: false,
    };
    let follower = start(&advertised, &hidden, join).await;
    let member = serving(&leader).await;
    let both_vote = wait_for_status(member.raft(), |status| {
        status.committed_membership_config.voter_ids().count() == 2
    });
    assert_eq!(tokio::time::timeout(CASE_TIMEOUT, both_vote).await, Ok(true));
    (leader, delay, (server, directory, follower))
}

#[tokio::test]
async fn a_voter_counts_although_it_answers_after_the_next_heartbeat() {
    let timing = RaftTiming::default();
    let (leader, delay, _running) = two_voters(timing).await;
    delay.send_replace(timing.heartbeat * 6 / 5);
    let write = async { while leader.kv().put("k".into(), "v".into()).await.is_err() {} };
    tokio::time::timeout(CASE_TIMEOUT, write).await.expect("a commit");
}

#[tokio::test]
async fn a_write_that_a_later_leader_cuts_from_the_log_is_not_sent_again() {
    // The lease outlasts the test, so the write is accepted.
    let (leader, delay, _running) = two_voters(RaftTiming::default().scaled(20)).await;
    let (member, kv) = (serving(&leader).await, leader.kv());
    kv.put("before".into(), "v".into()).await.unwrap();
    delay.send_replace(CASE_TIMEOUT);
    let committed = member.state().last_entry_boundary().applied.unwrap();
    let replace = async {
        assert!(wait_for_status(member.raft(), |status| status.last_log_index > Some(committed.index)).await);
        let other = member.membership().voter_ids().find(|id| *id != member.id()).unwrap();
        let term = committed.leader_id.term + 1;
        let append = proto::AppendRequest {
            cluster_id: member.cluster_id().to_owned(),
            to: member.id(),
            vote: Some(proto::Vote {
                term,
                node: other,
                committed: true,
            }),
            prev: Some(committed.into()),
            entries: vec![proto::Entry {
                id: Some(new_log_id(term, other, committed.index + 1).into()),
                payload: None,
            }],
            ..proto::AppendRequest::default()
        };
        let service = RaftService::new(leader.clone());
        service.append(tonic::Request::new(append)).await.unwrap();
    };
    let both = async { tokio::join!(kv.put("k".into(), "v".into()), replace).0 };
    let error = tokio::time::timeout(CASE_TIMEOUT, both).await.unwrap().unwrap_err();
    let is_unknown = matches!(&error, KvError::OutcomeUnknown { reason } if reason.contains("lost leadership"));
    assert!(is_unknown, "{error}");
}
