//! Everything that is stored, as one value that follows the store live.
//!
//! ```text
//!            list all at one revision
//!   empty ----------------------------> following --- watch fails, falls behind, is compacted ---+
//!                                        ^   | batch: applied whole, then the revision is sent   |
//!                                        |   +--> changes() to readers                           |
//!                                        +--- list again; the difference is sent as changes <----+
//! ```
//! One task owns the view, and only this task changes it. A reader sees whole batches, which are whole transactions, in
//! the store's order. While the store is unavailable the view keeps its last state. Readers must judge how old it is
//! ([`Cache::figures`], or a linearizable read and [`Cache::reached`]).
//!
//! Must never: show half a transaction, invent or lose a change, or treat an unreadable value as missing without
//! reporting it.

mod flow;
mod follow;
mod replica;

fn heard_by(replica: &Replica, now: Instant) -> Heard {
    let ago = |at: &Instant| millis(now.saturating_duration_since(*at));
    Heard {
        ago_ms: replica.heard.iter().map(|(host, at)| (*host, ago(at))).collect(),
        leading_for_ms: None,
        contact: replica.flow.contact(now, &replica.view.timings()),
    }
}

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use chainfire::kv;
use chainfire::kv::{Kv, Revision};
use parking_lot::RwLock;
use plasmavmc_core::stored::unknown::Unknown;
use plasmavmc_core::stored::{Changed, ClusterConfig, Entry, Key, TheCluster};
use plasmavmc_core::view::{ClusterView, Heard, Stored};
use replica::Replica;
use tokio::sync::{broadcast, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::clock::millis;
use crate::task;

/// How many batches a reader of changes may fall behind.
const CHANGES_KEPT: usize = 1024;

/// One key that changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The transaction that changed it. For a deletion that the cache did not see, this is an upper bound.
    pub revision: Revision,
    pub key: Key,
    pub before: Option<Entry>,
    pub after: Option<Entry>,
    /// There is a value, but this version cannot read it: `after` is `None` although nothing was deleted.
    pub is_unreadable: bool,
}

impl Change {
    /// The change as events and readers need it. `None` if the new value cannot be read.
    pub fn told(&self) -> Option<Changed<'_>> {
        (!self.is_unreadable).then(|| Changed::of(&self.key, self.before.as_ref(), self.after.as_ref()))
    }
}

/// Why a stream of changes ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ChangesError {
    #[error(
        "the reader was too slow and missed {missed} batches of changes: reload and resume from \
         there"
    )]
    Lagged { missed: u64 },
    #[error("the cache has stopped")]
    Stopped,
}

/// The changes after some revision, batch by batch.
#[derive(Debug)]
pub struct Changes {
    batches: broadcast::Receiver<Arc<Vec<Change>>>,
}

impl Changes {
    /// The next batch, never empty. After an error there are no more: call [`Cache::changes`] again.
    pub async fn next(&mut self) -> Result<Arc<Vec<Change>>, ChangesError> {
        self.batches.recv().await.map_err(|error| match error {
            broadcast::error::RecvError::Lagged(missed) => ChangesError::Lagged { missed },
            broadcast::error::RecvError::Closed => ChangesError::Stopped,
        })
    }
}

/// Why the cache did not reach a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CacheError {
    #[error("revision {wanted} was not reached within {waited_ms} ms; this server is at {at}")]
    Late { wanted: u64, at: u64, waited_ms: u64 },
    #[error("the initial load of the store timed out after {waited_ms} ms")]
    Empty { waited_ms: u64 },
    #[error("the cache has stopped")]
    Stopped,
}

/// A value that this version cannot read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unreadable {
    pub key: Key,
    pub revision: Revision,
    pub problem: String,
}

/// The cache in numbers, for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Figures {
    pub revision: Revision,
    /// The cache receives every change as it happens.
    pub is_following: bool,
    /// For how long it has not received them; 0 while it does.
    pub behind_ms: u64,
    pub keys: usize,
    pub vms: usize,
    pub hosts: usize,
    pub operations: usize,
    pub decisions: usize,
    pub requests: usize,
    pub unreadable: usize,
    /// Counted since the start.
    pub listings: u64,
    pub batches: u64,
    pub events: u64,
    /// The longest time that a change has blocked readers.
    pub slowest_apply_us: u64,
}

/// A live copy of the store. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Cache {
    shared: Arc<Shared>,
    /// Closed when the task has ended, since only the task holds the sender.
    revision: watch::Receiver<Revision>,
    following: watch::Receiver<Following>,
}

#[derive(Debug, Clone, Copy)]
struct Following {
    is_following: bool,
    is_listed: bool,
    since: Instant,
}

#[derive(Debug)]
struct Shared {
    replica: RwLock<Replica>,
    changes: ChangesSender,
    listings: AtomicU64,
    batches: AtomicU64,
    events: AtomicU64,
    slowest_apply_us: AtomicU64,
}

/// `None` once the cache has stopped, so that readers of changes see the end.
type ChangesSender = parking_lot::Mutex<Option<broadcast::Sender<Arc<Vec<Change>>>>>;

impl Cache {
    /// Follows the store until `stop`.
    pub fn start(kv: Arc<dyn Kv>, stop: CancellationToken) -> Self {
        let shared = Arc::new(Shared {
            replica: RwLock::default(),
            changes: parking_lot::Mutex::new(Some(broadcast::Sender::new(CHANGES_KEPT))),
            listings: AtomicU64::new(0),
            batches: AtomicU64::new(0),
            events: AtomicU64::new(0),
            slowest_apply_us: AtomicU64::new(0),
        });
        let (revision_tx, revision) = watch::channel(0);
        let (following_tx, following) = watch::channel(Following {
            is_following: false,
            is_listed: false,
            since: Instant::now(),
        });
        let follower = follow::Follower {
            kv,
            shared: Arc::clone(&shared),
            revision: revision_tx,
            following: following_tx,
        };
        task::spawn(follower.run(stop));
        Self {
            shared,
            revision,
            following,
        }
    }

    /// Reads the view. Changes wait meanwhile, so `look` must not await or do I/O.
    pub fn read<R>(&self, look: impl FnOnce(&ClusterView) -> R) -> R {
        look(&self.shared.replica.read().view)
    }

    /// The revision that the view shows; closed when the cache has stopped.
    pub fn revision(&self) -> watch::Receiver<Revision> {
        self.revision.clone()
    }

    /// Waits until the view shows this revision.
    pub async fn reached(&self, wanted: Revision, within: Duration) -> Result<(), CacheError> {
        let mut revision = self.revision.clone();
        let reached = revision.wait_for(|revision| *revision >= wanted);
        match tokio::time::timeout(within, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_closed)) => Err(CacheError::Stopped),
            Err(_late) => Err(CacheError::Late {
                wanted,
                at: *self.revision.borrow(),
                waited_ms: millis(within),
            }),
        }
    }

    /// Waits until the store was listed once. Before that, the view is empty.
    pub async fn listed(&self, within: Duration) -> Result<(), CacheError> {
        let mut following = self.following.clone();
        let listed = following.wait_for(|following| following.is_listed);
        match tokio::time::timeout(within, listed).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_closed)) => Err(CacheError::Stopped),
            Err(_late) => Err(CacheError::Empty {
                waited_ms: millis(within),
            }),
        }
    }

    /// When each host's last heartbeat arrived, by this server's own clock, whatever the heartbeat says.
    pub fn heard(&self, now: Instant) -> Heard {
        heard_by(&self.shared.replica.read(), now)
    }

    /// Reads the view together with the arrival times of heartbeats, both as of the same commit. With two separate
    /// reads, a heartbeat that arrives in between would be judged by the age of the previous one, and its host would be
    /// fenced although it is alive. `look` must not block, as in [`Self::read`].
    pub fn look<R>(&self, now: Instant, look: impl FnOnce(&ClusterView, Heard) -> R) -> R {
        let replica = self.shared.replica.read();
        look(&replica.view, heard_by(&replica, now))
    }

    /// The revision since which this process has received every commit; `None` while it does not know.
    pub fn listens_since(&self) -> Option<Revision> {
        self.shared.replica.read().flow.listens_since()
    }

    /// All changes after the current view.
    pub fn changes(&self) -> Changes {
        self.follow(|_| ()).1
    }

    /// Reads the view, and returns all changes after exactly that state.
    pub fn follow<R>(&self, look: impl FnOnce(&ClusterView) -> R) -> (R, Changes) {
        let replica = self.shared.replica.read();
        let batches = match &*self.shared.changes.lock() {
            Some(sender) => sender.subscribe(),
            // The sender is dropped at once, so the first `next` reports that the cache has stopped.
            None => broadcast::channel(1).1,
        };
        (look(&replica.view), Changes { batches })
    }

    /// Reads the view together with all changes that led to exactly that state; `changes` continues after it.
    pub fn catch_up<R>(
        &self,
        changes: &mut Changes,
        look: impl FnOnce(&ClusterView, &[Arc<Vec<Change>>]) -> R,
    ) -> Result<R, ChangesError> {
        // Batches are sent while the view is locked for writing, so no others can arrive during this read.
        let replica = self.shared.replica.read();
        let mut batches = Vec::new();
        loop {
            match changes.batches.try_recv() {
                Ok(batch) => batches.push(batch),
                Err(broadcast::error::TryRecvError::Empty) => return Ok(look(&replica.view, &batches)),
                Err(broadcast::error::TryRecvError::Lagged(missed)) => return Err(ChangesError::Lagged { missed }),
                Err(broadcast::error::TryRecvError::Closed) => return Err(ChangesError::Stopped),
            }
        }
    }

    /// The settings of the cluster, once it is founded.
    pub fn config(&self) -> Option<Stored<ClusterConfig>> {
        self.read(|view| view.config.get(&TheCluster).cloned())
    }

    /// How many values are missing from the view because this version cannot read them.
    pub fn problems(&self) -> usize {
        self.shared.replica.read().unreadable.len()
    }

    /// The values that this version cannot read, and why.
    pub fn unreadable(&self) -> Vec<Unreadable> {
        self.shared.replica.read().unreadable.values().cloned().collect()
    }

    /// Why this version must not write: the stored data has another format.
    pub fn unknown_format(&self) -> Option<String> {
        let replica = self.shared.replica.read();
        replica
            .unreadable
            .get(&Key::CONFIG)
            .map(|config| config.problem.clone())
    }

    /// What a newer version has added to the value of a key.
    pub fn unknown_in(&self, key: &kv::Key) -> Option<Unknown> {
        let replica = self.shared.replica.read();
        // Usually there is none.
        if replica.unknown.is_empty() {
            return None;
        }
        replica.unknown.get(&Key::parse(key)?).cloned()
    }

    pub fn figures(&self) -> Figures {
        let following = *self.following.borrow();
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let replica = self.shared.replica.read();
        Figures {
            revision: replica.view.revision,
            is_following: following.is_following,
            behind_ms: if following.is_following {
                0
            } else {
                millis(following.since.elapsed())
            },
            keys: replica.keys(),
            vms: replica.view.vms.len(),
            hosts: replica.view.hosts.len(),
            operations: replica.view.operations.len(),
            decisions: replica.view.decisions.len(),
            requests: replica.view.requests.len(),
            unreadable: replica.unreadable.len(),
            listings: count(&self.shared.listings),
            batches: count(&self.shared.batches),
            events: count(&self.shared.events),
            slowest_apply_us: count(&self.shared.slowest_apply_us),
        }
    }
}
