//! Which problems raise alerts, and when.
//!
//! A problem has a subject, such as a host. It is reported once after it has lasted some time, and once when it is
//! resolved. Its text may change in between.

use std::collections::BTreeMap;

use plasmavmc_types::{HostId, HostInfo, VmId, VmState};

use crate::problem::{BySubject, LONG_DELAY_MS, Problem, SHORT_DELAY_MS};
use crate::replicas::ReplicaSet;
use crate::view::{ClusterView, HeartbeatAges};
use crate::vms::conditions::no_space_reason;
use crate::vms::lifecycle::has_io_error;
use crate::vms::visible;
use crate::vms::visible::HostState;

/// Hysteresis: a pool is low on space below the first percentage free, until it reaches the second.
const LOW_SPACE_PERCENT: [u64; 2] = [15, 18];
const WITNESS_DELAY_MS: u64 = 130_000;
const MAX_CLOCK_SKEW_MS: u64 = 30_000;

/// All current problems. `clocks` has the clock skew of each member that answers.
pub fn current_problems(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    clocks: &BTreeMap<HostId, u64>,
    open: &BySubject<String>,
    now_ms: u64,
) -> BySubject<Problem> {
    let mut found = crate::backups::problems(view, now_ms);
    found.extend(crate::snapshots::problems(view));
    found.extend(crate::devices::problems(view));
    found.extend(crate::certificate::problems(view, now_ms));
    let mut add = |subject: String, delay_ms: u64, text: String| found.insert(subject, Problem { text, delay_ms });
    let mut settings = view.alerts.values();
    if settings.any(|alerts| !alerts.value.heartbeat_problem.is_empty()) {
        let text = "the heartbeat does not reach the outside monitor: the alert settings show why".to_owned();
        add("heartbeat".to_owned(), LONG_DELAY_MS, text);
    }
    for (id, host) in view.hosts.iter().filter(|(_, host)| host.record.is_some()) {
        let (name, status) = (view.host_name(*id), visible::host(view, heartbeat_ages, *id));
        if matches!(status.state, HostState::Silent | HostState::Fenced) && !status.is_planned_offline() {
            let text = format!("host {name} is offline");
            add(format!("host {name}"), SHORT_DELAY_MS, text);
        }
        if status.state == HostState::Alive && host.departure().is_some_and(|it| it.until_ms < now_ms) {
            let text =
                format!("host {name} was to shut down, but is still on and runs no VMs: power it off, or activate it");
            add(format!("shutdown of {name}"), LONG_DELAY_MS, text);
        }
        // It sends no heartbeats. The delay covers two checks, so that a reboot raises no alert.
        if status.state == HostState::Witness && !clocks.contains_key(id) {
            add(
                format!("host {name}"),
                WITNESS_DELAY_MS,
                format!("witness {name} is offline: the loss of another member may end the quorum"),
            );
        }
        if let Some(skew_ms) = clocks.get(id).filter(|skew_ms| **skew_ms > MAX_CLOCK_SKEW_MS) {
            let text = format!(
                "the clock of host {name} differs from the leader's by {} s",
                skew_ms / 1000
            );
            add("clocks".to_owned(), LONG_DELAY_MS, text);
        }
        let Some(facts) = host.heartbeat.as_ref().map(|heartbeat| &heartbeat.value.facts) else {
            continue;
        };
        if let Some(warning) = &facts.kvm_problem {
            let text = format!("host {name}: {warning}");
            add(format!("KVM on {name}"), LONG_DELAY_MS, text);
        }
        for (subject, text) in pool_problems(view, (*id, facts), open) {
            add(subject, SHORT_DELAY_MS, text);
        }
    }
    for id in view.vms.keys() {
        let Some((kind, delay_ms, what)) = vm_problem(view, heartbeat_ages, *id) else {
            continue;
        };
        let text = format!("VM {} {what}", view.vm_name(*id));
        add(format!("{kind} {id}"), delay_ms, text);
    }
    found
}

/// All hosts of a remote pool report the same space and health, so these have one subject.
fn pool_problems(
    view: &ClusterView,
    (id, facts): (HostId, &HostInfo),
    open: &BySubject<String>,
) -> Vec<(String, String)> {
    let (host, is_online) = (view.host_name(id), view.open_session_epoch(id).is_some());
    let mut found = Vec::new();
    for (pool, info) in &facts.pool_places {
        let subject = match view.remote_storage(pool) {
            Some(_) if !is_online => continue,
            Some(_) => format!("pool {pool}"),
            None => format!("pool {pool} on {host}"),
        };
        if let Some(health) = info.health.as_ref().filter(|text| text.starts_with("HEALTH_ERR")) {
            found.push((
                format!("health of {subject}"),
                format!("{subject}: Ceph reports {health}"),
            ));
        }
        if info.free_mb * 100 < info.size_mb * LOW_SPACE_PERCENT[usize::from(open.contains_key(&subject))] {
            let text = format!(
                "{subject} is low on space: {} of {} MiB free",
                info.free_mb, info.size_mb
            );
            found.push((subject, text));
        }
    }
    for pool in facts.absent_pools.iter().filter(|_| is_online) {
        let why = facts.pool_problem(pool).unwrap_or("the warnings of that host say why");
        let text = format!("pool {pool} is unavailable on {host}: {why}");
        found.push((format!("absent pool {pool} on {host}"), text));
    }
    found
}

fn vm_problem(view: &ClusterView, heartbeat_ages: &HeartbeatAges, id: VmId) -> Option<(&'static str, u64, String)> {
    let spec = view.vm_record(id)?.spec();
    let status = visible::vm(view, heartbeat_ages, id);
    let in_sync = ReplicaSet::for_vm(view, id).map_or(0, |replicas| {
        let hosts = replicas.replicas.value.replicas.keys();
        hosts.filter(|host| replicas.is_in_sync(**host)).count()
    });
    // A full pool has an alert of its own.
    let observed = view.vms.get(&id)?.current_status().map(|status| &status.value);
    let has_disk_error = observed.is_some_and(|it| has_io_error(it) && no_space_reason(it).is_none());
    match status.state {
        VmState::Failed => Some(("failed", SHORT_DELAY_MS, format!("has failed: {}", status.reason))),
        VmState::Pending => Some((
            "pending",
            LONG_DELAY_MS,
            format!("is waiting for a host: {}", status.reason),
        )),
        VmState::Paused if has_disk_error => {
            Some(("disk error", SHORT_DELAY_MS, format!("is paused: {}", status.reason)))
        }
        VmState::Running | VmState::Paused | VmState::Migrating if spec.is_replicated() && in_sync < 2 => {
            Some(("replica", LONG_DELAY_MS, "has no replica in sync".to_owned()))
        }
        _ => None,
    }
}

/// The alerts to send now.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AlertChanges {
    pub fired: Vec<String>,
    pub resolved: Vec<String>,
    /// The open alerts after these are sent.
    pub open: BySubject<String>,
}

/// When each problem was first seen. Reset when the leader changes.
#[derive(Debug, Default)]
pub struct AlertTracker(BySubject<u64>);

impl AlertTracker {
    /// `None`: there is nothing to send.
    pub fn due_alerts(
        &mut self,
        problems: &BySubject<Problem>,
        open: &BySubject<String>,
        now_ms: u64,
    ) -> Option<AlertChanges> {
        self.0.retain(|subject, _| problems.contains_key(subject));
        let mut changes = AlertChanges::default();
        for (subject, problem) in problems {
            let since_ms = *self.0.entry(subject.clone()).or_insert(now_ms);
            if let Some(reported) = open.get(subject) {
                changes.open.insert(subject.clone(), reported.clone());
            } else if now_ms.saturating_sub(since_ms) >= problem.delay_ms {
                changes.open.insert(subject.clone(), problem.text.clone());
                changes.fired.push(problem.text.clone());
            }
        }
        let resolved = open.iter().filter(|(subject, _)| !problems.contains_key(*subject));
        changes.resolved = resolved.map(|(_, text)| text.clone()).collect();
        (changes.open != *open).then_some(changes)
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{HostMode, PoolInfo, PoolName};

    use super::*;
    use crate::samples::{Cluster, host_id};

    fn texts(cluster: &Cluster, clock_off_ms: u64, open: &[&str]) -> Vec<String> {
        let open = open
            .iter()
            .map(|subject| ((*subject).to_owned(), String::new()))
            .collect();
        let found = current_problems(
            &cluster.view,
            &cluster.heard,
            &[(host_id(2), clock_off_ms)].into(),
            &open,
            0,
        );
        found.into_values().map(|problem| problem.text).collect()
    }

    #[test]
    fn a_silent_host_and_a_wrong_clock_are_problems_and_maintenance_is_none() {
        assert_eq!(texts(&Cluster::with_hosts(2), 30_000, &[]), [""; 0]);
        assert_eq!(
            texts(&Cluster::with_hosts(2), 90_000, &[]),
            ["the clock of host h2 differs from the leader's by 90 s"]
        );
        let silent = Cluster::with_hosts(2).with_silent_host(2, 60_000);
        assert_eq!(texts(&silent, 0, &[]), ["host h2 is offline"]);
        assert_eq!(texts(&silent.with_host_mode(2, HostMode::Maintenance), 0, &[]), [""; 0]);
    }

    #[test]
    fn a_vm_that_a_disk_error_has_paused_is_a_problem() {
        use plasmavmc_types::{ObservedState, PauseCause};

        let paused = |cause| {
            let cluster = Cluster::with_hosts(1).with_vm(1).with_placement(1, 1);
            texts(&cluster.with_vm_state(1, ObservedState::Paused { cause }), 0, &[]).concat()
        };
        assert_eq!(paused(PauseCause::Requested), "");
        assert!(paused(PauseCause::IoError).starts_with("VM vm1 is paused: disk I/O error"));
    }

    #[test]
    fn a_pool_is_low_until_it_has_somewhat_more_again() {
        let is_low = |free_mb, open: &[&str]| {
            let cluster = Cluster::with_hosts(0).with_host(1, |fields| {
                let pool = PoolName::new("default").unwrap();
                let info = PoolInfo {
                    directory: "/pool".into(),
                    free_mb,
                    size_mb: 100,
                    health: None,
                    nfs_client: None,
                    is_declared_shared: false,
                };
                fields.facts.pools = vec![pool.clone()];
                fields.facts.pool_places = [(pool, info)].into();
            });
            !texts(&cluster, 0, open).is_empty()
        };
        let open = ["pool default on h1"];
        assert_eq!(
            [is_low(14, &[]), is_low(15, &[]), is_low(17, &open), is_low(18, &open)],
            [true, false, true, false]
        );
    }

    #[test]
    fn a_problem_is_told_once_when_it_has_lasted_and_once_when_it_is_over() {
        let mut waiting = AlertTracker::default();
        let mut open = BySubject::new();
        let mut at = |now_ms: u64, text: Option<&str>| {
            let problem = text.map(|text| Problem {
                text: text.to_owned(),
                delay_ms: 10,
            });
            let problems = problem
                .map(|problem| ("pool".to_owned(), problem))
                .into_iter()
                .collect();
            let changes = waiting.due_alerts(&problems, &open, now_ms)?;
            open = changes.open;
            Some(format!("{:?} {:?}", changes.fired, changes.resolved))
        };
        assert_eq!((at(0, Some("9 free")), at(9, None)), (None, None));
        assert_eq!((at(10, Some("9 free")), at(19, Some("8 free"))), (None, None));
        assert_eq!(at(20, Some("7 free")).unwrap(), r#"["7 free"] []"#);
        assert_eq!(at(30, Some("6 free")), None);
        assert_eq!(at(31, None).unwrap(), r#"[] ["7 free"]"#);
        assert_eq!(at(50, None), None);
    }

    #[test]
    fn a_host_whose_kvm_does_not_work_is_a_problem() {
        let broken = |heartbeat: &mut plasmavmc_types::HeartbeatFields| {
            heartbeat.facts.kvm_problem = Some("no /dev/kvm".to_owned())
        };
        let cluster = crate::samples::Cluster::with_hosts(1).with_host(2, broken);
        let found = current_problems(&cluster.view, &cluster.heard, &BTreeMap::new(), &BySubject::new(), 0);
        let found: Vec<&str> = found.values().map(|problem| problem.text.as_str()).collect();
        assert!(
            matches!(found[..], [text] if text.ends_with("no /dev/kvm")),
            "{found:?}"
        );
    }

    #[test]
    fn a_witness_that_does_not_answer_is_a_problem() {
        let mut cluster = Cluster::with_hosts(3);
        let id = crate::samples::host_id(3);
        let record = cluster.view.hosts.get_mut(&id).unwrap().record.as_mut().unwrap();
        record.value = record.value.clone().with_witness(true);
        let problems = |answers| current_problems(&cluster.view, &cluster.heard, &answers, &BySubject::new(), 0);
        assert!(problems([(id, 0)].into()).is_empty());
        assert!(
            problems([].into())
                .values()
                .any(|problem| problem.text.starts_with("witness"))
        );
    }
}
