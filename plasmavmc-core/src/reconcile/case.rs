//! One VM on this host, with the queries that the rules are written in.

use plasmavmc_types::{
    Generation, Operation, OperationKind, Placement, PowerWanted, VmId, VmRecord, VmState, VmStatus, VmStatusFields,
};

use super::here::{Here, HereVm, Local, Machine, Observed, OwnSession};
use super::{HereWrite, HostAction, Why};
use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::view::Stored;
use crate::vms::conditions;

/// The longest list of crashes that a status holds.
const MAX_CRASHES: usize = 101;

#[derive(Debug, Clone, Copy)]
pub(super) struct Case<'a> {
    pub here: &'a Here,
    pub id: VmId,
    pub vm: &'a HereVm,
    pub local: &'a Local,
}

/// A VM that is placed on this host, while the host has the right to write about it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Placed<'a> {
    pub case: Case<'a>,
    pub record: &'a Stored<VmRecord>,
    pub placement: &'a Stored<Placement>,
    session: OwnSession,
}

impl<'a> Case<'a> {
    pub fn of(here: &'a Here, id: VmId, vm: &'a HereVm) -> Self {
        let local = &vm.local;
        Self { here, id, vm, local }
    }

    pub fn placed_here(&self) -> Option<Placed<'a>> {
        let placement = self.vm.stored.placement.as_ref()?;
        (placement.value.host == self.here.host).then_some(())?;
        Some(Placed {
            case: *self,
            record: self.vm.stored.record.as_ref()?,
            placement,
            session: self.here.session?,
        })
    }

    pub fn machine(&self) -> Option<&'a Machine> {
        self.local.machine.as_ref()
    }

    /// The machine, if its process exists.
    pub fn living(&self) -> Option<&'a Machine> {
        self.machine()
            .filter(|machine| !matches!(machine.observed, Observed::Gone(_)))
    }

    /// Forgets a machine that is gone once its end was written, or if the VM is no longer placed here. Without the
    /// right to write, the machine is kept.
    pub fn clear(&self) -> Option<HostAction> {
        let machine = self.machine()?;
        let is_over = self.living().is_none();
        let is_ours = self
            .vm
            .stored
            .placement
            .as_ref()
            .is_some_and(|at| at.value.host == self.here.host);
        // Nothing can be written about a VM without a record.
        let is_told = match self
            .vm
            .stored
            .current_status()
            .filter(|_| self.vm.stored.record.is_some())
        {
            Some(status) if status.value.attempt == machine.attempt => end_is_written(&status.value),
            _ => true,
        };
        let clear = HostAction::Clear {
            vm: self.id,
            attempt: machine.attempt,
        };
        (is_over && (is_told || !is_ours)).then_some(clear)
    }
}

/// Whether the status says how its attempt ended.
pub(super) fn end_is_written(status: &VmStatus) -> bool {
    use plasmavmc_types::ObservedState as State;
    match status.state {
        State::Stopped | State::Failed { .. } => true,
        State::Starting => conditions::has(status, conditions::CRASHED) || conditions::waits(status),
        _ => false,
    }
}

impl<'a> Placed<'a> {
    /// The status, if it belongs to this placement.
    pub fn status(&self) -> Option<&'a Stored<VmStatus>> {
        self.case.vm.stored.current_status()
    }

    /// The machine of the attempt that is claimed.
    pub fn machine(&self) -> Option<&'a Machine> {
        let status = self.status()?;
        self.case
            .machine()
            .filter(|machine| machine.attempt == status.value.attempt)
    }

    /// The machine of the claimed attempt, if its process exists.
    pub fn living(&self) -> Option<&'a Machine> {
        self.machine().and_then(|_| self.case.living())
    }

    pub fn is_wanted_on(&self) -> bool {
        let record = &self.record.value;
        !record.is_deleted() && record.power() == PowerWanted::On
    }

    /// Whether the VM should run on this host now. Not while the host is about to be switched off.
    pub fn is_wanted_here(&self) -> bool {
        self.is_wanted_on() && self.case.here.departs_by_ms.is_none()
    }

    /// Whether the VM may be started here. In maintenance, only after a restart or reboot that a client ordered.
    pub fn may_start_here(&self) -> bool {
        self.is_wanted_here() && (!self.case.here.in_maintenance || self.new_start().is_some())
    }

    pub fn generation(&self) -> Generation {
        self.record.value.generation()
    }

    pub fn now_ms(&self) -> u64 {
        self.case.here.now_ms
    }

    pub fn session(&self) -> OwnSession {
        self.session
    }

    pub fn operations(&self) -> impl Iterator<Item = &'a Stored<Operation>> + use<'a> {
        self.case.vm.operations.iter()
    }

    /// A restart or reboot that a server on this host has taken.
    pub fn new_start(&self) -> Option<&'a Stored<Operation>> {
        self.operations().find(|operation| {
            let starts_anew = |kind| matches!(kind, OperationKind::Restart { .. } | OperationKind::Reboot);
            operation.value.is(starts_anew) && self.is_taken_here(operation)
        })
    }

    pub fn is_taken_here(&self, operation: &Stored<Operation>) -> bool {
        let runner = operation.value.runner.map(|(host, _)| host);
        runner == Some(self.case.here.host)
    }

    /// Whether this host has taken a client's order and not carried it out yet. A VM that was started again for a
    /// restart only has to respond; everything else that it needs for that is done as for any other VM.
    pub fn is_ordered(&self) -> bool {
        let marks = self.status().map(|status| &status.value);
        let is_marked = marks.is_some_and(|status| status.conditions.iter().any(conditions::is_of_order));
        let is_under_way = |kind: OperationKind| match kind {
            OperationKind::Restart { .. } | OperationKind::Reboot => is_marked,
            _ => kind.is_order(),
        };
        self.operations()
            .any(|operation| operation.value.is(is_under_way) && self.is_taken_here(operation))
    }

    /// The state of the VM as this host sees it.
    pub fn own_state(&self) -> VmState {
        match (self.living(), self.status()) {
            (Some(machine), status) => match machine.observed {
                Observed::Prepared => VmState::Starting,
                Observed::Running | Observed::Rebooting => VmState::Running,
                Observed::Paused(_) => VmState::Paused,
                Observed::Frozen => VmState::Frozen,
                Observed::Stopping | Observed::PoweredOff | Observed::Ending => VmState::Stopping,
                Observed::Unreachable => status.map_or(VmState::Running, |status| status.value.state.vm_state()),
                Observed::Gone(_) => VmState::Stopped,
            },
            (None, Some(status)) => status.value.state.vm_state(),
            (None, None) => VmState::Pending,
        }
    }

    /// A transaction that fails if this host may no longer write about this VM, or if its placement or status has
    /// changed.
    pub fn guarded(&self) -> Transaction {
        let id = self.case.id;
        Transaction::new()
            .expect(Key::Session(self.case.here.host), self.session.revision)
            .expect(Key::Placement(id), self.placement.revision)
            .expect_seen(Key::Status(id), self.case.vm.stored.status.as_ref())
    }

    /// Adds a change of the desired power state to a transaction, if it is a change.
    pub fn with_power(&self, change: Transaction, power: PowerWanted) -> Transaction {
        let record = &self.record.value;
        if record.power() == power || record.is_deleted() {
            return change;
        }
        match record.with_power(power) {
            Ok(next) => change
                .expect(Key::VmRecord(self.case.id), self.record.revision)
                .put(Entry::VmRecord(next.id(), next)),
            // Fails only if the generations are used up.
            Err(_) => change,
        }
    }

    pub fn write(&self, why: Why, change: Transaction) -> HostAction {
        HostAction::Write(Box::new(HereWrite {
            vm: self.case.id,
            why,
            change,
        }))
    }

    pub fn put_status(&self, change: Transaction, status: VmStatus) -> Transaction {
        change.put(Entry::Status(self.case.id, status))
    }

    /// The current status with a change, cut to the limits of a status.
    pub fn edited(&self, edit: impl FnOnce(&mut VmStatusFields)) -> Option<VmStatus> {
        let current = &self.status()?.value;
        let now_ms = self.now_ms();
        let edited = current.edit(|fields| {
            edit(fields);
            if fields.state.vm_state() != current.state.vm_state() {
                fields.since_ms = now_ms;
            }
            fit(fields);
        });
        edited.ok()
    }
}

/// Drops what exceeds the limits of a status, oldest first.
pub(super) fn fit(fields: &mut VmStatusFields) {
    let too_many = fields.crashes_at_ms.len().saturating_sub(MAX_CRASHES);
    fields.crashes_at_ms.drain(..too_many);
    let mut conditions = std::mem::take(&mut fields.conditions);
    conditions.truncate(32);
    for condition in conditions {
        conditions::set(&mut fields.conditions, condition.name.as_str(), condition.text);
    }
}
