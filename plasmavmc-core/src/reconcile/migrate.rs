//! What the two hosts of a live migration do. [`crate::migration`] has the overview.
//!
//! ```text
//!   source                                           destination
//!   [its keeper copies the disks, and notes it]      Receive, and write the receiver into the record
//!   Send; then commit                                Arrive; Report running, which ends the operation
//!   placed elsewhere: Kill                           named by neither the record nor the status: Kill
//!   still placed here, and no record: Stay
//! ```
//! Only the process that has seen its QEMU finish commits. After a restart, a server gives the migration up.
//!
//! Must never: let the guest go on at the source while the record exists; let it go on at the destination before the
//! status names that QEMU.

use std::ops::ControlFlow::{self, Break, Continue};

use plasmavmc_types::{
    Copies, Decision, Migration, ObservedState, Operation, OperationKind, OperationState, PauseCause, QemuRunState,
    Receiver, VmSpec, VmStatus, VmStatusFields,
};

use super::case::{Case, Placed};
use super::here::{Doing, Machine, Observed, Sending};
use super::start::{LEAST_LEASE_MS, look_again};
use super::{HereWrite, HostAction, Why, orders};
use crate::migration::{delete, expect_sessions, give_up};
use crate::replicas::migration::{after_migration, move_of};
use crate::replicas::record::have_same_files;
use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::view::Stored;

/// `Break`: this is the VM's next step, or it has none now. `Continue`: the other rules decide.
type Step = ControlFlow<Option<HostAction>>;

/// A migration, as one of its hosts sees it.
#[derive(Clone, Copy)]
struct Migrating<'a> {
    case: Case<'a>,
    record: &'a Stored<Migration>,
    /// `None`: it has ended.
    operation: Option<&'a Stored<Operation>>,
}

pub(super) fn step(case: &Case<'_>) -> Step {
    let stored = &case.vm.stored;
    let migrating = |record| Migrating::of(*case, record);
    if let Some(record) = stored.migration_to(case.here.host) {
        return migrating(record).at_destination();
    }
    let Some(placed) = case.placed_here() else {
        return Continue(());
    };
    match (&stored.migration, placed.living()) {
        (Some(record), _) => migrating(record).at_source(&placed),
        (None, Some(machine)) if stored.is_arriving() => arrive(&placed, machine),
        (None, Some(machine))
            if has_sent(machine) && matches!(machine.observed, Observed::Running | Observed::Paused(_)) =>
        {
            let (vm, attempt) = (case.id, machine.attempt);
            Break(case.local.doing.is_none().then_some(HostAction::Stay { vm, attempt }))
        }
        _ => Continue(()),
    }
}

/// Whether QEMU has stopped the guest to send the last of its memory.
fn has_sent(machine: &Machine) -> bool {
    matches!(
        machine.qemu,
        Some(QemuRunState::FinishMigrate | QemuRunState::PostMigrate)
    )
}

/// Lets the guest go on at its new host. Nothing is reported and no order is taken before, except a forced stop.
fn arrive(placed: &Placed<'_>, machine: &Machine) -> Step {
    if placed
        .operations()
        .any(|operation| operation.value.is(OperationKind::is_forced))
    {
        return Break(orders::write(placed));
    }
    match machine.observed {
        Observed::Prepared | Observed::Paused(PauseCause::Asked) if placed.case.local.doing.is_none() => {}
        // A report would lose the knowledge that it still has to go on.
        Observed::Prepared | Observed::Paused(PauseCause::Asked) | Observed::Frozen => return Break(None),
        _ => return Continue(()),
    }
    let (vm, attempt) = (placed.case.id, machine.attempt);
    let lacks_lease = machine.leased && placed.case.here.lease.left_ms <= LEAST_LEASE_MS;
    Break(Some(match lacks_lease {
        true => look_again(placed),
        false => HostAction::Arrive { vm, attempt },
    }))
}

/// Adds the end of the operation to the first report of a guest that has arrived.
pub(super) fn end_arrival(placed: &Placed<'_>, change: Transaction) -> Transaction {
    let mut operations = placed.operations().filter(|_| placed.case.vm.stored.is_arriving());
    let Some(operation) = operations.find(|operation| operation.value.action() == Some(OperationKind::Migrate)) else {
        return change;
    };
    let step = format!("running on {}", placed.case.here.host_name);
    change.replace_operation(
        operation,
        operation.value.moved(OperationState::Done, step, placed.now_ms()),
    )
}

impl<'a> Migrating<'a> {
    fn of(case: Case<'a>, record: &'a Stored<Migration>) -> Self {
        let mut operations = case.vm.operations.iter();
        let operation = operations.find(|operation| operation.value.id == record.value.operation);
        Self {
            case,
            record,
            operation,
        }
    }

    fn write(&self, why: Why, change: Transaction) -> Step {
        let vm = self.case.id;
        Break(Some(HostAction::Write(Box::new(HereWrite { vm, why, change }))))
    }

    fn give_up(&self, why: &str) -> Step {
        let change = give_up(self.case.id, self.record, self.operation, why, self.case.here.now_ms);
        self.write(Why::Migration, change)
    }

    /// Whether the destination has all data of the disks, and the keeper at the source changes nothing any more.
    fn has_disks(&self) -> bool {
        match &self.case.vm.stored.copies {
            Some(copies) => copies.value.moving == Some(move_of(&self.record.value)),
            None => !self.record.value.copies_disks,
        }
    }

    fn at_destination(&self) -> Step {
        let (Case { here, local, id, .. }, migration) = (self.case, &self.record.value);
        let attempt = migration.to.attempt;
        let failure = local.launch_failed.as_ref().filter(|it| it.attempt == attempt);
        if let Some(failure) = failure {
            return self.give_up(&format!("on {}: {}", here.host_name, failure.text));
        }
        let Some(machine) = self.case.machine().filter(|machine| machine.attempt == attempt) else {
            if migration.receiver.is_some() {
                return self.give_up(&format!("QEMU on {} is no longer running", here.host_name));
            }
            if let Some(why) = &local.left_alone {
                return self.give_up(&format!(
                    "a leftover process of the VM exists on {}: {why}",
                    here.host_name
                ));
            }
            let is_free = self.case.machine().is_none() && local.doing.is_none();
            if !is_free || !self.has_disks() || here.session.is_none() {
                return Continue(());
            }
            let leased = self
                .case
                .vm
                .leasing
                .is_leased()
                .then_some(migration.to.placement.incarnation);
            return Break(Some(HostAction::Receive {
                vm: id,
                attempt,
                leased,
            }));
        };
        if machine.observed == Observed::Frozen {
            return self.give_up(&format!("host {} has lost contact with the cluster", here.host_name));
        }
        let Some(process) = machine.process else {
            let told = format!("QEMU on {} exited. {}", here.host_name, machine.last_words);
            return self.give_up(told.trim());
        };
        let receiver = Receiver {
            process,
            leased: machine.leased,
        };
        match migration.receiver {
            None if local.receives == Some(attempt) => self.announce(receiver),
            // The earlier process may not have checked and prepared it.
            None => self.give_up(&format!("the server on {} was restarted", here.host_name)),
            Some(known) if known == receiver => Break(None),
            Some(_) => self.give_up(&format!("QEMU on {} was replaced", here.host_name)),
        }
    }

    fn announce(&self, receiver: Receiver) -> Step {
        let next = Migration {
            receiver: Some(receiver),
            ..self.record.value.clone()
        };
        let change =
            expect_sessions(Transaction::new(), &next).expect(Key::Migration(self.case.id), self.record.revision);
        let change = change.put(Entry::Migration(self.case.id, next));
        let step = format!("transferring memory to {}", self.case.here.host_name);
        self.write(Why::Migration, self.with_step(change, step))
    }

    fn with_step(&self, change: Transaction, step: String) -> Transaction {
        let Some(operation) = self.operation else { return change };
        let next = operation
            .value
            .moved(OperationState::Running, step, self.case.here.now_ms);
        change.replace_operation(operation, next)
    }

    fn at_source(&self, placed: &Placed<'_>) -> Step {
        let (local, migration) = (self.case.local, &self.record.value);
        let is_source = |machine: &&Machine| machine.attempt == migration.from.attempt;
        let (Some(machine), Some(operation)) = (placed.living().filter(is_source), self.operation) else {
            return self.give_up("QEMU exited on the source host");
        };
        if let Some(why) = self.against(placed, machine) {
            return self.give_up(why);
        }
        let sending = local.sending.as_ref().filter(|(of, _)| *of == migration.operation);
        let (vm, attempt) = (self.case.id, machine.attempt);
        match (sending.map(|(_, sending)| sending), migration.receiver) {
            (Some(Sending::Failed(why)), _) => self.give_up(why),
            (Some(Sending::Sent), Some(receiver)) => match self.commit(placed, receiver) {
                Some(change) => self.write(Why::HandOver, change),
                None => self.give_up("the new VM status is invalid"),
            },
            (Some(Sending::UnderWay(step)), _) if *step != operation.value.step => {
                // Not a step of its own: it would push the others out of the history.
                let next = Operation {
                    step: step.clone(),
                    ..operation.value.clone()
                };
                self.write(Why::Migration, placed.guarded().replace_operation(operation, next))
            }
            _ if local.doing == Some(Doing::Send) => Break(None),
            _ if has_sent(machine) => self.give_up("the server on the source host was restarted"),
            (None, Some(_)) if local.doing.is_none() => Break(Some(HostAction::Send { vm, attempt })),
            _ => Continue(()),
        }
    }

    /// Why the source must not go on with it.
    fn against(&self, placed: &Placed<'_>, machine: &Machine) -> Option<&'static str> {
        let is_ordered = placed
            .operations()
            .any(|operation| operation.value.is(OperationKind::is_order));
        if !placed.is_wanted_here() || is_ordered || self.case.vm.stored.current_migration().is_none() {
            return Some("the VM or its host is shutting down");
        }
        if self.record.value.receiver.is_some() && !self.has_disks() {
            return Some("a replica of its disks was lost");
        }
        let wanted = placed.record.value.spec();
        if machine
            .spec
            .as_deref()
            .is_some_and(|runs| !self.was_checked(runs, wanted))
        {
            return Some("the VM has pending disk or TPM changes: try again, or restart it first");
        }
        match machine.observed {
            Observed::Running => None,
            Observed::Frozen => Some("the source host has lost contact with the cluster"),
            Observed::Unreachable => Some("QEMU is not responding"),
            _ => Some("the guest was paused or powered off"),
        }
    }

    /// The destination was chosen for the stored specification, but opens what the running QEMU has. A file that only
    /// this one names may be somebody else's there.
    fn was_checked(&self, runs: &VmSpec, wanted: &VmSpec) -> bool {
        let is_known = |location| wanted.locations().any(|known| known == location);
        let can_be_copied = !self.record.value.copies_disks || have_same_files(runs, wanted);
        !runs.tpm && can_be_copied && runs.locations().all(is_known)
    }

    /// Gives the VM to the destination. It does not compare the VM's record: the destination follows any change of it.
    fn commit(&self, placed: &Placed<'_>, receiver: Receiver) -> Option<Transaction> {
        let (id, to, now_ms) = (self.case.id, self.record.value.to, placed.now_ms());
        let status = VmStatus::new(VmStatusFields {
            incarnation: to.placement.incarnation,
            attempt: to.attempt,
            leased: receiver.leased,
            state: ObservedState::Migrating,
            process: Some(receiver.process),
            qemu: None,
            conditions: Vec::new(),
            since_ms: now_ms,
            ..placed.status()?.value.clone().into()
        });
        let copies = self.case.vm.stored.copies.as_ref();
        let mut change = expect_sessions(delete(id, self.record), &self.record.value)
            .expect(Key::Placement(id), placed.placement.revision)
            .expect_seen(Key::Status(id), placed.status())
            .expect_seen(Key::Copies(id), copies)
            .put(Entry::Placement(id, to.placement))
            .put(Entry::Status(id, status.ok()?));
        if let Some(copies) = copies {
            change = change.put(Entry::Copies(id, self.copies_after(placed, &copies.value)?));
        }
        let decision = Decision {
            at_ms: now_ms,
            kind: "migrate".to_owned(),
            vm: Some(id),
            host: Some(to.placement.host),
            text: format!("live-migrated from {}", self.case.here.host_name),
            evidence: vec![format!(
                "operation {} transferred all memory",
                self.record.value.operation
            )],
        };
        Some(self.with_step(change, "switching over".to_owned()).because(decision))
    }

    fn copies_after(&self, placed: &Placed<'_>, copies: &Copies) -> Option<Copies> {
        let to = self.record.value.to.placement.host;
        let mut next = after_migration(copies.clone(), to, placed.now_ms());
        (next.epoch, next.moving) = (copies.epoch.next()?, None);
        // Otherwise the destination would begin to bring it up to date.
        if let Some(own) = next
            .copies
            .get_mut(&self.case.here.host)
            .filter(|_| !placed.record.value.spec().is_replicated())
        {
            (own.drop, own.full) = (true, true);
        }
        Some(next)
    }
}
