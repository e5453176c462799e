//! The states of a VM as people and programs see them, and the run states that QEMU reports.
//!
//! ```text
//!  pending --placed--> starting --cont--> running <-------> paused
//!                       |   ^              ^   |  \           |
//!                       |   |         thaw |   |   \ stop     | stop
//!                       v   |              |   |    \         |
//!                    failed |              |   |     v        v
//!                           |              |   |     stopping
//!                           |              |   | freeze  |
//!                           |              |   v         | the process is gone
//!                           |             frozen         |
//!                           |                | killed:   |
//!                           |                | moved     |
//!                           |                v           v
//!                           +--- start --- stopped <-----+
//! ```
//!
//! `migrating` means that the VM is moving between two hosts. Readers show `unknown` if the host that wrote the status
//! has been silent for too long. `stopped` is reported only when the process is gone: a QEMU that has shut down its
//! guest still holds the locks of its disks.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The state of a VM as a client sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VmState {
    /// Should run, but is not placed on a host yet.
    Pending,
    /// Its host has claimed it; its guest does not execute yet.
    Starting,
    Running,
    /// QEMU has paused the guest; [`PauseCause`] says why.
    Paused,
    /// Not executing, because its host has no valid lease.
    Frozen,
    Stopping,
    /// No process exists.
    Stopped,
    Migrating,
    /// Its host has stopped retrying; the status has the reason.
    Failed,
    /// Its host has sent no heartbeat for too long.
    Unknown,
}

impl VmState {
    pub const ALL: [VmState; 10] = [
        VmState::Pending,
        VmState::Starting,
        VmState::Running,
        VmState::Paused,
        VmState::Frozen,
        VmState::Stopping,
        VmState::Stopped,
        VmState::Migrating,
        VmState::Failed,
        VmState::Unknown,
    ];

    pub const fn as_str(self) -> &'static str {
        match self {
            VmState::Pending => "pending",
            VmState::Starting => "starting",
            VmState::Running => "running",
            VmState::Paused => "paused",
            VmState::Frozen => "frozen",
            VmState::Stopping => "stopping",
            VmState::Stopped => "stopped",
            VmState::Migrating => "migrating",
            VmState::Failed => "failed",
            VmState::Unknown => "unknown",
        }
    }
}

impl fmt::Display for VmState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// Why QEMU has paused a guest that is not frozen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PauseCause {
    #[serde(rename = "asked")]
    Requested,
    /// The guest went to sleep (ACPI S3).
    Suspended,
    /// A disk returned an error, and its policy is to wait.
    IoError,
    GuestPanicked,
    /// The guest's watchdog fired.
    Watchdog,
    InternalError,
    /// QEMU is saving or loading a snapshot.
    Snapshot,
    /// A debugger has paused the guest.
    Debugger,
}

impl PauseCause {
    pub const ALL: [PauseCause; 8] = [
        PauseCause::Requested,
        PauseCause::Suspended,
        PauseCause::IoError,
        PauseCause::GuestPanicked,
        PauseCause::Watchdog,
        PauseCause::InternalError,
        PauseCause::Snapshot,
        PauseCause::Debugger,
    ];

    pub const fn as_str(self) -> &'static str {
        match self {
            PauseCause::Requested => "asked",
            PauseCause::Suspended => "suspended",
            PauseCause::IoError => "io_error",
            PauseCause::GuestPanicked => "guest_panicked",
            PauseCause::Watchdog => "watchdog",
            PauseCause::InternalError => "internal_error",
            PauseCause::Snapshot => "snapshot",
            PauseCause::Debugger => "debugger",
        }
    }
}

impl fmt::Display for PauseCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The run state that QEMU reports over QMP. A newer QEMU may have more of them, which is not an error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum QemuRunState {
    Colo,
    Debug,
    FinishMigrate,
    GuestPanicked,
    InMigrate,
    InternalError,
    IoError,
    Paused,
    PostMigrate,
    PreLaunch,
    RestoreVm,
    Running,
    SaveVm,
    Shutdown,
    Suspended,
    Watchdog,
    Other(String),
}

/// QEMU's names of its run states.
const RUN_STATE_NAMES: [(&str, QemuRunState); 16] = [
    ("colo", QemuRunState::Colo),
    ("debug", QemuRunState::Debug),
    ("finish-migrate", QemuRunState::FinishMigrate),
    ("guest-panicked", QemuRunState::GuestPanicked),
    ("inmigrate", QemuRunState::InMigrate),
    ("internal-error", QemuRunState::InternalError),
    ("io-error", QemuRunState::IoError),
    ("paused", QemuRunState::Paused),
    ("postmigrate", QemuRunState::PostMigrate),
    ("prelaunch", QemuRunState::PreLaunch),
    ("restore-vm", QemuRunState::RestoreVm),
    ("running", QemuRunState::Running),
    ("save-vm", QemuRunState::SaveVm),
    ("shutdown", QemuRunState::Shutdown),
    ("suspended", QemuRunState::Suspended),
    ("watchdog", QemuRunState::Watchdog),
];

impl QemuRunState {
    /// Whether a migration has taken the guest. QEMU reports that before it leaves the first of these states, and no
    /// event follows.
    pub const fn has_sent_guest(&self) -> bool {
        matches!(self, Self::FinishMigrate | Self::PostMigrate)
    }

    pub fn as_str(&self) -> &str {
        match self {
            QemuRunState::Other(word) => word,
            known => RUN_STATE_NAMES
                .iter()
                .find(|(_, state)| state == known)
                .map_or("unknown", |(word, _)| word),
        }
    }

    /// The state that clients see.
    pub fn vm_state(&self) -> VmState {
        match self {
            QemuRunState::Running => VmState::Running,
            QemuRunState::PreLaunch => VmState::Starting,
            QemuRunState::Colo | QemuRunState::FinishMigrate | QemuRunState::InMigrate | QemuRunState::PostMigrate => {
                VmState::Migrating
            }
            QemuRunState::Shutdown => VmState::Stopping,
            QemuRunState::Other(_) => VmState::Unknown,
            _ => VmState::Paused,
        }
    }

    /// Why QEMU has paused the guest; `None` if it has not, or only as part of a start, a stop or a migration.
    pub fn pause_cause(&self) -> Option<PauseCause> {
        match self {
            QemuRunState::Paused => Some(PauseCause::Requested),
            QemuRunState::Suspended => Some(PauseCause::Suspended),
            QemuRunState::IoError => Some(PauseCause::IoError),
            QemuRunState::GuestPanicked => Some(PauseCause::GuestPanicked),
            QemuRunState::Watchdog => Some(PauseCause::Watchdog),
            QemuRunState::InternalError => Some(PauseCause::InternalError),
            QemuRunState::SaveVm | QemuRunState::RestoreVm => Some(PauseCause::Snapshot),
            QemuRunState::Debug => Some(PauseCause::Debugger),
            _ => None,
        }
    }
}

impl From<String> for QemuRunState {
    fn from(word: String) -> Self {
        let known = RUN_STATE_NAMES.iter().find(|(text, _)| *text == word);
        known.map_or(QemuRunState::Other(word), |(_, state)| state.clone())
    }
}

impl From<QemuRunState> for String {
    fn from(state: QemuRunState) -> Self {
        state.as_str().to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_have_one_word_everywhere() {
        for state in VmState::ALL {
            assert_eq!(serde_json::to_string(&state).unwrap(), format!("\"{state}\""));
        }
    }

    #[test]
    fn causes_have_one_word_everywhere() {
        for cause in PauseCause::ALL {
            assert_eq!(serde_json::to_string(&cause).unwrap(), format!("\"{cause}\""));
        }
    }

    #[test]
    fn every_word_of_qemu_is_kept_apart() {
        for (word, state) in RUN_STATE_NAMES {
            assert_eq!(QemuRunState::from(word.to_owned()), state);
            assert_eq!(state.as_str(), word);
            let pauses = state.vm_state() == VmState::Paused;
            assert_eq!(state.pause_cause().is_some(), pauses, "{word}");
        }
    }

    #[test]
    fn a_word_of_a_later_qemu_is_kept_and_claims_nothing() {
        let later = QemuRunState::from("levitating".to_owned());
        assert_eq!(later.as_str(), "levitating");
        assert_eq!(later.vm_state(), VmState::Unknown);
        assert_eq!(serde_json::to_string(&later).unwrap(), "\"levitating\"");
    }

    #[test]
    fn a_guest_that_has_shut_down_is_not_stopped_yet() {
        assert_eq!(QemuRunState::Shutdown.vm_state(), VmState::Stopping);
    }
}
