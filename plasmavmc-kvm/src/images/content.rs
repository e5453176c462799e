//! The guest-visible content of a disk, including its backing chain.

use std::path::{Path, PathBuf};

use plasmavmc_types::Disk;

use super::make::virtual_size;
use super::probe::ImageUsage;
use super::{QemuImg, VerifiedDisk};
use crate::argv::{CephAccess, VmResources};
use crate::refused::{PreflightError, PreflightReason};

/// A disk that `qemu-img` can read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskContent {
    /// Names all its images and their formats.
    pub node: String,
    pub files: Vec<PathBuf>,
    /// The size that the guest sees.
    pub size_bytes: u64,
    pub ceph: Option<CephAccess>,
}

impl DiskContent {
    /// Describes the layers that `resources` names, which a running VM may have open.
    pub async fn of_sealed_layers(disk: &Disk, resources: &VmResources) -> Result<Self, PreflightError> {
        let (path, _) = resources.resolve_image("disk", &disk.location)?;
        let size_bytes = virtual_size("disk", path, disk.format, ImageUsage::READ).await?.bytes;
        Self::with_size(disk, resources, size_bytes).await
    }

    /// Refuses more than the settings of the disk say, which are what quotas count. A pool or a QEMU can forge a header.
    pub fn check_fits(&self, disk: &Disk) -> Result<(), PreflightError> {
        let requested_bytes = disk.size_mb.saturating_mul(1 << 20);
        if self.size_bytes <= requested_bytes {
            return Ok(());
        }
        let reason = PreflightReason::SizeMismatch {
            path: self.files.last().cloned().unwrap_or_else(|| "its volume".into()),
            requested_bytes,
            found_bytes: self.size_bytes,
        };
        Err(PreflightError::new(format!("disk {}", disk.name), reason))
    }

    /// Describes a disk whose size is known.
    pub async fn with_size(disk: &Disk, resources: &VmResources, size_bytes: u64) -> Result<Self, PreflightError> {
        let verified = VerifiedDisk::verify(disk, resources).await?;
        Ok(Self {
            node: verified.qemu_img_name()?,
            files: verified.files()?,
            size_bytes,
            ceph: resources.ceph(&disk.location).cloned(),
        })
    }
}

impl QemuImg {
    /// Checks a disk and all its backing images, and describes them. Refuses a disk that a process writes.
    pub async fn disk_content(
        &self,
        field: &str,
        disk: &Disk,
        resources: &VmResources,
    ) -> Result<DiskContent, PreflightError> {
        let (path, _) = resources.resolve_image(field, &disk.location)?;
        let size_bytes = virtual_size(field, path, disk.format, ImageUsage::READ).await?.bytes;
        // A disk whose desired size has increased grows only at the next start of its VM.
        let found = Disk {
            size_mb: size_bytes.div_ceil(1 << 20),
            read_only: true,
            ..disk.clone()
        };
        let images = self.check_disk(field, &found, resources).await?;
        let checked = VmResources {
            images,
            ..VmResources::default()
        };
        DiskContent::with_size(disk, &checked, size_bytes).await
    }

    pub fn program(&self) -> &Path {
        &self.program
    }
}
