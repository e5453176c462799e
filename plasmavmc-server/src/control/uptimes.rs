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
use plasmavmc_core::failover::uptimes::{Uptimes, needs_reports};
use plasmavmc_core::view::ClusterView;
use plasmavmc_store::clock::millis;
use plasmavmc_store::{Cache, peers};
use plasmavmc_types::{Address, HostId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

/// A member that takes longer counts as dead. If the heartbeat interval is shorter, that is the limit.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(700);

/// Access to the other members.
#[async_trait]
pub trait PeerProbe: Debug + Send + Sync {
    /// The revision since which a member has been listening. `None` if it does not answer, does not know, or cannot be
    /// asked.
    async fn listening_since(&self, address: &Address) -> Option<u64>;

    /// Signals that this server's controller is running. Without it, another member takes over leadership.
    fn report_alive(&self) {}
}

/// The answers of the other members. Cheap to clone.
#[derive(Debug, Clone)]
pub struct SharedUptimes {
    uptimes: Arc<Mutex<Uptimes>>,
    created_at: Instant,
}

impl SharedUptimes {
    pub fn new() -> Self {
        Self {
            uptimes: Arc::default(),
            created_at: Instant::now(),
        }
    }

    /// The lowest revision since which a live member has been listening: this one with `own`, or another.
    pub fn min_listening_revision(&self, own: Option<u64>, view: &ClusterView, now: Instant) -> Option<u64> {
        self.uptimes
            .lock()
            .min_revision(own, &view.timings(), self.elapsed_ms(now))
    }

    fn elapsed_ms(&self, at: Instant) -> u64 {
        millis(at.saturating_duration_since(self.created_at))
    }
}

/// Asks the other members.
#[derive(Debug)]
pub struct UptimePoller {
    /// This server's host, which is not asked.
    pub local_host: HostId,
    pub cache: Cache,
    pub members: Arc<dyn PeerProbe>,
    pub leadership: watch::Receiver<bool>,
    pub shared: SharedUptimes,
}

impl UptimePoller {
    /// Returns when the sender of `leadership` is dropped.
    pub async fn run(mut self) {
        while self.leadership.wait_for(|leads| *leads).await.is_ok() {
            let mut leadership = self.leadership.clone();
            tokio::select! {
                () = self.poll_loop() => {}
                _ = leadership.wait_for(|leads| !leads) => {}
            }
            self.shared.uptimes.lock().clear();
        }
    }

    async fn poll_loop(&self) {
        loop {
            let sent_at = Instant::now();
            // This comes before `read`, which holds the cache's lock.
            let own = self.cache.listening_revision();
            let (heartbeat, members) = self.cache.read(|view| {
                let is_needed = needs_reports(view, own);
                let members = if is_needed {
                    other_members(view, self.local_host)
                } else {
                    Vec::new()
                };
                (Duration::from_millis(view.timings().heartbeat_ms), members)
            });
            self.poll_members(members, sent_at, RESPONSE_TIMEOUT.min(heartbeat))
                .await;
            sleep_until(sent_at + heartbeat).await;
        }
    }

    /// Asks all members at the same time, and stores each answer as it arrives.
    async fn poll_members(&self, members: Vec<(HostId, Address)>, sent_at: Instant, time_limit: Duration) {
        let questions = members.iter().map(|(member, address)| async move {
            let answer = timeout(time_limit, self.members.listening_since(address)).await;
            (*member, answer.ok().flatten())
        });
        let mut answers: FuturesUnordered<_> = questions.collect();
        while let Some((member, since)) = answers.next().await {
            if let Some(since) = since {
                self.shared
                    .uptimes
                    .lock()
                    .record_report(member, since, self.shared.elapsed_ms(sent_at));
            }
        }
    }
}

/// All members but this one.
fn other_members(view: &ClusterView, own: HostId) -> Vec<(HostId, Address)> {
    let others = peers::member_addresses(view).filter(|(host, ..)| *host != own);
    others.map(|(host, _, address)| (host, address.clone())).collect()
}
