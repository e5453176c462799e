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
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use plasmavmc_backup_protocol::{BackupError, CACHE_KEEP_FREE_BYTES};
use plasmavmc_sandbox::pool_fs;
use rustic_core::Id;

use crate::storage::{Extent, FileKind, Listing, content_id, read_extent};

/// Enough for the directories of about 4 TB of disks.
const MAX_PACK_BYTES: u64 = 512 << 20;
/// The cache of a target that was removed goes after this time.
const MAX_IDLE: Duration = Duration::from_secs(40 * 86_400);

/// `None`: the target has no such file.
type Fetched = Result<Option<Vec<u8>>, BackupError>;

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

    fn path(&self, kind: FileKind, id: &Id) -> PathBuf {
        self.directory.join(kind.directory()).join(id.to_hex().as_str())
    }

    fn files(&self, kind: FileKind) -> impl Iterator<Item = (PathBuf, fs::Metadata)> {
        let entries = fs::read_dir(self.directory.join(kind.directory()))
            .into_iter()
            .flatten()
            .flatten();
        entries.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?)))
    }

    /// Drops the copies of files that the target no longer has, or has with another size.
    pub fn retain(&self, kind: FileKind, listed: &Listing) {
        let sizes: BTreeMap<_, _> = listed.iter().map(|(id, size)| (self.path(kind, id), *size)).collect();
        for (path, file) in self.files(kind) {
            if sizes.get(&path) != Some(&file.len()) {
                let _ = fs::remove_file(path);
            }
        }
    }

    /// Keeps the packs that were used last.
    fn trim_packs(&self, max_bytes: u64) {
        let mut packs = Vec::from_iter(self.files(FileKind::Pack));
        packs.sort_by_key(|(_, file)| file.modified().ok());
        let mut bytes = 0;
        for (path, file) in packs.into_iter().rev() {
            bytes += file.len();
            if bytes > max_bytes {
                let _ = fs::remove_file(path);
            }
        }
    }

    pub fn read(&self, kind: FileKind, id: &Id, fetch: impl FnOnce() -> Fetched) -> Fetched {
        let path = self.path(kind, id);
        if let Some(copy) = fs::read(&path).ok().filter(|copy| content_id(copy) == *id) {
            return Ok(Some(copy));
        }
        let content = fetch()?;
        let genuine = content.as_ref().filter(|content| content_id(content) == *id);
        if genuine.is_none_or(|content| self.store(kind, id, content).is_err()) {
            let _ = fs::remove_file(path);
        }
        Ok(content)
    }

    /// A part of a pack. `fetch` reads all of it, once. `None`: the target has to be asked for the part.
    pub fn read_part(&self, id: &Id, part: Extent, fetch: impl FnOnce() -> Fetched) -> Option<Vec<u8>> {
        let path = self.path(FileKind::Pack, id);
        let mut verified = self.verified.lock();
        if !verified.contains(id) {
            self.read(FileKind::Pack, id, fetch).ok()?;
            verified.insert(*id);
            let _ = File::open(&path).and_then(|file| file.set_modified(SystemTime::now()));
        }
        read_extent(&path, part).ok()
    }

    fn store(&self, kind: FileKind, id: &Id, content: &[u8]) -> io::Result<()> {
        check_room(&self.directory, content.len() as u64)?;
        let directory = self.directory.join(kind.directory());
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
            let content = cache.read(FileKind::Index, &id, || {
                fetches.set(fetches.get() + 1);
                Ok(Some("index".into()))
            });
            assert_eq!(content.unwrap().unwrap(), b"index");
            fetches.get()
        };
        assert_eq!([read(), read()], [1, 1]);
        fs::write(cache.path(FileKind::Index, &id), "\0\0\0\0\0").unwrap();
        assert_eq!(read(), 2);
        cache.retain(FileKind::Index, &[(id, 5)].into());
        assert_eq!(read(), 2);
        cache.retain(FileKind::Index, &[(id, 3)].into());
        assert_eq!(read(), 3);
    }

    #[test]
    fn the_pack_that_was_used_longest_ago_goes_first() {
        let root = tempfile::tempdir().unwrap();
        let cache = MetadataCache::new(root.path().to_owned());
        let [old, new] = ["old pack", "new pack"].map(|pack| {
            let id = content_id(pack.as_bytes());
            let part = Extent { offset: 4, length: 4 };
            assert_eq!(cache.read_part(&id, part, || Ok(Some(pack.into()))).unwrap(), b"pack");
            cache.path(FileKind::Pack, &id)
        });
        cache.trim_packs(10);
        assert!(!old.exists() && new.exists());
    }
}
