//! Keeps this host connected to an NFS export or a Ceph pool, and reports its state to the [`StorageMonitor`].
//!
//! The storage has a mark that names its owner. A second cluster would take our disks for unused, and delete them.
//!
//! Must never: offer storage that belongs to another owner, or a Ceph pool in which this host cannot fence.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::pools::ceph::{Ceph, CephError, config_text};
use plasmavmc_core::disk_space::FilesystemSpace;
use plasmavmc_core::stored::{CephSource, RemoteStorage};
use plasmavmc_kvm::argv::CephAccess;
use plasmavmc_kvm::layers::blocking_io;
use plasmavmc_kvm::pool_fs;
use plasmavmc_sandbox::nfs;
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::task;
use plasmavmc_types::PoolName;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::identity::{METADATA_DIR, replace_synced};
use super::storage::{RemoteStatus, StorageMonitor};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// These queries start Python.
const USAGE_INTERVAL: Duration = Duration::from_secs(30);
/// Each trial changes Ceph's map of OSDs.
const FENCE_TRIAL_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// For each step of a check. The first check runs eight programs, and on a busy host their sum says nothing about Ceph.
const STEP_TIMEOUT: Duration = Duration::from_secs(12);
/// From the range for documentation, so no client has it.
const TRIAL_ADDRESS: &str = "192.0.2.1:0/1";
const OWNER_OBJECT: &str = "plasmavmc";
const OWNER_KEY: &str = "owner";

/// A pool on a storage server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemotePool {
    pub name: PoolName,
    pub storage: RemoteStorage,
    pub directory: PathBuf,
    pub claim: String,
}

/// The checks of one pool, which end when this is dropped.
#[derive(Debug)]
pub struct RemoteConnection {
    pub pool: RemotePool,
    monitor: StorageMonitor,
    checks: AbortOnDropHandle<()>,
}

/// The client for a Ceph pool that has this local directory.
pub fn ceph_client(source: &CephSource, directory: &Path) -> Ceph {
    Ceph(CephAccess {
        pool: source.pool.clone(),
        user: source.user.clone(),
        config: directory.join("ceph.conf"),
    })
}

impl RemoteConnection {
    pub fn open(pool: RemotePool, monitor: &StorageMonitor) -> Self {
        // The checks begin before the pool is accepted.
        pool_fs::register(&pool.directory);
        pool.report(monitor, RemoteStatus::Connecting);
        let checks = task::spawn(pool.clone().run_checks(monitor.clone()));
        Self {
            pool,
            monitor: monitor.clone(),
            checks: AbortOnDropHandle::new(checks),
        }
    }

    /// Continues with other monitors or credentials. The pool keeps its mark, and its state until the next check.
    pub fn update(&mut self, pool: RemotePool) {
        self.checks = AbortOnDropHandle::new(task::spawn(pool.clone().run_checks(self.monitor.clone())));
        self.pool = pool;
    }

    /// Releases the storage of a pool that was removed, as far as it answers. An error says what to do about the
    /// mark, and continues a sentence that begins with the host.
    pub async fn close(self) -> Result<(), String> {
        self.checks.abort();
        let _ = self.checks.await;
        // The reports of this host wait for this, so only storage that has been answering gets the usual time.
        let limit = match self.monitor.remote_status(&self.pool.directory) {
            Some(RemoteStatus::Mounted | RemoteStatus::Ceph { .. }) => STEP_TIMEOUT,
            _ => RETRY_INTERVAL / 2,
        };
        self.monitor
            .remote
            .send_modify(|all| drop(all.remove(&self.pool.directory)));
        let released = timeout(2 * limit, self.pool.release(limit)).await;
        let released = released.unwrap_or(Err(io::ErrorKind::TimedOut.into()));
        released.map_err(|error| self.pool.describe_failed_release(&error))
    }
}

impl RemotePool {
    fn owner(&self) -> String {
        format!("pool {} ({})", self.name, self.claim)
    }

    /// How a person removes the mark.
    fn remedy(&self) -> String {
        match &self.storage {
            RemoteStorage::Nfs(_) => {
                format!("delete the file {METADATA_DIR}/{OWNER_KEY} in its directory plasmavmc-pool")
            }
            RemoteStorage::Ceph(source) => format!("run `rados -p {} rm {OWNER_OBJECT}`", source.pool),
        }
    }

    fn describe_failed_release(&self, error: &io::Error) -> String {
        let (name, storage, why, remedy) = (&self.name, &self.storage, error_chain(error), self.remedy());
        format!(
            "could not release the removed pool {name} ({why}). Unless another host did, {storage} is still marked \
             as used by this cluster. If you cannot add it as a pool again, {remedy}"
        )
    }

    fn check_owner(&self, found: &[u8]) -> io::Result<()> {
        if found == self.owner().as_bytes() {
            return Ok(());
        }
        let found: String = String::from_utf8_lossy(found)
            .chars()
            .filter(|it| !it.is_control())
            .take(150)
            .collect();
        let (storage, remedy) = (&self.storage, self.remedy());
        Err(io::Error::other(format!(
            "{storage} belongs to another cluster, as its {found}. If that cluster no longer uses it, {remedy}"
        )))
    }

    fn report(&self, monitor: &StorageMonitor, status: RemoteStatus) {
        let report = |all: &mut std::collections::BTreeMap<_, _>| {
            all.insert(self.directory.clone(), status.clone()) != Some(status)
        };
        monitor.remote.send_if_modified(report);
    }

    async fn run_checks(self, monitor: StorageMonitor) {
        let mut checks = CephChecks::default();
        loop {
            let checked = match (&self.storage, self.storage.problem()) {
                (_, Some((field, problem))) => Err(io::Error::other(format!("{field} {problem}"))),
                (RemoteStorage::Nfs(export), _) => self.check_nfs(export).await,
                (RemoteStorage::Ceph(source), _) => checks.run(&self, source).await,
            };
            let pause = if checked.is_ok() {
                CHECK_INTERVAL
            } else {
                RETRY_INTERVAL
            };
            self.report(
                &monitor,
                checked.unwrap_or_else(|error| RemoteStatus::Failed(error_chain(&error))),
            );
            sleep(pause).await;
        }
    }

    fn owner_file(&self) -> PathBuf {
        self.directory.join(METADATA_DIR).join(OWNER_KEY)
    }

    /// It waits while the NAS hangs, which the monitor notices by itself.
    async fn check_nfs(&self, export: &str) -> io::Result<RemoteStatus> {
        let (pool, export) = (self.clone(), export.to_owned());
        blocking_io(move || {
            nfs::ensure_mounted(&export, pool.directory.parent().unwrap_or(&pool.directory))?;
            pool.claim_export(&export)
        })
        .await?;
        Ok(RemoteStatus::Mounted)
    }

    /// Marks a mounted export as ours, unless it has an owner.
    fn claim_export(&self, export: &str) -> io::Result<()> {
        let file = self.owner_file();
        let claim = || {
            pool_fs::create_dir_all(&file.with_file_name(""), 0o711)?;
            replace_synced(&file, self.owner().as_bytes())
        };
        let found = match pool_fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => claim().and_then(|()| pool_fs::read(&file)),
            found => found,
        };
        let found = found.map_err(|error| {
            if pool_fs::is_refusal(&error) {
                return error;
            }
            io::Error::other(format!(
                "cannot write to {export} ({error}): export it with rw and no_root_squash"
            ))
        })?;
        self.check_owner(&found)
    }

    /// Removes our mark from an export. Other hosts do the same at the same time.
    fn unmark_export(&self) -> io::Result<()> {
        // Without this directory, the export is not mounted, and a missing mark proves nothing.
        pool_fs::read_dir(&self.directory).map(drop)?;
        let removed = match pool_fs::read(self.owner_file()) {
            Ok(found) if found == self.owner().as_bytes() => pool_fs::remove_file(self.owner_file()),
            other => other.map(drop),
        };
        match removed {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::StaleNetworkFileHandle
                ) =>
            {
                Ok(())
            }
            removed => removed,
        }
    }

    async fn release(&self, limit: Duration) -> io::Result<()> {
        let (pool, owner) = (self.clone(), self.owner().into_bytes());
        match &self.storage {
            RemoteStorage::Nfs(_) => {
                blocking_io(move || {
                    let released = pool.unmark_export();
                    nfs::unmount(pool.directory.parent().unwrap_or(&pool.directory)).and(released)
                })
                .await
            }
            RemoteStorage::Ceph(source) => {
                let ceph = ceph_client(source, &self.directory);
                let released = async {
                    if ceph.get(OWNER_OBJECT, OWNER_KEY).await? == Some(owner) {
                        ceph.remove_object(OWNER_OBJECT).await?;
                    }
                    Ok::<_, CephError>(())
                };
                let released = timeout(limit, released).await;
                pool_fs::remove_file(&ceph.0.config)?;
                released?.map_err(io::Error::other)
            }
        }
    }
}

/// When the checks of a Ceph pool have last succeeded.
#[derive(Debug, Default)]
struct CephChecks {
    fenced_at: Option<Instant>,
    usage: Option<(Instant, RemoteStatus)>,
}

impl CephChecks {
    async fn run(&mut self, pool: &RemotePool, source: &CephSource) -> io::Result<RemoteStatus> {
        let ceph = ceph_client(source, &pool.directory);
        let (config, text) = (ceph.0.config.clone(), config_text(&source.monitors, &source.key));
        let written = blocking_io(move || {
            pool_fs::create_dir_all(&config.with_file_name(""), 0o711)?;
            match pool_fs::read(&config) {
                Ok(found) if found == text.as_bytes() => Ok(()),
                _ => replace_synced(&config, text.as_bytes()),
            }
        });
        timeout(STEP_TIMEOUT, written).await??;
        let owner = self.connect(&ceph, pool).await.map_err(io::Error::other)?;
        pool.check_owner(&owner)?;
        match &self.usage {
            Some((at, status)) if at.elapsed() < USAGE_INTERVAL => Ok(status.clone()),
            _ => {
                let status = step(usage(&ceph)).await.map_err(io::Error::other)?;
                Ok(self.usage.insert((Instant::now(), status)).1.clone())
            }
        }
    }

    /// Returns the owner of the pool.
    async fn connect(&mut self, ceph: &Ceph, pool: &RemotePool) -> Result<Vec<u8>, CephError> {
        let owner = step(ceph.get(OWNER_OBJECT, OWNER_KEY)).await?;
        if self.fenced_at.is_none_or(|at| at.elapsed() > FENCE_TRIAL_INTERVAL) {
            step(Ceph::check_qemu_driver()).await?;
            step(ceph.blocklist(TRIAL_ADDRESS, Duration::from_secs(1))).await?;
            self.fenced_at = Some(Instant::now());
        }
        match owner {
            Some(owner) => Ok(owner),
            // The write would wait until there is space.
            None if step(ceph.is_full()).await? => Err(CephError::Full(ceph.0.pool.clone())),
            None => {
                step(ceph.set(OWNER_OBJECT, OWNER_KEY, pool.owner().as_bytes())).await?;
                Ok(step(ceph.get(OWNER_OBJECT, OWNER_KEY)).await?.unwrap_or_default())
            }
        }
    }
}

async fn step<T>(work: impl Future<Output = Result<T, CephError>>) -> Result<T, CephError> {
    timeout(STEP_TIMEOUT, work).await.map_err(|_| CephError::Unreachable)?
}

async fn usage(ceph: &Ceph) -> Result<RemoteStatus, CephError> {
    const MAX_HEALTH_BYTES: usize = 250;
    let (space, mut health) = tokio::try_join!(ceph.space(), ceph.health())?;
    // Also by a quota of objects, or by one full OSD.
    let is_full = health.contains("full") && ceph.is_full().await?;
    health.truncate(health.floor_char_boundary(MAX_HEALTH_BYTES));
    let space = space.map(|space| FilesystemSpace {
        free_bytes: if is_full { 0 } else { space.free_bytes },
        ..space
    });
    let health = (!health.starts_with("HEALTH_OK")).then_some(health);
    Ok(RemoteStatus::Ceph { space, health })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn a_mark_that_cannot_be_removed_is_an_error_with_the_remedy() {
        let root = tempfile::tempdir().unwrap();
        let point = root.path().join("nas");
        fs::create_dir(&point).unwrap();
        let pool = RemotePool {
            name: PoolName::new("nas").unwrap(),
            storage: RemoteStorage::Nfs("nas:/vms".to_owned()),
            directory: point.join("plasmavmc-pool"),
            claim: "ours".to_owned(),
        };
        // The export is not mounted.
        let text = pool.describe_failed_release(&pool.release(STEP_TIMEOUT).await.unwrap_err());
        assert!(text.contains("delete the file .plasmavmc/owner"), "{text}");

        fs::create_dir_all(&pool.directory).unwrap();
        pool.claim_export("nas:/vms").unwrap();
        for _ in 0..2 {
            pool.unmark_export().unwrap();
            assert!(!pool.owner_file().exists());
        }
    }

    #[test]
    fn a_link_in_place_of_the_owner_of_an_export_is_refused() {
        let (directory, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        pool_fs::register(directory.path());
        let pool = RemotePool {
            name: PoolName::new("nas").unwrap(),
            storage: RemoteStorage::Nfs("nas:/vms".to_owned()),
            directory: directory.path().to_owned(),
            claim: "ours".to_owned(),
        };
        pool.claim_export("nas:/vms").unwrap();
        // Whoever follows the link finds the right owner.
        let decoy = elsewhere.path().join(OWNER_KEY);
        fs::rename(pool.owner_file(), &decoy).unwrap();
        std::os::unix::fs::symlink(&decoy, pool.owner_file()).unwrap();
        let error = pool.claim_export("nas:/vms").unwrap_err().to_string();
        assert!(error.contains(".plasmavmc/owner is a symbolic link"), "{error}");
    }
}
