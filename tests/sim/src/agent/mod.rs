//! The I/O of a host, modelled after the daemon: what it sends, waits for, and executes.
//!
//! ```text
//!   session the session and the heartbeats
//!   lifecycle  servers that start, catch up and take over
//!   observe  the state of the host, and the decisions based on it
//!   actions  executes decisions and handles their results
//!   work    actions on QEMUs
//!   migrate the two QEMUs of a live migration
//!   thaw    the two proofs before a guest continues
//! ```
//! Must never: make decisions, or use information that this host has not received.

mod actions;
mod leasing;
mod lifecycle;
mod migrate;
mod observe;
mod session;
mod thaw;
mod work;
