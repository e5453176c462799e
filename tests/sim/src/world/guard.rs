//! The guard of a host, QEMU's signals, and the claims beside the disks.
//!
//! Must never happen: SIGCONT after the lease deadline; a kill without a higher claim.

use plasmavmc_types::{AttemptId, Epoch, QemuExit, VmId};

use super::{SimEvent, World};
use crate::breaks::Break;
use crate::world::host::{SimGuard, SimRunState};

impl World {
    pub(super) fn start_guard(&mut self, site: usize) {
        if !self.sites[site].powered || self.sites[site].guard.is_some() || self.sites[site].guard_broken {
            return;
        }
        let run = self.next_run_id();
        let here = &mut self.sites[site];
        let leased = here.qemus.iter().filter(|(_, qemu)| qemu.leased && qemu.is_alive());
        let guard = SimGuard {
            run,
            leased: leased.map(|(vm, _)| *vm).collect(),
            ..SimGuard::default()
        };
        here.guard = Some(guard);
        here.guard_gone_ms = None;
        // The server sends it the deadline that it knows.
        let lease = here.server.as_ref().and_then(|server| server.contact.rights.lease);
        self.schedule_guard_tick(site);
        if let Some(lease) = lease {
            self.extend_lease(site, lease.epoch, lease.until_ms);
        }
        self.wake_session(site);
        self.step_leases(site);
    }

    /// Runs the guard, which sleeps no longer than the deadman rule allows.
    pub fn schedule_guard_tick(&mut self, site: usize) {
        let local = self.local_ms(site);
        let here = &mut self.sites[site];
        let Some(guard) = &mut here.guard else { return };
        let mut held = guard
            .leased
            .iter()
            .filter_map(|vm| here.qemus.get(vm))
            .filter(|qemu| qemu.is_alive());
        let (any, frozen) = (held.clone().next().is_some(), held.any(|qemu| qemu.stopped));
        if guard.ticking {
            return;
        }
        let Some(sleep_ms) = guard.deadman.next_tick_ms(local, any, frozen) else {
            return;
        };
        guard.ticking = true;
        let (run, clock) = (guard.run, here.clock);
        let late = self.rng.in_range(self.setup.delays.guard_late);
        self.schedule_in(clock.to_real_ms(sleep_ms) + late, SimEvent::GuardTick { site, run });
    }

    pub(super) fn guard_tick(&mut self, site: usize, run: u64) {
        let Some(guard) = self.sites[site].guard.as_mut().filter(|guard| guard.run == run) else {
            return;
        };
        guard.ticking = false;
        self.enforce_lease_deadline(site);
        self.schedule_guard_tick(site);
    }

    fn enforce_lease_deadline(&mut self, site: usize) {
        let local = self.local_ms(site);
        let is_off = self.has_break(Break::NoGuard);
        let Some(guard) = &self.sites[site].guard else { return };
        let is_expired = guard.deadman.is_expired(local) && !is_off;
        let held: Vec<VmId> = guard.leased.iter().copied().collect();
        for vm in held {
            let Some(qemu) = self.sites[site].qemus.get_mut(&vm).filter(|qemu| qemu.is_alive()) else {
                continue;
            };
            if is_expired && !qemu.stopped {
                qemu.stopped = true;
                self.counts.freezes += 1;
                let name = self.sites[site].name.clone();
                let vm_name = self.vm_name(vm);
                self.log_fact(|| format!("{vm_name} frozen on {name}"));
                self.schedule_reconcile(site, 5);
            }
            self.check_claim_files(site, vm);
        }
    }

    pub(super) fn pause_host(&mut self, site: usize) {
        self.sites[site].paused = true;
        self.on_host_silent(site);
    }

    pub fn suspend_host(&mut self, site: usize) {
        if self.sites[site].powered {
            self.pause_host(site);
            self.sites[site].suspended_ms = Some(self.local_ms(site));
        }
    }

    /// Wakes a suspended host: its memory is unchanged, but its clock has advanced. The guard's timer has expired, and
    /// the guard runs first.
    pub fn wake_host(&mut self, site: usize) {
        self.sites[site].paused = false;
        let here = &mut self.sites[site];
        let Some(slept_ms) = here.suspended_ms.take() else {
            return;
        };
        let deadman = here.guard.as_ref().map(|guard| guard.deadman).unwrap_or_default();
        if self.has_break(Break::GuardSleepsToo) {
            return self.block_guard(site, deadman.until_ms().saturating_sub(slept_ms));
        }
        if self.sites[site].guard_blocked_until_ms <= self.now_ms {
            self.enforce_lease_deadline(site);
        }
    }

    /// Blocks the guard for this time.
    pub fn block_guard(&mut self, site: usize, for_ms: u64) {
        if !self.sites[site].paused {
            self.sites[site].guard_blocked_until_ms = self.now_ms + for_ms;
        }
    }

    /// Ends the guard and prevents a new one until this is repaired.
    pub fn set_guard_broken(&mut self, site: usize, is_broken: bool) {
        self.sites[site].guard_broken = is_broken;
        if is_broken {
            self.kill_guard(site);
        }
    }

    /// The guard's child process, which may hang, checks whether a later claim for the VM exists.
    fn check_claim_files(&mut self, site: usize, vm: VmId) {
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
            let duration_ms = self.rng.in_range(self.setup.delays.action);
            self.schedule_in(duration_ms, SimEvent::GuardKills { site, vm, attempt });
        }
    }

    pub(super) fn on_guard_kill(&mut self, site: usize, vm: VmId, attempt: AttemptId) {
        let is_it = self.sites[site]
            .live_qemu(vm)
            .is_some_and(|qemu| qemu.attempt == attempt);
        if self.sites[site].guard.is_some() && is_it {
            self.check_kill(site, vm, "a higher claim");
            self.kill_qemu(site, vm, QemuExit::Killed);
        }
    }

    pub fn kill_qemu(&mut self, site: usize, vm: VmId, how: QemuExit) {
        let Some(qemu) = self.sites[site].qemus.get_mut(&vm).filter(|qemu| qemu.is_alive()) else {
            return;
        };
        let before = *qemu;
        qemu.run = SimRunState::Gone(how);
        qemu.stopped = false;
        self.on_qemu_exit(&before, how);
        let (name, vm_name) = (self.sites[site].name.clone(), self.vm_name(vm));
        self.log_fact(|| format!("{vm_name} ended on {name}: QEMU {}", how));
        self.schedule_reconcile(site, 2);
    }

    /// The lease was renewed: this only moves the deadline.
    pub fn extend_lease(&mut self, site: usize, epoch: Epoch, until_ms: u64) {
        let is_held = self.sites[site].guard_blocked_until_ms > self.now_ms;
        let Some(guard) = self.sites[site].guard.as_mut().filter(|_| !is_held) else {
            return;
        };
        if guard.deadman.extend(epoch, until_ms).is_err() {
            return;
        }
        self.schedule_guard_tick(site);
        if self.has_break(Break::GuardThawsByItself) {
            let held: Vec<VmId> = self.sites[site]
                .guard
                .iter()
                .flat_map(|guard| guard.leased.clone())
                .collect();
            for vm in held {
                self.send_sigcont(site, vm, false);
            }
        }
    }

    /// Handles the server's request to thaw. Returns whether the guard did it.
    pub fn try_guard_thaw(&mut self, site: usize, vm: VmId, epoch: Epoch) -> bool {
        let local = self.local_ms(site);
        let checks_epoch =
            !self.has_break(Break::ThawReadBeforeReopen) && !self.has_break(Break::ThawOrderWithoutEpoch);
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
            self.send_sigcont(site, vm, true);
        }
        may
    }

    fn send_sigcont(&mut self, site: usize, vm: VmId, is_ordered: bool) {
        let local = self.local_ms(site);
        let here = &mut self.sites[site];
        let is_ahead = here.guard.as_ref().is_some_and(|guard| guard.deadman.may_thaw(local));
        let Some(qemu) = here.qemus.get_mut(&vm).filter(|qemu| qemu.is_alive() && qemu.stopped) else {
            return;
        };
        if is_ahead {
            qemu.stopped = false;
            self.log_detail(|| format!("SIGCONT ({})", if is_ordered { "ordered" } else { "by itself" }));
        }
    }
}
