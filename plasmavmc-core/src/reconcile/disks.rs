//! The volumes of a VM: created once, before it is started with them for the first time, and removed with it.
//!
//! The created volumes are listed in the status, which stays with the VM from host to host. So a volume that is absent
//! later counts as missing, usually because its pool is not mounted, and is never created again.
//!
//! Must never: start a VM with volumes that its status does not list; remove any while something of the VM may run.

use plasmavmc_types::{Operation, OperationKind, VmStatus};

use super::case::Placed;
use super::here::LaunchFailureKind;
use super::{HostAction, Why};
use crate::transaction::OPERATIONS_AT_ONCE;
use crate::view::Stored;
use crate::vms::visible::runs_nowhere;

/// Records the volumes that this host has created or removed.
pub(super) fn write(placed: &Placed<'_>) -> Option<HostAction> {
    let status = &placed.status()?.value;
    let (attempt, volumes) = placed.case.local.volumes.as_ref()?;
    if *attempt != status.attempt || *volumes == status.volumes {
        return None;
    }
    let next = placed.edited(|fields| fields.volumes.clone_from(volumes))?;
    Some(placed.write(Why::Report, placed.put_status(placed.guarded(), next)))
}

/// Reports in the delete operations of a VM why its volumes still exist.
pub(super) fn tell(placed: &Placed<'_>) -> Option<HostAction> {
    let status = &placed.status()?.value;
    let failure = placed.case.local.launch_failed.as_ref()?;
    let is_about_disks = failure.kind == LaunchFailureKind::NoDisks && failure.attempt == status.attempt;
    if !is_about_disks || !placed.record.value.gives_up_disks() || status.volumes.is_empty() {
        return None;
    }
    let text = format!("its disks are not deleted yet: {}", failure.text);
    let is_news = |operation: &&Stored<Operation>| {
        operation.value.action() == Some(OperationKind::Delete) && operation.value.step != text
    };
    let waiting: Vec<_> = placed.operations().filter(is_news).take(OPERATIONS_AT_ONCE).collect();
    let change = waiting.iter().fold(placed.guarded(), |change, operation| {
        let state = operation.value.state.clone();
        change.replace_operation(operation, operation.value.moved(state, text.as_str(), placed.now_ms()))
    });
    (!waiting.is_empty()).then(|| placed.write(Why::Report, change))
}

/// Whether all volumes of the VM were created.
pub(super) fn are_made(placed: &Placed<'_>, status: &VmStatus) -> bool {
    placed.record.value.spec().own_volumes().is_subset(&status.volumes)
}

/// Removes the volumes of a deleted VM once nothing of it runs. Its tombstone stays until then.
pub(super) fn remove(placed: &Placed<'_>) -> Option<HostAction> {
    let status = &placed.status()?.value;
    let is_over = runs_nowhere(&placed.case.vm.stored)
        && placed.case.machine().is_none()
        && placed.case.local.left_alone.is_none();
    let is_due = is_over && placed.record.value.gives_up_disks() && !status.volumes.is_empty();
    is_due.then_some(HostAction::RemoveDisks {
        vm: placed.case.id,
        attempt: status.attempt,
    })
}
