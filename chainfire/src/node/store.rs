//! The store as seen through one member: the implementation of [`Kv`] that a program embeds.

use std::sync::Arc;

use async_trait::async_trait;

use super::{Member, Node};
use crate::kv::{
    Consistency, GetResult, Key, Kv, KvError, RangePage, RangeQuery, Revision, Txn, TxnResult, WatchStream,
};
use crate::proto::command::Command;
use crate::state::CommandResult;
use crate::wire;

/// A replicated [`Kv`]. Cheap to clone.
#[derive(Debug, Clone)]
pub struct RaftKv {
    node: Node,
}

impl RaftKv {
    pub(super) fn new(node: Node) -> Self {
        Self { node }
    }

    /// The running member, or the reason why none is running.
    pub fn member(&self) -> Result<Arc<Member>, KvError> {
        self.node.member()
    }
}

#[async_trait]
impl Kv for RaftKv {
    async fn get(&self, key: Key, consistency: Consistency) -> Result<GetResult, KvError> {
        self.node.options().limits.check_key(&key)?;
        let member = self.node.member()?;
        if consistency == Consistency::Linearizable {
            member.read_barrier().linearize().await?;
        }
        member.state().get(&key)
    }

    async fn range(&self, query: RangeQuery) -> Result<RangePage, KvError> {
        self.node.options().limits.check_range(&query)?;
        let member = self.node.member()?;
        if query.consistency == Consistency::Linearizable {
            member.read_barrier().linearize().await?;
        }
        // A page may be long and may be read from the disk, so do not block the async runtime.
        let state = member.state().clone();
        tokio::task::spawn_blocking(move || state.range(&query))
            .await
            .unwrap_or_else(|died| {
                Err(KvError::Internal {
                    reason: format!("the read was aborted: {died}"),
                })
            })
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResult, KvError> {
        self.node.options().limits.check_txn(&txn)?;
        let member = self.node.member()?;
        let command = Command::Txn(wire::txn_to_command(txn));
        match member.proposals().submit_one(command).await? {
            CommandResult::Txn(answer) => Ok(answer),
            other => Err(KvError::Internal {
                reason: format!("unexpected response to a transaction: {other:?}"),
            }),
        }
    }

    async fn watch(&self, prefix: Key, from: Revision) -> Result<WatchStream, KvError> {
        self.node.options().limits.check_prefix(&prefix)?;
        let member = self.node.member()?;
        // A lagging member must catch up first, or it would start a "from now" watch in the past, or reject an existing
        // revision as a future one.
        if from == 0 || from > member.state().revision() + 1 {
            member.read_barrier().linearize().await?;
        }
        member.state().watch(prefix, from)
    }
}
