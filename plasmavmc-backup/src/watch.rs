//! Notices a target that fails or hangs.

use std::time::Instant;

use parking_lot::Mutex;
use plasmavmc_storage::backups::BackupError;
use rustic_core::RusticResult;

use crate::error::{PATIENCE, text_of};

/// What has happened at the target.
#[derive(Debug, Default)]
pub struct Watch {
    /// When the accesses began that have not ended.
    begun: Mutex<Vec<Instant>>,
    /// rustic skips a file that it cannot save, and goes on.
    pub failed_write: Mutex<Option<String>>,
    /// Whether any access has failed. Then an error says nothing about the repository itself.
    failed: Mutex<Option<String>>,
}

impl Watch {
    /// Why it is of no use to go on.
    pub fn problem(&self) -> Option<BackupError> {
        let hangs = self
            .begun
            .lock()
            .first()
            .is_some_and(|begun| begun.elapsed() > PATIENCE);
        let failed = self.failed_write.lock().clone().map(BackupError::Target);
        failed.or(hangs.then_some(BackupError::Hangs(PATIENCE.as_secs())))
    }

    /// Blames the target for an error that has followed from one of its own.
    pub fn explain(&self, error: BackupError) -> BackupError {
        match (error, self.failed.lock().clone()) {
            (BackupError::Damaged(_), Some(failed)) => BackupError::Target(failed),
            (error, _) => error,
        }
    }

    pub fn time<T>(&self, access: impl FnOnce() -> T) -> T {
        let now = Instant::now();
        self.begun.lock().push(now);
        let done = access();
        let mut begun = self.begun.lock();
        if let Some(own) = begun.iter().position(|begun| *begun == now) {
            begun.remove(own);
        }
        done
    }

    pub fn over<T>(&self, access: impl FnOnce() -> RusticResult<T>) -> RusticResult<T> {
        self.time(access)
            .inspect_err(|error| *self.failed.lock() = Some(text_of(error)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_access_that_does_not_end_is_noticed() {
        let watch = Watch::default();
        watch.time(|| assert_eq!(watch.problem(), None));
        // A machine that has only just booted has no such instant.
        let Some(long_ago) = Instant::now().checked_sub(PATIENCE * 2) else {
            return;
        };
        watch.begun.lock().push(long_ago);
        watch.time(|| ());
        assert_eq!(watch.problem(), Some(BackupError::Hangs(PATIENCE.as_secs())));
    }
}
