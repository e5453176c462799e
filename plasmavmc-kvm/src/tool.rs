//! Runs qemu-img, storage daemons and swtpm in a sandbox.
//!
//! Unlike QEMU, they cannot take their files as descriptors. So the files of a VM, which have its id in their names, get
//! the group of that VM's tools, and images get a group that all tools have. Owners do not change, and other files do not
//! change at all. A tool that still could not open its files, as on NFS with root squash, keeps the server's user.
//! But the daemon of a replica, which may open its whole pool, does not start without a user of its own.
//!
//! Must never: keep the server's user because of a file that a confined program can have made or changed.

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use plasmavmc_sandbox::{Access, ChildSetup, IMAGES_GID, MAX_TASKS, Policy, Sandbox, User, vm_of_file};
use rustix::fs::{AtFlags, CWD, OFlags};
use rustix::process::Resource;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

use crate::cgroups;

const STORAGE_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_STDERR_BYTES: u64 = 16 << 10;
const IMAGE_PREFIX: &str = "image-";

/// The beginning of what a program has printed before it ended.
pub async fn read_stderr(errors: Option<impl AsyncRead + Unpin>) -> io::Result<String> {
    let mut bytes = Vec::new();
    if let Some(errors) = errors {
        errors.take(MAX_STDERR_BYTES).read_to_end(&mut bytes).await?;
    }
    Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
}

/// A program, and the files that it may open.
#[derive(Debug, Default)]
#[must_use]
pub struct Tool {
    program: PathBuf,
    files: Vec<(PathBuf, Access)>,
    /// Those of `files` that were made for this tool.
    own_files: Vec<PathBuf>,
    policy: Policy,
    setup: ChildSetup,
    uid: Option<u32>,
    is_urgent: bool,
}

impl Tool {
    /// A program that ends with the server.
    pub fn job(program: impl AsRef<Path>) -> Self {
        let mut tool = Self::service(program);
        tool.setup.is_job = true;
        tool
    }

    /// A program that a running VM depends on. It outlives the server.
    pub fn service(program: impl AsRef<Path>) -> Self {
        Self {
            program: resolve_program(program.as_ref()),
            ..Self::default()
        }
    }

    /// Gives a job the share of the processors that services have, because VMs wait for it.
    pub fn urgent(self, is_urgent: bool) -> Self {
        Self { is_urgent, ..self }
    }

    pub fn program(&self) -> &Path {
        &self.program
    }

    pub fn files<P: Into<PathBuf>>(mut self, paths: impl IntoIterator<Item = P>, access: Access) -> Self {
        self.files.extend(paths.into_iter().map(|path| (path.into(), access)));
        self
    }

    /// Adds a file that gets the tool's group whatever its name is.
    pub fn own_file(mut self, path: PathBuf, access: Access) -> Self {
        self.own_files.push(path.clone());
        self.files([path], access)
    }

    /// Allows a path as far as its permissions do.
    pub fn allow(mut self, path: impl Into<PathBuf>, access: Access) -> Self {
        self.policy.allow(path, access);
        self
    }

    pub fn with_network(mut self) -> Self {
        self.policy.has_network = true;
        self
    }

    /// Lets it connect to a pool of Ceph, if there is one.
    pub fn with_ceph(self, ceph: Option<&CephAccess>) -> Self {
        let Some(ceph) = ceph else { return self };
        let user = User::for_ceph(&ceph.config);
        let tool = self.with_network().uid(user.map(|user| user.uid));
        tool.own_file(ceph.config.clone(), Access::Read)
    }

    pub fn limit(mut self, resource: Resource, value: u64) -> Self {
        self.setup.limits.push((resource, value));
        self
    }

    /// Chooses the user. By default, it follows from the names of the files.
    pub fn uid(self, uid: Option<u32>) -> Self {
        Self { uid, ..self }
    }

    /// Returns the command, without arguments.
    pub async fn command(self) -> io::Result<Command> {
        tokio::time::timeout(STORAGE_TIMEOUT, tokio::task::spawn_blocking(|| self.prepare())).await??
    }

    fn prepare(mut self) -> io::Result<Command> {
        for (path, access) in &self.policy.paths {
            if *access == Access::Modify {
                crate::pool_fs::check_no_devices(path)?;
            }
        }
        let user = self.grant_files()?;
        if user.is_some() {
            self.setup.limits.push((Resource::Nproc, MAX_TASKS));
        }
        self.policy.paths.extend(self.files);
        self.policy.allow(installation(&self.program), Access::ReadDirectory);
        self.setup.sandbox = Some(Sandbox::new(user.as_ref(), Some(&self.policy))?);
        self.setup.cgroup = cgroups::membership_file(self.setup.is_job && !self.is_urgent)?;
        let mut command = Command::new(self.program);
        // Error messages are parsed, so they must be in English.
        command.env_clear().env("LC_ALL", "C").kill_on_drop(self.setup.is_job);
        self.setup.apply_to(command.as_std_mut());
        Ok(command)
    }

    /// Returns the tool's user. `None`: the host or the pool does not let it open its files.
    fn grant_files(&self) -> io::Result<Option<User>> {
        let vm = self.files.iter().find_map(|(path, _)| vm_of_file(path));
        let Some(user) = self.uid.map_or_else(|| User::for_tools(vm), User::with_id) else {
            return Ok(None);
        };
        for (path, _) in &self.files {
            // The trial below shows whether it has worked.
            if self.own_files.contains(path) || vm.is_some() && vm_of_file(path) == vm {
                let _ = share_with_group(path, user.gid);
            } else if is_pool_image(path) {
                let _ = share_with_group(path, IMAGES_GID);
            }
        }
        self.check_pool_separates_vms(user.gid)?;
        let qemu = vm.and_then(User::for_qemu).map(|qemu| qemu.uid);
        let is_confined = |uid: u32| uid == user.uid || Some(uid) == qemu;
        // swtpm makes the files in its directory, and on NFS a QEMU owns its disks.
        let is_controlled = |path: &Path| {
            self.own_files.iter().any(|own| path.parent() == Some(own.as_path()))
                || path.symlink_metadata().is_ok_and(|found| is_confined(found.uid()))
        };
        let (controlled, others): (Vec<&(PathBuf, Access)>, Vec<_>) =
            self.files.iter().partition(|(path, _)| is_controlled(path));
        let pool_admits = || {
            can_open(&self.program, Access::Read)
                && others.iter().all(|(path, access)| can_open(path, *access))
                && controlled.iter().all(|(path, _)| can_reach(path))
        };
        if !user.passes(pool_admits) {
            self.check_may_run_as_root(&user)?;
            return Ok(None);
        }
        for (path, access) in controlled {
            if !user.passes(|| can_open(path, *access)) {
                let problem = format!(
                    "its user may not open {}, and it does not run as root instead: a program that was taken over may \
                     have changed that file. Check it, and then remove it or make it writable (chmod 660)",
                    path.display()
                );
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, problem));
            }
        }
        Ok(Some(user))
    }

    fn opens_pool(&self) -> bool {
        self.policy.paths.iter().any(|(_, access)| *access == Access::Modify)
    }

    /// As root, a tool that may open a whole pool could write to the disks of other VMs. `user` lacks one of its files.
    fn check_may_run_as_root(&self, user: &User) -> io::Result<()> {
        if !self.opens_pool() {
            return Ok(());
        }
        let closed = self
            .files
            .iter()
            .find(|(path, access)| !user.passes(|| can_open(path, *access)));
        let path = closed.map_or(&self.program, |(path, _)| path);
        let problem = format!(
            "its user may not open {}, and as root it could write to the disks of other VMs. Let other users enter the \
             directories above that file (chmod o+x). If it is an image, let them read it (chmod o+r)",
            path.display()
        );
        Err(io::Error::new(io::ErrorKind::PermissionDenied, problem))
    }

    /// Only file permissions keep a tool that may open a whole pool from the disks of other VMs. If the pool has not
    /// taken the group, the tool would run as root, or as the one user that the share gives to everybody.
    fn check_pool_separates_vms(&self, gid: u32) -> io::Result<()> {
        let lacks_group = |(path, access): &(PathBuf, Access)| {
            *access == Access::Write
                && vm_of_file(path).is_some()
                && path.symlink_metadata().is_ok_and(|found| found.gid() != gid)
        };
        if self.opens_pool() && self.files.iter().any(lacks_group) {
            let problem = "files in this pool cannot change their group, so the daemon of a replica could write to the \
                           disks of other VMs. Export the share with no_root_squash, or use a pool on a local drive";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, problem));
        }
        Ok(())
    }
}

/// Whether the directories above a file can be entered, whatever its own permissions are.
fn can_reach(path: &Path) -> bool {
    rustix::fs::lstat(path).err() != Some(rustix::io::Errno::ACCESS)
}

/// Whether tools can run as unprivileged users in a pool. May hang with its storage.
pub fn supports_unprivileged_tools(pool: &Path) -> io::Result<bool> {
    let directory = crate::pool_fs::pin(pool)?;
    let probe = tempfile::Builder::new()
        .prefix(&plasmavmc_types::FileKind::Temporary.name("", ""))
        .tempfile_in(&directory)?;
    Ok(Tool::job("qemu-img")
        .own_file(pool.join(probe.path().file_name().unwrap_or_default()), Access::Write)
        .grant_files()?
        .is_some())
}

/// How a program connects to a pool of Ceph.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CephAccess {
    pub pool: String,
    pub user: String,
    /// A configuration file with the monitors and the key.
    pub config: PathBuf,
}

fn is_pool_image(path: &Path) -> bool {
    let digest = path
        .file_name()
        .and_then(|name| name.to_str()?.strip_prefix(IMAGE_PREFIX));
    digest.is_some_and(|digest| digest.len() >= 16 && digest.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Gives a group the permissions of the owner. Follows no link, because swtpm can create files.
fn share_with_group(path: &Path, gid: u32) -> io::Result<()> {
    let file = crate::pool_fs::open_with(path, OFlags::PATH | OFlags::NOFOLLOW, 0)?;
    let found = file.metadata()?;
    let mode = (found.mode() & 0o707) | ((found.mode() & 0o700) >> 3);
    if (found.is_file() || found.is_dir()) && (found.gid(), found.mode() & 0o777) != (gid, mode) {
        let opened = format!("/proc/self/fd/{}", file.as_raw_fd());
        chown(&opened, None, Some(gid))?;
        fs::set_permissions(opened, Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// Only a denial counts. The tool reports any other problem itself.
pub(crate) fn can_open(path: &Path, access: Access) -> bool {
    let mut needed = rustix::fs::Access::READ_OK;
    let writes = matches!(
        access,
        Access::Write | Access::WriteDirectory | Access::WriteFlatDirectory
    );
    needed.set(rustix::fs::Access::WRITE_OK, writes);
    rustix::fs::accessat(CWD, path, needed, AtFlags::EACCESS) != Err(rustix::io::Errno::ACCESS)
}

/// The prefix with the libraries and firmware of a QEMU program, or else the program alone.
pub(crate) fn installation(program: &Path) -> PathBuf {
    let program = program.canonicalize().unwrap_or_else(|_| program.to_owned());
    let prefix = program
        .ancestors()
        .nth(2)
        .filter(|prefix| prefix.join("share/qemu").is_dir());
    prefix.unwrap_or(&program).to_owned()
}

/// Resolves a program name without a directory through `PATH`. Returns it unchanged if it is not found.
pub(crate) fn resolve_program(program: &Path) -> PathBuf {
    if program.components().count() > 1 {
        return std::path::absolute(program).unwrap_or_else(|_| program.to_owned());
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut found = std::env::split_paths(&path).map(|directory| directory.join(program));
    found.find(|path| path.is_file()).unwrap_or_else(|| program.to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[tokio::test]
    async fn a_tool_gets_its_own_file_and_nothing_else_also_as_the_servers_user() {
        let script = r#"open my $own, '+<', $ARGV[0] or die "own: $!"; chmod 04777, $own;
            die 'other' if open my $other, '<', $ARGV[1]; die 'socket' if socket my $socket, 2, 1, 0; die 'fork' if defined fork; print $<"#;
        for (mode, has_own_user) in [(0o711, plasmavmc_sandbox::can_switch_users()), (0o700, false)] {
            let pool = tempfile::tempdir().unwrap();
            fs::set_permissions(&pool, Permissions::from_mode(mode)).unwrap();
            let [own, other] = [1, 2].map(|vm| pool.path().join(format!("disk.{}", uuid::Uuid::from_u128(vm))));
            File::create(&own).unwrap();
            if plasmavmc_sandbox::has_landlock() {
                File::create(&other).unwrap();
            }
            let mut perl = Tool::job("perl").files([&own], Access::Write).command().await.unwrap();
            let output = perl.args(["-e", script]).args([&own, &other]).output().await.unwrap();
            assert!(output.status.success(), "{output:?}");
            assert_eq!(
                output.stdout != rustix::process::getuid().as_raw().to_string().as_bytes(),
                has_own_user
            );
            assert_eq!(own.metadata().unwrap().mode() & 0o4002, 0);
        }
    }

    #[test]
    fn a_tool_that_may_open_its_whole_pool_is_refused_if_root_is_squashed() {
        // This user cannot change the group of a file, just like root on such a share.
        let Some(squashed) = User::for_backups() else { return };
        let pool = tempfile::tempdir().unwrap();
        fs::set_permissions(&pool, Permissions::from_mode(0o711)).unwrap();
        let disk = pool.path().join(format!("disk.{}", uuid::Uuid::from_u128(1)));
        File::create(&disk).unwrap();
        let job = || Tool::job("perl").files([&disk], Access::Write);
        let replica = || job().allow(pool.path(), Access::Modify).grant_files();
        assert!(squashed.passes(|| job().grant_files().is_ok()));
        assert!(squashed.passes(|| replica().is_err_and(|error| error.to_string().contains("no_root_squash"))));
        assert!(replica().unwrap().is_some());
    }

    #[test]
    fn a_tool_that_may_open_its_whole_pool_never_runs_as_root() {
        if !plasmavmc_sandbox::can_switch_users() {
            return;
        }
        let pool = tempfile::tempdir().unwrap();
        let disk = pool.path().join(format!("disk.{}", uuid::Uuid::from_u128(1)));
        let image = pool.path().join("base.raw");
        for file in [&disk, &image] {
            File::create(file).unwrap();
        }
        for (pool_mode, image_mode, closed) in [
            (0o700, 0o644, Some(&disk)),
            (0o711, 0o600, Some(&image)),
            (0o711, 0o644, None),
        ] {
            fs::set_permissions(&pool, Permissions::from_mode(pool_mode)).unwrap();
            fs::set_permissions(&image, Permissions::from_mode(image_mode)).unwrap();
            let tool = Tool::job("perl")
                .files([&disk], Access::Write)
                .files([&image], Access::Read);
            let granted = tool.allow(pool.path(), Access::Modify).grant_files();
            if let Some(path) = closed {
                let error = granted.unwrap_err().to_string();
                assert!(error.contains(path.to_str().unwrap()), "{error}");
            } else {
                assert!(granted.unwrap().is_some());
            }
        }
    }

    #[tokio::test]
    async fn a_tool_with_a_user_of_its_own_has_a_limit_of_processes() {
        let mut bash = Tool::job("bash").command().await.unwrap();
        let output = bash.args(["--norc", "-c", "ulimit -H -u"]).output().await.unwrap();
        let is_limited = String::from_utf8_lossy(&output.stdout).trim() == MAX_TASKS.to_string();
        assert!(is_limited || !plasmavmc_sandbox::can_switch_users(), "{output:?}");
    }

    #[tokio::test]
    async fn a_program_with_the_network_gets_no_socket_that_hides_its_user_from_the_firewall() {
        let mut perl = Tool::job("perl").with_network().command().await.unwrap();
        // TCP, and SMC as a family and as a protocol. 38 is ENOSYS.
        let script = "print socket(S, $$_[0], 1, $$_[1]) ? 0 : $! + 0, ' ' for [2, 0], [43, 0], [2, 256]";
        let output = perl.args(["-e", script]).output().await.unwrap();
        assert_eq!(output.stdout, b"0 38 38 ", "{output:?}");
    }

    #[test]
    fn each_ceph_pool_has_a_user_of_its_own() {
        let uid = |pool: &str| {
            let access = CephAccess {
                pool: "vms".to_owned(),
                user: "plasmavmc".to_owned(),
                config: format!("/pools/{pool}/ceph.conf").into(),
            };
            Tool::job("rbd").with_ceph(Some(&access)).uid
        };
        assert_eq!(uid("fast") != uid("bulk"), plasmavmc_sandbox::can_switch_users());
    }

    #[tokio::test]
    async fn a_file_that_a_tool_has_locked_does_not_make_the_next_one_root() {
        let pool = tempfile::tempdir().unwrap();
        fs::set_permissions(&pool, Permissions::from_mode(0o711)).unwrap();
        let state = pool.path().join(format!("tpm.{}.state", uuid::Uuid::from_u128(1)));
        fs::create_dir(&state).unwrap();
        let tool = || Tool::job("perl").own_file(state.clone(), Access::Write);
        let locked = state.join("locked");
        let mut perl = tool().command().await.unwrap();
        perl.args(["-e", "umask 0777; open my $file, '>', $ARGV[0] or die $!"]);
        assert!(perl.arg(&locked).status().await.unwrap().success());
        let next = tool().own_file(locked, Access::Write).command().await;
        let is_refused = next.is_err_and(|error| error.to_string().contains("state/locked"));
        assert_eq!(is_refused, plasmavmc_sandbox::can_switch_users());
    }
}
