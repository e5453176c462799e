//! The upgrade of one host.
//!
//! ```text
//!   check the cluster --> [drain] --> install --> [return the VMs] --> wait for the replicas --> done
//! ```
//! Must never: begin with a host before the cluster has recovered from the last one.

use plasmavmc_types::{
    AttemptId, DesiredPower, HostId, HostMode, HostRecord, HostUpgrade, ObservedState, UpgradePhase, UpgradeProgress,
    VmId, VmRecord, VmState,
};

use crate::replicas::{MIN_REPLICAS, ReplicaSet};
use crate::view::{ClusterView, HeartbeatAges};
use crate::vms::visible;

fn has_synced_replica(view: &ClusterView, vm: VmId) -> bool {
    ReplicaSet::for_vm(view, vm)
        .is_some_and(|known| view.hosts.keys().filter(|host| known.is_in_sync(**host)).count() >= MIN_REPLICAS)
}

/// `None`: somebody has stopped or deleted the VM.
fn record_if_desired_on(view: &ClusterView, vm: VmId) -> Option<&VmRecord> {
    let record = &view.vms.get(&vm)?.record.as_ref()?.value;
    (record.power() == DesiredPower::On && !record.is_deleted()).then_some(record)
}

/// Returns the host and the attempt of a VM that has a QEMU.
pub fn running_attempt(view: &ClusterView, vm: VmId) -> Option<(HostId, AttemptId)> {
    let known = view.vms.get(&vm)?;
    let status = &known.current_status()?.value;
    matches!(status.state, ObservedState::Running | ObservedState::Paused { .. })
        .then_some((known.placement.as_ref()?.value.host, status.attempt))
}

/// Names the first of these VMs whose replica is not in sync.
pub fn missing_replica(view: &ClusterView, vms: impl IntoIterator<Item = VmId>) -> Option<String> {
    let mut records = vms.into_iter().filter_map(|vm| record_if_desired_on(view, vm));
    let record = records.find(|record| record.spec().replicas > 1 && !has_synced_replica(view, record.id()))?;
    Some(format!("the replica of VM {} is not in sync", record.spec().name))
}

/// What would break if the host did not come back. `others` of the `voters` are online without it. Two hosts without a
/// witness can never tolerate a failure, so their quorum is ignored.
pub fn host_loss_risk(
    view: &ClusterView,
    voters: usize,
    others: usize,
    vms: impl Iterator<Item = VmId>,
) -> Option<String> {
    if others * 2 <= voters && voters > 2 {
        return Some("the cluster would have no quorum without this host".to_owned());
    }
    missing_replica(view, vms.filter(|vm| running_attempt(view, *vm).is_some()))
}

/// The VMs that are on this host, or have an in-sync replica there.
pub fn dependent_vms(view: &ClusterView, host: HostId) -> impl Iterator<Item = VmId> {
    let has_replica = move |vm| ReplicaSet::for_vm(view, vm).is_some_and(|it| it.is_in_sync(host));
    view.vms
        .iter()
        .filter(move |(id, vm)| vm.host() == Some(host) || has_replica(**id))
        .map(|(id, _)| *id)
}

/// Describes a guest that did not keep running during the installation.
pub fn disrupted_guest(view: &ClusterView, heartbeat_ages: &HeartbeatAges, upgrade: &HostUpgrade) -> Option<String> {
    upgrade.progress.guests.iter().find_map(|(vm, attempt)| {
        let name = &record_if_desired_on(view, *vm)?.spec().name;
        let status = visible::vm(view, heartbeat_ages, *vm);
        if !matches!(status.state, VmState::Running | VmState::Paused) {
            return Some(format!("VM {name} is not running: {}", status.reason));
        }
        (running_attempt(view, *vm) != Some((upgrade.host, *attempt)))
            .then(|| format!("VM {name} was restarted or moved during the upgrade"))
    })
}

/// Returns the host to service. A shutdown that was requested meanwhile stays, because a UPS may have asked for it, and
/// so does maintenance mode.
pub fn end_drain(record: &HostRecord) -> HostRecord {
    match record.mode() {
        HostMode::Draining => record.with_mode(HostMode::Active).with_parallel_migrations(0),
        HostMode::Active | HostMode::Maintenance => record.clone(),
    }
}

/// Returns the progress after a phase.
pub fn progress_after_phase(view: &ClusterView, upgrade: &HostUpgrade) -> UpgradeProgress {
    let mut next = upgrade.progress.clone();
    let guests = view.vms.keys().filter_map(|vm| {
        let (host, attempt) = running_attempt(view, *vm)?;
        (host == upgrade.host).then_some((*vm, attempt))
    });
    next.guests = guests.collect();
    let drained = view
        .host_record(upgrade.host)
        .filter(|it| upgrade.drain && !it.is_witness());
    let mode = drained.map(HostRecord::mode);
    if next.phase == UpgradePhase::Check {
        next.evacuated = (mode == Some(HostMode::Active)).then(|| next.guests.iter().map(|(vm, _)| *vm).collect());
        next.protected = view
            .vms
            .keys()
            .copied()
            .filter(|vm| has_synced_replica(view, *vm))
            .collect();
    }
    next.phase = match (next.phase, next.evacuated.is_some()) {
        (UpgradePhase::Check, true) => UpgradePhase::Drain,
        // Somebody else has begun this drain, so the host stays drained. Its VMs may still be on their way.
        (UpgradePhase::Check, false) if mode == Some(HostMode::Draining) => UpgradePhase::Drain,
        (UpgradePhase::Check | UpgradePhase::Drain, _) => UpgradePhase::Install,
        (UpgradePhase::Install, true) => UpgradePhase::Return,
        (UpgradePhase::Install | UpgradePhase::Return, _) => UpgradePhase::Resync,
        (UpgradePhase::Resync | UpgradePhase::Done, _) => {
            return UpgradeProgress {
                phase: UpgradePhase::Done,
                ..UpgradeProgress::default()
            };
        }
    };
    next
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::DeparturePolicy;

    use super::*;
    use crate::samples::{Cluster, host_id};

    #[test]
    fn a_drain_that_has_begun_earlier_is_awaited_but_not_ended() {
        use UpgradePhase::{Done, Drain, Install, Resync, Return};
        for (mode, drain, expected) in [
            (HostMode::Active, true, &[Drain, Install, Return, Resync, Done][..]),
            (HostMode::Draining, true, &[Drain, Install, Resync, Done]),
            (HostMode::Draining, false, &[Install, Resync, Done]),
            (HostMode::Maintenance, true, &[Install, Resync, Done]),
        ] {
            let view = Cluster::with_hosts(3).with_host_mode(1, mode).view;
            let mut upgrade = HostUpgrade {
                host: host_id(1),
                sha256: String::new(),
                version: "1.1".to_owned(),
                drain,
                force: false,
                progress: UpgradeProgress::default(),
            };
            for phase in expected {
                upgrade.progress = progress_after_phase(&view, &upgrade);
                assert_eq!(upgrade.progress.phase, *phase, "{mode:?}, {drain}");
            }
        }
    }

    #[test]
    fn the_end_of_a_drain_keeps_a_shutdown_and_maintenance_mode() {
        let ended = |mode| {
            let cluster = Cluster::with_hosts(3).with_host_mode(1, mode);
            let cluster = cluster.with_departing_host(1, DeparturePolicy::Move, 1);
            end_drain(cluster.view.host_record(host_id(1)).unwrap())
        };
        assert_eq!(ended(HostMode::Draining).mode(), HostMode::Active);
        assert!(ended(HostMode::Draining).departure().is_some());
        assert_eq!(ended(HostMode::Maintenance).mode(), HostMode::Maintenance);
    }
}
