//! Cancellation. A lifecycle operation can be cancelled until it has begun, a migration until its commit, and any other
//! operation at any time.
//!
//! Must never: leave a VM's desired power on after its start was cancelled, so that it starts later without the user's
//! knowledge.

use plasmavmc_types::{DesiredPower, ObservedState, Operation, OperationKind, OperationState, Reason, Task, VmRecord};

use crate::migration;
use crate::stored::Key;
use crate::transaction::Transaction;
use crate::view::{Stored, VmView};
use crate::vms::lifecycle::{Rejection, rejection};

/// Requests the cancellation of an operation; the controller then marks it cancelled. Cancelling a start sets the VM's
/// desired power to off.
pub fn cancel(operation: &Stored<Operation>, vm: Option<&VmView>, now_ms: u64) -> Result<Transaction, Rejection> {
    let id = &operation.value.id;
    let next = Operation {
        cancel_requested: true,
        updated_at_ms: now_ms,
        ..operation.value.clone()
    };
    let change = Transaction::new().replace_operation(operation, next);
    let Task::Lifecycle { vm: vm_id, name, kind } = &operation.value.task else {
        return Ok(change);
    };
    let migration = vm.and_then(|vm| vm.migration.as_ref());
    if let Some(migration) = migration.filter(|migration| migration.value.operation == *id) {
        let step = "the VM stays on the source host";
        return Ok(migration::delete_record(*vm_id, migration).advance_operation(
            operation,
            OperationState::Cancelled,
            step,
            now_ms,
        ));
    }
    let why_not = match operation.value.state {
        _ if *kind == OperationKind::Delete => Some("cannot be undone"),
        OperationState::Pending => None,
        _ => Some("has already started and can no longer be cancelled"),
    };
    if let Some(why_not) = why_not {
        let message = format!("the {kind} of VM {name} {why_not}");
        return Err(rejection(Reason::NotCancellable, message).blocked_by(*id));
    }
    let Some(vm) = vm.filter(|vm| kind.starts_vm() && !has_vm_started(vm)) else {
        return Ok(change);
    };
    let should_run =
        |record: &&Stored<VmRecord>| !record.value.is_deleted() && record.value.power() == DesiredPower::On;
    let Some(record) = vm.record.as_ref().filter(should_run) else {
        return Ok(change);
    };
    let off = record.value.with_desired_power(DesiredPower::Off);
    let off = off.map_err(|invalid| rejection(Reason::VmRecord, invalid.to_string()))?;
    Ok(change
        .expect(Key::VmRecord(off.id()), record.revision)
        .expect_unchanged(Key::Status(off.id()), vm.status.as_ref())
        .put(off))
}

fn has_vm_started(vm: &VmView) -> bool {
    use ObservedState::{Failed, Starting, Stopped};
    vm.current_status()
        .is_some_and(|status| !matches!(status.value.state, Starting | Stopped | Failed { .. }))
}

/// The final step of a cancelled operation, for display.
pub(crate) fn cancelled_step_text(kind: OperationKind, record: &VmRecord) -> String {
    let name = &record.spec().name;
    match kind.starts_vm() && record.power() == DesiredPower::Off {
        true => format!("VM {name} stays stopped until you start it"),
        false => "cancelled before it started".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::{Cluster, NOW_MS, operation_id, vm_id};

    const STOP: OperationKind = OperationKind::Stop { force: false };

    /// Whether the VM is wanted on afterwards, or why the operation is not cancelled.
    fn after(cluster: Cluster) -> Result<bool, String> {
        let mut view = cluster.view;
        let change = cancel(&view.operations[&operation_id(1)], view.vms.get(&vm_id(1)), NOW_MS);
        let change = change.map_err(|rejection| rejection.message)?;
        assert_eq!(change.unguarded_keys(), []);
        assert!(change.apply_to(&mut view, 1000));
        assert!(view.operations[&operation_id(1)].value.cancel_requested);
        Ok(view.vms[&vm_id(1)].record.as_ref().unwrap().value.power() == DesiredPower::On)
    }

    #[test]
    fn a_vm_whose_start_is_called_off_does_not_start_later() {
        let placed = || Cluster::with_hosts(1).with_vm(1).with_placement(1, 1);
        for kind in [OperationKind::Create, OperationKind::Start] {
            let asked = |cluster: Cluster| cluster.with_operation(1, 1, kind);
            assert_eq!(after(asked(Cluster::with_hosts(1).with_vm(1))), Ok(false));
            assert_eq!(
                after(asked(placed().with_vm_state(1, ObservedState::Starting))),
                Ok(false)
            );
            assert_eq!(
                after(asked(placed().with_vm_state(1, ObservedState::Running))),
                Ok(true)
            );
        }
        let stop = placed()
            .with_vm_state(1, ObservedState::Running)
            .with_operation(1, 1, STOP);
        assert_eq!(after(stop), Ok(true));
    }

    #[test]
    fn what_cannot_be_called_off_is_refused() {
        let begun = |operation: &mut Operation| operation.state = OperationState::Running;
        let stopping = Cluster::with_hosts(1)
            .with_vm(1)
            .with_custom_operation(1, 1, STOP, begun);
        let why = after(stopping).unwrap_err();
        assert!(
            why.starts_with("the stop of VM vm1 has already started") && why.contains("no longer"),
            "{why}"
        );
        let deleted = Cluster::with_hosts(1).with_vm(1).with_deleted_vm(1);
        let why = after(deleted.with_operation(1, 1, OperationKind::Delete)).unwrap_err();
        assert_eq!(why, "the delete of VM vm1 cannot be undone");
    }
}
