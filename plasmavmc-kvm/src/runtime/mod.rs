//! The runtime directory of a QEMU: its sockets, its logs, the lock that shows that it runs, and the record that tells
//! a later server what was started.
//!
//! ```text
//!   <vms>/<id>/            on a tmpfs; only the server and this QEMU have access
//!     lock                 flock'd as long as the QEMU or its starter lives
//!     machine.json         what is started, written before it is
//!     frozen               exists while the guest is paused because the lease expired; a thaw resumes it
//!     halted               exists while the guest is paused because a replica joins or leaves
//!     changing             exists until a change of replicas is finished; nothing resumes the guest before
//!     qmp.sock             QEMU listens
//!     copies.sock content.sock     QEMU listens, if its disks can have replicas
//!     qga.sock agent.sock  we listen
//!     console.in console.out console.log     the serial console
//!     vnc.sock qemu.log seed.iso
//!   <vms>/<id>.removed/    being removed
//!
//!   absent --create--> present --lock--> locked --remove--> absent
//!                         ^                 |
//!                         +----- dropped, and no QEMU holds it
//! ```
//!
//! Must never happen: a directory is removed while its QEMU runs (removing needs the lock, which the QEMU inherited);
//! two servers both believe that they may start a VM; a name in the directory leads out of it (QEMU can create
//! files in it, and a guest may have taken control of its QEMU).
//!
//! The calls are blocking, which is fine because a tmpfs does not hang.

mod log;
mod record;

use plasmavmc_sandbox::User;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use plasmavmc_types::VmId;
use rustix::fs::{AtFlags, FileType, FlockOperation, Gid, Mode, OFlags};

use crate::pool_fs::if_exists;

pub use crate::file;
pub use log::MAX_LOG_BYTES;
pub use record::StartRecord;

/// The suffix of a directory that is being removed.
const REMOVED_SUFFIX: &str = "removed";

#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// One pair of VMs in 134 million.
    #[error("this VM would run as the same user as VM {other}: run it on another host, or clone it")]
    SameUser { other: VmId },
    /// A file that we did not create is in the way.
    #[error("{} is not a directory: remove it", path.display())]
    NotADirectory { path: PathBuf },
    /// A QEMU of this VM runs, or another process is starting it.
    #[error("VM {id} is already started: {} is locked", path.display())]
    Locked { id: VmId, path: PathBuf },
    /// Another process has removed the directory meanwhile.
    #[error("{} was removed concurrently: create it again", path.display())]
    Gone { path: PathBuf },
    /// We did not write it, or it is incomplete.
    #[error("{} cannot be used: {problem}", path.display())]
    BadRecord { path: PathBuf, problem: String },
    #[error("{} was written by a newer version of this program (format {format})", path.display())]
    NewerRecord { path: PathBuf, format: u32 },
}

/// An open runtime directory. It refers to the same directory even if the path changes.
#[derive(Debug)]
pub struct RuntimeDirectory {
    id: VmId,
    /// The parent of all runtime directories.
    vms: PathBuf,
    directory: OwnedFd,
}

/// The right to start a VM, or to declare that it does not run.
///
/// The lock belongs to the open file, so it lasts until every copy of the descriptor is closed. Pass a copy to the QEMU
/// (the guard receives it in a message and lets the child inherit it), and the VM stays locked as long as that process
/// exists. Our own copy is closed on exec, so that no other program keeps it by accident.
#[derive(Debug)]
pub struct DirectoryLock(OwnedFd);

impl AsFd for DirectoryLock {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// The entries of the parent directory.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RuntimeScan {
    pub vms: Vec<VmId>,
    /// Neither a VM's directory nor the remainder of one.
    pub unknown_entries: Vec<PathBuf>,
}

impl RuntimeDirectory {
    /// Opens the directory of this VM, and creates it if it does not exist.
    pub fn create(vms: &Path, id: VmId) -> Result<Self, RuntimeError> {
        let path = vms.join(id.to_string());
        std::fs::create_dir_all(vms).map_err(io_error("create", vms))?;
        match rustix::fs::mkdir(&path, Mode::RWXU) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => {}
            Err(errno) => return Err(io_error("create", &path)(errno.into())),
        }
        let found = Self::open(vms, id)?.ok_or(RuntimeError::Gone { path: path.clone() })?;
        // The directory of a QEMU that is running keeps its mode.
        let restrict = |stat: rustix::fs::Stat| match stat.st_mode & 0o7777 {
            file::SHARED_DIRECTORY_MODE | file::STARTING_DIRECTORY_MODE => Ok(()),
            _ => rustix::fs::fchmod(&found.directory, Mode::RWXU),
        };
        rustix::fs::fstat(&found.directory)
            .and_then(restrict)
            .map_err(|errno| io_error("restrict access to", &path)(errno.into()))?;
        Ok(found)
    }

    /// Opens the directory of this VM, if it exists.
    pub fn open(vms: &Path, id: VmId) -> Result<Option<Self>, RuntimeError> {
        let path = vms.join(id.to_string());
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        match rustix::fs::open(&path, flags, Mode::empty()) {
            Ok(directory) => Ok(Some(Self {
                id,
                vms: vms.to_owned(),
                directory,
            })),
            Err(rustix::io::Errno::NOENT) => Ok(None),
            Err(rustix::io::Errno::NOTDIR | rustix::io::Errno::LOOP) => Err(RuntimeError::NotADirectory { path }),
            Err(errno) => Err(io_error("open", &path)(errno.into())),
        }
    }

    /// The working directory for QEMU.
    pub fn path(&self) -> PathBuf {
        self.vms.join(self.id.to_string())
    }

    /// A path to a file in the directory that is short however deep the directory is, because a socket address holds
    /// only 107 bytes. Valid only in this process, and only as long as this value exists.
    pub fn short_path(&self, name: &str) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}/{name}", self.directory.as_raw_fd()))
    }

    /// Creates the files of the console, and lets QEMU's user use them and create sockets.
    pub fn share_with_qemu(&self, user: Option<&User>) -> Result<(), RuntimeError> {
        let shares_user = |other: &VmId| {
            *other != self.id
                && User::for_qemu(*other)
                    .zip(user)
                    .is_some_and(|(theirs, ours)| theirs.uid == ours.uid)
        };
        let entries = std::fs::read_dir(&self.vms)
            .map_err(io_error("list", &self.vms))?
            .flatten();
        if let Some(other) = entries
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .find(shares_user)
        {
            return Err(RuntimeError::SameUser { other });
        }
        let share = || -> io::Result<()> {
            for name in [file::CONSOLE_LOG, file::CONSOLE_INPUT, file::CONSOLE_OUTPUT] {
                self.unlink(name)?;
            }
            rustix::fs::symlinkat("/dev/null", &self.directory, file::CONSOLE_OUTPUT)?;
            let mode = Mode::RUSR | Mode::WUSR;
            rustix::fs::mknodat(&self.directory, file::CONSOLE_INPUT, FileType::Fifo, mode, 0)?;
            let input = self.open_file(file::CONSOLE_INPUT, OFlags::RDWR)?;
            let log = self.open_file(file::CONSOLE_LOG, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
            let Some(user) = user else { return Ok(()) };
            for (file, mode) in [
                (log.as_fd(), 0o620),
                (input.as_fd(), 0o660),
                (self.directory.as_fd(), file::STARTING_DIRECTORY_MODE),
            ] {
                rustix::fs::fchown(file, None, Some(Gid::from_raw(user.gid)))?;
                rustix::fs::fchmod(file, Mode::from_raw_mode(mode))?;
            }
            Ok(())
        };
        share().map_err(io_error("give QEMU access to", &self.path()))
    }

    /// The log of the console, and its input. That is open for reading too, so that it needs no QEMU at its other end.
    pub fn open_console(&self) -> [io::Result<File>; 2] {
        [
            self.open_file(file::CONSOLE_LOG, OFlags::RDONLY),
            self.open_file(file::CONSOLE_INPUT, OFlags::RDWR),
        ]
    }

    /// Records for later servers that we paused the guest, and that no user requested it.
    pub fn mark_frozen(&self) -> Result<(), RuntimeError> {
        if self.is_marked_frozen() {
            return Ok(());
        }
        // This replaces a socket that QEMU has put there.
        self.write_private(file::FROZEN_MARKER, &[])
    }

    /// Like [`file::is_marker`].
    fn has_marker(&self, name: &str) -> bool {
        rustix::fs::statat(&self.directory, name, AtFlags::SYMLINK_NOFOLLOW)
            .is_ok_and(|found| FileType::from_raw_mode(found.st_mode) == FileType::RegularFile)
    }

    pub fn is_marked_frozen(&self) -> bool {
        self.has_marker(file::FROZEN_MARKER)
    }

    pub fn is_marked_halted(&self) -> bool {
        self.has_marker(file::HALTED_MARKER)
    }

    pub fn unmark_frozen(&self) -> Result<(), RuntimeError> {
        self.unlink(file::FROZEN_MARKER)
            .map_err(io_error("remove", &self.path().join(file::FROZEN_MARKER)))
    }

    /// Takes the lock, or fails at once if another process holds it.
    pub fn lock(&self) -> Result<DirectoryLock, RuntimeError> {
        let path = self.path().join(file::LOCK);
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let gone = || RuntimeError::Gone { path: self.path() };
        let lock = match rustix::fs::openat(&self.directory, file::LOCK, flags, Mode::RUSR | Mode::WUSR) {
            Ok(lock) => lock,
            Err(rustix::io::Errno::NOENT) => return Err(gone()),
            Err(errno) => return Err(io_error("open", &path)(errno.into())),
        };
        match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => return Err(RuntimeError::Locked { id: self.id, path }),
            Err(errno) => return Err(io_error("lock", &path)(errno.into())),
        }
        // The previous holder of the lock may have removed the directory before we got the lock.
        let stat = rustix::fs::fstat(&lock).map_err(|errno| io_error("access", &path)(errno.into()))?;
        if stat.st_nlink == 0 {
            Err(gone())
        } else {
            Ok(DirectoryLock(lock))
        }
    }

    /// Removes the directory with its content. The lock proves that no process uses it.
    ///
    /// The directory is renamed first: so other processes see it either complete or not at all, and can create a new
    /// one with the same name meanwhile.
    pub fn remove(&self, lock: DirectoryLock) -> Result<(), RuntimeError> {
        let path = self.path();
        let removed = path.with_extension(REMOVED_SUFFIX);
        remove_tree(&removed)?;
        if self.is_at_path(&path) {
            std::fs::rename(&path, &removed).map_err(io_error("rename", &path))?;
            remove_tree(&removed)?;
        }
        drop(lock);
        Ok(())
    }

    /// Writes a file that QEMU inherits. The seed disk contains the hash of the guest's password.
    pub fn write_private(&self, name: &str, content: &[u8]) -> Result<(), RuntimeError> {
        use std::io::Write;
        let path = self.path().join(name);
        let write = || -> io::Result<()> {
            self.unlink(name)?;
            let mut file = self.open_file(name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?;
            file.write_all(content)
        };
        write().map_err(io_error("write", &path))
    }

    /// Writes the options that only QEMU may read. Comes after [`Self::share_with_qemu`].
    pub fn write_qemu_config(&self, text: &str) -> Result<(), RuntimeError> {
        let path = self.path().join(file::QEMU_CONFIG);
        crate::file::write_secret(&path, text.as_bytes()).map_err(io_error("write", &path))
    }

    /// Whether the path still leads to this directory.
    fn is_at_path(&self, path: &Path) -> bool {
        let own = rustix::fs::fstat(&self.directory);
        let found = rustix::fs::lstat(path);
        matches!((own, found), (Ok(own), Ok(found)) if (own.st_dev, own.st_ino) == (found.st_dev, found.st_ino))
    }

    fn open_file(&self, name: &str, flags: OFlags) -> io::Result<File> {
        // Without NONBLOCK, opening a pipe that was placed there would wait for its other end.
        let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC | OFlags::NONBLOCK;
        Ok(rustix::fs::openat(&self.directory, name, flags, Mode::RUSR | Mode::WUSR)?.into())
    }

    fn unlink(&self, name: &str) -> io::Result<()> {
        match rustix::fs::unlinkat(&self.directory, name, AtFlags::empty()) {
            Ok(()) | Err(rustix::io::Errno::NOENT) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}

/// Lists the VMs that have a directory. Completes interrupted removals.
pub fn scan_directories(vms: &Path) -> Result<RuntimeScan, RuntimeError> {
    let mut found = RuntimeScan::default();
    let Some(entries) = if_exists(std::fs::read_dir(vms)).map_err(io_error("list", vms))? else {
        return Ok(found);
    };
    for entry in entries {
        let path = entry.map_err(io_error("list", vms))?.path();
        let is_directory = path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir());
        let id = path.file_stem().and_then(|stem| stem.to_str()?.parse::<VmId>().ok());
        match (id, path.extension().map(|extension| extension == REMOVED_SUFFIX)) {
            (Some(id), None) if is_directory => found.vms.push(id),
            (Some(_), Some(true)) => remove_tree(&path)?,
            _ => found.unknown_entries.push(path),
        }
    }
    found.vms.sort_unstable();
    found.unknown_entries.sort_unstable();
    Ok(found)
}

/// The standard library uses descriptors and follows no links.
fn remove_tree(path: &Path) -> Result<(), RuntimeError> {
    if_exists(std::fs::remove_dir_all(path)).map_err(io_error("remove", path))?;
    Ok(())
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RuntimeError {
    let path = path.to_owned();
    move |source| RuntimeError::Io { action, path, source }
}

#[cfg(test)]
mod tests;
