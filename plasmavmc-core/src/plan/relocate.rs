//! Moves stopped VMs away from hosts that are being drained, and from hosts that cannot start them.
//!
//! A move is allowed in three cases. The host reports that nothing of the VM runs. Or the host has not claimed the VM
//! yet: a claim and the move compare each other's keys, so that one of them fails. Or the operator removed the host as
//! dead, which means that its record is gone.
//!
//! A VM that failed on its host is tried once on each other host, because the host may be the cause. So a VM that was
//! moved off a silent host, and that no other host can start, returns when that host recovers.

use std::collections::BTreeSet;

use plasmavmc_types::{
    DeparturePolicy, HaPolicy, HostId, HostMode, ObservedState, RestartPolicy, VmId, VmRecord, VmStatus,
};

use super::finish::is_current_generation;
use super::place::{HostChoice, HostSearchResult};
use super::{ControlActionKind, ControlPlanner, should_run};
use crate::stored::Key;
use crate::transaction::Transaction;
use crate::view::{Stored, VmView};
use crate::vms::boot;
use crate::vms::conditions::{NO_DISKS, NO_GUARD, WAITING_FOR_RESOURCE, has, text_of};
use crate::vms::ready::host_name_and_info;
use crate::vms::visible::{HostState, host, is_confirmed_stopped, is_fenced, is_host_removed};

/// How many VMs one plan may move.
const MAX_MOVES_PER_PLAN: usize = 64;
/// A VM that fails everywhere is tried on this many hosts...
const MAX_HOSTS_TRIED: usize = 16;
/// ...within this time, unless its record changes.
const RETRY_WINDOW_MS: u64 = 3_600_000;

impl ControlPlanner<'_> {
    pub(super) fn relocate_stopped_vms(&mut self) {
        let mut left = MAX_MOVES_PER_PLAN;
        for (id, vm, record) in self.vms_in_boot_order(|vm, _| vm.placement.is_some()) {
            if left == 0 {
                return;
            }
            if self.check_recovery_hold(id, vm, &record.value) {
                continue;
            }
            let is_lost = is_host_removed(self.view, vm);
            if vm.handover().is_some() && !is_lost {
                continue;
            }
            let starts = waits_for_start(vm, &record.value) || (is_lost && should_run(&record.value));
            if let Some(why) = self.retry_reason(id, vm, &record.value) {
                left -= usize::from(self.retry_elsewhere(id, vm, record, &why));
                continue;
            }
            match self.evacuation_reason(id, vm, starts) {
                Some(why) => left -= usize::from(self.evacuate(id, vm, record, starts, &why)),
                None if starts => {
                    if let Some(text) = boot::unmet_dependencies(self.view, id, self.now_ms) {
                        self.record_waiting(id, vm, text, Vec::new());
                    }
                }
                None => {}
            }
        }
    }

    /// Why a VM has to leave its host, if it has to and may.
    fn evacuation_reason(&self, id: VmId, vm: &VmView, starts: bool) -> Option<String> {
        let placement = vm.placement.as_ref()?;
        if is_host_removed(self.view, vm) {
            return Some(format!("host {} was removed from the cluster", placement.value.host));
        }
        let is_still = vm.current_status().is_none() || matches!(stopped_state(vm), Some(ObservedState::Stopped));
        if !(starts || is_still) || self.has_running_command(id) {
            return None;
        }
        let owner = placement.value.host;
        let name = self.view.host_name(owner);
        let host_view = self.view.hosts.get(&owner)?;
        // The VMs of a host that does not return after a cluster shutdown start elsewhere.
        let is_missing = is_fenced(self.view, owner);
        match host_view
            .departure()
            .filter(|it| it.stage_ms == 0 || !is_missing)
            .map(|departure| departure.leaving)
        {
            Some(DeparturePolicy::Stay) => return None,
            Some(DeparturePolicy::Move) => return starts.then(|| format!("host {name} is shutting down")),
            None => {}
        }
        match host_view.record.as_ref().map(|record| record.value.mode()) {
            Some(HostMode::Draining) => Some(format!("host {name} is draining")),
            Some(HostMode::Maintenance) => Some(format!("host {name} is in maintenance")),
            Some(HostMode::Active) if starts => {
                let status = host(self.view, self.heartbeat_ages, owner);
                (status.state != HostState::Alive).then(|| format!("host {name}: {}", status.reason))
            }
            Some(HostMode::Active) | None => None,
        }
    }

    /// Why a VM that failed on its host should be tried on another one.
    fn retry_reason(&self, id: VmId, vm: &VmView, record: &VmRecord) -> Option<String> {
        let spec = record.spec();
        let status = &vm.current_status()?.value;
        // It has not run, so it follows its data whatever it is to do after a failure.
        let lacks_replica = vm.replicas.is_some() && has(status, NO_DISKS);
        let stays = spec.ha == HaPolicy::Off || spec.restart == RestartPolicy::Never;
        if stays && !lacks_replica || !should_run(record) {
            return None;
        }
        let reason = match &status.state {
            ObservedState::Failed { reason } => reason.clone(),
            ObservedState::Starting if let Some(why) = text_of(status, NO_GUARD) => why.to_owned(),
            ObservedState::Starting if status.leased || lacks_replica => match missing_disks_message(status) {
                Some(why) => why.to_owned(),
                None => self.missing_network(vm, status, record)?,
            },
            _ => return None,
        };
        let host = self.view.host_name(vm.host()?);
        (is_current_generation(status, record) && !self.has_running_command(id))
            .then(|| format!("failed on {host}: {reason}"))
    }

    /// The network that a waiting VM needs and its host does not have.
    fn missing_network(&self, vm: &VmView, status: &VmStatus, record: &VmRecord) -> Option<String> {
        let (name, facts) = host_name_and_info(self.view, vm.host()?)?;
        let mut networks = record.spec().nics.iter().map(|nic| &nic.network);
        let missing = networks.find(|network| !self.view.has_network(name, facts, network))?;
        has(status, WAITING_FOR_RESOURCE).then(|| format!("the host has no {missing}"))
    }

    fn retry_elsewhere(&mut self, id: VmId, vm: &VmView, record: &Stored<VmRecord>, why: &str) -> bool {
        let failed_hosts = self.failed_hosts(id, vm, record);
        if failed_hosts.len() > MAX_HOSTS_TRIED {
            return false;
        }
        let is_untried = |host| !failed_hosts.contains(&host);
        let found = match self.find_host(id, is_untried) {
            HostSearchResult::Found(choice) => Some(choice),
            // A VM that fails for another reason is not worth a copy of its disks on every host.
            _ if vm.current_status().is_some_and(|status| has(&status.value, NO_DISKS)) => {
                self.find_handover(id, is_untried)
            }
            _ => None,
        };
        found.is_some_and(|choice| self.relocate(ControlActionKind::Retry, vm, record, choice, why))
    }

    /// The hosts on which the VM failed in its current generation: its current host, and its host before each retry.
    fn failed_hosts(&self, id: VmId, vm: &VmView, record: &Stored<VmRecord>) -> BTreeSet<HostId> {
        let mut hosts: BTreeSet<HostId> = vm.placement.iter().map(|placement| placement.value.host).collect();
        let mut was_on = None;
        let decisions = self.view.decisions.values();
        for decision in decisions.filter(|decision| decision.value.vm == Some(id)) {
            let is_retry = decision.value.kind == ControlActionKind::Retry.as_str();
            let is_recent = decision.value.at_ms.saturating_add(RETRY_WINDOW_MS) >= self.now_ms;
            if is_retry && is_recent && decision.revision > record.revision {
                hosts.extend(was_on);
            }
            was_on = decision.value.host.or(was_on);
        }
        hosts
    }

    fn evacuate(&mut self, id: VmId, vm: &VmView, record: &Stored<VmRecord>, starts: bool, why: &str) -> bool {
        let found = if starts || is_host_removed(self.view, vm) {
            self.find_way_out(id, |_| true)
        } else {
            self.find_host(id, |_| true)
        };
        match found {
            HostSearchResult::Found(choice) => {
                return self.relocate(ControlActionKind::Relocate, vm, record, choice, why);
            }
            HostSearchResult::Unschedulable { reason, evidence } if starts => {
                self.record_waiting(id, vm, format!("{why}; {reason}"), evidence);
            }
            HostSearchResult::NotYet | HostSearchResult::Unschedulable { .. } => {}
        }
        false
    }

    pub(super) fn relocate(
        &mut self,
        kind: ControlActionKind,
        vm: &VmView,
        record: &Stored<VmRecord>,
        choice: HostChoice,
        why: &str,
    ) -> bool {
        let Some(from) = vm.host() else { return false };
        let text = format!("moved to {} while not running: {why}", choice.name);
        let also = match is_host_removed(self.view, vm) {
            true => Transaction::new().expect_absent(Key::HostRecord(from)),
            false => Transaction::new(),
        };
        self.assign_host(kind, vm, record, choice, text, also)
    }
}

/// The message of a host that does not find the VM's volumes. Nothing of the VM runs then until the host claims it
/// again.
fn missing_disks_message(status: &VmStatus) -> Option<&str> {
    text_of(status, NO_DISKS)
}

fn stopped_state(vm: &VmView) -> Option<&ObservedState> {
    is_confirmed_stopped(vm).then(|| vm.current_status().map(|status| &status.value.state))?
}

/// Whether the VM is placed and should run, and its host has yet to start it. A failed VM waits for an operator.
fn waits_for_start(vm: &VmView, record: &VmRecord) -> bool {
    let Some(status) = vm.current_status() else {
        return should_run(record);
    };
    let has_failed =
        matches!(status.value.state, ObservedState::Failed { .. }) && is_current_generation(&status.value, record);
    should_run(record) && is_confirmed_stopped(vm) && !has_failed
}
