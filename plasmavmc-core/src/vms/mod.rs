//! The lifecycle of VMs.

pub mod boot;
pub mod conditions;
pub mod devices;
pub mod lifecycle;
pub mod opened;
pub mod ready;
pub mod restart;
pub mod visible;
pub mod volumes;
