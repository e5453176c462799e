//! Whole clusters: real servers, real QEMUs, and clients that know only the public API.

pub mod access;
mod appliances;
mod backup_files;
mod backups;
mod ceph;
mod devices;
mod disk_move;
mod drill;
mod environments;
mod failover;
mod firmware;
mod found_again;
mod guests;
mod health;
mod hesitation;
mod images;
mod install;
mod migration;
mod moving_in;
pub mod networks;
mod operations;
mod page;
mod recover;
mod replicas;
mod resync;
mod samples;
mod snapshots;
mod usage;
pub mod vms;
mod zones;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::{Operation, Vm, operation};
use plasmavmc_tests::lab::cluster::LoopbackCluster;

/// For short waits. Generous, because a machine that runs two tests at a time is slow. The times that users are
/// promised are measured and printed.
pub const SOON: Duration = Duration::from_secs(30);
/// Long enough for a guest to boot under TCG.
pub const BOOT: Duration = Duration::from_secs(120);

/// The only QEMU of a VM.
pub fn only_qemu(cluster: &LoopbackCluster, vm: &Vm) -> Result<i32> {
    let pids = cluster.sandbox().vm_qemus(&vm.id);
    ensure!(pids.len() == 1, "{} has the QEMUs {pids:?}", vm.name);
    pids.first().copied().context("one")
}

/// Checks that an operation succeeded.
pub fn done(operation: &Operation) -> Result<()> {
    ensure!(operation.state() == operation::State::Done, "{operation:?}");
    Ok(())
}
