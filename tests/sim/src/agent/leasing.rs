//! Turns the lease of a running VM on and off. The order to the guard may be late, like every message: then the server
//! stops waiting, but the guard still executes the order, unless it has executed a later one.

use plasmavmc_core::reconcile::Holding;
use plasmavmc_types::{AttemptId, VmId};

use crate::world::{Event, LeaseOrder, World};

const SET_WITHIN_MS: u64 = 2000;

impl World {
    pub fn set_lease(&mut self, site: usize, life: u64, (vm, attempt): (VmId, AttemptId), leased: bool) {
        let number = self.store.number();
        if let Some(entry) = self.entry(site, vm) {
            entry.holding = Some((Holding::Leasing, number));
        }
        let mut takes = self.rng.within(self.setup.delays.act);
        if !self.healed && self.rng.percent(self.setup.delays.late_percent) {
            takes += self.rng.within(self.setup.delays.late);
        }
        let order = LeaseOrder {
            vm,
            life,
            number,
            attempt,
            leased,
        };
        self.after(takes, Event::LeaseOrder { site, order });
        self.after(
            SET_WITHIN_MS,
            Event::LeaseSet {
                site,
                order,
                done: false,
            },
        );
    }

    /// The order arrives at the guard, even if the server that sent it is gone.
    pub fn lease_ordered(&mut self, site: usize, order: LeaseOrder) {
        let local = self.local_ms(site);
        let here = &mut self.sites[site];
        let is_it =
            |qemu: &&mut crate::world::host::Qemu| qemu.lives() && qemu.attempt == order.attempt && !qemu.stopped;
        let qemu = here.qemus.get_mut(&order.vm).filter(is_it);
        let (Some(qemu), Some(guard)) = (qemu, &mut here.guard) else {
            return self.lease_set(site, order, false);
        };
        let may = order.number > qemu.lease_order && (guard.deadman.may_thaw(local) || !order.leased);
        if may {
            (qemu.leased, qemu.lease_order) = (order.leased, order.number);
            match order.leased {
                true => guard.leased.insert(order.vm),
                false => guard.leased.remove(&order.vm),
            };
            // After a migration, this is when the claim is made.
            let claims = (order.leased && qemu.shared).then_some(qemu.incarnation);
            if let Some(incarnation) = claims {
                let _ = self.claim_beside(site, order.vm, incarnation);
            }
            let (vm_name, name) = (self.vm_name(order.vm), self.sites[site].name.clone());
            let not = if order.leased { "" } else { "not " };
            self.detail(|| format!("the guard of {name} does {not}hold {vm_name} by the lease"));
        }
        self.lease_set(site, order, may);
        self.guard_wakes(site);
    }

    /// The server learns that the order was executed, or stops waiting.
    pub fn lease_set(&mut self, site: usize, order: LeaseOrder, done: bool) {
        if self.sites[site].server_of(order.life).is_none() {
            return;
        }
        let Some(entry) = self.entry(site, order.vm) else {
            return;
        };
        if entry.holding != Some((Holding::Leasing, order.number)) {
            return;
        }
        entry.holding = None;
        entry.lease_unsure = !done;
        if done {
            entry.knows_leased = order.leased;
        } else {
            self.rest(site, order.vm);
        }
        self.look_soon(site, 1);
    }
}
