//! Predicts the effects of a host failure: which VMs are leased and which are not, and which VMs would find no room
//! after the loss of a host.
//!
//! Must never: report a VM as protected that would wait for its host.

use std::collections::BTreeMap;

use plasmavmc_types::{HaPolicy, HostId, PowerWanted, VmId};

use crate::failover::ha::{Leasing, leasing};
use crate::placement::{Loads, Roll};
use crate::replicas::{Known, leader};
use crate::terms;
use crate::view::{ClusterView, Heard};
use crate::vms::boot;
use crate::vms::visible::runs_nowhere;

/// How many host losses are simulated, beginning with the hosts with the most leased memory: if their VMs fit
/// elsewhere, those of the other hosts do too.
const MOST_LOSSES: usize = 32;

/// A VM that would wait for its host if that host died.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unprotected {
    pub vm: VmId,
    pub host: HostId,
    /// Completes a sentence that begins with "it is not leased".
    pub why: String,
}

/// The VMs that would find no room if this host were lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    pub host: HostId,
    pub homeless: Vec<VmId>,
}

/// The VMs that execute, or may execute, and would not be started elsewhere. VMs that are meant to stay (ha = off) are
/// left out.
pub fn unprotected(view: &ClusterView, voters: usize) -> Vec<Unprotected> {
    let candidates = view.vms.iter().filter(|(id, _)| !would_move(view, **id));
    let told = candidates.filter_map(|(id, vm)| {
        let record = &vm.record.as_ref()?.value;
        let is_meant = record.spec().ha == HaPolicy::Off || record.power() == PowerWanted::Off;
        let why = (!is_meant).then(|| why_not(view, *id, voters))??;
        let host = vm.placement.as_ref()?.value.host;
        Some(Unprotected { vm: *id, host, why })
    });
    told.collect()
}

/// Why a VM that executes, or may execute, is not leased, if it is not. `None` if there is only one host.
pub fn why_not(view: &ClusterView, vm: VmId, voters: usize) -> Option<String> {
    let known = view.vms.get(&vm)?;
    let (record, placement) = (known.record.as_ref()?, known.placement.as_ref()?);
    let hosts = view
        .hosts
        .values()
        .filter(|host| host.record.is_some() && !host.is_witness());
    if hosts.count() < 2 || known.current_status().is_none() || runs_nowhere(known) || would_move(view, vm) {
        return None;
    }
    Some(match leasing(view, placement.value.host, &record.value, voters) {
        Leasing::Not(why) | Leasing::Never(why) => why,
        Leasing::Leased if lacks_replica(view, vm) => "its replica is not in sync yet".to_owned(),
        Leasing::Leased => "its host is about to activate HA".to_owned(),
    })
}

fn would_move(view: &ClusterView, vm: VmId) -> bool {
    view.vms.get(&vm).is_some_and(|known| known.is_leased()) && !lacks_replica(view, vm)
}

fn lacks_replica(view: &ClusterView, vm: VmId) -> bool {
    Known::of(view, vm).is_some_and(|known| leader::heirs(&known, 0).is_empty())
}

/// The time that is left of a host's lease, according to the heartbeats received.
pub fn lease_left_ms(view: &ClusterView, heard: &Heard, host: HostId) -> u64 {
    let (ago_ms, known) = (heard.ago_ms.get(&host), view.hosts.get(&host));
    let left = ago_ms.zip(known);
    left.map_or(0, |(ago_ms, known)| {
        terms::lease_ms(view, known).saturating_sub(*ago_ms)
    })
}

/// The leased VMs that execute, or may execute, by host.
pub fn leased(view: &ClusterView) -> BTreeMap<HostId, Vec<VmId>> {
    let mut by_host = BTreeMap::<HostId, Vec<VmId>>::new();
    for (id, vm) in view
        .vms
        .iter()
        .filter(|(id, vm)| would_move(view, **id) && !runs_nowhere(vm))
    {
        if let Some(placement) = &vm.placement {
            by_host.entry(placement.value.host).or_default().push(*id);
        }
    }
    by_host
}

/// Simulates the loss of each host that has leased VMs. Returns the losses after which some VMs would fit nowhere.
pub fn losses(view: &ClusterView, heard: &Heard) -> Vec<Loss> {
    let (roll, loads) = (Roll::of(view, heard), Loads::of(view));
    let memory = |vm: &VmId| {
        let record = view.vms.get(vm).and_then(|vm| vm.record.as_ref());
        record.map_or(0, |record| record.value.spec().memory_mb)
    };
    let mut leased: Vec<_> = leased(view).into_iter().collect();
    leased.sort_by_key(|(host, vms)| (std::cmp::Reverse(vms.iter().map(memory).sum::<u64>()), *host));
    let played = leased.into_iter().take(MOST_LOSSES).map(|(host, vms)| {
        let moves = moves(view, &roll, loads.clone(), host, vms).into_iter();
        let homeless = moves.filter(|(_, to)| to.is_none()).map(|(vm, _)| vm).collect();
        Loss { host, homeless }
    });
    played.filter(|loss| !loss.homeless.is_empty()).collect()
}

/// What would become of one VM if a host died now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fate {
    StartsOn(HostId),
    /// It waits for its host, and why.
    Waits(String),
    /// It runs on, with no replica of its disks.
    LosesReplica,
}

/// The VMs that the loss of a host would affect.
pub fn after_loss(view: &ClusterView, heard: &Heard, lost: HostId, voters: usize) -> Vec<(VmId, Fate)> {
    let leased = leased(view).remove(&lost).unwrap_or_default();
    let moves = moves(view, &Roll::of(view, heard), Loads::of(view), lost, leased).into_iter();
    let no_room = || Fate::Waits("no other eligible host has enough capacity".to_owned());
    let moved = moves.map(|(vm, to)| (vm, to.map_or_else(no_room, Fate::StartsOn)));
    let others = view.vms.iter().filter_map(|(id, vm)| {
        if vm.placement.as_ref()?.value.host != lost {
            return Known::of(view, *id)?
                .is_there(lost)
                .then_some((*id, Fate::LosesReplica));
        }
        let waits = vm.current_status().is_some() && !runs_nowhere(vm) && !would_move(view, *id);
        let why = || why_not(view, *id, voters).unwrap_or_else(|| "there is no other host".to_owned());
        waits.then(|| (*id, Fate::Waits(why())))
    });
    moved.chain(others).collect()
}

/// Where the VMs of a lost host would start, if they are placed in boot order as in a failover.
fn moves(
    view: &ClusterView,
    roll: &Roll<'_>,
    mut loads: Loads,
    lost: HostId,
    mut vms: Vec<VmId>,
) -> Vec<(VmId, Option<HostId>)> {
    let record = |vm: &VmId| {
        view.vms
            .get(vm)
            .and_then(|vm| vm.record.as_ref())
            .map(|record| &record.value)
    };
    vms.sort_by_key(|vm| record(vm).map(boot::order));
    loads.lose(lost);
    let place = |vm: &VmId| {
        let asked = roll.ask(&loads, *vm);
        let found = asked.and_then(|asked| asked.choose_where(|host| host != lost).map(|chosen| chosen.host));
        if let (Some(host), Some(record)) = (found, record(vm)) {
            loads.place(record, host);
        }
        (*vm, found)
    };
    vms.iter().map(place).collect()
}

/// A member of the store that votes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Voter {
    pub name: String,
    pub is_online: bool,
}

/// The answer to "can I lose any one host?": yes, or the first obstacle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Tolerance {
    Tolerant,
    TooFewVoters,
    VotersOffline(Vec<String>),
    Unprotected(Vec<VmId>),
    NoCapacity(Loss),
}

/// `unprotected` and `losses` are the results of the functions of these names, for the VMs that the caller sees.
pub fn tolerance(voters: &[Voter], unprotected: &[Unprotected], losses: &[Loss]) -> Tolerance {
    let offline: Vec<String> = voters
        .iter()
        .filter(|voter| !voter.is_online)
        .map(|voter| voter.name.clone())
        .collect();
    if (voters.len() - offline.len()).saturating_sub(1) * 2 <= voters.len() {
        return if offline.is_empty() {
            Tolerance::TooFewVoters
        } else {
            Tolerance::VotersOffline(offline)
        };
    }
    if !unprotected.is_empty() {
        return Tolerance::Unprotected(unprotected.iter().map(|it| it.vm).collect());
    }
    losses
        .iter()
        .find(|loss| !loss.homeless.is_empty())
        .cloned()
        .map_or(Tolerance::Tolerant, Tolerance::NoCapacity)
}

#[cfg(test)]
mod tests;
