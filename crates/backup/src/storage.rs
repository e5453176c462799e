//! The files of a repository, and how they are kept in a directory.
//!
//! Must never: take an error for an empty directory or for a missing file.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use plasmavmc_backup_protocol::BackupError;
use rustic_core::{FileType, Id};
use sha2::{Digest, Sha256};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileKind {
    Config,
    Key,
    Lock,
    Snapshot,
    Index,
    Pack,
}

impl FileKind {
    pub fn directory(self) -> &'static str {
        match self {
            Self::Config => "config",
            Self::Key => "keys",
            Self::Lock => "locks",
            Self::Snapshot => "snapshots",
            Self::Index => "index",
            Self::Pack => "data",
        }
    }

    /// Where a file is in the directory of a repository.
    pub fn path(self, id: &Id) -> String {
        let directory = self.directory();
        let hex = id.to_hex();
        let name = hex.as_str();
        match self {
            Self::Config => directory.to_owned(),
            Self::Pack => format!("{directory}/{name:.2}/{name}"),
            _ => format!("{directory}/{name}"),
        }
    }
}

impl From<FileType> for FileKind {
    fn from(kind: FileType) -> Self {
        match kind {
            FileType::Config => Self::Config,
            FileType::Key => Self::Key,
            FileType::Snapshot => Self::Snapshot,
            FileType::Index => Self::Index,
            FileType::Pack => Self::Pack,
        }
    }
}

/// Files with their sizes.
pub type Listing = std::collections::BTreeMap<Id, u64>;

/// A part of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    pub offset: u64,
    pub length: u32,
}

/// Every file but the configuration is named by this hash, and so is every piece.
pub fn content_id(content: &[u8]) -> Id {
    Id::new(Sha256::digest(content).into())
}

/// `None`: the file has another kind of name, for example because it is still being written.
pub fn parse_file_name(name: &str) -> Option<Id> {
    name.parse::<Id>().ok().filter(|id| id.to_hex().as_str() == name)
}

pub struct Directory {
    pub root: PathBuf,
}

fn if_exists<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

fn failure(action: &str, path: &Path, error: &io::Error) -> BackupError {
    BackupError::Target(format!("cannot {action} {}: {error}", path.display()))
}

impl Directory {
    pub fn create(&self) -> Result<(), BackupError> {
        use FileKind::{Index, Key, Lock, Pack, Snapshot};
        let top = [Key, Lock, Snapshot, Index].map(|kind| kind.directory().to_owned());
        // Another user of the repository might not be allowed to write to one that is created later.
        let packs = (0..=u8::MAX).map(|byte| format!("{}/{byte:02x}", Pack.directory()));
        for directory in top.into_iter().chain(packs) {
            let path = self.root.join(directory);
            fs::create_dir_all(&path).map_err(|error| failure("create", &path, &error))?;
        }
        Ok(())
    }

    pub fn list(&self, kind: FileKind) -> Result<Listing, BackupError> {
        let path = self.root.join(kind.directory());
        let mut found = Listing::new();
        let listed = match kind {
            FileKind::Config => {
                if_exists(path.metadata()).map(|config| found.extend(config.map(|it| (Id::default(), it.len()))))
            }
            // A copy of a repository may lack a directory that is mostly empty.
            FileKind::Lock => if_exists(self.add_files(kind, &path, &mut found)).map(drop),
            _ => self.add_files(kind, &path, &mut found),
        };
        listed.map_err(|error| failure("list", &path, &error))?;
        Ok(found)
    }

    fn add_files(&self, kind: FileKind, directory: &Path, found: &mut Listing) -> io::Result<()> {
        let has_subdirectories = kind == FileKind::Pack && directory == self.root.join(kind.directory());
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            // It may have been removed since.
            let Some(metadata) = if_exists(entry.metadata())? else {
                continue;
            };
            if metadata.is_dir() && has_subdirectories && entry.file_name().len() == 2 {
                self.add_files(kind, &entry.path(), found)?;
            } else if metadata.is_file()
                && let Some(id) = entry.file_name().to_str().and_then(parse_file_name)
                && entry.path() == self.root.join(kind.path(&id))
            {
                found.insert(id, metadata.len());
            }
        }
        Ok(())
    }

    pub fn read(&self, kind: FileKind, id: &Id, part: Option<Extent>) -> Result<Option<Vec<u8>>, BackupError> {
        let path = self.root.join(kind.path(id));
        let read = match part {
            None => fs::read(&path),
            Some(part) => read_extent(&path, part),
        };
        if_exists(read).map_err(|error| failure("read", &path, &error))
    }

    pub fn write(&self, kind: FileKind, id: &Id, content: &[u8]) -> Result<(), BackupError> {
        let path = self.root.join(kind.path(id));
        write_durably(&path, content).map_err(|error| failure("write", &path, &error))
    }

    pub fn remove(&self, kind: FileKind, id: &Id) -> Result<(), BackupError> {
        let path = self.root.join(kind.path(id));
        // The order of removals matters after a power cut, too.
        let removed = fs::remove_file(&path).and_then(|()| sync_parent(&path));
        if_exists(removed).map_err(|error| failure("remove", &path, &error))?;
        Ok(())
    }
}

/// Returns fewer bytes if the file ends early.
pub fn read_extent(path: &Path, part: Extent) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let available = file.metadata()?.len().saturating_sub(part.offset);
    let mut content = vec![0; available.min(part.length.into()) as usize];
    file.read_exact_at(&mut content, part.offset)?;
    Ok(content)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.parent().unwrap_or(path))?.sync_all()
}

fn write_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    let directory = path.parent().unwrap_or(path);
    // Not its parents: the repository may have been unmounted.
    match fs::create_dir(directory) {
        Ok(()) => sync_parent(directory)?,
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Err(error) => return Err(error),
    }
    // A REST server may read it as another user. It is encrypted.
    let mut file = tempfile::Builder::new()
        .permissions(Permissions::from_mode(0o666))
        .tempfile_in(directory)?;
    file.write_all(content)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    sync_parent(path)
}
