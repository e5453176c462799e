//! Predicts the effects of a host failure: which VMs are leased, and which would fit on no other host.
//!
//! Must never: report a VM as protected that would wait for its host.

use std::collections::BTreeMap;

use plasmavmc_types::{DesiredPower, HaPolicy, HostId, VmId};

use crate::failover::ha::{LeaseDecision, decide_lease};
use crate::placement::{ClusterLoad, Scheduler};
use crate::replicas::{ReplicaSet, leader};
use crate::terms;
use crate::view::{ClusterView, HeartbeatAges};
use crate::vms::boot;
use crate::vms::visible::is_confirmed_stopped;

/// How many host losses are simulated, beginning with the hosts with the most leased memory: if their VMs fit
/// elsewhere, those of the other hosts do too.
const MAX_SIMULATED_FAILURES: usize = 32;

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
    pub unplaceable: Vec<VmId>,
}

/// The VMs that execute, or may execute, and would not be started elsewhere. VMs that are meant to stay (ha = off) are
/// left out.
pub fn unprotected_vms(view: &ClusterView, voters: usize) -> Vec<UnprotectedVm> {
    let candidates = view.vms.iter().filter(|(id, _)| !would_fail_over(view, **id));
    let unprotected = candidates.filter_map(|(id, vm)| {
        let record = &vm.record.as_ref()?.value;
        let is_meant = record.spec().ha == HaPolicy::Off || record.power() == DesiredPower::Off;
        let reason = (!is_meant).then(|| unprotected_reason(view, *id, voters))??;
        let host = vm.host()?;
        Some(UnprotectedVm { vm: *id, host, reason })
    });
    unprotected.collect()
}

/// Why a VM that executes, or may execute, is not leased, if it is not. `None` if there is only one host.
pub fn unprotected_reason(view: &ClusterView, vm: VmId, voters: usize) -> Option<String> {
    let known = view.vms.get(&vm)?;
    let (record, placement) = (known.record.as_ref()?, known.placement.as_ref()?);
    let hosts = view
        .hosts
        .values()
        .filter(|host| host.record.is_some() && !host.is_witness());
    if hosts.count() < 2 || known.current_status().is_none() || is_confirmed_stopped(known) || would_fail_over(view, vm)
    {
        return None;
    }
    Some(match decide_lease(view, placement.value.host, &record.value, voters) {
        LeaseDecision::Deferred(why) | LeaseDecision::Ineligible(why) => why,
        LeaseDecision::Leased if lacks_replica(view, vm) => {
            let hosts = known.replicas.iter().flat_map(|record| record.value.replicas.keys());
            match hosts
                .copied()
                .find(|host| *host != placement.value.host && view.open_session_epoch(*host).is_none())
            {
                Some(host) => format!("the replica is on {}, which is offline", view.host_name(host)),
                None => "the replica is not in sync yet, and catches up by itself".to_owned(),
            }
        }
        LeaseDecision::Leased => "its host is about to activate HA".to_owned(),
    })
}

fn would_fail_over(view: &ClusterView, vm: VmId) -> bool {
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
    leased.sort_by_key(|(host, vms)| (std::cmp::Reverse(vms.iter().map(memory).sum::<u64>()), *host));
    let simulated = leased.into_iter().take(MAX_SIMULATED_FAILURES).map(|(host, vms)| {
        let moves = failover_targets(view, &scheduler, loads.clone(), &[host], vms).into_iter();
        let unplaceable = moves.filter(|(_, to)| to.is_none()).map(|(vm, _)| vm).collect();
        CapacityShortfall { host, unplaceable }
    });
    simulated.filter(|loss| !loss.unplaceable.is_empty()).collect()
}

/// Why a VM whose host has lost its data does not start there. The host itself reports only "starting".
pub fn start_obstacle(view: &ClusterView, vm: VmId) -> Option<String> {
    let set = ReplicaSet::for_vm(view, vm).filter(leader::has_lost_primary)?;
    let mut hosts = set.replicas.value.replicas.keys().copied();
    let other = view.host_name(hosts.find(|host| set.is_in_sync(*host))?);
    Some(format!(
        "its host might have lost disk writes, so it has to start on {other}, which has the in-sync replica. If it \
         does not, make sure that {other} is active, has room, and is allowed for this VM"
    ))
}

/// What would become of one VM if a host died now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FailoverOutcome {
    StartsOn(HostId),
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
    let moves = failover_targets(view, &scheduler, ClusterLoad::new(view), lost, leased).into_iter();
    let waits = |vm| {
        let heirs = ReplicaSet::for_vm(view, vm).map(|set| leader::promotion_candidates(&set));
        FailoverOutcome::Waits(
            match heirs.is_some_and(|heirs| heirs.iter().all(|host| lost.contains(host))) {
                true => "its replica is in the same zone".to_owned(),
                false => "no other host has room, its pools, and is allowed by its placement rules".to_owned(),
            },
        )
    };
    let moved = moves.map(|(vm, to)| (vm, to.map_or_else(|| waits(vm), FailoverOutcome::StartsOn)));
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
    mut loads: ClusterLoad,
    lost: &[HostId],
    mut vms: Vec<VmId>,
) -> Vec<(VmId, Option<HostId>)> {
    vms.sort_by_key(|vm| view.vm_record(*vm).map(boot::sort_key));
    lost.iter().for_each(|host| loads.mark_host_lost(*host));
    let place = |vm: &VmId| {
        let query = scheduler.placement_query(&loads, *vm);
        let found = query.and_then(|query| {
            query
                .choose_host_where(|host| !lost.contains(&host))
                .map(|chosen| chosen.host)
        });
        if let (Some(host), Some(record)) = (found, view.vm_record(*vm)) {
            loads.place_vm(record, host);
        }
        (*vm, found)
    };
    vms.iter().map(place).collect()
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
