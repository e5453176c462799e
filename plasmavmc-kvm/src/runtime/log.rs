//! Limits the size of logs, so that they do not fill the tmpfs that all runtime directories share.
//!
//! A guest may write any amount to its console, and QEMU appends all of it to the log. QEMU opens its logs in append
//! mode, so after a file has been truncated, QEMU continues at the new end.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::OFlags;

use super::RuntimeDirectory;
use crate::pool_fs::if_exists;

/// A longer log is cut.
pub const MAX_LOG_BYTES: u64 = 4 * 1024 * 1024;
/// How much of a log's end is kept.
const KEPT_TAIL_BYTES: u64 = 1024 * 1024;
const CHUNK_BYTES: usize = 256 * 1024;
/// If a guest writes faster than we copy, the output after this limit is lost.
const MAX_CHUNKS: usize = 64;

impl RuntimeDirectory {
    /// Cuts a log that has become too long, and keeps its end. Returns the number of bytes removed.
    pub fn cap_log(&self, name: &str) -> io::Result<u64> {
        let Some(log) = if_exists(self.open_file(name, OFlags::RDWR))? else {
            return Ok(0);
        };
        let found = log.metadata()?;
        if found.len() <= MAX_LOG_BYTES {
            return Ok(0);
        }
        // QEMU can create files in the directory, and must not be able to have other files cut.
        if !found.is_file() || found.nlink() != 1 {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "not a regular file with a single hard link",
            ));
        }
        trim_front(&log, found.len() - KEPT_TAIL_BYTES)
    }
}

/// Moves the content after `from` to the beginning of the file, including data appended meanwhile, and truncates the
/// file there.
fn trim_front(log: &File, from: u64) -> io::Result<u64> {
    let mut buffer = vec![0; CHUNK_BYTES];
    let (mut read_to, mut written_to) = (from, 0);
    for _ in 0..MAX_CHUNKS {
        let count = log.read_at(&mut buffer, read_to)?;
        if count == 0 {
            break;
        }
        // The read position is always beyond the write position.
        log.write_all_at(&buffer[..count], written_to)?;
        read_to += count as u64;
        written_to += count as u64;
    }
    log.set_len(written_to)?;
    Ok(from)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::path::Path;

    use plasmavmc_types::VmId;

    use super::*;

    fn directory(vms: &Path) -> RuntimeDirectory {
        let id: VmId = "0b4a2a0c-9a3e-4e2b-9d52-5d6c3e0b7a11".parse().unwrap();
        RuntimeDirectory::create(vms, id).unwrap()
    }

    fn lines(first: u64, bytes: u64) -> Vec<u8> {
        (first..)
            .take((bytes / 16) as usize)
            .flat_map(|line| format!("{line:015}\n").into_bytes())
            .collect()
    }

    #[test]
    fn a_log_that_is_too_long_keeps_its_end_and_goes_on_there() {
        let vms = tempfile::tempdir().unwrap();
        let directory = directory(vms.path());
        let path = directory.path().join("console.log");
        assert_eq!(directory.cap_log("console.log").unwrap(), 0, "there is none");
        let mut writer = File::options().append(true).create(true).open(&path).unwrap();
        writer.write_all(&lines(0, MAX_LOG_BYTES)).unwrap();
        assert_eq!(directory.cap_log("console.log").unwrap(), 0, "it is not too long");
        writer.write_all(b"the last line.\n\n").unwrap();
        assert_eq!(
            directory.cap_log("console.log").unwrap(),
            MAX_LOG_BYTES + 16 - KEPT_TAIL_BYTES
        );
        writer.write_all(b"and on it goes\n").unwrap();

        let kept = std::fs::read(&path).unwrap();
        assert_eq!(kept.len() as u64, KEPT_TAIL_BYTES + 15);
        assert!(kept.ends_with(b"the last line.\n\nand on it goes\n"));
        let first = (MAX_LOG_BYTES + 16 - KEPT_TAIL_BYTES) / 16;
        assert!(kept.starts_with(&lines(first, KEPT_TAIL_BYTES - 16)));
    }

    #[test]
    fn what_is_not_our_log_is_never_cut() {
        let vms = tempfile::tempdir().unwrap();
        let directory = directory(vms.path());
        let other = vms.path().join("other");
        std::fs::write(&other, vec![b'x'; MAX_LOG_BYTES as usize + 1]).unwrap();
        let name = directory.path().join("console.log");
        std::os::unix::fs::symlink(&other, &name).unwrap();
        directory.cap_log("console.log").unwrap_err();
        std::fs::remove_file(&name).unwrap();
        std::fs::hard_link(&other, &name).unwrap();
        directory.cap_log("console.log").unwrap_err();
        assert_eq!(other.metadata().unwrap().len(), MAX_LOG_BYTES + 1);
    }
}
