//! Pauses guests, and checks the two proofs before a guest continues: a read that a majority confirmed after a
//! heartbeat of this epoch, and a lease deadline that the guard finds in the future at that very moment.

use plasmavmc_types::{Epoch, PauseCause, VmId};

use crate::breaks::Break;
use crate::world::host::SimRunState;
use crate::world::{SimEvent, ThawRequest, World};

impl World {
    /// QEMU has executed the QMP command `stop`.
    pub fn on_qmp_stop(&mut self, site: usize, vm: VmId, run: u64, number: u64) {
        let skips = self.has_break(Break::NoQmpStop);
        let name = self.sites[site].name.clone();
        let mut is_new = false;
        if let Some(qemu) = self.sites[site]
            .qemus
            .get_mut(&vm)
            .filter(|qemu| qemu.run == SimRunState::Running && !skips)
        {
            qemu.run = SimRunState::Paused(PauseCause::Requested);
            qemu.freeze_mark = true;
            is_new = !qemu.stopped;
        }
        if is_new {
            self.counts.freezes += 1;
            let vm_name = self.vm_name(vm);
            self.log_fact(|| format!("{vm_name} holds still on {name}"));
        }
        self.finish_lease_action(site, run, vm, number);
    }

    fn finish_lease_action(&mut self, site: usize, run: u64, vm: VmId, number: u64) {
        if self.sites[site].server_for_run(run).is_none() {
            return;
        }
        if let Some(entry) = self.vm_entry_mut(site, vm)
            && entry.lease_action.is_some_and(|(_, it)| it == number)
        {
            entry.lease_action = None;
            entry.thawing = None;
        }
        self.schedule_reconcile(site, 1);
    }

    pub fn on_thaw_timeout(&mut self, site: usize, run: u64, vm: VmId, number: u64) {
        self.finish_lease_action(site, run, vm, number);
    }

    pub fn on_thaw_read(&mut self, site: usize, run: u64, (vm, number): (VmId, u64), index: usize) {
        let host = self.sites[site].host;
        let view = self.store.commit_at(index).view.clone();
        let requested = self.vm_entry_mut(site, vm).and_then(|entry| entry.thawing);
        let placement = view
            .vms
            .get(&vm)
            .and_then(|vm| vm.placement.as_ref())
            .map(|placement| placement.value);
        let is_ours = placement
            .zip(requested)
            .is_some_and(|(placement, (incarnation, _, _))| {
                placement.host == host && placement.incarnation == incarnation
            });
        if is_ours {
            self.send_thaw_request(site, run, vm, number);
        } else {
            self.finish_lease_action(site, run, vm, number);
        }
    }

    /// The first proof holds; the guard checks the second. The request may be late, like every message.
    pub fn send_thaw_request(&mut self, site: usize, run: u64, vm: VmId, number: u64) {
        let Some(entry) = self.vm_entry_mut(site, vm) else {
            return;
        };
        let is_it = entry.lease_action.is_some_and(|(_, it)| it == number);
        let Some((_, epoch, attempt)) = entry.thawing.filter(|_| is_it) else {
            return;
        };
        let mut duration_ms = self.rng.in_range(self.setup.delays.action) / 4;
        if !self.healed && self.rng.percent_chance(self.setup.delays.late_percent) {
            duration_ms += self.rng.in_range(self.setup.delays.late);
        }
        let request = ThawRequest {
            vm,
            run,
            number,
            epoch,
            attempt,
        };
        self.schedule_in(duration_ms, SimEvent::ThawRequest { site, request });
    }

    /// The request arrives at the guard, even if the server that sent it is gone.
    pub fn on_thaw_request(&mut self, site: usize, request: ThawRequest) {
        // The worst moment for it is the first of the next session, which chance would hit once in thousands of seeds.
        let guard = self.sites[site].guard.as_ref();
        let is_same_session = guard.is_some_and(|guard| guard.deadman.epoch() == Some(request.epoch));
        if self.has_break(Break::ThawOrderWithoutEpoch) && is_same_session && !self.healed {
            return self.schedule_in(10, SimEvent::ThawRequest { site, request });
        }
        let there = self.sites[site].live_qemu(request.vm);
        let is_same = there.is_some_and(|qemu| qemu.attempt == request.attempt);
        if is_same || self.has_break(Break::ClaimWithoutAttempt) {
            self.thaw_now(site, request.vm, request.epoch);
        }
        self.finish_lease_action(site, request.run, request.vm, request.number);
    }

    fn thaw_now(&mut self, site: usize, vm: VmId, epoch: Epoch) {
        if !self.try_guard_thaw(site, vm, epoch) {
            return;
        }
        let name = self.sites[site].name.clone();
        let sent = self.sites[site]
            .live_qemu(vm)
            .filter(|qemu| qemu.freeze_mark && qemu.run == SimRunState::PostMigrate);
        if let Some(attempt) = sent.map(|qemu| qemu.attempt) {
            self.resume_after_migration(site, vm, attempt);
        }
        if let Some(qemu) = self.sites[site].qemus.get_mut(&vm).filter(|qemu| qemu.is_alive()) {
            if qemu.freeze_mark && matches!(qemu.run, SimRunState::Paused(_)) {
                qemu.run = SimRunState::Running;
            }
            qemu.freeze_mark = false;
            self.counts.thaws += 1;
            let vm_name = self.vm_name(vm);
            self.log_fact(|| format!("{vm_name} thawed on {name}"));
        }
        self.check_thaw(site, vm);
        self.schedule_guard_tick(site);
    }
}
