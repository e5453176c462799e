//! The refusal type of this crate: a VM is not started, or an image not created, because of something that its owner or
//! the host's operator can change.
//!
//! A refusal comes before anything is created, names the field of the specification that it is about, and says what to
//! do. A later failure is another kind of error, and must never be reported as a refusal.

use std::fmt;
use std::path::{Path, PathBuf};

use plasmavmc_types::{DiskFormat, DiskLocation, MachineType};

use crate::version::QemuVersion;

/// What was refused, why, and what to do about it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field} {reason}. {}", reason.remedy())]
pub struct PreflightError {
    /// As the caller wrote it: `disks[1].location`. For a program of the host: `qemu`, `qemu-img`.
    pub field: String,
    pub reason: PreflightReason,
}

/// The reason. Its text continues a sentence that begins with the field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PreflightReason {
    #[error("is not installed: {program} was not found")]
    ProgramMissing { program: String },
    #[error("is version {found}, which is older than {}", QemuVersion::MIN_SUPPORTED)]
    QemuTooOld { found: QemuVersion },
    #[error("does not work: {program} {problem}")]
    ProgramFailed { program: String, problem: String },
    #[error("is {machine}, which this host's QEMU does not support")]
    UnknownMachine {
        machine: MachineType,
        newest: Option<String>,
    },
    #[error("is {requested_mb} MiB, but the host has {host_mb} MiB in total")]
    MemoryExceedsHost { requested_mb: u64, host_mb: u64 },
    #[error("refers to bridge {bridge}, which does not exist on this host")]
    NoBridge { bridge: String },
    #[error("refers to {interface}, which is not a bridge")]
    NotABridge { interface: String },
    #[error("requires UEFI{}, but this host has no such firmware", if *secure_boot { " with secure boot" } else { "" })]
    NoFirmware { secure_boot: bool },
    #[error("requires a disk in a pool, where its state is stored")]
    NoVolume,

    #[error("is {}, which does not exist", path.display())]
    Missing { path: PathBuf },
    #[error("is {}, which is not a file or block device", path.display())]
    NotAFile { path: PathBuf },
    #[error("is {}, which is outside the directories allowed for VMs on this host", path.display())]
    NotAllowed { path: PathBuf, allowed: Vec<PathBuf> },
    #[error("is {}, which is in the reserved directory {}", path.display(), directory.display())]
    Reserved { path: PathBuf, directory: PathBuf },
    #[error("is {}, which resolves to {} through a symbolic link", path.display(), real.display())]
    Symlink { path: PathBuf, real: PathBuf },
    #[error("is refused: {problem}")]
    ForbiddenInPool { problem: String },
    #[error("is {}, which is write-protected, most likely because other disks are clones of it", path.display())]
    WriteProtected { path: PathBuf },
    #[error("is {}, which cannot be opened: {problem}", path.display())]
    NotReadable { path: PathBuf, problem: String },
    #[error("is {}, which cannot be written: {problem}", path.display())]
    ReadOnly { path: PathBuf, problem: String },
    #[error("is {}, which already exists", path.display())]
    Exists { path: PathBuf },
    #[error("is {}, which did not respond within {waited_ms} ms", path.display())]
    StorageHangs { path: PathBuf, waited_ms: u128 },
    #[error("is {expected}, but {} is {found}", path.display())]
    WrongFormat {
        path: PathBuf,
        expected: FormatName,
        found: String,
    },
    #[error("is {}, which is damaged: {problem}", path.display())]
    Corrupt { path: PathBuf, problem: String },
    #[error("is {} MiB, but {} has {} MiB", requested_bytes >> 20, path.display(), found_bytes.div_ceil(1 << 20))]
    SizeMismatch {
        path: PathBuf,
        requested_bytes: u64,
        found_bytes: u64,
    },
    #[error(
        "is {} MiB, but {} has {} MiB, and an image cannot shrink",
        requested_bytes >> 20,
        path.display(),
        found_bytes.div_ceil(1 << 20)
    )]
    WouldShrink {
        path: PathBuf,
        requested_bytes: u64,
        found_bytes: u64,
    },
    #[error("is {}, which has the backing file {found:?}, but the configuration specifies {}", path.display(), path_or_none(specified))]
    BackingMismatch {
        path: PathBuf,
        found: String,
        specified: Option<PathBuf>,
    },
    #[error("is {}, which has no backing file, but the configuration specifies {}", path.display(), specified.display())]
    BackingUnused { path: PathBuf, specified: PathBuf },
    #[error("is {}, which uses an external data file", path.display())]
    ExternalData { path: PathBuf },
    #[error("is {}, which is in use by another process", path.display())]
    InUse { path: PathBuf },
    #[error("is {}, which {writer} writes to: a base image must never change", path.display())]
    BackingInUse { path: PathBuf, writer: String },
    #[error(
        "is {}, which has {} MiB free, but {} MiB are required",
        directory.display(), free_bytes >> 20, requested_bytes.div_ceil(1 << 20)
    )]
    NoSpace {
        directory: PathBuf,
        free_bytes: u64,
        requested_bytes: u64,
    },
    #[error("is none or directsync, which the file system of {} does not support", path.display())]
    NoDirectIo { path: PathBuf },

    #[error("is {location}, whose path on this host is unknown")]
    Unresolved { location: DiskLocation },
    #[error("has {expected} queues, but {given} tap descriptors were created")]
    TapCountMismatch { expected: u16, given: usize },
    #[error("is not an image in the same Ceph pool")]
    NotInCeph,
    #[error("is {text:?}, which {problem}")]
    UnsafeText { text: String, problem: &'static str },
    #[error("does not fit: machine type {machine} supports at most {capacity}")]
    NoSlot { machine: MachineType, capacity: u8 },
    #[error("cannot be plugged into a running VM: {problem}")]
    NotHotPluggable { problem: &'static str },
}

/// Displays a disk format by its name in a specification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FormatName(pub DiskFormat);

impl fmt::Display for FormatName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            DiskFormat::Qcow2 => "qcow2",
            DiskFormat::Raw => "raw",
        })
    }
}

fn path_or_none(named: &Option<PathBuf>) -> String {
    match named {
        None => "none".to_owned(),
        Some(path) => path.display().to_string(),
    }
}

impl PreflightError {
    pub fn new(field: impl Into<String>, reason: PreflightReason) -> Self {
        Self {
            field: field.into(),
            reason,
        }
    }

    /// What the user can do about it, as a separate sentence.
    pub fn remedy(&self) -> String {
        self.reason.remedy()
    }
}

impl PreflightReason {
    /// The refusal of `field` for this reason.
    pub(crate) fn for_field(self, field: impl Into<String>) -> PreflightError {
        PreflightError::new(field, self)
    }

    fn remedy(&self) -> String {
        match self {
            Self::ProgramMissing { program } if program.ends_with("qemu-img") => "Install qemu-utils.".to_owned(),
            Self::ProgramMissing { program } if program == "swtpm" => "Install swtpm.".to_owned(),
            Self::ProgramMissing { .. } => "Install qemu-system-x86, or specify its path.".to_owned(),
            Self::QemuTooOld { .. } => format!("Install QEMU {} or newer.", QemuVersion::MIN_SUPPORTED),
            Self::ProgramFailed { program, .. } => format!("Run {program} manually to see its output."),
            Self::UnknownMachine {
                newest: Some(newest), ..
            } => {
                format!("Use {newest} or older, or an alias: q35, pc.")
            }
            Self::UnknownMachine { newest: None, .. } => "Use q35 or pc.".to_owned(),
            Self::MemoryExceedsHost { host_mb, .. } => {
                format!("Specify less than {host_mb} MiB, or use a host with more memory.")
            }
            Self::NoBridge { bridge } => {
                format!("Set up {bridge} as a bridge on a wired network card of the host, or choose another network.")
            }
            Self::NotABridge { .. } => "Specify a bridge.".to_owned(),
            Self::NoFirmware { .. } => "Install ovmf, or use BIOS.".to_owned(),
            Self::NoVolume => "Add a disk in a pool, or remove the TPM.".to_owned(),
            Self::Missing { .. } => "Create it, or correct the path.".to_owned(),
            Self::NotAllowed { path, allowed } => how_to_allow(path, allowed),
            Self::Reserved { .. } => "Specify a volume by its pool, or copy the file to another directory.".to_owned(),
            Self::Symlink { .. } => "Specify the resolved path.".to_owned(),
            Self::ForbiddenInPool { .. } => "Put a regular file there, and check who can write to the pool.".to_owned(),
            Self::WriteProtected { path } => format!(
                "Use a clone of it (from=), or open it read-only. If no disk is a clone of it any more: chmod u+w {}",
                path.display()
            ),
            Self::NotAFile { .. } => "Specify an image file or a block device.".to_owned(),
            Self::NotReadable { path, .. } if path.starts_with("/dev") => {
                "Name a whole disk by its path in /dev/disk/by-id, as in the list of devices.".to_owned()
            }
            Self::NotReadable { .. } => "Correct its owner and permissions.".to_owned(),
            Self::ReadOnly { .. } => "Make it writable, or open it read-only.".to_owned(),
            Self::Exists { .. } => "Choose another name, or delete it first.".to_owned(),
            Self::StorageHangs { .. } => "Check that the storage is reachable, and try again.".to_owned(),
            Self::WrongFormat { .. } => "Specify the actual format, or convert the image.".to_owned(),
            Self::Corrupt { .. } => "Restore it from a backup; run `qemu-img check` for details.".to_owned(),
            Self::SizeMismatch { .. } => "Specify the actual size, or resize the image first.".to_owned(),
            Self::WouldShrink { .. } => "Specify at least the current size.".to_owned(),
            Self::BackingMismatch { .. } => {
                "If the disk is a clone of that image, specify the image as backing; otherwise convert the disk."
                    .to_owned()
            }
            Self::BackingUnused { .. } => "Omit backing, or recreate the image as a clone.".to_owned(),
            Self::ExternalData { .. } => "Convert it to a self-contained image.".to_owned(),
            Self::InUse { .. } => "Stop that process; a force-stopped VM releases the file immediately.".to_owned(),
            Self::BackingInUse { .. } => "Stop the writer, copy the file, and clone the copy.".to_owned(),
            Self::NoSpace { .. } => "Free some space there, or use another directory.".to_owned(),
            Self::NoDirectIo { .. } => "Use cache writeback.".to_owned(),
            Self::Unresolved { .. } => "Check that the pool is available on this host.".to_owned(),
            Self::TapCountMismatch { .. } => "Create one descriptor for each queue.".to_owned(),
            Self::NotInCeph => "Add it as an image of the cluster, and create the disk from that.".to_owned(),
            Self::UnsafeText { .. } => "Rename it.".to_owned(),
            Self::NoSlot { .. } => "Use fewer devices, the virtio_scsi bus, or machine type q35.".to_owned(),

            Self::NotHotPluggable { .. } => "Change the configuration and restart the VM.".to_owned(),
        }
    }
}

fn how_to_allow(path: &Path, allowed: &[PathBuf]) -> String {
    let directories: Vec<_> = allowed.iter().map(|path| path.to_string_lossy()).collect();
    let add = match directories.as_slice() {
        _ if path.starts_with("/dev") => "Name a whole disk by its path in /dev/disk/by-id, without a size. For a \
                                          partition or a logical volume, add its path"
            .to_owned(),
        [] => "Add its directory".to_owned(),
        directories => format!("Move the file to {}, or add its directory", directories.join(" or ")),
    };
    format!("{add} to allow under [files] in the configuration of this host.")
}
