//! Predicts the effects of a host failure: which VMs are leased, and which would fit on no other host.
//!
//! Must never: report a VM as protected that would wait for its host.

mod gaps;

use std::collections::BTreeMap;

use plasmavmc_types::{DesiredPower, HaPolicy, HostId, VmId};

use crate::nfs;
use crate::placement::{ClusterLoad, PlacementQuery, Scheduler};
use crate::replicas::{ReplicaSet, leader};
use crate::terms;
use crate::view::{ClusterView, HeartbeatAges};
use crate::vms::boot;
use crate::vms::visible::is_confirmed_stopped;

pub use gaps::{REPEATED_SYNC_FAILURE, replica_gap, replication_warning, sync_failure_prefix};
pub(crate) use gaps::{cannot_receive, lease_gap, parse_replication_warning, planned_absence, sync_problem};

/// How many hosts the reason names why a VM would fit nowhere.
const MAX_LISTED_HOSTS: usize = 4;

/// A VM that would wait for its host if that host died.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnprotectedVm {
    pub vm: VmId,
    pub host: HostId,
    /// Why the VM does not fail over.
    pub reason: String,
}

/// The VMs that would fit on no other host if this one failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CapacityShortfall {
    pub host: HostId,
    pub unplaceable: BTreeMap<VmId, NoTarget>,
}

/// Why a VM would fit on no other host.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NoTarget {
    /// The hosts that could have its disks.
    pub hosts: Vec<HostId>,
    /// What the scheduler has against them.
    pub text: String,
}

/// The VMs that execute, or may execute, and would not be started elsewhere. VMs that are meant to stay (ha = off) are
/// left out.
pub fn unprotected_vms(view: &ClusterView, voters: usize) -> Vec<UnprotectedVm> {
    let unprotected = view.vms.iter().filter_map(|(id, vm)| {
        let record = &vm.record.as_ref()?.value;
        let is_meant = record.spec().ha == HaPolicy::Off || record.power() == DesiredPower::Off;
        let reason = (!is_meant).then(|| unprotected_reason(view, *id, voters))??;
        let host = vm.host()?;
        Some(UnprotectedVm { vm: *id, host, reason })
    });
    unprotected.collect()
}

/// Why a VM that executes, or may execute, would not fail over. `None` if there is only one host.
pub fn unprotected_reason(view: &ClusterView, vm: VmId, voters: usize) -> Option<String> {
    gaps::host_with_peers(view, vm)?;
    let wants_ha = view.vm_record(vm)?.spec().ha != HaPolicy::Off;
    let replica = wants_ha.then(|| replica_gap(view, vm)).flatten();
    Some(replica.or_else(|| lease_gap(view, vm, voters))?.text)
}

pub(crate) fn would_fail_over(view: &ClusterView, vm: VmId) -> bool {
    view.vms.get(&vm).is_some_and(|known| known.is_leased()) && !lacks_replica(view, vm)
}

fn lacks_replica(view: &ClusterView, vm: VmId) -> bool {
    ReplicaSet::for_vm(view, vm).is_some_and(|known| leader::promotion_candidates(&known).is_empty())
}

/// The time that is left of a host's lease, according to the heartbeats received.
pub fn lease_left_ms(view: &ClusterView, heartbeat_ages: &HeartbeatAges, host: HostId) -> u64 {
    let (ago_ms, known) = (heartbeat_ages.age_ms.get(&host), view.hosts.get(&host));
    let left = ago_ms.zip(known);
    left.map_or(0, |(ago_ms, known)| {
        terms::lease_ms(view, known).saturating_sub(*ago_ms)
    })
}

/// The leased VMs that execute, or may execute, by host.
pub fn leased_vms(view: &ClusterView) -> BTreeMap<HostId, Vec<VmId>> {
    let mut by_host = BTreeMap::<HostId, Vec<VmId>>::new();
    for (id, vm) in view
        .vms
        .iter()
        .filter(|(id, vm)| would_fail_over(view, **id) && !is_confirmed_stopped(vm))
    {
        if let Some(placement) = &vm.placement {
            by_host.entry(placement.value.host).or_default().push(*id);
        }
    }
    by_host
}

/// Simulates the loss of each host that has leased VMs. Returns the losses after which some VMs would fit nowhere.
pub fn capacity_shortfalls(view: &ClusterView, heartbeat_ages: &HeartbeatAges) -> Vec<CapacityShortfall> {
    let (scheduler, loads) = (Scheduler::new(view, heartbeat_ages), ClusterLoad::new(view));
    let memory = |vm: &VmId| view.vm_record(*vm).map_or(0, |record| record.spec().memory_mb);
    let mut leased: Vec<_> = leased_vms(view).into_iter().collect();
    leased.sort_by_cached_key(|(host, vms)| (std::cmp::Reverse(vms.iter().map(memory).sum::<u64>()), *host));
    let mut scratch = loads.clone();
    let simulated = leased.into_iter().map(|(host, vms)| {
        scratch.reset_placements(&loads);
        let moves = failover_targets(view, &scheduler, &mut scratch, &[host], vms).into_iter();
        let unplaceable = moves.filter_map(|(vm, to)| Some((vm, to.err()?))).collect();
        CapacityShortfall { host, unplaceable }
    });
    simulated.filter(|loss| !loss.unplaceable.is_empty()).collect()
}

/// Why a VM that asks for HA and should run would fit on no other host if its own failed.
pub fn missing_failover_target(view: &ClusterView, heartbeat_ages: &HeartbeatAges, vm: VmId) -> Option<String> {
    view.vm_record(vm)
        .filter(|record| record.spec().ha != HaPolicy::Off && record.power() == DesiredPower::On)?;
    let host = view.vms.get(&vm)?.host()?;
    let mut vms = leased_vms(view).remove(&host).unwrap_or_default();
    // A VM is not leased if its rules allow no other host.
    if !vms.contains(&vm) {
        vms.push(vm);
    }
    let scheduler = Scheduler::new(view, heartbeat_ages);
    let moves = failover_targets(view, &scheduler, &mut ClusterLoad::new(view), &[host], vms);
    let (_, target) = moves.into_iter().find(|(id, _)| *id == vm)?;
    target.err().map(|why| why.text)
}

/// Why a VM whose host has rebooted does not start there yet. The host itself reports only "starting".
pub fn start_obstacle(view: &ClusterView, vm: VmId) -> Option<String> {
    let set = ReplicaSet::for_vm(view, vm).filter(ReplicaSet::awaits_leader)?;
    let offline = set.set_members_except(set.primary()).map(|(host, _)| host);
    let offline = offline
        .filter(|host| !set.has_open_session(*host))
        .map(|host| view.host_name(host));
    let offline = crate::replicas::join_with_and(&Vec::from_iter(offline));
    (!offline.is_empty())
        .then(|| format!("its host has rebooted: waiting up to 3 minutes for {offline}, which may have newer writes"))
}

/// What would become of one VM if a host died now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FailoverOutcome {
    StartsOn(HostId),
    /// It starts there once the NFS server has released the locks of the lost host, and why these are not revoked.
    StartsAfterNfsLease(HostId, String),
    /// It waits for its host, and why.
    Waits(String),
    /// It keeps running, without a replica of its disks.
    LosesReplica,
    /// It keeps running, without the USB devices that are plugged into the host.
    LosesDevices,
    /// It is leased, so it cannot execute anywhere.
    NoQuorum,
}

/// The VMs that the loss of these hosts would affect.
pub fn simulate_failure(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    lost: &[HostId],
    (voters, online_without_it): (usize, usize),
) -> Vec<(VmId, FailoverOutcome)> {
    let leased = leased_vms(view).into_iter().filter(|(host, _)| lost.contains(host));
    let leased = leased.flat_map(|(_, vms)| vms).collect();
    let scheduler = Scheduler::new(view, heartbeat_ages);
    let moves = failover_targets(view, &scheduler, &mut ClusterLoad::new(view), lost, leased).into_iter();
    let moved = moves.map(|(vm, to)| {
        let outcome = match (to, nfs::revocation_obstacle(view, vm, lost)) {
            (Ok(host), None) => FailoverOutcome::StartsOn(host),
            (Ok(host), Some(why)) => FailoverOutcome::StartsAfterNfsLease(host, why),
            (Err(why), _) => FailoverOutcome::Waits(why.text),
        };
        (vm, outcome)
    });
    let others = view.vms.iter().filter_map(|(id, vm)| {
        if !lost.contains(&vm.host()?) {
            let set = ReplicaSet::for_vm(view, *id)?;
            let has_replica = lost.iter().any(|host| set.is_in_sync(*host));
            return has_replica.then_some((*id, FailoverOutcome::LosesReplica));
        }
        let waits = vm.current_status().is_some() && !is_confirmed_stopped(vm) && !would_fail_over(view, *id);
        let why = || unprotected_reason(view, *id, voters).unwrap_or_else(|| "there is no other host".to_owned());
        waits.then(|| (*id, FailoverOutcome::Waits(why())))
    });
    let unplugged = view.vm_records().filter_map(|record| {
        let vm = view.vms.get(&record.id()).filter(|vm| !is_confirmed_stopped(vm))?;
        let host = vm.host().filter(|host| !lost.contains(host))?;
        let devices = crate::devices::lost_with_hosts(view, record.spec(), lost, host);
        (!devices.is_empty()).then_some((record.id(), FailoverOutcome::LosesDevices))
    });
    let mut outcomes: BTreeMap<_, _> = unplugged.chain(moved).chain(others).collect();
    if !has_quorum(voters, online_without_it) {
        let leased = view
            .vms
            .iter()
            .filter(|(_, vm)| vm.is_leased() && !is_confirmed_stopped(vm));
        outcomes.extend(leased.map(|(id, _)| (*id, FailoverOutcome::NoQuorum)));
    }
    outcomes.into_iter().collect()
}

/// Where the VMs of lost hosts would start, if they are placed in boot order as in a failover.
fn failover_targets(
    view: &ClusterView,
    scheduler: &Scheduler<'_>,
    loads: &mut ClusterLoad,
    lost: &[HostId],
    mut vms: Vec<VmId>,
) -> Vec<(VmId, Result<HostId, NoTarget>)> {
    vms.sort_by_key(|vm| view.vm_record(*vm).map(boot::sort_key));
    lost.iter().for_each(|host| loads.mark_host_lost(*host));
    let place = |vm: &VmId| {
        let query = scheduler.placement_query(loads, *vm)?;
        let chosen = query.choose_host_where(|host| !lost.contains(&host));
        let found = chosen
            .map(|it| it.host)
            .ok_or_else(|| no_target(view, *vm, &query, lost));
        if let Ok(host) = found {
            loads.place_vm(view.vm_record(*vm)?, host);
        }
        Some((*vm, found))
    };
    vms.iter().filter_map(place).collect()
}

fn no_target(view: &ClusterView, vm: VmId, query: &PlacementQuery<'_>, lost: &[HostId]) -> NoTarget {
    let replicas = ReplicaSet::for_vm(view, vm).map(|set| leader::promotion_candidates(&set));
    let has_disks = |host: &HostId| replicas.as_ref().is_none_or(|hosts| hosts.contains(host));
    let is_witness = |host: &HostId| view.hosts.get(host).is_some_and(|it| it.is_witness());
    let is_other = |host: &HostId| has_disks(host) && !lost.contains(host) && !is_witness(host);
    let listed = query
        .evaluate_hosts_where(|host| is_other(&host))
        .take(MAX_LISTED_HOSTS);
    let reasons: Vec<String> = listed.map(|it| it.describe()).collect();
    let text = match (replicas.is_some(), reasons.join("; ")) {
        (true, reasons) if reasons.is_empty() => "its replica is in the same zone".to_owned(),
        (false, reasons) if reasons.is_empty() => "no other host is left".to_owned(),
        (true, reasons) => format!("it cannot run where its replica is ({reasons})"),
        (false, reasons) => format!("no other host can run it ({reasons})"),
    };
    let hosts = view.hosts.keys().copied().filter(is_other).collect();
    NoTarget { hosts, text }
}

pub fn has_quorum(voters: usize, online: usize) -> bool {
    online * 2 > voters
}

/// A member of the store that votes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Voter {
    pub name: String,
    pub is_online: bool,
}

/// The answer to "can I lose any one host?": yes, or the first obstacle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FaultTolerance {
    Tolerant,
    TooFewVoters,
    VotersOffline(Vec<String>),
    UnprotectedVms(Vec<VmId>),
    NoCapacity(CapacityShortfall),
}

/// The unprotected VMs and capacity shortfalls passed in cover only the VMs that the caller sees.
pub fn fault_tolerance(
    voters: &[Voter],
    unprotected: &[UnprotectedVm],
    losses: &[CapacityShortfall],
) -> FaultTolerance {
    let offline: Vec<String> = voters
        .iter()
        .filter(|voter| !voter.is_online)
        .map(|voter| voter.name.clone())
        .collect();
    if !has_quorum(voters.len(), (voters.len() - offline.len()).saturating_sub(1)) {
        return if offline.is_empty() {
            FaultTolerance::TooFewVoters
        } else {
            FaultTolerance::VotersOffline(offline)
        };
    }
    if !unprotected.is_empty() {
        return FaultTolerance::UnprotectedVms(unprotected.iter().map(|it| it.vm).collect());
    }
    losses
        .iter()
        .find(|loss| !loss.unplaceable.is_empty())
        .cloned()
        .map_or(FaultTolerance::Tolerant, FaultTolerance::NoCapacity)
}

#[cfg(test)]
mod tests;
