//! Why a machine did not do what was requested.

use std::time::Duration;

use super::phase::{Action, NotNow};
use crate::channel::SocketError;
use crate::guard_client::GuardClientError;
use crate::qga::QgaError;
use crate::qmp::{ConnectError, QmpError};
use crate::refused::Refused;
use crate::runtime::RuntimeError;

#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    #[error(transparent)]
    Layers(#[from] crate::layers::LayerError),
    /// The specification or the host does not allow it; nothing was created.
    #[error(transparent)]
    Refused(#[from] Refused),
    #[error(transparent)]
    Invalid(#[from] plasmavmc_types::Invalid),
    #[error("{action} is not possible now: {reason}")]
    NotNow { action: Action, reason: NotNow },
    #[error("{action} has to wait: {other} is under way")]
    Busy { action: Action, other: Action },
    #[error("{action} was given up: the VM is being killed")]
    Overtaken { action: Action },
    /// The action was not begun.
    #[error(
        "{action} needs the guest agent, which does not answer: see that it runs in the guest. If the guest hangs, \
         'plasmavmc vm reset' restarts it. Or use force, or set the VM's agent policy to none"
    )]
    AgentSilent {
        action: Action,
        #[source]
        source: QgaError,
    },
    /// The action was not begun.
    #[error("{action} needs a guest that can shut down: {problem}; {remedy}; or use force")]
    NoShutdown {
        action: Action,
        problem: String,
        remedy: String,
    },
    #[error("the guest did not power off within {:.2} s; it may still do so. Use force to end it now", within.as_secs_f32())]
    DidNotPowerOff { within: Duration },
    #[error("the guest did not release {device} within {} s; it stays plugged in", within.as_secs_f32())]
    NotReleased { device: String, within: Duration },
    #[error("{0}")]
    Migration(String),
    #[error("there is no {what} {name:?} in this VM")]
    NoSuchDevice { what: &'static str, name: String },
    #[error("there is a device called {name:?} already")]
    DeviceExists { name: String },
    #[error("{name} has {have_mb} MB; a disk only grows")]
    WouldShrink { name: String, have_mb: u64 },
    #[error("QEMU did not do it")]
    Qmp(#[from] QmpError),
    #[error("the guest agent did not do it")]
    Agent(#[from] QgaError),
    #[error("QEMU cannot be spoken to; it said: {said}")]
    Monitor {
        #[source]
        source: ConnectError,
        said: String,
    },
    #[error("QEMU ended before its guest was started; it said: {said}")]
    EndedAtStart { said: String },
    #[error("the process did not end within {} s of being killed: storage may hang", within.as_secs_f32())]
    NotDying { within: Duration },
    #[error(transparent)]
    GuardClient(#[from] GuardClientError),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Channel(#[from] SocketError),
    #[error("the machine is closed on this side")]
    Closed,
}

/// QEMU's messages about a command line that it would refuse again. Any other error may be temporary.
const REFUSALS: &[&str] = &[
    "CPU model",
    "unsupported machine type",
    "Invalid SMP CPUs",
    "invalid kernel header",
    "too old to load a ram disk",
    "without PVH ELF Note",
];

/// Whether QEMU exited at its start because of its command line: another attempt would fail in the same way.
pub fn is_refusal(said: &str) -> bool {
    REFUSALS.iter().any(|words| said.contains(words))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_qemu_refuses_is_told_from_what_may_go_by() {
        let table = [
            ("qemu-system-x86_64: unable to find CPU model 'nonsense'\n", true),
            ("qemu: invalid kernel header\n", true),
            ("", false),
            (
                "qemu-system-x86_64: cannot set up guest memory 'ram': Cannot allocate memory\n",
                false,
            ),
            ("qemu: could not load kernel '/nfs/k': Stale file handle\n", false),
        ];
        for (said, expected) in table {
            assert_eq!(is_refusal(said), expected, "{said}");
        }
    }
}
