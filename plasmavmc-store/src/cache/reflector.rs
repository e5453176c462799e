//! The task that owns the view.
//!
//! Any listing may be stale, the first one too: the watch delivers what it lacks, since it begins right after the
//! listing's revision. Only a listing that is older than the view is repeated as a linearizable read.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use chainfire::kv;
use chainfire::kv::{Consistency, EventKind, Kv, KvError, RangeQuery, Revision, WatchBatch};
use futures::StreamExt;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::state::{CacheState, KeyUpdate};
use super::{CacheChange, CacheInner, CacheSyncState};
use crate::KEY_PREFIX;

/// How often readers of the whole view are woken without a change.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for one page, or for the beginning of a watch.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a failure. It doubles with each failure, and a batch resets it.
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Why the cache stopped following the store.
#[derive(Debug, thiserror::Error)]
enum SyncError {
    #[error("{0}")]
    Kv(#[from] KvError),
    #[error("the store did not respond within {} s", RESPONSE_TIMEOUT.as_secs())]
    Timeout,
    #[error("the store ended the watch")]
    WatchEnded,
}

pub(super) struct Reflector {
    pub kv: Arc<dyn Kv>,
    pub shared: Arc<CacheInner>,
    pub revision: watch::Sender<Revision>,
    pub content_changes: watch::Sender<Instant>,
    pub sync_state: watch::Sender<CacheSyncState>,
}

impl Reflector {
    pub async fn run(self, stop: CancellationToken) {
        tokio::join!(self.sync_loop(&stop), stop.run_until_cancelled(self.tick()));
        self.shared.changes.lock().take();
    }

    async fn sync_loop(&self, stop: &CancellationToken) {
        let mut backoff = INITIAL_BACKOFF;
        while !stop.is_cancelled() {
            let Some(Err(error)) = stop.run_until_cancelled(self.list_and_watch(&mut backoff)).await else {
                break;
            };
            self.set_watching(false);
            // A request to list again is no failure, and a store that is unavailable need not be reported every second.
            tracing::debug!(reason = %error, pause_ms = backoff.as_millis(), "reloading the cache from the store");
            stop.run_until_cancelled(tokio::time::sleep(backoff)).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    async fn tick(&self) {
        loop {
            tokio::time::sleep_until(crate::clock::next_tick(TICK_INTERVAL)).await;
            self.content_changes.send_replace(Instant::now());
        }
    }

    /// Lists and watches the store until something fails.
    async fn list_and_watch(&self, backoff: &mut Duration) -> Result<Infallible, SyncError> {
        let cached = *self.revision.borrow();
        let (mut listed, mut revision) = self.list_all_keys(Consistency::Stale).await?;
        if revision < cached {
            (listed, revision) = self.list_all_keys(Consistency::Linearizable).await?;
        }
        self.shared.listings.fetch_add(1, Ordering::Relaxed);
        self.update_view(|state, now| state.relist(listed, revision, now));
        // Watches everything, not only our keys. Otherwise the revision would stand still while other keys are written,
        // and readers that wait for it would wait in vain.
        let watch = self.kv.watch(kv::Key::new(), revision + 1);
        let mut batches = timeout(RESPONSE_TIMEOUT, watch)
            .await
            .map_err(|_| SyncError::Timeout)??;
        while let Some(batch) = batches.next().await {
            let batch = batch?;
            self.apply_batch(batch);
            self.set_watching(true);
            *backoff = INITIAL_BACKOFF;
        }
        Err(SyncError::WatchEnded)
    }

    /// All keys at one revision.
    async fn list_all_keys(&self, consistency: Consistency) -> Result<(Vec<KeyUpdate>, Revision), SyncError> {
        let mut query = Some(RangeQuery {
            consistency,
            ..RangeQuery::prefix(KEY_PREFIX)
        });
        let mut updates = Vec::new();
        let mut revision = 0;
        while let Some(request) = query {
            let page = timeout(RESPONSE_TIMEOUT, self.kv.range(request.clone())).await;
            let page = page.map_err(|_| SyncError::Timeout)??;
            revision = page.revision;
            let ours = page
                .kvs
                .iter()
                .filter_map(|kv| KeyUpdate::put(&kv.key, &kv.value, kv.mod_revision));
            updates.extend(ours);
            query = request.next_page(&page);
        }
        Ok((updates, revision))
    }

    fn apply_batch(&self, batch: WatchBatch) {
        let Some(revision) = batch.next_revision.checked_sub(1) else {
            return;
        };
        let updates = key_updates(&batch);
        let events = u64::try_from(updates.len()).unwrap_or(u64::MAX);
        self.shared.batches.fetch_add(1, Ordering::Relaxed);
        self.shared.events.fetch_add(events, Ordering::Relaxed);
        self.update_view(|state, now| state.apply_batch(updates, revision, now));
    }

    /// Changes the view as a whole. Readers of changes get them under the same lock, so that a new reader sees each
    /// change either in the view or as a change.
    fn update_view(&self, change: impl FnOnce(&mut CacheState, Instant) -> Vec<CacheChange>) {
        let (mut state, now) = (self.shared.state.write(), Instant::now());
        let changes = change(&mut state, now);
        let revision = state.view.revision;
        let has_news = !changes.is_empty();
        if has_news && let Some(sender) = &*self.shared.changes.lock() {
            // An error means that there are no readers.
            let _ = sender.send(Arc::new(changes));
        }
        drop(state);
        let took_us = u64::try_from(now.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.shared.slowest_apply_us.fetch_max(took_us, Ordering::Relaxed);
        self.revision
            .send_if_modified(|published| std::mem::replace(published, revision) != revision);
        if has_news {
            self.content_changes.send_replace(now);
        }
        self.sync_state
            .send_if_modified(|sync_state| !std::mem::replace(&mut sync_state.is_listed, true));
    }

    fn set_watching(&self, is_watching: bool) {
        self.sync_state.send_if_modified(|sync_state| {
            let changed = sync_state.is_watching != is_watching;
            if changed {
                sync_state.is_watching = is_watching;
                sync_state.since = Instant::now();
            }
            changed
        });
    }
}

/// The changes that a batch makes to our keys.
fn key_updates(batch: &WatchBatch) -> Vec<KeyUpdate> {
    let events = batch.events.iter();
    events
        .filter_map(|event| match event.kind {
            EventKind::Put => KeyUpdate::put(&event.kv.key, &event.kv.value, event.kv.mod_revision),
            EventKind::Delete => KeyUpdate::delete(&event.kv.key, event.kv.mod_revision),
        })
        .collect()
}
