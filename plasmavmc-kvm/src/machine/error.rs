//! Why a machine did not do what was requested.

use std::time::Duration;

use super::phase::{MachineAction, PhaseError};
use crate::channel::SocketError;
use crate::guard_client::GuardClientError;
use crate::qga::QgaError;
use crate::qmp::{ConnectError, QmpError};
use crate::refused::PreflightError;
use crate::runtime::RuntimeError;

#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    #[error("cannot give QEMU a device of the host")]
    Device(#[source] std::io::Error),
    #[error(transparent)]
    Layers(#[from] crate::layers::LayerError),
    /// The specification or the host does not allow it; nothing was created.
    #[error(transparent)]
    Refused(#[from] PreflightError),
    #[error(transparent)]
    Invalid(#[from] plasmavmc_types::ValidationError),
    #[error("{action} is not possible now: {reason}")]
    InvalidState { action: MachineAction, reason: PhaseError },
    #[error("{action} is not possible while {other} is in progress")]
    Busy {
        action: MachineAction,
        other: MachineAction,
    },
    #[error("{action} was aborted: the VM is being killed")]
    Aborted { action: MachineAction },
    /// The action was not begun.
    #[error(
        "{action} requires the guest agent, which is not responding: check that it is running in the guest. If the \
         guest hangs, reset the VM. Or use force, or set the VM's agent policy to none"
    )]
    AgentUnresponsive {
        action: MachineAction,
        #[source]
        source: QgaError,
    },
    /// The action was not begun.
    #[error("{action} requires a guest that can shut down: {problem}; {remedy}; or use force")]
    CannotShutDown {
        action: MachineAction,
        problem: String,
        remedy: String,
    },
    #[error("the guest did not power off within {:.2} s; it might still be shutting down. Use force \
         to stop it now", timeout.as_secs_f32())]
    DidNotPowerOff { timeout: Duration },
    #[error("the guest did not release {device} within {} s; the device remains attached", timeout.as_secs_f32())]
    NotReleased { device: String, timeout: Duration },
    #[error("the guest did not release network card {name}; the card is disconnected, but remains attached")]
    CardNotReleased { name: String },
    #[error("{0}")]
    Migration(String),
    #[error("{kind} {name:?} not found in this VM")]
    NoSuchDevice { kind: &'static str, name: String },
    #[error("device {name:?} already exists")]
    DeviceExists { name: String },
    #[error("{name} is {have_mb} MiB; a disk cannot shrink")]
    WouldShrink { name: String, have_mb: u64 },
    #[error("QEMU command failed")]
    Qmp(#[from] QmpError),
    #[error("guest agent command failed")]
    Agent(#[from] QgaError),
    #[error("cannot connect to QEMU; its output: {output}")]
    Monitor {
        #[source]
        source: ConnectError,
        output: String,
    },
    #[error("QEMU exited before the guest started: {output}")]
    ExitedAtStart { output: String },
    #[error("the process did not exit within {} s of being killed: the storage might be unresponsive", timeout.as_secs_f32())]
    KillTimedOut { timeout: Duration },
    #[error(transparent)]
    GuardClient(#[from] GuardClientError),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Channel(#[from] SocketError),
    #[error("the server has closed its connection to the VM")]
    Closed,
}

/// QEMU's messages about a command line that it would refuse again. Any other error may be temporary.
const PERMANENT_ERRORS: &[&str] = &[
    "CPU model",
    "can't apply global",
    "support requested features",
    "unsupported machine type",
    "Invalid SMP CPUs",
    "invalid kernel header",
    "too old to load a ram disk",
    "without PVH ELF Note",
];

/// Whether QEMU exited at its start because of its command line: another attempt would fail in the same way.
pub fn is_permanent_error(output: &str) -> bool {
    PERMANENT_ERRORS.iter().any(|words| output.contains(words))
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
        for (output, expected) in table {
            assert_eq!(is_permanent_error(output), expected, "{output}");
        }
    }
}
