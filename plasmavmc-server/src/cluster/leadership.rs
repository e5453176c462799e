//! Watch channels for whether this server is the Raft leader, for the number of voters, and for the addresses of the
//! members. They stay correct when the member restarts within the process.

use std::sync::Arc;
use std::time::Duration;

use chainfire::node::{Node, NodePhase};
use chainfire::types::WatchReceiver;
use plasmavmc_core::leases::LeaseStatus;
use plasmavmc_store::task::{self, send_if_changed};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// A server that has just started has its first answers sooner.
const CUT_OFF_AFTER: Duration = Duration::from_secs(2);

/// Follows the member until `stop`, then reports that it does not lead.
pub fn watch_leadership(node: Node, stop: CancellationToken) -> watch::Receiver<bool> {
    let (leads, leadership) = watch::channel(false);
    task::spawn(async move {
        let on_state =
            |state: Option<RaftRoleState>| send_if_changed(&leads, state.is_some_and(|state| state.is_leader));
        stop.run_until_cancelled(for_each_role_state(&node, on_state)).await;
        leads.send_replace(false);
    });
    leadership
}

/// How many members vote, as far as this one knows, until `stop`. 0 while it does not know.
pub fn watch_voter_count(node: Node, stop: CancellationToken) -> watch::Receiver<usize> {
    let (count, voters) = watch::channel(0);
    task::spawn(async move {
        // The last known number stays while the member restarts.
        let on_state = |state: Option<RaftRoleState>| {
            if let Some(state) = state.filter(|state| state.watch_voter_count > 0) {
                send_if_changed(&count, state.watch_voter_count);
            }
        };
        stop.run_until_cancelled(for_each_role_state(&node, on_state)).await;
    });
    voters
}

/// Where the members listen, until `stop`. A member knows that from its own disk, so it needs no quorum.
pub fn watch_member_addresses(node: Node, stop: CancellationToken) -> watch::Receiver<Vec<String>> {
    let (sender, addresses) = watch::channel(Vec::new());
    task::spawn(async move {
        // The last known addresses stay while the member restarts.
        let on_state = |state: Option<RaftRoleState>| {
            if let Some(state) = state.filter(|state| !state.addresses.is_empty()) {
                send_if_changed(&sender, state.addresses);
            }
        };
        stop.run_until_cancelled(for_each_role_state(&node, on_state)).await;
    });
    addresses
}

/// A leader whose datagrams get no answer can fence nobody, and has frozen its own VMs. So it has to give way.
pub async fn avoid_leading_without_voters(node: Node, mut leases: watch::Receiver<LeaseStatus>) {
    let set_cut_off = |is_cut_off| {
        if let Ok(member) = node.member() {
            member.leader_contact().set_controller_cut_off(is_cut_off);
        }
    };
    while leases.wait_for(|status| !status.has_voters).await.is_ok() {
        // Again and again, because the member may restart.
        while timeout(CUT_OFF_AFTER, leases.wait_for(|status| status.has_voters))
            .await
            .is_err()
        {
            set_cut_off(true);
        }
        set_cut_off(false);
    }
}

/// What a member reports about itself and the cluster.
struct RaftRoleState {
    is_leader: bool,
    watch_voter_count: usize,
    addresses: Vec<String>,
}

/// Reports every state of the member, and `None` while it does not serve. Ends with the node.
async fn for_each_role_state(node: &Node, on_state: impl Fn(Option<RaftRoleState>)) {
    let mut phase = node.phase();
    loop {
        let serving = match &*phase.borrow_and_update() {
            NodePhase::Serving(member) => Some(Arc::clone(member)),
            NodePhase::Down { .. } => None,
            NodePhase::Stopped => return,
        };
        if let Some(member) = serving {
            let mut metrics = member.raft().server_metrics();
            loop {
                // Read all fields from this value: openraft publishes its other metrics a moment later.
                let state = {
                    let now = metrics.borrow_and_update();
                    let members = now.membership_config.membership().nodes();
                    RaftRoleState {
                        addresses: members.map(|(_, peer)| peer.address.clone()).collect(),
                        is_leader: now.state.is_leader(),
                        watch_voter_count: now.membership_config.membership().voter_ids().count(),
                    }
                };
                on_state(Some(state));
                tokio::select! {
                    changed = metrics.changed() => if changed.is_err() { break },
                    changed = phase.changed() => if changed.is_err() { return } else { break },
                }
            }
            // The end of the member is visible here before the phase changes.
            on_state(None);
            if !matches!(&*phase.borrow(), NodePhase::Serving(same) if Arc::ptr_eq(same, &member)) {
                continue;
            }
        } else {
            on_state(None);
        }
        if phase.changed().await.is_err() {
            return;
        }
    }
}
