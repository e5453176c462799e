//! Port forwarding from the hosts to a guest in a private network.

use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

use crate::invalid::Validator;

const MAX_PORTS: usize = 64;
/// Ports that the hosts need themselves, with their purpose. Without SSH the hosts cannot be repaired, and VMs in
/// private networks use port 53 of their host for DNS.
const RESERVED_PORTS: [(u16, &str); 2] = [(22, "SSH to the hosts"), (53, "DNS for VMs")];

/// The only ports below 1024 that non-admins may expose.
const WEB_PORTS: [u16; 2] = [80, 443];
/// The default ports of the cluster's servers.
const CLUSTER_PORTS: [u16; 4] = [4789, 8006, 50051, 50052];

/// Connections to `port` of any host are forwarded to `guest_port` of the VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExposedPort {
    /// Unique in the cluster.
    pub port: NonZeroU16,
    pub guest_port: NonZeroU16,
    /// UDP is forwarded as well as TCP.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub udp: bool,
}

impl ExposedPort {
    /// Whether only an admin may expose it: a guest on this port could impersonate the hosts.
    pub fn requires_admin(self) -> bool {
        let port = self.port.get();
        CLUSTER_PORTS.contains(&port) || (port < 1024 && !WEB_PORTS.contains(&port))
    }
}

pub(super) fn validate_ports(ports: &[ExposedPort], checks: &mut Validator) {
    checks.require_max_entries("exposed_ports", ports.len(), MAX_PORTS);
    let field = |index| format!("exposed_ports[{index}].port");
    for (index, exposed) in ports.iter().enumerate() {
        if let Some((port, purpose)) = RESERVED_PORTS.iter().find(|(port, _)| exposed.port.get() == *port) {
            checks.reject(
                field(index),
                format!("is {port}, which the hosts use for {purpose}: choose another port, such as 20{port}"),
            );
        }
    }
    checks.require_unique(ports.iter().map(|exposed| exposed.port), field);
}
