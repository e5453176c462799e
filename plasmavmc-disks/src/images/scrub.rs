//! Verifies the files of images against the digests in their names, and repairs them from other hosts and pools.
//!
//! ```text
//!   <pool>/.plasmavmc/image-DIGEST.scrub      the last result
//!   <pool>/.download-spare-image-DIGEST-HOST  an intact file, while the damaged one is repaired from it
//! ```
//! A file is repaired in place, because running QEMUs have it open: after a rename they would go on reading the damage,
//! and on NFS they would lose the file.
//!
//! Must never: write to an image from a file that was not verified on the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::Mutex;
use plasmavmc_core::images::scrub::{
    ImageHealth, ImageScrub, backed_up_clones, files_in_use, files_of_disks, files_of_vm, is_due, max_file_bytes,
    pulled_at_ms,
};
use plasmavmc_core::pools::is_caretaker;
use plasmavmc_core::snapshots::edit_restore_points;
use plasmavmc_core::snapshots::scrub::DEFAULT_INTERVAL_DAYS;
use plasmavmc_core::snapshots::space::release_backup_bases;
use plasmavmc_images::import::{ConvertedImage, ImportedImage};
use plasmavmc_kvm::images::layers::{drop_page_cache, rename_durably};
use plasmavmc_kvm::pool_fs;
use plasmavmc_store::StoreError;
use plasmavmc_store::clock::{millis, wall_ms};
use plasmavmc_types::{Disk, ImageDigest, PoolName, ShortName, VmSpec, Volume};
use rustix::fs::OFlags;
use tokio::io::AsyncReadExt;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::ImageManager;
use super::copy::ImageTransferState;
use super::pull::{PullError, file_error};
use crate::pools::identity::{METADATA_DIR, replace_synced};
use crate::pools::storage::StorageLocation;

/// How often to look for files that are due.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const CHUNK_BYTES: usize = 1 << 20;
/// After each chunk of a scrub that nobody waits for. That allows 50 MiB/s.
const SCHEDULED_PAUSE: Duration = Duration::from_millis(20);
/// For one step of the work on a file.
const IO_TIMEOUT: Duration = Duration::from_secs(60);

/// The last results. This host knows them also if a bad pool could not store them.
pub(super) type ImageScrubs = Mutex<BTreeMap<ImageFile, ImageScrub>>;

/// The place of an image in a pool of this host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ImageFile {
    pool: PoolName,
    directory: PathBuf,
    volume: ShortName,
}

impl ImageFile {
    fn path(&self) -> PathBuf {
        self.directory.join(self.volume.as_str())
    }

    fn location(&self) -> StorageLocation {
        StorageLocation::of_pool(&self.pool, self.directory.clone())
    }
}

/// Where the last result for the file of an image is stored.
pub(super) fn result_path(image: &Path) -> PathBuf {
    let name = image.file_name().unwrap_or_default();
    image.with_file_name(METADATA_DIR).join(name).with_extension("scrub")
}

impl ImageManager {
    /// Verifies and repairs the images of a VM's disks on this host, at full speed. Returns a sentence for each one that
    /// is or was damaged, or could not be checked, and whether damage is left.
    pub async fn scrub_images_of(&self, spec: &VmSpec) -> (Vec<String>, bool) {
        self.scrub_files(files_of_vm(spec)).await
    }

    /// The same before whole disks are copied. A file that was just repaired is left out: it was verified then, and a clean
    /// scrub would end its warning.
    pub async fn verify_images_of(&self, disks: &[Disk]) -> (Vec<String>, bool) {
        let mut volumes = files_of_disks(disks);
        volumes.retain(|it| {
            let file = self.image_file(it.pool.clone(), it.volume.clone());
            let last = file.and_then(|file| self.last_scrub(&file));
            last.is_none_or(|last| last.health != ImageHealth::Repaired)
        });
        self.scrub_files(volumes).await
    }

    async fn scrub_files(&self, volumes: BTreeSet<Volume>) -> (Vec<String>, bool) {
        let host = self.deps.cache.read(|view| view.host_name(self.deps.host));
        let (mut findings, mut is_damaged) = (Vec::new(), false);
        for Volume { pool, volume } in volumes {
            // Disks in Ceph read no file.
            let is_read = self.deps.pools.ceph(&pool).is_none();
            let Some(file) = self.image_file(pool, volume).filter(|_| is_read) else {
                continue;
            };
            let image = self.display_name(&file.volume);
            let finding = match self.scrub(&file, None).await {
                Ok(health) => health.describe(&image, &file.pool),
                Err(error) => Some(format!("{image} in pool {} was not checked: {error}", file.pool)),
            };
            findings.extend(finding.map(|finding| format!("{host}: {finding}")));
            is_damaged |= self.last_scrub(&file).is_some_and(|last| last.health.is_damaged());
        }
        (findings, is_damaged)
    }

    /// What the heartbeats of this host say about images that are or were damaged.
    pub fn warnings(&self) -> Vec<String> {
        let mut results = self.scrubs.lock().clone();
        results.retain(|file, last| last.health != ImageHealth::Intact && self.is_in_charge_of(&file.pool));
        results
            .iter()
            .filter_map(|(file, last)| last.health.describe(&self.display_name(&file.volume), &file.pool))
            .collect()
    }

    /// Gives a converted image its name. If the pool has a damaged file of that name, this one repairs it. The caller
    /// holds the lock for publishing.
    pub(super) async fn publish_or_repair(
        &self,
        pool: &PoolName,
        converted: ConvertedImage,
    ) -> Result<ImportedImage, PullError> {
        let file = self.image_file(pool.clone(), converted.digest().volume_name());
        let file = file.ok_or_else(|| PullError::NoPool(pool.clone()))?;
        let max_bytes = converted.file_bytes();
        let verified = verify(&file.path(), &file.volume, max_bytes, None).await;
        if verified.err().is_none_or(|error| is_absent(&error)) {
            return Ok(converted.publish().await?);
        }
        self.record(&file, wall_ms(), ImageHealth::Damaged { why: None }).await;
        let imported = converted.with_target(self.spare_path(&file)).publish().await?;
        let repaired = self.repair_from_spare(&file, max_bytes).await;
        repaired.map_err(|source| file_error(&file.path(), source))?;
        Ok(imported)
    }

    pub(super) async fn run_scrubber(self) {
        let scrubs = async {
            loop {
                self.scrub_due_files().await;
                sleep(CHECK_INTERVAL).await;
            }
        };
        let _: Option<()> = self.deps.stop.run_until_cancelled(scrubs).await;
    }

    async fn scrub_due_files(&self) {
        let mut files = BTreeSet::new();
        for volume in self.deps.cache.read(files_in_use) {
            let pools = self.deps.pools.locations();
            files.extend(pools.filter_map(|(pool, _)| self.image_file(pool, volume.clone())));
        }
        self.scrubs.lock().retain(|file, _| files.contains(file));
        // All results come first, so that no long scrub delays the warnings after a restart.
        let mut present = Vec::new();
        for file in files {
            if let Some(written_at_ms) = self.load_result(&file).await {
                present.push((file, written_at_ms));
            }
        }
        let days = self.deps.scrub_days.unwrap_or(DEFAULT_INTERVAL_DAYS);
        for (file, written_at_ms) in present {
            let pulled_ms = self.deps.cache.read(|view| pulled_at_ms(view, &file.volume));
            let last = self.last_scrub(&file);
            if self.is_in_charge_of(&file.pool) && is_due(last.as_ref(), written_at_ms, pulled_ms, days, wall_ms()) {
                // After an error the file stays due. The status reports a pool that does not answer.
                let _ = self.scrub(&file, Some(SCHEDULED_PAUSE)).await;
            }
        }
    }

    /// Reads the stored result, which may be that of another host. Returns when the file was written, or `None` if there
    /// is nothing to scrub now.
    async fn load_result(&self, file: &ImageFile) -> Option<u64> {
        self.deps.storage.space(&file.location()).await.ok()?;
        let (image, result) = (file.path(), result_path(&file.path()));
        let written = run_io(move || pool_fs::metadata(image)?.modified()).await;
        if written.as_ref().is_err_and(is_absent) {
            self.scrubs.lock().remove(file);
            return None;
        }
        // What cannot be read here only makes the file due sooner.
        if let Ok(bytes) = run_io(move || pool_fs::read(result)).await
            && let Ok(stored) = serde_json::from_slice::<ImageScrub>(&bytes)
        {
            let mut results = self.scrubs.lock();
            if results
                .get(file)
                .is_none_or(|last| stored.is_newer_than(last, wall_ms()))
            {
                results.insert(file.clone(), stored);
            }
        }
        let since_epoch = written.ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        Some(since_epoch.map_or(0, millis))
    }

    /// Verifies a file, and repairs it if needed. An error means that this was not finished.
    async fn scrub(&self, file: &ImageFile, pause: Option<Duration>) -> io::Result<ImageHealth> {
        let locations = [file.location()];
        tokio::select! {
            silence = self.deps.storage.wait_unresponsive(&locations) => Err(io::Error::other(silence)),
            health = self.verify_and_repair(file, pause) => health,
        }
    }

    async fn verify_and_repair(&self, file: &ImageFile, pause: Option<Duration>) -> io::Result<ImageHealth> {
        // A result has the time of its beginning, so that an image that is pulled meanwhile counts as newer.
        let began_at_ms = wall_ms();
        let max_bytes = self.deps.cache.read(|view| max_file_bytes(view, &file.volume));
        match verify(&file.path(), &file.volume, max_bytes, pause).await {
            Ok(()) => {
                self.record(file, began_at_ms, ImageHealth::Intact).await;
                return Ok(ImageHealth::Intact);
            }
            Err(error) if is_absent(&error) => return Err(error),
            Err(error) => tracing::warn!(file = %file.path().display(), %error, "an image is damaged"),
        }
        // The repair may be interrupted.
        self.record(file, began_at_ms, ImageHealth::Damaged { why: None }).await;
        let _naming = self.publish_lock.lock().await;
        let (progress, _) = watch::channel(ImageTransferState::default());
        let spare = self.spare_path(file);
        let why = match self.copy_into_pool(&file.pool, &file.volume, &spare, &progress).await {
            Ok(()) => match self.repair_from_spare(file, max_bytes).await {
                Ok(()) => return Ok(ImageHealth::Repaired),
                Err(error) => error.to_string(),
            },
            Err(why) => why,
        };
        let health = ImageHealth::Damaged { why: Some(why) };
        self.record(file, began_at_ms, health.clone()).await;
        Ok(health)
    }

    /// Uses up the spare file. The caller holds the lock for publishing.
    async fn repair_from_spare(&self, file: &ImageFile, max_bytes: u64) -> io::Result<()> {
        let spare = self.spare_path(file);
        let may_rename = !self.is_shared_directory(&file.pool);
        let repaired = match self.forget_backup_bases(file).await {
            Ok(()) => repair(&spare, &file.path(), &file.volume, max_bytes, may_rename).await,
            Err(error) => Err(io::Error::other(error)),
        };
        // If this fails, the cleaner removes it later.
        let _ = run_io(move || pool_fs::remove_file(spare)).await;
        repaired?;
        self.record(file, wall_ms(), ImageHealth::Repaired).await;
        Ok(())
    }

    /// Backups may have copied the damage, and each later one would inherit it. This comes before the repair, after which
    /// nothing would tell that it is needed.
    async fn forget_backup_bases(&self, file: &ImageFile) -> Result<(), StoreError> {
        let image = Volume {
            pool: file.pool.clone(),
            volume: file.volume.clone(),
        };
        for vm in self.deps.cache.read(|view| backed_up_clones(view, &image)) {
            self.store
                .change(|view, _| Ok::<_, StoreError>((edit_restore_points(view, vm, release_backup_bases), ())))
                .await?;
        }
        Ok(())
    }

    async fn record(&self, file: &ImageFile, at_ms: u64, health: ImageHealth) {
        let result = ImageScrub { at_ms, health };
        {
            let mut results = self.scrubs.lock();
            // A scrub on request may have overtaken a slow one.
            if results
                .get(file)
                .is_some_and(|last| last.is_newer_than(&result, wall_ms()))
            {
                return;
            }
            results.insert(file.clone(), result.clone());
        }
        let path = result_path(&file.path());
        if let Err(error) = run_io(move || replace_synced(&path, &serde_json::to_vec(&result)?)).await {
            tracing::warn!(file = %file.path().display(), %error, "a restart will lose the result of a scrub");
        }
    }

    fn last_scrub(&self, file: &ImageFile) -> Option<ImageScrub> {
        self.scrubs.lock().get(file).cloned()
    }

    fn image_file(&self, pool: PoolName, volume: ShortName) -> Option<ImageFile> {
        let directory = self.deps.pools.directory(&pool)?;
        Some(ImageFile {
            pool,
            directory,
            volume,
        })
    }

    fn spare_path(&self, file: &ImageFile) -> PathBuf {
        file.directory
            .join(self.partial_file_name(&format!("spare-{}", file.volume)))
    }

    /// Beside a Ceph pool, each host has files of its own.
    fn is_shared_directory(&self, pool: &PoolName) -> bool {
        self.deps.pools.is_shared(pool) && self.deps.pools.ceph(pool).is_none()
    }

    fn is_in_charge_of(&self, pool: &PoolName) -> bool {
        !self.is_shared_directory(pool) || self.deps.cache.read(|view| is_caretaker(view, pool, self.deps.host))
    }
}

/// A link in place of an image is no damage. The start of a VM reports it.
fn is_absent(error: &io::Error) -> bool {
    error.kind() == ErrorKind::NotFound || pool_fs::is_refusal(error)
}

async fn run_io<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    timeout(IO_TIMEOUT, spawn_blocking(work)).await??
}

/// Fails unless what is on the disk is the image with this name.
async fn verify(path: &Path, volume: &ShortName, max_bytes: u64, pause: Option<Duration>) -> io::Result<()> {
    let owned = path.to_owned();
    let (opened, bytes) = run_io(move || {
        drop_page_cache(&owned)?;
        let opened = pool_fs::open(&owned)?;
        let bytes = opened.metadata()?.len();
        Ok((opened, bytes))
    })
    .await?;
    if bytes > max_bytes {
        return Err(io::Error::other(format!(
            "the file has {bytes} bytes, and the image at most {max_bytes}"
        )));
    }
    // The file may grow meanwhile. One more byte is enough to change the digest.
    let mut file = tokio::fs::File::from_std(opened).take(bytes.saturating_add(1));
    let (mut hash, mut buffer) = (blake3::Hasher::new(), vec![0; CHUNK_BYTES]);
    loop {
        let read = timeout(IO_TIMEOUT, file.read(&mut buffer)).await??;
        if read == 0 {
            break;
        }
        hash.update(&buffer[..read]);
        if let Some(pause) = pause {
            sleep(pause).await;
        }
    }
    match ImageDigest::new(*hash.finalize().as_bytes()).volume_name() == *volume {
        true => Ok(()),
        false => Err(io::Error::other("the pool returns other data than was written")),
    }
}

/// If the damaged file takes or keeps no writes, the spare one replaces it, provided that `may_rename`.
async fn repair(spare: &Path, damaged: &Path, volume: &ShortName, max_bytes: u64, may_rename: bool) -> io::Result<()> {
    verify(spare, volume, max_bytes, None).await?;
    let repaired = match rewrite_differences(spare.to_owned(), damaged.to_owned(), max_bytes).await {
        Ok(()) => verify(damaged, volume, max_bytes, None).await,
        failed => failed,
    };
    match repaired {
        Err(error) if may_rename => {
            tracing::warn!(file = %damaged.display(), %error, "replacing an image that cannot be repaired in place");
            let (from, to) = (spare.to_owned(), damaged.to_owned());
            run_io(move || rename_durably(&from, &to)).await
        }
        repaired => repaired,
    }
}

/// Writes only the chunks that differ or cannot be read, so an interruption makes nothing worse.
async fn rewrite_differences(intact: PathBuf, damaged: PathBuf, max_bytes: u64) -> io::Result<()> {
    let (bytes, files) = run_io(move || {
        let (intact, damaged) = (pool_fs::open(intact)?, pool_fs::open_with(damaged, OFlags::RDWR, 0)?);
        let bytes = intact.metadata()?.len().min(max_bytes);
        Ok((bytes, Arc::new((intact, damaged))))
    })
    .await?;
    for offset in (0..bytes).step_by(CHUNK_BYTES) {
        let files = Arc::clone(&files);
        run_io(move || {
            let (intact, damaged) = &*files;
            let length = (bytes - offset).min(CHUNK_BYTES as u64) as usize;
            let (mut good, mut found) = (vec![0; length], vec![0; length]);
            intact.read_exact_at(&mut good, offset)?;
            if damaged.read_exact_at(&mut found, offset).is_err() || found != good {
                damaged.write_all_at(&good, offset)?;
                damaged.sync_data()?;
            }
            Ok(())
        })
        .await?;
    }
    run_io(move || {
        let (_, damaged) = &*files;
        damaged.set_len(bytes)?;
        damaged.sync_all()
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Read;

    use super::*;

    #[tokio::test]
    async fn an_image_is_repaired_for_those_who_have_it_open_and_only_from_an_intact_file() {
        let pool = tempfile::tempdir().unwrap();
        let (spare, image) = (pool.path().join("spare"), pool.path().join("image"));
        let good = vec![7u8; CHUNK_BYTES + 100];
        let volume = ImageDigest::new(*blake3::hash(&good).as_bytes()).volume_name();
        let max_bytes = good.len() as u64;
        let mut rotten = good.clone();
        rotten[CHUNK_BYTES + 1] = 8;
        for damaged in [rotten, good[..100].to_vec(), good.repeat(2)] {
            fs::write(&image, &damaged).unwrap();
            let mut open = fs::File::open(&image).unwrap();
            verify(&image, &volume, max_bytes, None).await.unwrap_err();

            fs::write(&spare, "also damaged").unwrap();
            repair(&spare, &image, &volume, max_bytes, true).await.unwrap_err();
            assert!(fs::read(&image).unwrap() == damaged);

            fs::write(&spare, &good).unwrap();
            repair(&spare, &image, &volume, max_bytes, true).await.unwrap();
            let mut found = Vec::new();
            open.read_to_end(&mut found).unwrap();
            assert!(found == good);
        }
    }

    #[tokio::test]
    async fn a_file_that_is_larger_than_its_image_is_damaged_without_being_read() {
        let pool = tempfile::tempdir().unwrap();
        let image = pool.path().join("image");
        fs::File::create(&image).unwrap().set_len(1 << 40).unwrap();
        let volume = ImageDigest::new([7; 32]).volume_name();
        let verified = timeout(Duration::from_secs(10), verify(&image, &volume, 100, None)).await;
        assert!(!is_absent(&verified.unwrap().unwrap_err()));
    }
}
