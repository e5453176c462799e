//! The server: connects the store, the decisions and QEMU on one host.
//!
//! ```text
//!   config     the settings: file, environment, flags
//!   store      typed keys over ChainFire; the cache, which is all that is stored as one value
//!   control    on the Raft leader: view -> core::plan -> transactions
//!   host_agent this host: session, heartbeats, VMs: view -> core::reconcile -> QEMU and transactions
//!   api        the public API
//!   alerts     on the Raft leader: view -> core::alerts -> mail and webhook
//!   cluster    founding and joining a cluster, the cluster port
//!   clock      the wall clock;  chain: an error with its causes;  shares: limits per client;  peers: other servers
//!   task       starts tasks, with boxed futures
//!   bridge     setup-bridge: puts the network card of this host into a bridge
//!   serve      starts and stops all of it, in order
//!   program    the body of `main`; failpoint: places where a test program kills the process
//! ```
//! Must never: decide anything about a VM outside of plasmavmc-core, or write a key without comparing the revision that
//! the decision was based on.

#![forbid(unsafe_code)]

mod alerts;
pub mod api;
mod bridge;
mod chain;
mod clock;
pub mod cluster;
pub mod config;
pub mod control;
pub mod ending;
pub mod failpoint;
pub mod host_agent;
mod package;
mod peers;
pub mod program;
mod recover;
pub mod serve;
mod shares;
pub mod store;
mod task;

#[cfg(test)]
mod played;
