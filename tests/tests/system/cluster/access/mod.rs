//! Authentication and authorization.

pub mod floods;
pub mod hostile_disks;
pub mod identity;
pub mod rotate;
