//! The only way to open, list, create, rename or remove something in a pool.
//!
//! Whoever can write to a pool, such as its NAS, can put a link or a device node in place of any file or directory, at
//! any moment. So a path in a pool is resolved here, one name at a time and without following links. Each step yields a
//! descriptor that opens nothing (`O_PATH`). That descriptor is checked, and then used instead of the name.
//!
//! The functions work like those of [`std::fs`], and may hang with the storage. A path outside of all pools gets no
//! checks, so code that handles both kinds needs no second way.
//!
//! Hard links are accepted, because layers have them. They cannot lead out of the file system of the pool.
//!
//! Must never: use a name again after it was checked.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File, FileType, Metadata, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt};
use std::path::{Path, PathBuf};
use std::sync::{PoisonError, RwLock};

use rustix::fs::{CWD, Mode, OFlags, RenameFlags, StatVfsMountFlags};
use rustix::io::Errno;

const HANDLE_FLAGS: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
/// The same limit as the kernel's.
const MAX_LINKS: usize = 40;
/// The largest file that is read at once, that of a TPM, has at most half of this.
const MAX_READ_BYTES: u64 = 8 << 20;
/// How many levels of directories are removed. Ours have a few at most.
const MAX_REMOVED_LEVELS: usize = 16;
/// How `statfs` reports the mount option `nosymfollow`.
const ST_NOSYMFOLLOW: u64 = 0x2000;
/// What `statfs` reports for NFS, SMB (two numbers), CephFS, FUSE, GFS2 and OCFS2.
const SHARED_FILE_SYSTEMS: [u32; 7] = [
    0x6969,
    0xff53_4d42,
    0xfe53_4d42,
    0x00c3_6400,
    0x6573_5546,
    0x0116_1970,
    0x7461_636f,
];

/// A removed pool stays in here, because work on its files may still be under way.
static POOLS: RwLock<BTreeSet<PathBuf>> = RwLock::new(BTreeSet::new());

/// Declares that a directory is a pool, for the life of this process. Does not access it.
pub fn register(pool: &Path) {
    if pool.parent().is_some() {
        let mut pools = POOLS.write().unwrap_or_else(PoisonError::into_inner);
        pools.insert(pool.to_owned());
    }
}

/// Declares the directory of a file a pool, if another machine can write to it. A share can also answer with an error,
/// so a directory that cannot be examined counts as shared.
pub fn register_if_shared(file: &Path) {
    let is_local = |directory: &Path| {
        rustix::fs::statfs(directory).is_ok_and(|found| !SHARED_FILE_SYSTEMS.contains(&(found.f_type as u32)))
    };
    if let Some(directory) = file.parent()
        && !directory.ancestors().all(is_local)
    {
        register(directory);
    }
}

/// The pool that a path is in, and how many names it has below that.
fn find_pool(path: &Path) -> Option<(usize, &Path)> {
    let pools = POOLS.read().unwrap_or_else(PoisonError::into_inner);
    path.ancestors().enumerate().find(|(_, pool)| pools.contains(*pool))
}

/// How many names a path has below its pool. `None`: it is in no pool.
pub fn depth(path: &Path) -> Option<usize> {
    find_pool(path).map(|(depth, _)| depth)
}

fn refusal(path: &Path, problem: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidFilename, format!("{} {problem}", path.display()))
}

/// Whether a path was refused here. The text of such an error names the file.
pub fn is_refusal(error: &io::Error) -> bool {
    error.kind() == ErrorKind::InvalidFilename && error.raw_os_error().is_none()
}

/// Follows the links that an admin has put into the path of a pool, but none that another machine can have written.
fn open_pool(pool: &Path) -> io::Result<OwnedFd> {
    let names = |path: &Path| -> Vec<OsString> { path.iter().rev().map(OsStr::to_owned).collect() };
    // Without this flag, the kernel would not trigger an automount.
    let flags = HANDLE_FLAGS | OFlags::DIRECTORY;
    let mut left = names(&std::path::absolute(pool)?);
    let mut directory = rustix::fs::open("/", flags, Mode::empty())?;
    let mut links = 0;
    while let Some(name) = left.pop() {
        match rustix::fs::openat(&directory, name.as_os_str(), flags, Mode::empty()) {
            Err(Errno::NOTDIR) => {}
            opened => {
                directory = opened?;
                continue;
            }
        }
        let target = rustix::fs::readlinkat(&directory, name.as_os_str(), Vec::new()).map_err(|_| Errno::NOTDIR)?;
        if SHARED_FILE_SYSTEMS.contains(&(rustix::fs::fstatfs(&directory)?.f_type as u32)) {
            let problem = "leads through a symbolic link on a shared file system, which is never followed";
            return Err(refusal(pool, problem));
        }
        links += 1;
        if links > MAX_LINKS {
            return Err(Errno::LOOP.into());
        }
        left.extend(names(Path::new(OsStr::from_bytes(target.as_bytes()))));
    }
    Ok(directory)
}

/// Returns a descriptor for a path that begins with `pool`.
fn resolve(pool: &Path, path: &Path) -> io::Result<File> {
    let mut file = File::from(open_pool(pool)?);
    let mut reached = pool.to_owned();
    for name in path.iter().skip(pool.iter().count()) {
        reached.push(name);
        if name == ".." {
            return Err(refusal(&reached, "could lead out of its pool"));
        }
        file = File::from(rustix::fs::openat(&file, name, HANDLE_FLAGS, Mode::empty())?);
        let kind = file.metadata()?.file_type();
        if kind.is_symlink() {
            return Err(refusal(&reached, "is a symbolic link, which a pool must not contain"));
        }
        if !(kind.is_file() || kind.is_dir() || kind.is_socket()) {
            let problem = "is a device or a pipe, which a pool must not contain";
            return Err(refusal(&reached, problem));
        }
    }
    Ok(file)
}

/// An NFS client may remember a file that another host has replaced. The failed attempt makes it forget that.
fn retry_if_stale<T>(attempt: impl Fn() -> io::Result<T>) -> io::Result<T> {
    match attempt() {
        Err(error) if error.kind() == ErrorKind::StaleNetworkFileHandle => attempt(),
        done => done,
    }
}

/// A path that the pool cannot redirect. It is valid on this thread, as long as this value exists.
#[derive(Debug)]
pub struct PinnedPath {
    path: PathBuf,
    _file: Option<File>,
}

impl PinnedPath {
    pub fn as_path(&self) -> &Path {
        &self.path
    }

    fn outside_pools(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            _file: None,
        }
    }

    fn in_pool(pool: &Path, path: &Path) -> io::Result<Self> {
        let file = retry_if_stale(|| resolve(pool, path))?;
        Ok(Self {
            // Not `self`, because a thread may have a table of descriptors of its own.
            path: format!("/proc/thread-self/fd/{}", file.as_raw_fd()).into(),
            _file: Some(file),
        })
    }
}

impl AsRef<Path> for PinnedPath {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}

/// For calls that follow links. The result leads to the file, directory or socket that is at this path now.
pub fn pin(path: &Path) -> io::Result<PinnedPath> {
    match find_pool(path) {
        Some((_, pool)) => PinnedPath::in_pool(pool, path),
        None => Ok(PinnedPath::outside_pools(path)),
    }
}

/// Like [`pin`], but refuses a directory in a pool. A Landlock rule for that would also grant the devices in it.
pub(crate) fn pin_file(path: &Path) -> io::Result<PinnedPath> {
    let pinned = pin(path)?;
    if depth(path).is_some() && fs::metadata(&pinned)?.is_dir() {
        return Err(refusal(path, "is a directory in place of a file"));
    }
    Ok(pinned)
}

/// For calls that do not follow a link in the last name.
fn pin_parent(path: &Path) -> io::Result<PinnedPath> {
    let Some((depth, pool)) = find_pool(path) else {
        return Ok(PinnedPath::outside_pools(path));
    };
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(refusal(path, "could lead out of its pool"));
    };
    let mut pinned = PinnedPath::in_pool(if depth == 0 { parent } else { pool }, parent)?;
    pinned.path.push(name);
    Ok(pinned)
}

/// The directory of a pool without links in its path. It counts as a pool as well.
pub fn canonicalize_pool(pool: &Path) -> io::Result<PathBuf> {
    let real = fs::read_link(PinnedPath::in_pool(pool, pool)?)?;
    register(&real);
    Ok(real)
}

/// `mode` is for a file that gets created.
pub fn open_with(path: impl AsRef<Path>, flags: OFlags, mode: u32) -> io::Result<File> {
    let path = path.as_ref();
    let open = |path: &Path, flags: OFlags| -> io::Result<File> {
        let attempt = || rustix::fs::open(path, flags | OFlags::CLOEXEC, Mode::from_raw_mode(mode));
        Ok(File::from(rustix::io::retry_on_intr(attempt)?))
    };
    if depth(path).is_none() {
        return open(path, flags);
    }
    // A pinned path is itself a link.
    let reopen_flags = flags.difference(OFlags::CREATE | OFlags::NOFOLLOW);
    let open_existing = || retry_if_stale(|| open(&pin(path)?.path, reopen_flags));
    let open_new = || -> io::Result<File> { open(&pin_parent(path)?.path, flags | OFlags::EXCL) };
    if flags.contains(OFlags::CREATE | OFlags::EXCL) {
        return open_new();
    }
    match open_existing() {
        Err(error) if error.kind() == ErrorKind::NotFound && flags.contains(OFlags::CREATE) => match open_new() {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => open_existing(),
            created => created,
        },
        opened => opened,
    }
}

/// Opens a file or a directory for reading.
pub fn open(path: impl AsRef<Path>) -> io::Result<File> {
    open_with(path, OFlags::RDONLY, 0)
}

/// Opens a file for reading and writing, and keeps its content.
pub fn open_or_create(path: impl AsRef<Path>, mode: u32) -> io::Result<File> {
    open_with(path, OFlags::RDWR | OFlags::CREATE, mode)
}

/// Creates a file for reading and writing. Fails if the name is taken.
pub fn create_new(path: impl AsRef<Path>, mode: u32) -> io::Result<File> {
    open_with(path, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL, mode)
}

/// Whether another machine can put a device node into this directory, and it would work.
pub fn can_get_devices(directory: &Path) -> io::Result<bool> {
    is_shared_without(directory, StatVfsMountFlags::NODEV)
}

/// Whether another machine can put a link into this directory, and a program that opens it by name would follow it.
pub fn can_get_links(directory: &Path) -> io::Result<bool> {
    is_shared_without(directory, StatVfsMountFlags::from_bits_retain(ST_NOSYMFOLLOW))
}

fn is_shared_without(directory: &Path, option: StatVfsMountFlags) -> io::Result<bool> {
    let pinned = pin(directory)?;
    let is_shared = SHARED_FILE_SYSTEMS.contains(&(rustix::fs::statfs(pinned.as_path())?.f_type as u32));
    let options = rustix::fs::statvfs(pinned.as_path())?.f_flag;
    Ok(is_shared && !options.contains(option))
}

/// Refuses a directory in which another machine can make a program open a device of this host.
pub fn check_no_devices(directory: &Path) -> io::Result<()> {
    if can_get_devices(directory)? {
        let problem = "is on a share that is mounted without nodev, so whoever can write to it could reach the devices \
                       of this host. Add nodev to its mount options";
        return Err(refusal(directory, problem));
    }
    Ok(())
}

/// Opens a directory for a program that opens the files in it by itself. No device or link works below the descriptor,
/// if this process may mount and has Linux 5.14. Otherwise, a share has to be mounted with `nodev`.
pub fn open_without_devices(directory: impl AsRef<Path>) -> io::Result<OwnedFd> {
    let directory = directory.as_ref();
    let opened = open_with(directory, OFlags::PATH | OFlags::DIRECTORY, 0)?;
    let cannot_mount = [
        ErrorKind::PermissionDenied,
        ErrorKind::Unsupported,
        ErrorKind::InvalidInput,
    ];
    match crate::sys::mount_privately(&opened) {
        Err(error) if cannot_mount.contains(&error.kind()) => check_no_devices(directory).map(|()| opened.into()),
        mounted => mounted,
    }
}

/// Reads a small file.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let path = path.as_ref();
    let mut bytes = Vec::new();
    open(path)?.take(MAX_READ_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_READ_BYTES {
        return Err(refusal(path, &format!("has more than {MAX_READ_BYTES} bytes")));
    }
    Ok(bytes)
}

pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    String::from_utf8(read(path)?).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}

pub fn metadata(path: impl AsRef<Path>) -> io::Result<Metadata> {
    fs::metadata(pin(path.as_ref())?)
}

/// How many bytes still fit into the file system of a directory. A free inode counts for at most 256 KiB.
pub fn room(directory: &Path) -> io::Result<u64> {
    let found = rustix::fs::statvfs(directory)?;
    // Some file systems have no fixed number of inodes.
    let inodes = if found.f_files == 0 { u64::MAX } else { found.f_favail };
    Ok(found
        .f_bavail
        .saturating_mul(found.f_frsize)
        .min(inodes.saturating_mul(256 << 10)))
}

pub fn set_permissions(path: impl AsRef<Path>, permissions: Permissions) -> io::Result<()> {
    fs::set_permissions(pin(path.as_ref())?, permissions)
}

/// An entry of a directory. Its methods follow no link.
#[derive(Debug)]
pub struct DirEntry {
    path: PathBuf,
    entry: fs::DirEntry,
}

impl DirEntry {
    pub fn path(&self) -> PathBuf {
        self.path.clone()
    }

    pub fn file_name(&self) -> OsString {
        self.entry.file_name()
    }

    pub fn file_type(&self) -> io::Result<FileType> {
        self.entry.file_type()
    }

    pub fn metadata(&self) -> io::Result<Metadata> {
        self.entry.metadata()
    }
}

pub fn read_dir(directory: &Path) -> io::Result<impl Iterator<Item = io::Result<DirEntry>> + use<>> {
    let entries = fs::read_dir(pin(directory)?)?;
    let directory = directory.to_owned();
    Ok(entries.map(move |entry| {
        entry.map(|entry| DirEntry {
            path: directory.join(entry.file_name()),
            entry,
        })
    }))
}

pub fn create_dir(path: impl AsRef<Path>, mode: u32) -> io::Result<()> {
    DirBuilder::new().mode(mode).create(pin_parent(path.as_ref())?)
}

pub fn create_dir_all(path: &Path, mode: u32) -> io::Result<()> {
    match metadata(path) {
        Ok(found) if found.is_dir() => return Ok(()),
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        create_dir_all(parent, mode)?;
    }
    match create_dir(path, mode) {
        // Another host or thread was faster.
        Err(_) if metadata(path).is_ok_and(|found| found.is_dir()) => Ok(()),
        created => created,
    }
}

pub fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    fs::remove_file(pin_parent(path.as_ref())?)
}

pub fn remove_dir(path: impl AsRef<Path>) -> io::Result<()> {
    fs::remove_dir(pin_parent(path.as_ref())?)
}

/// Removes links, and not what they lead to. Refuses a deep tree, also outside of pools: the function of the standard
/// library would overflow its stack, which ends the process.
pub fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    let path = path.as_ref();
    remove_tree(pin_parent(path)?.as_path(), MAX_REMOVED_LEVELS, path)
}

/// `top` is the path that a refusal names.
fn remove_tree(path: &Path, levels: usize, top: &Path) -> io::Result<()> {
    let directory = match rustix::fs::open(path, HANDLE_FLAGS | OFlags::DIRECTORY, Mode::empty()) {
        Err(Errno::NOTDIR) => return fs::remove_file(path),
        opened => opened?,
    };
    if levels == 0 {
        let problem = format!("has more than {MAX_REMOVED_LEVELS} levels of directories: check it, and remove it");
        return Err(refusal(top, &problem));
    }
    // Another host may remove the same files.
    let unless_gone = |removed: io::Result<()>| match removed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    };
    for entry in fs::read_dir(format!("/proc/thread-self/fd/{}", directory.as_raw_fd()))? {
        unless_gone(remove_tree(&entry?.path(), levels - 1, top))?;
    }
    unless_gone(fs::remove_dir(path))
}

pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    fs::rename(pin_parent(from.as_ref())?, pin_parent(to.as_ref())?)
}

/// Fails if the new name is taken. NFS does not support it.
pub fn rename_no_replace(from: &Path, to: &Path) -> io::Result<()> {
    let (from, to) = (pin_parent(from)?, pin_parent(to)?);
    let renamed = rustix::fs::renameat_with(CWD, &from.path, CWD, &to.path, RenameFlags::NOREPLACE);
    Ok(renamed?)
}

/// If `from` is a symbolic link, `to` becomes one, too.
pub fn hard_link(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    fs::hard_link(pin_parent(from.as_ref())?, pin_parent(to.as_ref())?)
}
