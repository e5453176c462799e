//! The probe that a pool has to pass before it is offered as shared.
//!
//! ```text
//!   the configuration says shared --> mount: nothing rules it out --> presence: others are seen there, with locks
//!                                                                       --> verdict --> facts of this host
//! ```
//! High availability relies on two properties of such a pool: all hosts see a lock that one host holds, and a host that
//! lost its locks cannot write any more. A setting cannot guarantee that, so each host keeps a locked file of its own
//! in the pool, and checks the files of the others. [`presence`] does this, [`mount`] knows which mounts rule a pool
//! out, and [`verdict`] decides. This module repeats the check: every second while other hosts appear, and less often
//! later.
//!
//! Must never: wait for storage that hangs; run more than one check of a pool at a time.

mod mount;
mod presence;
mod sys;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use futures::future::join_all;
use plasmavmc_core::view::ClusterView;
use plasmavmc_disks::pools::Pools;
use plasmavmc_types::{HostId, InstanceNonce, PoolName};
use sys::ProbeThread;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use verdict::{PoolPeer, PoolProbeResult, SharingStatus, SharingVerifier};

/// Timeout for a check: the first one runs before a starting host can send heartbeats.
const CHECK_TIMEOUT: Duration = plasmavmc_disks::pools::storage::PROBE_TIMEOUT;
/// The interval between checks while the verdict may still change, and otherwise.
const FAST_INTERVAL_MS: u64 = 1000;
const SLOW_INTERVAL_MS: u64 = 30_000;
/// How long the fast interval applies after other hosts appear.
const FAST_PERIOD_MS: u64 = 60_000;

/// The other live hosts.
pub type LivePeers = BTreeMap<HostId, PoolPeer>;
type ProbeTaskOutput = (ProbeThread, io::Result<PoolProbeResult>);

/// The shared pools of this host, and the state of each.
#[derive(Debug)]
pub struct SharedPoolProbes {
    host: HostId,
    instance: InstanceNonce,
    probes: Vec<SharedPoolProbe>,
}

#[derive(Debug)]
struct SharedPoolProbe {
    name: PoolName,
    directory: std::path::PathBuf,
    task: ProbeTask,
    history: SharingVerifier,
    verdict: SharingStatus,
    /// Why the last check failed. The verdict stays: a shared pool is still shared while its storage does not answer.
    last_error: Option<String>,
    schedule: ProbeSchedule,
}

/// The running check owns the [`ProbeThread`], so there is only one check at a time, however long it takes.
#[derive(Debug)]
enum ProbeTask {
    Idle(ProbeThread),
    Running(JoinHandle<ProbeTaskOutput>),
    /// A check has panicked.
    Panicked,
}

impl SharedPoolProbes {
    pub fn new(host: HostId, instance: InstanceNonce, pools: &Pools) -> Self {
        let mut probes = Self {
            host,
            instance,
            probes: Vec::new(),
        };
        probes.follow(pools);
        probes
    }

    /// Begins to probe new shared pools, and releases those that were removed.
    pub fn follow(&mut self, pools: &Pools) {
        let mut shared: BTreeMap<_, _> = pools.shared().collect();
        self.probes
            .retain(|probe| shared.get(&probe.name) == Some(&probe.directory) && shared.remove(&probe.name).is_some());
        for (name, directory) in shared {
            self.probes.push(SharedPoolProbe {
                name,
                task: ProbeTask::Idle(ProbeThread::spawn(self.host, self.instance, directory.clone())),
                directory,
                history: SharingVerifier::default(),
                verdict: SharingStatus::default(),
                last_error: None,
                schedule: ProbeSchedule::default(),
            });
        }
    }

    /// Checks the pools that are due. Returns whether any result has changed.
    pub async fn check_if_due(&mut self, now_ms: u64, read: impl Fn(&PoolName, HostId) -> LivePeers) -> bool {
        let host = self.host;
        let checks = self.probes.iter_mut().map(|probe| {
            let alive = read(&probe.name, host);
            probe.check_if_due(now_ms, alive)
        });
        join_all(checks).await.into_iter().any(|has_changed| has_changed)
    }

    pub fn host(&self) -> HostId {
        self.host
    }

    /// The pools that passed.
    pub fn verified_pools(&self) -> impl Iterator<Item = &PoolName> {
        let passed = self
            .probes
            .iter()
            .filter(|probe| probe.verdict == SharingStatus::Shared);
        passed.map(|probe| &probe.name)
    }

    /// Warnings for people.
    pub fn warnings(&self) -> Vec<String> {
        let warnings = self.probes.iter().filter_map(|probe| {
            let name = &probe.name;
            match (&probe.verdict, &probe.last_error) {
                (_, Some(trouble)) => Some(format!("cannot access shared pool {name}: {trouble}")),
                (SharingStatus::NotShared(why), None) => {
                    Some(format!("pool {name} cannot be used as a shared pool: {why}"))
                }
                _ => None,
            }
        });
        warnings.collect()
    }
}

/// The other live hosts, and what they report about a pool.
pub fn live_peers(view: &ClusterView, pool: &PoolName, me: HostId) -> LivePeers {
    let others = view.hosts.iter().filter(|(id, _)| **id != me);
    let alive = others.filter_map(|(id, host_view)| {
        let record = host_view.record.as_ref()?;
        let session = host_view.session.as_ref()?;
        let heartbeat = host_view.heartbeat.as_ref()?;
        let facts = &heartbeat.value.facts;
        let other = PoolPeer {
            name: record.value.name().to_string(),
            instance: session.value.instance,
            has_pool: facts.pools.contains(pool),
            offers_shared: facts.shared_pools.contains(pool),
        };
        heartbeat
            .value
            .is_in_open_session(&session.value)
            .then_some((*id, other))
    });
    alive.collect()
}

impl SharedPoolProbe {
    async fn check_if_due(&mut self, now_ms: u64, alive: LivePeers) -> bool {
        let is_settled = self.verdict == SharingStatus::Shared;
        let mut check = match std::mem::replace(&mut self.task, ProbeTask::Panicked) {
            ProbeTask::Idle(presence) if self.schedule.is_due(is_settled, &alive, now_ms) => {
                self.spawn_check(presence, &alive)
            }
            ProbeTask::Running(check) if check.is_finished() => check,
            resting => {
                self.task = resting;
                return false;
            }
        };
        let before = (self.verdict.clone(), self.last_error.take());
        match timeout(CHECK_TIMEOUT, &mut check).await {
            Ok(Ok((presence, observation))) => {
                self.task = ProbeTask::Idle(presence);
                match observation {
                    Ok(observation) => self.verdict = self.history.evaluate_probe(&observation, &alive, now_ms),
                    Err(error) => self.last_error = Some(error.to_string()),
                }
            }
            Ok(Err(stopped)) => self.last_error = Some(stopped.to_string()),
            Err(_) => {
                self.task = ProbeTask::Running(check);
                let seconds = CHECK_TIMEOUT.as_secs();
                self.last_error = Some(format!("the storage did not respond within {seconds} s"));
            }
        }
        let has_changed = before != (self.verdict.clone(), self.last_error.clone());
        if has_changed {
            // The next check writes the changed result to the pool, so it should run soon.
            self.schedule.expedite();
            self.log_verdict();
        }
        has_changed
    }

    fn spawn_check(&self, presence: ProbeThread, alive: &LivePeers) -> JoinHandle<ProbeTaskOutput> {
        let others: BTreeSet<HostId> = alive.keys().copied().collect();
        let expected = alive.iter().filter(|(_, other)| other.has_pool);
        let expected: BTreeSet<HostId> = expected.map(|(host, _)| *host).collect();
        let is_proven = self.history.is_proven;
        tokio::task::spawn_blocking(move || {
            let observation = presence.probe((others, expected, is_proven));
            (presence, observation)
        })
    }

    fn log_verdict(&self) {
        let pool = &self.name;
        match (&self.verdict, &self.last_error) {
            (_, Some(trouble)) => tracing::warn!(%pool, trouble, "cannot access a shared pool"),
            (SharingStatus::NotShared(why), None) => {
                tracing::warn!(%pool, why, "the pool cannot be used as a shared pool")
            }
            (SharingStatus::Shared, None) => tracing::info!(%pool, "the pool is shared with other hosts"),
            (SharingStatus::Alone | SharingStatus::Unverified, None) => {}
        }
    }
}

/// Decides when to check a pool.
#[derive(Debug, Default)]
struct ProbeSchedule {
    last_check_ms: Option<u64>,
    is_expedited: bool,
    peers: BTreeSet<(HostId, InstanceNonce)>,
    peers_since_ms: u64,
}

impl ProbeSchedule {
    /// Whether a check is due. If so, it is recorded as done.
    fn is_due(&mut self, is_settled: bool, alive: &LivePeers, now_ms: u64) -> bool {
        let peers = alive.iter().filter(|(_, other)| other.has_pool);
        let peers: BTreeSet<_> = peers.map(|(host, other)| (*host, other.instance)).collect();
        if peers != self.peers {
            (self.peers, self.peers_since_ms) = (peers, now_ms);
        }
        let is_new = !self.peers.is_empty() && now_ms.saturating_sub(self.peers_since_ms) < FAST_PERIOD_MS;
        let interval_ms = match (is_new && !is_settled) || self.is_expedited {
            true => FAST_INTERVAL_MS,
            false => SLOW_INTERVAL_MS,
        };
        let is_due = self
            .last_check_ms
            .is_none_or(|last_check_ms| now_ms.saturating_sub(last_check_ms) >= interval_ms);
        if is_due {
            (self.last_check_ms, self.is_expedited) = (Some(now_ms), false);
        }
        is_due
    }

    fn expedite(&mut self) {
        self.is_expedited = true;
    }
}

#[cfg(test)]
mod tests;
