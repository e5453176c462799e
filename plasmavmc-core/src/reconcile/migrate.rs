//! What the two hosts of a live migration do. [`crate::migration`] has the overview.
//!
//! ```text
//!   source                                           destination
//!   [its keeper copies the disks, and notes it]      Receive, and write the receiver into the record
//!   Send; then commit                                Arrive; Report running, which ends the operation
//!   placed elsewhere: Kill                           named by neither the record nor the status: Kill
//!   still placed here, and no record: Stay
//! ```
//! Only the process that saw its QEMU finish commits. After a restart, a server aborts the migration.
//!
//! The source resumes its guest only when its view shows the VM still placed there, and the record gone. Until then it
//! does not thaw the guest either, and its keeper does nothing, because the commit may be on its way.
//!
//! Must never: resume the guest at the source while the record exists; resume it at the destination before the status
//! names that QEMU.

use std::ops::ControlFlow::{self, Break, Continue};

use plasmavmc_types::{
    Decision, Migration, MigrationReceiver, ObservedState, Operation, OperationKind, OperationState, PauseCause,
    QemuRunState, ReplicaRecord, VmSpec, VmStatus, VmStatusFields,
};

use super::context::{PlacedVm, VmContext};
use super::input::{MachineActivity, MachinePhase, MemoryTransferState, ObservedMachine};
use super::start::{MIN_LEASE_TO_START_MS, retry_soon};
use super::{HostAction, HostWrite, WriteKind, commands, devices};
use crate::migration::{abort, delete_record, require_same_sessions};
use crate::replicas::migration::{record_after_migration, replica_move};
use crate::replicas::record::have_same_files;
use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::view::Stored;
use crate::vms::conditions::{DISK_FULL, no_space_reason};
use crate::vms::lifecycle::migrates_paused;

/// `Break`: this is the VM's next step, or it has none now. `Continue`: the other rules decide.
type MigrationStep = ControlFlow<Option<HostAction>>;

/// A migration, as one of its hosts sees it.
#[derive(Clone, Copy)]
struct MigrationContext<'a> {
    context: VmContext<'a>,
    record: &'a Stored<Migration>,
    /// `None`: it has ended.
    operation: Option<&'a Stored<Operation>>,
}

pub(super) fn next_migration_step(context: &VmContext<'_>) -> MigrationStep {
    let stored = &context.vm.stored;
    let migrating = |record| MigrationContext::new(*context, record);
    if let Some(record) = stored.migration_to(context.snapshot.host) {
        return migrating(record).destination_step();
    }
    let Some(placed) = context.placed_here() else {
        return Continue(());
    };
    match (&stored.migration, placed.live_machine()) {
        (Some(record), _) => migrating(record).source_step(&placed),
        (None, Some(machine)) if stored.is_arriving() => resume_on_destination(&placed, machine),
        (None, Some(machine))
            if is_in_switchover(machine)
                && matches!(machine.observed, MachinePhase::Running | MachinePhase::Paused(_)) =>
        {
            let (vm, attempt) = (context.id, machine.attempt);
            let is_idle = context.local.activity.is_none();
            Break(is_idle.then_some(HostAction::ResumeOnSource {
                vm,
                attempt,
                stays_paused: migrates_paused(stored),
            }))
        }
        _ => Continue(()),
    }
}

/// Whether QEMU has stopped the guest to send the last of its memory.
fn is_in_switchover(machine: &ObservedMachine) -> bool {
    machine.qemu.as_ref().is_some_and(QemuRunState::has_sent_guest)
}

/// Why a guest that no user has paused ends its migration. If the destination has a replica and dies, the source learns
/// of it first by this pause, long before that host is fenced.
fn pause_reason(cause: PauseCause, is_full: bool, has_replicas: bool) -> &'static str {
    match cause {
        PauseCause::Requested | PauseCause::IoError if is_full => {
            "a pool is full, so the guest was paused: free up space, then try again"
        }
        PauseCause::Requested | PauseCause::IoError if has_replicas => {
            "the guest had to wait for a replica of its disks. The destination or another host with a replica may \
             have failed: check the cluster status, then try again"
        }
        PauseCause::IoError => "a disk reported an error, so the guest was paused: check its pool",
        _ => "the guest was paused: the state of the VM says why",
    }
}

/// Resumes the guest on its new host. Until then, nothing is reported and no command is claimed, except a forced stop.
fn resume_on_destination(placed: &PlacedVm<'_>, machine: &ObservedMachine) -> MigrationStep {
    if placed
        .operations()
        .any(|operation| operation.value.lifecycle_kind_matches(OperationKind::is_forced))
    {
        return Break(commands::next_operation_update(placed));
    }
    let local = placed.context.local;
    let stays_paused = migrates_paused(&placed.context.vm.stored);
    let is_pending = match machine.observed {
        // One that does not respond to its thaw is reported, so that it can be killed.
        MachinePhase::Frozen if local.silence.is_none() => return Break(None),
        _ if stays_paused && local.arrived_attempt == Some(machine.attempt) => false,
        MachinePhase::Prepared | MachinePhase::Paused(PauseCause::Requested) => true,
        MachinePhase::Running => stays_paused,
        _ => false,
    };
    if !is_pending {
        return Continue(());
    }
    // A status report would erase the fact that the guest still has to be resumed.
    if local.activity.is_some() {
        return Break(None);
    }
    let (vm, attempt) = (placed.context.id, machine.attempt);
    let lacks_lease = machine.leased && placed.context.snapshot.lease.left_ms <= MIN_LEASE_TO_START_MS;
    Break(Some(match lacks_lease {
        true => retry_soon(placed),
        false => HostAction::ResumeOnDestination {
            vm,
            attempt,
            stays_paused,
        },
    }))
}

/// Adds the end of the operation to the first report of a guest that has arrived.
pub(super) fn finish_operation(placed: &PlacedVm<'_>, change: Transaction) -> Transaction {
    let mut operations = placed.operations().filter(|_| placed.context.vm.stored.is_arriving());
    let Some(operation) = operations.find(|operation| operation.value.lifecycle_kind() == Some(OperationKind::Migrate))
    else {
        return change;
    };
    let state = if migrates_paused(&placed.context.vm.stored) {
        "paused"
    } else {
        "running"
    };
    let step = format!("{state} on {}", placed.context.snapshot.host_name);
    change.advance_operation(operation, OperationState::Done, &step, placed.now_ms())
}

impl<'a> MigrationContext<'a> {
    fn new(context: VmContext<'a>, record: &'a Stored<Migration>) -> Self {
        let mut operations = context.vm.operations.iter();
        let operation = operations.find(|operation| operation.value.id == record.value.operation);
        Self {
            context,
            record,
            operation,
        }
    }

    fn write_action(&self, kind: WriteKind, change: Transaction) -> MigrationStep {
        let vm = self.context.id;
        Break(Some(HostAction::Write(Box::new(HostWrite { vm, kind, change }))))
    }

    fn abort(&self, why: &str) -> MigrationStep {
        let now_ms = self.context.snapshot.now_ms;
        let change = abort(self.context.id, self.record, self.operation, why, now_ms);
        self.write_action(WriteKind::Migration, change)
    }

    /// Whether the destination has all data of the disks, and the keeper at the source changes nothing any more.
    fn are_disks_synced(&self) -> bool {
        match &self.context.vm.stored.replicas {
            Some(replicas) => replicas.value.moving == Some(replica_move(&self.record.value)),
            None => !self.record.value.copies_disks,
        }
    }

    fn destination_step(&self) -> MigrationStep {
        let VmContext { snapshot, local, .. } = self.context;
        let migration = &self.record.value;
        let attempt = migration.to.attempt;
        let failure = local.launch_failure.as_ref().filter(|it| it.attempt == attempt);
        if let Some(failure) = failure {
            return self.abort(&format!("on {}: {}", snapshot.host_name, failure.text));
        }
        let Some(machine) = self.context.machine().filter(|machine| machine.attempt == attempt) else {
            if migration.receiver.is_some() {
                return self.abort(&format!("QEMU on {} is no longer running", snapshot.host_name));
            }
            if let Some(why) = &local.adoption_failure {
                return self.abort(&format!(
                    "a leftover process of the VM exists on {}: {why}",
                    snapshot.host_name
                ));
            }
            let is_free = self.context.machine().is_none() && local.activity.is_none();
            if !is_free || !self.are_disks_synced() || snapshot.session.is_none() {
                return Continue(());
            }
            let is_leased = self.context.vm.lease_decision.is_leased();
            return Break(Some(HostAction::ReceiveMigration {
                vm: self.context.id,
                attempt,
                leased: is_leased.then_some(migration.to.placement.incarnation),
            }));
        };
        if machine.observed == MachinePhase::Frozen {
            return self.abort(&format!(
                "host {} has lost contact with the cluster",
                snapshot.host_name
            ));
        }
        let Some(process) = machine.process else {
            let message = format!("QEMU on {} exited. {}", snapshot.host_name, machine.log_tail);
            return self.abort(message.trim());
        };
        let receiver = MigrationReceiver {
            process,
            leased: machine.leased,
        };
        match migration.receiver {
            None if local.incoming_attempt == Some(attempt) => self.register_receiver(receiver),
            // The earlier process may not have checked and prepared it.
            None => self.abort(&format!("the server on {} was restarted", snapshot.host_name)),
            Some(stored) if stored == receiver => Break(None),
            Some(_) => self.abort(&format!("QEMU on {} was replaced", snapshot.host_name)),
        }
    }

    fn register_receiver(&self, receiver: MigrationReceiver) -> MigrationStep {
        let next = Migration {
            receiver: Some(receiver),
            ..self.record.value.clone()
        };
        let change = require_same_sessions(Transaction::new(), &next)
            .expect(Key::Migration(self.context.id), self.record.revision);
        let change = change.put(Entry::Migration(self.context.id, next));
        let step = format!("transferring memory to {}", self.context.snapshot.host_name);
        self.write_action(WriteKind::Migration, self.with_operation_step(change, step))
    }

    fn with_operation_step(&self, change: Transaction, step: String) -> Transaction {
        let Some(operation) = self.operation else { return change };
        change.advance_operation(operation, OperationState::Running, &step, self.context.snapshot.now_ms)
    }

    fn source_step(&self, placed: &PlacedVm<'_>) -> MigrationStep {
        let (local, migration) = (self.context.local, &self.record.value);
        let is_source = |machine: &&ObservedMachine| machine.attempt == migration.from.attempt;
        let (Some(machine), Some(operation)) = (placed.live_machine().filter(is_source), self.operation) else {
            return self.abort("QEMU exited on the source host");
        };
        if let Some(why) = self.abort_reason(placed, machine) {
            return self.abort(why);
        }
        let sending = local.transfer.as_ref().filter(|(of, _)| *of == migration.operation);
        let (vm, attempt) = (self.context.id, machine.attempt);
        match (sending.map(|(_, sending)| sending), migration.receiver) {
            (Some(MemoryTransferState::Failed(why)), _) => self.abort(why),
            (Some(MemoryTransferState::Sent), Some(receiver)) => match self.commit(placed, receiver) {
                Some(change) => self.write_action(WriteKind::CommitMigration, change),
                None => self.abort("the new VM status is invalid"),
            },
            (Some(MemoryTransferState::InProgress(step)), _) if *step != operation.value.step => {
                // Not a step of its own: it would push the others out of the history.
                let next = Operation {
                    step: step.clone(),
                    ..operation.value.clone()
                };
                self.write_action(
                    WriteKind::Migration,
                    placed.transaction().replace_operation(operation, next),
                )
            }
            _ if local.activity == Some(MachineActivity::SendMigration) => Break(None),
            _ if is_in_switchover(machine) => self.abort("the server on the source host was restarted"),
            (None, Some(_)) if local.activity.is_none() => Break(Some(HostAction::SendMigration { vm, attempt })),
            _ => Continue(()),
        }
    }

    /// Why the source must abort the migration.
    fn abort_reason(&self, placed: &PlacedVm<'_>, machine: &ObservedMachine) -> Option<&'static str> {
        let has_command = placed
            .operations()
            .any(|operation| operation.value.lifecycle_kind_matches(OperationKind::is_host_command));
        if !placed.should_run_here() || has_command || self.context.vm.stored.current_migration().is_none() {
            return Some("the VM or its host is shutting down");
        }
        if self.record.value.receiver.is_some() && !self.are_disks_synced() {
            return Some("a replica of its disks was lost");
        }
        let desired = placed.record.value.spec();
        if machine
            .spec
            .as_deref()
            .is_some_and(|running| !self.is_spec_compatible(running, desired))
        {
            return Some("the VM has pending disk changes: try again, or restart it first");
        }
        // The destination would not know that the guest lacks it.
        if devices::holds_back_devices(placed, machine) {
            return Some("the guest has ejected a device: try again when it is plugged in again, or restart the VM");
        }
        match machine.observed {
            MachinePhase::Running => None,
            MachinePhase::Paused(PauseCause::Requested) if migrates_paused(&self.context.vm.stored) => None,
            MachinePhase::Frozen => Some("the source host has lost contact with the cluster"),
            MachinePhase::Unreachable => Some("QEMU is not responding"),
            MachinePhase::Paused(cause) => {
                let is_full = machine.conditions.iter().any(|it| it.name.as_str() == DISK_FULL)
                    || placed.status().is_some_and(|it| no_space_reason(&it.value).is_some());
                Some(pause_reason(cause, is_full, self.context.vm.stored.replicas.is_some()))
            }
            _ => Some("the guest was shutting down or rebooting"),
        }
    }

    /// The destination was chosen for the stored spec, but opens the files of the running QEMU. A file that only the
    /// running spec names may belong to somebody else there.
    fn is_spec_compatible(&self, running: &VmSpec, desired: &VmSpec) -> bool {
        let is_known = |location| desired.disk_locations().any(|stored| stored == location);
        let can_be_copied = !self.record.value.copies_disks || have_same_files(running, desired);
        can_be_copied && running.disk_locations().all(is_known)
    }

    /// Gives the VM to the destination. It does not compare the VM's record: the destination follows any change of it.
    fn commit(&self, placed: &PlacedVm<'_>, receiver: MigrationReceiver) -> Option<Transaction> {
        let (id, to, now_ms) = (self.context.id, self.record.value.to, placed.now_ms());
        let status = VmStatus::new(VmStatusFields {
            incarnation: to.placement.incarnation,
            attempt: to.attempt,
            leased: receiver.leased,
            state: ObservedState::Migrating,
            process: Some(receiver.process),
            qemu: migrates_paused(&self.context.vm.stored).then_some(QemuRunState::Paused),
            conditions: Vec::new(),
            since_ms: now_ms,
            ..placed.status()?.value.clone().into()
        });
        let replicas = self.context.vm.stored.replicas.as_ref();
        let mut change = require_same_sessions(delete_record(id, self.record), &self.record.value)
            .expect(Key::Placement(id), placed.placement.revision)
            .expect_unchanged(Key::Status(id), placed.status())
            .expect_unchanged(Key::Replicas(id), replicas)
            .put(Entry::Placement(id, to.placement))
            .put(Entry::Status(id, status.ok()?));
        if let Some(replicas) = replicas {
            change = change.put(Entry::Replicas(
                id,
                self.replicas_after_commit(placed, &replicas.value)?,
            ));
        }
        let decision = Decision {
            at_ms: now_ms,
            kind: "migrate".to_owned(),
            vm: Some(id),
            host: Some(to.placement.host),
            text: format!("live-migrated from {}", self.context.snapshot.host_name),
            evidence: vec![format!(
                "operation {} transferred all memory",
                self.record.value.operation
            )],
        };
        Some(
            self.with_operation_step(change, "switching over".to_owned())
                .with_decision(decision),
        )
    }

    fn replicas_after_commit(&self, placed: &PlacedVm<'_>, replicas: &ReplicaRecord) -> Option<ReplicaRecord> {
        let to = self.record.value.to.placement.host;
        let mut next = record_after_migration(replicas.clone(), to, placed.now_ms());
        (next.epoch, next.moving) = (replicas.epoch.next()?, None);
        // Otherwise the destination would start to resync the source's replica.
        if let Some(own) = next
            .replicas
            .get_mut(&self.context.snapshot.host)
            .filter(|_| !placed.record.value.spec().is_replicated())
        {
            own.is_surplus = true;
        }
        Some(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_that_ends_a_migration_is_reported_with_its_cause() {
        for (cause, is_full, has_replicas, expected) in [
            (PauseCause::IoError, false, true, "The destination or another host"),
            (PauseCause::Requested, false, true, "The destination or another host"),
            (PauseCause::IoError, true, true, "a pool is full"),
            (PauseCause::IoError, false, false, "a disk reported an error"),
            (PauseCause::GuestPanicked, false, true, "the state of the VM says why"),
        ] {
            let reason = pause_reason(cause, is_full, has_replicas);
            assert!(reason.contains(expected), "{cause:?}: {reason}");
        }
    }
}
