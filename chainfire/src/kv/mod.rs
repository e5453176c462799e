//! The key-value interface: the guarantees of every store, independent of its implementation.
//!
//! Three types implement [`Kv`]: `MemoryKv` (tests and simulation), the Raft store inside a member, and
//! the client of the tests over gRPC. One [`conformance`] suite tests all of them, so that code written
//! against the trait cannot tell them apart.
//!
//! Guarantees:
//! - Every transaction that changes something creates exactly one revision; revisions increase by one.
//! - A transaction is atomic and sees the effects of its own earlier operations.
//! - A linearizable read sees every write acknowledged before it was sent.
//! - All pages of one range show the same revision.
//! - A watch delivers every change under its prefix in order, once. If it cannot deliver one, it ends with an error
//!   that names the reason. It never skips a change.

pub mod conformance;
mod error;
mod limits;
pub mod memory;
mod model;

use std::fmt;

use async_trait::async_trait;
use futures::stream::BoxStream;

pub use error::KvError;
pub use limits::KvLimits;
pub use model::{
    Compare, CompareTarget, Consistency, Event, EventKind, GetResult, Key, KeyValue, MembershipId, Op, OpResult,
    RangePage, RangeQuery, Relation, Revision, Txn, TxnResult, Value, WatchBatch, prefix_end,
};

/// The changes of one watch, in order. Ends with an error, or with `None` when the store shuts down.
pub type WatchStream = BoxStream<'static, Result<WatchBatch, KvError>>;

/// A revisioned key-value store.
#[async_trait]
pub trait Kv: Send + Sync + fmt::Debug + 'static {
    /// Reads one key.
    async fn get(&self, key: Key, consistency: Consistency) -> Result<GetResult, KvError>;

    /// Reads the keys under a prefix, a page at a time.
    async fn range(&self, query: RangeQuery) -> Result<RangePage, KvError>;

    /// Runs a transaction. After [`KvError::OutcomeUnknown`], it may or may not have been carried out; every other
    /// error means that nothing was changed.
    async fn txn(&self, txn: Txn) -> Result<TxnResult, KvError>;

    /// Streams the changes under `prefix`, starting with revision `from` (0: with the next change). The first item is a
    /// bookmark without events that states where the watch begins.
    async fn watch(&self, prefix: Key, from: Revision) -> Result<WatchStream, KvError>;

    /// Writes one key and returns the revision.
    async fn put(&self, key: Key, value: Value) -> Result<Revision, KvError> {
        Ok(self.txn(Txn::put(key, value)).await?.revision)
    }

    /// Deletes one key and returns the revision and whether the key existed.
    async fn delete(&self, key: Key) -> Result<(Revision, bool), KvError> {
        let answer = self.txn(Txn::delete(key)).await?;
        Ok((answer.revision, answer.affected_keys() > 0))
    }
}
