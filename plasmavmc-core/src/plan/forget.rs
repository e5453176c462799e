//! Removes deleted VMs from the store once nothing of them can run.

use plasmavmc_types::{Operation, OperationKind, OperationState, VmId};

use super::kept::{how_to_take_over, left_files};
use super::{ControlKind, Planning};
use crate::code::Code;
use crate::stored::{Entry, Key};
use crate::transaction::{OPERATIONS_AT_ONCE, Transaction};
use crate::view::{ClusterView, Stored, VmView};
use crate::vms::visible::{has_lost_host, runs_nowhere};

impl<'a> Planning<'a> {
    pub(super) fn forget_deleted(&mut self) {
        let is_over = |vm: &VmView| {
            let is_deleted = vm.record.as_ref().is_some_and(|record| record.value.is_deleted());
            let is_gone = (runs_no_more(vm) && !has_volumes(vm)) || has_lost_host(self.view, vm);
            is_deleted && is_gone && !has_copies(self.view, vm)
        };
        let over: Vec<_> = self.view.vms.iter().filter(|(_, vm)| is_over(vm)).collect();
        for (id, vm) in over {
            self.forget(*id, vm);
        }
    }

    fn forget(&mut self, id: VmId, vm: &'a VmView) {
        let Some(record) = &vm.record else { return };
        let name = &record.value.spec().name;
        let mut change = Transaction::new().forget_vm(id, vm);
        if let Some(placement) = vm.placement.as_ref().filter(|_| has_lost_host(self.view, vm)) {
            change = change.expect(Key::HostRecord(placement.value.host), 0);
        }
        let kept = self.kept_disks(id, vm);
        if let Some(kept) = &kept {
            change = change
                .expect_seen(Key::KeptDisks(id), self.view.kept_disks.get(&id))
                .put(Entry::KeptDisks(id, kept.clone()));
        }
        let open = self.open.get(&id).cloned().unwrap_or_default();
        for operation in open.into_iter().take(OPERATIONS_AT_ONCE) {
            let (state, mut step) = end_with_vm(operation);
            let left: Vec<String> = kept.iter().map(how_to_take_over).chain(left_files(vm)).collect();
            if state == OperationState::Done && !left.is_empty() {
                step = left.join("; ");
            }
            change = change.replace_operation(operation, operation.value.moved(state, step, self.now_ms));
            self.touched.insert(operation.value.id);
        }
        let text = format!("VM {name} was deleted and is not running: removed from the cluster");
        let mut decision = self.decision(ControlKind::Forget, id, None, text);
        decision.evidence = self.facts_of_vm(vm);
        self.act(ControlKind::Forget, Some(id), change.because(decision));
    }
}

/// Whether nothing of the VM runs or can be started: a claim would fail because the placement is gone.
pub(super) fn runs_no_more(vm: &VmView) -> bool {
    vm.placement.is_none() || vm.current_status().is_none() || runs_nowhere(vm)
}

/// Whether the VM's host still has to remove volumes of it.
fn has_volumes(vm: &VmView) -> bool {
    let gives_up = vm.record.as_ref().is_some_and(|record| record.value.gives_up_disks());
    gives_up
        && vm
            .status
            .as_ref()
            .is_some_and(|status| !status.value.volumes.is_empty())
}

/// Whether a host that is in contact still has to remove its copy of the disks. The files of other hosts stay, and are
/// listed as volumes without a VM.
fn has_copies(view: &ClusterView, vm: &VmView) -> bool {
    let hosts = vm.copies.iter().flat_map(|copies| copies.value.copies.keys());
    let mut sessions = hosts.filter_map(|host| view.hosts.get(host)?.session.as_ref());
    sessions.any(|session| session.value.is_open())
}

/// How an operation ends if its VM no longer exists.
pub(super) fn end_with_vm(operation: &Stored<Operation>) -> (OperationState, String) {
    match operation.value.action() {
        Some(OperationKind::Delete) => (OperationState::Done, "deleted".to_owned()),
        _ => {
            let error = Code::Aborted.error("VM_DELETED", "the VM was deleted during the operation");
            (OperationState::Failed(error), "the VM was deleted".to_owned())
        }
    }
}
