//! Keeps replicas on the right hosts, and moves a VM whose host no longer has all of its data.
//!
//! The VMs of a fenced host are moved by `failover`, like all leased VMs. Placement restricts them to hosts with an
//! in-sync replica.
//!
//! Must never: move a VM that may execute.

use std::collections::BTreeSet;

use plasmavmc_types::{HaPolicy, HostId, ObservedState, VmId, VmRecord};

use super::place::HostSearchResult;
use super::{ControlActionKind, ControlPlanner, should_run};
use crate::replicas::{ReplicaSet, leader};
use crate::stored::Entry;
use crate::transaction::Transaction;
use crate::view::{Stored, VmView};
use crate::vms::conditions::{CRASHED, has, is_waiting};
use crate::vms::visible::is_fenced;

impl ControlPlanner<'_> {
    pub(super) fn plan_replicas(&mut self) {
        let written = self.actions.iter().flat_map(|action| &action.change.puts);
        let moved = written.filter_map(|entry| match entry {
            Entry::Placement(vm, _) => Some(*vm),
            _ => None,
        });
        let moved: BTreeSet<VmId> = moved.collect();
        for (id, vm, record) in
            self.vms_in_boot_order(|vm, record| vm.replicas.is_some() && !moved.contains(&record.id()))
        {
            match ReplicaSet::for_vm(self.view, id) {
                Some(replicas) if leader::has_lost_primary(&replicas) => {
                    self.fail_over_to_replica(&replicas, vm, record)
                }
                Some(replicas) => self.place_replicas(&replicas, &record.value),
                None => {}
            }
        }
    }

    fn fail_over_to_replica(&mut self, replicas: &ReplicaSet<'_>, vm: &VmView, record: &Stored<VmRecord>) {
        let primary = replicas.primary();
        let name = self.view.host_name(primary);
        let is_unstarted = is_fenced(self.view, primary) && !replicas.replicas.value.live;
        let why = if replicas.has_open_session(primary) {
            format!("host {name} might have lost disk writes, usually because of a reboot")
        } else if is_unstarted && record.value.spec().ha != HaPolicy::Off {
            format!("host {name} was fenced before it started the guest")
        } else {
            return;
        };
        if !should_run(&record.value) || is_primary_rejoining(replicas, vm) {
            return;
        }
        if let HostSearchResult::Found(choice) = self.find_host(replicas.vm, |host| host != primary) {
            self.relocate(ControlActionKind::Failover, vm, record, choice, &why);
        } else if let Some(obstacle) = self.failover_blocker(replicas) {
            self.record_waiting(replicas.vm, vm, format!("{why}; {obstacle}"), Vec::new());
        }
    }

    /// Why the host with the in-sync replica cannot run the VM.
    fn failover_blocker(&self, replicas: &ReplicaSet<'_>) -> Option<String> {
        let query = self.scheduler.placement_query(&self.loads, replicas.vm)?;
        let mut verdicts = query.evaluate_hosts();
        let candidate = verdicts.find(|verdict| replicas.is_in_sync(verdict.host) && !verdict.reasons.is_empty())?;
        let (name, reasons) = (candidate.host_name, candidate.reasons.join(", "));
        Some(format!(
            "the in-sync replica is on {name}: {reasons}. The VM starts there once that is resolved"
        ))
    }

    fn place_replicas(&mut self, replicas: &ReplicaSet<'_>, record: &VmRecord) {
        let hosts = match self.scheduler.placement_query(&self.loads, replicas.vm) {
            Some(query) if record.spec().is_replicated() => query.replica_candidates(),
            _ => vec![replicas.primary()],
        };
        let facts = leader::ReplicaLeaderInput {
            set: replicas,
            hosts: &hosts,
            unavailable_ms: replicas.unavailable_ms(self.heartbeat_ages),
            now_ms: self.now_ms,
        };
        let Some(change) = leader::prune_removed_host(replicas).or_else(|| leader::next_record_change(&facts)) else {
            return;
        };
        let keeping: Vec<HostId> = replica_hosts(&change).collect();
        keeping.iter().for_each(|host| self.loads.place_disks(record, *host));
        let names: Vec<String> = keeping.iter().map(|host| self.view.host_name(*host)).collect();
        let text = format!(
            "it now has copies of its disks on {}",
            crate::replicas::join_with_and(&names)
        );
        let mut decision = self.new_decision(ControlActionKind::Replicas, replicas.vm, None, text);
        decision.evidence = keeping.into_iter().map(|host| self.host_evidence(host)).collect();
        self.push_action(
            ControlActionKind::Replicas,
            Some(replicas.vm),
            change.with_decision(decision),
        );
    }
}

/// After a clean shutdown a reboot loses nothing, and the primary records that once it has checked its pool. It keeps
/// the VM unless a start fails first.
fn is_primary_rejoining(replicas: &ReplicaSet<'_>, vm: &VmView) -> bool {
    let has_failed = vm.current_status().is_some_and(|status| {
        let status = &status.value;
        is_waiting(status) || has(status, CRASHED) || matches!(status.state, ObservedState::Failed { .. })
    });
    replicas.has_open_session(replicas.primary()) && replicas.was_closed_cleanly(replicas.primary()) && !has_failed
}

/// The hosts that should have a replica after this change.
fn replica_hosts(change: &Transaction) -> impl Iterator<Item = HostId> {
    let records = change.puts.iter().filter_map(|entry| match entry {
        Entry::Replicas(_, record) => Some(&record.replicas),
        _ => None,
    });
    records
        .flatten()
        .filter(|(_, replica)| !replica.is_surplus)
        .map(|(host, _)| *host)
}
