//! ChainFire members as real processes, and a client that distinguishes "not done" from "perhaps done".

mod client;
mod fleet;
mod readiness;

pub use client::{Failure, Listing, MemberClient, WatchEnd, Watching};
pub use fleet::Fleet;
pub use readiness::{Expectation, await_agreement, disagreement};

/// Extra environment variables of a member.
pub type MemberEnv = Vec<(String, String)>;
