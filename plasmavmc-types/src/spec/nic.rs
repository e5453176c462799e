//! The network interfaces of a VM.

use core::net::Ipv4Addr;
use std::fmt;
use std::num::NonZeroU64;
use std::str::FromStr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use super::BridgeName;
use super::disk::check_bandwidth;
use crate::conversions::stored_as_text;
use crate::invalid::Validator;
use crate::{NetworkAddress, ShortName, ValidationError, VlanId};

/// More queues would only use up file descriptors.
const MAX_QUEUES: u16 = 16;
const MAX_VLANS: usize = 64;
const MAX_EXTRA_ADDRESSES: usize = 32;
const MAX_NAME_SERVERS: usize = 3;

/// A network interface of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nic {
    /// Unique among the disks, CD-ROMs and NICs of the VM.
    pub name: ShortName,
    /// Part of the specification, so that the guest sees the same card on every host.
    pub mac: MacAddress,
    pub network: NicNetwork,
    #[serde(default)]
    pub model: NicModel,
    #[serde(default = "one_queue")]
    pub queues: u16,
    /// The address in a private network. The cluster chooses one if the user names none, and the VM keeps it for life.
    #[serde(default)]
    pub address: Option<Ipv4Addr>,
    /// The limit in MiB per second, in each direction. `None`: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth_mb: Option<NonZeroU64>,
    /// The guest may send with any MAC address, as CARP, VRRP, bridges and macvlan do.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub any_mac: bool,
    /// Makes the card a trunk with these tagged VLANs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vlans: Vec<VlanId>,
    /// More addresses of a private network that the guest may use. Several VMs may share them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub extra_addresses: Vec<Ipv4Addr>,
    /// What cloud-init configures instead of DHCP, outside of private networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub static_ip: Option<StaticIp>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaticIp {
    pub address: Ipv4Net,
    pub gateway: Option<Ipv4Addr>,
    pub name_servers: Vec<Ipv4Addr>,
}

impl StaticIp {
    /// `address` has the form 192.168.1.2/24.
    pub fn new(address: &str, gateway: Option<Ipv4Addr>, name_servers: Vec<Ipv4Addr>) -> Result<Self, ValidationError> {
        let invalid = |problem| ValidationError::new("static IP", problem);
        let address: Ipv4Net = address.parse().map_err(|_| {
            invalid(format!(
                "{address:?} is not an address with its prefix, such as 192.168.1.2/24"
            ))
        })?;
        if let Some(gateway) = gateway.filter(|it| !address.contains(it) || *it == address.addr()) {
            return Err(invalid(format!(
                "has gateway {gateway}, which is not another address in {}",
                address.trunc()
            )));
        }
        if name_servers.len() > MAX_NAME_SERVERS {
            return Err(invalid(format!("has more than {MAX_NAME_SERVERS} name servers")));
        }
        Ok(Self {
            address,
            gateway,
            name_servers,
        })
    }
}

fn one_queue() -> u16 {
    1
}

/// What a NIC is connected to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NicNetwork {
    /// A network of the cluster; each host knows the bridge it is on.
    Named(ShortName),
    /// A bridge that every host this VM may run on must have.
    Bridge(BridgeName),
    /// QEMU's user-mode network: needs no privileges, accepts no incoming connections, and is slow.
    User,
}

/// Formats the network for sentences like "it has no bridge br0".
impl fmt::Display for NicNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Named(network) => write!(f, "network {network}"),
            Self::Bridge(bridge) => write!(f, "bridge {bridge}"),
            Self::User => f.write_str("QEMU user-mode network"),
        }
    }
}

impl Nic {
    /// The address that the cluster reserves for this card.
    pub fn reserved_address(&self) -> Option<NetworkAddress> {
        match (&self.network, self.address) {
            (NicNetwork::Named(network), Some(address)) => Some(NetworkAddress {
                network: network.clone(),
                address,
            }),
            _ => None,
        }
    }

    /// Its extra addresses, which no card gets as its own.
    pub fn shared_addresses(&self) -> impl Iterator<Item = NetworkAddress> {
        self.extra_addresses.iter().filter_map(|&address| match &self.network {
            NicNetwork::Named(network) => Some(NetworkAddress {
                network: network.clone(),
                address,
            }),
            _ => None,
        })
    }

    /// A card with default values for all other fields.
    pub fn new(name: ShortName, mac: MacAddress, network: NicNetwork) -> Self {
        Self {
            name,
            mac,
            network,
            model: NicModel::default(),
            queues: one_queue(),
            address: None,
            bandwidth_mb: None,
            any_mac: false,
            vlans: Vec::new(),
            extra_addresses: Vec::new(),
            static_ip: None,
        }
    }

    /// Whether it cannot be attached directly to a network card of its host, which passes only frames for its own address.
    pub fn needs_bridge(&self) -> bool {
        self.any_mac || !self.vlans.is_empty()
    }

    pub(super) fn validate(&self, field: &str, checks: &mut Validator) {
        let queues = format!("{field}.queues");
        checks.require_range(&queues, self.queues, 1..=MAX_QUEUES);
        let is_named = matches!(self.network, NicNetwork::Named(_));
        checks.require(self.address.is_none() || is_named, format!("{field}.address"), || {
            "is set, but only a private network of the cluster assigns addresses".to_owned()
        });
        let is_limitable = self.bandwidth_mb.is_none() || self.network != NicNetwork::User;
        checks.require(is_limitable, format!("{field}.bandwidth_mb"), || {
            "is not supported on a QEMU user-mode network".to_owned()
        });
        check_bandwidth(field, self.bandwidth_mb, checks);
        checks.require_max_entries(format!("{field}.vlans"), self.vlans.len(), MAX_VLANS);
        checks.require_unique(&self.vlans, |index| format!("{field}.vlans[{index}]"));
        let extra = format!("{field}.extra_addresses");
        checks.require_max_entries(&extra, self.extra_addresses.len(), MAX_EXTRA_ADDRESSES);
        checks.require_unique(&self.extra_addresses, |index| format!("{extra}[{index}]"));
        let has_queues = self.model == NicModel::Virtio && self.network != NicNetwork::User;
        checks.require(self.queues <= 1 || has_queues, queues, || {
            format!(
                "is {}, but only a virtio card on a bridge supports multiple queues",
                self.queues
            )
        });
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NicModel {
    #[default]
    Virtio,
    E1000,
}

/// The MAC address of a NIC: never multicast, never all zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct MacAddress([u8; 6]);

stored_as_text!(MacAddress);

impl MacAddress {
    pub fn new(bytes: [u8; 6]) -> Result<Self, ValidationError> {
        let address = Self(bytes);
        if bytes == [0; 6] {
            Err(ValidationError::new("MAC address", "is all zero"))
        } else if bytes[0] & 1 == 1 {
            Err(ValidationError::new(
                "MAC address",
                format!("{address} is a multicast address"),
            ))
        } else {
            Ok(address)
        }
    }

    /// An address from the range that the cluster assigns.
    pub const fn in_qemu_range([a, b, c]: [u8; 3]) -> Self {
        Self([0x52, 0x54, 0x00, a, b, c])
    }

    pub const fn is_in_qemu_range(self) -> bool {
        matches!(self.0, [0x52, 0x54, 0x00, ..])
    }

    pub const fn bytes(self) -> [u8; 6] {
        self.0
    }
}

impl FromStr for MacAddress {
    type Err = ValidationError;

    fn from_str(text: &str) -> Result<Self, ValidationError> {
        let malformed =
            || ValidationError::new("MAC address", format!("{text:?} is not of the form 52:54:00:12:34:56"));
        let mut bytes = [0; 6];
        let mut parts = text.split(':');
        for byte in &mut bytes {
            let part = parts.next().ok_or_else(malformed)?;
            let is_hex = part.len() == 2 && part.bytes().all(|digit| digit.is_ascii_hexdigit());
            if !is_hex {
                return Err(malformed());
            }
            *byte = u8::from_str_radix(part, 16).map_err(|_| malformed())?;
        }
        if parts.next().is_some() {
            return Err(malformed());
        }
        Self::new(bytes)
    }
}

impl fmt::Display for MacAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mac_addresses_read_back_in_lower_case() {
        let address: MacAddress = "52:54:00:AB:cd:01".parse().unwrap();
        assert_eq!(address.to_string(), "52:54:00:ab:cd:01");
        assert_eq!(address.bytes(), [0x52, 0x54, 0, 0xab, 0xcd, 1]);
    }

    #[test]
    fn what_is_no_card_is_refused() {
        let table = [
            "",
            "52:54:00:ab:cd",
            "52:54:00:ab:cd:01:02",
            "52:54:00:ab:cd:1",
            "52:54:00:ab:cd:+1",
            "52-54-00-ab-cd-01",
            "01:54:00:ab:cd:01",
            "ff:ff:ff:ff:ff:ff",
            "00:00:00:00:00:00",
        ];
        for bad in table {
            assert!(bad.parse::<MacAddress>().is_err(), "{bad}");
        }
    }
}
