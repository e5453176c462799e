//! Reads backups.

use std::collections::BTreeMap;

use plasmavmc_backup_protocol::{BLOCK_BYTES, Backup, BackupError, CHUNK_BYTES, MAX_PAYLOAD_BYTES, WorkerFrame};
use plasmavmc_types::Author;
use rustic_core::repofile::{BlobType, Node, SnapshotFile};

use crate::parallel::{data_threads, try_map};
use crate::reader::Reader;
use crate::repository::OpenRepository;
use crate::storage::FileKind;

pub const METADATA_DIR: &str = "about";
pub const DISKS_DIR: &str = "disks";
/// In [`METADATA_DIR`]: the sizes of the disks, in bytes.
pub const DISK_SIZES_FILE: &str = "disks.json";

const CHUNKS_PER_BLOCK: usize = (BLOCK_BYTES / CHUNK_BYTES) as usize;

/// `None`: the snapshot is somebody else's.
pub fn parse_backup(snapshot: &SnapshotFile) -> Option<Backup> {
    let tag = |name: &str| {
        snapshot
            .tags
            .iter()
            .find_map(|tag| tag.strip_prefix(name)?.strip_prefix('='))
    };
    let summary = snapshot.summary.as_ref();
    Some(Backup {
        id: snapshot.id.to_hex().to_string(),
        vm: tag("vm")?.parse().ok()?,
        name: snapshot.hostname.clone(),
        author: tag("cluster").and_then(|id| {
            Some(Author {
                cluster: id.parse().ok()?,
                host: tag("host")?.to_owned(),
            })
        }),
        claim: tag("claim").and_then(|id| id.parse().ok()),
        received_at_ms: None,
        sequence: tag("sequence").and_then(|number| number.parse().ok()).unwrap_or(0),
        plan: tag("plan").unwrap_or_default().to_owned(),
        consistency: tag("consistency").unwrap_or_default().to_owned(),
        created_at_ms: snapshot.time.timestamp().as_millisecond().try_into().ok()?,
        data_bytes: summary.map_or(0, |summary| summary.total_bytes_processed),
        added_bytes: summary.map_or(0, |summary| summary.data_added_packed),
    })
}

/// Finds a backup by the beginning of its id.
pub fn find_backup(repository: &OpenRepository, id: &str) -> Result<(SnapshotFile, Backup), BackupError> {
    let not_found = || BackupError::NoBackup(id.to_owned());
    let mut matching = repository.backend.list(FileKind::Snapshot)?;
    matching.retain(|whole, _| whole.to_hex().starts_with(id));
    // Junk whose name begins alike must not hide it.
    let mut found = repository.read_snapshots(&matching)?;
    if found.valid.is_empty() && !found.unreadable.is_empty() {
        return Err(BackupError::Faulty(found.unreadable.into_iter().collect()));
    }
    if found.valid.len() != 1 {
        return Err(not_found());
    }
    let snapshot = found.valid.remove(0);
    let backup = parse_backup(&snapshot).ok_or_else(not_found)?;
    Ok((snapshot, backup))
}

/// The files of a backup.
pub struct BackupTree<'a> {
    pub reader: Reader<'a>,
    pub snapshot: SnapshotFile,
}

impl<'a> BackupTree<'a> {
    pub fn find(repository: &'a OpenRepository, id: &str) -> Result<Self, BackupError> {
        // The index of a backup is written before its snapshot.
        let (snapshot, _) = find_backup(repository, id)?;
        Ok(Self {
            reader: Reader::new(repository)?,
            snapshot,
        })
    }

    fn send_blocks(&self, disk: &str, from: u64) -> Result<(), BackupError> {
        self.for_each_block(disk, |start, block| {
            if start >= from {
                WorkerFrame::Block(start).send(&self.read_file(&block)?)?;
            }
            Ok(())
        })?;
        Ok(WorkerFrame::Done.send(&[])?)
    }

    /// What is in a directory; nothing if there is none.
    pub fn list_dir(&self, path: &[&str]) -> Result<Vec<Node>, BackupError> {
        let mut nodes = self.reader.read_tree(*self.snapshot.tree)?;
        for name in path {
            nodes = match nodes.iter().find(|node| node.name == *name) {
                Some(directory) => self.children(directory)?,
                None => Vec::new(),
            };
        }
        Ok(nodes)
    }

    fn children(&self, directory: &Node) -> Result<Vec<Node>, BackupError> {
        directory
            .subtree
            .map_or(Ok(Vec::new()), |tree| self.reader.read_tree(*tree))
    }

    pub fn read_file(&self, file: &Node) -> Result<Vec<u8>, BackupError> {
        let mut content = Vec::new();
        for ids in file.content.as_deref().unwrap_or_default().chunks(CHUNKS_PER_BLOCK) {
            for chunk in try_map(ids, data_threads(), |id| self.reader.read((BlobType::Data, **id)))? {
                content.extend(chunk);
            }
            if content.len() > MAX_PAYLOAD_BYTES {
                break;
            }
        }
        if content.len() as u64 != file.meta.size || content.len() > MAX_PAYLOAD_BYTES {
            return Err(BackupError::Damaged(format!("file {} has the wrong size", file.name)));
        }
        Ok(content)
    }

    /// The part of a block that begins at this offset in it, and has the size of a chunk.
    fn read_chunk(&self, block: &Node, offset: u64) -> Result<Vec<u8>, BackupError> {
        let ids = block.content.as_deref().unwrap_or_default();
        let expected_bytes = block.meta.size.saturating_sub(offset).min(CHUNK_BYTES) as usize;
        if expected_bytes == 0 {
            return Ok(Vec::new());
        }
        // A repository that restic has created cuts by content, into larger chunks of any size.
        if ids.len() as u64 == block.meta.size.div_ceil(CHUNK_BYTES) {
            let chunk = self
                .reader
                .read((BlobType::Data, *ids[(offset / CHUNK_BYTES) as usize]))?;
            if chunk.len() == expected_bytes {
                return Ok(chunk);
            }
        }
        Ok(self.read_file(block)?[offset as usize..][..expected_bytes].to_vec())
    }

    pub fn disk_sizes(&self) -> Result<BTreeMap<String, u64>, BackupError> {
        let files = self.list_dir(&[METADATA_DIR])?;
        let file = files.into_iter().find(|file| file.name == DISK_SIZES_FILE);
        let file = file.ok_or_else(|| BackupError::Damaged(format!("{DISK_SIZES_FILE} is missing")))?;
        Ok(serde_json::from_slice(&self.read_file(&file)?)?)
    }

    /// Calls `visit` with each block of a disk, and where it begins.
    pub fn for_each_block(
        &self,
        disk: &str,
        mut visit: impl FnMut(u64, Node) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        for directory in self.list_dir(&[DISKS_DIR, disk])? {
            for block in self.children(&directory)? {
                visit(block_start(&block)?, block)?;
            }
        }
        Ok(())
    }
}

/// Reads the disks of a backup at random.
pub struct ChunkReader<'a> {
    tree: &'a BackupTree<'a>,
    directories: BTreeMap<(String, String), Vec<Node>>,
}

impl<'a> ChunkReader<'a> {
    pub fn new(tree: &'a BackupTree<'a>) -> Self {
        Self {
            tree,
            directories: BTreeMap::new(),
        }
    }

    /// The chunk at this offset. It is empty if it has only zeros.
    pub fn read(&mut self, disk: &str, start: u64) -> Result<Vec<u8>, BackupError> {
        const MAX_CACHED_DIRECTORIES: usize = 256;
        let Self { tree, directories } = self;
        let [directory, name] = block_names(start - start % BLOCK_BYTES);
        let key = (disk.to_owned(), directory);
        if !directories.contains_key(&key) {
            if directories.len() >= MAX_CACHED_DIRECTORIES {
                directories.pop_last();
            }
            directories.insert(key.clone(), tree.list_dir(&[DISKS_DIR, disk, &key.1])?);
        }
        let Some(block) = directories[&key].iter().find(|block| block.name == name) else {
            return Ok(Vec::new());
        };
        tree.read_chunk(block, start % BLOCK_BYTES)
    }
}

/// Sends all of a backup except its disks, and then what the server asks for.
pub fn serve_backup(repository: &OpenRepository, id: &str) -> Result<(), BackupError> {
    let (snapshot, backup) = find_backup(repository, id)?;
    let reader = Reader::new(repository)?;
    let files = BackupTree { reader, snapshot };
    let sizes = files.disk_sizes()?;
    WorkerFrame::Saved(backup).send(&[])?;
    WorkerFrame::Sizes(sizes).send(&[])?;
    for file in files.list_dir(&[METADATA_DIR])? {
        WorkerFrame::File(file.name.clone()).send(&files.read_file(&file)?)?;
    }
    WorkerFrame::Done.send(&[])?;
    let mut chunks = ChunkReader::new(&files);
    loop {
        match WorkerFrame::read(&mut std::io::stdin().lock())?.0 {
            WorkerFrame::Chunk { disk, start } => WorkerFrame::Block(start).send(&chunks.read(&disk, start)?)?,
            WorkerFrame::Blocks { disk, from } => files.send_blocks(&disk, from)?,
            other => return Err(other.unexpected_error()),
        }
    }
}

/// The directory and the file of a block.
pub fn block_names(start: u64) -> [String; 2] {
    [format!("{:06}", start >> 30), format!("{:09}", start >> 20)]
}

/// Where a block begins in its disk.
pub fn block_start(block: &Node) -> Result<u64, BackupError> {
    let start_mb = block.name.parse::<u32>();
    let start_mb = start_mb.map_err(|_| BackupError::Damaged(format!("invalid block name {}", block.name)))?;
    Ok(u64::from(start_mb) << 20)
}
