//! Starts and ends the lease of a VM while it runs, because the conditions for it may change. For example, the first VM
//! of a cluster is started when there is no other host.
//!
//! ```text
//!                guard: held by the deadline        stored: leased
//!   not leased --------------------------> held --------------------> leased
//!        ^                                  | ^                          |
//!        +----- guard: let go of -----------+ +--- stored: not leased ---+
//! ```
//! A VM that is stored as leased may be started elsewhere once this host is fenced. So the guard enforces the deadline
//! on it for all of that time, and for longer.
//!
//! Must never: store a VM as leased on which the guard does not enforce the lease; let the guard stop enforcing it
//! while a transaction that stores the VM as leased may still be committed. Such a transaction compares the status that
//! it was based on, so a later status must exist first.

use super::context::PlacedVm;
use super::input::{MachinePhase, ObservedMachine};
use super::start::MIN_LEASE_TO_START_MS;
use super::{HostAction, WriteKind};
use crate::failover::ha::LeaseDecision;

/// Stores that the VM is leased, or no longer is.
pub(super) fn record_lease_change(placed: &PlacedVm<'_>) -> Option<HostAction> {
    let local = placed.context.local;
    stable_machine(placed).filter(|machine| machine.leased && !local.lease_unconfirmed)?;
    let status = placed.status()?;
    let leased = match (status.value.leased, &placed.context.vm.lease_decision) {
        (false, LeaseDecision::Leased) => true,
        (true, LeaseDecision::Ineligible(_)) => false,
        // The guard is about to stop enforcing the lease. A new status makes every pending transaction fail that would
        // store the VM as leased.
        (false, _) if status.revision <= local.in_doubt_revision => false,
        _ => return None,
    };
    let change = placed.put_status(placed.transaction(), status.value.with_leased(leased));
    Some(placed.write_action(WriteKind::Report, change))
}

/// What the guard has to start or stop enforcing.
pub(super) fn next_guard_action(placed: &PlacedVm<'_>) -> Option<HostAction> {
    let machine = stable_machine(placed)?;
    let is_leased = placed.status()?.value.leased || placed.context.vm.lease_decision.is_leased();
    let is_due = is_leased != machine.leased || placed.context.local.lease_unconfirmed;
    let may_be_held = placed.context.snapshot.lease.left_ms > MIN_LEASE_TO_START_MS;
    (is_due && (may_be_held || !is_leased)).then(|| HostAction::SetLease {
        vm: placed.context.id,
        attempt: machine.attempt,
        leased: is_leased.then_some(placed.placement.value.incarnation),
    })
}

/// The machine, if it runs and its lease is not being changed.
fn stable_machine<'a>(placed: &PlacedVm<'a>) -> Option<&'a ObservedMachine> {
    let machine = placed.live_machine()?;
    let runs = matches!(machine.observed, MachinePhase::Running | MachinePhase::Paused(_));
    (runs && placed.context.local.lease_activity.is_none()).then_some(machine)
}
