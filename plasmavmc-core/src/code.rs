//! How refusals and failures are reported to programs: a gRPC status code and a reason.
//!
//! The numbers are those of gRPC, so that failed operations and failed calls use the same codes. This crate does not
//! depend on gRPC; it only uses its numbers.

use plasmavmc_types::OperationError;

/// The codes that decisions use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Code {
    DeadlineExceeded,
    NotFound,
    AlreadyExists,
    PermissionDenied,
    ResourceExhausted,
    /// The state of the VM or the cluster does not allow this; the same call fails again.
    FailedPrecondition,
    /// Another operation was in progress or interfered; the same call may succeed later.
    Aborted,
    Internal,
    Unavailable,
}

impl Code {
    /// The number in gRPC.
    pub const fn grpc_number(self) -> u32 {
        match self {
            Code::DeadlineExceeded => 4,
            Code::NotFound => 5,
            Code::AlreadyExists => 6,
            Code::PermissionDenied => 7,
            Code::ResourceExhausted => 8,
            Code::FailedPrecondition => 9,
            Code::Aborted => 10,
            Code::Internal => 13,
            Code::Unavailable => 14,
        }
    }

    /// An error of an operation with this code.
    pub fn error(self, reason: impl Into<String>, message: impl Into<String>) -> OperationError {
        OperationError {
            code: self.grpc_number(),
            reason: reason.into(),
            message: message.into(),
        }
    }
}
