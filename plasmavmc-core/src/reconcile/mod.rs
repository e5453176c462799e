//! What a host does about its VMs, one step at a time.
//!
//! ```text
//!                          +---------------- crash: count it, pause ----------------+
//!                          v                                                        |
//!  placed here -> Claim -> (MakeDisks, once) -> Launch -> Cont -> Report running -> orders -> gone -> Report -> Clear
//!                                                                 |
//!  placed elsewhere, tombstone, higher claim -------------------> Kill (with the proof)
//!
//!  host about to be switched off: Leave -> gone -> Report stopped, still wanted on; what stays too long -> Kill
//!
//!  another specification while it runs -> disks and cards are changed one at a time; the rest waits for the next start
//!
//!  live migration: Receive there, Send here, commit -> Arrive there, Kill here; without a commit -> Kill there, Stay here
//!
//!  QEMU hangs -> Report, Kill -> gone -> as after a crash
//!
//!  pool nearly full -> Report, Pause ... room again -> Resume
//!
//!  leased: lease nearly over -> Freeze ... contact again, and no other host has it -> Thaw
//!  could be leased by now, or not any more -> SetLease and Report, in the order that is safe
//! ```
//! Level-triggered: the input is the whole current state, the output the next step of each VM, and the same state
//! always gives the same step. The effect of a step shows in the next state.
//!
//! Must never: start a VM that is placed elsewhere, deleted, not claimed by this process or already here; have two
//! attempts in progress; kill without proof or order; report a VM as stopped while one of its processes is left; let a
//! leased VM execute without a lease.

mod action;
mod commands;
mod context;
mod devices;
mod disk_space;
mod disks;
mod exits;
mod freeze;
mod hang;
mod host_shutdown;
mod input;
mod kill;
mod lease;
mod migrate;
mod report;
mod start;

pub use action::{AgentCheck, CommandRequest, HostAction, HostWrite, KillReason, LifecycleCommand, WriteKind};
pub use devices::{Ejections, merge_failed_changes};
pub use freeze::FREEZE_EARLY_MS;
pub use host_shutdown::ShutdownRequest;
pub use input::{
    CommandOutcome, FailedDeviceChange, HostSnapshot, HostVm, LaunchFailure, LaunchFailureKind, LeaseActivity,
    LocalVmState, MachineActivity, MachinePhase, MemoryTransferState, MonitorSilence, ObservedMachine, OwnLease,
    OwnSession, UnstoredDeparture,
};

use std::cmp::Reverse;
use std::ops::ControlFlow;

use context::VmContext;

/// The next step of every VM, those of a higher priority first.
pub fn reconcile(snapshot: &HostSnapshot) -> Vec<HostAction> {
    let mut vms: Vec<_> = snapshot.vms.iter().collect();
    vms.sort_by_key(|(_, vm)| Reverse(vm.stored.record.as_ref().map(|record| record.value.spec().priority)));
    vms.into_iter()
        .filter_map(|(id, vm)| next_step(&VmContext::new(snapshot, *id, vm)))
        .collect()
}

/// The next step of one VM, in this order: a freeze, a kill, a thaw, a migration, writes to the store, actions on the machine.
fn next_step(context: &VmContext<'_>) -> Option<HostAction> {
    // Even if the view is old, because the lease runs out anyway.
    if let Some(freeze) = freeze::freeze(context) {
        return Some(freeze);
    }
    if context.snapshot.revision < context.local.seen_revision {
        return None;
    }
    if let Some(kill) = kill::next_action(context) {
        return (context.local.activity != Some(MachineActivity::Kill)).then_some(kill);
    }
    if let Some(thaw) = context.placed_here().and_then(|placed| freeze::thaw(&placed)) {
        return Some(thaw);
    }
    if context.local.is_writing {
        return None;
    }
    if let ControlFlow::Break(action) = migrate::next_migration_step(context) {
        return action;
    }
    if let Some(claimed) = context.placed_here() {
        let write = disks::record_volume_changes(&claimed)
            .or_else(|| disks::report_delete_failure(&claimed))
            .or_else(|| disks::report_creation_while_off(&claimed))
            .or_else(|| report::next_status_update(&claimed))
            .or_else(|| commands::next_operation_update(&claimed))
            .or_else(|| start::claim_or_report_stopped(&claimed))
            .or_else(|| lease::record_lease_change(&claimed));
        if write.is_some() {
            return write;
        }
    }
    if context.local.activity.is_some() {
        return kill::abort_launch(context);
    }
    if let Some(clear) = context.forget_exited_machine() {
        return Some(clear);
    }
    let placed = context.placed_here()?;
    // A guest with replicated disks executes only after the replica record says which replicas receive its writes.
    let replicas = context.vm.stored.replicas.as_ref();
    if placed.live_machine().is_some() && replicas.is_some_and(|replicas| !replicas.value.live) {
        return None;
    }
    start::next_launch_action(&placed)
        .or_else(|| commands::next_action(&placed))
        .or_else(|| host_shutdown::power_off_guest(&placed))
        .or_else(|| disk_space::pause_or_resume(&placed))
        .or_else(|| devices::next_hotplug_action(&placed))
        .or_else(|| lease::next_guard_action(&placed))
        .or_else(|| disks::create_volumes_while_off(&placed))
        .or_else(|| disks::remove_volumes(&placed))
}

#[cfg(test)]
mod tests;
