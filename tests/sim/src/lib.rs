//! Simulates the cluster in virtual time: the real decision code, with a simulated store, hosts and QEMUs.
//!
//! ```text
//!   setup       hosts, VMs, delays and faults of one simulation, from a seed or a file
//!   store       what Raft guarantees, and no more: one sequence of commits, changing leaders
//!   agent       the I/O of the host agent: heartbeats, reads, writes, work
//!   world       the event queue and its handlers: messages, elections, voters, leases, the controller; external: faults and
//!               clients; host: clock, server, guard and QEMUs; replicas: disks; fences: Ceph and NFS;
//!               check: invariants after every step
//!   breaks      rules disabled one at a time, to prove that the checker can fail
//!   run         many seeds on all cores
//!   scenario    one simulation in a file, with its expected log
//! ```
//! The decisions come from [`plasmavmc_core::plan`], [`plasmavmc_core::reconcile`],
//! [`plasmavmc_core::replicas`], [`plasmavmc_core::ceph`], [`plasmavmc_core::nfs`], the compares of
//! [`plasmavmc_core::transaction::Transaction`] and the deadman rule. Everything else models what the daemon does with
//! them, and is worse than reality wherever possible: late, lost, reordered.
//!
//! Must never: read a clock, iterate in hash order, or use a random number that does not come from the seed. A seed
//! must replay exactly.

#![forbid(unsafe_code)]

pub mod agent;
pub mod breaks;
pub mod ids;
pub mod log;
pub mod rng;
pub mod run;
pub mod scale;
pub mod scenario;
pub mod setup;
pub mod store;
pub mod world;
