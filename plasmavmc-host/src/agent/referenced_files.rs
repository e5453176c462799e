//! Which of the files that VMs name by their path are on this host: kernels, and images for CD-ROMs. A VM whose host
//! died can be started here only if its files are here, so the heartbeats report them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::vms::files;
use plasmavmc_store::Cache;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Limits for the number of files and the length of their paths, because they are part of each heartbeat. VMs
/// that name other files are not leased.
const MAX_FILES: usize = 32;
const MAX_PATH_BYTES: usize = 255;
/// If the storage does not answer within this time, the previous result stays.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Files appear and disappear without notice, so they are checked at this interval. If VMs name other files than
/// before, the check happens at once.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct ReferencedFiles {
    referenced: BTreeSet<PathBuf>,
    present: Vec<PathBuf>,
    next_check: Option<Instant>,
    /// Held by the thread that checks the files, so that no second thread hangs with the same storage.
    check_permit: Arc<Semaphore>,
}

impl ReferencedFiles {
    pub fn new() -> Self {
        Self {
            referenced: BTreeSet::new(),
            present: Vec::new(),
            next_check: None,
            check_permit: Arc::new(Semaphore::new(1)),
        }
    }

    pub fn present(&self) -> &[PathBuf] {
        &self.present
    }

    /// Checks the files if it is time to. Returns whether the result has changed.
    pub async fn refresh(&mut self, cache: &Cache) -> bool {
        let mut referenced = cache.read(files::probed_paths);
        referenced.retain(|file| file.as_os_str().len() <= MAX_PATH_BYTES);
        let referenced: BTreeSet<PathBuf> = referenced.into_iter().take(MAX_FILES).collect();
        let is_due = self.next_check.is_none_or(|at| at <= Instant::now());
        if referenced == self.referenced && !is_due {
            return false;
        }
        let Ok(permit) = Arc::clone(&self.check_permit).try_acquire_owned() else {
            return false;
        };
        let paths = referenced.clone();
        let check = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            paths.into_iter().filter(|file| file.exists()).collect()
        });
        let Ok(Ok(present)) = tokio::time::timeout(CHECK_TIMEOUT, check).await else {
            return false;
        };
        (self.referenced, self.next_check) = (referenced, Some(Instant::now() + CHECK_INTERVAL));
        let is_new = self.present != present;
        self.present = present;
        is_new
    }
}
