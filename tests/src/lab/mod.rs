//! The lab: every test, torture and benchmark gets its hosts and clusters here.

pub mod build;
pub mod ceph;
pub mod cluster;
pub mod history;
pub mod hosts;
pub mod libvirt;
pub mod machine;
pub mod metal;
pub mod prose;
pub mod repository;
pub mod sandbox;
pub mod stacks;
pub mod stats;
pub mod store;
pub mod trace;
