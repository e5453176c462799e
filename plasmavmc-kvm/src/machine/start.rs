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

use plasmavmc_guard::wire::{Cgroup, DeathSignal, Held, Key, Lease, Output, SpawnOrder};
use plasmavmc_types::{AttemptId, QemuRunState, ShortName, VmId, VmSpec};
use tokio::time::Instant;

use super::devices::{Ledger, forget_missing};
use super::error::MachineError;
use super::hands::{Channels, last_words, query_status};
use super::limits::limit_disks;
use super::notes::is_agent_port_open;
use super::task::{Monitor, Task};
use super::{DiskTrouble, Host, Machine, MachineState, Phase, patience};
use crate::argv::{HostFacts, Placed, command_line};
use crate::channel::SocketOwner;
use crate::guard_client::Lifeline;
use crate::qmp::{self, ConnectError, Connection};
use crate::runtime::{DirectoryLock, RuntimeDirectory, StartRecord, file};
use crate::tpm::Tpm;

/// The descriptor number of the directory's lock in QEMU; those of the taps follow.
const LOCK_NUMBER: i32 = 3;
/// Enough for a VM with many disks and cards, and for the files that QEMU opens itself.
const OPEN_FILES: u64 = 4096;
/// When memory runs out, the kernel kills QEMUs before the server, and the guard last.
const OOM_SCORE: i16 = 300;
/// QEMU creates its monitor's socket some 30 ms after its start.
const LOOK_FOR_MONITOR_EVERY: Duration = Duration::from_millis(2);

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
    pub facts: HostFacts,
    pub placed: Placed,
    /// For each NIC on a bridge, by name: one open tap descriptor per queue.
    pub taps: BTreeMap<ShortName, Vec<OwnedFd>>,
    /// Sets up the guest, if it has cloud-init.
    pub seed: Option<SeedDisk>,
    pub tpm: Option<Tpm>,
    /// Set if the VM may be started elsewhere once this host's lease has expired: the guard holds the process under
    /// that lease.
    pub lease: Option<Lease>,
}

/// Starts a VM. Its guest does not execute yet. If this fails, nothing is left behind, with one exception: if it is
/// unknown whether the process runs, and no guard can end it, its directory stays for a later adoption.
pub async fn launch(host: &Arc<Host>, mut plan: StartPlan) -> Result<Machine, MachineError> {
    let directory = RuntimeDirectory::create(&host.vms, plan.id)?;
    let key = Key {
        vm: plan.id,
        attempt: plan.attempt,
    };
    let lock = directory.lock()?;
    let tpm = plan.tpm.take();
    match prepare_and_spawn(host, &directory, &lock, plan, tpm.as_ref()).await {
        Ok((record, channels, held)) => {
            // From here on, QEMU's own copy of the lock shows that it runs.
            drop(lock);
            let machine = connect_first(host, Arc::new(directory), record, channels, held).await?;
            if let Some(tpm) = tpm {
                tpm.leave_to_qemu();
            }
            Ok(machine)
        }
        Err(MachineError::GuardClient(error)) if error.may_have_started(key) => {
            // A process that may have started holds the same lock. Only after we have released our copy does the lock
            // show whether one runs.
            drop(lock);
            undo(host, Arc::new(directory), key, None).await;
            Err(error.into())
        }
        Err(error) => {
            directory.remove(lock)?;
            Err(error)
        }
    }
}

async fn prepare_and_spawn(
    host: &Arc<Host>,
    directory: &RuntimeDirectory,
    lock: &DirectoryLock,
    plan: StartPlan,
    tpm: Option<&Tpm>,
) -> Result<(StartRecord, Channels, Held), MachineError> {
    let StartPlan {
        id,
        attempt,
        spec,
        facts,
        mut placed,
        taps,
        seed,
        tpm: _,
        lease,
    } = plan;
    let descriptors = number_descriptors(lock, &taps, tpm, &mut placed);
    if let Some(seed) = seed {
        let owner = host.run_as.as_ref().map(|owner| (owner.uid, owner.gid));
        directory.write_seed(&seed.image, owner)?;
        placed.seed = Some(seed.serial);
    }
    let line = command_line(&spec, id, &facts, &placed)?;
    let owner = host.run_as.as_ref();
    let socket_owner = owner.map(|owner| SocketOwner {
        uid: owner.uid,
        gid: owner.gid,
    });
    if let Some(owner) = owner {
        directory.give_to(owner.uid, owner.gid)?;
    }
    let channels = Channels::listen(directory, spec.name.as_str(), socket_owner)?;
    let record = StartRecord {
        id,
        attempt,
        spec,
        host: facts,
        placed,
        slots: line.slots,
    };
    directory.write_record(&record)?;
    let key = Key { vm: id, attempt };
    let path = directory.path().to_string_lossy().into_owned();
    let mut order = SpawnOrder::new(key, host.qemu.program().to_string_lossy(), path);
    order.arguments = line.arguments;
    order.environment.insert("LC_ALL".to_owned(), "C.UTF-8".to_owned());
    order.output = Output::File(file::QEMU_LOG.to_owned());
    order.descriptors = (LOCK_NUMBER..).take(descriptors.len()).collect();
    order.owner = host.run_as.clone();
    order.open_files = Some(OPEN_FILES);
    order.oom_score_adj = OOM_SCORE;
    // A VM that may be started elsewhere must not run without a guard.
    order.death_signal = lease.is_some().then_some(DeathSignal::Stop);
    order.lease = lease;
    order.cgroup = host.cgroup.as_ref().map(|parent| Cgroup {
        directory: parent.join(format!("vm-{id}")).to_string_lossy().into_owned(),
        cpu_weight: None,
        memory_max: None,
    });
    let held = host.guard_client.spawn(&order, &descriptors).await?;
    Ok((record, channels, held))
}

/// The descriptors that QEMU inherits. Their numbers, from [`LOCK_NUMBER`] on, are noted for its command line.
fn number_descriptors<'a>(
    lock: &'a DirectoryLock,
    taps: &'a BTreeMap<ShortName, Vec<OwnedFd>>,
    tpm: Option<&'a Tpm>,
    placed: &mut Placed,
) -> Vec<BorrowedFd<'a>> {
    let mut descriptors = vec![lock.as_fd()];
    for (nic, queues) in taps {
        let first = LOCK_NUMBER + descriptors.len() as i32;
        let numbers = (first..).take(queues.len()).collect();
        placed.taps.insert(nic.clone(), numbers);
        descriptors.extend(queues.iter().map(AsFd::as_fd));
    }
    if let Some(tpm) = tpm {
        placed.tpm = Some(LOCK_NUMBER + descriptors.len() as i32);
        descriptors.push(tpm.as_fd());
    }
    descriptors
}

/// Waits for the monitor of a process that has just been started.
async fn connect_first(
    host: &Arc<Host>,
    directory: Arc<RuntimeDirectory>,
    record: StartRecord,
    channels: Channels,
    held: Held,
) -> Result<Machine, MachineError> {
    let lifeline = match host.guard_client.watch(&held).await {
        Ok(lifeline) => lifeline,
        Err(error) => {
            // Either the process ended so early that there is nothing to watch, or the guard has a problem.
            undo(host, directory, held.key, None).await;
            return Err(error.into());
        }
    };
    let connected = tokio::select! {
        () = lifeline.ended() => None,
        connected = await_monitor(directory.path().join(file::QMP_SOCKET), held.pid) => Some(connected),
    };
    let said = last_words(&directory.path());
    let failure = match connected {
        Some(Ok(reached)) => match limit_disks(&reached.connection.qmp, &record.spec).await {
            Ok(()) => {
                return Ok(adopt_process(
                    host,
                    directory,
                    record,
                    channels,
                    held,
                    lifeline,
                    Some(reached),
                ));
            }
            Err(error) => error,
        },
        Some(Err(source)) => MachineError::Monitor { source, said },
        None => MachineError::EndedAtStart { said },
    };
    undo(host, directory, held.key, Some(lifeline)).await;
    Err(failure)
}

/// Ends a process after a failed start, and cleans up.
async fn undo(host: &Host, directory: Arc<RuntimeDirectory>, key: Key, lifeline: Option<Lifeline>) {
    if let Err(error) = host.guard_client.kill(key).await {
        tracing::warn!(vm = %key.vm, %error, "cannot kill QEMU after a failed start");
        return;
    }
    if let Some(lifeline) = lifeline
        && tokio::time::timeout(patience::KILL, lifeline.ended()).await.is_err()
    {
        tracing::warn!(vm = %key.vm, "QEMU did not exit after a failed start");
        return;
    }
    host.guard_client.collect(key, patience::COLLECT).await;
    clear(directory).await;
}

/// Removes the directory of a process that is gone, which the lock proves.
pub(super) async fn clear(directory: Arc<RuntimeDirectory>) {
    let deadline = Instant::now() + patience::COLLECT;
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
                tokio::time::sleep(LOOK_FOR_MONITOR_EVERY).await;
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
async fn await_monitor(path: std::path::PathBuf, pid: i32) -> Result<Reached, ConnectError> {
    let progress = || std::fs::read(format!("/proc/{pid}/schedstat")).ok();
    let begun = Instant::now();
    loop {
        let (before, asked) = (progress(), Instant::now());
        let reached = try_monitor(&path).await;
        let is_slow = asked.elapsed() >= patience::GREETING && progress() != before;
        match reached {
            Err(_) if is_slow && begun.elapsed() < patience::SLOW_START => {}
            reached => return reached,
        }
    }
}

async fn try_monitor(path: &std::path::Path) -> Result<Reached, ConnectError> {
    let deadline = Instant::now() + patience::GREETING;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        match reach(path, left).await {
            // The socket does not exist yet, or QEMU does not listen yet.
            Err(ConnectError::Socket(_)) if Instant::now() < deadline => {
                tokio::time::sleep(LOOK_FOR_MONITOR_EVERY).await;
            }
            reached => return reached,
        }
    }
}

/// A connected monitor, and the state it reported.
pub(super) struct Reached {
    pub connection: Connection,
    pub qemu: QemuRunState,
    /// The disk error that paused the guest, if any: its event came while no server was connected.
    pub trouble: Option<DiskTrouble>,
    pub agent_port_open: bool,
}

/// Connects and queries QEMU's run state.
pub(super) async fn reach(path: &std::path::Path, within: Duration) -> Result<Reached, ConnectError> {
    let connection = qmp::connect(path, within).await?;
    let qemu = query_status(&connection.qmp, within)
        .await
        .map_err(|source| ConnectError::Negotiation {
            path: path.to_owned(),
            source,
        })?;
    let trouble = match qemu {
        QemuRunState::IoError => DiskTrouble::find(&connection.qmp, within).await,
        _ => None,
    };
    let agent_port_open = is_agent_port_open(&connection.qmp, within).await;
    Ok(Reached {
        connection,
        qemu,
        trouble,
        agent_port_open,
    })
}

/// Takes over a running process. If its monitor does not respond, the machine is unreachable until it does.
pub async fn take_over(
    host: &Arc<Host>,
    directory: RuntimeDirectory,
    record: StartRecord,
    held: Held,
) -> Result<Machine, MachineError> {
    let owner = host.run_as.as_ref().map(|owner| SocketOwner {
        uid: owner.uid,
        gid: owner.gid,
    });
    let directory = Arc::new(directory);
    // This comes first, because QEMU connects to these channels by itself within a second.
    let channels = Channels::take_over(&directory, record.spec.name.as_str(), owner)?;
    let lifeline = host.guard_client.watch(&held).await?;
    let path = directory.path().join(file::QMP_SOCKET);
    let is_held = held.lease.is_some_and(|lease| lease.frozen);
    let reached = match reach_unless(is_held, &path).await {
        None => None,
        Some(Ok(reached)) if reached.connection.qmp.peer_pid().is_some_and(|pid| pid != held.pid) => {
            tracing::warn!(vm = %held.key.vm, pid = held.pid, "the QEMU monitor socket belongs to another process");
            None
        }
        Some(Ok(reached)) => Some(reached),
        Some(Err(error)) => {
            tracing::warn!(vm = %held.key.vm, pid = held.pid, %error, "the QEMU monitor is not responding");
            None
        }
    };
    let mut ledger = Ledger {
        directory: Arc::clone(&directory),
        record,
    };
    if let Some(reached) = &reached
        && let Err(error) = forget_missing(&reached.connection.qmp, &mut ledger).await
    {
        tracing::warn!(vm = %held.key.vm, %error, "failed to compare the devices with the runtime record");
    }
    // The last server may have died before it had set them.
    if let Some(reached) = &reached
        && let Err(error) = limit_disks(&reached.connection.qmp, &ledger.record.spec).await
    {
        tracing::warn!(vm = %held.key.vm, %error, "failed to apply disk limits");
    }
    let record = ledger.record;
    Ok(adopt_process(
        host, directory, record, channels, held, lifeline, reached,
    ))
}

/// A process that the guard has stopped does not respond, so there is no point in waiting for it.
async fn reach_unless(is_stopped: bool, path: &std::path::Path) -> Option<Result<Reached, ConnectError>> {
    match is_stopped {
        true => None,
        false => Some(reach(path, patience::COMMAND).await),
    }
}

fn adopt_process(
    host: &Arc<Host>,
    directory: Arc<RuntimeDirectory>,
    record: StartRecord,
    channels: Channels,
    held: Held,
    lifeline: Lifeline,
    reached: Option<Reached>,
) -> Machine {
    let mut state = MachineState {
        phase: Phase::Unreachable,
        qemu: QemuRunState::PreLaunch,
        pid: held.pid,
        leased: held.lease.is_some(),
        frozen: held.lease.is_some_and(|lease| lease.frozen) || directory.is_marked_frozen(),
        resets: 0,
        agent_port_open: false,
        disk_trouble: None,
        action: None,
        last_words: String::new(),
        spec: Arc::new(record.spec.clone()),
    };
    let monitor = match reached {
        None => Monitor::Lost,
        Some(Reached {
            connection,
            qemu,
            trouble,
            agent_port_open,
        }) => {
            state.disk_trouble = trouble;
            state.agent_port_open = agent_port_open;
            state.phase = super::phase::follow(state.phase, &super::phase::Signal::Reported(qemu.clone()));
            state.qemu = qemu;
            Monitor::Connected(connection)
        }
    };
    Task::spawn(
        Arc::clone(host),
        directory,
        record,
        Arc::new(channels),
        held.key,
        lifeline,
        monitor,
        state,
    )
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
        let for_busy = waited(busy.id().cast_signed()).await;
        busy.kill().unwrap();
        busy.wait().unwrap();
        assert!(for_busy >= patience::GREETING * 2, "{for_busy:?}");
        assert!(waited(busy.id().cast_signed()).await < patience::GREETING * 2);
    }
}
