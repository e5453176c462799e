//! The durable log: entries, votes and positions of one member, on one disk.
//!
//! It guarantees that everything that was acknowledged exists after any crash, in order and unaltered, or the member
//! refuses to start. What must never happen: a log opens that is shorter than what was acknowledged; a read returns an
//! entry that was not written; unsynced data is acknowledged or applied.
//!
//! ```text
//! openraft ── store ── writer ──────▶ thread of raft-log: writev, fdatasync
//!   ▲                    ▲                                  │
//!   │                    └──────── next flush ─── flush ◀───┘
//!   └──── acknowledged ────────────────────────────┘ │
//!                                                    └──▶ watermark
//! ```
//!
//! The underlying log (`raft-log`) is safe only under conditions that these modules ensure:
//! - `payload`: a damaged byte must never look like a torn end, which `raft-log` silently drops;
//! - `watermark`: a log whose end is missing opens without an error, so its end position is also stored elsewhere;
//! - `open`: the member promises nothing before everything that was read is synced (again, if necessary);
//! - `writer`: the first error stops all writes; an acknowledged write is in the watermark first;
//! - `sync_gate`: entries are applied only after their sync, and the unsynced end is bounded;
//! - chunks are small, because the newest one is held in memory completely.
//!
//! Two things are not guaranteed. If a truncation is the very last record, a crash may undo it. This is harmless: the
//! truncation was never reported to anyone, since the leader only learns about later appends. And the last known commit
//! index is only a hint, which is written with the next append.

mod directory;
mod error;
mod faults;
mod flush;
mod membership;
mod open;
mod payload;
mod store;
mod sync_gate;
mod watermark;
mod writer;

pub use directory::FORMAT_VERSION;
pub use error::{LogFailure, LogFailureKind, OpenError, RollbackEvidence};
pub use membership::{LoggedMembership, MembershipTail};
pub use open::LogOptions;
pub use payload::MAX_ENTRY_BYTES;
pub use store::LogStore;
pub use sync_gate::SyncGate;
pub use writer::SyncObserver;
