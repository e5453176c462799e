//! One VM on this host, with the queries that the rules are written in.

use plasmavmc_types::{
    DesiredPower, Generation, Operation, OperationKind, OperationState, Placement, VmId, VmRecord, VmState, VmStatus,
    VmStatusFields,
};

use super::input::{HostSnapshot, HostVm, LaunchFailure, LocalVmState, MachinePhase, ObservedMachine, OwnSession};
use super::{HostAction, HostWrite, WriteKind};
use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::view::Stored;
use crate::vms::conditions;

/// The longest list of crashes that a status holds.
const MAX_CRASHES: usize = 101;

#[derive(Debug, Clone, Copy)]
pub(super) struct VmContext<'a> {
    pub snapshot: &'a HostSnapshot,
    pub id: VmId,
    pub vm: &'a HostVm,
    pub local: &'a LocalVmState,
}

/// A VM that is placed on this host, while the host has the right to write about it.
#[derive(Debug, Clone, Copy)]
pub(super) struct PlacedVm<'a> {
    pub context: VmContext<'a>,
    pub record: &'a Stored<VmRecord>,
    pub placement: &'a Stored<Placement>,
    session: OwnSession,
}

impl<'a> VmContext<'a> {
    pub fn new(snapshot: &'a HostSnapshot, id: VmId, vm: &'a HostVm) -> Self {
        let local = &vm.local;
        Self {
            snapshot,
            id,
            vm,
            local,
        }
    }

    pub fn placed_here(&self) -> Option<PlacedVm<'a>> {
        let placement = self.vm.stored.placement.as_ref()?;
        (placement.value.host == self.snapshot.host).then_some(())?;
        Some(PlacedVm {
            context: *self,
            record: self.vm.stored.record.as_ref()?,
            placement,
            session: self.snapshot.session?,
        })
    }

    pub fn machine(&self) -> Option<&'a ObservedMachine> {
        self.local.machine.as_ref()
    }

    /// The machine, if its process exists.
    pub fn live_machine(&self) -> Option<&'a ObservedMachine> {
        self.machine()
            .filter(|machine| !matches!(machine.observed, MachinePhase::Exited(_)))
    }

    /// Forgets a machine that is gone once its end was written, or if the VM is no longer placed here. Without the
    /// right to write, the machine is kept.
    pub fn forget_exited_machine(&self) -> Option<HostAction> {
        let machine = self.machine()?;
        let has_exited = self.live_machine().is_none();
        let stored = &self.vm.stored;
        let is_ours = stored.host() == Some(self.snapshot.host);
        // Nothing can be written about a VM without a record.
        let is_reported = match stored.current_status().filter(|_| stored.record.is_some()) {
            Some(status) if status.value.attempt == machine.attempt => is_exit_recorded(&status.value),
            _ => true,
        };
        let clear = HostAction::CleanUp {
            vm: self.id,
            attempt: machine.attempt,
        };
        (has_exited && (is_reported || !is_ours)).then_some(clear)
    }
}

/// Whether the status says how its attempt ended.
pub(super) fn is_exit_recorded(status: &VmStatus) -> bool {
    use plasmavmc_types::ObservedState as State;
    match status.state {
        State::Stopped | State::Failed { .. } => true,
        State::Starting => conditions::has(status, conditions::CRASHED) || conditions::is_waiting(status),
        _ => false,
    }
}

impl<'a> PlacedVm<'a> {
    /// The status, if it belongs to this placement.
    pub fn status(&self) -> Option<&'a Stored<VmStatus>> {
        self.context.vm.stored.current_status()
    }

    /// The machine of the attempt that is claimed.
    pub fn machine(&self) -> Option<&'a ObservedMachine> {
        let status = self.status()?;
        self.context
            .machine()
            .filter(|machine| machine.attempt == status.value.attempt)
    }

    /// The machine of the claimed attempt, if its process exists.
    pub fn live_machine(&self) -> Option<&'a ObservedMachine> {
        self.machine().and_then(|_| self.context.live_machine())
    }

    /// Why the claimed attempt could not be launched.
    pub fn launch_failure(&self) -> Option<&'a LaunchFailure> {
        let attempt = self.status()?.value.attempt;
        let failure = self.context.local.launch_failure.as_ref();
        failure.filter(|failure| failure.attempt == attempt)
    }

    pub fn should_run(&self) -> bool {
        let record = &self.record.value;
        !record.is_deleted() && record.power() == DesiredPower::On
    }

    /// Whether the VM should run on this host now. Not while the host is about to be switched off.
    pub fn should_run_here(&self) -> bool {
        self.should_run() && self.context.snapshot.shutdown_deadline_ms.is_none()
    }

    /// Whether the VM may be started here. In maintenance, only after a restart or reboot that a client ordered.
    pub fn may_start_here(&self) -> bool {
        self.should_run_here() && (!self.context.snapshot.in_maintenance || self.active_restart().is_some())
    }

    pub fn generation(&self) -> Generation {
        self.record.value.generation()
    }

    pub fn now_ms(&self) -> u64 {
        self.context.snapshot.now_ms
    }

    pub fn session(&self) -> OwnSession {
        self.session
    }

    pub fn operations(&self) -> impl Iterator<Item = &'a Stored<Operation>> + use<'a> {
        self.context.vm.operations.iter()
    }

    /// A restart or reboot that a server on this host has taken.
    pub fn active_restart(&self) -> Option<&'a Stored<Operation>> {
        self.operations().find(|operation| {
            let is_restart = |kind| matches!(kind, OperationKind::Restart { .. } | OperationKind::Reboot);
            operation.value.lifecycle_kind_matches(is_restart) && self.is_claimed_here(operation)
        })
    }

    pub fn is_claimed_here(&self, operation: &Stored<Operation>) -> bool {
        let runner = operation.value.runner.map(|(host, _)| host);
        runner == Some(self.context.snapshot.host)
    }

    /// Whether this host has claimed a client's command and not finished it. Excludes a restart whose VM has been
    /// started again: that VM only has to respond, and is otherwise handled like any other.
    pub fn has_running_command(&self) -> bool {
        let marks = self.status().map(|status| &status.value);
        let is_marked = marks.is_some_and(|status| status.conditions.iter().any(conditions::is_operation_marker));
        let is_in_progress = |kind: OperationKind| match kind {
            OperationKind::Restart { .. } | OperationKind::Reboot => is_marked,
            _ => kind.is_host_command(),
        };
        self.operations()
            .any(|operation| operation.value.lifecycle_kind_matches(is_in_progress) && self.is_claimed_here(operation))
    }

    /// The state of the VM as this host sees it.
    pub fn local_state(&self) -> VmState {
        match (self.live_machine(), self.status()) {
            (Some(machine), status) => match machine.observed {
                MachinePhase::Prepared => VmState::Starting,
                MachinePhase::Running | MachinePhase::Rebooting => VmState::Running,
                MachinePhase::Paused(_) => VmState::Paused,
                MachinePhase::Frozen => VmState::Frozen,
                MachinePhase::Stopping | MachinePhase::PoweredOff | MachinePhase::Terminating => VmState::Stopping,
                MachinePhase::Unreachable => status.map_or(VmState::Running, |status| status.value.state.vm_state()),
                MachinePhase::Exited(_) => VmState::Stopped,
            },
            (None, Some(status)) => status.value.state.vm_state(),
            (None, None) => VmState::Pending,
        }
    }

    /// A transaction that fails if this host may no longer write about this VM, or if its placement or status has
    /// changed.
    pub fn transaction(&self) -> Transaction {
        let id = self.context.id;
        Transaction::new()
            .expect(Key::Session(self.context.snapshot.host), self.session.revision)
            .expect(Key::Placement(id), self.placement.revision)
            .expect_unchanged(Key::Status(id), self.context.vm.stored.status.as_ref())
    }

    /// Adds a change of the desired power state to a transaction, if it is a change.
    pub fn with_desired_power(&self, change: Transaction, power: DesiredPower) -> Transaction {
        let record = &self.record.value;
        if record.power() == power || record.is_deleted() {
            return change;
        }
        match record.with_desired_power(power) {
            Ok(next) => change.put_if_revision(self.record.revision, next),
            // Fails only if the generations are used up.
            Err(_) => change,
        }
    }

    pub fn write_action(&self, kind: WriteKind, change: Transaction) -> HostAction {
        HostAction::Write(Box::new(HostWrite {
            vm: self.context.id,
            kind,
            change,
        }))
    }

    pub fn report_status(&self, change: Transaction, status: VmStatus) -> HostAction {
        self.write_action(WriteKind::Report, self.put_status(change, status))
    }

    /// A [`Self::transaction`] that gives an operation its next state and step.
    pub fn advance_operation(&self, operation: &Stored<Operation>, state: OperationState, step: &str) -> Transaction {
        self.transaction()
            .advance_operation(operation, state, step, self.now_ms())
    }

    pub fn put_status(&self, change: Transaction, status: VmStatus) -> Transaction {
        change.put(Entry::Status(self.context.id, status))
    }

    /// The current status with a change, cut to the limits of a status.
    pub fn edit_status(&self, edit: impl FnOnce(&mut VmStatusFields)) -> Option<VmStatus> {
        let current = &self.status()?.value;
        let now_ms = self.now_ms();
        let edited = current.edit(|fields| {
            edit(fields);
            if fields.state.vm_state() != current.state.vm_state() {
                fields.since_ms = now_ms;
            }
            truncate_status(fields);
        });
        edited.ok()
    }
}

/// Drops what exceeds the limits of a status, oldest first.
pub(super) fn truncate_status(fields: &mut VmStatusFields) {
    let too_many = fields.crashes_at_ms.len().saturating_sub(MAX_CRASHES);
    fields.crashes_at_ms.drain(..too_many);
    let mut conditions = std::mem::take(&mut fields.conditions);
    conditions.truncate(32);
    for condition in conditions {
        conditions::set(&mut fields.conditions, condition.name.as_str(), condition.text);
    }
}
