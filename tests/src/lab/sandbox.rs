//! The directory of a cluster, and the cleanup of all processes that run in it.
//!
//! A small process waits until a pipe from the owner closes. That happens when the owner drops the sandbox, and also
//! when the owner is killed. So there is only one way of cleaning up, and every test run uses it.

use std::collections::BTreeSet;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use rustix::process::Pid;

use crate::lab::hosts::KEEP_ENV;

const REAPER_SCRIPT: &str = include_str!("reaper.sh");

/// A directory. Dropping it ends all processes that run in it.
#[derive(Debug)]
pub struct Sandbox {
    directory: PathBuf,
    reaper: Child,
}

impl Sandbox {
    /// Creates it in the system's temporary directory.
    pub fn new() -> Result<Self> {
        Self::new_in(&std::env::temp_dir())
    }

    pub fn new_in(parent: &Path) -> Result<Self> {
        std::fs::create_dir_all(parent).with_context(|| format!("making {}", parent.display()))?;
        let directory = tempfile::Builder::new().prefix("plasmavmc-").tempdir_in(parent)?.keep();
        crate::lab::stacks::register_directory(&directory);
        let keep = std::env::var_os(KEEP_ENV).map_or("", |_| "keep");
        let reaper = Command::new("bash")
            .args(["-c", REAPER_SCRIPT, "plasmavmc-reaper"])
            .env("DIRECTORY", &directory)
            .env("KEEP", keep)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .context("starting bash")?;
        Ok(Self { directory, reaper })
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Every QEMU whose working directory is below a directory of the sandbox.
    pub fn qemus(&self, below: &Path) -> Vec<Pid> {
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
        let is_here = |pid: &i32| {
            let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
            let cwd = std::fs::read_link(format!("/proc/{pid}/cwd")).unwrap_or_default();
            name.starts_with("qemu-system") && cwd.starts_with(below)
        };
        pids.filter(is_here).filter_map(Pid::from_raw).collect()
    }

    /// The QEMUs of a VM, found as an operator would: `pgrep -f "qemu.*$VM_ID"`. Returns all, to detect duplicates.
    pub fn vm_qemus(&self, vm: &str) -> BTreeSet<i32> {
        let mine = |pid: &Pid| {
            let line = std::fs::read(format!("/proc/{}/cmdline", pid.as_raw_pid())).unwrap_or_default();
            String::from_utf8_lossy(&line).contains(vm)
        };
        let all = self.qemus(&self.directory);
        all.into_iter().filter(mine).map(Pid::as_raw_pid).collect()
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        drop(self.reaper.stdin.take());
        // The process ends by itself, because each of its loops is bounded.
        let _ = self.reaper.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_of_ours_outlives_a_site_and_what_is_not_ours_does() {
        let site = Sandbox::new().unwrap();
        let directory = site.directory().to_owned();
        // Any program with one of our names; it does not matter what it does.
        let ours = directory.join("plasmavmc-fake");
        std::fs::copy("/bin/sleep", &ours).unwrap();
        let mut fake = Command::new(&ours).arg("60").spawn().unwrap();
        let mut somebody = Command::new("sleep").arg("60").current_dir(&directory).spawn().unwrap();
        drop(site);
        assert!(!directory.exists());
        assert!(!fake.wait().unwrap().success());
        assert!(somebody.try_wait().unwrap().is_none());
        somebody.kill().unwrap();
        somebody.wait().unwrap();
    }
}
