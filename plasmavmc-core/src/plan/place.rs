//! Finds a host for unplaced VMs that should run, in boot order: higher priority first, then older first. A clone
//! that stays off gets one, too, for its disks, and so does a VM that takes over kept disks.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{Affinity, HostId, Placement, VmId, VmRecord};

use super::{ControlActionKind, ControlPlanner, should_run, undeleted_record};
use crate::failover::protection::cannot_receive;
use crate::images::needs_disks_while_off;
use crate::problem::RETRY_DELAY_MS;
use crate::replicas::{ReplicaSet, leader};
use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::view::{Stored, VmView};
use crate::vms::boot;

/// How many VMs one plan may place. The next plan places the rest, on a view that contains these.
const MAX_PLACEMENTS_PER_PLAN: usize = 256;
/// How many hosts are asked to receive the disks in a handover. If all of them fail, the sender is the likely cause.
const MAX_HANDOVER_TARGETS: usize = 3;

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
    /// The VM may not run on `host`, which only sends its disks to this one.
    pub handover: Option<HostId>,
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

    pub(super) fn place_stopped_clones(&mut self) {
        let view = self.view;
        let clones = self.vms_in_boot_order(|vm, _| vm.placement.is_none() && needs_disks_while_off(view, vm));
        if clones.is_empty() {
            return;
        }
        let mut stopped = BTreeMap::<HostId, usize>::new();
        for host in view
            .vms
            .values()
            .filter(|vm| !vm.is_desired_on())
            .filter_map(|vm| vm.host())
        {
            *stopped.entry(host).or_default() += 1;
        }
        let mut left = MAX_PLACEMENTS_PER_PLAN;
        for (_, vm, record) in clones {
            if left == 0 || self.recovery_hold_reason(vm, &record.value).is_some() {
                continue;
            }
            if let Some(choice) = self.find_host_for_disks(&record.value, &stopped) {
                *stopped.entry(choice.host).or_default() += 1;
                let text = format!("placed on {}, which creates its disks", choice.name);
                let kind = ControlActionKind::Place;
                left -= usize::from(self.assign_host(kind, vm, record, choice, text, Transaction::new()));
            }
        }
    }

    /// Prefers a host that could start the VM now. Stopped VMs are no load, so they are spread by their number.
    fn find_host_for_disks(&self, record: &VmRecord, stopped: &BTreeMap<HostId, usize>) -> Option<HostChoice> {
        let mut query = self.scheduler.placement_query(&self.loads, record.id())?;
        if query.choose_host().is_none() {
            query = query.without_capacity();
        }
        let limits: BTreeSet<usize> = if record.spec().affinity == Affinity::default() {
            stopped.values().copied().chain([0]).collect()
        } else {
            BTreeSet::from([usize::MAX])
        };
        let is_space_short = query.choose_host()?.lacks_space;
        let chosen = limits.into_iter().find_map(|limit| {
            let chosen = query.choose_host_where(|host| stopped.get(&host).is_none_or(|count| *count <= limit));
            chosen.filter(|chosen| !chosen.is_suspect && (is_space_short || !chosen.lacks_space))
        })?;
        Some(HostChoice {
            host: chosen.host,
            name: chosen.name.to_owned(),
            handover: None,
            evidence: Self::placement_evidence(&query),
        })
    }

    /// Searches for a host among those that match the filter. A cold start is the second choice.
    pub(super) fn find_host(&self, vm: VmId, filter: impl Fn(HostId) -> bool) -> HostSearchResult {
        let Some(mut query) = self.scheduler.placement_query(&self.loads, vm) else {
            return HostSearchResult::NotYet;
        };
        let mut chosen = query.choose_host_where(&filter);
        if let Some(set) = ReplicaSet::for_vm(self.view, vm).filter(|_| chosen.is_none()) {
            let rebooted = leader::cold_start_candidates(&set, self.heartbeat_ages);
            query = query.with_replicas_on([leader::promotion_candidates(&set), rebooted].concat());
            chosen = query.choose_host_where(&filter);
        }
        match chosen {
            // Wait for a heartbeat from this host or another one that fits. If this host died together with the
            // previous leader, a VM that is placed there would have to wait until the host is fenced.
            Some(chosen) if chosen.is_suspect && self.heartbeat_ages.is_new_leader(&self.view.timings()) => {
                HostSearchResult::NotYet
            }
            Some(chosen) => HostSearchResult::Found(HostChoice {
                host: chosen.host,
                name: chosen.name.to_owned(),
                handover: None,
                evidence: Self::placement_evidence(&query),
            }),
            None if query.choose_host().is_some() => HostSearchResult::NotYet,
            None => HostSearchResult::Unschedulable {
                reason: query.unschedulable_reason(),
                evidence: Self::placement_evidence(&query),
            },
        }
    }

    /// For a VM that may run on no host with its data: a host that can send the disks to one where it may. Both match
    /// the filter.
    pub(super) fn find_handover(&self, vm: VmId, filter: impl Fn(HostId) -> bool) -> Option<HostChoice> {
        let set = ReplicaSet::for_vm(self.view, vm).filter(|set| !set.is_restoring())?;
        let timings = self.view.timings();
        let is_usable = |host: &HostId| {
            filter(*host) && set.has_open_session(*host) && !self.heartbeat_ages.is_suspect(*host, &timings)
        };
        let own = Some(set.primary()).filter(|host| set.is_in_sync(*host) && set.can_run_vm(*host));
        let rebooted = leader::cold_start_candidates(&set, self.heartbeat_ages);
        let sources = own
            .into_iter()
            .chain(leader::promotion_candidates(&set))
            .chain(rebooted);
        let source = sources
            .filter(is_usable)
            .min_by_key(|host| self.view.departure(*host).is_some())?;
        let query = self.scheduler.placement_query(&self.loads, vm)?.with_copied_disks();
        // A member of the set needs no copy: it takes the VM as soon as it can.
        let needs_copy = |host: HostId| !set.is_member(host) && is_usable(&host);
        // A host that has failed keeps its replica, so it is not chosen twice, and the primary goes on trying it.
        let is_stuck = self.is_handover_stuck(&set);
        let is_alternative = |host: HostId| is_stuck && needs_copy(host) && set.replica(host).is_none();
        let chosen = query
            .choose_host_where(|host| is_alternative(host) && query.has_space_for_disks(host))
            .or_else(|| query.choose_host_where(is_alternative))
            .or_else(|| query.choose_host_where(|host| needs_copy(host) && set.handover() == Some(host)))
            .or_else(|| query.choose_host_where(|host| needs_copy(host) && set.replica(host).is_some()))
            .or_else(|| query.choose_host_where(|host| needs_copy(host) && query.has_space_for_disks(host)))
            .or_else(|| query.choose_host_where(needs_copy))?;
        Some(HostChoice {
            host: source,
            name: self.view.host_name(source),
            handover: Some(chosen.host),
            evidence: Self::placement_evidence(&query),
        })
    }

    /// Whether the destination of a handover still fails after the time for a retry, and another one is worth trying.
    fn is_handover_stuck(&self, set: &ReplicaSet<'_>) -> bool {
        let latest = self.latest_decisions.get(&set.vm);
        let tried = set.replicas.value.replicas.values().filter(|it| it.is_incomplete);
        set.handover().is_some_and(|to| cannot_receive(set, to))
            && latest.is_none_or(|decision| self.now_ms.abs_diff(decision.at_ms) >= RETRY_DELAY_MS)
            && tried.count() < MAX_HANDOVER_TARGETS
    }

    /// As [`Self::find_host`], for a VM that cannot stay. A handover is the last choice.
    pub(super) fn find_way_out(&self, vm: VmId, filter: impl Fn(HostId) -> bool) -> HostSearchResult {
        match self.find_host(vm, filter) {
            HostSearchResult::Unschedulable { .. } if let Some(choice) = self.find_handover(vm, |_| true) => {
                HostSearchResult::Found(choice)
            }
            result => result,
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
        let text = match choice.handover.map(|to| self.view.host_name(to)) {
            Some(to) => format!("{text}. It may not run there, so its disks are copied to {to} first"),
            None => text,
        };
        let change = self.placement_transaction(id, vm, placement, &text).merge(also);
        let change = match ReplicaSet::for_vm(self.view, id) {
            Some(replicas) => leader::promote(&replicas, choice.host, choice.handover, change),
            None => Some(change),
        };
        let Some(change) = change else { return false };
        let mut decision = self.new_decision(kind, id, Some(choice.host), text);
        decision.evidence = self.vm_evidence(vm);
        for host in vm.host().into_iter().chain([choice.host]) {
            decision.evidence.push(self.host_evidence(host));
        }
        decision.evidence.extend(choice.evidence);
        self.loads
            .place_vm(&record.value, choice.handover.unwrap_or(choice.host));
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
