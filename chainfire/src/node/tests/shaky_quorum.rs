//! A leader whose quorum answers late, or not at all.

use std::cell::Cell;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::{CASE_TIMEOUT, ThreeVoterCluster, free_address, options, serving, start_node};
use crate::kv::{Kv, KvError, KvLimits};
use crate::node::StartMode;
use crate::raft::election::quorum_silence;
use crate::raft::wait_for_status;
use crate::service::Server;
use crate::transport::AcceptMode;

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

#[tokio::test]
async fn a_voter_counts_although_it_answers_after_the_next_heartbeat() {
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
        let node = start_node(options(directory.path(), advertise, how, KvLimits::default())).await;
        let server = Server::start(node.clone(), listen, AcceptMode::Plain).await.unwrap();
        (node, server, directory)
    };
    let (leader, _server, _directory) = start(&first, &first, StartMode::Bootstrap).await;
    let join = StartMode::Join {
        via: vec![first.clone()],
        as_learner: false,
    };
    let _follower = start(&advertised, &hidden, join).await;
    let member = serving(&leader).await;
    let both_vote = wait_for_status(member.raft(), |status| {
        status.committed_membership_config.voter_ids().count() == 2
    });
    assert_eq!(tokio::time::timeout(CASE_TIMEOUT, both_vote).await, Ok(true));

    delay.send_replace(member.timing().heartbeat * 6 / 5);
    let write = async { while leader.kv().put("k".into(), "v".into()).await.is_err() {} };
    tokio::time::timeout(CASE_TIMEOUT, write).await.expect("a commit");
}
