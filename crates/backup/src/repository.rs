//! An open repository: its key, its small files, and the faults that were found in it.
//!
//! Must never: let one file that cannot be decoded hide the others; take an error of the target for such a file.

use std::sync::Arc;

use parking_lot::Mutex;
use plasmavmc_backup_protocol::BackupError;
use plasmavmc_types::{Repository, RepositoryFault, RepositoryFaults};
use rustic_core::repofile::{Chunker, KeyFile, MasterKey, SnapshotFile};
use rustic_core::{
    ConfigOptions, Credentials, Id, IndexedIdsStatus, KeyOptions, OpenStatus, RepositoryBackends, RepositoryOptions,
};
use serde::de::DeserializeOwned;

use crate::backend::MonitoredBackend;
use crate::cache::MetadataCache;
use crate::cipher::Cipher;
use crate::error::from_rustic;
use crate::parallel::{ROUND_TRIP_THREADS, try_map};
use crate::storage::{FileKind, Listing, content_id};
use crate::watchdog::TargetWatchdog;

/// Of keys and locks.
pub const MAX_TINY_FILE_BYTES: u64 = 64 << 10;
/// Of snapshots and index files. restic keeps them below 8 MiB.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// What rustic needs to write a snapshot.
pub type Archiver = rustic_core::Repository<IndexedIdsStatus>;

/// What a file that was listed has turned out to be.
pub enum FileContent<T> {
    Valid(T),
    /// It has been removed since.
    Gone,
    /// It does not match its name. Some servers also list a file while it is being uploaded.
    Damaged,
    /// It matches its name, so it has never been valid.
    Junk,
}

#[derive(Default)]
pub struct Snapshots {
    pub valid: Vec<SnapshotFile>,
    pub unreadable: Vec<RepositoryFault>,
}

pub struct OpenRepository {
    pub backend: Arc<MonitoredBackend>,
    pub cipher: Cipher,
    /// The key files that were passed over.
    pub junk_keys: Vec<Id>,
    key: MasterKey,
    faults: Mutex<RepositoryFaults>,
    /// It is called once for each fault, as soon as that is found.
    pub on_fault: fn(&RepositoryFault),
}

fn connect(backend: &Arc<MonitoredBackend>) -> Result<rustic_core::Repository<()>, BackupError> {
    let backends = RepositoryBackends::new(backend.clone(), None);
    rustic_core::Repository::new(&RepositoryOptions::default().no_cache(true), &backends).map_err(from_rustic)
}

/// The data of a disk never shifts, so fixed chunks find every duplicate. With rustic's default, which cuts by content at
/// about 1 MiB, a scattered change of 1 % stores 27 % of a disk again.
fn repository_config() -> ConfigOptions {
    let mut config = ConfigOptions::default();
    config.set_chunker = Some(Chunker::FixedSize);
    config.set_chunk_size = "256 KiB".parse().ok();
    config
}

/// Tries one key file after the other, because rustic gives up at the first one that it cannot use.
fn unlock(
    backend: &Arc<MonitoredBackend>,
    password: &Credentials,
    junk: &mut Vec<Id>,
) -> Result<rustic_core::Repository<OpenStatus>, BackupError> {
    let listed = Vec::from_iter(backend.list(FileKind::Key)?);
    let costs = try_map(&listed, ROUND_TRIP_THREADS, |(id, size)| {
        if *size > MAX_TINY_FILE_BYTES {
            return Ok(None);
        }
        let content = backend.read(FileKind::Key, id)?.unwrap_or_default();
        let key = serde_json::from_slice::<KeyFile>(&content).ok();
        Ok(key.map(|key| u128::from(key.n) * u128::from(key.r) * u128::from(key.p)))
    })?;
    let mut candidates = Vec::new();
    for ((id, size), cost) in listed.into_iter().zip(costs) {
        match cost {
            Some(cost) => candidates.push((cost, id, size)),
            None => junk.push(id),
        }
    }
    // A forged one chooses how long it takes to try it.
    candidates.sort();
    let mut failure = BackupError::WrongKey;
    for (_, id, size) in candidates {
        backend.show_to_rustic(FileKind::Key, Listing::from([(id, size)]));
        match connect(backend)?.open(password) {
            Ok(opened) => return Ok(opened),
            Err(error) if error.is_incorrect_password() => {}
            Err(error) => {
                if let Some(error) = backend.watchdog.take_last_error() {
                    return Err(error);
                }
                junk.push(id);
                failure = from_rustic(error);
            }
        }
    }
    Err(failure)
}

impl OpenRepository {
    pub fn open(
        repository: &Repository,
        cache: Option<MetadataCache>,
        watch: &Arc<TargetWatchdog>,
        creates: bool,
    ) -> Result<Self, BackupError> {
        let backend = Arc::new(MonitoredBackend::open(repository, cache, Arc::clone(watch))?);
        let password = Credentials::password(&repository.key);
        let mut junk_keys = Vec::new();
        let opened = if backend.has_config()? {
            unlock(&backend, &password, &mut junk_keys)?
        } else if creates {
            let created = connect(&backend)?.init(&password, &KeyOptions::default(), &repository_config());
            created.map_err(from_rustic)?
        } else {
            return Err(BackupError::NoRepository(repository.redacted_url()));
        };
        Ok(Self {
            backend,
            cipher: Cipher::new(&opened.key(), opened.config().version > 1),
            junk_keys,
            key: opened.key(),
            faults: Mutex::default(),
            on_fault: |_| (),
        })
    }

    /// It stores a piece again unless one of these index files lists it.
    pub fn archiver(&self, index_files: Listing) -> Result<Archiver, BackupError> {
        self.backend.show_to_rustic(FileKind::Index, index_files);
        let opened = connect(&self.backend)?.open(&Credentials::Masterkey(self.key.clone()));
        opened.and_then(|it| it.to_indexed_ids()).map_err(from_rustic)
    }

    pub fn report(&self, fault: RepositoryFault) {
        if self.faults.lock().insert(fault.clone()) {
            (self.on_fault)(&fault);
        }
    }

    pub fn faults(&self) -> RepositoryFaults {
        self.faults.lock().clone()
    }

    /// Fails if any of the faults that were found so far counts.
    pub fn fail_on(&self, counts: impl FnMut(&RepositoryFault) -> bool) -> Result<(), BackupError> {
        let faults = self.faults();
        if faults.iter().any(counts) {
            return Err(BackupError::Faulty(faults));
        }
        Ok(())
    }

    /// Reads a snapshot, an index file or a lock.
    pub fn read_file<T: DeserializeOwned>(
        &self,
        kind: FileKind,
        id: &Id,
        listed_bytes: u64,
    ) -> Result<FileContent<T>, BackupError> {
        let limit = if kind == FileKind::Lock {
            MAX_TINY_FILE_BYTES
        } else {
            MAX_FILE_BYTES
        };
        if listed_bytes > limit {
            return Ok(FileContent::Damaged);
        }
        let Some(content) = self.backend.read(kind, id)? else {
            return Ok(FileContent::Gone);
        };
        if content_id(&content) != *id {
            return Ok(FileContent::Damaged);
        }
        Ok(self
            .cipher
            .decode_file(&content)
            .map_or(FileContent::Junk, FileContent::Valid))
    }

    /// Returns the name of the new file.
    pub fn write_file(&self, kind: FileKind, content: &[u8]) -> Result<Id, BackupError> {
        let id = content_id(content);
        self.backend.write(kind, &id, content)?;
        Ok(id)
    }

    pub fn snapshots(&self) -> Result<Snapshots, BackupError> {
        self.read_snapshots(&self.backend.list(FileKind::Snapshot)?)
    }

    pub fn read_snapshots(&self, listed: &Listing) -> Result<Snapshots, BackupError> {
        let kind = FileKind::Snapshot;
        let files = Vec::from_iter(listed);
        let contents = try_map(&files, ROUND_TRIP_THREADS, |(id, size)| {
            self.read_file(kind, id, **size)
        })?;
        let mut found = Snapshots::default();
        let mut gone = Vec::new();
        for (id, content) in listed.keys().zip(contents) {
            match content {
                FileContent::Valid(snapshot) => found.valid.push(SnapshotFile {
                    id: (*id).into(),
                    ..snapshot
                }),
                FileContent::Gone => gone.push(id),
                FileContent::Damaged => found.unreadable.push(RepositoryFault::DamagedSnapshot(kind.path(id))),
                FileContent::Junk => found.unreadable.push(RepositoryFault::Junk(kind.path(id))),
            }
        }
        if !gone.is_empty() {
            let again = self.backend.list(kind)?;
            if let Some(id) = gone.into_iter().find(|id| again.contains_key(id)) {
                let path = kind.path(id);
                return Err(BackupError::Target(format!("it lists {path}, but does not find it")));
            }
        }
        Ok(found)
    }
}
