//! Servers that start, catch up, adopt running VMs, and stop.

use std::collections::BTreeMap;

use plasmavmc_core::session::{HostSession, Rights, Step};

use crate::breaks::Break;
use crate::ids;
use crate::store::ReadFor;
use crate::world::host::{Contact, Entry, Run, Server};
use crate::world::replicas::StartApproval;
use crate::world::{Event, World};

const TICK_MS: u64 = 200;
const CATCH_UP_EVERY_MS: u64 = 600;
const APPLIED_AGAIN_MS: u64 = 10;
const GUARD_BACK_MS: u64 = 100;
const LOOK_AGAIN_MS: u64 = 1000;

impl World {
    pub fn fresh_attempt(&mut self) -> plasmavmc_types::AttemptId {
        self.attempts += 1;
        ids::attempt(self.attempts)
    }

    pub fn start_server(&mut self, site: usize) {
        if !self.sites[site].powered || self.sites[site].server.is_some() || self.sites[site].awaits_seed {
            return;
        }
        let (life, local) = (self.life(), self.local_ms(site));
        // The first listing, from the server's own disk.
        let hosts = &self.store.at(self.sites[site].applied).view.hosts;
        let with_heartbeats = hosts.iter().filter(|(_, host)| host.heartbeat.is_some());
        let listed: BTreeMap<_, _> = with_heartbeats.map(|(host, _)| (*host, local)).collect();
        let here = &mut self.sites[site];
        here.leader_heard_ms = self.now_ms;
        let contact = Contact {
            session: HostSession::new(here.host, here.instance, here.boot),
            step: Step::Wait {
                until_ms: 0,
                obstacle: None,
            },
            awaits: 0,
            rights: Rights::default(),
            known_index: 0,
            index_before: 0,
        };
        here.server = Some(Server {
            life,
            began_ms: self.now_ms,
            listens: None,
            uptimes: Default::default(),
            ready: false,
            applied: here.applied,
            apply_until: here.applied,
            heard: listed,
            last_applied_ms: local,
            flowing_since_ms: local,
            quorum_ms: None,
            leads: None,
            contact,
            entries: BTreeMap::new(),
            keepers: BTreeMap::new(),
            looks_at: None,
            round: 0,
            round_waits: 0,
            in_round: false,
            controls_at: None,
            control_due: false,
        });
        let name = here.name.clone();
        let runs_vms = !here.witness;
        self.fact(|| format!("server of {name} starts"));
        self.after(10, Event::Listen { site, life });
        if runs_vms {
            self.after(1, Event::Tick { site, life });
            self.after(20, Event::Contact { site, life, number: 0 });
            if self.breaks(Break::NoBarrierAtStart) {
                let applied = self.sites[site].applied;
                self.after(
                    5,
                    Event::Ready {
                        site,
                        life,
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
        self.leader_gone(site);
        self.check.note_end(server.began_ms, self.now_ms);
        let name = self.sites[site].name.clone();
        self.fact(|| format!("server of {name} {why}"));
        let begins = self.setup.delays.random && self.sites[site].powered;
        for (vm, entry) in server.entries {
            if let Some(work) = entry
                .work
                .filter(|_| begins && entry.approval == StartApproval::Granted)
                && self.rng.percent(50)
            {
                drop(self.do_work(site, vm, &work));
            }
        }
    }

    pub fn tick(&mut self, site: usize, life: u64) {
        let now_ms = self.now_ms;
        let Some(server) = self.sites[site].server_of(life) else {
            return;
        };
        let ready = server.ready;
        self.after(TICK_MS, Event::Tick { site, life });
        if !ready && now_ms / CATCH_UP_EVERY_MS != now_ms.saturating_sub(TICK_MS) / CATCH_UP_EVERY_MS {
            self.read(site, life, ReadFor::CatchUp);
        }
        if self.sites[site].guard.is_none() {
            self.after(GUARD_BACK_MS, Event::StartGuard { site });
        }
        if now_ms / LOOK_AGAIN_MS != now_ms.saturating_sub(TICK_MS) / LOOK_AGAIN_MS {
            self.look_at_left_alone(site);
        }
        self.look_soon(site, 1);
    }

    /// VMs that could not be adopted before are adopted now, or are gone.
    fn look_at_left_alone(&mut self, site: usize) {
        let here = &mut self.sites[site];
        let entries = here.server.iter_mut().flat_map(|server| &mut server.entries);
        for (vm, entry) in entries.filter(|(_, entry)| entry.left_alone && entry.doing.is_none()) {
            let qemu = here.qemus.get(vm);
            entry.left_alone = false;
            entry.has_machine = qemu.map(|qemu| qemu.attempt);
            entry.knows_leased = qemu.is_some_and(|qemu| qemu.leased);
        }
    }

    /// The view contains everything that was acknowledged before the start, so running VMs are adopted.
    pub fn caught_up(&mut self, site: usize, life: u64, index: usize) {
        let attempts = self.attempts;
        let fails = self.fails();
        let here = &mut self.sites[site];
        let Some(server) = here
            .server
            .as_mut()
            .filter(|server| server.life == life && !server.ready)
        else {
            return;
        };
        if server.applied < index {
            return self.after(APPLIED_AGAIN_MS, Event::Ready { site, life, index });
        }
        server.ready = true;
        let mut fresh = attempts;
        for (vm, qemu) in &here.qemus {
            fresh += 1;
            let mut entry = Entry::new(ids::attempt(fresh));
            entry.left_alone = fails && qemu.lives();
            entry.has_machine = (!entry.left_alone).then_some(qemu.attempt);
            entry.knows_leased = qemu.leased;
            server.entries.insert(*vm, entry);
        }
        self.attempts = fresh;
        self.look_soon(site, 1);
    }

    /// A machine starts, with a new boot id and a new instance.
    pub fn power_on(&mut self, site: usize, server_in_ms: u64) {
        if self.sites[site].powered {
            return;
        }
        let number = self.life();
        let random = self.setup.delays.random;
        let offset_ms = if random {
            self.rng.within((0, 3_600_000))
        } else {
            number * 1000
        };
        let here = &mut self.sites[site];
        here.past.push((here.instance, here.boot));
        here.powered = true;
        here.paused = false;
        here.instance = ids::instance(number);
        if !self.setup.breaks.has(Break::NoBoot) {
            here.boot = ids::boot(number);
        }
        here.clock.offset_ms = offset_ms;
        here.guard_held_ms = 0;
        self.sites[site].guard_gone_ms = Some(self.local_ms(site));
        self.after(server_in_ms, Event::StartGuard { site });
        self.after(server_in_ms + 1, Event::StartServer { site });
    }

    /// Cuts the power of a machine.
    pub fn power_off(&mut self, site: usize) {
        if !self.sites[site].powered {
            return;
        }
        self.sites[site].paused = false;
        self.sites[site].powered = false;
        self.stop_server(site, "has no power");
        self.lose_page_cache(site);
        let here = &mut self.sites[site];
        here.guard = None;
        let qemus = std::mem::take(&mut here.qemus);
        for (vm, _) in qemus.iter().filter(|(_, qemu)| qemu.has_lock()) {
            let held = self.rng.within(self.setup.delays.lock_expiry);
            self.pool.held_until.insert(*vm, self.now_ms + held);
        }
    }

    pub fn kill_guard(&mut self, site: usize) {
        if self.sites[site].guard.take().is_none() {
            return;
        }
        self.sites[site].guard_gone_ms = Some(self.local_ms(site));
        let no_guard = self.breaks(Break::NoGuard);
        for qemu in self.sites[site].qemus.values_mut() {
            if qemu.leased && qemu.lives() && !no_guard {
                qemu.stopped = true;
            }
        }
        let name = self.sites[site].name.clone();
        self.fact(|| format!("guard of {name} dies: its leased VMs are stopped by that"));
        let held = self.sites[site].qemus.values().any(|qemu| qemu.run == Run::Running);
        if held {
            self.look_soon(site, 5);
        }
    }
}
