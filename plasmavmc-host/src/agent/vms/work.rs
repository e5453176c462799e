//! Work on machines: each piece is one task with a deadline, which reports its result to the loop.
//!
//! Must never: decide anything. The decision was made before, from the stored and the local state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::reconcile::{LaunchFailure, LaunchFailureKind, Outcome, Sending, Unchanged};
use plasmavmc_core::vms::devices::DeviceChange;
use plasmavmc_disks::pools::storage;
use plasmavmc_disks::replicas::Keepers;
use plasmavmc_guard::wire::Refusal;
use plasmavmc_kvm::adopt::Inheritance;
use plasmavmc_kvm::images::ImageError;
use plasmavmc_kvm::machine::{Machine, MachineError, launch};
use plasmavmc_kvm::refused::Reason;
use plasmavmc_kvm::runtime::RuntimeError;
use plasmavmc_kvm::tap::TapError;
use plasmavmc_net::NetError;
use plasmavmc_store::chain::chain;
use plasmavmc_store::{WriteError, failpoint};
use plasmavmc_types::{AttemptId, Generation, OperationId, ReadyWhen, VmId, Volume};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::guest::GuestSeen;
use super::observe::end_of;
use crate::agent::claims::ClaimError;
use crate::agent::networks::NetworkError;
use crate::agent::prepare::{Provisioner, Start, StartError};

/// Timeout for preparing what a VM needs before its QEMU is started; creating its disks takes longest. QEMU itself has
/// deadlines of its own. The wait for other launches does not count, because they all end.
const READY_WITHIN: Duration = Duration::from_secs(120);
/// Part of QEMU's error message when another process has locked the disk.
const LOCK_WORDS: &str = "Failed to get";

/// Messages to the loop.
#[derive(Debug)]
pub enum News {
    /// The host shuts down without a quorum. Answered with the number of guests that still execute.
    Departs {
        until_ms: u64,
        executing: tokio::sync::oneshot::Sender<usize>,
    },
    Wrote {
        vm: VmId,
        number: u64,
        result: Result<u64, WriteError>,
    },
    Launched {
        vm: VmId,
        number: u64,
        result: Result<Machine, Failed>,
    },
    /// Volumes were created or removed: contains those that exist now, or the failure.
    Disks {
        vm: VmId,
        number: u64,
        outcome: (AttemptId, Result<BTreeSet<Volume>, Failed>),
    },
    /// A user has deleted a volume that the VM no longer names.
    VolumeDeleted { vm: VmId, volume: Volume },
    /// The change of a device has ended.
    Device {
        vm: VmId,
        number: u64,
        generation: Generation,
        /// Those that were tried.
        changes: Vec<DeviceChange>,
        /// Those of them that failed.
        unchanged: Vec<Unchanged>,
    },
    /// An action on a machine has ended.
    Acted {
        vm: VmId,
        number: u64,
        result: Result<(), String>,
    },
    /// An order has ended. Without an outcome, the view shows the result.
    Ordered {
        vm: VmId,
        number: u64,
        outcome: Option<Outcome>,
    },
    /// How far the memory of a VM is sent. `ends`: the number of that work, if it has ended.
    Sending {
        vm: VmId,
        ends: Option<u64>,
        sending: (OperationId, Sending),
    },
    /// The guard has frozen the VM.
    Frozen { vm: VmId, attempt: AttemptId },
    /// A freeze, a thaw or a change of the lease has ended.
    Held {
        vm: VmId,
        number: u64,
        result: Result<(), String>,
    },
    /// A VM that could not be taken over was checked again.
    LookedAgain { vm: VmId, number: u64, found: Inheritance },
    /// The state of the machine has changed.
    Changed { vm: VmId, attempt: AttemptId },
    Agent {
        vm: VmId,
        attempt: AttemptId,
        guest: GuestSeen,
    },
    /// Since when the guest has been ready, and what it was asked for.
    Ready {
        vm: VmId,
        attempt: AttemptId,
        ready: (ReadyWhen, Option<u64>),
    },
}

/// A failed launch.
#[derive(Debug)]
pub struct Failed {
    pub failure: LaunchFailure,
    /// The VM's directory still exists: something in it could not be ended, or was there before.
    pub is_left: bool,
}

/// Starts the QEMU of a VM. Its guest does not execute yet.
pub async fn start(
    provisioner: Arc<Provisioner>,
    keepers: Keepers,
    room: Arc<Semaphore>,
    start: Start,
) -> Result<Machine, Failed> {
    let started = async {
        let is_replicated = keepers.before_start(start.id, &start.spec).await?;
        let _turn = provisioner.turns.take(start.id).await;
        let (_room, mut plan) = in_turn(&provisioner, &room, &start, provisioner.plan(&start)).await?;
        plan.placed.copies |= is_replicated;
        let launched = failpoint::LAUNCH.around(launch(&provisioner.kvm, plan)).await;
        launched.map_err(StartError::from)
    };
    match started.await {
        Ok(machine) => Ok(machine),
        Err(error) => Err(failed(&provisioner, &start, error).await),
    }
}

/// Creates the volumes that the VM should have and never had.
pub async fn make_disks(provisioner: Arc<Provisioner>, room: Arc<Semaphore>, start: Start) -> Result<(), Failed> {
    match in_turn(&provisioner, &room, &start, provisioner.make_disks(&start)).await {
        Ok(_) => Ok(()),
        Err(error) => Err(failed(&provisioner, &start, error).await),
    }
}

/// Does one piece of work for a VM when a slot is free. While the VM's storage does not answer, it takes no slot from
/// others.
pub(super) async fn in_turn<'a, T>(
    provisioner: &Provisioner,
    room: &'a Semaphore,
    start: &Start,
    work: impl Future<Output = Result<T, StartError>>,
) -> Result<(Option<SemaphorePermit<'a>>, T), StartError> {
    let storage = &provisioner.storage;
    let places = storage::below(&start.spec, provisioner.pools());
    storage.answers(&places).await?;
    let worked = async {
        // The semaphore is never closed.
        let room = room.acquire().await.ok();
        let done = tokio::time::timeout(READY_WITHIN, work).await;
        let done = done.map_err(|_| StartError::NotReady { within: READY_WITHIN })??;
        Ok((room, done))
    };
    tokio::select! {
        silence = storage.falls_silent(&places) => Err(silence.into()),
        worked = worked => worked,
    }
}

pub(super) async fn failed(provisioner: &Provisioner, start: &Start, error: StartError) -> Failed {
    let (vm, attempt) = (start.id, start.attempt);
    // If the storage does not answer now, that is the cause, whatever the error was.
    let places = storage::below(&start.spec, provisioner.pools());
    let silence = provisioner.storage.answers(&places).await.err();
    let error = silence.map_or(error, StartError::from);
    let failure = LaunchFailure {
        attempt,
        kind: kind_of(&error),
        text: text_of(&error),
    };
    tracing::warn!(%vm, %attempt, kind = ?failure.kind, "VM failed to start: {}", failure.text);
    let directory = provisioner.kvm.vms.join(vm.to_string());
    // A directory that cannot be checked counts as existing.
    let is_left = tokio::fs::try_exists(directory).await.unwrap_or(true);
    Failed { failure, is_left }
}

pub(super) fn kind_of(error: &StartError) -> LaunchFailureKind {
    if matches!(
        error,
        StartError::Pool(_) | StartError::VolumeGone { .. } | StartError::Copies(_)
    ) {
        return LaunchFailureKind::NoDisks;
    }
    let is_locked = match error {
        StartError::Refused(refusals) => refusals
            .iter()
            .all(|refused| matches!(refused.reason, Reason::InUse { .. } | Reason::StorageHangs { .. })),
        StartError::Machine(MachineError::EndedAtStart { said } | MachineError::Monitor { said, .. }) => {
            said.contains(LOCK_WORDS) && said.contains("lock")
        }
        StartError::Machine(MachineError::Runtime(RuntimeError::Locked { .. })) => true,
        // Usually a base image.
        StartError::Image(ImageError::Failed { complaint, .. }) => complaint.contains(LOCK_WORDS),
        // The bridge may be created later, as libvirt and Docker do when a host boots. A name may still be taken by a
        // QEMU that is stopping.
        StartError::Taps(error) => matches!(
            error,
            TapError::NoSuchNetwork { .. } | TapError::NoSuchBridge { .. } | TapError::NameTaken { .. }
        ),
        StartError::Card { source, .. } => matches!(source, NetError::AddressInUse { .. }),
        StartError::Silent(_) | StartError::Copy(_) => true,
        // Another host may have what this one cannot have.
        StartError::Networks(error) => !matches!(error, NetworkError::Refused { .. }),
        // This host has not received the new placement yet.
        StartError::Claim(error) => matches!(error, ClaimError::Superseded { .. }),
        // The next heartbeat renews the lease.
        StartError::Machine(MachineError::GuardClient(error)) => {
            matches!(error.refusal(), Some(Refusal::LeaseOver { .. } | Refusal::NoLease))
        }
        _ => false,
    };
    match (is_locked, error.is_final()) {
        (true, _) => LaunchFailureKind::Waits,
        (false, true) => LaunchFailureKind::Refused,
        (false, false) => LaunchFailureKind::Broke,
    }
}

fn text_of(error: &StartError) -> String {
    match error {
        StartError::Machine(MachineError::EndedAtStart { said }) => {
            format!("QEMU exited before the guest started: {}", end_of(said))
        }
        error => chain(error),
    }
}

/// Lets the guest execute for the first time.
pub async fn let_loose(machine: Machine) -> Result<(), String> {
    failpoint::CONT
        .around(machine.cont())
        .await
        .map_err(|error| chain(&error))
}

/// Kills the machine. If it is already gone, that is a success.
pub async fn kill(machine: Machine) -> Result<(), String> {
    match failpoint::KILL.around(machine.kill()).await {
        Err(_) if machine.state().borrow().phase.is_gone() => Ok(()),
        killed => killed.map_err(|error| chain(&error)),
    }
}
