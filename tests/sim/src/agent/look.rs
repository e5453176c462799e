//! Collects the state of a host, and makes decisions from it.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_core::reconcile::{Here, Local, Machine, Observed, OwnLease, reconcile};
use plasmavmc_core::room;
use plasmavmc_core::room::{PoolRoom, Room, Space};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::conditions::DISK_FULL;
use plasmavmc_types::{
    AgentHealth, AgentPolicy, Condition, Exit, GuestFacts, HaPolicy, PauseCause, PoolName, QemuProcess, QemuRunState,
    ShortName, VmId,
};

use crate::breaks::Break;
use crate::world::host::{Entry, Qemu, Run};
use crate::world::{Event, World};

impl World {
    /// Schedules the agent's next pass, unless an earlier one is scheduled.
    pub fn look_soon(&mut self, site: usize, in_ms: u64) {
        let at_ms = self.now_ms + in_ms;
        let Some(server) = &mut self.sites[site].server else {
            return;
        };
        if server.looks_at.is_some_and(|at| at <= at_ms && at > self.now_ms) {
            return;
        }
        server.looks_at = Some(at_ms);
        let life = server.life;
        self.at(at_ms, Event::Look { site, life });
    }

    pub fn look(&mut self, site: usize, life: u64) {
        let now_ms = self.now_ms;
        let is_witness = self.sites[site].witness;
        let Some(server) = self.sites[site].server_of(life) else {
            return;
        };
        if server.looks_at != Some(now_ms) || !server.ready || is_witness {
            return;
        }
        server.looks_at = None;
        let view = self
            .store
            .at(self.sites[site].server.as_ref().map_or(0, |server| server.applied))
            .view
            .clone();
        self.step_keepers(site, life, &view);
        let host = self.sites[site].host;
        let placed = view.vms.iter().filter(|(_, vm)| vm.concerns(host)).map(|(id, _)| *id);
        let known = self.sites[site]
            .server
            .iter()
            .flat_map(|server| server.entries.keys().copied());
        let ids: BTreeSet<VmId> = placed.chain(known).collect();
        if ids.is_empty() {
            return;
        }
        self.withdraw_leases(site, &view);
        let ids: Vec<VmId> = ids.into_iter().filter(|vm| !self.rests(site, *vm)).collect();
        let mut locals = BTreeMap::new();
        for vm in &ids {
            locals.insert(*vm, self.local_of(site, *vm, &view));
        }
        let here = self.here(site, &view, locals);
        for action in reconcile(&here) {
            self.act(site, life, action, &here);
        }
        self.kill_unknown(site, &view);
        self.forget_idle(site, &here);
    }

    fn here(&self, site: usize, view: &ClusterView, mut locals: BTreeMap<VmId, Local>) -> Here {
        let local_ms = self.local_ms(site);
        let here = &self.sites[site];
        let rights = here.server.as_ref().map(|server| server.contact.rights);
        let rights = rights.unwrap_or_default();
        let lease = OwnLease {
            left_ms: rights.lease_left_ms(local_ms),
            voters: self.voters(),
        };
        let ids: Vec<VmId> = locals.keys().copied().collect();
        let now_ms = self.wall_ms(site);
        let mut seen = Here::of(view, here.host, (rights.session, lease), now_ms, ids, |vm| {
            locals
                .remove(&vm)
                .unwrap_or_else(|| Local::empty(crate::ids::attempt(0)))
        });
        if self.breaks(Break::SessionNotMatched) {
            seen.session = rights.session;
        }
        seen
    }

    fn rests(&self, site: usize, vm: VmId) -> bool {
        let server = self.sites[site].server.as_ref();
        let entry = server.and_then(|server| server.entries.get(&vm));
        // A freeze is never delayed, so leased VMs do not pause between retries.
        let is_leased = self.sites[site].living(vm).is_some_and(|qemu| qemu.leased);
        entry.is_some_and(|entry| entry.rests_until > self.now_ms) && !is_leased
    }

    fn local_of(&mut self, site: usize, vm: VmId, view: &ClusterView) -> Local {
        let known = self.sites[site]
            .server
            .as_ref()
            .and_then(|server| server.entries.get(&vm))
            .cloned();
        let entry = match known {
            Some(entry) => entry,
            None => {
                let entry = Entry::new(self.fresh_attempt());
                if let Some(server) = &mut self.sites[site].server {
                    server.entries.insert(vm, entry.clone());
                }
                entry
            }
        };
        let machine = entry.has_machine.and_then(|attempt| {
            let qemu = self.sites[site].qemus.get(&vm).filter(|qemu| qemu.attempt == attempt)?;
            let leased = entry.knows_leased || self.breaks(Break::LeasedBeforeHeld);
            let mut machine = self.machine_of(vm, qemu, leased, view);
            if self.has_io_error(site, vm) {
                machine.conditions.clear();
            }
            Some(machine)
        });
        let mut claimed = entry.claimed;
        let status = view.vms.get(&vm).and_then(|vm| vm.current_status());
        if let Some(status) = status.filter(|_| self.breaks(Break::ClaimWithoutAttempt)) {
            claimed = Some(status.value.attempt);
        }
        Local {
            machine,
            left_alone: (entry.left_alone && !self.breaks(Break::LeftAloneIsGone))
                .then(|| "it could not be taken over".to_owned()),
            doing: entry.doing.map(|(doing, _)| doing),
            is_writing: entry.writing.is_some(),
            claimed,
            launch_failed: entry.launch_failed.clone(),
            is_storage_silent: false,
            room: self.room_of(site, vm, view),
            volumes: entry.volumes.clone(),
            unchanged: None,
            taken: entry.taken,
            outcome: entry.outcome.clone(),
            receives: entry.receives,
            sending: entry.sending.clone(),
            new_attempt: entry.new_attempt,
            seen_revision: entry.seen_revision,
            holding: entry.holding.map(|(holding, _)| holding),
            lease_unsure: entry.lease_unsure && !self.breaks(Break::LeasedBeforeHeld),
            unsettled_status: entry.unsettled_status,
        }
    }

    fn room_of(&self, site: usize, vm: VmId, view: &ClusterView) -> Room {
        let record = view.vms.get(&vm).and_then(|vm| vm.record.as_ref());
        let Some(record) = record.filter(|_| self.sites[site].is_full) else {
            return Room::Enough;
        };
        let short = PoolRoom::Short {
            space: Space {
                total_bytes: 1 << 30,
                free_bytes: 0,
            },
            taken: BTreeMap::new(),
        };
        let pools = ["shared", "local"]
            .into_iter()
            .filter_map(|name| PoolName::new(name).ok());
        let pools = pools.map(|pool| (pool, short.clone())).collect();
        room::of_vm(vm, record.value.spec(), &pools, false)
    }

    /// The health of the guest agent as its host sees it.
    fn agent_of(&self, vm: VmId, qemu: &Qemu, view: &ClusterView) -> AgentHealth {
        let record = view.vms.get(&vm).and_then(|vm| vm.record.as_ref());
        match record.map(|record| record.value.spec().agent) {
            None | Some(AgentPolicy::None) => AgentHealth::NotAsked,
            _ if qemu.agent_answers(self.now_ms) => AgentHealth::Responding,
            _ => AgentHealth::NotResponding,
        }
    }

    fn machine_of(&self, vm: VmId, qemu: &Qemu, leased: bool, view: &ClusterView) -> Machine {
        let mut observed = qemu.observed();
        let mut attempt = qemu.attempt;
        if self.breaks(Break::PowerOffMeansGone) && observed == Observed::PoweredOff {
            observed = Observed::Gone(Exit::GuestPoweredOff);
        }
        let claimed = view.vms.get(&vm).and_then(|vm| vm.status.as_ref());
        if let Some(claimed) = claimed.filter(|_| self.breaks(Break::ClaimWithoutAttempt)) {
            attempt = claimed.value.attempt;
        }
        Machine {
            attempt,
            observed,
            process: qemu.lives().then_some(QemuProcess {
                pid: qemu.pid,
                start_time_ticks: 1,
            }),
            qemu: match qemu.run {
                Run::Incoming { has_memory: false } => Some(QemuRunState::InMigrate),
                Run::Sent => Some(QemuRunState::PostMigrate),
                _ => None,
            },
            agent: self.agent_of(vm, qemu, view),
            guest: GuestFacts::default(),
            ready: None,
            conditions: ShortName::new(DISK_FULL)
                .into_iter()
                .filter(|_| qemu.run == Run::Paused(PauseCause::IoError))
                .map(|name| Condition {
                    name,
                    text: "a write found no room".to_owned(),
                })
                .collect(),
            last_words: String::new(),
            leased,
            spec: None,
        }
    }

    /// The break: a lease that is switched off ends at once, instead of only after "not leased" is stored.
    fn withdraw_leases(&mut self, site: usize, view: &ClusterView) {
        if !self.breaks(Break::LeaseWithdrawn) {
            return;
        }
        let here = &mut self.sites[site];
        for (vm, qemu) in here.qemus.iter_mut().filter(|(_, qemu)| !qemu.stopped) {
            let record = view.vms.get(vm).and_then(|vm| vm.record.as_ref());
            if record.is_some_and(|record| record.value.spec().ha == HaPolicy::Off) {
                qemu.leased = false;
                if let Some(guard) = &mut here.guard {
                    guard.leased.remove(vm);
                }
            }
        }
    }

    /// The break: a VM without a stored record is taken for deleted.
    fn kill_unknown(&mut self, site: usize, view: &ClusterView) {
        if !self.breaks(Break::MissingRecordAsProof) {
            return;
        }
        let is_unknown = |vm: &VmId| view.vms.get(vm).is_none_or(|vm| vm.record.is_none());
        let here = &self.sites[site];
        let unknown: Vec<VmId> = here.qemus.keys().copied().filter(is_unknown).collect();
        for vm in unknown {
            if self.sites[site].living(vm).is_some() {
                self.check_kill(site, vm, "nothing is stored of it");
                self.kill_qemu(site, vm, Exit::Killed);
            }
        }
    }

    fn forget_idle(&mut self, site: usize, here: &Here) {
        let host = self.sites[site].host;
        let Some(server) = &mut self.sites[site].server else {
            return;
        };
        for (vm, seen) in &here.vms {
            if !seen.stored.concerns(host) && server.entries.get(vm).is_some_and(Entry::is_idle) {
                server.entries.remove(vm);
            }
        }
    }
}
