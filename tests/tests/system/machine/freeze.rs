//! A file system inside a guest: a freeze must stop its writes, and the test checks the state in which it is left.
//!
//! There are two sources: the messages of the guest's kernel when it mounts the disk, and the superblock in the host's
//! file while the disk is not mounted.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plasmavmc_kvm::channel::{ConsoleChunk, ConsoleWatcher};
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::qga::{QgaClient, QgaError};
use plasmavmc_tests::lab::machine::{TestHost, disk, disk_dmesg, mentions_fs_recovery, micro_spec, wait_for_boot};
use plasmavmc_types::{DiskFormat, VmSpec};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{SOON, STOP, at_a_place, cause, exec, until, words};

const DISK_MB: u64 = 32;
/// The limit for lines under TCG on a busy machine.
const LINES: Duration = Duration::from_secs(90);
/// How many lines the guest prints while its file system is frozen.
const TICKS: u32 = 15;

fn ext4(place: &TestHost) -> Result<PathBuf> {
    let path = place.directory().join("data.raw");
    std::fs::File::create(&path)?.set_len(DISK_MB * 1024 * 1024)?;
    let made = Command::new("mkfs.ext4").args(["-q", "-F"]).arg(&path).output();
    let made = made.context("running mkfs.ext4 (Debian package e2fsprogs)")?;
    ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    Ok(path)
}

fn with_data(name: &str, data: &Path) -> Result<VmSpec> {
    let data = disk("data", data, DiskFormat::Raw, DISK_MB)?;
    micro_spec(name, "", |fields| fields.disks.push(data))
}

/// Whether the next mount has to replay the journal, according to the superblock.
fn needs_recovery(data: &Path) -> Result<bool> {
    let output = Command::new("dumpe2fs").arg("-h").arg(data).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout)?;
    let features = text.lines().find(|line| line.starts_with("Filesystem features:"));
    Ok(features.context("no features")?.contains("needs_recovery"))
}

/// Reads the console line by line.
struct ConsoleLines {
    watcher: ConsoleWatcher,
    rest: Vec<u8>,
}

impl ConsoleLines {
    fn of(machine: &Machine) -> Self {
        Self {
            watcher: machine.channels().console.watch(),
            rest: Vec::new(),
        }
    }

    async fn next(&mut self) -> Result<String> {
        loop {
            if let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.rest.drain(..=end).collect();
                return Ok(String::from_utf8_lossy(&line).trim().to_owned());
            }
            let watched = tokio::time::timeout(LINES, self.watcher.next()).await;
            match watched.context("the console is silent")?.context("the console ended")? {
                ConsoleChunk::Bytes(bytes) => self.rest.extend(bytes),
                ConsoleChunk::Missed { bytes } => anyhow::bail!("{bytes} bytes of the console were missed"),
            }
        }
    }

    /// Waits for this many lines that begin with `word`. Returns how many lines began with `other` meanwhile.
    async fn until(&mut self, word: &str, times: u32, other: &str) -> Result<u32> {
        let (mut seen, mut others) = (0, 0);
        while seen < times {
            let line = self.next().await?;
            seen += u32::from(line.starts_with(word));
            others += u32::from(line.starts_with(other));
        }
        Ok(others)
    }
}

#[test]
fn a_freeze_stops_the_writes_and_leaves_the_disk_in_order_and_a_thaw_lets_them_go_on() {
    at_a_place(async |place| {
        let data = ext4(&place)?;
        let machine = place.launch(with_data("frozen", &data)?).await?;
        machine.cont().await?;
        wait_for_boot(&machine).await?;
        let agent = machine.agent();
        let mut lines = ConsoleLines::of(&machine);
        words(&machine, &["count"]).await?;
        words(&machine, &["count-data"]).await?;
        lines.until("data ", 3, "count ").await?;
        assert_eq!(freeze_state(agent).await?, "thawed");
        assert!(needs_recovery(&data)?, "a mounted journal is expected to say so");

        assert_eq!(agent.freeze_filesystems(SOON).await?, 1, "file systems");
        assert_eq!(freeze_state(agent).await?, "frozen");
        // Writes from before the freeze may be reported after it, but not later than the first ticks.
        lines.until("count ", 5, "data ").await?;
        let written = lines.until("count ", TICKS, "data ").await?;
        assert_eq!(written, 0, "writes to a frozen file system");
        // A copy of the disk taken now is consistent without its journal.
        assert!(!needs_recovery(&data)?);

        assert_eq!(agent.thaw_filesystems(SOON).await?, 1, "file systems");
        assert_eq!(freeze_state(agent).await?, "thawed");
        lines.until("data ", 3, "count ").await?;
        machine.stop(STOP).await?;
        assert!(!needs_recovery(&data)?);
        Ok(())
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_graceful_stop_leaves_no_journal_to_replay_and_a_kill_does() {
        at_a_place(async |place| {
            let data = ext4(&place)?;
            let started = async |name: &str| -> Result<Machine> {
                let machine = place.launch(with_data(name, &data)?).await?;
                machine.cont().await?;
                wait_for_boot(&machine).await?;
                Ok(machine)
            };
            let writing = async |machine: &Machine| -> Result<()> {
                let mut lines = ConsoleLines::of(machine);
                words(machine, &["count-data"]).await?;
                lines.until("data ", 3, "count ").await.map(drop)
            };

            let first = started("first").await?;
            let said = disk_dmesg(&first).await?;
            assert!(!mentions_fs_recovery(&said), "{said}");
            writing(&first).await?;
            // This kills the process but not the host's page cache: everything that QEMU wrote is in the file.
            kill_process(Pid::from_raw(first.state().borrow().pid).unwrap(), Signal::KILL)?;
            until(&first, "gone", SOON, |state| state.phase.is_gone()).await;
            assert!(needs_recovery(&data)?, "nothing has unmounted");

            let second = started("second").await?;
            let said = disk_dmesg(&second).await?;
            assert!(mentions_fs_recovery(&said), "{said}");
            let kept = exec("/bin/cat", &["/data/count"]);
            let kept = second.agent().exec(&kept, SOON).await?.stdout.bytes;
            assert!(kept.starts_with(b"count "), "{:?}", String::from_utf8_lossy(&kept));
            second.stop(STOP).await?;
            assert_eq!(cause(&second), Some(plasmavmc_types::QemuExit::Stopped));
            assert!(!needs_recovery(&data)?, "a graceful stop has to unmount");
            Ok(())
        });
    }
}

async fn freeze_state(agent: &QgaClient) -> Result<Value, QgaError> {
    agent.execute_raw("guest-fsfreeze-status", Value::Null, SOON).await
}
