//! Powers off the VMs of a host that is about to be switched off or rebooted.
//!
//! ```text
//!   runs --its agent answers--> powers off --> gone --> stopped, and still wanted on
//!     |  silent: asked again                     ^
//!     +-- paused, or the time is over -- killed -+
//! ```
//! The controller decides where the VM starts next: elsewhere, or here when the host is back. A client's command that
//! this host has claimed is executed first.
//!
//! Must never: set a VM's desired power to off because its host shuts down; leave anything running after the deadline.

use super::context::PlacedVm;
use super::input::{MachinePhase, ObservedMachine};
use super::{HostAction, disk_space};

/// Asks an executing guest to power off.
pub(super) fn power_off_guest(placed: &PlacedVm<'_>) -> Option<HostAction> {
    let until_ms = placed.context.snapshot.shutdown_deadline_ms?;
    let machine = placed.live_machine().filter(|_| !placed.context.vm.is_still_needed)?;
    (machine.observed.is_executing() && !placed.has_running_command()).then_some(HostAction::StopForShutdown {
        vm: placed.context.id,
        attempt: machine.attempt,
        until_ms,
    })
}

/// Whether the VM can only be killed.
pub(super) fn must_kill(placed: &PlacedVm<'_>, machine: &ObservedMachine) -> bool {
    let Some(until_ms) = placed.context.snapshot.shutdown_deadline_ms else {
        return false;
    };
    let cannot_power_off =
        matches!(machine.observed, MachinePhase::Paused(_)) && !disk_space::may_resume(placed, machine);
    (cannot_power_off && !placed.has_running_command()) || placed.now_ms() >= until_ms
}
