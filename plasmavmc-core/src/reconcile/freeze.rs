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
use super::context::{PlacedVm, VmContext};
use super::input::MachinePhase;

/// How long before the deadline guests are paused, because QEMU needs a moment.
pub const FREEZE_EARLY_MS: u64 = 300;
/// The lease that must be left for a thaw: it takes a read and a signal, and with less the lease would end before it.
const MIN_LEASE_TO_THAW_MS: u64 = 1000;

pub(super) fn freeze(context: &VmContext<'_>) -> Option<HostAction> {
    let machine = context.live_machine().filter(|machine| machine.leased)?;
    let executes = matches!(
        machine.observed,
        MachinePhase::Running | MachinePhase::Stopping | MachinePhase::Rebooting
    );
    let is_due = context.snapshot.lease.left_ms <= FREEZE_EARLY_MS;
    (executes && is_due && context.local.lease_activity.is_none()).then_some(HostAction::Freeze {
        vm: context.id,
        attempt: machine.attempt,
    })
}

pub(super) fn thaw(placed: &PlacedVm<'_>) -> Option<HostAction> {
    let machine = placed.machine()?;
    let is_due = machine.observed == MachinePhase::Frozen
        && placed.context.snapshot.lease.left_ms > MIN_LEASE_TO_THAW_MS
        && placed.context.local.lease_activity.is_none()
        && !placed.record.value.is_deleted()
        // The migration's commit may be in flight, so the migration is aborted first.
        && placed.context.vm.stored.migration.is_none();
    is_due.then(|| HostAction::Thaw {
        vm: placed.context.id,
        attempt: machine.attempt,
        incarnation: placed.placement.value.incarnation,
        epoch: placed.session().epoch,
    })
}
