//! Runs `qemu-img` on a file that anybody may have made.
//!
//! A flaw in `qemu-img` must not become a flaw of this host. So it runs as a user without any rights, without network,
//! and with limits for time, memory and the size of its file. It gets the source as its standard input, and the image
//! in a directory of its own. Beyond that, it can read only what every user of the host may read.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use plasmavmc_kvm::launcher::Launch;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

use super::check::{Untrusted, refused};
use super::partial::{IMAGE, Partial};
use super::{ImportError, SourceFormat};
use crate::confined::confined;

const MAX_MEMORY_BYTES: u64 = 4 << 30;
/// Enough of an error message to understand it.
const MAX_COMPLAINT_BYTES: u64 = 16 << 10;
/// An import takes at most this long, and a second more for every MiB of its file.
const START: Duration = Duration::from_secs(600);

/// How large an image may become, as a multiple of its file. Real images stay far below...
const MAX_GROWTH: u64 = 100;
/// ...and this much is allowed in any case.
const SMALL_BYTES: u64 = 64 << 20;

/// A file that was checked, and the place of the image that it becomes.
pub(super) struct Conversion {
    pub source: Untrusted,
    pub format: SourceFormat,
    pub partial: Partial,
    /// `None`: this process cannot choose another user.
    pub user: Option<u32>,
    pub pool: PathBuf,
    /// The space that the image may take there.
    pub room_bytes: u64,
}

/// Even a slow disk has converted this much by then.
pub(super) fn longest(bytes: u64) -> Duration {
    START + Duration::from_secs(bytes >> 20)
}

impl Conversion {
    /// Writes the image. `percent` shows how much is done.
    pub async fn run(&self, qemu_img: &Path, percent: &AtomicU64) -> Result<(), ImportError> {
        let failed = |source| ImportError::Program { source };
        let (driver, result) = match self.format {
            SourceFormat::Iso => ("raw".to_owned(), "raw"),
            format => (format.to_string(), "qcow2"),
        };
        let node = json!({
            "driver": driver,
            "backing": Value::Null,
            "file": { "driver": "file", "filename": "/proc/self/fd/0" },
        });
        let node = format!("json:{node}");
        let mut command = self.confined(qemu_img).await;
        command.stdin(self.source.file.try_clone().map_err(failed)?);
        let complaint = convert(command, &node, result, &self.partial, percent)
            .await
            .map_err(failed)?;
        complaint.map_or(Ok(()), |complaint| Err(self.explain(complaint)))
    }

    fn most_bytes(&self) -> u64 {
        self.source.bytes.saturating_mul(MAX_GROWTH).max(SMALL_BYTES)
    }

    fn explain(&self, complaint: String) -> ImportError {
        let is_too_large = complaint.contains("File too large");
        if is_too_large && self.most_bytes() <= self.room_bytes {
            return refused(format!(
                "unpacks to more than {MAX_GROWTH} times its size: possible decompression bomb"
            ));
        }
        if is_too_large || complaint.contains("No space left") {
            let pool = self.pool.clone();
            return ImportError::NoRoom { pool };
        }
        ImportError::Failed { complaint }
    }

    /// The command that starts `qemu-img`. Its arguments are missing.
    async fn confined(&self, qemu_img: &Path) -> Command {
        let file_bytes = self.most_bytes().min(self.room_bytes);
        let limits = [
            format!("--cpu={}", longest(self.source.bytes).as_secs()),
            format!("--as={MAX_MEMORY_BYTES}"),
            format!("--fsize={file_bytes}"),
        ];
        confined(qemu_img, self.user.map(|user| (user, user)), &limits).await
    }
}

/// Writes the image. `command` starts `qemu-img`, and `node` describes the source to it. Returns its complaint, if it
/// fails.
pub(super) async fn convert(
    mut command: Command,
    node: &str,
    format: &str,
    partial: &Partial,
    percent: &AtomicU64,
) -> io::Result<Option<String>> {
    let mut child = command
        .args(["convert", "-p", "-O", format, node, IMAGE])
        .current_dir(&partial.directory)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .launch()
        .await?;
    let (output, errors) = (child.stdout.take(), child.stderr.take());
    let ((), complaint) = tokio::try_join!(follow(output, percent), read_complaint(errors))?;
    let status = child.wait().await?;
    let complaint = if complaint.is_empty() {
        status.to_string()
    } else {
        complaint
    };
    Ok((!status.success()).then_some(complaint))
}

/// Reads the progress: `qemu-img` writes `(12.50/100%)` again and again.
async fn follow(output: Option<impl AsyncRead + Unpin>, percent: &AtomicU64) -> io::Result<()> {
    let Some(mut output) = output else { return Ok(()) };
    let mut buffer = [0; 256];
    loop {
        let read = output.read(&mut buffer).await?;
        if read == 0 {
            return Ok(());
        }
        let text = String::from_utf8_lossy(&buffer[..read]);
        let last = text.rsplit('(').next().and_then(|last| last.split('.').next());
        if let Some(done) = last.and_then(|digits| digits.parse::<u64>().ok()) {
            percent.fetch_max(done.min(100), Ordering::Relaxed);
        }
    }
}

pub(crate) async fn read_complaint(errors: Option<impl AsyncRead + Unpin>) -> io::Result<String> {
    let mut bytes = Vec::new();
    if let Some(errors) = errors {
        errors.take(MAX_COMPLAINT_BYTES).read_to_end(&mut bytes).await?;
    }
    Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
}
