//! Keeps the right members voting, while this server leads the store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use chainfire::node::{Member as RaftMember, membership};
use chainfire::raft::wait_for_status;
use chainfire::types::{RaftStatus, WatchReceiver};
use plasmavmc_api::{ApiError, ClusterError, Member};
use plasmavmc_core::replicas::join_with_and;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::voters::{self, StoreMember};
use plasmavmc_store::clock::{millis, wall_ms};
use plasmavmc_store::peers::member_addresses;
use plasmavmc_store::{Transaction, commit};
use plasmavmc_types::{Address, Decision};
use tokio::time::{Instant, sleep, timeout};

const INTERVAL: Duration = Duration::from_secs(1);
/// A change fails briefly while a member joins or leaves.
const FAILURES_BEFORE_EVENT: u32 = 10;

pub async fn run(member: Arc<Member>) {
    let mut progress = Progress::default();
    loop {
        sleep(INTERVAL).await;
        let Some(raft) = member.node.member().ok().filter(|raft| raft.is_leader()) else {
            progress = Progress::default();
            continue;
        };
        let members = progress.observe(&raft, &silent_members(&member));
        let Err(error) = reconcile(&member, &raft, &members).await else {
            progress.failures = 0;
            continue;
        };
        progress.failures = progress.failures.saturating_add(1);
        if progress.failures == FAILURES_BEFORE_EVENT {
            // This fails without a quorum, which the status of the cluster shows.
            let _ = record(&member, format!("cannot change the voters, still trying: {error}")).await;
        }
    }
}

/// The addresses of the members that the leases have not heard. The log of an idle cluster does not show them.
fn silent_members(member: &Member) -> BTreeSet<String> {
    member.backend.read_with_heartbeats(|view, ages| {
        let is_silent = |host, address: &Address| {
            ages.is_late(host, &view.timings()) || ages.voters.is_silent_member(address.as_str())
        };
        let silent = member_addresses(view).filter(|(host, _, address)| is_silent(*host, address));
        silent.map(|(.., address)| address.to_string()).collect()
    })
}

/// What this leader has seen of the logs of the other members.
#[derive(Debug, Default)]
struct Progress {
    /// Where its own log ended at the last look.
    last_index: Option<u64>,
    behind_since: BTreeMap<u64, Instant>,
    /// Changes that have failed in a row.
    failures: u32,
}

impl Progress {
    fn observe(&mut self, raft: &RaftMember, silent: &BTreeSet<String>) -> Vec<StoreMember> {
        let last_index = raft.raft().metrics().borrow_watched().last_log_index;
        let expected = std::mem::replace(&mut self.last_index, last_index).or(last_index);
        let membership = raft.membership();
        let lacks_entries = |id: u64| Some(membership::match_index(raft, id)) < expected;
        let others = membership.nodes().filter(|(id, _)| **id != raft.id());
        let behind = others.filter(|(id, peer)| lacks_entries(**id) || silent.contains(&peer.address));
        let behind = behind.map(|(id, _)| *id);
        let since = |id| self.behind_since.get(&id).copied().unwrap_or_else(Instant::now);
        self.behind_since = behind.map(|id| (id, since(id))).collect();
        let elapsed_ms = |since: &Instant| millis(since.elapsed()).max(1);
        let members = membership.nodes().map(|(id, peer)| StoreMember {
            id: *id,
            address: peer.address.clone(),
            is_voter: membership.voter_ids().any(|voter| voter == *id),
            is_leader: *id == raft.id(),
            behind_ms: self.behind_since.get(id).map_or(0, elapsed_ms),
        });
        members.collect()
    }
}

async fn reconcile(member: &Member, raft: &RaftMember, members: &[StoreMember]) -> Result<(), ApiError> {
    let before = raft.membership();
    let choose = || member.backend.read_view(|view| voters::choose(view, members));
    let is_current = |chosen: &BTreeSet<u64>| before.get_joint_config().iter().eq([chosen]);
    if is_current(&choose()) {
        return Ok(());
    }
    member.backend.catch_up().await?;
    let chosen = choose();
    if is_current(&chosen) || member.backend.read_with_heartbeats(voters::is_any_host_overdue) {
        return Ok(());
    }
    check_prompt(member, raft, &chosen).await?;
    let names = chosen.iter().filter_map(|id| Some(before.get_node(id)?.name.clone()));
    let text = format!("the voters are now {}", join_with_and(&names.collect::<Vec<_>>()));
    let changed = membership::set_voters(raft, chosen).await;
    changed.map_err(|error| ClusterError::Membership {
        reason: error.to_string(),
    })?;
    record(member, text).await
}

/// No lease is granted between a change of the voters and its commit. So a quorum of the old ones and one of the new ones
/// must have synced an entry just before.
async fn check_prompt(member: &Member, raft: &RaftMember, chosen: &BTreeSet<u64>) -> Result<(), ApiError> {
    let next_index = raft
        .raft()
        .metrics()
        .borrow_watched()
        .last_log_index
        .map(|last| last + 1);
    let have_synced = |status: &RaftStatus| {
        let matched = status.replication.iter().flatten();
        let synced = matched.filter(|(id, last)| chosen.contains(id) && last.map(|it| it.index) >= next_index);
        synced.count() * 2 > chosen.len()
    };
    let probe = async {
        commit(&*member.backend.kv, Transaction::new()).await?;
        wait_for_status(raft.raft(), have_synced).await;
        Ok(())
    };
    let limit = Duration::from_millis(member.backend.read_view(ClusterView::timings).heartbeat_ms);
    timeout(limit, probe).await.unwrap_or_else(|_| {
        let reason = "the disks of the members are too slow at the moment".to_owned();
        Err(ClusterError::Membership { reason }.into())
    })
}

async fn record(member: &Member, text: String) -> Result<(), ApiError> {
    tracing::info!("{text}");
    let decision = Decision::new(wall_ms(), voters::DECISION_KIND, None, None, text);
    commit(&*member.backend.kv, Transaction::new().with_decision(decision)).await?;
    Ok(())
}
