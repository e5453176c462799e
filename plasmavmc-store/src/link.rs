//! A connection to a store on which calls can get lost.

use std::collections::VecDeque;
use std::sync::Arc;

use async_trait::async_trait;
use chainfire::kv::memory::MemoryKv;
use chainfire::kv::{Consistency, GetResult, Key, Kv, KvError, RangePage, RangeQuery, Txn, TxnResult, WatchStream};
use futures::StreamExt;
use parking_lot::Mutex;

/// What happens to a transaction.
#[derive(Debug, Clone)]
pub enum TxnFault {
    Refused(KvError),
    /// It is committed, but the response is lost.
    ResponseLost,
    /// It is lost, and the caller does not know.
    RequestLost,
    /// Another transaction is committed first.
    PrecededBy(Txn),
}

#[derive(Debug)]
pub struct FaultyLink {
    store: Arc<MemoryKv>,
    faults: Mutex<VecDeque<TxnFault>>,
    /// The response to every call while the link is down.
    down: Mutex<Option<KvError>>,
    /// Increased when the link breaks: watches end.
    disconnect: tokio::sync::watch::Sender<u64>,
}

impl FaultyLink {
    pub fn new(store: Arc<MemoryKv>) -> Self {
        Self {
            store,
            faults: Mutex::default(),
            down: Mutex::default(),
            disconnect: tokio::sync::watch::Sender::new(0),
        }
    }

    /// Ends all watches.
    pub fn disconnect(&self) {
        self.disconnect.send_modify(|breaks| *breaks += 1);
    }

    /// Applies to the next transaction that has no fault yet.
    pub fn inject_fault(&self, fault: TxnFault) {
        self.faults.lock().push_back(fault);
    }

    pub fn set_down(&self, error: Option<KvError>) {
        *self.down.lock() = error;
    }

    fn fail_if_down(&self) -> Result<(), KvError> {
        self.down.lock().clone().map_or(Ok(()), Err)
    }
}

fn outcome_unknown() -> KvError {
    let reason = "the link broke".to_owned();
    KvError::OutcomeUnknown { reason }
}

#[async_trait]
impl Kv for FaultyLink {
    async fn get(&self, key: Key, consistency: Consistency) -> Result<GetResult, KvError> {
        self.fail_if_down()?;
        self.store.get(key, consistency).await
    }

    async fn range(&self, query: RangeQuery) -> Result<RangePage, KvError> {
        self.fail_if_down()?;
        self.store.range(query).await
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResult, KvError> {
        self.fail_if_down()?;
        let fault = self.faults.lock().pop_front();
        match fault {
            None => self.store.txn(txn).await,
            Some(TxnFault::Refused(error)) => Err(error),
            Some(TxnFault::ResponseLost) => {
                self.store.txn(txn).await?;
                Err(outcome_unknown())
            }
            Some(TxnFault::RequestLost) => Err(outcome_unknown()),
            Some(TxnFault::PrecededBy(other)) => {
                self.store.txn(other).await?;
                self.store.txn(txn).await
            }
        }
    }

    async fn watch(&self, prefix: Key, from: u64) -> Result<WatchStream, KvError> {
        self.fail_if_down()?;
        let mut breaks = self.disconnect.subscribe();
        let batches = self.store.watch(prefix, from).await?;
        let broken = async move { drop(breaks.changed().await) };
        Ok(batches.take_until(broken).boxed())
    }
}
