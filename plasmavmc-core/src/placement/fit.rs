//! The reasons why a VM does not fit on a host.
//!
//! Data that does not depend on the VM is collected once per host ([`HostCandidate`]), data that does not depend on the
//! host once per VM ([`VmConstraints`]). With a thousand hosts, the check of each pair must be cheap, so the texts of the
//! reasons are built only when they are read.

use std::collections::BTreeSet;
use std::fmt;

use plasmavmc_types::{
    BridgeName, CpuFeatureSet, CpuFlag, DiskMovePhase, Heartbeat, HostId, HostMode, HostName, HostRecord, MachineType,
    NicNetwork, PoolName, ReplicaState, ShortName, VmId, VmRecord,
};

use super::ClusterLoad;
use super::load::LoadExcludingVm;

use crate::devices;
use crate::replicas::{REPLACE_REPLICA_AFTER_MS, ReplicaSet, leader};
use crate::view::{ClusterView, HeartbeatAges, HostView};
use crate::vms::files::{RequiredFile, unreplicated_files};
use crate::vms::hardware::required_cpu_features;
use crate::vms::visible::{HostState, host, is_host_removed};
use crate::vms::volumes::kept_volume_host;

/// A host, with all data that does not depend on the VM.
#[derive(Debug)]
pub(super) struct HostCandidate<'a> {
    pub name: String,
    pub host: HostId,
    record: Option<&'a HostRecord>,
    pub heartbeat: Option<&'a Heartbeat>,
    /// Why the host accepts no VM at all.
    unschedulable_reasons: Vec<String>,
    pub is_suspect: bool,
    silent_ms: u64,
}

impl<'a> HostCandidate<'a> {
    pub fn new(view: &'a ClusterView, heartbeat_ages: &HeartbeatAges, id: HostId, known: &'a HostView) -> Self {
        let record = known.record.as_ref().map(|record| &record.value);
        Self {
            name: view.host_name(id),
            host: id,
            // A witness needs no further checks.
            record: record.filter(|record| !record.is_witness()),
            heartbeat: known.heartbeat.as_ref().map(|heartbeat| &heartbeat.value),
            unschedulable_reasons: unschedulable_reasons(view, heartbeat_ages, id, known),
            is_suspect: heartbeat_ages.is_suspect(id, &view.timings()),
            silent_ms: heartbeat_ages.silent_ms(id),
        }
    }

    pub fn zone(&self) -> Option<&'a ShortName> {
        self.record?.zone()
    }
}

fn unschedulable_reasons(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    id: HostId,
    known: &HostView,
) -> Vec<String> {
    let Some(record) = known.record.as_ref().map(|record| &record.value) else {
        return vec!["removed from the cluster".to_owned()];
    };
    let status = host(view, heartbeat_ages, id);
    if status.state == HostState::Witness {
        return vec![status.reason];
    }
    let mode = match record.mode() {
        HostMode::Active => None,
        HostMode::Draining => Some("draining".to_owned()),
        HostMode::Maintenance => Some("in maintenance".to_owned()),
    };
    let absent = (status.state != HostState::Alive).then_some(status.reason);
    let departs = known.departure().map(|_| "shutting down".to_owned());
    mode.into_iter().chain(departs).chain(absent).collect()
}

/// Why a VM does not fit on a host.
#[derive(Debug)]
pub(super) enum UnfitReason<'a> {
    Unschedulable(&'a str),
    PinnedTo(&'a [HostName]),
    AntiAffinity(String),
    Affinity(String, String),
    StorageInaccessible(String, Vec<RequiredFile<'a>>),
    NoReplica,
    DisksMoving,
    KeptDisksElsewhere(String),
    CapacityUnknown,
    NoKvm,
    MissingCpuFeature(&'a CpuFlag),
    MachineType { needs: &'a MachineType, has: MachineType },
    Memory { needs: u64, free: u64, of: u64 },
    ReservedMemory { needs: u64, free: u64, reserved: u64 },
    Vcpus { needs: u32, free: u64, of: u32 },
    MissingPool(&'a PoolName),
    MissingNetwork(&'a NicNetwork, Option<&'a BridgeName>),
    MissingBridge(&'a NicNetwork),
    MissingDevice(&'a ShortName, String),
    MissingDisk(&'a str),
}

impl fmt::Display for UnfitReason<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unschedulable(why) => f.write_str(why),
            Self::PinnedTo(hosts) => {
                let hosts: Vec<&str> = hosts.iter().map(|name| name.as_str()).collect();
                write!(f, "the VM is pinned to {}", hosts.join(", "))
            }
            Self::AntiAffinity(name) => write!(f, "anti-affinity rule with VM {name}"),
            Self::Affinity(name, other_host) => write!(f, "affinity rule with VM {name}, which is on {other_host}"),
            Self::StorageInaccessible(owner, opened) => {
                let opened: Vec<String> = opened.iter().map(ToString::to_string).collect();
                write!(f, "cannot access the VM's storage on {owner}: {}", opened.join(", "))
            }
            Self::DisksMoving => f.write_str("the VM's host has not finished moving its disks"),
            Self::NoReplica => f.write_str("has no in-sync replica"),
            Self::KeptDisksElsewhere(host) => write!(f, "the kept disks for this VM are on {host}"),
            Self::NoKvm => f.write_str(
                "has no hardware virtualization, unlike the current host; to allow emulation, \
                     make it a preferred host of the VM",
            ),
            Self::MachineType { needs, has } => write!(
                f,
                "its QEMU lacks machine type {needs}; upgrade QEMU, or set machine to {has}"
            ),
            Self::MissingCpuFeature(flag) => write!(f, "its CPU lacks {}, which cpu.flags requires", flag.feature()),
            Self::CapacityUnknown => f.write_str("has not reported its capacity yet"),
            Self::Memory { needs, free, of } => write!(f, "needs {needs} MiB, {free} of {of} free"),
            Self::ReservedMemory { needs, free, reserved } => write!(
                f,
                "needs {needs} MiB, {free} free, but {reserved} are reserved for the failover of replicated VMs (set their ha to off to release it)"
            ),
            Self::Vcpus { needs, free, of } => write!(f, "needs {needs} vCPUs, {free} of {of} free"),
            Self::MissingPool(pool) => write!(f, "has no pool {pool}"),
            Self::MissingNetwork(network, None) => write!(f, "has no {network}"),
            Self::MissingNetwork(network, Some(bridge)) => {
                write!(f, "has no {network} until its bridge {bridge} is set up")
            }
            Self::MissingBridge(network) => write!(f, "has no bridge for {network}, which a trunk or any_mac needs"),
            Self::MissingDevice(name, why) => write!(f, "the required device {name} {why}"),
            Self::MissingDisk(id) => write!(f, "does not have the disk {id}"),
        }
    }
}

/// A VM, and its requirements for every host.
#[derive(Debug)]
pub(super) struct VmConstraints<'a> {
    view: &'a ClusterView,
    pub record: &'a VmRecord,
    pub other_loads: LoadExcludingVm<'a>,
    /// The VMs that must not be on the same host, and where they are.
    apart: Vec<(VmId, HostId)>,
    together: Vec<(VmId, HostId)>,
    prefer_apart: Vec<(VmId, HostId)>,
    prefer_together: Vec<(VmId, HostId)>,
    /// The zone of each VM that this one is kept apart from.
    avoided_zones: Vec<&'a ShortName>,
    pools: BTreeSet<&'a PoolName>,
    cpu_features: Vec<(&'a CpuFlag, CpuFeatureSet)>,
    data_locality: Option<DataLocality>,
    /// The host of the kept disks that a new VM takes over.
    kept_disks_host: Option<HostId>,
    /// The full size of its disks in each pool, in MiB. Empty once it has volumes.
    new_disks_mb: Vec<(PoolName, u64)>,
    /// `false`: it is off, and needs a host only for its disks.
    pub needs_capacity: bool,
}

/// Where the data of a claimed VM is: on the host that it is placed on.
#[derive(Debug)]
struct DataLocality {
    owner: HostId,
    is_in_two_pools: bool,
    /// The pools that this host shares with others. `None`: it is permanently gone and cannot be asked.
    shared: Option<Vec<PoolName>>,
    /// The other hosts whose replicas the VM may start from. `None`: the disks are not replicated.
    replica_hosts: Option<Vec<HostId>>,
}

impl<'a> VmConstraints<'a> {
    pub fn new(view: &'a ClusterView, loads: &'a ClusterLoad, record: &'a VmRecord) -> Self {
        let placed = |vm: VmId| Some((vm, loads.active_host(vm)?));
        let incoming = |vm: VmId| Some((vm, loads.migration_destination(vm)?));
        let affinity = &record.spec().affinity;
        let all = |vms: &[VmId]| vms.iter().copied().filter_map(placed).collect();
        // A VM that is off does not restrict others, but may be started where it is.
        let off = loads
            .anti_affine_vms(record.id())
            .filter_map(|vm| Some((vm, loads.host_of_stopped_vm(vm)?)));
        let prefer_apart: Vec<_> = all(&affinity.prefer_apart_from);
        let apart = loads
            .anti_affine_vms(record.id())
            .flat_map(|vm| [placed(vm), incoming(vm)]);
        let apart: Vec<_> = apart.flatten().collect();
        let avoided = apart.iter().chain(&prefer_apart);
        Self {
            view,
            record,
            other_loads: loads.excluding_vm(record.id()),
            avoided_zones: avoided.filter_map(|(_, host)| view.zone_of(*host)).collect(),
            apart,
            // A VM that is not placed yet does not restrict this one; it will follow.
            together: all(&affinity.together_with),
            prefer_apart: prefer_apart.into_iter().chain(off).collect(),
            prefer_together: all(&affinity.prefer_together_with),
            pools: record.spec().pools(),
            cpu_features: required_cpu_features(view, record.spec()),
            data_locality: data_locality(view, record),
            kept_disks_host: host_of_kept_disks(view, record),
            new_disks_mb: new_disks_mb(view, record),
            needs_capacity: ReplicaSet::for_vm(view, record.id())
                .is_none_or(|set| set.is_desired_on() || set.is_member(set.primary()) && set.handover().is_none()),
        }
    }

    /// Assumes that these hosts have in-sync replicas of the VM's disks.
    pub fn assume_replicas_on(&mut self, hosts: Vec<HostId>) {
        if let Some(data) = &mut self.data_locality {
            data.replica_hosts = Some(hosts);
        }
    }

    pub fn fits(&self, candidate: &HostCandidate<'_>) -> bool {
        let mut fits = true;
        self.check_host(candidate, &mut |_| fits = false);
        fits
    }

    /// How many of the VM's preferences a host does not meet.
    pub fn unmet_preferences(&self, candidate: &HostCandidate<'_>) -> usize {
        let hosts = &self.record.spec().affinity.prefer_hosts;
        let is_other = |host: &HostRecord| !hosts.is_empty() && !hosts.contains(host.name());
        let here = |(_, other_host): &&(VmId, HostId)| *other_host == candidate.host;
        let away = |(_, other_host): &&(VmId, HostId)| *other_host != candidate.host;
        usize::from(candidate.record.is_some_and(is_other))
            + self.prefer_apart.iter().filter(here).count()
            + self
                .avoided_zones
                .iter()
                .filter(|zone| candidate.zone() == Some(**zone))
                .count()
            + devices::missing_pci(self.view, self.record.spec(), candidate.host).count()
            + self.prefer_together.iter().filter(away).count()
    }

    /// Whether a host reports less free space than the disks of a new VM can take. Disks are thin, so it may get the VM
    /// all the same.
    pub fn lacks_space_on(&self, candidate: &HostCandidate<'_>) -> bool {
        self.new_disks_mb.iter().any(|(pool, size_mb)| {
            let place = candidate.heartbeat.and_then(|last| last.facts.pool_places.get(pool));
            place.is_some_and(|place| place.size_mb > 0 && place.free_mb < *size_mb)
        })
    }

    /// Whether a host has capacity for this VM and its whole affinity group, and each VM of the group fits on it.
    pub fn fits_with_group(&self, group: &[VmConstraints<'_>], candidate: &HostCandidate<'_>) -> bool {
        let Some(heartbeat) = candidate.heartbeat else {
            return false;
        };
        let load = self.other_loads.host_load(candidate.host);
        let specs = || group.iter().chain([self]).map(|constraints| constraints.record.spec());
        let memory_mb: u64 = specs().map(|spec| spec.memory_mb).sum();
        let vcpus: u64 = specs().map(|spec| u64::from(spec.vcpus)).sum();
        load.memory_mb + memory_mb <= heartbeat.capacity.memory_mb
            && load.vcpus + vcpus <= u64::from(heartbeat.capacity.vcpus)
            && group.iter().all(|constraints| constraints.fits(candidate))
    }

    /// Whether a host may hold a replica of the VM's disks: it could run the VM, though perhaps not right now.
    pub fn can_host_replica(&self, candidate: &HostCandidate<'_>) -> bool {
        let Some(heartbeat) = candidate.heartbeat else {
            return false;
        };
        let is_active = candidate.record.is_some_and(|host| host.mode() == HostMode::Active);
        let mut pools = self.record.spec().own_pools().into_iter();
        let mut may = is_active
            && devices::excluding_device(self.view, self.record.spec(), candidate.host).is_none()
            && candidate.silent_ms < REPLACE_REPLICA_AFTER_MS
            && !pools.any(|pool| heartbeat.facts.shared_pools.contains(&pool));
        self.check_host(candidate, &mut |reason| {
            may &= !matches!(
                reason,
                UnfitReason::PinnedTo(_)
                    | UnfitReason::StorageInaccessible(..)
                    | UnfitReason::MissingPool(_)
                    | UnfitReason::MissingNetwork(..)
                    | UnfitReason::MissingBridge(_)
                    | UnfitReason::NoKvm
                    | UnfitReason::MissingCpuFeature(_)
                    | UnfitReason::MachineType { .. }
            );
        });
        may
    }

    /// Whether a host has a VM that this one is kept apart from, so that it could not fail over there now.
    pub fn is_barred_by_anti_affinity(&self, candidate: &HostCandidate<'_>) -> bool {
        self.apart.iter().any(|(_, host)| *host == candidate.host)
    }

    /// Whether a host is in the zone of the VM's host.
    pub fn shares_zone(&self, candidate: &HostCandidate<'_>) -> bool {
        candidate
            .zone()
            .is_some_and(|zone| self.current_host().and_then(|host| self.view.zone_of(host)) == Some(zone))
    }

    /// Whether a host has a replica of the VM's disks, or could receive one now.
    pub fn is_ready_for_replica(&self, candidate: &HostCandidate<'_>) -> bool {
        let set = ReplicaSet::for_vm(self.view, self.record.id());
        set.is_some_and(|set| {
            set.replica(candidate.host)
                .is_some_and(|it| it.state != ReplicaState::Diverged)
        }) || candidate.unschedulable_reasons.is_empty() && self.room_for_replica(candidate) == (true, true)
    }

    /// Calls the callback with every reason why the VM does not fit on this host.
    pub fn check_host(&self, candidate: &HostCandidate<'_>, report: &mut impl FnMut(UnfitReason<'_>)) {
        for why in &candidate.unschedulable_reasons {
            report(UnfitReason::Unschedulable(why));
        }
        let Some(host) = candidate.record else { return };
        self.check_affinity(host, report);
        self.check_storage(candidate, report);
        for (device, why) in devices::missing_pci(self.view, self.record.spec(), candidate.host) {
            if !device.optional {
                report(UnfitReason::MissingDevice(&device.name, why));
            }
        }
        for id in devices::disks::missing(self.view, self.record.spec(), candidate.host) {
            report(UnfitReason::MissingDisk(id));
        }
        if let Some(kept_on) = self.kept_disks_host.filter(|kept_on| *kept_on != candidate.host) {
            report(UnfitReason::KeptDisksElsewhere(self.view.host_name(kept_on)));
        }
        match candidate.heartbeat {
            Some(heartbeat) => {
                if self.needs_capacity {
                    self.check_capacity(heartbeat, candidate.host, report);
                }
                self.check_pools_and_networks(host.name(), heartbeat, report);
                if !heartbeat.facts.has_kvm() && self.needs_kvm_on(host.name()) {
                    report(UnfitReason::NoKvm);
                }
                for (flag, feature) in &self.cpu_features {
                    if heartbeat.facts.cpu_features().is_some_and(|it| !it.includes(feature)) {
                        report(UnfitReason::MissingCpuFeature(flag));
                    }
                }
                let needs = &self.record.spec().machine;
                if let Some(has) = heartbeat.facts.substitute_for(needs) {
                    report(UnfitReason::MachineType { needs, has });
                }
            }
            // The capacity of a host is known only from its heartbeats.
            None if candidate.unschedulable_reasons.is_empty() => report(UnfitReason::CapacityUnknown),
            None => {}
        }
    }

    /// A VM that has KVM is emulated only on hosts that it names.
    fn needs_kvm_on(&self, host: &HostName) -> bool {
        let affinity = &self.record.spec().affinity;
        let owner = self.view.vms.get(&self.record.id()).and_then(|vm| vm.host());
        let own = owner.and_then(|owner| self.view.hosts.get(&owner)?.heartbeat.as_ref());
        own.is_some_and(|own| own.value.facts.has_kvm())
            && !affinity.hosts.contains(host)
            && !affinity.prefer_hosts.contains(host)
    }

    fn check_affinity(&self, host: &HostRecord, report: &mut impl FnMut(UnfitReason<'_>)) {
        let bound = &self.record.spec().affinity.hosts;
        if !bound.is_empty() && !bound.contains(host.name()) {
            report(UnfitReason::PinnedTo(bound));
        }
        for (other, _) in self.apart.iter().filter(|(_, other_host)| *other_host == host.id()) {
            report(UnfitReason::AntiAffinity(self.view.vm_name(*other)));
        }
        for (other, other_host) in self.together.iter().filter(|(_, other_host)| *other_host != host.id()) {
            let names = (self.view.vm_name(*other), self.view.host_name(*other_host));
            report(UnfitReason::Affinity(names.0, names.1));
        }
    }

    /// Whether the VM's disks are replicated, and this host has no copy that it may start from.
    pub fn lacks_replica_on(&self, host: HostId) -> bool {
        let data = self.data_locality.as_ref().filter(|data| data.owner != host);
        data.and_then(|data| data.replica_hosts.as_ref())
            .is_some_and(|hosts| !hosts.contains(&host))
    }

    /// A VM whose data is on one host must stay there.
    fn check_storage(&self, candidate: &HostCandidate<'_>, report: &mut impl FnMut(UnfitReason<'_>)) {
        let Some(data) = self.data_locality.as_ref().filter(|data| data.owner != candidate.host) else {
            return;
        };
        if self.lacks_replica_on(candidate.host) {
            report(UnfitReason::NoReplica);
        }
        if data.is_in_two_pools && data.shared.is_some() {
            report(UnfitReason::DisksMoving);
        }
        let Some(heartbeat) = candidate.heartbeat else { return };
        let stays = |opened: &RequiredFile<'_>| !opened.can_be_opened_by(heartbeat, data.shared.as_deref());
        let stay: Vec<RequiredFile<'_>> = unreplicated_files(self.record.spec(), data.replica_hosts.is_some())
            .filter(stays)
            .collect();
        if !stay.is_empty() {
            report(UnfitReason::StorageInaccessible(self.view.host_name(data.owner), stay));
        }
    }

    /// The reserve is for VMs that have to leave their host, and for those that it was made for.
    fn may_use_reserve(&self, host: HostId) -> bool {
        // Two hosts without a witness cannot fail over.
        if self.view.hosts.len() <= 2 {
            return true;
        }
        let Some(current) = self.current_host() else {
            return false;
        };
        let is_active = self
            .view
            .host_record(current)
            .is_some_and(|it| it.mode() == HostMode::Active && it.departure().is_none());
        current == host
            || !is_active
            || self.other_loads.loads.active_host(self.record.id()).is_none()
            || ReplicaSet::for_vm(self.view, self.record.id()).is_some_and(|set| set.is_in_sync(host))
    }

    pub fn current_host(&self) -> Option<HostId> {
        self.view.vms.get(&self.record.id())?.host()
    }

    /// Whether a host has the memory for a failover of the VM, and the space for its disks at their full size.
    pub fn room_for_replica(&self, candidate: &HostCandidate<'_>) -> (bool, bool) {
        let Some(heartbeat) = candidate.heartbeat else {
            return (false, false);
        };
        let spec = self.record.spec();
        let loads = self.other_loads.loads;
        let failovers = loads.failover_memory_mb(candidate.host, self.record.id());
        let beside_mb = self
            .current_host()
            .and_then(|primary| failovers.get(&primary))
            .unwrap_or(&0);
        let memory_mb = self.other_loads.host_load(candidate.host).memory_mb + beside_mb + spec.memory_mb;
        let has_space = |pool: &PoolName| {
            let size_mb = loads.provisioned_mb(candidate.host, pool, self.record.id()) + spec.size_mb_in(pool);
            heartbeat
                .facts
                .pool_places
                .get(pool)
                .is_some_and(|pool| size_mb <= pool.size_mb)
        };
        (
            memory_mb <= heartbeat.capacity.memory_mb,
            spec.own_pools().iter().all(has_space),
        )
    }

    fn check_capacity(&self, heartbeat: &Heartbeat, host: HostId, report: &mut impl FnMut(UnfitReason<'_>)) {
        let (capacity, load) = (heartbeat.capacity, self.other_loads.host_load(host));
        let free = capacity.memory_mb.saturating_sub(load.memory_mb);
        let needs = self.record.spec().memory_mb;
        if needs > free {
            let of = capacity.memory_mb;
            report(UnfitReason::Memory { needs, free, of });
        } else if !self.may_use_reserve(host) {
            let reserved = self.other_loads.loads.reserved_memory_mb(host, self.record.id());
            if needs + reserved > free {
                report(UnfitReason::ReservedMemory { needs, free, reserved });
            }
        }
        // The reported capacity already includes how many vcpus the host allows per processor.
        let free = u64::from(capacity.vcpus).saturating_sub(load.vcpus);
        let needs = self.record.spec().vcpus;
        if u64::from(needs) > free {
            let of = capacity.vcpus;
            report(UnfitReason::Vcpus { needs, free, of });
        }
    }

    /// Reports the VM's pools and networks that this host lacks.
    pub fn check_pools_and_networks(
        &self,
        host: &HostName,
        heartbeat: &Heartbeat,
        report: &mut impl FnMut(UnfitReason<'_>),
    ) {
        for pool in self.pools.iter().filter(|pool| !heartbeat.facts.pools.contains(pool)) {
            report(UnfitReason::MissingPool(pool));
        }
        let networks = self.record.spec().nics.iter().map(|nic| &nic.network);
        for network in networks.filter(|network| !self.view.has_network(host, &heartbeat.facts, network)) {
            report(UnfitReason::MissingNetwork(
                network,
                self.view.required_bridge(host, network),
            ));
        }
        let nics = self.record.spec().nics.iter();
        for nic in nics.filter(|nic| self.view.lacks_bridge_for(host, &heartbeat.facts, nic)) {
            report(UnfitReason::MissingBridge(&nic.network));
        }
    }
}

fn new_disks_mb(view: &ClusterView, record: &VmRecord) -> Vec<(PoolName, u64)> {
    if view.vms.get(&record.id()).is_some_and(|vm| vm.has_volumes()) {
        return Vec::new();
    }
    let spec = record.spec();
    let pools = spec.own_pools();
    pools.iter().map(|pool| (pool.clone(), spec.size_mb_in(pool))).collect()
}

fn host_of_kept_disks(view: &ClusterView, record: &VmRecord) -> Option<HostId> {
    let host = record
        .spec()
        .disks
        .iter()
        .find_map(|disk| kept_volume_host(view, disk))?;
    let has_volumes = view.vms.get(&record.id()).is_some_and(|vm| vm.has_volumes());
    (!has_volumes).then_some(host)
}

fn data_locality(view: &ClusterView, record: &VmRecord) -> Option<DataLocality> {
    let vm = view.vms.get(&record.id())?;
    let owner = vm.host()?;
    // Before the first claim, the VM has no data on any host.
    vm.status.as_ref()?;
    let heartbeat = view.hosts.get(&owner).and_then(|host| host.heartbeat.as_ref());
    let mut shared = Vec::new();
    if let Some(facts) = heartbeat.map(|heartbeat| &heartbeat.value.facts) {
        shared.clone_from(&facts.shared_pools);
        // The VM was leased because its pools were shared. They still are, also if its host has lost them since.
        if vm.is_leased() {
            shared.extend_from_slice(&facts.absent_pools);
        }
    }
    shared.extend(
        view.pools
            .keys()
            .filter(|pool| view.remote_storage(pool).is_some())
            .cloned(),
    );
    Some(DataLocality {
        owner,
        is_in_two_pools: vm
            .disk_move()
            .is_some_and(|record| record.phase == DiskMovePhase::Committed),
        shared: (!is_host_removed(view, vm)).then_some(shared),
        replica_hosts: ReplicaSet::for_vm(view, record.id()).map(|known| leader::promotion_candidates(&known)),
    })
}
