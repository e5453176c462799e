//! `chainfire.Cluster` over a [`Node`]. A member forwards membership changes to the leader, but only once.

use futures::StreamExt;
use futures::stream::BoxStream;
use openraft::ServerState;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::kv::KvError;
use crate::node::membership::{self, MembershipError};
use crate::node::{Member, Node};
use crate::proto::cluster_client::ClusterClient;
use crate::proto::{self, cluster_server};
use crate::raft::snapshot_stream::chunks;
use crate::state::FEATURE_LEVEL;
use crate::types::{Membership, RaftStatus, WatchReceiver};
use crate::wire;

/// Marks a call that another member forwarded. The receiver must be the leader, or refuse the call.
const FORWARDED_HEADER: &str = "chainfire-passed-on";

/// The service `chainfire.Cluster`.
#[derive(Debug, Clone)]
pub struct ClusterService {
    node: Node,
}

impl ClusterService {
    pub fn new(node: Node) -> Self {
        Self { node }
    }
}

/// Where a call is handled: by this member or by the leader.
enum LeaderRoute<T> {
    Local(T),
    Forward(Box<ClusterClient<Channel>>, Request<T>),
}

fn route_to_leader<T>(member: &Member, request: Request<T>) -> Result<LeaderRoute<T>, Status> {
    if member.is_leader() {
        return Ok(LeaderRoute::Local(request.into_inner()));
    }
    let no_leader = || wire::status_from_error(&member.no_leader_error());
    if request.metadata().contains_key(FORWARDED_HEADER) {
        return Err(no_leader());
    }
    let (_, address) = member.leader().ok_or_else(no_leader)?;
    let client = ClusterClient::new(member.peers().channel(&address)?);
    let mut forwarded = Request::new(request.into_inner());
    forwarded
        .metadata_mut()
        .insert(FORWARDED_HEADER, MetadataValue::from_static("1"));
    Ok(LeaderRoute::Forward(Box::new(client), forwarded))
}

impl From<MembershipError> for Status {
    fn from(error: MembershipError) -> Self {
        let code = match &error {
            MembershipError::Kv(error) => return wire::status_from_error(error),
            MembershipError::Unknown { .. } => Code::NotFound,
            MembershipError::BadAddress { .. } => Code::InvalidArgument,
            MembershipError::AlreadyVoter { .. } | MembershipError::AddressTaken { .. } => Code::AlreadyExists,
            MembershipError::InProgress => Code::Aborted,
            MembershipError::Behind { .. }
            | MembershipError::NoQuorum { .. }
            | MembershipError::LastVoter { .. }
            | MembershipError::OldAddressActive { .. }
            | MembershipError::Unreachable { .. }
            | MembershipError::ClusterMismatch { .. } => Code::FailedPrecondition,
        };
        Status::new(code, error.to_string())
    }
}

fn members_to_proto(membership: &Membership) -> Vec<proto::Member> {
    let voters: Vec<u64> = membership.voter_ids().collect();
    membership
        .nodes()
        .map(|(id, peer)| proto::Member {
            id: *id,
            name: peer.name.clone(),
            address: peer.address.clone(),
            voter: voters.contains(id),
        })
        .collect()
}

fn state_name(state: ServerState) -> &'static str {
    match state {
        ServerState::Learner => "learner",
        ServerState::Follower => "follower",
        ServerState::Candidate => "candidate",
        ServerState::Leader => "leader",
        ServerState::Shutdown => "stopped",
    }
}

/// Why a running member accepts no writes, or an empty string.
fn unwritable_reason(member: &Member, metrics: &RaftStatus) -> String {
    if let Some(hang) = member.disk_hang() {
        return format!("this member cannot write: {hang}");
    }
    let silent = crate::raft::election::quorum_silence(metrics);
    match metrics.current_leader {
        None => "no leader is known: check that a majority of voters is running and reachable".to_owned(),
        Some(id) if id == member.id() && silent.is_some_and(|silent| silent > member.timing().lease * 2) => {
            "the leader has no quorum: check that a majority of voters is running and reachable".to_owned()
        }
        Some(_) => String::new(),
    }
}

fn member_status(node: &Node, member: &Member) -> proto::StatusResponse {
    let boundary = member.state().last_entry_boundary();
    let members = members_to_proto(&member.membership());
    let (leader_id, leader_address) = member.leader().unwrap_or_default();
    let metrics = member.raft().metrics();
    let metrics = metrics.borrow_watched();
    proto::StatusResponse {
        cluster_id: member.cluster_id().to_owned(),
        member: Some(
            members
                .iter()
                .find(|other| other.id == member.id())
                .cloned()
                .unwrap_or(proto::Member {
                    id: member.id(),
                    name: node.options().name.clone(),
                    address: node.options().advertise.clone(),
                    voter: false,
                }),
        ),
        leader_id,
        leader_address,
        term: metrics.current_term,
        applied_index: boundary.applied.map_or(0, |id| id.index),
        revision: boundary.revision,
        feature_level: boundary.settings.feature_level,
        state: state_name(metrics.state).to_owned(),
        members,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        problem: unwritable_reason(member, &metrics),
        repaired: member.repair_reason().unwrap_or_default().to_owned(),
        keys: boundary.keys,
        state_digest: boundary.digest.to_bytes(),
        known_feature_level: FEATURE_LEVEL,
    }
}

#[tonic::async_trait]
impl cluster_server::Cluster for ClusterService {
    type BackupStream = BoxStream<'static, Result<proto::BackupChunk, Status>>;

    async fn status(&self, _: Request<proto::StatusRequest>) -> Result<Response<proto::StatusResponse>, Status> {
        let status = match self.node.member() {
            Ok(member) => member_status(&self.node, &member),
            Err(problem) => proto::StatusResponse {
                member: Some(proto::Member {
                    name: self.node.options().name.clone(),
                    address: self.node.options().advertise.clone(),
                    ..proto::Member::default()
                }),
                state: "down".to_owned(),
                known_feature_level: FEATURE_LEVEL,
                version: env!("CARGO_PKG_VERSION").to_owned(),
                problem: problem.to_string(),
                ..proto::StatusResponse::default()
            },
        };
        Ok(Response::new(status))
    }

    async fn member_list(
        &self,
        _: Request<proto::MemberListRequest>,
    ) -> Result<Response<proto::MemberListResponse>, Status> {
        let members = members_to_proto(&self.node.member()?.membership());
        Ok(Response::new(proto::MemberListResponse { members }))
    }

    async fn member_add(
        &self,
        request: Request<proto::MemberAddRequest>,
    ) -> Result<Response<proto::MemberAddResponse>, Status> {
        let member = self.node.member()?;
        let request = match route_to_leader(&member, request)? {
            LeaderRoute::Local(request) => request,
            LeaderRoute::Forward(mut leader, request) => return leader.member_add(request).await,
        };
        let assignment = membership::add_learner(&member, &request).await?;
        Ok(Response::new(proto::MemberAddResponse {
            cluster_id: member.cluster_id().to_owned(),
            member_id: assignment.id,
            members: members_to_proto(&member.membership()),
            replaces: assignment.replaces.unwrap_or(0),
        }))
    }

    async fn member_promote(
        &self,
        request: Request<proto::MemberPromoteRequest>,
    ) -> Result<Response<proto::MemberPromoteResponse>, Status> {
        let member = self.node.member()?;
        let request = match route_to_leader(&member, request)? {
            LeaderRoute::Local(request) => request,
            LeaderRoute::Forward(mut leader, request) => return leader.member_promote(request).await,
        };
        membership::promote(&member, request.member_id).await?;
        Ok(Response::new(proto::MemberPromoteResponse {
            members: members_to_proto(&member.membership()),
        }))
    }

    async fn member_remove(
        &self,
        request: Request<proto::MemberRemoveRequest>,
    ) -> Result<Response<proto::MemberRemoveResponse>, Status> {
        let member = self.node.member()?;
        let request = match route_to_leader(&member, request)? {
            LeaderRoute::Local(request) => request,
            LeaderRoute::Forward(mut leader, request) => return leader.member_remove(request).await,
        };
        membership::remove(&member, request.member_id).await?;
        Ok(Response::new(proto::MemberRemoveResponse {
            members: members_to_proto(&member.membership()),
        }))
    }

    async fn member_replace(
        &self,
        request: Request<proto::MemberReplaceRequest>,
    ) -> Result<Response<proto::MemberReplaceResponse>, Status> {
        let member = self.node.member()?;
        let request = match route_to_leader(&member, request)? {
            LeaderRoute::Local(request) => request,
            LeaderRoute::Forward(mut leader, request) => return leader.member_replace(request).await,
        };
        membership::replace_voter(&member, request.dead_id, request.learner_id).await?;
        Ok(Response::new(proto::MemberReplaceResponse {
            members: members_to_proto(&member.membership()),
        }))
    }

    async fn member_move(
        &self,
        request: Request<proto::MemberMoveRequest>,
    ) -> Result<Response<proto::MemberMoveResponse>, Status> {
        let member = self.node.member()?;
        let request = match route_to_leader(&member, request)? {
            LeaderRoute::Local(request) => request,
            LeaderRoute::Forward(mut leader, request) => return leader.member_move(request).await,
        };
        membership::change_address(&member, &request).await?;
        Ok(Response::new(proto::MemberMoveResponse {}))
    }

    async fn trigger_snapshot(
        &self,
        _: Request<proto::TriggerSnapshotRequest>,
    ) -> Result<Response<proto::TriggerSnapshotResponse>, Status> {
        let member = self.node.member()?;
        let snapshot_index = member.take_snapshot().await?;
        Ok(Response::new(proto::TriggerSnapshotResponse { snapshot_index }))
    }

    async fn backup(&self, _: Request<proto::BackupRequest>) -> Result<Response<Self::BackupStream>, Status> {
        let member = self.node.member()?;
        // The backup must contain everything that was acknowledged before this call.
        member.read_barrier().linearize().await?;
        let (state, snapshots) = (member.state().clone(), member.snapshots().clone());
        let file = tokio::task::spawn_blocking(move || snapshots.create_unlinked(&state))
            .await
            .map_err(|error| Status::internal(error.to_string()))?
            .map_err(|error| KvError::Unavailable {
                reason: error.to_string(),
            })?;
        Ok(Response::new(
            chunks(file).map(|data| Ok(proto::BackupChunk { data })).boxed(),
        ))
    }
}
