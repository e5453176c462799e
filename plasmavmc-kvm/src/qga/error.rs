//! The possible failures of a command to the guest agent, described for the VM's owner.

use std::sync::Arc;
use std::time::Duration;

use crate::qmp::ErrorReply;

/// Why a command has no result.
#[derive(Debug, Clone, thiserror::Error)]
pub enum QgaError {
    /// Certainly not executed.
    #[error("the guest agent of {vm} is unreachable: QEMU is not connected to its channel")]
    NotConnected { vm: String },
    /// Certainly not executed.
    #[error(
        "the guest agent of {vm} did not respond within {:.2} s; check that qemu-guest-agent is running in the guest",
        after.as_secs_f32()
    )]
    Unresponsive { vm: String, after: Duration },
    /// Certainly not executed.
    #[error("the guest agent of {vm} is busy with {with}; {command} could not be sent within {} s", after.as_secs_f32())]
    Busy {
        vm: String,
        command: String,
        with: String,
        after: Duration,
    },
    /// It may have been executed.
    #[error("the guest agent of {vm} did not finish {command} within {} s; the command might still \
         complete", after.as_secs_f32())]
    TimedOut {
        vm: String,
        command: String,
        after: Duration,
    },
    /// It may have been executed.
    #[error(
        "the connection to the guest agent of {vm} was lost during {command}; the command might have been executed"
    )]
    Interrupted { vm: String, command: String },
    /// Certainly not executed.
    #[error("the guest agent of {vm} refused {command}: {refusal}")]
    Refused {
        vm: String,
        command: String,
        refusal: ErrorReply,
    },
    /// Certainly not executed.
    #[error("the guest agent of {vm} does not support {command}, or the command is disabled: {refusal}")]
    Unsupported {
        vm: String,
        command: String,
        refusal: ErrorReply,
    },
    /// Executed, but the response cannot be parsed.
    #[error("the guest agent of {vm} sent an invalid response to {command}")]
    InvalidResponse {
        vm: String,
        command: String,
        #[source]
        source: Arc<serde_json::Error>,
    },
    /// Executed, but the response was discarded.
    #[error("the guest agent of {vm} sent an oversized response to {command}")]
    ResponseTooLong { vm: String, command: String },
    /// The program was started, and has not ended as far as we know.
    #[error("the program {path:?} in {vm} timed out after {} s; it might still be running as process \
         {pid}", after.as_secs_f32())]
    StillRunning {
        vm: String,
        path: String,
        pid: i64,
        after: Duration,
    },
    /// The program was started, but the agent does not report how it ended.
    #[error("the program {path:?} in {vm} was started as process {pid}, but its result is unknown: {source}")]
    ResultUnknown {
        vm: String,
        path: String,
        pid: i64,
        #[source]
        source: Box<QgaError>,
    },
    /// Certainly not executed.
    #[error("invalid arguments for {command}: {problem}")]
    BadArguments { command: String, problem: String },
    /// Certainly not executed.
    #[error("the channel to the guest agent of {vm} was closed by the server")]
    Closed { vm: String },
}

impl QgaError {
    /// Whether a retry may help: the agent refused nothing, it only has not responded yet.
    pub(super) fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::NotConnected { .. }
                | Self::Unresponsive { .. }
                | Self::Busy { .. }
                | Self::TimedOut { .. }
                | Self::Interrupted { .. }
        )
    }

    /// Whether the agent has answered, though not with what was asked for.
    pub(super) fn agent_responded(&self) -> bool {
        matches!(
            self,
            Self::Refused { .. }
                | Self::Unsupported { .. }
                | Self::InvalidResponse { .. }
                | Self::ResponseTooLong { .. }
        )
    }
}
