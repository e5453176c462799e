//! Whether a VM really cannot get what was asked for, after all faults are repaired.
//!
//! Must never: ask the placement or the list of problems. They are what is being checked.

use plasmavmc_core::view::VmView;
use plasmavmc_types::{HostId, VmId};

use crate::world::World;
use crate::world::host::SimHost;

impl World {
    /// Whether a host runs VMs at all, and the VM is not pinned to others.
    pub fn may_hold_replica(&self, vm: VmId, site: &SimHost) -> bool {
        let view = self.store.latest_view();
        let pinned = view.vm_record(vm).map(|record| &record.spec().affinity.hosts);
        !self.setup.hosts[site.index].witness
            && !site.is_clone
            && pinned.is_none_or(|hosts| hosts.is_empty() || hosts.iter().any(|host| host.as_str() == site.name))
    }

    fn may_run_on(&self, vm: VmId, site: &SimHost) -> bool {
        let view = self.store.latest_view();
        let Some(own) = view.vm_record(vm).map(|record| &record.spec().affinity) else {
            return false;
        };
        let host_of = |other: &VmView| -> Option<HostId> { other.handover().or(other.host()) };
        let mut others = view
            .vms
            .iter()
            .filter(|(id, other)| **id != vm && other.is_desired_on());
        let is_in_the_way = |(id, other): (&VmId, &VmView)| {
            let avoids_it = view
                .vm_record(*id)
                .is_some_and(|it| it.spec().affinity.apart_from.contains(&vm));
            match host_of(other) {
                Some(host) if host == site.host => own.apart_from.contains(id) || avoids_it,
                Some(_) => own.together_with.contains(id),
                None => false,
            }
        };
        self.may_hold_replica(vm, site) && !others.any(is_in_the_way)
    }

    /// Whether the VM lacks its data, or a host that its rules allow.
    pub fn is_stranded(&self, vm: VmId) -> bool {
        let known = self.store.latest_view().vms.get(&vm);
        let record = known.and_then(|known| known.record.as_ref());
        let has_no_host = || !self.sites.iter().any(|site| self.may_run_on(vm, site));
        // A VM stays where it is even if its rules have changed, unless its data is no longer there.
        let has_to_move = known.is_some_and(|known| {
            let lacks_data = |site: &SimHost| Some(site.host) == known.host() && !self.has_current_disks(vm, site);
            known.host().is_none() || known.handover().is_some() || self.sites.iter().any(lacks_data)
        });
        record.is_some_and(|record| !record.value.is_deleted())
            && (self.has_lost_disks(vm) || has_to_move && has_no_host())
    }
}
