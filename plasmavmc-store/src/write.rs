//! Sending a transaction to the store.
//!
//! ```text
//!   let reported = Transaction::new()
//!       .expect(Key::Session(host), session.revision)
//!       .expect(Key::Placement(vm), placement.revision)
//!       .expect_seen(Key::Status(vm), view.status.as_ref())
//!       .put(Entry::Status(vm, status));
//!   commit(&*kv, reported).await
//! ```
//! Every writer compares the revisions that its decision was based on (I6). A write whose key is not compared is
//! refused before it is sent. A transaction that raced is never repeated unchanged: read again, decide again.

use std::time::Duration;

use chainfire::kv;
use chainfire::kv::{Compare, Kv, KvError, MembershipId, Op, Relation, Revision, Txn};
use futures::future::BoxFuture;
use plasmavmc_core::quorum::VoterSetId;
use plasmavmc_core::stored::{DecisionId, Entry, Key};
use plasmavmc_core::transaction::Transaction;

/// The default deadline of a commit. It is longer than the store's own deadlines.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(15);

/// A committed transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommitReceipt {
    /// The revision of everything it wrote.
    pub revision: Revision,
}

/// Why nothing was written. With [`KvError::OutcomeUnknown`], something may have been written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    #[error("the data was modified concurrently: try again")]
    Conflict,
    #[error("internal error: {key} is written without a revision check")]
    Unguarded { key: Key },
    #[error(transparent)]
    Kv(#[from] KvError),
}

/// The key in the store's format.
pub fn kv_key(key: &Key) -> kv::Key {
    kv::Key::from(key.to_string())
}

/// The future is boxed, so that the futures of its many callers do not contain it.
pub fn commit(kv: &dyn Kv, transaction: Transaction) -> BoxFuture<'_, Result<CommitReceipt, WriteError>> {
    Box::pin(commit_with_timeout(kv, transaction, COMMIT_TIMEOUT))
}

/// Commits, or reports an unknown outcome after the timeout.
pub async fn commit_with_timeout(
    kv: &dyn Kv,
    transaction: Transaction,
    timeout: Duration,
) -> Result<CommitReceipt, WriteError> {
    let txn = build_txn(transaction)?;
    let Ok(answer) = tokio::time::timeout(timeout, kv.txn(txn)).await else {
        let reason = format!("the store did not respond within {} ms", timeout.as_millis());
        return Err(KvError::OutcomeUnknown { reason }.into());
    };
    let answer = answer?;
    match answer.succeeded {
        true => Ok(CommitReceipt {
            revision: answer.revision,
        }),
        false => Err(WriteError::Conflict),
    }
}

fn build_txn(transaction: Transaction) -> Result<Txn, WriteError> {
    if let Some(key) = transaction.unguarded_keys().into_iter().next() {
        return Err(WriteError::Unguarded { key });
    }
    let Transaction {
        mut expects,
        mut puts,
        deletes,
        voters,
        decision,
    } = transaction;
    if let Some(decision) = decision {
        // The salt distinguishes decisions of the same millisecond.
        let id = DecisionId {
            at_ms: decision.at_ms,
            salt: rand::random(),
        };
        expects.insert(Key::Decision(id), 0);
        puts.push(Entry::Decision(id, decision));
    }
    let is_as_seen =
        |(key, revision): (&Key, &Revision)| Compare::mod_revision(kv_key(key), Relation::Equal, *revision);
    let compares: Vec<Compare> = expects.iter().map(is_as_seen).collect();
    let deletes = deletes.iter().map(|key| Op::Delete { key: kv_key(key) });
    let puts = puts.iter().map(|entry| Op::Put {
        key: kv_key(&entry.key()),
        value: entry.encode().into(),
    });
    Ok(Txn {
        compares,
        success: deletes.chain(puts).collect(),
        failure: Vec::new(),
        membership: voters.map(|VoterSetId { term, leader, index }| MembershipId { term, leader, index }),
    })
}

#[cfg(test)]
mod tests;
