//! The gate to the files of pools, against a pool that plants links, devices and pipes.

use std::fs::{self, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use plasmavmc_guard::wire::{InheritedFile, OpenMode};
use plasmavmc_kvm::pool_fs;
use plasmavmc_kvm::tool::Tool;
use plasmavmc_kvm::tpm::Tpm;
use plasmavmc_sandbox::Access;
use rustix::fs::{CWD, FileType, Mode, OFlags, RenameFlags, inotify};

const SECRET: &str = "of the host";

/// A pool with the file `own`, the link `link` to a file of the host, and the link `directory` to its directory.
struct Host(tempfile::TempDir);

impl Host {
    /// This process does not know yet that it is a pool.
    fn unregistered() -> Self {
        let host = Self(tempfile::tempdir().unwrap());
        for directory in ["pool", "etc"] {
            fs::create_dir(host.path(directory)).unwrap();
        }
        fs::write(host.path("etc/secret"), SECRET).unwrap();
        fs::set_permissions(host.path("etc/secret"), Permissions::from_mode(0o600)).unwrap();
        fs::write(host.path("pool/own"), "own").unwrap();
        symlink(host.path("etc/secret"), host.path("pool/link")).unwrap();
        symlink("../etc", host.path("pool/directory")).unwrap();
        host
    }

    fn new() -> Self {
        let host = Self::unregistered();
        pool_fs::register(&host.path("pool"));
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    #[track_caller]
    fn check_refused<T>(&self, outcome: io::Result<T>, name: &str) {
        let Err(error) = outcome else {
            panic!("{name} was accepted");
        };
        let names_it = error.to_string().contains(self.path(name).to_str().unwrap());
        assert!(pool_fs::is_refusal(&error) && names_it, "{name}: {error}");
        let secret = self.path("etc/secret");
        assert_eq!(fs::read_dir(self.path("etc")).unwrap().count(), 1);
        assert_eq!(secret.metadata().unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read_to_string(secret).unwrap(), SECRET);
    }
}

fn truncate(path: &Path) -> io::Result<fs::File> {
    pool_fs::open_with(path, OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC, 0o600)
}

#[test]
fn no_link_is_followed_and_no_pipe_is_opened() {
    let host = Host::new();
    symlink(host.path("etc/new"), host.path("pool/dangling")).unwrap();
    rustix::fs::mknodat(CWD, host.path("pool/pipe"), FileType::Fifo, Mode::RWXU, 0).unwrap();
    for (name, culprit) in [
        ("pool/link", "pool/link"),
        ("pool/dangling", "pool/dangling"),
        ("pool/pipe", "pool/pipe"),
        ("pool/directory", "pool/directory"),
        ("pool/directory/secret", "pool/directory"),
        ("pool/../etc/secret", "pool/.."),
    ] {
        let path = host.path(name);
        host.check_refused(pool_fs::read(&path), culprit);
        host.check_refused(truncate(&path), culprit);
        host.check_refused(pool_fs::metadata(&path), culprit);
        host.check_refused(pool_fs::set_permissions(&path, Permissions::from_mode(0o777)), culprit);
        host.check_refused(pool_fs::create_dir_all(&path, 0o700), culprit);
        host.check_refused(pool_fs::read_dir(&path), culprit);
    }
}

#[test]
fn nothing_is_created_renamed_or_removed_below_a_link() {
    let host = Host::new();
    let [own, secret, new] = ["pool/own", "pool/directory/secret", "pool/directory/new"].map(|name| host.path(name));
    for outcome in [
        pool_fs::create_new(&new, 0o600).map(drop),
        pool_fs::create_dir(&new, 0o700),
        pool_fs::remove_file(&secret),
        pool_fs::remove_dir(&secret),
        pool_fs::remove_dir_all(&secret),
        pool_fs::rename(&own, &secret),
        pool_fs::rename(&secret, &own),
        pool_fs::rename_no_replace(&own, &new),
        pool_fs::hard_link(&own, &new),
        pool_fs::hard_link(&secret, host.path("pool/new")),
    ] {
        host.check_refused(outcome, "pool/directory");
    }
    // The links themselves can be removed.
    pool_fs::remove_dir_all(host.path("pool/directory")).unwrap();
    pool_fs::remove_file(host.path("pool/link")).unwrap();
    assert_eq!(fs::read_dir(host.path("pool")).unwrap().count(), 1);
    assert_eq!(fs::read_to_string(host.path("etc/secret")).unwrap(), SECRET);
}

/// Files with random names, such as uploads and unfinished claims, are created and published in these ways.
#[test]
fn a_link_with_the_name_of_a_new_file_is_refused_or_replaced() {
    let host = Host::new();
    symlink(host.path("etc/new"), host.path("pool/dangling")).unwrap();
    let own = host.path("pool/own");
    for link in ["pool/link", "pool/dangling", "pool/directory"].map(|name| host.path(name)) {
        for outcome in [
            pool_fs::create_new(&link, 0o600).map(drop),
            pool_fs::create_dir(&link, 0o700),
            pool_fs::hard_link(&own, &link),
            pool_fs::rename_no_replace(&own, &link),
        ] {
            assert_eq!(outcome.unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        }
        pool_fs::rename(&own, &link).unwrap();
        assert!(link.symlink_metadata().unwrap().is_file());
        fs::write(&own, "own").unwrap();
    }
    assert_eq!(fs::read_dir(host.path("etc")).unwrap().count(), 1);
    assert_eq!(fs::read_to_string(host.path("etc/secret")).unwrap(), SECRET);
}

#[test]
fn a_tree_is_removed_without_following_links_unless_it_is_too_deep() {
    let host = Host::new();
    let top = host.path("pool/tree");
    fs::create_dir_all(top.join("d/".repeat(100))).unwrap();
    host.check_refused(pool_fs::remove_dir_all(&top), "pool/tree");

    fs::remove_dir_all(top.join("d/d/d")).unwrap();
    fs::write(top.join("d/file"), "").unwrap();
    symlink(host.path("etc"), top.join("d/d/link")).unwrap();
    pool_fs::remove_dir_all(&top).unwrap();
    let again = pool_fs::remove_dir_all(&top);
    assert_eq!(again.map_err(|error| error.kind()), Err(io::ErrorKind::NotFound));
    assert_eq!(fs::read_to_string(host.path("etc/secret")).unwrap(), SECRET);
}

#[test]
fn a_link_that_is_swapped_in_at_any_moment_is_never_followed() {
    let host = Host::new();
    let (own, link) = (host.path("pool/own"), host.path("pool/link"));
    let is_done = AtomicBool::new(false);
    let (mut opened, mut refused, mut leaked) = (0, 0, 0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                rustix::fs::renameat_with(CWD, &own, CWD, &link, RenameFlags::EXCHANGE).unwrap();
            }
        });
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(30);
        while (opened < 2000 || refused < 2000) && leaked == 0 && std::time::Instant::now() < deadline {
            match pool_fs::read_to_string(&own) {
                Ok(text) if text == SECRET => leaked += 1,
                Ok(_) => opened += 1,
                Err(_) => refused += 1,
            }
        }
        is_done.store(true, Ordering::Relaxed);
    });
    assert!(leaked == 0 && opened > 0 && refused > 0, "{leaked} {opened} {refused}");
}

#[test]
fn a_pool_may_be_configured_through_links() {
    let host = Host::unregistered();
    symlink("pool", host.path("relative")).unwrap();
    symlink(host.path("relative"), host.path("configured")).unwrap();
    pool_fs::register(&host.path("configured"));
    let directory = host.path("configured/a/b");
    pool_fs::create_dir_all(&directory, 0o700).unwrap();
    truncate(&directory.join("new")).unwrap();
    let listed = pool_fs::read_dir(&directory).unwrap();
    let listed: Vec<PathBuf> = listed.map(|entry| entry.unwrap().path()).collect();
    assert_eq!(listed, [directory.join("new")]);
    assert!(host.path("pool/a/b/new").is_file());
    host.check_refused(pool_fs::open(host.path("configured/link")), "configured/link");
    // Outside of pools, links are followed.
    assert_eq!(pool_fs::read_to_string(host.path("relative/link")).unwrap(), SECRET);
}

#[test]
fn a_huge_file_is_not_read_into_memory() {
    let host = Host::new();
    truncate(&host.path("pool/own")).unwrap().set_len(1 << 30).unwrap();
    host.check_refused(pool_fs::read(host.path("pool/own")), "pool/own");
}

#[test]
fn the_guard_gives_qemu_no_file_through_a_link() {
    let host = Host::unregistered();
    let mode = OpenMode::Disk {
        write: true,
        direct: false,
        pool_depth: Some(1),
    };
    let refused = InheritedFile(host.path("pool/link"), mode).open();
    host.check_refused(refused, "pool/link");
    let mut own = fs::File::from(InheritedFile(host.path("pool/own"), mode).open().unwrap());
    let mut text = String::new();
    own.read_to_string(&mut text).unwrap();
    assert_eq!(text, "own");
}

#[test]
fn a_kernel_on_a_share_that_is_no_pool_is_not_opened_through_a_link() {
    let host = Host::unregistered();
    let share = host.path("share");
    fs::create_dir(&share).unwrap();
    let mut mount = Command::new("bindfs");
    mount.arg("--no-allow-other").arg(host.path("pool")).arg(&share);
    assert!(mount.status().unwrap().success());
    let open = |name: &str| InheritedFile(host.path(name), OpenMode::Reopen).open().map(drop);
    let [linked, own, local] = ["share/link", "share/own", "pool/link"].map(open);
    let unmounted = Command::new("fusermount").arg("-uz").arg(&share).status();
    assert!(unmounted.unwrap().success());
    host.check_refused(linked, "share/link");
    assert!(own.is_ok() && local.is_ok(), "{own:?}, {local:?}");
}

#[tokio::test]
async fn a_share_without_nodev_is_refused_where_its_devices_would_work() {
    // Only root can mount with `dev`.
    if !plasmavmc_sandbox::can_switch_users() {
        return;
    }
    let host = Host::unregistered();
    let share = host.path("share");
    fs::create_dir(&share).unwrap();
    let open_without_the_right_to_mount = || {
        let mut sets = rustix::thread::capabilities(None).unwrap();
        sets.effective.remove(rustix::thread::CapabilitySet::SYS_ADMIN);
        rustix::thread::set_capabilities(None, sets).unwrap();
        pool_fs::open_without_devices(&share).map(drop)
    };
    for (option, is_refused) in [("dev", true), ("nodev", false)] {
        let mut mount = Command::new("bindfs");
        mount.args(["-o", option]).arg(host.path("pool")).arg(&share);
        assert!(mount.status().unwrap().success());
        let replica = Tool::job("perl").allow(&share, Access::Modify).command().await;
        let opened = std::thread::scope(|scope| scope.spawn(open_without_the_right_to_mount).join());
        let unmounted = Command::new("fusermount").arg("-uz").arg(&share).status();
        assert!(unmounted.unwrap().success());
        for outcome in [replica.map(drop), opened.unwrap()] {
            let says_why = outcome.map_err(|error| error.to_string().contains("Add nodev"));
            assert_eq!(says_why, if is_refused { Err(true) } else { Ok(()) }, "{option}");
        }
    }
}

#[tokio::test]
async fn no_tpm_starts_in_a_directory_with_a_pipe() {
    let host = Host::new();
    fs::create_dir(host.path("pool/tpm")).unwrap();
    let pipe = host.path("pool/tpm/tpm2-00.permall");
    rustix::fs::mknodat(CWD, &pipe, FileType::Fifo, Mode::RWXU, 0).unwrap();
    let refused = Tpm::start(&host.path("pool/tpm")).await.unwrap_err().to_string();
    assert!(refused.contains(pipe.to_str().unwrap()), "{refused}");
}

#[tokio::test]
async fn a_running_tpm_opens_no_device_that_appears_in_its_directory() {
    const CMD_INIT: [u8; 8] = [0, 0, 0, 2, 0, 0, 0, 0];
    // Only root can make devices and mounts.
    if !plasmavmc_sandbox::can_switch_users() {
        return;
    }
    let host = Host::new();
    fs::create_dir(host.path("pool/tpm")).unwrap();
    let tpm = Tpm::start(&host.path("pool/tpm")).await.unwrap();
    // swtpm writes its state under this name first.
    let (device, null) = (host.path("pool/tpm/TMP2-00.permall"), rustix::fs::makedev(1, 3));
    rustix::fs::mknodat(CWD, &device, FileType::CharacterDevice, Mode::RWXU, null).unwrap();
    fs::set_permissions(&device, Permissions::from_mode(0o666)).unwrap();
    let witness = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK).unwrap();
    inotify::add_watch(&witness, &device, inotify::WatchFlags::OPEN).unwrap();

    let mut control = UnixStream::from(tpm.as_fd().try_clone_to_owned().unwrap());
    let timeout = std::time::Duration::from_secs(30);
    control.set_read_timeout(Some(timeout)).unwrap();
    control.write_all(&CMD_INIT).unwrap();
    control.read_exact(&mut [0; 4]).unwrap();
    let seen = fs::File::from(witness).read(&mut [0; 256]);
    assert_eq!(seen.map_err(|error| error.kind()), Err(io::ErrorKind::WouldBlock));
    assert!(!host.path("pool/tpm/tpm2-00.permall").exists(), "it used another name");
}

#[tokio::test]
async fn a_tool_gets_no_rule_and_no_group_for_what_a_link_leads_to() {
    let host = Host::new();
    for (name, culprit) in [("pool/link", "pool/link"), ("pool/directory/secret", "pool/directory")] {
        let tool = Tool::job("cat").own_file(host.path(name), Access::Write);
        host.check_refused(tool.command().await, culprit);
    }
}

#[tokio::test]
async fn a_tool_gets_no_rule_for_a_directory_in_place_of_its_file() {
    let host = Host::new();
    fs::create_dir(host.path("pool/image")).unwrap();
    for access in [Access::Read, Access::Write] {
        let tool = Tool::job("cat").allow(host.path("pool/image"), access);
        host.check_refused(tool.command().await, "pool/image");
    }
    let tool = Tool::job("cat").allow(host.path("pool/image"), Access::ReadDirectory);
    assert!(tool.command().await.is_ok());
}
