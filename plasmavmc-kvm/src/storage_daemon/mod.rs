//! Keeps replicas of the disks of VMs that run on other hosts.
//!
//! ```text
//!   create -> [resync] --> open <--NBD-- the VM's QEMU on its host
//!                            |
//!                            +--> close -> the disk of a VM that starts here, or put aside
//! ```
//! `qemu-storage-daemon`, one for each file, writes what QEMU sends. It outlives this server, so that an upgrade does not
//! disturb the VM. QEMU's locks do not keep two of them from writing the same file, so each file's older ones are ended
//! before anything else happens to it.
//!
//! Must never: open a file whose older daemons still exist, let anybody but the primary write it, or overwrite a file
//! that was moved aside.

mod listener;
mod process;
mod stall;

use std::io;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::argv::VmResources;
use crate::images::{ImageError, QemuImg, layers};
use crate::pool_fs;
use crate::refused::PreflightError;
use plasmavmc_types::{Disk, FileKind};

pub use listener::{ReplicaListener, can_filter_connections, listen_for_probes, source_address};
pub use process::{
    LocalExport, ReplicaExport, ReplicaExportParams, attach_backing_layers, close_replica, close_replicas,
    export_locally, export_replica, list_exports, monitor,
};
pub use stall::StallWatch;

/// How many files may be put aside for one disk.
const MAX_SET_ASIDE_FILES: u32 = 1000;

#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    #[error(transparent)]
    Refused(#[from] PreflightError),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Qmp(#[from] crate::qmp::QmpError),
    #[error("cannot {what} {}", path.display())]
    Io {
        what: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("cannot listen for replicas at {address}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("the TCP ports {}-{} are all in use, and each replicated disk needs one: widen replica_ports in the server.toml \
         of that host, and open the new ports in its firewall", .0.start(), .0.end())]
    NoFreePort(RangeInclusive<u16>),
    #[error(
        "the host cannot connect to its own replica port {address} ({why}): allow connections on the loopback \
         interface in its firewall"
    )]
    OwnPortBlocked { address: SocketAddr, why: io::Error },
    #[error("the storage daemon for {} failed to start: {stderr}", path.display())]
    NotStarted { path: PathBuf, stderr: String },
    #[error("process {pid} still has {} open, {} s after it was killed: the storage might be \
         unresponsive", path.display(), waited.as_secs())]
    KillTimedOut { path: PathBuf, pid: i32, waited: Duration },
}

impl ReplicaError {
    pub fn io(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { what, path, source }
    }
}

/// Creates the file of a replica, empty. If the disk is a clone, its images have to be on this host.
pub async fn create(images: &QemuImg, disk: &Disk, placed: &VmResources) -> Result<(), ImageError> {
    let field = format!("disks[{}]", disk.name);
    let (path, _) = placed.resolve_image(&field, &disk.location)?;
    match disk.backing.first() {
        None => images.create(&field, path, disk.format, disk.size_mb).await,
        Some(below) => {
            let (base, _) = placed.resolve_image(&field, &below.location)?;
            let base = (base, below.format);
            images.clone_linked(&field, path, base, Some(disk.size_mb)).await
        }
    }
}

/// Stops the storage daemons of a replica, and grows it to the current size of the disk.
pub async fn grow(images: &QemuImg, disk: &Disk, placed: &VmResources) -> Result<(), ReplicaError> {
    let field = format!("disks[{}]", disk.name);
    let (path, _) = placed.resolve_image(&field, &disk.location)?;
    close_replica(path).await?;
    images.resize(&field, path, disk.format, disk.size_mb).await?;
    Ok(())
}

/// Gives a file another name beside its own, so that nothing overwrites it. Returns the new name.
pub async fn move_aside(path: &Path) -> Result<PathBuf, ReplicaError> {
    close_replica(path).await?;
    let moved = pool_fs::run(path, |path| rename_aside(&path)).await;
    moved.map_err(ReplicaError::io("move aside", path))
}

fn rename_aside(path: &Path) -> io::Result<PathBuf> {
    for number in 1..=MAX_SET_ASIDE_FILES {
        let aside = FileKind::Aside.path(path, number);
        if !aside.try_exists()? {
            let rename = || pool_fs::rename_no_replace(path, &aside);
            return layers::rename_volume(path, &aside, rename).map(|()| aside);
        }
    }
    Err(io::Error::other(format!(
        "cannot keep more than {MAX_SET_ASIDE_FILES} diverged replicas of this disk: delete old ones in the list of volumes"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_is_put_aside_is_never_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let disk = directory.path().join("disk");
        for number in 1..=3 {
            std::fs::write(&disk, number.to_string()).unwrap();
            let aside = move_aside(&disk).await.unwrap();
            assert!(aside.ends_with(format!("disk.aside-{number}")), "{aside:?}");
            assert!(!disk.exists());
        }
        let first = directory.path().join("disk.aside-1");
        assert_eq!(std::fs::read_to_string(first).unwrap(), "1");
    }
}
