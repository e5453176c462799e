//! Checks after a network change that this host still reaches its gateway and a majority of the cluster.

use std::net::Ipv4Addr;
use std::time::Duration;

use chainfire::transport;
use chainfire::transport::ConnectOptions;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use plasmavmc_identity::Authority;
use plasmavmc_proto::api::ClusterStatusRequest;
use plasmavmc_proto::api::cluster_service_client::ClusterServiceClient;
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::Address;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::BridgeError;
use crate::config::{Config, is_wildcard_address};
use crate::serve::load_identity;

/// Shorter than the delay after which the watcher rolls the change back.
const CHECK_TIMEOUT: Duration = Duration::from_millis(2500);
/// The first packets after the change may be lost.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(400);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The endpoints that must respond.
#[derive(Debug)]
pub struct ConnectivityCheck {
    pub gateway: Ipv4Addr,
    /// The cluster ports of all other servers.
    pub peers: Vec<String>,
}

impl ConnectivityCheck {
    /// Waits for connectivity through this link. On timeout, describes what is unreachable.
    pub async fn find_unreachable(&self, link: &str) -> Option<String> {
        let gateway = timeout(CHECK_TIMEOUT, self.wait_for_gateway(link));
        let servers = timeout(CHECK_TIMEOUT, self.wait_for_majority());
        match tokio::join!(gateway, servers) {
            (Ok(()), Ok(())) => None,
            (Err(_), _) => Some(format!("the gateway {} did not respond", self.gateway)),
            (_, Err(_)) => Some(format!("too few of the servers {} responded", self.peers.join(", "))),
        }
    }

    async fn wait_for_gateway(&self, link: &str) {
        while !matches!(plasmavmc_net::bridge::answers_arp(self.gateway, link).await, Ok(true)) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// This host is a member as well, so that half of an odd number of servers is enough.
    async fn wait_for_majority(&self) {
        let connecting: FuturesUnordered<_> = self.peers.iter().map(|address| wait_for_connection(address)).collect();
        connecting.take(self.peers.len().div_ceil(2)).collect::<Vec<()>>().await;
    }
}

async fn wait_for_connection(address: &str) {
    while !matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_))) {
        sleep(POLL_INTERVAL).await;
    }
}

/// The cluster ports of the other servers, which the server of this host knows. None if it belongs to no cluster.
pub async fn peer_addresses(config: &Config) -> Result<Vec<String>, BridgeError> {
    if !config.directories.has_cluster_state() {
        return Ok(Vec::new());
    }
    let listen = &config.server.listen;
    let own = match is_wildcard_address(listen) {
        true => format!("127.0.0.1:{}", listen.port()),
        false => listen.to_string(),
    };
    let server_error = |reason: String| BridgeError::Server {
        address: own.clone(),
        reason,
    };
    let identity = load_identity(config).map_err(|error| server_error(error_chain(&error)))?;
    let authority = Authority::load(&config.directories.tls).map_err(|error| server_error(error_chain(&error)))?;
    let tls = authority
        .map(|authority| authority.host_tls(identity.host_id, &[]))
        .transpose();
    let options = ConnectOptions {
        tls: tls
            .map_err(|error| server_error(error_chain(&error)))?
            .map(|tls| tls.client_config),
        ..ConnectOptions::default()
    };
    let channel = transport::connect(&own, &options);
    let mut server = ClusterServiceClient::new(channel.map_err(|error| server_error(error.to_string()))?);
    let answer = timeout(RESPONSE_TIMEOUT, server.status(ClusterStatusRequest {})).await;
    let status = match answer {
        Ok(Ok(answer)) => answer.into_inner(),
        Ok(Err(refused)) => return Err(server_error(refused.message().to_owned())),
        Err(_) => return Err(server_error("timed out".to_owned())),
    };
    let advertised = config.cluster_advertise.as_ref().map(Address::as_str);
    let is_own = |name: &str, address: &str| name == status.answered_by || Some(address) == advertised;
    let others = status
        .members
        .iter()
        .filter(|member| !is_own(&member.name, &member.address));
    Ok(others.map(|member| member.address.clone()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn contact_needs_as_many_servers_as_make_a_majority_with_this_one() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (there, gone) = (listener.local_addr().unwrap().to_string(), "127.0.0.1:1".to_owned());
        let table = [
            (vec![], true),
            (vec![&gone], false),
            (vec![&there], true),
            (vec![&gone, &there], true),
            (vec![&gone, &gone, &there], false),
            (vec![&gone, &there, &gone, &there], true),
        ];
        for (others, expected) in table {
            let contact = ConnectivityCheck {
                gateway: Ipv4Addr::LOCALHOST,
                peers: others.into_iter().cloned().collect(),
            };
            let answered = timeout(CONNECT_TIMEOUT, contact.wait_for_majority()).await;
            assert_eq!(answered.is_ok(), expected, "{contact:?}");
        }
    }
}
