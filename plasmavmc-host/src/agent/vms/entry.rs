//! The local state of one VM, which only this process knows.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_core::disk_space::VmSpaceStatus;
use plasmavmc_core::reconcile::{
    CommandOutcome, Ejections, FailedDeviceChange, LaunchFailure, LeaseActivity, LocalVmState, MachineActivity,
    MachinePhase, MemoryTransferState, MonitorSilence, ObservedMachine,
};
use plasmavmc_disks::pools::storage::{StorageLocation, StorageMonitor};
use plasmavmc_disks::replicas::QemuPresence;
use plasmavmc_kvm::machine::Machine;
use plasmavmc_types::{AttemptId, Generation, OperationId, QemuProcess, Usage, VmSpec, Volume};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::guest::ObservedGuest;
use super::observe::observe_machine;
use super::ready::ReadinessState;
use super::work::WatcherHandle;

/// A machine on this host, or what is known of one that ended while no server was running.
#[derive(Debug)]
pub struct TrackedMachine {
    pub machine: Option<Machine>,
    pub state: ObservedMachine,
    pub process: Option<QemuProcess>,
    pub guest: ObservedGuest,
    pub ready: ReadinessState,
    pub silence: Option<MonitorSilence>,
    /// Since when a failed write has kept its guest paused.
    pub halted_at: Option<Instant>,
    /// Its guest has to stay paused until it is resumed for the first time.
    pub starts_paused: bool,
    /// The task that watches its state.
    pub _state_watcher: Option<WatcherHandle>,
    /// The task that checks its guest agent.
    pub agent_probe: Option<WatcherHandle>,
}

impl TrackedMachine {
    /// Reads the state of the machine again.
    pub fn refresh(&mut self) {
        if let Some(machine) = &self.machine {
            self.state = ObservedMachine {
                ready: self.ready.passed.clone(),
                ..observe_machine(machine, self.process, &self.guest, self.starts_paused)
            };
            let is_halted = self.state.qemu == Some(plasmavmc_types::QemuRunState::IoError);
            self.halted_at = is_halted.then(|| self.halted_at.unwrap_or_else(Instant::now));
        }
    }
}

/// An action in progress. Its ID distinguishes it from earlier actions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunningAction {
    pub activity: MachineActivity,
    pub action_id: u64,
}

#[derive(Debug, Default)]
pub struct VmEntry {
    pub tracked: Option<TrackedMachine>,
    pub adoption_failed: Option<String>,
    pub in_progress: Option<RunningAction>,
    /// A freeze, a thaw or a change of the lease that is in progress, beside other work.
    pub lease_action: Option<(LeaseActivity, u64)>,
    /// The action ID of the pending transaction.
    pub pending_write: Option<u64>,
    /// The revision of the status that this transaction expects.
    pub expected_status_revision: u64,
    /// The highest such revision among transactions whose outcome is unknown.
    pub in_doubt_revision: u64,
    /// The guard was asked to change whether the VM is leased, and has not confirmed it.
    pub lease_unconfirmed: bool,
    /// The guard is not asked again before this time, because it or the storage of a claim failed.
    pub lease_backoff_until: Option<Instant>,
    pub claimed: Option<AttemptId>,
    /// The last launched attempt has to stay paused until it is resumed.
    pub starts_paused: bool,
    /// Aborts the start in progress, if there is one.
    pub abort_launch: CancellationToken,
    /// The attempt whose process the guard has frozen before it was tracked.
    pub frozen_attempt: Option<AttemptId>,
    pub launch_failed: Option<LaunchFailure>,
    /// The last attempt whose QEMU could not be killed, and why.
    pub kill_failed: Option<(AttemptId, String)>,
    /// The directories that hold the files of the last launched attempt.
    pub locations: Vec<StorageLocation>,
    /// Its volumes, if this process has created or removed some for this attempt.
    pub volumes: Option<(AttemptId, BTreeSet<Volume>)>,
    /// The device changes of a generation that could not be made.
    pub failed_changes: Option<(Generation, Vec<FailedDeviceChange>)>,
    pub ejections: Ejections,
    pub accepted_operation: Option<OperationId>,
    pub outcome: Option<CommandOutcome>,
    pub incoming_attempt: Option<AttemptId>,
    pub arrived_attempt: Option<AttemptId>,
    pub sending: Option<(OperationId, MemoryTransferState)>,
    pub new_attempt: NextAttemptId,
    pub seen_revision: u64,
    /// The store has no record of the VM.
    pub is_orphan: bool,
    /// The resources that it uses on this host while it runs.
    pub size: Usage,
    /// When to check the VM again if nothing changes.
    pub requeue_at: Option<Instant>,
    /// No new attempt before this time, because the last one failed.
    pub backoff_until: Option<Instant>,
    /// The number of failures in a row.
    pub failures: u32,
    /// If the VM has to wait for free space again, it is not resumed before this time.
    pub resume_not_before: Option<Instant>,
}

/// The ID for the next attempt. Each default value is a new one.
#[derive(Debug)]
pub struct NextAttemptId(pub AttemptId);

impl Default for NextAttemptId {
    fn default() -> Self {
        Self(AttemptId::from_uuid(Uuid::new_v4()))
    }
}

impl VmEntry {
    /// The local state, in the form that decisions use.
    pub fn local_state(&self, storage: &StorageMonitor, disk_space: VmSpaceStatus) -> LocalVmState {
        LocalVmState {
            machine: self.tracked.as_ref().map(|holding| holding.state.clone()),
            adoption_failure: self.adoption_failed.clone(),
            activity: self.in_progress.map(|action| action.activity),
            lease_activity: self.lease_action.map(|(holding, _)| holding),
            is_writing: self.pending_write.is_some(),
            claimed_attempt: self.claimed,
            launch_failure: self.launch_failed.clone(),
            is_storage_unresponsive: self.launch_failed.is_some() && storage.is_unresponsive(&self.locations),
            halted_for_ms: self
                .tracked
                .as_ref()
                .and_then(|it| it.halted_at)
                .map_or(0, |at| at.elapsed().as_millis() as u64),
            silence: self.tracked.as_ref().and_then(|tracked| tracked.silence.clone()),
            disk_space,
            volumes: self.volumes.clone(),
            failed_changes: self.failed_changes.clone(),
            ejections: self.ejections,
            claimed_command: self.accepted_operation,
            outcome: self.outcome.clone(),
            stopped_for_shutdown: None,
            incoming_attempt: self.incoming_attempt,
            arrived_attempt: self.arrived_attempt,
            transfer: self.sending.clone(),
            lease_unconfirmed: self.lease_unconfirmed,
            in_doubt_revision: self.in_doubt_revision,
            new_attempt: self.new_attempt.0,
            seen_revision: self.seen_revision,
        }
    }

    /// Whether nothing of the VM is on this host, so that the stored state is complete.
    pub fn is_idle(&self) -> bool {
        self.tracked.is_none()
            && self.adoption_failed.is_none()
            && self.in_progress.is_none()
            && self.pending_write.is_none()
    }

    /// Why its QEMU could not be killed, for as long as that process exists.
    pub fn kill_failure(&self) -> Option<&str> {
        let (attempt, why) = self.kill_failed.as_ref()?;
        let state = &self.tracked.as_ref()?.state;
        (state.attempt == *attempt && !matches!(state.observed, MachinePhase::Exited(_))).then_some(why.as_str())
    }

    pub fn qemu_presence(&self) -> QemuPresence {
        match self.tracked.as_ref().and_then(|holding| holding.machine.clone()) {
            Some(machine) => QemuPresence::Present(machine),
            None if self.adoption_failed.is_some() => QemuPresence::Unknown,
            None => QemuPresence::Absent,
        }
    }

    /// The machine of an attempt.
    pub fn find_machine(&self, attempt: AttemptId) -> Option<&Machine> {
        let machine = self.tracked.as_ref()?.machine.as_ref()?;
        (machine.key().attempt == attempt).then_some(machine)
    }

    /// Marks this action as finished. Returns false if a newer action has replaced it.
    pub fn finish_action(&mut self, action_id: u64) -> bool {
        self.in_progress
            .take_if(|action| action.action_id == action_id)
            .is_some()
    }
}

/// The resources that a VM with this specification uses.
pub fn resource_usage(spec: &VmSpec) -> Usage {
    Usage {
        vms: 1,
        vcpus: spec.vcpus,
        memory_mb: spec.memory_mb,
    }
}

/// The resources that all live machines use together.
pub fn total_usage<'a>(entries: impl Iterator<Item = &'a VmEntry>) -> Usage {
    let living = entries.filter(|entry| entry.tracked.as_ref().is_some_and(|holding| holding.machine.is_some()));
    living.fold(Usage::default(), |sum, entry| Usage {
        vms: sum.vms.saturating_add(1),
        vcpus: sum.vcpus.saturating_add(entry.size.vcpus),
        memory_mb: sum.memory_mb.saturating_add(entry.size.memory_mb),
    })
}

pub type VmEntries = BTreeMap<plasmavmc_types::VmId, VmEntry>;

#[cfg(test)]
mod tests {
    use plasmavmc_guard::wire::ExitReason;
    use plasmavmc_types::QemuExit;

    use super::super::observe::observe_exited;
    use super::*;

    #[test]
    fn a_failed_kill_is_reported_until_that_qemu_is_gone() {
        let (first, second) = (NextAttemptId::default().0, NextAttemptId::default().0);
        let check = |attempt, observed, expected: Option<&str>| {
            let tracked = TrackedMachine {
                machine: None,
                state: ObservedMachine {
                    observed,
                    ..observe_exited(attempt, ExitReason::KilledOnOrder, "")
                },
                process: None,
                guest: ObservedGuest::default(),
                ready: ReadinessState::default(),
                silence: None,
                halted_at: None,
                starts_paused: false,
                _state_watcher: None,
                agent_probe: None,
            };
            let entry = VmEntry {
                tracked: Some(tracked),
                kill_failed: Some((first, "timed out".to_owned())),
                ..VmEntry::default()
            };
            assert_eq!(entry.kill_failure(), expected);
        };
        check(first, MachinePhase::Terminating, Some("timed out"));
        check(first, MachinePhase::Exited(QemuExit::Killed), None);
        check(second, MachinePhase::Running, None);
    }
}
