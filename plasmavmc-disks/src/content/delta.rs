//! Reads the changes between two seals of a disk, and writes them into a new layer.
//!
//! Only guest data travels between hosts, never qcow2 metadata. So hosts may have merged their layers differently. It
//! travels in whole clusters, because only those have checksums.

use std::io;
use std::ops::Range;

use plasmavmc_kvm::argv::{VmResources, VolumeLayer};
use plasmavmc_types::Disk;

use super::map::RangeWindow;
use super::{DiskTools, for_bulk_writes, without_backing};
use plasmavmc_kvm::storage_daemon::{LocalExport, ReplicaError, export_locally};

const DATA_CHUNK_BYTES: u64 = 512 << 10;
const ZERO_CHUNK_BYTES: u64 = 1 << 30;

#[derive(Debug)]
pub struct DeltaReader {
    export: LocalExport,
    window: RangeWindow,
    /// What is mapped again for the next window. That opens the layers by name, so no merge may run meanwhile.
    source: Box<(DiskTools, Disk, VmResources)>,
}

#[derive(Debug)]
pub struct DeltaWriter(LocalExport);

impl DiskTools {
    /// Opens the clusters that the first `count` layers of a sealed chain have changed. Without any, it opens a raw disk.
    pub async fn open_delta(
        &self,
        disk: &Disk,
        placed: &VmResources,
        chain: &[VolumeLayer],
        count: usize,
    ) -> Result<DeltaReader, ReplicaError> {
        let (mut whole, files) = without_backing(disk, placed, chain);
        whole.backing.clone_from(&disk.backing);
        let (disk, placed) = without_backing(disk, placed, &chain[..count.min(chain.len())]);
        let window = self.fill_window(&disk, &placed, RangeWindow::starting_at(0)).await?;
        let export = export_locally(&whole, &files, false).await?;
        Ok(DeltaReader {
            export,
            window,
            source: Box::new((self.clone(), disk, placed)),
        })
    }

    async fn fill_window(
        &self,
        disk: &Disk,
        placed: &VmResources,
        mut window: RangeWindow,
    ) -> Result<RangeWindow, ReplicaError> {
        let mapped = self.map(disk, placed, |extent| {
            for (range, is_zero) in extent.changed_clusters() {
                window.add(range, is_zero);
            }
        });
        Box::pin(mapped).await?;
        Ok(window)
    }
}

impl DeltaReader {
    pub fn size_bytes(&self) -> u64 {
        self.export.nbd.size_bytes
    }

    /// The data that is left to read, without zeros.
    pub fn remaining_bytes(&self) -> u64 {
        self.window.data_bytes()
    }

    pub fn skip_to(&mut self, offset: u64) {
        self.window.skip_to(offset);
    }

    /// The next range and its data, which is empty for zeros.
    pub async fn next_chunk(&mut self) -> io::Result<Option<(Range<u64>, Vec<u8>)>> {
        if let Some(next) = self.window.successor() {
            let (tools, disk, placed) = &*self.source;
            self.window = tools.fill_window(disk, placed, next).await.map_err(io::Error::other)?;
        }
        let Some((range, is_zero)) = self.window.first() else {
            return Ok(None);
        };
        let limit = if is_zero { ZERO_CHUNK_BYTES } else { DATA_CHUNK_BYTES };
        let end = range.end.min((range.start + 1).next_multiple_of(limit));
        // The last cluster of a disk may be incomplete.
        let Some(end) = Some(end.min(self.size_bytes())).filter(|end| *end > range.start) else {
            return Ok(None);
        };
        let mut data = Vec::new();
        if !is_zero {
            data.resize((end - range.start) as usize, 0);
            self.export.nbd.read(range.start, &mut data).await?;
        }
        self.skip_to(end);
        Ok(Some((range.start..end, data)))
    }

    /// Returns once the files are closed.
    pub async fn close(self) {
        self.export.stop().await;
    }
}

impl DeltaWriter {
    pub async fn open(disk: &Disk, placed: &VmResources) -> Result<Self, ReplicaError> {
        export_locally(&for_bulk_writes(disk), placed, true).await.map(Self)
    }

    /// Writes a chunk of [`DeltaReader::next_chunk`].
    pub async fn write(&mut self, offset: u64, length: u32, data: &[u8]) -> io::Result<()> {
        match data {
            [] => self.0.nbd.write_zeros(offset, length).await,
            data => self.0.nbd.write(offset, data).await,
        }
    }

    pub async fn flush(&mut self) -> io::Result<()> {
        self.0.nbd.flush().await
    }

    /// Returns once the files are closed. Writes since the last flush may be lost.
    pub async fn close(self) {
        self.0.stop().await;
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_kvm::argv::{ImageMedium, ResolvedImage};
    use plasmavmc_kvm::images::{QemuImg, layers};
    use plasmavmc_types::{DiskCache, DiskFormat, DiskLocation};

    use super::*;

    /// The offset and the length in MiB, and the byte that is written there.
    const WRITES: [(u64, u64, u8); 5] = [(0, 1, 1), (2, 2, 2), (4, 1, 0), (5, 1, 3), (63, 1, 4)];

    async fn written_disk(volume: &std::path::Path, qemu_img: &QemuImg) -> (Disk, VmResources) {
        qemu_img.create("disk", volume, DiskFormat::Qcow2, 64).await.unwrap();
        let mut qemu_io = std::process::Command::new("qemu-io");
        qemu_io.args(["-f", "qcow2"]);
        for (offset, length, byte) in WRITES {
            let content = if byte == 0 {
                "-z".to_owned()
            } else {
                format!("-P {byte}")
            };
            qemu_io.arg("-c").arg(format!("write {content} {offset}M {length}M"));
        }
        let written = qemu_io.arg(volume).output().unwrap();
        assert!(written.status.success(), "{written:?}");
        let location = DiskLocation::Volume {
            pool: "default".parse().unwrap(),
            volume: "disk".parse().unwrap(),
        };
        let disk = Disk {
            cache: DiskCache::Writeback,
            ..Disk::new("disk".parse().unwrap(), location.clone(), 64)
        };
        let placed = VmResources {
            images: vec![ResolvedImage {
                ceph: None,
                location,
                path: volume.to_owned(),
                medium: ImageMedium::File,
                layers: Vec::new(),
            }],
            ..VmResources::default()
        };
        (disk, placed)
    }

    /// The same, below an empty layer.
    async fn sealed_disk(volume: &std::path::Path) -> (DiskTools, Disk, VmResources) {
        let qemu_img = QemuImg::find(None).await.unwrap();
        let (disk, placed) = written_disk(volume, &qemu_img).await;
        let sealed = plasmavmc_kvm::layers::seal_offline(&qemu_img, &disk.name, volume, &"a".repeat(32)).await;
        sealed.unwrap();
        (DiskTools { qemu_img }, disk, placed)
    }

    #[tokio::test]
    async fn small_changes_are_read_as_whole_clusters_with_the_data_below_them() {
        let directory = tempfile::tempdir().unwrap();
        let volume = directory.path().join("disk");
        let (tools, disk, placed) = sealed_disk(&volume).await;
        assert!(layers::is_unwritten(&volume).unwrap());
        let mut qemu_io = std::process::Command::new("qemu-io");
        qemu_io.args(["-c", "write -P 9 4k 4k", "-c", "write -z 2108k 72k"]);
        assert!(qemu_io.arg(&volume).output().unwrap().status.success());
        assert!(!layers::is_unwritten(&volume).unwrap());
        let chain = layers::read_chain(&volume).unwrap();
        let (mut reader, mut found) = (tools.open_delta(&disk, &placed, &chain, 1).await.unwrap(), Vec::new());
        while let Some((range, data)) = reader.next_chunk().await.unwrap() {
            let runs = data.chunk_by(PartialEq::eq).map(|run| (run[0], run.len() >> 10));
            found.push((range.start >> 10..range.end >> 10, Vec::from_iter(runs)));
        }
        reader.close().await;
        let expected = [
            (0..64, vec![(1, 4), (9, 4), (1, 56)]),
            (2048..2112, vec![(2, 60), (0, 4)]),
            (2112..2176, Vec::new()),
            (2176..2240, vec![(0, 4), (2, 60)]),
        ];
        assert_eq!(found, expected);
    }

    #[tokio::test]
    async fn a_hole_in_the_place_of_data_is_not_taken_for_a_discard() {
        let directory = tempfile::tempdir().unwrap();
        let volume = directory.path().join("disk");
        let (tools, disk, placed) = sealed_disk(&volume).await;
        let mut qemu_io = std::process::Command::new("qemu-io");
        for cluster in 0..100 {
            qemu_io.arg("-c").arg(format!("write {}k 4k", cluster * 64));
        }
        qemu_io.args(["-c", "write 32M 1M"]);
        assert!(qemu_io.arg(&volume).output().unwrap().status.success());
        let file = std::fs::File::options().write(true).open(&volume).unwrap();
        let hole = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
        rustix::fs::fallocate(&file, hole, file.metadata().unwrap().len() - (512 << 10), 128 << 10).unwrap();
        let chain = layers::read_chain(&volume).unwrap();
        let reader = tools.open_delta(&disk, &placed, &chain, 1).await.unwrap();
        assert_eq!(reader.remaining_bytes(), (100 + 16) * (64 << 10));
        reader.close().await;
    }

    #[tokio::test]
    async fn a_layer_with_more_extents_than_a_window_keeps_is_read_completely() {
        let directory = tempfile::tempdir().unwrap();
        let volume = directory.path().join("disk");
        let qemu_img = QemuImg::find(None).await.unwrap();
        let (disk, placed) = written_disk(&volume, &qemu_img).await;
        let (tools, chain) = (DiskTools { qemu_img }, layers::read_chain(&volume).unwrap());
        // The last case resumes in the middle of an extent beyond the first window.
        for (capacity, resume_mb) in [(2, 0_u64), (1, 3)] {
            let mut reader = tools.open_delta(&disk, &placed, &chain, 1).await.unwrap();
            let small = RangeWindow::with_capacity(0, capacity);
            reader.window = tools
                .fill_window(&reader.source.1, &reader.source.2, small)
                .await
                .unwrap();
            assert_eq!(reader.remaining_bytes(), 5 << 20);
            reader.skip_to(resume_mb << 20);
            // The byte of each sector.
            let mut found: Vec<(u64, u8)> = Vec::new();
            while let Some((range, data)) = reader.next_chunk().await.unwrap() {
                let byte = data.first().copied().unwrap_or(0);
                assert!(data.iter().all(|other| *other == byte), "{range:?}");
                found.extend(range.step_by(512).map(|offset| (offset, byte)));
            }
            reader.close().await;
            let mut expected: Vec<(u64, u8)> = Vec::new();
            for (offset, length, byte) in WRITES {
                let range = (offset.max(resume_mb) << 20)..((offset + length) << 20);
                expected.extend(range.step_by(512).map(|offset| (offset, byte)));
            }
            assert_eq!(found, expected, "{capacity} ranges, from {resume_mb} MiB");
        }
    }
}
