//! Handles the calls of other members.

use std::sync::Arc;

use openraft::ServerState;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest};
use openraft::storage::RaftLogStorage;
use tokio::io::AsyncWriteExt;
use tonic::{Request, Response, Status, Streaming};

use crate::codec::CodecError;
use crate::kv::KvError;
use crate::node::{Member, Node};
use crate::proto::{self, raft_server};
use crate::raft::election::PreVoteCheck;
use crate::raft::proposer::result_to_proto;
use crate::raft::reads::leader_read_index;
use crate::raft::terms;
use crate::state::{SnapshotError, check_commands};
use crate::types::{Entry, LogId, MemberId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig, Vote, WatchReceiver};
use crate::wire;

/// The service `chainfire.Raft`.
#[derive(Debug, Clone)]
pub struct RaftService {
    node: Node,
}

impl RaftService {
    pub fn new(node: Node) -> Self {
        Self { node }
    }

    /// The running member, if the call is addressed to it.
    fn addressed_member(&self, cluster_id: &str, to: MemberId) -> Result<Arc<Member>, Status> {
        let member = self.node.member().map_err(|error| wire::status_from_error(&error))?;
        if cluster_id != member.cluster_id() {
            return Err(Status::failed_precondition(format!(
                "this is a member of cluster {}, not of {cluster_id}",
                member.cluster_id()
            )));
        }
        if to != member.id() {
            return Err(Status::failed_precondition(format!(
                "this is member {}, not {to}, which has left the cluster",
                member.id()
            )));
        }
        Ok(member)
    }
}

/// Returns the vote of a message, or an error if the term of the vote or of a named entry is implausible.
fn validate_vote(
    member: &Member,
    vote: Option<proto::Vote>,
    log_ids: impl IntoIterator<Item = LogId>,
) -> Result<Vote, Status> {
    let vote = Vote::from(vote.unwrap_or_default());
    let term = member.raft().metrics().borrow_watched().current_term;
    terms::check_plausible(term, &vote, log_ids).map_err(|implausible| {
        let sender = vote.leader_id.node_id;
        let address = member.membership().get_node(&sender).map(|peer| peer.address.clone());
        tracing::warn!(sender, address, %implausible, "rejected an invalid message claiming to be from a member");
        Status::invalid_argument(implausible.to_string())
    })?;
    Ok(vote)
}

#[tonic::async_trait]
impl raft_server::Raft for RaftService {
    async fn append(&self, request: Request<proto::AppendRequest>) -> Result<Response<proto::AppendReply>, Status> {
        let request = request.into_inner();
        let member = self.addressed_member(&request.cluster_id, request.to)?;
        let entries = request
            .entries
            .into_iter()
            .map(|entry| Entry::try_from(copy_payload(entry)))
            .collect::<Result<Vec<_>, _>>()
            .map_err(malformed_status)?;
        let (prev_log_id, leader_commit) = (request.prev.map(LogId::from), request.committed.map(LogId::from));
        let ends = [prev_log_id, leader_commit].into_iter().flatten();
        let log_ids = entries.iter().map(|entry| entry.log_id).chain(ends);
        let rpc = AppendEntriesRequest::<TypeConfig> {
            vote: validate_vote(&member, request.vote, log_ids)?,
            prev_log_id,
            entries,
            leader_commit,
        };
        let sent = rpc
            .prev_log_id
            .into_iter()
            .chain(rpc.entries.iter().map(|entry| entry.log_id));
        member
            .rollback_detector()
            .check_request(request.must_have, sent)
            .await?;
        let response = member.raft().append_entries(rpc).await.map_err(raft_error)?;
        if !matches!(response, Err(AppendError::HigherVote(_))) {
            member.leader_contact().record_contact();
        }
        Ok(Response::new(encode_append_reply(response)))
    }

    async fn vote(&self, request: Request<proto::VoteRequest>) -> Result<Response<proto::VoteReply>, Status> {
        let request = request.into_inner();
        let member = self.addressed_member(&request.cluster_id, request.to)?;
        let last_log_id = request.last.map(LogId::from);
        let rpc = VoteRequest::new(validate_vote(&member, request.vote, last_log_id)?, last_log_id);
        member.rollback_detector().check_request(request.must_have, []).await?;
        let voting = member.leader_contact().begin_voting();
        let response = member.raft().vote(rpc).await.map_err(raft_error)?;
        if response.vote_granted {
            member.leader_contact().record_contact();
        }
        drop(voting);
        Ok(Response::new(proto::VoteReply {
            vote: Some(response.vote.into()),
            granted: response.vote_granted,
            last: response.last_log_id.map(proto::LogId::from),
        }))
    }

    async fn pre_vote(&self, request: Request<proto::PreVoteRequest>) -> Result<Response<proto::PreVoteReply>, Status> {
        let request = request.into_inner();
        let member = self.addressed_member(&request.cluster_id, request.to)?;
        let my_last = member
            .log()
            .get_log_state()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?
            .last_log_id;
        let (is_leader, term, known) = {
            let metrics = member.raft().metrics();
            let metrics = metrics.borrow_watched();
            let known = metrics
                .membership_config
                .membership()
                .get_node(&request.candidate)
                .is_some();
            let leads = metrics.state == ServerState::Leader && !member.leader_contact().is_stepping_down();
            (leads, metrics.current_term, known)
        };
        let question = PreVoteCheck {
            is_leader,
            is_candidate: member.leader_contact().is_campaigning(),
            knows_candidate: known,
            since_last_contact: member.leader_contact().since_last_contact(),
            lease: member.timing().lease,
            my_last,
            candidate_last: request.last.map(LogId::from),
        };
        let answer = question.evaluate();
        if answer.is_ok() {
            member
                .leader_contact()
                .record_pre_vote(member.timing().pre_vote_holdoff());
        }
        Ok(Response::new(proto::PreVoteReply {
            granted: answer.is_ok(),
            reason: answer.err().unwrap_or_default(),
            term,
            is_unfit: member.unfit_reason().is_some(),
        }))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<proto::SnapshotPart>>,
    ) -> Result<Response<proto::InstallSnapshotReply>, Status> {
        use proto::snapshot_part::Part;
        let mut parts = request.into_inner();
        let Some(Part::Start(start)) = parts.message().await?.and_then(|first| first.part) else {
            return Err(Status::invalid_argument(
                "a snapshot stream must begin with its metadata",
            ));
        };
        let member = self.addressed_member(&start.cluster_id, start.to)?;
        let last_log_id = start.last.map(LogId::from);
        let vote = validate_vote(&member, start.vote, last_log_id)?;
        member.rollback_detector().check_request(None, last_log_id).await?;
        member.leader_contact().record_contact();
        let (path, file) = member.snapshots().begin_receiving().map_err(snapshot_status)?;
        let received = receive_snapshot(&member, tokio::fs::File::from_std(file), &mut parts, start.bytes).await;
        if let Err(status) = received {
            // If this fails, the next start removes the file.
            let _ = std::fs::remove_file(&path);
            return Err(status);
        }
        let snapshots = member.snapshots().clone();
        let adopted = tokio::task::spawn_blocking(move || snapshots.adopt_received(&path))
            .await
            .map_err(|error| Status::internal(error.to_string()))?
            .map_err(snapshot_status)?;
        member.leader_contact().record_contact();
        let last_membership = start
            .membership
            .map(StoredMembership::try_from)
            .transpose()
            .map_err(malformed_status)?
            .unwrap_or_default();
        if let Some(tail) = member.log().membership_tail() {
            tail.on_snapshot(last_log_id, &last_membership);
        }
        let snapshot = Snapshot {
            meta: SnapshotMeta {
                last_log_id,
                last_membership,
            },
            snapshot: adopted,
        };
        let response = member
            .raft()
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(fatal_status)?;
        Ok(Response::new(proto::InstallSnapshotReply {
            vote: Some(response.vote.into()),
        }))
    }

    async fn read_index(
        &self,
        request: Request<proto::ReadIndexRequest>,
    ) -> Result<Response<proto::ReadIndexReply>, Status> {
        let request = request.into_inner();
        let member = self.addressed_member(&request.cluster_id, request.to)?;
        let index = leader_read_index(member.raft())
            .await
            .map_err(|error| wire::status_from_error(&error))?;
        Ok(Response::new(proto::ReadIndexReply { index }))
    }

    async fn propose(&self, request: Request<proto::ProposeRequest>) -> Result<Response<proto::ProposeReply>, Status> {
        let request = request.into_inner();
        let member = self.addressed_member(&request.cluster_id, request.to)?;
        if !member.is_leader() {
            // Do not forward the call again: the caller retries when it knows the leader.
            return Err(wire::status_from_error(&KvError::NoLeader {
                reason: "the contacted member is not the leader".to_owned(),
            }));
        }
        check_commands(&request.commands).map_err(|error| wire::status_from_error(&error))?;
        let answers = member
            .proposals()
            .submit(request.commands)
            .await
            .map_err(|error| wire::status_from_error(&error))?;
        Ok(Response::new(proto::ProposeReply {
            answers: answers.into_iter().map(result_to_proto).collect(),
        }))
    }
}

async fn receive_snapshot(
    member: &Member,
    mut file: tokio::fs::File,
    parts: &mut Streaming<proto::SnapshotPart>,
    expected: u64,
) -> Result<(), Status> {
    use proto::snapshot_part::Part;
    let mut written = 0;
    while let Some(part) = parts.message().await? {
        let Some(Part::Data(data)) = part.part else {
            return Err(Status::invalid_argument("duplicate metadata in the snapshot stream"));
        };
        written += data.len() as u64;
        file.write_all(&data).await.map_err(|error| io_status(&error))?;
        member.leader_contact().record_contact();
    }
    if written != expected {
        return Err(Status::data_loss(format!(
            "snapshot size mismatch: expected {expected} bytes, received {written}"
        )));
    }
    file.sync_all().await.map_err(|error| io_status(&error))
}

/// Copies an entry into its own buffer. Otherwise the in-memory history would keep the whole request buffer for as long
/// as it keeps the smallest value from it.
fn copy_payload(mut entry: proto::Entry) -> proto::Entry {
    if let Some(proto::entry::Payload::Commands(commands)) = &mut entry.payload {
        *commands = bytes::Bytes::copy_from_slice(commands);
    }
    entry
}

fn encode_append_reply(response: AppendResult<TypeConfig>) -> proto::AppendReply {
    use proto::append_reply::Outcome;
    let (outcome, vote) = match response {
        Ok(_) => (Outcome::Success, None),
        Err(AppendError::Conflict { .. }) => (Outcome::Conflict, None),
        Err(AppendError::HigherVote(vote)) => (Outcome::HigherVote, Some(vote.into())),
    };
    proto::AppendReply {
        outcome: outcome.into(),
        vote,
    }
}

fn malformed_status(error: CodecError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn io_status(error: &std::io::Error) -> Status {
    Status::internal(format!("failed to store the snapshot: {error}"))
}

fn snapshot_status(error: SnapshotError) -> Status {
    Status::internal(error.to_string())
}

fn raft_error(error: RaftError<TypeConfig>) -> Status {
    match error {
        RaftError::Fatal(error) => fatal_status(error),
        RaftError::APIError(never) => match never {},
    }
}

fn fatal_status(error: Fatal<TypeConfig>) -> Status {
    Status::unavailable(format!("this member has stopped: {error}"))
}
