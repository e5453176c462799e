//! ChainFire members as real processes, and a client that distinguishes "not done" from "perhaps done".

mod client;
mod fleet;
mod readiness;

pub use client::{CallFailure, Listing, MemberClient, OpenWatch, WatchEnd};
pub use fleet::StoreCluster;
pub use readiness::{ExpectedCluster, await_agreement, state_divergence};

/// Extra environment variables of a member.
pub type MemberEnv = Vec<(String, String)>;
