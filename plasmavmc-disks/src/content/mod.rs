//! Reads and writes what a guest sees of a disk, in blocks, and leaves out what is empty or has not changed.
//!
//! Must never: leave out a block that may differ.

mod blocks;
pub mod checksums;
pub mod delta;
mod map;
pub mod overlap;

use std::io;
use std::path::PathBuf;

pub use plasmavmc_backup_protocol::BLOCK_BYTES;
use plasmavmc_kvm::argv::{VmResources, VolumeLayer};
use plasmavmc_kvm::images::{QemuImg, VerifiedDisk};
use plasmavmc_sandbox::Access;
use plasmavmc_types::{Disk, DiskAio, DiskCache, DiskDiscard};

pub use blocks::BlockSet;
use map::{Extent, RangeWindow};
use plasmavmc_kvm::storage_daemon;
use plasmavmc_kvm::storage_daemon::{LocalExport, ReplicaError};

/// What a qcow2 image allocates at once.
const QCOW2_CLUSTER_BYTES: usize = 64 * 1024;

pub fn is_zero(data: &[u8]) -> bool {
    const ZEROS: [u8; 4096] = [0; 4096];
    data.chunks(ZEROS.len()).all(|part| *part == ZEROS[..part.len()])
}

/// The programs that read and write disks.
#[derive(Debug, Clone)]
pub struct DiskTools {
    pub qemu_img: QemuImg,
}

/// A disk whose files do not change.
#[derive(Debug)]
pub struct DiskReader {
    export: LocalExport,
    path: PathBuf,
    blocks: BlockSet,
}

/// A new disk.
#[derive(Debug)]
pub struct DiskWriter {
    export: LocalExport,
    path: PathBuf,
    /// Blocks in which the disk's image has data, and that were not written yet.
    inherited: BlockSet,
}

impl DiskTools {
    /// Calls `visit` for all extents of a disk, and returns its size.
    pub(crate) async fn map(
        &self,
        disk: &Disk,
        placed: &VmResources,
        visit: impl FnMut(&Extent),
    ) -> Result<u64, ReplicaError> {
        let verified = VerifiedDisk::verify(disk, placed).await?;
        let (path, _) = placed.resolve_image("disk", &disk.location)?;
        let qemu_img = self.qemu_img.tool().files(verified.files()?, Access::Read);
        map::extents(qemu_img, &verified.qemu_img_name()?, disk.size_mb, visit)
            .await
            .map_err(ReplicaError::io("read", path))
    }

    /// The offsets of the blocks that overlap a matching extent.
    async fn matching_blocks(
        &self,
        (disk, placed): &(Disk, VmResources),
        matches: fn(&Extent) -> bool,
    ) -> Result<BlockSet, ReplicaError> {
        let mut blocks = BlockSet::default();
        self.map(disk, placed, |extent| {
            if matches(extent) {
                blocks.extend(extent.blocks(BLOCK_BYTES));
            }
        })
        .await?;
        Ok(blocks)
    }

    /// Also returns the offsets of the blocks that have data; with `changed`, of those that one of these layers has.
    async fn export_and_map(
        &self,
        disk: &Disk,
        placed: &VmResources,
        changed: Option<&[VolumeLayer]>,
    ) -> Result<(LocalExport, PathBuf, BlockSet), ReplicaError> {
        let path = placed.disk_path(disk)?.to_owned();
        let mut blocks = match changed {
            None => {
                self.matching_blocks(&(disk.clone(), placed.clone()), |extent| !extent.zero)
                    .await?
            }
            Some(_) => BlockSet::default(),
        };
        for layer in changed.unwrap_or_default().chunks(1) {
            let alone = without_backing(disk, placed, layer);
            blocks.extend(self.matching_blocks(&alone, |extent| extent.present).await?.offsets());
        }
        let export = storage_daemon::export_locally(disk, placed, !disk.read_only).await?;
        let size_bytes = export.nbd.size_bytes;
        let blocks: BlockSet = blocks.offsets().filter(|start| *start < size_bytes).collect();
        Ok((export, path, blocks))
    }

    /// Opens sealed layers. `changed`: read only the blocks that one of these layers has.
    pub async fn open_reader(
        &self,
        disk: &Disk,
        placed: &VmResources,
        changed: Option<&[VolumeLayer]>,
    ) -> Result<DiskReader, ReplicaError> {
        let disk = Disk {
            read_only: true,
            ..disk.clone()
        };
        let (export, path, blocks) = self.export_and_map(&disk, placed, changed).await?;
        Ok(DiskReader { export, path, blocks })
    }

    /// Opens a disk to read the blocks that `list` finds, which gets its size in bytes.
    pub async fn open_listed<E, F>(
        disk: &Disk,
        placed: &VmResources,
        list: impl FnOnce(u64) -> F,
    ) -> Result<DiskReader, E>
    where
        E: From<ReplicaError>,
        F: Future<Output = Result<BlockSet, E>>,
    {
        let disk = Disk {
            read_only: true,
            ..disk.clone()
        };
        let path = placed
            .resolve_image("disk", &disk.location)
            .map_err(ReplicaError::from)?
            .0
            .to_owned();
        let export = storage_daemon::export_locally(&disk, placed, false).await?;
        let size_bytes = export.nbd.size_bytes;
        let blocks = list(size_bytes).await?;
        Ok(DiskReader { export, path, blocks })
    }

    /// Opens a disk that has only zeros.
    pub async fn open_empty(disk: &Disk, placed: &VmResources) -> Result<DiskWriter, ReplicaError> {
        Ok(DiskWriter {
            path: placed.resolve_image("disk", &disk.location)?.0.to_owned(),
            export: storage_daemon::export_locally(&for_bulk_writes(disk), placed, true).await?,
            inherited: BlockSet::default(),
        })
    }

    /// How much data these adjacent layers, newest first, would have as one, in whole clusters.
    pub async fn merged_bytes(
        &self,
        disk: &Disk,
        placed: &VmResources,
        layers: &[VolumeLayer],
    ) -> Result<u64, ReplicaError> {
        let (disk, placed) = without_backing(disk, placed, layers);
        let mut window = RangeWindow::with_capacity(0, 0);
        self.map(&disk, &placed, |extent| {
            for (range, is_zero) in extent.changed_clusters() {
                window.add(range, is_zero);
            }
        })
        .await?;
        Ok(window.data_bytes())
    }

    /// Creates the file of a disk, which has only zeros once it is finished, apart from what is written.
    pub async fn create_writer(&self, disk: &Disk, placed: &VmResources) -> Result<DiskWriter, ReplicaError> {
        self.resume_writer(disk, placed, 0).await
    }

    /// The same for a file that is complete below this offset. With 0, it is created.
    pub async fn resume_writer(
        &self,
        disk: &Disk,
        placed: &VmResources,
        offset: u64,
    ) -> Result<DiskWriter, ReplicaError> {
        if offset == 0 {
            storage_daemon::create(&self.qemu_img, disk, placed).await?;
        }
        let disk = for_bulk_writes(disk);
        let (export, path, blocks) = self.export_and_map(&disk, placed, None).await?;
        Ok(DiskWriter {
            export,
            path,
            inherited: blocks.offsets().filter(|start| *start >= offset).collect(),
        })
    }
}

pub(crate) fn for_bulk_writes(disk: &Disk) -> Disk {
    Disk {
        // With the guest's own mode, a flush may do nothing, or every write may wait for one.
        cache: if disk.cache.is_direct() {
            DiskCache::None
        } else {
            DiskCache::Writeback
        },
        aio: Some(DiskAio::Threads),
        discard: DiskDiscard::Unmap,
        ..disk.clone()
    }
}

/// A read-only disk that consists only of these layers.
pub(crate) fn without_backing(disk: &Disk, placed: &VmResources, layers: &[VolumeLayer]) -> (Disk, VmResources) {
    let alone = Disk {
        read_only: true,
        backing: Vec::new(),
        ..disk.clone()
    };
    match layers.first() {
        Some(newest) => (alone, placed.with_image_files(&disk.location, &newest.path, layers)),
        None => (alone, placed.clone()),
    }
}

fn block_length(size_bytes: u64, start: u64) -> usize {
    size_bytes.saturating_sub(start).min(BLOCK_BYTES) as usize
}

impl DiskReader {
    pub fn size_bytes(&self) -> u64 {
        self.export.nbd.size_bytes
    }

    /// How much is left to read.
    pub fn remaining_bytes(&self) -> u64 {
        let length = |start: u64| block_length(self.size_bytes(), start) as u64;
        self.blocks.offsets().map(length).sum()
    }

    /// The next block, and where it begins.
    pub async fn next_block(&mut self) -> Result<Option<(u64, Vec<u8>)>, ReplicaError> {
        let Some(start) = self.blocks.first() else {
            return Ok(None);
        };
        self.blocks.remove(start);
        let mut block = vec![0; block_length(self.size_bytes(), start)];
        let read = self.export.nbd.read(start, &mut block).await;
        read.map_err(ReplicaError::io("read", &self.path))?;
        Ok(Some((start, block)))
    }
}

impl DiskWriter {
    /// Writes only the clusters that differ, so the disk stays thin, and shares what it can with its image. A disk that
    /// has an image is written in whole blocks.
    pub async fn write(&mut self, start: u64, data: &[u8]) -> Result<(), ReplicaError> {
        self.inherited.remove(start);
        let disk = &mut self.export.nbd;
        let written = async {
            if start.saturating_add(data.len() as u64) > disk.size_bytes {
                return Err(io::Error::other("the data extends beyond the end of the disk"));
            }
            let mut present = vec![0; data.len()];
            disk.read(start, &mut present).await?;
            let clusters = data
                .chunks(QCOW2_CLUSTER_BYTES)
                .zip(present.chunks(QCOW2_CLUSTER_BYTES));
            let differs: Vec<bool> = clusters.map(|(new, old)| new != old).collect();
            let mut from = 0;
            for run in differs.chunk_by(PartialEq::eq) {
                let to = data.len().min(from + run.len() * QCOW2_CLUSTER_BYTES);
                if run[0] {
                    disk.write(start + from as u64, &data[from..to]).await?;
                }
                from = to;
            }
            Ok(())
        };
        written.await.map_err(ReplicaError::io("write", &self.path))
    }

    /// Returns once everything is on the storage, and the file is closed.
    pub async fn finish(mut self) -> Result<(), ReplicaError> {
        self.flush_below(u64::MAX).await?;
        self.export.stop().await;
        Ok(())
    }

    /// Makes everything below this offset final.
    pub async fn flush_below(&mut self, offset: u64) -> Result<(), ReplicaError> {
        while let Some(start) = self.inherited.first().filter(|start| *start < offset) {
            let zeros = vec![0; block_length(self.export.nbd.size_bytes, start)];
            self.write(start, &zeros).await?;
        }
        let flushed = self.export.nbd.flush().await;
        flushed.map_err(ReplicaError::io("write", &self.path))
    }
}
