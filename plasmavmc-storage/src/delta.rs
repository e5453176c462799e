//! Reads the changes between two seals of a disk, and writes them into a new layer.
//!
//! Only guest data travels between hosts, never qcow2 metadata. So hosts may have merged their layers differently.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use plasmavmc_kvm::argv::{VmResources, VolumeLayer};
use plasmavmc_types::Disk;

use crate::content::{DiskTools, for_bulk_writes, without_backing};
use crate::replicas::{LocalExport, ReplicaError, export_locally};

const DATA_CHUNK_BYTES: u64 = 512 << 10;
const ZERO_CHUNK_BYTES: u64 = 1 << 30;

#[derive(Debug)]
pub struct DeltaReader {
    export: LocalExport,
    /// Sorted. `true`: the range reads as zeros.
    extents: VecDeque<(Range<u64>, bool)>,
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
        let mut extents = VecDeque::<(Range<u64>, bool)>::new();
        self.map(&disk, &placed, |extent| match extents.back_mut() {
            _ if !extent.present => {}
            Some((last, is_zero)) if last.end == extent.start && *is_zero == extent.zero => last.end += extent.length,
            _ => extents.push_back((extent.start..extent.start + extent.length, extent.zero)),
        })
        .await?;
        let export = export_locally(&disk, &placed, false).await?;
        Ok(DeltaReader { export, extents })
    }
}

impl DeltaReader {
    pub fn size_bytes(&self) -> u64 {
        self.export.nbd.size_bytes
    }

    /// The data that is left to read, without zeros.
    pub fn remaining_bytes(&self) -> u64 {
        let data = self.extents.iter().filter(|(_, is_zero)| !is_zero);
        data.map(|(range, _)| range.end - range.start).sum()
    }

    pub fn skip_to(&mut self, offset: u64) {
        while self.extents.pop_front_if(|(range, _)| range.end <= offset).is_some() {}
        if let Some((range, _)) = self.extents.front_mut() {
            range.start = range.start.max(offset);
        }
    }

    /// The next range and its data, which is empty for zeros.
    pub async fn next_chunk(&mut self) -> io::Result<Option<(Range<u64>, Vec<u8>)>> {
        let Some((range, is_zero)) = self.extents.front().cloned() else {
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
