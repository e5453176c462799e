//! Replicated disks, tested by random lives: hosts with page caches, exports, late and lost commits, leases, fences,
//! restored disks, operators, and single failures.
//!
//! ```text
//!   world     the true state: the store, hosts, files, exports, QEMUs; and what may be read from which file
//!   guest     the guest writes and flushes; QEMU and the exports carry it out, one piece at a time
//!   server    a host's server: its session, its lease, its view, and its files
//!   owner     the same for the host that owns the VM: what it sees of QEMU, and what it does
//!   outside   the leader, users, operators, and failures
//!   life      one life from a seed, and when it has come to rest
//!   run       many lives on all cores
//! ```
//! The decisions are those of [`plasmavmc_core::replicas`], and the store compares what their transactions expect. One step
//! is one action of one process, and a server may die between any two. No clock is needed: what takes time is late by a
//! random number of steps.
//!
//! Must never: decide what a host or the leader does. Only [`breaks`] change what they see or do.

mod breaks;
mod guest;
mod life;
mod outside;
mod owner;
mod run;
mod server;
mod world;

pub use breaks::Break;
pub use run::{catch, play, run};
