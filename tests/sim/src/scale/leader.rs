//! The leader of a large cluster, through the failure of a host and of a zone.
//!
//! It applies every heartbeat, plans and chooses voters with the daemon's functions, and the time that they take passes
//! on its virtual clock. Commits and launches take the fixed [`Delays`]. The replication of the log is not simulated.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use plasmavmc_core::plan::plan;
use plasmavmc_core::quorum::{RunOut, SessionReport, VoterSetId};
use plasmavmc_core::stored::Key;
use plasmavmc_core::transaction::Transaction;
use plasmavmc_core::view::{ClusterView, HeartbeatAges, VmView};
use plasmavmc_core::voters::{self, StoreMember};
use plasmavmc_types::{HostId, ShortName, ValidationError, VmId};
use serde::Serialize;

use super::{NOW_MS, build_cluster, mark_vm_running};
use crate::setup::Delays;

const ZONES: usize = 5;
const QUIET_MS: u64 = 30_000;
const TIMEOUT_MS: u64 = 600_000;
/// These two are as in the daemon.
const PLAN_INTERVAL_MS: u64 = 500;
const CONCURRENT_COMMITS: usize = 32;

#[derive(Debug, thiserror::Error)]
pub enum LeaderError {
    #[error(transparent)]
    Invalid(#[from] ValidationError),
    #[error("timed out waiting for {0}")]
    TimedOut(&'static str),
}

#[derive(Debug, Default, Serialize)]
pub struct LeaderReport {
    pub hosts: u32,
    pub vms: u32,
    /// Of one core, while nothing happens.
    pub leader_cpu_pct: f64,
    pub leader_rss_mb: u64,
    /// From a power cut until the last VM of that host runs elsewhere.
    pub failover_s: f64,
    pub zone_hosts: usize,
    pub zone_failover_s: f64,
    pub voters_replaced_s: f64,
    pub false_fences: usize,
}

struct Leader {
    view: ClusterView,
    ages: HeartbeatAges,
    now_ms: u64,
    busy: Duration,
    /// When each host was last heard.
    heard_ms: BTreeMap<HostId, u64>,
    dead: BTreeSet<HostId>,
    launches: VecDeque<(u64, VmId)>,
    voters: BTreeSet<u64>,
    voters_chosen_ms: u64,
}

impl Leader {
    fn commit(&mut self, change: &Transaction) -> bool {
        let revision = self.view.revision + 1;
        change.apply_to(&mut self.view, revision)
    }

    /// What the voters would say, if they answered at once.
    fn hear_hosts(&mut self) {
        let timings = self.view.timings();
        for (host, heard_ms) in &mut self.heard_ms {
            while *heard_ms + timings.heartbeat_ms <= self.now_ms && !self.dead.contains(host) {
                *heard_ms += timings.heartbeat_ms;
            }
            let silent_ms = self.now_ms - *heard_ms;
            let run_out = self.view.hosts[host].closing.as_ref().map(|closing| RunOut {
                closing: closing.revision,
                failover_ms: timings.failover_after_ms,
            });
            let report = SessionReport {
                session: self.view.revision_of(&Key::Session(*host)),
                silent_ms: Some(silent_ms),
                heard_ms: Some(silent_ms),
                run_out: run_out.map(|run_out| (VoterSetId::default(), run_out)),
            };
            self.ages.age_ms.insert(*host, silent_ms);
            self.ages.voters.sessions.insert(*host, report);
        }
    }

    fn choose_voters(&mut self) {
        let members = (0..).zip(self.view.host_records()).map(|(id, record)| StoreMember {
            id,
            address: record.cluster_address().map(ToString::to_string).unwrap_or_default(),
            is_voter: self.voters.contains(&id),
            is_leader: id == 0,
            behind_ms: u64::from(self.dead.contains(&record.id())) * self.ages.age_ms[&record.id()],
        });
        self.voters = voters::choose(&self.view, &members.collect::<Vec<_>>());
        self.voters_chosen_ms = self.now_ms;
    }

    fn step(&mut self) -> Result<(), ValidationError> {
        let (began, delays) = (Instant::now(), Delays::fixed());
        self.hear_hosts();
        while let Some((_, vm)) = self.launches.pop_front_if(|(at_ms, _)| *at_ms <= self.now_ms) {
            mark_vm_running(&mut self.view, vm)?;
        }
        if self.now_ms >= self.voters_chosen_ms + 1000 {
            self.choose_voters();
        }
        let mut actions = plan(&self.view, &self.ages, NOW_MS + self.now_ms);
        actions.retain(|action| self.commit(&action.change));
        self.busy += began.elapsed();
        let commits_ms = actions.len().div_ceil(CONCURRENT_COMMITS) as u64 * delays.commit.0;
        let took_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(TIMEOUT_MS) + commits_ms;
        let is_idle = actions.is_empty() && self.launches.is_empty();
        self.now_ms += took_ms.max(if is_idle { PLAN_INTERVAL_MS } else { delays.control.0 });
        let is_moved = |vm: &VmId| self.view.vms[vm].current_status().is_none();
        let moved = actions.iter().filter_map(|action| action.vm).filter(is_moved);
        self.launches
            .extend(moved.map(|vm| (self.now_ms + delays.launch.0, vm)));
        Ok(())
    }

    /// Returns the seconds that have passed.
    fn run_until(&mut self, what: &'static str, is_done: impl Fn(&Self) -> bool) -> Result<f64, LeaderError> {
        let began_ms = self.now_ms;
        while !is_done(self) {
            if self.now_ms > began_ms + TIMEOUT_MS {
                return Err(LeaderError::TimedOut(what));
            }
            self.step()?;
        }
        Ok((self.now_ms - began_ms) as f64 / 1000.0)
    }

    fn fail(&mut self, hosts: &[HostId]) -> Result<f64, LeaderError> {
        self.dead.extend(hosts);
        self.run_until("a failover", |leader| {
            let runs =
                |vm: &VmView| vm.current_status().is_some() && vm.host().is_some_and(|it| !leader.dead.contains(&it));
            leader.view.vms.values().all(runs)
        })
    }
}

fn peak_rss_mb() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let mut words = status.split_whitespace().skip_while(|word| *word != "VmHWM:");
    Some(words.nth(1)?.parse::<u64>().ok()? >> 10)
}

/// Each host has twenty VMs. The zone that fails has a fifth of the hosts.
pub fn simulate(count: u32) -> Result<LeaderReport, LeaderError> {
    let (mut view, ages) = build_cluster(count, count * 20, 0)?;
    for (number, record) in view
        .hosts
        .values_mut()
        .filter_map(|host| host.record.as_mut())
        .enumerate()
    {
        let zone = ShortName::new(format!("rack{}", number % ZONES))?;
        record.value = record.value.clone().with_zone(Some(zone));
    }
    let hosts: Vec<HostId> = view.hosts.keys().copied().collect();
    let phases_ms = (0..u64::from(count)).map(|number| number * 1000 / u64::from(count));
    let mut leader = Leader {
        view,
        ages,
        now_ms: 1000,
        busy: Duration::ZERO,
        heard_ms: hosts.iter().copied().zip(phases_ms).collect(),
        dead: BTreeSet::new(),
        launches: VecDeque::new(),
        voters: BTreeSet::new(),
        voters_chosen_ms: 0,
    };
    let quiet_s = leader.run_until("nothing", |leader| leader.now_ms > QUIET_MS)?;
    let leader_cpu_pct = leader.busy.as_secs_f64() / quiet_s * 100.0;
    let failover_s = leader.fail(&hosts[hosts.len() - 1..])?;
    let zone: Vec<HostId> = hosts.iter().copied().skip(1).step_by(ZONES).collect();
    let zone_failover_s = leader.fail(&zone)?;
    let replaced_s = leader.run_until("new voters", |leader| {
        (0..)
            .zip(&hosts)
            .all(|(id, host)| !leader.voters.contains(&id) || !leader.dead.contains(host))
    })?;
    let is_wrongly_fenced =
        |host: &&HostId| !leader.dead.contains(host) && leader.view.open_session_epoch(**host).is_none();
    Ok(LeaderReport {
        hosts: count,
        vms: count * 20,
        leader_cpu_pct,
        leader_rss_mb: peak_rss_mb().unwrap_or_default(),
        failover_s,
        zone_hosts: zone.len(),
        zone_failover_s,
        voters_replaced_s: zone_failover_s + replaced_s,
        false_fences: hosts.iter().filter(is_wrongly_fenced).count(),
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_host_and_a_zone_fail_over_and_the_voters_are_replaced() {
        let report = super::simulate(20).unwrap();
        assert_eq!((report.zone_hosts, report.false_fences), (4, 0));
        assert!(report.failover_s > 5.0 && report.voters_replaced_s > 29.0, "{report:?}");
    }
}
