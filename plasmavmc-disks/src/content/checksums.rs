//! Checksums of sealed layers, and the repair of clusters that no longer match them.
//!
//! Each layer has a sparse table with an entry for every cluster that it changes. The entry is the hash of what a guest
//! would read there at this seal. So a merge only combines two tables, and any host's copy of the data can be verified.
//!
//! Must never: replace a checksum by reading its data again; write data that does not match its checksum.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use plasmavmc_kvm::argv::{VmResources, VolumeLayer};
use plasmavmc_kvm::images::{VerifiedDisk, layers};
use plasmavmc_kvm::launcher::LaunchCommandExt;
use plasmavmc_kvm::layers::blocking_io;
use plasmavmc_kvm::pool_fs;
use plasmavmc_sandbox::Access;
use plasmavmc_types::Disk;
use rustix::io::Errno;

use super::{DiskTools, without_backing};
use plasmavmc_kvm::storage_daemon::{LocalExport, ReplicaError, export_locally};

pub const CLUSTER_BYTES: u64 = 64 << 10;
/// One read has at most so many clusters.
const RUN_CLUSTERS: usize = 32;
const ENTRY_BYTES: u64 = 8;
/// The table is read in pages. The first one has only the cluster up to which it is recorded.
const PAGE_BYTES: u64 = 4096;
const PAGE_CLUSTERS: u64 = PAGE_BYTES / ENTRY_BYTES;
const COMPLETE: u64 = u64::MAX;
/// The entry of a cluster that was discarded. Checksums are odd, and 0 is no entry.
const DISCARDED: u64 = 2;
/// An interruption repeats at most so many reads.
const SAVE_AFTER_READS: usize = 128;
const CHECK_TIMEOUT: Duration = Duration::from_secs(1800);

/// By the number of the cluster.
pub type Checksums = BTreeMap<u64, u64>;

pub fn checksum(cluster: &[u8]) -> u64 {
    let mut hash = [0; 8];
    blake3::Hasher::new().update(cluster).finalize_xof().fill(&mut hash);
    u64::from_le_bytes(hash) | 1
}

/// The path of a table. Its functions may hang with the pool.
#[derive(Debug, Clone)]
pub struct ChecksumTable(pub PathBuf);

impl ChecksumTable {
    pub async fn run_io<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let table = self.clone();
        blocking_io(move || work(&table)).await
    }

    fn open(&self) -> io::Result<File> {
        pool_fs::open_or_create(&self.0, 0o600)
    }

    fn recorded_until(&self) -> io::Result<u64> {
        let mut header = [0; 8];
        if self.0.try_exists()? {
            pool_fs::open(&self.0)?.read_at(&mut header, 0)?;
        }
        Ok(u64::from_le_bytes(header))
    }

    pub fn is_complete(&self) -> io::Result<bool> {
        Ok(self.recorded_until()? == COMPLETE)
    }

    fn save_progress(&self, until: u64) -> io::Result<()> {
        let file = self.open()?;
        file.sync_data()?;
        file.write_all_at(&until.to_le_bytes(), 0)?;
        file.sync_data()?;
        layers::sync_parent(&self.0)
    }

    fn write(&self, entries: &[(u64, u64)]) -> io::Result<()> {
        let file = self.open()?;
        entries.chunk_by(|one, next| one.0 + 1 == next.0).try_for_each(|run| {
            let bytes: Vec<u8> = run.iter().flat_map(|(_, entry)| entry.to_le_bytes()).collect();
            file.write_all_at(&bytes, PAGE_BYTES + run[0].0 * ENTRY_BYTES)
        })
    }

    /// The next entries from this cluster on. Empty at the end.
    fn read_from(&self, mut cluster: u64) -> io::Result<Vec<(u64, u64)>> {
        let file = pool_fs::open(&self.0)?;
        loop {
            let position = match rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(PAGE_BYTES + cluster * ENTRY_BYTES))
            {
                Err(Errno::NXIO) => return Ok(Vec::new()),
                position => position?,
            };
            cluster = (position - PAGE_BYTES) / ENTRY_BYTES;
            let mut page = [0; PAGE_BYTES as usize];
            file.read_at(&mut page, position)?;
            let entries = (cluster..).zip(page.as_chunks().0.iter().copied().map(u64::from_le_bytes));
            let entries: Vec<_> = entries.filter(|(_, entry)| *entry != 0).collect();
            if !entries.is_empty() {
                return Ok(entries);
            }
            cluster += PAGE_CLUSTERS;
        }
    }

    /// Takes the entries of the layer below, before the two are merged. That layer is left with none, because the merge
    /// changes it. This can be repeated, and works in the lower table, which is usually much larger.
    pub fn absorb(&self, lower: &Self) -> io::Result<()> {
        let merged = Self(self.0.with_added_extension("merging"));
        if !merged.0.try_exists()? {
            if !self.is_complete()? || !lower.is_complete()? {
                return [self, lower]
                    .iter()
                    .try_for_each(|table| layers::remove_if_exists(&table.0));
            }
            if lower.read_from(0)?.is_empty() {
                return Ok(());
            }
            pool_fs::rename(&lower.0, &merged.0)?;
        }
        layers::remove_if_exists(&lower.0)?;
        lower.save_progress(COMPLETE)?;
        let mut next = 0;
        while let entries @ [.., (last, _)] = self.read_from(next)?.as_slice() {
            merged.write(entries)?;
            next = last + 1;
        }
        merged.save_progress(COMPLETE)?;
        layers::rename_durably(&merged.0, &self.0)
    }
}

/// A disk as it was at one seal.
#[derive(Debug)]
pub struct SealedLayer {
    tools: DiskTools,
    export: LocalExport,
    path: PathBuf,
    /// The layer without those below it.
    alone: (Disk, VmResources),
}

/// The clusters whose checksums are still to be recorded.
#[derive(Debug)]
pub struct Recording {
    table: ChecksumTable,
    /// Sorted. `true`: they were discarded.
    ranges: VecDeque<(Range<u64>, bool)>,
    reads: usize,
}

impl Recording {
    /// Whether an interruption now would lose no progress.
    pub fn is_saved(&self) -> bool {
        self.reads.is_multiple_of(SAVE_AFTER_READS)
    }
}

/// Offsets in a file, and their data.
#[derive(Debug)]
pub struct RepairPlan(Vec<(u64, Vec<u8>)>);

/// The result of one step of a verification.
#[derive(Debug)]
pub struct Verified {
    pub next_cluster: u64,
    pub bytes: u64,
    pub damaged: Checksums,
}

impl SealedLayer {
    /// `chain` is the layer and those below it.
    pub async fn open(
        tools: DiskTools,
        disk: &Disk,
        placed: &VmResources,
        chain: &[VolumeLayer],
    ) -> Result<Self, ReplicaError> {
        let path = chain.first().map(|layer| layer.path.clone()).unwrap_or_default();
        let disk = Disk {
            read_only: true,
            ..disk.clone()
        };
        Ok(Self {
            tools,
            export: export_locally(&disk, &placed.with_image_files(&disk.location, &path, chain), false).await?,
            alone: without_backing(&disk, placed, &chain[..1]),
            path,
        })
    }

    /// Returns once the files are closed.
    pub async fn close(self) {
        self.export.stop().await;
    }

    async fn read(&mut self, clusters: Range<u64>) -> io::Result<Vec<u8>> {
        let [start, end] = [clusters.start, clusters.end]
            .map(|cluster| cluster.saturating_mul(CLUSTER_BYTES).min(self.export.nbd.size_bytes));
        let mut data = vec![0; (end - start) as usize];
        if !data.is_empty() {
            self.export.nbd.read(start, &mut data).await?;
        }
        Ok(data)
    }

    /// The data of a cluster, if it can be read and has this checksum.
    pub async fn read_intact(&mut self, cluster: u64, expected: u64) -> io::Result<Option<Vec<u8>>> {
        match self.read(cluster..cluster.saturating_add(1)).await {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => Ok(None),
            read => Ok(Some(read?).filter(|data| checksum(data) == expected)),
        }
    }

    /// Continues where an earlier recording has ended.
    pub async fn begin_recording(&self, table: ChecksumTable) -> Result<Recording, ReplicaError> {
        let mut next = table
            .run_io(ChecksumTable::recorded_until)
            .await
            .map_err(ReplicaError::io("read", &table.0))?;
        let mut ranges = VecDeque::<(Range<u64>, bool)>::new();
        let mut add = |range: Range<u64>, is_discarded| {
            let range = range.start.max(next)..range.end;
            next = next.max(range.end);
            match ranges.back_mut() {
                _ if range.is_empty() => {}
                Some((last, kind)) if last.end == range.start && *kind == is_discarded => last.end = range.end,
                _ => ranges.push_back((range, is_discarded)),
            }
        };
        self.tools
            .map(&self.alone.0, &self.alone.1, |extent| {
                let end = extent.start + extent.length;
                let touched = extent.start / CLUSTER_BYTES..end.div_ceil(CLUSTER_BYTES);
                if extent.present && extent.zero {
                    add(touched.start..extent.start.div_ceil(CLUSTER_BYTES), false);
                    add(touched.start..end / CLUSTER_BYTES, true);
                }
                if extent.present {
                    add(touched, false);
                }
            })
            .await?;
        Ok(Recording {
            table,
            ranges,
            reads: 0,
        })
    }

    /// Records some clusters. Returns `false` once the table is complete.
    pub async fn record(&mut self, recording: &mut Recording) -> io::Result<bool> {
        let Some((range, is_discarded)) = recording.ranges.pop_front() else {
            return recording
                .table
                .run_io(|table| table.save_progress(COMPLETE))
                .await
                .map(|()| false);
        };
        let end = range
            .end
            .min(range.start + if is_discarded { 1 << 16 } else { RUN_CLUSTERS as u64 });
        if end < range.end {
            recording.ranges.push_front((end..range.end, is_discarded));
        }
        let data = if is_discarded {
            Vec::new()
        } else {
            self.read(range.start..end).await?
        };
        recording.reads += 1;
        let saves = recording.is_saved();
        recording
            .table
            .run_io(move |table| {
                let entries = data
                    .chunks(CLUSTER_BYTES as usize)
                    .map(checksum)
                    .chain(std::iter::repeat(DISCARDED));
                table.write(&Vec::from_iter((range.start..end).zip(entries)))?;
                if saves {
                    table.save_progress(end)?;
                }
                Ok(true)
            })
            .await
    }

    /// Verifies some clusters from this one on. `None`: there are no more.
    pub async fn verify(&mut self, table: &ChecksumTable, from: u64) -> io::Result<Option<Verified>> {
        let mut entries = table.run_io(move |table| table.read_from(from)).await?;
        let Some((last, _)) = entries.last().copied() else {
            return Ok(None);
        };
        entries.retain(|(_, entry)| *entry != DISCARDED);
        entries.truncate(RUN_CLUSTERS);
        let mut damaged = Checksums::new();
        for run in Vec::from_iter(entries.chunk_by(|one, next| one.0 + 1 == next.0)) {
            // After an error, each cluster is read by itself.
            let data = self
                .read(run[0].0..run[0].0 + run.len() as u64)
                .await
                .unwrap_or_default();
            let found =
                blocking_io(move || Ok(Vec::from_iter(data.chunks(CLUSTER_BYTES as usize).map(checksum)))).await?;
            for (index, (cluster, expected)) in run.iter().enumerate() {
                if found.get(index) != Some(expected) && self.read_intact(*cluster, *expected).await?.is_none() {
                    damaged.insert(*cluster, *expected);
                }
            }
        }
        Ok(Some(Verified {
            next_cluster: entries.last().map_or(last, |(cluster, _)| *cluster) + 1,
            bytes: entries.len() as u64 * CLUSTER_BYTES,
            damaged,
        }))
    }

    /// Finds the places of intact data in the layer's file. The caller keeps merges away until the repair has ended.
    pub async fn plan_repair(
        &self,
        damaged: &Checksums,
        mut data: BTreeMap<u64, Vec<u8>>,
    ) -> Result<RepairPlan, ReplicaError> {
        data.retain(|cluster, data| damaged.get(cluster) == Some(&checksum(data)));
        // Damaged metadata may point to the place of other data.
        if data.is_empty() || !has_consistent_metadata(&self.tools, &self.alone).await? {
            return Ok(RepairPlan(Vec::new()));
        }
        let mut writes = Vec::new();
        self.tools
            .map(&self.alone.0, &self.alone.1, |extent| {
                let Some(offset) = extent.offset.filter(|_| extent.present && !extent.zero) else {
                    return;
                };
                let end = extent.start + extent.length;
                for (cluster, data) in data.range(extent.start / CLUSTER_BYTES..end.div_ceil(CLUSTER_BYTES)) {
                    let base = cluster * CLUSTER_BYTES;
                    let start = base.max(extent.start);
                    let part = data.get((start - base) as usize..data.len().min((end - base) as usize));
                    writes.extend(part.map(|part| (offset + start - extent.start, part.to_vec())));
                }
            })
            .await?;
        Ok(RepairPlan(writes))
    }

    /// Returns how many of the clusters are intact afterwards. QEMU may have the file open: it caches no data.
    pub async fn repair(&mut self, damaged: &Checksums, RepairPlan(writes): RepairPlan) -> Result<u64, ReplicaError> {
        let path = self.path.clone();
        blocking_io(move || overwrite(&path, &writes))
            .await
            .map_err(ReplicaError::io("repair", &self.path))?;
        let mut repaired = 0;
        for (cluster, expected) in damaged {
            repaired += u64::from(
                self.read_intact(*cluster, *expected)
                    .await
                    .is_ok_and(|data| data.is_some()),
            );
        }
        Ok(repaired)
    }
}

impl DiskTools {
    /// Whether a sealed layer can be opened, and its qcow2 tables agree with each other.
    pub async fn check_layer(
        &self,
        disk: &Disk,
        placed: &VmResources,
        layer: VolumeLayer,
    ) -> Result<bool, ReplicaError> {
        has_consistent_metadata(self, &without_backing(disk, placed, &[layer])).await
    }
}

async fn has_consistent_metadata(
    tools: &DiskTools,
    (disk, placed): &(Disk, VmResources),
) -> Result<bool, ReplicaError> {
    const ONLY_LEAKS: i32 = 3;
    let verified = VerifiedDisk::verify(disk, placed).await?;
    let (path, _) = placed.resolve_image("disk", &disk.location)?;
    let tool = tools.qemu_img.tool().files(verified.files()?, Access::Read);
    let name = verified.qemu_img_name()?;
    let status = async {
        let mut command = tool.command().await?;
        command
            .args(["check", "--force-share", &name])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let status = tokio::time::timeout(CHECK_TIMEOUT, command.launch().await?.wait()).await??;
        // A program that was killed has found nothing.
        status.code().ok_or_else(|| io::Error::other(status.to_string()))
    };
    let code = status.await.map_err(ReplicaError::io("check", path))?;
    Ok(matches!(code, 0 | ONLY_LEAKS))
}

fn overwrite(path: &Path, writes: &[(u64, Vec<u8>)]) -> io::Result<()> {
    let file = pool_fs::open_with(path, rustix::fs::OFlags::WRONLY, 0)?;
    writes
        .iter()
        .try_for_each(|(offset, data)| file.write_all_at(data, *offset))?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_merge_keeps_the_checksums_of_both_layers_even_after_a_crash() -> io::Result<()> {
        for crashes in [false, true] {
            let directory = tempfile::tempdir()?;
            let [upper, lower] = ["upper", "lower"].map(|name| ChecksumTable(directory.path().join(name)));
            lower.write(&[(0, 11), (1, 13), (2, 15)])?;
            upper.write(&[(1, 21), (2, DISCARDED), (1 << 24, 23)])?;
            [&upper, &lower]
                .iter()
                .try_for_each(|table| table.save_progress(COMPLETE))?;
            if crashes {
                fs::rename(&lower.0, upper.0.with_added_extension("merging"))?;
            }
            upper.absorb(&lower)?;
            upper.absorb(&lower)?;
            assert_eq!(upper.read_from(0)?, [(0, 11), (1, 21), (2, DISCARDED)]);
            assert_eq!(upper.read_from(3)?, [(1 << 24, 23)]);
            assert!(lower.is_complete()? && lower.read_from(0)?.is_empty());
        }
        Ok(())
    }
}
