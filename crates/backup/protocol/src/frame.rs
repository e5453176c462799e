//! The protocol between the server and its worker. A frame is one line of JSON, followed by a payload of the length
//! that it states.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Write};
use std::num::NonZeroU64;
use std::path::PathBuf;

use plasmavmc_types::{
    Author, Backup, Claim, ClusterId, Inventory, Repository, RepositoryFault, Retention, ShortName, VmId,
};
use serde::{Deserialize, Serialize};

use super::BackupError;

/// No file or block is larger.
pub const MAX_PAYLOAD_BYTES: usize = 64 << 20;
/// Disks are read in blocks of this size, which begin at its multiples.
pub const BLOCK_BYTES: u64 = 4 << 20;
/// What a repository stores and reads at once.
pub const CHUNK_BYTES: u64 = 256 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkerRequest {
    /// Creates the repository if there is none, and otherwise checks the key.
    Create,
    /// Only checks that the repository is there, and the key.
    Open,
    /// Undoes [`Self::Create`], so that another key can be used. Fails if the repository has backups.
    Discard,
    /// Answered with [`WorkerFrame::Inventory`].
    List,
    /// Writes these claims unless they are there, and fails if they have a rival before or afterwards.
    Claim(Vec<Claim>),
    /// Checks that the repository has all of a backup, and reads back the blocks that are new in it.
    Verify {
        id: String,
    },
    /// Answered with [`WorkerFrame::Saved`], [`WorkerFrame::Sizes`], the files and [`WorkerFrame::Done`]. Then the
    /// worker answers each [`WorkerFrame::Chunk`] and [`WorkerFrame::Blocks`].
    Read {
        id: String,
    },
    /// Answered with [`WorkerFrame::Entry`] for each file, and with the blocks of the content.
    Browse {
        id: String,
        path: String,
        with_content: bool,
    },
    /// Answered with the [`WorkerFrame::Sizes`] of the parent. Then the worker takes files, disks and [`WorkerFrame::Done`], and
    /// answers with [`WorkerFrame::Saved`].
    Write(NewBackup),
    /// Takes the whole id. For a backup that is missing, it records that this is as it should be.
    Delete {
        id: String,
    },
    /// Deletes the backups of a VM that a plan has made and no longer keeps.
    Expire {
        /// All ids that the VM has had.
        ids: Vec<VmId>,
        plan: ShortName,
        keep: Retention,
        cluster: ClusterId,
    },
    Prune,
    Check {
        reads_data: bool,
    },
    /// Reads one of so many parts of the data. They count from 1.
    CheckPart {
        part: u32,
        parts: u32,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewBackup {
    pub author: Author,
    /// All ids that the VM has had. The author has to own each.
    pub ids: Vec<VmId>,
    pub vm: VmId,
    pub name: String,
    pub plan: Option<ShortName>,
    pub consistency: String,
    /// When the disks were sealed.
    pub created_at_ms: u64,
    pub sizes: BTreeMap<String, u64>,
    /// The backup from which blocks that have not changed are taken.
    pub parent: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkerFrame {
    Request {
        repository: Repository,
        /// Where this host keeps copies of metadata. `None`: everything is read from the target.
        cache: Option<PathBuf>,
        request: WorkerRequest,
    },
    /// The worker is busy, and its target answers.
    Alive,
    /// It can come at any time, also if the request then succeeds.
    Fault(RepositoryFault),
    Inventory(Inventory),
    /// Of the disks, by name.
    Sizes(BTreeMap<String, u64>),
    /// With its content. Files come in the order of their names, and so do disks.
    File(String),
    /// Its blocks follow in ascending order. If it is incremental, the others are as in the parent; otherwise zeros.
    Disk {
        name: String,
        is_incremental: bool,
    },
    /// With its content; without, it is all zeros.
    Block(u64),
    /// In bytes per second, from now on.
    UploadLimit(Option<NonZeroU64>),
    /// Asks for [`CHUNK_BYTES`] of a disk, at a multiple of that.
    Chunk {
        disk: String,
        start: u64,
    },
    /// Asks for the blocks of a disk from this offset on. [`Self::Done`] follows the last one.
    Blocks {
        disk: String,
        from: u64,
    },
    Entry(FileEntry),
    Saved(Backup),
    Done,
    Failed(BackupError),
}

/// A file of a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileEntry {
    pub name: String,
    pub kind: String,
    pub size_bytes: u64,
    pub modified_at_ms: u64,
}

impl WorkerFrame {
    pub fn encode_header(&self, data: &[u8]) -> io::Result<Vec<u8>> {
        let mut line = serde_json::to_vec(&(self, data.len()))?;
        line.push(b'\n');
        Ok(line)
    }

    /// Parses a header line, and allocates the buffer for its payload.
    pub fn parse_header(line: &[u8]) -> io::Result<(Self, Vec<u8>)> {
        if line.is_empty() {
            return Err(io::Error::other("the process exited"));
        }
        let (frame, length): (Self, usize) = serde_json::from_slice(line)?;
        match length <= MAX_PAYLOAD_BYTES {
            true => Ok((frame, vec![0; length])),
            false => Err(io::Error::other("a frame is too large")),
        }
    }

    pub fn read(input: &mut dyn BufRead) -> io::Result<(Self, Vec<u8>)> {
        let mut line = String::new();
        input.read_line(&mut line)?;
        let (frame, mut data) = Self::parse_header(line.as_bytes())?;
        input.read_exact(&mut data)?;
        Ok((frame, data))
    }

    /// Writes it to standard output.
    pub fn send(&self, data: &[u8]) -> io::Result<()> {
        let mut output = io::stdout().lock();
        output.write_all(&self.encode_header(data)?)?;
        output.write_all(data)?;
        output.flush()
    }

    pub fn unexpected_error(&self) -> BackupError {
        let message = format!("{self:?}");
        BackupError::Worker(format!("unexpected message {message:.200}"))
    }
}
