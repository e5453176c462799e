//! Servers that start, catch up, adopt running VMs, and stop.

use std::collections::BTreeMap;

use plasmavmc_core::leases::{LeaseStatus, Leases};
use plasmavmc_core::session::{HostRights, HostSession};

use crate::breaks::Break;
use crate::ids;
use crate::setup::DiskSetup;
use crate::store::ReadPurpose;
use crate::world::host::{SessionDriver, SimRunState, SimServer, SimVmEntry};
use crate::world::replicas::StartApproval;
use crate::world::{SimEvent, World};

const SERVER_TICK_MS: u64 = 200;
const CATCH_UP_INTERVAL_MS: u64 = 600;
const APPLIED_POLL_INTERVAL_MS: u64 = 10;
const GUARD_RESTART_DELAY_MS: u64 = 100;
const ADOPTION_RETRY_INTERVAL_MS: u64 = 1000;

impl World {
    pub fn next_attempt_id(&mut self) -> plasmavmc_types::AttemptId {
        self.attempts += 1;
        ids::attempt(self.attempts)
    }

    pub fn start_server(&mut self, site: usize) {
        if !self.sites[site].powered || self.sites[site].server.is_some() || self.sites[site].awaits_seed {
            return;
        }
        let (run, local) = (self.next_run_id(), self.local_ms(site));
        // The first listing, from the server's own disk.
        let hosts = &self.store.commit_at(self.sites[site].applied).view.hosts;
        let with_heartbeats = hosts.iter().filter(|(_, host)| host.heartbeat.is_some());
        let listed: BTreeMap<_, _> = with_heartbeats.map(|(host, _)| (*host, local)).collect();
        let here = &mut self.sites[site];
        here.leader_contact_ms = self.now_ms;
        let contact = SessionDriver {
            session: HostSession::new(here.host, here.instance, here.boot),
            is_waiting: true,
            sent_usage: None,
            lease_status: LeaseStatus::default(),
            awaited_event: 0,
            rights: HostRights::default(),
            renewal_index: 0,
            previous_session_index: 0,
        };
        here.server = Some(SimServer {
            run,
            began_ms: self.now_ms,
            leases: Leases::new(here.host, run, local),
            lease_timer_ms: None,
            has_read_for: None,
            ready: false,
            applied: here.applied,
            apply_until: here.applied,
            last_heartbeat_ms: listed,
            leadership: None,
            contact,
            entries: BTreeMap::new(),
            keepers: BTreeMap::new(),
            ceph_operations: BTreeMap::new(),
            revoker: Default::default(),
            next_reconcile_ms: None,
            round: 0,
            pending_replies: 0,
            in_round: false,
            next_control_ms: None,
            control_due: false,
        });
        let name = here.name.clone();
        let runs_vms = !here.witness;
        self.mount_nfs(site);
        self.log_fact(|| format!("server of {name} starts"));
        self.tell_membership(site);
        self.tell_facts(site);
        if runs_vms {
            self.schedule_in(1, SimEvent::Tick { site, run });
            self.schedule_in(20, SimEvent::SessionTimer { site, run, number: 0 });
            if self.has_break(Break::NoBarrierAtStart) {
                let applied = self.sites[site].applied;
                self.schedule_in(
                    5,
                    SimEvent::Ready {
                        site,
                        run,
                        index: applied,
                    },
                );
            }
        }
    }

    /// The server process ends. Actions that it started may have taken effect. QEMUs and the guard keep running.
    pub fn stop_server(&mut self, site: usize, why: &str) {
        let Some(server) = self.sites[site].server.take() else {
            return;
        };
        self.on_leader_exit(site);
        self.checker.record_server_exit(server.began_ms, self.now_ms);
        let name = self.sites[site].name.clone();
        self.log_fact(|| format!("server of {name} {why}"));
        let begins = self.setup.delays.random && self.sites[site].powered;
        for (vm, entry) in server.entries {
            if let Some(work) = entry
                .work
                .filter(|_| begins && entry.approval == StartApproval::Granted)
                && self.has_passed_ceph(vm, &work, entry.ceph_stage)
                && self.rng.percent_chance(50)
            {
                drop(self.execute_vm_work(site, vm, &work));
            }
        }
    }

    pub fn server_tick(&mut self, site: usize, run: u64) {
        let now_ms = self.now_ms;
        let Some(server) = self.sites[site].server_for_run(run) else {
            return;
        };
        let ready = server.ready;
        self.schedule_in(SERVER_TICK_MS, SimEvent::Tick { site, run });
        if !ready && now_ms / CATCH_UP_INTERVAL_MS != now_ms.saturating_sub(SERVER_TICK_MS) / CATCH_UP_INTERVAL_MS {
            self.send_linearizable_read(site, run, ReadPurpose::CatchUp);
        }
        if self.sites[site].guard.is_none() {
            self.schedule_in(GUARD_RESTART_DELAY_MS, SimEvent::StartGuard { site });
        }
        if now_ms / ADOPTION_RETRY_INTERVAL_MS != now_ms.saturating_sub(SERVER_TICK_MS) / ADOPTION_RETRY_INTERVAL_MS {
            self.retry_adoption(site);
        }
        self.maintain_fences(site, run);
        self.schedule_reconcile(site, 1);
    }

    /// VMs that could not be adopted before are adopted now, or are gone.
    fn retry_adoption(&mut self, site: usize) {
        let here = &mut self.sites[site];
        let entries = here.server.iter_mut().flat_map(|server| &mut server.entries);
        for (vm, entry) in entries.filter(|(_, entry)| entry.adoption_failed && entry.activity.is_none()) {
            let qemu = here.qemus.get(vm);
            entry.adoption_failed = false;
            entry.machine_attempt = qemu.map(|qemu| qemu.attempt);
            entry.believed_leased = qemu.is_some_and(|qemu| qemu.leased);
        }
    }

    /// The view contains everything that was acknowledged before the start, so running VMs are adopted.
    pub fn on_view_caught_up(&mut self, site: usize, run: u64, index: usize) {
        let attempts = self.attempts;
        let fails = self.draw_action_failure();
        let here = &mut self.sites[site];
        let Some(server) = here.server.as_mut().filter(|server| server.run == run && !server.ready) else {
            return;
        };
        if server.applied < index {
            return self.schedule_in(APPLIED_POLL_INTERVAL_MS, SimEvent::Ready { site, run, index });
        }
        server.ready = true;
        let mut fresh = attempts;
        for (vm, qemu) in &here.qemus {
            fresh += 1;
            let mut entry = SimVmEntry::new(ids::attempt(fresh));
            entry.adoption_failed = fails && qemu.is_alive();
            entry.machine_attempt = (!entry.adoption_failed).then_some(qemu.attempt);
            entry.believed_leased = qemu.leased;
            server.entries.insert(*vm, entry);
        }
        self.attempts = fresh;
        self.schedule_reconcile(site, 1);
    }

    /// A machine starts, with a new boot id and a new instance.
    pub fn power_on_host(&mut self, site: usize, server_in_ms: u64) {
        if self.sites[site].powered {
            return;
        }
        let number = self.next_run_id();
        let random = self.setup.delays.random;
        let offset_ms = if random {
            self.rng.in_range((0, 3_600_000))
        } else {
            number * 1000
        };
        let here = &mut self.sites[site];
        here.past_boots.push((here.instance, here.boot));
        here.powered = true;
        here.paused = false;
        here.instance = ids::instance(number);
        if !self.setup.breaks.contains(Break::NoBoot) {
            here.boot = ids::boot(number);
        }
        here.clock.offset_ms = offset_ms;
        here.guard_blocked_until_ms = 0;
        self.sites[site].guard_gone_ms = Some(self.local_ms(site));
        self.schedule_in(server_in_ms, SimEvent::StartGuard { site });
        self.schedule_in(server_in_ms + 1, SimEvent::StartServer { site });
    }

    /// Cuts the power of a machine.
    pub fn power_off_host(&mut self, site: usize) {
        if !self.sites[site].powered {
            return;
        }
        self.sites[site].paused = false;
        self.sites[site].powered = false;
        self.stop_server(site, "has no power");
        self.lose_page_cache(site);
        self.on_host_silent(site);
        let here = &mut self.sites[site];
        here.guard = None;
        let qemus = std::mem::take(&mut here.qemus);
        for (vm, _) in qemus.iter().filter(|(_, qemu)| qemu.holds_disk_lock()) {
            if self.disk_setup(*vm) == DiskSetup::Nfs {
                self.leave_nfs_lock(site, *vm);
                continue;
            }
            let held = self.rng.in_range(self.setup.delays.lock_expiry);
            self.pool.locked_until.insert(*vm, self.now_ms + held);
        }
    }

    pub fn kill_guard(&mut self, site: usize) {
        if self.sites[site].guard.take().is_none() {
            return;
        }
        self.sites[site].guard_gone_ms = Some(self.local_ms(site));
        let no_guard = self.has_break(Break::NoGuard);
        for qemu in self.sites[site].qemus.values_mut() {
            if qemu.leased && qemu.is_alive() && !no_guard {
                qemu.stopped = true;
            }
        }
        let name = self.sites[site].name.clone();
        self.log_fact(|| format!("guard of {name} dies: its leased VMs are stopped by that"));
        let held = self.sites[site]
            .qemus
            .values()
            .any(|qemu| qemu.run == SimRunState::Running);
        if held {
            self.schedule_reconcile(site, 5);
        }
    }
}
