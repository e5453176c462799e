//! The possible failures of a command, and of a connection.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::refusal::ErrorReply;
use crate::answer::AnswerTooLarge;

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub enum CloseReason {
    /// QEMU exited, or replaced this client.
    #[error("QEMU closed its monitor")]
    Eof,
    #[error("the monitor connection was lost")]
    Io(#[source] io::Error),
    #[error("QEMU sent invalid QMP: {0}")]
    NotQmp(AnswerTooLarge),
    /// The last handle was dropped, or one of them closed the connection.
    #[error("the connection was closed by the server")]
    Released,
}

/// Why a command has no result.
#[derive(Debug, Clone, thiserror::Error)]
pub enum QmpError {
    #[error("cannot pass a file to QEMU: {0}")]
    File(String),
    /// Certainly not executed.
    #[error("QEMU refused {command}: {refusal}")]
    Refused { command: String, refusal: ErrorReply },
    /// Certainly not executed: QEMU was still busy with earlier commands, or did not read.
    #[error("{command} was not sent within {} s: QEMU is busy or hung", after.as_secs_f32())]
    NotSent { command: String, after: Duration },
    /// It may have been executed.
    #[error("QEMU did not respond to {command} within {} s; the command might still complete", after.as_secs_f32())]
    TimedOut { command: String, after: Duration },
    /// It may have been executed.
    #[error(
        "the VM is frozen because its host could not renew its lease in time, so {command} did not complete: check \
         the cluster status"
    )]
    Frozen { command: String },
    /// It may have been executed.
    #[error("the connection closed before QEMU responded to {command}, which might have been executed: {reason}")]
    Interrupted { command: String, reason: Arc<CloseReason> },
    /// Certainly not executed.
    #[error("{command} was not sent: {reason}")]
    Closed { command: String, reason: Arc<CloseReason> },
    /// Certainly not executed.
    #[error("the arguments of {command} are not a JSON object: {problem}")]
    BadArguments { command: String, problem: String },
    /// Certainly not executed.
    #[error("{command} is {bytes} bytes long; the limit is {limit}")]
    TooLong {
        command: String,
        bytes: usize,
        limit: usize,
    },
}
