//! The applied state of a member: the result of all committed log entries.
//!
//! ```text
//!  entry ──apply──► window (memory)                    reads, pages, snapshots: window over base
//!                   every version and change after     watches: the window's changes
//!                   the floor
//!                      │ flush, oldest first, whole entries
//!                      ▼
//!                   base (sled)
//!                   one row per key, as of the floor, with the log id it stands for
//! ```
//!
//! - Applying an entry only changes memory. Flushes are batched, do not delay writes, and merge repeated writes of a
//!   key into one.
//! - The window limits the history. After a restart the log is replayed from the floor, so that the same history is
//!   available again and watches resume.
//! - A scan of the base is not a snapshot. But only the flusher changes the base, in steps that the window covers: a
//!   reader that checks the window first, at a revision not below the floor, sees exactly one revision.
//!
//! What must never happen: a base is ahead of its entries or between two of them; a read uses a base whose rows do not
//! match its digest; the log is truncated beyond the last synced snapshot file, since sled's writes are not synced and
//! the base may have to be rebuilt.

mod apply;
mod base;
mod boundary;
mod machine;
mod open;
mod persist;
mod read;
mod row;
mod snapshot;
mod watch;
mod window;

pub use crate::types::CommandResult;
pub use apply::check_commands;
#[cfg(test)]
pub use boundary::EntryBoundary;
pub use machine::{StateMachine, encode_commands};
pub use open::{LogExtent, OpenReport, OpenedState, StateError, StateOptions, open};
pub use persist::FlushLimits;
pub use read::{AppliedPosition, AppliedState, PinnedRevision};
pub use row::{Row, StateDigest};
pub use snapshot::{SnapshotError, SnapshotFile, SnapshotReader, SnapshotStore, write_file as write_snapshot_file};

/// The highest feature level that this version supports. The version that adds a level also has to propose it, once
/// every member reports it as known.
///
/// Members skip unknown commands. So whatever a version adds to commands (a kind, an operation, a comparison) requires
/// a new level. Below that level, members that know the addition skip it too: otherwise the members would diverge.
pub const FEATURE_LEVEL: u32 = 1;
