//! Notices a target that fails or hangs.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use plasmavmc_backup_protocol::BackupError;
use rustic_core::{ErrorKind, RusticError, RusticResult};

use crate::error::TARGET_TIMEOUT;
use crate::upload::Uploads;

/// What has happened at the target.
#[derive(Debug, Default)]
pub struct TargetWatchdog {
    /// A large file may take longer than the timeout, as long as it makes progress.
    pub uploads: Arc<Uploads>,
    /// The start times of the accesses in progress.
    in_flight: Mutex<Vec<Instant>>,
    /// rustic skips a file that it cannot save, and goes on.
    pub failed_write: Mutex<Option<BackupError>>,
    /// Whether any access of rustic has failed. Then its error says nothing about the repository itself.
    last_error: Mutex<Option<BackupError>>,
}

impl TargetWatchdog {
    /// The error that makes it pointless to continue, if any.
    pub fn fatal_error(&self) -> Option<BackupError> {
        let hangs = self.in_flight.lock().first().is_some_and(|begun| {
            begun.elapsed() > TARGET_TIMEOUT && !self.uploads.has_progressed_within(TARGET_TIMEOUT)
        });
        let failed = self.failed_write.lock().clone();
        failed.or(hangs.then_some(BackupError::Hangs(TARGET_TIMEOUT.as_secs())))
    }

    /// Blames the target for an error that has followed from one of its own.
    pub fn attribute_error(&self, error: BackupError) -> BackupError {
        match (error, self.last_error.lock().clone()) {
            (BackupError::Damaged(_), Some(failed)) => failed,
            (error, _) => error,
        }
    }

    pub fn take_last_error(&self) -> Option<BackupError> {
        self.last_error.lock().take()
    }

    pub fn track_access<T>(&self, access: impl FnOnce() -> T) -> T {
        let now = Instant::now();
        self.in_flight.lock().push(now);
        let done = access();
        let mut begun = self.in_flight.lock();
        if let Some(own) = begun.iter().position(|begun| *begun == now) {
            begun.remove(own);
        }
        done
    }

    /// Keeps the error, because rustic turns it into text.
    pub fn pass_to_rustic<T>(&self, outcome: Result<T, BackupError>) -> RusticResult<T> {
        outcome.map_err(|error| {
            let converted = RusticError::new(ErrorKind::Backend, error.to_string());
            *self.last_error.lock() = Some(error);
            converted
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_access_that_does_not_end_is_noticed() {
        let watch = TargetWatchdog::default();
        watch.track_access(|| assert_eq!(watch.fatal_error(), None));
        // A machine that has only just booted has no such instant.
        let Some(long_ago) = Instant::now().checked_sub(TARGET_TIMEOUT * 2) else {
            return;
        };
        watch.in_flight.lock().push(long_ago);
        watch.track_access(|| ());
        assert_eq!(watch.fatal_error(), Some(BackupError::Hangs(TARGET_TIMEOUT.as_secs())));
        std::io::copy(&mut watch.uploads.pace(&b"slow"[..]), &mut std::io::sink()).unwrap();
        assert_eq!(watch.fatal_error(), None);
    }
}
