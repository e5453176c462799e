//! Finds out where two disks differ, by the digests of their parts, so that only those parts travel between hosts.
//!
//! The VM's host reads the disk from the running QEMU, and the other one reads its file. What the guest writes meanwhile
//! is marked by QEMU in any case.

use std::io;
use std::ops::Range;

use plasmavmc_kvm::argv::Placed;
use plasmavmc_types::Disk;
use tokio::net::UnixStream;

use super::{ReplicaError, StorageDaemon, close};
use crate::nbd::Nbd;

const PART_BYTES: u64 = 1 << 20;

/// The digests of all parts of a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Digests {
    pub size_bytes: u64,
    pub parts: Vec<[u8; 32]>,
}

impl Digests {
    /// The parts of this disk that are different in the other one.
    pub fn differences(&self, other: &Self) -> Vec<Range<u64>> {
        let mut found: Vec<Range<u64>> = Vec::new();
        for (number, digest) in (0..).zip(&self.parts) {
            if other.parts.get(number as usize) == Some(digest) {
                continue;
            }
            let start = number * PART_BYTES;
            let end = (start + PART_BYTES).min(self.size_bytes);
            match found.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => found.push(start..end),
            }
        }
        found
    }
}

/// Reads a disk that a program of QEMU's offers under this name.
pub async fn digests(stream: UnixStream, export: &str) -> io::Result<Digests> {
    digests_of(&mut Nbd::open(stream, export).await?).await
}

async fn digests_of(disk: &mut Nbd) -> io::Result<Digests> {
    let size_bytes = disk.size_bytes;
    let mut parts = Vec::new();
    let mut buffer = vec![0; PART_BYTES as usize];
    // Most of a thin disk is zeros, and to compare is quicker than to hash.
    let zeros = buffer.clone();
    let of_zeros = blake3::hash(&zeros);
    for start in (0..size_bytes).step_by(PART_BYTES as usize) {
        let length = (size_bytes - start).min(PART_BYTES);
        let part = &mut buffer[..length as usize];
        disk.read(start, part).await?;
        parts.push(*if *part == *zeros { of_zeros } else { blake3::hash(part) }.as_bytes());
    }
    Ok(Digests { size_bytes, parts })
}

impl StorageDaemon {
    /// Reads the file of a replica that is not open.
    pub async fn digests(&self, disk: &Disk, placed: &Placed) -> Result<Digests, ReplicaError> {
        let (path, _) = placed.resolve(&format!("disks[{}]", disk.name), &disk.location)?;
        close(path).await?;
        let disk = Disk {
            read_only: true,
            ..disk.clone()
        };
        let mut served = self.serve(&disk, placed, false).await?;
        let read = digests_of(&mut served.content).await;
        served.end().await;
        read.map_err(ReplicaError::io("read", path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_that_differ_and_touch_are_one() {
        let digests = |parts: &[u8]| Digests {
            size_bytes: parts.len() as u64 * PART_BYTES - 512,
            parts: parts.iter().map(|byte| [*byte; 32]).collect(),
        };
        let check = |here: &[u8], there: &[u8], expected: &[Range<u64>]| {
            assert_eq!(
                digests(here).differences(&digests(there)),
                expected,
                "{here:?} {there:?}"
            );
        };
        let mib = PART_BYTES;
        check(&[1, 2, 3], &[1, 2, 3], &[]);
        check(&[1, 2, 3, 4], &[0, 0, 3, 0], &[0..2 * mib, 3 * mib..4 * mib - 512]);
        check(&[1, 2, 3], &[0, 2], &[0..mib, 2 * mib..3 * mib - 512]);
    }
}
