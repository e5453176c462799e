//! The reasons why a VM does not fit on a host.
//!
//! Data that does not depend on the VM is collected once per host ([`Candidate`]), data that does not depend on the
//! host once per VM ([`Asking`]). With a thousand hosts, the check of each pair must be cheap, so the texts of the
//! reasons are built only when they are read.

use std::collections::BTreeSet;
use std::fmt;

use plasmavmc_types::{Heartbeat, HostId, HostMode, HostName, HostRecord, NicNetwork, PoolName, VmId, VmRecord};

use super::Loads;
use super::load::Besides;
use crate::replicas::{Known, leader};
use crate::view::{ClusterView, Heard, HostView};
use crate::vms::opened::{Opened, opened_in_place};
use crate::vms::visible::{HostState, has_lost_host, host};
use crate::vms::volumes::kept_on;

/// A copy on a host that has been away for so long is replaced, if another host can take it. A reboot takes less.
const REPLACE_COPY_AFTER_MS: u64 = 600_000;

/// A host, with all data that does not depend on the VM.
#[derive(Debug)]
pub(super) struct Candidate<'a> {
    pub name: String,
    pub host: HostId,
    record: Option<&'a HostRecord>,
    pub heartbeat: Option<&'a Heartbeat>,
    /// Reasons against every VM.
    closed: Vec<String>,
    pub is_doubtful: bool,
    silent_ms: u64,
}

impl<'a> Candidate<'a> {
    pub fn of(view: &'a ClusterView, heard: &Heard, id: HostId, known: &'a HostView) -> Self {
        let record = known.record.as_ref().map(|record| &record.value);
        Self {
            name: view.host_name(id),
            host: id,
            // A witness needs no further checks.
            record: record.filter(|record| !record.is_witness()),
            heartbeat: known.heartbeat.as_ref().map(|heartbeat| &heartbeat.value),
            closed: closed(view, heard, id, known),
            is_doubtful: heard.is_doubtful(id, &view.timings()),
            silent_ms: heard.silent_ms(id),
        }
    }
}

fn closed(view: &ClusterView, heard: &Heard, id: HostId, known: &HostView) -> Vec<String> {
    let Some(record) = known.record.as_ref().map(|record| &record.value) else {
        return vec!["removed from the cluster".to_owned()];
    };
    let shown = host(view, heard, id);
    if shown.state == HostState::Witness {
        return vec![shown.reason];
    }
    let mode = match record.mode() {
        HostMode::Active => None,
        HostMode::Draining => Some("draining".to_owned()),
        HostMode::Maintenance => Some("in maintenance".to_owned()),
    };
    let absent = (shown.state != HostState::Alive).then_some(shown.reason);
    let departs = known.departure().map(|_| "shutting down".to_owned());
    mode.into_iter().chain(departs).chain(absent).collect()
}

/// Why a VM does not fit on a host.
#[derive(Debug)]
pub(super) enum Reason<'a> {
    Closed(&'a str),
    BoundTo(&'a [HostName]),
    ApartFrom(String),
    TogetherWith(String, String),
    DataOn(String, Vec<Opened<'a>>),
    NoCopy,
    KeptOn(String),
    SizeUnknown,
    NoKvm,
    Memory { needs: u64, free: u64, of: u64 },
    Processors { needs: u32, free: u64, of: u32 },
    Pool(&'a PoolName),
    Network(&'a NicNetwork),
}

impl fmt::Display for Reason<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Closed(why) => f.write_str(why),
            Self::BoundTo(hosts) => {
                let hosts: Vec<&str> = hosts.iter().map(|name| name.as_str()).collect();
                write!(f, "the VM is pinned to {}", hosts.join(", "))
            }
            Self::ApartFrom(name) => write!(f, "anti-affinity rule with VM {name}"),
            Self::TogetherWith(name, place) => write!(f, "affinity rule with VM {name}, which is on {place}"),
            Self::DataOn(owner, opened) => {
                let opened: Vec<String> = opened.iter().map(ToString::to_string).collect();
                write!(f, "cannot access the VM's storage on {owner}: {}", opened.join(", "))
            }
            Self::NoCopy => f.write_str("has no in-sync replica"),
            Self::KeptOn(host) => write!(f, "the kept disks for this VM are on {host}"),
            Self::NoKvm => f.write_str(
                "has no hardware virtualization, unlike the current host; to allow emulation, \
                     make it a preferred host of the VM",
            ),
            Self::SizeUnknown => f.write_str("has not reported its capacity yet"),
            Self::Memory { needs, free, of } => write!(f, "needs {needs} MB, {free} of {of} free"),
            Self::Processors { needs, free, of } => write!(f, "needs {needs} vCPUs, {free} of {of} free"),
            Self::Pool(pool) => write!(f, "has no pool {pool}"),
            Self::Network(network) => write!(f, "has no {network}"),
        }
    }
}

/// A VM, and its requirements for every host.
#[derive(Debug)]
pub(super) struct Asking<'a> {
    view: &'a ClusterView,
    pub record: &'a VmRecord,
    pub besides: Besides<'a>,
    /// The VMs that must not be on the same host, and where they are.
    apart: Vec<(VmId, HostId)>,
    together: Vec<(VmId, HostId)>,
    rather_apart: Vec<(VmId, HostId)>,
    rather_together: Vec<(VmId, HostId)>,
    pools: BTreeSet<&'a PoolName>,
    data: Option<Data>,
    /// The host of the kept disks that a new VM takes over.
    kept_on: Option<HostId>,
}

/// Where the data of a claimed VM is: on the host that it is placed on.
#[derive(Debug)]
struct Data {
    owner: HostId,
    /// The pools that this host shares with others. `None`: it is permanently gone and cannot be asked.
    shared: Option<Vec<PoolName>>,
    /// The other hosts whose copies of the disks the VM may start with. `None`: the disks are not replicated.
    heirs: Option<Vec<HostId>>,
}

impl<'a> Asking<'a> {
    pub fn of(view: &'a ClusterView, heard: &Heard, loads: &'a Loads, record: &'a VmRecord) -> Self {
        let placed = |vm: VmId| Some((vm, loads.place_of(vm)?));
        let incoming = |vm: VmId| Some((vm, loads.destination_of(vm)?));
        let affinity = &record.spec().affinity;
        let all = |vms: &[VmId]| vms.iter().copied().filter_map(placed).collect();
        // A VM that is off does not restrict others, but may be started where it is.
        let off = loads
            .apart_from(record.id())
            .filter_map(|vm| Some((vm, loads.home_of(vm)?)));
        let rather_apart: Vec<_> = all(&affinity.prefer_apart_from);
        Self {
            view,
            record,
            besides: loads.besides(record.id()),
            apart: loads
                .apart_from(record.id())
                .flat_map(|vm| [placed(vm), incoming(vm)])
                .flatten()
                .collect(),
            // A VM that is not placed yet does not restrict this one; it will follow.
            together: all(&affinity.together_with),
            rather_apart: rather_apart.into_iter().chain(off).collect(),
            rather_together: all(&affinity.prefer_together_with),
            pools: record.spec().pools(),
            data: data(view, heard, record),
            kept_on: kept_host(view, record),
        }
    }

    /// Assumes that these hosts have all data of the VM's disks.
    pub fn give_copies_to(&mut self, hosts: Vec<HostId>) {
        if let Some(data) = &mut self.data {
            data.heirs = Some(hosts);
        }
    }

    pub fn fits(&self, candidate: &Candidate<'_>) -> bool {
        let mut fits = true;
        self.against(candidate, &mut |_| fits = false);
        fits
    }

    /// How many of the VM's preferences a host does not meet.
    pub fn dislikes(&self, candidate: &Candidate<'_>) -> usize {
        let hosts = &self.record.spec().affinity.prefer_hosts;
        let is_other = |host: &HostRecord| !hosts.is_empty() && !hosts.contains(host.name());
        let here = |(_, place): &&(VmId, HostId)| *place == candidate.host;
        let away = |(_, place): &&(VmId, HostId)| *place != candidate.host;
        usize::from(candidate.record.is_some_and(is_other))
            + self.rather_apart.iter().filter(here).count()
            + self.rather_together.iter().filter(away).count()
    }

    /// Whether a host has room for this VM and its whole group, and each VM of the group fits on it.
    pub fn fits_with(&self, group: &[Asking<'_>], candidate: &Candidate<'_>) -> bool {
        let Some(heartbeat) = candidate.heartbeat else {
            return false;
        };
        let load = self.besides.on(candidate.host);
        let specs = || group.iter().chain([self]).map(|asking| asking.record.spec());
        let memory_mb: u64 = specs().map(|spec| spec.memory_mb).sum();
        let vcpus: u64 = specs().map(|spec| u64::from(spec.vcpus)).sum();
        load.memory_mb + memory_mb <= heartbeat.capacity.memory_mb
            && load.vcpus + vcpus <= u64::from(heartbeat.capacity.vcpus)
            && group.iter().all(|asking| asking.fits(candidate))
    }

    /// Whether a host may have a copy of the VM's disks: it could run the VM, if not now.
    pub fn may_have_copy(&self, candidate: &Candidate<'_>) -> bool {
        let Some(heartbeat) = candidate.heartbeat else {
            return false;
        };
        let is_active = candidate.record.is_some_and(|host| host.mode() == HostMode::Active);
        let mut pools = self.record.spec().own_pools().into_iter();
        let mut may = is_active
            && candidate.silent_ms < REPLACE_COPY_AFTER_MS
            && !pools.any(|pool| heartbeat.facts.shared_pools.contains(&pool));
        self.against(candidate, &mut |reason| {
            may &= !matches!(
                reason,
                Reason::BoundTo(_) | Reason::DataOn(..) | Reason::Pool(_) | Reason::Network(_) | Reason::NoKvm
            );
        });
        may
    }

    /// Passes every reason against this host to `tell`.
    pub fn against(&self, candidate: &Candidate<'_>, tell: &mut impl FnMut(Reason<'_>)) {
        for why in &candidate.closed {
            tell(Reason::Closed(why));
        }
        let Some(host) = candidate.record else { return };
        self.company_against(host, tell);
        self.data_against(candidate, tell);
        if let Some(kept_on) = self.kept_on.filter(|kept_on| *kept_on != candidate.host) {
            tell(Reason::KeptOn(self.view.host_name(kept_on)));
        }
        match candidate.heartbeat {
            Some(heartbeat) => {
                self.size_against(heartbeat, candidate.host, tell);
                self.lacks(host.name(), heartbeat, tell);
                if !heartbeat.facts.has_kvm() && self.needs_kvm_on(host.name()) {
                    tell(Reason::NoKvm);
                }
            }
            // The capacity of a host is known only from its heartbeats.
            None if candidate.closed.is_empty() => tell(Reason::SizeUnknown),
            None => {}
        }
    }

    /// A VM that has KVM is emulated only on hosts that it names.
    fn needs_kvm_on(&self, host: &HostName) -> bool {
        let affinity = &self.record.spec().affinity;
        let placement = self
            .view
            .vms
            .get(&self.record.id())
            .and_then(|vm| vm.placement.as_ref());
        let own = placement.and_then(|placed| self.view.hosts.get(&placed.value.host)?.heartbeat.as_ref());
        own.is_some_and(|own| own.value.facts.has_kvm())
            && !affinity.hosts.contains(host)
            && !affinity.prefer_hosts.contains(host)
    }

    fn company_against(&self, host: &HostRecord, tell: &mut impl FnMut(Reason<'_>)) {
        let bound = &self.record.spec().affinity.hosts;
        if !bound.is_empty() && !bound.contains(host.name()) {
            tell(Reason::BoundTo(bound));
        }
        for (other, _) in self.apart.iter().filter(|(_, place)| *place == host.id()) {
            tell(Reason::ApartFrom(self.view.vm_name(*other)));
        }
        for (other, place) in self.together.iter().filter(|(_, place)| *place != host.id()) {
            let names = (self.view.vm_name(*other), self.view.host_name(*place));
            tell(Reason::TogetherWith(names.0, names.1));
        }
    }

    /// A VM whose data is on one host must stay there.
    fn data_against(&self, candidate: &Candidate<'_>, tell: &mut impl FnMut(Reason<'_>)) {
        let Some(data) = self.data.as_ref().filter(|data| data.owner != candidate.host) else {
            return;
        };
        if data
            .heirs
            .as_ref()
            .is_some_and(|heirs| !heirs.contains(&candidate.host))
        {
            tell(Reason::NoCopy);
        }
        let Some(heartbeat) = candidate.heartbeat else { return };
        let stays = |opened: &Opened<'_>| !opened.can_be_opened_by(heartbeat, data.shared.as_deref());
        let stay: Vec<Opened<'_>> = opened_in_place(self.record.spec(), data.heirs.is_some())
            .filter(stays)
            .collect();
        if !stay.is_empty() {
            tell(Reason::DataOn(self.view.host_name(data.owner), stay));
        }
    }

    fn size_against(&self, heartbeat: &Heartbeat, host: HostId, tell: &mut impl FnMut(Reason<'_>)) {
        let (capacity, load) = (heartbeat.capacity, self.besides.on(host));
        let free = capacity.memory_mb.saturating_sub(load.memory_mb);
        let needs = self.record.spec().memory_mb;
        if needs > free {
            let of = capacity.memory_mb;
            tell(Reason::Memory { needs, free, of });
        }
        // The reported capacity already includes how many vcpus the host allows per processor.
        let free = u64::from(capacity.vcpus).saturating_sub(load.vcpus);
        let needs = self.record.spec().vcpus;
        if u64::from(needs) > free {
            let of = capacity.vcpus;
            tell(Reason::Processors { needs, free, of });
        }
    }

    /// Passes the pools and networks of the VM that this host does not have.
    pub fn lacks(&self, host: &HostName, heartbeat: &Heartbeat, tell: &mut impl FnMut(Reason<'_>)) {
        for pool in self.pools.iter().filter(|pool| !heartbeat.facts.pools.contains(pool)) {
            tell(Reason::Pool(pool));
        }
        let networks = self.record.spec().nics.iter().map(|nic| &nic.network);
        for network in networks.filter(|network| !self.view.has_network(host, &heartbeat.facts, network)) {
            tell(Reason::Network(network));
        }
    }
}

fn kept_host(view: &ClusterView, record: &VmRecord) -> Option<HostId> {
    let host = record.spec().disks.iter().find_map(|disk| kept_on(view, disk))?;
    let status = view.vms.get(&record.id()).and_then(|vm| vm.status.as_ref());
    status
        .is_none_or(|status| status.value.volumes.is_empty())
        .then_some(host)
}

fn data(view: &ClusterView, heard: &Heard, record: &VmRecord) -> Option<Data> {
    let vm = view.vms.get(&record.id())?;
    let owner = vm.placement.as_ref()?.value.host;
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
    Some(Data {
        owner,
        shared: (!has_lost_host(view, vm)).then_some(shared),
        heirs: Known::of(view, record.id()).map(|known| leader::heirs(&known, known.nobody_there_ms(heard))),
    })
}
