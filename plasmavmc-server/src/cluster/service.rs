//! `plasmavmc.ClusterService`: the only calls that a server outside of any cluster answers.

use std::sync::Arc;

use chainfire::proto::cluster_server::Cluster as _;
use chainfire::transport::PeerInfo;
use chainfire::wire::{CallKind, error_from_status};
use futures::StreamExt;
use futures::stream::BoxStream;
use plasmavmc_api::caller::{Caller, ReadOnlyMarker, scope_of};
use plasmavmc_api::error::{RpcResult, to_rpc_result};
use plasmavmc_api::{ApiError, Member, MembershipWatch, current_member};
use plasmavmc_core::access::scope::Scope;
use plasmavmc_identity::Invitation;
use plasmavmc_proto::api::cluster_service_server::ClusterService as Calls;
use plasmavmc_proto::api::{
    AdmitRequest, AdmitResponse, BackupRequest, BackupResponse, ClusterStatus, ClusterStatusRequest,
    CreateTokenRequest, CreateTokenResponse, InitRequest, JoinRequest, Overview, RemoveHostRequest,
    RotateAuthorityRequest, RotateAuthorityResponse, SetSshKeysRequest, SetSshKeysResponse, SetTimingsRequest,
    SetTimingsResponse, WatchOverviewRequest,
};
use plasmavmc_store::task;
use tonic::{Request, Response, Status};

use super::enrolment::Enrolment;
use super::overview::OverviewPublishers;
use super::{admit, remove, rotate, ssh_keys, status, timings, tokens};

/// The service. Clones share everything.
#[derive(Debug, Clone)]
pub struct ClusterService {
    enrolment: Arc<Enrolment>,
    membership: MembershipWatch,
    overviews: OverviewPublishers,
}

impl ClusterService {
    pub fn new(enrolment: Arc<Enrolment>) -> Self {
        let membership = enrolment.membership();
        Self {
            enrolment,
            membership,
            overviews: OverviewPublishers::default(),
        }
    }

    fn member(&self) -> Result<Arc<Member>, ApiError> {
        current_member(&self.membership)
    }
}

#[tonic::async_trait]
impl Calls for ClusterService {
    async fn status(&self, request: Request<ClusterStatusRequest>) -> RpcResult<ClusterStatus> {
        let scope = scope_of(&request);
        to_rpc_result(status::status(&*self.member()?, &scope).await)
    }

    type WatchOverviewStream = BoxStream<'static, Result<Overview, Status>>;

    async fn watch_overview(&self, request: Request<WatchOverviewRequest>) -> RpcResult<Self::WatchOverviewStream> {
        let (member, role) = (self.member()?, Caller::from_request(&request).role);
        let backend = member.backend.clone().with_scope(scope_of(&request));
        Ok(Response::new(self.overviews.watch(member, backend, role)))
    }

    async fn init(&self, _: Request<InitRequest>) -> RpcResult<ClusterStatus> {
        let member = self.enrolment.bootstrap().await?;
        to_rpc_result(status::status(&member, &Scope::All).await)
    }

    async fn join(&self, request: Request<JoinRequest>) -> RpcResult<ClusterStatus> {
        let invitation = request.get_ref().invitation.parse::<Invitation>();
        let invitation =
            invitation.map_err(|problem| ApiError::invalid_field("invitation", format!("is invalid: {problem}")))?;
        let member = self.enrolment.join(invitation).await?;
        to_rpc_result(status::status(&member, &Scope::All).await)
    }

    async fn create_token(&self, request: Request<CreateTokenRequest>) -> RpcResult<CreateTokenResponse> {
        let CreateTokenRequest { valid_s, uses } = request.into_inner();
        let (invitation, expires_at_ms) = tokens::create(&*self.member()?, valid_s, uses).await?;
        Ok(Response::new(CreateTokenResponse {
            invitation: invitation.to_string(),
            expires_at_ms,
        }))
    }

    async fn admit(&self, request: Request<AdmitRequest>) -> RpcResult<AdmitResponse> {
        let remote = request.extensions().get::<PeerInfo>();
        let is_encrypted = remote.is_some_and(|remote| remote.is_encrypted);
        // The answer has the key of the cluster.
        if !is_encrypted {
            return Err(Status::permission_denied("joining a cluster requires TLS"));
        }
        to_rpc_result(admit::admit(&*self.member()?, request.get_ref()).await)
    }

    async fn remove_host(&self, request: Request<RemoveHostRequest>) -> RpcResult<ClusterStatus> {
        let RemoveHostRequest { id, dead } = request.into_inner();
        let member = self.member()?;
        remove::remove_host(&member, &id, dead).await?;
        to_rpc_result(status::status(&member, &Scope::All).await)
    }

    async fn rotate_authority(&self, request: Request<RotateAuthorityRequest>) -> RpcResult<RotateAuthorityResponse> {
        let RotateAuthorityRequest { stolen } = request.into_inner();
        let member = self.member()?;
        // A task of its own, so that it continues if the caller disconnects.
        let rotating = task::spawn(async move {
            if stolen {
                rotate::rotate_after_theft(&member).await
            } else {
                rotate::rotate_cluster_key(&member).await
            }
        });
        let authority = rotating
            .await
            .map_err(|error| ApiError::Internal(error.to_string()))??;
        Ok(Response::new(RotateAuthorityResponse { authority }))
    }

    async fn set_timings(&self, request: Request<SetTimingsRequest>) -> RpcResult<SetTimingsResponse> {
        let member = self.member()?;
        to_rpc_result(timings::set(&member.backend, request.get_ref()).await)
    }

    async fn set_ssh_keys(&self, request: Request<SetSshKeysRequest>) -> RpcResult<SetSshKeysResponse> {
        let role = Caller::from_request(&request).role;
        let keys = ssh_keys::set(&self.member()?.backend, role, request.get_ref()).await?;
        let ssh_keys = keys.into_iter().map(String::from).collect();
        let mut answer = Response::new(SetSshKeysResponse { ssh_keys });
        if *request.get_ref() == SetSshKeysRequest::default() {
            answer.extensions_mut().insert(ReadOnlyMarker);
        }
        Ok(answer)
    }

    type BackupStream = BoxStream<'static, Result<BackupResponse, Status>>;

    async fn backup(&self, _: Request<BackupRequest>) -> RpcResult<Self::BackupStream> {
        let store = chainfire::service::ClusterService::new(self.member()?.node.clone());
        let request = Request::new(chainfire::proto::BackupRequest {});
        let backup = store.backup(request).await;
        let backup = backup.map_err(|status| ApiError::from(error_from_status(&status, CallKind::Read)))?;
        let data = backup.into_inner();
        let data = data.map(|chunk| {
            chunk.map(|chunk| BackupResponse {
                data: chunk.data.into(),
            })
        });
        Ok(Response::new(data.boxed()))
    }
}
