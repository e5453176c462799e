//! Networks, addresses and port forwarding.

pub mod addresses;
pub mod exposed;
