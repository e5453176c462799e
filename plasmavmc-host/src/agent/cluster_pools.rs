//! Follows the pools of the cluster, and offers them beside those of the configuration file.
//!
//! The accepted pools are also kept in a file: a restarted server needs them for its running VMs before it can read
//! the store.
//!
//! Must never: accept a directory that holds other files, which VMs could then read as images.

use std::collections::BTreeMap;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use futures::future::join_all;
use plasmavmc_core::pools::{desired_on_host, is_system_directory};
use plasmavmc_core::stored::RemoteStorage;
use plasmavmc_disks::pools::identity::{ExpectedPoolIds, METADATA_DIR, check_mounted, replace_synced};
use plasmavmc_disks::pools::remote::{RemoteConnection, RemotePool, ceph_client};
use plasmavmc_disks::pools::storage::{PROBE_TIMEOUT, RemoteStatus, StorageLocation, StorageMonitor};
use plasmavmc_disks::pools::{LocalPool, PoolMap};
use plasmavmc_kvm::layers::blocking_io;
use plasmavmc_store::PoolRecord;
use plasmavmc_types::{HostId, PoolName};
use tokio::time::timeout;

use super::AgentConfig;
use super::prepare::Provisioner;

const ACCEPTED_FILE: &str = "cluster-pools.json";

type Directories = BTreeMap<PoolName, PathBuf>;

#[derive(Debug)]
pub struct ClusterPools {
    state_dir: PathBuf,
    /// They take precedence over those of the cluster.
    configured: PoolMap,
    accepted: BTreeMap<PoolName, PoolRecord>,
    connections: BTreeMap<PoolName, RemoteConnection>,
    /// Why other pools are not accepted yet.
    pub problems: BTreeMap<PoolName, String>,
}

impl ClusterPools {
    /// A missing or damaged file is rebuilt from the store.
    pub fn load(config: &AgentConfig) -> Self {
        let bytes = fs::read(config.state_dir.join(ACCEPTED_FILE)).unwrap_or_default();
        Self {
            state_dir: config.state_dir.clone(),
            configured: config.pools.clone(),
            accepted: serde_json::from_slice(&bytes).unwrap_or_default(),
            connections: BTreeMap::new(),
            problems: BTreeMap::new(),
        }
    }

    /// All pools of this host.
    pub fn local_pools(&self) -> PoolMap {
        let accepted = self.accepted.iter().map(|(name, pool)| {
            let directory = self.directory(name, pool);
            let local = LocalPool {
                ceph: match &pool.remote {
                    Some(RemoteStorage::Ceph(source)) => Some(ceph_client(source, &directory)),
                    _ => None,
                },
                directory,
                is_shared: pool.is_shared,
            };
            (name.clone(), local)
        });
        accepted.chain(self.configured.clone()).collect()
    }

    fn directory(&self, name: &PoolName, pool: &PoolRecord) -> PathBuf {
        let default = || self.state_dir.join("pools").join(name.as_str());
        pool.directory.clone().unwrap_or_else(default)
    }

    /// An updated pool stays accepted, also if its new settings do not work: VMs may be running in it.
    fn is_accepted(&self, name: &PoolName, pool: &PoolRecord) -> bool {
        self.accepted.get(name).is_some_and(|known| known.is_same_pool(pool))
    }

    /// Connects to the storage servers of the accepted pools, before the store can be read.
    pub async fn connect_accepted(&mut self, storage: &StorageMonitor) {
        self.follow_connections(&self.accepted.clone(), storage).await;
    }

    /// Returns what users must know about storage that was not released.
    async fn follow_connections(
        &mut self,
        desired: &BTreeMap<PoolName, PoolRecord>,
        storage: &StorageMonitor,
    ) -> Vec<String> {
        let remote = |(name, pool): (&PoolName, &PoolRecord)| {
            Some(RemotePool {
                name: name.clone(),
                storage: pool.remote.clone()?,
                directory: self.directory(name, pool),
                claim: pool.claim.clone(),
            })
        };
        let desired: Vec<RemotePool> = desired.iter().filter_map(remote).collect();
        for pool in &desired {
            // The claim is new whenever a pool is added, so this is an update. Closing would give the storage up.
            if let Some(connection) = self.connections.get_mut(&pool.name)
                && connection.pool.claim == pool.claim
                && connection.pool != *pool
            {
                connection.update(pool.clone());
            }
        }
        let removed: Vec<_> = self
            .connections
            .extract_if(.., |_, it| !desired.contains(&it.pool))
            .collect();
        let (names, closing): (Vec<_>, Vec<_>) = removed.into_iter().map(|(name, it)| (name, it.close())).unzip();
        let closed = join_all(closing).await;
        for pool in desired {
            let entry = self.connections.entry(pool.name.clone());
            entry.or_insert_with(|| RemoteConnection::open(pool, storage));
        }
        // A pool that was never accepted could not be reached or marked, and the attempt to add it has said so.
        let accepted = names
            .iter()
            .zip(closed)
            .filter(|(name, _)| self.accepted.contains_key(*name));
        accepted.filter_map(|(_, released)| released.err()).collect()
    }

    /// Adds and removes pools as the store says. Returns whether anything has changed.
    pub async fn refresh(&mut self, host: HostId, provisioner: &Provisioner) -> bool {
        if provisioner.cache.wait_until_loaded(Duration::ZERO).await.is_err() {
            return false;
        }
        let mut desired = provisioner
            .cache
            .read(|view| {
                view.host_record(host)
                    .map(|_| desired_on_host(view, host, &self.accepted))
            })
            .unwrap_or_else(|| self.accepted.clone());
        desired.retain(|name, _| !self.configured.contains_key(name));
        for text in self.follow_connections(&desired, &provisioner.storage).await {
            provisioner.report_leftover(&text).await;
        }
        // A host reports a pool only when it knows whether it can use it.
        desired.retain(|name, pool| {
            let status = provisioner.storage.remote_status(&self.directory(name, pool));
            self.is_accepted(name, pool) || status != Some(RemoteStatus::Connecting)
        });
        let mut problems = BTreeMap::new();
        let pools = self.local_pools().into_iter();
        let mut taken: Directories = pools.map(|(name, pool)| (name, pool.directory)).collect();
        for (name, pool) in desired.iter().filter(|(name, pool)| !self.is_accepted(name, pool)) {
            taken.remove(name);
            match self.prepare(name, pool, taken.clone(), provisioner).await {
                Ok(()) => taken.extend([(name.clone(), self.directory(name, pool))]),
                Err(error) => problems.extend([(name.clone(), error.to_string())]),
            }
        }
        desired.retain(|name, _| !problems.contains_key(name));
        let mut has_changed = false;
        if desired != self.accepted {
            match self.save(&desired).await {
                Ok(()) => {
                    self.accepted = desired;
                    provisioner.pools().replace(self.local_pools());
                    has_changed = true;
                }
                Err(error) => {
                    let added = desired.into_keys().filter(|name| !self.accepted.contains_key(name));
                    problems.extend(added.map(|name| (name, format!("cannot write {ACCEPTED_FILE}: {error}"))));
                }
            }
        }
        has_changed |= problems != self.problems;
        self.problems = problems;
        has_changed
    }

    async fn prepare(
        &self,
        name: &PoolName,
        pool: &PoolRecord,
        others: Directories,
        provisioner: &Provisioner,
    ) -> io::Result<()> {
        let directory = self.directory(name, pool);
        let (state_dir, is_default) = (self.state_dir.clone(), pool.directory.is_none());
        if pool.remote.is_some() {
            // Its connection has created the directory.
            return match provisioner.storage.remote_status(&directory) {
                Some(RemoteStatus::Failed(why)) => Err(io::Error::other(why)),
                _ => Ok(()),
            };
        }
        let all = others.iter().chain([(name, &directory)]);
        let locations: Vec<_> = all
            .map(|(name, path)| StorageLocation::of_pool(name, path.clone()))
            .collect();
        let responds = provisioner.storage.check_responsive(&locations).await;
        responds.map_err(io::Error::other)?;
        let prepared = blocking_io(move || {
            fs::create_dir_all(state_dir.join("pools"))?;
            check_separate(&directory, &others, &state_dir)?;
            if is_default {
                return create_directory(&directory);
            }
            prepare_directory(&directory)
        });
        timeout(PROBE_TIMEOUT, prepared).await?
    }

    async fn save(&self, pools: &BTreeMap<PoolName, PoolRecord>) -> io::Result<()> {
        let removed = self
            .accepted
            .iter()
            .filter(|(name, pool)| !pools.get(name).is_some_and(|next| next.is_same_pool(pool)));
        let removed = removed.filter(|(name, _)| !self.configured.contains_key(name));
        let removed: Vec<PoolName> = removed.map(|(name, _)| name.clone()).collect();
        let (state_dir, bytes) = (self.state_dir.clone(), serde_json::to_vec(pools)?);
        blocking_io(move || {
            let ids = ExpectedPoolIds::new(&state_dir);
            removed.iter().try_for_each(|name| ids.forget(name))?;
            replace_synced(&state_dir.join(ACCEPTED_FILE), &bytes)
        })
        .await
    }
}

fn refusal(directory: &Path, problem: &str) -> io::Error {
    io::Error::other(format!("{} {problem}", directory.display()))
}

/// Without symbolic links, as far as the path exists.
fn real_path(path: &Path) -> PathBuf {
    let in_real_parent = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    path.canonicalize()
        .ok()
        .or_else(in_real_parent)
        .unwrap_or_else(|| path.to_owned())
}

/// In a second pool with the same files, the disks of VMs would look unused, and could be deleted.
fn check_separate(directory: &Path, others: &Directories, state_dir: &Path) -> io::Result<()> {
    let real = real_path(directory);
    // Bind mounts lead to the same directory by another real path.
    let inode = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    let overlaps = |other: &Path| {
        let other = real_path(other);
        other.starts_with(&real)
            || real.starts_with(&other)
            || inode(&real).is_some_and(|own| inode(&other) == Some(own))
    };
    if let Some((other, _)) = others.iter().find(|(_, other)| overlaps(other)) {
        return Err(refusal(directory, &format!("overlaps with pool {other}")));
    }
    if overlaps(state_dir) && real.parent() != Some(&real_path(&state_dir.join("pools"))) {
        return Err(refusal(directory, "overlaps with the data directory of the server"));
    }
    Ok(())
}

/// Others cannot list it. The program that converts an image runs as another user, and has to pass through.
fn create_directory(directory: &Path) -> io::Result<()> {
    match fs::DirBuilder::new().mode(0o711).create(directory) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            Err(refusal(directory, &format!("cannot be created: {error}")))
        }
        _ => Ok(()),
    }
}

/// Creates the directory, or checks that it holds nothing but a pool. May hang with its storage.
fn prepare_directory(directory: &Path) -> io::Result<()> {
    check_mounted(directory)?;
    let parent = directory.parent().unwrap_or(directory);
    let real = directory.canonicalize().or_else(|_| parent.canonicalize());
    let real = real.map_err(|_| refusal(parent, "does not exist: create or mount it"))?;
    if is_system_directory(&real) {
        return Err(refusal(directory, "leads into a system directory"));
    }
    create_directory(directory)?;
    let entries = fs::read_dir(directory).map_err(|error| refusal(directory, &format!("cannot be read: {error}")))?;
    let is_empty = entries.flatten().all(|entry| entry.file_name() == "lost+found");
    if is_empty || directory.join(METADATA_DIR).is_dir() {
        return Ok(());
    }
    Err(refusal(directory, "contains other files: choose an empty directory"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_to_another_pool_or_into_the_data_directory_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        for (link, target) in [("to-ssd", "ssd"), ("to-tls", "state/tls"), ("to-pools", "state/pools")] {
            fs::create_dir_all(path(target)).unwrap();
            std::os::unix::fs::symlink(path(target), path(link)).unwrap();
        }
        let others = [(PoolName::new("fast").unwrap(), path("ssd"))].into();
        let check = |name: &str| check_separate(&path(name), &others, &path("state")).map_err(|it| it.to_string());
        assert_eq!((check("hdd"), check("to-pools/new")), (Ok(()), Ok(())));
        for (name, expected) in [
            ("to-ssd", "pool fast"),
            ("to-ssd/new", "pool fast"),
            ("to-tls", "data directory"),
        ] {
            assert!(check(name).unwrap_err().contains(expected), "{name}");
        }
    }

    #[test]
    fn only_an_empty_directory_or_an_earlier_pool_is_accepted() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        for directory in ["disk/lost+found", "home/photos", "old/.plasmavmc", "old/debian"] {
            fs::create_dir_all(path(directory)).unwrap();
        }
        std::os::unix::fs::symlink("/etc", path("link")).unwrap();
        for name in ["disk", "old", "new"] {
            prepare_directory(&path(name)).unwrap();
            assert!(path(name).is_dir());
        }
        for (name, expected) in [
            ("home", "contains other files"),
            ("unmounted/vms", "does not exist"),
            ("link/plasmavmc-pool", "system directory"),
        ] {
            let error = prepare_directory(&path(name)).unwrap_err().to_string();
            assert!(error.contains(expected), "{name}: {error}");
        }
    }
}
