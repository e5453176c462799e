//! The volumes of a VM: created once, before it is started with them for the first time, and removed with it. Those of
//! a clone are created at once, and kept ones are taken over at once, also if the VM stays off.
//!
//! The created volumes are listed in the status, which stays with the VM from host to host. So a volume that is absent
//! later counts as missing, usually because its pool is not mounted, and is never created again.
//!
//! Must never: start a VM with volumes that its status does not list; remove any while something of the VM may run.

use plasmavmc_types::{Operation, OperationKind, ReplicaRecord, VmStatus, Volume};

use super::context::PlacedVm;
use super::input::LaunchFailureKind;
use super::{HostAction, WriteKind};
use crate::stored::{Entry, Key};
use crate::transaction::MAX_OPERATIONS_PER_TXN;
use crate::view::Stored;
use crate::vms::conditions::{self, CREATING_DISKS, CREATION_FAILED_PREFIX, KEPT_DISKS};
use crate::vms::visible::is_confirmed_stopped;

const MAX_FAILURE_BYTES: usize = 900;

/// Records the volumes that this host has created or removed.
pub(super) fn record_volume_changes(placed: &PlacedVm<'_>) -> Option<HostAction> {
    let status = &placed.status()?.value;
    let (attempt, volumes) = placed.context.local.volumes.as_ref()?;
    if *attempt != status.attempt || *volumes == status.volumes {
        return None;
    }
    let next = placed.edit_status(|fields| {
        // Only the first volumes of a VM bring firmware state along.
        if status.volumes.is_empty() {
            fields
                .firmware
                .extend(placed.context.vm.inherited_firmware.iter().flatten());
        }
        let is_taking_over = placed.context.vm.stored.awaited_kept_disks().next().is_some();
        if is_taking_over && conditions::has(status, CREATING_DISKS) {
            let text = "it has taken over kept disks: until it is started, deleting it keeps its disks";
            conditions::set(&mut fields.conditions, KEPT_DISKS, text);
        }
        fields.volumes.clone_from(volumes);
    })?;
    let mut write = placed.transaction();
    // A replica creates an empty disk by itself. One that comes with data needs a resync.
    let mut kept = placed
        .record
        .value
        .spec()
        .disks
        .iter()
        .filter(|it| it.kept_from.is_some());
    let is_new = |volume: Volume| volumes.contains(&volume) && !status.volumes.contains(&volume);
    if let Some(record) = &placed.context.vm.stored.replicas
        && record.value.clean
        && kept.any(|disk| disk.own_volume().is_some_and(is_new))
    {
        let vm = placed.context.id;
        let unclean = ReplicaRecord {
            clean: false,
            epoch: record.value.epoch.next()?,
            ..record.value.clone()
        };
        write = write
            .expect(Key::Replicas(vm), record.revision)
            .put(Entry::Replicas(vm, unclean));
    }
    Some(placed.report_status(write, next))
}

fn is_creation_due(placed: &PlacedVm<'_>) -> bool {
    let vm = placed.context.vm;
    vm.needs_disks_while_off && is_confirmed_stopped(&vm.stored) && placed.context.machine().is_none()
}

/// Says in the status that the volumes of a VM that is off are being created, or why that has failed.
pub(super) fn report_creation_while_off(placed: &PlacedVm<'_>) -> Option<HostAction> {
    let status = &placed.status()?.value;
    let local = placed.context.local;
    let is_due = is_creation_due(placed);
    if local.activity.is_some() || !(is_due || conditions::has(status, CREATING_DISKS)) {
        return None;
    }
    let text = match local.launch_failure.as_ref().filter(|it| it.attempt == status.attempt) {
        None => "its disks are being created".to_owned(),
        Some(failure) if matches!(failure.kind, LaunchFailureKind::Refused | LaunchFailureKind::Transient) => {
            // A text that is too long would lose its start.
            let end = failure.text.floor_char_boundary(MAX_FAILURE_BYTES);
            format!("{CREATION_FAILED_PREFIX}{}", &failure.text[..end])
        }
        Some(failure) => format!("its disks are not created yet: {}", failure.text),
    };
    let next = placed.edit_status(|fields| {
        conditions::unset(&mut fields.conditions, CREATING_DISKS);
        if is_due {
            conditions::set(&mut fields.conditions, CREATING_DISKS, text);
        }
    })?;
    (next != *status).then(|| placed.report_status(placed.transaction(), next))
}

/// Creates the volumes of a VM that is off, once its status says so.
pub(super) fn create_volumes_while_off(placed: &PlacedVm<'_>) -> Option<HostAction> {
    let status = &placed.status()?.value;
    (is_creation_due(placed) && conditions::has(status, CREATING_DISKS)).then(|| HostAction::CreateDisks {
        vm: placed.context.id,
        incarnation: placed.placement.value.incarnation,
        attempt: status.attempt,
        generation: placed.generation(),
        leased: false,
    })
}

/// Reports in the delete operations of a VM why its volumes still exist.
pub(super) fn report_delete_failure(placed: &PlacedVm<'_>) -> Option<HostAction> {
    let status = &placed.status()?.value;
    let failure = placed.context.local.launch_failure.as_ref()?;
    let is_about_disks = failure.kind == LaunchFailureKind::NoDisks && failure.attempt == status.attempt;
    if !is_about_disks || !placed.record.value.deletes_disks() || status.volumes.is_empty() {
        return None;
    }
    let text = format!("its disks are not deleted yet: {}", failure.text);
    let needs_update = |operation: &&Stored<Operation>| {
        operation.value.lifecycle_kind() == Some(OperationKind::Delete) && operation.value.step != text
    };
    let waiting: Vec<_> = placed
        .operations()
        .filter(needs_update)
        .take(MAX_OPERATIONS_PER_TXN)
        .collect();
    let change = waiting.iter().fold(placed.transaction(), |change, operation| {
        change.advance_operation(operation, operation.value.state.clone(), &text, placed.now_ms())
    });
    (!waiting.is_empty()).then(|| placed.write_action(WriteKind::Report, change))
}

/// Whether all volumes of the VM were created.
pub(super) fn are_volumes_created(placed: &PlacedVm<'_>, status: &VmStatus) -> bool {
    placed.record.value.spec().own_volumes().is_subset(&status.volumes)
}

/// Removes the volumes of a deleted VM once nothing of it runs. Its tombstone stays until then.
pub(super) fn remove_volumes(placed: &PlacedVm<'_>) -> Option<HostAction> {
    let status = &placed.status()?.value;
    let is_terminated = is_confirmed_stopped(&placed.context.vm.stored)
        && placed.context.machine().is_none()
        && placed.context.local.adoption_failure.is_none();
    let is_due = is_terminated && placed.record.value.deletes_disks() && !status.volumes.is_empty();
    is_due.then_some(HostAction::RemoveDisks {
        vm: placed.context.id,
        attempt: status.attempt,
    })
}
