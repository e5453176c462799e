//! Members whose disk is reverted to an older copy.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tokio::time::Instant;

use super::{Node, Server, ThreeVoterCluster, options, serving, start_node};
use crate::kv::conformance::CASE_TIMEOUT;
use crate::kv::{Consistency, Kv, KvLimits};
use crate::node::{NodePhase, StartMode, membership};
use crate::transport::AcceptMode;

const STOPS_TIMEOUT: Duration = Duration::from_secs(10);

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

/// Three members that can be stopped and restarted.
struct RestartableCluster {
    members: Vec<Option<(Node, Server)>>,
    directories: Vec<tempfile::TempDir>,
    addresses: Vec<String>,
}

impl RestartableCluster {
    async fn start() -> Self {
        let ThreeVoterCluster { members, _directories } = ThreeVoterCluster::start(KvLimits::default()).await;
        Self {
            addresses: members
                .iter()
                .map(|(node, _)| node.options().advertise.clone())
                .collect(),
            members: members.into_iter().map(Some).collect(),
            directories: _directories,
        }
    }

    fn node(&self, member: usize) -> &Node {
        &self.members[member].as_ref().expect("a member that runs").0
    }

    async fn switch_off(&mut self, member: usize) {
        let (node, server) = self.members[member].take().expect("a member that runs");
        node.shutdown().await;
        server.stop().await;
    }

    async fn switch_on(&mut self, member: usize) {
        let (directory, address) = (self.directories[member].path(), &self.addresses[member]);
        let node = start_node(options(directory, address, StartMode::Resume, KvLimits::default())).await;
        let server = Server::start(node.clone(), address, AcceptMode::Plain)
            .await
            .expect("a server");
        self.members[member] = Some((node, server));
    }

    /// Copies the disk of a stopped member.
    fn copy(&self, member: usize) -> tempfile::TempDir {
        let copy = tempfile::tempdir().expect("a directory");
        copy_into(self.directories[member].path(), copy.path());
        copy
    }

    fn set_back(&self, member: usize, copy: &tempfile::TempDir) {
        let directory = self.directories[member].path();
        for entry in std::fs::read_dir(directory).expect("a directory").flatten() {
            let path: PathBuf = entry.path();
            let removed = if path.is_dir() {
                std::fs::remove_dir_all(&path)
            } else {
                std::fs::remove_file(&path)
            };
            removed.expect("removed");
        }
        copy_into(copy.path(), directory);
    }

    /// Waits until a member refuses to serve because its disk was reverted.
    async fn refuses(&self, member: usize) {
        let mut phase = self.node(member).phase();
        let refuses = phase.wait_for(|phase| match phase {
            NodePhase::Down { problem } => problem.to_string().contains("reseeded"),
            _ => false,
        });
        let refuses = tokio::time::timeout(CASE_TIMEOUT, refuses).await;
        refuses.expect("found out in time").expect("a supervisor");
    }

    async fn put(&self, through: usize, key: &'static str) {
        let put = async {
            while let Err(error) = self.node(through).kv().put(key.into(), "v".into()).await {
                tracing::info!(%error, "not written yet");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(CASE_TIMEOUT, put).await.expect("written in time");
    }

    /// Writes until member `by` knows that member `of` has a new entry.
    async fn put_until_known(&self, by: usize, of: usize) {
        let (by, of) = (serving(self.node(by)).await, serving(self.node(of)).await.id());
        let deadline = Instant::now() + CASE_TIMEOUT;
        // Write twice: a member that starts does not know yet that the last entry was committed.
        for _ in 0..2 {
            self.put(A, "busy").await;
            let new = serving(self.node(A)).await.state().last_entry_boundary().applied;
            while by.state().recorded_sync_position(of) < new {
                assert!(Instant::now() < deadline, "nobody says how far member {of} is");
                self.put(A, "busy").await;
            }
        }
    }

    /// Waits until all members have the same state, and returns whether it contains these keys.
    async fn agree_on(&self, keys: &[&'static str]) -> Vec<bool> {
        let deadline = Instant::now() + CASE_TIMEOUT;
        loop {
            let states = (0..self.members.len()).filter_map(|member| {
                let boundary = self.node(member).member().ok()?.state().last_entry_boundary();
                Some((boundary.applied, boundary.digest))
            });
            let states: Vec<_> = states.collect();
            if states.len() == self.members.len() && states.iter().all(|state| *state == states[0]) {
                break;
            }
            assert!(Instant::now() < deadline, "they do not agree: {states:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let mut found = Vec::new();
        for key in keys {
            let got = self.node(C).kv().get((*key).into(), Consistency::Stale).await;
            found.push(got.expect("an answer").kv.is_some());
        }
        found
    }
}

fn copy_into(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status();
    assert!(status.expect("cp").success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_set_back_helps_nobody_to_forget() {
    let mut lab = RestartableCluster::start().await;
    lab.switch_off(B).await;
    let copy = lab.copy(B);
    lab.switch_on(B).await;
    lab.put_until_known(C, B).await;
    lab.switch_off(C).await;
    lab.put(A, "acknowledged").await;
    let before = serving(lab.node(B)).await.id();

    lab.switch_off(A).await;
    lab.switch_off(B).await;
    lab.set_back(B, &copy);
    lab.switch_on(C).await;
    // The member must also refuse after a restart, and stopping it must not wait until it is re-seeded.
    for _ in 0..2 {
        lab.switch_on(B).await;
        lab.refuses(B).await;
        let stopped = tokio::time::timeout(STOPS_TIMEOUT, lab.switch_off(B)).await;
        stopped.expect("stopped in time");
    }

    lab.switch_on(B).await;
    lab.switch_on(A).await;
    lab.put(A, "after").await;
    assert_eq!(lab.agree_on(&["acknowledged", "after"]).await, [true, true]);
    assert_ne!(serving(lab.node(B)).await.id(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn members_agree_again_when_nobody_could_notice_that_one_was_set_back() {
    let mut lab = RestartableCluster::start().await;
    lab.switch_off(C).await;
    lab.switch_off(B).await;
    let copy = lab.copy(B);
    lab.switch_on(B).await;
    for _ in 0..20 {
        lab.put(A, "lost").await;
    }
    lab.switch_off(A).await;
    lab.switch_off(B).await;
    lab.set_back(B, &copy);
    lab.switch_on(B).await;
    lab.switch_on(C).await;
    lab.put(C, "kept").await;

    lab.switch_on(A).await;
    assert_eq!(lab.agree_on(&["kept", "lost"]).await, [true, false]);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_that_was_set_back_gets_from_the_other_what_it_lacks() {
    let mut lab = RestartableCluster::start().await;
    let (leader, third) = (serving(lab.node(A)).await, lab.node(C).id());
    // The last step of making the third member a voter may still be under way.
    let removed = async {
        while let Err(error) = membership::remove(&leader, third).await {
            assert!(matches!(error, membership::MembershipError::InProgress), "{error}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), removed)
        .await
        .expect("removed");
    drop(leader);
    lab.switch_off(C).await;
    lab.members.pop();
    lab.switch_off(B).await;
    let copy = lab.copy(B);
    lab.switch_on(B).await;
    lab.put(A, "acknowledged").await;
    let before = serving(lab.node(B)).await.id();
    lab.switch_off(B).await;
    lab.set_back(B, &copy);
    lab.switch_on(B).await;
    lab.put(A, "after").await;
    lab.agree_on(&[]).await;
    assert_eq!(serving(lab.node(B)).await.id(), before);
}
