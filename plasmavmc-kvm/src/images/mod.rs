//! Disk images: checks, creates, clones and enlarges them.
//!
//! Must never happen here: a format is guessed; a file is opened because an image names it; a lock of QEMU's is
//! ignored; an incomplete image exists under its final name; an image shrinks.
//!
//! An image is checked twice. First by our own code ([`probe`], [`header`]), which opens only this one file; then, if
//! it finds no problem, by `qemu-img`, with an explicit format and without a backing file.

mod check;
mod content;
mod firmware;
pub mod header;
pub mod layers;
mod make;
mod probe;
mod verified;

use crate::pool_fs;
use crate::tool::Tool;
use plasmavmc_sandbox::Access;
use std::path::{Path, PathBuf};

use plasmavmc_types::DiskFormat;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::argv::ImageMedium;
use crate::program::{ProcessLimits, ProgramError, run};
use crate::refused::{FormatName, PreflightError, PreflightReason};

pub use content::DiskContent;
pub use make::{ImageError, write_protect};
pub use verified::VerifiedDisk;

/// The `qemu-img` program of this host.
#[derive(Debug, Clone)]
pub struct QemuImg {
    program: PathBuf,
}

/// The output of `qemu-img info` for an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct ImageInfo {
    /// The size that the guest sees.
    #[serde(rename = "virtual-size")]
    pub size_bytes: u64,
    /// The space it occupies on the host.
    #[serde(rename = "actual-size")]
    pub allocated_bytes: u64,
}

impl QemuImg {
    /// Uses the program at this path, or else the installed one.
    pub async fn find(program: Option<&Path>) -> Result<Self, PreflightError> {
        let program = program.unwrap_or(Path::new("qemu-img")).to_owned();
        match run(Tool::job(&program), ["--version"], ProcessLimits::SHORT_RUN).await {
            Ok(_) => Ok(Self { program }),
            Err(error) => Err(error.to_preflight_error("qemu-img", &program)),
        }
    }

    /// Returns the properties of an image of this format, without its backing images. Refuses an image that another
    /// process writes.
    pub async fn inspect(
        &self,
        field: &str,
        path: &Path,
        format: DiskFormat,
        medium: ImageMedium,
    ) -> Result<ImageInfo, PreflightError> {
        let refuse = |reason| PreflightError::new(field, reason);
        let node = node_without_backing(field, path, format, medium)?;
        let output = run(
            self.tool().files([path], Access::Read),
            ["info", "--output=json", &node],
            ProcessLimits::SHORT_RUN,
        )
        .await;
        let output = output.map_err(|error| refuse(self.refusal_reason(error, path)))?;
        serde_json::from_slice(&output).map_err(|error| {
            let (program, problem) = (self.program.display().to_string(), error.to_string());
            refuse(PreflightReason::ProgramFailed { program, problem })
        })
    }

    pub fn tool(&self) -> Tool {
        Tool::job(&self.program)
    }

    /// Translates a failure of `qemu-img` with this image into a refusal.
    fn refusal_reason(&self, error: ProgramError, path: &Path) -> PreflightReason {
        let path = path.to_owned();
        match error {
            ProgramError::Failed { message } if message.contains("Failed to get") => PreflightReason::InUse { path },
            ProgramError::Failed { message } => PreflightReason::Corrupt { path, problem: message },
            ProgramError::TimedOut { timeout, .. } => PreflightReason::StorageHangs {
                path,
                waited_ms: timeout.as_millis(),
            },
            other => PreflightReason::ProgramFailed {
                program: self.program.display().to_string(),
                problem: other.to_string(),
            },
        }
    }
}

/// The backing file that the header of an image names; `None`: it names none, or the file is no qcow2 image. Accesses
/// the file, so it may hang with its storage.
pub fn backing_name(image: &Path) -> std::io::Result<Option<String>> {
    Ok(read_header(image)?.and_then(|header| header.backing))
}

/// The virtual size of a disk. For display only, because the guest of a raw disk can forge a header. Accesses the file,
/// so it may hang with its storage.
pub fn size_for_display(image: &Path) -> std::io::Result<u64> {
    match read_header(image)? {
        Some(header) => Ok(header.size_bytes),
        None => Ok(image.metadata()?.len()),
    }
}

/// The header of a qcow2 image; `None` if the file is not qcow2.
fn read_header(image: &Path) -> std::io::Result<Option<header::Qcow2Header>> {
    let header = header::Qcow2Header::read(&read_header_bytes(image)?).transpose();
    header.map_err(|problem| std::io::Error::new(std::io::ErrorKind::InvalidData, problem))
}

fn read_header_bytes(image: &Path) -> std::io::Result<Vec<u8>> {
    use std::io::Read;
    let mut head = Vec::new();
    let file = pool_fs::open(image)?;
    file.take(header::HEADER_BYTES as u64).read_to_end(&mut head)?;
    Ok(head)
}

/// Refuses an image that a QEMU has open, or that is write-protected because disks are clones of it.
pub async fn check_unused(image: &Path) -> Result<(), PreflightReason> {
    probe::probe_image(image, probe::ImageUsage::WRITE).await.map(drop)
}

/// Checks that a read-only file can be read, and returns whether it is a file or a block device.
pub(crate) async fn check_readable(path: &Path) -> Result<ImageMedium, PreflightReason> {
    Ok(probe::probe_image(path, probe::ImageUsage::READ).await?.medium)
}

/// Describes an image to `qemu-img` with an explicit format and without a backing file.
fn node_without_backing(
    field: &str,
    path: &Path,
    format: DiskFormat,
    medium: ImageMedium,
) -> Result<String, PreflightError> {
    Ok(format!(
        "json:{}",
        image_block_node(field, path, format, medium, Value::Null)?
    ))
}

/// Describes an image with an explicit format, and with this description of its backing image.
fn image_block_node(
    field: &str,
    path: &Path,
    format: DiskFormat,
    medium: ImageMedium,
    backing: Value,
) -> Result<Value, PreflightError> {
    let Some(text) = path.to_str() else {
        let text = path.to_string_lossy().into_owned();
        let problem = "is not UTF-8";
        return Err(PreflightReason::UnsafeText { text, problem }.for_field(field));
    };
    let file = json!({ "driver": medium.driver(), "filename": text, "locking": "on" });
    let mut node = json!({ "driver": FormatName(format).to_string(), "file": file });
    if format == DiskFormat::Qcow2 {
        node["backing"] = backing;
    }
    Ok(node)
}
