//! The servers of other hosts, and calls to them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chainfire::transport;
use chainfire::transport::ConnectOptions;
use plasmavmc_core::view::{ClusterView, HostView};
use plasmavmc_proto::node::MeasureLinkRequest;
use plasmavmc_proto::node::node_client::NodeClient;
use plasmavmc_types::{Address, HostId, HostName};
use rustls::ClientConfig;
use tokio::time::{Instant, timeout};
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::server::TcpConnectInfo;
use tonic::{Response, Status};
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;

use crate::task;

const NO_RESPONSE: &str = "no response within";
/// How much output of a guest on another host is buffered for a client that does not read.
pub const RELAY_WINDOW_BYTES: u32 = 256 << 10;

/// A client of the service Node, of another server or of this one.
pub type NodeRpcClient = NodeClient<BoxCloneSyncService<http::Request<Body>, http::Response<Body>, Status>>;

/// The hosts that run VMs, with their addresses in the cluster.
pub fn vm_host_addresses(view: &ClusterView) -> impl Iterator<Item = (HostId, &HostName, &Address)> {
    member_addresses(view).filter(|(id, ..)| !view.hosts.get(id).is_some_and(HostView::is_witness))
}

/// The same, with witnesses.
pub fn member_addresses(view: &ClusterView) -> impl Iterator<Item = (HostId, &HostName, &Address)> {
    view.hosts.iter().filter_map(|(id, host)| {
        let record = &host.record.as_ref()?.value;
        Some((*id, record.name(), record.cluster_address()?))
    })
}

/// Calls a server. `tls` proves that this one belongs to the same cluster. A streaming response may outlast the
/// timeout.
pub async fn call<T, F>(
    tls: &Arc<ClientConfig>,
    address: &Address,
    call_timeout: Duration,
    call: impl FnOnce(NodeRpcClient) -> F,
) -> Result<T, Status>
where
    F: Future<Output = Result<Response<T>, Status>> + Send,
{
    await_response(call_timeout, call(connect(tls, address, ConnectOptions::default())?)).await
}

/// A client for a call whose response is passed on to a client, who may not read it.
pub fn relay_client(tls: &Arc<ClientConfig>, address: &Address) -> Result<NodeRpcClient, Status> {
    let options = ConnectOptions {
        stream_window_bytes: Some(RELAY_WINDOW_BYTES),
        ..ConnectOptions::default()
    };
    connect(tls, address, options)
}

/// A client for streams that may fill a slow link. Its keepalive pings queue behind megabytes of data.
pub fn bulk_client(tls: &Arc<ClientConfig>, address: &Address) -> Result<NodeRpcClient, Status> {
    let options = ConnectOptions {
        keepalive_timeout: Duration::from_secs(120),
        ..ConnectOptions::default()
    };
    connect(tls, address, options)
}

fn connect(tls: &Arc<ClientConfig>, address: &Address, mut options: ConnectOptions) -> Result<NodeRpcClient, Status> {
    options.tls = Some(Arc::clone(tls));
    let channel = transport::connect(address.as_str(), &options);
    let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
    let service = channel.map_err(|error| Status::from_error(Box::new(error)));
    Ok(NodeClient::new(BoxCloneSyncService::new(service)))
}

/// Calls the service Node of this server without the network, so it also works on a host that is cut off. The limits of
/// `client` apply.
pub async fn call_local<T, F>(
    node: &Routes,
    client: Option<SocketAddr>,
    call_timeout: Duration,
    call: impl FnOnce(NodeRpcClient) -> F,
) -> Result<T, Status>
where
    F: Future<Output = Result<Response<T>, Status>> + Send,
{
    let node = node.clone();
    let service = tower::service_fn(move |mut request: http::Request<Body>| {
        request.extensions_mut().insert(TcpConnectInfo {
            local_addr: None,
            remote_addr: client,
        });
        node.clone().oneshot(request)
    });
    await_response(
        call_timeout,
        call(NodeClient::new(BoxCloneSyncService::new(
            service.map_err(|never| -> Status { match never {} }),
        ))),
    )
    .await
}

pub async fn await_response<T>(
    call_timeout: Duration,
    call: impl Future<Output = Result<Response<T>, Status>> + Send,
) -> Result<T, Status> {
    match timeout(call_timeout, task::boxed(call)).await {
        Ok(answer) => Ok(answer?.into_inner()),
        Err(_) => Err(Status::unavailable(format!(
            "{NO_RESPONSE} {} s",
            call_timeout.as_secs()
        ))),
    }
}

/// How many bytes per second reach another server. The fastest probe counts, because the guests use the link, too.
pub async fn measure_speed(mut server: NodeRpcClient) -> Result<Response<u64>, Status> {
    const PROBE_BYTES: usize = 1 << 20;
    const MAX_PROBES: usize = 16;
    const MAX_TIME: Duration = Duration::from_secs(1);
    let (began, mut fastest) = (Instant::now(), Duration::MAX);
    for _ in (0..MAX_PROBES).take_while(|_| began.elapsed() < MAX_TIME) {
        let (padding, sent) = (vec![0; PROBE_BYTES], Instant::now());
        server.measure_link(MeasureLinkRequest { padding }).await?;
        fastest = fastest.min(sent.elapsed());
    }
    Ok(Response::new((PROBE_BYTES as f64 / fastest.as_secs_f64()) as u64))
}

/// Why a call has failed, for users. Names the address if the server there did not answer.
pub fn describe_failure(address: &Address, status: &Status) -> String {
    // Only an error of the connection has a source.
    if std::error::Error::source(status).is_none() && !status.message().starts_with(NO_RESPONSE) {
        return status.message().to_owned();
    }
    format!("no answer from {address}: the server may be down, or a firewall may block this TCP port")
}
