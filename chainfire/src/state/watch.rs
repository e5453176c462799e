//! Notifies watchers of changes.
//!
//! A watcher has no queue that could overflow: it reads the shared window at its own pace and only stores the first
//! unread revision that matches its prefix. If the flusher drops that revision first, the watcher gets an error that it
//! is too slow. It can never skip a change.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::read::AppliedState;
use super::window::HistoryWindow;
use crate::kv::{Event, Key, KvError, Revision, WatchBatch, WatchStream};

/// The size limits of a batch. It ends at the next whole revision.
const MAX_BATCH_EVENTS: usize = 512;
const MAX_BATCH_BYTES: usize = 1 << 20;
/// How often an idle watch gets a bookmark with its position.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(5);

/// The registry of all watchers.
#[derive(Debug, Default)]
pub struct WatchHub {
    inner: Mutex<WatchRegistry>,
    closed: AtomicBool,
}

#[derive(Debug, Default)]
struct WatchRegistry {
    by_prefix: HashMap<Key, Vec<Arc<Watcher>>>,
    /// The number of distinct prefixes of each length. A key is looked up by these lengths.
    prefix_lengths: BTreeMap<usize, usize>,
    count: usize,
    /// The newest revision that watchers have been notified of.
    published: Revision,
}

#[derive(Debug)]
struct Watcher {
    prefix: Key,
    /// The first matching revision that was published but not read.
    first_unread: Mutex<Option<Revision>>,
    wake: Notify,
}

impl WatchHub {
    /// Notifies watchers of the revisions up to `tip`. Only the applier calls this, after the window has them.
    pub fn publish(&self, window: &HistoryWindow, tip: Revision) {
        let mut registry = self.inner.lock();
        let from = registry.published + 1;
        registry.published = tip;
        if registry.count == 0 {
            return;
        }
        for revision in from..=tip {
            for key in window.changed_keys(revision) {
                for length in registry
                    .prefix_lengths
                    .keys()
                    .take_while(|length| **length <= key.len())
                {
                    let Some(watchers) = registry.by_prefix.get(&key[..*length]) else {
                        continue;
                    };
                    for watcher in watchers {
                        watcher.first_unread.lock().get_or_insert(revision);
                        watcher.wake.notify_one();
                    }
                }
            }
        }
    }

    /// Wakes all watchers after the whole state was replaced, so that each one checks whether it can continue.
    pub fn notify_state_replaced(&self, tip: Revision) {
        let mut registry = self.inner.lock();
        let first_missed = registry.published + 1;
        registry.published = tip;
        for watcher in registry.by_prefix.values().flatten() {
            if first_missed <= tip {
                watcher.first_unread.lock().get_or_insert(first_missed);
            }
            watcher.wake.notify_one();
        }
    }

    /// Ends every watch.
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
        for watcher in self.inner.lock().by_prefix.values().flatten() {
            watcher.wake.notify_one();
        }
    }

    pub fn watcher_count(&self) -> usize {
        self.inner.lock().count
    }

    /// Adds a watcher. Returns the revision up to which the others have been notified.
    fn register(&self, watcher: &Arc<Watcher>, limit: usize) -> Result<Revision, KvError> {
        let mut registry = self.inner.lock();
        if registry.count >= limit {
            return Err(KvError::TooMany { what: "watches", limit });
        }
        registry.count += 1;
        let published = registry.published;
        let watchers = registry.by_prefix.entry(watcher.prefix.clone()).or_default();
        watchers.push(Arc::clone(watcher));
        if watchers.len() == 1 {
            *registry.prefix_lengths.entry(watcher.prefix.len()).or_default() += 1;
        }
        Ok(published)
    }

    fn unregister(&self, watcher: &Arc<Watcher>) {
        let mut registry = self.inner.lock();
        let Some(watchers) = registry.by_prefix.get_mut(&watcher.prefix) else {
            return;
        };
        watchers.retain(|other| !Arc::ptr_eq(other, watcher));
        if watchers.is_empty() {
            registry.by_prefix.remove(&watcher.prefix);
            let length = watcher.prefix.len();
            if let Some(count) = registry.prefix_lengths.get_mut(&length) {
                *count -= 1;
                if *count == 0 {
                    registry.prefix_lengths.remove(&length);
                }
            }
        }
        registry.count -= 1;
    }
}

/// The state of one watch, owned by its stream.
struct WatchCursor {
    state: AppliedState,
    watcher: Arc<Watcher>,
    /// All changes below this revision have been delivered.
    next: Revision,
    started: bool,
    failed: bool,
}

impl Drop for WatchCursor {
    fn drop(&mut self) {
        self.state.watch_hub().unregister(&self.watcher);
    }
}

/// Starts a watch: see [`Kv::watch`](crate::kv::Kv::watch).
pub fn watch(state: AppliedState, prefix: Key, from: Revision, limit: usize) -> Result<WatchStream, KvError> {
    let watcher = Arc::new(Watcher {
        prefix,
        // The watcher must look up the changes from before its registration. A revision that does not exist yet is
        // simply not found.
        first_unread: Mutex::new(Some(from).filter(|from| *from != 0)),
        wake: Notify::new(),
    });
    let published = state.watch_hub().register(&watcher, limit)?;
    let cursor = WatchCursor {
        next: if from == 0 { published + 1 } else { from },
        state,
        watcher,
        started: false,
        failed: false,
    };
    {
        let window = cursor.state.window();
        if from != 0 && from <= window.floor() {
            return Err(KvError::Compacted {
                requested: from,
                compacted: window.floor(),
            });
        }
        if from > window.revision() + 1 {
            return Err(KvError::FutureRevision {
                requested: from,
                current: window.revision(),
            });
        }
    }
    Ok(Box::pin(futures::stream::unfold(cursor, |mut cursor| async move {
        let item = cursor.next_batch().await?;
        Some((item, cursor))
    })))
}

impl WatchCursor {
    async fn next_batch(&mut self) -> Option<Result<WatchBatch, KvError>> {
        if self.failed {
            return None;
        }
        if !self.started {
            self.started = true;
            return Some(Ok(self.bookmark()));
        }
        loop {
            if self.state.watch_hub().closed.load(Ordering::Acquire) {
                return None;
            }
            let unread = self.watcher.first_unread.lock().take();
            match unread {
                Some(unread) => match self.read_from(unread.max(self.next)) {
                    Ok(batch) if batch.events.is_empty() => {}
                    Ok(batch) => return Some(Ok(batch)),
                    Err(error) => {
                        self.failed = true;
                        return Some(Err(error));
                    }
                },
                None => {
                    let woken = tokio::time::timeout(BOOKMARK_INTERVAL, self.watcher.wake.notified()).await;
                    if woken.is_err() && self.skip_to_published() {
                        return Some(Ok(self.bookmark()));
                    }
                }
            }
        }
    }

    fn bookmark(&self) -> WatchBatch {
        WatchBatch {
            events: Vec::new(),
            next_revision: self.next,
        }
    }

    /// Moves past everything that was published, if nothing is unread.
    fn skip_to_published(&mut self) -> bool {
        let registry = self.state.watch_hub().inner.lock();
        if self.watcher.first_unread.lock().is_some() {
            return false;
        }
        self.next = self.next.max(registry.published + 1);
        true
    }

    /// Reads whole revisions from `from` on.
    fn read_from(&mut self, from: Revision) -> Result<WatchBatch, KvError> {
        let window = self.state.window();
        if from <= window.floor() {
            return Err(KvError::SlowWatcher {
                needed: from,
                compacted: window.floor(),
            });
        }
        let mut events: Vec<Event> = Vec::new();
        let mut bytes = 0;
        let mut revision = from;
        while revision <= window.revision() {
            let seen = events.len();
            window.collect_events(revision, &self.watcher.prefix, &mut events);
            #[cfg(feature = "faults")]
            crate::faults::skip_an_event(&mut events, seen);
            bytes += events[seen..].iter().map(|event| event.kv.value.len()).sum::<usize>();
            revision += 1;
            if events.len() >= MAX_BATCH_EVENTS || bytes >= MAX_BATCH_BYTES {
                break;
            }
        }
        if revision <= window.revision() {
            self.watcher.first_unread.lock().replace(revision);
        }
        self.next = revision;
        Ok(WatchBatch {
            events,
            next_revision: revision,
        })
    }
}
