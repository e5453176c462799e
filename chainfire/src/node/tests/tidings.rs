//! How followers learn about committed entries.

use std::time::Instant;

use super::{ThreeVoterCluster, serving};
use crate::kv::{Kv, KvLimits};
use crate::node::Node;
use crate::raft::timing::RaftTiming;

impl ThreeVoterCluster {
    pub(super) fn leader(&self) -> &Node {
        let leads = |node: &&Node| node.member().is_ok_and(|member| member.is_leader());
        self.members.iter().map(|(node, _)| node).find(leads).expect("a leader")
    }

    /// Waits until every member has applied everything that the leader has.
    async fn all_have_applied_all(&self) {
        let applied = serving(self.leader())
            .await
            .state()
            .last_entry_boundary()
            .applied
            .expect("an entry");
        for (node, _) in &self.members {
            let state = serving(node).await.state().clone();
            state
                .wait_applied(applied.index, super::CASE_TIMEOUT)
                .await
                .expect("applied in time");
        }
    }
}

async fn put(node: &Node, value: u64) {
    node.kv()
        .put("k".into(), value.to_string().into())
        .await
        .expect("a write");
}

#[tokio::test]
async fn of_a_lone_write_they_hear_long_before_the_next_heartbeat() {
    let cluster = ThreeVoterCluster::start(KvLimits::default()).await;
    let mut waits = Vec::new();
    for value in 0..21 {
        put(cluster.leader(), value).await;
        let begun = Instant::now();
        cluster.all_have_applied_all().await;
        waits.push(begun.elapsed());
    }
    waits.sort();
    assert!(
        waits[waits.len() / 2] < RaftTiming::default().heartbeat / 4,
        "{waits:?}"
    );
}
