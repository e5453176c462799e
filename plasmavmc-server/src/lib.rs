//! The server: connects the store, the decisions and QEMU on one host.
//!
//! ```text
//!   config     the settings: file, environment, flags
//!   control    on the Raft leader: view -> core::plan -> transactions
//!   alerts     on the Raft leader: view -> core::alerts -> mail and webhook
//!   cluster    founding and joining a cluster, the cluster port
//!   bridge     setup-bridge: puts the network card of this host into a bridge
//!   listen     binds the ports, and takes them back from confined processes
//!   serve      starts and stops all of it, in order
//!   program    the body of `main`
//! ```
//! Must never: decide anything about a VM outside of plasmavmc-core, or write a key without comparing the revision that
//! the decision was based on.

#![forbid(unsafe_code)]

mod alerts;
mod bridge;
mod certificate;
pub mod cluster;
pub mod config;
pub mod control;
pub mod kill_vms;
mod listen;
pub mod program;
mod recover;
pub mod serve;
