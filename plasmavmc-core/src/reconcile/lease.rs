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

use super::case::Placed;
use super::here::{Machine, Observed};
use super::start::LEAST_LEASE_MS;
use super::{HostAction, Why};
use crate::failover::ha::Leasing;

/// Stores that the VM is leased, or no longer is.
pub(super) fn write(placed: &Placed<'_>) -> Option<HostAction> {
    let local = placed.case.local;
    settled(placed).filter(|machine| machine.leased && !local.lease_unsure)?;
    let status = placed.status()?;
    let leased = match (status.value.leased, &placed.case.vm.leasing) {
        (false, Leasing::Leased) => true,
        (true, Leasing::Never(_)) => false,
        // The guard is about to stop enforcing the lease. A new status makes every pending transaction fail that would
        // store the VM as leased.
        (false, _) if status.revision <= local.unsettled_status => false,
        _ => return None,
    };
    let change = placed.put_status(placed.guarded(), status.value.with_leased(leased));
    Some(placed.write(Why::Report, change))
}

/// What the guard has to start or stop enforcing.
pub(super) fn act(placed: &Placed<'_>) -> Option<HostAction> {
    let machine = settled(placed)?;
    let is_leased = placed.status()?.value.leased || placed.case.vm.leasing.is_leased();
    let is_due = is_leased != machine.leased || placed.case.local.lease_unsure;
    let may_be_held = placed.case.here.lease.left_ms > LEAST_LEASE_MS;
    (is_due && (may_be_held || !is_leased)).then(|| HostAction::SetLease {
        vm: placed.case.id,
        attempt: machine.attempt,
        leased: is_leased.then_some(placed.placement.value.incarnation),
    })
}

/// The machine, if it runs and its lease is not being changed.
fn settled<'a>(placed: &Placed<'a>) -> Option<&'a Machine> {
    let machine = placed.living()?;
    let runs = matches!(machine.observed, Observed::Running | Observed::Paused(_));
    (runs && placed.case.local.holding.is_none()).then_some(machine)
}
