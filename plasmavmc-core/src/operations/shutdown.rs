//! The order in which guests and hosts power off.
//!
//! Must never: let a host go down while a guest elsewhere still needs its vote or its replica to power off cleanly.

use std::collections::BTreeSet;

use plasmavmc_types::{HostId, OperationId, VmId, VmState, WorkAction};

use super::plans::in_dependency_order;
use super::upgrade::{missing_replica, running_attempt};
use crate::replicas::ReplicaSet;
use crate::values::SHUTDOWN_KILL_DECISION_KIND;
use crate::view::{ClusterView, HeartbeatAges, VmView};
use crate::vms::lifecycle::is_paused;
use crate::vms::visible;

/// How long a VM may take to start after its host is back.
const START_TIMEOUT_MS: u64 = 900_000;

/// The VMs that have a QEMU on a host that is not fenced.
pub fn live_vms(view: &ClusterView) -> impl Iterator<Item = (VmId, &VmView, HostId)> {
    view.vms.iter().filter_map(|(id, vm)| {
        let host = vm.host().filter(|host| view.open_session_epoch(*host).is_some())?;
        vm.current_status()?.value.process.map(|_| (*id, vm, host))
    })
}

/// The last request for the power of a host, if that was a reboot from which it has not returned.
pub(crate) fn pending_reboot(view: &ClusterView, host: HostId) -> Option<OperationId> {
    let session = &view.hosts.get(&host)?.session.as_ref()?.value;
    let requests = view.operations.values().filter_map(|operation| {
        let mut items = operation.value.workflow()?.items.iter();
        items.find_map(|item| match &item.action {
            WorkAction::HostPower(power) if power.boot.host == host && power.is_evacuated => {
                Some((&operation.value, power))
            }
            _ => None,
        })
    });
    let (operation, power) = requests.max_by_key(|(operation, _)| operation.created_at_ms)?;
    (power.is_reboot && power.boot.boot_id == session.boot_id.to_string()).then_some(operation.id)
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

/// The VMs that were killed on these departing hosts, because they were paused or did not shut down in time. Such a VM
/// may run on another host by now.
pub fn killed_vms(view: &ClusterView, hosts: &[HostId]) -> Vec<String> {
    // A shutdown is requested in the record of its host, so older decisions belong to an earlier one.
    let requested_at = |host: HostId| Some(view.hosts.get(&host)?.record.as_ref()?.revision);
    let mut names = BTreeSet::new();
    for decision in view.decisions.values() {
        if decision.value.kind == SHUTDOWN_KILL_DECISION_KIND
            && let Some(host) = decision.value.host
            && hosts.contains(&host)
            && requested_at(host).is_some_and(|revision| revision < decision.revision)
            && let Some(record) = decision.value.vm.and_then(|vm| view.vm_record(vm))
        {
            names.insert(record.spec().name.to_string());
        }
    }
    names.into_iter().collect()
}

/// A VM that cannot shut down, and so would be killed if its migration failed.
pub fn paused_vm(view: &ClusterView, host: HostId) -> Option<VmId> {
    view.vms
        .iter()
        .find(|(_, vm)| vm.host() == Some(host) && is_paused(vm))
        .map(|(id, _)| *id)
}

/// What to do next about the VMs that a host had before its reboot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReturnStep {
    /// Migrate it back, if it is running elsewhere.
    Return(VmId),
    ReportNotStarted(VmId),
}

/// Picks the first VM that needs no more waiting, so that none holds up the others. The error says what they wait for.
pub fn next_return_step(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    vms: &[VmId],
    force: bool,
    elapsed_ms: u64,
) -> Result<ReturnStep, String> {
    let step = |&vm: &VmId| {
        if !view.vms.get(&vm).is_some_and(VmView::is_desired_on) || running_attempt(view, vm).is_some() {
            return missing_replica(view, [vm])
                .filter(|_| !force)
                .map_or(Ok(ReturnStep::Return(vm)), Err);
        }
        let status = visible::vm(view, heartbeat_ages, vm);
        if status.state == VmState::Failed || elapsed_ms >= START_TIMEOUT_MS {
            return Ok(ReturnStep::ReportNotStarted(vm));
        }
        Err(format!("VM {} is not running yet: {}", view.vm_name(vm), status.reason))
    };
    vms.iter()
        .map(step)
        .min_by_key(Result::is_err)
        .unwrap_or(Err(String::new()))
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::ObservedState;

    use super::*;
    use crate::samples::{Cluster, vm_id};

    #[test]
    fn a_vm_that_lacks_its_replica_or_does_not_start_holds_up_only_itself() {
        let [degraded, starting, healthy] = [1, 2, 3].map(vm_id);
        let mut cluster = Cluster::with_hosts(2);
        for (vm, replicas, state) in [
            (1, 2, ObservedState::Running),
            (2, 1, ObservedState::Stopped),
            (3, 1, ObservedState::Running),
        ] {
            cluster = cluster
                .with_custom_vm(vm, |it| it.replicas = replicas)
                .with_placement(vm, 1)
                .with_vm_state(vm, state);
        }
        let next = |vms: &[VmId], force, ms| next_return_step(&cluster.view, &cluster.heard, vms, force, ms);
        assert_eq!(
            next(&[degraded, starting, healthy], false, 0),
            Ok(ReturnStep::Return(healthy))
        );
        assert!(
            next(&[degraded, starting], false, 0)
                .unwrap_err()
                .contains("not in sync")
        );
        assert_eq!(next(&[starting, degraded], true, 0), Ok(ReturnStep::Return(degraded)));
        assert_eq!(
            next(&[degraded, starting], false, START_TIMEOUT_MS),
            Ok(ReturnStep::ReportNotStarted(starting))
        );
    }
}
