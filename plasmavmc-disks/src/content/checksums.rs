//! Checksums of sealed layers, and the repair of clusters that no longer match them.
//!
//! Each layer has a sparse table with an entry for every cluster that it changes. The entry is the hash of what a guest
//! would read there at this seal. So a merge only combines two tables, and any host's copy of the data can be verified.
//!
//! Must never: replace a checksum by reading its data again, unless a user accepts the damage;
//! write data that does not match its checksum.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use plasmavmc_core::disks::compare::{DISCARDED, LOST};
use plasmavmc_core::disks::{CLUSTER_BYTES, Checksums, Table, Verification};
use plasmavmc_kvm::argv::{VmResources, VolumeLayer};
use plasmavmc_kvm::images::{VerifiedDisk, layers};
use plasmavmc_kvm::launcher::LaunchCommandExt;
use plasmavmc_kvm::layers::blocking_io;
use plasmavmc_kvm::pool_fs;
use plasmavmc_sandbox::Access;
use plasmavmc_types::{Disk, FileKind};
use rustix::io::Errno;

use super::{DiskTools, without_backing};
use plasmavmc_kvm::storage_daemon::{LocalExport, ReplicaError, export_locally};

/// One read has at most so many clusters.
const RUN_CLUSTERS: usize = 32;
const ENTRY_BYTES: u64 = 8;
/// The table is read in pages. The first one begins with the cluster up to which it is recorded.
const PAGE_BYTES: u64 = 4096;
const PAGE_CLUSTERS: u64 = PAGE_BYTES / ENTRY_BYTES;
const COMPLETE: u64 = u64::MAX;
/// Where the first page says whether other hosts have the same entries.
const COMPARED_OFFSET: u64 = 8;
/// Where it names the rebuild of a replica that has brought the layer.
const REBUILD_OFFSET: u64 = 16;
/// So many clusters are verified at once in the layers below one that is recorded.
const PARTIAL_CLUSTERS: usize = 1024;
/// An interruption repeats at most so many reads.
const SAVE_AFTER_READS: usize = 128;
const CHECK_TIMEOUT: Duration = Duration::from_secs(1800);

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
        if !self.0.try_exists()? {
            pool_fs::create_dir_all(self.0.parent().unwrap_or(&self.0), 0o777)?;
        }
        pool_fs::open_or_create(&self.0, 0o600)
    }

    /// Has the entries of the layer below, while [`Self::absorb`] is under way.
    fn merging(&self) -> Self {
        Self(FileKind::Merging.path(&self.0, ""))
    }

    pub fn remove(&self) -> io::Result<()> {
        layers::remove_if_exists(&self.merging().0)?;
        layers::remove_if_exists(&self.0)
    }

    /// `None` unless it is complete.
    pub fn state(&self) -> io::Result<Option<Table>> {
        if !self.is_complete()? {
            return Ok(None);
        }
        let (file, mut mark) = (pool_fs::open(&self.0)?, [0]);
        file.read_at(&mut mark, COMPARED_OFFSET)?;
        Ok(Some(Table {
            id: file.metadata()?.ino(),
            is_compared: mark == [1],
        }))
    }

    /// Ends a comparison, after which these clusters have new entries.
    pub fn mark_compared(&self, entries: &[(u64, u64)]) -> io::Result<()> {
        if !entries.is_empty() {
            self.write_durably(entries)?;
        }
        self.open()?.write_all_at(&[1], COMPARED_OFFSET)
    }

    /// Notes that all of the layer has arrived in this rebuild.
    pub fn mark_rebuilt(&self, rebuild: u64) -> io::Result<()> {
        self.open()?
            .write_all_at(&(rebuild | 1).to_le_bytes(), REBUILD_OFFSET)?;
        self.write_durably(&[])
    }

    /// Whether it has that note, and no scrub can have read the layer since.
    pub fn is_rebuilt(&self, rebuild: u64) -> io::Result<bool> {
        let mut mark = [0; 8];
        if let Some(file) = self.open_incomplete()? {
            file.read_at(&mut mark, REBUILD_OFFSET)?;
        }
        Ok(u64::from_le_bytes(mark) == rebuild | 1)
    }

    pub fn write_durably(&self, entries: &[(u64, u64)]) -> io::Result<()> {
        self.write(entries)?;
        self.open()?.sync_data()?;
        layers::sync_parent(&self.0)
    }

    /// The complete tables of adjacent layers, newest first. It begins at the bottom, so that entries which a merge moves
    /// up meanwhile are in one of the files, or else that of their layer is left out.
    pub fn open_chain(tables: &[Self]) -> io::Result<Vec<Option<File>>> {
        let mut files = VecDeque::<Option<File>>::new();
        for table in tables.iter().rev() {
            if table.merging().0.try_exists()? {
                files.iter_mut().take(1).for_each(|lower| *lower = None);
            }
            files.push_front(table.is_complete()?.then(|| pool_fs::open(&table.0)).transpose()?);
        }
        Ok(files.into())
    }

    /// The entries that it has for these sorted clusters, if it exists.
    pub async fn entries(&self, clusters: Vec<u64>) -> io::Result<Checksums> {
        self.run_io(move |table| match table.0.try_exists()? {
            true => Expected(vec![Source::Table(pool_fs::open(&table.0)?)]).entries(&clusters),
            false => Ok(Checksums::new()),
        })
        .await
    }

    /// The next entries from this cluster on, at most so many.
    pub fn read_many(&self, mut cluster: u64, limit: usize) -> io::Result<Checksums> {
        let mut entries = Checksums::new();
        while entries.len() + PAGE_CLUSTERS as usize <= limit
            && let page @ [.., (last, _)] = self.read_from(cluster)?.as_slice()
        {
            entries.extend(page.iter().copied());
            cluster = last + 1;
        }
        Ok(entries)
    }

    fn recorded_until(&self) -> io::Result<u64> {
        let mut header = [0; 8];
        if self.0.try_exists()? {
            pool_fs::open(&self.0)?.read_at(&mut header, 0)?;
        }
        Ok(u64::from_le_bytes(header))
    }

    fn is_complete(&self) -> io::Result<bool> {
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
        // Either may have been interrupted in this before.
        lower.finish_absorbing()?;
        if self.finish_absorbing()? && !lower.0.try_exists()? {
            lower.save_progress(COMPLETE)?;
        }
        if !self.is_complete()? || !lower.is_complete()? {
            return [self, lower].into_iter().try_for_each(Self::remove);
        }
        if !lower.is_empty()? {
            pool_fs::rename(&lower.0, &self.merging().0)?;
            lower.save_progress(COMPLETE)?;
            self.finish_absorbing()?;
        }
        Ok(())
    }

    /// Whether the layer is empty, or a merge has taken its entries.
    pub fn is_empty(&self) -> io::Result<bool> {
        Ok(self.is_complete()? && self.read_from(0)?.is_empty())
    }

    /// Returns whether there was something to finish.
    fn finish_absorbing(&self) -> io::Result<bool> {
        let merged = self.merging();
        if !merged.0.try_exists()? {
            return Ok(false);
        }
        self.copy_to(&merged)?;
        if !self.state()?.is_some_and(|it| it.is_compared) {
            merged.open()?.write_all_at(&[0], COMPARED_OFFSET)?;
        }
        layers::rename_durably(&merged.0, &self.0).map(|()| true)
    }

    /// Adds all entries to another table, which is then complete.
    pub fn copy_to(&self, other: &Self) -> io::Result<()> {
        let mut next = 0;
        while let entries @ [.., (last, _)] = self.read_from(next)?.as_slice() {
            other.write(entries)?;
            next = last + 1;
        }
        other.save_progress(COMPLETE)
    }

    /// A table that is not complete yet. The entries that it has are valid.
    pub fn open_incomplete(&self) -> io::Result<Option<File>> {
        (self.0.try_exists()? && !self.is_complete()?)
            .then(|| pool_fs::open(&self.0))
            .transpose()
    }

    /// How many clusters of a layer are known to be damaged, until its checksums are recorded.
    pub fn count_lost(&self) -> io::Result<u64> {
        let (mut next, mut lost) = (self.open_incomplete()?.map(|_| 0), 0);
        while let Some(entries) = next.map(|from| self.read_from(from)).transpose()? {
            lost += entries.iter().filter(|(_, entry)| *entry == LOST).count() as u64;
            next = entries.last().map(|(last, _)| last + 1);
        }
        Ok(lost)
    }
}

/// What is known about the content of adjacent layers, newest first.
#[derive(Debug, Default)]
pub struct Expected(pub Vec<Source>);

#[derive(Debug)]
pub enum Source {
    Table(File),
    /// A layer without checksums, with a bit for each cluster that it changes.
    Unknown(Vec<u64>),
}

impl Expected {
    /// The entries of these sorted clusters, as far as they are known.
    pub fn entries(&self, clusters: &[u64]) -> io::Result<Checksums> {
        let mut found = Checksums::new();
        for run in clusters.chunk_by(|one, next| one.checked_add(1) == Some(*next)) {
            let mut entries = vec![0; run.len()];
            // Each layer overrides those below.
            for source in self.0.iter().rev() {
                match source {
                    Source::Table(file) => {
                        let mut bytes = vec![0; run.len() * ENTRY_BYTES as usize];
                        file.read_at(
                            &mut bytes,
                            run[0].saturating_mul(ENTRY_BYTES).saturating_add(PAGE_BYTES),
                        )?;
                        let own = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes);
                        let own = entries.iter_mut().zip(own).filter(|(_, own)| *own != 0);
                        own.for_each(|(entry, own)| *entry = own);
                    }
                    Source::Unknown(bits) => {
                        let has = |cluster: u64| {
                            bits.get((cluster / 64) as usize)
                                .is_some_and(|it| it >> (cluster % 64) & 1 == 1)
                        };
                        let own = entries.iter_mut().zip(run).filter(|(_, cluster)| has(**cluster));
                        own.for_each(|(entry, _)| *entry = 0);
                    }
                }
            }
            found.extend(run.iter().copied().zip(entries).filter(|(_, entry)| *entry != 0));
        }
        Ok(found)
    }

    /// The whole clusters that do not match, in data that begins at this offset.
    pub fn find_damage(&self, start: u64, data: &[u8]) -> io::Result<Checksums> {
        let clusters = start.div_ceil(CLUSTER_BYTES)..(start + data.len() as u64) / CLUSTER_BYTES;
        let mut entries = self.entries(&Vec::from_iter(clusters))?;
        entries.retain(|cluster, entry| {
            let data = &data[(cluster * CLUSTER_BYTES - start) as usize..][..CLUSTER_BYTES as usize];
            *entry != DISCARDED && *entry != checksum(data)
        });
        Ok(entries)
    }
}

/// A disk as it was at one seal.
#[derive(Debug)]
pub struct SealedLayer {
    tools: DiskTools,
    export: LocalExport,
    /// The layer without those below it.
    alone: (Disk, VmResources),
}

/// The clusters whose checksums are still to be recorded.
#[derive(Debug)]
pub struct Recording {
    table: ChecksumTable,
    /// Sorted. `true`: they were discarded.
    ranges: VecDeque<(Range<u64>, bool)>,
    /// Those that the layer has only in part, sorted. Their checksums also cover data of the layers below.
    partial: VecDeque<u64>,
    reads: usize,
}

impl Recording {
    /// Takes the next clusters that the layer has only in part. Empty at the end.
    pub fn take_partial(&mut self) -> Vec<u64> {
        let count = self.partial.len().min(PARTIAL_CLUSTERS);
        self.partial.drain(..count).collect()
    }

    /// Whether the next read may include a cluster that [`Self::take_partial`] has not returned yet.
    pub fn is_at_partial(&self) -> bool {
        let next = self.ranges.front().zip(self.partial.front());
        next.is_some_and(|((range, _), cluster)| *cluster < range.start + RUN_CLUSTERS as u64)
    }

    /// Whether an interruption now would lose no progress.
    pub fn is_saved(&self) -> bool {
        self.reads.is_multiple_of(SAVE_AFTER_READS)
    }
}

/// Offsets in a file, and their data.
#[derive(Debug)]
pub struct RepairPlan(PathBuf, Vec<(u64, Vec<u8>)>);

impl RepairPlan {
    /// QEMU may have the file open: it caches no data.
    pub async fn write(self) -> Result<(), ReplicaError> {
        let path = self.0.clone();
        let written = blocking_io(move || {
            let file = pool_fs::open_with(&self.0, rustix::fs::OFlags::WRONLY, 0)?;
            for (offset, data) in &self.1 {
                file.write_all_at(data, *offset)?;
            }
            file.sync_data()
        });
        written.await.map_err(ReplicaError::io("repair", &path))
    }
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

    /// The data of a cluster, with zeros for the pages that cannot be read.
    pub async fn salvage(&mut self, cluster: u64) -> io::Result<Vec<u8>> {
        let start = cluster.saturating_mul(CLUSTER_BYTES);
        let mut data = vec![0; self.export.nbd.size_bytes.saturating_sub(start).min(CLUSTER_BYTES) as usize];
        for (index, page) in data.chunks_mut(PAGE_BYTES as usize).enumerate() {
            match self.export.nbd.read(start + index as u64 * PAGE_BYTES, page).await {
                Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => page.fill(0),
                read => read?,
            }
        }
        Ok(data)
    }

    /// Continues where an earlier recording has ended.
    pub async fn begin_recording(&self, table: ChecksumTable) -> Result<Recording, ReplicaError> {
        let mut next = table
            .run_io(ChecksumTable::recorded_until)
            .await
            .map_err(ReplicaError::io("read", &table.0))?;
        let mut ranges = VecDeque::<(Range<u64>, bool)>::new();
        let (first, mut partial, mut was_present) = (next, VecDeque::new(), false);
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
                let is_edge = std::mem::replace(&mut was_present, extent.present) != extent.present;
                let cluster = extent.start / CLUSTER_BYTES;
                let is_new = cluster >= first && partial.back() != Some(&cluster);
                if is_edge && is_new && !extent.start.is_multiple_of(CLUSTER_BYTES) {
                    partial.push_back(cluster);
                }
                for (bytes, is_discarded) in extent.changed_clusters() {
                    add(bytes.start / CLUSTER_BYTES..bytes.end / CLUSTER_BYTES, is_discarded);
                }
            })
            .await?;
        Ok(Recording {
            table,
            ranges,
            partial,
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
                let clusters = Vec::from_iter(range.start..end);
                // The sender of this layer may have said that a cluster is damaged, or it includes damage from below.
                let known = Expected(vec![Source::Table(table.open()?)]).entries(&clusters)?;
                let entries = clusters.into_iter().zip(entries);
                table.write(&Vec::from_iter(
                    entries.filter(|(cluster, _)| known.get(cluster) != Some(&LOST)),
                ))?;
                if saves {
                    table.save_progress(end)?;
                }
                Ok(true)
            })
            .await
    }

    /// Verifies the next clusters. `progress` stays valid if this is cancelled.
    pub async fn verify(&mut self, table: &ChecksumTable, progress: &mut Verification) -> io::Result<()> {
        let mut entries = match progress.next_cluster {
            Some(from) => table.run_io(move |table| table.read_from(from)).await?,
            None => Vec::new(),
        };
        let last = entries.last().copied();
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
        progress.next_cluster = entries.last().copied().or(last).map(|(cluster, _)| cluster + 1);
        progress.damaged.extend(damaged);
        progress.bytes += entries.len() as u64 * CLUSTER_BYTES;
        Ok(())
    }
}

impl DiskTools {
    /// Finds the parts of these clusters that the first layer of a chain reads from the last one. `None`: there are
    /// none. The caller keeps merges away until the repair has ended.
    pub async fn plan_repair(
        &self,
        disk: &Disk,
        placed: &VmResources,
        chain: &[VolumeLayer],
        clusters: &BTreeSet<u64>,
        intact: &BTreeMap<u64, Vec<u8>>,
    ) -> Result<Option<RepairPlan>, ReplicaError> {
        let Some(last) = chain.last().filter(|_| !clusters.is_empty()) else {
            return Ok(None);
        };
        let ((chain_disk, chain_files), mut writes) = (without_backing(disk, placed, chain), Vec::new());
        self.map(&chain_disk, &chain_files, |extent| {
            let is_in_last = extent.depth + 1 == chain.len() && extent.present && !extent.zero;
            let Some(offset) = extent.offset.filter(|_| is_in_last) else {
                return;
            };
            let end = extent.start + extent.length;
            let touched = intact.range(extent.start / CLUSTER_BYTES..end.div_ceil(CLUSTER_BYTES));
            for (cluster, data) in touched.filter(|(cluster, _)| clusters.contains(*cluster)) {
                let base = cluster * CLUSTER_BYTES;
                let start = base.max(extent.start);
                let part = data.get((start - base) as usize..data.len().min((end - base) as usize));
                writes.extend(part.map(|part| (offset + start - extent.start, part.to_vec())));
            }
        })
        .await?;
        // Damaged metadata may point to the place of other data.
        let can_write = !writes.is_empty() && self.check_layer(disk, placed, last.clone()).await?;
        Ok(can_write.then(|| RepairPlan(last.path.clone(), writes)))
    }

    /// Stands in for the table of a layer that has none.
    pub async fn clusters_of(
        &self,
        disk: &Disk,
        placed: &VmResources,
        layer: &VolumeLayer,
    ) -> Result<Source, ReplicaError> {
        let (alone, mut bits) = (without_backing(disk, placed, std::slice::from_ref(layer)), Vec::new());
        let end = (disk.size_mb << 20) / CLUSTER_BYTES;
        let mapped = self.map(&alone.0, &alone.1, |extent| {
            let clusters =
                extent.start / CLUSTER_BYTES..(extent.start + extent.length).div_ceil(CLUSTER_BYTES).min(end);
            if extent.present {
                bits.resize(bits.len().max(clusters.end.div_ceil(64) as usize), 0);
                clusters.for_each(|cluster| bits[(cluster / 64) as usize] |= 1 << (cluster % 64));
            }
        });
        Box::pin(mapped).await?;
        Ok(Source::Unknown(bits))
    }

    /// Whether a sealed layer can be opened, and its qcow2 tables agree with each other.
    pub async fn check_layer(
        &self,
        disk: &Disk,
        placed: &VmResources,
        layer: VolumeLayer,
    ) -> Result<bool, ReplicaError> {
        const ONLY_LEAKS: i32 = 3;
        let (disk, placed) = &without_backing(disk, placed, &[layer]);
        let verified = VerifiedDisk::verify(disk, placed).await?;
        let (path, _) = placed.resolve_image("disk", &disk.location)?;
        let tool = self.qemu_img.tool().files(verified.files()?, Access::Read);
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
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_cluster_is_verified_against_the_newest_layer_that_has_it_unless_that_has_no_checksums() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let tables = ["upper", "lower"].map(|name| ChecksumTable(directory.path().join(name)));
        let right = checksum(&[1; CLUSTER_BYTES as usize]);
        tables[1].write(&[(0, 11), (1, 13), (2, 15), (3, 17), (4, right), (5, 19)])?;
        tables[0].write(&[(1, right), (2, DISCARDED), (4, LOST)])?;
        tables.iter().try_for_each(|table| table.save_progress(COMPLETE))?;
        let mut sources = vec![Source::Unknown(vec![1 << 3])];
        sources.extend(
            ChecksumTable::open_chain(&tables)?
                .into_iter()
                .flatten()
                .map(Source::Table),
        );
        // The first and the last cluster are not whole.
        let damaged = Expected(sources).find_damage(512, &vec![1; 5 * CLUSTER_BYTES as usize])?;
        assert_eq!(damaged, [(4, LOST)].into());

        // In the middle of a merge, the entries of the lower layer are in neither table.
        fs::write(tables[0].merging().0, [])?;
        assert!(matches!(ChecksumTable::open_chain(&tables)?[..], [Some(_), None]));
        Ok(())
    }

    #[test]
    fn a_layer_counts_as_rebuilt_only_for_its_own_rebuild_and_until_it_has_checksums() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let table = ChecksumTable(directory.path().join("table"));
        assert!(!table.is_rebuilt(0)?);
        table.mark_rebuilt(1000)?;
        assert!(table.is_rebuilt(1000)? && !table.is_rebuilt(2000)? && table.state()?.is_none());
        table.save_progress(COMPLETE)?;
        assert!(!table.is_rebuilt(1000)? && table.is_empty()?);
        Ok(())
    }

    #[test]
    fn the_entries_of_an_interrupted_merge_survive_the_merge_of_a_newer_layer() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let tables = ["newest", "upper", "lower"].map(|name| ChecksumTable(directory.path().join(name)));
        for (cluster, table) in (0..).zip(&tables) {
            table.write(&[(cluster, 11)])?;
            table.save_progress(COMPLETE)?;
        }
        fs::rename(&tables[2].0, tables[1].merging().0)?;
        tables[0].absorb(&tables[1])?;
        assert_eq!(tables[0].read_from(0)?, [(0, 11), (1, 11), (2, 11)]);
        Ok(())
    }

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
