//! The shared handle to the state: reads it, waits for it, and reports damage.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::{Notify, watch as channel};

use super::base::BaseError;
use super::boundary::EntryBoundary;
use super::row::Row;
use super::watch::{self, WatchHub};
use super::window::{HistoryWindow, ScanChunk};
use crate::kv::{GetResult, Key, KvError, KvLimits, RangePage, RangeQuery, Revision, WatchStream, prefix_end};
use crate::types::{LogId, MemberId};

/// The number of keys that a scan visits before it releases the lock for the applier.
const SCAN_BATCH_KEYS: usize = 256;

/// The last position that this member has applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AppliedPosition {
    pub index: u64,
    pub revision: Revision,
}

/// A member's applied state. Cheap to clone.
#[derive(Debug, Clone)]
pub struct AppliedState {
    shared: Arc<StateInner>,
}

#[derive(Debug)]
struct StateInner {
    window: RwLock<HistoryWindow>,
    hub: WatchHub,
    applied: channel::Sender<AppliedPosition>,
    limits: KvLimits,
    /// `flush_requested` wakes the flusher, `flushed` the tasks that wait for it.
    flush_requested: Notify,
    flushed: Notify,
    damage: Mutex<Option<String>>,
    snapshot_bytes: AtomicU64,
}

impl AppliedState {
    pub(super) fn new(window: HistoryWindow, limits: KvLimits) -> Self {
        let (applied, _) = channel::channel(applied_position(window.tip()));
        let hub = WatchHub::default();
        hub.notify_state_replaced(window.revision());
        Self {
            shared: Arc::new(StateInner {
                window: RwLock::new(window),
                hub,
                applied,
                limits,
                flush_requested: Notify::new(),
                flushed: Notify::new(),
                damage: Mutex::new(None),
                snapshot_bytes: AtomicU64::new(0),
            }),
        }
    }

    /// Reads the current row of one key.
    pub fn get(&self, key: &Key) -> Result<GetResult, KvError> {
        let window = self.window();
        let row = window.get(key).map_err(|error| self.mark_damaged(&error))?;
        Ok(GetResult {
            revision: window.revision(),
            kv: row.map(|row| row.into_key_value(key.clone())),
        })
    }

    /// Reads one page.
    pub fn range(&self, query: &RangeQuery) -> Result<RangePage, KvError> {
        let limits = &self.shared.limits;
        let limit = limits.check_range(query)?;
        let pinned = self.pin_revision(query.revision)?;
        let end = prefix_end(&query.prefix);
        let mut answer = RangePage {
            revision: pinned.revision(),
            kvs: Vec::new(),
            more: false,
        };
        let mut bytes = 0;
        let mut after = query.after.clone();
        loop {
            let chunk_size = (limit + 1 - answer.kvs.len()).min(SCAN_BATCH_KEYS);
            let (rows, more) = pinned.scan(&query.prefix, &after, end.as_deref(), chunk_size)?;
            for (key, row) in rows {
                bytes += key.len() + if query.keys_only { 0 } else { row.value.len() };
                if answer.kvs.len() == limit || (bytes > limits.page_bytes && !answer.kvs.is_empty()) {
                    answer.more = true;
                    return Ok(answer);
                }
                let mut kv = row.into_key_value(key);
                if query.keys_only {
                    kv.value = Key::new();
                }
                answer.kvs.push(kv);
            }
            match more {
                Some(last) => after = last,
                None => return Ok(answer),
            }
        }
    }

    /// Streams the changes under a prefix.
    pub fn watch(&self, prefix: Key, from: Revision) -> Result<WatchStream, KvError> {
        self.shared.limits.check_prefix(&prefix)?;
        watch::watch(self.clone(), prefix, from, self.shared.limits.watches)
    }

    /// Waits until this member has applied a log index.
    pub async fn wait_applied(&self, index: u64, timeout: Duration) -> Result<(), KvError> {
        let mut applied = self.shared.applied.subscribe();
        let reached = applied.wait_for(|applied| applied.index >= index);
        match tokio::time::timeout(timeout, reached).await {
            Ok(_) => Ok(()),
            Err(_) => Err(KvError::Timeout {
                waited_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
                reason: format!("this member has not applied index {index} yet"),
            }),
        }
    }

    /// The state after the last applied entry.
    pub fn last_entry_boundary(&self) -> EntryBoundary {
        self.window().tip().clone()
    }

    /// The position that a member had synced, according to the log. The member must still have it.
    pub fn recorded_sync_position(&self, member: MemberId) -> Option<LogId> {
        let window = self.window();
        let known = window.tip().progress.iter().find(|(known, _)| *known == member);
        known.map(|(_, synced)| *synced)
    }

    /// The number of members, if this one is a learner among them.
    pub fn member_count_if_learner(&self, member: MemberId) -> Option<usize> {
        let window = self.window();
        let membership = &window.tip().settings.membership;
        membership
            .voter_ids()
            .all(|id| id != member)
            .then(|| membership.nodes().count())
    }

    pub fn revision(&self) -> Revision {
        self.window().revision()
    }

    /// The oldest revision that can still be read.
    pub fn oldest_revision(&self) -> Revision {
        self.window().floor()
    }

    pub fn window_bytes(&self) -> usize {
        self.window().bytes()
    }

    pub fn watch_count(&self) -> usize {
        self.shared.hub.watcher_count()
    }

    /// Ends every watch, for a shutdown.
    pub fn close_watches(&self) {
        self.shared.hub.close();
    }

    /// Why this state is unusable, if it is.
    pub fn damage_reason(&self) -> Option<String> {
        self.shared.damage.lock().clone()
    }

    /// The size of the last snapshot.
    pub fn snapshot_bytes(&self) -> u64 {
        self.shared.snapshot_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn set_snapshot_bytes(&self, bytes: u64) {
        self.shared.snapshot_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Keeps a revision (0: the current one) readable until the guard is dropped.
    pub fn pin_revision(&self, revision: Revision) -> Result<PinnedRevision, KvError> {
        let mut window = self.window_mut();
        let current = window.revision();
        if revision > current {
            return Err(KvError::FutureRevision {
                requested: revision,
                current,
            });
        }
        let at = if revision == 0 { current } else { revision };
        if at < window.floor() {
            return Err(KvError::Compacted {
                requested: at,
                compacted: window.floor(),
            });
        }
        window.pin(at);
        Ok(PinnedRevision {
            boundary: window.tip().clone(),
            revision: at,
            generation: window.generation(),
            state: self.clone(),
        })
    }

    pub(super) fn window(&self) -> RwLockReadGuard<'_, HistoryWindow> {
        self.shared.window.read()
    }

    pub(super) fn window_mut(&self) -> RwLockWriteGuard<'_, HistoryWindow> {
        self.shared.window.write()
    }

    pub(super) fn watch_hub(&self) -> &WatchHub {
        &self.shared.hub
    }

    pub(super) fn flush_request_signal(&self) -> &Notify {
        &self.shared.flush_requested
    }

    pub(super) fn flush_done_signal(&self) -> &Notify {
        &self.shared.flushed
    }

    /// Notifies watchers and waiting tasks of newly applied entries.
    pub(super) fn notify_applied(&self) {
        let applied = {
            let window = self.window();
            self.shared.hub.publish(&window, window.revision());
            applied_position(window.tip())
        };
        self.shared.applied.send_replace(applied);
    }

    pub(super) fn notify_state_replaced(&self) {
        let applied = applied_position(self.window().tip());
        self.shared.hub.notify_state_replaced(applied.revision);
        self.shared.applied.send_replace(applied);
    }

    /// Records that the stored state cannot be trusted. The member's supervisor reacts to it.
    pub(super) fn mark_damaged(&self, error: &BaseError) -> KvError {
        let reason = error.to_string();
        self.shared.damage.lock().get_or_insert_with(|| reason.clone());
        KvError::Unavailable { reason }
    }
}

fn applied_position(tip: &EntryBoundary) -> AppliedPosition {
    AppliedPosition {
        index: tip.applied.map_or(0, |id| id.index),
        revision: tip.revision,
    }
}

/// A revision that stays readable.
#[derive(Debug)]
pub struct PinnedRevision {
    state: AppliedState,
    revision: Revision,
    generation: u64,
    boundary: EntryBoundary,
}

impl PinnedRevision {
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The metadata at the time of pinning. It matches the rows at [`revision`](Self::revision) if the current revision
    /// was pinned.
    pub fn boundary(&self) -> &EntryBoundary {
        &self.boundary
    }

    /// Rows at the pinned revision: see [`HistoryWindow::scan`].
    pub fn scan(&self, prefix: &[u8], after: &[u8], end: Option<&[u8]>, limit: usize) -> Result<ScanChunk, KvError> {
        let window = self.state.window();
        if window.generation() != self.generation {
            return Err(KvError::Compacted {
                requested: self.revision,
                compacted: window.floor(),
            });
        }
        window
            .scan(prefix, after, end, self.revision, limit)
            .map_err(|error| self.state.mark_damaged(&error))
    }

    /// Every row at the pinned revision, in order.
    pub fn rows(&self) -> impl Iterator<Item = Result<(Key, Row), KvError>> + '_ {
        let mut chunk = Vec::new().into_iter();
        let mut after = Some(Key::new());
        std::iter::from_fn(move || {
            loop {
                if let Some(row) = chunk.next() {
                    return Some(Ok(row));
                }
                match self.scan(b"", &after.take()?, None, SCAN_BATCH_KEYS) {
                    Ok((rows, more)) => {
                        chunk = rows.into_iter();
                        after = more;
                    }
                    Err(error) => return Some(Err(error)),
                }
            }
        })
    }
}

impl Drop for PinnedRevision {
    fn drop(&mut self) {
        let mut window = self.state.window_mut();
        if window.generation() == self.generation {
            window.unpin(self.revision);
        }
    }
}
