//! The conformance suite on the replicated store: one member in this process, and three over gRPC.

mod crowded;
mod hostile;
mod life;
mod recover;
mod setback;
mod shaky_quorum;
mod tidings;

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;

use super::{Member, Node, NodeOptions, RaftKv, StartMode};
use crate::kv::conformance::{CASE_TIMEOUT, Compactable, StoreUnderTest, assert_same_behavior};
use crate::kv::memory::MemoryKv;
use crate::kv::{KvError, KvLimits, Revision};
use crate::metrics::Metrics;
use crate::raft::timing::RaftTiming;
use crate::service::Server;
use crate::tests::client::{Client, ClientOptions};
use crate::transport::AcceptMode;

fn options(directory: &Path, advertise: &str, start: StartMode, limits: KvLimits) -> NodeOptions {
    NodeOptions {
        directory: directory.to_owned(),
        name: advertise.to_owned(),
        advertise: advertise.to_owned(),
        start,
        limits,
        timing: RaftTiming::default(),
        disk_reserve_bytes: 0,
        tls: None,
        shares_port: true,
    }
}

async fn start_node(options: NodeOptions) -> Node {
    let runtime = tokio::runtime::Handle::current();
    Node::start(options, Arc::new(Metrics::default()), runtime)
        .await
        .expect("a node")
}

async fn serving(node: &Node) -> Arc<Member> {
    let mut phase = node.phase();
    let serving = phase.wait_for(|phase| matches!(phase, super::NodePhase::Serving(_)));
    tokio::time::timeout(CASE_TIMEOUT, serving)
        .await
        .expect("serving in time")
        .expect("a running supervisor");
    node.member().expect("a member")
}

/// One member, used through the store that a program embeds.
async fn alone(limits: KvLimits) -> StoreUnderTest {
    let directory = tempfile::tempdir().expect("a directory");
    let node = start_node(options(directory.path(), "127.0.0.1:1", StartMode::Bootstrap, limits)).await;
    serving(&node).await;
    StoreUnderTest::new(Arc::new(node.kv()), limits)
        .with_compaction(Arc::new(node.kv()))
        .with_resources((directory, node))
}

async fn in_memory(limits: KvLimits) -> StoreUnderTest {
    StoreUnderTest::new(Arc::new(MemoryKv::new(limits)), limits)
}

#[async_trait]
impl Compactable for RaftKv {
    async fn compact(&self, revision: Revision) -> Result<(), KvError> {
        self.member()?.state().compact(revision)
    }
}

crate::kv_conformance!(alone);
crate::kv_compaction_conformance!(alone);

#[test]
fn the_replicated_store_and_the_one_in_memory_do_not_differ() {
    assert_same_behavior(24, in_memory, alone);
}

/// Three voters, each with its server.
struct ThreeVoterCluster {
    members: Vec<(Node, Server)>,
    _directories: Vec<tempfile::TempDir>,
}

impl ThreeVoterCluster {
    async fn start(limits: KvLimits) -> Self {
        let mut members = Vec::new();
        let mut directories = Vec::new();
        let mut first = String::new();
        for _ in 0..3 {
            let directory = tempfile::tempdir().expect("a directory");
            let address = free_address();
            let how = if first.is_empty() {
                first.clone_from(&address);
                StartMode::Bootstrap
            } else {
                StartMode::Join {
                    via: vec![first.clone()],
                    as_learner: false,
                }
            };
            let node = start_node(options(directory.path(), &address, how, limits)).await;
            let server = Server::start(node.clone(), &address, AcceptMode::Plain)
                .await
                .expect("a server");
            members.push((node, server));
            directories.push(directory);
        }
        let cluster = Self {
            members,
            _directories: directories,
        };
        for (node, _) in &cluster.members {
            let member = serving(node).await;
            let voting = crate::raft::wait_for_status(member.raft(), |metrics| {
                metrics.current_leader.is_some()
                    && metrics
                        .committed_membership_config
                        .membership()
                        .get_joint_config()
                        .len()
                        == 1
                    && metrics.committed_membership_config.voter_ids().count() == 3
            });
            assert_eq!(
                tokio::time::timeout(CASE_TIMEOUT, voting).await,
                Ok(true),
                "three voters"
            );
        }
        cluster
    }
}

/// An address that stays free until a member listens there. Any other process may take a port of 127.0.0.1 meanwhile,
/// so each address has a loopback address of its own.
fn free_address() -> String {
    static NEXT: std::sync::atomic::AtomicU8 = std::sync::atomic::AtomicU8::new(2);
    let [_, _, high, low] = std::process::id().to_be_bytes();
    let last = NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed) % 253 + 2;
    let listener = std::net::TcpListener::bind((std::net::Ipv4Addr::new(127, high, low, last), 0)).expect("a port");
    listener.local_addr().expect("an address").to_string()
}

/// Three members, used through a client that knows one follower.
async fn through_a_follower(limits: KvLimits) -> StoreUnderTest {
    let cluster = ThreeVoterCluster::start(limits).await;
    let (follower, _) = cluster.members.last().expect("three members");
    let client = Client::new([&follower.options().advertise], ClientOptions::default()).expect("a client");
    StoreUnderTest::new(Arc::new(client), limits).with_resources(cluster)
}

mod three_members {
    use super::through_a_follower;

    crate::kv_conformance!(through_a_follower);
}
