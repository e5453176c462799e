//! Benchmarks that span several features.

pub mod failover;
pub mod replicas;
pub mod vms;
