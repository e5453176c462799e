//! Benchmarks that span several features.

pub mod failover;
pub mod idle;
pub mod replicas;
pub mod stall;
pub mod vms;
pub mod wear;
