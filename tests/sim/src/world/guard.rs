//! The guard of a host, QEMU's signals, and the claims beside the disks.
//!
//! Must never happen: SIGCONT after the lease deadline; a kill without a higher claim.

use plasmavmc_types::{AttemptId, Epoch, Exit, VmId};

use super::{Event, World};
use crate::breaks::Break;
use crate::world::host::{Guard, Run};

impl World {
    pub(super) fn start_guard(&mut self, site: usize) {
        if !self.sites[site].powered || self.sites[site].guard.is_some() || self.sites[site].guard_broken {
            return;
        }
        let life = self.life();
        let here = &mut self.sites[site];
        let leased = here.qemus.iter().filter(|(_, qemu)| qemu.leased && qemu.lives());
        let guard = Guard {
            life,
            leased: leased.map(|(vm, _)| *vm).collect(),
            ..Guard::default()
        };
        here.guard = Some(guard);
        here.guard_gone_ms = None;
        // The server sends it the deadline that it knows.
        let lease = here.server.as_ref().and_then(|server| server.contact.rights.lease);
        self.guard_wakes(site);
        if let Some(lease) = lease {
            self.extend_lease(site, lease.epoch, lease.until_ms);
        }
        self.guard_has_come(site);
    }

    /// Runs the guard, which sleeps no longer than the deadman rule allows.
    pub fn guard_wakes(&mut self, site: usize) {
        let local = self.local_ms(site);
        let here = &mut self.sites[site];
        let Some(guard) = &mut here.guard else { return };
        let mut held = guard
            .leased
            .iter()
            .filter_map(|vm| here.qemus.get(vm))
            .filter(|qemu| qemu.lives());
        let (any, frozen) = (held.clone().next().is_some(), held.any(|qemu| qemu.stopped));
        if guard.ticking {
            return;
        }
        let Some(sleep_ms) = guard.deadman.next_tick_ms(local, any, frozen) else {
            return;
        };
        guard.ticking = true;
        let (life, clock) = (guard.life, here.clock);
        let late = self.rng.within(self.setup.delays.guard_late);
        self.after(clock.real(sleep_ms) + late, Event::GuardTick { site, life });
    }

    pub(super) fn guard_tick(&mut self, site: usize, life: u64) {
        let Some(guard) = self.sites[site].guard.as_mut().filter(|guard| guard.life == life) else {
            return;
        };
        guard.ticking = false;
        self.keep_deadline(site);
        self.guard_wakes(site);
    }

    fn keep_deadline(&mut self, site: usize) {
        let local = self.local_ms(site);
        let is_off = self.breaks(Break::NoGuard);
        let Some(guard) = &self.sites[site].guard else { return };
        let is_over = guard.deadman.is_over(local) && !is_off;
        let held: Vec<VmId> = guard.leased.iter().copied().collect();
        for vm in held {
            let Some(qemu) = self.sites[site].qemus.get_mut(&vm).filter(|qemu| qemu.lives()) else {
                continue;
            };
            if is_over && !qemu.stopped {
                qemu.stopped = true;
                self.counts.freezes += 1;
                let name = self.sites[site].name.clone();
                let vm_name = self.vm_name(vm);
                self.fact(|| format!("{vm_name} frozen on {name}"));
                self.look_soon(site, 5);
            }
            self.look_at_claims(site, vm);
        }
    }

    pub fn suspend(&mut self, site: usize) {
        if self.sites[site].powered {
            self.sites[site].paused = true;
            self.sites[site].suspended_ms = Some(self.local_ms(site));
        }
    }

    /// Wakes a suspended host: its memory is unchanged, but its clock has advanced. The guard's timer has expired, and
    /// the guard runs first.
    pub fn wake(&mut self, site: usize) {
        self.sites[site].paused = false;
        let here = &mut self.sites[site];
        let Some(slept_ms) = here.suspended_ms.take() else {
            return;
        };
        let deadman = here.guard.as_ref().map(|guard| guard.deadman).unwrap_or_default();
        if self.breaks(Break::GuardSleepsToo) {
            return self.hold_guard(site, deadman.until_ms().saturating_sub(slept_ms));
        }
        if self.sites[site].guard_held_ms <= self.now_ms {
            self.keep_deadline(site);
        }
    }

    /// Blocks the guard for this time.
    pub fn hold_guard(&mut self, site: usize, for_ms: u64) {
        if !self.sites[site].paused {
            self.sites[site].guard_held_ms = self.now_ms + for_ms;
        }
    }

    /// Ends the guard and prevents a new one until this is repaired.
    pub fn break_guard(&mut self, site: usize, is_broken: bool) {
        self.sites[site].guard_broken = is_broken;
        if is_broken {
            self.kill_guard(site);
        }
    }

    /// The guard's child process, which may hang, checks whether a later claim for the VM exists.
    fn look_at_claims(&mut self, site: usize, vm: VmId) {
        let Some(qemu) = self.sites[site].qemus.get(&vm) else {
            return;
        };
        if !qemu.stopped || !qemu.shared {
            return;
        }
        let claims = self.pool.claims.get(&vm);
        let highest = claims.and_then(|claims| claims.keys().next_back().copied());
        if highest.is_some_and(|highest| highest > qemu.incarnation) {
            let attempt = qemu.attempt;
            let takes = self.rng.within(self.setup.delays.act);
            self.after(takes, Event::GuardKills { site, vm, attempt });
        }
    }

    pub(super) fn guard_kills(&mut self, site: usize, vm: VmId, attempt: AttemptId) {
        let is_it = self.sites[site].living(vm).is_some_and(|qemu| qemu.attempt == attempt);
        if self.sites[site].guard.is_some() && is_it {
            self.check_kill(site, vm, "a higher claim");
            self.kill_qemu(site, vm, Exit::Killed);
        }
    }

    pub fn kill_qemu(&mut self, site: usize, vm: VmId, how: Exit) {
        let Some(qemu) = self.sites[site].qemus.get_mut(&vm).filter(|qemu| qemu.lives()) else {
            return;
        };
        qemu.run = Run::Gone(how);
        qemu.stopped = false;
        let (name, vm_name) = (self.sites[site].name.clone(), self.vm_name(vm));
        self.fact(|| format!("{vm_name} ended on {name}: QEMU {}", how));
        self.look_soon(site, 2);
    }

    /// A heartbeat counted: this only moves the deadline.
    pub fn extend_lease(&mut self, site: usize, epoch: Epoch, until_ms: u64) {
        let is_held = self.sites[site].guard_held_ms > self.now_ms;
        let Some(guard) = self.sites[site].guard.as_mut().filter(|_| !is_held) else {
            return;
        };
        if guard.deadman.extend(epoch, until_ms).is_err() {
            return;
        }
        self.guard_wakes(site);
        if self.breaks(Break::GuardThawsByItself) {
            let held: Vec<VmId> = self.sites[site]
                .guard
                .iter()
                .flat_map(|guard| guard.leased.clone())
                .collect();
            for vm in held {
                self.signal_cont(site, vm, false);
            }
        }
    }

    /// Handles the server's order to thaw. Returns whether the guard did it.
    pub fn guard_thaws(&mut self, site: usize, vm: VmId, epoch: Epoch) -> bool {
        let local = self.local_ms(site);
        let checks_epoch = !self.breaks(Break::ThawReadBeforeReopen) && !self.breaks(Break::ThawOrderWithoutEpoch);
        let Some(guard) = &self.sites[site].guard else {
            return false;
        };
        if !guard.leased.contains(&vm) {
            // The lease ended while the guest was paused. The guard had not stopped the process, so it has nothing to
            // do.
            return true;
        }
        let is_held = guard.deadman.epoch() == Some(epoch) || !checks_epoch;
        let may = guard.deadman.may_thaw(local) && is_held;
        if may {
            self.signal_cont(site, vm, true);
        }
        may
    }

    fn signal_cont(&mut self, site: usize, vm: VmId, is_ordered: bool) {
        let local = self.local_ms(site);
        let here = &mut self.sites[site];
        let is_ahead = here.guard.as_ref().is_some_and(|guard| guard.deadman.may_thaw(local));
        let Some(qemu) = here.qemus.get_mut(&vm).filter(|qemu| qemu.lives() && qemu.stopped) else {
            return;
        };
        if is_ahead {
            qemu.stopped = false;
            self.detail(|| format!("SIGCONT ({})", if is_ordered { "ordered" } else { "by itself" }));
        }
    }
}
