//! `plasmavmc.UpgradeService`: forwards each call to its target host.

use std::collections::BTreeSet;
use std::future::ready;
use std::time::Duration;

use chainfire::proto::cluster_server::Cluster as _;
use futures::future::join_all;
use futures::{Stream, StreamExt, stream};
use plasmavmc_core::versions;
use plasmavmc_core::view::{ClusterView, HostView};
use plasmavmc_proto::api::upgrade_service_server::UpgradeService;
use plasmavmc_proto::api::{
    FindPackageRequest, FinishUpgradeRequest, FinishUpgradeResponse, HostPackage, Operation, PackageRequest,
    SendPackageRequest, UpgradeClusterRequest,
};
use plasmavmc_proto::node::ListeningRequest;
use plasmavmc_store::peers;
use plasmavmc_types::{HostId, HostUpgrade, UpgradeProgress, VmId, WorkAction, WorkflowKind};
use tokio::time::timeout;
use tonic::{Code, Request, Response, Streaming};

use crate::caller::ReadOnlyMarker;
use crate::error::RpcResult;
use crate::workflow_call::WorkflowCall;
use crate::{Api, ApiError, Member, find_host};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// For a whole package, and its checks.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(1800);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(150);

/// The first message of a package, and all messages until the stream ends or breaks.
pub async fn open_package_stream(
    mut chunks: Streaming<SendPackageRequest>,
) -> Result<(PackageRequest, impl Stream<Item = SendPackageRequest> + Send + use<>), ApiError> {
    let first = timeout(RESPONSE_TIMEOUT, chunks.message())
        .await
        .unwrap_or(Ok(None))?
        .unwrap_or_default();
    let package = first
        .package
        .clone()
        .ok_or_else(|| ApiError::invalid_field("package", "is required in the first message"))?;
    let rest = chunks.scan((), |(), chunk| ready(chunk.ok()));
    Ok((package, stream::iter([first]).chain(rest)))
}

/// Calls the cluster port of a host, also if it is this one.
pub async fn call_host<F>(
    place: &Member,
    host: &str,
    timeout: Duration,
    call: impl FnOnce(peers::NodeRpcClient) -> F,
) -> RpcResult<HostPackage>
where
    F: Future<Output = RpcResult<HostPackage>> + Send,
{
    // The upgrade restarts this server too, and for a moment after that its cache is empty.
    place.backend.catch_up().await?;
    let (host, address) = place.backend.read_view(|view| {
        let id = find_host(view, host)?;
        let found = peers::member_addresses(view).find(|(member, ..)| *member == id);
        let (_, name, address) = found.ok_or_else(|| ApiError::HostNotFound(host.to_owned()))?;
        Ok::<_, ApiError>((name.to_string(), address.clone()))
    })?;
    let status = match peers::call(&place.tls.client_config, &address, timeout, call).await {
        Ok(package) => return Ok(Response::new(HostPackage { host, ..package })),
        Err(status) => status,
    };
    let code = match status.code() {
        Code::FailedPrecondition => Code::FailedPrecondition,
        _ => Code::Unavailable,
    };
    let message = format!("host {host}: {}", status.message());
    Err(ApiError::Remote { code, message }.into())
}

#[tonic::async_trait]
impl UpgradeService for Api {
    async fn upgrade_cluster(&self, request: Request<UpgradeClusterRequest>) -> RpcResult<Operation> {
        let call = WorkflowCall::new(self, "UpgradeCluster", request, |it| (&mut it.request_id, &mut it.wait))?;
        let request = &call.request;
        if request.sha256.is_empty() == request.version.is_empty() {
            return Err(ApiError::invalid_field("version", "or sha256 is required, but not both").into());
        }
        let peers = peer_statuses(&*self.member()?).await?;
        call.submit_workflow(|mut items, view, _| {
            if request.allow_older && !request.version.is_empty() {
                versions::check_way_back(view, &request.version)?;
            }
            let named: BTreeSet<HostId> = request
                .hosts
                .iter()
                .map(|host| find_host(view, host))
                .collect::<Result<_, _>>()?;
            let mut hosts: Vec<_> = peers
                .iter()
                .filter(|peer| named.is_empty() || named.contains(&peer.host))
                .collect();
            hosts.sort_by_key(|peer| peer.restart_order(view));
            // No host is changed unless all have the package.
            for peer in hosts.iter().filter(|_| !request.version.is_empty()) {
                let download = WorkAction::DownloadPackage {
                    host: peer.host,
                    version: request.version.clone(),
                    allow_older: request.allow_older,
                };
                items.add_next_stage(view.host_name(peer.host), download);
            }
            for peer in hosts {
                items.add_next_stage(
                    view.host_name(peer.host),
                    WorkAction::Upgrade(HostUpgrade {
                        host: peer.host,
                        sha256: request.sha256.clone(),
                        version: request.version.clone(),
                        drain: request.drain,
                        force: request.force,
                        progress: UpgradeProgress::default(),
                    }),
                );
            }
            Ok(items.build(WorkflowKind::Upgrade, "the cluster", 1))
        })
        .await
    }

    async fn finish_upgrade(&self, request: Request<FinishUpgradeRequest>) -> RpcResult<FinishUpgradeResponse> {
        let backend = self.backend(&request)?;
        backend.change(|view| Ok(versions::finish_upgrade(view)?)).await?;
        let feature_level = backend.read_view(versions::cluster_level).0;
        Ok(Response::new(FinishUpgradeResponse { feature_level }))
    }

    async fn find_package(&self, request: Request<FindPackageRequest>) -> RpcResult<HostPackage> {
        let find = request.get_ref().clone();
        let call = |mut server: peers::NodeRpcClient| async move { server.find_package(find).await };
        call_host(&*self.member()?, &request.get_ref().id, REFRESH_TIMEOUT, call).await
    }

    async fn send_package(&self, request: Request<Streaming<SendPackageRequest>>) -> RpcResult<HostPackage> {
        let (package, chunks) = open_package_stream(request.into_inner()).await?;
        let call = |mut server: peers::NodeRpcClient| async move { server.send_package(chunks).await };
        call_host(&*self.member()?, &package.id, UPLOAD_TIMEOUT, call).await
    }

    async fn install_package(&self, request: Request<PackageRequest>) -> RpcResult<HostPackage> {
        let package = request.get_ref().clone();
        let call = |mut server: peers::NodeRpcClient| async move { server.install_package(package).await };
        call_host(&*self.member()?, &request.get_ref().id, RESPONSE_TIMEOUT, call).await
    }

    async fn get_package(&self, request: Request<PackageRequest>) -> RpcResult<HostPackage> {
        let package = request.get_ref().clone();
        let call = |mut server: peers::NodeRpcClient| async move { server.get_package(package).await };
        let mut answer = call_host(&*self.member()?, &request.get_ref().id, RESPONSE_TIMEOUT, call).await?;
        answer.extensions_mut().insert(ReadOnlyMarker);
        Ok(answer)
    }
}

const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// A host as a member of the store.
pub struct PeerStatus {
    pub host: HostId,
    /// Its server answers.
    pub is_online: bool,
    /// Its server has also caught up with the store since it started. Only then does it count for a quorum.
    pub has_joined: bool,
    pub is_leader: bool,
    pub is_voter: bool,
}

impl PeerStatus {
    /// Witnesses come first, because nothing runs there. The leader comes last, so that there is only one election.
    pub fn restart_order(&self, view: &ClusterView) -> (bool, bool, String) {
        (
            !view.hosts.get(&self.host).is_some_and(HostView::is_witness),
            self.is_leader,
            view.host_name(self.host),
        )
    }
}

/// What would break for the quorum or for these VMs if this host went down now.
pub fn host_loss_risk(
    view: &ClusterView,
    peers: &[PeerStatus],
    host: HostId,
    vms: impl Iterator<Item = VmId>,
) -> Option<String> {
    let voters = || peers.iter().filter(|peer| peer.is_voter);
    let others = voters()
        .filter(|peer| peer.has_joined && peer.host != host && view.departure(peer.host).is_none())
        .count();
    plasmavmc_core::operations::upgrade::host_loss_risk(view, voters().count(), others, vms)
}

pub async fn peer_statuses(member: &Member) -> Result<Vec<PeerStatus>, ApiError> {
    member.backend.catch_up().await?;
    let request = tonic::Request::new(chainfire::proto::StatusRequest {});
    let status = &chainfire::service::ClusterService::new(member.node.clone())
        .status(request)
        .await?
        .into_inner();
    let hosts: Vec<_> = member.backend.read_view(|view| {
        peers::member_addresses(view)
            .map(|(host, _, address)| (host, address.clone()))
            .collect()
    });
    let pings = hosts.into_iter().map(|(host, address)| async move {
        let ping = |mut server: peers::NodeRpcClient| async move { server.listening(ListeningRequest {}).await };
        let raft_member = status
            .members
            .iter()
            .find(|raft_member| raft_member.address == address.as_str());
        let answer = peers::call(&member.tls.client_config, &address, PING_TIMEOUT, ping).await;
        PeerStatus {
            host,
            is_online: answer.is_ok(),
            has_joined: answer.is_ok_and(|it| it.since_revision.is_some()),
            is_leader: raft_member.is_some_and(|raft_member| raft_member.id == status.leader_id),
            is_voter: raft_member.is_some_and(|raft_member| raft_member.voter),
        }
    });
    Ok(join_all(pings).await)
}
