//! The disks of one host.
//!
//! ```text
//!   pools       their directories, ids and free space, and whether they answer
//!               each kind (directory, nfs, ceph) has its client and its driver in one module
//!   fences      keeps the QEMUs of failed hosts away from NFS and Ceph
//!   content     reads and writes what a guest sees of a disk, and its checksums
//!   files       which other files of the host a VM may name
//!   firmware    the UEFI variables and the TPM state of a VM
//!   images      pulls, copies, scrubs and removes images
//!   replicas    one task for each VM that has a replica here
//!   layers      seals, merges and replaces the files of a disk;  locks: one at a time for each VM
//! ```
//! Must never: start or place a VM, or create a disk in place of one that is missing.

#![forbid(unsafe_code)]

pub mod backup_worker;
pub mod content;
pub mod context;
mod fences;
pub mod files;
pub mod firmware;
pub mod images;
pub mod layers;
pub mod locks;
pub mod pools;
pub mod replicas;
