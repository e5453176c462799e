//! Whether this host has contact after a change of its network: with its gateway, and with a majority of the cluster.

use std::net::Ipv4Addr;
use std::time::Duration;

use chainfire::transport;
use chainfire::transport::ConnectOptions;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use plasmavmc_identity::Authority;
use plasmavmc_proto::api::ClusterStatusRequest;
use plasmavmc_proto::api::cluster_service_client::ClusterServiceClient;
use plasmavmc_store::chain::chain;
use plasmavmc_types::Address;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::BridgeError;
use crate::config::{Config, is_unspecified};
use crate::serve::identity_of;

/// Earlier than the watcher undoes the change.
const PROVEN_WITHIN: Duration = Duration::from_millis(2500);
/// The first packets after the change may be lost.
const TRY_AGAIN: Duration = Duration::from_millis(400);
const LOOK_EVERY: Duration = Duration::from_millis(50);
const ANSWERS_WITHIN: Duration = Duration::from_secs(5);

/// Who has to answer.
#[derive(Debug)]
pub struct Contact {
    pub gateway: Ipv4Addr,
    /// The cluster ports of all other servers.
    pub others: Vec<String>,
}

impl Contact {
    /// Waits until there is contact through this link. Otherwise, returns who does not answer.
    pub async fn missing(&self, link: &str) -> Option<String> {
        let gateway = timeout(PROVEN_WITHIN, self.gateway_answers(link));
        let servers = timeout(PROVEN_WITHIN, self.majority_answers());
        match tokio::join!(gateway, servers) {
            (Ok(()), Ok(())) => None,
            (Err(_), _) => Some(format!("the gateway {} did not respond", self.gateway)),
            (_, Err(_)) => Some(format!("too few of the servers {} responded", self.others.join(", "))),
        }
    }

    async fn gateway_answers(&self, link: &str) {
        while !matches!(plasmavmc_net::bridge::answers(self.gateway, link).await, Ok(true)) {
            sleep(LOOK_EVERY).await;
        }
    }

    /// This host is a member as well, so that half of an odd number of servers is enough.
    async fn majority_answers(&self) {
        let connecting: FuturesUnordered<_> = self.others.iter().map(|address| connected(address)).collect();
        connecting
            .take(self.others.len().div_ceil(2))
            .collect::<Vec<()>>()
            .await;
    }
}

async fn connected(address: &str) {
    while !matches!(timeout(TRY_AGAIN, TcpStream::connect(address)).await, Ok(Ok(_))) {
        sleep(LOOK_EVERY).await;
    }
}

/// The cluster ports of the other servers, which the server of this host knows. None if it belongs to no cluster.
pub async fn other_servers(config: &Config) -> Result<Vec<String>, BridgeError> {
    if !config.directories.is_member() {
        return Ok(Vec::new());
    }
    let listen = &config.server.listen;
    let own = match is_unspecified(listen) {
        true => format!("127.0.0.1:{}", listen.port()),
        false => listen.to_string(),
    };
    let silent = |reason: String| BridgeError::Server {
        address: own.clone(),
        reason,
    };
    let identity = identity_of(config).map_err(|error| silent(chain(&error)))?;
    let authority = Authority::load(&config.directories.tls).map_err(|error| silent(chain(&error)))?;
    let tls = authority
        .map(|authority| authority.host_tls(identity.host_id, &[]))
        .transpose();
    let options = ConnectOptions {
        tls: tls.map_err(|error| silent(chain(&error)))?.map(|tls| tls.connects),
        ..ConnectOptions::default()
    };
    let channel = transport::connect(&own, &options);
    let mut server = ClusterServiceClient::new(channel.map_err(|error| silent(error.to_string()))?);
    let answer = timeout(ANSWERS_WITHIN, server.status(ClusterStatusRequest {})).await;
    let status = match answer {
        Ok(Ok(answer)) => answer.into_inner(),
        Ok(Err(refused)) => return Err(silent(refused.message().to_owned())),
        Err(_) => return Err(silent("timed out".to_owned())),
    };
    let told = config.cluster_advertise.as_ref().map(Address::as_str);
    let is_own = |name: &str, address: &str| name == status.answered_by || Some(address) == told;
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
            let contact = Contact {
                gateway: Ipv4Addr::LOCALHOST,
                others: others.into_iter().cloned().collect(),
            };
            let answered = timeout(TRY_AGAIN, contact.majority_answers()).await;
            assert_eq!(answered.is_ok(), expected, "{contact:?}");
        }
    }
}
