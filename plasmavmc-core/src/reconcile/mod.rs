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
mod case;
mod devices;
mod disks;
mod ends;
mod freeze;
mod here;
mod kill;
mod lease;
mod leave;
mod migrate;
mod orders;
mod report;
mod room;
mod start;

pub use action::{Gate, HereWrite, HostAction, KillWhy, Order, Ordered, Why};
pub use freeze::FREEZE_EARLY_MS;
pub use here::{
    Doing, Here, HereVm, Holding, LaunchFailure, LaunchFailureKind, Local, Machine, Observed, Outcome, OwnLease,
    OwnSession, Sending, Unchanged, UnstoredDeparture,
};

use std::ops::ControlFlow;

use case::Case;

/// The next step of every VM.
pub fn reconcile(here: &Here) -> Vec<HostAction> {
    here.vms
        .iter()
        .filter_map(|(id, vm)| next_step(&Case::of(here, *id, vm)))
        .collect()
}

/// The next step of one VM, in this order: a freeze, a kill, a thaw, a migration, writes to the store, actions on the machine.
fn next_step(case: &Case<'_>) -> Option<HostAction> {
    // Even if the view is old, because the lease runs out anyway.
    if let Some(freeze) = freeze::freeze(case) {
        return Some(freeze);
    }
    if case.here.revision < case.local.seen_revision {
        return None;
    }
    if let Some(kill) = kill::needed(case) {
        return (case.local.doing != Some(Doing::Kill)).then_some(kill);
    }
    if let Some(thaw) = case.placed_here().and_then(|placed| freeze::thaw(&placed)) {
        return Some(thaw);
    }
    if case.local.is_writing {
        return None;
    }
    if let ControlFlow::Break(action) = migrate::step(case) {
        return action;
    }
    if let Some(claimed) = case.placed_here() {
        let write = disks::write(&claimed)
            .or_else(|| disks::tell(&claimed))
            .or_else(|| report::write(&claimed))
            .or_else(|| orders::write(&claimed))
            .or_else(|| start::write(&claimed))
            .or_else(|| lease::write(&claimed));
        if write.is_some() {
            return write;
        }
    }
    if case.local.doing.is_some() {
        return None;
    }
    if let Some(clear) = case.clear() {
        return Some(clear);
    }
    let placed = case.placed_here()?;
    // A guest with replicated disks executes only after their record says which copies get its writes.
    let copies = case.vm.stored.copies.as_ref();
    if placed.living().is_some() && copies.is_some_and(|copies| !copies.value.live) {
        return None;
    }
    start::act(&placed)
        .or_else(|| orders::act(&placed))
        .or_else(|| leave::act(&placed))
        .or_else(|| room::act(&placed))
        .or_else(|| devices::act(&placed))
        .or_else(|| lease::act(&placed))
        .or_else(|| disks::remove(&placed))
}

#[cfg(test)]
mod tests;
