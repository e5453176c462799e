//! Creates and enlarges images.
//!
//! ```text
//!   nothing --create, clone--> .NAME.partial.N --synced, linked--> NAME --resize--> NAME, larger
//!      ^                            |
//!      +---- failed, cancelled -----+   what a crash leaves is removed by a later try
//! ```
//!
//! This has to work on NFS, too. So there is no `flock` on a file that `qemu-img` opens, because on NFS it would
//! conflict with QEMU's own locks, and no rename without replacement, because NFS does not support it.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use plasmavmc_sandbox::Access;
use plasmavmc_types::{DiskFormat, FileKind};

use super::header::Qcow2Header;
use super::probe::{ImageUsage, probe_image, with_io_timeout};
use super::{ImageInfo, QemuImg, node_without_backing};
use crate::argv::ImageMedium;
use crate::pool_fs::{self, DirEntry};
use crate::program::{ProcessLimits, ProgramError, run};
use crate::refused::{FormatName, PreflightError, PreflightReason};

const MIB: u64 = 1 << 20;
/// With less free space than this, not even an empty image is created.
const MIN_FREE_BYTES: u64 = 4 * MIB;

/// How many processes may create the same image at the same time; one of them succeeds.
const MAX_CONCURRENT_CREATES: u32 = 16;
/// Much longer than creating an image takes.
const PARTIAL_IMAGE_MAX_AGE: Duration = Duration::from_secs(3600);

#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// A problem that the caller can fix.
    #[error(transparent)]
    Refused(#[from] PreflightError),
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("qemu-img failed to create {}: {message}", path.display())]
    Failed { path: PathBuf, message: String },
}

impl QemuImg {
    /// Creates an empty image. `field` is the caller's name for it in refusals.
    pub async fn create(&self, field: &str, path: &Path, format: DiskFormat, size_mb: u64) -> Result<(), ImageError> {
        let name = FormatName(format).to_string();
        self.create_with_args(field, path, size_mb, &["-f", &name]).await
    }

    /// Creates a qcow2 image with another image as its backing file. The backing image must not be written from now on:
    /// if a process is writing it, it is refused and left unchanged. Without a size, the clone is as large as the
    /// backing image.
    pub async fn clone_linked(
        &self,
        field: &str,
        path: &Path,
        base: (&Path, DiskFormat),
        size_mb: Option<u64>,
    ) -> Result<(), ImageError> {
        let (base, format) = base;
        let refuse = |reason| PreflightError::new(field, reason);
        let found = virtual_size(field, base, format, ImageUsage::READ)
            .await
            .map_err(backing_in_use_error)?;
        let size_mb = size_mb.unwrap_or(found.bytes.div_ceil(MIB));
        found.check_fits(base, size_mb.saturating_mul(MIB)).map_err(refuse)?;
        let Some(text) = base.to_str().filter(|_| base.is_absolute()) else {
            let (text, problem) = (base.to_string_lossy().into_owned(), "is not an absolute UTF-8 path");
            return Err(refuse(PreflightReason::UnsafeText { text, problem }).into());
        };
        self.inspect(field, base, format, found.medium)
            .await
            .map_err(backing_in_use_error)?;
        // Hosts that share the directory may have it at different paths. QEMU takes a name with a colon for an address.
        let neighbour = base.file_name().filter(|_| base.parent() == path.parent());
        let neighbour = neighbour.and_then(OsStr::to_str).filter(|name| !name.contains(':'));
        let text = neighbour.unwrap_or(text);
        let name = FormatName(format).to_string();
        // With -u, `qemu-img` opens neither the backing image nor the files that it names.
        if let Err(source) = write_protect(base).await {
            let (action, path) = ("write-protect", base.to_owned());
            return Err(ImageError::Io { action, path, source });
        }
        self.create_with_args(field, path, size_mb, &["-f", "qcow2", "-u", "-F", &name, "-b", text])
            .await
    }

    /// Creates an empty qcow2 image on a sealed layer in the same directory, which is not opened. It allocates 2 KiB at
    /// a time, so that a small write does not copy the rest of its cluster.
    pub async fn create_overlay(&self, path: &Path, layer: &Path, size_bytes: u64) -> Result<(), ImageError> {
        self.create_overlay_with(path, layer, size_bytes, "cluster_size=64k,extended_l2=on")
            .await
    }

    /// Creates an overlay that can be written before its backing layer exists. It allocates single sectors, so no write
    /// has to read anything from below.
    pub async fn create_sector_overlay(&self, path: &Path, layer: &Path, size_bytes: u64) -> Result<(), ImageError> {
        self.create_overlay_with(path, layer, size_bytes, "cluster_size=16k,extended_l2=on")
            .await
    }

    async fn create_overlay_with(
        &self,
        path: &Path,
        layer: &Path,
        size_bytes: u64,
        options: &str,
    ) -> Result<(), ImageError> {
        let below = layer.file_name().unwrap_or_default().to_string_lossy();
        let arguments = ["-f", "qcow2", "-u", "-F", "qcow2", "-b", &below, "-o", options];
        self.create_with_args("overlay", path, size_bytes.div_ceil(MIB), &arguments)
            .await
    }

    /// Enlarges an image that is not in use. An image in use has to be resized by its QEMU.
    pub async fn resize(
        &self,
        field: &str,
        path: &Path,
        format: DiskFormat,
        size_mb: u64,
    ) -> Result<ImageInfo, ImageError> {
        let requested_bytes = size_mb.saturating_mul(MIB);
        let found = virtual_size(field, path, format, ImageUsage::WRITE).await?;
        found
            .check_fits(path, requested_bytes)
            .map_err(|reason| reason.for_field(field))?;
        if requested_bytes > found.bytes {
            let node = node_without_backing(field, path, format, found.medium)?;
            let arguments = ["resize", "-q", &node, &requested_bytes.to_string()];
            let resized = run(
                self.tool().files([path], Access::Write),
                arguments,
                ProcessLimits::SHORT_RUN,
            )
            .await;
            resized.map_err(|error| self.to_image_error(field, path, requested_bytes, error))?;
        }
        Ok(self.inspect(field, path, format, found.medium).await?)
    }

    async fn create_with_args(
        &self,
        field: &str,
        path: &Path,
        size_mb: u64,
        arguments: &[&str],
    ) -> Result<(), ImageError> {
        let refuse = |reason| PreflightError::new(field, reason);
        let (target, size_bytes) = (path.to_owned(), size_mb.saturating_mul(MIB));
        let begun = with_io_timeout(path, move || PartialImage::create(&target, size_bytes))
            .await
            .map_err(refuse)?;
        let partial = begun.map_err(refuse)?;
        let mut all: Vec<OsString> = ["create", "-q"].iter().chain(arguments).map(Into::into).collect();
        all.extend([partial.path.as_os_str().to_owned(), size_bytes.to_string().into()]);
        let made = run(
            self.tool().own_file(partial.path.clone(), Access::Write),
            all,
            ProcessLimits::SHORT_RUN,
        )
        .await;
        made.map_err(|error| self.to_image_error(field, path, size_bytes, error))?;
        match with_io_timeout(path, move || partial.commit()).await.map_err(refuse)? {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                Err(refuse(PreflightReason::Exists { path: path.to_owned() }).into())
            }
            Err(source) => Err(ImageError::Io {
                action: "finish",
                path: path.to_owned(),
                source,
            }),
        }
    }

    fn to_image_error(&self, field: &str, path: &Path, requested_bytes: u64, error: ProgramError) -> ImageError {
        let refuse = |reason| ImageError::Refused(PreflightError::new(field, reason));
        match error {
            ProgramError::Failed { message } if message.contains("No space left") => {
                let directory = path.parent().unwrap_or(path).to_owned();
                let free_bytes = free_bytes(&directory).unwrap_or(0);
                refuse(PreflightReason::NoSpace {
                    directory,
                    free_bytes,
                    requested_bytes,
                })
            }
            ProgramError::Failed { message } if !message.contains("Failed to get") => ImageError::Failed {
                path: path.to_owned(),
                message,
            },
            other => refuse(self.refusal_reason(other, path)),
        }
    }
}

/// Removes all write permissions of an image. Root could still write it, so this crate refuses it as a writable disk:
/// see [`PreflightReason::WriteProtected`].
pub async fn write_protect(image: &Path) -> io::Result<()> {
    let metadata = pool_fs::run(image, pool_fs::metadata).await?;
    let mut permissions = metadata.permissions();
    if !metadata.is_file() || permissions.readonly() {
        return Ok(());
    }
    permissions.set_readonly(true);
    match pool_fs::run(image, move |image| pool_fs::set_permissions(image, permissions)).await {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => Ok(()),
        set => set,
    }
}

pub(super) struct ImageSize {
    pub bytes: u64,
    medium: ImageMedium,
}

impl ImageSize {
    fn check_fits(&self, path: &Path, requested_bytes: u64) -> Result<(), PreflightReason> {
        if requested_bytes < self.bytes {
            return Err(PreflightReason::WouldShrink {
                path: path.to_owned(),
                requested_bytes,
                found_bytes: self.bytes,
            });
        }
        Ok(())
    }
}

/// The size of an image as a guest sees it, read from its header.
pub(super) async fn virtual_size(
    field: &str,
    path: &Path,
    format: DiskFormat,
    usage: ImageUsage,
) -> Result<ImageSize, PreflightError> {
    let refuse = |reason| PreflightError::new(field, reason);
    let probe = probe_image(path, usage).await.map_err(refuse)?;
    let bytes = match format {
        DiskFormat::Raw => probe.bytes,
        DiskFormat::Qcow2 => {
            Qcow2Header::parse_checked(path, &probe.head)
                .map_err(refuse)?
                .size_bytes
        }
    };
    Ok(ImageSize {
        bytes,
        medium: probe.medium,
    })
}

fn free_bytes(directory: &Path) -> io::Result<u64> {
    let free = rustix::fs::statvfs(directory)?;
    Ok(free.f_bavail.saturating_mul(free.f_frsize))
}

/// An image under construction. Dropping it removes the file, unless it was finished.
pub(super) struct PartialImage {
    path: PathBuf,
    target: PathBuf,
    file: File,
}

impl PartialImage {
    /// `requested_bytes` is the maximum size of the image.
    pub fn create(target: &Path, requested_bytes: u64) -> Result<Self, PreflightReason> {
        let (Some(directory), Some(_)) = (target.parent(), target.file_name()) else {
            return Err(PreflightReason::NotAFile {
                path: target.to_owned(),
            });
        };
        if target.symlink_metadata().is_ok() {
            return Err(PreflightReason::Exists {
                path: target.to_owned(),
            });
        }
        let free_bytes = free_bytes(directory).map_err(|_| PreflightReason::Missing {
            path: directory.to_owned(),
        })?;
        if free_bytes < MIN_FREE_BYTES {
            let directory = directory.to_owned();
            return Err(PreflightReason::NoSpace {
                directory,
                free_bytes,
                requested_bytes,
            });
        }
        remove_stale_partials(target, |other| other == target, PARTIAL_IMAGE_MAX_AGE);
        let read_only = |error: io::Error| {
            let (path, problem) = (directory.to_owned(), error.to_string());
            PreflightReason::ReadOnly { path, problem }
        };
        for number in 0..MAX_CONCURRENT_CREATES {
            let path = FileKind::Partial.path(target, number);
            match pool_fs::create_new(&path, 0o600) {
                Ok(file) => {
                    let target = target.to_owned();
                    return Ok(Self { path, target, file });
                }
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(read_only(error)),
            }
        }
        Err(PreflightReason::InUse {
            path: target.to_owned(),
        })
    }

    /// Links the image to its final name, once all its data is on the disk. Fails if the name has been taken meanwhile.
    pub fn commit(self) -> io::Result<()> {
        self.file.sync_all()?;
        match pool_fs::hard_link(&self.path, &self.target) {
            // Not every file system supports hard links.
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported
                ) =>
            {
                pool_fs::rename_no_replace(&self.path, &self.target)?;
            }
            linked => linked?,
        }
        let directory = self.target.parent().unwrap_or(Path::new("/"));
        pool_fs::open(directory)?.sync_all()
    }
}

impl Drop for PartialImage {
    fn drop(&mut self) {
        // If this fails, a later attempt removes the file.
        let _ = pool_fs::remove_file(&self.path);
    }
}

/// Removes partial images that old crashes left behind. A younger one may be under construction on another host.
pub(super) fn remove_stale_partials(beside: &Path, is_target: impl Fn(&Path) -> bool, max_age: Duration) {
    let is_stale = |entry: &DirEntry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        let target = FileKind::Partial.parse(&name).map(|it| beside.with_file_name(it.base));
        target.is_some_and(|target| is_target(&target)) && pool_fs::is_older(entry, max_age)
    };
    let Ok(entries) = pool_fs::read_dir(beside.parent().unwrap_or(beside)) else {
        return;
    };
    for entry in entries.flatten().filter(is_stale) {
        let _ = pool_fs::remove_file(entry.path());
    }
}

/// An image in use cannot be a backing image, and waiting does not help.
fn backing_in_use_error(refused: PreflightError) -> PreflightError {
    match refused.reason {
        PreflightReason::InUse { path } => {
            let writer = "another process".to_owned();
            PreflightReason::BackingInUse { path, writer }.for_field(refused.field)
        }
        _ => refused,
    }
}
