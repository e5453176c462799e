//! The links and rules that the networks of VMs need on one host.
//!
//! Records become text for `ip -batch`, `bridge -batch`, `nft -f` and dnsmasq. These functions are pure, and their text
//! is what runs, so everyone can read it and try it by hand.
//!
//! ```text
//!   Wanted --+-- links --> ip, bridge: a bridge and a tunnel for each private network; a bridge for each VLAN
//!            +-- rules --> nft:        what guests may send; NAT; who may send into a tunnel
//!            +-- dnsmasq:              names and DHCP, one process for each private network
//! ```
//! A VM on the LAN is attached to a bridge that the administrator created, or directly to a network card (`macvtap`).
//!
//! A VM gets a macvtap on the card of the default route if the bridge is missing and the network allows that. The links
//! of a VLAN are removed when no VM needs them. Only the host of a guest can open a connection into a private network,
//! which `VmService.Connect` and port forwarding use.
//!
//! Must never happen: a link, a rule or a process of somebody else is changed; a running VM loses its network because
//! the server restarts; a guest sends a packet before the rules for it are loaded.

pub mod bridge;
mod dnsmasq;
mod error;
mod firewall;
mod frames;
pub mod holders;
mod host;
mod host_addresses;
mod limits;
mod links;
mod macvtap;
mod program;
mod routing;
mod rules;
pub mod seed;
mod socket_table;
mod transparent;
mod udp_probe;
mod uplink;
mod wireguard;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU64;

use plasmavmc_types::{AllowedPorts, BridgeName, InterfaceName, MacAddress, PrivateNetwork, ShortName, VlanId, VmName};

pub use error::NetError;
pub use host::HostNetwork;
pub use links::{connect_trunk, vlan_batch};
pub use macvtap::Macvtap;
pub use udp_probe::{UdpResponder, probe_udp};
pub use uplink::uplink;

/// What the VMs on this host need.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DesiredNetworks {
    /// This host's address, as other hosts reach it.
    pub local_address: Option<IpAddr>,
    /// The addresses at which the other hosts receive the writes to replicas.
    pub storage_addresses: BTreeSet<IpAddr>,
    /// The addresses of all hosts of the cluster, which no guest may use.
    pub host_addresses: BTreeSet<IpAddr>,
    /// The network card to which VMs on this host are connected without a bridge.
    pub direct_card: Option<InterfaceName>,
    /// The private networks that VMs on this host use.
    pub private_networks: Vec<PrivateNet>,
    /// The VLANs that VMs on this host use.
    pub vlans: Vec<VlanNet>,
    /// The card of the default route. It has the VLANs of the bridges that are missing here.
    pub uplink: Option<InterfaceName>,
    /// The network cards of VMs on this host. A card that is missing here may send anything.
    pub guests: Vec<GuestNic>,
    /// The WireGuard keys of the hosts, if a network here is encrypted.
    pub public_keys: BTreeMap<IpAddr, String>,
    /// WireGuard could not be set up, so encrypted networks get no tunnel. Set by [`HostNetwork::apply`].
    pub lacks_wireguard: bool,
    pub offline_qemus: OfflineQemus,
}

/// The QEMUs that need this host's network for nothing but their replicas. Their cards do not use it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OfflineQemus {
    pub uids: BTreeSet<u32>,
    /// The first and the last TCP port of each range in which a host has its replicas.
    pub replica_ports: BTreeSet<(u16, u16)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrivateNet {
    pub name: ShortName,
    pub network: PrivateNetwork,
    /// The addresses of the other hosts.
    pub peers: BTreeSet<IpAddr>,
    /// The VMs of this network on all hosts. Their names resolve to these addresses.
    pub names: BTreeMap<Ipv4Addr, VmName>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VlanNet {
    pub name: ShortName,
    pub vlan: VlanId,
    /// The bridge with the network card that has the VLAN.
    pub bridge: BridgeName,
}

/// A network card of a VM on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestNic {
    pub tap: String,
    pub mac: MacAddress,
    pub name: VmName,
    /// Whether the guest may use only `address`. In other networks it may use any but those of hosts, and
    /// only its own MAC address.
    pub is_private: bool,
    /// The number of the private network, and the address in it. A VM that ends may have lost its address to another.
    pub address: Option<(u16, Ipv4Addr)>,
    /// The bandwidth limit in MiB per second, in each direction.
    pub bandwidth_mb: Option<NonZeroU64>,
    /// The only ports at which the guest accepts connections. `None`: all.
    pub ports: Option<AllowedPorts>,
    /// The only ports to which the guest may connect. `None`: all.
    pub outgoing: Option<AllowedPorts>,
    /// Whether it has an exposed UDP port.
    pub has_udp_port: bool,
    pub any_mac: bool,
    /// The VLANs of a trunk.
    pub vlans: Vec<VlanId>,
    /// More addresses that the guest may use in its private network.
    pub extra_addresses: Vec<Ipv4Addr>,
}

/// The result of [`HostNetwork::apply`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkReport {
    /// The MTU for guests in private networks without encryption; 0 if this host has no private network.
    pub mtu: u32,
    /// The private networks and VLANs that this host cannot have, and why. No VM that needs one can start here.
    pub refused: BTreeMap<ShortName, String>,
    /// What does not work for VMs, and the remedy.
    pub warnings: Vec<String>,
}

impl DesiredNetworks {
    fn private_network(&self, number: u16) -> Option<&PrivateNet> {
        self.private_networks.iter().find(|it| it.network.number == number)
    }

    /// This host's end of a network's tunnel, and those of the others. `None`: it has no tunnel.
    fn tunnel(&self, network: &PrivateNet) -> Option<(IpAddr, BTreeSet<IpAddr>)> {
        let end = |host: IpAddr| match network.network.encrypted {
            true => wireguard::inner_address(host).filter(|_| !self.lacks_wireguard),
            false => Some(host),
        };
        let peers: BTreeSet<IpAddr> = self.tunnel_peers(network).into_iter().filter_map(end).collect();
        Some((end(self.local_address?)?, peers)).filter(|(_, peers)| !peers.is_empty())
    }

    /// The encrypted networks that need a tunnel.
    fn encrypted_networks(&self) -> impl Iterator<Item = &PrivateNet> {
        let networks = self.private_networks.iter();
        networks.filter(|it| it.network.encrypted && !self.tunnel_peers(it).is_empty())
    }

    /// The name of the WireGuard link, if this host needs one and can have it.
    fn wireguard_link(&self) -> Option<String> {
        let IpAddr::V4(local) = self.local_address? else {
            return None;
        };
        (!self.lacks_wireguard && self.encrypted_networks().next().is_some()).then(|| wireguard::link_name(local))
    }

    /// The hosts to which this host has a tunnel for a network. All of them use the same version of IP. Servers that
    /// share a machine, as in a trial, have the same address, and also the same bridges.
    fn tunnel_peers(&self, network: &PrivateNet) -> BTreeSet<IpAddr> {
        let Some(local) = self.local_address else {
            return BTreeSet::new();
        };
        let is_peer = |peer: &IpAddr| *peer != local && peer.is_ipv4() == local.is_ipv4();
        network.peers.iter().copied().filter(is_peer).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A VLAN of the card in `br0`.
    pub fn iot() -> VlanNet {
        VlanNet {
            name: ShortName::new("iot").unwrap(),
            vlan: VlanId::new(30).unwrap(),
            bridge: BridgeName::new("br0").unwrap(),
        }
    }

    /// A host with two guests, one in a private network and one on a bridge that people made.
    pub fn sample() -> DesiredNetworks {
        let private = |name: &str, number: u16, internet, names: &[(&str, &str)]| PrivateNet {
            name: ShortName::new(name).unwrap(),
            network: PrivateNetwork::new(number, format!("10.90.{number}.0/24").parse().unwrap(), internet).unwrap(),
            peers: ["10.77.0.2", "10.77.0.3"]
                .iter()
                .map(|peer| peer.parse().unwrap())
                .collect(),
            names: names
                .iter()
                .map(|(address, name)| (address.parse().unwrap(), VmName::new(*name).unwrap()))
                .collect(),
        };
        let guest = |tap: &str, mac: &str, name: &str, address: Option<(u16, Ipv4Addr)>| GuestNic {
            tap: tap.to_owned(),
            mac: mac.parse().unwrap(),
            name: VmName::new(name).unwrap(),
            is_private: address.is_some(),
            address,
            bandwidth_mb: None,
            ports: None,
            outgoing: None,
            has_udp_port: false,
            any_mac: false,
            vlans: Vec::new(),
            extra_addresses: Vec::new(),
        };
        DesiredNetworks {
            local_address: Some("10.77.0.1".parse().unwrap()),
            private_networks: vec![
                private("blue", 7, true, &[("10.90.7.10", "web"), ("10.90.7.11", "db")]),
                private("vault", 8, false, &[]),
            ],
            guests: vec![
                guest(
                    "pv1",
                    "52:54:00:00:00:10",
                    "web",
                    Some((7, Ipv4Addr::new(10, 90, 7, 10))),
                ),
                guest("pv2", "52:54:00:00:00:20", "nas", None),
            ],
            ..DesiredNetworks::default()
        }
    }
}
