//! Ports of a guest in a private network that people reach through the hosts.

use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

use crate::invalid::Validator;

const MAX_PORTS: usize = 64;
/// Ports that the hosts need themselves, and for what. Whoever loses SSH to the hosts cannot repair them, and VMs in
/// private networks get names from port 53 of their host.
const RESERVED_PORTS: [(u16, &str); 2] = [(22, "SSH to the hosts"), (53, "DNS for VMs")];

/// Where the hosts serve the web of your network: the ports below 1024 that everybody who creates VMs may use.
const WEB_PORTS: [u16; 2] = [80, 443];
/// Ports that servers of a cluster use unless their settings say otherwise.
const CLUSTER_PORTS: [u16; 3] = [4789, 50051, 50052];

/// Connections to `port` of any host lead to `guest_port` of the VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExposedPort {
    /// Unique in the cluster.
    pub port: NonZeroU16,
    pub guest_port: NonZeroU16,
}

impl ExposedPort {
    /// Whether only an admin may open it: people and programs take what answers there for the hosts themselves.
    pub fn requires_admin(self) -> bool {
        let port = self.port.get();
        CLUSTER_PORTS.contains(&port) || (port < 1024 && !WEB_PORTS.contains(&port))
    }
}

pub(super) fn check(ports: &[ExposedPort], checks: &mut Validator) {
    checks.require_at_most("exposed_ports", ports.len(), MAX_PORTS);
    let field = |index| format!("exposed_ports[{index}].port");
    for (index, exposed) in ports.iter().enumerate() {
        if let Some((port, purpose)) = RESERVED_PORTS.iter().find(|(port, _)| exposed.port.get() == *port) {
            checks.reject(
                field(index),
                format!(
                    "is {port}, which is reserved for {purpose}: choose another port, such as \
                     20{port}"
                ),
            );
        }
    }
    checks.require_unique(ports.iter().map(|exposed| exposed.port), field);
}
