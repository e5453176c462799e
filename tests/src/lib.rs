//! The library behind the tests of the whole system. [`lab`] has the hosts, clusters and clients. Each other module has
//! the tortures and benchmarks of one feature; [`store`] has those of ChainFire.

#![forbid(unsafe_code)]

pub mod access;
pub mod bench;
pub mod clients;
pub mod devices;
pub mod environments;
pub mod failover;
pub mod guests;
pub mod hosts;
pub mod lab;
pub mod migration;
pub mod networks;
pub mod nfs;
pub mod operations;
pub mod page;
pub mod replicas;
pub mod resync;
pub mod scale;
pub mod site;
pub mod snapshots;
pub mod store;
pub mod vms;
pub mod walk;
pub mod webhook;
