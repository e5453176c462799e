//! Whole clusters on this machine: real servers, real guards, real QEMUs, and clients of the public API.
//!
//! ```text
//!   Cluster ── Site          one directory; no process in it ever outlives the test
//!      │
//!      ├── Node h1           a plasmavmc-server on 127.A.B.1, its --dir, its log
//!      ├── Node h2 ...       on 127.A.B.2: no two clusters share addresses
//!      └── Client            the public API of one node, every call with a deadline
//! ```
//! Tests see only what operators see: the API, processes, and documented files. Nothing here sleeps for a fixed time:
//! [`until`] polls a condition up to a deadline.

pub mod access;
pub(crate) mod client;
pub(crate) mod formation;
mod images;
mod loopback;
pub(crate) mod namespaced;
pub(crate) mod node;
mod programs;
mod specs;
mod tls;
mod wait;

pub use crate::lab::sandbox::Sandbox;
pub use client::{Client, code_and_reason, describe_vm, is_finished, is_formed, is_outcome_unknown};
pub use images::{PUBLISHER_ADDRESS, Publisher, catalogue_entry, run_tool, small_images};
pub use loopback::{LoopbackCluster, with_cluster};
pub use namespaced::{NamespaceCluster, SHARED_POOL};
pub use node::Node;
pub use programs::{Programs, SERVER_ENV};
pub use specs::{bare_vm_request, debian_request, micro_in_network, micro_request, pool_disk, private_nic};
pub use wait::{report_elapsed, until};
