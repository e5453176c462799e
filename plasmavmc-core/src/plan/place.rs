//! Finds a host for unplaced VMs that should run, in boot order: higher priority first, then older first.

use plasmavmc_types::{HostId, Placement, VmId, VmRecord};

use super::{ControlActionKind, ControlPlanner, should_run, undeleted_record};
use crate::replicas::{ReplicaSet, leader};
use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::view::{Stored, VmView};
use crate::vms::boot;

/// How many VMs one plan may place. The next plan places the rest, on a view that contains these.
const MAX_PLACEMENTS_PER_PLAN: usize = 256;

/// The result of searching for a host.
pub(super) enum HostSearchResult {
    Found(HostChoice),
    /// A host fits but must not be used yet. Soon it may be, or another one.
    NotYet,
    Unschedulable {
        reason: String,
        evidence: Vec<String>,
    },
}

/// The host that was found, and the results for all hosts.
pub(super) struct HostChoice {
    pub host: HostId,
    pub name: String,
    evidence: Vec<String>,
}

impl<'a> ControlPlanner<'a> {
    pub(super) fn place_pending_vms(&mut self) {
        let mut left = MAX_PLACEMENTS_PER_PLAN;
        for (id, vm, record) in self.vms_in_boot_order(|vm, record| vm.placement.is_none() && should_run(record)) {
            if left == 0 {
                return;
            }
            if self.check_recovery_hold(id, vm, &record.value) {
                continue;
            }
            if let Some(text) = boot::unmet_dependencies(self.view, id, self.now_ms) {
                self.record_waiting(id, vm, text, Vec::new());
                continue;
            }
            match self.find_host(id, |_| true) {
                HostSearchResult::Found(choice) => {
                    let text = format!("placed on {}", choice.name);
                    left -= usize::from(self.assign_host(
                        ControlActionKind::Place,
                        vm,
                        record,
                        choice,
                        text,
                        Transaction::new(),
                    ));
                }
                HostSearchResult::NotYet => {}
                HostSearchResult::Unschedulable { reason, evidence } => self.record_waiting(id, vm, reason, evidence),
            }
        }
    }

    /// Searches for a host among those that match the filter.
    pub(super) fn find_host(&self, vm: VmId, filter: impl Fn(HostId) -> bool) -> HostSearchResult {
        let Some(query) = self.scheduler.placement_query(&self.loads, vm) else {
            return HostSearchResult::NotYet;
        };
        match query.choose_host_where(filter) {
            // Wait for a heartbeat from this host or another one that fits. If this host died together with the
            // previous leader, a VM that is placed there would have to wait until the host is fenced.
            Some(chosen) if chosen.is_suspect && self.heartbeat_ages.is_new_leader(&self.view.timings()) => {
                HostSearchResult::NotYet
            }
            Some(chosen) => HostSearchResult::Found(HostChoice {
                host: chosen.host,
                name: chosen.name.to_owned(),
                evidence: Self::placement_evidence(&query),
            }),
            None if query.choose_host().is_some() => HostSearchResult::NotYet,
            None => HostSearchResult::Unschedulable {
                reason: query.unschedulable_reason(),
                evidence: Self::placement_evidence(&query),
            },
        }
    }

    /// The undeleted VMs that match the filter, in boot order.
    pub(super) fn vms_in_boot_order(
        &self,
        filter: impl Fn(&VmView, &VmRecord) -> bool,
    ) -> Vec<(VmId, &'a VmView, &'a Stored<VmRecord>)> {
        let mut vms: Vec<_> = self
            .view
            .vms
            .iter()
            .filter_map(|(id, vm)| Some((*id, vm, undeleted_record(vm)?)))
            .filter(|(_, vm, record)| filter(vm, &record.value))
            .collect();
        vms.sort_by_key(|(_, _, record)| boot::sort_key(&record.value));
        vms
    }

    /// Places a VM on the chosen host; `also` adds further preconditions. Returns whether the VM was placed.
    pub(super) fn assign_host(
        &mut self,
        kind: ControlActionKind,
        vm: &VmView,
        record: &Stored<VmRecord>,
        choice: HostChoice,
        text: String,
        also: Transaction,
    ) -> bool {
        let generation = self.view.settings().recovery.generation;
        let placement = match &vm.placement {
            Some(from) => from.value.next_in_generation(generation, choice.host),
            None => Placement::first_in_generation(generation, choice.host),
        };
        // The incarnations are used up, which happens in no real cluster.
        let Some(placement) = placement else { return false };
        let id = record.value.id();
        let change = self.placement_transaction(id, vm, placement, &text).merge(also);
        let change = match ReplicaSet::for_vm(self.view, id) {
            Some(replicas) => leader::promote(&replicas, choice.host, change),
            None => Some(change),
        };
        let Some(change) = change else { return false };
        let mut decision = self.new_decision(kind, id, Some(choice.host), text);
        decision.evidence = self.vm_evidence(vm);
        for host in vm.host().into_iter().chain([choice.host]) {
            decision.evidence.push(self.host_evidence(host));
        }
        decision.evidence.extend(choice.evidence);
        self.loads.place_vm(&record.value, choice.host);
        self.push_action(kind, Some(id), change.with_decision(decision));
        true
    }

    /// The transaction that places a VM. It fails if anything about the VM has changed, or if the host may no longer
    /// write.
    fn placement_transaction(&mut self, id: VmId, vm: &VmView, placement: Placement, step: &str) -> Transaction {
        let host = placement.host;
        let mut change = Transaction::new().expect_vm(id, vm);
        if let Some(host_view) = self.view.hosts.get(&host) {
            change = change
                .expect_unchanged(Key::HostRecord(host), host_view.record.as_ref())
                .expect_unchanged(Key::Session(host), host_view.session.as_ref());
        }
        for operation in self.open_start_operations(id) {
            change = change.advance_operation(operation, operation.value.state.clone(), step, self.now_ms);
            self.touched.insert(operation.value.id);
        }
        change.put(Entry::Placement(id, placement))
    }
}
