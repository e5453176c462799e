//! The library behind the tests of the whole system: hosts made of namespaces, recorded histories with their checkers,
//! and programs that test real processes under faults.
//!
//! - [`hosts`]: machines for tests, with power cuts, partitions and full disks. Does not depend on PlasmaVMC.
//! - [`members`]: ChainFire members as real processes, on such hosts or on loopback.
//! - [`history`]: what clients saw, and whether it fits the guarantees of the store.
//! - [`trace`]: the system calls of a process, with their times.
//! - [`channel_torture`]: guest channels under faults, with a real guest.
//! - [`site`]: a directory whose processes end with the test.
//! - [`cluster`]: whole clusters of servers, their clients, and tests with races and crashes.
//! - [`prose`]: the commands from the documentation, and hosts to run them on.
//! - [`vms`]: real VMs on this host, with a separate guard.
//! - [`bench_cluster`]: VMs of a cluster compared with libvirt, and hundreds of them.
//! - [`bench_guest`]: what our agent costs in a guest and on its host.
//! - [`bench_image`]: what images cost, compared with the same work done by hand.
//! - [`torture`]: clients and faults together, for minutes.

#![forbid(unsafe_code)]

pub mod bench_cluster;
pub mod bench_disk;
pub mod bench_guest;
pub mod bench_image;
mod figures;
mod libvirt;

pub mod channel_torture;
pub mod cluster;
pub mod history;
pub mod hosts;
pub mod members;
pub mod prose;
pub mod site;
mod stacks;
pub mod torture;
pub mod trace;
pub mod vms;
