//! The protocol between the program `plasmavmc-backup` and the server that starts it.
//!
//! It is a crate of its own, so that only that program links the libraries that work on repositories.

#![forbid(unsafe_code)]

mod error;
mod frame;

pub use error::BackupError;
pub use frame::{BLOCK_BYTES, CHUNK_BYTES, FileEntry, MAX_PAYLOAD_BYTES, NewBackup, WorkerFrame, WorkerRequest};
pub use plasmavmc_types::{Backup, BackupManifest};

/// A worker leaves this much room in the file system of its cache. With half of it left, the server empties the cache.
pub const CACHE_KEEP_FREE_BYTES: u64 = 1 << 30;

/// A repository chooses how much memory its key and its index take, so a process that reads one gets only a part of
/// the machine's. The index takes some hundred MB for each TB.
pub fn memory_limit_mb(machine_mb: u64) -> u64 {
    const MIN_MEMORY_MB: u64 = 2048;
    (machine_mb / 4).max(MIN_MEMORY_MB)
}
