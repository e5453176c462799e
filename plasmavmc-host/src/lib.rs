//! One host of the cluster.
//!
//! ```text
//!   agent       the session, the loop of the VMs, networks, guests, migration
//!   devices     USB and PCI devices, also on a witness
//!   drives      the health of its drives
//!   leases      asks the voters for the lease of this host, and grants those of the others; also on a witness
//!   node        the service Node: what this host does for the API of any server
//!   operations  snapshot, revert, backup, restore, import, export; the scheduler of backup plans
//!   package     checks and installs a new version
//! ```
//! Must never: write without a session, or end a QEMU because the server stops.

#![deny(unsafe_code)]

pub mod agent;
pub mod devices;
mod drives;
pub mod leases;
pub mod node;
pub mod operations;
pub mod package;
mod program;
