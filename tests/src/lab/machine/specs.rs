//! Basic specifications for tests, and requests that every test guest supports.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::qga::{ExecExit, GuestExec};
use plasmavmc_types::{
    BackingImage, DirectBoot, Disk, DiskFormat, DiskLocation, ShortName, VmName, VmSpec, VmSpecFields,
};

use super::guest_dir;

/// How long a booting guest may print nothing on its console: under TCG, on a busy machine.
const CONSOLE_IDLE_TIMEOUT: Duration = Duration::from_secs(180);
/// The limit for a boot with console output.
const BOOT_TIMEOUT: Duration = Duration::from_secs(600);
/// The size that `cargo xtask guest-image debian` uses.
const DEBIAN_DISK_MB: u64 = 3129;
const AGENT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The micro guest. Its init reads its tasks from the extra kernel arguments.
pub fn micro_spec(name: &str, kernel_args: &str, change: impl FnOnce(&mut VmSpecFields)) -> Result<VmSpec> {
    direct_boot_spec("micro", name, kernel_args, 256, change)
}

/// The debian guest, on a clone of its disk, with extra kernel arguments.
pub fn debian_spec(name: &str, clone: &Path, kernel_args: &str) -> Result<VmSpec> {
    let mut root = disk("root", clone, DiskFormat::Qcow2, DEBIAN_DISK_MB)?;
    let location = DiskLocation::File { path: debian_disk()? };
    root.backing.push(BackingImage {
        location,
        format: DiskFormat::Qcow2,
    });
    direct_boot_spec("debian", name, kernel_args, 512, |fields| fields.disks.push(root))
}

/// The base disk of debian guests. No test writes to it.
pub fn debian_disk() -> Result<PathBuf> {
    Ok(guest_dir("debian")?.join("disk.qcow2"))
}

fn direct_boot_spec(
    image: &str,
    name: &str,
    kernel_args: &str,
    memory_mb: u64,
    change: impl FnOnce(&mut VmSpecFields),
) -> Result<VmSpec> {
    let directory = guest_dir(image)?;
    let own = std::fs::read_to_string(directory.join("cmdline")).context("reading the guest's command line")?;
    let mut fields = VmSpecFields::new(VmName::new(name)?, 1, memory_mb);
    fields.direct_boot = Some(DirectBoot {
        kernel: directory.join("kernel"),
        initrd: Some(directory.join("initrd")),
        cmdline: format!("{} {kernel_args}", own.trim()).trim().to_owned(),
    });
    change(&mut fields);
    Ok(VmSpec::new(fields)?)
}

/// A VM that never executes, with the least memory that QEMU accepts.
pub fn paused_spec(name: &str) -> Result<VmSpec> {
    Ok(VmSpec::new(VmSpecFields::new(VmName::new(name)?, 1, 16))?)
}

/// A disk on a file of this host.
pub fn disk(name: &str, path: &Path, format: DiskFormat, size_mb: u64) -> Result<Disk> {
    let location = DiskLocation::File { path: path.to_owned() };
    let mut disk = Disk::new(ShortName::new(name)?, location, size_mb);
    disk.format = format;
    Ok(disk)
}

/// Waits until the guest agent answers, as long as the console shows progress of the boot.
pub async fn wait_for_agent(machine: &Machine) -> Result<()> {
    let deadline = Instant::now() + BOOT_TIMEOUT;
    let (mut output, mut last_output_at) = (Vec::new(), Instant::now());
    loop {
        let Err(error) = machine.agent().ping(AGENT_TIMEOUT).await else {
            return Ok(());
        };
        let console = machine.channels().console.scrollback();
        if console != output {
            (output, last_output_at) = (console, Instant::now());
        }
        if last_output_at.elapsed() > CONSOLE_IDLE_TIMEOUT || Instant::now() > deadline {
            let output = String::from_utf8_lossy(&output);
            bail!(
                "{error}; silent for {:?}, the console said: {output}",
                last_output_at.elapsed()
            );
        }
        if machine.state().borrow().phase.is_gone() {
            bail!("it is gone: {:?}", machine.state().borrow());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the micro guest has loaded all drivers and started its tasks. Its agent answers earlier.
pub async fn wait_for_boot(machine: &Machine) -> Result<()> {
    wait_for_agent(machine).await?;
    // The loop runs in the guest, which would boot more slowly if it had to start a program for each poll.
    let wait = GuestExec::new("/bin/sh").args(["-c", "until [ -e /run/booted ]; do usleep 100000; done"]);
    let outcome = machine.agent().exec(&wait, CONSOLE_IDLE_TIMEOUT).await?;
    ensure!(
        outcome.end == ExecExit::Exited(0),
        "the guest does not finish booting: {outcome:?}"
    );
    Ok(())
}

/// An id that changes with every boot of a guest.
pub async fn boot_id(machine: &Machine) -> Result<String> {
    let cat = GuestExec::new("/bin/cat").args(["/proc/sys/kernel/random/boot_id"]);
    let outcome = machine.agent().exec(&cat, AGENT_TIMEOUT).await?;
    Ok(String::from_utf8(outcome.stdout.bytes)?.trim().to_owned())
}

/// The messages of the guest's kernel about its disk.
pub async fn disk_dmesg(machine: &Machine) -> Result<String> {
    let grep = GuestExec::new("/bin/sh").args(["-c", "dmesg | grep -F '(vda'"]);
    let outcome = machine.agent().exec(&grep, AGENT_TIMEOUT).await?;
    let output = String::from_utf8(outcome.stdout.bytes)?;
    ensure!(
        output.contains("mounted filesystem"),
        "it has mounted nothing: {output:?}"
    );
    Ok(output)
}

/// Whether kernel messages show that the file system needed recovery.
pub fn mentions_fs_recovery(output: &str) -> bool {
    ["recovery complete", "orphan", "recovering journal", "replay"]
        .iter()
        .any(|word| output.contains(word))
}
