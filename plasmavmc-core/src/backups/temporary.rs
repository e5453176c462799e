//! The VMs that the cluster creates to test or open a backup, or for a drill, and deletes again.
//!
//! Must never: delete a VM that a user has kept, whatever its settings are later.

use plasmavmc_types::{HostId, OperationId, OperationState, Temporary, VmId, VmRecord, WorkflowKind};

use super::DAY_MS;
use super::restored::RestoreMode;
use crate::snapshots;
use crate::view::ClusterView;

pub fn is_temporary_vm(record: &VmRecord) -> bool {
    record.temporary().is_some()
}

pub fn is_drill_vm(record: &VmRecord) -> bool {
    record.temporary() == Some(Temporary::Drill)
}

/// Makes the new record of a restored VM temporary, if its mode asks for that.
pub fn mark(record: VmRecord, mode: RestoreMode) -> VmRecord {
    match mode {
        RestoreMode::Original | RestoreMode::Copy => record,
        RestoreMode::Test | RestoreMode::Rehearsal(_) => record.into_temporary(Temporary::RestoreTest),
        RestoreMode::Open => {
            let expires_at_ms = record.created_at_ms().saturating_add(DAY_MS);
            record.into_temporary(Temporary::OpenedBackup { expires_at_ms })
        }
    }
}

/// The last item of a rehearsal or a drill waits for the removal of its VMs.
fn is_needed_by_workflow(view: &ClusterView, vm: VmId) -> bool {
    view.unfinished_operations()
        .filter_map(|it| it.workflow())
        .any(|workflow| {
            matches!(workflow.kind, WorkflowKind::Rehearsal | WorkflowKind::Drill)
                && workflow
                    .items
                    .last()
                    .is_some_and(|it| it.state == OperationState::Pending)
                && workflow.items.iter().any(|item| item.action.vm() == Some(vm))
        })
}

pub fn is_expired(view: &ClusterView, record: &VmRecord, now_ms: u64) -> bool {
    match record.temporary() {
        _ if record.is_deleted() => false,
        None => false,
        Some(Temporary::OpenedBackup { expires_at_ms }) => now_ms >= expires_at_ms,
        Some(Temporary::RestoreTest | Temporary::Drill) => {
            // The operation is stored before its VM, and is removed only after it has ended.
            let test = view.operations.get(&OperationId::from_uuid(record.id().as_uuid()));
            test.is_none_or(|test| test.value.is_finished()) && !is_needed_by_workflow(view, record.id())
        }
    }
}

/// The temporary VMs that this host has to delete.
pub fn expired_vms(view: &ClusterView, host: HostId, now_ms: u64) -> Vec<VmId> {
    let is_here = |record: &&VmRecord| {
        view.vms.get(&record.id()).is_some_and(|vm| {
            vm.involves_host(host) || vm.host().is_none() && snapshots::is_first_online_host(view, host)
        })
    };
    let expired = view.vm_records().filter(|record| is_expired(view, record, now_ms));
    expired.filter(is_here).map(VmRecord::id).collect()
}
