//! This server's advertised addresses and TLS identity.
//!
//! Addresses that are not configured default to an address of this machine:
//!
//! ```text
//!   a founder        that of its default route
//!   one that joins   that from which it reaches the member that admits it
//!   after a start    the same as before, as long as this machine has it
//! ```

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_identity::{Authority, HostTls, IdentityError, Keyring, remove_inactive_authorities};
use plasmavmc_types::{Address, ValidationError};
use tokio::net::{ToSocketAddrs, UdpSocket, lookup_host};

use super::identity::HostIdentity;
use super::rotate::PortTls;
use crate::config::{Config, ServerAlias};

/// Documentation addresses (RFC 5737, RFC 3849). No network has them, so they use the default route.
const DEFAULT_ROUTE_PROBES: [SocketAddr; 2] = [
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9),
    SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)), 9),
];

/// Where others reach this server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdvertisedAddresses {
    pub api: Address,
    pub cluster: Address,
}

impl AdvertisedAddresses {
    /// `listen_address` is the address of the client port. `ip` is a local address, used where none is configured.
    pub fn from_config(config: &Config, listen_address: SocketAddr, ip: IpAddr) -> Result<Self, ValidationError> {
        let at = |ip, port| SocketAddr::new(ip, port).to_string().parse::<Address>();
        let api = match &config.advertise {
            Some(api) => api.clone(),
            None if listen_address.ip().is_unspecified() => at(ip, listen_address.port())?,
            None => at(listen_address.ip(), listen_address.port())?,
        };
        let cluster = match &config.cluster_advertise {
            Some(cluster) => cluster.clone(),
            None => at(ip, config.server.cluster_listen.port())?,
        };
        Ok(Self { api, cluster })
    }
}

/// The addresses, keys and TLS settings of a cluster member.
#[derive(Debug, Clone)]
pub struct MemberEndpoint {
    pub addresses: AdvertisedAddresses,
    pub keys: Arc<Keyring>,
    pub tls: HostTls,
    /// For the port of clients.
    pub client_port_tls: PortTls,
}

/// The authority in this directory, or a new one if it is lost.
pub fn load_or_generate_authority(directory: &Path) -> Result<Authority, IdentityError> {
    let authority = match Authority::load(directory)? {
        Some(authority) => authority,
        None => Authority::generate()?,
    };
    replace_authority(directory, &authority)?;
    Ok(authority)
}

/// Saves the CA of a cluster that this host bootstraps, joins or recovers, and deletes earlier ones.
pub fn replace_authority(directory: &Path, authority: &Authority) -> Result<(), IdentityError> {
    authority.save(directory)?;
    remove_inactive_authorities(directory)
}

/// The names and addresses by which browsers may know this server.
pub fn certificate_names(config: &Config, identity: &HostIdentity, addresses: &AdvertisedAddresses) -> Vec<String> {
    let reached = [&addresses.api, &addresses.cluster].map(Address::as_str);
    let reached = reached.map(|address| address.rsplit_once(':').map_or(address, |(host, _)| host));
    let named = config.server.names.iter().map(ServerAlias::as_str);
    let names = named
        .chain(reached)
        .chain([identity.name.as_str(), "localhost", "127.0.0.1"]);
    names.map(|name| name.trim_matches(['[', ']']).to_owned()).collect()
}

/// A loopback address does not count: a host that had no network when it founded its cluster is known by one.
async fn is_own_address(ip: IpAddr) -> bool {
    !ip.is_loopback() && UdpSocket::bind((ip, 0)).await.is_ok()
}

/// The local IP address to advertise: the saved one if this machine still has it, else that of the default route.
pub async fn ip_to_advertise(saved: Option<IpAddr>) -> IpAddr {
    if let Some(saved) = saved
        && is_own_address(saved).await
    {
        return saved;
    }
    // Without any network, the known address may still come back.
    let found = resolve_source_ip(&DEFAULT_ROUTE_PROBES[..]).await;
    found.unwrap_or_else(|_| saved.unwrap_or(Ipv4Addr::LOCALHOST.into()))
}

/// The address of a member: that with which it joined, or else that of its last start, or else a new one.
pub async fn member_ip(identity: &HostIdentity) -> IpAddr {
    match identity.address {
        Some(original) if is_own_address(original).await => original,
        _ => ip_to_advertise(identity.current_address()).await,
    }
}

/// Waits until a restart would give a running member another address. `None`: it does not follow the machine's address.
pub async fn address_change(config: &Config) -> Option<IpAddr> {
    /// Another network card may be up first, or the address may be on its way to a bridge.
    const SETTLE_CHECKS: u32 = 10;
    let is_restarted = std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid == std::process::id().to_string());
    if !is_restarted || config.cluster_advertise.is_some() {
        return None;
    }
    let identity = HostIdentity::load(&config.directories.state).ok()??;
    let advertised = identity.current_address()?;
    let mut differences = 0;
    loop {
        let found = member_ip(&identity).await;
        differences = if found == advertised { 0 } else { differences + 1 };
        if differences == SETTLE_CHECKS {
            return Some(found);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// The address of this machine from which it reaches a server. Nothing is sent.
pub async fn resolve_source_ip(server: impl ToSocketAddrs) -> io::Result<IpAddr> {
    let mut found: Vec<SocketAddr> = lookup_host(server).await?.collect();
    // By default, servers listen on all IPv4 addresses.
    found.sort_by_key(SocketAddr::is_ipv6);
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the name did not resolve to an address");
    for address in found {
        match source_ip(address).await {
            Ok(source) => return Ok(source),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

async fn source_ip(address: SocketAddr) -> io::Result<IpAddr> {
    let any: IpAddr = match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(address).await?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(flags: &[&str], listen_address: &str, api: &str, cluster: &str) {
        let directory = tempfile::tempdir().unwrap();
        let line = ["plasmavmc-server", "--dir", directory.path().to_str().unwrap()];
        let config = Config::load([&line, flags].concat()).unwrap();
        let found =
            AdvertisedAddresses::from_config(&config, listen_address.parse().unwrap(), "10.0.0.7".parse().unwrap())
                .unwrap();
        assert_eq!(
            (found.api.as_str(), found.cluster.as_str()),
            (api, cluster),
            "{flags:?}"
        );
    }

    #[test]
    fn what_the_settings_leave_open_is_an_address_of_this_machine() {
        check(&[], "0.0.0.0:50051", "10.0.0.7:50051", "10.0.0.7:50052");
        check(
            &["--listen", "0.0.0.0:0"],
            "0.0.0.0:4711",
            "10.0.0.7:4711",
            "10.0.0.7:50052",
        );
        check(
            &["--listen", "127.0.0.1:0"],
            "127.0.0.1:4711",
            "127.0.0.1:4711",
            "10.0.0.7:50052",
        );
        check(
            &["--listen", "10.0.0.1:1", "--cluster-listen", "10.0.0.1:2"],
            "10.0.0.1:1",
            "10.0.0.1:1",
            "10.0.0.1:2",
        );
        check(
            &[
                "--advertise",
                "vms.example.com:80",
                "--cluster-advertise",
                "[fd00::1]:2",
            ],
            "0.0.0.0:50051",
            "vms.example.com:80",
            "[fd00::1]:2",
        );
    }

    #[tokio::test]
    async fn an_address_stays_as_long_as_this_machine_has_it() {
        let outwards = resolve_source_ip(&DEFAULT_ROUTE_PROBES[..]).await.ok();
        if let Some(own) = outwards {
            assert_eq!(ip_to_advertise(Some(own)).await, own);
        }
        for saved in ["192.0.2.77", "127.0.0.9"].map(|saved| saved.parse().unwrap()) {
            // A machine without any network has no better one.
            assert_eq!(ip_to_advertise(Some(saved)).await, outwards.unwrap_or(saved));
        }
        assert_eq!(
            resolve_source_ip("127.0.0.1:9").await.unwrap(),
            IpAddr::from(Ipv4Addr::LOCALHOST)
        );
    }
}
