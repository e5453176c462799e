//! Looks for the reason why the monitor of a QEMU does not respond. [`plasmavmc_core::reconcile`] decides what follows.
//!
//! Must never: count time in which nothing was checked; have two checks wait for the same disk.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::reconcile::MonitorSilence;
use plasmavmc_disks::pools::storage::{RemoteStatus, vm_locations};
use plasmavmc_kvm::file::QMP_SOCKET;
use plasmavmc_kvm::layers::blocking_io;
use plasmavmc_kvm::machine::{Machine, MachineState, QemuPhase};
use plasmavmc_kvm::pool_fs;
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::{VmId, VmSpec};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::work::HostEvent;
use crate::agent::prepare::Provisioner;

const CHECK_INTERVAL_MS: u64 = 5000;
/// A check that takes longer waits for storage.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
const AGENT_TIMEOUT: Duration = Duration::from_secs(1);

fn is_silent(state: &MachineState) -> bool {
    state.phase == QemuPhase::Unreachable && (!state.frozen || state.thawing)
}

/// Reports each silence of a machine, until the machine or the loop has ended.
pub(super) async fn watch(provisioner: Arc<Provisioner>, machine: Machine, events: mpsc::Sender<HostEvent>) {
    let (vm, attempt, mut state) = (machine.key().vm, machine.key().attempt, machine.state());
    let report = |silence| events.send(HostEvent::Silence { vm, attempt, silence });
    while state.wait_for(is_silent).await.is_ok() {
        let checks = async {
            let mut for_ms = 0;
            loop {
                let mut check = std::pin::pin!(find_explanation(&provisioner, &machine));
                let checked = timeout(CHECK_TIMEOUT, &mut check).await;
                let is_late = checked.is_err();
                let explanation = checked.unwrap_or_else(|_| Some("its storage does not respond".to_owned()));
                let silence = explanation.map_or(MonitorSilence::Unexplained { for_ms }, MonitorSilence::Explained);
                for_ms = match silence {
                    MonitorSilence::Explained(_) => 0,
                    MonitorSilence::Unexplained { .. } => for_ms + CHECK_INTERVAL_MS,
                };
                if report(Some(silence)).await.is_err() {
                    return;
                }
                if is_late {
                    check.await;
                }
                sleep(Duration::from_millis(CHECK_INTERVAL_MS)).await;
            }
        };
        let has_ended = async { state.wait_for(|state| !is_silent(state)).await.is_err() };
        let is_over = tokio::select! {
            () = checks => true,
            is_closed = has_ended => is_closed,
        };
        if report(None).await.is_err() || is_over {
            return;
        }
    }
}

/// Why this QEMU may be healthy. It may hang with the VM's storage.
async fn find_explanation(provisioner: &Provisioner, machine: &Machine) -> Option<String> {
    let (vm, state) = (machine.key().vm, machine.state().borrow().clone());
    if let Err(problem) = check_storage(provisioner, vm, &state.spec).await {
        return Some(problem);
    }
    let socket = provisioner.kvm.vms.join(vm.to_string()).join(QMP_SOCKET);
    let tasks = Path::new("/proc").join(state.pid.to_string()).join("task");
    let why = match has_blocked_thread(&tasks) {
        Ok(true) => "it waits for its storage in the kernel",
        Err(error) => return Some(format!("its threads cannot be inspected: {error}")),
        Ok(false) if !socket.exists() => "the socket of its monitor is missing",
        Ok(false) if machine.is_busy() => "an action on it is in progress",
        Ok(false) if machine.agent().ping(AGENT_TIMEOUT).await.is_ok() => "its guest agent still responds",
        Ok(false) => return None,
    };
    Some(why.to_owned())
}

async fn check_storage(provisioner: &Provisioner, vm: VmId, spec: &VmSpec) -> Result<(), String> {
    let (storage, locations) = (&provisioner.storage, vm_locations(spec, provisioner.pools()));
    storage
        .check_responsive(&locations)
        .await
        .map_err(|it| it.to_string())?;
    for location in &locations {
        // Its monitors respond even if the objects of a disk are unavailable.
        if let Some(RemoteStatus::Ceph {
            health: Some(health), ..
        }) = storage.remote_status(&location.directory)
        {
            return Err(format!("Ceph reports {health} for {}", location.name));
        }
    }
    let resources = provisioner.disks.resolve_paths(vm, spec, &spec.own_volumes()).await;
    let resources = resources.map_err(|error| error_chain(&error))?;
    let disks = spec.writable_disks();
    for disk in Vec::from_iter(disks.filter(|disk| resources.ceph(&disk.location).is_none())) {
        let resolved = resources.resolve_image("disk", &disk.location);
        let path = resolved.map_err(|error| error_chain(&error))?.0.to_owned();
        // Unlike the check of a pool, which the kernel may answer from memory, a flush has to reach the drive.
        let flushed = blocking_io(move || pool_fs::open(path)?.sync_data()).await;
        flushed.map_err(|error| format!("disk {} cannot be flushed: {error}", disk.name))?;
    }
    Ok(())
}

/// Whether a thread in this directory of /proc is in uninterruptible sleep.
fn has_blocked_thread(tasks: &Path) -> io::Result<bool> {
    for task in pool_fs::read_dir(tasks)? {
        // The thread may just have ended. Its name is in parentheses, and may contain anything.
        let stat = pool_fs::read(task?.path().join("stat")).unwrap_or_default();
        let after_name = stat.rsplit(|byte| *byte == b')').next();
        if after_name.is_some_and(|fields| fields.starts_with(b" D")) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_a_thread_in_uninterruptible_sleep_counts_as_blocked() {
        let tasks = tempfile::tempdir().unwrap();
        for (task, stat, expected) in [
            ("1", "1 (qemu) T 0", false),
            ("2", "2 (a) D b) S 0", false),
            ("3", "3 (worker) D 0", true),
        ] {
            fs::create_dir(tasks.path().join(task)).unwrap();
            fs::write(tasks.path().join(task).join("stat"), stat).unwrap();
            assert_eq!(has_blocked_thread(tasks.path()).unwrap(), expected, "{stat}");
        }
    }
}
