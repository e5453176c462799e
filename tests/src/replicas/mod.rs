//! Guests with replicated disks, observed from outside.
//!
//! The micro guest (`journal`) writes numbered records, flushes each, and then says so on its console. The [`Journal`]
//! reads the console. Whatever it has read must be on every copy that counts, and the next boot must find it.

mod journal;

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{CreateVmRequest, DiskFormat, HaPolicy, PauseVmRequest, ResumeVmRequest, Vm, operation};

pub use journal::{Journal, JournalSummary};

use crate::failover::guests::workload_guest;
use crate::lab::cluster::{Client, NamespaceCluster, until};

/// As the guest writes them.
const JOURNAL_RECORDS: u64 = 1024;
const RECORD_BYTES: usize = 4096;
const DISK_MB: u64 = 16;
/// After the VM is protected, or should be.
pub const PROTECTED_TIMEOUT: Duration = Duration::from_secs(120);

/// A guest that writes its journal to a disk with two copies.
pub fn journal_guest(name: &str) -> Result<CreateVmRequest> {
    let mut request = workload_guest(name, "journal", "default", DISK_MB)?;
    request
        .disks
        .iter_mut()
        .for_each(|disk| disk.set_format(DiskFormat::Qcow2));
    request.set_ha(HaPolicy::Auto);
    request.replicas = 2;
    Ok(request)
}

/// The hosts that have all data of a VM.
pub fn in_sync_hosts(vm: &Vm) -> &[String] {
    vm.replication.as_ref().map_or(&[], |replication| &replication.in_sync)
}

pub fn is_protected(vm: &Vm) -> bool {
    vm.state() == State::Running && vm.leased && in_sync_hosts(vm).len() >= 2
}

pub async fn until_protected(client: &Client, id: &str) -> Result<Vm> {
    client
        .until_vm(id, "it to be protected", PROTECTED_TIMEOUT, is_protected)
        .await
}

/// The host of a protected VM, and that of its replica.
pub fn primary_and_replica(cluster: &NamespaceCluster, vm: &Vm) -> Result<(usize, usize)> {
    let replica = in_sync_hosts(vm)
        .iter()
        .find(|host| **host != vm.host)
        .context("no replica")?;
    Ok((cluster.host_index(&vm.host)?, cluster.host_index(replica)?))
}

/// The file of a VM's only disk on a host.
pub fn disk_file(cluster: &NamespaceCluster, host: usize, vm: &Vm) -> PathBuf {
    cluster.local_pool(host).join(format!("{}.{}", vm.name, vm.id))
}

/// The programs that write replicas on a host.
pub fn replica_daemons(cluster: &NamespaceCluster, host: usize) -> Vec<u32> {
    cluster.program_pids(host, "qemu-storage-daemon")
}

/// What a guest would read from the copy on a host.
fn read_replica(cluster: &NamespaceCluster, host: usize, vm: &Vm) -> Result<Vec<u8>> {
    let raw = cluster.lab().directory().join("content");
    let converted = Command::new("qemu-img")
        .args(["convert", "-U", "-f", "qcow2", "-O", "raw"])
        .args([&disk_file(cluster, host, vm), &raw])
        .output()?;
    ensure!(converted.status.success(), "{converted:?}");
    Ok(std::fs::read(raw)?)
}

/// What the copies of a VM have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaComparison {
    pub are_equal: bool,
    /// Acknowledged records that a copy lacks, although no later one has replaced them.
    pub lost: usize,
}

/// Pauses a protected VM, and reads both copies. `None`: it has lost its replica meanwhile.
pub async fn compare_replicas(
    cluster: &NamespaceCluster,
    client: &Client,
    vm: &Vm,
    journal: &Journal,
) -> Result<Option<ReplicaComparison>> {
    let (id, wait, request_id) = (vm.id.clone(), true, String::new());
    let pause = PauseVmRequest { id, wait, request_id };
    let paused = client.vms().pause_vm(pause.clone()).await?.into_inner();
    ensure!(paused.state() == operation::State::Done, "{paused:?}");
    let (before, acked) = (client.get_vm(&vm.id).await?, journal.summary().newest);
    let (owner, replica) = primary_and_replica(cluster, vm)?;
    // A merge may rename a layer while it is opened.
    let read = async || anyhow::Ok([read_replica(cluster, owner, vm)?, read_replica(cluster, replica, vm)?]);
    let contents = until("both copies to open", Duration::from_secs(10), read).await?;
    let firmware = |host| {
        [
            format!("uefi-vars.{}", vm.id),
            format!("tpm.{}.state/tpm2-00.permall", vm.id),
        ]
        .map(|name| std::fs::read(cluster.local_pool(host).join(name)).ok())
    };
    let same_firmware = until("the firmware state to arrive", Duration::from_secs(15), async || {
        (firmware(owner) == firmware(replica)).then_some(()).ok_or("it differs")
    })
    .await;
    let after = client.get_vm(&vm.id).await?;
    let PauseVmRequest { id, wait, request_id } = pause;
    client.vms().resume_vm(ResumeVmRequest { id, wait, request_id }).await?;
    ensure!(after.state() == State::Paused, "it has not stayed paused: {after:?}");
    let lacks = |content: &Vec<u8>, number: u64| {
        let record = &content[(number % JOURNAL_RECORDS) as usize * RECORD_BYTES..][..RECORD_BYTES];
        let found = String::from_utf8_lossy(record);
        let found: Option<u64> = found.lines().next().and_then(|line| line.parse().ok());
        found.is_none_or(|found| found < number)
    };
    let recent = acked.saturating_sub(JOURNAL_RECORDS) + 1..=acked;
    let lost = recent.filter(|number| contents.iter().any(|content| lacks(content, *number)));
    let compared = ReplicaComparison {
        are_equal: contents[0] == contents[1] && same_firmware.is_ok(),
        lost: lost.count(),
    };
    Ok([before, after]
        .iter()
        .all(|seen| in_sync_hosts(seen) == in_sync_hosts(vm))
        .then_some(compared))
}
