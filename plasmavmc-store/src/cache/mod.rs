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
//! ([`Cache::stats`], or a linearizable read and [`Cache::wait_for_revision`]).
//!
//! Must never: show half a transaction, invent or lose a change, or treat an unreadable value as missing without
//! reporting it.

mod reflector;
mod state;

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use chainfire::kv;
use chainfire::kv::{Kv, Revision};
use parking_lot::RwLock;
use plasmavmc_core::quorum::VoterReports;
use plasmavmc_core::stored::unknown::UnknownFields;
use plasmavmc_core::stored::{Changed, ClusterConfig, Entry, Key, SingletonId};
use plasmavmc_core::view::{ClusterView, HeartbeatAges, Stored};
use state::CacheState;
use tokio::sync::{broadcast, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::clock::millis;
use crate::task;

/// How many batches a reader of changes may fall behind.
const CHANGE_BUFFER_SIZE: usize = 1024;

/// One key that changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheChange {
    /// The transaction that changed it. For a deletion that the cache did not see, this is an upper bound.
    pub revision: Revision,
    pub key: Key,
    pub before: Option<Entry>,
    pub after: Option<Entry>,
    /// There is a value, but this version cannot read it: `after` is `None` although nothing was deleted.
    pub is_unreadable: bool,
}

impl CacheChange {
    /// The change as events and readers need it. `None` if the new value cannot be read.
    pub fn as_typed(&self) -> Option<Changed<'_>> {
        (!self.is_unreadable).then(|| Changed::of(&self.key, self.before.as_ref(), self.after.as_ref()))
    }
}

/// Why a stream of changes ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ChangeStreamError {
    #[error("the reader was too slow and missed {missed} batches of changes: reload and resume from there")]
    Lagged { missed: u64 },
    #[error("the cache has stopped")]
    Stopped,
}

/// The changes after some revision, batch by batch.
#[derive(Debug)]
pub struct ChangeStream {
    batches: broadcast::Receiver<Arc<Vec<CacheChange>>>,
}

impl ChangeStream {
    /// The next batch, never empty. After an error there are no more: call [`Cache::changes`] again.
    pub async fn next(&mut self) -> Result<Arc<Vec<CacheChange>>, ChangeStreamError> {
        self.batches.recv().await.map_err(|error| match error {
            broadcast::error::RecvError::Lagged(missed) => ChangeStreamError::Lagged { missed },
            broadcast::error::RecvError::Closed => ChangeStreamError::Stopped,
        })
    }
}

/// Why the cache did not reach a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CacheError {
    #[error("revision {wanted} was not reached within {waited_ms} ms; this server is at {at}")]
    RevisionTimeout { wanted: u64, at: u64, waited_ms: u64 },
    #[error("the initial load of the store timed out after {waited_ms} ms")]
    LoadTimeout { waited_ms: u64 },
    #[error("the cache has stopped")]
    Stopped,
}

/// A value that this version cannot read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnreadableEntry {
    pub key: Key,
    pub revision: Revision,
    pub problem: String,
}

/// The cache in numbers, for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CacheStats {
    pub revision: Revision,
    /// The cache receives every change as it happens.
    pub is_watching: bool,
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
    shared: Arc<CacheInner>,
    /// Closed when the task has ended, since only the task holds the sender.
    revision: watch::Receiver<Revision>,
    content_changes: watch::Receiver<Instant>,
    sync_state: watch::Receiver<CacheSyncState>,
    /// With the time at which they were current. They have a lock of their own, which no reader holds for long.
    voter_reports: watch::Sender<(Instant, Arc<VoterReports>)>,
    started_at: Instant,
}

#[derive(Debug, Clone, Copy)]
struct CacheSyncState {
    is_watching: bool,
    is_listed: bool,
    since: Instant,
}

#[derive(Debug, Default)]
struct CacheInner {
    state: RwLock<CacheState>,
    changes: ChangesSender,
    listings: AtomicU64,
    batches: AtomicU64,
    events: AtomicU64,
    slowest_apply_us: AtomicU64,
}

/// `None` once the cache has stopped, so that readers of changes see the end.
type ChangesSender = parking_lot::Mutex<Option<broadcast::Sender<Arc<Vec<CacheChange>>>>>;

impl Cache {
    /// Follows the store until `stop`.
    pub fn start(kv: Arc<dyn Kv>, stop: CancellationToken) -> Self {
        let shared = Arc::new(CacheInner {
            changes: parking_lot::Mutex::new(Some(broadcast::Sender::new(CHANGE_BUFFER_SIZE))),
            ..CacheInner::default()
        });
        let (revision_tx, revision) = watch::channel(0);
        let (content_changes_tx, content_changes) = watch::channel(Instant::now());
        let (following_tx, sync_state) = watch::channel(CacheSyncState {
            is_watching: false,
            is_listed: false,
            since: Instant::now(),
        });
        let follower = reflector::Reflector {
            kv,
            shared: Arc::clone(&shared),
            revision: revision_tx,
            content_changes: content_changes_tx,
            sync_state: following_tx,
        };
        task::spawn(follower.run(stop));
        Self {
            shared,
            revision,
            content_changes,
            sync_state,
            voter_reports: watch::Sender::new((Instant::now(), Arc::default())),
            started_at: Instant::now(),
        }
    }

    /// Reads the view. Updates are blocked meanwhile, so the closure must not await or do I/O.
    pub fn read<R>(&self, reader: impl FnOnce(&ClusterView) -> R) -> R {
        reader(&self.shared.state.read().view)
    }

    /// The revision that the view shows; closed when the cache has stopped.
    pub fn revision(&self) -> watch::Receiver<Revision> {
        self.revision.clone()
    }

    /// For readers that go through the whole view. It changes with [`Self::revision`], and once a second for what depends
    /// on the time, or on the ages of heartbeats.
    pub fn content_changes(&self) -> watch::Receiver<Instant> {
        self.content_changes.clone()
    }

    /// Waits until the view shows this revision.
    pub async fn wait_for_revision(&self, wanted: Revision, timeout: Duration) -> Result<(), CacheError> {
        let mut revision = self.revision.clone();
        let reached = revision.wait_for(|revision| *revision >= wanted);
        match tokio::time::timeout(timeout, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_closed)) => Err(CacheError::Stopped),
            Err(_late) => Err(CacheError::RevisionTimeout {
                wanted,
                at: *self.revision.borrow(),
                waited_ms: millis(timeout),
            }),
        }
    }

    /// Waits until the store was listed once. Before that, the view is empty.
    pub async fn wait_until_loaded(&self, timeout: Duration) -> Result<(), CacheError> {
        let mut sync_state = self.sync_state.clone();
        let listed = sync_state.wait_for(|sync_state| sync_state.is_listed);
        match tokio::time::timeout(timeout, listed).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_closed)) => Err(CacheError::Stopped),
            Err(_late) => Err(CacheError::LoadTimeout {
                waited_ms: millis(timeout),
            }),
        }
    }

    /// Publishes what the voters have said until now.
    pub fn set_voter_reports(&self, reports: VoterReports) {
        self.voter_reports.send_replace((Instant::now(), Arc::new(reports)));
    }

    /// Changes with [`Self::set_voter_reports`].
    pub fn voter_reports_changes(&self) -> watch::Receiver<(Instant, Arc<VoterReports>)> {
        self.voter_reports.subscribe()
    }

    /// Whether the view has been current at some time since this server started.
    pub fn has_caught_up(&self) -> bool {
        let (_, reports) = &*self.voter_reports.borrow();
        reports.since_revision.is_some()
    }

    /// When each host was last heard, by this server's own clock.
    pub fn heartbeat_ages(&self, now: Instant) -> HeartbeatAges {
        self.ages_in(&self.shared.state.read(), now)
    }

    /// Reads the view, and the heartbeat ages with all heartbeats that it shows. The closure must not block, as in
    /// [`Self::read`].
    pub fn read_with_heartbeats<R>(&self, now: Instant, reader: impl FnOnce(&ClusterView, HeartbeatAges) -> R) -> R {
        let state = self.shared.state.read();
        reader(&state.view, self.ages_in(&state, now))
    }

    fn ages_in(&self, state: &CacheState, now: Instant) -> HeartbeatAges {
        let ago_ms = |at: Instant| millis(now.saturating_duration_since(at));
        let (reported_at, reports) = self.voter_reports.borrow().clone();
        let mut reports = Arc::unwrap_or_clone(reports);
        for heard_ms in reports.heard_ms.values_mut() {
            *heard_ms += ago_ms(reported_at);
        }
        let written = state.last_heartbeat.iter().map(|(host, at)| (*host, ago_ms(*at)));
        HeartbeatAges::new(written.collect(), reports, ago_ms(self.started_at))
    }

    /// All changes after the current view.
    pub fn subscribe(&self) -> ChangeStream {
        self.read_and_subscribe(|_| ()).1
    }

    /// Reads the view, and returns all changes after exactly that state.
    pub fn read_and_subscribe<R>(&self, reader: impl FnOnce(&ClusterView) -> R) -> (R, ChangeStream) {
        let state = self.shared.state.read();
        let batches = match &*self.shared.changes.lock() {
            Some(sender) => sender.subscribe(),
            // The sender is dropped at once, so the first `next` reports that the cache has stopped.
            None => broadcast::channel(1).1,
        };
        (reader(&state.view), ChangeStream { batches })
    }

    /// Reads the view together with all changes that led to exactly that state; `changes` continues after it.
    pub fn read_with_changes<R>(
        &self,
        changes: &mut ChangeStream,
        reader: impl FnOnce(&ClusterView, &[Arc<Vec<CacheChange>>]) -> R,
    ) -> Result<R, ChangeStreamError> {
        // Batches are sent while the view is locked for writing, so no others can arrive during this read.
        let state = self.shared.state.read();
        let mut batches = Vec::new();
        loop {
            match changes.batches.try_recv() {
                Ok(batch) => batches.push(batch),
                Err(broadcast::error::TryRecvError::Empty) => return Ok(reader(&state.view, &batches)),
                Err(broadcast::error::TryRecvError::Lagged(missed)) => {
                    return Err(ChangeStreamError::Lagged { missed });
                }
                Err(broadcast::error::TryRecvError::Closed) => return Err(ChangeStreamError::Stopped),
            }
        }
    }

    /// The settings of the cluster, once it is founded.
    pub fn cluster_config(&self) -> Option<Stored<ClusterConfig>> {
        self.read(|view| view.config.get(&SingletonId).cloned())
    }

    /// How many values are missing from the view because this version cannot read them.
    pub fn unreadable_count(&self) -> usize {
        self.shared.state.read().unreadable.len()
    }

    /// Whether this key has a value that is missing from the view.
    pub fn is_unreadable(&self, key: &Key) -> bool {
        self.shared.state.read().unreadable.contains_key(key)
    }

    /// The values that this version cannot read, and why.
    pub fn unreadable_entries(&self) -> Vec<UnreadableEntry> {
        self.shared.state.read().unreadable.values().cloned().collect()
    }

    /// Why this version must not write: it cannot read the settings, or does not fit the feature level.
    pub fn format_mismatch(&self) -> Option<String> {
        let level = self.read(plasmavmc_core::versions::cluster_level);
        plasmavmc_types::FeatureLevel::CURRENT.mismatch(level).or_else(|| {
            let state = self.shared.state.read();
            let problem = &state.unreadable.get(&Key::CONFIG)?.problem;
            Some(format!("{problem}; upgrade this host"))
        })
    }

    /// What a newer version has added to the value of a key.
    pub fn unknown_fields(&self, key: &kv::Key) -> Option<UnknownFields> {
        let state = self.shared.state.read();
        // Usually there is none.
        if state.unknown.is_empty() {
            return None;
        }
        state.unknown.get(&Key::parse(key)?).cloned()
    }

    pub fn stats(&self) -> CacheStats {
        let sync_state = *self.sync_state.borrow();
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let state = self.shared.state.read();
        CacheStats {
            revision: state.view.revision,
            is_watching: sync_state.is_watching,
            behind_ms: if sync_state.is_watching {
                0
            } else {
                millis(sync_state.since.elapsed())
            },
            keys: state.key_count(),
            vms: state.view.vms.len(),
            hosts: state.view.hosts.len(),
            operations: state.view.operations.len(),
            decisions: state.view.decisions.len(),
            requests: state.view.requests.len(),
            unreadable: state.unreadable.len(),
            listings: count(&self.shared.listings),
            batches: count(&self.shared.batches),
            events: count(&self.shared.events),
            slowest_apply_us: count(&self.shared.slowest_apply_us),
        }
    }
}
