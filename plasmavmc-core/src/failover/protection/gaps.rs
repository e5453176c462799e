//! Why a VM is not protected: it lacks a replica that could run it, or a lease.
//!
//! The texts are clauses about the VM.

use plasmavmc_types::{HostId, HostMode, ReplicaState, VmId, VmName, WorkAction};

use super::would_fail_over;
use crate::failover::ha::{LeaseDecision, decide_lease, default_replica_obstacle};
use crate::problem::{Cause, Kind, Problem, RETRY_DELAY_MS};
use crate::replicas::{ReplicaSet, leader};
use crate::view::ClusterView;
use crate::vms::visible::{is_confirmed_stopped, is_fenced, is_off};

/// What a host does if it is out of service on request. Completes a sentence that begins with the host.
pub(crate) fn planned_absence(view: &ClusterView, host: HostId) -> Option<&'static str> {
    let record = view.host_record(host)?;
    // After a shutdown of the cluster, every host is expected back.
    let departure = view.departure(host);
    let departs = departure.is_some_and(|it| it.stage_ms == 0 || !is_fenced(view, host));
    if (departs || record.is_witness()) && is_rebooting(view, host) {
        return Some("is rebooting");
    }
    match record.mode() {
        _ if departs && is_fenced(view, host) => Some("was shut down"),
        _ if departs => Some("is shutting down"),
        HostMode::Active => None,
        HostMode::Draining => Some("is being drained"),
        HostMode::Maintenance => Some("is in maintenance"),
    }
}

fn is_rebooting(view: &ClusterView, host: HostId) -> bool {
    let workflows = view.unfinished_operations().filter_map(|it| it.workflow());
    workflows.flat_map(|workflow| &workflow.items).any(|item| {
        matches!(&item.action, WorkAction::HostPower(power)
            if power.is_reboot && power.boot.host == host && power.guests.is_some() && !item.state.is_finished())
    })
}

/// The warning with which a host reports the last error of the replication of a VM.
pub fn replication_warning(view: &ClusterView, vm: VmId, error: &str) -> String {
    format!("VM {}: {error}", view.vm_name(vm))
}

/// The reverse of [`replication_warning`].
pub(crate) fn parse_replication_warning<'a>(view: &ClusterView, warning: &'a str) -> Option<(VmId, &'a str)> {
    let (name, error) = warning.strip_prefix("VM ")?.split_once(": ")?;
    Some((view.names.get(&VmName::new(name).ok()?)?.value, error))
}

/// How the primary's error begins if the resync of the replica on this host has failed.
pub fn sync_failure_prefix(host_name: &str) -> String {
    format!("the replica on host {host_name} cannot sync: ")
}

/// How the primary's error ends once a retry has failed after a long run. The bytes that the next one sends are no progress.
pub const REPEATED_SYNC_FAILURE: &str = ". A long retry has failed, too";

/// Whether this host, or the primary, reports that it cannot receive the disks.
pub(crate) fn cannot_receive(set: &ReplicaSet<'_>, host: HostId) -> bool {
    let prefix = sync_failure_prefix(&set.view.host_name(host));
    let error_of = |host| reported_error(set.view, set.vm, host);
    error_of(host).is_some() || error_of(set.primary()).is_some_and(|error| error.contains(&prefix))
}

/// The host of a VM that executes, or may execute, if the cluster has another host.
pub(super) fn host_with_peers(view: &ClusterView, vm: VmId) -> Option<HostId> {
    let known = view.vms.get(&vm)?;
    let has_peers = view.host_records().filter(|host| !host.is_witness()).nth(1).is_some();
    let may_execute = known.current_status().is_some() && !is_confirmed_stopped(known);
    known.host().filter(|_| has_peers && may_execute)
}

/// Why a VM that executes, or may execute, is not leased.
pub(crate) fn lease_gap(view: &ClusterView, vm: VmId, voters: usize) -> Option<Problem> {
    if would_fail_over(view, vm) {
        return None;
    }
    let (host, record) = (host_with_peers(view, vm)?, view.vm_record(vm)?);
    let why = match decide_lease(view, host, record, voters) {
        LeaseDecision::Deferred(why) | LeaseDecision::Ineligible(why) => why,
        LeaseDecision::Leased => {
            let text = "its host is about to activate HA";
            return Some(Problem::new(Kind::Healing, Cause::InProgress, text));
        }
    };
    if view.outlives_quorum(host) || view.vms.get(&vm)?.is_switching_pools() {
        return Some(Problem::new(Kind::Planned, Cause::Maintenance, why));
    }
    let remedy = match default_replica_obstacle(view, record.spec(), voters) {
        Some(why) if record.spec().raw_disks().next().is_some() => {
            format!("It needs a replica, but {why}. Or set ha to off to accept the risk")
        }
        Some(why) => {
            format!("It needs a replica, but {why}. Set replicas to 2 anyway, or set ha to off to accept the risk")
        }
        None => "Change that, or set ha to off for this VM to accept the risk".to_owned(),
    };
    Some(Problem::needs_person(Cause::NotEligible, why, remedy).after(RETRY_DELAY_MS))
}

/// Why a VM that is to have a replica has none that could run it. The VM may be off.
pub fn replica_gap(view: &ClusterView, vm: VmId) -> Option<Problem> {
    let known = view.vms.get(&vm)?;
    view.vm_record(vm).filter(|record| record.spec().is_replicated())?;
    let Some(set) = ReplicaSet::for_vm(view, vm) else {
        let problem = match known.host().and_then(|host| reported_error(view, vm, host)) {
            Some(error) => failed_sync(error),
            None => Problem::new(Kind::Healing, Cause::InProgress, "it has no replica yet")
                .with_remedy("If that lasts, start or restart the VM"),
        };
        return known.has_volumes().then_some(problem);
    };
    let primary = set.primary();
    let is_primary_away = is_off(known) && !set.has_open_session(primary);
    let candidates = leader::promotion_candidates(&set);
    // Such a VM moves at once if it can. Until then, the candidate has its only copy.
    if let Some(only) = candidates.first().filter(|_| is_off(known) && !set.is_member(primary)) {
        let (own, other) = (view.host_name(primary), view.host_name(*only));
        let text = format!("its host {own} has lost its replica, and it has not moved to {other}, which has the data");
        let remedy = "Make sure that an active, online host is allowed by its placement rules";
        return Some(Problem::needs_person(Cause::NoReplicaHost, text, remedy).after(RETRY_DELAY_MS));
    }
    if !is_primary_away && candidates.iter().any(|host| planned_absence(view, *host).is_none()) {
        return None;
    }
    let replicas = set.replicas.value.replicas.iter();
    let usable = replicas.filter(|(host, replica)| **host != primary && replica.state != ReplicaState::Diverged);
    let holders: Vec<HostId> = match is_primary_away {
        true => vec![primary],
        false => usable.map(|(host, _)| *host).collect(),
    };
    let left_at_ms = holders.iter().filter_map(|host| Some(set.replica(*host)?.left_at_ms));
    let problem = planned_gap(&set, &holders).unwrap_or_else(|| unplanned_gap(&set, &holders));
    Some(problem.since(left_at_ms.max()))
}

fn planned_gap(set: &ReplicaSet<'_>, holders: &[HostId]) -> Option<Problem> {
    let (view, vm) = (set.view, set.view.vms.get(&set.vm)?);
    let planned = |text: String| Problem::new(Kind::Planned, Cause::Maintenance, text);
    let progress = vm.restore_points.as_ref().map_or(0, |points| points.revision);
    if vm.live_restore().is_some() {
        return Some(planned("the replica syncs after the live restore".to_owned()).with_progress(progress));
    }
    if vm.is_switching_pools() {
        return Some(planned("its disks are being moved to another pool".to_owned()).with_progress(progress));
    }
    if view.outlives_quorum(set.primary()) {
        return Some(planned("a host shutdown is about to end the quorum".to_owned()));
    }
    let absence = |host: &HostId| Some((view.host_name(*host), planned_absence(view, *host)?));
    let (name, what) = holders.iter().find_map(absence)?;
    // A replacement may fail while the old replica is still there.
    let text = format!("its replica is on {name}, which {what}");
    let error = holders
        .iter()
        .any(|host| absence(host).is_none())
        .then(|| last_error(set));
    error
        .flatten()
        .is_none()
        .then(|| planned(text).with_progress(sent_bytes(set)))
}

fn unplanned_gap(set: &ReplicaSet<'_>, holders: &[HostId]) -> Problem {
    let view = set.view;
    if let Some(problem) = lost_data(set) {
        return problem;
    }
    let Some(first) = holders.first() else {
        let remedy = "A replica needs an active, online host that has the VM's pools and networks, and that its \
                      placement rules allow";
        let problem = Problem::needs_person(Cause::NoReplicaHost, "no other host holds a replica", remedy);
        return problem.after(RETRY_DELAY_MS);
    };
    let Some(host) = holders.iter().copied().find(|host| set.has_open_session(*host)) else {
        let text = format!("the replica is on {}, which is offline", view.host_name(*first));
        return Problem::new(Kind::Healing, Cause::ReplicaOffline, text).with_remedy("Bring that host back");
    };
    sync_problem(set, host)
}

/// No resync ends without a source that can be read.
fn lost_data(set: &ReplicaSet<'_>) -> Option<Problem> {
    let text = "its up-to-date replicas are lost or damaged";
    let remedy = "Recover the VM from an older replica, or restore a backup";
    (!set.has_readable_member()).then(|| Problem::needs_person(Cause::ReplicaDamaged, text, remedy))
}

/// Why the replica on an online host cannot run the VM yet.
pub(crate) fn sync_problem(set: &ReplicaSet<'_>, host: HostId) -> Problem {
    let name = set.view.host_name(host);
    let problem = if let Some(problem) = lost_data(set) {
        problem
    } else if let Some(error) = last_error(set) {
        if error.contains(REPEATED_SYNC_FAILURE) {
            return failed_sync(error);
        }
        failed_sync(error)
    } else if set.would_spread_damage(host, |other| set.has_open_session(other)) {
        let text = format!("its own disks are damaged, so they are not copied to {name}");
        Problem::needs_person(Cause::ReplicaDamaged, text, "Scrub the VM, or restore a backup")
    } else if set.is_damaged(host) {
        Problem::new(
            Kind::Healing,
            Cause::ReplicaDamaged,
            format!("the replica on {name} is damaged"),
        )
    } else {
        Problem::new(
            Kind::Healing,
            Cause::Resyncing,
            format!("the replica on {name} is not in sync yet"),
        )
    };
    problem.with_progress(sent_bytes(set))
}

fn failed_sync(error: String) -> Problem {
    let remedy = "Fix the reported error. The replica then syncs by itself";
    Problem::needs_person(Cause::ResyncFailed, error, remedy).after(RETRY_DELAY_MS)
}

/// What the online hosts of the replicas report, the primary first.
fn last_error(set: &ReplicaSet<'_>) -> Option<String> {
    let mut hosts = [set.primary()]
        .into_iter()
        .chain(set.replicas.value.replicas.keys().copied());
    hosts.find_map(|host| reported_error(set.view, set.vm, host))
}

/// What a host reports about the replication of a VM, if it is online.
fn reported_error(view: &ClusterView, vm: VmId, host: HostId) -> Option<String> {
    view.open_session_epoch(host)?;
    let warnings = &view.hosts.get(&host)?.heartbeat.as_ref()?.value.facts.warnings;
    let mut errors = warnings.iter().filter_map(|it| parse_replication_warning(view, it));
    let (_, error) = errors.find(|(about, _)| *about == vm)?;
    Some(format!("{} reports: {error}", view.host_name(host)))
}

fn sent_bytes(set: &ReplicaSet<'_>) -> u64 {
    let points = set.view.vms.get(&set.vm).and_then(|vm| vm.restore_points.as_ref());
    points.and_then(|it| it.value.resync).map_or(0, |it| it.sent_bytes)
}
