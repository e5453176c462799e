//! The load of each host, calculated from the VMs that are placed on it.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{HostId, PowerWanted, VmId, VmRecord};

use crate::view::{ClusterView, VmView};
use crate::vms::visible::{has_lost_host, running_memory_mb, runs_nowhere};

/// The load of one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Load {
    pub vms: u64,
    pub vcpus: u64,
    pub memory_mb: u64,
}

impl Load {
    fn add(&mut self, size: Size) {
        self.vms += 1;
        self.vcpus += size.vcpus;
        self.memory_mb += size.memory_mb;
    }

    fn take(&mut self, size: Size) {
        self.vms = self.vms.saturating_sub(1);
        self.vcpus = self.vcpus.saturating_sub(size.vcpus);
        self.memory_mb = self.memory_mb.saturating_sub(size.memory_mb);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Size {
    vcpus: u64,
    memory_mb: u64,
}

fn size_of(record: &VmRecord) -> Size {
    Size {
        vcpus: u64::from(record.spec().vcpus),
        memory_mb: record.spec().memory_mb,
    }
}

/// The load of all hosts, and where each VM is. Updated while a plan is made.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Loads {
    hosts: BTreeMap<HostId, Load>,
    places: BTreeMap<VmId, Place>,
    /// The hosts that VMs migrate to. Such a VM counts on both.
    destinations: BTreeMap<VmId, HostId>,
    /// Which VMs must not be on the same host, as required by either of them.
    apart: BTreeMap<VmId, BTreeSet<VmId>>,
    /// Which VMs must be on the same host, as required by either of them. Only VMs that are wanted on.
    together: BTreeMap<VmId, BTreeSet<VmId>>,
}

/// Where a VM is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Place {
    host: HostId,
    /// The resources that it uses there, if it is wanted on or may run.
    size: Option<Size>,
    /// Its host is not known to be lost.
    stands: bool,
}

impl Loads {
    pub fn of(view: &ClusterView) -> Self {
        let mut loads = Self::default();
        for (id, vm) in &view.vms {
            let Some(record) = &vm.record else { continue };
            for other in &record.value.spec().affinity.apart_from {
                loads.apart.entry(*id).or_default().insert(*other);
                loads.apart.entry(*other).or_default().insert(*id);
            }
            if let Some(placement) = &vm.placement {
                let host = placement.value.host;
                let session = view.hosts.get(&host).and_then(|host| host.session.as_ref());
                let is_over = session.is_some_and(|session| !session.value.is_open());
                let stands = !is_over && !has_lost_host(view, vm);
                let mut size = size_of(&record.value);
                size.memory_mb = size.memory_mb.max(running_memory_mb(vm));
                loads.put(*id, host, counts(vm, &record.value).then_some(size), stands);
            }
            if let Some(migration) = vm.current_migration() {
                let destination = migration.value.to.placement.host;
                loads.hosts.entry(destination).or_default().add(size_of(&record.value));
                loads.destinations.insert(*id, destination);
            }
            let wanted = |id: &VmId| view.vms.get(id).is_some_and(is_wanted_on);
            let partners = record.value.spec().affinity.together_with.iter();
            for other in partners.filter(|other| wanted(id) && wanted(other)) {
                loads.together.entry(*id).or_default().insert(*other);
                loads.together.entry(*other).or_default().insert(*id);
            }
        }
        loads
    }

    /// Counts a VM on this host, and no longer on its previous one.
    pub fn place(&mut self, record: &VmRecord, host: HostId) {
        let size = (record.power() == PowerWanted::On).then(|| size_of(record));
        self.put(record.id(), host, size, true);
    }

    /// Simulates the loss of a host: its VMs no longer restrict where other VMs may go.
    pub fn lose(&mut self, host: HostId) {
        let lost = self.places.values_mut().filter(|place| place.host == host);
        lost.for_each(|place| place.stands = false);
    }

    fn put(&mut self, vm: VmId, host: HostId, size: Option<Size>, stands: bool) {
        let before = self.places.insert(vm, Place { host, size, stands });
        if let Some((before, size)) = before.and_then(|before| Some((before.host, before.size?))) {
            self.hosts.entry(before).or_default().take(size);
        }
        if let Some(size) = size {
            self.hosts.entry(host).or_default().add(size);
        }
    }

    pub fn on(&self, host: HostId) -> Load {
        self.hosts.get(&host).copied().unwrap_or_default()
    }

    /// The load of the hosts without this VM.
    pub(super) fn besides(&self, vm: VmId) -> Besides<'_> {
        let own = self.places.get(&vm).and_then(|place| Some((place.host, place.size?)));
        Besides { loads: self, own }
    }

    /// Where a VM is, for the affinity rules of other VMs. It counts only if it is wanted on or may run, and if its
    /// host is not lost.
    pub fn place_of(&self, vm: VmId) -> Option<HostId> {
        let place = self.places.get(&vm)?;
        (place.size.is_some() && place.stands).then_some(place.host)
    }

    pub fn destination_of(&self, vm: VmId) -> Option<HostId> {
        self.destinations.get(&vm).copied()
    }

    /// Where a VM that is off would be started.
    pub fn home_of(&self, vm: VmId) -> Option<HostId> {
        let place = self.places.get(&vm)?;
        place.size.is_none().then_some(place.host)
    }

    /// The VMs that must be with this one, are wanted on, and have no place yet that restricts it. They follow it to
    /// its host.
    pub fn group_of(&self, vm: VmId) -> BTreeSet<VmId> {
        let (mut group, mut seen) = (BTreeSet::new(), vec![vm]);
        while let Some(one) = seen.pop() {
            for other in self.together.get(&one).into_iter().flatten() {
                if *other != vm && self.place_of(*other).is_none() && group.insert(*other) {
                    seen.push(*other);
                }
            }
        }
        group
    }

    /// The VMs that must not be on the same host as this one.
    pub fn apart_from(&self, vm: VmId) -> impl Iterator<Item = VmId> + '_ {
        self.apart.get(&vm).into_iter().flatten().copied()
    }
}

/// The load of each host without one VM.
#[derive(Debug)]
pub(super) struct Besides<'a> {
    loads: &'a Loads,
    /// Where that VM is counted, and its size.
    own: Option<(HostId, Size)>,
}

impl Besides<'_> {
    pub fn on(&self, host: HostId) -> Load {
        let mut load = self.loads.on(host);
        if let Some((_, size)) = self.own.filter(|(place, _)| *place == host) {
            load.take(size);
        }
        load
    }
}

fn is_wanted_on(vm: &VmView) -> bool {
    vm.record
        .as_ref()
        .is_some_and(|record| record.value.power() == PowerWanted::On)
}

/// Whether a VM uses resources where it is placed: it is wanted on, or may still run.
fn counts(vm: &VmView, record: &VmRecord) -> bool {
    let may_run = vm.current_status().is_some() && !runs_nowhere(vm);
    record.power() == PowerWanted::On || may_run
}
