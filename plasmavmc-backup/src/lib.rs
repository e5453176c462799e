//! Backups in a repository of restic's format.
//!
//! ```text
//!   server --Worker: frames on pipes-->   plasmavmc-backup   --rustic_core--> directory
//!                                                                        +--> REST server
//!                                                                        +--> rclone --> SFTP, S3
//! ```
//! The process can be killed when its target hangs, and gives back the memory of the index when it ends.
//!
//! One backup of a VM is one snapshot of restic's:
//!
//! ```text
//!   /about/README, vm.json, cluster.json, ...     small files
//!   /disks/NAME/GIB/MIB                           4 MiB of a disk from this offset on; blocks of zeros are left out
//! ```
//! Blocks are files, because restic takes a file that has not changed from the previous snapshot without reading it.
//!
//! Must never: leave a snapshot in the repository that lacks a block; create a repository unasked.

#![forbid(unsafe_code)]

mod backend;
mod error;
mod frame;
mod read;
mod rest;
mod serve;
mod worker;
mod write;

pub use error::BackupError;
pub use frame::{Backup, Frame, NewBackup, Request, Saved};
pub use serve::{expire, serve};
pub use worker::Worker;
