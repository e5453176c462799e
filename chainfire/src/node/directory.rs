//! The data directory: its lock and its layout.
//!
//! ```text
//! FORMAT        the layout's version        identity.json   who this member is
//! LOCK          held while in use           peers.json      the other members, for a re-seed
//! log/          entries and votes         watermark       the minimum content of the log
//! state/        applied state               snapshots/      checked snapshot files
//! quarantine-N/ what was set aside          recovered.snap  a recovery that is not completed
//! ```

use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use crate::claim::{DirectoryLock, DirectoryLockError, claim};
use crate::files;

/// The layout that this version writes.
const FORMAT_VERSION: u32 = 2;
/// How many quarantined stores are kept for inspection.
const MAX_QUARANTINES: usize = 2;

#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error("{path} is in use by another server: stop that server or use a different directory")]
    Locked { path: PathBuf },
    #[error(
        "{path} was written by another version (format {found}, this version reads {FORMAT_VERSION}): start that version, nothing \
         was changed"
    )]
    UnsupportedFormat { path: PathBuf, found: u32 },
    #[error(
        "{path} does not contain a valid format version: the directory is damaged or is not a ChainFire data directory"
    )]
    Format { path: PathBuf },
}

/// Paths inside a data directory.
#[derive(Debug, Clone)]
pub struct DataDirectory {
    root: PathBuf,
}

impl DataDirectory {
    /// Locks a directory, and creates it if needed. Blocks for a moment while another process holds the lock.
    pub fn acquire(root: &Path) -> Result<(Self, DirectoryLock), DirectoryError> {
        let directory = Self { root: root.to_owned() };
        std::fs::create_dir_all(root).map_err(|source| directory.io_error(source))?;
        // Other local users must not be able to read the store.
        if let Err(error) = std::fs::set_permissions(root, std::fs::Permissions::from_mode(0o700)) {
            tracing::warn!(%error, directory = %root.display(), "the store may be readable by other users on this host");
        }
        let held = claim(&root.join("LOCK")).map_err(|error| match error {
            DirectoryLockError::Io(source) => directory.io_error(source),
            DirectoryLockError::Held => DirectoryError::Locked { path: root.to_owned() },
        })?;
        directory.check_format()?;
        Ok((directory, held))
    }

    fn check_format(&self) -> Result<(), DirectoryError> {
        let path = self.root.join("FORMAT");
        match std::fs::read_to_string(&path) {
            Ok(text) => match text.trim().parse::<u32>() {
                Ok(FORMAT_VERSION) => Ok(()),
                Ok(found) => Err(DirectoryError::UnsupportedFormat { path, found }),
                // The log has its own version and refuses unknown ones, so it is safe to rewrite the `FORMAT_VERSION` file of a
                // directory that certainly belongs to ChainFire.
                Err(_) if self.identity_file().exists() => self.write_format(&path),
                Err(_) => Err(DirectoryError::Format { path }),
            },
            // The file is not valid UTF-8: treat it as damaged, like text that is not a number.
            Err(error) if error.kind() == io::ErrorKind::InvalidData && self.identity_file().exists() => {
                self.write_format(&path)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.write_format(&path),
            Err(source) => Err(self.io_error(source)),
        }
    }

    fn write_format(&self, path: &Path) -> Result<(), DirectoryError> {
        files::replace_atomically(path, format!("{FORMAT_VERSION}\n").as_bytes())
            .map_err(|source| self.io_error(source))
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn log_dir(&self) -> PathBuf {
        self.root.join("log")
    }

    pub fn watermark_file(&self) -> PathBuf {
        self.root.join("watermark")
    }

    pub fn identity_file(&self) -> PathBuf {
        self.root.join("identity.json")
    }

    pub fn peers_file(&self) -> PathBuf {
        self.root.join("peers.json")
    }

    /// The state written by a recovery that has begun. The directory is unusable until the recovery is completed.
    pub fn recovery_file(&self) -> PathBuf {
        Self::recovery_file_in(&self.root)
    }

    pub fn recovery_file_in(root: &Path) -> PathBuf {
        root.join("recovered.snap")
    }

    /// Moves the whole store into a quarantine directory. Deletes only the oldest quarantine directories.
    pub fn quarantine(&self) -> Result<PathBuf, DirectoryError> {
        let mut number = files::unix_seconds();
        let mut quarantine_dir = self.root.join(format!("quarantine-{number}"));
        while quarantine_dir.exists() {
            number += 1;
            quarantine_dir = self.root.join(format!("quarantine-{number}"));
        }
        std::fs::create_dir(&quarantine_dir).map_err(|source| self.io_error(source))?;
        for part in ["log", "watermark", "state", "snapshots"] {
            match std::fs::rename(self.root.join(part), quarantine_dir.join(part)) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(source) => return Err(self.io_error(source)),
            }
        }
        files::sync_directory(&self.root).map_err(|source| self.io_error(source))?;
        self.prune_quarantines();
        Ok(quarantine_dir)
    }

    fn prune_quarantines(&self) {
        let mut kept: Vec<PathBuf> = std::fs::read_dir(&self.root)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
            .filter(|path| {
                path.file_name()
                    .is_some_and(|name| name.to_string_lossy().starts_with("quarantine-"))
            })
            .collect();
        kept.sort();
        for path in kept.iter().rev().skip(MAX_QUARANTINES) {
            // If this fails, the next quarantine removes the rest.
            let _ = std::fs::remove_dir_all(path);
        }
    }

    fn io_error(&self, source: io::Error) -> DirectoryError {
        DirectoryError::Io {
            path: self.root.clone(),
            source,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_owner_reads_a_store_also_if_it_was_open_to_all_before() {
        let parent = tempfile::tempdir().unwrap();
        let root = parent.path().join("store");
        std::fs::create_dir(&root).unwrap();
        std::fs::set_permissions(&root, std::fs::Permissions::from_mode(0o755)).unwrap();
        let _taken = DataDirectory::acquire(&root).unwrap();
        assert_eq!(std::fs::metadata(&root).unwrap().permissions().mode() & 0o777, 0o700);
    }
}
