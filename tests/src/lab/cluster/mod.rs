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
pub(crate) mod hosted;
mod images;
mod loopback;
pub(crate) mod node;
mod programs;
mod secure;
mod specs;
mod wait;

pub use crate::lab::site::Site;
pub use client::{Client, code_and_reason, describe, has_ended};
pub use hosted::{HostedCluster, SHARED_POOL};
pub use images::{PUBLISHER, Publisher, offer, run_tool, small_images};
pub use loopback::{Cluster, with_cluster};
pub use node::Node;
pub use programs::{Programs, SERVER_ENV, find_program};
pub use specs::{bare, card_in, debian, in_network, micro, pool_disk};
pub use wait::{measured, until};
