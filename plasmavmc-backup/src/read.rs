//! Reads backups.

use std::collections::BTreeMap;

use plasmavmc_storage::backups::{Backup, BackupError, Frame};
use rustic_core::repofile::{Node, SnapshotFile};
use rustic_core::{IndexedFullStatus, Open, OpenStatus, Repository};

use crate::error::from_rustic;

pub const ABOUT: &str = "about";
pub const DISKS: &str = "disks";
/// In [`ABOUT`]: the sizes of the disks, in bytes.
pub const SIZES: &str = "disks.json";

pub type Opened = Repository<OpenStatus>;
pub type Indexed = Repository<IndexedFullStatus>;

/// `None`: the snapshot is somebody else's.
pub fn backup_of(snapshot: &SnapshotFile) -> Option<Backup> {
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
        plan: tag("plan").unwrap_or_default().to_owned(),
        consistency: tag("consistency").unwrap_or_default().to_owned(),
        created_at_ms: snapshot.time.timestamp().as_millisecond().try_into().ok()?,
        data_bytes: summary.map_or(0, |summary| summary.total_bytes_processed),
        added_bytes: summary.map_or(0, |summary| summary.data_added_packed),
    })
}

/// Finds a backup by the beginning of its id.
pub fn find<S: Open>(repository: &Repository<S>, id: &str) -> Result<(SnapshotFile, Backup), BackupError> {
    let all = repository
        .list::<rustic_core::repofile::SnapshotId>()
        .map_err(from_rustic)?
        .map(|id| id.to_hex().to_string());
    let meant: Vec<String> = all.filter(|whole| whole.starts_with(id)).collect();
    let snapshot = match meant.len() {
        1 => repository.get_snapshots(&meant).map_err(from_rustic)?.pop(),
        _ => None,
    };
    let found = snapshot.and_then(|snapshot| backup_of(&snapshot).map(|backup| (snapshot, backup)));
    found.ok_or_else(|| BackupError::NoBackup(id.to_owned()))
}

/// The files of a backup.
pub struct Files<'a> {
    pub repository: &'a Indexed,
    pub snapshot: SnapshotFile,
}

impl Files<'_> {
    /// What is in a directory; nothing if there is none.
    pub fn list(&self, path: &[&str]) -> Result<Vec<Node>, BackupError> {
        let mut nodes = self
            .repository
            .get_tree(&self.snapshot.tree)
            .map_err(from_rustic)?
            .nodes;
        for name in path {
            nodes = match nodes.iter().find(|node| node.name == *name) {
                Some(directory) => self.inside(directory)?,
                None => Vec::new(),
            };
        }
        Ok(nodes)
    }

    fn inside(&self, directory: &Node) -> Result<Vec<Node>, BackupError> {
        let tree = directory.subtree.map(|tree| self.repository.get_tree(&tree));
        Ok(tree
            .transpose()
            .map_err(from_rustic)?
            .map(|tree| tree.nodes)
            .unwrap_or_default())
    }

    fn content(&self, file: &Node) -> Result<Vec<u8>, BackupError> {
        let mut content = Vec::new();
        self.repository.dump(file, &mut content).map_err(from_rustic)?;
        match content.len() as u64 == file.meta.size {
            true => Ok(content),
            false => Err(BackupError::Damaged(format!("file {} is incomplete", file.name))),
        }
    }

    pub fn sizes(&self) -> Result<BTreeMap<String, u64>, BackupError> {
        let file = self.list(&[ABOUT])?.into_iter().find(|file| file.name == SIZES);
        let file = file.ok_or_else(|| BackupError::Damaged(format!("{SIZES} is missing")))?;
        Ok(serde_json::from_slice(&self.content(&file)?)?)
    }

    /// Calls `visit` with each block of a disk, and where it begins.
    pub fn each_block(
        &self,
        disk: &str,
        mut visit: impl FnMut(u64, Node) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        for directory in self.list(&[DISKS, disk])? {
            for block in self.inside(&directory)? {
                let start_mb = block.name.parse::<u32>();
                let start_mb =
                    start_mb.map_err(|_| BackupError::Damaged(format!("invalid block name {}", block.name)))?;
                visit(u64::from(start_mb) << 20, block)?;
            }
        }
        Ok(())
    }
}

/// Sends a backup, except for the last frame. Every piece is authenticated when it is decrypted.
pub fn send(repository: &Indexed, id: &str, with_disks: bool) -> Result<(), BackupError> {
    let (snapshot, backup) = find(repository, id)?;
    let files = Files { repository, snapshot };
    let sizes = files.sizes()?;
    Frame::Backups(vec![backup]).send(&[])?;
    Frame::Sizes(sizes.clone()).send(&[])?;
    for file in files.list(&[ABOUT])? {
        Frame::File(file.name.clone()).send(&files.content(&file)?)?;
    }
    Frame::Done.send(&[])?;
    for name in sizes.into_keys().filter(|_| with_disks) {
        let (disk, is_incremental) = (name.clone(), false);
        Frame::Disk { name, is_incremental }.send(&[])?;
        files.each_block(&disk, |start, block| {
            Ok(Frame::Block(start).send(&files.content(&block)?)?)
        })?;
    }
    Ok(())
}
