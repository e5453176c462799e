//! The order in which guests and hosts power off.
//!
//! Must never: let a host go down while a guest elsewhere still needs its vote or its replica to power off cleanly.

use std::collections::BTreeSet;

use plasmavmc_types::{HostId, ObservedState, VmId};

use super::plans::in_dependency_order;
use crate::replicas::ReplicaSet;
use crate::view::{ClusterView, VmView};

/// The VMs that have a QEMU on a host that is not fenced.
pub fn live_vms(view: &ClusterView) -> impl Iterator<Item = (VmId, &VmView, HostId)> {
    view.vms.iter().filter_map(|(id, vm)| {
        let host = vm.host().filter(|host| view.open_session_epoch(*host).is_some())?;
        vm.current_status()?.value.process.map(|_| (*id, vm, host))
    })
}

/// How many levels of dependencies have to power off one after the other.
pub fn stage_count(view: &ClusterView) -> u64 {
    in_dependency_order(view, |_| true)
        .last()
        .map_or(1, |(level, _)| *level as u64 + 1)
}

/// The VMs of a host that keep running during a cluster shutdown, because others still depend on them. A dependent that
/// hangs does not use up their time.
pub fn still_needed(view: &ClusterView, host: HostId, now_ms: u64) -> BTreeSet<VmId> {
    let Some(departure) = view.departure(host).filter(|it| it.stage_ms > 0) else {
        return BTreeSet::new();
    };
    let dependents = live_vms(view).filter_map(|(id, ..)| view.vm_record(id));
    let needed: BTreeSet<VmId> = dependents
        .flat_map(|record| &record.spec().depends_on)
        .map(|it| it.vm)
        .collect();
    let ranked = in_dependency_order(view, |record| needed.contains(&record.id())).into_iter();
    let has_time = |level: usize| now_ms + departure.stage_ms * (level as u64 + 1) < departure.until_ms;
    ranked
        .filter(|(level, _)| has_time(*level))
        .map(|(_, record)| record.id())
        .collect()
}

/// The VMs that a host waits for before it goes down: those of all hosts that are shutting down, and those that would
/// freeze or stall without the quorum.
pub fn blocking_vms(view: &ClusterView) -> Vec<String> {
    let has_replica =
        |id, host| ReplicaSet::for_vm(view, id).is_some_and(|set| set.set_members_except(host).next().is_some());
    let is_ending = view.is_quorum_ending();
    live_vms(view)
        .filter(|(id, vm, host)| {
            view.departure(*host).is_some() || is_ending && (vm.is_leased() || has_replica(*id, *host))
        })
        .map(|(id, ..)| view.vm_name(id))
        .collect()
}

/// A VM that can neither migrate from this host nor shut down.
pub fn paused_vm(view: &ClusterView, host: HostId) -> Option<VmId> {
    let is_paused = |vm: &VmView| {
        vm.status
            .as_ref()
            .is_some_and(|it| matches!(it.value.state, ObservedState::Paused { .. }))
    };
    view.vms
        .iter()
        .find(|(_, vm)| vm.host() == Some(host) && is_paused(vm))
        .map(|(id, _)| *id)
}
