//! Turns a specification into a machine that waits for its first `cont`, or takes over a running process.
//!
//! ```text
//!  directory -> lock -> channels -> record -> guard spawns -> QMP greets -> prepared
//!    <-------- undone backwards when a step fails; a process is killed and waited for ----
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_guard::wire::{ChildInfo, ChildKey, GuardRefusal, Lease, OutputTarget, SpawnRequest};
use plasmavmc_types::{AttemptId, QemuRunState, ShortName, VmId, VmSpec};
use tokio::time::Instant;

use super::confine::{confine, grant_pci_devices, qemu_user, share_ceph_configs};
use super::context::{GuestChannels, log_tail, query_status};
use super::devices::{RecordEditor, prune_missing_devices};
use super::error::MachineError;
use super::events::is_agent_port_open;
use super::limits::limit_disks;
use super::task::MachineTask;
use super::{DiskIoError, Hypervisor, Machine, timeouts};
use crate::accel::Accelerator;
use crate::argv::{QemuCapabilities, VmResources, command_line};
use crate::cgroups;
use crate::guard_client::ProcessHandle;
use crate::qmp::{self, ConnectError, QmpConnection};
use crate::runtime::{DirectoryLock, RuntimeDirectory, StartRecord, file};
use crate::tpm::Tpm;

/// The descriptor number of the directory's lock in QEMU; those of the taps follow.
const LOCK_FD: i32 = 3;
/// Enough for a VM with many disks and cards, and for the files that QEMU opens itself.
const MAX_OPEN_FILES: u64 = 4096;
/// When memory runs out, the kernel kills QEMUs before the server, and the guard last.
const OOM_SCORE: i16 = 300;
/// QEMU creates its monitor's socket some 30 ms after its start.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A small read-only disk for cloud-init.
#[derive(Clone, PartialEq, Eq)]
pub struct SeedDisk {
    /// The serial number of the machine, by which cloud-init knows the guest again.
    pub serial: String,
    pub image: Vec<u8>,
}

/// The image contains the hash of the user's password.
impl fmt::Debug for SeedDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SeedDisk")
            .field("serial", &self.serial)
            .finish_non_exhaustive()
    }
}

/// What to start.
#[derive(Debug)]
pub struct StartPlan {
    pub id: VmId,
    pub attempt: AttemptId,
    pub spec: VmSpec,
    pub capabilities: QemuCapabilities,
    pub resources: VmResources,
    /// For each NIC on a bridge, by name: one open tap descriptor per queue.
    pub taps: BTreeMap<ShortName, Vec<OwnedFd>>,
    /// Sets up the guest, if it has cloud-init.
    pub seed: Option<SeedDisk>,
    pub tpm: Option<Tpm>,
    /// QEMU inherits them, so that its PCI devices stay locked as long as it runs.
    pub device_locks: Vec<OwnedFd>,
    /// Set if the VM may be started elsewhere once this host's lease has expired: the guard holds the process under
    /// that lease.
    pub lease: Option<Lease>,
}

/// Starts a VM. Its guest does not execute yet. If this fails, nothing is left behind, with one exception: if it is
/// unknown whether the process runs, and no guard can end it, its directory stays for a later adoption.
pub async fn launch(host: &Arc<Hypervisor>, mut plan: StartPlan) -> Result<Machine, MachineError> {
    let directory = RuntimeDirectory::create(&host.vms, plan.id)?;
    let key = ChildKey {
        vm: plan.id,
        attempt: plan.attempt,
    };
    let lock = directory.lock()?;
    let tpm = plan.tpm.take();
    match prepare_and_spawn(host, &directory, &lock, plan, tpm.as_ref()).await {
        Ok((record, channels, supervised)) => {
            // From here on, QEMU's own copy of the lock shows that it runs.
            drop(lock);
            let machine = connect_new_process(host, Arc::new(directory), record, channels, supervised).await?;
            if let Some(tpm) = tpm {
                tpm.detach();
            }
            Ok(machine)
        }
        Err(MachineError::GuardClient(error)) if error.may_have_started(key) => {
            // A process that may have started holds the same lock. Only after we have released our copy does the lock
            // show whether one runs.
            drop(lock);
            abort_start(host, Arc::new(directory), key, None).await;
            Err(error.into())
        }
        Err(error) => {
            directory.remove(lock)?;
            Err(error)
        }
    }
}

async fn prepare_and_spawn(
    host: &Arc<Hypervisor>,
    directory: &RuntimeDirectory,
    lock: &DirectoryLock,
    plan: StartPlan,
    tpm: Option<&Tpm>,
) -> Result<(StartRecord, GuestChannels, ChildInfo), MachineError> {
    let StartPlan { id, attempt, spec, .. } = plan;
    let mut resources = plan.resources;
    let mut descriptors = assign_inherited_fds(lock, &plan.taps, tpm, &mut resources);
    descriptors.extend(plan.device_locks.iter().map(AsFd::as_fd));
    if let Some(seed) = plan.seed {
        directory.write_private(crate::file::SEED_ISO, &seed.image)?;
        resources.seed = Some(seed.serial);
    }
    if spec.direct_boot.as_ref().is_some_and(|boot| boot.is_built_in()) {
        directory.write_private(crate::file::KERNEL, plasmavmc_tiny::KERNEL)?;
    }
    // `doctor` reports a host that has no users for VMs.
    let user = qemu_user(
        id,
        host.qemu.program(),
        plan.capabilities.accelerator == Accelerator::Kvm,
    )
    .ok();
    directory.share_with_qemu(user.as_ref())?;
    share_ceph_configs(&directory.path(), &mut resources.images)?;
    let line = command_line(&spec, id, &plan.capabilities, &resources)?;
    if let Some(config) = &line.config {
        directory.write_qemu_config(config)?;
    }
    let channels = GuestChannels::listen(directory, spec.name.as_str())?;
    let disconnected_nics = resources.incoming.as_ref().map(|it| it.disconnected_nics.clone());
    let record = StartRecord {
        id,
        attempt,
        spec,
        host: plan.capabilities,
        placed: resources,
        slots: line.slots,
        disconnected_nics: disconnected_nics.unwrap_or_default(),
    };
    directory.write_record(&record)?;
    let key = ChildKey { vm: id, attempt };
    let path = directory.path().to_string_lossy().into_owned();
    let mut order = SpawnRequest::new(key, host.qemu.program().to_string_lossy(), path);
    order.arguments = line.arguments;
    order.environment.insert("LC_ALL".to_owned(), "C.UTF-8".to_owned());
    order.output = OutputTarget::File(file::QEMU_LOG.to_owned());
    order.descriptors = (LOCK_FD..).take(descriptors.len()).collect();
    order.owner = user;
    order.open_files = Some(MAX_OPEN_FILES);
    order.oom_score_adj = OOM_SCORE;
    order.lease = plan.lease;
    order.cgroup = cgroups::for_vm(id, &record.spec);
    confine(&mut order, &record);
    grant_pci_devices(&mut order, &record).map_err(MachineError::Device)?;
    let supervised = host.guard_client.spawn(&order, &descriptors).await?;
    for note in &supervised.notes {
        tracing::warn!(vm = %id, note, "QEMU runs without one of its limits or priorities");
    }
    Ok((record, channels, supervised))
}

/// The descriptors that QEMU inherits. Their numbers, from [`LOCK_FD`] on, are noted for its command line.
fn assign_inherited_fds<'a>(
    lock: &'a DirectoryLock,
    taps: &'a BTreeMap<ShortName, Vec<OwnedFd>>,
    tpm: Option<&'a Tpm>,
    resources: &mut VmResources,
) -> Vec<BorrowedFd<'a>> {
    let mut descriptors = vec![lock.as_fd()];
    for (nic, queues) in taps {
        let first = LOCK_FD + descriptors.len() as i32;
        let numbers = (first..).take(queues.len()).collect();
        resources.taps.insert(nic.clone(), numbers);
        descriptors.extend(queues.iter().map(AsFd::as_fd));
    }
    if let Some(tpm) = tpm {
        resources.tpm = Some(LOCK_FD + descriptors.len() as i32);
        descriptors.push(tpm.as_fd());
    }
    descriptors
}

/// Waits for the monitor of a process that has just been started.
async fn connect_new_process(
    host: &Arc<Hypervisor>,
    directory: Arc<RuntimeDirectory>,
    record: StartRecord,
    channels: GuestChannels,
    supervised: ChildInfo,
) -> Result<Machine, MachineError> {
    let process = match host.guard_client.watch_process(&supervised).await {
        Ok(process) => process,
        Err(error) => {
            let output = log_tail(&directory.path());
            abort_start(host, directory, supervised.key, None).await;
            return Err(match error.refusal() {
                // It ended so early that there is nothing to watch.
                Some(GuardRefusal::Unknown { .. }) => MachineError::ExitedAtStart { output },
                _ => error.into(),
            });
        }
    };
    let connected = tokio::select! {
        () = process.wait_for_exit() => None,
        connected = await_monitor(directory.path().join(file::QMP_SOCKET), supervised.pid) => Some(connected),
    };
    let output = log_tail(&directory.path());
    let failure = match connected {
        Some(Ok(reached)) => match limit_disks(&reached.connection.qmp, &record.spec).await {
            Ok(()) => {
                let machine =
                    MachineTask::spawn(host, directory, record, channels, &supervised, process, Some(reached));
                return Ok(machine);
            }
            Err(error) => error,
        },
        Some(Err(source)) => MachineError::Monitor { source, output },
        None => MachineError::ExitedAtStart { output },
    };
    abort_start(host, directory, supervised.key, Some(process)).await;
    Err(failure)
}

/// Ends a process after a failed start, and cleans up.
async fn abort_start(
    host: &Hypervisor,
    directory: Arc<RuntimeDirectory>,
    key: ChildKey,
    process: Option<ProcessHandle>,
) {
    if let Err(error) = host.guard_client.kill(key).await {
        tracing::warn!(vm = %key.vm, %error, "cannot kill QEMU after a failed start");
        return;
    }
    if let Some(process) = process
        && tokio::time::timeout(timeouts::QEMU_KILL, process.wait_for_exit())
            .await
            .is_err()
    {
        tracing::warn!(vm = %key.vm, "QEMU did not exit after a failed start");
        return;
    }
    host.guard_client.reap_process(key, timeouts::REAP_PROCESS).await;
    remove_runtime_dir(directory).await;
}

/// Removes the directory of a process that is gone, which the lock proves.
pub(super) async fn remove_runtime_dir(directory: Arc<RuntimeDirectory>) {
    let deadline = Instant::now() + timeouts::REAP_PROCESS;
    loop {
        match directory.lock() {
            Ok(lock) => {
                let removed = directory.remove(lock);
                if let Err(error) = removed {
                    tracing::warn!(%error, "failed to remove a runtime directory");
                }
                return;
            }
            Err(crate::runtime::RuntimeError::Locked { .. }) if Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Err(crate::runtime::RuntimeError::Gone { .. }) => return,
            Err(error) => {
                tracing::warn!(%error, "failed to clear a runtime directory");
                return;
            }
        }
    }
}

/// A QEMU that still makes progress is slow and not broken, and gets more time.
async fn await_monitor(path: std::path::PathBuf, pid: i32) -> Result<ConnectedMonitor, ConnectError> {
    let progress = || std::fs::read(format!("/proc/{pid}/schedstat")).ok();
    let begun = Instant::now();
    loop {
        let (before, attempt_start) = (progress(), Instant::now());
        let reached = retry_connect_monitor(&path).await;
        let is_slow = attempt_start.elapsed() >= timeouts::QMP_GREETING && progress() != before;
        match reached {
            Err(_) if is_slow && begun.elapsed() < timeouts::SLOW_START => {}
            reached => return reached,
        }
    }
}

async fn retry_connect_monitor(path: &std::path::Path) -> Result<ConnectedMonitor, ConnectError> {
    let begun = Instant::now();
    let deadline = begun + timeouts::QMP_GREETING;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        match connect_monitor(path, left).await {
            // The socket does not exist yet, or QEMU does not listen yet.
            Err(ConnectError::Socket(_)) if Instant::now() < deadline => {
                // On a busy host, the server must not take the processor from the QEMUs that it waits for.
                tokio::time::sleep(POLL_INTERVAL.max(begun.elapsed() / 32)).await;
            }
            reached => return reached,
        }
    }
}

/// A connected monitor, and the state it reported.
pub(super) struct ConnectedMonitor {
    pub connection: QmpConnection,
    pub qemu: QemuRunState,
    /// The disk error that paused the guest, if any: its event came while no server was connected.
    pub disk_error: Option<DiskIoError>,
    pub agent_port_open: bool,
}

/// Connects and queries QEMU's run state.
pub(super) async fn connect_monitor(
    path: &std::path::Path,
    timeout: Duration,
) -> Result<ConnectedMonitor, ConnectError> {
    let connection = qmp::connect(path, timeout).await?;
    let qemu = query_status(&connection.qmp, timeout)
        .await
        .map_err(|source| ConnectError::Negotiation {
            path: path.to_owned(),
            source,
        })?;
    // QEMU has all its sockets once it executes commands, and a guest runs only after one.
    file::forbid_new_sockets(path).map_err(|source| ConnectError::Directory {
        path: path.to_owned(),
        source,
    })?;
    let disk_error = match qemu {
        QemuRunState::IoError => DiskIoError::query(&connection.qmp, timeout).await,
        _ => None,
    };
    let agent_port_open = is_agent_port_open(&connection.qmp, timeout).await;
    Ok(ConnectedMonitor {
        connection,
        qemu,
        disk_error,
        agent_port_open,
    })
}

/// Takes over a running process. If its monitor does not respond, the machine is unreachable until it does.
pub async fn reattach(
    host: &Arc<Hypervisor>,
    directory: RuntimeDirectory,
    record: StartRecord,
    supervised: ChildInfo,
) -> Result<Machine, MachineError> {
    let directory = Arc::new(directory);
    // This comes first, because QEMU connects to these channels by itself within a second.
    let channels = GuestChannels::listen(&directory, record.spec.name.as_str())?;
    let process = host.guard_client.watch_process(&supervised).await?;
    let path = directory.path().join(file::QMP_SOCKET);
    let is_held = supervised.lease.is_some_and(|lease| lease.frozen);
    // A process that the guard has stopped does not respond, so there is no point in waiting for it.
    let reached = match is_held {
        true => None,
        false => connect_adopted(&path, &supervised).await,
    };
    let mut editor = RecordEditor {
        directory: Arc::clone(&directory),
        record,
    };
    if let Some(reached) = &reached
        && let Err(error) = prune_missing_devices(&reached.connection.qmp, &mut editor).await
    {
        tracing::warn!(vm = %supervised.key.vm, %error, "failed to compare the devices with the runtime record");
    }
    // The last server may have died before it had set them.
    if let Some(reached) = &reached
        && let Err(error) = limit_disks(&reached.connection.qmp, &editor.record.spec).await
    {
        tracing::warn!(vm = %supervised.key.vm, %error, "failed to apply disk limits");
    }
    let record = editor.record;
    let machine = MachineTask::spawn(host, directory, record, channels, &supervised, process, reached);
    Ok(machine)
}

async fn connect_adopted(path: &std::path::Path, supervised: &ChildInfo) -> Option<ConnectedMonitor> {
    let is_foreign = |pid| pid != supervised.pid;
    match connect_monitor(path, timeouts::COMMAND).await {
        Ok(reached) if reached.connection.qmp.peer_pid().is_some_and(is_foreign) => {
            tracing::warn!(vm = %supervised.key.vm, pid = supervised.pid, "the QEMU monitor socket belongs to another process");
            None
        }
        Ok(reached) => Some(reached),
        Err(error) => {
            tracing::warn!(vm = %supervised.key.vm, pid = supervised.pid, %error, "the QEMU monitor is not responding");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_qemu_that_makes_progress_gets_more_time_to_start() {
        let mut busy = std::process::Command::new("sh")
            .args(["-c", "while :; do :; done"])
            .spawn()
            .unwrap();
        let waited = async |pid| {
            let begun = Instant::now();
            assert!(await_monitor("/nonexistent/qmp".into(), pid).await.is_err());
            begun.elapsed()
        };
        // The paused clock runs so fast that the process might get no turn, so this holds it until there was one.
        let times = || std::fs::read(format!("/proc/{}/schedstat", busy.id())).unwrap();
        let one_turn = async {
            tokio::time::sleep(timeouts::QMP_GREETING / 2).await;
            let (before, began) = (times(), std::time::Instant::now());
            while times() == before && began.elapsed() < timeouts::QMP_GREETING {
                std::thread::yield_now();
            }
        };
        let (for_busy, ()) = tokio::join!(waited(busy.id().cast_signed()), one_turn);
        busy.kill().unwrap();
        busy.wait().unwrap();
        assert!(for_busy >= timeouts::QMP_GREETING * 2, "{for_busy:?}");
        assert!(waited(busy.id().cast_signed()).await < timeouts::QMP_GREETING * 2);
    }
}
