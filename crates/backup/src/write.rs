//! Writes a backup.
//!
//! rustic leaves out a file that it cannot read or save, and only logs that. So its snapshot is held back until it is
//! known to have every file.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::io::Cursor;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{IntoIter, Receiver, SyncSender, sync_channel};

use parking_lot::Mutex;
use plasmavmc_backup_protocol::{Backup, BackupError, NewBackup, WorkerFrame};
use plasmavmc_types::Inventory;
use rustic_core::jiff::tz::TimeZone;
use rustic_core::jiff::{SignedDuration, Timestamp};
use rustic_core::repofile::{Metadata, Node, NodeType, PackId, SnapshotFile};
use rustic_core::{BackupOptions, DataId, ReadSource, ReadSourceEntry, RusticResult};

use crate::backend::MonitoredBackend;
use crate::error::from_rustic;
use crate::owners;
use crate::read::{
    BackupTree, DISK_SIZES_FILE, DISKS_DIR, IndexedRepository, METADATA_DIR, OpenRepository, load_index, parse_backup,
};
use crate::upload::Uploads;

const README: &str = include_str!("README.txt");

type SourceEntry = RusticResult<ReadSourceEntry<Cursor<Vec<u8>>>>;

/// The size and mtime of each block of a disk in the parent, by offset. rustic treats a file as unchanged if both
/// match.
type ParentBlocks = BTreeMap<u64, (u64, Option<Timestamp>)>;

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

/// The disks of a backup, with their sizes. Fails unless the repository has the files with all their data, whatever its
/// index says.
fn verify_disks(
    repository: &IndexedRepository,
    snapshot: SnapshotFile,
) -> Result<(DiskSizes, BTreeMap<String, ParentBlocks>), BackupError> {
    let packs: BTreeSet<PackId> = repository.list().map_err(from_rustic)?.collect();
    let is_stored = |piece: &DataId| match repository.get_index_entry(piece).map_err(from_rustic)?.pack {
        pack if packs.contains(&pack) => Ok(()),
        pack => Err(BackupError::Damaged(format!(
            "pack file {pack} is missing. Run 'restic rebuild-index' so that the next backup stores that data again"
        ))),
    };
    let files = BackupTree { repository, snapshot };
    let (sizes, mut disks) = (files.disk_sizes()?, BTreeMap::<String, ParentBlocks>::new());
    for file in files.list_dir(&[METADATA_DIR])? {
        file.content.iter().flatten().try_for_each(is_stored)?;
    }
    for name in sizes.keys() {
        let blocks = disks.entry(name.clone()).or_default();
        files.for_each_block(name, |start, block| {
            blocks.insert(start, (block.meta.size, block.meta.mtime));
            block.content.iter().flatten().try_for_each(is_stored)
        })?;
    }
    Ok((sizes, disks))
}

/// Reads back what a backup has added to the one before. Its other blocks only have to be there.
pub fn verify_backup(repository: &IndexedRepository, id: &str) -> Result<(), BackupError> {
    let files = BackupTree::find(repository, id)?;
    let (sizes, _) = verify_disks(repository, files.snapshot.clone())?;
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

/// Prepares a snapshot that has no other file.
pub fn archive_readme(repository: &IndexedRepository, snapshot: SnapshotFile) -> Result<(), BackupError> {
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
    repository
        .archive(&options, &source, snapshot, &["/".into()])
        .map(drop)
        .map_err(from_rustic)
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

pub fn write_backup(
    opened: OpenRepository,
    backend: &Arc<MonitoredBackend>,
    new: NewBackup,
) -> Result<Backup, BackupError> {
    let (inventory, snapshots) = owners::list(&opened, backend)?;
    owners::check_owner(&inventory, &new.ids, new.author.cluster)?;
    let repository = load_index(opened, backend)?;
    // A parent that was deleted or is damaged is only a reason to read everything.
    let found = snapshots
        .into_iter()
        .find(|it| Some(it.id.to_hex().as_str()) == new.parent.as_deref());
    let found = found.and_then(|parent| verify_disks(&repository, parent).ok());
    let mut options = BackupOptions::default();
    options.parent_opts.force = found.is_none();
    if found.is_some() {
        options.parent_opts.parents.extend(new.parent.clone());
    }
    let (sizes, parent) = found.unwrap_or_default();
    WorkerFrame::Sizes(sizes).send(&[])?;
    let snapshot = new_snapshot(&new, &inventory);
    let time = snapshot.time.timestamp();
    let (entries, taken) = sync_channel(1);
    let feeder = SnapshotFeeder {
        entries,
        time,
        fed: (0, 0),
        uploads: Arc::clone(&backend.watchdog.uploads),
    };
    let feeding = std::thread::Builder::new().spawn(move || feeder.feed_from_stdin(&new.sizes, parent))?;
    let source = ChannelSource(Mutex::new(Some(taken)));
    let snapshot = repository
        .archive(&options, &source, snapshot, &["/".into()])
        .map_err(from_rustic)?;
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
    // With the index as it is stored now.
    let repository = load_index(repository.drop_index(), backend)?;
    verify_disks(&repository, snapshot)?;
    // The upload may have taken days.
    owners::check_owner(&owners::list(&repository, backend)?.0, &new.ids, new.author.cluster)?;
    backend.commit_snapshot().map(|()| backup)
}

/// Turns the frames on standard input into the files of a snapshot.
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

    fn feed_from_stdin(
        mut self,
        sizes: &BTreeMap<String, u64>,
        mut parent: BTreeMap<String, ParentBlocks>,
    ) -> Result<(u64, u64), BackupError> {
        let mut input = io::stdin().lock();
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
                for (start, (size, time)) in unchanged.into_iter().filter(|_| is_incremental) {
                    self.add_file(block_path(disk, start), size, time, None)?;
                }
                if start == u64::MAX {
                    break;
                }
                // Whatever the clock says, a block that is sent must not look unchanged.
                let is_same_time = before.remove(&start).is_some_and(|(_, time)| time == Some(self.time));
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
