//! Which of the files that VMs name by their path are on this host: kernels, and images for CD-ROMs. A VM whose host
//! died can be started here only if its files are here, so the heartbeats report them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::vms::opened;
use plasmavmc_store::Cache;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Limits for the number of files and the length of their paths, because they are part of a heartbeat every second. VMs
/// that name other files are not leased.
const MOST: usize = 32;
const MOST_BYTES: usize = 255;
/// If the storage does not answer within this time, the previous result stays.
const WITHIN: Duration = Duration::from_secs(2);
/// Files appear and disappear without notice, so they are checked at this interval. If VMs name other files than
/// before, the check happens at once.
const LOOK_EVERY: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct Files {
    named: BTreeSet<PathBuf>,
    present: Vec<PathBuf>,
    looks_at: Option<Instant>,
    /// Held by the thread that checks the files, so that no second thread hangs with the same storage.
    looking: Arc<Semaphore>,
}

impl Files {
    pub fn new() -> Self {
        Self {
            named: BTreeSet::new(),
            present: Vec::new(),
            looks_at: None,
            looking: Arc::new(Semaphore::new(1)),
        }
    }

    pub fn present(&self) -> &[PathBuf] {
        &self.present
    }

    /// Checks the files if it is time to. Returns whether the result has changed.
    pub async fn look(&mut self, cache: &Cache) -> bool {
        let mut named = cache.read(opened::files);
        named.retain(|file| file.as_os_str().len() <= MOST_BYTES);
        let named: BTreeSet<PathBuf> = named.into_iter().take(MOST).collect();
        let is_due = self.looks_at.is_none_or(|at| at <= Instant::now());
        if named == self.named && !is_due {
            return false;
        }
        let Ok(looking) = Arc::clone(&self.looking).try_acquire_owned() else {
            return false;
        };
        let wanted = named.clone();
        let look = tokio::task::spawn_blocking(move || {
            let _looking = looking;
            wanted.into_iter().filter(|file| file.exists()).collect()
        });
        let Ok(Ok(present)) = tokio::time::timeout(WITHIN, look).await else {
            return false;
        };
        (self.named, self.looks_at) = (named, Some(Instant::now() + LOOK_EVERY));
        let is_new = self.present != present;
        self.present = present;
        is_new
    }
}
