//! Finds out where two disks differ, by the digests of their parts, so that only those parts travel between hosts.
//!
//! The VM's host reads the disk from the running QEMU, and the other one reads its file. What the guest writes meanwhile
//! is marked by QEMU in any case.

use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::Path;

use plasmavmc_kvm::argv::VmResources;
use plasmavmc_kvm::tool::Tool;
use plasmavmc_types::Disk;
use serde_json::json;

use super::daemon::{LOCAL_EXPORT_NAME, export_locally};
use super::{ReplicaError, close_replica};
use crate::map;
use crate::nbd::NbdClient;

const CHUNK_BYTES: u64 = 1 << 20;

/// The digests of all parts of a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkDigests {
    pub size_bytes: u64,
    pub chunks: Vec<[u8; 32]>,
}

impl ChunkDigests {
    /// The parts of this disk that are different in the other one.
    pub fn differing_ranges(&self, other: &Self) -> Vec<Range<u64>> {
        let mut found: Vec<Range<u64>> = Vec::new();
        for (number, digest) in (0..).zip(&self.chunks) {
            if other.chunks.get(number as usize) == Some(digest) {
                continue;
            }
            let start = number * CHUNK_BYTES;
            let end = (start + CHUNK_BYTES).min(self.size_bytes);
            match found.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => found.push(start..end),
            }
        }
        found
    }
}

/// Hashes the NBD export of this name at a Unix socket. Chunks without data are not read.
pub async fn digests(socket: &Path, export: &str) -> io::Result<ChunkDigests> {
    let connect = || plasmavmc_kvm::channel::connect(socket).map_err(io::Error::other);
    let input = OwnedFd::from(connect()?.into_std()?);
    let server = json!({ "type": "fd", "str": "0" });
    let node = json!({ "driver": "raw", "file": { "driver": "nbd", "server": server, "export": export } });
    let (_, with_data) = map::matching_blocks(
        Tool::job("qemu-img"),
        input.into(),
        &format!("json:{node}"),
        CHUNK_BYTES,
        |extent| !extent.zero,
    )
    .await?;
    let mut disk = NbdClient::open(connect()?, export).await?;
    let size_bytes = disk.size_bytes;
    let mut chunks = Vec::new();
    let mut buffer = vec![0; CHUNK_BYTES as usize];
    let of_zeros = blake3::hash(&buffer);
    for start in (0..size_bytes).step_by(CHUNK_BYTES as usize) {
        let length = (size_bytes - start).min(CHUNK_BYTES);
        if length == CHUNK_BYTES && !with_data.contains(&start) {
            chunks.push(*of_zeros.as_bytes());
            continue;
        }
        let part = &mut buffer[..length as usize];
        disk.read(start, part).await?;
        chunks.push(*blake3::hash(part).as_bytes());
    }
    Ok(ChunkDigests { size_bytes, chunks })
}

/// Reads the file of a replica that is not open.
pub async fn file_digests(disk: &Disk, placed: &VmResources) -> Result<ChunkDigests, ReplicaError> {
    let (path, _) = placed.resolve_image(&format!("disks[{}]", disk.name), &disk.location)?;
    close_replica(path).await?;
    let disk = Disk {
        read_only: true,
        ..disk.clone()
    };
    let served = export_locally(&disk, placed, false).await?;
    let read = digests(&served.socket(), LOCAL_EXPORT_NAME).await;
    served.stop().await;
    read.map_err(ReplicaError::io("read", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_that_differ_and_touch_are_one() {
        let digests = |chunks: &[u8]| ChunkDigests {
            size_bytes: chunks.len() as u64 * CHUNK_BYTES - 512,
            chunks: chunks.iter().map(|byte| [*byte; 32]).collect(),
        };
        let check = |here: &[u8], there: &[u8], expected: &[Range<u64>]| {
            assert_eq!(
                digests(here).differing_ranges(&digests(there)),
                expected,
                "{here:?} {there:?}"
            );
        };
        let mib = CHUNK_BYTES;
        check(&[1, 2, 3], &[1, 2, 3], &[]);
        check(&[1, 2, 3, 4], &[0, 0, 3, 0], &[0..2 * mib, 3 * mib..4 * mib - 512]);
        check(&[1, 2, 3], &[0, 2], &[0..mib, 2 * mib..3 * mib - 512]);
    }

    #[tokio::test]
    async fn an_empty_disk_of_half_a_terabyte_is_compared_without_being_read() {
        use plasmavmc_types::{DiskLocation, ShortName};

        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("disk");
        let disk = Disk::new(
            ShortName::new("root").unwrap(),
            DiskLocation::File { path: path.clone() },
            500 << 10,
        );
        let qemu_img = plasmavmc_kvm::images::QemuImg::find(None).await.unwrap();
        super::super::create(&qemu_img, &disk, &VmResources::default())
            .await
            .unwrap();
        let read = async || {
            let placed = VmResources::default();
            let digests = tokio::time::timeout(std::time::Duration::from_secs(60), file_digests(&disk, &placed));
            digests.await.expect("reading it all takes minutes").unwrap()
        };
        let empty = read().await;
        let written = tokio::process::Command::new("qemu-io")
            .args(["-c", "write -q 400G 4k"])
            .arg(&path)
            .status()
            .await;
        assert!(written.unwrap().success());
        let start = 400 << 30;
        assert_eq!(
            read().await.differing_ranges(&empty),
            std::slice::from_ref(&(start..start + CHUNK_BYTES))
        );
    }
}
