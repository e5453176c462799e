//! Turns the lease of a running VM on and off. The request to the guard may be late, like every message: then the
//! server stops waiting, but the guard still executes it, unless it has executed a later one.

use plasmavmc_core::reconcile::LeaseActivity;
use plasmavmc_types::{AttemptId, VmId};

use crate::world::{LeaseRequest, SimEvent, World};

const SET_LEASE_TIMEOUT_MS: u64 = 2000;

impl World {
    pub fn set_lease(&mut self, site: usize, run: u64, (vm, attempt): (VmId, AttemptId), leased: bool) {
        let number = self.store.next_id();
        if let Some(entry) = self.vm_entry_mut(site, vm) {
            entry.lease_action = Some((LeaseActivity::Updating, number));
        }
        let mut duration_ms = self.rng.in_range(self.setup.delays.action);
        if !self.healed && self.rng.percent_chance(self.setup.delays.late_percent) {
            duration_ms += self.rng.in_range(self.setup.delays.late);
        }
        let request = LeaseRequest {
            vm,
            run,
            number,
            attempt,
            leased,
        };
        self.schedule_in(duration_ms, SimEvent::LeaseRequest { site, request });
        self.schedule_in(
            SET_LEASE_TIMEOUT_MS,
            SimEvent::LeaseSet {
                site,
                request,
                done: false,
            },
        );
    }

    /// The request arrives at the guard, even if the server that sent it is gone.
    pub fn on_lease_request(&mut self, site: usize, request: LeaseRequest) {
        let local = self.local_ms(site);
        let here = &mut self.sites[site];
        let is_it = |qemu: &&mut crate::world::host::SimQemu| {
            qemu.is_alive() && qemu.attempt == request.attempt && !qemu.stopped
        };
        let qemu = here.qemus.get_mut(&request.vm).filter(is_it);
        let (Some(qemu), Some(guard)) = (qemu, &mut here.guard) else {
            return self.on_lease_result(site, request, false);
        };
        let may = request.number > qemu.last_lease_request && (guard.deadman.may_thaw(local) || !request.leased);
        if may {
            (qemu.leased, qemu.last_lease_request) = (request.leased, request.number);
            match request.leased {
                true => guard.leased.insert(request.vm),
                false => guard.leased.remove(&request.vm),
            };
            // After a migration, this is when the claim is made.
            let claims = (request.leased && qemu.shared).then_some(qemu.incarnation);
            if let Some(incarnation) = claims {
                let _ = self.create_claim_file(site, request.vm, incarnation);
            }
            let (vm_name, name) = (self.vm_name(request.vm), self.sites[site].name.clone());
            let not = if request.leased { "" } else { "not " };
            self.log_detail(|| format!("the guard of {name} does {not}hold {vm_name} by the lease"));
        }
        self.on_lease_result(site, request, may);
        self.schedule_guard_tick(site);
    }

    /// The server learns that the request was executed, or times out.
    pub fn on_lease_result(&mut self, site: usize, request: LeaseRequest, done: bool) {
        if self.sites[site].server_for_run(request.run).is_none() {
            return;
        }
        let Some(entry) = self.vm_entry_mut(site, request.vm) else {
            return;
        };
        if entry.lease_action != Some((LeaseActivity::Updating, request.number)) {
            return;
        }
        entry.lease_action = None;
        entry.lease_unsure = !done;
        if done {
            entry.believed_leased = request.leased;
        } else {
            self.back_off_vm(site, request.vm);
        }
        self.schedule_reconcile(site, 1);
    }
}
