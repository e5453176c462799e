//! This server's access to ChainFire. [`plasmavmc_core::stored`] declares what is stored under which key.
//!
//! ```text
//!   write    sends a transaction
//!   change   decides, commits, retries
//!   cache    everything stored, followed live: the input of all decisions and answers
//!   engine   runs the operations of this host
//!   commits  how long transactions take
//!   newer    keeps what newer versions have stored, and writes nothing into a format it does not know
//! ```
//! Must never: write a value without comparing the revision that the decision was based on, guess the meaning of bytes
//! it cannot read, or keep a second source of truth beside the store.

#![forbid(unsafe_code)]

pub mod cache;
pub mod chain;
mod change;
pub mod clock;
mod commits;
mod engine;
pub mod failpoint;
#[cfg(any(test, feature = "testing"))]
pub mod link;
mod newer;
pub mod peers;
#[cfg(any(test, feature = "testing"))]
pub mod samples;
pub mod task;
pub mod write;

pub use cache::{Cache, CacheError, Change, Changes, ChangesError, Figures, Unreadable};
pub use change::{Store, StoreError};
pub use commits::{CommitLatency, TimedKv};
pub use engine::{Engine, Reporter, Running, new_operation_id};
pub use newer::KeepsNewer;
pub use plasmavmc_core::stored::{
    Alerts, AuditRecord, CallOutcome, ClusterConfig, DecisionId, DroppedImage, Entry, Key, KeyChange, KeyStep, Login,
    LoginKind, LoginOwner, Mail, Request, TheCluster, Token, User,
};
pub use plasmavmc_core::transaction::Transaction;
pub use write::{Committed, WriteError, commit, commit_within, row};

/// The prefix of all our keys.
pub const ALL: &str = "/";

#[cfg(test)]
mod tests;
