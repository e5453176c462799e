//! Pauses VMs with growing disks while their pool has too little space, so that they never fill the disk for everyone.
//!
//! ```text
//!   runs --its pool is nearly full------> marked --> paused --------+--space again--> resumes
//!   runs --a write found no room--> halted by QEMU --> marked ------+
//!                                    a client asks for a pause: the mark goes, and it stays paused
//! ```
//! The mark is a condition in the status. It is written before the pause, so that a restarted server can resume the
//! guest.
//!
//! Must never: resume a guest that a client has paused, or whose disk failed for another reason.

use plasmavmc_types::{DiskLocation, ObservedState, PauseCause, VmStatus};

use super::HostAction;
use super::case::Placed;
use super::here::{Machine, Observed};
use crate::room::Room;
use crate::vms::conditions;

/// The text of the mark, if the VM should have it.
pub(super) fn waits(placed: &Placed<'_>, status: &VmStatus, machine: &Machine) -> Option<String> {
    let known = conditions::waits_for_room(status).map(str::to_owned);
    match machine.observed {
        // QEMU has just paused it. If a client requests a pause later, the mark is removed permanently.
        Observed::Paused(PauseCause::IoError) if !is_held(status) => found_none(placed, machine).or(known),
        Observed::Paused(_) | Observed::Frozen | Observed::Unreachable => known,
        Observed::Running if placed.is_wanted_here() => lacks(placed).map(|lack| known.unwrap_or_else(|| told(lack))),
        _ => None,
    }
}

/// Pauses a marked VM, and resumes it.
pub(super) fn act(placed: &Placed<'_>) -> Option<HostAction> {
    let machine = placed.living()?;
    conditions::waits_for_room(&placed.status()?.value)?;
    let (vm, attempt) = (placed.case.id, machine.attempt);
    if placed.is_ordered() || !placed.is_wanted_on() {
        return None;
    }
    if !placed.is_wanted_here() {
        // Its host is about to be switched off. Powering off needs less space than is kept free.
        return may_go_on(placed, machine).then_some(HostAction::Resume { vm, attempt });
    }
    match (machine.observed, &placed.case.local.room) {
        (Observed::Running, Room::Short(_)) => Some(HostAction::Pause { vm, attempt }),
        (Observed::Paused(PauseCause::Asked | PauseCause::IoError), Room::Enough) => {
            Some(HostAction::Resume { vm, attempt })
        }
        _ => None,
    }
}

/// Whether the guest is paused only for lack of space, so that this host may resume it at any time.
pub(super) fn may_go_on(placed: &Placed<'_>, machine: &Machine) -> bool {
    let is_marked = placed
        .status()
        .is_some_and(|status| conditions::waits_for_room(&status.value).is_some());
    is_marked && machine.observed == Observed::Paused(PauseCause::Asked)
}

/// Which pool has too little space for this VM.
pub(super) fn lacks<'a>(placed: &Placed<'a>) -> Option<&'a str> {
    match &placed.case.local.room {
        Room::Short(lack) => Some(lack),
        Room::Unknown | Room::Enough => None,
    }
}

/// The message about a VM that waits for space.
pub(super) fn told(lack: &str) -> String {
    format!("waiting for disk space: {lack}. The VM continues automatically once space is freed")
}

/// Whether the guest did not execute before either. Then a client may have paused it, and no new mark undoes that.
fn is_held(status: &VmStatus) -> bool {
    matches!(status.state, ObservedState::Paused { .. } | ObservedState::Frozen)
}

/// The text of the mark if a write found no space. Only for disks in pools: for other files, this host does not know
/// when there is space again.
fn found_none(placed: &Placed<'_>, machine: &Machine) -> Option<String> {
    let is_full = machine
        .conditions
        .iter()
        .any(|condition| condition.name.as_str() == conditions::DISK_FULL);
    let mut written = placed.record.value.spec().disks.iter().filter(|disk| !disk.read_only);
    let is_in_pools = written.all(|disk| matches!(disk.location, DiskLocation::Volume { .. }));
    (is_full && is_in_pools).then(|| told(lacks(placed).unwrap_or("a write failed because its pool is full")))
}
