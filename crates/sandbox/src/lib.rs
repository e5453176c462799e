//! Confines a process that handles data of guests, images or repositories.
//!
//! There are three independent layers: an unprivileged user without capabilities, Landlock rules that list every file
//! that the process may open, and a seccomp filter for what these two do not cover. A kernel without Landlock gets the
//! other two; [`landlock_abi`] and [`can_switch_users`] tell the operator.
//!
//! `cargo xtask prove confinement` attacks it from the inside.

pub mod nfs;
pub mod pool_fs;
mod sys;
mod syscalls;
mod users;

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use landlock::{
    ABI, Access as _, AccessFs, BitFlags, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError, Scope,
    path_beneath_rules,
};
use rustix::io::Errno;
use rustix::process::{Gid, Uid};
use rustix::thread::{self, CapabilitySet};
use serde::{Deserialize, Serialize};
pub use sys::{ChildSetup, landlock_abi};
pub use users::{CONFINED_IDS, IMAGES_GID, User, VM_UIDS, can_switch_users, name_server_id, vm_of_file};

/// How many threads and processes a user of ours may have. QEMU has one for each vCPU, and up to 64 for each pool of
/// I/O threads.
pub const MAX_TASKS: u64 = 4096;

/// Older kernels enforce as much of it as they can.
const LANDLOCK_ABI: ABI = ABI::V9;
/// Programs, libraries and their configuration, which every sandbox may read.
const SYSTEM_PATHS: &[&str] = &[
    "/usr",
    "/lib",
    "/lib64",
    "/bin",
    "/nix/store",
    "/etc/ld.so.cache",
    "/etc/localtime",
    "/etc/gnutls",
    "/etc/gcrypt",
    "/etc/ssl/openssl.cnf",
    "/proc/sys/crypto",
    "/proc/sys/vm",
    "/proc/cpuinfo",
    "/proc/meminfo",
    "/sys/devices",
    "/sys/kernel/mm",
    "/sys/module",
    "/dev/urandom",
    "/dev/random",
];

/// What a process may do with a file, or below a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Access {
    /// Read and execute. In a pool, it is only for a file.
    Read,
    /// The same for a directory of the host itself, also if a pool happens to contain it.
    ReadDirectory,
    /// Read and write existing files. Below a directory, that includes devices.
    Modify,
    /// Read, write, create and remove regular files and directories. In a pool, it is only for a file.
    Write,
    /// The same for a directory in a pool, which may hold devices: see [`pool_fs::open_without_devices`].
    WriteDirectory,
    /// The same, but it may create no directories.
    WriteFlatDirectory,
    /// Read files; create, remove and connect to Unix sockets.
    Sockets,
}

impl Access {
    fn rights(self) -> BitFlags<AccessFs> {
        use AccessFs::*;
        match self {
            Self::Read | Self::ReadDirectory => ReadFile | ReadDir | Execute,
            Self::Write | Self::WriteDirectory => {
                ReadFile
                    | ReadDir
                    | WriteFile
                    | Truncate
                    | IoctlDev
                    | MakeReg
                    | MakeDir
                    | RemoveFile
                    | RemoveDir
                    | Refer
            }
            Self::WriteFlatDirectory => Self::WriteDirectory.rights() & !MakeDir,
            Self::Modify => ReadFile | WriteFile | Truncate,
            Self::Sockets => ReadFile | MakeSock | RemoveFile | ResolveUnix,
        }
    }
}

/// What a process may use, besides the descriptors that it gets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// Paths that do not exist are skipped.
    pub paths: Vec<(PathBuf, Access)>,
    /// Whether it may open sockets. Otherwise it cannot fork either.
    pub has_network: bool,
}

impl Policy {
    pub fn allow(&mut self, path: impl Into<PathBuf>, access: Access) -> &mut Self {
        self.paths.push((path.into(), access));
        self
    }

    /// The same rules, for files that no pool can redirect. A rule for a link would grant what the link leads to.
    fn with_pinned_paths(&self) -> io::Result<(Self, Vec<pool_fs::PinnedPath>)> {
        let mut policy = self.clone();
        policy.paths.clear();
        let mut files = Vec::new();
        for (path, access) in &self.paths {
            let pinned = match access {
                Access::Read | Access::Write => pool_fs::pin_file(path),
                _ => pool_fs::pin(path),
            };
            match pinned {
                Ok(file) => {
                    policy.allow(file.as_path(), *access);
                    files.push(file);
                }
                Err(error) if pool_fs::is_refusal(&error) => return Err(error),
                // The program reports a file that it cannot open.
                Err(_) => {}
            }
        }
        Ok((policy, files))
    }

    /// The mount points that are neither above nor below anything that the process may open, parents first.
    fn unused_mounts(&self) -> io::Result<Vec<CString>> {
        let system = SYSTEM_PATHS.iter().copied().chain(["/dev/null"]).map(Path::new);
        let named = system.chain(self.paths.iter().map(|(path, _)| path.as_path()));
        let allowed: Vec<PathBuf> = named.clone().filter_map(|path| path.canonicalize().ok()).collect();
        // Links to programs and to the configuration of the resolver lead through the last two.
        let passed = named.flat_map(Path::ancestors).chain(["/run", "/var"].map(Path::new));
        let passed: Vec<PathBuf> = passed.filter_map(|path| path.canonicalize().ok()).collect();
        let is_used = |point: &Path| {
            passed.iter().any(|path| path.starts_with(point)) || allowed.iter().any(|path| point.starts_with(path))
        };
        let table = std::fs::read("/proc/thread-self/mountinfo")?;
        let mut points: Vec<String> = String::from_utf8_lossy(&table)
            .lines()
            .filter_map(|line| line.split(' ').nth(4))
            .map(|point| point.replace("\\040", " ").replace("\\134", "\\"))
            .filter(|point| !is_used(Path::new(point)))
            .collect();
        points.sort();
        points.into_iter().map(|point| Ok(CString::new(point)?)).collect()
    }

    /// `None` if the kernel has no Landlock.
    fn ruleset(&self) -> Result<Option<OwnedFd>, RulesetError> {
        let rules = self
            .paths
            .iter()
            .flat_map(|(path, access)| path_beneath_rules([path], access.rights()));
        Ruleset::default()
            .handle_access(AccessFs::from_all(LANDLOCK_ABI))?
            .scope(Scope::from_all(LANDLOCK_ABI))?
            .create()?
            .add_rules(path_beneath_rules(SYSTEM_PATHS, Access::Read.rights()))?
            .add_rules(path_beneath_rules(["/dev/null"], Access::Write.rights()))?
            .add_rules(rules)
            .map(Into::into)
    }
}

pub fn has_landlock() -> bool {
    matches!(Policy::default().ruleset(), Ok(Some(_)))
}

/// Restrictions that are ready to be applied.
#[derive(Debug)]
pub struct Sandbox {
    user: Option<(Uid, Gid, Vec<Gid>)>,
    /// Those that a daemon starts with.
    capabilities: CapabilitySet,
    /// The file that the process sees as `/etc/passwd`.
    accounts: Option<CString>,
    /// The mount points that it drops from the mount namespace which it gets for that file.
    unused_mounts: Vec<CString>,
    /// Gets the id of the daemon's process group, as the bytes of an `i32`.
    group_file: Option<File>,
    ruleset: Option<OwnedFd>,
    filters: Vec<seccompiler::BpfProgram>,
}

impl Sandbox {
    /// Opens the paths of the policy, so it may hang with their storage.
    ///
    /// Without `user`, the process keeps the current one. Of root's capabilities, it then keeps only the one that
    /// overrides file permissions, which does not override Landlock.
    pub fn new(user: Option<&User>, policy: Option<&Policy>) -> io::Result<Self> {
        let pinned = policy.map(Policy::with_pinned_paths).transpose()?;
        let policy = pinned.as_ref().map(|(policy, _)| policy);
        Ok(Self {
            user: user.map(User::ids),
            capabilities: CapabilitySet::empty(),
            accounts: None,
            unused_mounts: Vec::new(),
            group_file: None,
            ruleset: policy
                .map(Policy::ruleset)
                .transpose()
                .map_err(io::Error::other)?
                .flatten(),
            filters: policy
                .map_or(Ok(Vec::new()), |it| syscalls::filters(it.has_network))
                .map_err(io::Error::other)?,
        })
    }

    /// For a daemon that demands capabilities to start, and then switches to an account by itself.
    ///
    /// It starts as root, with only these capabilities and the groups of `user`. Its calls to keep them do nothing, so
    /// the kernel takes them all at the switch. It looks the account up in the file `accounts`, or in that of the host if
    /// this process may not mount. It stays in its working directory.
    ///
    /// It gets a process group that neither it nor its children can leave. `group_file` gets the id, for
    /// [`User::kill_group`].
    pub fn for_daemon(
        user: &User,
        policy: &Policy,
        capabilities: CapabilitySet,
        accounts: &Path,
        group_file: File,
    ) -> io::Result<Self> {
        let root = User { uid: 0, ..user.clone() };
        let mut sandbox = Self::new(Some(&root), Some(policy))?;
        sandbox.capabilities = capabilities | CapabilitySet::SETUID;
        sandbox.accounts = Some(CString::new(accounts.as_os_str().as_bytes())?);
        sandbox.unused_mounts = policy.unused_mounts()?;
        sandbox.group_file = Some(group_file);
        let filters = syscalls::daemon_filters().map_err(io::Error::other)?;
        sandbox.filters.extend(filters);
        Ok(sandbox)
    }

    /// Confines the calling thread, which has to be the only one, and clears its parent-death signal.
    ///
    /// Only makes system calls, because it also runs between fork and exec.
    pub fn enter(&self) -> io::Result<()> {
        if let Some(file) = &self.group_file {
            let group = rustix::process::setsid()?;
            rustix::io::write(file, &group.as_raw_pid().to_ne_bytes())?;
        }
        if let Some(accounts) = &self.accounts {
            match sys::replace_accounts(accounts) {
                Ok(()) => sys::detach_mounts(&self.unused_mounts),
                Err(Errno::PERM | Errno::ACCESS) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        let kept = if self.user.is_some() {
            self.capabilities
        } else {
            CapabilitySet::DAC_OVERRIDE
        };
        for (_, capability) in kept.complement().iter_names() {
            // Only root may do this. With no_new_privs, nobody can gain a capability in any case.
            let _ = thread::remove_capability_from_bounding_set(capability);
        }
        if let Some((uid, gid, groups)) = &self.user {
            thread::set_thread_groups(groups)?;
            thread::set_thread_res_gid(*gid, *gid, *gid)?;
            thread::set_thread_res_uid(*uid, *uid, *uid)?;
        }
        let permitted = thread::capabilities(None)?.permitted & kept;
        let sets = thread::CapabilitySets {
            permitted,
            effective: permitted,
            inheritable: CapabilitySet::empty(),
        };
        thread::set_capabilities(None, sets)?;
        thread::set_no_new_privs(true)?;
        if let Some(ruleset) = &self.ruleset {
            sys::enforce_ruleset(ruleset)?;
        }
        for filter in &self.filters {
            seccompiler::apply_filter(filter).map_err(|_| io::Error::last_os_error())?;
        }
        Ok(())
    }
}
