//! A directory in the target directory. Every server, guard and QEMU that runs in it is stopped at the end.
//!
//! It uses the same script as the directories of the cluster tests, which stops these processes even if this program is
//! killed. Nothing else stops a QEMU, because QEMU is designed to outlive its server.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};

const REAPER_SCRIPT: &str = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/src/lab/reaper.sh"));

pub struct Sandbox {
    directory: PathBuf,
    reaper: Child,
}

impl Sandbox {
    pub fn new_in(parent: &Path, prefix: &str) -> Result<Self> {
        std::fs::create_dir_all(parent).with_context(|| format!("cannot make {}", parent.display()))?;
        let directory = tempfile::Builder::new().prefix(prefix).tempdir_in(parent)?.keep();
        let reaper = Command::new("bash")
            .args(["-c", REAPER_SCRIPT, "plasmavmc-reaper"])
            .env("DIRECTORY", &directory)
            .env("KEEP", "")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .context("cannot start bash")?;
        Ok(Self { directory, reaper })
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        drop(self.reaper.stdin.take());
        // The script ends by itself, because all its loops are bounded.
        let _ = self.reaper.wait();
    }
}
