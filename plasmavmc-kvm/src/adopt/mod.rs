//! Adopts the running VMs of a host after the server that owned them has died.
//!
//! ```text
//!  guard's list --+
//!  runtime directories +--> evidence, per VM --> judge --> take over, collect, clear, or report
//!  /proc ---------+
//! ```
//! Must never happen: a QEMU killed because we do not know it; a directory removed while a process uses it; a VM
//! reported as stopped while any process with its id runs.

mod judge;
mod proc;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use plasmavmc_guard::wire::{ExitReason, Held, Key};
use plasmavmc_types::VmId;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

pub use judge::{DirectoryEvidence, Evidence, RecordEvidence, Verdict, judge};

use crate::guard_client::GuardClientError;
use crate::machine::{Host, Machine, MachineError, last_words, take_over};
use crate::runtime::{Found, RuntimeDirectory, RuntimeError, scan};

#[derive(Debug, thiserror::Error)]
pub enum AdoptError {
    #[error("cannot list the VM processes on this host")]
    GuardClient(#[from] GuardClientError),
    #[error("cannot read the runtime directories")]
    Runtime(#[from] RuntimeError),
}

/// A VM that ended while no server was running.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ended {
    pub key: Key,
    pub exit: ExitReason,
    pub last_words: String,
}

/// What was found on a host.
#[derive(Debug, Default)]
pub struct Inheritance {
    /// Running VMs that we own again. One whose guest has never executed is in phase `Prepared`.
    pub machines: Vec<Machine>,
    pub ended: Vec<Ended>,
    /// VMs that no longer run, whose leftover directories were removed.
    pub cleared: Vec<VmId>,
    /// VMs that could not be adopted and must not be touched without an order, with the reason.
    pub left_alone: BTreeMap<VmId, String>,
    /// Entries among the runtime directories that are not runtime directories.
    pub strangers: Vec<PathBuf>,
}

/// How many QMP monitors are contacted in parallel: one that does not respond must not delay the others.
const AT_ONCE: usize = 16;

/// Finds all VMs on this host, and adopts those that it can.
pub async fn inherit(host: &Arc<Host>) -> Result<Inheritance, AdoptError> {
    let look = Arc::new(Look::take(host).await?);
    let known = look.directories.vms.iter().chain(look.held.keys());
    let vms: BTreeSet<VmId> = known.chain(look.running.keys()).copied().collect();
    let room = Arc::new(Semaphore::new(AT_ONCE));
    let mut settling = JoinSet::new();
    for vm in vms {
        let (look, host, room) = (Arc::clone(&look), Arc::clone(host), Arc::clone(&room));
        settling.spawn(async move {
            // The semaphore is never closed.
            let _room = room.acquire().await.ok();
            look.settle(&host, vm).await
        });
    }
    let mut inheritance = Inheritance {
        strangers: look.directories.strangers.clone(),
        ..Inheritance::default()
    };
    while let Some(settled) = settling.join_next().await {
        // If a task panics, the runtime has reported it, and its VM is missing from the result.
        inheritance = settled.unwrap_or_default().joined_to(inheritance);
    }
    Ok(inheritance)
}

/// Like [`inherit`], for one VM for which this process has no [`Machine`].
pub async fn inherit_one(host: &Arc<Host>, vm: VmId) -> Result<Inheritance, AdoptError> {
    Ok(Look::take(host).await?.settle(host, vm).await)
}

/// All sources of evidence, each read once.
struct Look {
    directories: Found,
    running: BTreeMap<VmId, Vec<i32>>,
    held: BTreeMap<VmId, Held>,
}

impl Look {
    async fn take(host: &Arc<Host>) -> Result<Self, AdoptError> {
        // The order matters: a VM that the guard starts in between appears in the guard's list.
        let directories = scan(&host.vms)?;
        // The path as the kernel reports it: without symbolic links.
        let vms = host.vms.canonicalize().unwrap_or_else(|_| host.vms.clone());
        let running = proc::qemus(Path::new("/proc"), &vms);
        let held = host.guard_client.list().await?.into_iter();
        Ok(Self {
            directories,
            running,
            held: held.map(|held| (held.key.vm, held)).collect(),
        })
    }

    async fn settle(&self, host: &Arc<Host>, vm: VmId) -> Inheritance {
        let pids = self.running.get(&vm).map(Vec::as_slice).unwrap_or_default();
        let mut inheritance = Inheritance::default();
        if let Err(error) = settle(host, vm, self.held.get(&vm), pids, &mut inheritance).await {
            inheritance.left_alone.insert(vm, error.to_string());
        }
        inheritance
    }
}

impl Inheritance {
    fn joined_to(self, mut all: Self) -> Self {
        all.machines.extend(self.machines);
        all.ended.extend(self.ended);
        all.cleared.extend(self.cleared);
        all.left_alone.extend(self.left_alone);
        all
    }
}

async fn settle(
    host: &Arc<Host>,
    vm: VmId,
    held: Option<&Held>,
    pids: &[i32],
    inheritance: &mut Inheritance,
) -> Result<(), MachineError> {
    let directory = RuntimeDirectory::open(&host.vms, vm)?;
    let other_pids = pids.iter().copied();
    let evidence = Evidence {
        held: held.map(|held| (held.key, held.phase.clone())),
        directory: look_at(directory.as_ref()),
        other_pids: other_pids
            .filter(|pid| held.is_none_or(|held| held.pid != *pid))
            .collect(),
    };
    let verdict = judge(&evidence);
    tracing::info!(%vm, ?verdict, "found");
    match (verdict, directory, held) {
        (Verdict::Runs(_), Some(directory), Some(held)) => {
            let Some(record) = directory.read_record()? else {
                return Ok(());
            };
            inheritance
                .machines
                .push(take_over(host, directory, record, held.clone()).await?);
        }
        (Verdict::Ended(key, exit), directory, _) => {
            let last_words = last_words(&host.vms.join(vm.to_string()));
            if let Some(directory) = directory {
                directory.remove(directory.lock()?)?;
            }
            host.guard_client.forget(key).await?;
            inheritance.ended.push(Ended { key, exit, last_words });
        }
        (Verdict::Stale, Some(directory), _) => {
            directory.remove(directory.lock()?)?;
            inheritance.cleared.push(vm);
        }
        (Verdict::Unknown { key, problem }, ..) => {
            let text = format!("attempt {} is running, but {problem}", key.attempt);
            inheritance.left_alone.insert(vm, text);
        }
        (Verdict::Orphans(pids), ..) => {
            let text = format!("processes {pids:?} have the ID of the VM but are not supervised by a guard");
            inheritance.left_alone.insert(vm, text);
        }
        (Verdict::Locked, ..) => {
            inheritance
                .left_alone
                .insert(vm, "its directory is locked by another process".to_owned());
        }
        (Verdict::Nothing | Verdict::Runs(_) | Verdict::Stale, ..) => {}
    }
    Ok(())
}

fn look_at(directory: Option<&RuntimeDirectory>) -> DirectoryEvidence {
    let Some(directory) = directory else {
        return DirectoryEvidence::Absent;
    };
    let record = match directory.read_record() {
        Ok(None) => RecordEvidence::None,
        Ok(Some(record)) => RecordEvidence::Of(record.attempt),
        Err(error) => RecordEvidence::Unusable(error.to_string()),
    };
    DirectoryEvidence::Present {
        // The lock is released at once, so a later removal has to take it again. An error counts as a held lock.
        is_locked: directory.lock().is_err(),
        record,
    }
}
