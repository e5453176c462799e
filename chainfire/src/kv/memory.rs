//! A simple in-memory store for tests and simulation.
//!
//! It is the reference for other stores, so it shares only the interface with them: it keeps every version of every key
//! in full, and searches them for every request. It must stay so simple that its correctness is obvious.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::{
    Consistency, Event, EventKind, GetResult, Key, KeyValue, Kv, KvError, KvLimits, Op, OpResult, RangePage,
    RangeQuery, Revision, Txn, TxnResult, Value, WatchBatch, WatchStream,
};

/// A watch batch ends after this many events. Its last revision is still delivered completely.
const MAX_BATCH_EVENTS: usize = 1000;

/// A watch without matching changes gets a bookmark after this many revisions.
const BOOKMARK_REVISIONS: u64 = 100;

/// An in-memory store. It ends its watches when it is dropped.
#[derive(Debug)]
pub struct MemoryKv {
    history: Arc<Mutex<History>>,
    /// Publishes the current revision to watches.
    latest_revision: watch::Sender<Revision>,
    limits: KvLimits,
    watch_permits: Arc<Semaphore>,
}

impl MemoryKv {
    pub fn new(limits: KvLimits) -> Self {
        Self {
            history: Arc::default(),
            latest_revision: watch::Sender::new(0),
            limits,
            watch_permits: Arc::new(Semaphore::new(limits.watches)),
        }
    }

    /// Drops the history before `revision`. The state at `revision` itself stays readable.
    pub fn compact(&self, revision: Revision) -> Result<(), KvError> {
        self.history.lock().compact(revision)
    }
}

impl Default for MemoryKv {
    fn default() -> Self {
        Self::new(KvLimits::default())
    }
}

#[async_trait]
impl Kv for MemoryKv {
    async fn get(&self, key: Key, _consistency: Consistency) -> Result<GetResult, KvError> {
        self.limits.check_key(&key)?;
        let history = self.history.lock();
        Ok(GetResult {
            revision: history.revision,
            kv: history.row_at(&key, history.revision).cloned(),
        })
    }

    async fn range(&self, query: RangeQuery) -> Result<RangePage, KvError> {
        let page_keys = self.limits.check_range(&query)?;
        self.history.lock().range(&query, page_keys, self.limits.page_bytes)
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResult, KvError> {
        self.limits.check_txn(&txn)?;
        let mut history = self.history.lock();
        let answer = history.apply_txn(&txn);
        // Publish under the lock, so that revisions reach watches in order.
        self.latest_revision.send_replace(history.revision);
        Ok(answer)
    }

    async fn watch(&self, prefix: Key, from: Revision) -> Result<WatchStream, KvError> {
        self.limits.check_prefix(&prefix)?;
        let permit = Arc::clone(&self.watch_permits)
            .try_acquire_owned()
            .map_err(|_| KvError::TooMany {
                what: "watches",
                limit: self.limits.watches,
            })?;
        let latest_revision = self.latest_revision.subscribe();
        let next = self.history.lock().first_watch_revision(from)?;
        let watcher = Watcher {
            history: Arc::clone(&self.history),
            latest_revision,
            prefix,
            next,
            bookmarked: None,
            _permit: permit,
        };
        Ok(stream::unfold(Some(watcher), Watcher::next_stream_item).boxed())
    }
}

/// One version of a key: its row, or that it was deleted.
#[derive(Debug)]
struct KeyVersion {
    since: Revision,
    row: Option<KeyValue>,
}

#[derive(Debug, Default)]
struct History {
    revision: Revision,
    /// The history before this revision has been dropped.
    compacted: Revision,
    /// The versions of every key, oldest first.
    versions: BTreeMap<Key, Vec<KeyVersion>>,
    /// The changes of every revision, by key.
    changes: BTreeMap<Revision, Vec<Event>>,
}

impl History {
    fn row_at(&self, key: &Key, revision: Revision) -> Option<&KeyValue> {
        let versions = self.versions.get(key)?;
        versions.iter().rfind(|version| version.since <= revision)?.row.as_ref()
    }

    fn check_revision(&self, requested: Revision) -> Result<(), KvError> {
        if requested > self.revision {
            return Err(KvError::FutureRevision {
                requested,
                current: self.revision,
            });
        }
        if requested < self.compacted {
            return Err(KvError::Compacted {
                requested,
                compacted: self.compacted,
            });
        }
        Ok(())
    }

    fn range(&self, query: &RangeQuery, page_keys: usize, page_bytes: usize) -> Result<RangePage, KvError> {
        let revision = if query.revision == 0 {
            self.revision
        } else {
            query.revision
        };
        self.check_revision(revision)?;
        let mut page = RangePage {
            revision,
            kvs: Vec::new(),
            more: false,
        };
        let mut bytes = 0;
        for key in self.versions.keys() {
            if !key.starts_with(&query.prefix) || (!query.after.is_empty() && *key <= query.after) {
                continue;
            }
            let Some(row) = self.row_at(key, revision) else {
                continue;
            };
            let mut row = row.clone();
            if query.keys_only {
                row.value = Value::new();
            }
            bytes += row.key.len() + row.value.len();
            if page.kvs.len() == page_keys || (bytes > page_bytes && !page.kvs.is_empty()) {
                page.more = true;
                break;
            }
            page.kvs.push(row);
        }
        Ok(page)
    }

    fn apply_txn(&mut self, txn: &Txn) -> TxnResult {
        let holds = |compare: &super::Compare| compare.holds(self.row_at(&compare.key, self.revision));
        let is_same_membership = txn.membership.is_none_or(|id| id == super::MembershipId::default());
        let succeeded = is_same_membership && txn.compares.iter().all(holds);
        let ops = if succeeded { &txn.success } else { &txn.failure };
        let mut draft = TxnOverlay {
            history: self,
            revision: self.revision + 1,
            rows: BTreeMap::new(),
        };
        let results = ops.iter().map(|op| draft.apply_op(op)).collect();
        let (rows, events) = draft.into_changes();
        if !events.is_empty() {
            self.revision += 1;
            for (key, row) in rows {
                let since = self.revision;
                self.versions.entry(key).or_default().push(KeyVersion { since, row });
            }
            self.changes.insert(self.revision, events);
        }
        TxnResult {
            succeeded,
            revision: self.revision,
            results,
        }
    }

    fn first_watch_revision(&self, from: Revision) -> Result<Revision, KvError> {
        let next = self.revision + 1;
        if from > next {
            return Err(KvError::FutureRevision {
                requested: from,
                current: self.revision,
            });
        }
        if from != 0 && from <= self.compacted {
            return Err(KvError::Compacted {
                requested: from,
                compacted: self.compacted,
            });
        }
        Ok(if from == 0 { next } else { from })
    }

    fn compact(&mut self, revision: Revision) -> Result<(), KvError> {
        if revision > self.revision {
            return Err(KvError::FutureRevision {
                requested: revision,
                current: self.revision,
            });
        }
        if revision <= self.compacted {
            return Ok(());
        }
        self.compacted = revision;
        self.changes.retain(|changed, _| *changed > revision);
        self.versions.retain(|_, versions| {
            let shown = versions.iter().rposition(|version| version.since <= revision);
            versions.drain(..shown.unwrap_or(0));
            // A deletion without a later version is equivalent to no version at all.
            versions.len() > 1 || versions.iter().any(|version| version.row.is_some())
        });
        Ok(())
    }
}

/// The effects of a transaction so far, on top of the history.
struct TxnOverlay<'a> {
    history: &'a History,
    /// The revision that the transaction creates if it changes anything.
    revision: Revision,
    rows: BTreeMap<Key, Option<KeyValue>>,
}

impl TxnOverlay<'_> {
    fn committed_row(&self, key: &Key) -> Option<&KeyValue> {
        self.history.row_at(key, self.history.revision)
    }

    fn current_row(&self, key: &Key) -> Option<&KeyValue> {
        match self.rows.get(key) {
            Some(row) => row.as_ref(),
            None => self.committed_row(key),
        }
    }

    fn apply_op(&mut self, op: &Op) -> OpResult {
        match op {
            Op::Get { key } => OpResult::Read(self.current_row(key).cloned()),
            Op::Put { key, value } => {
                self.put(key, value);
                OpResult::Affected(1)
            }
            Op::Delete { key } => OpResult::Affected(self.delete(key)),
            Op::DeletePrefix { prefix } => {
                let mut keys: Vec<Key> = self.history.versions.keys().cloned().collect();
                keys.extend(self.rows.keys().cloned());
                keys.retain(|key| key.starts_with(prefix));
                // A key that is listed twice no longer exists the second time.
                OpResult::Affected(keys.iter().map(|key| self.delete(key)).sum())
            }
        }
    }

    fn put(&mut self, key: &Key, value: &Value) {
        let (create_revision, version) = match self.current_row(key) {
            None => (self.revision, 1),
            // Two puts in one transaction count as one change.
            Some(row) if row.mod_revision == self.revision => (row.create_revision, row.version),
            Some(row) => (row.create_revision, row.version + 1),
        };
        let row = KeyValue {
            key: key.clone(),
            value: value.clone(),
            create_revision,
            mod_revision: self.revision,
            version,
        };
        self.rows.insert(key.clone(), Some(row));
    }

    fn delete(&mut self, key: &Key) -> u64 {
        if self.current_row(key).is_none() {
            return 0;
        }
        self.rows.insert(key.clone(), None);
        1
    }

    /// The changed rows and their events, both by key.
    fn into_changes(self) -> (BTreeMap<Key, Option<KeyValue>>, Vec<Event>) {
        let mut rows = self.rows;
        rows.retain(|key, row| row.is_some() || self.history.row_at(key, self.history.revision).is_some());
        let events = rows
            .iter()
            .map(|(key, row)| match row {
                Some(row) => Event {
                    kind: EventKind::Put,
                    kv: row.clone(),
                },
                None => Event {
                    kind: EventKind::Delete,
                    kv: KeyValue {
                        key: key.clone(),
                        value: Value::new(),
                        create_revision: 0,
                        mod_revision: self.revision,
                        version: 0,
                    },
                },
            })
            .collect();
        (rows, events)
    }
}

/// One watch: a position in the history, so that it needs no queue of its own.
struct Watcher {
    history: Arc<Mutex<History>>,
    latest_revision: watch::Receiver<Revision>,
    prefix: Key,
    next: Revision,
    /// The end of the last batch; `None` before the first bookmark.
    bookmarked: Option<Revision>,
    _permit: OwnedSemaphorePermit,
}

impl Watcher {
    async fn next_stream_item(watcher: Option<Self>) -> Option<(Result<WatchBatch, KvError>, Option<Self>)> {
        let mut watcher = watcher?;
        loop {
            match watcher.poll_history() {
                Ok(Some(batch)) => return Some((Ok(batch), Some(watcher))),
                Ok(None) => watcher.latest_revision.changed().await.ok()?,
                Err(error) => return Some((Err(error), None)),
            }
        }
    }

    /// The next batch that can be delivered now, if any.
    fn poll_history(&mut self) -> Result<Option<WatchBatch>, KvError> {
        self.latest_revision.mark_unchanged();
        let Some(bookmarked) = self.bookmarked else {
            return Ok(Some(self.make_batch(Vec::new())));
        };
        let history = Arc::clone(&self.history);
        let history = history.lock();
        if self.next <= history.compacted {
            return Err(KvError::SlowWatcher {
                needed: self.next,
                compacted: history.compacted,
            });
        }
        let mut events = Vec::new();
        for (revision, changes) in history.changes.range(self.next..) {
            let ours = changes.iter().filter(|event| event.kv.key.starts_with(&self.prefix));
            events.extend(ours.cloned());
            self.next = revision + 1;
            if events.len() >= MAX_BATCH_EVENTS {
                break;
            }
        }
        let should_send = !events.is_empty() || self.next >= bookmarked + BOOKMARK_REVISIONS;
        Ok(should_send.then(|| self.make_batch(events)))
    }

    fn make_batch(&mut self, events: Vec<Event>) -> WatchBatch {
        self.bookmarked = Some(self.next);
        WatchBatch {
            events,
            next_revision: self.next,
        }
    }
}

#[cfg(test)]
mod tests;
