//! Joining a cluster: getting an id, bootstrapping, promotion to voter, and address changes.
//!
//! The joining member drives every step itself and may repeat any of them, so a crash on either side never leaves a
//! step half done.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::identity::{self, MemberIdentity};
use super::member::Member;
use super::membership::{self, MembershipError};
use super::{NodeOptions, StartError};
use crate::proto::{self, cluster_client::ClusterClient};
use crate::state::FEATURE_LEVEL;
use crate::transport;
use crate::types::Peer;

/// The pause before a refused step is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// How long a new member looks for a member that accepts it.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const RPC_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after the cluster has refused the address of this member.
const REJECTION_BACKOFF: Duration = Duration::from_secs(10);

/// A request to join.
#[derive(Debug)]
pub struct JoinParams<'a> {
    pub name: &'a str,
    pub advertise: &'a str,
    /// A member at this address lost its stored data.
    pub lost_store: bool,
    pub cluster_id: &'a str,
    pub tls: Option<&'a Arc<ClientConfig>>,
}

/// Asks these members for an id until one grants it, one refuses, or the time is over. Several members may therefore be
/// started at once, in any order.
pub async fn request_member_id(
    via: &[String],
    params: &JoinParams<'_>,
    timeout: Duration,
) -> Result<MemberIdentity, StartError> {
    let deadline = Instant::now() + timeout;
    loop {
        let mut reasons = Vec::new();
        for address in via {
            match send_member_add(address, params).await {
                Ok(reply) => {
                    return Ok(MemberIdentity {
                        cluster_id: reply.cluster_id,
                        member_id: reply.member_id,
                        wants_vote: true,
                        replaces: Some(reply.replaces).filter(|id| *id != 0),
                        founded: false,
                    });
                }
                Err(status) if is_refusal(&status) => {
                    return Err(StartError::Join {
                        reason: format!("{address}: {}", status.message()),
                    });
                }
                Err(status) => reasons.push(format!("{address}: {}", status.message())),
            }
        }
        let reason = reasons.join("; ");
        if Instant::now() + RETRY_INTERVAL >= deadline {
            return Err(StartError::Join { reason });
        }
        tracing::info!(%reason, "failed to join; retrying");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Whether a retry would get the same response.
fn is_refusal(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::InvalidArgument | Code::AlreadyExists | Code::NotFound | Code::FailedPrecondition
    )
}

async fn send_member_add(address: &str, params: &JoinParams<'_>) -> Result<proto::MemberAddResponse, Status> {
    let options = transport::ConnectOptions {
        tls: params.tls.cloned(),
        ..transport::ConnectOptions::default()
    };
    let channel = transport::connect(address, &options).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut request = tonic::Request::new(proto::MemberAddRequest {
        name: params.name.to_owned(),
        address: params.advertise.to_owned(),
        cluster_id: params.cluster_id.to_owned(),
        lost_store: params.lost_store,
    });
    request.set_timeout(RPC_TIMEOUT);
    ClusterClient::new(channel)
        .member_add(request)
        .await
        .map(tonic::Response::into_inner)
}

/// Finishes joining: the first member bootstraps the cluster, and any other becomes a voter. Also announces a changed
/// address. Returns when both are done.
pub async fn finish_join(member: Arc<Member>, options: NodeOptions, identity_file: PathBuf) {
    // Run concurrently, because the others cannot reach a member whose address has changed.
    tokio::join!(
        become_voter(&member, &options, &identity_file),
        announce_address(&member, &options.advertise)
    );
}

async fn become_voter(member: &Member, options: &NodeOptions, identity_file: &Path) {
    let identity = member.identity().clone();
    if identity.founded && identity.member_id == 1 {
        bootstrap(member, options).await;
        return;
    }
    if !identity.wants_vote {
        return;
    }
    loop {
        let membership = member.membership();
        let gone = identity
            .replaces
            .is_none_or(|old| membership.voter_ids().all(|id| id != old));
        if membership.voter_ids().any(|id| id == identity.member_id) && gone {
            break;
        }
        if let Err(reason) = request_promotion(member, &identity).await {
            tracing::debug!(%reason, "not a voter yet");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    let settled = MemberIdentity {
        wants_vote: false,
        replaces: None,
        founded: true,
        ..identity
    };
    if let Err(error) = identity::write_checksummed(identity_file, &settled) {
        // At the next start, the member finds that it is a voter and writes the file then.
        tracing::warn!(%error, "failed to write the member identity");
    }
    tracing::info!(id = settled.member_id, "this member is now a voter");
}

/// Returns when a leader has confirmed that the cluster knows this member by this address. The member's own log proves
/// nothing: its entry may never be committed, and it may lack a later one.
async fn announce_address(member: &Member, address: &str) {
    let mut refusal = String::new();
    loop {
        let membership = member.membership();
        let known = membership.get_node(&member.id());
        let has_moved = known.is_some_and(|peer| peer.address != address);
        let result = match known {
            Some(_) => request_address_change(member, address).await,
            // This member does not know the membership yet, or it was removed.
            None => Err(Status::unavailable("")),
        };
        let Err(status) = result else { return };
        if has_moved && refusal != status.message() {
            status.message().clone_into(&mut refusal);
            tracing::warn!(address, reason = refusal, "other members cannot reach this member yet");
        }
        let pause = if is_refusal(&status) {
            REJECTION_BACKOFF
        } else {
            RETRY_INTERVAL
        };
        tokio::time::sleep(pause).await;
    }
}

/// Tries every other member, because a member with a new address gets no messages from the leader.
async fn request_address_change(member: &Member, address: &str) -> Result<(), Status> {
    let request = proto::MemberMoveRequest {
        cluster_id: member.cluster_id().to_owned(),
        member_id: member.id(),
        address: address.to_owned(),
    };
    if member.is_leader() {
        return match membership::change_address(member, &request).await {
            Err(error @ (MembershipError::Kv(_) | MembershipError::InProgress)) => {
                Err(Status::unavailable(error.to_string()))
            }
            moved => moved.map_err(|error| Status::failed_precondition(error.to_string())),
        };
    }
    let mut outcome = Err(Status::unavailable("no other member responded"));
    let membership = member.membership();
    for (_, peer) in membership.nodes().filter(|(id, _)| **id != member.id()) {
        let mut request = tonic::Request::new(request.clone());
        request.set_timeout(RPC_TIMEOUT);
        let mut client = ClusterClient::new(member.peers().channel(&peer.address)?);
        match client.member_move(request).await {
            Ok(_) => return Ok(()),
            Err(status) if is_refusal(&status) => return Err(status),
            Err(status) => outcome = Err(status),
        }
    }
    outcome
}

async fn request_promotion(member: &Member, identity: &MemberIdentity) -> Result<(), String> {
    let (_, address) = member.leader().ok_or("no leader is known")?;
    let channel = member.peers().channel(&address).map_err(|status| status.to_string())?;
    let mut client = ClusterClient::new(channel);
    let outcome = match identity.replaces {
        Some(dead_id) => {
            let mut request = tonic::Request::new(proto::MemberReplaceRequest {
                dead_id,
                learner_id: identity.member_id,
            });
            request.set_timeout(RPC_TIMEOUT);
            client.member_replace(request).await.map(drop)
        }
        None => {
            let mut request = tonic::Request::new(proto::MemberPromoteRequest {
                member_id: identity.member_id,
            });
            request.set_timeout(RPC_TIMEOUT);
            client.member_promote(request).await.map(drop)
        }
    };
    outcome.map_err(|status| status.message().to_owned())
}

async fn bootstrap(member: &Member, options: &NodeOptions) {
    let me = Peer {
        name: options.name.clone(),
        address: options.advertise.clone(),
    };
    if let Ok(false) = member.raft().is_initialized().await {
        let members = std::collections::BTreeMap::from([(member.id(), me)]);
        if let Err(error) = member.raft().initialize(members).await {
            tracing::error!(%error, "failed to initialize the cluster");
            return;
        }
    }
    while member.state().last_entry_boundary().settings.cluster_id.is_empty() {
        let command = proto::command::Command::Found(proto::Found {
            cluster_id: member.cluster_id().to_owned(),
            level: FEATURE_LEVEL,
        });
        if let Err(error) = member.proposals().submit_one(command).await {
            tracing::debug!(%error, "cluster not initialized yet");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}
