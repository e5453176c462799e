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
use plasmavmc_types::{Exit, PauseCause, QemuRunState, VmState};

/// The phase of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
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
    Ending,
    /// Its process exists, but its monitor does not respond.
    Unreachable,
    Gone(Exit),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PoweredOffBy {
    Guest,
    /// We requested it.
    Request,
}

/// What can be requested of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// Let the guest execute for the first time.
    Cont,
    Stop,
    Reboot,
    Reset,
    Pause,
    Resume,
    /// Plug or unplug a device, or resize a disk.
    Devices,
    /// Take a screenshot.
    Screenshot,
    /// A step of a live migration.
    Migrate,
    /// End the process of a guest that has powered off.
    Finish,
    Kill,
}

impl std::fmt::Display for Action {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Action::Cont => "starting the guest",
            Action::Stop => "a graceful stop",
            Action::Reboot => "a graceful reboot",
            Action::Reset => "a reset",
            Action::Pause => "a pause",
            Action::Resume => "a resume",
            Action::Devices => "a device change",
            Action::Screenshot => "a screenshot",
            Action::Migrate => "a migration",
            Action::Finish => "stopping QEMU",
            Action::Kill => "a forced stop",
        })
    }
}

/// What can happen to a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Signal {
    /// QEMU reported its run state.
    Reported(QemuRunState),
    Began(Action),
    /// An action ended, successfully or not, with QEMU in this run state.
    Ended(Action, QemuRunState),
    MonitorLost,
    ProcessEnded(ExitReason),
}

/// Why an action is not possible in the current phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotNow {
    #[error("QEMU has exited")]
    Gone,
    #[error("the guest is already running")]
    Started,
    #[error("the guest has not been started yet")]
    NotStarted,
    #[error("the VM is paused: resume it first, or use force")]
    Paused,
    #[error("the VM is not paused")]
    NotPaused,
    #[error("the guest kernel has panicked: reset or force-stop the VM")]
    Panicked,
    #[error("QEMU stopped with an internal error: reset or force-stop the VM")]
    Broken,
    #[error("the guest is suspended or its state is being saved: it will resume automatically")]
    Asleep,
    #[error("the guest is waiting for a disk or a replica")]
    WaitsForDisk,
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
}

/// Whether an action may begin.
pub fn admit(phase: Phase, action: Action) -> Result<(), NotNow> {
    match (phase, action) {
        (Phase::Gone(_), _) => Err(NotNow::Gone),
        (_, Action::Kill) => Ok(()),
        (Phase::Unreachable, _) => Err(NotNow::Unreachable),
        (Phase::Ending | Phase::Stopping, _) => Err(NotNow::Stopping),
        (Phase::Rebooting, _) => Err(NotNow::Rebooting),
        (Phase::PoweredOff(_), Action::Finish) => Ok(()),
        (Phase::PoweredOff(_), _) => Err(NotNow::PoweredOff),
        (_, Action::Finish) => Err(NotNow::NotPoweredOff),
        (_, Action::Devices | Action::Screenshot | Action::Migrate) => Ok(()),
        (Phase::Prepared, Action::Cont) => Ok(()),
        (Phase::Prepared, _) => Err(NotNow::NotStarted),
        (_, Action::Cont) => Err(NotNow::Started),
        (_, Action::Reset) => Ok(()),
        (Phase::Running, Action::Resume) => Err(NotNow::NotPaused),
        (Phase::Running, _) => Ok(()),
        (Phase::Paused(cause), Action::Resume) => may_resume(cause),
        (Phase::Paused(_), Action::Stop | Action::Reboot | Action::Pause) => Err(NotNow::Paused),
    }
}

fn may_resume(cause: PauseCause) -> Result<(), NotNow> {
    match cause {
        PauseCause::Asked | PauseCause::IoError | PauseCause::Watchdog | PauseCause::Debugger => Ok(()),
        PauseCause::GuestPanicked => Err(NotNow::Panicked),
        PauseCause::InternalError => Err(NotNow::Broken),
        PauseCause::Suspended | PauseCause::Snapshot => Err(NotNow::Asleep),
    }
}

/// The phase of a machine after a signal.
pub fn follow(phase: Phase, signal: &Signal) -> Phase {
    match (phase, signal) {
        (Phase::Gone(cause), _) => Phase::Gone(cause),
        (phase, Signal::ProcessEnded(exit)) => Phase::Gone(cause_of(phase, *exit)),
        (Phase::Ending, _) => Phase::Ending,
        (_, Signal::Began(Action::Kill)) => Phase::Ending,
        (_, Signal::Began(Action::Stop)) => Phase::Stopping,
        (_, Signal::Began(Action::Reboot)) => Phase::Rebooting,
        (phase, Signal::Began(_)) => phase,
        (Phase::PoweredOff(by), Signal::MonitorLost) => Phase::PoweredOff(by),
        (_, Signal::MonitorLost) => Phase::Unreachable,
        (_, Signal::Ended(Action::Kill, _)) => phase,
        (phase, Signal::Ended(_, state)) => settled(phase, state),
        (Phase::Stopping, Signal::Reported(QemuRunState::Shutdown)) => Phase::PoweredOff(PoweredOffBy::Request),
        (phase @ (Phase::Stopping | Phase::Rebooting), Signal::Reported(_)) => phase,
        (phase, Signal::Reported(state)) => settled(phase, state),
    }
}

/// The phase that follows from QEMU's run state while no action is running.
fn settled(phase: Phase, state: &QemuRunState) -> Phase {
    if let Some(cause) = state.pause_cause() {
        return Phase::Paused(cause);
    }
    match (state.vm_state(), phase) {
        (VmState::Running, _) => Phase::Running,
        (VmState::Migrating, _) if *state == QemuRunState::InMigrate => Phase::Prepared,
        // Its guest goes on in a moment, here or on another host.
        (VmState::Migrating, Phase::Unreachable) => Phase::Running,
        // After a reset, QEMU reports a paused VM as if it had never run: it waits for a resume. A server that finds it
        // in this state after a restart cannot distinguish it from a prepared one, and does not need to.
        (VmState::Starting, Phase::Running | Phase::Paused(_) | Phase::Stopping | Phase::Rebooting) => {
            Phase::Paused(PauseCause::Asked)
        }
        (VmState::Starting, _) => Phase::Prepared,
        (VmState::Stopping, Phase::PoweredOff(by)) => Phase::PoweredOff(by),
        (VmState::Stopping, Phase::Stopping | Phase::Rebooting) => Phase::PoweredOff(PoweredOffBy::Request),
        (VmState::Stopping, _) => Phase::PoweredOff(PoweredOffBy::Guest),
        (_, phase) => phase,
    }
}

fn cause_of(phase: Phase, exit: ExitReason) -> Exit {
    match (phase, exit) {
        (Phase::Ending, _)
        | (_, ExitReason::KilledOnOrder | ExitReason::Superseded | ExitReason::Unknown { kill_ordered: true }) => {
            match phase {
                // The guest had already powered off; the kill only ended the remaining process.
                Phase::PoweredOff(by) => powered_off(by),
                _ => Exit::Killed,
            }
        }
        (_, ExitReason::OutOfMemory) => Exit::OutOfMemory,
        (_, ExitReason::Signalled { signal, .. }) => Exit::Signal(signal),
        (Phase::PoweredOff(by), _) => powered_off(by),
        (_, ExitReason::Exited { code }) => Exit::Code(code),
        (_, ExitReason::Unknown { kill_ordered: false }) => Exit::Unseen,
    }
}

fn powered_off(by: PoweredOffBy) -> Exit {
    match by {
        PoweredOffBy::Guest => Exit::GuestPoweredOff,
        PoweredOffBy::Request => Exit::Stopped,
    }
}

impl Phase {
    pub fn is_gone(self) -> bool {
        matches!(self, Phase::Gone(_))
    }

    /// Whether QEMU is about to end, which closes its monitor.
    pub fn ends_qemu(self) -> bool {
        matches!(self, Phase::PoweredOff(_) | Phase::Ending | Phase::Gone(_))
    }

    /// The state that a client of the cluster sees.
    pub fn vm_state(self) -> VmState {
        match self {
            Phase::Prepared => VmState::Starting,
            Phase::Running | Phase::Rebooting => VmState::Running,
            Phase::Paused(_) => VmState::Paused,
            Phase::Stopping | Phase::PoweredOff(_) | Phase::Ending => VmState::Stopping,
            Phase::Unreachable => VmState::Unknown,
            Phase::Gone(_) => VmState::Stopped,
        }
    }
}

#[cfg(test)]
#[path = "phase_tests.rs"]
mod tests;
