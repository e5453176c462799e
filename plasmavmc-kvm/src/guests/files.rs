//! Copies files into and out of a guest. A new file gets its final name only once it is complete.

use std::time::Duration;

use super::{SCRIPT_TIMEOUT, run_script};
use crate::qga::{ExecExit, OpenFile, QgaClient, QgaError};

const FILE_SCRIPT: &str = include_str!("file.sh");
/// The guest may have to write a large file to its disk first.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(60);
/// For one part of a file.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a file was not copied.
#[derive(Debug, thiserror::Error)]
pub enum GuestFileError {
    #[error("cannot access {path:?} in the guest: {reason}")]
    Refused { path: String, reason: String },
    #[error(transparent)]
    Agent(#[from] QgaError),
}

/// A regular file in a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GuestFileInfo {
    /// The permissions, as for `chmod`.
    pub mode: u32,
    pub bytes: u64,
}

/// Checks a file before it is read. The agent would block on a pipe, a device or a kernel file, and answer no other
/// command.
pub async fn stat(agent: &QgaClient, path: &str) -> Result<GuestFileInfo, GuestFileError> {
    let output = run_script_step(agent, FILE_SCRIPT, path, &["look", path], SCRIPT_TIMEOUT).await?;
    let found = output.trim().split_once(' ').and_then(|(mode, bytes)| {
        Some(GuestFileInfo {
            mode: u32::from_str_radix(mode, 8).ok()?,
            bytes: bytes.parse().ok()?,
        })
    });
    found.ok_or_else(|| refusal_error(path, "cannot read its permissions and size"))
}

/// A file that is being written, under another name in the same directory. End it with `keep` or `discard`.
#[derive(Debug)]
pub struct GuestFileWriter<'a> {
    agent: &'a QgaClient,
    file: OpenFile<'a>,
    partial: String,
    path: String,
}

impl<'a> GuestFileWriter<'a> {
    pub async fn create(agent: &'a QgaClient, path: &str) -> Result<Self, GuestFileError> {
        let output = run_script_step(agent, FILE_SCRIPT, path, &["begin", path], SCRIPT_TIMEOUT).await?;
        let (partial, path) = output
            .trim_end()
            .split_once('\n')
            .ok_or_else(|| refusal_error(path, "cannot create a temporary file in its directory"))?;
        match OpenFile::open(agent, partial, "w", CHUNK_TIMEOUT).await {
            Ok(file) => Ok(Self {
                agent,
                file,
                partial: partial.to_owned(),
                path: path.to_owned(),
            }),
            Err(error) => {
                remove_partial_file(agent, partial).await;
                Err(error.into())
            }
        }
    }

    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), GuestFileError> {
        Ok(self.file.write(bytes, CHUNK_TIMEOUT).await?)
    }

    /// Gives the file its name, and replaces an older one. `mode` 0: the permissions of the older one, or 0644.
    pub async fn commit(self, mode: u32) -> Result<(), GuestFileError> {
        let mode = format!("{mode:o}");
        let arguments = ["keep", &self.partial, &self.path, &mode];
        let committed = match self.file.flush_and_close(CHUNK_TIMEOUT).await {
            Ok(()) => run_script_step(self.agent, FILE_SCRIPT, &self.path, &arguments, COMMIT_TIMEOUT).await,
            Err(error) => Err(error.into()),
        };
        if committed.is_err() {
            remove_partial_file(self.agent, &self.partial).await;
        }
        committed.map(drop)
    }

    pub async fn discard(self) {
        // An error means that the guest closes the file later, which does not matter.
        let _ = self.file.close().await;
        remove_partial_file(self.agent, &self.partial).await;
    }
}

async fn remove_partial_file(agent: &QgaClient, partial: &str) {
    if let Err(error) = run_script_step(agent, FILE_SCRIPT, partial, &["drop", partial], SCRIPT_TIMEOUT).await {
        tracing::warn!(partial, %error, "failed to remove a partial file in the guest");
    }
}

fn refusal_error(path: &str, reason: &str) -> GuestFileError {
    GuestFileError::Refused {
        path: path.to_owned(),
        reason: reason.to_owned(),
    }
}

/// Runs one step of a script for the file at `path`, and returns its output.
pub(super) async fn run_script_step(
    agent: &QgaClient,
    script: &str,
    path: &str,
    arguments: &[&str],
    timeout: Duration,
) -> Result<String, GuestFileError> {
    let outcome = run_script(agent, script, arguments, timeout).await?;
    if outcome.end == ExecExit::Exited(0) {
        return Ok(String::from_utf8_lossy(&outcome.stdout.bytes).into_owned());
    }
    let output = String::from_utf8_lossy(&outcome.stderr.bytes);
    let last = output.lines().rfind(|line| !line.trim().is_empty());
    Err(refusal_error(path, last.unwrap_or("unknown error")))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_files_that_end_are_read() {
        let directory = tempfile::tempdir().unwrap();
        let (file, link) = (directory.path().join("empty"), directory.path().join("link"));
        std::fs::write(&file, "").unwrap();
        std::os::unix::fs::symlink("/proc/version", &link).unwrap();
        for (path, refusal) in [
            (file.to_str().unwrap(), ""),
            ("/proc/version", "run 'cat /proc/version'"),
            (link.to_str().unwrap(), "its content is generated by the kernel"),
            ("/dev/null", "not a regular file"),
            ("/proc", "a directory"),
        ] {
            let looked = Command::new("/bin/sh")
                .args(["-c", FILE_SCRIPT, "sh", "look", path])
                .output();
            let looked = looked.unwrap();
            let output = String::from_utf8_lossy(&looked.stderr);
            assert_eq!(looked.status.success(), refusal.is_empty(), "{path}: {output}");
            assert!(output.contains(refusal), "{path}: {output}");
        }
    }
}
