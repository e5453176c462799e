//! How a command fails: the error, a remedy, and an exit status that scripts can rely on.
//!
//! Must never: invent a rule or soften an error. The server's message and remedy are printed as they are.

mod remedies;
mod response;
mod text;

use std::io;
use std::time::Duration;

use plasmavmc_proto::api::Operation;
use plasmavmc_types::Reason;
use tonic::{Code, Status};

pub use response::ErrorResponse;
pub use text::{OTHER_CLUSTER_KEY, operation_subject, with_reason};

/// The exit statuses of the program. The table is part of the interface, and of `--help`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitKind {
    Ok = 0,
    Failed = 1,
    Usage = 2,
    NotFound = 3,
    Refused = 4,
    Unavailable = 5,
    TimedOut = 6,
    Conflict = 7,
    /// `diff` found changes.
    Differs = 8,
    Denied = 9,
    /// The values that a shell uses for a program that cannot be executed, and for one that does not exist.
    NotExecutable = 126,
    ProgramNotFound = 127,
    /// The value that a shell uses for a program that Ctrl-C ended.
    Interrupted = 130,
}

/// The table as `--help` shows it.
pub const EXIT_STATUSES: &str = "\
Exit status:
  0  success
  1  failure
  2  invalid usage, or a value that the cluster rejects as invalid
  3  VM, image, host or operation not found
  4  refused in the current state: guest agent not responding, VM running, no host with capacity
  5  no server responded, or the cluster has no quorum
  6  timed out; the request may still complete
  7  conflict: the name already exists, or the object was modified concurrently
  8  diff found changes
  9  permission denied: you are not logged in, or your role lacks the permission";

/// A server that was tried, and why the attempt failed.
#[derive(Debug, Clone)]
pub struct FailedAttempt {
    pub server: String,
    pub cause: FailureCause,
}

/// Why a request to one server failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum FailureCause {
    /// Nothing was sent, because the user is not logged in there.
    #[error("you are not logged in to this server's cluster")]
    NotLoggedIn,
    /// Nothing was sent to the server of this machine, which would not know the user either.
    #[error(
        "you are not logged in. On a host, use sudo, or join the group plasmavmc ('sudo adduser NAME plasmavmc') and \
         start a new session"
    )]
    NeedsRoot,
    /// No connection: nothing was sent.
    #[error("{0}")]
    Unreachable(String),
    /// The connection broke, so it is unknown what the server did.
    #[error("connection lost: {0}")]
    ConnectionLost(String),
    /// No response in time.
    #[error("timed out after {}", text::format_rounded(*.0))]
    TimedOut(Duration),
    /// The server answered that it cannot do it now.
    #[error("{}", text::with_reason(&.0.message, &.0.reason))]
    Unavailable(ErrorResponse),
}

/// Why a command did not do what the user asked for.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The command line, or a file that it names, is invalid.
    #[error("{0}")]
    Usage(String),
    /// A server refused the request.
    #[error("cannot {action}: {}", answer.message)]
    Rejected { action: String, answer: Box<ErrorResponse> },
    /// A guest did not start a program.
    #[error("cannot {action}: {}", answer.message)]
    NotStarted {
        action: String,
        answer: Box<ErrorResponse>,
        exit_kind: ExitKind,
    },
    /// No server could handle the request.
    #[error("cannot {action}: no server available")]
    NoServerAvailable {
        action: String,
        tried: Vec<FailedAttempt>,
        /// With this id the user can repeat the call without applying it twice.
        request_id: Option<String>,
    },
    /// An operation failed.
    #[error("{} {}: {}", operation.kind, operation_subject(operation), text::failure_message(operation))]
    Operation { operation: Box<Operation> },
    /// The command stopped waiting, but the operation continues.
    #[error("{} {} is still in progress after {}", operation.kind, operation_subject(operation), text::format_rounded(*waited))]
    StillRunning {
        operation: Box<Operation>,
        waited: Duration,
    },
    /// The command stopped waiting, but the host of a running VM keeps trying to make a change.
    #[error("the settings of {vm} are saved, but not applied yet: {why}")]
    NotAppliedYet { vm: String, why: String },
    /// VMs did not leave a host.
    #[error("host {host} still has {}{}: {}", text::vm_count_text(vms.len()), text::waited_suffix(*waited), vms.join(", "))]
    DrainIncomplete {
        host: String,
        vms: Vec<String>,
        /// `None`: they cannot leave, however long one waits.
        waited: Option<Duration>,
    },
    #[error("the upgrade stopped at host {host}: {problem}")]
    Upgrade {
        host: String,
        problem: String,
        /// The upgrade has drained the host.
        is_drained: bool,
    },
    /// A VM is running or was started, but did not reach the requested milestone.
    #[error("{message}")]
    VmNotReady {
        vm: String,
        message: String,
        exit_kind: ExitKind,
    },
    /// A backup or restore failed. The text is the complete message.
    #[error("{message}")]
    Backups { message: String, exit_kind: ExitKind },
    /// Ctrl-C.
    #[error("interrupted")]
    Interrupted { operation: Option<Box<Operation>> },
    #[error("not confirmed, nothing was done")]
    NotConfirmed,
    /// A stream broke off and could not be resumed.
    #[error("{action} was interrupted: {why}")]
    StreamBroken { action: String, why: String },
    #[error("cannot {action}: {source}")]
    Io { action: String, source: io::Error },
    /// `diff` found changes and has already printed them.
    #[error("{}", text::difference_count_text(*.0))]
    Differs(usize),
    /// `doctor` found problems and has already printed them.
    #[error("{0} of the checks failed")]
    Unhealthy(usize),
}

impl Failure {
    pub fn io(action: impl Into<String>, source: io::Error) -> Self {
        Failure::Io {
            action: action.into(),
            source,
        }
    }

    /// Like `io`, for a cause that is not an error of the operating system.
    pub fn action_failed(action: impl Into<String>, why: impl ToString) -> Self {
        Self::io(action, io::Error::other(why.to_string()))
    }

    pub fn stream_broken(action: impl Into<String>, why: impl Into<String>) -> Self {
        let (action, why) = (action.into(), why.into());
        Failure::StreamBroken { action, why }
    }

    /// Wraps a server's error response.
    pub fn from_status(action: impl Into<String>, status: &Status) -> Self {
        Failure::Rejected {
            action: action.into(),
            answer: Box::new(ErrorResponse::from_status(status)),
        }
    }

    /// What a server would answer, when a plan has shown that already.
    pub fn refused(action: impl Into<String>, reason: Reason, message: String) -> Self {
        let code = Code::from(reason.code().grpc_number().cast_signed());
        let answer = ErrorResponse {
            reason: reason.as_str().to_owned(),
            ..ErrorResponse::from_status(&Status::new(code, message))
        };
        Failure::Rejected {
            action: action.into(),
            answer: Box::new(answer),
        }
    }

    /// Changes the wording of the server's message.
    pub fn map_message(mut self, words: impl Fn(&str) -> String) -> Self {
        match &mut self {
            Failure::Rejected { answer, .. } => {
                answer.message = words(&answer.message);
                for (field, _) in &mut answer.fields {
                    *field = words(field);
                }
            }
            Failure::Operation { operation } => {
                if let Some(error) = &mut operation.error {
                    error.message = words(&error.message);
                }
            }
            _ => {}
        }
        self
    }

    pub fn exit_kind(&self) -> ExitKind {
        match self {
            Failure::Usage(_) => ExitKind::Usage,
            Failure::Rejected { answer, .. } => exit_for_code(answer.code),
            Failure::NoServerAvailable { tried, .. } => exit_for_attempts(tried),
            Failure::Operation { operation } => exit_for_code(text::operation_error_code(operation)),
            Failure::DrainIncomplete { waited: None, .. } => ExitKind::Refused,
            Failure::StillRunning { .. } | Failure::NotAppliedYet { .. } | Failure::DrainIncomplete { .. } => {
                ExitKind::TimedOut
            }
            Failure::NotStarted { exit_kind, .. }
            | Failure::VmNotReady { exit_kind, .. }
            | Failure::Backups { exit_kind, .. } => *exit_kind,
            Failure::Interrupted { .. } => ExitKind::Interrupted,
            Failure::StreamBroken { .. } => ExitKind::Unavailable,
            Failure::Differs(_) => ExitKind::Differs,
            // The reader closed our standard output, as `| head` does: this is not an error.
            Failure::Io { source, .. } if source.kind() == io::ErrorKind::BrokenPipe => ExitKind::Ok,
            Failure::NotConfirmed | Failure::Io { .. } | Failure::Upgrade { .. } | Failure::Unhealthy(_) => {
                ExitKind::Failed
            }
        }
    }
}

/// The one table that maps a server's code to an exit status.
pub fn exit_for_code(code: Code) -> ExitKind {
    match code {
        Code::Ok => ExitKind::Ok,
        Code::InvalidArgument | Code::OutOfRange => ExitKind::Usage,
        Code::NotFound => ExitKind::NotFound,
        Code::FailedPrecondition | Code::ResourceExhausted => ExitKind::Refused,
        Code::PermissionDenied | Code::Unauthenticated => ExitKind::Denied,
        Code::Unavailable => ExitKind::Unavailable,
        Code::DeadlineExceeded => ExitKind::TimedOut,
        Code::AlreadyExists | Code::Aborted => ExitKind::Conflict,
        Code::Cancelled | Code::Unknown | Code::Unimplemented | Code::Internal | Code::DataLoss => ExitKind::Failed,
    }
}

/// If a server was reached but did not answer, the status is "timed out", because the server may have executed the
/// call.
fn exit_for_attempts(tried: &[FailedAttempt]) -> ExitKind {
    let timed_out = |tried: &FailedAttempt| match &tried.cause {
        FailureCause::TimedOut(_) => true,
        FailureCause::Unavailable(answer) => answer.code == Code::DeadlineExceeded,
        FailureCause::NotLoggedIn
        | FailureCause::NeedsRoot
        | FailureCause::Unreachable(_)
        | FailureCause::ConnectionLost(_) => false,
    };
    let cannot = |tried: &FailedAttempt| matches!(&tried.cause, FailureCause::Unavailable(answer) if answer.code == Code::Unavailable);
    if tried
        .iter()
        .all(|tried| matches!(tried.cause, FailureCause::NotLoggedIn | FailureCause::NeedsRoot))
    {
        ExitKind::Denied
    } else if tried.iter().any(timed_out) && !tried.iter().any(cannot) {
        ExitKind::TimedOut
    } else {
        ExitKind::Unavailable
    }
}

#[cfg(test)]
mod tests;
