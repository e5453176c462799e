//! A member that gets more calls than it can handle.

use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::join_all;
use tokio::sync::watch;

use super::{
    AcceptMode, CASE_TIMEOUT, Client, ClientOptions, Server, StartMode, ThreeVoterCluster, free_address, options,
    serving, start_node,
};
use crate::kv::{Kv, KvLimits, Op, Txn};
use crate::node::RaftKv;

const WRITERS: usize = 8;
/// Per writer.
const LARGE_WRITES: usize = 4;

/// Writes a value of this size and returns how long it took.
async fn write(store: &RaftKv, key: String, bytes: usize) -> Duration {
    let begun = Instant::now();
    let put = Op::Put {
        key: key.into(),
        value: vec![b'x'; bytes].into(),
    };
    store.txn(Txn::default().then(put)).await.expect("a write");
    begun.elapsed()
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times[times.len() / 2]
}

#[tokio::test]
async fn small_writes_do_not_queue_behind_large_ones() {
    let limits = KvLimits::default();
    let cluster = ThreeVoterCluster::start(limits).await;
    let mut found = Vec::new();
    // The leader and a follower.
    for (node, _) in &cluster.members[..2] {
        let store = node.kv();
        let (writing, mut still) = watch::channel(());
        let large = join_all((0..WRITERS).map(|writer| {
            let (store, writing) = (store.clone(), writing.clone());
            tokio::spawn(async move {
                let mut times = Vec::new();
                for _ in 0..LARGE_WRITES {
                    times.push(write(&store, format!("large/{writer}"), limits.value_bytes).await);
                }
                drop(writing);
                times
            })
        }));
        drop(writing);
        let small = async {
            let mut times = Vec::new();
            while still.has_changed().is_ok() {
                times.push(write(&store, "small".to_owned(), 100).await);
            }
            still.changed().await.expect_err("nobody writes any more");
            times
        };
        let (large, small) = tokio::join!(large, small);
        let large = large.into_iter().flat_map(|times| times.expect("a writer")).collect();
        found.push((median(small), median(large)));
    }
    for (node, _) in &cluster.members {
        node.shutdown().await;
    }
    for (small, large) in found {
        assert!(small * 3 < large, "small {small:?}, large {large:?}");
    }
}

#[tokio::test]
async fn a_watch_that_is_a_little_behind_large_writes_is_not_overtaken() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = start_node(options(
        directory.path(),
        "127.0.0.1:1",
        StartMode::Bootstrap,
        KvLimits::default(),
    ))
    .await;
    serving(&node).await;
    let store = node.kv();
    let mut watch = store.watch("".into(), 0).await.expect("a watch");
    let mut read_to = 0;
    // Several times the capacity of the history, all written to one key.
    for written in 1..=512 {
        write(&store, "large".to_owned(), 64 * 1024).await;
        while written - read_to >= 16 {
            let batch = watch.next().await.expect("the watch goes on").expect("a batch");
            read_to = batch.next_revision - 1;
        }
    }
    node.shutdown().await;
}

#[test]
fn members_replicate_while_the_threads_of_clients_do_nothing() {
    let replication = tokio::runtime::Runtime::new().unwrap();
    // It runs its tasks only inside of `block_on`.
    let clients = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let addresses = [free_address(), free_address()];
    let start = |index: usize, how: StartMode| {
        let options = options(directories[index].path(), &addresses[index], how, KvLimits::default());
        replication.block_on(start_node(options))
    };
    let leader = start(0, StartMode::Bootstrap);
    let _first = replication.block_on(Server::start(leader.clone(), &addresses[0], AcceptMode::Plain));
    let (via, as_learner) = (vec![addresses[0].clone()], false);
    let follower = start(1, StartMode::Join { via, as_learner });
    let _second = clients.block_on(Server::start(follower, &addresses[1], AcceptMode::Plain));

    replication.block_on(async {
        let member = serving(&leader).await;
        let votes = crate::raft::wait_for_status(member.raft(), |metrics| {
            metrics.membership_config.voter_ids().count() == 2
        });
        assert_eq!(tokio::time::timeout(CASE_TIMEOUT, votes).await, Ok(true), "two voters");
        write(&leader.kv(), "needs both".to_owned(), 1).await;

        let options = ClientOptions {
            timeout: Duration::from_millis(200),
            ..ClientOptions::default()
        };
        let client = Client::new([&addresses[1]], options).unwrap();
        let answer = client.put("key".into(), "value".into()).await;
        answer.expect_err("the threads of replication have served a client");
    });
}
