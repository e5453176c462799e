//! Removes deleted VMs from the store once nothing of them can run.
//!
//! The record stays as a tombstone until the VM's host has removed its volumes, unless they are to be kept.

use plasmavmc_types::{Code, Operation, OperationKind, OperationState, Reason, VmId};

use super::kept_disks::{reattach_hint, remaining_files_message};
use super::{ControlActionKind, ControlPlanner};
use crate::stored::{DeletedVm, Entry, Key};
use crate::transaction::{MAX_OPERATIONS_PER_TXN, Transaction};
use crate::view::{ClusterView, Stored, VmView};
use crate::vms::conditions::{CREATING_DISKS, has};
use crate::vms::visible::{is_confirmed_stopped, is_host_removed};

impl<'a> ControlPlanner<'a> {
    pub(super) fn purge_deleted_vms(&mut self) {
        let can_purge = |vm: &VmView| {
            let is_gone = (is_terminated(vm) && !has_volumes(vm)) || is_host_removed(self.view, vm);
            vm.is_deleted() && is_gone && !has_replicas(self.view, vm)
        };
        let purgeable: Vec<_> = self.view.vms.iter().filter(|(_, vm)| can_purge(vm)).collect();
        for (id, vm) in purgeable {
            self.purge_vm(*id, vm);
        }
    }

    fn purge_vm(&mut self, id: VmId, vm: &'a VmView) {
        let Some(record) = &vm.record else { return };
        let name = &record.value.spec().name;
        let mut change = Transaction::new().purge_vm(id, vm);
        if let Some(placement) = vm.placement.as_ref().filter(|_| is_host_removed(self.view, vm)) {
            change = change.expect(Key::HostRecord(placement.value.host), 0);
        }
        let kept = self.kept_disks(id, vm);
        if let Some(kept) = &kept {
            change = change
                .expect_unchanged(Key::KeptDisks(id), self.view.kept_disks.get(&id))
                .put(Entry::KeptDisks(id, kept.clone()));
        }
        change = self.record_deletion(change, id, vm);
        let open = self.open_operations.get(&id).cloned().unwrap_or_default();
        for operation in open.into_iter().take(MAX_OPERATIONS_PER_TXN) {
            let (state, mut step) = deleted_vm_outcome(operation);
            let left: Vec<String> = kept
                .iter()
                .map(reattach_hint)
                .chain(remaining_files_message(vm))
                .collect();
            if state == OperationState::Done && !left.is_empty() {
                step = left.join("; ");
            }
            change = change.replace_operation(operation, operation.value.with_state(state, step, self.now_ms));
            self.touched.insert(operation.value.id);
        }
        let text = format!("VM {name} was deleted and is not running: removed from the cluster");
        let mut decision = self.new_decision(ControlActionKind::Purge, id, None, text);
        decision.evidence = self.vm_evidence(vm);
        self.push_action(ControlActionKind::Purge, Some(id), change.with_decision(decision));
    }

    /// Lets hosts remove the files of the VM later. A VM that was restored may have the record of an earlier deletion.
    fn record_deletion(&self, change: Transaction, id: VmId, vm: &VmView) -> Transaction {
        let (key, earlier) = (Key::DeletedVm(id), self.view.deleted_vms.get(&id));
        let gives_up_files = vm.record.as_ref().is_some_and(|record| {
            record.value.deletes_disks() && (vm.replicas.is_some() || !record.value.spec().own_volumes().is_empty())
        });
        // A host that was removed as dead may join again, with newer data than the backup that has replaced its VM.
        if !gives_up_files || is_host_removed(self.view, vm) {
            return change.delete_if_unchanged(key, earlier);
        }
        let deleted = DeletedVm {
            at_ms: self.now_ms,
            recovery: self.view.settings().recovery.generation,
            has_backups: earlier.is_some_and(|earlier| earlier.value.has_backups)
                || !crate::snapshots::restore_points(self.view, id).backups.is_empty(),
        };
        change.expect_unchanged(key, earlier).put(Entry::DeletedVm(id, deleted))
    }
}

/// Whether nothing of the VM runs or can be started: a claim would fail because the placement is gone.
pub(super) fn is_terminated(vm: &VmView) -> bool {
    vm.placement.is_none() || vm.current_status().is_none() || is_confirmed_stopped(vm)
}

/// Whether the VM's host still has to remove volumes of it.
fn has_volumes(vm: &VmView) -> bool {
    let deletes_disks = vm.record.as_ref().is_some_and(|record| record.value.deletes_disks());
    let is_creating = vm.current_status().is_some_and(|it| has(&it.value, CREATING_DISKS));
    deletes_disks && vm.has_volumes() || is_creating
}

/// Whether an online host still has to remove its replica. Other hosts remove theirs when they are back: see
/// [`crate::pools::deleted_at_ms`].
fn has_replicas(view: &ClusterView, vm: &VmView) -> bool {
    let hosts = vm.replicas.iter().flat_map(|copies| copies.value.replicas.keys());
    let mut sessions = hosts.filter_map(|host| view.hosts.get(host)?.session.as_ref());
    sessions.any(|session| session.value.is_open())
}

/// How an operation ends if its VM no longer exists.
pub(super) fn deleted_vm_outcome(operation: &Stored<Operation>) -> (OperationState, String) {
    match operation.value.lifecycle_kind() {
        Some(OperationKind::Delete) => (OperationState::Done, "deleted".to_owned()),
        _ => {
            let message = "the VM was deleted during the operation";
            let error = Reason::VmDeleted.error(message).with_code(Code::Aborted);
            (OperationState::Failed(error), "the VM was deleted".to_owned())
        }
    }
}
