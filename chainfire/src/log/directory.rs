//! The directory of a log: its lock, its format version, and the recovery of its newest files after a failure.
//!
//! ```text
//! DIRECTORY/LOCK      held by the process that uses the directory
//! DIRECTORY/FORMAT    the version of the format; a newer one is refused, and nothing is touched
//! DIRECTORY/chunks/   the files of the underlying log
//! ```

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

use super::error::OpenError;

/// The format this version writes, and the newest it reads.
pub const FORMAT_VERSION: u32 = 1;

const FORMAT_PREFIX: &str = "chainfire-log ";
/// How many of the newest chunks may be damaged. A new chunk begins only after the previous one was synced, but the
/// newest may itself have been truncated and followed by a new one.
const SUSPECT_CHUNKS: usize = 2;
const REWRITE_BUFFER_BYTES: usize = 256 * 1024;

/// A directory that this process has locked until this value is dropped.
#[derive(Debug)]
pub struct LogDirectory {
    path: PathBuf,
    _lock: File,
}

impl LogDirectory {
    /// Locks the directory, creating it if it is new, and checks its format.
    pub fn acquire(path: &Path) -> Result<Self, OpenError> {
        let in_directory = |error| OpenError::from_io(path, error);
        create_dir_durably(path).map_err(in_directory)?;
        let lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path.join("LOCK"))
            .map_err(in_directory)?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive).map_err(|error| in_directory(error.into()))?;
        let directory = Self {
            path: path.to_path_buf(),
            _lock: lock,
        };
        directory.check_format()?;
        Ok(directory)
    }

    /// The directory for the files of the underlying log.
    pub fn chunks_dir(&self) -> PathBuf {
        self.path.join("chunks")
    }

    fn check_format(&self) -> Result<(), OpenError> {
        let corrupt = |detail: String| OpenError::Corrupt {
            directory: self.path.clone(),
            detail,
        };
        let content = match fs::read(self.path.join("FORMAT")) {
            Ok(content) => content,
            Err(error) if error.kind() == io::ErrorKind::NotFound && !self.chunks_dir().exists() => {
                return self
                    .create_format_file()
                    .map_err(|error| OpenError::from_io(&self.path, error));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(corrupt("log chunks exist but the FORMAT file is missing".to_owned()));
            }
            Err(error) => return Err(OpenError::from_io(&self.path, error)),
        };
        let version = String::from_utf8_lossy(&content)
            .strip_suffix('\n')
            .and_then(|line| line.strip_prefix(FORMAT_PREFIX))
            .and_then(|version| version.parse::<u32>().ok());
        match version {
            Some(FORMAT_VERSION) => Ok(()),
            Some(found) if found > FORMAT_VERSION => Err(OpenError::NewerFormat {
                directory: self.path.clone(),
                found,
                supported: FORMAT_VERSION,
            }),
            _ => Err(corrupt("invalid FORMAT file".to_owned())),
        }
    }

    fn create_format_file(&self) -> io::Result<()> {
        let fresh = self.path.join("FORMAT.new");
        let mut file = File::create(&fresh)?;
        writeln!(file, "{FORMAT_PREFIX}{FORMAT_VERSION}")?;
        file.sync_all()?;
        fs::rename(&fresh, self.path.join("FORMAT"))?;
        fs::create_dir(self.chunks_dir())?;
        File::open(&self.path)?.sync_all()
    }

    /// Rewrites the newest chunks byte for byte, and syncs them.
    ///
    /// After a failed sync, the kernel may hold pages that it considers written although they are not on the disk: a
    /// log opened from them would promise data that a power failure can undo. Rewriting the chunks either syncs them or
    /// reports the failure.
    pub fn rewrite_suspect_chunks(&self) -> io::Result<()> {
        let mut chunks = Vec::new();
        match fs::read_dir(self.chunks_dir()) {
            Ok(entries) => {
                for entry in entries {
                    let path = entry?.path();
                    if path.extension().is_some_and(|extension| extension == "wal") {
                        chunks.push(path);
                    }
                }
            }
            // The machine stopped right after FORMAT was written.
            Err(error) if error.kind() == io::ErrorKind::NotFound => fs::create_dir(self.chunks_dir())?,
            Err(error) => return Err(error),
        }
        chunks.sort();
        for chunk in chunks.iter().rev().take(SUSPECT_CHUNKS) {
            rewrite_in_place(chunk)?;
        }
        File::open(self.chunks_dir())?.sync_all()?;
        File::open(&self.path)?.sync_all()
    }
}

fn rewrite_in_place(path: &Path) -> io::Result<()> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let mut buffer = vec![0; REWRITE_BUFFER_BYTES];
    let mut offset = 0;
    loop {
        let count = file.read_at(&mut buffer, offset)?;
        if count == 0 {
            return file.sync_all();
        }
        file.write_all_at(&buffer[..count], offset)?;
        offset += count as u64;
    }
}

fn create_dir_durably(directory: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = directory
        .ancestors()
        .take_while(|directory| !directory.as_os_str().is_empty() && !directory.exists())
        .collect();
    fs::create_dir_all(directory)?;
    missing.into_iter().try_for_each(sync_parent)
}

/// Syncs the directory entry of a file.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => File::open(parent)?.sync_all(),
        _ => File::open(".")?.sync_all(),
    }
}
