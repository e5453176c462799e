//! Networks, addresses and port forwarding.

pub mod bridge;
pub mod exposed;
mod firewall;
pub mod lan;
pub mod private_network;
pub mod servers;
mod setup_bridge;
