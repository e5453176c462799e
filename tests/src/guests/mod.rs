//! Tortures with real guests.

pub mod channel;
pub mod debian;
pub mod patch;
