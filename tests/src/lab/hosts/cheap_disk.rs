//! A disk that is slow, and can stand still. All volatile file systems of its host are on it, like partitions.
//!
//! ```text
//!   ext4 ──▶ loop device ──▶ FUSE ──▶ qemu-storage-daemon, with one limit for all ──▶ image
//! ```
//! The daemon runs outside of the host, because a file system cannot be unmounted without it.

use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};

use super::LabError;
use super::namespace::HolderProcess;
use super::volatile::VolatileFs;

/// Prints the process id of the daemon, which writes its file when the exports are mounted.
const SERVE_SCRIPT: &str = r#"
qemu-storage-daemon --pidfile "$0" "${options[@]}" >&2 &
trap "kill -9 $!" EXIT
until [[ -s $0 ]]; do kill -0 $! || exit; sleep 0.02; done
echo $!
"#;

#[derive(Debug)]
pub(super) struct CheapDisk {
    daemon: Pid,
    holder: HolderProcess,
}

/// The disk stands still until this value is dropped.
#[derive(Debug)]
pub struct StalledDisk(Pid);

impl CheapDisk {
    pub fn start(images: &[PathBuf], write_mb_per_s: u64, pid_file: &Path) -> Result<Self, LabError> {
        let limit = write_mb_per_s << 20;
        let mut options = format!("--object throttle-group,id=limit,x-bps-write={limit}");
        for (number, image) in images.iter().enumerate() {
            let (image, export) = (image.display(), export_of(image));
            std::fs::write(&export, "").map_err(LabError::for_path(&export))?;
            // A power cut is played by the file system above, so nothing needs to reach the disk of this machine.
            let file = format!("file.driver=file,file.filename={image},file.cache.no-flush=on");
            options += &format!(" --blockdev 'throttle,node-name=d{number},throttle-group=limit,{file}'");
            let mountpoint = export.display();
            options +=
                &format!(" --export 'fuse,id=d{number},node-name=d{number},mountpoint={mountpoint},writable=on'");
        }
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "--"]);
        let script = format!("options=({options}){SERVE_SCRIPT}");
        let holder = HolderProcess::start(unshare, &script, &pid_file.to_string_lossy())?;
        let daemon = holder.ready_line.parse().ok().and_then(Pid::from_raw);
        let daemon = daemon.ok_or_else(|| LabError::ExitedEarly {
            what: "qemu-storage-daemon".to_owned(),
        })?;
        Ok(Self { daemon, holder })
    }

    /// From now on, this file system reaches its image through the daemon.
    pub fn take(&self, partition: &mut VolatileFs) {
        partition.image = export_of(&partition.image);
        partition.namespace = self.holder.namespace("mnt");
    }

    pub fn stall(&self) -> StalledDisk {
        let _ = kill_process(self.daemon, Signal::STOP);
        StalledDisk(self.daemon)
    }
}

fn export_of(image: &Path) -> PathBuf {
    image.with_extension("fuse")
}

impl Drop for StalledDisk {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::CONT);
    }
}
