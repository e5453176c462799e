//! A store wrapper that measures commit latency as callers see it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use chainfire::kv::{Consistency, GetResult, Key, Kv, KvError, RangePage, RangeQuery, Txn, TxnResult, WatchStream};
use parking_lot::Mutex;
use tokio::time::Instant;

/// An idle host commits only twice a minute, so few commits count.
const RECENT_COMMITS: usize = 5;

/// How long recent commits took.
#[derive(Debug, Default)]
pub struct CommitLatency {
    recent: Mutex<VecDeque<Duration>>,
    /// Why the last commit was refused, if the disk was full.
    disk_full_error: Mutex<Option<KvError>>,
}

impl CommitLatency {
    fn record(&self, took: Duration) {
        let mut recent = self.recent.lock();
        recent.push_front(took);
        recent.truncate(RECENT_COMMITS);
    }

    /// Why nothing can be written although there is a quorum.
    pub fn disk_full_error(&self) -> Option<KvError> {
        self.disk_full_error.lock().clone()
    }

    /// 0 until the first commit.
    pub fn median_ms(&self) -> f64 {
        let mut recent = Vec::from(self.recent.lock().clone());
        recent.sort();
        let median = recent.get(recent.len().saturating_sub(1) / 2);
        median.map_or(0.0, |took| took.as_secs_f64() * 1000.0)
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

    #[test]
    fn one_slow_commit_does_not_count_and_three_do() {
        let latency = CommitLatency::default();
        let after = |took_ms: u64| {
            latency.record(Duration::from_millis(took_ms));
            latency.median_ms()
        };
        let medians = [500, 500, 8000, 500, 500, 1000, 1000].map(after);
        assert_eq!(medians, [500.0, 500.0, 500.0, 500.0, 500.0, 500.0, 1000.0]);
    }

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
