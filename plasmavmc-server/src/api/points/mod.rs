//! Snapshots, backups, imports and exports. A call only stores a job; the host that has the disks carries it out.
//!
//! ```text
//!   jobs        begins jobs, takes them up on their host, and starts those that plans want
//!   snapshots   the calls, and the jobs that take and revert them
//!   targets     targets and plans
//!   backups     the calls about backups, and the job that writes one
//!   restore     the jobs that bring disks back, to the VM or to a new one, and that test a backup
//!   settings    the cluster's own state in each backup
//!   transfer    disks that a client sends or reads
//! ```
//! Must never: stop a VM before everything that could refuse has been checked.

mod backups;
mod jobs;
mod restore;
mod settings;
mod snapshots;
mod targets;
pub(super) mod transfer;

use plasmavmc_core::code::Code;
use plasmavmc_core::lifecycle::Rejection;
use plasmavmc_storage::backup::BackupError;
use plasmavmc_types::{Invalid, ShortName, VmId};

pub use jobs::{DiskJob, run, schedule, task_of};

use super::{ApiError, Member};
use crate::chain::chain;
use crate::host_agent::disks::{Disks, DisksError};

pub(super) fn disks_of(place: &Member) -> Result<&Disks, ApiError> {
    place.disks.as_ref().ok_or(ApiError::Witness)
}

fn refused(code: Code, reason: &'static str, message: String) -> ApiError {
    ApiError::Rejected(Rejection {
        code,
        reason,
        message,
        operation: None,
        details: Vec::new(),
    })
}

fn name_in(field: &str, text: &str) -> Result<ShortName, ApiError> {
    ShortName::new(text).map_err(|invalid: Invalid| ApiError::Field {
        field: field.to_owned(),
        problem: format!("is an {invalid}"),
    })
}

/// The id that another server sends.
pub(super) fn vm_in(text: &str) -> Result<VmId, ApiError> {
    Ok(text.parse()?)
}

/// For people.
fn mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

impl From<BackupError> for ApiError {
    fn from(error: BackupError) -> Self {
        let (code, reason) = match error {
            BackupError::Address(_) | BackupError::NoRepository(_) => (Code::FailedPrecondition, "NO_REPOSITORY"),
            BackupError::WrongKey => (Code::FailedPrecondition, "WRONG_KEY"),
            BackupError::NoBackup(_) => (Code::NotFound, "BACKUP_NOT_FOUND"),
            // Not "unavailable": clients would ask the next server, for the same target.
            BackupError::Hangs(_) | BackupError::Target(_) => (Code::FailedPrecondition, "TARGET_FAILS"),
            BackupError::Damaged(_) => (Code::FailedPrecondition, "REPOSITORY_DAMAGED"),
            BackupError::Worker(_) => (Code::Internal, "WORKER_FAILED"),
        };
        refused(code, reason, error.to_string())
    }
}

impl From<DisksError> for ApiError {
    fn from(error: DisksError) -> Self {
        let (code, reason) = match error {
            DisksError::Rejected(rejection) => return rejection.into(),
            DisksError::Unsteady => (Code::Aborted, "DISKS_BUSY"),
            DisksError::NoRoom(..) => (Code::ResourceExhausted, "NO_ROOM"),
            _ => (Code::FailedPrecondition, "DISKS_FAIL"),
        };
        refused(code, reason, chain(&error))
    }
}
