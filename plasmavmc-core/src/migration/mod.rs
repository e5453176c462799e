//! Live migration: where a running VM may go, and how a migration begins and ends.
//!
//! ```text
//!   begin --> [the disks are copied] --> a QEMU waits at the destination --> the memory is sent --> commit --> it runs
//!     |                                                                                         |
//!     +-------- anybody may end it: the record is deleted, and the VM goes on where it is ------+
//! ```
//! The record is the permission to commit. The commit is one transaction of the source, after its QEMU has reported that
//! the destination has all memory: it deletes the record, and writes the next placement and its status. What the two
//! hosts do is in [`crate::reconcile`]. A client begins a migration, or the controller: for a [`drain`], or to [`balance`].
//!
//! Must never: end a migration without comparing its record, because the commit may be on its way.

pub mod balance;
pub mod cpu;
pub mod drain;

use std::num::NonZeroU64;

use plasmavmc_types::{
    AttemptId, HostId, Migration, MigrationSide, Operation, OperationId, OperationKind, OperationState, VmId, VmRecord,
    VmSpec,
};

use crate::code::Code;
use crate::placement::{Asked, Loads, Roll};
use crate::replicas::{Known, record};
use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::view::{ClusterView, Heard, Stored, VmView};
use crate::vms::devices::Difference;
use crate::vms::lifecycle::{Admission, Rejection, admit, refusal};
use crate::vms::visible;

/// What a client asks for.
#[derive(Debug, Clone, Copy)]
pub struct Request {
    pub vm: VmId,
    /// `None`: the best host.
    pub to: Option<HostId>,
    pub bandwidth_mb: Option<NonZeroU64>,
    pub operation: OperationId,
}

/// The record of a migration that may begin, for a VM that [`admit`] has admitted.
pub fn prepare(view: &ClusterView, heard: &Heard, request: Request) -> Result<Migration, Rejection> {
    Chooser::new(view, heard, &Roll::of(view, heard), &Loads::of(view)).prepare(request)
}

/// Finds destinations for several VMs, on the same load of the hosts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Chooser<'a> {
    view: &'a ClusterView,
    heard: &'a Heard,
    roll: &'a Roll<'a>,
    loads: &'a Loads,
}

/// A migration that nobody has asked for, and that may begin.
#[derive(Debug, Clone)]
pub(crate) struct Planned<'a> {
    pub record: &'a VmRecord,
    pub migration: Migration,
    admission: Admission,
}

impl<'a> Chooser<'a> {
    pub fn new(view: &'a ClusterView, heard: &'a Heard, roll: &'a Roll<'a>, loads: &'a Loads) -> Self {
        Self {
            view,
            heard,
            roll,
            loads,
        }
    }

    fn ask(&self, record: &VmRecord) -> Option<Asked<'a>> {
        let asked = self.roll.ask(self.loads, record.id())?;
        Some(match copies_disks(self.view, record) {
            true => asked.with_copied_disks(),
            false => asked,
        })
    }

    fn prepare(&self, request: Request) -> Result<Migration, Rejection> {
        let view = self.view;
        let refused = |why: String| {
            let message = format!("VM {} cannot be migrated: {why}", view.vm_name(request.vm));
            refusal(Code::FailedPrecondition, "NOT_MIGRATABLE", message)
        };
        let does_not_run = || refused("it is not running".to_owned());
        let vm = view.vms.get(&request.vm).ok_or_else(does_not_run)?;
        let (Some(record), Some(placement), Some(status)) = (&vm.record, &vm.placement, vm.current_status()) else {
            return Err(does_not_run());
        };
        if record.value.spec().tpm {
            return Err(refused("a VM with a TPM supports only cold migration".to_owned()));
        }
        let copies_disks = copies_disks(view, &record.value);
        let asked = self.ask(&record.value).ok_or_else(does_not_run)?;
        let to = destination(view, &asked, placement.value.host, request);
        let to = to.map_err(|why| refused(why + remedy(record.value.spec(), copies_disks)))?;
        let next = placement.value.next_in(view.settings().recovery.generation, to);
        let side = |placement: plasmavmc_types::Placement, attempt| MigrationSide {
            placement,
            attempt,
            session: view.revision_of(&Key::Session(placement.host)),
        };
        Ok(Migration {
            operation: request.operation,
            from: side(placement.value, status.value.attempt),
            to: side(
                next.ok_or_else(|| refused("its incarnation counter is exhausted".to_owned()))?,
                AttemptId::from_uuid(request.operation.as_uuid()),
            ),
            copies_disks,
            bandwidth_mb: request.bandwidth_mb,
            receiver: None,
        })
    }

    /// Makes the same checks as for a client.
    fn plan(&self, vm: &VmView, record: &'a VmRecord, to: Option<HostId>) -> Result<Planned<'a>, Rejection> {
        let (view, id) = (self.view, record.id());
        let shown = visible::vm(view, self.heard, id);
        let admission = admit(OperationKind::Migrate, vm, &view.open_operations(id), &shown)?;
        let migration = self.prepare(Request {
            vm: id,
            to,
            bandwidth_mb: None,
            operation: OperationId::decided_at(id, view.revision),
        })?;
        Ok(Planned {
            record,
            migration,
            admission,
        })
    }
}

impl Planned<'_> {
    pub fn destination(&self) -> HostId {
        self.migration.to.placement.host
    }

    pub fn sends_disks(&self, view: &ClusterView) -> bool {
        sends_disks(view, self.record.id(), &self.migration)
    }

    /// Creates its operation and its record.
    pub fn begin(mut self, view: &ClusterView, now_ms: u64) -> Transaction {
        let (vm, name) = (self.record.id(), self.record.spec().name.clone());
        self.admission.step = first_step(view, vm, &self.migration);
        let id = self.migration.operation;
        let operation = self.admission.operation(id, OperationKind::Migrate, vm, name, now_ms);
        begin(self.admission.into_change(operation), vm, self.migration)
    }
}

/// Whether a destination needs a copy of the VM's disks.
fn copies_disks(view: &ClusterView, vm: &VmRecord) -> bool {
    view.vms.get(&vm.id()).is_some_and(|vm| vm.copies.is_some()) || record::is_possible(view, vm.spec())
}

/// Whether the destination does not have the disks yet.
pub(crate) fn sends_disks(view: &ClusterView, vm: VmId, migration: &Migration) -> bool {
    migration.copies_disks && !has_replica(view, vm, migration.to.placement.host)
}

fn has_replica(view: &ClusterView, vm: VmId, host: HostId) -> bool {
    Known::of(view, vm).is_some_and(|known| known.is_there(host))
}

/// The VMs that may run, with their records and their hosts.
fn living(view: &ClusterView) -> impl Iterator<Item = (&VmView, &VmRecord, HostId)> {
    let may_run = |vm: &&VmView| vm.current_status().is_some() && !visible::runs_nowhere(vm);
    let vms = view.vms.values().filter(may_run);
    vms.filter_map(|vm| Some((vm, &vm.record.as_ref()?.value, vm.placement.as_ref()?.value.host)))
}

/// The migrations that have failed or were cancelled.
fn given_up(view: &ClusterView) -> impl Iterator<Item = &Stored<Operation>> {
    let has_failed = |it: &Operation| matches!(it.state, OperationState::Failed(_) | OperationState::Cancelled);
    let operations = view.operations.values();
    operations.filter(move |it| it.value.action() == Some(OperationKind::Migrate) && has_failed(&it.value))
}

/// The host that was asked for, or the best one. The host of a replica comes first: only the memory has to be sent.
pub(crate) fn destination(
    view: &ClusterView,
    asked: &Asked<'_>,
    from: HostId,
    request: Request,
) -> Result<HostId, String> {
    if request.to == Some(from) {
        return Err(format!("it is already on {}", view.host_name(from)));
    }
    let is_meant = |host: HostId| host != from && request.to.is_none_or(|to| to == host);
    let chosen = asked.choose_where(|host| is_meant(host) && has_replica(view, request.vm, host));
    if let Some(chosen) = chosen.or_else(|| asked.choose_where(is_meant)) {
        return Ok(chosen.host);
    }
    let verdicts = asked.verdicts().filter(|verdict| is_meant(verdict.host));
    let told = verdicts.map(|verdict| format!("{}: {}", verdict.host_name, verdict.reasons.join(", ")));
    let told = told.reduce(|all, next| format!("{all}; {next}"));
    Err(told.unwrap_or_else(|| "the cluster has no other host".to_owned()))
}

fn remedy(spec: &VmSpec, copies_disks: bool) -> &'static str {
    match copies_disks || spec.written_disks().next().is_none() {
        true => "",
        false => {
            ". To migrate, its disks must all be in shared pools, or all be virtio_blk volumes in \
             local pools"
        }
    }
}

/// Refuses to change the machine of a VM while it migrates. Its labels, policies and rules may change.
pub fn refuse_change(vm: &VmView, wanted: &VmSpec) -> Result<(), Rejection> {
    let (Some(migration), Some(record)) = (&vm.migration, &vm.record) else {
        return Ok(());
    };
    let (has, id) = (record.value.spec(), migration.value.operation);
    if Difference::between(has, wanted) == Difference::default() && has.copies == wanted.copies {
        return Ok(());
    }
    let message = format!(
        "VM {} is being migrated (operation {id}): wait for the migration to finish, or cancel it",
        has.name
    );
    Err(Rejection {
        operation: Some(id),
        ..refusal(Code::FailedPrecondition, "VM_MIGRATING", message)
    })
}

/// Adds the record to the transaction that creates its operation.
pub fn begin(write: Transaction, vm: VmId, migration: Migration) -> Transaction {
    expect_sessions(write, &migration).create(Entry::Migration(vm, migration))
}

/// The first step of its operation, for people.
pub fn first_step(view: &ClusterView, vm: VmId, migration: &Migration) -> String {
    let to = migration.to.placement.host;
    match !sends_disks(view, vm, migration) {
        true => format!("preparing host {}", view.host_name(to)),
        false => format!("copying disks to {}", view.host_name(to)),
    }
}

/// Nothing is written if one of the two hosts was fenced or has rebooted since the migration began.
pub(crate) fn expect_sessions(write: Transaction, migration: &Migration) -> Transaction {
    [migration.from, migration.to].iter().fold(write, |write, side| {
        write.expect(Key::Session(side.placement.host), side.session)
    })
}

/// Ends a migration before its commit, with its operation unless that has ended.
pub fn give_up(
    vm: VmId,
    migration: &Stored<Migration>,
    operation: Option<&Stored<Operation>>,
    why: &str,
    now_ms: u64,
) -> Transaction {
    let write = delete(vm, migration);
    let Some(operation) = operation else { return write };
    let message = format!("{} was not migrated: {why}", operation.value.task.subject());
    let failed = OperationState::Failed(Code::FailedPrecondition.error("MIGRATION_FAILED", message));
    write.replace_operation(operation, operation.value.moved(failed, "aborted", now_ms))
}

pub(crate) fn delete(vm: VmId, migration: &Stored<Migration>) -> Transaction {
    let key = Key::Migration(vm);
    Transaction::new().expect(key.clone(), migration.revision).delete(key)
}

#[cfg(test)]
mod tests;
