//! Copies of files into and out of a guest. A new file gets its name only once it is complete.

use std::time::Duration;

use super::{SCRIPT_WITHIN, run_script};
use crate::qga::{Agent, ExecEnd, OpenFile, QgaError};

const FILE: &str = include_str!("file.sh");
/// The guest may have to write a large file to its disk first.
const KEPT_WITHIN: Duration = Duration::from_secs(60);
/// For one part of a file.
const PART_WITHIN: Duration = Duration::from_secs(30);

/// Why a file was not copied.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("cannot access {path:?} in the guest: {why}")]
    Refused { path: String, why: String },
    #[error(transparent)]
    Agent(#[from] QgaError),
}

/// A regular file in a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Found {
    /// The permissions, as for `chmod`.
    pub mode: u32,
    pub bytes: u64,
}

/// Looks at a file before it is read. The agent would wait for a pipe, a device or the kernel, and answer nobody
/// else.
pub async fn look(agent: &Agent, path: &str) -> Result<Found, FileError> {
    let said = step(agent, FILE, path, &["look", path], SCRIPT_WITHIN).await?;
    let found = said.trim().split_once(' ').and_then(|(mode, bytes)| {
        Some(Found {
            mode: u32::from_str_radix(mode, 8).ok()?,
            bytes: bytes.parse().ok()?,
        })
    });
    found.ok_or_else(|| refused(path, "cannot read its permissions and size"))
}

/// A file that is being written, under another name in the same directory. End it with `keep` or `discard`.
#[derive(Debug)]
pub struct NewFile<'a> {
    agent: &'a Agent,
    file: OpenFile<'a>,
    partial: String,
    path: String,
}

impl<'a> NewFile<'a> {
    pub async fn begin(agent: &'a Agent, path: &str) -> Result<Self, FileError> {
        let said = step(agent, FILE, path, &["begin", path], SCRIPT_WITHIN).await?;
        let (partial, path) = said
            .trim_end()
            .split_once('\n')
            .ok_or_else(|| refused(path, "cannot create a temporary file in its directory"))?;
        match OpenFile::open(agent, partial, "w", PART_WITHIN).await {
            Ok(file) => Ok(Self {
                agent,
                file,
                partial: partial.to_owned(),
                path: path.to_owned(),
            }),
            Err(error) => {
                forget(agent, partial).await;
                Err(error.into())
            }
        }
    }

    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), FileError> {
        Ok(self.file.write(bytes, PART_WITHIN).await?)
    }

    /// Gives the file its name, and replaces an older one. `mode` 0: the permissions of the older one, or 0644.
    pub async fn keep(self, mode: u32) -> Result<(), FileError> {
        let Self {
            agent,
            file,
            partial,
            path,
        } = self;
        let kept = async {
            file.finish(PART_WITHIN).await?;
            let mode = format!("{mode:o}");
            step(agent, FILE, &path, &["keep", &partial, &path, &mode], KEPT_WITHIN).await
        };
        match kept.await {
            Ok(_) => Ok(()),
            Err(error) => {
                forget(agent, &partial).await;
                Err(error)
            }
        }
    }

    pub async fn discard(self) {
        // An error means that the guest closes the file later, which does not matter.
        let _ = self.file.close().await;
        forget(self.agent, &self.partial).await;
    }
}

async fn forget(agent: &Agent, partial: &str) {
    if let Err(error) = step(agent, FILE, partial, &["drop", partial], SCRIPT_WITHIN).await {
        tracing::warn!(partial, %error, "failed to remove a partial file in the guest");
    }
}

fn refused(path: &str, why: &str) -> FileError {
    FileError::Refused {
        path: path.to_owned(),
        why: why.to_owned(),
    }
}

/// Takes a step of a script about the file at `path`, and returns what it prints.
pub(super) async fn step(
    agent: &Agent,
    script: &str,
    path: &str,
    arguments: &[&str],
    within: Duration,
) -> Result<String, FileError> {
    let outcome = run_script(agent, script, arguments, within).await?;
    if outcome.end == ExecEnd::Exited(0) {
        return Ok(String::from_utf8_lossy(&outcome.stdout.bytes).into_owned());
    }
    let said = String::from_utf8_lossy(&outcome.stderr.bytes);
    let last = said.lines().rfind(|line| !line.trim().is_empty());
    Err(refused(path, last.unwrap_or("unknown error")))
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
            ("/proc/version", "guest exec VM -- cat /proc/version"),
            (link.to_str().unwrap(), "its content is generated by the kernel"),
            ("/dev/null", "not a regular file"),
            ("/proc", "a directory"),
        ] {
            let looked = Command::new("/bin/sh").args(["-c", FILE, "sh", "look", path]).output();
            let looked = looked.unwrap();
            let said = String::from_utf8_lossy(&looked.stderr);
            assert_eq!(looked.status.success(), refusal.is_empty(), "{path}: {said}");
            assert!(said.contains(refusal), "{path}: {said}");
        }
    }
}
