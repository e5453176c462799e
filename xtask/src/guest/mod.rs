//! `guest-image`: the guests that tests run, built from Debian packages and cached.
//!
//! ```text
//! target/guests/<kind>/          kernel, initrd, cmdline (what to boot it with), and `recipe`, the key it was
//!                                built for; micro: bzimage (the kernel packed, for UEFI); debian: disk.qcow2
//! target/guests/.build-XXXXXX/   a running build; renamed when complete, removed by the next one if killed
//! target/guests/.lock            held while building: two commands never build at once
//! ```
//!
//! A directory with the name of a kind must never be incomplete, even if this program is killed. Cached guests must
//! never need the network.

mod cpio;
mod debian;
mod kernel;
mod machine;
mod micro;
mod mirror;
mod modules;
mod recipe;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, bail};
use clap::ValueEnum;

use crate::checkout::{Checkout, Profile};
use crate::root::RootAccess;
use crate::setup::{self, ToolGroup};
use crate::step;

const BUILD_DIR_PREFIX: &str = ".build-";
const RECIPE_FILE: &str = "recipe";

/// The available guests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum GuestKind {
    /// Kernel and a small initramfs with busybox and the real qemu-ga: answers in seconds without KVM
    Micro,
    /// Debian 12 on a disk, with systemd, cloud-init, the guest agent and a SSH server (needs root to build)
    Debian,
    /// The packages that the examples of the documentation install in the debian guest
    Mirror,
    /// A host for `prove machines`, with Debian 13 (needs root to build)
    Host13,
    /// The same with Debian 12
    Host12,
}

impl GuestKind {
    fn name(self) -> &'static str {
        match self {
            GuestKind::Micro => "micro",
            GuestKind::Debian => "debian",
            GuestKind::Mirror => "mirror",
            GuestKind::Host13 => "host13",
            GuestKind::Host12 => "host12",
        }
    }

    fn cache_key(self) -> String {
        match self {
            GuestKind::Micro => micro::recipe(),
            GuestKind::Debian => debian::recipe(),
            GuestKind::Mirror => mirror::recipe(),
            GuestKind::Host13 | GuestKind::Host12 => machine::recipe(),
        }
        .cache_key()
    }

    fn files(self) -> &'static [&'static str] {
        match self {
            GuestKind::Micro => &["kernel", "bzimage", "initrd", "initrd-drivers", "cmdline"],
            GuestKind::Debian => &["kernel", "initrd", "cmdline", "disk.qcow2", debian::PACKAGE_LIST_FILE],
            GuestKind::Mirror => &["debian/Packages", "busybox"],
            GuestKind::Host13 | GuestKind::Host12 => &["kernel", "initrd", "disk.raw", "key"],
        }
    }

    fn build(self, guests: &Path, scratch: &Path, output: &Path) -> Result<()> {
        match self {
            GuestKind::Micro => micro::build(scratch, output),
            GuestKind::Debian => debian::build(scratch, output),
            GuestKind::Host13 => machine::build("trixie", scratch, output),
            GuestKind::Host12 => machine::build("bookworm", scratch, output),
            GuestKind::Mirror => mirror::build(scratch, output, &guests.join(GuestKind::Debian.name())),
        }
    }
}

/// Builds the guest of demonstrations and benchmarks, unless it is cached.
pub fn ensure_micro(checkout: &Checkout) -> Result<()> {
    ensure_built(checkout, GuestKind::Micro).map(drop)
}

/// Builds the guest whose disk is a whole distribution, unless it is cached.
pub fn ensure_debian(checkout: &Checkout) -> Result<()> {
    ensure_built(checkout, GuestKind::Debian).map(drop)
}

/// Builds the debian guest and the packages that it can install, unless they are cached.
pub fn ensure_mirror(checkout: &Checkout) -> Result<()> {
    ensure_built(checkout, GuestKind::Mirror).map(drop)
}

pub fn ensure_host(checkout: &Checkout) -> Result<()> {
    ensure_built(checkout, GuestKind::Host13).map(drop)
}

pub fn ensure_hosts(checkout: &Checkout) -> Result<()> {
    ensure_host(checkout)?;
    ensure_built(checkout, GuestKind::Host12).map(drop)
}

/// Builds the guest unless it is cached; the last line, on stdout, is its directory.
pub fn run(checkout: &Checkout, kind: GuestKind) -> Result<ExitCode> {
    let directory = ensure_built(checkout, kind)?;
    println!("{}", directory.display());
    Ok(ExitCode::SUCCESS)
}

fn ensure_built(checkout: &Checkout, kind: GuestKind) -> Result<PathBuf> {
    if cfg!(not(target_arch = "x86_64")) {
        bail!(
            "guests are built for x86_64 only, and this machine is {}",
            std::env::consts::ARCH
        );
    }
    if kind == GuestKind::Mirror {
        ensure_debian(checkout)?;
    }
    let guests = &checkout.guests_dir();
    let directory = guests.join(kind.name());
    let key = kind.cache_key();
    if is_cached(&directory, &key) {
        return Ok(directory);
    }
    std::fs::create_dir_all(guests).with_context(|| format!("cannot make {}", guests.display()))?;
    // debootstrap works in a chroot.
    if matches!(kind, GuestKind::Debian | GuestKind::Host13 | GuestKind::Host12)
        && RootAccess::require()? == RootAccess::Sudo
    {
        let mut xtask = Command::new(checkout.binary(Profile::Dev, "xtask"));
        xtask.args(["guest-image", kind.name()]);
        let mut xtask = RootAccess::Sudo.wrap_command(xtask);
        xtask.stdin(Stdio::null()).stdout(std::io::stderr());
        let build = |_: &_| step::run("build the guest as root", &mut xtask);
        return RootAccess::Sudo
            .with_ownership_restored(std::slice::from_ref(guests), build)
            .map(|()| directory);
    }
    let _only_builder = lock_cache(guests)?;
    // Another process may have built the guest while it held the lock.
    if is_cached(&directory, &key) {
        return Ok(directory);
    }
    remove_stale_builds(guests)?;
    setup::ensure_tools(checkout, ToolGroup::Guests)?;
    let begun = Instant::now();
    step::announce(&format!("build the {} guest (once; it is cached)", kind.name()));
    let build = tempfile::Builder::new()
        .prefix(BUILD_DIR_PREFIX)
        .tempdir_in(guests)
        .with_context(|| format!("cannot make a directory in {}", guests.display()))?;
    let (scratch, output) = (build.path().join("scratch"), build.path().join("output"));
    for new in [&scratch, &output] {
        std::fs::create_dir(new).with_context(|| format!("cannot make {}", new.display()))?;
    }
    kind.build(guests, &scratch, &output)?;
    for name in kind.files() {
        if !output.join(name).is_file() {
            bail!("the build of the {} guest made no {name}", kind.name());
        }
    }
    std::fs::write(output.join(RECIPE_FILE), &key).context("cannot write the recipe's key")?;
    install_build(&output, &directory, build.path())?;
    step::announce(&format!("built in {:.0} s", begun.elapsed().as_secs_f32()));
    Ok(directory)
}

/// The key is written last and moved together with the rest, so if it exists, the guest is complete.
fn is_cached(directory: &Path, key: &str) -> bool {
    std::fs::read_to_string(directory.join(RECIPE_FILE)).is_ok_and(|built_for| built_for == key)
}

fn lock_cache(guests: &Path) -> Result<File> {
    let path = guests.join(".lock");
    let file = File::create(&path).with_context(|| format!("cannot make {}", path.display()))?;
    if file.try_lock().is_err() {
        step::announce("wait for another build of guests");
        file.lock().with_context(|| format!("cannot lock {}", path.display()))?;
    }
    Ok(file)
}

/// Removes leftovers of killed builds. Must only be called with the lock held, because a running build looks the same.
fn remove_stale_builds(guests: &Path) -> Result<()> {
    for entry in std::fs::read_dir(guests).with_context(|| format!("cannot read {}", guests.display()))? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(BUILD_DIR_PREFIX) {
            std::fs::remove_dir_all(entry.path())
                .with_context(|| format!("cannot remove {}", entry.path().display()))?;
        }
    }
    Ok(())
}

/// A rename cannot replace a directory that is not empty, so the old one is moved away first. Between the two renames
/// there is no guest, and the next command would build one. There is never an incomplete guest.
fn install_build(output: &Path, directory: &Path, build: &Path) -> Result<()> {
    if directory.exists() {
        std::fs::rename(directory, build.join("replaced"))
            .with_context(|| format!("cannot replace {}", directory.display()))?;
    }
    std::fs::rename(output, directory).with_context(|| format!("cannot make {}", directory.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn complete(directory: &Path, key: &str) {
        std::fs::create_dir(directory).unwrap();
        std::fs::write(directory.join(RECIPE_FILE), key).unwrap();
    }

    #[test]
    fn a_guest_counts_only_for_the_recipe_it_was_built_for() {
        let guests = tempfile::tempdir().unwrap();
        let directory = guests.path().join("micro");
        assert!(!is_cached(&directory, "one"));
        complete(&directory, "one");
        assert!(is_cached(&directory, "one"));
        assert!(!is_cached(&directory, "two"));
    }

    #[test]
    fn a_new_guest_replaces_the_old_one_as_a_whole() {
        let guests = tempfile::tempdir().unwrap();
        let (directory, build) = (guests.path().join("micro"), guests.path().join(".build-1"));
        complete(&directory, "one");
        std::fs::write(directory.join("stale"), "").unwrap();
        std::fs::create_dir(&build).unwrap();
        complete(&build.join("output"), "two");
        install_build(&build.join("output"), &directory, &build).unwrap();
        assert!(is_cached(&directory, "two"));
        assert!(!directory.join("stale").exists());
    }

    #[test]
    fn what_a_killed_build_left_is_swept_and_nothing_else() {
        let guests = tempfile::tempdir().unwrap();
        complete(&guests.path().join("micro"), "one");
        complete(&guests.path().join(".build-killed"), "");
        remove_stale_builds(guests.path()).unwrap();
        assert!(guests.path().join("micro").exists());
        assert!(!guests.path().join(".build-killed").exists());
    }

    #[test]
    fn every_guest_has_a_key_of_its_own() {
        assert_ne!(GuestKind::Micro.cache_key(), GuestKind::Debian.cache_key());
    }
}
