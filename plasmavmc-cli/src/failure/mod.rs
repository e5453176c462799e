//! How a command fails: the error, a remedy, and an exit status that scripts can rely on.
//!
//! Must never: invent a rule or soften an error. The server's message and remedy are printed as they are.

mod answer;
mod remedies;
mod text;

use std::io;
use std::time::Duration;

use plasmavmc_proto::api::Operation;
use tonic::{Code, Status};

pub use answer::Answer;
pub use text::{LOG_IN, subject_of};

/// The exit statuses of the program. The table is part of the interface, and of `--help`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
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
    NoProgram = 127,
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

/// A server that was asked, and why it did not help.
#[derive(Debug, Clone)]
pub struct Tried {
    pub server: String,
    pub why: Why,
}

/// Why a request to one server failed.
#[derive(Debug, Clone)]
pub enum Why {
    /// Nothing was sent, because the user is not logged in there.
    NotLoggedIn,
    /// No connection: nothing was sent.
    NotReached(String),
    /// The connection broke, so it is unknown what the server did.
    Broken(String),
    /// No response in time.
    Silent(Duration),
    /// The server answered that it cannot do it now.
    Cannot(Answer),
}

/// Why a command did not do what the user asked for.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The command line, or a file that it names, is invalid.
    #[error("{0}")]
    Usage(String),
    /// A server refused the request.
    #[error("cannot {doing}: {}", answer.message)]
    Answered { doing: String, answer: Box<Answer> },
    /// A guest did not start a program.
    #[error("cannot {doing}: {}", answer.message)]
    NotStarted {
        doing: String,
        answer: Box<Answer>,
        exit: Exit,
    },
    /// No server could handle the request.
    #[error("cannot {doing}: no server available")]
    Nobody {
        doing: String,
        tried: Vec<Tried>,
        /// With this id the user can repeat the call without applying it twice.
        request_id: Option<String>,
    },
    /// An operation failed.
    #[error("{} {}: {}", operation.kind, subject_of(operation), text::end_of(operation))]
    Operation { operation: Box<Operation> },
    /// The command stopped waiting, but the operation continues.
    #[error("{} {} is still in progress after {}", operation.kind, subject_of(operation), text::round(*waited))]
    StillRunning {
        operation: Box<Operation>,
        waited: Duration,
    },
    /// VMs did not leave a host.
    #[error("host {host} still has {}{}: {}", text::vms(vms.len()), text::after(*waited), vms.join(", "))]
    StillThere {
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
    /// A VM runs, or was started, but did not get as far as the user wanted.
    #[error("{what}")]
    NotReached { vm: String, what: String, exit: Exit },
    /// Backups were not made or restored. The text says all.
    #[error("{what}")]
    Backups { what: String, exit: Exit },
    /// Ctrl-C.
    #[error("interrupted")]
    Interrupted { operation: Option<Box<Operation>> },
    #[error("not confirmed, nothing was done")]
    NotConfirmed,
    /// A stream broke off and could not be resumed.
    #[error("{doing} was interrupted: {why}")]
    BrokeOff { doing: String, why: String },
    #[error("cannot {doing}: {source}")]
    Io { doing: String, source: io::Error },
    /// `diff` found changes and has already printed them.
    #[error("{}", text::differences(*.0))]
    Differs(usize),
    /// `doctor` found problems and has already printed them.
    #[error("{0} of the checks failed")]
    Unhealthy(usize),
}

impl Failure {
    pub fn io(doing: impl Into<String>, source: io::Error) -> Self {
        Failure::Io {
            doing: doing.into(),
            source,
        }
    }

    /// A server's answer that is not what was asked for.
    pub fn refused(doing: impl Into<String>, status: &Status) -> Self {
        Failure::Answered {
            doing: doing.into(),
            answer: Box::new(Answer::of(status)),
        }
    }

    /// Changes the wording of the server's message.
    pub fn reworded(mut self, words: impl Fn(&str) -> String) -> Self {
        match &mut self {
            Failure::Answered { answer, .. } => {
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

    pub fn exit(&self) -> Exit {
        match self {
            Failure::Usage(_) => Exit::Usage,
            Failure::Answered { answer, .. } => exit_of(answer.code),
            Failure::Nobody { tried, .. } => exit_of_tried(tried),
            Failure::Operation { operation } => exit_of(text::code_of(operation)),
            Failure::StillThere { waited: None, .. } => Exit::Refused,
            Failure::StillRunning { .. } | Failure::StillThere { .. } => Exit::TimedOut,
            Failure::NotStarted { exit, .. } | Failure::NotReached { exit, .. } | Failure::Backups { exit, .. } => {
                *exit
            }
            Failure::Interrupted { .. } => Exit::Interrupted,
            Failure::BrokeOff { .. } => Exit::Unavailable,
            Failure::Differs(_) => Exit::Differs,
            // The reader closed our standard output, as `| head` does: this is not an error.
            Failure::Io { source, .. } if source.kind() == io::ErrorKind::BrokenPipe => Exit::Ok,
            Failure::NotConfirmed | Failure::Io { .. } | Failure::Upgrade { .. } | Failure::Unhealthy(_) => {
                Exit::Failed
            }
        }
    }
}

/// The one table that maps a server's code to an exit status.
pub fn exit_of(code: Code) -> Exit {
    match code {
        Code::Ok => Exit::Ok,
        Code::InvalidArgument | Code::OutOfRange => Exit::Usage,
        Code::NotFound => Exit::NotFound,
        Code::FailedPrecondition | Code::ResourceExhausted => Exit::Refused,
        Code::PermissionDenied | Code::Unauthenticated => Exit::Denied,
        Code::Unavailable => Exit::Unavailable,
        Code::DeadlineExceeded => Exit::TimedOut,
        Code::AlreadyExists | Code::Aborted => Exit::Conflict,
        Code::Cancelled | Code::Unknown | Code::Unimplemented | Code::Internal | Code::DataLoss => Exit::Failed,
    }
}

/// If a server was reached but did not answer, the status is "timed out", because the server may have executed the
/// call.
fn exit_of_tried(tried: &[Tried]) -> Exit {
    let is_late = |tried: &Tried| match &tried.why {
        Why::Silent(_) => true,
        Why::Cannot(answer) => answer.code == Code::DeadlineExceeded,
        Why::NotLoggedIn | Why::NotReached(_) | Why::Broken(_) => false,
    };
    let cannot = |tried: &Tried| matches!(&tried.why, Why::Cannot(answer) if answer.code == Code::Unavailable);
    if tried.iter().all(|tried| matches!(tried.why, Why::NotLoggedIn)) {
        Exit::Denied
    } else if tried.iter().any(is_late) && !tried.iter().any(cannot) {
        Exit::TimedOut
    } else {
        Exit::Unavailable
    }
}

#[cfg(test)]
mod tests;
