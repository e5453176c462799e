//! The errors of a call, with messages for its caller.

use super::Revision;

/// Why a call failed. Except for [`KvError::OutcomeUnknown`], nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KvError {
    #[error("the key must not be empty")]
    EmptyKey,
    #[error("the key is too long: {bytes} bytes (limit: {limit})")]
    KeyTooLong { bytes: usize, limit: usize },
    #[error("the value is too large: {bytes} bytes (limit: {limit}); keep large data elsewhere and store a reference")]
    ValueTooLarge { bytes: usize, limit: usize },
    #[error("the transaction has {ops} operations and comparisons (limit: {limit}); split it")]
    TxnTooManyOps { ops: usize, limit: usize },
    #[error("the transaction is too large: {bytes} bytes (limit: {limit}); split it")]
    TxnTooLarge { bytes: usize, limit: usize },
    #[error("a page of {requested} keys is too large (limit: {limit}); request smaller pages")]
    PageTooLarge { requested: usize, limit: usize },
    #[error("the continuation key is not under the prefix")]
    AfterOutsidePrefix,
    #[error(
        "revision {requested} is compacted: this member keeps history after revision {compacted}; read again without a revision"
    )]
    Compacted { requested: Revision, compacted: Revision },
    #[error("revision {requested} does not exist yet; the store is at {current}")]
    FutureRevision { requested: Revision, current: Revision },
    #[error(
        "the watch fell behind: it needs revision {needed}, history begins after {compacted}; \
         list again and restart the watch"
    )]
    SlowWatcher { needed: Revision, compacted: Revision },
    #[error("too many {what}: the limit is {limit}; try another member or raise the limit")]
    TooMany { what: &'static str, limit: usize },
    #[error("the write queue is full ({limit} pending); try again later")]
    Overloaded { limit: usize },
    #[error("no quorum: {reason}")]
    NoLeader { reason: String },
    #[error("timed out after {waited_ms} ms: {reason}; nothing was changed")]
    Timeout { waited_ms: u64, reason: String },
    #[error("the outcome is unknown: {reason}; check the current state before retrying")]
    OutcomeUnknown { reason: String },
    #[error("the disk of this member is full: {reason}; free up space and service resumes automatically")]
    DiskFull { reason: String },
    #[error("this member is unavailable: {reason}")]
    Unavailable { reason: String },
    #[error("the request is malformed: {reason}")]
    Malformed { reason: String },
    #[error("internal error: {reason}")]
    Internal { reason: String },
}

impl KvError {
    /// Words an error of the leader as the reason of a [`Self::NoLeader`].
    pub(crate) fn into_leader_problem(self) -> String {
        match self {
            Self::NoLeader { reason } => reason,
            Self::Unavailable { reason } => format!("the leader is unavailable: {reason}"),
            other => other.to_string(),
        }
    }

    /// Whether the write exceeds a limit, so that no retry can succeed.
    pub fn is_too_large(&self) -> bool {
        matches!(
            self,
            Self::ValueTooLarge { .. } | Self::TxnTooLarge { .. } | Self::TxnTooManyOps { .. }
        )
    }
}
