//! The lifecycle of VMs.

pub mod adopt;
pub mod race;
