//! The ports at which hosts reach each other, and which of them a host has found blocked.

use core::net::SocketAddr;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::HostId;

/// The default ports of replicas. They are above the ports that Linux gives to outgoing connections.
pub const REPLICA_PORTS: RangeInclusive<u16> = 61000..=61255;
/// The UDP port of the tunnels of private networks.
pub const VXLAN_PORT: u16 = 4789;
/// The UDP port of encrypted networks. It is the number of the TCP port for clients, which no VM can expose.
pub const WIREGUARD_PORT: u16 = 50051;

/// What a host needs a port of another host for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PortPurpose {
    Cluster,
    /// The UDP port of a voter, which has the number of its cluster port.
    Leases,
    Replicas,
    PrivateNetworks,
    EncryptedNetworks,
}

/// One port of a host, or the range of its replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostPort {
    pub host: HostId,
    pub purpose: PortPurpose,
}

/// What a host reports about its own ports, and about those of the others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortReport {
    /// Each disk of a replica on this host takes one of these TCP ports.
    pub replica_ports: RangeInclusive<u16>,
    /// The address of its replicas, with the port of the range that accepts the probes of other hosts.
    pub replica_probe: Option<SocketAddr>,
    /// Whether it answers probes of its UDP ports.
    pub answers_udp: bool,
    /// The ports that this host cannot reach, although their hosts are running.
    pub blocked: Vec<HostPort>,
}

impl PortReport {
    /// The report of a host that has not opened or tried any port yet.
    pub fn new(replica_ports: RangeInclusive<u16>) -> Self {
        Self {
            replica_ports,
            replica_probe: None,
            answers_udp: false,
            blocked: Vec::new(),
        }
    }
}
