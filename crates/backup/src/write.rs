//! Writes a backup.
//!
//! rustic leaves out a file that it cannot read or save, and only logs that. So its snapshot is held back until it is
//! known to have every file.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Cursor, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{IntoIter, Receiver, SyncSender, sync_channel};

use parking_lot::Mutex;
use plasmavmc_backup_protocol::{Backup, BackupError, NewBackup, WorkerFrame};
use plasmavmc_types::{Inventory, RepositoryFault};
use rustic_core::jiff::tz::TimeZone;
use rustic_core::jiff::{SignedDuration, Timestamp};
use rustic_core::repofile::{BlobType, Metadata, Node, NodeType, SnapshotFile};
use rustic_core::{BackupOptions, Id, ReadSource, ReadSourceEntry, RusticResult};

use crate::error::from_rustic;
use crate::index::{self, Pack, PackState};
use crate::pack::PieceKey;
use crate::read::{BackupTree, DISK_SIZES_FILE, DISKS_DIR, METADATA_DIR, block_start, parse_backup};
use crate::reader::Reader;
use crate::repository::OpenRepository;
use crate::storage::{FileKind, Listing, content_id};
use crate::upload::Uploads;
use crate::{owners, receipts};

const README: &str = include_str!("README.txt");

type SourceEntry = RusticResult<ReadSourceEntry<Cursor<Vec<u8>>>>;

/// A block of a disk in a backup. rustic treats it as unchanged if its size and its mtime match those in the parent.
#[derive(Debug, Clone, Copy)]
struct StoredBlock {
    size: u64,
    mtime: Option<Timestamp>,
    /// The hash of the list of its chunks.
    chunks: Id,
}

/// The blocks of a disk, by offset.
type StoredBlocks = BTreeMap<u64, StoredBlock>;

type DiskSizes = BTreeMap<String, u64>;

struct ChannelSource(Mutex<Option<Receiver<SourceEntry>>>);

impl ReadSource for ChannelSource {
    type Open = Cursor<Vec<u8>>;
    type Iter = IntoIter<SourceEntry>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        self.0.lock().take().unwrap_or_else(|| sync_channel(0).1).into_iter()
    }
}

/// What a backup consists of.
#[derive(Default)]
struct Contents {
    blocks: BTreeMap<String, StoredBlocks>,
    trees: Vec<PieceKey>,
    /// The packs that it needs and that pruning has marked, by their positions in the index.
    marked_packs: BTreeSet<u32>,
}

/// Fails unless the repository has the files with all data of a backup, whatever its index says.
fn find_contents(reader: &Reader<'_>, snapshot: &SnapshotFile) -> Result<Contents, BackupError> {
    let index = &reader.index;
    let pack_files = reader.repository.backend.list(FileKind::Pack)?;
    let mut contents = Contents::default();
    let mut require = |key: PieceKey| {
        let places = index.places_of(key);
        let Some(place) = places.iter().find(|it| pack_files.contains_key(&index.pack(**it).id)) else {
            for place in places {
                let file = FileKind::Pack.path(&index.pack(*place).id);
                reader.repository.report(RepositoryFault::MissingPack(file));
            }
            return Err(reader.lost_piece_error(key));
        };
        if index.pack(*place).state == PackState::Marked {
            contents.marked_packs.insert(place.pack);
        }
        Ok(())
    };
    let mut directories = vec![(Vec::<String>::new(), *snapshot.tree)];
    while let Some((path, tree)) = directories.pop() {
        require((BlobType::Tree, tree))?;
        contents.trees.push((BlobType::Tree, tree));
        for node in reader.read_tree(tree)? {
            for chunk in node.content.iter().flatten() {
                require((BlobType::Data, **chunk))?;
            }
            match (&path[..], node.subtree) {
                ([_, disk, _], _) => {
                    let blocks = contents.blocks.entry(disk.clone()).or_default();
                    let block = StoredBlock {
                        size: node.meta.size,
                        mtime: node.meta.mtime,
                        chunks: content_id(&serde_json::to_vec(&node.content)?),
                    };
                    blocks.insert(block_start(&node)?, block);
                }
                (_, Some(subtree)) => directories.push(([&path[..], &[node.name]].concat(), *subtree)),
                (_, None) => {}
            }
        }
    }
    Ok(contents)
}

/// rustic reads the directories of the parent again, and does not verify them. A server that answers with those of another
/// disk would get that disk's data into the blocks that have not changed.
fn check_unchanged_blocks(
    parent: &BTreeMap<String, StoredBlocks>,
    new: &BTreeMap<String, StoredBlocks>,
) -> Result<(), BackupError> {
    for (disk, blocks) in new {
        for (start, block) in blocks {
            if let Some(old) = parent.get(disk).and_then(|blocks| blocks.get(start))
                && (old.size, old.mtime) == (block.size, block.mtime)
                && old.chunks != block.chunks
            {
                return Err(BackupError::Damaged(format!(
                    "the target has sent two different lists of the blocks of disk {disk}. Treat it as an attack"
                )));
            }
        }
    }
    Ok(())
}

/// Makes the marked packs of a backup live again. Returns whether there were any.
fn revive_packs(reader: &Reader<'_>, contents: &Contents) -> Result<bool, BackupError> {
    let revived = contents.marked_packs.iter().map(|position| Pack {
        state: PackState::Live,
        time: Some(Timestamp::now()),
        ..reader.index.packs[*position as usize].clone()
    });
    index::write(reader.repository, revived)?;
    Ok(!contents.marked_packs.is_empty())
}

/// The backup from which blocks that have not changed are taken.
#[derive(Default)]
struct Parent {
    sizes: DiskSizes,
    blocks: BTreeMap<String, StoredBlocks>,
}

/// `None`: it is not safe to build on it.
fn read_parent(files: &mut BackupTree<'_>) -> Result<Option<Parent>, BackupError> {
    let contents = find_contents(&files.reader, &files.snapshot)?;
    if revive_packs(&files.reader, &contents)? {
        files.reader = Reader::new(files.reader.repository)?;
    }
    // rustic reads these directories again, from any copy, and would take the blocks of a forged one.
    let index = &files.reader.index;
    for places in contents.trees.iter().map(|key| index.places_of(*key)) {
        if places.len() == 1 {
            continue;
        }
        for place in places.iter().filter(|it| index.pack(**it).state == PackState::Live) {
            if files.reader.read_copy(*place)?.is_none() {
                return Ok(None);
            }
        }
    }
    let sizes = files.disk_sizes()?;
    let mut blocks = contents.blocks;
    for disk in sizes.keys() {
        blocks.entry(disk.clone()).or_default();
    }
    Ok(Some(Parent { sizes, blocks }))
}

/// Also returns the index files that the parent was found in.
fn find_parent(
    repository: &OpenRepository,
    new: &NewBackup,
    inventory: &Inventory,
    snapshots: Vec<SnapshotFile>,
) -> Result<(Option<Parent>, Listing), BackupError> {
    let reader = Reader::new(repository)?;
    let Some(id) = &new.parent else {
        return Ok((None, reader.index.files));
    };
    let snapshot = snapshots.into_iter().find(|it| it.id.to_hex().as_str() == id);
    let Some(snapshot) = snapshot else {
        // Another cluster that had the VM meanwhile may have deleted it.
        if new.ids.iter().all(|vm| inventory.claims_of(*vm).next().is_none()) {
            repository.report(RepositoryFault::MissingBackup(id.clone()));
        }
        return Ok((None, reader.index.files));
    };
    let mut files = BackupTree { reader, snapshot };
    // A parent that is damaged is only a reason to read everything.
    let parent = read_parent(&mut files).unwrap_or_default();
    Ok((parent, files.reader.index.files))
}

/// Reads back what a backup has added to the one before. Its other blocks only have to be there.
pub fn verify_backup(files: &BackupTree<'_>) -> Result<(), BackupError> {
    find_contents(&files.reader, &files.snapshot)?;
    let sizes = files.disk_sizes()?;
    for file in files.list_dir(&[METADATA_DIR])? {
        files.read_file(&file)?;
    }
    let time = Some(files.snapshot.time.timestamp());
    sizes.keys().try_for_each(|disk| {
        files.for_each_block(disk, |_, block| {
            if block.meta.mtime >= time {
                files.read_file(&block)?;
            }
            Ok(())
        })
    })
}

fn commit_snapshot(repository: &OpenRepository) -> Result<(), BackupError> {
    let id = repository.backend.commit_snapshot()?;
    // The snapshot exists, so this must not fail it. The next pruning makes up for the receipt.
    if let Err(error) = receipts::write(repository, id) {
        eprintln!("snapshot {id} has no receipt: {error}");
    }
    Ok(())
}

/// Writes a snapshot that has only the README. It needs no index, so it is quick, and no forged one can stop it.
pub fn write_empty_snapshot(repository: &OpenRepository, snapshot: SnapshotFile) -> Result<(), BackupError> {
    let (entries, taken) = sync_channel(1);
    let mut feeder = SnapshotFeeder {
        entries,
        time: Timestamp::now(),
        fed: (0, 0),
        uploads: Arc::default(),
    };
    feeder.add_file(
        format!("/{METADATA_DIR}/README"),
        README.len() as u64,
        None,
        Some(README.into()),
    )?;
    drop(feeder);
    let (source, mut options) = (ChannelSource(Mutex::new(Some(taken))), BackupOptions::default());
    options.parent_opts.force = true;
    let archiver = repository.archiver(Listing::new())?;
    let archived = archiver.archive(&options, &source, snapshot, &["/".into()]);
    archived.map_err(from_rustic)?;
    commit_snapshot(repository)
}

fn new_snapshot(new: &NewBackup, inventory: &Inventory) -> SnapshotFile {
    let time = Timestamp::from_millisecond(new.created_at_ms.cast_signed()).unwrap_or_default();
    let mut snapshot = SnapshotFile {
        time: time.to_zoned(TimeZone::system()),
        hostname: new.name.clone(),
        username: "plasmavmc".to_owned(),
        ..SnapshotFile::default()
    };
    let mut tags = vec![
        format!("vm={}", new.vm),
        format!("consistency={}", new.consistency),
        format!("cluster={}", new.author.cluster),
        format!("host={}", new.author.host),
        format!("sequence={}", inventory.next_sequence()),
    ];
    tags.extend(new.plan.as_ref().map(|plan| format!("plan={plan}")));
    tags.extend(
        inventory
            .current_claim(new.vm)
            .map(|claim| format!("claim={}", claim.id)),
    );
    tags.into_iter().for_each(|tag| snapshot.tags.add(tag));
    snapshot
}

/// `connect` gets the sizes of the disks in the parent, and returns the frames of the backup.
pub fn write_backup<R: Read + Send + 'static>(
    repository: &OpenRepository,
    new: NewBackup,
    connect: impl FnOnce(DiskSizes) -> io::Result<R>,
) -> Result<Backup, BackupError> {
    let (inventory, snapshots) = owners::list(repository)?;
    owners::check_owner(&inventory, &new.ids, new.author.cluster)?;
    let (parent, index_files) = find_parent(repository, &new, &inventory, snapshots)?;
    let mut options = BackupOptions::default();
    options.parent_opts.force = parent.is_none();
    if parent.is_some() {
        options.parent_opts.parents.extend(new.parent.clone());
    }
    let archiver = repository.archiver(index_files)?;
    let parent = parent.unwrap_or_default();
    let input = io::BufReader::new(connect(parent.sizes)?);
    let snapshot = new_snapshot(&new, &inventory);
    let time = snapshot.time.timestamp();
    let (entries, taken) = sync_channel(1);
    let feeder = SnapshotFeeder {
        entries,
        time,
        fed: (0, 0),
        uploads: Arc::clone(&repository.backend.watchdog.uploads),
    };
    let parent_blocks = parent.blocks.clone();
    let feeding = std::thread::Builder::new().spawn(move || feeder.feed(input, &new.sizes, parent_blocks))?;
    let source = ChannelSource(Mutex::new(Some(taken)));
    let snapshot = archiver
        .archive(&options, &source, snapshot, &["/".into()])
        .map_err(from_rustic)?;
    drop(archiver);
    let fed = feeding
        .join()
        .map_err(|_| BackupError::Worker("the process crashed".to_owned()))??;
    let saved = snapshot
        .summary
        .as_ref()
        .map(|it| (it.total_files_processed, it.total_bytes_processed));
    let backup = parse_backup(&snapshot).filter(|_| saved == Some(fed));
    let backup = backup.ok_or_else(|| {
        BackupError::Damaged(format!("expected to save {fed:?} files and bytes, but saved {saved:?}"))
    })?;
    // With the index as it is stored now. Pruning may have marked packs that this backup has come to use.
    let reader = Reader::new(repository)?;
    let contents = find_contents(&reader, &snapshot)?;
    check_unchanged_blocks(&parent.blocks, &contents.blocks)?;
    revive_packs(&reader, &contents)?;
    // The upload may have taken days.
    owners::check_owner(&owners::list(repository)?.0, &new.ids, new.author.cluster)?;
    commit_snapshot(repository)?;
    Ok(backup)
}

/// Turns the frames of the server into the files of a snapshot.
struct SnapshotFeeder {
    entries: SyncSender<SourceEntry>,
    time: Timestamp,
    /// Files and bytes.
    fed: (u64, u64),
    uploads: Arc<Uploads>,
}

impl SnapshotFeeder {
    fn read_frame(&self, input: &mut dyn io::BufRead) -> io::Result<(WorkerFrame, Vec<u8>)> {
        loop {
            match WorkerFrame::read(input)? {
                (WorkerFrame::UploadLimit(bytes_per_s), _) => *self.uploads.bytes_per_s.lock() = bytes_per_s,
                other => return Ok(other),
            }
        }
    }

    fn feed(
        mut self,
        mut input: impl io::BufRead,
        sizes: &BTreeMap<String, u64>,
        mut parent: BTreeMap<String, StoredBlocks>,
    ) -> Result<(u64, u64), BackupError> {
        let mut files = BTreeMap::from([
            ("README".to_owned(), README.as_bytes().to_vec()),
            (DISK_SIZES_FILE.to_owned(), serde_json::to_vec(sizes)?),
        ]);
        let mut next = self.read_frame(&mut input)?;
        while let (WorkerFrame::File(name), data) = next {
            files.insert(name, data);
            next = self.read_frame(&mut input)?;
        }
        for (name, data) in files {
            let path = format!("/{METADATA_DIR}/{name}");
            // Without a parent's time, they are always read.
            self.add_file(path, data.len() as u64, Some(Timestamp::now()), Some(data))?;
        }
        for disk in sizes.keys() {
            let is_incremental = match &next.0 {
                WorkerFrame::Disk { name, is_incremental } if name == disk => *is_incremental,
                other => return Err(other.unexpected_error()),
            };
            let mut before = match parent.remove(disk) {
                None if is_incremental => return Err(next.0.unexpected_error()),
                blocks => blocks.unwrap_or_default(),
            };
            loop {
                next = self.read_frame(&mut input)?;
                let start = if let WorkerFrame::Block(start) = next.0 {
                    start
                } else {
                    u64::MAX
                };
                let later = before.split_off(&start);
                let unchanged = std::mem::replace(&mut before, later);
                if is_incremental {
                    for (start, block) in unchanged {
                        self.add_file(block_path(disk, start), block.size, block.mtime, None)?;
                    }
                }
                if start == u64::MAX {
                    break;
                }
                // Whatever the clock says, a block that is sent must not look unchanged.
                let is_same_time = before.remove(&start).is_some_and(|old| old.mtime == Some(self.time));
                let time = self.time + SignedDuration::from_secs(is_same_time.into());
                let data = std::mem::take(&mut next.1);
                if !data.is_empty() {
                    self.add_file(block_path(disk, start), data.len() as u64, Some(time), Some(data))?;
                }
            }
        }
        match next.0 {
            WorkerFrame::Done => Ok(self.fed),
            other => Err(other.unexpected_error()),
        }
    }

    fn add_file(
        &mut self,
        path: String,
        size: u64,
        mtime: Option<Timestamp>,
        data: Option<Vec<u8>>,
    ) -> Result<(), BackupError> {
        let (path, mode) = (PathBuf::from(path), Some(0o600));
        let metadata = Metadata {
            mode,
            mtime,
            size,
            ..Metadata::default()
        };
        let node = Node::new_node(path.file_name().unwrap_or_default(), NodeType::File, metadata);
        self.fed = (self.fed.0 + 1, self.fed.1 + size);
        let open = data.map(Cursor::new);
        let sent = self.entries.send(Ok(ReadSourceEntry { path, node, open }));
        sent.map_err(|_| BackupError::Worker("the repository stopped accepting data".to_owned()))
    }
}

/// A directory for each GiB, so that the lists of those that have not changed are shared, too.
fn block_path(disk: &str, start: u64) -> String {
    format!("/{DISKS_DIR}/{disk}/{}", crate::read::block_names(start).join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_gets_other_chunks_only_with_another_mtime() {
        let disk = |second, chunks: &[u8]| {
            let block = StoredBlock {
                size: 1,
                mtime: Timestamp::from_second(second).ok(),
                chunks: content_id(chunks),
            };
            BTreeMap::from([("root".to_owned(), BTreeMap::from([(0, block)]))])
        };
        let parent = disk(1, b"own");
        check_unchanged_blocks(&parent, &parent).unwrap();
        check_unchanged_blocks(&parent, &disk(2, b"new")).unwrap();
        check_unchanged_blocks(&parent, &disk(1, b"of another disk")).unwrap_err();
    }
}
