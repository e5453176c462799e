//! The debian guest: what people really run, with systemd, cloud-init, the guest agent and a SSH server.
//!
//! ```text
//!   disk   1 MiB: MBR of syslinux | 128 MiB: kernel and initrd, started by syslinux | the root file system
//! ```
//! The disk boots by itself, as an image of a publisher does; tests that are in a hurry pass it the kernel directly.
//!
//! debootstrap makes the tree, and `mkfs.ext4 -d` and mtools make the file systems, so no loop device is needed. debootstrap
//! mounts things inside the tree; it runs in namespaces of its own that end with it or with us, or a build
//! that was killed would leave a `/proc` in a folder that the next one removes. Must never leave a mount.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::recipe::Recipe;
use crate::setup::apt;
use crate::step;

/// The file beside the disk that lists its packages, in the format of dpkg.
pub const PACKAGE_LIST_FILE: &str = "installed";
pub const SUITE: &str = "bookworm";
const PACKAGES: &[&str] = &[
    "systemd-sysv",
    // Tells programs the name servers that the network has.
    "systemd-resolved",
    "udev",
    "dbus",
    "cloud-init",
    // Provides what python3-cryptography needs under a virtual name, which debootstrap does not resolve.
    "python3-cffi-backend",
    "qemu-guest-agent",
    "openssh-server",
    "sudo",
    // growpart and what it needs.
    "cloud-guest-utils",
    "fdisk",
    "netplan.io",
    "iproute2",
    "e2fsprogs",
    "linux-image-cloud-amd64",
];
/// Sparse; what is not used takes no room in the qcow2 file.
const ROOT_MB: u64 = 3000;
const BOOT_MB: u64 = 128;
/// Where the first partition begins.
const PARTITION_START_MB: u64 = 1;
const SECTORS_PER_MB: u64 = 2048;
/// The code that starts the active partition. The table of partitions follows it.
const MBR: &str = "/usr/lib/syslinux/mbr/mbr.bin";
/// Takes 13 seconds of the first boot where there is no KVM, for snapshots that no guest of ours has.
const MASKED_UNIT: &str = "etc/systemd/system/e2scrub_reap.service";
const ROOT_LABEL: &str = "plasma-root";
/// systemd prints each step, because tests give up on a guest whose console is silent for minutes.
const KERNEL_CMDLINE: &str = "root=LABEL=plasma-root ro console=ttyS0 quiet systemd.show_status=true nokaslr \
                            mitigations=off no5lvl tsc=reliable no_timer_check cryptomgr.notests audit=0 \
                            i8042.noaux i8042.nokbd";

/// Files of ours in the tree: where, and what.
const EXTRA_FILES: &[(&str, &str)] = &[
    (
        "etc/cloud/cloud.cfg.d/90_plasmavmc.cfg",
        include_str!("files/debian-datasource.cfg"),
    ),
    // Tests that let guests install packages play a mirror there.
    (
        "etc/apt/sources.list",
        "deb [trusted=yes] http://10.77.0.1:5000/debian ./\n",
    ),
    ("etc/fstab", "LABEL=plasma-root / ext4 errors=remount-ro 0 1\n"),
    ("etc/hostname", "debian\n"),
    // Empty: each VM makes its own at its first boot.
    ("etc/machine-id", ""),
    // Newer than the programs: nothing has to be rebuilt for them at the first boot.
    ("etc/.updated", ""),
    ("var/.updated", ""),
];

/// What must differ between VMs made of this disk, or is of no use in it.
const REMOVED_PATHS: &[&str] = &["var/cache/apt", "var/lib/apt/lists", "var/lib/cloud", "etc/resolv.conf"];

pub fn recipe() -> Recipe {
    let mut recipe = Recipe::new("debian");
    recipe.add_input("debian.rs", include_str!("debian.rs"));
    for (path, content) in EXTRA_FILES {
        recipe.add_input(path, content);
    }
    recipe
}

/// Builds the disk, its kernel and its initrd in `output`, with `scratch` for everything else.
pub fn build(scratch: &Path, output: &Path) -> Result<()> {
    let root = scratch.join("root");
    bootstrap(&root)?;
    step::announce("prepare the tree");
    for (path, content) in EXTRA_FILES {
        write_file(&root.join(path), content)?;
    }
    for path in REMOVED_PATHS {
        remove_path(&root.join(path))?;
    }
    remove_host_keys(&root.join("etc/ssh"))?;
    std::os::unix::fs::symlink("/dev/null", root.join(MASKED_UNIT))
        .with_context(|| format!("cannot mask {MASKED_UNIT}"))?;

    let boot = root.join("boot");
    // Left packed: the cloud kernel is packed for speed, not for size.
    copy_file(&newest_file(&boot, "vmlinuz-")?, &output.join("kernel"))?;
    copy_file(&newest_file(&boot, "initrd.img-")?, &output.join("initrd"))?;
    write_file(&output.join("cmdline"), KERNEL_CMDLINE)?;
    copy_file(&root.join("var/lib/dpkg/status"), &output.join(PACKAGE_LIST_FILE))?;
    make_disk(scratch, &root, output)
}

fn bootstrap(root: &Path) -> Result<()> {
    let mirror = apt::mirror()?;
    let mut command = Command::new("setpriv");
    command
        .args([
            "--pdeathsig",
            "KILL",
            "unshare",
            "--mount",
            "--pid",
            "--fork",
            "--kill-child",
        ])
        .args(["--mount-proc", "debootstrap", "--variant=minbase"])
        .arg(format!("--include={}", PACKAGES.join(",")))
        .arg(SUITE)
        .arg(root)
        .arg(&mirror)
        .env("DEBIAN_FRONTEND", "noninteractive")
        // Stdout belongs to results.
        .stdout(std::io::stderr());
    step::run(
        &format!("debootstrap {SUITE} from {mirror} (some minutes)"),
        &mut command,
    )
    .context("is the mirror within reach? The reason stands at the end of debootstrap's own output")
}

fn make_disk(scratch: &Path, root: &Path, output: &Path) -> Result<()> {
    let (raw, boot, system) = (
        scratch.join("disk.raw"),
        scratch.join("boot.raw"),
        scratch.join("root.raw"),
    );
    step::run(
        "make the file system",
        Command::new("mkfs.ext4")
            .args(["-q", "-F", "-L", ROOT_LABEL, "-d"])
            .arg(root)
            .arg(&system)
            .arg(format!("{ROOT_MB}M")),
    )?;
    make_boot_partition(scratch, output, &boot)?;
    let file = std::fs::File::create(&raw).with_context(|| format!("cannot make {}", raw.display()))?;
    file.set_len((PARTITION_START_MB + BOOT_MB + ROOT_MB) << 20)?;
    let table = scratch.join("partitions");
    let (start, size) = (PARTITION_START_MB * SECTORS_PER_MB, BOOT_MB * SECTORS_PER_MB);
    write_file(
        &table,
        &format!(
            "label: dos\nstart={start}, size={size}, type=c, bootable\nstart={}, type=83\n",
            start + size
        ),
    )?;
    let table = std::fs::File::open(&table)?;
    step::run(
        "divide the disk",
        Command::new("sfdisk").arg("--quiet").arg(&raw).stdin(table),
    )?;
    for (part, at_mb) in [
        (Path::new(MBR), 0),
        (boot.as_path(), PARTITION_START_MB),
        (system.as_path(), PARTITION_START_MB + BOOT_MB),
    ] {
        let mut dd = Command::new("dd");
        dd.arg(format!("if={}", part.display()))
            .arg(format!("of={}", raw.display()));
        dd.args(["bs=1M", "conv=sparse,notrunc", "status=none"])
            .arg(format!("seek={at_mb}"));
        step::run("fill the disk", &mut dd)?;
    }
    let disk = output.join("disk.qcow2");
    step::run(
        "make the disk",
        Command::new("qemu-img")
            .args(["convert", "-f", "raw", "-O", "qcow2"])
            .arg(&raw)
            .arg(disk),
    )
}

/// The partition from which the disk boots.
fn make_boot_partition(scratch: &Path, output: &Path, boot: &Path) -> Result<()> {
    let config = scratch.join("syslinux.cfg");
    write_file(
        &config,
        &format!("DEFAULT linux\nLABEL linux\nKERNEL kernel\nAPPEND initrd=initrd {KERNEL_CMDLINE}\n"),
    )?;
    step::run(
        "make the boot partition",
        Command::new("mkfs.fat")
            .args(["-F", "32", "-n", "BOOT", "-h"])
            .arg((PARTITION_START_MB * SECTORS_PER_MB).to_string())
            .arg("-C")
            .arg(boot)
            .arg((BOOT_MB * 1024).to_string())
            .stdout(std::io::stderr()),
    )?;
    step::run(
        "fill the boot partition",
        Command::new("mcopy")
            .arg("-i")
            .arg(boot)
            .args([&config, &output.join("kernel"), &output.join("initrd")])
            .arg("::/"),
    )?;
    step::run("make it start", Command::new("syslinux").arg("--install").arg(boot))
}

fn newest_file(folder: &Path, prefix: &str) -> Result<PathBuf> {
    let entries = std::fs::read_dir(folder).with_context(|| format!("cannot read {}", folder.display()))?;
    entries
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| {
            path.file_name()
                .is_some_and(|name| name.to_string_lossy().starts_with(prefix))
        })
        .max()
        .with_context(|| format!("linux-image-cloud-amd64 brought no {prefix}* into {}", folder.display()))
}

fn remove_host_keys(folder: &Path) -> Result<()> {
    for entry in std::fs::read_dir(folder).with_context(|| format!("cannot read {}", folder.display()))? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("ssh_host_") {
            remove_path(&entry.path())?;
        }
    }
    Ok(())
}

/// Removes a file, a link or a whole folder, if it is there. Never what a link leads to.
fn remove_path(path: &Path) -> Result<()> {
    let Ok(found) = path.symlink_metadata() else {
        return Ok(());
    };
    let removed = if found.is_dir() {
        std::fs::remove_dir_all(path)
    } else {
        std::fs::remove_file(path)
    };
    removed.with_context(|| format!("cannot remove {}", path.display()))
}

fn write_file(path: &Path, content: &str) -> Result<()> {
    std::fs::write(path, content).with_context(|| format!("cannot write {}", path.display()))
}

fn copy_file(from: &Path, to: &Path) -> Result<()> {
    std::fs::copy(from, to).with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
    Ok(())
}
