//! Collects the state of a host, and makes decisions from it.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_core::disk_space;
use plasmavmc_core::disk_space::{FilesystemSpace, PoolSpaceStatus, VmSpaceStatus};
use plasmavmc_core::reconcile::{
    HostSnapshot, LocalVmState, MachinePhase, ObservedMachine, OwnLease, ShutdownRequest, reconcile,
};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::conditions::{DISK_ERROR, DISK_FULL};
use plasmavmc_types::{
    AgentHealth, AgentPolicy, Condition, HaPolicy, PauseCause, PoolName, QemuExit, QemuProcess, QemuRunState,
    ReportedGuestInfo, ShortName, VmId,
};

use crate::breaks::Break;
use crate::world::host::{SimQemu, SimRunState, SimVmEntry};
use crate::world::{SimEvent, World};

impl World {
    /// Schedules the agent's next pass, unless an earlier one is scheduled.
    pub fn schedule_reconcile(&mut self, site: usize, in_ms: u64) {
        let at_ms = self.now_ms + in_ms;
        let Some(server) = &mut self.sites[site].server else {
            return;
        };
        if server
            .next_reconcile_ms
            .is_some_and(|at| at <= at_ms && at > self.now_ms)
        {
            return;
        }
        server.next_reconcile_ms = Some(at_ms);
        let run = server.run;
        self.schedule_at(at_ms, SimEvent::Reconcile { site, run });
    }

    pub fn run_reconcile(&mut self, site: usize, run: u64) {
        let now_ms = self.now_ms;
        let is_witness = self.sites[site].witness;
        let Some(server) = self.sites[site].server_for_run(run) else {
            return;
        };
        if server.next_reconcile_ms != Some(now_ms) || !server.ready || is_witness {
            return;
        }
        server.next_reconcile_ms = None;
        let view = self
            .store
            .commit_at(self.sites[site].server.as_ref().map_or(0, |server| server.applied))
            .view
            .clone();
        self.step_keepers(site, run, &view);
        let host = self.sites[site].host;
        let placed = view
            .vms
            .iter()
            .filter(|(_, vm)| vm.involves_host(host))
            .map(|(id, _)| *id);
        let known = self.sites[site]
            .server
            .iter()
            .flat_map(|server| server.entries.keys().copied());
        let ids: BTreeSet<VmId> = placed.chain(known).collect();
        if ids.is_empty() {
            return;
        }
        self.end_leases_early(site, &view);
        let ids: Vec<VmId> = ids.into_iter().filter(|vm| !self.is_backing_off(site, *vm)).collect();
        let mut locals = BTreeMap::new();
        for vm in &ids {
            locals.insert(*vm, self.local_vm_state(site, *vm, &view));
        }
        let here = self.host_snapshot(site, &view, locals);
        for (vm, host_vm) in &here.vms {
            let request = ShutdownRequest::for_vm(&here, host_vm).map(|it| (*vm, it.attempt));
            self.sites[site].shutdown_requests.extend(request);
        }
        for action in reconcile(&here) {
            self.execute_host_action(site, run, action, &here);
        }
        self.kill_unknown_vms(site, &view);
        self.drop_idle_vm_entries(site, &here);
    }

    fn host_snapshot(&self, site: usize, view: &ClusterView, mut locals: BTreeMap<VmId, LocalVmState>) -> HostSnapshot {
        let local_ms = self.local_ms(site);
        let here = &self.sites[site];
        let rights = here.server.as_ref().map(|server| server.contact.rights);
        let rights = rights.unwrap_or_default();
        let lease = OwnLease {
            left_ms: rights.lease_left_ms(local_ms),
            voters: self.voter_count(),
        };
        let ids: Vec<VmId> = locals.keys().copied().collect();
        let now_ms = self.wall_ms(site);
        let mut seen = HostSnapshot::for_vms(view, here.host, (rights.session, lease), now_ms, ids, |vm| {
            locals
                .remove(&vm)
                .unwrap_or_else(|| LocalVmState::empty(crate::ids::attempt(0)))
        });
        if self.has_break(Break::SessionNotMatched) {
            seen.session = rights.session;
        }
        if self.has_break(Break::ColdStartEarly) {
            seen.vms.values_mut().for_each(|vm| vm.awaits_leader = false);
        }
        seen
    }

    fn is_backing_off(&self, site: usize, vm: VmId) -> bool {
        let server = self.sites[site].server.as_ref();
        let entry = server.and_then(|server| server.entries.get(&vm));
        // A freeze is never delayed, so leased VMs do not pause between retries.
        let is_leased = self.sites[site].live_qemu(vm).is_some_and(|qemu| qemu.leased);
        entry.is_some_and(|entry| entry.backoff_until_ms > self.now_ms) && !is_leased
    }

    fn local_vm_state(&mut self, site: usize, vm: VmId, view: &ClusterView) -> LocalVmState {
        let known = self.sites[site]
            .server
            .as_ref()
            .and_then(|server| server.entries.get(&vm))
            .cloned();
        let entry = match known {
            Some(entry) => entry,
            None => {
                let entry = SimVmEntry::new(self.next_attempt_id());
                if let Some(server) = &mut self.sites[site].server {
                    server.entries.insert(vm, entry.clone());
                }
                entry
            }
        };
        let machine = entry.machine_attempt.and_then(|attempt| {
            let qemu = self.sites[site].qemus.get(&vm).filter(|qemu| qemu.attempt == attempt)?;
            let leased = entry.believed_leased || self.has_break(Break::LeasedBeforeHeld);
            let mut machine = self.observe_machine(vm, qemu, leased, view);
            if self.has_io_error(site, vm) {
                machine.conditions.clear();
            }
            Some(machine)
        });
        let mut claimed_attempt = entry.claimed;
        let status = view.vms.get(&vm).and_then(|vm| vm.current_status());
        if let Some(status) = status.filter(|_| self.has_break(Break::ClaimWithoutAttempt)) {
            claimed_attempt = Some(status.value.attempt);
        }
        LocalVmState {
            machine,
            adoption_failure: (entry.adoption_failed && !self.has_break(Break::LeftAloneIsGone))
                .then(|| "it could not be taken over".to_owned()),
            activity: entry.activity.map(|(doing, _)| doing),
            is_writing: entry.writing.is_some(),
            claimed_attempt,
            launch_failure: entry.launch_failed.clone(),
            is_storage_unresponsive: false,
            silence: None,
            // The checker finds a guest that stays paused.
            halted_for_ms: 0,
            disk_space: self.disk_space_status(site, vm, view),
            volumes: entry.volumes.clone(),
            failed_changes: None,
            ejections: Default::default(),
            claimed_command: entry.accepted_operation,
            outcome: entry.outcome.clone(),
            stopped_for_shutdown: self.sites[site].shutdown_requests.get(&vm).copied(),
            incoming_attempt: entry.receives,
            arrived_attempt: entry.arrived,
            transfer: entry.sending.clone(),
            new_attempt: entry.new_attempt,
            seen_revision: entry.seen_revision,
            lease_activity: entry.lease_action.map(|(holding, _)| holding),
            lease_unconfirmed: entry.lease_unsure && !self.has_break(Break::LeasedBeforeHeld),
            in_doubt_revision: entry.unsettled_status,
        }
    }

    fn disk_space_status(&self, site: usize, vm: VmId, view: &ClusterView) -> VmSpaceStatus {
        let record = view.vms.get(&vm).and_then(|vm| vm.record.as_ref());
        let Some(record) = record.filter(|_| self.sites[site].is_full) else {
            return VmSpaceStatus::Enough;
        };
        let short = PoolSpaceStatus::Low {
            space: FilesystemSpace {
                total_bytes: 1 << 30,
                free_bytes: 0,
            },
            allocated: BTreeMap::new(),
        };
        let pools = ["shared", "local", "fast"]
            .into_iter()
            .filter_map(|name| PoolName::new(name).ok());
        let pools = pools.map(|pool| (pool, short.clone())).collect();
        disk_space::vm_space_status(vm, record.value.spec(), &pools, false)
    }

    /// The health of the guest agent as its host sees it.
    fn agent_health(&self, vm: VmId, qemu: &SimQemu, view: &ClusterView) -> AgentHealth {
        let record = view.vms.get(&vm).and_then(|vm| vm.record.as_ref());
        match record.map(|record| record.value.spec().agent) {
            None | Some(AgentPolicy::None) => AgentHealth::NotAsked,
            _ if qemu.is_agent_responding(self.now_ms) => AgentHealth::Responding,
            _ => AgentHealth::NotResponding,
        }
    }

    fn observe_machine(&self, vm: VmId, qemu: &SimQemu, leased: bool, view: &ClusterView) -> ObservedMachine {
        let mut observed = qemu.observed_phase();
        let mut attempt = qemu.attempt;
        if self.has_break(Break::PowerOffMeansGone) && observed == MachinePhase::PoweredOff {
            observed = MachinePhase::Exited(QemuExit::GuestPoweredOff);
        }
        let claimed = view.vms.get(&vm).and_then(|vm| vm.status.as_ref());
        if let Some(claimed) = claimed.filter(|_| self.has_break(Break::ClaimWithoutAttempt)) {
            attempt = claimed.value.attempt;
        }
        let (condition, text) = match self.storage_error(vm, qemu) {
            Some(error) => (DISK_ERROR, error),
            None => (DISK_FULL, "a write found no room"),
        };
        ObservedMachine {
            attempt,
            observed,
            process: qemu.is_alive().then_some(QemuProcess {
                pid: qemu.pid,
                start_time_ticks: 1,
            }),
            qemu: match qemu.run {
                SimRunState::Incoming { has_memory: false } => Some(QemuRunState::InMigrate),
                SimRunState::PostMigrate => Some(QemuRunState::PostMigrate),
                _ => None,
            },
            agent: self.agent_health(vm, qemu, view),
            guest: ReportedGuestInfo::default(),
            ready: None,
            disconnected_nics: Default::default(),
            released_devices: Default::default(),
            lacks_replica_support: false,
            conditions: ShortName::new(condition)
                .into_iter()
                .filter(|_| qemu.run == SimRunState::Paused(PauseCause::IoError))
                .map(|name| Condition {
                    name,
                    text: text.to_owned(),
                })
                .collect(),
            log_tail: String::new(),
            leased,
            spec: None,
        }
    }

    /// The break: a lease that is switched off ends at once, instead of only after "not leased" is stored.
    fn end_leases_early(&mut self, site: usize, view: &ClusterView) {
        if !self.has_break(Break::LeaseWithdrawn) {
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
    fn kill_unknown_vms(&mut self, site: usize, view: &ClusterView) {
        if !self.has_break(Break::MissingRecordAsProof) {
            return;
        }
        let is_unknown = |vm: &VmId| view.vms.get(vm).is_none_or(|vm| vm.record.is_none());
        let here = &self.sites[site];
        let unknown: Vec<VmId> = here.qemus.keys().copied().filter(is_unknown).collect();
        for vm in unknown {
            if self.sites[site].live_qemu(vm).is_some() {
                self.check_kill(site, vm, "nothing is stored of it");
                self.kill_qemu(site, vm, QemuExit::Killed);
            }
        }
    }

    fn drop_idle_vm_entries(&mut self, site: usize, here: &HostSnapshot) {
        let host = self.sites[site].host;
        let Some(server) = &mut self.sites[site].server else {
            return;
        };
        for (vm, seen) in &here.vms {
            // Once they are recorded, a move of the disks may change them.
            if let Some((entry, status)) = server.entries.get_mut(vm).zip(seen.stored.status.as_ref()) {
                entry.volumes.take_if(|(_, volumes)| *volumes == status.value.volumes);
            }
            if !seen.stored.involves_host(host) && server.entries.get(vm).is_some_and(SimVmEntry::is_idle) {
                server.entries.remove(vm);
            }
        }
    }
}
