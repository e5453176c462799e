//! Decides when a QEMU that does not respond counts as crashed.
//!
//! ```text
//!   silent --> nothing explains it for two minutes --> the status says so --> Kill --> gone --> a crash is counted
//! ```
//! The status comes first, so a host that could not start the VM again kills nothing.
//!
//! Must never: kill a QEMU that the guard has stopped, that works on a request of ours, or that waits for its storage.

use plasmavmc_types::VmStatus;

use super::context::PlacedVm;
use super::input::{LeaseActivity, MachinePhase, MonitorSilence, ObservedMachine};
use crate::vms::conditions::{MONITOR_UNRESPONSIVE, text_of};

/// Four times the timeout of the slowest command.
pub(super) const HUNG_AFTER_MS: u64 = 120_000;
pub(super) const HUNG_MESSAGE: &str = "QEMU did not respond for 2 minutes, so it was killed";

/// Why a silent QEMU is left alone, however long that lasts.
fn reason_to_wait<'a>(placed: &PlacedVm<'a>, machine: &ObservedMachine) -> Option<&'a str> {
    let (local, stored) = (placed.context.local, &placed.context.vm.stored);
    // A thaw is tried again for as long as QEMU does not respond.
    let is_lease_changing = local.lease_activity.is_some_and(|it| it != LeaseActivity::Thawing);
    if let Some(MonitorSilence::Explained(why)) = &local.silence {
        Some(why)
    } else if is_lease_changing || machine.leased && placed.context.snapshot.lease.left_ms == 0 {
        Some("it may be frozen")
    } else if stored.migration.is_some() {
        // After the commit there is no record, and the source never resumes the guest.
        Some("it is being migrated")
    } else if stored.live_restore().is_some() {
        Some("it may be waiting for the backup that it runs from")
    } else if stored.disk_move().is_some() {
        Some("it may be waiting for the pool that its disks move to")
    } else {
        local.activity.map(|_| "an action on it is in progress")
    }
}

fn is_silent(placed: &PlacedVm<'_>, machine: &ObservedMachine) -> bool {
    machine.observed == MachinePhase::Unreachable
        || machine.observed == MachinePhase::Frozen && placed.context.local.silence.is_some()
}

fn is_hung(placed: &PlacedVm<'_>, machine: &ObservedMachine) -> bool {
    let silence = &placed.context.local.silence;
    is_silent(placed, machine)
        && matches!(silence, Some(MonitorSilence::Unexplained { for_ms }) if *for_ms >= HUNG_AFTER_MS)
        && reason_to_wait(placed, machine).is_none()
}

pub(super) fn is_declared_hung(status: &VmStatus) -> bool {
    text_of(status, MONITOR_UNRESPONSIVE) == Some(HUNG_MESSAGE)
}

pub(super) fn must_kill(placed: &PlacedVm<'_>, status: &VmStatus, machine: &ObservedMachine) -> bool {
    is_declared_hung(status) && is_hung(placed, machine)
}

/// The text of the condition [`MONITOR_UNRESPONSIVE`], if the machine has it.
pub(super) fn silence_message(placed: &PlacedVm<'_>, status: &VmStatus, machine: &ObservedMachine) -> Option<String> {
    if is_hung(placed, machine) || machine.observed == MachinePhase::Terminating && is_declared_hung(status) {
        return Some(HUNG_MESSAGE.to_owned());
    }
    is_silent(placed, machine).then(|| match reason_to_wait(placed, machine) {
        Some(why) => format!("QEMU is not responding, and is not killed while {why}. A forced restart replaces it"),
        None => "QEMU is not responding. If that lasts for 2 minutes, it counts as a crash".to_owned(),
    })
}
