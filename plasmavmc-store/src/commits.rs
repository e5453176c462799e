//! A store wrapper that measures commit latency as callers see it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use chainfire::kv::{Consistency, GetResult, Key, Kv, KvError, RangePage, RangeQuery, Txn, TxnResult, WatchStream};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The weight of one commit in the average: one in this many.
const EWMA_DIVISOR: u64 = 16;

/// How long recent commits took. Every host commits at least its heartbeats each second.
#[derive(Debug, Default)]
pub struct CommitLatency {
    average_us: AtomicU64,
    /// Why the last commit was refused, if the disk was full.
    disk_full_error: Mutex<Option<KvError>>,
}

impl CommitLatency {
    fn record(&self, took: Duration) {
        let took_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX).max(1);
        let next = |average: u64| match average {
            0 => took_us,
            average => average - average / EWMA_DIVISOR + took_us / EWMA_DIVISOR,
        };
        // The closure always returns a value, so this cannot fail.
        let _ = self
            .average_us
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |average| Some(next(average)));
    }

    /// Why nothing can be written although there is a quorum.
    pub fn disk_full_error(&self) -> Option<KvError> {
        self.disk_full_error.lock().clone()
    }

    /// 0 until the first commit.
    pub fn average_ms(&self) -> f64 {
        self.average_us.load(Ordering::Relaxed) as f64 / 1000.0
    }
}

/// A store whose commits are timed.
#[derive(Debug)]
pub struct TimedKv {
    inner: Arc<dyn Kv>,
    latency: Arc<CommitLatency>,
}

impl TimedKv {
    pub fn new(inner: Arc<dyn Kv>, latency: Arc<CommitLatency>) -> Self {
        Self { inner, latency }
    }
}

#[async_trait]
impl Kv for TimedKv {
    async fn get(&self, key: Key, consistency: Consistency) -> Result<GetResult, KvError> {
        self.inner.get(key, consistency).await
    }

    async fn range(&self, query: RangeQuery) -> Result<RangePage, KvError> {
        self.inner.range(query).await
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResult, KvError> {
        let sent = Instant::now();
        let answer = self.inner.txn(txn).await;
        *self.latency.disk_full_error.lock() = match &answer {
            Err(error @ KvError::DiskFull { .. }) => Some(error.clone()),
            _ => None,
        };
        if answer.is_ok() {
            self.latency.record(sent.elapsed());
        }
        answer
    }

    async fn watch(&self, prefix: Key, from: u64) -> Result<WatchStream, KvError> {
        self.inner.watch(prefix, from).await
    }
}

#[cfg(test)]
mod tests {
    use chainfire::kv::memory::MemoryKv;

    use super::*;
    use crate::link::FaultyLink;

    #[tokio::test]
    async fn a_full_disk_is_known_until_there_is_room() {
        let (link, latency) = (Arc::new(FaultyLink::new(Arc::new(MemoryKv::default()))), Arc::default());
        let kv = TimedKv::new(Arc::clone(&link) as Arc<dyn Kv>, Arc::clone(&latency));
        let full = KvError::DiskFull {
            reason: "no room".to_owned(),
        };
        link.set_down(Some(full.clone()));
        assert!(kv.txn(Txn::default()).await.is_err());
        assert_eq!(latency.disk_full_error(), Some(full));
        link.set_down(None);
        kv.txn(Txn::default()).await.unwrap();
        assert_eq!(latency.disk_full_error(), None);
    }
}
