//! Guests that write to a disk in a pool, usually counting on a disk that all hosts share.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use plasmavmc_proto::api::{CreateVmRequest, Disk, DiskFormat, HaPolicy, RestartPolicy};

use super::{LedgerEntry, LedgerReader};
use crate::lab::cluster::namespaced::SHARED_POOL;
use crate::lab::cluster::{NamespaceCluster, micro_request, pool_disk, until};

/// Long enough for a guest to boot under TCG on a busy machine.
const COUNTER_TIMEOUT: Duration = Duration::from_secs(120);
const DISK_MB: u64 = 8;
/// For tortures: each power cut and each kill counts as a crash.
pub const ALWAYS_RESTART: RestartPolicy = RestartPolicy {
    never: false,
    tries: 100,
    window_s: 60,
};

/// A guest that counts on its disk from its boot on. The disk has the name of the VM.
pub fn counter_guest(name: &str) -> Result<CreateVmRequest> {
    let mut request = workload_guest(name, "count-disk", SHARED_POOL, DISK_MB)?;
    request.set_ha(HaPolicy::On);
    Ok(request)
}

/// A guest that runs this workload on its own disk, which is thinly provisioned.
pub fn workload_guest(name: &str, what: &str, pool: &str, size_mb: u64) -> Result<CreateVmRequest> {
    let mut request = micro_request(name, &format!("micro.do={what}"))?;
    let mut disk = Disk {
        name: "data".to_owned(),
        size_mb,
        ..pool_disk(pool, name)
    };
    disk.set_format(DiskFormat::Raw);
    request.disks = vec![disk];
    Ok(request)
}

/// Starts reading the disk of such a VM.
pub fn start_ledger_reader(cluster: &NamespaceCluster, name: &str) -> Result<LedgerReader> {
    let entries = std::fs::read_dir(cluster.shared_pool()?)?.flatten();
    let mut files = entries.map(|entry| entry.path()).filter(|path| path.is_file());
    let is_it = |path: &PathBuf| path.file_stem().is_some_and(|stem| stem == name);
    let image = files.find(is_it).with_context(|| format!("no image of {name}"))?;
    Ok(LedgerReader::start(&image))
}

/// Waits until the newest write meets a condition, and returns it.
pub async fn until_ledger_entry(
    reader: &LedgerReader,
    what: &str,
    wanted: impl Fn(&LedgerEntry) -> bool,
) -> Result<LedgerEntry> {
    until(what, COUNTER_TIMEOUT, async || {
        let ledger = reader.ledger();
        match ledger.newest() {
            Some(entry) if wanted(entry) => Ok(entry.clone()),
            _ => Err(format!("{ledger:?}")),
        }
    })
    .await
}
