//! The lifecycle of VMs.

pub mod boot;
pub mod conditions;
pub mod devices;
pub mod files;
pub mod hardware;
pub mod lifecycle;
pub mod ready;
pub mod restart;
pub mod rules;
pub mod visible;
pub mod volumes;
