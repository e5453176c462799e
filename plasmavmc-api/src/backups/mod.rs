//! Backups. A call only stores an operation; the host that has the disks carries it out.
//!
//! ```text
//!   submit      stores an operation for the host that has the disks
//!   targets     adds and changes targets
//!   plans       creates and changes plans
//!   service     the calls about backups
//!   restore     what a restore creates or replaces
//!   settings    the cluster's own state in each backup
//!   take_over   what a take-over or a rehearsal would do
//!   watch       looks for other owners, and at the backups of another cluster
//! ```
//! Must never: stop a VM before everything that could refuse has been checked.

pub mod plans;
pub mod restore;
pub mod service;
pub mod settings;
pub mod submit;
mod take_over;
pub mod targets;
pub mod watch;

use plasmavmc_types::{ShortName, ValidationError};

use crate::ApiError;

pub fn parse_name(field: &str, text: &str) -> Result<ShortName, ApiError> {
    ShortName::new(text).map_err(|invalid: ValidationError| ApiError::invalid_field(field, format!("is an {invalid}")))
}

/// Formats a size for messages.
pub fn format_mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}
