//! The servers of other hosts, and calls to them.

use std::sync::Arc;
use std::time::Duration;

use chainfire::transport::{self, ConnectOptions};
use plasmavmc_core::view::{ClusterView, HostView};
use plasmavmc_proto::node::node_client::NodeClient;
use plasmavmc_types::{Address, HostId, HostName};
use rustls::ClientConfig;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::task;

/// The cluster port of a server.
pub type Server = NodeClient<Channel>;

/// The hosts that run VMs, with their addresses in the cluster.
pub fn hosts(view: &ClusterView) -> impl Iterator<Item = (HostId, &HostName, &Address)> {
    members(view).filter(|(id, ..)| !view.hosts.get(id).is_some_and(HostView::is_witness))
}

/// The same, with witnesses.
pub fn members(view: &ClusterView) -> impl Iterator<Item = (HostId, &HostName, &Address)> {
    view.hosts.iter().filter_map(|(id, host)| {
        let record = &host.record.as_ref()?.value;
        Some((*id, record.name(), record.cluster_address()?))
    })
}

/// Calls a server. `tls` shows it that this one belongs to the same cluster. If it answers with a stream, that may last
/// longer than `within`.
pub async fn ask<T, F>(
    tls: &Arc<ClientConfig>,
    address: &Address,
    within: Duration,
    call: impl FnOnce(Server) -> F,
) -> Result<T, Status>
where
    F: Future<Output = Result<Response<T>, Status>> + Send,
{
    let options = ConnectOptions {
        tls: Some(Arc::clone(tls)),
        ..ConnectOptions::default()
    };
    let channel = transport::connect(address.as_str(), &options);
    let server = NodeClient::new(channel.map_err(|error| Status::unavailable(error.to_string()))?);
    match timeout(within, task::boxed(call(server))).await {
        Ok(answer) => Ok(answer?.into_inner()),
        Err(_) => {
            let seconds = within.as_secs();
            Err(Status::unavailable(format!("it does not answer within {seconds} s")))
        }
    }
}
