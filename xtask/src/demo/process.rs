//! A server process of a demo, with its log.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::{Context, Result};

/// The process is killed when this is dropped.
pub struct Process {
    pub name: &'static str,
    log: PathBuf,
    child: Option<Child>,
}

impl Process {
    /// Creates the entry without starting the process. Its log will be in this directory.
    pub fn new(name: &'static str, directory: &Path) -> Self {
        Self {
            name,
            log: directory.join(format!("{name}.log")),
            child: None,
        }
    }

    pub fn start(&mut self, command: &mut Command) -> Result<()> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let child = command
            // Ctrl-C must only reach this program. A server that ends because of it would look like one that crashed.
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("cannot start {}", command.get_program().display()))?;
        self.child = Some(child);
        Ok(())
    }

    /// The exit status, unless the process still runs or was killed here.
    pub fn unexpected_exit(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().ok()?
    }

    /// Sends SIGKILL, so that the process can neither close connections nor write anything more.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // An error means that the process has already ended, which is what we want.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// The end of the process's log, for debugging.
    pub fn log_tail(&self) -> String {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(15)..].join("\n");
        format!("--- last words of {}\n{tail}\n", self.name)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
