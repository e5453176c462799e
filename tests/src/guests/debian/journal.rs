//! A kill leaves the root file system a journal to replay, and a graceful stop leaves none.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plasmavmc_kvm::machine::{Machine, QemuPhase};
use plasmavmc_types::{QemuExit, VmSpec};
use rustix::process::{Pid, Signal, kill_process};

use super::{AGENT_CALL_TIMEOUT, WITHOUT_CLOUD_INIT, exec_request, root_disk};
use crate::lab::cluster::run_tool;
use crate::lab::machine::{TestHost, debian_spec, disk_dmesg, mentions_fs_recovery, wait_for_agent};

const STOP_TIMEOUT: Duration = Duration::from_secs(120);
/// Where `cargo xtask guest-image debian` puts the superblock of the root file system, in bytes.
const SUPERBLOCK_OFFSET: u64 = (129 << 20) + 1024;
/// Writes to the root file system until the journal contains it, and continues in the background.
const WRITE_SCRIPT: &str =
    "echo kept > /root/kept && sync && (while :; do date >> /root/going-on; sync; done > /dev/null 2>&1 &)";

/// Whether the next mount has to replay the journal, according to the superblock. Another boot would take a minute to
/// say the same.
fn needs_recovery(disk: &Path, directory: &Path) -> Result<bool> {
    let copy = directory.join("superblock");
    let place = format!(
        "driver=raw,offset={SUPERBLOCK_OFFSET},size=1024,file.driver=qcow2,file.file.driver=file,file.file.filename={}",
        disk.display()
    );
    let copied = copy.display().to_string();
    let arguments = ["convert", "--image-opts", "-O", "raw", &place, &copied];
    run_tool("qemu-img", &arguments, directory)?;
    let superblock = std::fs::read(copy)?;
    ensure!(
        superblock.get(0x38..0x3a) == Some(&[0x53, 0xef][..]),
        "no ext4 at {SUPERBLOCK_OFFSET}"
    );
    // The third bit is `needs_recovery` of the features that a mount has to know.
    Ok(superblock.get(0x60).is_some_and(|features| features & 4 != 0))
}

pub async fn test_kill_versus_stop() -> Result<()> {
    let place = TestHost::new().await?;
    let disk = root_disk(&place).await?;
    let spec = debian_spec("debian", &disk, WITHOUT_CLOUD_INIT)?;

    let first = boot_guest(&place, &spec).await?;
    start_writes(&first).await?;
    let pid = Pid::from_raw(first.state().borrow().pid).context("it has no process")?;
    kill_process(pid, Signal::KILL)?;
    let mut state = first.state();
    let gone = state.wait_for(|state| state.phase.is_gone());
    tokio::time::timeout(AGENT_CALL_TIMEOUT, gone)
        .await
        .context("it is not gone")??;
    ensure!(needs_recovery(&disk, place.directory())?, "no journal after a kill");

    let second = boot_guest(&place, &spec).await?;
    let said = disk_dmesg(&second).await?;
    ensure!(mentions_fs_recovery(&said), "after a kill: {said}");
    let kept = second
        .agent()
        .exec(&exec_request("/bin/cat", &["/root/kept"]), AGENT_CALL_TIMEOUT)
        .await?;
    ensure!(
        kept.stdout.bytes == b"kept\n",
        "what was synced before the kill: {kept:?}"
    );
    start_writes(&second).await?;
    second.stop(STOP_TIMEOUT).await?;
    let phase = second.state().borrow().phase;
    ensure!(phase == QemuPhase::Gone(QemuExit::Stopped), "{phase:?}");
    ensure!(
        !needs_recovery(&disk, place.directory())?,
        "a journal after a graceful stop"
    );
    place.ensure_empty().await
}

async fn boot_guest(place: &TestHost, spec: &VmSpec) -> Result<Machine> {
    let machine = place.launch(spec.clone()).await?;
    machine.cont().await?;
    wait_for_agent(&machine).await?;
    Ok(machine)
}

async fn start_writes(machine: &Machine) -> Result<()> {
    machine
        .agent()
        .exec(&exec_request("/bin/sh", &["-c", WRITE_SCRIPT]), AGENT_CALL_TIMEOUT)
        .await?;
    Ok(())
}
