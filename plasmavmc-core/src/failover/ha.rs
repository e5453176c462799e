//! Whether a VM is leased.
//!
//! A leased VM is frozen when its host loses contact, and may be started elsewhere once that host is fenced. A VM that
//! no other host could start is never leased, because it would be frozen for nothing. The decision is made when a host
//! claims the VM, and again while it runs (`reconcile::lease`).
//!
//! Must never: lease a VM that needs something that no other host can open.

use plasmavmc_types::{DiskFormat, HaPolicy, Heartbeat, HostId, HostInfo, Nic, PoolName, VmRecord, VmSpec};

use crate::devices;
use crate::replicas::{MIN_REPLICAS, ReplicaSet, record};
use crate::view::{ClusterView, HostView};
use crate::vms::files::{RequiredFile, unreplicated_files};

/// With fewer voters, the store cannot lose one of them and continue.
pub const MIN_VOTERS: usize = 3;

/// Whether a VM is leased when a host claims it, and if not, why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaseDecision {
    Leased,
    /// Not leased, for a reason that may pass soon. A VM that is leased already stays leased: a pool may be missing
    /// only until its server has restarted. The text is the reason.
    Deferred(String),
    /// As `Deferred`, but for a lasting reason: a VM that is leased already stops being leased.
    Ineligible(String),
}

impl LeaseDecision {
    pub fn is_leased(&self) -> bool {
        *self == LeaseDecision::Leased
    }
}

/// Whether a VM is leased if this host claims it. `voters` is the number of voting members of the store; 0: not known
/// yet.
pub fn decide_lease(view: &ClusterView, host: HostId, record: &VmRecord, voters: usize) -> LeaseDecision {
    let spec = record.spec();
    if spec.ha == HaPolicy::Off {
        return LeaseDecision::Ineligible("HA is turned off for this VM".to_owned());
    }
    if view.vms.get(&record.id()).is_some_and(|vm| vm.is_switching_pools()) {
        return LeaseDecision::Ineligible("its disks are being moved to another pool".to_owned());
    }
    if voters == 0 {
        return LeaseDecision::Deferred("the number of voters is not known yet".to_owned());
    }
    let obstacle = check_voters(voters).or_else(|| devices::failover_obstacle(view, spec, host));
    if let Some(why) = obstacle.or_else(|| check_other_hosts(view, spec, host)) {
        return LeaseDecision::Ineligible(why);
    }
    let replicas = ReplicaSet::for_vm(view, record.id());
    if replicas.is_some_and(|replicas| !replicas.has_standby(host)) {
        return LeaseDecision::Ineligible("no other host has an in-sync replica".to_owned());
    }
    // A replicated VM drops its replicas first.
    if replicas.is_none() && view.outlives_quorum(host) {
        return LeaseDecision::Ineligible("a host shutdown is about to end the quorum".to_owned());
    }
    let opened: Vec<RequiredFile<'_>> = unreplicated_files(spec, replicas.is_some()).collect();
    let blocker = check_storage(view, spec, &opened, host)
        .or_else(|| check_networks(view, spec, host))
        .or_else(|| check_host_meets_all(view, spec, &opened, host));
    match blocker {
        None => LeaseDecision::Leased,
        // For example, the VM got a disk in a local pool while it ran.
        Some(why) if has_local_pool(view, spec) => LeaseDecision::Ineligible(why),
        Some(why) => LeaseDecision::Deferred(why),
    }
}

/// Whether the VM has a disk in a pool that no host shares. A host whose server has just started reports its shared
/// pools a moment later, but then the other hosts still do.
fn has_local_pool(view: &ClusterView, spec: &VmSpec) -> bool {
    !spec.pools().into_iter().all(|pool| view.is_shared_pool(pool))
}

/// Why `ha = on` cannot be guaranteed for a specification. This is checked when a client requests it.
pub fn check_requirements(view: &ClusterView, spec: &VmSpec, voters: usize) -> Option<String> {
    if spec.ha != HaPolicy::On {
        return None;
    }
    if let Some(obstacle) = check_voters(voters) {
        return Some(obstacle);
    }
    let mut excluded = view
        .hosts
        .keys()
        .filter_map(|host| devices::excluding_device(view, spec, *host));
    if let Some(name) = excluded.next().filter(|_| eligible_hosts(view, spec).count() < 2) {
        return Some(format!(
            "only one host has device {name}: make it optional, or set ha to auto"
        ));
    }
    if eligible_hosts(view, spec).count() < 2 {
        return Some(
            "the VM is pinned to one host, or the cluster has only one: add another host, or set ha to auto".into(),
        );
    }
    let on_two = |nic: &&Nic| {
        let hosts = eligible_hosts(view, spec).filter(|(_, host_view)| has_network(view, host_view, nic));
        hosts.count() >= 2
    };
    if let Some(nic) = spec.nics.iter().find(|nic| !on_two(nic)) {
        let network = &nic.network;
        return Some(format!(
            "fewer than two eligible hosts have {network}: add it to another host, or set ha to auto"
        ));
    }
    let can_open = |opened: &RequiredFile<'_>| {
        let hosts = eligible_hosts(view, spec).filter_map(|(_, host_view)| last_heartbeat(host_view));
        hosts
            .filter(|heartbeat| opened.can_be_opened_by(heartbeat, None))
            .count()
            >= 2
    };
    // Which hosts have a file is known only after a VM has named it.
    let blocker =
        unreplicated_files(spec, spec.is_replicated()).find(|opened| !opened.is_probed() && !can_open(opened))?;
    Some(format!(
        "{blocker} is accessible from only one host: set replicas to 2, use a shared pool, or set ha to auto. \
         New VMs are replicated by default only if two hosts have free space for their disks"
    ))
}

/// Returns the spec of a new VM with two replicas, if that lets it survive a host failure and two hosts have the space.
/// `None`: it stays unreplicated.
pub fn auto_replicated_spec(view: &ClusterView, spec: &VmSpec, voters: usize) -> Option<VmSpec> {
    replicated_spec(view, spec, voters).filter(|_| space_obstacle(view, spec).is_none())
}

/// Why a VM gets no replica by default, although one would let it survive a host failure.
pub fn default_replica_obstacle(view: &ClusterView, spec: &VmSpec, voters: usize) -> Option<String> {
    let mut reports = view.hosts.values().filter_map(last_heartbeat);
    let is_shared = |facts: &HostInfo, pool| facts.pool_places.get(pool).is_some_and(|it| it.is_declared_shared);
    let pools = spec.own_pools();
    if spec.is_replicated() || reports.any(|it| pools.iter().any(|pool| is_shared(&it.facts, pool))) {
        return None;
    }
    let converted = spec.edit(|fields| fields.disks.iter_mut().for_each(|disk| disk.format = DiskFormat::Qcow2));
    replicated_spec(view, &converted.ok()?, voters)?;
    match spec.raw_disks().next() {
        Some(disk) => Some(format!(
            "disk {} is raw, and only qcow2 disks are replicated. To convert it, stop and clone the VM. The clone has \
             new addresses and a new TPM",
            disk.name
        )),
        None => space_obstacle(view, spec),
    }
}

/// The spec with two replicas, if that lets the VM survive a host failure.
fn replicated_spec(view: &ClusterView, spec: &VmSpec, voters: usize) -> Option<VmSpec> {
    if spec.ha == HaPolicy::Off {
        return None;
    }
    let replicated = spec.edit(|fields| fields.replicas = MIN_REPLICAS as u32).ok()?;
    let guaranteed = replicated.edit(|fields| fields.ha = HaPolicy::On).ok()?;
    let obstacle = record::check_spec(view, &replicated).or_else(|| check_requirements(view, &guaranteed, voters));
    (replicated.is_replicated() && obstacle.is_none()).then_some(replicated)
}

/// Says so if fewer than two hosts have the space for the disks of a VM at their full size.
fn space_obstacle(view: &ClusterView, spec: &VmSpec) -> Option<String> {
    let shortage = |host: HostId, facts: &HostInfo, pool: &PoolName| {
        let (name, needed_mb) = (view.host_name(host), spec.size_mb_in(pool));
        match facts.pool_places.get(pool).filter(|place| !place.is_declared_shared) {
            None => Some(format!("{name} has no local pool {pool}")),
            Some(place) => (place.free_mb < needed_mb).then(|| {
                let free_mb = place.free_mb;
                format!("they may grow to {needed_mb} MiB in pool {pool}, and {name} has {free_mb} MiB free")
            }),
        }
    };
    let hosts = eligible_hosts(view, spec).filter_map(|(id, host)| Some((id, &last_heartbeat(host)?.facts)));
    let shortages: Vec<Option<String>> = hosts
        .map(|(id, facts)| spec.own_pools().iter().find_map(|pool| shortage(id, facts, pool)))
        .collect();
    (shortages.iter().filter(|it| it.is_none()).count() < MIN_REPLICAS).then(|| {
        let example = shortages.iter().flatten().next().map(|why| format!(": {why}"));
        format!(
            "fewer than two hosts have space for its disks{}",
            example.unwrap_or_default()
        )
    })
}

fn check_voters(voters: usize) -> Option<String> {
    (voters < MIN_VOTERS)
        .then(|| format!("HA requires {MIN_VOTERS} voters, but the cluster has {voters}: add hosts or a witness"))
}

fn check_other_hosts(view: &ClusterView, spec: &VmSpec, host: HostId) -> Option<String> {
    let others = eligible_hosts(view, spec).filter(|(id, _)| *id != host).count();
    (others == 0).then(|| "no other host is eligible to run the VM".to_owned())
}

/// Why no other host can open everything that the VM needs, if that is so.
fn check_storage(view: &ClusterView, spec: &VmSpec, opened: &[RequiredFile<'_>], host: HostId) -> Option<String> {
    let here = view.hosts.get(&host).and_then(last_heartbeat);
    let shared = here.map_or([].as_slice(), |here| &here.facts.shared_pools);
    let others = || {
        let others = eligible_hosts(view, spec).filter(|(id, _)| *id != host);
        others.filter_map(|(_, host_view)| last_heartbeat(host_view))
    };
    let can = |other: &Heartbeat, opened: &RequiredFile<'_>| opened.can_be_opened_by(other, Some(shared));
    if let Some(blocker) = opened.iter().find(|opened| !others().any(|other| can(other, opened))) {
        return Some(match blocker.is_disk_in_pool() && !spec.is_replicated() {
            true => format!("it has no replica, so it can run only on {}", view.host_name(host)),
            false => format!("no other host can access {blocker}"),
        });
    }
    let can_all = |other: &Heartbeat| opened.iter().all(|opened| can(other, opened));
    let is_spread = !opened.is_empty() && !others().any(can_all);
    is_spread.then(|| "no other host can access all of its disks, images and files".to_owned())
}

/// The network of one of the VM's cards, if no other host has it.
fn check_networks(view: &ClusterView, spec: &VmSpec, host: HostId) -> Option<String> {
    let others = || eligible_hosts(view, spec).filter(|(id, _)| *id != host);
    let blocker = spec
        .nics
        .iter()
        .find(|nic| !others().any(|(_, host_view)| has_network(view, host_view, nic)))?;
    Some(format!("no other host has {}", blocker.network))
}

/// Why no other host can run the VM although each of its needs is met somewhere, if that is so.
fn check_host_meets_all(
    view: &ClusterView,
    spec: &VmSpec,
    opened: &[RequiredFile<'_>],
    host: HostId,
) -> Option<String> {
    let here = view.hosts.get(&host).and_then(last_heartbeat);
    let shared = here.map_or([].as_slice(), |here| &here.facts.shared_pools);
    let can_open = |host_view: &HostView, opened: &RequiredFile<'_>| {
        last_heartbeat(host_view).is_some_and(|heartbeat| opened.can_be_opened_by(heartbeat, Some(shared)))
    };
    let can_run = |host_view: &HostView| {
        opened.iter().all(|opened| can_open(host_view, opened))
            && spec.nics.iter().all(|nic| has_network(view, host_view, nic))
    };
    let mut others = eligible_hosts(view, spec).filter(|(id, _)| *id != host);
    (!others.any(|(_, host_view)| can_run(host_view)))
        .then(|| "no other host has both its disks and its networks".to_owned())
}

/// The hosts that the VM may run on. Witnesses are excluded.
fn eligible_hosts<'a>(view: &'a ClusterView, spec: &'a VmSpec) -> impl Iterator<Item = (HostId, &'a HostView)> {
    let names = &spec.affinity.hosts;
    view.hosts.iter().filter_map(move |(id, host_view)| {
        let record = host_view.record.as_ref().filter(|record| !record.value.is_witness())?;
        let is_allowed = names.is_empty() || names.contains(record.value.name());
        (is_allowed && devices::excluding_device(view, spec, *id).is_none()).then_some((*id, host_view))
    })
}

/// A host that has never sent a heartbeat is assumed to have the network.
fn has_network(view: &ClusterView, host: &HostView, nic: &Nic) -> bool {
    let (Some(record), Some(heartbeat)) = (&host.record, last_heartbeat(host)) else {
        return true;
    };
    view.can_connect(record.value.name(), &heartbeat.facts, nic)
}

fn last_heartbeat(host: &HostView) -> Option<&Heartbeat> {
    host.heartbeat.as_ref().map(|heartbeat| &heartbeat.value)
}

#[cfg(test)]
mod tests;
