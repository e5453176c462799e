//! Which problems people are told of, and when.
//!
//! A problem has a subject, such as a host, and is reported once after it has lasted some time, and once when it is over.
//! Its text may change in between.

use std::collections::BTreeMap;

use plasmavmc_types::{HostId, VmId, VmState};

use crate::problem::{BySubject, LONG_MS, Problem, SHORT_MS};
use crate::replicas::Known;
use crate::view::{ClusterView, Heard};
use crate::vms::visible;
use crate::vms::visible::HostState;

/// A pool is low with less than this part free, until it has somewhat more again.
const LOW_PERCENT: [u64; 2] = [15, 18];
const CLOCK_OFF_MS: u64 = 30_000;

/// All problems now. `clocks` says how far the clocks of other hosts are from this one's.
pub fn problems(
    view: &ClusterView,
    heard: &Heard,
    clocks: &BTreeMap<HostId, u64>,
    open: &BySubject<String>,
    now_ms: u64,
) -> BySubject<Problem> {
    let mut found = crate::backups::problems(view, now_ms);
    found.extend(crate::snapshots::problems(view));
    let mut add = |subject: String, after_ms: u64, text: String| found.insert(subject, Problem { text, after_ms });
    for (id, host) in view.hosts.iter().filter(|(_, host)| host.record.is_some()) {
        let (name, shown) = (view.host_name(*id), visible::host(view, heard, *id));
        if matches!(shown.state, HostState::Silent | HostState::Fenced) && !shown.is_away() {
            add(format!("host {name}"), SHORT_MS, format!("host {name} is offline"));
        }
        if let Some(off_ms) = clocks.get(id).filter(|off_ms| **off_ms > CLOCK_OFF_MS) {
            let text = format!(
                "the clock of host {name} differs from the leader's by {} s",
                off_ms / 1000
            );
            add("clocks".to_owned(), LONG_MS, text);
        }
        let Some(facts) = host.heartbeat.as_ref().map(|heartbeat| &heartbeat.value.facts) else {
            continue;
        };
        if let Some(warning) = &facts.kvm_problem {
            add(format!("KVM on {name}"), LONG_MS, format!("host {name}: {warning}"));
        }
        for (pool, place) in &facts.pool_places {
            let subject = format!("pool {pool} on {name}");
            if place.free_mb * 100 < place.size_mb * LOW_PERCENT[usize::from(open.contains_key(&subject))] {
                let text = format!(
                    "{subject} is low on space: {} of {} MiB free",
                    place.free_mb, place.size_mb
                );
                add(subject, SHORT_MS, text);
            }
        }
    }
    for id in view.vms.keys() {
        let Some((kind, after_ms, what)) = of_vm(view, heard, *id) else {
            continue;
        };
        add(
            format!("{kind} {id}"),
            after_ms,
            format!("VM {} {what}", view.vm_name(*id)),
        );
    }
    found
}

fn of_vm(view: &ClusterView, heard: &Heard, id: VmId) -> Option<(&'static str, u64, String)> {
    let spec = view.vms.get(&id)?.record.as_ref()?.value.spec();
    let shown = visible::vm(view, heard, id);
    let in_sync = Known::of(view, id).map_or(0, |known| {
        let hosts = known.copies.value.copies.keys();
        hosts.filter(|host| known.is_there(**host)).count()
    });
    match shown.state {
        VmState::Failed => Some(("failed", SHORT_MS, format!("has failed: {}", shown.reason))),
        VmState::Pending => Some(("pending", LONG_MS, format!("is waiting for a host: {}", shown.reason))),
        VmState::Running | VmState::Paused | VmState::Migrating if spec.is_replicated() && in_sync < 2 => {
            Some(("replica", LONG_MS, "has no replica in sync".to_owned()))
        }
        _ => None,
    }
}

/// What to tell people now.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct News {
    pub begun: Vec<String>,
    pub over: Vec<String>,
    /// What is open once they are told.
    pub open: BySubject<String>,
}

/// Since when each problem has lasted. A new leader begins anew.
#[derive(Debug, Default)]
pub struct Waiting(BySubject<u64>);

impl Waiting {
    /// `None`: there is nothing to tell.
    pub fn news(&mut self, problems: &BySubject<Problem>, open: &BySubject<String>, now_ms: u64) -> Option<News> {
        self.0.retain(|subject, _| problems.contains_key(subject));
        let mut news = News::default();
        for (subject, problem) in problems {
            let since_ms = *self.0.entry(subject.clone()).or_insert(now_ms);
            if let Some(told) = open.get(subject) {
                news.open.insert(subject.clone(), told.clone());
            } else if now_ms.saturating_sub(since_ms) >= problem.after_ms {
                news.open.insert(subject.clone(), problem.text.clone());
                news.begun.push(problem.text.clone());
            }
        }
        let over = open.iter().filter(|(subject, _)| !problems.contains_key(*subject));
        news.over = over.map(|(_, text)| text.clone()).collect();
        (news.open != *open).then_some(news)
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{HostMode, PoolName, PoolPlace};

    use super::*;
    use crate::samples::{Cluster, host_id};

    fn texts(cluster: &Cluster, clock_off_ms: u64, open: &[&str]) -> Vec<String> {
        let open = open
            .iter()
            .map(|subject| ((*subject).to_owned(), String::new()))
            .collect();
        let found = problems(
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
        assert_eq!(texts(&Cluster::of_hosts(2), 30_000, &[]), [""; 0]);
        assert_eq!(
            texts(&Cluster::of_hosts(2), 90_000, &[]),
            ["the clock of host h2 differs from the leader's by 90 s"]
        );
        let silent = Cluster::of_hosts(2).silent(2, 60_000);
        assert_eq!(texts(&silent, 0, &[]), ["host h2 is offline"]);
        assert_eq!(texts(&silent.mode(2, HostMode::Maintenance), 0, &[]), [""; 0]);
    }

    #[test]
    fn a_pool_is_low_until_it_has_somewhat_more_again() {
        let is_low = |free_mb, open: &[&str]| {
            let cluster = Cluster::of_hosts(0).with_host(1, |fields| {
                let pool = PoolName::new("default").unwrap();
                let place = PoolPlace {
                    directory: "/pool".into(),
                    free_mb,
                    size_mb: 100,
                    is_declared_shared: false,
                };
                fields.facts.pools = vec![pool.clone()];
                fields.facts.pool_places = [(pool, place)].into();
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
        let mut waiting = Waiting::default();
        let mut open = BySubject::new();
        let mut at = |now_ms: u64, text: Option<&str>| {
            let problem = text.map(|text| Problem {
                text: text.to_owned(),
                after_ms: 10,
            });
            let problems = problem
                .map(|problem| ("pool".to_owned(), problem))
                .into_iter()
                .collect();
            let news = waiting.news(&problems, &open, now_ms)?;
            open = news.open;
            Some(format!("{:?} {:?}", news.begun, news.over))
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
        let cluster = crate::samples::Cluster::of_hosts(1).with_host(2, broken);
        let found = problems(&cluster.view, &cluster.heard, &BTreeMap::new(), &BySubject::new(), 0);
        let found: Vec<&str> = found.values().map(|problem| problem.text.as_str()).collect();
        assert!(
            matches!(found[..], [text] if text.ends_with("no /dev/kvm")),
            "{found:?}"
        );
    }
}
