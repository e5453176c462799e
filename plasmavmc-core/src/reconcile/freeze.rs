//! Freezes leased guests when the lease ends, and thaws them.
//!
//! ```text
//!   executing --lease nearly over--> freezing --> frozen --lease, and still ours--> thawing --> executing
//!                                                    |
//!                                                    +-- proof that it is not ours --> killed
//! ```
//! The freeze only helps the guest, because its clocks stop as well. The guard ensures that nothing executes past the
//! deadline, whatever happens here.
//!
//! Must never: thaw a VM because of what this host remembers; thaw a VM that was deleted or is unknown (a missing
//! record proves nothing: the VM stays frozen, and is reported).

use super::HostAction;
use super::case::{Case, Placed};
use super::here::Observed;

/// How long before the deadline guests are paused, because QEMU needs a moment.
pub const FREEZE_EARLY_MS: u64 = 300;
/// The lease that must be left for a thaw: it takes a read and a signal, and with less the lease would end before it.
const LEAST_LEASE_MS: u64 = 1000;

pub(super) fn freeze(case: &Case<'_>) -> Option<HostAction> {
    let machine = case.living().filter(|machine| machine.leased)?;
    let executes = matches!(
        machine.observed,
        Observed::Running | Observed::Stopping | Observed::Rebooting
    );
    let is_due = case.here.lease.left_ms <= FREEZE_EARLY_MS;
    (executes && is_due && case.local.holding.is_none()).then_some(HostAction::Freeze {
        vm: case.id,
        attempt: machine.attempt,
    })
}

pub(super) fn thaw(placed: &Placed<'_>) -> Option<HostAction> {
    let machine = placed.machine()?;
    let is_due = machine.observed == Observed::Frozen
        && placed.case.here.lease.left_ms > LEAST_LEASE_MS
        && placed.case.local.holding.is_none()
        && !placed.record.value.is_deleted()
        // Its commit may be on its way. The migration is given up first.
        && placed.case.vm.stored.migration.is_none();
    is_due.then(|| HostAction::Thaw {
        vm: placed.case.id,
        attempt: machine.attempt,
        incarnation: placed.placement.value.incarnation,
        epoch: placed.session().epoch,
    })
}
