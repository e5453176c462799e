//! A file that reserves disk space for this store, which no other process can fill.
//!
//! What must never happen: the file counts for more space than it really occupies, as a sparse or compressed file
//! would.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rand::Rng;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

/// The unit in which the kernel reports the space of a file.
const BLOCK_BYTES: u64 = 512;
/// The size of each write, which is followed by a sync, so that the log's own syncs do not wait for the whole file.
const CHUNK_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub struct ReserveFile {
    path: PathBuf,
}

impl ReserveFile {
    pub fn new(directory: &Path) -> Self {
        Self {
            path: directory.join("reserve_file"),
        }
    }

    /// The space that the file occupies; `None` if there is no file.
    pub fn reserved_bytes(&self) -> Option<u64> {
        self.path.metadata().ok().map(|file| allocated_bytes(&file))
    }

    pub fn release(&self) -> io::Result<()> {
        fs::remove_file(&self.path)
    }

    /// Creates the file with this size. It gets its final name only after it occupies all of the space.
    pub fn allocate(&self, bytes: u64) -> io::Result<()> {
        let unfinished = self.path.with_extension("new");
        let taken = allocate_file(&unfinished, bytes).and_then(|()| fs::rename(&unfinished, &self.path));
        if taken.is_err() {
            // If this fails, the next attempt overwrites the file.
            let _ = fs::remove_file(&unfinished);
        }
        taken
    }
}

fn allocated_bytes(file: &fs::Metadata) -> u64 {
    file.len().min(file.blocks() * BLOCK_BYTES)
}

fn allocate_file(path: &Path, bytes: u64) -> io::Result<()> {
    let file = File::create(path)?;
    match fallocate(&file, FallocateFlags::empty(), 0, bytes) {
        Ok(()) if allocated_bytes(&file.metadata()?) >= bytes => Ok(()),
        // Some file systems do not support this, and others only claim that they did it.
        Ok(()) | Err(Errno::OPNOTSUPP) => fill_incompressible(&file, bytes),
        Err(errno) => Err(errno.into()),
    }
}

/// Fills the file with data that cannot be compressed or deduplicated.
fn fill_incompressible(mut file: &File, bytes: u64) -> io::Result<()> {
    let mut part = vec![0; CHUNK_BYTES];
    let mut left = bytes;
    while left > 0 {
        let next = part.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        rand::rng().fill_bytes(&mut part[..next]);
        file.write_all(&part[..next])?;
        file.sync_data()?;
        left -= next as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_where_room_cannot_be_reserved_takes_all_of_it() {
        const BYTES: u64 = (3 << 20) + 5;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        fill_incompressible(&File::create(&path).unwrap(), BYTES).unwrap();
        assert_eq!(allocated_bytes(&path.metadata().unwrap()), BYTES);
        let written = fs::read(&path).unwrap();
        let parts: Vec<&[u8]> = written.chunks(4096).collect();
        let distinct: std::collections::BTreeSet<&[u8]> = parts.iter().copied().collect();
        assert_eq!(distinct.len(), parts.len(), "parts that are the same take no room");
    }

    #[test]
    fn a_file_with_holes_holds_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let reserve_file = ReserveFile::new(directory.path());
        assert_eq!(reserve_file.reserved_bytes(), None);
        File::create(&reserve_file.path).unwrap().set_len(1 << 20).unwrap();
        assert_eq!(reserve_file.reserved_bytes(), Some(0));
    }
}
