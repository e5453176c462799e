//! Examines an image file without changing or locking it: its type, its size, and whether it is in use.

use std::fs::{File, Metadata};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::OFlags;

use super::header::HEADER_BYTES;
use crate::argv::ImageMedium;
use crate::pool_fs;
use crate::refused::PreflightReason;

/// A file system may hang. The caller then gets an error instead of hanging, too.
const IO_TIMEOUT: Duration = Duration::from_secs(5);

/// QEMU's image locks: a read lock on byte 100+n means "I do n", one on byte 200+n means "no other process may do n".
/// Bit 1 is writing. Every QEMU that opens an image with `locking` takes them.
const WRITE_LOCK_BYTE: i64 = 101;
const DENY_WRITE_LOCK_BYTE: i64 = 201;

/// How a VM will use an image.
#[derive(Debug, Clone, Copy)]
pub(super) struct ImageUsage {
    pub writes: bool,
    /// Bypasses the page cache.
    pub is_direct: bool,
}

impl ImageUsage {
    pub const READ: Self = Self::read_only(false);
    pub const WRITE: Self = Self {
        writes: true,
        is_direct: false,
    };

    pub const fn read_only(is_direct: bool) -> Self {
        Self {
            writes: false,
            is_direct,
        }
    }
}

#[derive(Debug)]
pub(super) struct ProbedImage {
    pub medium: ImageMedium,
    pub bytes: u64,
    pub head: Vec<u8>,
}

/// Examines a file, within the deadline.
pub(super) async fn probe_image(path: &Path, usage: ImageUsage) -> Result<ProbedImage, PreflightReason> {
    let owned = path.to_owned();
    with_io_timeout(path, move || probe_blocking(&owned, usage)).await?
}

/// Runs a file operation that may hang, and waits for at most five seconds.
///
/// If the storage hangs, the thread remains until the storage responds, because nothing can end it. The runtime limits
/// the number of such threads.
pub(super) async fn with_io_timeout<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, PreflightReason> {
    match tokio::time::timeout(IO_TIMEOUT, tokio::task::spawn_blocking(work)).await {
        Ok(Ok(done)) => Ok(done),
        Ok(Err(stopped)) => Err(PreflightReason::NotReadable {
            path: path.to_owned(),
            problem: stopped.to_string(),
        }),
        Err(_) => Err(PreflightReason::StorageHangs {
            path: path.to_owned(),
            waited_ms: IO_TIMEOUT.as_millis(),
        }),
    }
}

fn probe_blocking(path: &Path, usage: ImageUsage) -> Result<ProbedImage, PreflightReason> {
    let metadata = pool_fs::metadata(path).map_err(|error| classify_read_error(path, &error))?;
    let medium = detect_medium(path, &metadata)?;
    if usage.writes && medium == ImageMedium::File && metadata.permissions().readonly() {
        return Err(PreflightReason::WriteProtected { path: path.to_owned() });
    }
    let mut file = open_image(path, usage)?;
    if is_in_use(&file, usage).map_err(|error| classify_read_error(path, &error))? {
        return Err(PreflightReason::InUse { path: path.to_owned() });
    }
    // The metadata of a block device does not contain its size.
    let measured = file.seek(SeekFrom::End(0)).and_then(|bytes| {
        file.rewind()?;
        let mut head = Vec::new();
        file.take(HEADER_BYTES as u64).read_to_end(&mut head)?;
        Ok((bytes, head))
    });
    let (bytes, head) = measured.map_err(|error| classify_read_error(path, &error))?;
    if usage.is_direct {
        check_direct_io(path)?;
    }
    Ok(ProbedImage { medium, bytes, head })
}

fn detect_medium(path: &Path, metadata: &Metadata) -> Result<ImageMedium, PreflightReason> {
    if metadata.is_file() {
        Ok(ImageMedium::File)
    } else if metadata.file_type().is_block_device() {
        Ok(ImageMedium::BlockDevice)
    } else {
        Err(PreflightReason::NotAFile { path: path.to_owned() })
    }
}

fn open_image(path: &Path, usage: ImageUsage) -> Result<File, PreflightReason> {
    // The path may have become a pipe since we checked it.
    let open = |access: OFlags| pool_fs::open_with(path, access | OFlags::NONBLOCK, 0);
    let readable = open(OFlags::RDONLY).map_err(|error| classify_read_error(path, &error))?;
    if !usage.writes {
        return Ok(readable);
    }
    open(OFlags::RDWR).map_err(|error| PreflightReason::ReadOnly {
        path: path.to_owned(),
        problem: error.to_string(),
    })
}

pub(super) fn classify_read_error(path: &Path, error: &io::Error) -> PreflightReason {
    let path: PathBuf = path.to_owned();
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => PreflightReason::Missing { path },
        _ if pool_fs::is_refusal(error) => PreflightReason::ForbiddenInPool {
            problem: error.to_string(),
        },
        _ => PreflightReason::NotReadable {
            path,
            problem: error.to_string(),
        },
    }
}

fn check_direct_io(path: &Path) -> Result<(), PreflightReason> {
    match pool_fs::open_with(path, OFlags::RDONLY | OFlags::DIRECT | OFlags::NONBLOCK, 0) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            Err(PreflightReason::NoDirectIo { path: path.to_owned() })
        }
        // Any other problem would have caused an error at the first opening.
        _ => Ok(()),
    }
}

/// Whether a QEMU's lock conflicts with this use. Only tests the locks, and takes none.
fn is_in_use(file: &File, usage: ImageUsage) -> io::Result<bool> {
    let conflicts: &[i64] = if usage.writes {
        &[WRITE_LOCK_BYTE, DENY_WRITE_LOCK_BYTE]
    } else {
        &[WRITE_LOCK_BYTE]
    };
    for byte in conflicts {
        let mut lock = libc::flock {
            l_type: libc::F_WRLCK as i16,
            l_whence: libc::SEEK_SET as i16,
            l_start: *byte,
            l_len: 1,
            l_pid: 0,
        };
        fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock))?;
        if lock.l_type != libc::F_UNLCK as i16 {
            return Ok(true);
        }
    }
    Ok(false)
}
