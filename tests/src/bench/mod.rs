//! Benchmarks that span several features.

pub mod failover;
pub mod idle;
mod many;
pub mod replicas;
pub mod stall;
pub mod vms;
pub mod wear;
