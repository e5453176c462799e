//! Keeps replicas on the right hosts, and moves a VM whose host no longer has all of its data.
//!
//! The VMs of a fenced host are moved by `failover`, like all leased VMs. Placement restricts them to hosts with an
//! in-sync replica.
//!
//! A VM that cannot go on where it is gets the first of these that is possible:
//! ```text
//!   failover     to a host with an in-sync replica
//!   cold start   from a replica of the set whose host has rebooted; its own first
//!   handover     a host with its data sends the disks to a host that may run it
//! ```
//!
//! Must never: move a VM that may execute.

use std::collections::BTreeSet;

use plasmavmc_types::{HaPolicy, HostId, ObservedState, VmId, VmRecord};

use super::place::{HostChoice, HostSearchResult};
use super::{ControlActionKind, ControlPlanner, should_run};
use crate::replicas::{REPLACE_REPLICA_AFTER_MS, ReplicaSet, damage, join_with_and, leader};
use crate::snapshots::{active_image_operation, scrub};
use crate::stored::Entry;
use crate::transaction::Transaction;
use crate::view::{Stored, VmView};
use crate::vms::conditions::{CRASHED, has, is_waiting};
use crate::vms::lifecycle::check_disks_settled;
use crate::vms::visible::{is_fenced, is_off};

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
            let Some(set) = ReplicaSet::for_vm(self.view, id) else {
                continue;
            };
            // An operation that waits for a scrub shows its result first.
            if let Some((host, change)) = damage::give_up_unreadable(&set, self.now_ms)
                && scrub::requested_by(self.view, id).is_none()
            {
                let name = self.view.host_name(host);
                let text = format!("its replica on {name} cannot be opened, so it is moved aside and rebuilt");
                self.change_replicas(id, Some(host), change, text);
            } else if let Some((host, change)) = damage::rebuild_damaged(&set, self.now_ms)
                && scrub::requested_by(self.view, id).is_none()
            {
                let text = format!(
                    "its replica on {} is damaged, so it is rebuilt",
                    self.view.host_name(host)
                );
                self.change_replicas(id, Some(host), change, text);
            } else if leader::has_lost_primary(&set) {
                self.replace_primary(&set, vm, record);
            } else if set.handover().is_some() {
                self.continue_handover(&set, vm, record);
            } else if let Some(choice) = self.find_intact_host(&set, vm) {
                let why = format!("its replica on {} is damaged", self.view.host_name(set.primary()));
                self.relocate(ControlActionKind::Relocate, vm, record, choice, &why);
            } else {
                self.place_replicas(&set, &record.value);
            }
        }
    }

    /// Where a stopped VM goes, so that the damaged replica on its own host can be rebuilt.
    fn find_intact_host(&self, set: &ReplicaSet<'_>, vm: &VmView) -> Option<HostChoice> {
        let hosts = damage::intact_destinations(set);
        // An operation may need the VM where it is, and one that waits for a scrub shows its result first.
        let is_busy = || {
            let mut affected = self.view.unfinished_operations().flat_map(|it| it.task.vms());
            affected.any(|(id, _)| id == set.vm) || active_image_operation(self.view, set.vm).is_some()
        };
        if hosts.is_empty() || !is_off(vm) || set.replicas.value.live || check_disks_settled(vm).is_err() || is_busy() {
            return None;
        }
        match self.find_host(set.vm, |host| hosts.contains(&host)) {
            HostSearchResult::Found(choice) => Some(choice),
            _ => None,
        }
    }

    fn change_replicas(&mut self, vm: VmId, host: Option<HostId>, change: Transaction, text: String) {
        let mut decision = self.new_decision(ControlActionKind::Replicas, vm, None, text);
        decision.evidence = host.into_iter().map(|host| self.host_evidence(host)).collect();
        self.push_action(ControlActionKind::Replicas, Some(vm), change.with_decision(decision));
    }

    fn replace_primary(&mut self, set: &ReplicaSet<'_>, vm: &VmView, record: &Stored<VmRecord>) {
        let primary = set.primary();
        let name = self.view.host_name(primary);
        let should_run = should_run(&record.value);
        let may_leave = record.value.spec().ha != HaPolicy::Off || set.handover().is_some();
        let why = if set.has_open_session(primary) && set.is_member(primary) {
            // The host of a VM that is off rejoins by itself.
            if should_run && !is_primary_rejoining(set, vm) {
                self.restart_after_reboot(set, vm, record);
            }
            return;
        } else if set.has_open_session(primary) && (should_run || is_off(vm)) {
            format!("host {name} has no usable replica")
        } else if !is_fenced(self.view, primary) || !may_leave {
            return;
        } else if should_run && !set.replicas.value.live {
            format!("host {name} was fenced before it started the guest")
        } else if is_off(vm) && self.heartbeat_ages.silent_ms(primary) >= REPLACE_REPLICA_AFTER_MS {
            format!("host {name} has been offline for long, and only the VM's host can make a new replica")
        } else {
            return;
        };
        let found = match self.find_host(set.vm, |host| host != primary) {
            HostSearchResult::Found(choice) => Some(choice),
            _ => self.find_handover(set.vm, |_| true),
        };
        match found {
            Some(choice) => drop(self.relocate(ControlActionKind::Failover, vm, record, choice, &why)),
            None if should_run => {
                let obstacle = self.failover_blocker(set).unwrap_or_else(|| self.missing_data(set));
                self.record_waiting(set.vm, vm, format!("{why}; {obstacle}"), Vec::new());
            }
            None => {}
        }
    }

    /// The primary has every flushed write. A host that also has the others is preferred.
    fn restart_after_reboot(&mut self, set: &ReplicaSet<'_>, vm: &VmView, record: &Stored<VmRecord>) {
        let primary = set.primary();
        let name = self.view.host_name(primary);
        let why = format!("host {name} might have lost disk writes, usually because of a reboot");
        let better = leader::promotion_candidates(set);
        if let HostSearchResult::Found(choice) = self.find_host(set.vm, |host| better.contains(&host)) {
            self.relocate(ControlActionKind::Failover, vm, record, choice, &why);
        } else if !set.awaited_hosts(self.heartbeat_ages).is_empty() {
            self.record_waiting(set.vm, vm, format!("{why}; {}", self.missing_data(set)), Vec::new());
        } else if let Some(change) = leader::promote(set, primary, set.handover(), Transaction::new()) {
            let text = format!("it goes on with the flushed writes on {name}: no host with a newer replica can run it");
            self.change_replicas(set.vm, Some(primary), change, text);
        }
    }

    /// What a VM waits for if no online host has its data.
    fn missing_data(&self, set: &ReplicaSet<'_>) -> String {
        let names =
            |hosts: Vec<HostId>| join_with_and(&Vec::from_iter(hosts.iter().map(|it| self.view.host_name(*it))));
        let members = set.set_members_except(set.primary()).map(|(host, _)| host).collect();
        match (names(set.awaited_hosts(self.heartbeat_ages)), names(members)) {
            (awaited, _) if !awaited.is_empty() => {
                format!("waiting up to 3 minutes for {awaited}, which may have them")
            }
            (_, members) if !members.is_empty() => format!("its data is on {members}, which is offline or damaged"),
            _ => "no other host has all of its data: recover it from an older replica, or restore a backup".to_owned(),
        }
    }

    /// Why a host with the data cannot run the VM.
    fn failover_blocker(&self, set: &ReplicaSet<'_>) -> Option<String> {
        let query = self.scheduler.placement_query(&self.loads, set.vm)?.with_copied_disks();
        let has_data = |host| set.has_open_session(host) && set.can_run_vm(host);
        let candidate = query.evaluate_hosts().find(|it| has_data(it.host) && !it.fits())?;
        let (name, reasons) = (candidate.host_name, candidate.reasons.join(", "));
        Some(format!(
            "its data is on {name}: {reasons}. No other host can run it either"
        ))
    }

    /// Ends a handover as soon as a host with the data may run the VM.
    fn continue_handover(&mut self, set: &ReplicaSet<'_>, vm: &VmView, record: &Stored<VmRecord>) {
        if let HostSearchResult::Found(choice) = self.find_host(set.vm, |_| true) {
            let why = "this host has its disks and may run it";
            self.relocate(ControlActionKind::Relocate, vm, record, choice, why);
            return;
        }
        let Some(choice) = self.find_handover(set.vm, |_| true) else {
            if let Some(obstacle) = self.failover_blocker(set).filter(|_| should_run(&record.value)) {
                self.record_waiting(set.vm, vm, obstacle, Vec::new());
            }
            return;
        };
        if (choice.host, choice.handover) == (set.primary(), set.handover()) {
            self.place_replicas(set, &record.value);
        } else {
            let why = "a host that was to send or get its disks has failed, or is no longer available";
            self.relocate(ControlActionKind::Relocate, vm, record, choice, why);
        }
    }

    fn place_replicas(&mut self, replicas: &ReplicaSet<'_>, record: &VmRecord) {
        let hosts = match self.scheduler.placement_query(&self.loads, replicas.vm) {
            Some(query) if record.spec().is_replicated() => query.replica_candidates(),
            _ => vec![replicas.primary()],
        };
        let facts = leader::ReplicaLeaderInput {
            set: replicas,
            hosts: &hosts,
            now_ms: self.now_ms,
        };
        let Some(change) = leader::prune_removed_host(replicas).or_else(|| leader::next_record_change(&facts)) else {
            return;
        };
        let keeping: Vec<HostId> = replica_hosts(&change).collect();
        keeping.iter().for_each(|host| self.loads.place_disks(record, *host));
        let names: Vec<String> = keeping.iter().map(|host| self.view.host_name(*host)).collect();
        let text = format!("it now has copies of its disks on {}", join_with_and(&names));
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
    replicas.was_closed_cleanly(replicas.primary()) && !has_failed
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
