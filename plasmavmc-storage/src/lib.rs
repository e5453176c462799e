//! Gets images from outside into a pool of this host, and keeps replicas of disks for VMs of other hosts ([`replicas`]).
//! Reads and writes the content of disks for backups ([`content`]), and calls the program that stores them ([`backups`]).
//!
//! ```text
//!   catalogue: name --> address --fetch--> file with the published checksum --import--> POOL/image-DIGEST
//! ```
//! Everything from outside is untrusted: mirrors, addresses, and above all the images themselves.
//!
//! Must never: know of the cluster's store or of placement, guess a format, or let the header of an image decide which
//! files of this host are read.

#![forbid(unsafe_code)]

pub mod backups;
pub mod catalogue;
pub mod ceph;
pub mod checksums;
pub mod content;
pub mod delta;
pub mod fetch;
pub mod import;
mod map;
pub mod nbd;
pub mod nfs;
pub mod replicas;
