//! The disks of hosts. They survive power cuts of their host, and are removed with the lab.
//!
//! A limited disk is a tmpfs in the lab's own mount namespace, so the machine's mounts are never touched. A power cut
//! here only kills processes, so data that was written but not synced survives, on a tmpfs and on a real disk, except in
//! a directory that [`super::Host::make_volatile`] was called for.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::LabError;
use super::namespace::{HolderProcess, run_with_input};

/// The kind of a host's data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostDiskKind {
    /// A directory on this machine's disk.
    Directory,
    /// A tmpfs of limited size, which can be filled.
    Limited { mib: u32 },
}

/// The data directory of a host.
#[derive(Debug)]
pub(super) struct HostDisk {
    kind: HostDiskKind,
    /// The path for processes on the host.
    inside_path: PathBuf,
    /// The path for the test's process.
    outside_path: PathBuf,
}

impl HostDisk {
    /// `anchor` is the process whose mount namespace gets the disk.
    pub fn create(kind: HostDiskKind, directory: &Path, anchor: &HolderProcess) -> Result<Self, LabError> {
        std::fs::create_dir_all(directory).map_err(LabError::for_path(directory))?;
        let mut outside_path = directory.to_owned();
        if let HostDiskKind::Limited { mib } = kind {
            let mut mount = Command::new("nsenter");
            mount
                .arg(format!("--mount={}", anchor.namespace("mnt").display()))
                .arg("--");
            mount
                .args(["mount", "-t", "tmpfs", "-o", &format!("size={mib}m,mode=755"), "disk"])
                .arg(directory);
            run_with_input(mount, "mount", "mount", "")?;
            let relative = directory.strip_prefix("/").unwrap_or(directory);
            outside_path = PathBuf::from(format!("/proc/{}/root", anchor.pid())).join(relative);
        }
        Ok(Self {
            kind,
            inside_path: directory.to_owned(),
            outside_path,
        })
    }

    pub fn inside_path(&self) -> &Path {
        &self.inside_path
    }

    pub fn outside_path(&self) -> &Path {
        &self.outside_path
    }

    /// Fills the disk. Returns false if it has no limit.
    pub fn fill(&self) -> Result<bool, LabError> {
        if self.kind == HostDiskKind::Directory {
            return Ok(false);
        }
        let path = self.filler_path();
        let mut filler = File::options()
            .create(true)
            .append(true)
            .open(&path)
            .map_err(LabError::for_path(&path))?;
        let mut block = vec![0xa5_u8; 1 << 20];
        // Smaller and smaller blocks, down to the last page.
        while !block.is_empty() {
            match filler.write(&block) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::StorageFull => block.truncate(block.len() / 2),
                Err(error) => return Err(LabError::for_path(path)(error)),
            }
        }
        Ok(true)
    }

    pub fn remove_filler(&self) -> Result<(), LabError> {
        match std::fs::remove_file(self.filler_path()) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(LabError::for_path(self.filler_path())(error)),
            _ => Ok(()),
        }
    }

    fn filler_path(&self) -> PathBuf {
        self.outside_path.join("filler")
    }
}
