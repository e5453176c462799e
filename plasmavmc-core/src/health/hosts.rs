//! Whether each host is in service, and what it reports about itself and its pools.

use plasmavmc_types::{HostId, HostInfo};

use super::probes::MAX_CLOCK_SKEW_MS;
use super::{Probes, is_open};
use crate::failover::history;
use crate::failover::liveness::late_wait_left_ms;
use crate::failover::protection::{parse_replication_warning, planned_absence, replica_gap};
use crate::operations::shutdown::pending_reboot;
use crate::problem::{BySubject, Cause, Goal, Kind, LONG_DELAY_MS, Problem, SHORT_DELAY_MS, Subject};
use crate::replicas::join_with_and;
use crate::view::{ClusterView, HeartbeatAges};
use crate::vms::visible::{self, HostState, is_host_loss_unconfirmed};

/// Hysteresis: a pool is low on space below the first percentage free, until it reaches the second.
const LOW_SPACE_PERCENT: [u64; 2] = [15, 18];
/// Nothing is stored about a reboot of a witness that its own administrator has begun.
const WITNESS_DELAY_MS: u64 = 130_000;
/// A host that is out of service on request may stay so. Its VMs have problems of their own.
const NO_ALERT: u64 = u64::MAX;

pub(super) fn problems(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    probes: &Probes,
    now_ms: u64,
) -> BySubject<Problem> {
    let mut found = BySubject::new();
    if let Some(text) = cluster_shutdown(view, heartbeat_ages) {
        let problem = Problem::new(Kind::Planned, Cause::Maintenance, text).after(NO_ALERT);
        found.insert("shutdown".to_owned(), problem.about(Subject::Cluster, Goal::Online));
    }
    found.extend(clock_problem(view, probes).map(|problem| ("clocks".to_owned(), problem)));
    for (id, host) in view.hosts.iter().filter(|(_, host)| host.record.is_some()) {
        if let Some(problem) = absence(view, heartbeat_ages, probes, *id, now_ms) {
            let key = format!("host {}", view.host_name(*id));
            found.insert(key, problem.about(Subject::Host(*id), Goal::Online));
        }
        if let Some(heartbeat) = &host.heartbeat {
            found.extend(pool_problems(view, *id, &heartbeat.value.facts));
            found.extend(warnings(view, *id, &heartbeat.value.facts));
        }
    }
    found
}

/// Says so while the whole cluster shuts down, and while its hosts boot after that.
pub(super) fn cluster_shutdown(view: &ClusterView, heartbeat_ages: &HeartbeatAges) -> Option<&'static str> {
    let hosts = || view.hosts.keys().copied();
    hosts().find(|host| is_in_cluster_shutdown(view, heartbeat_ages, *host))?;
    let is_back = |host| view.departure(host).is_none() && view.open_session_epoch(host).is_some();
    Some(match hosts().any(is_back) {
        true => "the cluster is starting after a shutdown",
        false => "the cluster is shutting down",
    })
}

fn is_in_cluster_shutdown(view: &ClusterView, heartbeat_ages: &HeartbeatAges, host: HostId) -> bool {
    view.departure(host).is_some_and(|it| it.stage_ms > 0) && heartbeat_ages.silent_ms(host) < LONG_DELAY_MS
}

fn absence(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    probes: &Probes,
    id: HostId,
    now_ms: u64,
) -> Option<Problem> {
    let (name, status) = (view.host_name(id), visible::host(view, heartbeat_ages, id));
    let since_ms = status.heartbeat_age_ms.map(|age_ms| now_ms.saturating_sub(age_ms));
    let offline = format!("host {name} is offline");
    let planned = planned_absence(view, id).map(|what| {
        let problem = |what: &str| Problem::new(Kind::Planned, Cause::Maintenance, format!("host {name} {what}"));
        match pending_reboot(view, id).is_some() {
            // The delay begins with the reboot, however long the host was in maintenance before.
            true => problem("is rebooting").with_progress(1),
            false => problem(what).after(NO_ALERT),
        }
    });
    let problem = match (status.state, probes.refusals.get(&id)) {
        (HostState::Witness, _) if probes.unreachable.contains(&id) => planned.unwrap_or_else(|| {
            let text = format!("witness {name} is offline: the loss of another member may end the quorum");
            Problem::needs_person(Cause::HostOffline, text, "Check its power and its network").after(WITNESS_DELAY_MS)
        }),
        (HostState::Witness, Some(why)) => {
            let text = format!("witness {name} is running, but cannot vote: {why}");
            Problem::new(Kind::NeedsPerson, Cause::HostRefused, text).after(WITNESS_DELAY_MS)
        }
        (HostState::Witness, None) => return None,
        (HostState::Alive, _) if view.departure(id).is_some_and(|it| it.until_ms < now_ms) => {
            let text = format!("host {name} was to shut down, but is still on and runs no VMs");
            Problem::new(Kind::Healing, Cause::Maintenance, text).with_remedy("Power it off, or activate it")
        }
        (HostState::Silent | HostState::Fenced | HostState::New, Some(why)) => {
            let text = format!("host {name} is running, but cannot manage VMs: {why}");
            Problem::new(Kind::NeedsPerson, Cause::HostRefused, text)
        }
        _ if is_in_cluster_shutdown(view, heartbeat_ages, id) => return None,
        (HostState::Silent, None) if let Some(left_ms) = late_wait_left_ms(view, heartbeat_ages, id) => {
            late_after_gap(&name, left_ms).since(since_ms)
        }
        (HostState::Alive, _) if planned.is_none() && heartbeat_ages.is_late(id, &view.timings()) => {
            // The delay of the alert begins when the host counts as silent.
            let problem = Problem::new(Kind::Healing, Cause::HostOffline, offline);
            problem.with_progress(1).since(since_ms)
        }
        (HostState::Alive, _) => planned?,
        (HostState::New, _) => Problem::new(
            Kind::Healing,
            Cause::InProgress,
            format!("host {name} {}", status.reason),
        ),
        _ if is_host_loss_unconfirmed(view, id) => {
            let text = format!("host {name} was {}", status.reason);
            Problem::new(Kind::NeedsPerson, Cause::HostOffline, text)
        }
        _ if status.is_planned_offline() => planned?,
        _ => {
            let remedy = format!(
                "{}Check the power and the network of {name}, and that plasmavmc-server runs there. \
                 If {name} is gone for good, remove it from the cluster",
                failovers_text(view, id)
            );
            Problem::needs_person(Cause::HostOffline, offline, remedy).since(since_ms)
        }
    };
    Some(problem)
}

fn late_after_gap(name: &str, left_ms: u64) -> Problem {
    let left_s = left_ms.div_ceil(1000);
    let text = format!(
        "host {name} is not back since the network was down. Its HA VMs fail over unless it is within {left_s} s"
    );
    Problem::new(Kind::Healing, Cause::HostOffline, text)
}

/// A sentence about the VMs that have left a host, if any have.
fn failovers_text(view: &ClusterView, host: HostId) -> String {
    const MAX_NAMED: usize = 5;
    let vms = history::failed_over_from(view, host);
    let mut names = Vec::from_iter(vms.iter().take(MAX_NAMED).map(|vm| format!("VM {}", view.vm_name(*vm))));
    names.extend((vms.len() > MAX_NAMED).then(|| format!("{} more", vms.len() - MAX_NAMED)));
    match vms.len() {
        0 => String::new(),
        1 => format!("{} has failed over to another host. ", names.concat()),
        _ => format!("{} have failed over to other hosts. ", join_with_and(&names)),
    }
}

fn clock_problem(view: &ClusterView, probes: &Probes) -> Option<Problem> {
    let offsets = || probes.clock_offsets_ms.iter().map(|(host, ms)| (*ms, *host));
    let ((least_ms, behind), (most_ms, ahead)) = (offsets().min()?, offsets().max()?);
    let skew_ms = Some(most_ms.abs_diff(least_ms)).filter(|skew_ms| *skew_ms > MAX_CLOCK_SKEW_MS)?;
    let (ahead, behind, skew_s) = (view.host_name(ahead), view.host_name(behind), skew_ms / 1000);
    let text = format!("the clock of host {ahead} is {skew_s} s ahead of that of {behind}");
    Some(Problem::with_delay(LONG_DELAY_MS, text).with_remedy("Check their time synchronization"))
}

/// The warnings of an online host, except those that are the cause of another problem.
fn warnings(view: &ClusterView, id: HostId, facts: &HostInfo) -> Vec<(String, Problem)> {
    if view.open_session_epoch(id).is_none() {
        return Vec::new();
    }
    let is_listed = |warning: &str| {
        let mut pools = facts.absent_pools.iter().filter_map(|pool| facts.pool_problem(pool));
        let is_gap = |(vm, error)| replica_gap(view, vm).is_some_and(|gap| gap.text.ends_with::<&str>(error));
        pools.any(|why| warning.ends_with(why)) || parse_replication_warning(view, warning).is_some_and(is_gap)
    };
    let name = view.host_name(id);
    let mut counts = BySubject::<usize>::new();
    let problem = |warning: &String| {
        // The numbers in a warning, and the details after its first sentence, change while it lasts. Several warnings
        // may differ in nothing else.
        let sentence = warning.split(". ").next().unwrap_or_default();
        let words: String = sentence.chars().filter(|it| !it.is_ascii_digit()).collect();
        let count = counts.entry(words.clone()).or_default();
        *count += 1;
        let problem = Problem::with_delay(LONG_DELAY_MS, format!("host {name}: {warning}"));
        (
            format!("warning {name} {words} {count}"),
            problem.about(Subject::Host(id), Goal::Other),
        )
    };
    facts.warnings.iter().filter(|it| !is_listed(it)).map(problem).collect()
}

/// All hosts of a remote pool report the same space and health, so these have one key.
fn pool_problems(view: &ClusterView, id: HostId, facts: &HostInfo) -> Vec<(String, Problem)> {
    let (host, is_online) = (view.host_name(id), view.open_session_epoch(id).is_some());
    let mut found = Vec::new();
    let mut add = |key: String, text: String, cause: Cause| {
        let remedy = match cause {
            Cause::LowSpace => {
                "Delete snapshots, images or volumes that you no longer need, move disks away, or enlarge it"
            }
            _ => "",
        };
        found.push((
            key,
            Problem::with_delay(SHORT_DELAY_MS, text)
                .because(cause)
                .with_remedy(remedy),
        ));
    };
    for (pool, info) in &facts.pool_places {
        let key = match view.remote_storage(pool) {
            Some(_) if !is_online => continue,
            Some(_) => format!("pool {pool}"),
            None => format!("pool {pool} on {host}"),
        };
        if let Some(health) = info.health.as_ref().filter(|text| text.starts_with("HEALTH_ERR")) {
            add(
                format!("health of {key}"),
                format!("{key}: Ceph reports {health}"),
                Cause::Reported,
            );
        }
        if info.free_mb * 100 < info.size_mb * LOW_SPACE_PERCENT[usize::from(is_open(view, &key))] {
            let text = format!("{key} is low on space: {} of {} MiB free", info.free_mb, info.size_mb);
            add(key, text, Cause::LowSpace);
        }
    }
    for pool in facts.absent_pools.iter().filter(|_| is_online) {
        let why = facts.pool_problem(pool).unwrap_or("the warnings of that host say why");
        let text = format!("pool {pool} is unavailable on {host}: {why}");
        add(format!("absent pool {pool} on {host}"), text, Cause::Reported);
    }
    found
}
