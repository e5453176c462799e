//! Powers off the VMs of a host that is about to be switched off or rebooted.
//!
//! ```text
//!   runs --its agent answers--> powers off --> gone --> stopped, and still wanted on
//!     |  silent: asked again                     ^
//!     +-- paused, or the time is over -- killed -+
//! ```
//! The controller decides where the VM starts next: elsewhere, or here when the host is back. A client's order that
//! this host has taken is carried out first.
//!
//! Must never: store a VM as wanted off because its host leaves; leave anything running after the deadline.

use super::case::Placed;
use super::here::{Machine, Observed};
use super::{HostAction, room};

/// Asks an executing guest to power off.
pub(super) fn act(placed: &Placed<'_>) -> Option<HostAction> {
    let until_ms = placed.case.here.departs_by_ms?;
    let machine = placed.living()?;
    (machine.observed.executes() && !placed.is_ordered()).then_some(HostAction::Leave {
        vm: placed.case.id,
        attempt: machine.attempt,
        until_ms,
    })
}

/// Whether the VM can only be killed.
pub(super) fn is_over(placed: &Placed<'_>, machine: &Machine) -> bool {
    let Some(until_ms) = placed.case.here.departs_by_ms else {
        return false;
    };
    let cannot_power_off = matches!(machine.observed, Observed::Paused(_)) && !room::may_go_on(placed, machine);
    (cannot_power_off && !placed.is_ordered()) || placed.now_ms() >= until_ms
}
