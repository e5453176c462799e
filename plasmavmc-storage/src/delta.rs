//! Reads the changes between two seals of a disk, and writes them into a new layer.
//!
//! Only guest data travels between hosts, never qcow2 metadata. So hosts may have merged their layers differently.

use std::io;
use std::ops::Range;

use plasmavmc_kvm::argv::{VmResources, VolumeLayer};
use plasmavmc_types::Disk;

use crate::content::{DiskTools, for_bulk_writes, without_backing};
use crate::map::RangeWindow;
use crate::replicas::{LocalExport, ReplicaError, export_locally};

const DATA_CHUNK_BYTES: u64 = 512 << 10;
const ZERO_CHUNK_BYTES: u64 = 1 << 30;

#[derive(Debug)]
pub struct DeltaReader {
    export: LocalExport,
    window: RangeWindow,
    /// What is mapped again for the next window.
    source: Box<(DiskTools, Disk, VmResources)>,
}

#[derive(Debug)]
pub struct DeltaWriter(LocalExport);

impl DiskTools {
    /// Opens what these sealed layers contain, without their backing layers. Without any, it opens a raw disk.
    pub async fn open_delta(
        &self,
        disk: &Disk,
        placed: &VmResources,
        layers: &[VolumeLayer],
    ) -> Result<DeltaReader, ReplicaError> {
        let (disk, placed) = without_backing(disk, placed, layers);
        let window = self.map_window(&disk, &placed, 0).await?;
        let export = export_locally(&disk, &placed, false).await?;
        Ok(DeltaReader {
            export,
            window,
            source: Box::new((self.clone(), disk, placed)),
        })
    }

    async fn map_window(&self, disk: &Disk, placed: &VmResources, start: u64) -> Result<RangeWindow, ReplicaError> {
        let mut window = RangeWindow::starting_at(start);
        let mapped = self.map(disk, placed, |extent| {
            if extent.present {
                window.add(extent.start..extent.start + extent.length, extent.zero);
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
        if let Some(start) = self.window.next_start() {
            let (tools, disk, placed) = &*self.source;
            self.window = tools.map_window(disk, placed, start).await.map_err(io::Error::other)?;
        }
        let Some((range, is_zero)) = self.window.first() else {
            return Ok(None);
        };
        let limit = if is_zero { ZERO_CHUNK_BYTES } else { DATA_CHUNK_BYTES };
        let end = range.end.min((range.start + 1).next_multiple_of(limit));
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
