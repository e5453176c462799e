//! Starts the leased VMs of a fenced host on other hosts.
//!
//! ```text
//!   claimed as leased, host fenced, wanted on --a host fits--> placed there, incarnation + 1
//!                                             --none fits----> waits, visibly, until one does
//!   claimed as leased, host fenced, wanted off --------------> incarnation + 1, so that it is killed, never thawed
//! ```
//! VMs start in boot order, with a limit for each host and for the whole cluster: a host that gets fifty VMs at once
//! starts none of them soon.
//!
//! Must never: move a VM that was not claimed as leased, or that its owner wants to stay (ha = off); move a VM because
//! of a fence that was not read from the store.

use std::collections::BTreeMap;

use plasmavmc_types::{
    HaPolicy, HostId, ObservedState, Operation, OperationKind, OperationState, Session, VmId, VmRecord,
};

use super::place::{HostChoice, HostSearchResult};
use super::{ControlActionKind, ControlPlanner, should_run};
use crate::stored::{Entry, Key};
use crate::transaction::{MAX_OPERATIONS_PER_TXN, Transaction};
use crate::view::{ClusterView, Stored, VmView};
use crate::vms::boot;
use crate::vms::visible::{is_confirmed_stopped, is_fenced};

/// How many VMs one host may be starting at a time because of a failover.
pub const MAX_STARTS_PER_HOST: usize = 16;
/// The same for the whole cluster.
pub const MAX_STARTS_TOTAL: usize = 64;

impl<'a> ControlPlanner<'a> {
    pub(super) fn fail_over(&mut self) {
        if !self.view.hosts.keys().any(|host| is_fenced(self.view, *host)) {
            return;
        }
        let mut starting = self.pending_starts_by_host();
        let mut total: usize = starting.values().sum();
        for (id, vm, record) in self.vms_in_boot_order(|vm, _| may_be_reassigned(self.view, vm)) {
            if !should_run(&record.value) {
                self.revoke_claim(id, vm, record);
                continue;
            }
            if record.value.spec().ha == HaPolicy::Off {
                let text = "its host was fenced and HA is turned off: waiting for the host to return".to_owned();
                self.record_waiting(id, vm, text, Vec::new());
                continue;
            }
            if let Some(text) = boot::unmet_dependencies(self.view, id, self.now_ms) {
                self.record_waiting(id, vm, text, Vec::new());
                continue;
            }
            if total >= MAX_STARTS_TOTAL {
                continue;
            }
            let is_free = |host: HostId| starting.get(&host).is_none_or(|count| *count < MAX_STARTS_PER_HOST);
            match self.find_way_out(id, is_free) {
                HostSearchResult::Found(choice) => {
                    let host = choice.host;
                    if self.move_from_fenced_host(vm, record, choice) {
                        *starting.entry(host).or_default() += 1;
                        total += 1;
                    }
                }
                HostSearchResult::NotYet => {}
                HostSearchResult::Unschedulable { reason, evidence } => {
                    self.record_waiting(id, vm, format!("its host was fenced; {reason}"), evidence);
                }
            }
        }
    }

    /// How many VMs each host still has to start.
    fn pending_starts_by_host(&self) -> BTreeMap<HostId, usize> {
        let mut starting = BTreeMap::new();
        for vm in self.view.vms.values() {
            let Some(placement) = &vm.placement else { continue };
            let is_desired_off = |vm: &VmView| vm.record.as_ref().is_none_or(|record| !should_run(&record.value));
            let has_begun = match vm.current_status() {
                None => true,
                Some(status) => status.value.state == ObservedState::Starting && status.value.conditions.is_empty(),
            };
            if has_begun
                && !is_desired_off(vm)
                && vm.handover().is_none()
                && !is_fenced(self.view, placement.value.host)
            {
                *starting.entry(placement.value.host).or_default() += 1;
            }
        }
        starting
    }

    fn move_from_fenced_host(&mut self, vm: &VmView, record: &Stored<VmRecord>, choice: HostChoice) -> bool {
        let Some(source) = vm.host() else { return false };
        let (name, source_name) = (&choice.name, self.view.host_name(source));
        let text = crate::failover::history::decision_text(&source_name, name);
        let still_fenced = Transaction::new().expect_unchanged(Key::Session(source), self.host_session(source));
        self.assign_host(ControlActionKind::Failover, vm, record, choice, text, still_fenced)
    }

    /// A VM whose desired power is off is not started anywhere, and must not be thawed either. A higher incarnation on
    /// the same host proves to that host that it must kill the VM.
    fn revoke_claim(&mut self, id: VmId, vm: &'a VmView, record: &Stored<VmRecord>) {
        let Some(from) = &vm.placement else { return };
        let Some(placement) = from
            .value
            .next_in_generation(self.view.settings().recovery.generation, from.value.host)
        else {
            return;
        };
        let name = self.view.host_name(from.value.host);
        let text = format!(
            "host {name} was fenced and the desired state is stopped: the VM will be killed there, not resumed"
        );
        let mut change = Transaction::new()
            .expect(Key::VmRecord(id), record.revision)
            .expect_unchanged(Key::Placement(id), vm.placement.as_ref())
            .expect_unchanged(Key::Status(id), vm.status.as_ref())
            .put(Entry::Placement(id, placement));
        let session = self.host_session(from.value.host);
        change = change.expect_unchanged(Key::Session(from.value.host), session);
        change = self.finish_stop_operations(change, id, &name);
        let mut decision = self.new_decision(ControlActionKind::Failover, id, Some(from.value.host), text);
        decision.evidence = self.vm_evidence(vm);
        decision.evidence.push(self.host_evidence(from.value.host));
        self.push_action(ControlActionKind::Failover, Some(id), change.with_decision(decision));
    }

    /// The host's session. The transaction compares it, so that it fails if the host has come back since; that host
    /// then decides itself.
    fn host_session(&self, host: HostId) -> Option<&'a Stored<Session>> {
        self.view.hosts.get(&host)?.session.as_ref()
    }

    fn finish_stop_operations(&mut self, change: Transaction, vm: VmId, host: &str) -> Transaction {
        let open = self.open_operations.get(&vm).cloned().unwrap_or_default();
        let is_stop = |operation: &&&Stored<Operation>| {
            matches!(operation.value.lifecycle_kind(), Some(OperationKind::Stop { .. }))
                && !self.touched.contains(&operation.value.id)
        };
        let stops: Vec<_> = open
            .iter()
            .filter(is_stop)
            .take(MAX_OPERATIONS_PER_TXN)
            .copied()
            .collect();
        stops.into_iter().fold(change, |change, operation| {
            let step = format!("host {host} was fenced: the VM is not running and will not be resumed");
            self.touched.insert(operation.value.id);
            change.advance_operation(operation, OperationState::Done, &step, self.now_ms)
        })
    }
}

/// Whether the VM was claimed as leased and its host has been fenced since, so that it may be started elsewhere.
pub(super) fn may_be_reassigned(view: &ClusterView, vm: &VmView) -> bool {
    let Some(placement) = &vm.placement else { return false };
    vm.is_leased() && !is_confirmed_stopped(vm) && is_fenced(view, placement.value.host)
}
