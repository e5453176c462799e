//! Benchmarks that span several features.

pub mod failover;
pub mod guests;
pub mod images;
pub mod replicas;
pub mod seals;
pub mod vms;
