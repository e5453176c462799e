//! Pauses VMs with growing disks while their pool has too little space, so that they never fill the disk for everyone.
//!
//! ```text
//!   runs --its pool is nearly full------> marked --> paused --------+--space again--> resumes
//!   runs --a write found no room--> halted by QEMU --> marked ------+
//!                                    a client asks for a pause: the mark goes, and it stays paused
//! ```
//! Such a VM is marked by a status condition. It is written before the pause, so that a restarted server can resume the
//! guest.
//!
//! Must never: resume a guest that a client has paused, or whose disk failed for another reason.

use plasmavmc_types::{DiskLocation, PauseCause, VmStatus};

use super::HostAction;
use super::context::PlacedVm;
use super::input::{MachineActivity, MachinePhase, ObservedMachine};
use crate::disk_space::VmSpaceStatus;
use crate::vms::conditions;

/// The text of the low-space condition, if the VM should have it.
pub(super) fn low_space_message(placed: &PlacedVm<'_>, status: &VmStatus, machine: &ObservedMachine) -> Option<String> {
    let existing = conditions::no_space_reason(status).map(str::to_owned);
    match machine.observed {
        // Whatever was reported before: a write can fail just before a freeze, or just after a resume.
        MachinePhase::Paused(PauseCause::IoError) if !conditions::has(status, conditions::KEPT_PAUSED) => {
            existing.or_else(|| disk_full_message(placed, machine))
        }
        MachinePhase::Paused(_) | MachinePhase::Frozen | MachinePhase::Unreachable => existing,
        // The pause may still take effect, also if there is space again. Without the mark, it would count as a client's.
        MachinePhase::Running if placed.context.local.activity == Some(MachineActivity::DiskSpace) => existing,
        MachinePhase::Running if placed.should_run_here() => {
            pool_shortage(placed).map(|lack| existing.unwrap_or_else(|| waiting_message(lack)))
        }
        _ => None,
    }
}

/// Pauses a marked VM, and resumes it.
pub(super) fn pause_or_resume(placed: &PlacedVm<'_>) -> Option<HostAction> {
    let machine = placed.live_machine()?;
    conditions::no_space_reason(&placed.status()?.value)?;
    let (vm, attempt) = (placed.context.id, machine.attempt);
    if placed.has_running_command() || !placed.should_run() {
        return None;
    }
    if !placed.should_run_here() {
        // Its host is about to be switched off. Powering off needs less space than is kept free.
        return may_resume(placed, machine).then_some(HostAction::Resume { vm, attempt });
    }
    match (machine.observed, &placed.context.local.disk_space) {
        (MachinePhase::Running, VmSpaceStatus::Low(_)) => Some(HostAction::Pause { vm, attempt }),
        (MachinePhase::Paused(PauseCause::Requested | PauseCause::IoError), VmSpaceStatus::Enough) => {
            Some(HostAction::Resume { vm, attempt })
        }
        _ => None,
    }
}

/// Whether the guest is paused only for lack of space, so that this host may resume it at any time.
pub(super) fn may_resume(placed: &PlacedVm<'_>, machine: &ObservedMachine) -> bool {
    let is_marked = placed
        .status()
        .is_some_and(|status| conditions::no_space_reason(&status.value).is_some());
    is_marked && machine.observed == MachinePhase::Paused(PauseCause::Requested)
}

/// Which pool has too little space for this VM.
pub(super) fn pool_shortage<'a>(placed: &PlacedVm<'a>) -> Option<&'a str> {
    match &placed.context.local.disk_space {
        VmSpaceStatus::Low(shortage) => Some(shortage),
        VmSpaceStatus::Unknown | VmSpaceStatus::Enough => None,
    }
}

/// The message about a VM that waits for space.
pub(super) fn waiting_message(shortage: &str) -> String {
    format!("waiting for disk space: {shortage}. The VM continues automatically once space is freed")
}

/// The condition text if a write failed for lack of space. Only for disks in pools: for other files, this host cannot
/// tell when space is freed.
fn disk_full_message(placed: &PlacedVm<'_>, machine: &ObservedMachine) -> Option<String> {
    let is_full = machine
        .conditions
        .iter()
        .any(|condition| condition.name.as_str() == conditions::DISK_FULL);
    let mut written = placed.record.value.spec().disks.iter().filter(|disk| !disk.read_only);
    let is_in_pools = written.all(|disk| matches!(disk.location, DiskLocation::Volume { .. }));
    (is_full && is_in_pools)
        .then(|| waiting_message(pool_shortage(placed).unwrap_or("a write failed because its pool is full")))
}
