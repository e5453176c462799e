//! `plasmavmc.PoolService`.

use std::time::Duration;

use futures::future::join_all;
use plasmavmc_core::pools::{self, DEFAULT_POOL};
use plasmavmc_core::stored::{CephSource, RemoteStorage};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::rejection;
use plasmavmc_proto::api::pool_service_server::PoolService;
use plasmavmc_proto::api::volume_service_server::VolumeService;
use plasmavmc_proto::api::{
    CephPool, CreatePoolRequest, DeletePoolRequest, DeletePoolResponse, ListPoolsRequest, ListPoolsResponse,
    ListVolumesRequest, PoolDefinition, UpdatePoolRequest,
};
use plasmavmc_proto::node::KeepImagesRequest;
use plasmavmc_store::{PoolRecord, peers};
use plasmavmc_types::{Address, HostName, PoolName, Reason, Validator};
use tokio::time::timeout;
use tonic::{Request, Response};

use crate::backend::Backend;
use crate::error::{ApiError, RpcResult};
use crate::{Api, Member};

/// How long a call waits for the hosts to report a change.
const REPORT_TIMEOUT: Duration = Duration::from_secs(8);
/// The same if they have to wait for a storage server that does not answer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(25);
/// A host answers sooner, also if it is still copying.
const COPY_TIMEOUT: Duration = Duration::from_secs(12);

fn pool_to_api(view: &ClusterView, name: &PoolName, pool: &PoolRecord) -> PoolDefinition {
    let directory = pool.directory.as_ref().map(|path| path.display().to_string());
    let mut shown = PoolDefinition {
        name: name.to_string(),
        directory: directory.unwrap_or_default(),
        shared: pool.is_shared,
        hosts: pool.hosts.iter().map(ToString::to_string).collect(),
        ..PoolDefinition::default()
    };
    match &pool.remote {
        Some(RemoteStorage::Nfs(export)) => (shown.nfs, shown.directory) = (export.clone(), String::new()),
        Some(RemoteStorage::Ceph(source)) => {
            shown.ceph = Some(CephPool {
                pool: source.pool.clone(),
                monitors: source.monitors.clone(),
                user: source.user.clone(),
                key: String::new(),
            });
        }
        None => {}
    }
    for (host, facts) in pools::host_reports(view, pool) {
        if facts.pools.contains(name) {
            shown.ready_hosts.push(view.host_name(host));
            let health = facts.pool_places.get(name).and_then(|info| info.health.as_ref());
            if let Some(health) = health.filter(|_| view.open_session_epoch(host).is_some()) {
                shown.health.clone_from(health);
            }
        } else {
            let problem = facts.pool_problem(name);
            let problem = problem.unwrap_or("the host has not reported it: it may be offline");
            shown.problems.insert(view.host_name(host), problem.to_owned());
        }
    }
    shown.ready_hosts.sort();
    shown
}

/// Whether each of the pool's hosts that is online reports it, or else whether none does.
fn is_reported(view: &ClusterView, name: &PoolName, pool: &PoolRecord, expected: bool) -> bool {
    pools::host_reports(view, pool)
        .filter(|(host, _)| view.open_session_epoch(*host).is_some())
        .all(|(_, facts)| (facts.pools.contains(name) || facts.absent_pools.contains(name)) == expected)
}

fn parse_ceph(ceph: CephPool) -> CephSource {
    CephSource {
        user: ceph.user.strip_prefix("client.").unwrap_or(&ceph.user).to_owned(),
        pool: ceph.pool,
        monitors: ceph.monitors,
        key: ceph.key.trim().to_owned(),
    }
}

/// `None`: `checks` has the mistakes, in fields whose names begin with `prefix`.
pub(crate) fn parse(
    requested: &PoolDefinition,
    prefix: &str,
    checks: &mut Validator,
) -> Option<(PoolName, PoolRecord)> {
    let name = checks.ok_or_record(&format!("{prefix}name"), PoolName::new(requested.name.as_str()));
    let hosts = requested.hosts.iter().map(|host| HostName::new(host.as_str()));
    let ceph = requested.ceph.clone().map(parse_ceph);
    let nfs = Some(requested.nfs.clone()).filter(|export| !export.is_empty());
    let directory = (!requested.directory.is_empty()).then(|| requested.directory.as_str().into());
    let sources = [ceph.is_some(), nfs.is_some(), directory.is_some()];
    let field = if ceph.is_some() { "ceph" } else { "nfs" };
    checks.require(
        sources.iter().filter(|it| **it).count() <= 1,
        format!("{prefix}{field}"),
        || "cannot be combined: specify only one of directory, nfs and ceph".to_owned(),
    );
    let hosts = checks.ok_or_record(&format!("{prefix}hosts"), hosts.collect())?;
    let name = name?;
    let pool = PoolRecord {
        directory: nfs.as_ref().map(|_| pools::nfs_directory(&name)).or(directory),
        is_shared: requested.shared || ceph.is_some() || nfs.is_some(),
        hosts,
        remote: ceph.map(RemoteStorage::Ceph).or(nfs.map(RemoteStorage::Nfs)),
        claim: String::new(),
    };
    Some((name, pool))
}

/// The record to store. One from a backup gets a new claim as well, because its cluster may still be running.
pub(crate) fn with_new_claim(pool: &PoolRecord) -> PoolRecord {
    let claim = pool.remote.as_ref().map(|_| uuid::Uuid::new_v4().to_string());
    PoolRecord {
        claim: claim.unwrap_or_default(),
        ..pool.clone()
    }
}

/// Adds a pool, and waits for its hosts. The result names those that are late, or cannot use the directory.
pub(crate) async fn create(backend: &Backend, name: &PoolName, pool: &PoolRecord) -> Result<PoolDefinition, ApiError> {
    backend.catch_up().await?;
    let is_new = backend.read_view(|view| !view.pools.contains_key(name));
    let pool = &with_new_claim(pool);
    backend.change(|view| Ok(pools::create(view, name, pool)?)).await?;
    let reported = backend.wait_for(|view| is_reported(view, name, pool, true).then_some(()));
    let limit = pool.remote.as_ref().map_or(REPORT_TIMEOUT, |_| CONNECT_TIMEOUT);
    let _ = timeout(limit, reported).await;
    let (shown, problem) = backend.read_view(|view| {
        let problem = pools::host_reports(view, pool).find_map(|(_, facts)| facts.pool_problem(name));
        (pool_to_api(view, name, pool), problem.map(str::to_owned))
    });
    let is_unusable = is_new && pool.remote.is_some() && shown.ready_hosts.is_empty();
    let Some(problem) = problem.filter(|_| is_unusable) else {
        return Ok(shown);
    };
    remove(backend, name, pool).await?;
    let message = format!("pool {name} was not added, because no host can use it: {problem}");
    Err(rejection(Reason::PoolUnusable, message).into())
}

/// Changes how the hosts reach a Ceph pool.
pub(crate) async fn update(backend: &Backend, name: &PoolName, changes: &CephSource) -> Result<(), ApiError> {
    backend.catch_up().await?;
    backend.change(|view| Ok(pools::update(view, name, changes)?)).await
}

/// Lets the hosts copy the images out of a pool, which may have their only files. The error names a host that has not.
async fn keep_images(member: &Member, name: &PoolName, pool: &PoolRecord) -> Result<(), String> {
    let hosts: Vec<(String, Address)> = member.backend.read_view(|view| {
        let hosts = peers::vm_host_addresses(view).filter(|(id, ..)| pools::copies_images_out(view, name, pool, *id));
        hosts
            .map(|(_, host, address)| (host.to_string(), address.clone()))
            .collect()
    });
    let copies = hosts.iter().map(|(_, address)| {
        let request = KeepImagesRequest { pool: name.to_string() };
        let ask = |mut server: peers::NodeRpcClient| async move { server.keep_images(request).await };
        peers::call(&member.tls.client_config, address, COPY_TIMEOUT, ask)
    });
    for (answer, (host, _)) in join_all(copies).await.into_iter().zip(&hosts) {
        answer.map_err(|status| format!("host {host}: {}", status.message()))?;
    }
    Ok(())
}

async fn remove(backend: &Backend, name: &PoolName, pool: &PoolRecord) -> Result<(), ApiError> {
    backend.change(|view| Ok(Some(pools::delete(view, name)?))).await?;
    // Until the hosts have dropped the pool, its name cannot be used again.
    let dropped = backend.wait_for(|view| is_reported(view, name, pool, false).then_some(()));
    let _ = timeout(REPORT_TIMEOUT, dropped).await;
    Ok(())
}

#[tonic::async_trait]
impl PoolService for Api {
    async fn list_pools(&self, request: Request<ListPoolsRequest>) -> RpcResult<ListPoolsResponse> {
        let backend = self.backend(&request)?;
        backend.catch_up().await?;
        let pools = backend.read_view(|view| {
            let pools = view.pools.iter();
            pools.map(|(name, pool)| pool_to_api(view, name, &pool.value)).collect()
        });
        Ok(Response::new(ListPoolsResponse { pools }))
    }

    async fn create_pool(&self, request: Request<CreatePoolRequest>) -> RpcResult<PoolDefinition> {
        let backend = self.backend(&request)?;
        let requested = request.into_inner().pool.unwrap_or_default();
        let mut checks = Validator::new("pool");
        let parsed = parse(&requested, "", &mut checks);
        let parsed = checks.into_result(parsed).map_err(ApiError::from)?;
        let (name, pool) = parsed.ok_or_else(|| ApiError::invalid_field("pool", "is required"))?;
        Ok(Response::new(create(&backend, &name, &pool).await?))
    }

    async fn update_pool(&self, request: Request<UpdatePoolRequest>) -> RpcResult<PoolDefinition> {
        let backend = self.backend(&request)?;
        let UpdatePoolRequest { name, ceph } = request.into_inner();
        let name = PoolName::new(name).map_err(ApiError::from)?;
        update(&backend, &name, &parse_ceph(ceph.unwrap_or_default())).await?;
        let shown = backend.read_view(|view| Some(pool_to_api(view, &name, &view.pools.get(&name)?.value)));
        Ok(Response::new(shown.ok_or(ApiError::PoolNotFound(name))?))
    }

    async fn delete_pool(&self, request: Request<DeletePoolRequest>) -> RpcResult<DeletePoolResponse> {
        let backend = self.backend(&request)?;
        let DeletePoolRequest { name, force } = request.into_inner();
        let name = PoolName::new(name).map_err(ApiError::from)?;
        backend.catch_up().await?;
        backend
            .read_view(|view| pools::delete(view, &name).map(drop))
            .map_err(ApiError::from)?;
        let listing = ListVolumesRequest {
            pool: name.to_string(),
            host: String::new(),
        };
        let pool = backend.read_view(|view| Some(view.pools.get(&name)?.value.clone()));
        let pool = pool.unwrap_or_default();
        let listed = self.list_volumes(Request::new(listing)).await?.into_inner();
        let refusal = |reason, message| ApiError::from(rejection(reason, message)).into();
        if let Some(volume) = listed.volumes.first() {
            let message = format!("pool {name} still contains volume {}: delete it first", volume.name);
            return Err(refusal(Reason::PoolNotEmpty, message));
        }
        let unchecked = backend.read_view(|view| {
            let mut hosts = pools::host_reports(view, &pool);
            hosts.find_map(|(host, _)| listed.missing_by_host.get(&view.host_name(host)))
        });
        if let Some(why) = unchecked.filter(|_| !force) {
            let message =
                format!("cannot check that pool {name} is empty ({why}): try again later, or force the removal");
            return Err(refusal(Reason::PoolNotChecked, message));
        }
        let kept = keep_images(&*self.member()?, &name, &pool).await;
        if let Some(why) = kept.err().filter(|_| !force) {
            let message = format!(
                "pool {name} has images that are not copied to pool {DEFAULT_POOL} yet ({why}): try again later, \
                 or delete those images"
            );
            return Err(refusal(Reason::PoolHasImages, message));
        }
        remove(&backend, &name, &pool).await?;
        Ok(Response::new(DeletePoolResponse {}))
    }
}
