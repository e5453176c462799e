//! Removes the files of dropped images and deleted VMs, and what crashes and interrupted downloads and imports left
//! behind.
//!
//! Before it removes a dropped image, the cleaner reads the headers of all disks in the pool, except those that are
//! known to be raw.
//!
//! Must never: remove an image that a disk is a clone of, also if the disk belongs to a VM that no record knows.

use std::collections::BTreeSet;
use std::future::pending;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use plasmavmc_core::pools::{deleted_at_ms, is_caretaker};
use plasmavmc_core::vms::volumes::{raw_volume_files, unused_images};
use plasmavmc_images::import::remove_leftovers;
use plasmavmc_kvm::images::{backing_name, layers};
use plasmavmc_kvm::pool_fs;
use plasmavmc_store::failpoint;
use plasmavmc_types::{FileKind, PoolName, ShortName, VmId, is_file_of_vm};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use super::ImageManager;
use crate::pools::identity::METADATA_DIR;
use crate::pools::remove_replica_meta_in;
use crate::pools::storage::StorageLocation;

/// How often to look for what a crash left behind.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(30);
/// A VM that is being created may need an image that was dropped a moment ago. By then it has a record.
const CREATION_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// An interrupted download may be continued for this long.
const PARTIAL_FILE_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// A temporary file is in use for one small write. If it is removed too early, that write fails.
const TEMPORARY_FILE_RETENTION: Duration = Duration::from_secs(30);

impl ImageManager {
    pub(super) async fn run_cleaner(self) {
        self.deps.stop.run_until_cancelled(self.cleanup_loop()).await;
    }

    async fn cleanup_loop(&self) {
        let mut every = interval(CLEANUP_INTERVAL);
        every.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut unused = BTreeSet::new();
        // The pools whose problem was logged.
        let mut known = BTreeSet::new();
        loop {
            tokio::select! {
                _ = every.tick() => {}
                () = self.wait_for_unused_change(&unused) => {}
            }
            unused = self.unused_image_files();
            if !unused.is_empty() {
                sleep(CREATION_GRACE_PERIOD).await;
            }
            let _naming = self.publish_lock.lock().await;
            // None is removed if this host does not know the latest records.
            let removable = match unused.is_empty() || !self.knows_all_records().await {
                true => BTreeSet::new(),
                false => &unused & &self.unused_image_files(),
            };
            for (pool, location) in self.deps.pools.locations() {
                match self.clean_pool(&pool, &location, removable.clone()).await {
                    Ok(()) => {
                        known.remove(&location.name);
                    }
                    Err(error) if known.insert(location.name.clone()) => {
                        tracing::warn!(place = %location.name, %error, "failed to remove unused files");
                    }
                    Err(_) => {}
                }
            }
        }
    }

    /// Updates the cache. A record that it lacks, or cannot read, may need any file.
    async fn knows_all_records(&self) -> bool {
        self.store.catch_up().await.is_ok() && self.deps.cache.unreadable_count() == 0
    }

    /// Returns when the set of unused images differs from this one.
    async fn wait_for_unused_change(&self, known: &BTreeSet<ShortName>) {
        let mut changes = self.deps.cache.content_changes();
        while self.unused_image_files() == *known {
            // The cache ends with the server.
            if changes.changed().await.is_err() {
                pending::<()>().await;
            }
        }
    }

    fn unused_image_files(&self) -> BTreeSet<ShortName> {
        self.deps.cache.read(unused_images)
    }

    /// Cleans one pool, unless it is missing or its storage does not answer.
    async fn clean_pool(
        &self,
        pool: &PoolName,
        location: &StorageLocation,
        unused: BTreeSet<ShortName>,
    ) -> io::Result<()> {
        let Ok(Some(_)) = self.deps.storage.space(location).await else {
            return Ok(());
        };
        if let Some(ceph) = self.deps.pools.ceph(pool)
            && self.deps.cache.read(|view| is_caretaker(view, pool, self.deps.host))
        {
            super::ceph::remove_images(&ceph, &unused)
                .await
                .map_err(io::Error::other)?;
        }
        // A thread that hung with its storage must not go on later: what was unused may be in use by then.
        let cancel = CancellationToken::new();
        let _ends = cancel.clone().drop_guard();
        let directory = location.directory.clone();
        let raw = self.deps.cache.read(|view| raw_volume_files(view, pool));
        let cleans = tokio::task::spawn_blocking(move || clean_pool(&directory, &unused, &raw, &cancel));
        let cleans = async {
            let cleaned = cleans.await?;
            // Another cluster may use a shared directory, and have a VM with the same id from a backup.
            let is_shared = self.deps.pools.shared().any(|(shared, _)| shared == *pool);
            let swept = match is_shared {
                true => Ok(()),
                false => self.remove_files_of_deleted_vms(&location.directory).await,
            };
            self.remove_orphaned_replica_meta(&location.directory)
                .await
                .and(swept)
                .and(cleaned)
        };
        tokio::select! {
            _ = self.deps.storage.wait_unresponsive(std::slice::from_ref(location)) => Ok(()),
            cleaned = cleans => cleaned,
        }
    }

    /// These stay if the host was offline when their VM was deleted, or if the pool was unavailable.
    async fn remove_files_of_deleted_vms(&self, directory: &Path) -> io::Result<()> {
        let deleted_at = |vm: VmId| self.deps.cache.read(|view| deleted_at_ms(view, vm));
        for vm in pool_fs::run(directory, |directory| vms_with_files(&directory)).await? {
            // The cache may lack a restore of the VM.
            if deleted_at(vm).is_none() || !self.knows_all_records().await {
                continue;
            }
            if let Some(at_ms) = deleted_at(vm) {
                pool_fs::run(directory, move |directory| remove_deleted_vm(&directory, vm, at_ms)).await?;
            }
        }
        Ok(())
    }

    /// A VM loses the metadata of its disks last, so a crash can leave that behind when no record leads to it any more.
    async fn remove_orphaned_replica_meta(&self, directory: &Path) -> io::Result<()> {
        let is_known = |vm: VmId| self.deps.cache.read(|view| view.vms.contains_key(&vm));
        for vm in pool_fs::run(directory, |directory| vms_with_only_replica_meta(&directory)).await? {
            // The cache may lack a new VM.
            if !is_known(vm) && self.knows_all_records().await && !is_known(vm) {
                pool_fs::run(directory, move |directory| remove_replica_meta_in(&directory, vm)).await?;
            }
        }
        Ok(())
    }
}

fn vms_with_files(directory: &Path) -> io::Result<BTreeSet<VmId>> {
    let mut found = BTreeSet::new();
    for entry in pool_fs::read_dir(directory)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        found.extend(name.split('.').skip(1).filter_map(|part| part.parse::<VmId>().ok()));
    }
    Ok(found)
}

/// Removes nothing if a file was created after the deletion: it belongs to a restore, or a person has put it there. A later
/// write proves nothing, because a host that was cut off goes on keeping its replica.
fn remove_deleted_vm(directory: &Path, vm: VmId, deleted_at_ms: u64) -> io::Result<()> {
    let mut files = Vec::new();
    for entry in pool_fs::read_dir(directory)? {
        let entry = entry?;
        if is_file_of_vm(&entry.file_name().to_string_lossy(), vm) {
            let found = entry.metadata()?;
            // Not every file system knows when a file was created.
            if found.created().or_else(|_| found.modified())? > UNIX_EPOCH + Duration::from_millis(deleted_at_ms) {
                return Ok(());
            }
            files.push(entry.path());
        }
    }
    for file in files {
        // This removes a plain file, too.
        pool_fs::if_exists(pool_fs::remove_dir_all(&file))?;
        tracing::info!(file = %file.display(), "removed a file of a deleted VM");
    }
    Ok(())
}

/// The VMs of which a pool has the metadata of a replica, and no other file.
fn vms_with_only_replica_meta(directory: &Path) -> io::Result<BTreeSet<VmId>> {
    let (mut with_meta, mut with_files) = (BTreeSet::new(), BTreeSet::new());
    for entry in pool_fs::read_dir(directory)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        match FileKind::ReplicaMeta.parse(&name) {
            Some(meta) => with_meta.extend(meta.base.parse::<VmId>().ok()),
            None => with_files.extend(name.split('.').filter_map(|part| part.parse::<VmId>().ok())),
        }
    }
    Ok(with_meta.difference(&with_files).copied().collect())
}

/// `raw` are the names of files that have no header. Accesses a pool, so it may hang with its storage.
fn clean_pool(
    directory: &Path,
    unused: &BTreeSet<ShortName>,
    raw: &BTreeSet<String>,
    cancel: &CancellationToken,
) -> io::Result<()> {
    remove_leftovers(directory)?;
    remove_temporary_files(directory)?;
    // The checks of the pool report a directory of metadata that is missing or unusable.
    let _ = remove_temporary_files(&directory.join(METADATA_DIR));
    let mut files: Vec<PathBuf> = Vec::new();
    for entry in pool_fs::read_dir(directory)? {
        let entry = entry?;
        if FileKind::Download.parse(&entry.file_name().to_string_lossy()).is_none() {
            files.push(entry.path());
            continue;
        }
        if pool_fs::is_older(&entry, PARTIAL_FILE_RETENTION) {
            layers::remove_if_exists(&entry.path())?;
        }
    }
    let name_of = |path: &Path| path.file_name().map(|name| name.to_string_lossy().into_owned());
    let is_unused = |path: &PathBuf| {
        let name = name_of(path).unwrap_or_default();
        unused.iter().any(|volume| volume.as_str() == name)
    };
    let (dropped, others): (Vec<PathBuf>, Vec<PathBuf>) = files.into_iter().partition(is_unused);
    if dropped.is_empty() {
        return Ok(());
    }
    // Disks that were kept of deleted VMs count as well. A file that cannot be read may be a clone of anything.
    let mut bases = BTreeSet::new();
    let is_raw = |path: &Path| name_of(path).is_some_and(|name| raw.contains(&name));
    for path in others.iter().filter(|path| !is_raw(path) && path.is_file()) {
        let base = match FileKind::Layer.id_in(path) {
            Some(_) => layers::layer_backing(path),
            None => match backing_name(path) {
                // It only begins like a qcow2 file. A guest can write that into a raw disk that no record knows.
                Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
                name => name.map(|name| name.map(PathBuf::from)),
            },
        };
        let base = match base {
            Err(error) if error.kind() == io::ErrorKind::NotFound || pool_fs::is_refusal(&error) => None,
            base => base?,
        };
        bases.extend(base.and_then(|base| name_of(&base)));
    }
    let is_base = |image: &PathBuf| name_of(image).is_some_and(|name| bases.contains(&name));
    for image in dropped.iter().filter(|image| !is_base(image)) {
        if cancel.is_cancelled() {
            break;
        }
        // Another host that shares the pool may have removed it already.
        failpoint::CLEAN.wrap_blocking(|| layers::remove_if_exists(image))?;
        // A result without its image does no harm.
        let _ = pool_fs::remove_file(super::scrub::result_path(image));
        tracing::info!(file = %image.display(), "removed the file of a deleted image");
    }
    Ok(())
}

fn remove_temporary_files(directory: &Path) -> io::Result<()> {
    for entry in pool_fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        if FileKind::Temporary.parse(&name.to_string_lossy()).is_some()
            && entry.metadata().is_ok_and(|found| found.is_file())
            && pool_fs::is_older(&entry, TEMPORARY_FILE_RETENTION)
        {
            layers::remove_if_exists(&entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn the_metadata_of_a_replica_is_a_leftover_only_without_its_disks() {
        let pool = tempfile::tempdir().unwrap();
        let [bare, whole] = [1, 2].map(|id| VmId::from_uuid(uuid::Uuid::from_u128(id)));
        for vm in [bare, whole] {
            std::fs::create_dir(pool.path().join(FileKind::ReplicaMeta.name(vm, ""))).unwrap();
        }
        std::fs::write(pool.path().join(format!("root.{whole}")), "").unwrap();
        assert_eq!(vms_with_only_replica_meta(pool.path()).unwrap(), BTreeSet::from([bare]));
    }

    #[test]
    fn the_files_of_a_deleted_vm_go_unless_one_was_created_after_the_deletion() {
        let pool = tempfile::tempdir().unwrap();
        let [deleted, other] = [1, 2].map(|id| VmId::from_uuid(uuid::Uuid::from_u128(id)));
        let now = UNIX_EPOCH.elapsed().unwrap();
        for (name, vm) in [("root", deleted), ("data", deleted), ("root", other)] {
            let file = std::fs::File::create(pool.path().join(format!("{name}.{vm}"))).unwrap();
            if file.metadata().unwrap().created().is_ok() {
                file.set_modified(UNIX_EPOCH + 2 * now).unwrap();
            }
        }
        remove_deleted_vm(pool.path(), deleted, (now.as_secs() - 3600) * 1000).unwrap();
        assert_eq!(pool.path().read_dir().unwrap().count(), 3);
        remove_deleted_vm(pool.path(), deleted, (now.as_secs() + 3600) * 1000).unwrap();
        assert_eq!(vms_with_files(pool.path()).unwrap(), BTreeSet::from([other]));
    }

    #[test]
    fn temporary_files_that_a_crash_has_left_are_removed() {
        let pool = tempfile::tempdir().unwrap();
        std::fs::create_dir(pool.path().join(METADATA_DIR)).unwrap();
        let prefix = FileKind::Temporary.name("", "");
        let files = [
            (format!("{prefix}old"), 3600, false),
            (format!("{METADATA_DIR}/{prefix}old"), 3600, false),
            (format!("{prefix}new"), 0, true),
            (format!("{METADATA_DIR}/stamp"), 3600, true),
        ];
        for (name, age_s, _) in &files {
            let file = std::fs::File::create(pool.path().join(name)).unwrap();
            let written = std::time::SystemTime::now() - Duration::from_secs(*age_s);
            file.set_modified(written).unwrap();
        }
        clean_pool(
            pool.path(),
            &BTreeSet::new(),
            &BTreeSet::new(),
            &CancellationToken::new(),
        )
        .unwrap();
        for (name, _, stays) in files {
            assert_eq!(pool.path().join(&name).exists(), stays, "{name}");
        }
    }

    #[test]
    fn a_dropped_image_goes_when_no_disk_is_a_clone_of_it() {
        let pool = tempfile::tempdir().unwrap();
        let path = |name: &str| pool.path().join(name);
        let make = |arguments: &[&str]| {
            let arguments = ["create", "-q", "-f", "qcow2"].iter().chain(arguments);
            assert!(Command::new("qemu-img").args(arguments).status().unwrap().success());
        };
        let text = |path: &Path| path.to_str().unwrap().to_owned();
        for name in ["image-a", "image-b", "image-c"] {
            make(&[&text(&path(name)), "1M"]);
        }
        make(&[
            "-F",
            "qcow2",
            "-b",
            &text(&path("image-a")),
            &text(&path("web-root.7f3c")),
        ]);
        let unused = ["image-a", "image-b"].map(|name| ShortName::new(name).unwrap()).into();
        let late = CancellationToken::new();
        late.cancel();
        let is_there = |name: &str| path(name).exists();
        for (cancel, left) in [(late, [true; 3]), (CancellationToken::new(), [true, false, true])] {
            clean_pool(pool.path(), &unused, &BTreeSet::new(), &cancel).unwrap();
            assert_eq!(["image-a", "image-b", "image-c"].map(is_there), left);
        }
        let layer = path(&format!("web-root.7f3c.layer-{:032}", 1));
        std::fs::remove_file(path("web-root.7f3c")).unwrap();
        std::fs::write(&layer, [0; 512]).unwrap();
        clean_pool(pool.path(), &unused, &BTreeSet::new(), &CancellationToken::new()).unwrap_err();
        assert!(is_there("image-a"), "a layer without a header may need it");
        std::fs::remove_file(layer).unwrap();
        clean_pool(pool.path(), &unused, &BTreeSet::new(), &CancellationToken::new()).unwrap();
        assert!(!is_there("image-a"));
    }

    #[test]
    fn nothing_that_a_guest_writes_into_a_raw_disk_keeps_an_image() {
        let pool = tempfile::tempdir().unwrap();
        let path = |name: &str| pool.path().join(name);
        std::fs::write(path("image-a"), "").unwrap();
        std::fs::write(path("unknown.7f3c"), b"QFI\xfb\0\0\0\x09").unwrap();
        let mut forge = Command::new("qemu-img");
        forge.args(["create", "-q", "-f", "qcow2", "-u", "-F", "raw", "-b", "image-a"]);
        assert!(forge.arg(path("data.7f3c")).arg("1M").status().unwrap().success());
        let unused = BTreeSet::from([ShortName::new("image-a").unwrap()]);
        let raw = BTreeSet::from(["data.7f3c".to_owned()]);
        clean_pool(pool.path(), &unused, &raw, &CancellationToken::new()).unwrap();
        assert!(!path("image-a").exists());
    }
}
