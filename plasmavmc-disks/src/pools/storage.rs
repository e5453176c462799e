//! Checks whether the storage of a VM answers.
//!
//! A call to a file system whose server is gone may never return, and cannot be cancelled. So there is only one check
//! of each directory at a time, shared by all callers. While it hangs, callers get an answer at once. Only the VMs on
//! that storage wait.
//!
//! Must never: start a second check of a directory while one is running.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::try_join_all;
use parking_lot::Mutex;
use plasmavmc_core::disk_space::FilesystemSpace;
use plasmavmc_types::{DiskLocation, VmSpec};
use rustix::io::Errno;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::Pools;

/// Healthy storage answers much sooner.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Errors that the kernel returns when it stops waiting for a server.
const UNREACHABLE_ERRNOS: [Errno; 7] = [
    Errno::NOTCONN,
    Errno::TIMEDOUT,
    Errno::STALE,
    Errno::IO,
    Errno::HOSTDOWN,
    Errno::HOSTUNREACH,
    Errno::CONNREFUSED,
];

/// A directory, and its name in messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StorageLocation {
    pub directory: PathBuf,
    pub name: String,
}

/// A storage location does not respond.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{name} {problem}")]
pub struct StorageUnresponsive {
    name: String,
    problem: String,
}

/// What the last check of an NFS export or a Ceph pool has found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RemoteStatus {
    Connecting,
    Failed(String),
    Mounted,
    /// Without a manager, Ceph does not know its space.
    Ceph {
        space: Option<FilesystemSpace>,
        health: Option<String>,
    },
}

/// Directories that are being checked, or did not answer the last check.
#[derive(Debug, Clone, Default)]
pub struct StorageMonitor {
    probes: Arc<Mutex<BTreeMap<PathBuf, StorageProbe>>>,
    /// By the directory of the pool.
    pub(super) remote: watch::Sender<BTreeMap<PathBuf, RemoteStatus>>,
}

#[derive(Debug, Clone)]
struct StorageProbe {
    started_at: Instant,
    /// Since when it does not answer, if it does not.
    since: SystemTime,
    /// The previous check got no answer.
    was_unresponsive: bool,
    outcome: watch::Receiver<StorageProbeOutcome>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StorageProbeOutcome {
    Pending,
    /// With its free space, unless the directory is missing or cannot be read.
    Responded(Option<FilesystemSpace>),
    /// The kernel gave up on its server.
    Unreachable,
}

impl StorageUnresponsive {
    /// The text for a pool, as [`plasmavmc_types::HostInfo::pool_problem`] expects it.
    pub fn pool_warning(&self) -> String {
        match self.problem.starts_with("is unavailable: ") {
            true => self.to_string(),
            false => format!("{} is unavailable: it {}", self.name, self.problem),
        }
    }
}

impl StorageLocation {
    pub fn of_pool(pool: &plasmavmc_types::PoolName, directory: PathBuf) -> Self {
        let name = format!("pool {pool}");
        Self { directory, name }
    }
}

impl StorageProbe {
    fn is_unresponsive(&self) -> bool {
        match *self.outcome.borrow() {
            StorageProbeOutcome::Pending => self.was_unresponsive || self.started_at.elapsed() >= PROBE_TIMEOUT,
            StorageProbeOutcome::Responded(_) => false,
            StorageProbeOutcome::Unreachable => true,
        }
    }

    fn is_expired(&self) -> bool {
        *self.outcome.borrow() != StorageProbeOutcome::Pending && self.started_at.elapsed() >= PROBE_INTERVAL
    }
}

impl StorageMonitor {
    /// Waits until all these locations have responded, or one of them has timed out.
    pub async fn check_responsive(&self, locations: &[StorageLocation]) -> Result<(), StorageUnresponsive> {
        try_join_all(locations.iter().map(|location| self.space(location)))
            .await
            .map(drop)
    }

    /// The total and free space of a location, if it exists.
    pub async fn space(&self, location: &StorageLocation) -> Result<Option<FilesystemSpace>, StorageUnresponsive> {
        let mut remote = self.remote.subscribe();
        let settled = remote.wait_for(|all| all.get(&location.directory) != Some(&RemoteStatus::Connecting));
        let _ = timeout_at(Instant::now() + PROBE_TIMEOUT, settled).await.map(drop);
        self.space_if_connected(location).await
    }

    /// The same, but it does not wait for the first connection to a storage server.
    pub async fn space_if_connected(
        &self,
        location: &StorageLocation,
    ) -> Result<Option<FilesystemSpace>, StorageUnresponsive> {
        let silence = |problem| StorageUnresponsive {
            name: location.name.clone(),
            problem,
        };
        match self.remote_status(&location.directory) {
            Some(RemoteStatus::Failed(why)) => return Err(silence(format!("is unavailable: {why}"))),
            Some(RemoteStatus::Connecting) => return Err(silence("is unavailable: still connecting".to_owned())),
            _ => {}
        }
        let mut probe = self.probe(&location.directory);
        let ended = probe
            .outcome
            .wait_for(|outcome| *outcome != StorageProbeOutcome::Pending);
        let outcome = timeout_at(probe.started_at + PROBE_TIMEOUT, ended).await;
        match outcome.map(|ended| ended.map(|outcome| *outcome)) {
            Ok(Ok(StorageProbeOutcome::Responded(space))) => Ok(space),
            _ => {
                let since = humantime::format_rfc3339_seconds(probe.since);
                Err(silence(format!("has not responded since {since}")))
            }
        }
    }

    /// The same for the volumes of a pool, which may be in Ceph.
    pub async fn volume_space(
        &self,
        location: &StorageLocation,
    ) -> Result<Option<FilesystemSpace>, StorageUnresponsive> {
        const UNLIMITED: FilesystemSpace = FilesystemSpace {
            total_bytes: u64::MAX,
            free_bytes: u64::MAX,
        };
        let local = self.space(location).await?;
        Ok(match self.remote_status(&location.directory) {
            Some(RemoteStatus::Ceph { space, .. }) => space.or(Some(UNLIMITED)),
            _ => local,
        })
    }

    /// `None`: the directory belongs to no pool on NFS or Ceph.
    pub fn remote_status(&self, directory: &Path) -> Option<RemoteStatus> {
        self.remote.borrow().get(directory).cloned()
    }

    pub fn watch_remote(&self) -> watch::Receiver<BTreeMap<PathBuf, RemoteStatus>> {
        self.remote.subscribe()
    }

    /// Returns when one of these locations stops responding.
    pub async fn wait_unresponsive(&self, locations: &[StorageLocation]) -> StorageUnresponsive {
        loop {
            if let Err(silence) = self.check_responsive(locations).await {
                return silence;
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Whether one of these locations failed the last probe, and has not responded since. Starts a new probe if one is
    /// due.
    pub fn is_unresponsive(&self, locations: &[StorageLocation]) -> bool {
        let is_silent = |location: &StorageLocation| {
            let known = self
                .probes
                .lock()
                .get(&location.directory)
                .is_some_and(StorageProbe::is_unresponsive);
            let has_failed = matches!(self.remote_status(&location.directory), Some(RemoteStatus::Failed(_)));
            has_failed || known && self.probe(&location.directory).is_unresponsive()
        };
        locations.iter().any(is_silent)
    }

    /// Makes the storage of a directory hang until the returned sender is dropped.
    #[cfg(any(test, feature = "testing"))]
    pub fn simulate_hang(&self, directory: &Path) -> std::sync::mpsc::SyncSender<()> {
        let (hangs, server) = std::sync::mpsc::sync_channel(0);
        self.probe_with(directory, move |_| {
            let _ = server.recv();
            Err(Errno::NOENT)
        });
        hangs
    }

    /// Makes the first connection to the storage server of a directory take for ever.
    #[cfg(any(test, feature = "testing"))]
    pub fn simulate_connecting(&self, directory: &Path) {
        self.remote
            .send_modify(|all| drop(all.insert(directory.to_owned(), RemoteStatus::Connecting)));
    }

    fn probe(&self, directory: &Path) -> StorageProbe {
        // The kernel asks the server for this every time; it may answer other calls from its cache.
        self.probe_with(directory, filesystem_space)
    }

    fn probe_with(
        &self,
        directory: &Path,
        query: impl FnOnce(&Path) -> Result<FilesystemSpace, Errno> + Send + 'static,
    ) -> StorageProbe {
        let mut probes = self.probes.lock();
        let last = probes.get(directory);
        if let Some(probe) = last.filter(|probe| !probe.is_expired()) {
            return probe.clone();
        }
        let silent_since = last.map(|probe| probe.since);
        let (ends, outcome) = watch::channel(StorageProbeOutcome::Pending);
        let probe = StorageProbe {
            started_at: Instant::now(),
            since: silent_since.unwrap_or_else(SystemTime::now),
            was_unresponsive: silent_since.is_some(),
            outcome,
        };
        probes.insert(directory.to_owned(), probe.clone());
        let (probes, directory) = (Arc::clone(&self.probes), directory.to_owned());
        tokio::task::spawn_blocking(move || {
            let found = query(&directory);
            let mut probes = probes.lock();
            if found.is_err_and(|errno| UNREACHABLE_ERRNOS.contains(&errno)) {
                ends.send_replace(StorageProbeOutcome::Unreachable);
            } else {
                // A missing or unreadable directory is reported by the code that needs it.
                probes.remove(&directory);
                ends.send_replace(StorageProbeOutcome::Responded(found.ok()));
            }
        });
        probe
    }
}

/// The directories that hold the files of a VM on this host.
pub fn vm_locations(spec: &VmSpec, pools: &Pools) -> Vec<StorageLocation> {
    let images = spec.disk_locations().filter_map(|location| match location {
        DiskLocation::Volume { pool, .. } => Some((pools.directory(pool)?, format!("pool {pool}"))),
        DiskLocation::File { path } => parent_location(path),
    });
    let boot = spec.direct_boot.iter().flat_map(|boot| boot.host_files());
    let locations: BTreeMap<PathBuf, String> = images
        .chain(boot.filter_map(|(_, path)| parent_location(path)))
        .collect();
    let locations = locations
        .into_iter()
        .map(|(directory, name)| StorageLocation { directory, name });
    locations.collect()
}

fn parent_location(file: &Path) -> Option<(PathBuf, String)> {
    let directory = file.parent()?;
    Some((directory.to_owned(), format!("the storage of {}", directory.display())))
}

pub(crate) fn filesystem_space(path: &Path) -> Result<FilesystemSpace, Errno> {
    rustix::fs::statvfs(path).map(|found| usable_space(&found))
}

/// Blocks that the file system reserves are neither used nor free, as in the percentage of `df`.
fn usable_space(found: &rustix::fs::StatVfs) -> FilesystemSpace {
    let used = found.f_blocks.saturating_sub(found.f_bfree);
    FilesystemSpace {
        total_bytes: used.saturating_add(found.f_bavail).saturating_mul(found.f_frsize),
        free_bytes: found.f_bavail.saturating_mul(found.f_frsize),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn place(directory: &Path) -> StorageLocation {
        StorageLocation {
            directory: directory.to_owned(),
            name: "its pool nas".to_owned(),
        }
    }

    #[tokio::test]
    async fn a_look_that_hangs_is_shared_and_holds_up_nobody_else() {
        let (storage, directory) = (StorageMonitor::default(), tempfile::tempdir().unwrap());
        let (own, nas) = ([place(directory.path())], [place(&directory.path().join("nas"))]);
        storage.check_responsive(&own).await.unwrap();
        let (answer, server) = mpsc::sync_channel::<()>(0);
        storage.probe_with(&nas[0].directory, move |_| {
            let _ = server.recv();
            Err(Errno::TIMEDOUT)
        });
        assert!(!storage.is_unresponsive(&nas));
        let begun = Instant::now();
        let silence = storage.wait_unresponsive(&nas).await;
        assert!(
            silence
                .to_string()
                .starts_with("its pool nas has not responded since 2"),
            "{silence}"
        );
        assert!(begun.elapsed() < PROBE_TIMEOUT * 2);
        let begun = Instant::now();
        for _ in 0..1000 {
            assert_eq!(storage.check_responsive(&nas).await, Err(silence.clone()));
            storage.check_responsive(&own).await.unwrap();
        }
        assert!(storage.is_unresponsive(&nas) && !storage.is_unresponsive(&own));
        assert!(begun.elapsed() < PROBE_TIMEOUT);
        // The kernel gives up, which does not count as an answer; the next check gets one.
        drop(answer);
        assert!(storage.is_unresponsive(&nas));
        while storage.is_unresponsive(&nas) {
            tokio::task::yield_now().await;
        }
        storage.check_responsive(&nas).await.unwrap();
    }

    #[test]
    fn reserved_blocks_do_not_make_a_pool_look_full() {
        let mut found = rustix::fs::statvfs("/").unwrap();
        (found.f_frsize, found.f_blocks, found.f_bfree, found.f_bavail) = (4096, 250, 220, 30);
        let space = usable_space(&found);
        assert_eq!((space.total_bytes, space.free_bytes), (60 * 4096, 30 * 4096));
    }
}
