//! Who must not get in: others on the network, and those whose keys were replaced or whose hosts were removed.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use plasmavmc_identity::{Authority, Fingerprint, pinned_client_config};
use plasmavmc_proto::api::ClusterStatusRequest;
use plasmavmc_proto::api::cluster_service_client::ClusterServiceClient;
use plasmavmc_proto::node::AuthorityRequest;
use plasmavmc_proto::node::node_client::NodeClient;
use plasmavmc_types::HostId;
use tokio::time::timeout;
use tokio_rustls::rustls::ClientConfig;
use uuid::Uuid;

use super::{CALL_TIMEOUT, HOSTS, TlsTorture};
use crate::lab::cluster::access::{accepts_tls12, channel, tls_with_client_cert};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How many of the latest certificates are tried each time. At the end, all are.
const RECENT_CERTS: usize = 3;

/// A certificate that opened the cluster once, and must not any more.
#[derive(Debug, Clone)]
pub struct RevokedCert {
    pub how: &'static str,
    pub authority: Authority,
    pub host: HostId,
    pub since_ms: u64,
}

/// Tries every way in, on every host, until the time is over.
pub async fn probe_all_hosts(world: &TlsTorture<'_>) -> Result<()> {
    while !world.is_finished() {
        for host in 0..HOSTS {
            probe_host(world, host).await?;
        }
        world.sleep(PROBE_INTERVAL).await;
    }
    Ok(())
}

async fn probe_host(world: &TlsTorture<'_>, host: usize) -> Result<()> {
    // The file may just be replaced.
    let Ok(authority) = world.authority(host) else {
        return Ok(());
    };
    let key = authority.fingerprint();
    let foreign = tls_with_client_cert(key, &Authority::generate()?, unknown_host_id())?;
    for (how, tls) in [
        ("a connection without encryption", None),
        ("a connection without a login", Some(pinned_client_config(key)?)),
        ("a certificate of another cluster", Some(foreign)),
    ] {
        check_ports_refused(world, host, how, accepting_ports(world, host, tls).await?);
    }
    let mut is_old_accepted = [false; 2];
    let ports = [world.cluster.api_address(host), world.cluster.member_address(host)];
    for (is_accepted, address) in is_old_accepted.iter_mut().zip(&ports) {
        // A host that is down accepts nothing.
        let accepts = timeout(CALL_TIMEOUT, accepts_tls12(address)).await;
        *is_accepted = matches!(accepts, Ok(Ok(true)));
    }
    check_ports_refused(world, host, "TLS 1.2", is_old_accepted);
    let revoked = world.revoked_everywhere();
    for revoked in revoked.iter().rev().take(RECENT_CERTS) {
        // A server that has just started learns only now what has happened meanwhile.
        if world.has_caught_up(host) {
            check_ports_refused(
                world,
                host,
                revoked.how,
                try_revoked_cert(world, host, key, revoked).await?,
            );
        }
    }
    Ok(())
}

fn check_ports_refused(world: &TlsTorture<'_>, host: usize, how: &str, opened: [bool; 2]) {
    let accepted = opened.iter().filter(|is_open| **is_open).count();
    world.update_report(|report| {
        report.strangers += 2;
        report.wrongly_allowed += accepted as u64;
    });
    if accepted > 0 {
        let name = world.cluster.host_name(host);
        world.add_problem(format!(
            "{how} opens the ports of {name} for clients and hosts: {opened:?}"
        ));
    }
}

/// Root on a host whose id is not known.
fn unknown_host_id() -> HostId {
    HostId::from_uuid(Uuid::nil())
}

/// Which of the ports for clients and for hosts a certificate opens that was valid once.
pub async fn try_revoked_cert(
    world: &TlsTorture<'_>,
    host: usize,
    valid: Fingerprint,
    revoked: &RevokedCert,
) -> Result<[bool; 2]> {
    accepting_ports(
        world,
        host,
        Some(tls_with_client_cert(valid, &revoked.authority, revoked.host)?),
    )
    .await
}

/// The same for the valid key. This shows that the ports do not refuse everybody.
pub async fn try_valid_cert(world: &TlsTorture<'_>, host: usize, own: &Authority) -> Result<[bool; 2]> {
    accepting_ports(
        world,
        host,
        Some(tls_with_client_cert(own.fingerprint(), own, unknown_host_id())?),
    )
    .await
}

async fn accepting_ports(world: &TlsTorture<'_>, host: usize, tls: Option<Arc<ClientConfig>>) -> Result<[bool; 2]> {
    let mut clients = ClusterServiceClient::new(channel(&world.cluster.api_address(host), tls.clone())?);
    let mut members = NodeClient::new(channel(&world.cluster.member_address(host), tls)?);
    let by_clients = timeout(CALL_TIMEOUT, clients.status(ClusterStatusRequest {})).await;
    // Without a key, this only asks. Other calls are served to removed hosts, too, so that others can catch up.
    let by_members = timeout(CALL_TIMEOUT, members.authority(AuthorityRequest::default())).await;
    Ok([matches!(by_clients, Ok(Ok(_))), matches!(by_members, Ok(Ok(_)))])
}
