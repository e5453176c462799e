//! Powers off the VMs of a host that is about to be switched off or rebooted.
//!
//! ```text
//!   runs --agent or power button--> powers off --> gone --> stopped, and still wanted on
//!     |                                              ^
//!     +-- paused, or the time is over -- killed -----+ with a decision, which is an event
//! ```
//! The controller decides where the VM starts next: elsewhere, or here when the host is back. A client's command that
//! this host has claimed is executed first.
//!
//! Must never: set a VM's desired power to off because its host shuts down; leave anything running after the deadline.

use plasmavmc_types::{AttemptId, Decision, ObservedState, VmStatus};

use super::context::PlacedVm;
use super::input::{HostSnapshot, HostVm, MachinePhase, ObservedMachine};
use super::{HostAction, disk_space, kill};
use crate::values::SHUTDOWN_KILL_DECISION_KIND;

/// A guest that still runs so long after the deadline has ignored the request. One that installs updates is slow.
const IGNORED_AFTER_MS: u64 = 3_600_000;

/// A guest has to end because its host shuts down. The host keeps this on its disk: when the exit is recorded, the
/// shutdown may have been cancelled, or may never have been stored for lack of a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShutdownRequest {
    pub attempt: AttemptId,
    pub until_ms: u64,
}

impl ShutdownRequest {
    pub fn for_vm(snapshot: &HostSnapshot, vm: &HostVm) -> Option<Self> {
        let until_ms = snapshot.shutdown_deadline_ms?;
        let machine = vm.local.machine.as_ref()?;
        let (attempt, is_live) = (machine.attempt, !matches!(machine.observed, MachinePhase::Exited(_)));
        let request = Self { attempt, until_ms };
        (is_live && request.is_needed(None, Some(machine), snapshot.now_ms)).then_some(request)
    }

    /// Whether it may still explain an exit.
    pub fn is_needed(&self, status: Option<&VmStatus>, machine: Option<&ObservedMachine>, now_ms: u64) -> bool {
        match machine.filter(|machine| machine.attempt == self.attempt) {
            Some(machine) => {
                !machine.observed.is_executing() || now_ms.saturating_sub(self.until_ms) < IGNORED_AFTER_MS
            }
            None => status.is_some_and(|status| status.attempt == self.attempt && status.process.is_some()),
        }
    }
}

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

/// For a QEMU that was killed: the decision that says so, if the shutdown of its host was the cause.
pub(super) fn kill_decision(placed: &PlacedVm<'_>) -> Option<Decision> {
    let status = &placed.status()?.value;
    let snapshot = placed.context.snapshot;
    // The shutdown may have been cancelled before the exit is recorded.
    let was_asked = placed.context.local.stopped_for_shutdown == Some(status.attempt);
    if snapshot.shutdown_deadline_ms.is_none() && !was_asked {
        return None;
    }
    let is_ordered = placed.record.value.is_deleted() || kill::forced_power_off(placed).is_some();
    if is_ordered || status.state == ObservedState::Starting {
        return None;
    }
    let text = format!(
        "was killed for the shutdown of host {}, because its guest did not shut down. It may have lost unsaved data",
        snapshot.host_name
    );
    Some(Decision::new(
        placed.now_ms(),
        SHUTDOWN_KILL_DECISION_KIND,
        Some(placed.context.id),
        Some(snapshot.host),
        text,
    ))
}
