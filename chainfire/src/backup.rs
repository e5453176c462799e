//! Backups: verifies a snapshot file, and restores it as the start of a new cluster.

use std::path::{Path, PathBuf};

use crate::node::{DirectoryError, restore_directory};
use crate::state::{SnapshotError, SnapshotFile, SnapshotReader, write_snapshot_file};

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error("{directory} already contains a store: restore into an empty directory")]
    NotEmpty { directory: PathBuf },
    #[error("cannot restore: {reason}")]
    Restore { reason: String },
}

/// A summary of a backup.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct BackupSummary {
    pub bytes: u64,
    pub keys: u64,
    pub revision: u64,
    pub index: u64,
    pub term: u64,
    pub cluster_id: String,
    pub feature_level: u32,
    /// 32 hexadecimal digits, as in a member's status.
    pub state_digest: String,
}

/// Reads a whole backup and verifies it.
pub fn verify(path: &Path) -> Result<BackupSummary, BackupError> {
    let file = SnapshotFile::open_checked(path)?;
    let meta = file.meta;
    let at = meta.applied.unwrap_or_default();
    Ok(BackupSummary {
        bytes: file.bytes,
        keys: meta.keys,
        revision: meta.revision,
        index: at.index,
        term: at.term,
        cluster_id: meta.cluster_id,
        feature_level: meta.feature_level,
        state_digest: meta.digest.iter().map(|byte| format!("{byte:02x}")).collect(),
    })
}

/// Creates the single member of a NEW cluster in an empty directory, from a backup. Revisions continue from those of
/// the backup. The cluster id is new, so that members of the old and the new cluster never mix.
pub fn restore(path: &Path, directory: &Path, name: &str, advertise: &str) -> Result<BackupSummary, BackupError> {
    let summary = verify(path)?;
    let occupied = std::fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some());
    if occupied {
        return Err(BackupError::NotEmpty {
            directory: directory.to_owned(),
        });
    }
    let mut reader = SnapshotReader::open(path)?;
    let restored = restore_directory(directory, name, advertise, reader.meta())?;
    let rows = std::iter::from_fn(|| reader.next_row().transpose());
    let written = write_snapshot_file(&restored.snapshot, &restored.meta, rows);
    if let Err(error) = written {
        // A failed restore must not leave anything that looks like a member.
        let _ = std::fs::remove_dir_all(directory);
        return Err(error.into());
    }
    Ok(summary)
}
