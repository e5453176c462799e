//! Calls to other members. All calls to an address share one connection. A failed connection is dropped, because after
//! a partition TCP may wait many seconds before it retransmits.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::contact::LeaderContact;
use super::snapshot_stream::snapshot_messages;
use super::terms;
use crate::proto::{self, raft_client::RaftClient};
use crate::state::AppliedState;
use crate::transport::{self, ConnectOptions};
use crate::types::{LogId, MemberId, Peer, Snapshot, SnapshotFile, TypeConfig, Vote};
use crate::wire;

/// The largest message between members. An entry is at most 4 MiB, and a call carries several of them.
pub const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// A connection that has not answered for this long is replaced, because TCP repeats ever more slowly. One that has not
/// answered yet is kept: a member that is only busy gets no faster by another handshake.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(600);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// A new leader shakes hands with all members at once.
const EXTRA_TLS_TIME: Duration = Duration::from_secs(3);
/// Each member writes, and each write goes to each member. So that the messages do not grow with the square of the
/// members, a learner gets one batch per this time and member. No commit waits for a learner.
const LEARNER_PACE_PER_MEMBER: Duration = Duration::from_millis(2);
/// A learner that is sent this many entries at once is catching up, and is not paced.
const CATCH_UP_ENTRIES: usize = 32;

type CallError = RPCError<TypeConfig>;

/// The connections to other members.
#[derive(Debug)]
pub struct PeerPool {
    cluster_id: String,
    connections: Mutex<HashMap<String, PeerConnection>>,
    runtime: tokio::runtime::Handle,
    options: ConnectOptions,
}

#[derive(Debug)]
struct PeerConnection {
    channel: Channel,
    answered_at: Option<Instant>,
}

impl PeerPool {
    /// Creates the pool. Its connections run on `runtime`. `as_member`: the other members serve clients on the same port.
    pub fn new(
        cluster_id: String,
        runtime: tokio::runtime::Handle,
        tls: Option<Arc<ClientConfig>>,
        as_member: bool,
    ) -> Self {
        Self {
            cluster_id,
            connections: Mutex::default(),
            runtime,
            options: ConnectOptions {
                connect_timeout: CONNECT_TIMEOUT,
                extra_tls_time: EXTRA_TLS_TIME,
                tls,
                as_member,
                ..ConnectOptions::default()
            },
        }
    }

    /// A connection to an address, for calls to any service.
    pub fn channel(&self, address: &str) -> Result<Channel, Status> {
        let mut connections = self.connections.lock();
        if let Some(connection) = connections.get(address) {
            return Ok(connection.channel.clone());
        }
        let _inside = self.runtime.enter();
        let channel =
            transport::connect(address, &self.options).map_err(|error| Status::unavailable(error.to_string()))?;
        let connection = PeerConnection {
            channel: channel.clone(),
            answered_at: None,
        };
        connections.insert(address.to_owned(), connection);
        Ok(channel)
    }

    /// A client for the `Raft` service.
    fn client(&self, address: &str) -> Result<RaftClient<Channel>, Status> {
        Ok(RaftClient::new(self.channel(address)?)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }

    /// Checks the outcome of a call. After a connection failure, the next call opens a new connection.
    fn evict_on_error<T>(&self, address: &str, outcome: Result<T, Status>) -> Result<T, Status> {
        let unanswered = outcome.as_ref().err().filter(|status| !wire::is_store_error(status));
        match unanswered.map(Status::code) {
            None => {
                if let Some(connection) = self.connections.lock().get_mut(address) {
                    connection.answered_at = Some(Instant::now());
                }
            }
            Some(Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown) => self.evict(address),
            Some(_) => {}
        }
        outcome
    }

    fn evict(&self, address: &str) {
        let mut connections = self.connections.lock();
        let answered_at = connections.get(address).and_then(|connection| connection.answered_at);
        if answered_at.is_some_and(|at| at.elapsed() > RECONNECT_INTERVAL) {
            connections.remove(address);
        }
    }

    async fn call_with_deadline<T>(
        &self,
        address: &str,
        deadline: Instant,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, Status> {
        let outcome = match tokio::time::timeout_at(deadline, call).await {
            Ok(outcome) => outcome.map(tonic::Response::into_inner),
            Err(_) => Err(Status::deadline_exceeded(format!("{address} did not respond"))),
        };
        self.evict_on_error(address, outcome)
    }

    pub async fn propose(
        &self,
        to: MemberId,
        address: &str,
        commands: Vec<proto::Command>,
        deadline: Instant,
    ) -> Result<proto::ProposeReply, Status> {
        let mut client = self.client(address)?;
        let request = proto::ProposeRequest {
            cluster_id: self.cluster_id.clone(),
            to,
            commands,
        };
        self.call_with_deadline(address, deadline, client.propose(request))
            .await
    }

    pub async fn read_index(&self, to: MemberId, address: &str, deadline: Instant) -> Result<u64, Status> {
        let mut client = self.client(address)?;
        let request = proto::ReadIndexRequest {
            cluster_id: self.cluster_id.clone(),
            to,
        };
        let reply = self
            .call_with_deadline(address, deadline, client.read_index(request))
            .await?;
        Ok(reply.index)
    }

    pub async fn pre_vote(
        &self,
        to: MemberId,
        address: &str,
        mut request: proto::PreVoteRequest,
        deadline: Instant,
    ) -> Result<proto::PreVoteReply, Status> {
        let mut client = self.client(address)?;
        request.cluster_id.clone_from(&self.cluster_id);
        request.to = to;
        self.call_with_deadline(address, deadline, client.pre_vote(request))
            .await
    }
}

/// Creates the clients with which openraft calls other members.
#[derive(Debug, Clone)]
pub struct PeerNetworkFactory {
    pub peers: Arc<PeerPool>,
    pub contact: Arc<LeaderContact>,
    /// Provides the log positions that other members must have.
    pub state: AppliedState,
    /// How long an answer to entries or to a heartbeat is of use: the lease that it would renew.
    pub append_timeout: Duration,
}

impl RaftNetworkFactory<TypeConfig> for PeerNetworkFactory {
    type Network = PeerNetwork;

    async fn new_client(&mut self, target: MemberId, node: &Peer) -> PeerNetwork {
        PeerNetwork {
            peers: Arc::clone(&self.peers),
            target,
            address: node.address.clone(),
            contact: Arc::clone(&self.contact),
            state: self.state.clone(),
            append_timeout: self.append_timeout,
            sends_heartbeats: false,
        }
    }

    async fn new_heartbeat_client(&mut self, target: MemberId, node: &Peer) -> PeerNetwork {
        PeerNetwork {
            sends_heartbeats: true,
            ..self.new_client(target, node).await
        }
    }
}

/// The client with which openraft calls one member.
#[derive(Debug)]
pub struct PeerNetwork {
    peers: Arc<PeerPool>,
    target: MemberId,
    address: String,
    contact: Arc<LeaderContact>,
    state: AppliedState,
    append_timeout: Duration,
    sends_heartbeats: bool,
}

impl PeerNetwork {
    fn required_log_id(&self) -> Option<proto::LogId> {
        self.state.recorded_sync_position(self.target).map(proto::LogId::from)
    }

    /// How long a call takes at least, so that more entries collect for the next one.
    fn pace(&self, entries: usize, timeout: Duration) -> Duration {
        let members = self.state.member_count_if_learner(self.target);
        let Some(members) = members.filter(|_| entries < CATCH_UP_ENTRIES) else {
            return Duration::ZERO;
        };
        if self.sends_heartbeats {
            // Each round of reads sends a heartbeat to all members, although only those of the voters count.
            return timeout * 4 / 5;
        }
        let members = u32::try_from(members).unwrap_or(u32::MAX);
        (LEARNER_PACE_PER_MEMBER * members).min(timeout * 2 / 5)
    }

    async fn send_append(
        &self,
        rpc: &AppendEntriesRequest<TypeConfig>,
        deadline: Instant,
    ) -> Result<AppendResult<TypeConfig>, CallError> {
        let request = proto::AppendRequest {
            cluster_id: self.peers.cluster_id.clone(),
            to: self.target,
            vote: Some(proto::Vote::from(rpc.vote)),
            prev: rpc.prev_log_id.map(proto::LogId::from),
            entries: rpc.entries.iter().map(proto::Entry::from).collect(),
            committed: rpc.leader_commit.map(proto::LogId::from),
            must_have: self.required_log_id(),
        };
        let mut client = self.peers.client(&self.address).map_err(unreachable_error)?;
        let reply = self
            .peers
            .call_with_deadline(&self.address, deadline, client.append(request))
            .await
            .map_err(rpc_error)?;
        self.check_response_term(rpc.vote, reply.vote)
            .map_err(unreachable_error)?;
        decode_append_reply(reply, rpc.prev_log_id, rpc.last_log_id())
            .map_err(|status| RPCError::Network(NetworkError::new(&status)))
    }

    /// Rejects a response with an implausible term.
    fn check_response_term(&self, sent: Vote, received: Option<proto::Vote>) -> Result<(), Status> {
        let vote = Vote::from(received.unwrap_or_default());
        terms::check_plausible(sent.leader_id.term, &vote, None).map_err(|implausible| {
            tracing::warn!(member = self.target, address = self.address, %implausible, "rejected an invalid response");
            Status::unavailable(implausible.to_string())
        })
    }
}

impl RaftNetworkV2<TypeConfig> for PeerNetwork {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, CallError> {
        if self.contact.is_stepping_down() {
            return Err(unreachable_error(Status::unavailable("this leader is stepping down")));
        }
        let deadline = Instant::now() + self.append_timeout;
        let paced_until = Instant::now() + self.pace(rpc.entries.len(), option.hard_ttl());
        let response = self.send_append(&rpc, deadline).await?;
        if Instant::now() < paced_until {
            tokio::time::sleep_until(paced_until).await;
        }
        Ok(response)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, CallError> {
        let request = proto::VoteRequest {
            cluster_id: self.peers.cluster_id.clone(),
            to: self.target,
            vote: Some(proto::Vote::from(rpc.vote)),
            last: rpc.last_log_id.map(proto::LogId::from),
            must_have: self.required_log_id(),
        };
        let mut client = self.peers.client(&self.address).map_err(unreachable_error)?;
        let deadline = Instant::now() + option.hard_ttl();
        let reply = self
            .peers
            .call_with_deadline(&self.address, deadline, client.vote(request))
            .await
            .map_err(rpc_error)?;
        self.check_response_term(rpc.vote, reply.vote)
            .map_err(unreachable_error)?;
        Ok(VoteResponse {
            vote: Vote::from(reply.vote.unwrap_or_default()),
            vote_granted: reply.granted,
            last_log_id: reply.last.map(LogId::from),
        })
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let start = proto::SnapshotStart {
            cluster_id: self.peers.cluster_id.clone(),
            to: self.target,
            vote: Some(proto::Vote::from(vote)),
            last: snapshot.meta.last_log_id.map(proto::LogId::from),
            membership: Some((&snapshot.meta.last_membership).into()),
            bytes: snapshot.snapshot.bytes,
        };
        let unreachable = |status: Status| StreamingError::Unreachable(Unreachable::new(&status));
        let mut client = self.peers.client(&self.address).map_err(unreachable)?;
        let sending = client.install_snapshot(snapshot_messages(start, snapshot.snapshot));
        let deadline = Instant::now() + option.hard_ttl();
        let reply = tokio::select! {
            closed = cancel => return Err(StreamingError::Closed(closed)),
            reply = self.peers.call_with_deadline(&self.address, deadline, sending) => reply.map_err(unreachable)?,
        };
        self.check_response_term(vote, reply.vote).map_err(unreachable)?;
        Ok(SnapshotResponse {
            vote: Vote::from(reply.vote.unwrap_or_default()),
        })
    }

    /// How long to wait before the next call to an unreachable member.
    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(Duration::from_millis(100))))
    }
}

/// The reply to a request with the entries after `prev`, up to `last`.
fn decode_append_reply(
    reply: proto::AppendReply,
    prev: Option<LogId>,
    last: Option<LogId>,
) -> Result<AppendResult<TypeConfig>, Status> {
    use proto::append_reply::Outcome;
    match (Outcome::try_from(reply.outcome), prev) {
        (Ok(Outcome::Success), _) => Ok(Ok(last)),
        (Ok(Outcome::Conflict), Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
        (Ok(Outcome::Conflict), None) => Err(Status::internal(
            "the member reported a conflict before the first entry",
        )),
        (Ok(Outcome::HigherVote), _) => Ok(Err(AppendError::HigherVote(reply.vote.unwrap_or_default().into()))),
        (Err(_), _) => Err(Status::internal("the member responded with an unknown outcome")),
    }
}

fn unreachable_error(status: Status) -> CallError {
    RPCError::Unreachable(Unreachable::new(&status))
}

/// openraft waits before it retries an `Unreachable` error, and retries other failures immediately, ten times.
fn rpc_error(status: Status) -> CallError {
    match status.code() {
        Code::DeadlineExceeded => RPCError::Network(NetworkError::new(&status)),
        _ => unreachable_error(status),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_survives_a_late_call_and_a_refusal_but_not_a_longer_silence() {
        let (address, runtime) = ("127.0.0.1:1", tokio::runtime::Handle::current());
        let pool = PeerPool::new(String::new(), runtime, None, false);
        let is_kept_after = async |time: Duration, outcome: Result<(), Status>| {
            tokio::time::advance(time).await;
            drop(pool.evict_on_error(address, outcome));
            pool.connections.lock().contains_key(address)
        };
        pool.channel(address).unwrap();
        let late = || Err(Status::deadline_exceeded(""));
        assert!(is_kept_after(RECONNECT_INTERVAL * 10, late()).await, "it is still new");
        assert!(is_kept_after(RECONNECT_INTERVAL * 10, Ok(())).await);
        assert!(is_kept_after(RECONNECT_INTERVAL / 2, late()).await);
        let no_leader = crate::kv::KvError::NoLeader { reason: String::new() };
        assert!(is_kept_after(RECONNECT_INTERVAL * 10, Err(no_leader.into())).await);
        assert!(!is_kept_after(RECONNECT_INTERVAL * 2, late()).await);
    }
}
