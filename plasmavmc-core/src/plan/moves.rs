//! Moves stopped VMs away from hosts that are being drained, and from hosts that cannot start them.
//!
//! A move is allowed in three cases. The host reports that nothing of the VM runs. Or the host has not claimed the VM
//! yet: a claim and the move compare each other's keys, so that one of them fails. Or the operator removed the host as
//! dead, which means that its record is gone.
//!
//! A VM that its host gave up is tried once on each of the other hosts, because the host may be the cause. So a VM that
//! was moved because its host was silent, and that no other host can start, returns when that host is well again.

use std::collections::BTreeSet;

use plasmavmc_types::{HaPolicy, HostId, HostMode, Leaving, ObservedState, RestartPolicy, VmId, VmRecord, VmStatus};

use super::finish::is_about;
use super::place::{Choice, Going, Search};
use super::{ControlKind, Planning, is_wanted_on};
use crate::stored::Key;
use crate::view::{Stored, VmView};
use crate::vms::boot;
use crate::vms::conditions::{NO_DISKS, WAITING, has};
use crate::vms::visible::{HostState, has_lost_host, host, runs_nowhere};

/// How many VMs one plan may move.
const MAX_MOVED: usize = 64;
/// A VM that fails everywhere is tried on this many hosts...
const MOST_TRIED: usize = 16;
/// ...within this time, unless its record changes.
const RETRY_WINDOW_MS: u64 = 3_600_000;

impl Planning<'_> {
    pub(super) fn move_stopped(&mut self) {
        let mut left = MAX_MOVED;
        for (id, vm, record) in self.in_boot_order(|vm, _| vm.placement.is_some()) {
            if left == 0 {
                return;
            }
            if self.is_held_back(id, vm, &record.value) {
                continue;
            }
            let is_lost = has_lost_host(self.view, vm);
            let starts = waits_for_start(vm, &record.value) || (is_lost && is_wanted_on(&record.value));
            if let Some(why) = self.why_elsewhere(id, vm, &record.value) {
                left -= usize::from(self.retry_elsewhere(id, vm, record, &why));
                continue;
            }
            match self.why_away(id, vm, starts) {
                Some(why) => left -= usize::from(self.move_away(id, vm, record, starts, &why)),
                None if starts => {
                    if let Some(text) = boot::waits_for(self.view, id, self.now_ms) {
                        self.note_waiting(id, vm, text, Vec::new());
                    }
                }
                None => {}
            }
        }
    }

    /// Why a VM has to leave its host, if it has to and may.
    fn why_away(&self, id: VmId, vm: &VmView, starts: bool) -> Option<String> {
        let placement = vm.placement.as_ref()?;
        if has_lost_host(self.view, vm) {
            return Some(format!("host {} was removed from the cluster", placement.value.host));
        }
        let is_still = vm.current_status().is_none() || matches!(stopped(vm), Some(ObservedState::Stopped));
        if !(starts || is_still) || self.is_being_ordered(id) {
            return None;
        }
        let owner = placement.value.host;
        let name = self.view.host_name(owner);
        let known = self.view.hosts.get(&owner)?;
        match known.departure().map(|departure| departure.leaving) {
            Some(Leaving::Stay) => return None,
            Some(Leaving::Move) => return starts.then(|| format!("host {name} is shutting down")),
            None => {}
        }
        match known.record.as_ref().map(|record| record.value.mode()) {
            Some(HostMode::Draining) => Some(format!("host {name} is draining")),
            Some(HostMode::Maintenance) => Some(format!("host {name} is in maintenance")),
            Some(HostMode::Active) if starts => {
                let shown = host(self.view, self.heard, owner);
                (shown.state != HostState::Alive).then(|| format!("host {name}: {}", shown.reason))
            }
            Some(HostMode::Active) | None => None,
        }
    }

    /// Why a VM that its host gave up should be tried on another one.
    fn why_elsewhere(&self, id: VmId, vm: &VmView, record: &VmRecord) -> Option<String> {
        let spec = record.spec();
        if spec.ha == HaPolicy::Off || spec.restart == RestartPolicy::Never || !is_wanted_on(record) {
            return None;
        }
        let status = &vm.current_status()?.value;
        let reason = match &status.state {
            ObservedState::Failed { reason } => reason.clone(),
            ObservedState::Starting if status.leased => match no_disks(status) {
                Some(why) => why.to_owned(),
                None => self.lacks_network(vm, status, record)?,
            },
            _ => return None,
        };
        let host = self.view.host_name(vm.placement.as_ref()?.value.host);
        (is_about(status, record) && !self.is_being_ordered(id)).then(|| format!("failed on {host}: {reason}"))
    }

    /// The network that a waiting VM needs and its host does not have.
    fn lacks_network(&self, vm: &VmView, status: &VmStatus, record: &VmRecord) -> Option<String> {
        let host = self.view.hosts.get(&vm.placement.as_ref()?.value.host)?;
        let (name, facts) = (
            host.record.as_ref()?.value.name(),
            &host.heartbeat.as_ref()?.value.facts,
        );
        let mut networks = record.spec().nics.iter().map(|nic| &nic.network);
        let missing = networks.find(|network| !self.view.has_network(name, facts, network))?;
        has(status, WAITING).then(|| format!("the host has no {missing}"))
    }

    fn retry_elsewhere(&mut self, id: VmId, vm: &VmView, record: &Stored<VmRecord>, why: &str) -> bool {
        let gave_up = self.gave_up(id, vm, record);
        if gave_up.len() > MOST_TRIED {
            return false;
        }
        match self.search(id, |host| !gave_up.contains(&host)) {
            Search::Found(choice) => self.relocate(ControlKind::Retry, vm, record, choice, why),
            Search::NotYet | Search::Nowhere { .. } => false,
        }
    }

    /// The hosts that gave up the VM in its current generation: its current host, and its host before each retry.
    fn gave_up(&self, id: VmId, vm: &VmView, record: &Stored<VmRecord>) -> BTreeSet<HostId> {
        let mut hosts: BTreeSet<HostId> = vm.placement.iter().map(|placement| placement.value.host).collect();
        let mut was_on = None;
        let decisions = self.view.decisions.values();
        for decision in decisions.filter(|decision| decision.value.vm == Some(id)) {
            let is_retry = decision.value.kind == ControlKind::Retry.word();
            let is_recent = decision.value.at_ms.saturating_add(RETRY_WINDOW_MS) >= self.now_ms;
            if is_retry && is_recent && decision.revision > record.revision {
                hosts.extend(was_on);
            }
            was_on = decision.value.host.or(was_on);
        }
        hosts
    }

    fn move_away(&mut self, id: VmId, vm: &VmView, record: &Stored<VmRecord>, starts: bool, why: &str) -> bool {
        match self.search(id, |_| true) {
            Search::Found(choice) => return self.relocate(ControlKind::Replace, vm, record, choice, why),
            Search::Nowhere { why: nowhere, facts } if starts => {
                self.note_waiting(id, vm, format!("{why}; {nowhere}"), facts);
            }
            Search::NotYet | Search::Nowhere { .. } => {}
        }
        false
    }

    pub(super) fn relocate(
        &mut self,
        kind: ControlKind,
        vm: &VmView,
        record: &Stored<VmRecord>,
        choice: Choice,
        why: &str,
    ) -> bool {
        let Some(from) = &vm.placement else { return false };
        let placement = from
            .value
            .next_in(self.view.settings().recovery.generation, choice.host);
        let text = format!("moved to {} while not running: {why}", choice.name);
        let is_lost = has_lost_host(self.view, vm);
        let left = from.value.host;
        let going = Going {
            kind,
            vm,
            record,
            choice,
            text,
        };
        self.go(going, placement, |change| match is_lost {
            true => change.expect(Key::HostRecord(left), 0),
            false => change,
        })
    }
}

/// The message of a host that does not find the VM's volumes. Nothing of the VM runs then until the host claims it
/// again.
fn no_disks(status: &VmStatus) -> Option<&str> {
    let mut conditions = status.conditions.iter();
    let found = conditions.find(|condition| condition.name.as_str() == NO_DISKS)?;
    Some(&found.text)
}

fn stopped(vm: &VmView) -> Option<&ObservedState> {
    runs_nowhere(vm).then(|| vm.current_status().map(|status| &status.value.state))?
}

/// Whether the VM is placed and wanted on, and its host still has to start it. A VM that failed waits for a person.
fn waits_for_start(vm: &VmView, record: &VmRecord) -> bool {
    let Some(status) = vm.current_status() else {
        return is_wanted_on(record);
    };
    let is_given_up = matches!(status.value.state, ObservedState::Failed { .. }) && is_about(&status.value, record);
    is_wanted_on(record) && runs_nowhere(vm) && !is_given_up
}
