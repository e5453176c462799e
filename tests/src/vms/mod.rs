//! The lifecycle of VMs.

pub mod adopt;
pub mod comeback;
pub mod life;
pub mod race;
