//! Checks whether an image can be used as the specification says, before anything is started.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use plasmavmc_types::{Cdrom, Disk, DiskFormat, DiskLocation};

use super::header::{Qcow2Header, guess_format};
use super::probe::{ImageUsage, ProbedImage, probe_image, with_io_timeout};
use super::{QemuImg, layers};
use crate::argv::{ResolvedImage, VmResources};
use crate::refused::{FormatName, PreflightError, PreflightReason};

const MIB: u64 = 1 << 20;

/// One image of a chain, with what the specification says about it.
struct ChainImage<'a> {
    field: String,
    location: &'a DiskLocation,
    format: DiskFormat,
    /// The size in the specification, if it has one.
    size_mb: Option<u64>,
    usage: ImageUsage,
}

impl QemuImg {
    /// Checks a disk and all its backing images, from the bottom up. Returns the images' paths and media, for
    /// [`VmResources`].
    pub async fn check_disk(
        &self,
        field: &str,
        disk: &Disk,
        resources: &VmResources,
    ) -> Result<Vec<ResolvedImage>, PreflightError> {
        if let Some(image) = rbd_image(&disk.location, resources) {
            return Ok(vec![image]);
        }
        let is_direct = disk.cache.is_direct();
        let own = ChainImage {
            field: format!("{field}.location"),
            location: &disk.location,
            format: disk.format,
            size_mb: Some(disk.size_mb),
            usage: ImageUsage {
                writes: !disk.read_only,
                is_direct,
            },
        };
        let backing = disk.backing.iter().enumerate().map(|(index, image)| ChainImage {
            field: format!("{field}.backing[{index}].location"),
            location: &image.location,
            format: image.format,
            size_mb: None,
            usage: ImageUsage::read_only(is_direct),
        });
        let layers: Vec<ChainImage> = std::iter::once(own).chain(backing).collect();
        let mut found = Vec::new();
        let mut below = None;
        for layer in layers.iter().rev() {
            let image = self
                .check_layer(layer, below, resources)
                .await
                .map_err(|refused| set_error_field(refused, field))?;
            found.push(image);
            below = found.last().map(|image: &ResolvedImage| image.path.clone());
        }
        Ok(found)
    }

    /// Checks the image in a CD-ROM drive, if there is one.
    pub async fn check_cdrom(
        &self,
        field: &str,
        cdrom: &Cdrom,
        resources: &VmResources,
    ) -> Result<Option<ResolvedImage>, PreflightError> {
        let Some(location) = &cdrom.image else {
            return Ok(None);
        };
        if let Some(image) = rbd_image(location, resources) {
            return Ok(Some(image));
        }
        let layer = ChainImage {
            field: format!("{field}.image"),
            location,
            format: DiskFormat::Raw,
            size_mb: None,
            usage: ImageUsage::READ,
        };
        self.check_layer(&layer, None, resources).await.map(Some)
    }

    async fn check_layer(
        &self,
        layer: &ChainImage<'_>,
        below: Option<std::path::PathBuf>,
        resources: &VmResources,
    ) -> Result<ResolvedImage, PreflightError> {
        let refuse = |reason| PreflightError::new(layer.field.as_str(), reason);
        let (path, _) = resources.resolve_image(&layer.field, layer.location)?;
        let probe = probe_image(path, layer.usage).await.map_err(refuse)?;
        let mut files = Vec::new();
        match layer.format {
            DiskFormat::Raw => check_raw(layer, path, &probe).map_err(refuse)?,
            DiskFormat::Qcow2 if resources.restoring.contains(layer.location) => {
                check_size(
                    layer,
                    path,
                    check_qcow2(layer, path, &probe).map_err(refuse)?.size_bytes,
                )
                .map_err(refuse)?;
                let found = tokio::fs::metadata(path)
                    .await
                    .map_err(|_| refuse(PreflightReason::Missing { path: path.to_owned() }))?;
                files.push(crate::argv::VolumeLayer {
                    path: path.to_owned(),
                    inode: found.ino(),
                });
            }
            DiskFormat::Qcow2 => {
                let header = check_qcow2(layer, path, &probe).map_err(refuse)?;
                files = volume_layers(layer, path).await.map_err(refuse)?;
                let mut lowest = (path, header.clone());
                for sealed in files.iter().skip(1) {
                    let usage = ImageUsage::read_only(layer.usage.is_direct);
                    let probe = probe_image(&sealed.path, usage).await.map_err(refuse)?;
                    lowest = (&sealed.path, check_qcow2(layer, &sealed.path, &probe).map_err(refuse)?);
                }
                check_backing(lowest.0, &lowest.1, below.as_deref()).map_err(refuse)?;
                self.inspect(&layer.field, path, layer.format, probe.medium).await?;
                // Last, so that this refusal hides no other one from a caller that is about to grow the disk.
                check_size(layer, path, header.size_bytes).map_err(refuse)?;
            }
        }
        Ok(ResolvedImage {
            location: layer.location.clone(),
            path: path.to_owned(),
            medium: probe.medium,
            layers: files,
            ceph: None,
        })
    }
}

/// It has neither a header nor a file lock to check.
fn rbd_image(location: &DiskLocation, resources: &VmResources) -> Option<ResolvedImage> {
    let mut images = resources.images.iter();
    images
        .find(|image| image.location == *location && image.ceph.is_some())
        .cloned()
}

/// The files of a disk that can have sealed layers: a volume that the VM writes, or has written.
async fn volume_layers(layer: &ChainImage<'_>, path: &Path) -> Result<Vec<crate::argv::VolumeLayer>, PreflightReason> {
    if layer.size_mb.is_none() || !matches!(layer.location, DiskLocation::Volume { .. }) {
        return Ok(Vec::new());
    }
    let volume = path.to_owned();
    let files = with_io_timeout(path, move || layers::read_chain(&volume)).await?;
    let files = files.map_err(|error| PreflightReason::Corrupt {
        path: path.to_owned(),
        problem: format!("cannot read a layer: {error}"),
    })?;
    Ok(if layer.usage.writes || files.len() > 1 {
        files
    } else {
        Vec::new()
    })
}

/// The field that the user has to change is not always the path.
fn set_error_field(mut refused: PreflightError, disk: &str) -> PreflightError {
    let other = match refused.reason {
        PreflightReason::WrongFormat { .. } if refused.field == format!("{disk}.location") => "format",
        PreflightReason::SizeMismatch { .. } => "size_mb",
        PreflightReason::NoDirectIo { .. } => "cache",
        PreflightReason::BackingMismatch { .. } | PreflightReason::BackingUnused { .. } => "backing",
        _ => return refused,
    };
    refused.field = format!("{disk}.{other}");
    refused
}

/// A raw image contains what the guest wrote, and a guest may write a qcow2 header into its disk. It cannot change the
/// file's length, though. So a qcow2 header in a file of another length means that the specification has the wrong
/// format.
fn check_raw(layer: &ChainImage, path: &Path, probe: &ProbedImage) -> Result<(), PreflightReason> {
    let size = check_size(layer, path, probe.bytes);
    let is_written_by_a_guest = layer.size_mb.is_some() && size.is_ok();
    if Qcow2Header::read(&probe.head).is_some() && !is_written_by_a_guest {
        return Err(wrong_format_error(layer, path, probe));
    }
    size
}

fn check_qcow2(layer: &ChainImage, path: &Path, probe: &ProbedImage) -> Result<Qcow2Header, PreflightReason> {
    let header = Qcow2Header::parse_checked(path, &probe.head)?;
    let path = path.to_owned();
    if header.is_corrupt {
        let problem = "QEMU marked it as corrupt".to_owned();
        return Err(PreflightReason::Corrupt { path, problem });
    }
    if header.is_encrypted {
        let (expected, found) = (FormatName(layer.format), "an encrypted qcow2".to_owned());
        return Err(PreflightReason::WrongFormat { path, expected, found });
    }
    Ok(header)
}

fn check_backing(path: &Path, header: &Qcow2Header, below: Option<&Path>) -> Result<(), PreflightReason> {
    let path = path.to_owned();
    match (header.backing.clone(), below.map(Path::to_owned)) {
        (None, None) => Ok(()),
        (None, Some(specified)) => Err(PreflightReason::BackingUnused { path, specified }),
        (Some(_), Some(specified)) if header.is_backed_by(&path, &specified) => Ok(()),
        (Some(found), specified) => Err(PreflightReason::BackingMismatch { path, found, specified }),
    }
}

/// The size of an image from another source need not be a multiple of 1 MiB.
fn check_size(layer: &ChainImage, path: &Path, found_bytes: u64) -> Result<(), PreflightReason> {
    match layer.size_mb {
        Some(size_mb) if found_bytes.div_ceil(MIB) != size_mb => Err(PreflightReason::SizeMismatch {
            path: path.to_owned(),
            requested_bytes: size_mb.saturating_mul(MIB),
            found_bytes,
        }),
        _ => Ok(()),
    }
}

fn wrong_format_error(layer: &ChainImage, path: &Path, probe: &ProbedImage) -> PreflightReason {
    PreflightReason::WrongFormat {
        path: path.to_owned(),
        expected: FormatName(layer.format),
        found: guess_format(&probe.head).to_owned(),
    }
}
