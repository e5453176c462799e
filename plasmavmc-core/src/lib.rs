//! The decision logic of the cluster, and nothing else.
//!
//! ```text
//!   view          what is stored, as one value: the input of everything here
//!   stored        all stored keys and values, declared once
//!   transaction   what is compared and what is written: the output
//!
//!   admission     whether a caller may create or change a VM or a network
//!   placement     which host a VM fits on, and why not the others
//!   plan          what the controller does
//!   reconcile     what a host does
//!   disks         what the owner of a VM's disks does
//!   session       the session and the heartbeats of a host
//!   leases        what hosts ask the voters, and what these grant
//!
//!   vms, failover, replicas, migration, snapshots, backups, images, pools, networks, environments, access,
//!   certificate, operations, ports, drives
//!                 the rules of each feature
//!   health, events, alerts, explain, audit
//!                 what users are told
//!   deletions     all that the cluster deletes by itself, and what allows it
//! ```
//!
//! Must never: do I/O, read a clock, draw random numbers, start a thread, iterate in hash order, or know
//! of gRPC, Raft or QEMU. `now` is an argument. The daemon and the simulator call the same functions, and
//! the same input gives the same decision on every host. `cargo xtask tidy` checks it.

#![forbid(unsafe_code)]

pub mod access;
pub mod admission;
pub mod alerts;
pub mod audit;
pub mod backups;
pub mod ceph;
pub mod certificate;
mod certificate_record;
pub mod deletions;
pub mod devices;
pub mod disk_space;
pub mod disks;
pub mod drives;
pub mod environments;
pub mod events;
pub mod explain;
pub mod failover;
pub mod firmware;
pub mod health;
pub mod images;
pub mod leases;
pub mod migration;
pub mod networks;
pub mod nfs;
pub mod operations;
pub mod pacing;
pub mod placement;
pub mod plan;
pub mod pools;
pub mod ports;
pub mod problem;
pub mod quorum;
pub mod reconcile;
pub mod replicas;
mod rotation;
pub mod session;
pub mod snapshots;
pub mod stored;
pub mod terms;
pub mod transaction;
mod values;
pub mod versions;
pub mod view;
pub mod vms;
pub mod voters;

#[cfg(test)]
mod samples;
