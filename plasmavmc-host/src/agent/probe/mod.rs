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
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use futures::future::join_all;
use plasmavmc_core::view::ClusterView;
use plasmavmc_disks::pools::Pools;
use plasmavmc_types::{HostId, InstanceNonce, PoolName};
use presence::Presence;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use verdict::{Looked, Memory, Other, Verdict};

/// Timeout for a check: the first one runs before a starting host can send heartbeats.
const LOOK_WITHIN: Duration = plasmavmc_disks::pools::storage::ANSWERS_WITHIN;
/// Interval between two checks, while there is something to find out, and otherwise.
const SOON_MS: u64 = 1000;
const LATER_MS: u64 = 30_000;
/// For this long after other hosts appear, there is something to find out.
const HURRIES_MS: u64 = 60_000;

/// The other live hosts.
pub type Alive = BTreeMap<HostId, Other>;
type Done = (Presence, io::Result<Looked>);

/// The shared pools of this host, and the state of each.
#[derive(Debug)]
pub struct Probes {
    host: HostId,
    probes: Vec<Probe>,
}

#[derive(Debug)]
struct Probe {
    name: PoolName,
    hand: Hand,
    memory: Memory,
    verdict: Verdict,
    /// Why the last check failed. The verdict stays: a shared pool is still shared while its storage does not answer.
    trouble: Option<String>,
    pace: Pace,
}

/// The running check owns the [`Presence`], so there is only one check at a time, however long it takes.
#[derive(Debug)]
enum Hand {
    Idle(Presence),
    Looking(JoinHandle<Done>),
    /// A check has panicked.
    Lost,
}

impl Probes {
    pub fn new(host: HostId, instance: InstanceNonce, pools: &Pools) -> Self {
        let probe = |(name, directory): (&PoolName, &std::path::Path)| Probe {
            name: name.clone(),
            hand: Hand::Idle(Presence::new(host, instance, directory)),
            memory: Memory::default(),
            verdict: Verdict::default(),
            trouble: None,
            pace: Pace::default(),
        };
        Self {
            host,
            probes: pools.shared().map(probe).collect(),
        }
    }

    /// Checks the pools that are due. Returns whether any result has changed.
    pub async fn look(&mut self, now_ms: u64, read: impl Fn(&PoolName, HostId) -> Alive) -> bool {
        let host = self.host;
        let looks = self.probes.iter_mut().map(|probe| {
            let alive = read(&probe.name, host);
            probe.look(now_ms, alive)
        });
        join_all(looks).await.into_iter().any(|is_news| is_news)
    }

    pub fn host(&self) -> HostId {
        self.host
    }

    /// The pools that passed.
    pub fn passed(&self) -> impl Iterator<Item = &PoolName> {
        let passed = self.probes.iter().filter(|probe| probe.verdict == Verdict::Shared);
        passed.map(|probe| &probe.name)
    }

    /// Warnings for people.
    pub fn warnings(&self) -> Vec<String> {
        let warnings = self.probes.iter().filter_map(|probe| {
            let name = &probe.name;
            match (&probe.verdict, &probe.trouble) {
                (_, Some(trouble)) => Some(format!("cannot access shared pool {name}: {trouble}")),
                (Verdict::NotShared(why), None) => Some(format!("pool {name} cannot be used as a shared pool: {why}")),
                _ => None,
            }
        });
        warnings.collect()
    }
}

/// The other live hosts, and what they report about a pool.
pub fn alive(view: &ClusterView, pool: &PoolName, me: HostId) -> Alive {
    let others = view.hosts.iter().filter(|(id, _)| **id != me);
    let alive = others.filter_map(|(id, known)| {
        let (record, session, heartbeat) = (
            known.record.as_ref()?,
            known.session.as_ref()?,
            known.heartbeat.as_ref()?,
        );
        let facts = &heartbeat.value.facts;
        let other = Other {
            name: record.value.name().to_string(),
            instance: session.value.instance,
            has_it: facts.pools.contains(pool),
            offers_it: facts.shared_pools.contains(pool),
        };
        heartbeat.value.belongs_to(&session.value).then_some((*id, other))
    });
    alive.collect()
}

impl Probe {
    async fn look(&mut self, now_ms: u64, alive: Alive) -> bool {
        let is_settled = self.verdict == Verdict::Shared;
        let mut looking = match std::mem::replace(&mut self.hand, Hand::Lost) {
            Hand::Idle(presence) if self.pace.is_due(is_settled, &alive, now_ms) => self.begin(presence, &alive),
            Hand::Looking(looking) if looking.is_finished() => looking,
            resting => {
                self.hand = resting;
                return false;
            }
        };
        let before = (self.verdict.clone(), self.trouble.take());
        match timeout(LOOK_WITHIN, &mut looking).await {
            Ok(Ok((presence, looked))) => {
                self.hand = Hand::Idle(presence);
                match looked {
                    Ok(looked) => self.verdict = self.memory.learn(&looked, &alive, now_ms),
                    Err(error) => self.trouble = Some(error.to_string()),
                }
            }
            Ok(Err(stopped)) => self.trouble = Some(stopped.to_string()),
            Err(_) => {
                self.hand = Hand::Looking(looking);
                let seconds = LOOK_WITHIN.as_secs();
                self.trouble = Some(format!("the storage did not respond within {seconds} s"));
            }
        }
        let is_news = before != (self.verdict.clone(), self.trouble.clone());
        if is_news {
            // The next check writes the changed result to the pool, so it should run soon.
            self.pace.hurry();
            self.tell();
        }
        is_news
    }

    fn begin(&self, mut presence: Presence, alive: &Alive) -> JoinHandle<Done> {
        let others: BTreeSet<HostId> = alive.keys().copied().collect();
        let expected = alive.iter().filter(|(_, other)| other.has_it);
        let expected: BTreeSet<HostId> = expected.map(|(host, _)| *host).collect();
        let is_proven = self.memory.is_proven;
        tokio::task::spawn_blocking(move || {
            let looked = presence.look(&others, &expected, is_proven);
            (presence, looked)
        })
    }

    fn tell(&self) {
        let pool = &self.name;
        match (&self.verdict, &self.trouble) {
            (_, Some(trouble)) => tracing::warn!(%pool, trouble, "cannot access a shared pool"),
            (Verdict::NotShared(why), None) => tracing::warn!(%pool, why, "the pool cannot be used as a shared pool"),
            (Verdict::Shared, None) => tracing::info!(%pool, "the pool is shared with other hosts"),
            (Verdict::Alone | Verdict::Open, None) => {}
        }
    }
}

/// Decides when to check a pool.
#[derive(Debug, Default)]
struct Pace {
    looked_ms: Option<u64>,
    hurries: bool,
    company: BTreeSet<(HostId, InstanceNonce)>,
    company_since_ms: u64,
}

impl Pace {
    /// Whether a check is due. If so, it is recorded as done.
    fn is_due(&mut self, is_settled: bool, alive: &Alive, now_ms: u64) -> bool {
        let company = alive.iter().filter(|(_, other)| other.has_it);
        let company: BTreeSet<_> = company.map(|(host, other)| (*host, other.instance)).collect();
        if company != self.company {
            (self.company, self.company_since_ms) = (company, now_ms);
        }
        let is_new = !self.company.is_empty() && now_ms.saturating_sub(self.company_since_ms) < HURRIES_MS;
        let every_ms = match (is_new && !is_settled) || self.hurries {
            true => SOON_MS,
            false => LATER_MS,
        };
        let is_due = self
            .looked_ms
            .is_none_or(|looked_ms| now_ms.saturating_sub(looked_ms) >= every_ms);
        if is_due {
            (self.looked_ms, self.hurries) = (Some(now_ms), false);
        }
        is_due
    }

    fn hurry(&mut self) {
        self.hurries = true;
    }
}

#[cfg(test)]
mod tests;
