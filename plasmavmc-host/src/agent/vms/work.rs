//! Work on machines: each piece is one task with a deadline, which reports its result to the loop.
//!
//! Must never: decide anything. The decision was made before, from the stored and the local state.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::reconcile::{
    CommandOutcome, FailedDeviceChange, LaunchFailure, LaunchFailureKind, MemoryTransferState, MonitorSilence,
};
use plasmavmc_core::vms::devices::DeviceChange;
use plasmavmc_disks::pools::storage;
use plasmavmc_disks::replicas::Keepers;
use plasmavmc_guard::wire::{ChildKey, GuardRefusal};
use plasmavmc_kvm::adopt::AdoptionReport;
use plasmavmc_kvm::images::ImageError;
use plasmavmc_kvm::machine::{Machine, MachineError, launch};
use plasmavmc_kvm::refused::PreflightReason;
use plasmavmc_kvm::runtime::RuntimeError;
use plasmavmc_kvm::tap::TapError;
use plasmavmc_net::NetError;
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::{WriteError, failpoint, task};
use plasmavmc_types::{AttemptId, Generation, OperationId, ReadyCondition, VmId, Volume};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::guest::ObservedGuest;
use super::observe::text_tail;
use super::permits::{LaunchPermit, LaunchPermits};
use crate::agent::claims::ClaimError;
use crate::agent::networks::NetworkError;
use crate::agent::prepare::{Provisioner, StartAttempt, StartError};

/// Timeout for preparing what a VM needs before its QEMU is started; creating its disks takes longest. QEMU itself has
/// deadlines of its own. The wait for other launches does not count, because they all end.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(120);
const ABORT_INTERVAL: Duration = Duration::from_millis(500);
/// Part of QEMU's error message when another process has locked the disk.
const LOCK_ERROR_TEXT: &str = "Failed to get";

pub type WatcherHandle = AbortOnDropHandle<Option<()>>;

/// Messages to the loop.
#[derive(Debug)]
pub enum HostEvent {
    /// The host shuts down without a quorum. Answered with the number of guests that still execute.
    HostShutdown {
        until_ms: u64,
        executing: tokio::sync::oneshot::Sender<usize>,
    },
    /// The file that outlasts a reboot could not be written.
    ShutdownNotSaved {
        vm: VmId,
        request: plasmavmc_core::reconcile::ShutdownRequest,
        error: std::io::Error,
    },
    WriteFinished {
        vm: VmId,
        action_id: u64,
        result: Result<u64, WriteError>,
    },
    /// A user has deleted a volume that the VM no longer names.
    VolumeDeleted { vm: VmId, volume: Volume },
    /// An action on a VM has ended.
    ActionFinished {
        vm: VmId,
        action_id: u64,
        result: ActionResult,
    },
    /// The QEMU of an aborted start could not be killed. The start goes on, and the kill is repeated.
    AbortFailed { vm: VmId, failure: LaunchFailure },
    /// Progress of an outgoing migration.
    MigrationProgress {
        vm: VmId,
        sending: (OperationId, MemoryTransferState),
    },
    /// The guard has frozen the VM.
    Frozen { vm: VmId, attempt: AttemptId },
    /// A freeze, a thaw or a change of the lease has ended.
    LeaseActionFinished {
        vm: VmId,
        action_id: u64,
        result: Result<(), String>,
    },
    /// The state of the machine has changed.
    StateChanged { vm: VmId, attempt: AttemptId },
    /// What is known about a monitor that does not respond. `None`: it responds again.
    Silence {
        vm: VmId,
        attempt: AttemptId,
        silence: Option<MonitorSilence>,
    },
    GuestStatus {
        vm: VmId,
        attempt: AttemptId,
        guest: ObservedGuest,
    },
    /// The probed condition, and since when the guest has met it.
    Readiness {
        vm: VmId,
        attempt: AttemptId,
        ready: (ReadyCondition, Option<u64>),
    },
}

/// How an action has ended. It counts only if no newer action has replaced that one.
#[derive(Debug)]
pub enum ActionResult {
    Arrived(AttemptId),

    Launched(Result<Machine, FailedStart>),
    /// Volumes were created or removed: contains those that exist now, or the failure.
    VolumesChanged(AttemptId, Result<BTreeSet<Volume>, FailedStart>),
    /// The device changes that were tried, and those of them that failed.
    DevicesChanged(Generation, Vec<DeviceChange>, Vec<FailedDeviceChange>),
    /// An action on a machine has ended.
    Machine(Result<(), String>),
    /// The QEMU of this attempt is still there after a kill, and why.
    KillFailed(AttemptId, String),
    /// A power action has finished. Without an outcome, the view shows the result.
    Power(Option<CommandOutcome>),
    MigrationSent(OperationId, MemoryTransferState),
    /// A VM that could not be taken over was checked again.
    AdoptionRetried(AdoptionReport),
}

/// A failed launch.
#[derive(Debug)]
pub struct FailedStart {
    pub failure: LaunchFailure,
    /// The VM's directory still exists: something in it could not be ended, or was there before.
    pub has_leftovers: bool,
}

/// Starts the QEMU of a VM. Its guest does not execute yet.
pub async fn start_qemu(
    provisioner: Arc<Provisioner>,
    keepers: Keepers,
    permits: Arc<LaunchPermits>,
    start: StartAttempt,
    abort: CancellationToken,
    events: mpsc::Sender<HostEvent>,
) -> Result<Machine, FailedStart> {
    let started = async {
        let is_replicated = keepers.prepare_vm_start(start.id, &start.spec).await?;
        let _lock = provisioner.vm_locks.lock(start.id).await;
        let prepare = || with_launch_permit(&provisioner, &permits, &start, provisioner.plan_start(&start));
        let (_permit, mut plan) = match prepare().await {
            Err(StartError::FirmwareMissing(missing)) => {
                keepers.fetch_firmware_state(start.id, &missing).await?;
                prepare().await?
            }
            prepared => prepared?,
        };
        plan.resources.copies |= is_replicated;
        let bystanders = provisioner.list_bystanders(start.id, &start.spec).await?;
        let machine = failpoint::LAUNCH.wrap(launch(&provisioner.kvm, plan)).await?;
        let recorded = record_launch(&provisioner, &start, &machine, &bystanders).await;
        // An abort may already have killed QEMU, and its exit must not count as a crash.
        if let Some(error) = recorded.err().or(abort.is_cancelled().then_some(StartError::Cancelled)) {
            machine.kill().await?;
            return Err(error);
        }
        Ok::<_, StartError>(machine)
    };
    let result = tokio::select! {
        result = started => result,
        never = kill_when_aborted(&provisioner, &start, &abort, &events) => match never {},
    };
    match result {
        Ok(machine) => Ok(machine),
        Err(_) if abort.is_cancelled() => {
            Err(diagnose_start_failure(&provisioner, &start, StartError::Cancelled).await)
        }
        Err(error) => Err(diagnose_start_failure(&provisioner, &start, error).await),
    }
}

/// The start notices that its QEMU is gone, and cleans up. The kill is repeated, because QEMU may not exist yet.
async fn kill_when_aborted(
    provisioner: &Provisioner,
    start: &StartAttempt,
    abort: &CancellationToken,
    events: &mpsc::Sender<HostEvent>,
) -> Infallible {
    let (vm, attempt) = (start.id, start.attempt);
    abort.cancelled().await;
    tracing::info!(%vm, %attempt, "aborting the start of the VM");
    loop {
        if let Err(error) = provisioner.kvm.guard_client.kill(ChildKey { vm, attempt }).await {
            tracing::warn!(%vm, %error, "cannot kill the QEMU of an aborted start");
            let failure = LaunchFailure {
                attempt,
                kind: LaunchFailureKind::ResourceBusy,
                text: error_chain(&error),
            };
            // An error means that the loop has ended.
            let _ = events.send(HostEvent::AbortFailed { vm, failure }).await;
        }
        tokio::time::sleep(ABORT_INTERVAL).await;
    }
}

/// Stores what another host needs to take the VM over.
async fn record_launch(
    provisioner: &Provisioner,
    start: &StartAttempt,
    machine: &Machine,
    bystanders: &[String],
) -> Result<(), StartError> {
    provisioner.register_machine(machine, bystanders).await?;
    let timeout = PREPARE_TIMEOUT;
    let saved = tokio::time::timeout(timeout, provisioner.save_new_firmware(start.id, &start.spec)).await;
    Ok(saved.map_err(|_| StartError::TimedOut { timeout })??)
}

/// Creates the volumes that the VM should have and never had.
pub async fn create_disks(
    provisioner: Arc<Provisioner>,
    permits: Arc<LaunchPermits>,
    start: StartAttempt,
) -> Result<(), FailedStart> {
    match with_launch_permit(&provisioner, &permits, &start, provisioner.create_disks(&start)).await {
        Ok(_) => Ok(()),
        Err(error) => Err(diagnose_start_failure(&provisioner, &start, error).await),
    }
}

/// Does one piece of work for a VM when a slot is free. While the VM's storage does not answer, it takes no slot from
/// others.
pub(super) async fn with_launch_permit<'a, T>(
    provisioner: &Provisioner,
    permits: &'a LaunchPermits,
    start: &StartAttempt,
    work: impl Future<Output = Result<T, StartError>>,
) -> Result<(LaunchPermit<'a>, T), StartError> {
    let storage = &provisioner.storage;
    let locations = storage::vm_locations(&start.spec, provisioner.pools());
    storage.check_responsive(&locations).await?;
    let worked = async {
        let permit = permits.acquire(start.spec.priority).await;
        let done = tokio::time::timeout(PREPARE_TIMEOUT, work).await;
        let done = done.map_err(|_| StartError::TimedOut {
            timeout: PREPARE_TIMEOUT,
        })??;
        Ok((permit, done))
    };
    tokio::select! {
        silence = storage.wait_unresponsive(&locations) => Err(silence.into()),
        worked = worked => worked,
    }
}

pub(super) async fn diagnose_start_failure(
    provisioner: &Provisioner,
    start: &StartAttempt,
    error: StartError,
) -> FailedStart {
    let (vm, attempt) = (start.id, start.attempt);
    // If the storage does not answer now, that is the cause, whatever the error was.
    let locations = storage::vm_locations(&start.spec, provisioner.pools());
    let silence = provisioner.storage.check_responsive(&locations).await.err();
    let error = silence.map_or(error, StartError::from);
    let failure = LaunchFailure {
        attempt,
        kind: failure_kind(&error),
        text: failure_message(&error),
    };
    tracing::warn!(%vm, %attempt, kind = ?failure.kind, "VM failed to start: {}", failure.text);
    let directory = provisioner.kvm.vms.join(vm.to_string());
    // A directory that cannot be checked counts as existing.
    let has_leftovers = tokio::fs::try_exists(directory).await.unwrap_or(true);
    FailedStart { failure, has_leftovers }
}

pub(super) fn failure_kind(error: &StartError) -> LaunchFailureKind {
    if matches!(
        error,
        StartError::Pool(_) | StartError::VolumeMissing { .. } | StartError::Replication(_)
    ) {
        return LaunchFailureKind::NoDisks;
    }
    if matches!(error, StartError::Machine(MachineError::GuardClient(error)) if error.is_unavailable()) {
        return LaunchFailureKind::NoGuard;
    }
    let should_wait = match error {
        StartError::Refused(refusals) => refusals.iter().all(|refused| {
            matches!(
                refused.reason,
                PreflightReason::InUse { .. } | PreflightReason::StorageHangs { .. }
            )
        }),
        StartError::Machine(MachineError::ExitedAtStart { output } | MachineError::Monitor { output, .. }) => {
            output.contains(LOCK_ERROR_TEXT) && output.contains("lock")
        }
        StartError::Machine(MachineError::Runtime(RuntimeError::Locked { .. })) => true,
        // Usually a base image.
        StartError::Image(ImageError::Failed { message, .. }) => message.contains(LOCK_ERROR_TEXT),
        // The bridge may be created later, as libvirt and Docker do when a host boots. A name may still be taken by a
        // QEMU that is stopping.
        StartError::Taps(error) => matches!(
            error,
            TapError::NoSuchNetwork { .. } | TapError::NoSuchBridge { .. } | TapError::NameTaken { .. }
        ),
        StartError::Uplink { source, .. } => matches!(source, NetError::AddressInUse { .. }),
        StartError::StorageUnresponsive(_) | StartError::ImageCopy(_) | StartError::Storage(_) => true,
        // It is no crash, and the VM may be wanted again by now.
        StartError::Cancelled => true,
        // Another host may be able to provide a network that this one cannot.
        StartError::Networks(error) => !matches!(error, NetworkError::Refused { .. }),
        // This host has not received the new placement yet.
        StartError::Claim(error) => matches!(error, ClaimError::Superseded { .. }),
        // The next heartbeat renews the lease, and an upgrade of the guard takes a moment.
        StartError::Machine(MachineError::GuardClient(error)) => {
            matches!(
                error.refusal(),
                Some(GuardRefusal::LeaseOver { .. } | GuardRefusal::NoLease | GuardRefusal::Upgrading)
            )
        }
        _ => false,
    };
    match (should_wait, error.is_permanent()) {
        (true, _) => LaunchFailureKind::ResourceBusy,
        (false, true) => LaunchFailureKind::Refused,
        (false, false) => LaunchFailureKind::Transient,
    }
}

fn failure_message(error: &StartError) -> String {
    match error {
        StartError::Machine(MachineError::ExitedAtStart { output }) => {
            format!("QEMU exited before the guest started: {}", text_tail(output))
        }
        error => error_chain(error),
    }
}

/// Lets the guest execute for the first time.
pub async fn start_guest(provisioner: Arc<Provisioner>, machine: Machine) -> Result<(), StartError> {
    // For a QEMU that an earlier server has started.
    provisioner.register_machine(&machine, &[]).await?;
    Ok(failpoint::CONT.wrap(machine.cont()).await?)
}

/// Kills the machine. If it is already gone, that is a success.
pub async fn kill_machine(machine: Machine) -> Result<(), MachineError> {
    match failpoint::KILL.wrap(machine.kill()).await {
        Err(_) if machine.state().borrow().phase.is_gone() => Ok(()),
        killed => killed,
    }
}

/// Starts a task that ends with the host agent, or when its handle is dropped.
pub fn spawn_watcher(
    tasks: &TaskTracker,
    cancel: &CancellationToken,
    work: impl Future<Output = ()> + Send + 'static,
) -> WatcherHandle {
    AbortOnDropHandle::new(tasks.spawn(cancel.clone().run_until_cancelled_owned(task::boxed(work))))
}
