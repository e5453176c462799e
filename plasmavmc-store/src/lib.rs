//! This server's access to ChainFire. [`plasmavmc_core::stored`] declares what is stored under which key.
//!
//! ```text
//!   write    sends a transaction
//!   change   decides, commits, retries
//!   cache    everything stored, followed live: the input of all decisions and answers
//!   engine   runs the operations of this host
//!   commits  how long transactions take
//!   compat   keeps what newer versions have stored, and writes nothing into a format it does not know
//! ```
//! Must never: write a value without comparing the revision that the decision was based on, guess the meaning of bytes
//! it cannot read, or keep a second source of truth beside the store.

#![forbid(unsafe_code)]

pub mod cache;
pub mod chain;
mod change;
pub mod clock;
mod commits;
mod compat;
mod engine;
pub mod failpoint;
#[cfg(any(test, feature = "testing"))]
pub mod link;
#[cfg(feature = "testing")]
pub mod loopback;
pub mod peers;
#[cfg(any(test, feature = "testing"))]
pub mod samples;
pub mod task;
pub mod write;

pub use cache::{Cache, CacheChange, CacheError, CacheStats, ChangeStream, ChangeStreamError, UnreadableEntry};
pub use change::{Store, StoreError};
pub use commits::{CommitLatency, TimedKv};
pub use compat::ForwardCompatKv;
pub use engine::{OperationEngine, ProgressReporter, RunningOperation, new_operation_id};
pub use plasmavmc_core::stored::{
    Alerts, AuditRecord, CallOutcome, ClusterConfig, DecisionId, DroppedImage, Entry, JoinTokenRecord, Key,
    KeyRotation, KeyRotationStep, Login, LoginKind, LoginOwner, MailConfig, PoolRecord, RequestRecord, SingletonId,
    Totp, User,
};
pub use plasmavmc_core::transaction::Transaction;
pub use write::{CommitReceipt, WriteError, commit, commit_with_timeout, kv_key};

/// The prefix of all our keys.
pub const KEY_PREFIX: &str = "/";

#[cfg(test)]
mod tests;
