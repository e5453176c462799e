//! Reads and writes what a guest sees of a disk, in blocks, and leaves out what is empty or has not changed.
//!
//! Must never: leave out a block that may differ.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::process::Stdio;

use plasmavmc_kvm::argv::{VmResources, VolumeLayer};
use plasmavmc_kvm::images::{QemuImg, VerifiedDisk};
use plasmavmc_kvm::tool::Tool;
use plasmavmc_sandbox::Access;
use plasmavmc_types::{Disk, DiskAio, DiskCache, DiskDiscard};

use crate::map::Extent;
use crate::replicas::{LocalExport, ReplicaError};
use crate::{map, replicas};

/// Disks are read in blocks of this size, which begin at its multiples.
pub const BLOCK_BYTES: u64 = 4 << 20;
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
    blocks: BTreeSet<u64>,
}

/// A new disk.
#[derive(Debug)]
pub struct DiskWriter {
    export: LocalExport,
    path: PathBuf,
    /// Blocks in which the disk's image has data, and that were not written yet.
    inherited: BTreeSet<u64>,
}

impl DiskTools {
    /// Returns a `qemu-img` that may read a disk, and its name for the disk.
    async fn reader_for(&self, disk: &Disk, placed: &VmResources) -> Result<(Tool, String), ReplicaError> {
        let verified = VerifiedDisk::verify(disk, placed).await?;
        Ok((
            self.qemu_img.tool().files(verified.files()?, Access::Read),
            verified.qemu_img_name()?,
        ))
    }

    /// Also returns the offsets of the blocks that have data; with `newest`, of those allocated in that many top
    /// layers.
    async fn export_and_map(
        &self,
        disk: &Disk,
        placed: &VmResources,
        newest: Option<usize>,
    ) -> Result<(LocalExport, PathBuf, BTreeSet<u64>), ReplicaError> {
        let field = format!("disks[{}]", disk.name);
        let path = placed.resolve_image(&field, &disk.location)?.0.to_owned();
        let (qemu_img, name) = self.reader_for(disk, placed).await?;
        let passes = |extent: &Extent| newest.map_or(!extent.zero, |newest| extent.depth < newest);
        let mapped = map::matching_blocks(qemu_img, Stdio::null(), &name, BLOCK_BYTES, passes).await;
        let (size_bytes, blocks) = mapped.map_err(ReplicaError::io("read", &path))?;
        let export = replicas::export_locally(disk, placed, !disk.read_only).await?;
        match export.nbd.size_bytes == size_bytes {
            true => Ok((export, path, blocks)),
            false => Err(ReplicaError::io("read", &path)(io::Error::other(
                "the file size changed",
            ))),
        }
    }

    /// Opens sealed layers. `newest`: read only the changes in that many top layers.
    pub async fn open_reader(
        &self,
        disk: &Disk,
        placed: &VmResources,
        newest: Option<usize>,
    ) -> Result<DiskReader, ReplicaError> {
        let disk = Disk {
            read_only: true,
            ..disk.clone()
        };
        let (export, path, blocks) = self.export_and_map(&disk, placed, newest).await?;
        Ok(DiskReader { export, path, blocks })
    }

    /// By how much a sealed layer grows when the one above is merged into it: by the clusters that it does not have yet.
    pub async fn merge_growth_bytes(
        &self,
        disk: &Disk,
        placed: &VmResources,
        [upper, lower]: [&VolumeLayer; 2],
    ) -> Result<u64, ReplicaError> {
        let alone = &Disk {
            backing: Vec::new(),
            ..disk.clone()
        };
        let clusters = async |layer: &VolumeLayer| {
            let placed = placed.with_image_files(&disk.location, &layer.path, std::slice::from_ref(layer));
            let (qemu_img, name) = self.reader_for(alone, &placed).await?;
            let mapped = map::matching_blocks(qemu_img, Stdio::null(), &name, QCOW2_CLUSTER_BYTES as u64, |extent| {
                !extent.zero
            });
            mapped
                .await
                .map(|(_, clusters)| clusters)
                .map_err(ReplicaError::io("read", &layer.path))
        };
        let (upper, lower) = (clusters(upper).await?, clusters(lower).await?);
        Ok((upper.difference(&lower).count() * QCOW2_CLUSTER_BYTES) as u64)
    }

    /// Creates the file of a disk, which has only zeros once it is finished, apart from what is written.
    pub async fn create_writer(&self, disk: &Disk, placed: &VmResources) -> Result<DiskWriter, ReplicaError> {
        replicas::create(&self.qemu_img, disk, placed).await?;
        let disk = Disk {
            // With the guest's own mode, a flush may do nothing, or every write may wait for one.
            cache: if disk.cache.is_direct() {
                DiskCache::None
            } else {
                DiskCache::Writeback
            },
            aio: Some(DiskAio::Threads),
            discard: DiskDiscard::Unmap,
            ..disk.clone()
        };
        let (export, path, inherited) = self.export_and_map(&disk, placed, None).await?;
        Ok(DiskWriter {
            export,
            path,
            inherited,
        })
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
        let length = |start: &u64| block_length(self.size_bytes(), *start) as u64;
        self.blocks.iter().map(length).sum()
    }

    /// The next block, and where it begins.
    pub async fn next_block(&mut self) -> Result<Option<(u64, Vec<u8>)>, ReplicaError> {
        let Some(start) = self.blocks.pop_first() else {
            return Ok(None);
        };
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
        self.inherited.remove(&start);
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
        while let Some(start) = self.inherited.first().copied() {
            let zeros = vec![0; block_length(self.export.nbd.size_bytes, start)];
            self.write(start, &zeros).await?;
        }
        let flushed = self.export.nbd.flush().await;
        flushed.map_err(ReplicaError::io("write", &self.path))?;
        self.export.stop().await;
        Ok(())
    }
}
