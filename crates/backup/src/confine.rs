//! The sandbox of the worker and of `expire`, which parse whatever a repository contains.

use std::fs::File;
use std::io;
use std::os::fd::{IntoRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;

use nix::sched::{CloneFlags, unshare};
use plasmavmc_backup_protocol::{BackupError, memory_limit_mb};
use plasmavmc_sandbox::nfs;
use plasmavmc_sandbox::{Access, Policy, Sandbox, User, pool_fs};
use plasmavmc_types::Repository;
use rustix::mount::{MountPropagationFlags, mount_change};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::cache::{self, MetadataCache};
use crate::error::TARGET_TIMEOUT;

/// Where a worker mounts a target on NFS. No other process sees the mount, and it ends with the worker.
const NFS_MOUNT: &str = "/mnt/plasmavmc/.backup-target";

/// Sets the limit that a server gives to its workers.
pub fn limit_memory() -> io::Result<()> {
    let machine = rustix::system::sysinfo();
    let machine_mb = (machine.totalram * u64::from(machine.mem_unit)) >> 20;
    let limit = memory_limit_mb(machine_mb) << 20;
    let limit = Some(
        getrlimit(Resource::Data)
            .current
            .map_or(limit, |lower| lower.min(limit)),
    );
    let limit = Rlimit {
        current: limit,
        maximum: limit,
    };
    Ok(setrlimit(Resource::Data, limit)?)
}

/// Confines this process, which must have no other thread. A repository on NFS becomes a directory.
pub fn enter(
    repository: &mut Repository,
    cache: Option<&Path>,
    creates: bool,
) -> Result<Option<MetadataCache>, BackupError> {
    let (url, shown) = (repository.url.clone(), repository.redacted_url());
    let mut policy = Policy::default();
    // A full or failing disk of the host must not stop its backups.
    let cache = cache.and_then(|root| allow_cache(&mut policy, root, &url).ok());
    if url.starts_with("nfs:") {
        unshare(CloneFlags::CLONE_NEWNS).map_err(io::Error::from)?;
        mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC).map_err(io::Error::from)?;
        NFS_MOUNT.clone_into(&mut repository.url);
    }
    let (sender, prepared) = sync_channel(1);
    let thread = std::thread::Builder::new().spawn(move || drop(sender.send(prepare(policy, &url, creates))))?;
    let outcome = prepared
        .recv_timeout(TARGET_TIMEOUT)
        .map_err(|_| BackupError::Hangs(TARGET_TIMEOUT.as_secs()))?;
    // Its result has arrived, so it has not panicked.
    let _ = thread.join();
    let (sandbox, mount) = outcome.map_err(|error| BackupError::Target(format!("{shown}: {error}")))?;
    if let Some(mount) = mount {
        // The descriptor stays open for as long as this process.
        repository.url = format!("/proc/self/fd/{}", mount.into_raw_fd());
    }
    sandbox.enter()?;
    Ok(cache.map(MetadataCache::new))
}

/// Returns a path that works also if the worker's user may not enter the server's directory.
fn allow_cache(policy: &mut Policy, root: &Path, url: &str) -> io::Result<PathBuf> {
    let directory = cache::prepare_directory(root, url)?;
    let opened = File::open(&directory)?;
    if let Some(user) = User::for_backups().filter(|_| !url.starts_with('/') && !url.starts_with("nfs:")) {
        std::os::unix::fs::fchown(&opened, Some(user.uid), Some(user.gid))?;
    }
    policy.allow(directory, Access::WriteDirectory);
    Ok(format!("/proc/self/fd/{}", opened.into_raw_fd()).into())
}

/// Also returns the mount through which the worker has to reach its directory, if it needs one.
fn prepare(mut policy: Policy, url: &str, creates: bool) -> io::Result<(Sandbox, Option<OwnedFd>)> {
    if let Some(export) = url.strip_prefix("nfs:") {
        nfs::ensure_mounted(export, NFS_MOUNT.as_ref())?;
        return prepare(policy, NFS_MOUNT, false);
    }
    // For the locks of the repository.
    policy.allow("/proc/sys/kernel/hostname", Access::Read);
    if url.starts_with('/') {
        let mount = allow_directory(&mut policy, url.as_ref(), creates)?;
        // It keeps the server's user, because restic and other hosts write to the same directory as root.
        return Ok((Sandbox::new(None, Some(&policy))?, mount));
    }
    policy.has_network = true;
    // Name resolution, certificates and rclone.
    let paths = ["/etc", "/etc/resolv.conf"].map(Into::into).into_iter();
    let configured = ["SSL_CERT_FILE", "SSL_CERT_DIR", "PATH"]
        .into_iter()
        .filter_map(std::env::var_os);
    for path in paths.chain(configured.flat_map(|list| std::env::split_paths(&list).collect::<Vec<_>>())) {
        policy.allow(path, Access::Read);
    }
    Ok((Sandbox::new(User::for_backups().as_ref(), Some(&policy))?, None))
}

/// A share is trusted as little as a pool. A rule for a link on it would grant what the link leads to, and a rule for a
/// directory grants the devices in it.
fn allow_directory(policy: &mut Policy, directory: &Path, creates: bool) -> io::Result<Option<OwnedFd>> {
    pool_fs::register(directory);
    if creates {
        pool_fs::create_dir_all(directory, 0o777)?;
    }
    let mount = match pool_fs::can_get_devices(directory) {
        Ok(true) => Some(pool_fs::open_without_devices(directory)?),
        Ok(false) => None,
        Err(error) if pool_fs::is_refusal(&error) => return Err(error),
        // The worker gets no rule, and reports a directory that it cannot open.
        Err(_) => return Ok(None),
    };
    policy.allow(directory, Access::WriteDirectory);
    Ok(mount)
}
