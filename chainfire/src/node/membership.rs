//! Membership changes. The leader carries them out, one at a time. It refuses a change that would leave no quorum
//! before it begins, because such a change could not be undone.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::{ChangeMembers, ReadPolicy};
use tokio::time::Instant;

use super::member::Member;
use crate::kv::KvError;
use crate::proto;
use crate::raft::wait_for_status;
use crate::state::CommandResult;
use crate::types::{MemberId, Membership, Peer, TypeConfig, WatchReceiver};

/// A learner may be promoted if it lacks at most this many entries.
const MAX_PROMOTION_LAG: u64 = 200;
const PROBE_TIMEOUT: Duration = Duration::from_millis(700);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    #[error("member {id} not found")]
    Unknown { id: MemberId },
    #[error("member {id} is already a voter")]
    AlreadyVoter { id: MemberId },
    #[error("learner {id} has not caught up: {behind} entries behind; try again later")]
    Behind { id: MemberId, behind: u64 },
    #[error(
        "refused: {change} would leave the voters {voters:?}, of which only {reachable:?} are reachable: no quorum"
    )]
    NoQuorum {
        change: String,
        voters: Vec<MemberId>,
        reachable: Vec<MemberId>,
    },
    #[error("refused: member {id} is the last voter")]
    LastVoter { id: MemberId },
    #[error("{address} belongs to voter {id}: remove or replace that member first")]
    AddressTaken { address: String, id: MemberId },
    #[error("member {id} still responds at {address}: the member requesting the address change may be a clone")]
    OldAddressActive { id: MemberId, address: String },
    #[error("member {id} is unreachable at {address}")]
    Unreachable { id: MemberId, address: String },
    #[error("invalid address {address:?}, expected HOST:PORT: {reason}")]
    BadAddress { address: String, reason: String },
    #[error("cluster mismatch: this is cluster {ours}, but the request is for {theirs}")]
    ClusterMismatch { ours: String, theirs: String },
    #[error("another membership change is in progress; try again")]
    InProgress,
    #[error(transparent)]
    Kv(#[from] KvError),
}

/// The id that a joining member gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberAssignment {
    pub id: MemberId,
    /// The voter that the new member replaces. The old id must never vote again.
    pub replaces: Option<MemberId>,
}

/// Adds a learner. A repeated request gets the same id.
pub async fn add_learner(
    member: &Member,
    request: &proto::MemberAddRequest,
) -> Result<MemberAssignment, MembershipError> {
    check_request(member, &request.cluster_id, &request.address)?;
    let membership = member.membership();
    let mut replaces = None;
    let mut stale = None;
    for (id, _) in membership.nodes().filter(|(_, peer)| peer.address == request.address) {
        let votes = membership.voter_ids().any(|voter| voter == *id);
        match (votes, request.lost_store) {
            (true, true) => replaces = Some(*id),
            (true, false) => {
                return Err(MembershipError::AddressTaken {
                    address: request.address.clone(),
                    id: *id,
                });
            }
            (false, _) => stale = Some(*id),
        }
    }
    if let Some(id) = stale {
        if match_index(member, id) == 0 {
            // The same machine repeats its request and has not used this id yet.
            return Ok(MemberAssignment { id, replaces });
        }
        change_members(member, ChangeMembers::RemoveNodes([id].into()), true).await?;
    }
    let id = allocate_id(member).await?;
    let peer = Peer {
        name: request.name.clone(),
        address: request.address.clone(),
    };
    await_change(member, member.raft().add_learner(id, peer, false)).await?;
    Ok(MemberAssignment { id, replaces })
}

fn check_request(member: &Member, cluster_id: &str, address: &str) -> Result<(), MembershipError> {
    if !cluster_id.is_empty() && cluster_id != member.cluster_id() {
        return Err(MembershipError::ClusterMismatch {
            ours: member.cluster_id().to_owned(),
            theirs: cluster_id.to_owned(),
        });
    }
    address
        .parse::<crate::transport::Address>()
        .map_err(|error| MembershipError::BadAddress {
            address: address.to_owned(),
            reason: error.to_string(),
        })?;
    Ok(())
}

async fn allocate_id(member: &Member) -> Result<MemberId, MembershipError> {
    let command = proto::command::Command::AllotMember(proto::AllotMember {
        request_id: uuid::Uuid::new_v4().to_string(),
    });
    match member.proposals().submit_one(command).await? {
        CommandResult::MemberId(id) => Ok(id),
        other => Err(MembershipError::Kv(KvError::Internal {
            reason: format!("unexpected response to a member ID request: {other:?}"),
        })),
    }
}

/// Makes a learner a voter.
pub async fn promote(member: &Member, id: MemberId) -> Result<(), MembershipError> {
    let membership = member.membership();
    check_is_member(&membership, id)?;
    if membership.voter_ids().any(|voter| voter == id) {
        return Err(MembershipError::AlreadyVoter { id });
    }
    check_caught_up(member, id)?;
    let voters = voters_after_change(&voters(&membership), Some(id), None);
    check_quorum(member, &voters, &format!("promoting member {id}")).await?;
    change_members(member, ChangeMembers::AddVoterIds([id].into()), true).await
}

/// Removes a member.
pub async fn remove(member: &Member, id: MemberId) -> Result<(), MembershipError> {
    let membership = member.membership();
    check_is_member(&membership, id)?;
    let before = voters(&membership);
    if !before.contains(&id) {
        return change_members(member, ChangeMembers::RemoveNodes([id].into()), true).await;
    }
    if before.len() == 1 {
        return Err(MembershipError::LastVoter { id });
    }
    let after = voters_after_change(&before, None, Some(id));
    check_quorum(member, &after, &format!("removing member {id}")).await?;
    change_members(member, ChangeMembers::RemoveVoters([id].into()), false).await
}

/// Changes the address of a member that has started with another one.
pub async fn change_address(member: &Member, request: &proto::MemberMoveRequest) -> Result<(), MembershipError> {
    check_request(member, &request.cluster_id, &request.address)?;
    let (id, address) = (request.member_id, request.address.clone());
    let membership = member.membership();
    let before = membership.get_node(&id).ok_or(MembershipError::Unknown { id })?;
    if before.address == address {
        // An entry that is not committed is lost with its leader, and a deposed leader does not know the later ones.
        let entry = *member.raft().metrics().borrow_watched().membership_config.log_id();
        let confirming = member.raft().get_read_log_id(ReadPolicy::ReadIndex);
        let confirmed = tokio::time::timeout(member.timing().call_timeout, confirming).await;
        let is_committed = matches!(confirmed, Ok(Ok((_, applied))) if applied >= entry);
        return is_committed.then_some(()).ok_or(MembershipError::InProgress);
    }
    // Members are also found by their address, for example to remove them.
    if let Some((id, _)) = membership.nodes().find(|(_, peer)| peer.address == address) {
        return Err(MembershipError::AddressTaken { address, id: *id });
    }
    if id != member.id() && is_reachable_at(member, id, Some(&before.address)).await {
        let address = before.address.clone();
        return Err(MembershipError::OldAddressActive { id, address });
    }
    if !is_reachable_at(member, id, Some(&address)).await {
        return Err(MembershipError::Unreachable { id, address });
    }
    let name = before.name.clone();
    let nodes = [(id, Peer { name, address })].into();
    change_members(member, ChangeMembers::SetNodes(nodes), true).await
}

/// Replaces a dead voter by a learner, in one change.
pub async fn replace_voter(member: &Member, dead: MemberId, learner: MemberId) -> Result<(), MembershipError> {
    let membership = member.membership();
    check_is_member(&membership, learner)?;
    let before = voters(&membership);
    if before.contains(&learner) && membership.get_node(&dead).is_none() {
        return Ok(());
    }
    check_caught_up(member, learner)?;
    let after = voters_after_change(&before, Some(learner), Some(dead));
    check_quorum(member, &after, &format!("replacing member {dead} with {learner}")).await?;
    let change = ChangeMembers::ReplaceAllVoters(after);
    change_members(member, change, false).await?;
    // That removes only voters, and the dead member may have lost its vote before.
    if member.membership().get_node(&dead).is_some() {
        change_members(member, ChangeMembers::RemoveNodes([dead].into()), true).await?;
    }
    Ok(())
}

/// Makes exactly these members vote, and the others learners. It also finishes a change that an earlier leader began.
pub async fn set_voters(member: &Member, after: BTreeSet<MemberId>) -> Result<(), MembershipError> {
    let membership = member.membership();
    for id in after.difference(&voters(&membership)) {
        check_is_member(&membership, *id)?;
        check_caught_up(member, *id)?;
    }
    check_quorum(member, &after, "changing the voters").await?;
    change_members(member, ChangeMembers::ReplaceAllVoters(after), true).await
}

fn voters(membership: &Membership) -> BTreeSet<MemberId> {
    membership.voter_ids().collect()
}

fn voters_after_change(
    before: &BTreeSet<MemberId>,
    added: Option<MemberId>,
    removed: Option<MemberId>,
) -> BTreeSet<MemberId> {
    before
        .iter()
        .copied()
        .chain(added)
        .filter(|id| Some(*id) != removed)
        .collect()
}

fn check_is_member(membership: &Membership, id: MemberId) -> Result<(), MembershipError> {
    match membership.get_node(&id) {
        Some(_) => Ok(()),
        None => Err(MembershipError::Unknown { id }),
    }
}

/// The last index that a member is known to have in its log.
pub fn match_index(member: &Member, id: MemberId) -> u64 {
    let metrics = member.raft().metrics();
    let metrics = metrics.borrow_watched();
    let progress = metrics.replication.as_ref().and_then(|all| all.get(&id).copied());
    progress.flatten().map_or(0, |log_id| log_id.index)
}

fn check_caught_up(member: &Member, id: MemberId) -> Result<(), MembershipError> {
    let last = member.raft().metrics().borrow_watched().last_log_index.unwrap_or(0);
    let behind = last.saturating_sub(match_index(member, id));
    if behind > MAX_PROMOTION_LAG {
        return Err(MembershipError::Behind { id, behind });
    }
    Ok(())
}

/// Checks that a majority of the future voters responds.
async fn check_quorum(member: &Member, voters: &BTreeSet<MemberId>, change: &str) -> Result<(), MembershipError> {
    let membership = member.membership();
    let membership = &membership;
    let probes = voters.iter().map(|id| async move {
        let address = membership.get_node(id).map(|peer| peer.address.as_str());
        is_reachable_at(member, *id, address).await.then_some(*id)
    });
    let reachable: Vec<MemberId> = futures::future::join_all(probes).await.into_iter().flatten().collect();
    if reachable.len() * 2 > voters.len() {
        return Ok(());
    }
    Err(MembershipError::NoQuorum {
        change: change.to_owned(),
        voters: voters.iter().copied().collect(),
        reachable,
    })
}

/// Whether member `id` responds at `address`. Always true for the local member.
async fn is_reachable_at(member: &Member, id: MemberId, address: Option<&str>) -> bool {
    if id == member.id() {
        return true;
    }
    let Some(address) = address else {
        return false;
    };
    let probe = proto::PreVoteRequest {
        candidate: member.id(),
        ..proto::PreVoteRequest::default()
    };
    let deadline = Instant::now() + PROBE_TIMEOUT;
    member.peers().pre_vote(id, address, probe, deadline).await.is_ok()
}

/// With `retain`, a voter that the change removes stays a learner.
async fn change_members(
    member: &Member,
    change: ChangeMembers<MemberId, Peer>,
    retain: bool,
) -> Result<(), MembershipError> {
    await_change(member, member.raft().change_membership(change, retain)).await
}

/// Returns when [`Member::membership`] shows the change. Raft answers before it publishes its status.
async fn await_change(
    member: &Member,
    change: impl Future<
        Output = Result<ClientWriteResponse<TypeConfig>, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>,
    >,
) -> Result<(), MembershipError> {
    let shown = async {
        let entry = Some(change.await?.log_id);
        // The change is committed, also if this member stops now.
        wait_for_status(member.raft(), |status| *status.membership_config.log_id() >= entry).await;
        Ok::<_, RaftError<_, _>>(())
    };
    match tokio::time::timeout(CHANGE_TIMEOUT, shown).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
        )))) => Err(MembershipError::InProgress),
        // Another change came between the two steps of this one.
        Ok(Err(RaftError::APIError(ClientWriteError::PreconditionFailed(_)))) => Err(MembershipError::InProgress),
        Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => {
            Err(MembershipError::Kv(KvError::NoLeader {
                reason: "this member is no longer the leader, or cannot reach a majority of the voters".to_owned(),
            }))
        }
        Ok(Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)))) => {
            Err(MembershipError::Kv(KvError::OutcomeUnknown {
                reason: "this member lost leadership during the membership change".to_owned(),
            }))
        }
        Ok(Err(error)) => Err(MembershipError::Kv(KvError::Internal {
            reason: error.to_string(),
        })),
        Err(_) => Err(MembershipError::Kv(KvError::OutcomeUnknown {
            reason: "the membership change was not confirmed within 10 s".to_owned(),
        })),
    }
}
