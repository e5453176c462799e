//! The cache on an in-memory store that can be compacted, disconnected and replaced at any time.

mod following;
mod limits;
mod random;
mod relisting;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use chainfire::kv;
use chainfire::kv::memory::MemoryKv;
use chainfire::kv::{
    Consistency, GetResult, Kv, KvError, RangePage, RangeQuery, Revision, Txn, TxnResult, WatchStream,
};
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{Cache, CacheChange, ChangeStream};
use crate::{Entry, Key, Transaction, commit, kv_key};

const SOON: Duration = Duration::from_secs(30);

/// A store whose link can be cut, and which can be replaced by another one.
#[derive(Debug)]
struct SwitchableKv {
    store: Mutex<Arc<MemoryKv>>,
    /// Increased when the link is cut: watches end.
    cuts: watch::Sender<u64>,
    is_cut: Mutex<bool>,
    /// Stale reads work, but linearizable ones do not.
    has_no_leader: Mutex<bool>,
}

impl SwitchableKv {
    fn reach(&self) -> Result<Arc<MemoryKv>, KvError> {
        if *self.is_cut.lock() {
            let reason = "the link is cut".to_owned();
            return Err(KvError::Unavailable { reason });
        }
        Ok(Arc::clone(&self.store.lock()))
    }

    fn cut(&self) {
        *self.is_cut.lock() = true;
        self.cuts.send_modify(|cuts| *cuts += 1);
    }

    fn heal(&self) {
        *self.is_cut.lock() = false;
    }

    fn put_behind(&self, store: MemoryKv) {
        *self.store.lock() = Arc::new(store);
    }
}

#[async_trait]
impl Kv for SwitchableKv {
    async fn get(&self, key: kv::Key, consistency: Consistency) -> Result<GetResult, KvError> {
        if *self.has_no_leader.lock() && consistency == Consistency::Linearizable {
            let reason = "nobody leads".to_owned();
            return Err(KvError::NoLeader { reason });
        }
        self.reach()?.get(key, consistency).await
    }

    async fn range(&self, query: RangeQuery) -> Result<RangePage, KvError> {
        self.reach()?.range(query).await
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResult, KvError> {
        self.reach()?.txn(txn).await
    }

    async fn watch(&self, prefix: kv::Key, from: Revision) -> Result<WatchStream, KvError> {
        let batches = self.reach()?.watch(prefix, from).await?;
        let mut cuts = self.cuts.subscribe();
        cuts.mark_unchanged();
        let cut = async move { drop(cuts.changed().await) };
        Ok(batches.take_until(cut).boxed())
    }
}

/// A store and its cache.
struct CacheFixture {
    link: Arc<SwitchableKv>,
    cache: Cache,
    stop: CancellationToken,
    _stops: DropGuard,
}

impl CacheFixture {
    fn new(store: MemoryKv) -> Self {
        let link = Arc::new(SwitchableKv {
            store: Mutex::new(Arc::new(store)),
            cuts: watch::Sender::new(0),
            is_cut: Mutex::new(false),
            has_no_leader: Mutex::new(false),
        });
        let stop = CancellationToken::new();
        let kv: Arc<dyn Kv> = Arc::clone(&link) as Arc<dyn Kv>;
        Self {
            cache: Cache::start(kv, stop.clone()),
            link,
            _stops: stop.clone().drop_guard(),
            stop,
        }
    }

    async fn started() -> Self {
        let site = Self::new(MemoryKv::default());
        site.caught_up().await;
        site
    }

    fn store(&self) -> Arc<MemoryKv> {
        Arc::clone(&self.link.store.lock())
    }

    async fn put(&self, entry: impl Into<Entry>) -> Revision {
        put(&self.store(), &entry.into()).await
    }

    async fn delete(&self, key: &Key) -> Revision {
        self.store().delete(kv_key(key)).await.unwrap().0
    }

    /// Waits until the cache shows everything that is stored.
    async fn caught_up(&self) {
        self.cache.wait_until_loaded(SOON).await.unwrap();
        let answer = self.store().get("/".into(), Consistency::Linearizable).await.unwrap();
        self.cache.wait_for_revision(answer.revision, SOON).await.unwrap();
    }

    /// Makes the cache miss what `change` does, so that it lists again.
    async fn behind_its_back(&self, change: impl AsyncFnOnce(&Self)) {
        self.caught_up().await;
        let before = self.cache.stats().listings;
        self.link.cut();
        change(self).await;
        let store = self.store();
        let now = store.get("/".into(), Consistency::Linearizable).await.unwrap().revision;
        store.compact(now).unwrap();
        self.link.heal();
        let relisted = async {
            while self.cache.stats().listings == before || !self.cache.stats().is_watching {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(SOON, relisted).await.unwrap();
        self.caught_up().await;
    }
}

async fn put(store: &MemoryKv, entry: &Entry) -> Revision {
    store.put(kv_key(&entry.key()), entry.encode().into()).await.unwrap()
}

/// The changes that have arrived, one by one.
async fn come(changes: &mut ChangeStream) -> Vec<CacheChange> {
    let mut all = Vec::new();
    while let Ok(batch) = tokio::time::timeout(Duration::from_millis(50), changes.next()).await {
        all.extend(batch.unwrap().iter().cloned());
    }
    all
}

/// A short form of a change: its revision, its key, and whether there is a value before and after it.
fn short(change: &CacheChange) -> (Revision, Key, bool, bool) {
    let (before, after) = (change.before.is_some(), change.after.is_some());
    (change.revision, change.key.clone(), before, after)
}
