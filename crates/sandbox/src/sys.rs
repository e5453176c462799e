//! What runs between fork and exec, and the system calls that rustix lacks. The only unsafe code of this crate.
#![expect(unsafe_code, reason = "each block states why it is sound")]

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::fs::{Mode, OFlags};
use rustix::mount::{
    MountAttrFlags, MountPropagationFlags, OpenTreeFlags, UnmountFlags, mount_bind, mount_change, open_tree, unmount,
};
use rustix::process::{self, Resource, Rlimit, Signal};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use crate::Sandbox;

/// What happens in a new process before it executes its program.
#[derive(Debug, Default)]
pub struct ChildSetup {
    /// The file `cgroup.procs` of the cgroup to join.
    pub cgroup: Option<File>,
    pub limits: Vec<(Resource, u64)>,
    /// No VM depends on it: it is the first choice of the OOM killer, and it ends with the thread that starts it.
    pub is_job: bool,
    pub sandbox: Option<Sandbox>,
}

impl ChildSetup {
    pub fn apply_to(self, command: &mut Command) {
        // SAFETY: `run` only makes system calls, with data that existed before the fork. It neither allocates nor locks,
        // and its errors are plain error numbers.
        unsafe { command.pre_exec(move || self.run()) };
    }

    fn run(&self) -> io::Result<()> {
        if let Some(cgroup) = &self.cgroup {
            rustix::io::write(cgroup, b"0")?;
        }
        let score = rustix::fs::open(c"/proc/self/oom_score_adj", OFlags::WRONLY, Mode::empty());
        // Without privileges it cannot be lowered, and the inherited score is good enough.
        let _ = score.and_then(|file| rustix::io::write(file, if self.is_job { "1000" } else { "300" }.as_bytes()));
        for &(resource, limit) in self.limits.iter().chain(&[(Resource::Core, 0)]) {
            let limit = Some(
                process::getrlimit(resource)
                    .maximum
                    .map_or(limit, |inherited| inherited.min(limit)),
            );
            process::setrlimit(
                resource,
                Rlimit {
                    current: limit,
                    maximum: limit,
                },
            )?;
        }
        self.sandbox.as_ref().map_or(Ok(()), Sandbox::enter)?;
        Ok(process::set_parent_process_death_signal(
            self.is_job.then_some(Signal::KILL),
        )?)
    }
}

/// Mounts a directory again, with `nodev` and `nosymfollow`. The mount has no path, and ends with its last user.
pub fn mount_privately(directory: &File) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    let mount = open_tree(directory, c"", flags)?;
    let options = MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOSYMFOLLOW;
    // The kernel's `struct mount_attr`. Its first field has the options to set.
    let attributes: [u64; 4] = [options.bits().into(), 0, 0, 0];
    // SAFETY: the kernel only reads the empty string and the array, whose size it gets. Both outlive the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            attributes.as_ptr(),
            size_of_val(&attributes),
        )
    };
    match result {
        0 => Ok(mount),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Shows the calling thread this file as `/etc/passwd`, in a mount namespace of its own.
pub fn replace_accounts(file: &CStr) -> rustix::io::Result<()> {
    // SAFETY: only a table of descriptors of its own could confuse other threads, and this flag leaves that shared.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }?;
    // What the host unmounts goes here as well, and the next mount does not reach the host.
    mount_change(c"/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?;
    mount_bind(file, c"/etc/passwd")
}

/// Only for a thread for which [`replace_accounts`] has succeeded. Where the mounts of the host are not shared, its copies
/// of them would keep file systems in use that the host has unmounted.
pub fn detach_mounts(points: &[CString]) {
    for point in points {
        // It may have gone with its parent.
        let _ = unmount(point.as_c_str(), UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
    }
}

/// The landlock crate does not promise that its version of this call allocates nothing.
pub fn enforce_ruleset(ruleset: &OwnedFd) -> io::Result<()> {
    // SAFETY: the arguments are an open descriptor and flags. No memory is passed.
    match unsafe { libc::syscall(libc::SYS_landlock_restrict_self, ruleset.as_raw_fd(), 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The version of this kernel's Landlock; 0 if it has none.
pub fn landlock_abi() -> u32 {
    const QUERY_VERSION: libc::c_ulong = 1;
    let no_rules = std::ptr::null::<u8>();
    // SAFETY: with this flag and a size of 0, the kernel reads no memory, and opens nothing.
    let version = unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, no_rules, 0_usize, QUERY_VERSION) };
    u32::try_from(version).unwrap_or(0)
}
