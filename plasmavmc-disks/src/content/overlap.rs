//! The data of a sealed layer that those above have replaced. It is all that merging them can free.
//!
//! Must never: free a byte that is read through the newest of them.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;

use plasmavmc_core::disks::CLUSTER_BYTES;
use plasmavmc_kvm::argv::{VmResources, VolumeLayer};
use plasmavmc_kvm::images::layers;
use plasmavmc_kvm::pool_fs;
use plasmavmc_kvm::storage_daemon::ReplicaError;
use plasmavmc_types::Disk;
use rustix::fs::{FallocateFlags, OFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

use super::map::RangeWindow;
use super::{DiskTools, without_backing};

/// They take 16 MiB.
const MAX_RANGES: usize = 1 << 20;
/// File systems free nothing smaller.
const BLOCK_BYTES: u64 = 4096;

/// If the layers have more ranges than are kept, some overlap is missed, and counts as growth.
#[derive(Debug)]
pub struct Overlap {
    /// By how much the lower file grows in a merge.
    pub growth_bytes: u64,
    lower: VolumeLayer,
    /// Where the replaced data is in the lower file, as far as that still takes space.
    covered: Vec<Range<u64>>,
}

impl Overlap {
    pub fn frees_space(&self) -> bool {
        !self.covered.is_empty()
    }

    /// Gives the space of the replaced data back to the pool, and needs none for that. Afterwards, as after an interrupted
    /// merge, the lower layer is of use only below the others. Its metadata must be intact.
    pub async fn trim(self) -> io::Result<()> {
        pool_fs::run(self.lower.path, move |path| {
            let file = pool_fs::open_with(path, OFlags::WRONLY, 0)?;
            for range in self.covered {
                let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                fallocate(&file, hole, range.start, range.end - range.start)?;
            }
            file.sync_all()
        })
        .await
    }
}

impl DiskTools {
    /// `run` are adjacent sealed layers, newest first. The last is the lower one.
    pub async fn overlap(
        &self,
        disk: &Disk,
        placed: &VmResources,
        run: &[VolumeLayer],
    ) -> Result<Overlap, ReplicaError> {
        let (upper, lower) = (&run[..run.len() - 1], &run[run.len() - 1]);
        let inspected = pool_fs::run(&lower.path, |path| {
            Ok((layers::has_subclusters(&path)?, path.metadata()?.blocks() * 512))
        });
        let (has_subclusters, used_bytes) = inspected.await.map_err(ReplicaError::io("read", &lower.path))?;
        let unit = if has_subclusters { 1 } else { CLUSTER_BYTES };
        let (mut replaced, mut written) = (RangeWindow::starting_at(0), RangeWindow::starting_at(0));
        let alone = without_backing(disk, placed, upper);
        self.map(&alone.0, &alone.1, |extent| {
            let (start, end) = (extent.start, extent.start + extent.length);
            if extent.present {
                replaced.add(start..end, false);
            }
            if !extent.zero {
                written.add(start - start % unit..end.next_multiple_of(unit), false);
            }
        })
        .await?;
        let (written_bytes, mut in_place_bytes, mut data_bytes) = (written.data_bytes(), 0, 0);
        let mut covered = Vec::new();
        let alone = without_backing(disk, placed, std::slice::from_ref(lower));
        self.map(&alone.0, &alone.1, |extent| {
            let Some(offset) = extent.offset.filter(|_| !extent.zero) else {
                return;
            };
            let end = extent.start + extent.length;
            written.skip_to(extent.start);
            in_place_bytes += written.skip_to(end);
            data_bytes += extent.length;
            replaced.skip_to(extent.start);
            while let Some((range, _)) = replaced.first().filter(|(range, _)| range.start < end) {
                let in_file = |at: u64| offset.saturating_add(at - extent.start);
                if covered.len() < MAX_RANGES {
                    covered.push(in_file(range.start)..in_file(range.end.min(end)));
                }
                replaced.skip_to(range.end.min(end));
            }
        })
        .await?;
        // A merge fills the holes of an earlier trim again.
        let hole_bytes = data_bytes.saturating_sub(used_bytes);
        let covered = pool_fs::run(&lower.path, move |path| {
            allocated_ranges(&pool_fs::open(path)?, covered)
        });
        Ok(Overlap {
            growth_bytes: written_bytes - in_place_bytes.saturating_sub(hole_bytes),
            lower: lower.clone(),
            covered: covered.await.map_err(ReplicaError::io("read", &lower.path))?,
        })
    }
}

/// The whole blocks of these ranges, without the ranges that are holes already.
fn allocated_ranges(file: &File, ranges: Vec<Range<u64>>) -> io::Result<Vec<Range<u64>>> {
    let mut found = Vec::new();
    for range in ranges {
        let blocks = range.start.saturating_add(BLOCK_BYTES - 1) / BLOCK_BYTES * BLOCK_BYTES
            ..range.end / BLOCK_BYTES * BLOCK_BYTES;
        match seek(file, SeekFrom::Data(blocks.start)) {
            Err(Errno::NXIO) => {}
            data => found.extend((data? < blocks.end).then_some(blocks)),
        }
    }
    Ok(found)
}
