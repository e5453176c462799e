//! Networks that VMs connect to by name.

use core::net::Ipv4Addr;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::conversions::stored_as_text;
use crate::invalid::Validator;
use crate::{BridgeName, HostName, ShortName, ValidationError, VlanId};

/// The highest number of a private network. Interface names contain the number and must stay short.
const MAX_NETWORK_NUMBER: u16 = 9999;
const BRIDGE_PREFIX: &str = "pn";
/// Fewer addresses leave no room for VMs, more are never needed.
const PREFIX_LENGTHS: std::ops::RangeInclusive<u8> = 16..=28;
/// The addresses below this one are for the gateway and for what people set up by hand.
const FIRST_GUEST_OFFSET: u32 = 10;

/// A network of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    pub name: ShortName,
    pub kind: NetworkKind,
}

/// How the VMs of a network reach each other and external networks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NetworkKind {
    /// VMs are connected to the network of the hosts, as if plugged into the same switch.
    Lan(Lan),
    /// An overlay network across all hosts. VMs reach external networks through NAT on their host, and are unreachable
    /// from outside.
    Private(PrivateNetwork),
}

/// A bridge on each host, all of them connected outside of the hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lan {
    /// The bridge on every host that is not in `bridges`.
    pub bridge: BridgeName,
    /// The bridges of hosts on which the bridge has another name.
    #[serde(default)]
    pub bridges: BTreeMap<HostName, BridgeName>,
    /// Whether hosts that do not have the bridge connect VMs directly to their network card.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub direct: bool,
    /// The VMs are in this VLAN on the bridge's uplink, not on the bridge itself. On hosts without the bridge, the NIC
    /// of the default route is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vlan: Option<VlanId>,
}

impl Lan {
    pub fn bridge_on_host(&self, host: &HostName) -> &BridgeName {
        self.bridges.get(host).unwrap_or(&self.bridge)
    }
}

/// What WireGuard adds to each packet, and the larger header of IPv6 inside of it.
const WIREGUARD_OVERHEAD: u32 = 60 + 20;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "PrivateNetworkFields")]
pub struct PrivateNetwork {
    /// Distinguishes the network on the wire and in the names of interfaces; unique in the cluster.
    pub number: u16,
    pub subnet: Ipv4Net,
    /// Whether the VMs can reach external networks.
    pub internet: bool,
    /// The VMs reach no private addresses outside of this network.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub blocks_lan: bool,
    /// Between hosts, its packets go through WireGuard.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stand_in: Option<StandIn>,
}

/// Marks a network that takes the place of another one, for the time of a rehearsal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandIn {
    pub rehearsal: crate::OperationId,
    pub original: crate::NicNetwork,
}

#[derive(Deserialize)]
struct PrivateNetworkFields {
    number: u16,
    subnet: Ipv4Net,
    internet: bool,
    #[serde(default)]
    blocks_lan: bool,
    #[serde(default)]
    encrypted: bool,
    stand_in: Option<StandIn>,
}

impl TryFrom<PrivateNetworkFields> for PrivateNetwork {
    type Error = ValidationError;

    fn try_from(fields: PrivateNetworkFields) -> Result<Self, ValidationError> {
        Ok(Self {
            blocks_lan: fields.blocks_lan,
            encrypted: fields.encrypted,
            stand_in: fields.stand_in,
            ..Self::new(fields.number, fields.subnet, fields.internet)?
        })
    }
}

impl PrivateNetwork {
    pub fn new(number: u16, subnet: Ipv4Net, internet: bool) -> Result<Self, ValidationError> {
        let mut checks = Validator::new("private network");
        checks.require_range("number", number, 1..=MAX_NETWORK_NUMBER);
        checks.require(PREFIX_LENGTHS.contains(&subnet.prefix_len()), "subnet", || {
            format!(
                "is {subnet}, but its size must be between /{} and /{}",
                PREFIX_LENGTHS.start(),
                PREFIX_LENGTHS.end()
            )
        });
        checks.require(subnet.network().is_private(), "subnet", || {
            format!(
                "is {subnet}, which is not in one of the private ranges 10.0.0.0/8, 172.16.0.0/12 and 192.168.0.0/16"
            )
        });
        checks.require(subnet.addr() == subnet.network(), "subnet", || {
            format!(
                "is {subnet}, which is an address in {}: specify the network address",
                subnet.trunc()
            )
        });
        checks.into_result(Self {
            number,
            subnet,
            internet,
            blocks_lan: false,
            encrypted: false,
            stand_in: None,
        })
    }

    /// The name in the domain of its guests, `NAME.internal`, given the name of this network.
    pub fn domain_name<'a>(&'a self, own: &'a ShortName) -> &'a ShortName {
        match self.stand_in.as_ref().map(|it| &it.original) {
            Some(crate::NicNetwork::Named(original)) => original,
            _ => own,
        }
    }

    /// The MTU of its guests, given that of guests in a network without encryption.
    pub fn guest_mtu(&self, unencrypted: u32) -> u32 {
        unencrypted.saturating_sub(if self.encrypted { WIREGUARD_OVERHEAD } else { 0 })
    }

    /// The bridge of the network on every host.
    pub fn bridge(&self) -> BridgeName {
        BridgeName::new(format!("{BRIDGE_PREFIX}{}", self.number)).expect("a short word is the name of a bridge")
    }

    /// Whether a bridge belongs to a private network.
    pub fn is_private_bridge(bridge: &BridgeName) -> bool {
        let number = bridge.as_str().strip_prefix(BRIDGE_PREFIX);
        number.is_some_and(|number| number.parse::<u16>().is_ok())
    }

    /// The address of each host in the network: the default gateway and DNS server.
    pub fn gateway(&self) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(self.subnet.network()) + 1)
    }

    /// Addresses for new VMs, in order.
    pub fn guest_addresses(&self) -> impl Iterator<Item = Ipv4Addr> + use<> {
        let first = u32::from(self.subnet.network()) + FIRST_GUEST_OFFSET;
        (first..u32::from(self.subnet.broadcast())).map(Ipv4Addr::from)
    }

    /// Why a VM cannot have this address.
    pub fn check_address(&self, address: Ipv4Addr) -> Option<String> {
        let is_usable = self.subnet.contains(&address)
            && ![self.subnet.network(), self.subnet.broadcast(), self.gateway()].contains(&address);
        let last = Ipv4Addr::from(u32::from(self.subnet.broadcast()) - 1);
        let first = Ipv4Addr::from(u32::from(self.gateway()) + 1);
        (!is_usable).then(|| format!("is {address}; addresses from {first} to {last} are allowed"))
    }
}

impl Network {
    /// The bridge on a host that VMs of the network are connected to.
    pub fn bridge_on_host(&self, host: &HostName) -> BridgeName {
        match &self.kind {
            NetworkKind::Lan(Lan { vlan: Some(vlan), .. }) => vlan.bridge_name(),
            NetworkKind::Lan(lan) => lan.bridge_on_host(host).clone(),
            NetworkKind::Private(private) => private.bridge(),
        }
    }

    pub fn as_private(&self) -> Option<&PrivateNetwork> {
        match &self.kind {
            NetworkKind::Lan(_) => None,
            NetworkKind::Private(private) => Some(private),
        }
    }
}

/// Whether an administrator created this bridge. Those of private networks and VLANs are created and removed as VMs
/// need them.
pub fn is_unmanaged_bridge(bridge: &BridgeName) -> bool {
    !PrivateNetwork::is_private_bridge(bridge) && VlanId::from_link_name(bridge.as_str()).is_none()
}

/// An address of a private network. Only one VM has it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NetworkAddress {
    pub network: ShortName,
    pub address: Ipv4Addr,
}

stored_as_text!(NetworkAddress);

impl fmt::Display for NetworkAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.network, self.address)
    }
}

impl FromStr for NetworkAddress {
    type Err = ValidationError;

    fn from_str(text: &str) -> Result<Self, ValidationError> {
        let malformed = || ValidationError::new("address", format!("{text:?} is not of the form private/10.90.1.10"));
        let (network, address) = text.split_once('/').ok_or_else(malformed)?;
        Ok(Self {
            network: ShortName::new(network)?,
            address: address.parse().map_err(|_| malformed())?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn private(subnet: &str) -> Result<PrivateNetwork, ValidationError> {
        PrivateNetwork::new(7, subnet.parse().unwrap(), true)
    }

    #[test]
    fn a_host_may_call_its_bridge_otherwise() {
        let host = |name: &str| HostName::new(name).unwrap();
        let bridge = |name: &str| BridgeName::new(name).unwrap();
        let lan = Lan {
            bridge: bridge("br0"),
            bridges: [(host("h2"), bridge("vmbr0"))].into(),
            direct: false,
            vlan: None,
        };
        let mut network = Network {
            name: ShortName::new("lan").unwrap(),
            kind: NetworkKind::Lan(lan),
        };
        assert_eq!(network.bridge_on_host(&host("h1")), bridge("br0"));
        assert_eq!(network.bridge_on_host(&host("h2")), bridge("vmbr0"));
        if let NetworkKind::Lan(lan) = &mut network.kind {
            lan.vlan = Some(VlanId::new(30).unwrap());
        }
        assert_eq!(network.bridge_on_host(&host("h2")), bridge("pb30"));
    }

    #[test]
    fn guests_get_the_addresses_behind_the_gateway() {
        let network = private("10.90.7.0/28").unwrap();
        assert_eq!(network.bridge().as_str(), "pn7");
        assert!(
            PrivateNetwork::is_private_bridge(&network.bridge())
                && !PrivateNetwork::is_private_bridge(&BridgeName::new("pnet0").unwrap())
        );
        assert_eq!(network.gateway(), Ipv4Addr::new(10, 90, 7, 1));
        let guests: Vec<Ipv4Addr> = network.guest_addresses().collect();
        assert_eq!(guests.first(), Some(&Ipv4Addr::new(10, 90, 7, 10)));
        assert_eq!(guests.last(), Some(&Ipv4Addr::new(10, 90, 7, 14)));
        assert_eq!(network.check_address(Ipv4Addr::new(10, 90, 7, 2)), None);
        for bad in ["10.90.7.0", "10.90.7.1", "10.90.7.15", "10.90.8.2"] {
            let refusal = network.check_address(bad.parse().unwrap()).unwrap();
            assert!(refusal.contains("from 10.90.7.2 to 10.90.7.14"), "{refusal}");
        }
    }

    #[test]
    fn a_subnet_is_private_and_of_a_useful_size() {
        for good in ["10.90.1.0/24", "172.16.0.0/16", "192.168.7.16/28"] {
            assert!(private(good).is_ok(), "{good}");
        }
        for bad in ["8.8.8.0/24", "10.0.0.0/8", "10.90.1.0/30", "10.90.1.7/24"] {
            assert!(private(bad).unwrap_err().mentions_field("subnet"), "{bad}");
        }
        assert!(
            serde_json::from_str::<PrivateNetwork>(r#"{"number":0,"subnet":"10.90.1.0/24","internet":true}"#).is_err()
        );
    }

    #[test]
    fn an_address_reads_back_with_its_network() {
        let text = "private/10.90.1.10";
        assert_eq!(text.parse::<NetworkAddress>().unwrap().to_string(), text);
        for bad in ["10.90.1.10", "private/", "private/10.90.1", "private/10.90.1.10/24"] {
            assert!(bad.parse::<NetworkAddress>().is_err(), "{bad}");
        }
    }
}
