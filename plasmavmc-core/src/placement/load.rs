//! The load of each host, calculated from the VMs that are placed on it.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{DesiredPower, HaPolicy, HostId, PoolName, VmId, VmRecord};

use crate::view::{ClusterView, VmView};
use crate::vms::visible::{is_confirmed_stopped, is_host_removed, running_memory_mb};

/// The load of one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HostAllocation {
    pub vms: u64,
    pub vcpus: u64,
    pub memory_mb: u64,
}

impl HostAllocation {
    fn add(&mut self, size: VmSize) {
        self.vms += 1;
        self.vcpus += size.vcpus;
        self.memory_mb += size.memory_mb;
    }

    fn subtract(&mut self, size: VmSize) {
        self.vms = self.vms.saturating_sub(1);
        self.vcpus = self.vcpus.saturating_sub(size.vcpus);
        self.memory_mb = self.memory_mb.saturating_sub(size.memory_mb);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct VmSize {
    vcpus: u64,
    memory_mb: u64,
}

fn vm_size(record: &VmRecord) -> VmSize {
    VmSize {
        vcpus: u64::from(record.spec().vcpus),
        memory_mb: record.spec().memory_mb,
    }
}

/// The load of all hosts, and where each VM is. Updated while a plan is made.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterLoad {
    hosts: BTreeMap<HostId, HostAllocation>,
    placements: BTreeMap<VmId, VmAllocation>,
    /// The hosts that VMs migrate to. Such a VM counts on both.
    destinations: BTreeMap<VmId, HostId>,
    /// Which VMs must not be on the same host, as required by either of them.
    apart: BTreeMap<VmId, BTreeSet<VmId>>,
    /// Which VMs must be on the same host, as required by either of them. Only VMs that should run.
    together: BTreeMap<VmId, BTreeSet<VmId>>,
    /// The VMs that would fail over to a replica on each host.
    standbys: BTreeMap<HostId, BTreeSet<VmId>>,
    /// The virtual size of each VM's disks or replica in a pool of a host, in MiB.
    disks_mb: BTreeMap<(HostId, PoolName), BTreeMap<VmId, u64>>,
}

/// Where a VM is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct VmAllocation {
    host: HostId,
    /// The resources that it uses there, if it should run or may be running.
    size: Option<VmSize>,
    /// Its host is not known to be lost.
    is_host_alive: bool,
}

impl ClusterLoad {
    pub fn new(view: &ClusterView) -> Self {
        let mut loads = Self::default();
        for (id, vm) in &view.vms {
            let Some(record) = &vm.record else { continue };
            for other in &record.value.spec().affinity.apart_from {
                loads.apart.entry(*id).or_default().insert(*other);
                loads.apart.entry(*other).or_default().insert(*id);
            }
            if let Some(placement) = &vm.placement {
                let host = vm.handover().unwrap_or(placement.value.host);
                let session = view.hosts.get(&host).and_then(|host| host.session.as_ref());
                let is_closed = session.is_some_and(|session| !session.value.is_open());
                let is_host_alive = !is_closed && !is_host_removed(view, vm);
                let mut size = vm_size(&record.value);
                size.memory_mb = size.memory_mb.max(running_memory_mb(vm));
                let size = uses_resources(vm, &record.value).then_some(size);
                loads.set_allocation(*id, host, size, is_host_alive);
                let replicas = vm.replicas.iter().flat_map(|record| &record.value.replicas);
                for host in replicas
                    .filter(|(_, replica)| !replica.is_surplus)
                    .map(|(host, _)| *host)
                    .chain([host])
                {
                    loads.place_disks(&record.value, host);
                }
            }
            if let Some(migration) = vm.current_migration() {
                let destination = migration.value.to.placement.host;
                loads.hosts.entry(destination).or_default().add(vm_size(&record.value));
                loads.destinations.insert(*id, destination);
            }
            let is_desired_on = |id: &VmId| view.vms.get(id).is_some_and(VmView::is_desired_on);
            let partners = record.value.spec().affinity.together_with.iter();
            for other in partners.filter(|other| is_desired_on(id) && is_desired_on(other)) {
                loads.together.entry(*id).or_default().insert(*other);
                loads.together.entry(*other).or_default().insert(*id);
            }
        }
        loads
    }

    /// Counts the disks of a VM, or a replica of them, on this host.
    pub fn place_disks(&mut self, record: &VmRecord, host: HostId) {
        let spec = record.spec();
        if spec.is_replicated() && spec.ha != HaPolicy::Off {
            self.standbys.entry(host).or_default().insert(record.id());
        }
        for pool in spec.own_pools() {
            let size_mb = spec.size_mb_in(&pool);
            self.disks_mb
                .entry((host, pool))
                .or_default()
                .insert(record.id(), size_mb);
        }
    }

    /// The memory that a host keeps free for the VMs of any one other host. Does not count the VM `except`.
    pub(super) fn reserved_memory_mb(&self, host: HostId, except: VmId) -> u64 {
        self.failover_memory_mb(host, except)
            .into_values()
            .max()
            .unwrap_or_default()
    }

    /// The memory of the VMs that would fail over to this host, by their current host.
    pub(super) fn failover_memory_mb(&self, host: HostId, except: VmId) -> BTreeMap<HostId, u64> {
        let mut by_primary = BTreeMap::new();
        let standbys = self
            .standbys
            .get(&host)
            .into_iter()
            .flatten()
            .filter(|vm| **vm != except);
        for vm in standbys
            .filter_map(|vm| self.placements.get(vm))
            .filter(|vm| vm.host != host)
        {
            *by_primary.entry(vm.host).or_default() += vm.size.map_or(0, |size| size.memory_mb);
        }
        by_primary
    }

    /// The size to which the disks of all VMs but `except` can grow in a pool of this host.
    pub(super) fn provisioned_mb(&self, host: HostId, pool: &PoolName, except: VmId) -> u64 {
        let disks = self.disks_mb.get(&(host, pool.clone())).into_iter().flatten();
        disks.filter(|(vm, _)| **vm != except).map(|(_, size_mb)| size_mb).sum()
    }

    /// Counts a VM on this host, and no longer on its previous one.
    pub fn place_vm(&mut self, record: &VmRecord, host: HostId) {
        let size = (record.power() == DesiredPower::On).then(|| vm_size(record));
        self.set_allocation(record.id(), host, size, true);
    }

    /// Simulates the loss of a host: its VMs no longer restrict where other VMs may go.
    pub fn mark_host_lost(&mut self, host: HostId) {
        let lost = self.placements.values_mut().filter(|placement| placement.host == host);
        lost.for_each(|placement| placement.is_host_alive = false);
    }

    /// Undoes [`Self::mark_host_lost`] and [`Self::place_vm`] in a clone of `original`, at less cost than a new clone.
    pub fn reset_placements(&mut self, original: &Self) {
        self.hosts.clone_from(&original.hosts);
        self.placements.clone_from(&original.placements);
    }

    fn set_allocation(&mut self, vm: VmId, host: HostId, size: Option<VmSize>, is_host_alive: bool) {
        let before = self.placements.insert(
            vm,
            VmAllocation {
                host,
                size,
                is_host_alive,
            },
        );
        if let Some((before, size)) = before.and_then(|before| Some((before.host, before.size?))) {
            self.hosts.entry(before).or_default().subtract(size);
        }
        if let Some(size) = size {
            self.hosts.entry(host).or_default().add(size);
        }
    }

    pub fn host_load(&self, host: HostId) -> HostAllocation {
        self.hosts.get(&host).copied().unwrap_or_default()
    }

    /// The load of the hosts without this VM.
    pub(super) fn excluding_vm(&self, vm: VmId) -> LoadExcludingVm<'_> {
        let excluded = self
            .placements
            .get(&vm)
            .and_then(|placement| Some((placement.host, placement.size?)));
        LoadExcludingVm { loads: self, excluded }
    }

    /// A VM's host, for the affinity rules of other VMs. `None` unless the VM should run or may be running, and its
    /// host is not lost.
    pub fn active_host(&self, vm: VmId) -> Option<HostId> {
        let placement = self.placements.get(&vm)?;
        (placement.size.is_some() && placement.is_host_alive).then_some(placement.host)
    }

    pub fn migration_destination(&self, vm: VmId) -> Option<HostId> {
        self.destinations.get(&vm).copied()
    }

    /// Where a VM that is off would be started.
    pub fn host_of_stopped_vm(&self, vm: VmId) -> Option<HostId> {
        let placement = self.placements.get(&vm)?;
        placement.size.is_none().then_some(placement.host)
    }

    /// The VMs that must share a host with this one, should run, and have no placement that constrains it yet. They
    /// follow it to its host.
    pub fn affinity_group(&self, vm: VmId) -> BTreeSet<VmId> {
        let (mut group, mut seen) = (BTreeSet::new(), vec![vm]);
        while let Some(one) = seen.pop() {
            for other in self.together.get(&one).into_iter().flatten() {
                if *other != vm && self.active_host(*other).is_none() && group.insert(*other) {
                    seen.push(*other);
                }
            }
        }
        group
    }

    /// The VMs that must not be on the same host as this one.
    pub fn anti_affine_vms(&self, vm: VmId) -> impl Iterator<Item = VmId> + '_ {
        self.apart.get(&vm).into_iter().flatten().copied()
    }
}

/// The load of each host without one VM.
#[derive(Debug)]
pub(super) struct LoadExcludingVm<'a> {
    pub loads: &'a ClusterLoad,
    /// Where that VM is counted, and its size.
    excluded: Option<(HostId, VmSize)>,
}

impl LoadExcludingVm<'_> {
    pub fn host_load(&self, host: HostId) -> HostAllocation {
        let mut load = self.loads.host_load(host);
        if let Some((_, size)) = self.excluded.filter(|(placement, _)| *placement == host) {
            load.subtract(size);
        }
        load
    }
}

/// Whether a VM uses resources on its host: it should run, or may still be running.
fn uses_resources(vm: &VmView, record: &VmRecord) -> bool {
    let may_run = vm.current_status().is_some() && !is_confirmed_stopped(vm);
    record.power() == DesiredPower::On || may_run
}
