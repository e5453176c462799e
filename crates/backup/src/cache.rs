//! This host's copies of the files that every backup reads: the index, the list of backups, and their directories.
//! Without them, a backup would need requests for each earlier one.
//!
//! A file of a repository is named by its hash, so a copy is checked before it is used. Only what was read from the
//! target is kept, so each new file is read back once. If the cache fails, the target answers.
//!
//! Must never: return other bytes than the target has returned; fill the file system of the server's own data.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use parking_lot::Mutex;
use plasmavmc_backup_protocol::CACHE_KEEP_FREE_BYTES;
use plasmavmc_sandbox::pool_fs;
use rustic_core::{FileType, Id, RusticResult};
use sha2::{Digest, Sha256};

/// Enough for the directories of about 4 TB of disks.
const MAX_PACK_BYTES: u64 = 512 << 20;
/// Small files are downloaded by this many threads, because their time is that of the round trips.
const PREFETCH_THREADS: usize = 16;
const MAX_PREFETCH_BYTES: u32 = 64 << 10;
/// The cache of a target that was removed goes after this time.
const MAX_IDLE: Duration = Duration::from_secs(40 * 86_400);

pub fn content_id(content: &[u8]) -> Id {
    Id::new(Sha256::digest(content).into())
}

/// Creates the directory for one repository, and removes those that are no longer used.
pub fn prepare_directory(root: &Path, url: &str) -> io::Result<PathBuf> {
    let own = root.join(content_id(url.as_bytes()).to_hex().as_str());
    let create = |path: &Path| fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    create(root)?;
    // The server ends the workers if it finds a cache on a full disk, so the next ones have to do without.
    if !own.exists() {
        check_room(root, 0)?;
        create(&own)?;
    }
    File::open(&own)?.set_modified(SystemTime::now())?;
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        if entry
            .metadata()?
            .modified()?
            .elapsed()
            .is_ok_and(|idle| idle > MAX_IDLE)
        {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(own)
}

fn check_room(directory: &Path, bytes: u64) -> io::Result<()> {
    if pool_fs::room(directory)? < CACHE_KEEP_FREE_BYTES + bytes {
        return Err(io::ErrorKind::StorageFull.into());
    }
    Ok(())
}

pub struct MetadataCache {
    directory: PathBuf,
    /// The packs whose copies this process has checked or written.
    verified: Mutex<BTreeSet<Id>>,
}

impl MetadataCache {
    pub fn new(directory: PathBuf) -> Self {
        let cache = Self {
            directory,
            verified: Mutex::default(),
        };
        cache.trim_packs(MAX_PACK_BYTES);
        cache
    }

    fn path(&self, kind: FileType, id: &Id) -> PathBuf {
        self.directory.join(kind.dirname()).join(id.to_hex().as_str())
    }

    fn files(&self, kind: FileType) -> impl Iterator<Item = (PathBuf, fs::Metadata)> {
        let entries = fs::read_dir(self.directory.join(kind.dirname()))
            .into_iter()
            .flatten()
            .flatten();
        entries.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?)))
    }

    /// Drops the copies of files that the target no longer has, or has with another size.
    pub fn retain(&self, kind: FileType, listed: &[(Id, u32)]) {
        let sizes: BTreeMap<_, _> = listed
            .iter()
            .map(|(id, size)| (self.path(kind, id), u64::from(*size)))
            .collect();
        for (path, file) in self.files(kind) {
            if sizes.get(&path) != Some(&file.len()) {
                let _ = fs::remove_file(path);
            }
        }
    }

    /// Fetches the small files that have no copy, if there are many. rustic asks for only one for each processor at a
    /// time. It gives up at the first error, which the read of that file then reports.
    pub fn prefetch(&self, kind: FileType, listed: &[(Id, u32)], fetch: impl Fn(&Id) -> RusticResult<Bytes> + Sync) {
        let mut missing = listed.to_vec();
        missing.retain(|(id, size)| *size <= MAX_PREFETCH_BYTES && !self.path(kind, id).exists());
        if missing.len() < PREFETCH_THREADS {
            return;
        }
        let missing = Mutex::new(missing);
        let next = || missing.lock().pop();
        let work = || {
            while let Some((id, _)) = next() {
                let is_done = fetch(&id)
                    .is_ok_and(|content| content_id(&content) != id || self.store(kind, &id, &content).is_ok());
                if !is_done {
                    missing.lock().clear();
                }
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..PREFETCH_THREADS {
                // With fewer threads, it only takes longer.
                let _ = std::thread::Builder::new().spawn_scoped(scope, work);
            }
        });
    }

    /// Keeps the packs that were used last.
    fn trim_packs(&self, max_bytes: u64) {
        let mut packs = Vec::from_iter(self.files(FileType::Pack));
        packs.sort_by_key(|(_, file)| file.modified().ok());
        let mut bytes = 0;
        for (path, file) in packs.into_iter().rev() {
            bytes += file.len();
            if bytes > max_bytes {
                let _ = fs::remove_file(path);
            }
        }
    }

    pub fn read(&self, kind: FileType, id: &Id, fetch: impl FnOnce() -> RusticResult<Bytes>) -> RusticResult<Bytes> {
        let path = self.path(kind, id);
        if let Some(copy) = fs::read(&path).ok().filter(|copy| content_id(copy) == *id) {
            return Ok(copy.into());
        }
        let content = fetch()?;
        if content_id(&content) != *id || self.store(kind, id, &content).is_err() {
            let _ = fs::remove_file(path);
        }
        Ok(content)
    }

    /// A part of a pack. `fetch` reads all of it, once. `None`: the target has to be asked for the part.
    pub fn read_part(
        &self,
        id: &Id,
        offset: u32,
        length: u32,
        fetch: impl FnOnce() -> RusticResult<Bytes>,
    ) -> Option<Bytes> {
        let path = self.path(FileType::Pack, id);
        let mut verified = self.verified.lock();
        if !verified.contains(id) {
            self.read(FileType::Pack, id, fetch).ok()?;
            verified.insert(*id);
            let _ = File::open(&path).and_then(|file| file.set_modified(SystemTime::now()));
        }
        let mut part = vec![0; length as usize];
        File::open(path).ok()?.read_exact_at(&mut part, offset.into()).ok()?;
        Some(part.into())
    }

    fn store(&self, kind: FileType, id: &Id, content: &[u8]) -> io::Result<()> {
        check_room(&self.directory, content.len() as u64)?;
        let directory = self.directory.join(kind.dirname());
        fs::create_dir_all(&directory)?;
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(content)?;
        Ok(file.persist(self.path(kind, id)).map(drop)?)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_file_is_fetched_again_only_if_its_copy_is_damaged_or_the_target_has_changed() {
        let (root, fetches) = (tempfile::tempdir().unwrap(), Cell::new(0));
        let (cache, id) = (MetadataCache::new(root.path().to_owned()), content_id(b"index"));
        let read = || {
            let content = cache.read(FileType::Index, &id, || {
                fetches.set(fetches.get() + 1);
                Ok("index".into())
            });
            assert_eq!(content.unwrap(), "index");
            fetches.get()
        };
        assert_eq!([read(), read()], [1, 1]);
        fs::write(cache.path(FileType::Index, &id), "\0\0\0\0\0").unwrap();
        assert_eq!(read(), 2);
        cache.retain(FileType::Index, &[(id, 5)]);
        assert_eq!(read(), 2);
        cache.retain(FileType::Index, &[(id, 3)]);
        assert_eq!(read(), 3);
    }

    #[test]
    fn many_small_files_are_fetched_at_once_and_only_once() {
        let root = tempfile::tempdir().unwrap();
        let cache = MetadataCache::new(root.path().to_owned());
        let texts = (0..PREFETCH_THREADS).map(|number| number.to_string());
        let files: BTreeMap<Id, String> = texts.map(|text| (content_id(text.as_bytes()), text)).collect();
        let listed = Vec::from_iter(files.keys().map(|id| (*id, 2_u32)));
        let together = std::sync::Barrier::new(PREFETCH_THREADS);
        cache.prefetch(FileType::Snapshot, &listed, |id| {
            together.wait();
            Ok(files[id].clone().into())
        });
        for (id, text) in &files {
            let read = cache.read(FileType::Snapshot, id, || panic!("it was fetched again"));
            assert_eq!(read.unwrap(), text.as_str());
        }
    }

    #[test]
    fn the_pack_that_was_used_longest_ago_goes_first() {
        let root = tempfile::tempdir().unwrap();
        let cache = MetadataCache::new(root.path().to_owned());
        let [old, new] = ["old pack", "new pack"].map(|pack| {
            let id = content_id(pack.as_bytes());
            assert_eq!(cache.read_part(&id, 4, 4, || Ok(pack.into())).unwrap(), "pack");
            cache.path(FileType::Pack, &id)
        });
        cache.trim_packs(10);
        assert!(!old.exists() && new.exists());
    }
}
