//! Whether a VM is leased.
//!
//! A leased VM is frozen when its host loses contact, and may be started elsewhere once that host is fenced. A VM that
//! no other host could start is never leased, because it would be frozen for nothing. The decision is made when a host
//! claims the VM, and again while it runs (`reconcile::lease`).
//!
//! Must never: lease a VM that needs something that no other host can open.

use plasmavmc_types::{Firmware, HaPolicy, Heartbeat, HostFacts, HostId, Nic, PoolName, VmRecord, VmSpec};

use crate::replicas::{COPIES, Known, record};
use crate::view::{ClusterView, HostView};
use crate::vms::opened::{Opened, opened_in_place};

/// With fewer voters, the store cannot lose one of them and continue.
pub const LEAST_VOTERS: usize = 3;

/// Whether a VM is leased when a host claims it, and if not, why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Leasing {
    Leased,
    /// Not leased, for a reason that may pass soon. A VM that is leased already stays leased: a pool may be missing
    /// only until its server has restarted. The text completes a sentence that begins with "it is not leased".
    Not(String),
    /// As `Not`, but for a lasting reason: a VM that is leased already stops being leased.
    Never(String),
}

impl Leasing {
    pub fn is_leased(&self) -> bool {
        *self == Leasing::Leased
    }
}

/// Whether a VM is leased if this host claims it. `voters` is the number of voting members of the store; 0: not known
/// yet.
pub fn leasing(view: &ClusterView, host: HostId, record: &VmRecord, voters: usize) -> Leasing {
    let spec = record.spec();
    if spec.ha == HaPolicy::Off {
        return Leasing::Never("HA is disabled (ha = off)".to_owned());
    }
    if voters == 0 {
        return Leasing::Not("the number of voters is not known yet".to_owned());
    }
    if let Some(why) = too_few(voters).or_else(|| no_other_host(view, spec, host)) {
        return Leasing::Never(why);
    }
    let copies = Known::of(view, record.id());
    if copies.is_some_and(|copies| !copies.has_standby(host)) {
        return Leasing::Never("no other host has an in-sync replica".to_owned());
    }
    let opened: Vec<Opened<'_>> = opened_in_place(spec, copies.is_some()).collect();
    let stays = local_file(view, spec, &opened, host)
        .or_else(|| local_network(view, spec, host))
        .or_else(|| split(view, spec, &opened, host));
    match stays {
        None => Leasing::Leased,
        // For example, the VM got a disk in a local pool while it ran.
        Some(why) if has_local_pool(view, spec) => Leasing::Never(why),
        Some(why) => Leasing::Not(why),
    }
}

/// Whether the VM has a disk in a pool that no host shares. A host whose server has just started reports its shared
/// pools a moment later, but then the other hosts still do.
fn has_local_pool(view: &ClusterView, spec: &VmSpec) -> bool {
    let heartbeats = || view.hosts.values().filter_map(heartbeat_of);
    let is_shared = |pool: &PoolName| heartbeats().any(|heartbeat| heartbeat.facts.shared_pools.contains(pool));
    !spec.pools().into_iter().all(is_shared)
}

/// Why `ha = on` cannot be guaranteed for a specification. This is checked when a client requests it.
pub fn refusal(view: &ClusterView, spec: &VmSpec, voters: usize) -> Option<String> {
    if spec.ha != HaPolicy::On {
        return None;
    }
    if let Some(obstacle) = too_few(voters) {
        return Some(obstacle);
    }
    if hosts_for(view, spec).count() < 2 {
        return Some(
            "the VM is pinned to one host, or the cluster has only one: add another host, or set \
             ha to auto"
                .into(),
        );
    }
    let on_two = |nic: &&Nic| {
        let hosts = hosts_for(view, spec).filter(|(_, known)| has_network(view, known, nic));
        hosts.count() >= 2
    };
    if let Some(nic) = spec.nics.iter().find(|nic| !on_two(nic)) {
        let network = &nic.network;
        return Some(format!(
            "fewer than two eligible hosts have {network}: add it to another host, or set ha to \
             auto"
        ));
    }
    let can_open = |opened: &Opened<'_>| {
        let hosts = hosts_for(view, spec).filter_map(|(_, known)| heartbeat_of(known));
        hosts
            .filter(|heartbeat| opened.can_be_opened_by(heartbeat, None))
            .count()
            >= 2
    };
    // Which hosts have a file is known only after a VM has named it.
    let stays =
        opened_in_place(spec, spec.is_replicated()).find(|opened| !opened.is_looked_for() && !can_open(opened))?;
    Some(format!(
        "{stays} is accessible from only one host: replicate the VM's disks, use a shared pool, \
         or set ha to auto"
    ))
}

/// The specification of a new VM with two copies, if that lets it survive its host and two hosts have the room. `None`:
/// it keeps one. A guest with UEFI does, because it may not boot on a host that lacks its variables.
pub fn with_replica(view: &ClusterView, spec: &VmSpec, voters: usize) -> Option<VmSpec> {
    if spec.ha == HaPolicy::Off || spec.firmware != Firmware::Bios {
        return None;
    }
    let replicated = spec.edit(|fields| fields.copies = COPIES as u32).ok()?;
    let guaranteed = replicated.edit(|fields| fields.ha = HaPolicy::On).ok()?;
    let has_room = |facts: &HostFacts, pool: &PoolName| {
        let disks = spec.written_disks();
        let disks = disks.filter(|disk| disk.own_volume().is_some_and(|volume| volume.pool == *pool));
        let size_mb: u64 = disks.map(|disk| disk.size_mb).sum();
        facts
            .pool_places
            .get(pool)
            .is_some_and(|place| !place.is_declared_shared && place.free_mb >= size_mb)
    };
    let hosts = hosts_for(view, spec).filter_map(|(_, host)| host.heartbeat.as_ref());
    let roomy = hosts.filter(|last| spec.own_pools().iter().all(|pool| has_room(&last.value.facts, pool)));
    let obstacle = record::refusal(view, &replicated).or_else(|| refusal(view, &guaranteed, voters));
    (replicated.is_replicated() && obstacle.is_none() && roomy.count() >= COPIES).then_some(replicated)
}

fn too_few(voters: usize) -> Option<String> {
    (voters < LEAST_VOTERS).then(|| {
        format!(
            "HA requires {LEAST_VOTERS} voters, but the cluster has {voters}: add hosts or a \
             witness"
        )
    })
}

fn no_other_host(view: &ClusterView, spec: &VmSpec, host: HostId) -> Option<String> {
    let others = hosts_for(view, spec).filter(|(id, _)| *id != host).count();
    (others == 0).then(|| "no other host is eligible to run the VM".to_owned())
}

/// Why no other host can open everything that the VM needs, if that is so.
fn local_file(view: &ClusterView, spec: &VmSpec, opened: &[Opened<'_>], host: HostId) -> Option<String> {
    let here = view.hosts.get(&host).and_then(heartbeat_of);
    let shared = here.map_or([].as_slice(), |here| &here.facts.shared_pools);
    let others = || {
        let others = hosts_for(view, spec).filter(|(id, _)| *id != host);
        others.filter_map(|(_, known)| heartbeat_of(known))
    };
    let can = |other: &Heartbeat, opened: &Opened<'_>| opened.can_be_opened_by(other, Some(shared));
    if let Some(stays) = opened.iter().find(|opened| !others().any(|other| can(other, opened))) {
        return Some(format!("no other host can access {stays}"));
    }
    let can_all = |other: &Heartbeat| opened.iter().all(|opened| can(other, opened));
    let is_spread = !opened.is_empty() && !others().any(can_all);
    is_spread.then(|| "no other host can access all of its disks, images and files".to_owned())
}

/// The network of one of the VM's cards, if no other host has it.
fn local_network(view: &ClusterView, spec: &VmSpec, host: HostId) -> Option<String> {
    let others = || hosts_for(view, spec).filter(|(id, _)| *id != host);
    let stays = spec
        .nics
        .iter()
        .find(|nic| !others().any(|(_, known)| has_network(view, known, nic)))?;
    Some(format!("no other host has {}", stays.network))
}

/// Why no other host can run the VM although each of its needs is met somewhere, if that is so.
fn split(view: &ClusterView, spec: &VmSpec, opened: &[Opened<'_>], host: HostId) -> Option<String> {
    let here = view.hosts.get(&host).and_then(heartbeat_of);
    let shared = here.map_or([].as_slice(), |here| &here.facts.shared_pools);
    let can_open = |known: &HostView, opened: &Opened<'_>| {
        heartbeat_of(known).is_some_and(|heartbeat| opened.can_be_opened_by(heartbeat, Some(shared)))
    };
    let can_run = |known: &HostView| {
        opened.iter().all(|opened| can_open(known, opened)) && spec.nics.iter().all(|nic| has_network(view, known, nic))
    };
    let mut others = hosts_for(view, spec).filter(|(id, _)| *id != host);
    (!others.any(|(_, known)| can_run(known))).then(|| "no other host has both its disks and its networks".to_owned())
}

/// The hosts that the VM may run on. Witnesses are excluded.
fn hosts_for<'a>(view: &'a ClusterView, spec: &'a VmSpec) -> impl Iterator<Item = (HostId, &'a HostView)> {
    let names = &spec.affinity.hosts;
    view.hosts.iter().filter_map(move |(id, known)| {
        let record = known.record.as_ref().filter(|record| !record.value.is_witness())?;
        (names.is_empty() || names.contains(record.value.name())).then_some((*id, known))
    })
}

/// A host that has never sent a heartbeat is assumed to have the network.
fn has_network(view: &ClusterView, host: &HostView, nic: &Nic) -> bool {
    let (Some(record), Some(heartbeat)) = (&host.record, heartbeat_of(host)) else {
        return true;
    };
    view.has_network(record.value.name(), &heartbeat.facts, &nic.network)
}

fn heartbeat_of(host: &HostView) -> Option<&Heartbeat> {
    host.heartbeat.as_ref().map(|heartbeat| &heartbeat.value)
}

#[cfg(test)]
mod tests;
