//! Networks, addresses and port forwarding.

pub mod bridge;
pub mod exposed;
pub mod lan;
pub mod private_network;
pub mod servers;
mod setup_bridge;
