//! Where the volumes of a pool are on this host. [`FileKind`] has the names of its files.
//!
//! Must never: let a volume's name lead out of its pool (a [`plasmavmc_types::ShortName`] has no slash and no dot, and
//! [`pool_fs`] refuses links); use a pool whose file system is not mounted.

pub mod ceph;
mod directory;
pub mod driver;
pub mod identity;
pub(crate) mod nfs;
pub mod remote;
pub mod storage;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::pools::ceph::Ceph;
use plasmavmc_kvm::argv::{ImageMedium, ResolvedImage};
use plasmavmc_kvm::pool_fs::{self, if_exists};
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::{
    Disk, DiskLocation, FileKind, PoolCapabilities, PoolId, PoolInfo, PoolName, VmId, VmSpec, Volume, is_file_of_vm,
};
use tokio::sync::watch;

use crate::pools::identity::{ExpectedPoolIds, PoolError};
use crate::pools::storage::StorageLocation;

/// A pool of this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalPool {
    pub directory: PathBuf,
    /// The same directory on every host that has a pool of this name.
    pub is_shared: bool,
    /// Set if the volumes are in Ceph. The directory then has only this host's copies of images and firmware state.
    pub ceph: Option<Ceph>,
}

impl LocalPool {
    fn capabilities(&self) -> PoolCapabilities {
        match self.ceph {
            Some(_) => PoolCapabilities::CEPH,
            None => PoolCapabilities::DIRECTORY,
        }
    }

    fn is_shared_directory(&self) -> bool {
        self.is_shared && self.capabilities().has_volume_files
    }
}

pub type PoolMap = BTreeMap<PoolName, LocalPool>;

/// The snapshot of an image in Ceph that disks are clones of.
pub(crate) const BASE_SNAPSHOT: &str = "base";

/// The pools of this host. They change when the cluster adds or removes one.
#[derive(Debug, Clone, Default)]
pub struct Pools {
    pools: watch::Sender<Arc<PoolMap>>,
    expected_ids: ExpectedPoolIds,
}

/// Result of a check of the pools.
#[derive(Debug, Default)]
pub struct AvailablePools {
    /// Available pools. A pool that is missing or not mounted is not offered.
    pub pools: Vec<PoolName>,
    /// The ids of those pools that are shared with other hosts.
    pub ids: BTreeMap<PoolName, PoolId>,
    /// Their directories and free space.
    pub locations: BTreeMap<PoolName, PoolInfo>,
    /// Why other pools are not available.
    pub warnings: Vec<String>,
}

impl AvailablePools {
    pub fn merge(&mut self, other: Self) {
        self.pools.extend(other.pools);
        self.ids.extend(other.ids);
        self.locations.extend(other.locations);
        self.warnings.extend(other.warnings);
    }
}

impl Pools {
    pub fn new(pools: PoolMap, state: &Path) -> Self {
        register(&pools);
        Self {
            pools: watch::Sender::new(Arc::new(pools)),
            expected_ids: ExpectedPoolIds::new(state),
        }
    }

    fn current(&self) -> Arc<PoolMap> {
        Arc::clone(&self.pools.borrow())
    }

    pub fn replace(&self, pools: PoolMap) {
        register(&pools);
        self.pools.send_replace(Arc::new(pools));
    }

    pub fn subscribe(&self) -> watch::Receiver<Arc<PoolMap>> {
        self.pools.subscribe()
    }

    /// Checks which pools are available, given the pools in which other hosts were seen, and the IDs that they report
    /// for their shared pools. May block on unresponsive storage.
    pub fn scan_available(&self, shared: &BTreeSet<PoolName>, peer_ids: &BTreeMap<PoolName, PoolId>) -> AvailablePools {
        let mut present = AvailablePools::default();
        for (name, pool) in self.current().iter() {
            if let Some(id) = peer_ids.get(name).filter(|_| pool.is_shared_directory())
                && let Err(error) = self.expected_ids.record(name, *id)
            {
                tracing::warn!(pool = %name, %error, "failed to record the pool ID");
            }
            let checked = match shared.contains(name) {
                true => self.expected_ids.ensure_id(name, &pool.directory).map(Some),
                false => self.expected_ids.verify_pool(name, &pool.directory),
            };
            match checked {
                Ok(id) => {
                    present.pools.push(name.clone());
                    present
                        .locations
                        .extend(pool_report(pool).map(|place| (name.clone(), place)));
                    let id = id.filter(|_| shared.contains(name));
                    present.ids.extend(id.map(|id| (name.clone(), id)));
                }
                Err(error) => present.warnings.push(error_chain(&error)),
            }
        }
        present
    }

    pub(crate) fn find(&self, pool: &PoolName) -> Result<LocalPool, PoolError> {
        let unknown = || PoolError::Unknown { pool: pool.clone() };
        self.current().get(pool).cloned().ok_or_else(unknown)
    }

    /// The directory of a pool that is mounted. May hang with its storage.
    pub fn mounted_dir(&self, pool: &PoolName) -> Result<PathBuf, PoolError> {
        let directory = self.find(pool)?.directory;
        self.expected_ids.verify_pool(pool, &directory)?;
        Ok(directory)
    }

    /// Whether a pool of this host is mounted. May hang with its storage.
    pub fn is_mounted(&self, pool: &PoolName) -> bool {
        self.mounted_dir(pool).is_ok()
    }

    /// Checks that all pools that a VM names are mounted. May hang with their storage.
    pub fn check_mounted(&self, spec: &VmSpec) -> Result<(), PoolError> {
        for name in spec.pools() {
            self.mounted_dir(name)?;
        }
        Ok(())
    }

    /// Prepares a pool for use: creates its id if it has none. May hang with its storage.
    pub fn ensure_id(&self, pool: &PoolName) -> Result<(), PoolError> {
        self.expected_ids.ensure_id(pool, &self.find(pool)?.directory).map(drop)
    }

    /// The directories of the pools that contain these volumes.
    pub fn volume_locations(&self, volumes: &BTreeSet<Volume>) -> Vec<StorageLocation> {
        let pools: BTreeSet<&PoolName> = volumes.iter().map(|volume| &volume.pool).collect();
        pools.into_iter().filter_map(|pool| self.location(pool)).collect()
    }

    /// Removes everything that a deleted VM left in any pool: partial disks from crashes, and volumes that it had
    /// earlier.
    pub fn remove_vm_files(&self, vm: VmId) {
        for (name, pool) in self.current().iter() {
            if let Err(error) = remove_vm_files_in(&pool.directory, vm) {
                tracing::debug!(pool = %name, %vm, %error, "skipping the pool in the cleanup of a deleted VM");
            }
        }
    }

    pub fn directory(&self, pool: &PoolName) -> Option<PathBuf> {
        Some(self.current().get(pool)?.directory.clone())
    }

    /// A pool that this host does not have counts as a directory.
    pub fn capabilities(&self, pool: &PoolName) -> PoolCapabilities {
        self.current()
            .get(pool)
            .map_or(PoolCapabilities::DIRECTORY, LocalPool::capabilities)
    }

    pub fn ceph(&self, pool: &PoolName) -> Option<Ceph> {
        self.current().get(pool)?.ceph.clone()
    }

    /// The pool in whose directory a file is.
    pub fn pool_of_file(&self, file: &Path) -> Option<PoolName> {
        let directory = file.parent()?;
        Some(self.locations().find(|(_, place)| place.directory == directory)?.0)
    }

    /// The directory of a pool, with its name for messages.
    pub fn location(&self, pool: &PoolName) -> Option<StorageLocation> {
        Some(StorageLocation::of_pool(pool, self.directory(pool)?))
    }

    fn all(&self) -> impl Iterator<Item = (PoolName, LocalPool)> + use<> {
        Arc::unwrap_or_clone(self.current()).into_iter()
    }

    /// All pools, with their directories.
    pub fn locations(&self) -> impl Iterator<Item = (PoolName, StorageLocation)> + use<> {
        self.all()
            .map(|(name, pool)| (name.clone(), StorageLocation::of_pool(&name, pool.directory)))
    }

    /// Each pool separately, with its directory.
    pub fn split_by_pool(&self) -> impl Iterator<Item = (StorageLocation, Self)> {
        self.all().map(|(name, pool)| {
            let place = StorageLocation::of_pool(&name, pool.directory.clone());
            let alone = Self {
                pools: watch::Sender::new(Arc::new([(name, pool)].into())),
                expected_ids: self.expected_ids.clone(),
            };
            (place, alone)
        })
    }

    /// Directories that are configured as shared, whether or not the probe has confirmed it.
    pub fn shared(&self) -> impl Iterator<Item = (PoolName, PathBuf)> + use<> {
        let shared = self.all().filter(|(_, pool)| pool.is_shared_directory());
        shared.map(|(name, pool)| (name, pool.directory))
    }

    pub fn is_shared(&self, pool: &PoolName) -> bool {
        self.current().get(pool).is_some_and(|pool| pool.is_shared)
    }

    /// The directories of shared pools that hold disks to which the VM writes.
    pub fn writable_shared_dirs(&self, spec: &VmSpec) -> Vec<PathBuf> {
        let is_below = |name: &PoolName| {
            let mut written = spec.disks.iter().filter(|disk| !disk.read_only);
            written.any(|disk| matches!(&disk.location, DiskLocation::Volume { pool, .. } if pool == name))
        };
        let below = self.shared().filter(|(name, _)| is_below(name));
        below.map(|(_, directory)| directory).collect()
    }

    /// Every volume that a VM names, with its path here; `made` are the volumes that were created for it. Volumes in
    /// unknown pools are left out: the code that needs such a volume reports the error, with the field's name. May hang
    /// with the pools' storage.
    pub fn resolve_paths(&self, vm: VmId, spec: &VmSpec, made: &BTreeSet<Volume>) -> Vec<ResolvedImage> {
        let own = spec.own_volumes();
        let locations: BTreeSet<&DiskLocation> = spec.disk_locations().collect();
        let place = |location: &DiskLocation| {
            let DiskLocation::Volume { pool, volume } = location else {
                return None;
            };
            let LocalPool { directory, ceph, .. } = self.find(pool).ok()?;
            let volume = Volume {
                pool: pool.clone(),
                volume: volume.clone(),
            };
            // A volume that was created for the VM stays its own, even if the VM only reads it now.
            let file = match own.contains(&volume) || made.contains(&volume) {
                true => match previous_volume_owner(spec, &volume).filter(|_| !made.contains(&volume)) {
                    // The file keeps the old VM's id until the volume is taken over.
                    Some(from) if ceph.is_none() && !directory.join(volume.file_name(vm)).exists() => {
                        volume.file_name(from)
                    }
                    _ => volume.file_name(vm),
                },
                false if ceph.is_some() => format!("{}@{BASE_SNAPSHOT}", volume.volume),
                false => volume.volume.to_string(),
            };
            Some(ResolvedImage {
                location: location.clone(),
                path: directory.join(file),
                medium: ImageMedium::File,
                layers: Vec::new(),
                ceph: ceph.map(|ceph| ceph.0),
            })
        };
        locations.into_iter().filter_map(place).collect()
    }
}

fn register(pools: &PoolMap) {
    for pool in pools.values() {
        pool_fs::register(&pool.directory);
    }
}

fn previous_volume_owner(spec: &VmSpec, volume: &Volume) -> Option<VmId> {
    let has_volume = |disk: &&Disk| disk.own_volume().as_ref() == Some(volume);
    spec.disks.iter().find(has_volume)?.kept_from
}

/// Paths that are too long for a heartbeat are not reported.
fn pool_report(pool: &LocalPool) -> Option<PoolInfo> {
    let directory = &pool.directory;
    let space = storage::filesystem_space(directory).ok()?;
    (directory.as_os_str().len() <= 255).then(|| PoolInfo {
        directory: directory.clone(),
        free_mb: space.free_bytes >> 20,
        size_mb: space.total_bytes >> 20,
        is_declared_shared: pool.is_shared,
        health: None,
        nfs_client: directory
            .parent()
            .filter(|_| pool.is_shared)
            .and_then(crate::pools::nfs::client_name),
    })
}

/// Removes every file with the id of a VM in its name, including partial ones, and the state of its TPM.
pub fn remove_vm_files_in(directory: &Path, vm: VmId) -> io::Result<()> {
    for entry in pool_fs::read_dir(directory)? {
        let entry = entry?;
        if is_file_of_vm(&entry.file_name().to_string_lossy(), vm) {
            // This removes a plain file, too. Another host may have removed it already.
            if_exists(pool_fs::remove_dir_all(entry.path()))?;
        }
    }
    // Also if nothing was found: a power cut would bring back what an earlier step has removed and not synced.
    pool_fs::open(directory)?.sync_all()
}

/// Removes the directory of [`replica_meta_dir`] from a pool, unless another host has.
pub fn remove_replica_meta_in(directory: &Path, vm: VmId) -> io::Result<()> {
    let path = directory.join(FileKind::ReplicaMeta.name(vm, ""));
    if_exists(pool_fs::remove_dir_all(path)).map(drop)
}

/// The directory with the metadata of this host's replica, and the monitor sockets of its storage daemons. It stays in
/// its pool when disks are added and removed. May hang with the storage.
pub fn replica_meta_dir(pools: &Pools, vm: VmId, spec: &VmSpec) -> Option<PathBuf> {
    let own = spec.own_pools();
    let path = |pool: &PoolName| Some(pools.directory(pool)?.join(FileKind::ReplicaMeta.name(vm, "")));
    let local = pools.locations().map(|(pool, _)| pool);
    let local: Vec<PoolName> = local.filter(|pool| !pools.is_shared(pool)).collect();
    own.iter()
        .chain(&local)
        .filter_map(path)
        .find(|path| path.exists())
        .or_else(|| path(own.first()?))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use plasmavmc_types::{BackingImage, Cdrom, Disk, ShortName, VmName, VmSpecFields};
    use uuid::Uuid;

    use super::*;

    fn volume(pool: &str, volume: &str) -> DiskLocation {
        DiskLocation::Volume {
            pool: PoolName::new(pool).unwrap(),
            volume: ShortName::new(volume).unwrap(),
        }
    }

    fn disk(name: &str, pool: &str) -> Disk {
        Disk::new(ShortName::new(name).unwrap(), volume(pool, name), 8)
    }

    fn spec(disks: Vec<Disk>) -> VmSpec {
        let mut fields = VmSpecFields::new(VmName::new("vm").unwrap(), 1, 64);
        fields.disks = disks;
        VmSpec::new(fields).unwrap()
    }

    #[test]
    fn a_volume_belongs_to_its_vm_and_an_image_to_all() {
        let place = tempfile::tempdir().unwrap();
        let name = PoolName::new("default").unwrap();
        let pool = LocalPool {
            ceph: None,
            directory: place.path().join("pool"),
            is_shared: false,
        };
        let directory = pool.directory.clone();
        fs::create_dir(&directory).unwrap();
        let pools = Pools::new(BTreeMap::from([(name, pool)]), place.path());
        let (one, two) = (VmId::from_uuid(Uuid::from_u128(1)), VmId::from_uuid(Uuid::from_u128(2)));
        let mut iso = disk("iso", "default");
        iso.read_only = true;
        let spec = spec(vec![disk("root", "default"), iso, disk("data", "unknown")]);
        let files = |vm, made: &BTreeSet<Volume>| {
            let placed = pools.resolve_paths(vm, &spec, made).into_iter();
            let files = placed.map(|image| image.path.strip_prefix(&directory).unwrap().to_owned());
            files.collect::<Vec<PathBuf>>()
        };
        let of = |name: &str, vm| PathBuf::from(format!("{name}.{vm}"));
        assert_eq!(files(one, &BTreeSet::new()), [PathBuf::from("iso"), of("root", one)]);
        assert_eq!(files(two, &BTreeSet::new()), [PathBuf::from("iso"), of("root", two)]);
        let iso = disk("iso", "default").own_volume().unwrap();
        assert_eq!(files(one, &[iso].into()), [of("iso", one), of("root", one)]);

        // Removing a VM removes its own files, and no others.
        for file in [of("root", one), of("root", two), "iso".into()] {
            fs::write(directory.join(file), "").unwrap();
        }
        fs::write(directory.join(format!(".old.{one}.partial.3")), "").unwrap();
        fs::create_dir(directory.join(format!("tpm.{one}.state"))).unwrap();
        pools.remove_vm_files(one);
        let left = fs::read_dir(&directory).unwrap().flatten();
        let left: BTreeSet<_> = left.map(|entry| PathBuf::from(entry.file_name())).collect();
        assert!(
            left.contains(&of("root", two)) && left.contains(Path::new("iso")),
            "{left:?}"
        );
        assert!(
            !left
                .iter()
                .any(|file| file.to_string_lossy().contains(&one.to_string())),
            "{left:?}"
        );
    }

    #[test]
    fn a_vm_that_names_the_volume_of_another_one_does_not_reach_its_file() {
        let place = tempfile::tempdir().unwrap();
        let directory = place.path().to_owned();
        let pool = LocalPool {
            ceph: None,
            directory: directory.clone(),
            is_shared: false,
        };
        let pools = Pools::new(
            BTreeMap::from([(PoolName::new("default").unwrap(), pool)]),
            place.path(),
        );
        let (owner, other) = (VmId::from_uuid(Uuid::from_u128(1)), VmId::from_uuid(Uuid::from_u128(2)));
        let secret = disk("secret", "default");
        let file = secret.own_volume().unwrap().file_name(owner);
        fs::write(directory.join(&file), "").unwrap();
        // The name of the file itself is no name of a volume.
        assert!(ShortName::new(file).is_err());

        let read_only = Disk {
            read_only: true,
            ..secret.clone()
        };
        let mut clone = disk("clone", "default");
        clone.backing = vec![BackingImage {
            location: secret.location.clone(),
            format: clone.format,
        }];
        let drive = Cdrom {
            image: Some(secret.location.clone()),
            ..Cdrom::empty(ShortName::new("cd0").unwrap())
        };
        let with_drive = spec(Vec::new()).edit(|fields| fields.cdroms = vec![drive]).unwrap();
        let disks = [secret, read_only, clone].map(|disk| spec(vec![disk]));
        for spec in disks.into_iter().chain([with_drive]) {
            let placed = pools.resolve_paths(other, &spec, &BTreeSet::new());
            let reaches = placed.iter().any(|image| image.path.exists());
            assert!(!placed.is_empty() && !reaches, "{placed:?}");
        }
    }

    #[test]
    fn claims_lie_in_the_shared_pools_that_a_vm_writes_to() {
        let pool = |is_shared| LocalPool {
            ceph: None,
            directory: PathBuf::from(if is_shared { "/shared" } else { "/own" }),
            is_shared,
        };
        let names = ["own", "shared", "other", "seed"];
        let pools = names.map(|name| (PoolName::new(name).unwrap(), pool(name != "own")));
        let pools = Pools::new(BTreeMap::from(pools), Path::new("/nowhere"));
        let mut disks = vec![disk("a", "own"), disk("b", "shared"), disk("c", "seed")];
        disks[2].read_only = true;
        assert_eq!(pools.writable_shared_dirs(&spec(disks)), [PathBuf::from("/shared")]);
        assert_eq!(pools.shared().count(), 3);
    }
}
