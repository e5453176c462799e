//! Live migration: where a running VM may go, and how a migration begins and ends.
//!
//! ```text
//!   begin --> [the disks are copied] --> a QEMU waits at the destination --> the memory is sent --> commit --> it runs
//!     |                                                                                         |
//!     +-------- anybody may end it: the record is deleted, and the VM goes on where it is ------+
//! ```
//! The record is the permission to commit. The commit is one transaction of the source, after its QEMU has reported that
//! the destination has all memory: it deletes the record, and writes the next placement and its status. What the two
//! hosts do is in [`crate::reconcile`].
//!
//! Must never: end a migration without comparing its record, because the commit may be on its way.

use std::num::NonZeroU64;

use plasmavmc_types::{
    AttemptId, HostId, Migration, MigrationSide, Operation, OperationId, OperationState, VmId, VmSpec,
};

use crate::code::Code;
use crate::copies::{Known, record};
use crate::devices::Difference;
use crate::lifecycle::{Rejection, refusal};
use crate::placement::{Asked, Loads, Roll};
use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::view::{ClusterView, Heard, Stored, VmView};

/// What a client asks for.
#[derive(Debug, Clone, Copy)]
pub struct Request {
    pub vm: VmId,
    /// `None`: the best host.
    pub to: Option<HostId>,
    pub bandwidth_mb: Option<NonZeroU64>,
    pub operation: OperationId,
}

/// The record of a migration that may begin, for a VM that [`crate::lifecycle::admit`] has admitted.
pub fn prepare(view: &ClusterView, heard: &Heard, request: Request) -> Result<Migration, Rejection> {
    let refused = |why: String| {
        let message = format!("VM {} cannot be migrated: {why}", view.vm_name(request.vm));
        refusal(Code::FailedPrecondition, "NOT_MIGRATABLE", message)
    };
    let does_not_run = || refused("it does not run".to_owned());
    let vm = view.vms.get(&request.vm).ok_or_else(does_not_run)?;
    let (Some(record), Some(placement), Some(status)) = (&vm.record, &vm.placement, vm.current_status()) else {
        return Err(does_not_run());
    };
    if record.value.spec().tpm {
        return Err(refused("the state of its TPM moves only while it is off".to_owned()));
    }
    let copies_disks = vm.copies.is_some() || record::is_possible(view, record.value.spec());
    let (roll, loads) = (Roll::of(view, heard), Loads::of(view));
    let asked = roll.ask(&loads, request.vm).ok_or_else(does_not_run)?;
    let asked = if copies_disks { asked.with_copied_disks() } else { asked };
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
            next.ok_or_else(|| refused("it has no more incarnations".to_owned()))?,
            AttemptId::from_uuid(request.operation.as_uuid()),
        ),
        copies_disks,
        bandwidth_mb: request.bandwidth_mb,
        receiver: None,
    })
}

/// The host that was asked for, or the best one. The host of a replica comes first: only the memory has to be sent.
fn destination(view: &ClusterView, asked: &Asked<'_>, from: HostId, request: Request) -> Result<HostId, String> {
    if request.to == Some(from) {
        return Err(format!("it runs on {} already", view.host_name(from)));
    }
    let is_meant = |host: HostId| host != from && request.to.is_none_or(|to| to == host);
    let has_replica = |host| Known::of(view, request.vm).is_some_and(|known| known.is_there(host));
    let chosen = asked.choose_where(|host| is_meant(host) && has_replica(host));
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
        false => ". Its disks move if all are in shared pools, or all are volumes of local pools on the bus virtio_blk",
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
        "VM {} is being migrated (operation {id}): wait for its end, or cancel it",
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
    let has_disks = !migration.copies_disks || Known::of(view, vm).is_some_and(|known| known.is_there(to));
    match has_disks {
        true => format!("preparing host {}", view.host_name(to)),
        false => format!("copying its disks to {}", view.host_name(to)),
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
    let message = format!("VM {} was not migrated: {why}", operation.value.vm_name);
    let failed = OperationState::Failed(Code::FailedPrecondition.error("MIGRATION_FAILED", message));
    write.replace_operation(operation, operation.value.moved(failed, "given up", now_ms))
}

pub(crate) fn delete(vm: VmId, migration: &Stored<Migration>) -> Transaction {
    let key = Key::Migration(vm);
    Transaction::new().expect(key.clone(), migration.revision).delete(key)
}

#[cfg(test)]
mod tests;
