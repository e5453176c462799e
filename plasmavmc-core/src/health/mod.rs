//! Compares what was asked for with what is, and lists the differences. The status, `doctor`, alerts, metrics and the
//! web page all show this list.
//!
//! ```text
//!   planned ---+
//!              +-- no progress for its delay --> needs a person -- its delay has passed --> alert
//!   healing ---+
//! ```
//! A VM is judged by the result, so a cause that nobody has foreseen is listed, too: as in progress, until that has
//! lasted too long.
//!
//! Must never: leave out a VM that should execute and does not; name a cause that no rule and no host has reported.

mod history;
mod hosts;
mod power;
mod probes;

use plasmavmc_types::{HaPolicy, Operation, OperationState, Task, VmId};

use crate::failover::ha::MIN_VOTERS;
use crate::failover::protection::{self, CapacityShortfall};
use crate::problem::{BySubject, LONG_DELAY_MS, RETRY_DELAY_MS};
use crate::replicas::ReplicaSet;
use crate::replicas::record::check_allowed_hosts;
use crate::view::{ClusterView, HeartbeatAges};
use crate::vms::visible::{format_duration, is_off};

pub use crate::problem::{Cause, Goal, Kind, Problem, Subject};
pub use history::{History, UsedDelay};
pub use probes::{NOT_FOLLOWING, ProbeAnswer, ProbeSchedule, Probes};

/// An operation that has bytes left to transfer counts as stalled if it reports nothing for this long.
const STALLED_AFTER_MS: u64 = 30 * 60_000;
/// The same for a step that shows no total, such as a prune. It may be silent for hours although it works.
const SILENT_STEP_HOURS: u64 = 6;

/// All current problems. `voters` is the number of voting members of the store, and `now_ms` the wall clock.
pub fn problems(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    voters: usize,
    probes: &Probes,
    now_ms: u64,
) -> BySubject<Problem> {
    let mut found = crate::backups::problems(view, now_ms);
    found.extend(crate::snapshots::problems(view));
    found.extend(crate::snapshots::space::problems(view, |key| is_open(view, key)));
    found.extend(crate::replicas::damage::problems(view, now_ms));
    found.extend(crate::devices::problems(view));
    found.extend(crate::certificate::problems(view, now_ms));
    found.extend(crate::access::totp::problems(view));
    found.extend(crate::ports::problems(view, heartbeat_ages));
    found.extend(view.unfinished_operations().filter_map(|it| stall_problem(it, now_ms)));
    let mut settings = view.alerts.values();
    if settings.any(|alerts| !alerts.value.heartbeat_problem.is_empty()) {
        let text = "the heartbeat does not reach the outside monitor: the alert settings show why".to_owned();
        found.insert("heartbeat".to_owned(), Problem::with_delay(LONG_DELAY_MS, text));
    }
    found.extend(hosts::problems(view, heartbeat_ages, probes, now_ms));
    let shutdown = hosts::cluster_shutdown(view, heartbeat_ages);
    let mut add = |key: String, vm: VmId, goal: Goal, problem: Problem| {
        let text = format!("VM {} {}", view.vm_name(vm), problem.text);
        let problem = match shutdown {
            Some(_) if problem.cause != Cause::Failed => Problem::new(Kind::Planned, Cause::Maintenance, text),
            _ => Problem { text, ..problem },
        };
        // The drill tells that to the person who runs it.
        let problem = match view.vm_record(vm).is_some_and(crate::backups::is_drill_vm) {
            true => problem.after(crate::problem::PLANNED_DELAY_MS),
            false => problem,
        };
        found.insert(key, problem.about(Subject::Vm(vm), goal));
    };
    let down = power::problems(view, heartbeat_ages, now_ms);
    let shortfalls = protection::capacity_shortfalls(view, heartbeat_ages);
    for vm in view.vms.keys().copied() {
        let key = format!("protection {vm}");
        // A VM that is down has a graver problem. An alert that was sent must not count as resolved for that.
        if (!down.contains_key(&vm) || is_open(view, &key))
            && let Some(problem) = protection_problem(view, vm, voters, &shortfalls)
        {
            let text = format!("is not protected against a host failure: {}", problem.text);
            add(key, vm, Goal::Protected, Problem { text, ..problem });
        }
        if let Some(problem) = redundancy_problem(view, vm) {
            add(format!("redundancy {vm}"), vm, Goal::Other, problem);
        }
        if let Some(text) = crate::plan::kept_disks_obstacle(view, heartbeat_ages, vm) {
            let remedy = "It takes them over by itself once that is resolved";
            let problem = Problem::needs_person(Cause::NoHostFits, text, remedy).after(RETRY_DELAY_MS);
            add(format!("kept disks {vm}"), vm, Goal::Other, problem);
        }
    }
    for (vm, problem) in down {
        add(format!("power {vm}"), vm, Goal::Power, problem);
    }
    found
}

/// Whether an alert was sent for this key, and not resolved since.
fn is_open(view: &ClusterView, key: &str) -> bool {
    view.alerts.values().any(|alerts| alerts.value.open.contains_key(key))
}

/// A lifecycle operation has a short deadline, and a workflow only waits for others.
fn stall_problem(operation: &Operation, now_ms: u64) -> Option<(String, Problem)> {
    let is_transferring = operation.progress.done_bytes < operation.progress.total_bytes;
    let silent_ms = now_ms.saturating_sub(operation.updated_at_ms);
    if matches!(operation.task, Task::Lifecycle { .. } | Task::Workflow(_)) || silent_ms < STALLED_AFTER_MS {
        return None;
    }
    let (id, title, delay) = (operation.id, operation.title(), format_duration(STALLED_AFTER_MS));
    let text = if is_transferring {
        format!("the {title} has made no progress for more than {delay}")
    } else if operation.state == OperationState::Running && silent_ms >= SILENT_STEP_HOURS * 3_600_000 {
        format!("the {title} has reported no progress for more than {SILENT_STEP_HOURS} hours, and may be stuck")
    } else {
        return None;
    };
    let remedy = format!("Check the storage and the network that it uses, or cancel operation {id}");
    let problem = Problem::needs_person(Cause::Reported, text, remedy)
        .about(operation.vm().map_or(Subject::Cluster, Subject::Vm), Goal::Other)
        .since(Some(operation.updated_at_ms));
    Some((format!("operation {id}"), problem))
}

/// The VM is protected, but by fewer replicas than it asks for.
fn redundancy_problem(view: &ClusterView, vm: VmId) -> Option<Problem> {
    let spec = view.vm_record(vm).filter(|record| !record.is_deleted())?.spec();
    let missing = ReplicaSet::for_vm(view, vm)?.missing_redundancy()?;
    let text = match check_allowed_hosts(spec) {
        Some(why) => format!("lacks a replica: {missing}, because {why}"),
        None => format!("lacks a replica: {missing}. Each needs an online host with its pools"),
    };
    Some(Problem::with_delay(LONG_DELAY_MS, text))
}

fn protection_problem(
    view: &ClusterView,
    vm: VmId,
    voters: usize,
    shortfalls: &[CapacityShortfall],
) -> Option<Problem> {
    let spec = view.vm_record(vm).filter(|record| !record.is_deleted())?.spec();
    if let Some(gap) = protection::replica_gap(view, vm) {
        return Some(gap);
    }
    // `auto` asks for HA where the cluster is large enough for it.
    if spec.ha == HaPolicy::Off || spec.ha == HaPolicy::Auto && voters < MIN_VOTERS || is_off(view.vms.get(&vm)?) {
        return None;
    }
    protection::lease_gap(view, vm, voters).or_else(|| {
        let why = shortfalls.iter().find_map(|loss| loss.unplaceable.get(&vm))?;
        let mut others = view.hosts.keys().filter(|host| why.hosts.contains(host));
        Some(
            match others.any(|host| protection::planned_absence(view, *host).is_some()) {
                true => Problem::new(Kind::Planned, Cause::Maintenance, why.text.clone()),
                false => {
                    let remedy = "Make one of these hosts fit, or set ha to off for this VM to accept the risk";
                    Problem::needs_person(Cause::NoFailoverTarget, why.text.clone(), remedy).after(RETRY_DELAY_MS)
                }
            },
        )
    })
}

#[cfg(test)]
mod tests;
