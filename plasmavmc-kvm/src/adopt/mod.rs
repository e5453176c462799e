//! Adopts the running VMs of a host after the server that owned them has died.
//!
//! ```text
//!  guard's list --+
//!  runtime directories +--> evidence, per VM --> classify --> take over, collect, clear, or report
//!  /proc ---------+
//! ```
//! Must never happen: a QEMU killed because we do not know it; a directory removed while a process uses it; a VM
//! reported as stopped while any process with its id runs.

mod classify;
mod proc;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use plasmavmc_guard::wire::{ChildInfo, ChildKey, ExitReason};
use plasmavmc_types::VmId;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

pub use classify::{AdoptionEvidence, AdoptionVerdict, DirectoryEvidence, RecordEvidence, classify_vm};

use crate::guard_client::GuardClientError;
use crate::machine::{Hypervisor, Machine, MachineError, log_tail, reattach};
use crate::runtime::{RuntimeDirectory, RuntimeError, RuntimeScan, scan_directories};

#[derive(Debug, thiserror::Error)]
pub enum AdoptError {
    #[error("cannot list the VM processes on this host")]
    GuardClient(#[from] GuardClientError),
    #[error("cannot read the runtime directories")]
    Runtime(#[from] RuntimeError),
}

/// A VM that ended while no server was running.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExitedVm {
    pub key: ChildKey,
    pub exit: ExitReason,
    pub log_tail: String,
}

/// What was found on a host.
#[derive(Debug, Default)]
pub struct AdoptionReport {
    /// Running VMs that we own again. One whose guest has never executed is in phase `Prepared`.
    pub machines: Vec<Machine>,
    pub exited: Vec<ExitedVm>,
    /// VMs that no longer run, whose leftover directories were removed.
    pub cleared: Vec<VmId>,
    /// VMs that could not be adopted and must not be touched without an explicit request, with the reason.
    pub skipped: BTreeMap<VmId, String>,
    /// Entries among the runtime directories that are not runtime directories.
    pub unknown_entries: Vec<PathBuf>,
}

/// How many QMP monitors are contacted in parallel: one that does not respond must not delay the others.
const MAX_CONCURRENT_ADOPTIONS: usize = 16;

/// Finds all VMs on this host, and adopts those that it can.
pub async fn adopt_all(host: &Arc<Hypervisor>) -> Result<AdoptionReport, AdoptError> {
    let host_scan = Arc::new(HostScan::collect(host).await?);
    let known = host_scan.directories.vms.iter().chain(host_scan.supervised.keys());
    let vms: BTreeSet<VmId> = known.chain(host_scan.running.keys()).copied().collect();
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_ADOPTIONS));
    let mut tasks = JoinSet::new();
    for vm in vms {
        let (host_scan, host, permits) = (Arc::clone(&host_scan), Arc::clone(host), Arc::clone(&permits));
        tasks.spawn(async move {
            // The semaphore is never closed.
            let _permit = permits.acquire().await.ok();
            host_scan.adopt_vm(&host, vm).await
        });
    }
    let mut report = AdoptionReport {
        unknown_entries: host_scan.directories.unknown_entries.clone(),
        ..AdoptionReport::default()
    };
    while let Some(settled) = tasks.join_next().await {
        // If a task panics, the runtime has reported it, and its VM is missing from the result.
        report = settled.unwrap_or_default().merge_into(report);
    }
    Ok(report)
}

/// Like [`adopt_all`], for one VM for which this process has no [`Machine`].
pub async fn adopt_one(host: &Arc<Hypervisor>, vm: VmId) -> Result<AdoptionReport, AdoptError> {
    Ok(HostScan::collect(host).await?.adopt_vm(host, vm).await)
}

/// All sources of evidence, each read once.
struct HostScan {
    directories: RuntimeScan,
    running: BTreeMap<VmId, Vec<i32>>,
    supervised: BTreeMap<VmId, ChildInfo>,
}

impl HostScan {
    async fn collect(host: &Arc<Hypervisor>) -> Result<Self, AdoptError> {
        // The order matters: a VM that the guard starts in between appears in the guard's list.
        let directories = scan_directories(&host.vms)?;
        // The path as the kernel reports it: without symbolic links.
        let vms = host.vms.canonicalize().unwrap_or_else(|_| host.vms.clone());
        let running = proc::qemu_pids(Path::new("/proc"), &vms);
        let held = host.guard_client.list().await?.into_iter();
        Ok(Self {
            directories,
            running,
            supervised: held.map(|held| (held.key.vm, held)).collect(),
        })
    }

    async fn adopt_vm(&self, host: &Arc<Hypervisor>, vm: VmId) -> AdoptionReport {
        let pids = self.running.get(&vm).map(Vec::as_slice).unwrap_or_default();
        let mut report = AdoptionReport::default();
        if let Err(error) = adopt_vm(host, vm, self.supervised.get(&vm), pids, &mut report).await {
            report.skipped.insert(vm, error.to_string());
        }
        report
    }
}

impl AdoptionReport {
    fn merge_into(self, mut all: Self) -> Self {
        all.machines.extend(self.machines);
        all.exited.extend(self.exited);
        all.cleared.extend(self.cleared);
        all.skipped.extend(self.skipped);
        all
    }
}

async fn adopt_vm(
    host: &Arc<Hypervisor>,
    vm: VmId,
    held: Option<&ChildInfo>,
    pids: &[i32],
    report: &mut AdoptionReport,
) -> Result<(), MachineError> {
    let directory = RuntimeDirectory::open(&host.vms, vm)?;
    let other_pids = pids.iter().copied();
    let evidence = AdoptionEvidence {
        supervised: held.map(|held| (held.key, held.phase.clone())),
        directory: inspect_directory(directory.as_ref()),
        other_pids: other_pids
            .filter(|pid| held.is_none_or(|held| held.pid != *pid))
            .collect(),
    };
    let verdict = classify_vm(&evidence);
    tracing::info!(%vm, ?verdict, "found");
    match (verdict, directory, held) {
        (AdoptionVerdict::Running(_), Some(directory), Some(held)) => {
            let Some(record) = directory.read_record()? else {
                return Ok(());
            };
            report
                .machines
                .push(reattach(host, directory, record, held.clone()).await?);
        }
        (AdoptionVerdict::Exited(key, exit), directory, _) => {
            let last_words = log_tail(&host.vms.join(vm.to_string()));
            if let Some(directory) = directory {
                directory.remove(directory.lock()?)?;
            }
            host.guard_client.forget_process(key).await?;
            report.exited.push(ExitedVm {
                key,
                exit,
                log_tail: last_words,
            });
        }
        (AdoptionVerdict::Stale, Some(directory), _) => {
            directory.remove(directory.lock()?)?;
            report.cleared.push(vm);
        }
        (AdoptionVerdict::Unknown { key, problem }, ..) => {
            let text = format!("attempt {} is running, but {problem}", key.attempt);
            report.skipped.insert(vm, text);
        }
        (AdoptionVerdict::Orphans(pids), ..) => {
            let text = format!("processes {pids:?} have the ID of the VM but are not supervised by a guard");
            report.skipped.insert(vm, text);
        }
        (AdoptionVerdict::Locked, ..) => {
            report
                .skipped
                .insert(vm, "its directory is locked by another process".to_owned());
        }
        (AdoptionVerdict::Nothing | AdoptionVerdict::Running(_) | AdoptionVerdict::Stale, ..) => {}
    }
    Ok(())
}

fn inspect_directory(directory: Option<&RuntimeDirectory>) -> DirectoryEvidence {
    let Some(directory) = directory else {
        return DirectoryEvidence::Absent;
    };
    let record = match directory.read_record() {
        Ok(None) => RecordEvidence::None,
        Ok(Some(record)) => RecordEvidence::Attempt(record.attempt),
        Err(error) => RecordEvidence::Unusable(error.to_string()),
    };
    DirectoryEvidence::Present {
        // The lock is released at once, so a later removal has to take it again. An error counts as a held lock.
        is_locked: directory.lock().is_err(),
        record,
    }
}
