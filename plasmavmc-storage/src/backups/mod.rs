//! The client of the program `plasmavmc-backup`, and the protocol between the two.
//!
//! Only that program links the libraries that work on repositories.

mod error;
mod frame;
mod worker;

pub use error::BackupError;
pub use frame::{CHUNK_BYTES, FileEntry, NewBackup, WorkerFrame, WorkerRequest};
pub use plasmavmc_types::{Backup, BackupManifest};
pub use worker::BackupWorker;
