//! While this server leads, asks the other members since when they have been listening: [`plasmavmc_core::failover::uptimes`].
//!
//! ```text
//!   idle -- leadership --> every heartbeat, while a host in session was not heard here: ask all, store the answers
//!    ^                                                                   |
//!    +------------------- leadership lost: forget them all --------------+
//! ```
//! Must never: delay the controller, wait for a member longer than a heartbeat interval, or guess the answer of a
//! member that does not answer.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use plasmavmc_core::failover::uptimes::{Uptimes, are_wanted};
use plasmavmc_core::view::ClusterView;
use plasmavmc_store::Cache;
use plasmavmc_store::clock::millis;
use plasmavmc_types::{Address, HostId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

/// A member that takes longer counts as dead. If the heartbeat interval is shorter, that is the limit.
const ANSWERS_WITHIN: Duration = Duration::from_millis(700);

/// Access to the other members.
#[async_trait]
pub trait OtherMembers: Debug + Send + Sync {
    /// The revision since which a member has been listening. `None` if it does not answer, does not know, or cannot be
    /// asked.
    async fn listens_since(&self, address: &Address) -> Option<u64>;

    /// Shows that this server's controller runs. Otherwise one of the others takes the lead.
    fn pulse(&self) {}
}

/// The answers of the other members. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Known {
    uptimes: Arc<Mutex<Uptimes>>,
    began: Instant,
}

impl Known {
    pub fn new() -> Self {
        Self {
            uptimes: Arc::default(),
            began: Instant::now(),
        }
    }

    /// The lowest revision since which a live member has been listening: this one with `own`, or another.
    pub fn lowest(&self, own: Option<u64>, view: &ClusterView, now: Instant) -> Option<u64> {
        self.uptimes.lock().lowest(own, &view.timings(), self.ms(now))
    }

    fn ms(&self, at: Instant) -> u64 {
        millis(at.saturating_duration_since(self.began))
    }
}

/// Asks the other members.
#[derive(Debug)]
pub struct Asking {
    /// This server's host, which is not asked.
    pub own: HostId,
    pub cache: Cache,
    pub members: Arc<dyn OtherMembers>,
    pub leadership: watch::Receiver<bool>,
    pub known: Known,
}

impl Asking {
    /// Returns when the sender of `leadership` is dropped.
    pub async fn run(mut self) {
        while self.leadership.wait_for(|leads| *leads).await.is_ok() {
            let mut leadership = self.leadership.clone();
            tokio::select! {
                () = self.ask() => {}
                _ = leadership.wait_for(|leads| !leads) => {}
            }
            self.known.uptimes.lock().forget();
        }
    }

    async fn ask(&self) {
        loop {
            let asked = Instant::now();
            // This comes before `read`, which holds the cache's lock.
            let own = self.cache.listens_since();
            let (heartbeat, members) = self.cache.read(|view| {
                let is_wanted = are_wanted(view, own);
                let members = if is_wanted { others(view, self.own) } else { Vec::new() };
                (Duration::from_millis(view.timings().heartbeat_ms), members)
            });
            self.ask_all(members, asked, ANSWERS_WITHIN.min(heartbeat)).await;
            sleep_until(asked + heartbeat).await;
        }
    }

    /// Asks all members at the same time, and stores each answer as it arrives.
    async fn ask_all(&self, members: Vec<(HostId, Address)>, asked: Instant, within: Duration) {
        let questions = members.iter().map(|(member, address)| async move {
            let answer = timeout(within, self.members.listens_since(address)).await;
            (*member, answer.ok().flatten())
        });
        let mut answers: FuturesUnordered<_> = questions.collect();
        while let Some((member, since)) = answers.next().await {
            if let Some(since) = since {
                self.known.uptimes.lock().note(member, since, self.known.ms(asked));
            }
        }
    }
}

/// All members but this one.
fn others(view: &ClusterView, own: HostId) -> Vec<(HostId, Address)> {
    let others = view.hosts.iter().filter(|(host, _)| **host != own);
    let addresses = others.filter_map(|(host, known)| {
        let record = known.record.as_ref()?;
        Some((*host, record.value.cluster_address()?.clone()))
    });
    addresses.collect()
}
