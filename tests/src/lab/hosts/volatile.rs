//! A file system of a host that loses its page cache in a power cut, as a real one does: ext4 on a loop device.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use super::LabError;
use super::namespace::run_with_input;

/// EXT4_IOC_SHUTDOWN, without a flush of data or journal. Debian always has Perl.
const SHUTDOWN_SCRIPT: &str =
    r#"open(my $file, "<", $ARGV[0]) or die $!; ioctl($file, 0x8004587D, my $how = pack("I", 2)) or die $!"#;
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
/// A file that is held open to keep the file system mounted.
const PIN_FILE: &str = ".volatile";

#[derive(Debug, Clone)]
pub(super) struct VolatileFs {
    pub image: PathBuf,
    /// The mount namespace that has the image.
    pub namespace: PathBuf,
    /// Where it is mounted on its host.
    pub directory: PathBuf,
}

impl VolatileFs {
    pub fn create(image: PathBuf, directory: &Path, size_bytes: u64) -> Result<Self, LabError> {
        let made = File::create(&image).and_then(|file| file.set_len(size_bytes));
        made.map_err(LabError::for_path(&image))?;
        let mut mkfs = Command::new("mkfs.ext4");
        mkfs.args(["-q", "-m", "0", "-N", "4096", "-E", "lazy_journal_init=1"])
            .arg(&image);
        run_with_input(mkfs, "mkfs.ext4", "e2fsprogs", "")?;
        Ok(Self {
            image,
            namespace: format!("/proc/{}/ns/mnt", std::process::id()).into(),
            directory: directory.to_owned(),
        })
    }

    /// Runs losetup with these options for the image.
    fn losetup(&self, options: &[&str]) -> Result<String, LabError> {
        let mut command = Command::new("nsenter");
        command.arg(format!("--mount={}", self.namespace.display()));
        command.args(["--", "losetup"]).args(options).arg(&self.image);
        let output = command.output().map_err(LabError::for_path(&self.image))?;
        if !output.status.success() {
            return Err(LabError::CommandFailed {
                command: "losetup".to_owned(),
                stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
            });
        }
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Calls `run` with a script that mounts it on `$0`.
    pub fn mount(&self, run: impl FnOnce(&str) -> Result<(), LabError>) -> Result<(), LabError> {
        let device = self.losetup(&["--find", "--show"])?;
        let script = format!(r#"mkdir -p "$0"; mount {device} "$0"; rm -rf "$0/lost+found"; : >"$0/{PIN_FILE}""#);
        let mounted = run(&script);
        // A device that is in use stays until its last user has ended.
        let mut detach = Command::new("losetup");
        detach.args(["-d", &device]);
        mounted.and(run_with_input(detach, "losetup", "mount", ""))
    }

    /// Keeps it mounted while its host dies, which would otherwise unmount it cleanly. `mounted`: as the test sees it.
    pub fn pin_mount(mounted: &Path) -> Result<File, LabError> {
        File::open(mounted.join(PIN_FILE)).map_err(LabError::for_path(mounted))
    }

    /// Drops what was not synced, and returns when it can be mounted anew.
    pub fn drop_unsynced(&self, held: File) -> Result<(), LabError> {
        let mut perl = Command::new("perl");
        let file = format!(
            "/proc/{}/fd/{}",
            std::process::id(),
            std::os::fd::AsRawFd::as_raw_fd(&held)
        );
        perl.args(["-e", SHUTDOWN_SCRIPT, &file]);
        run_with_input(perl, "perl", "perl-base", "")?;
        drop(held);
        let begun = Instant::now();
        while begun.elapsed() < RELEASE_TIMEOUT {
            if self.losetup(&["--associated"])?.is_empty() {
                return Ok(());
            }
        }
        Err(LabError::Timeout {
            what: format!("the release of {}", self.image.display()),
            waited: RELEASE_TIMEOUT,
        })
    }
}
