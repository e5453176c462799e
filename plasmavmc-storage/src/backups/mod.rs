//! The client of the program `plasmavmc-backup`, and the protocol between the two.
//!
//! Only that program links the libraries that work on repositories.

mod error;
mod frame;
mod worker;

pub use error::BackupError;
pub use frame::{Frame, NewBackup, Request};
pub use plasmavmc_types::{Backup, Saved};
pub use worker::Worker;
