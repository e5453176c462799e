//! The disks and CD-ROM drives of a VM.

use std::fmt;
use std::num::{NonZeroU32, NonZeroU64};
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::DiskSerial;
use crate::images::ImageDigest;
use crate::invalid::Validator;
use crate::{FileKind, ImageName, PoolName, ShortName, VmId};

const MAX_DISK_MB: u64 = 256 * 1024 * 1024;
/// The kernel's maximum rate limit for a NIC. No disk needs more.
const MAX_BANDWIDTH_MB: u64 = 16 * 1024;
/// Every layer makes the guest's reads slower.
const MAX_BACKING_DEPTH: usize = 8;
/// What Linux allows.
const MAX_PATH_BYTES: usize = 4095;
const UEFI_VARS: &str = "uefi-vars";

/// A disk of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// Unique among the disks, CD-ROMs and NICs of the VM.
    pub name: ShortName,
    pub location: DiskLocation,
    #[serde(default)]
    pub format: DiskFormat,
    pub size_mb: u64,
    #[serde(default)]
    pub bus: DiskBus,
    #[serde(default)]
    pub read_only: bool,
    /// The backing images, if this disk is a clone: first the image it was cloned from, then that image's own backing
    /// image, and so on. QEMU never opens an image only because another image names it.
    #[serde(default)]
    pub backing: Vec<BackingImage>,
    /// The image of the cluster that this disk was made from. `backing` names its file.
    #[serde(default)]
    pub image: Option<ImageName>,
    #[serde(default)]
    pub cache: DiskCache,
    /// `None`: threads. Not Linux AIO, whose submissions can block QEMU while a file grows or a NAS hangs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub aio: Option<DiskAio>,
    #[serde(default)]
    pub discard: DiskDiscard,
    /// Default: the disk's name, if it is short enough to be a serial number.
    #[serde(default)]
    pub serial: Option<DiskSerial>,
    /// A deleted VM whose volume of the same name was kept. This disk is that volume instead of a new one.
    #[serde(default)]
    pub kept_from: Option<VmId>,
    /// The limit of reads plus writes per second. `None`: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iops: Option<NonZeroU32>,
    /// The limit of MiB read plus written per second. `None`: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth_mb: Option<NonZeroU64>,
}

/// An image that another one is a clone of. It is only read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackingImage {
    pub location: DiskLocation,
    pub format: DiskFormat,
}

/// A CD-ROM drive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cdrom {
    /// Unique among the disks, CD-ROMs and NICs of the VM.
    pub name: ShortName,
    /// An ISO image; without one the drive is empty.
    #[serde(default)]
    pub image: Option<DiskLocation>,
    /// The image of the cluster that is in the drive. `image` names its file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iso: Option<ImageName>,
}

/// Where the data of a disk is stored. This decides which hosts can open it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskLocation {
    /// A volume of a pool; the pool says which hosts share it.
    Volume { pool: PoolName, volume: ShortName },
    /// A file or block device of one host.
    File { path: PathBuf },
}

/// A volume of a pool, by name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Volume {
    pub pool: PoolName,
    pub volume: ShortName,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskFormat {
    #[default]
    Qcow2,
    Raw,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskBus {
    #[default]
    VirtioBlk,
    VirtioScsi,
    Sata,
}

/// How the guest's writes are cached on their way to the storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskCache {
    /// Bypasses the host's page cache. The default, and the mode to use on shared pools: a host that lost its VM must
    /// not write out old pages later.
    #[default]
    None,
    /// Uses the host's page cache, flushed when the guest flushes.
    Writeback,
    /// As `writeback`, flushed after every write.
    Writethrough,
    /// As `none`, flushed after every write.
    Directsync,
    /// Never flushed: for data that may be lost.
    Unsafe,
}

impl DiskCache {
    /// Whether this mode bypasses the host's page cache.
    pub fn is_direct(self) -> bool {
        matches!(self, DiskCache::None | DiskCache::Directsync)
    }
}

/// How QEMU does asynchronous disk I/O. Its sandbox does not allow io_uring.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskAio {
    #[default]
    Threads,
    /// Linux AIO. Only with a cache mode that bypasses the page cache.
    Native,
}

/// What happens to space that the guest no longer needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskDiscard {
    /// The space is returned to the host.
    #[default]
    Unmap,
    Ignore,
}

impl Disk {
    /// A disk with default values for all other fields.
    pub fn new(name: ShortName, location: DiskLocation, size_mb: u64) -> Self {
        Self {
            name,
            location,
            format: DiskFormat::default(),
            size_mb,
            bus: DiskBus::default(),
            read_only: false,
            backing: Vec::new(),
            image: None,
            cache: DiskCache::default(),
            aio: None,
            discard: DiskDiscard::default(),
            serial: None,
            kept_from: None,
            iops: None,
            bandwidth_mb: None,
        }
    }

    pub fn is_throttled(&self) -> bool {
        self.iops.is_some() || self.bandwidth_mb.is_some()
    }

    /// This disk with the limits of another one.
    #[must_use]
    pub fn with_limits_of(self, other: &Self) -> Self {
        Self {
            iops: other.iops,
            bandwidth_mb: other.bandwidth_mb,
            ..self
        }
    }

    /// The id of the host's disk that this is, if it is a whole one.
    pub fn whole_disk_id(&self) -> Option<&str> {
        match &self.location {
            DiskLocation::File { path } => crate::whole_disk_id(path),
            DiskLocation::Volume { .. } => None,
        }
    }

    /// The volume that is created for this VM alone, if the disk has one. A read-only disk is an image that already
    /// exists in the pool.
    pub fn own_volume(&self) -> Option<Volume> {
        match &self.location {
            DiskLocation::Volume { pool, volume } if !self.read_only => Some(Volume {
                pool: pool.clone(),
                volume: volume.clone(),
            }),
            _ => None,
        }
    }

    pub(super) fn validate(&self, field: &str, checks: &mut Validator) {
        let has_size = (1..=MAX_DISK_MB).contains(&self.size_mb);
        checks.require(has_size, format!("{field}.size_mb"), || {
            format!("is {} MiB, expected 1 to {MAX_DISK_MB} MiB", self.size_mb)
        });
        self.location.validate(&format!("{field}.location"), checks);
        checks.require(
            !(self.read_only && self.bus == DiskBus::Sata),
            format!("{field}.read_only"),
            || "is not supported for SATA disks; use virtio_blk or virtio_scsi".to_owned(),
        );
        let is_disk = self.own_volume().is_none_or(|volume| !volume.is_uefi_vars());
        checks.require(is_disk, format!("{field}.location.volume"), || {
            format!("is {UEFI_VARS}, which is reserved for the UEFI variables: choose another name")
        });
        let is_async_cached = self.aio == Some(DiskAio::Native) && !self.cache.is_direct();
        checks.require(!is_async_cached, format!("{field}.aio"), || {
            "is native, which needs cache none or directsync".to_owned()
        });
        let is_taken_over = self.kept_from.is_none() || self.own_volume().is_some();
        checks.require(is_taken_over, format!("{field}.kept_from"), || {
            "is set, but only a writable volume can be taken over from another VM".to_owned()
        });
        check_bandwidth(field, self.bandwidth_mb, checks);
        self.check_backing(&format!("{field}.backing"), checks);
    }

    /// Whether its backing file is a cluster image, which any host can fetch. The image of a cloned VM may be unnamed.
    pub fn has_cluster_image(&self) -> bool {
        let base = self.backing.first().map(|image| &image.location);
        self.image.is_some()
            || matches!(base, Some(DiskLocation::Volume { volume, .. }) if volume.as_str().starts_with(ImageDigest::VOLUME_PREFIX))
    }

    fn check_backing(&self, field: &str, checks: &mut Validator) {
        checks.require_max_entries(field, self.backing.len(), MAX_BACKING_DEPTH);
        // Only a qcow2 image can have a backing image; a raw image can only be the last one.
        let formats = std::iter::once(self.format).chain(self.backing.iter().map(|image| image.format));
        for (index, (above, image)) in formats.zip(&self.backing).enumerate() {
            checks.require(above == DiskFormat::Qcow2, format!("{field}[{index}]"), || {
                "is below a raw image, which cannot have a backing file".to_owned()
            });
            image.location.validate(&format!("{field}[{index}].location"), checks);
        }
        let chain = std::iter::once(&self.location).chain(self.backing.iter().map(|image| &image.location));
        checks.require_unique(chain, |index| match index.checked_sub(1) {
            None => field.replace("backing", "location"),
            Some(index) => format!("{field}[{index}].location"),
        });
    }
}

impl Cdrom {
    /// A drive without a disc.
    pub fn empty(name: ShortName) -> Self {
        Self {
            name,
            image: None,
            iso: None,
        }
    }

    pub(super) fn validate(&self, field: &str, checks: &mut Validator) {
        if let Some(image) = &self.image {
            image.validate(&format!("{field}.image"), checks);
        }
    }
}

impl DiskLocation {
    pub fn is_volume(&self) -> bool {
        matches!(self, Self::Volume { .. })
    }

    fn validate(&self, field: &str, checks: &mut Validator) {
        if let DiskLocation::File { path } = self {
            let problem = check_path(path);
            checks.require(problem.is_none(), format!("{field}.path"), || {
                problem.unwrap_or_default()
            });
        }
    }
}

/// The bandwidth of a disk or a network card.
pub(super) fn check_bandwidth(device: &str, bandwidth_mb: Option<NonZeroU64>, checks: &mut Validator) {
    if let Some(bandwidth_mb) = bandwidth_mb {
        let field = format!("{device}.bandwidth_mb");
        checks.require_range(field, bandwidth_mb.get(), 1..=MAX_BANDWIDTH_MB);
    }
}

/// A path must mean the same file for every process in every working directory, and must be valid text.
pub(super) fn check_path(path: &Path) -> Option<String> {
    let Some(text) = path.to_str() else {
        return Some("is not UTF-8".to_owned());
    };
    if !path.is_absolute() {
        Some(format!("is {text:?}, which is not absolute"))
    } else if path.components().any(|part| part == Component::ParentDir) {
        Some(format!("is {text:?}, which must not contain `..`"))
    } else if text.contains(char::is_control) {
        Some(format!("is {text:?}, which has a control character"))
    } else if text.len() > MAX_PATH_BYTES {
        Some(format!(
            "has {} bytes, at most {MAX_PATH_BYTES} are allowed",
            text.len()
        ))
    } else {
        None
    }
}

impl Volume {
    /// The name of the file with the UEFI variables of a VM. It is in a pool, and belongs to the VM like its volumes.
    pub fn uefi_vars_file(vm: VmId) -> String {
        FileKind::Volume.name(UEFI_VARS, vm)
    }

    pub fn matches_location(&self, location: &DiskLocation) -> bool {
        matches!(location, DiskLocation::Volume { pool, volume } if *pool == self.pool && *volume == self.volume)
    }

    /// Whether it holds UEFI variables, and is no disk.
    pub fn is_uefi_vars(&self) -> bool {
        self.volume.as_str() == UEFI_VARS
    }

    /// The name of the file in the pool's directory. It contains the VM's id, so that a later VM of the same name does
    /// not get this VM's data. No image has such a name, because a [`ShortName`] has no dot.
    pub fn file_name(&self, vm: VmId) -> String {
        FileKind::Volume.name(&self.volume, vm)
    }

    /// The volume in a file of a pool, and the VM that it was created for. `None`: the file is an image, or no disk.
    pub fn from_file_name(pool: &PoolName, name: &str) -> Option<(Self, VmId)> {
        let name = FileKind::Volume.parse(name)?;
        let (pool, volume) = (pool.clone(), ShortName::new(name.base).ok()?);
        Some((Self { pool, volume }, name.id.parse().ok()?))
    }

    /// The same for a file that a replica has moved aside. The state of a TPM counts as the volume `tpm`.
    pub fn from_aside_name(pool: &PoolName, name: &str) -> Option<(Self, VmId)> {
        let file = FileKind::Aside.parse(name)?.base;
        let tpm_of = FileKind::Tpm.parse(file).map(|it| it.base);
        let tpm = tpm_of.map(|vm| FileKind::Volume.name("tpm", vm));
        Self::from_file_name(pool, tpm.as_deref().unwrap_or(file))
    }
}

impl fmt::Display for Volume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "volume {} of pool {}", self.volume, self.pool)
    }
}

impl fmt::Display for DiskLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DiskLocation::Volume { pool, volume } => write!(f, "volume {volume} of pool {pool}"),
            DiskLocation::File { path } => write!(f, "{}", path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_known_by_the_name_of_its_file() {
        let pool = PoolName::new("default").unwrap();
        let id = "6f1c2d3e-0000-4000-8000-00000000002a";
        let name = format!("web-root.{id}");
        let (volume, vm) = Volume::from_file_name(&pool, &name).unwrap();
        assert_eq!((volume.volume.as_str(), vm.to_string().as_str()), ("web-root", id));
        assert_eq!((&volume.pool, volume.file_name(vm)), (&pool, name));
        assert!(!volume.is_uefi_vars());
        let (vars, of) = Volume::from_file_name(&pool, &Volume::uefi_vars_file(vm)).unwrap();
        assert!(vars.is_uefi_vars() && of == vm);
        for other in [
            "debian",
            "",
            id,
            &format!("{id}.claims"),
            &format!(".web-root.{id}.partial.7"),
            &format!("web-root.{id}.old"),
            &format!("web-root.{}", id.to_uppercase()),
            &format!("../web-root.{id}"),
        ] {
            assert_eq!(Volume::from_file_name(&pool, other), None, "{other}");
        }
    }

    #[test]
    fn a_file_that_was_moved_aside_is_known_by_its_name_and_its_layers_are_not() {
        let pool = PoolName::new("default").unwrap();
        let id = "6f1c2d3e-0000-4000-8000-00000000002a";
        for (name, expected) in [
            (format!("root.{id}.aside-12"), Some("root")),
            (format!("tpm.{id}.state.aside-1"), Some("tpm")),
            (format!("root.{id}"), None),
            (format!("root.{id}.aside-"), None),
            (format!("root.{id}.aside-1.layer-7"), None),
            (format!("root.{id}.aside-1/../x"), None),
            (format!("../root.{id}.aside-1"), None),
        ] {
            let found = Volume::from_aside_name(&pool, &name);
            assert_eq!(found.as_ref().map(|(it, _)| it.volume.as_str()), expected, "{name}");
        }
    }

    #[test]
    fn paths_must_be_absolute_plain_and_short() {
        assert_eq!(check_path(Path::new("/srv/vms/a,b.qcow2")), None);
        for bad in [
            "disk.img",
            "/srv/../etc/shadow",
            "/srv/a\nb",
            &format!("/{}", "x".repeat(4095)),
        ] {
            assert!(check_path(Path::new(bad)).is_some(), "{bad}");
        }
    }
}
