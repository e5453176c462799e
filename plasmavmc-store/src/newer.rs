//! Clusters are updated host by host: for a while, older servers overwrite values that newer ones have written.
//!
//! Must never: write anything if the format of the stored data is unknown; lose a field that a newer version has added
//! to a value that this one changes.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use chainfire::kv::{
    CompareTarget, Consistency, GetAnswer, Key, Kv, KvError, Op, RangeAnswer, RangeQuery, Revision, Txn, TxnAnswer,
    WatchStream,
};

use crate::Cache;

/// How long to wait until the cache shows what a transaction was decided on. Usually it does already.
const SHOWN_WITHIN: Duration = Duration::from_secs(5);

/// The store, for all code that writes.
#[derive(Debug)]
pub struct KeepsNewer {
    kv: Arc<dyn Kv>,
    cache: Cache,
}

impl KeepsNewer {
    pub fn new(kv: Arc<dyn Kv>, cache: Cache) -> Self {
        Self { kv, cache }
    }
}

#[async_trait]
impl Kv for KeepsNewer {
    async fn get(&self, key: Key, consistency: Consistency) -> Result<GetAnswer, KvError> {
        self.kv.get(key, consistency).await
    }

    async fn range(&self, query: RangeQuery) -> Result<RangeAnswer, KvError> {
        self.kv.range(query).await
    }

    async fn txn(&self, mut txn: Txn) -> Result<TxnAnswer, KvError> {
        let seen = txn.compares.iter().filter_map(|compare| match compare.target {
            CompareTarget::ModRevision(revision) => Some(revision),
            _ => None,
        });
        if let Err(error) = self.cache.reached(seen.max().unwrap_or(0), SHOWN_WITHIN).await {
            let reason = error.to_string();
            return Err(KvError::Unavailable { reason });
        }
        if let Some(problem) = self.cache.unknown_format() {
            let reason = format!("this version cannot write to the store: {problem}; update this host");
            return Err(KvError::Unavailable { reason });
        }
        for op in &mut txn.success {
            if let Op::Put { key, value } = op
                && let Some(unknown) = self.cache.unknown_in(key)
            {
                *value = unknown.restored(value).into();
            }
        }
        self.kv.txn(txn).await
    }

    async fn watch(&self, prefix: Key, from: Revision) -> Result<WatchStream, KvError> {
        self.kv.watch(prefix, from).await
    }
}
