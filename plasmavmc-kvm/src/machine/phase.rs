//! The life cycle of a machine as one pure table: its phases, the actions that each phase allows, and the transitions.
//!
//! ```text
//!             cont            pause, I/O error, panic, watchdog
//!  prepared --------> running --------------------------------> paused
//!                     |  |  ^ <--------------------------------   |
//!                     |  |  |     resume; reset, if not asked for |
//!                     |  |  +-- reset and cont -- rebooting <-----|--- (asked: the guest powers off first)
//!         (asked) stop|  |
//!                     v  | the guest powers itself off
//!               stopping |
//!                     |  |
//!                     v  v
//!                 powered off ---- quit ----+
//!                                           v
//!  any ------- the process ends ---------> gone
//!  any but gone <--- the monitor --------> unreachable
//! ```
//! `gone` is final and results only from the end of the process itself. A monitor that does not respond never makes a
//! machine gone.

use plasmavmc_guard::wire::ExitReason;
use plasmavmc_types::{PauseCause, QemuExit, QemuRunState, VmState};

/// The phase of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QemuPhase {
    /// Its process runs; its guest has not executed yet.
    Prepared,
    Running,
    Paused(PauseCause),
    /// A graceful stop is in progress.
    Stopping,
    /// A reboot is in progress: the guest powers off, and is then started again in the same process.
    Rebooting,
    /// Its guest has powered off. The process still holds the locks of the disks.
    PoweredOff(PoweredOffBy),
    /// The process is being killed.
    Killing,
    /// Its process exists, but its monitor does not respond.
    Unreachable,
    Gone(QemuExit),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PoweredOffBy {
    Guest,
    /// We requested it.
    Request,
}

/// What can be requested of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MachineAction {
    /// Let the guest execute for the first time.
    Cont,
    Stop,
    Reboot,
    Reset,
    Pause,
    Resume,
    /// Plug or unplug a device, or resize a disk.
    Devices,
    /// A step of a live migration.
    Migrate,
    /// End the process of a guest that has powered off.
    Quit,
    Kill,
}

impl std::fmt::Display for MachineAction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            MachineAction::Cont => "starting the guest",
            MachineAction::Stop => "a graceful stop",
            MachineAction::Reboot => "a graceful reboot",
            MachineAction::Reset => "a reset",
            MachineAction::Pause => "a pause",
            MachineAction::Resume => "a resume",
            MachineAction::Devices => "a device change",
            MachineAction::Migrate => "a migration",
            MachineAction::Quit => "stopping QEMU",
            MachineAction::Kill => "a forced stop",
        })
    }
}

/// What can happen to a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PhaseEvent {
    /// QEMU reported its run state.
    Reported(QemuRunState),
    ActionStarted(MachineAction),
    /// An action ended, successfully or not, with QEMU in this run state.
    ActionFinished(MachineAction, QemuRunState),
    MonitorLost,
    ProcessEnded(ExitReason),
}

/// Why an action is not possible in the current phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PhaseError {
    #[error("QEMU has exited")]
    Gone,
    #[error("the guest is already running")]
    AlreadyStarted,
    #[error("the guest has not been started yet")]
    NotStarted,
    #[error("the VM is paused: resume it first, or use force")]
    Paused,
    #[error("the VM is not paused")]
    NotPaused,
    #[error("the guest kernel has panicked: reset or force-stop the VM")]
    Panicked,
    #[error("QEMU stopped with an internal error: reset or force-stop the VM")]
    InternalError,
    #[error("the guest is suspended or its state is being saved: it will resume automatically")]
    Suspended,
    #[error("the guest is waiting for a disk or a replica")]
    WaitingForDisk,
    #[error("its disk has failed again: repair the storage, or stop the VM with force and start it")]
    DiskFailsAgain,
    #[error("the VM is stopping")]
    Stopping,
    #[error("the VM is rebooting")]
    Rebooting,
    #[error("the guest has powered off")]
    PoweredOff,
    #[error("the guest has not powered off")]
    NotPoweredOff,
    #[error("QEMU is not responding: wait, or force-stop the VM")]
    Unreachable,
    #[error("the VM is frozen because its host could not renew its lease in time: check the cluster status")]
    Frozen,
}

/// Whether an action may begin.
pub fn check_action_allowed(phase: QemuPhase, action: MachineAction) -> Result<(), PhaseError> {
    match (phase, action) {
        (QemuPhase::Gone(_), _) => Err(PhaseError::Gone),
        (_, MachineAction::Kill) => Ok(()),
        (QemuPhase::Unreachable, _) => Err(PhaseError::Unreachable),
        (QemuPhase::Killing | QemuPhase::Stopping, _) => Err(PhaseError::Stopping),
        (QemuPhase::Rebooting, _) => Err(PhaseError::Rebooting),
        (QemuPhase::PoweredOff(_), MachineAction::Quit) => Ok(()),
        (QemuPhase::PoweredOff(_), _) => Err(PhaseError::PoweredOff),
        (_, MachineAction::Quit) => Err(PhaseError::NotPoweredOff),
        (_, MachineAction::Devices | MachineAction::Migrate) => Ok(()),
        (QemuPhase::Prepared, MachineAction::Cont) => Ok(()),
        (QemuPhase::Prepared, _) => Err(PhaseError::NotStarted),
        (_, MachineAction::Cont) => Err(PhaseError::AlreadyStarted),
        (_, MachineAction::Reset) => Ok(()),
        (QemuPhase::Running, MachineAction::Resume) => Err(PhaseError::NotPaused),
        (QemuPhase::Running, _) => Ok(()),
        (QemuPhase::Paused(cause), MachineAction::Resume) => check_resumable(cause),
        (QemuPhase::Paused(_), MachineAction::Stop | MachineAction::Reboot | MachineAction::Pause) => {
            Err(PhaseError::Paused)
        }
    }
}

fn check_resumable(cause: PauseCause) -> Result<(), PhaseError> {
    match cause {
        PauseCause::Requested | PauseCause::IoError | PauseCause::Watchdog | PauseCause::Debugger => Ok(()),
        PauseCause::GuestPanicked => Err(PhaseError::Panicked),
        PauseCause::InternalError => Err(PhaseError::InternalError),
        PauseCause::Suspended | PauseCause::Snapshot => Err(PhaseError::Suspended),
    }
}

/// The phase of a machine after an event.
pub fn next_phase(phase: QemuPhase, signal: &PhaseEvent) -> QemuPhase {
    match (phase, signal) {
        (QemuPhase::Gone(cause), _) => QemuPhase::Gone(cause),
        (phase, PhaseEvent::ProcessEnded(exit)) => QemuPhase::Gone(exit_cause(phase, *exit)),
        (QemuPhase::Killing, _) => QemuPhase::Killing,
        (_, PhaseEvent::ActionStarted(MachineAction::Kill)) => QemuPhase::Killing,
        (_, PhaseEvent::ActionStarted(MachineAction::Stop)) => QemuPhase::Stopping,
        (_, PhaseEvent::ActionStarted(MachineAction::Reboot)) => QemuPhase::Rebooting,
        (phase, PhaseEvent::ActionStarted(_)) => phase,
        (QemuPhase::PoweredOff(by), PhaseEvent::MonitorLost) => QemuPhase::PoweredOff(by),
        (_, PhaseEvent::MonitorLost) => QemuPhase::Unreachable,
        (_, PhaseEvent::ActionFinished(MachineAction::Kill, _)) => phase,
        (phase, PhaseEvent::ActionFinished(_, state)) => phase_from_run_state(phase, state),
        (QemuPhase::Stopping, PhaseEvent::Reported(QemuRunState::Shutdown)) => {
            QemuPhase::PoweredOff(PoweredOffBy::Request)
        }
        (phase @ (QemuPhase::Stopping | QemuPhase::Rebooting), PhaseEvent::Reported(_)) => phase,
        (phase, PhaseEvent::Reported(state)) => phase_from_run_state(phase, state),
    }
}

/// The phase that follows from QEMU's run state while no action is running.
fn phase_from_run_state(phase: QemuPhase, state: &QemuRunState) -> QemuPhase {
    if let Some(cause) = state.pause_cause() {
        return QemuPhase::Paused(cause);
    }
    match (state.vm_state(), phase) {
        (VmState::Running, _) => QemuPhase::Running,
        (VmState::Migrating, _) if *state == QemuRunState::InMigrate => QemuPhase::Prepared,
        // Its guest resumes in a moment, here or on another host.
        (VmState::Migrating, QemuPhase::Unreachable) => QemuPhase::Running,
        // After a reset, QEMU reports a paused VM as if it had never run: it waits for a resume. A server that finds it
        // in this state after a restart cannot distinguish it from a prepared one, and does not need to.
        (VmState::Starting, QemuPhase::Running | QemuPhase::Paused(_) | QemuPhase::Stopping | QemuPhase::Rebooting) => {
            QemuPhase::Paused(PauseCause::Requested)
        }
        (VmState::Starting, _) => QemuPhase::Prepared,
        (VmState::Stopping, QemuPhase::PoweredOff(by)) => QemuPhase::PoweredOff(by),
        (VmState::Stopping, QemuPhase::Stopping | QemuPhase::Rebooting) => QemuPhase::PoweredOff(PoweredOffBy::Request),
        (VmState::Stopping, _) => QemuPhase::PoweredOff(PoweredOffBy::Guest),
        (_, phase) => phase,
    }
}

fn exit_cause(phase: QemuPhase, exit: ExitReason) -> QemuExit {
    match (phase, exit) {
        (QemuPhase::Killing, _)
        | (_, ExitReason::KilledOnOrder | ExitReason::Superseded | ExitReason::Unknown { kill_ordered: true }) => {
            match phase {
                // The guest had already powered off; the kill only ended the remaining process.
                QemuPhase::PoweredOff(by) => power_off_exit(by),
                _ => QemuExit::Killed,
            }
        }
        (_, ExitReason::OutOfMemory) => QemuExit::OutOfMemory,
        (_, ExitReason::Signalled { signal, .. }) => QemuExit::Signal(signal),
        (QemuPhase::PoweredOff(by), _) => power_off_exit(by),
        (_, ExitReason::Exited { code }) => QemuExit::Code(code),
        (_, ExitReason::Unknown { kill_ordered: false }) => QemuExit::Unseen,
    }
}

fn power_off_exit(by: PoweredOffBy) -> QemuExit {
    match by {
        PoweredOffBy::Guest => QemuExit::GuestPoweredOff,
        PoweredOffBy::Request => QemuExit::Stopped,
    }
}

impl QemuPhase {
    pub fn is_gone(self) -> bool {
        matches!(self, QemuPhase::Gone(_))
    }

    /// Whether QEMU is about to end, which closes its monitor.
    pub fn is_exiting(self) -> bool {
        matches!(self, QemuPhase::PoweredOff(_) | QemuPhase::Killing | QemuPhase::Gone(_))
    }
}

#[cfg(test)]
#[path = "phase_tests.rs"]
mod tests;
