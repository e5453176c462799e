//! Snapshot files: the whole state at one log id, verified and synced. The log is never truncated beyond the last
//! snapshot, so the two together can rebuild a lost state.

mod format;

use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::read::AppliedState;
use super::row::Row;
use crate::codec::CodecError;
use crate::proto;
use crate::types::{LogId, StoredMembership};

pub use crate::types::SnapshotFile;

pub use format::{SnapshotReader, write_file};

use format::rename_durably;

const FILE_EXTENSION: &str = "snap";
const BACKUP_EXTENSION: &str = "backup";

#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error("{path} is not a ChainFire snapshot")]
    NotASnapshot { path: PathBuf },
    #[error("{path} was written by a newer version (format {format}): upgrade to read it")]
    UnsupportedFormat { path: PathBuf, format: u32 },
    #[error("{path} is damaged: {reason}")]
    Damaged { path: PathBuf, reason: String },
    #[error("the state could not be read: {0}")]
    Source(#[from] crate::kv::KvError),
}

impl SnapshotError {
    pub fn is_disk_full(&self) -> bool {
        matches!(self, SnapshotError::Io { source, .. } if source.kind() == io::ErrorKind::StorageFull)
    }
}

impl SnapshotFile {
    /// Opens a file and verifies all of it.
    pub fn open_checked(path: &Path) -> Result<Self, SnapshotError> {
        let mut reader = SnapshotReader::open(path)?;
        while reader.next_row()?.is_some() {}
        Self::open_with_meta(path, reader.into_meta())
    }

    fn open_with_meta(path: &Path, meta: proto::StateMeta) -> Result<Self, SnapshotError> {
        let context = |source| SnapshotError::Io {
            path: path.to_owned(),
            source,
        };
        let file = File::open(path).map_err(context)?;
        Ok(Self {
            path: path.to_owned(),
            bytes: file.metadata().map_err(context)?.len(),
            meta,
            file: Arc::new(file),
        })
    }

    /// Reads raw bytes of the file, for sending.
    pub fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        use std::os::unix::fs::FileExt;
        let mut buffer = vec![0; length];
        let count = self.file.read_at(&mut buffer, offset)?;
        buffer.truncate(count);
        Ok(buffer.into())
    }

    pub fn last_log_id(&self) -> Option<LogId> {
        self.meta.applied.map(LogId::from)
    }

    pub fn membership(&self) -> Result<StoredMembership, CodecError> {
        self.meta
            .membership
            .clone()
            .map(StoredMembership::try_from)
            .transpose()
            .map(Option::unwrap_or_default)
    }

    /// Identifies the state, not the file: it is the same on every member.
    pub fn id(&self) -> String {
        snapshot_name(&self.meta)
    }
}

fn snapshot_name(meta: &proto::StateMeta) -> String {
    let at = meta.applied.unwrap_or_default();
    format!("{:020}-{:020}-{}", at.index, at.term, at.leader)
}

/// The directory in which a member stores its snapshots.
#[derive(Debug, Clone)]
pub struct SnapshotStore {
    directory: PathBuf,
}

impl SnapshotStore {
    pub fn open(directory: &Path) -> Result<Self, SnapshotError> {
        let store = Self {
            directory: directory.to_owned(),
        };
        let context = |source| SnapshotError::Io {
            path: directory.to_owned(),
            source,
        };
        std::fs::create_dir_all(directory).map_err(context)?;
        for entry in std::fs::read_dir(directory).map_err(context)?.flatten() {
            if entry
                .path()
                .extension()
                .is_some_and(|extension| extension == "tmp" || extension == BACKUP_EXTENSION)
            {
                std::fs::remove_file(entry.path()).map_err(context)?;
            }
        }
        Ok(store)
    }

    /// The newest valid snapshot, and the errors of newer ones.
    pub fn newest(&self) -> (Option<SnapshotFile>, Vec<SnapshotError>) {
        let mut damaged = Vec::new();
        for path in self.files().into_iter().rev() {
            match SnapshotFile::open_checked(&path) {
                Ok(file) => return (Some(file), damaged),
                Err(error) => damaged.push(error),
            }
        }
        (None, damaged)
    }

    /// Writes a snapshot: temporary file, sync, rename, sync of the directory.
    pub fn create(
        &self,
        meta: proto::StateMeta,
        rows: impl Iterator<Item = Result<(Bytes, Row), SnapshotError>>,
    ) -> Result<SnapshotFile, SnapshotError> {
        let path = Self::snapshot_path(&self.directory, &meta);
        // It is opened before it gets its name, because the installation of a newer snapshot may then delete it.
        let unnamed = path.with_extension(BACKUP_EXTENSION);
        write_file(&unnamed, &meta, rows)?;
        let file = SnapshotFile::open_with_meta(&unnamed, meta)?;
        rename_durably(&unnamed, &path)?;
        Ok(SnapshotFile { path, ..file })
    }

    /// Takes a snapshot of the current state for a backup. The file is already unlinked and disappears with its last
    /// reader.
    pub fn create_unlinked(&self, state: &AppliedState) -> Result<SnapshotFile, SnapshotError> {
        let path = self
            .directory
            .join(uuid::Uuid::new_v4().to_string())
            .with_extension(BACKUP_EXTENSION);
        let pinned = state.pin_revision(0)?;
        let meta = pinned.boundary().to_meta();
        write_file(&path, &meta, pinned.rows().map(|row| row.map_err(SnapshotError::from)))?;
        let file = SnapshotFile::open_with_meta(&path, meta);
        std::fs::remove_file(&path).map_err(|source| SnapshotError::Io { path, source })?;
        file
    }

    /// The path for a snapshot of this state.
    pub fn snapshot_path(directory: &Path, meta: &proto::StateMeta) -> PathBuf {
        directory.join(snapshot_name(meta)).with_extension(FILE_EXTENSION)
    }

    /// Creates a temporary file for a snapshot that is being received. It is used only once it is
    /// [`adopt_received`](Self::adopt_received)ed.
    pub fn begin_receiving(&self) -> Result<(PathBuf, File), SnapshotError> {
        let path = self.directory.join(format!("received-{}.tmp", uuid::Uuid::new_v4()));
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .open(&path)
            .map_err(|source| SnapshotError::Io {
                path: path.clone(),
                source,
            })?;
        Ok((path, file))
    }

    /// Verifies a received file and gives it its final name.
    pub fn adopt_received(&self, received: &Path) -> Result<SnapshotFile, SnapshotError> {
        let checked = SnapshotFile::open_checked(received)?;
        let path = Self::snapshot_path(&self.directory, &checked.meta);
        rename_durably(received, &path)?;
        SnapshotFile::open_with_meta(&path, checked.meta)
    }

    /// A newer one stays: it was received, and is about to be installed. Names sort by log index.
    pub fn delete_older_than(&self, kept: &SnapshotFile) {
        for path in self.files() {
            if path.file_name() < kept.path.file_name() {
                // If this fails, the next call deletes the rest.
                let _ = std::fs::remove_file(path);
            }
        }
    }

    fn files(&self) -> Vec<PathBuf> {
        let mut files: Vec<PathBuf> = std::fs::read_dir(&self.directory)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
            .filter(|path| path.extension().is_some_and(|extension| extension == FILE_EXTENSION))
            .collect();
        files.sort();
        files
    }
}
