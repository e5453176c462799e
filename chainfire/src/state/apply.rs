//! Applies one log entry to the window. Every member must get the same result from the same entry: no clock, no
//! randomness and no local data may influence it.
//!
//! A leader proposes no command that it could not apply, and a member that finds one in the log skips it. All members
//! skip the same ones, because they apply the additions of a version only from the feature level that all members have.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use super::FEATURE_LEVEL;
use super::base::BaseError;
use super::boundary::{ClusterMeta, EntryBoundary};
use super::row::Row;
use super::window::HistoryWindow;
use crate::kv::{Key, KvError, Op, OpResult, Revision, Txn, TxnResult, prefix_end};
use crate::types::{CommandResult, LogId, StoredMembership, membership_id};
use crate::{proto, wire};

/// How many allocated member ids are remembered for retried requests.
const MAX_ALLOCATED_IDS: usize = 64;
/// The number of keys that a prefix delete reads at a time.
const DELETE_BATCH_KEYS: usize = 512;

/// Why an entry cannot be applied. Each of these errors stops the member, because it would otherwise diverge from the
/// others.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error(transparent)]
    Base(#[from] BaseError),
    #[error("the cluster uses feature level {level}, this version supports up to {FEATURE_LEVEL}: upgrade this member")]
    UnsupportedFeatureLevel { level: u32 },
}

/// Refuses commands that this version cannot apply. Called before they are added to the log, where they could not be
/// removed.
pub fn check_commands(commands: &[proto::Command]) -> Result<(), KvError> {
    use proto::command::Command;
    let refused = |reason: String| Err(KvError::Malformed { reason });
    for command in commands {
        match &command.command {
            Some(Command::Txn(txn)) => drop(wire::txn_from_command(txn.clone())?),
            Some(Command::SetLevel(proto::SetLevel { level }) | Command::Found(proto::Found { level, .. }))
                if *level > FEATURE_LEVEL =>
            {
                return refused(format!(
                    "feature level {level} is not supported: the leader supports up to {FEATURE_LEVEL}"
                ));
            }
            Some(_) => {}
            None => return refused("the leader does not support this command type: upgrade the leader".to_owned()),
        }
    }
    Ok(())
}

/// Applies a batch of commands as one entry. An unknown command changes nothing. The member must not stop for it: the
/// command is committed, so this member would stop at every start, and so would all others.
pub fn apply_commands(
    window: &mut HistoryWindow,
    at: LogId,
    commands: Bytes,
) -> Result<Vec<CommandResult>, ApplyError> {
    let unknown = |reason: String| {
        tracing::error!(index = at.index, %reason, "skipped a log command that this version does not support");
        CommandResult::Unknown
    };
    let mut tip = window.tip().clone();
    let mut answers = Vec::new();
    let batch = proto::CommandBatch::decode(commands).unwrap_or_else(|error| {
        answers.push(unknown(error.to_string()));
        proto::CommandBatch::default()
    });
    tip.merge_sync_positions(batch.progress);
    for command in batch.commands {
        use proto::command::Command;
        // Other members may already know what this version would skip.
        let level = tip.settings.feature_level;
        if level > FEATURE_LEVEL {
            return Err(ApplyError::UnsupportedFeatureLevel { level });
        }
        answers.push(match command.command {
            Some(Command::Txn(txn)) => match wire::txn_from_command(txn) {
                Ok(txn) => CommandResult::Txn(apply_txn(window, &mut tip, &txn)?),
                Err(error) => unknown(error.to_string()),
            },
            Some(Command::AllotMember(allot)) => allocate_member_id(&mut tip, allot.request_id),
            Some(Command::SetLevel(set)) => set_feature_level(&mut tip, set.level),
            Some(Command::Found(found)) => init_cluster(&mut tip, found),
            None => unknown("unknown command type".to_owned()),
        });
    }
    tip.applied = Some(at);
    window.finish_log_entry(tip);
    Ok(answers)
}

/// Applies an empty entry, which only marks a new term.
pub fn apply_blank_entry(window: &mut HistoryWindow, at: LogId) {
    let mut tip = window.tip().clone();
    tip.applied = Some(at);
    window.finish_log_entry(tip);
}

/// Applies a change of membership.
pub fn apply_membership(window: &mut HistoryWindow, at: LogId, membership: StoredMembership) {
    let mut tip = window.tip().clone();
    let settings = Arc::make_mut(&mut tip.settings);
    settings.next_member_id = membership
        .nodes()
        .map(|(id, _)| id + 1)
        .max()
        .unwrap_or(0)
        .max(settings.next_member_id);
    settings.membership = membership;
    tip.retain_voter_progress();
    tip.applied = Some(at);
    window.finish_log_entry(tip);
}

/// The effect of the transaction so far on one key.
#[derive(Debug)]
struct KeyChange {
    before: Option<Row>,
    after: Option<Row>,
    /// The transaction deleted the key: a later put creates it anew.
    was_deleted: bool,
}

struct TxnExecutor<'a> {
    window: &'a HistoryWindow,
    revision: Revision,
    touched: BTreeMap<Key, KeyChange>,
}

fn apply_txn(window: &mut HistoryWindow, tip: &mut EntryBoundary, txn: &Txn) -> Result<TxnResult, BaseError> {
    let membership = membership_id(&tip.settings.membership);
    let mut succeeded = txn.membership.is_none_or(|expected| expected == membership);
    for compare in &txn.compares {
        let stored = window
            .get(&compare.key)?
            .map(|row| row.into_key_value(compare.key.clone()));
        if !compare.holds(stored.as_ref()) {
            succeeded = false;
            break;
        }
    }
    let branch = if succeeded { &txn.success } else { &txn.failure };
    let mut executor = TxnExecutor {
        window,
        revision: window.revision() + 1,
        touched: BTreeMap::new(),
    };
    let mut results = Vec::with_capacity(branch.len());
    for op in branch {
        results.push(executor.apply_op(op)?);
    }
    let changes = executor.into_changes(tip);
    if !changes.is_empty() {
        tip.revision += 1;
        window.push_revision(tip.revision, changes);
    }
    Ok(TxnResult {
        succeeded,
        revision: tip.revision,
        results,
    })
}

impl TxnExecutor<'_> {
    fn apply_op(&mut self, op: &Op) -> Result<OpResult, BaseError> {
        match op {
            Op::Put { key, value } => {
                self.put(key, value)?;
                Ok(OpResult::Affected(1))
            }
            Op::Delete { key } => Ok(OpResult::Affected(u64::from(self.delete(key)?))),
            Op::DeletePrefix { prefix } => Ok(OpResult::Affected(self.delete_prefix(prefix)?)),
            Op::Get { key } => {
                let row = match self.touched.get(key) {
                    Some(touched) => touched.after.clone(),
                    None => self.window.get(key)?,
                };
                Ok(OpResult::Read(row.map(|row| row.into_key_value(key.clone()))))
            }
        }
    }

    fn key_change_mut(&mut self, key: &Key) -> Result<&mut KeyChange, BaseError> {
        match self.touched.entry(key.clone()) {
            Entry::Occupied(touched) => Ok(touched.into_mut()),
            Entry::Vacant(untouched) => {
                let before = self.window.get(key)?;
                Ok(untouched.insert(KeyChange {
                    after: before.clone(),
                    before,
                    was_deleted: false,
                }))
            }
        }
    }

    fn put(&mut self, key: &Key, value: &Bytes) -> Result<(), BaseError> {
        let revision = self.revision;
        let touched = self.key_change_mut(key)?;
        let (create_revision, version) = match &touched.before {
            Some(before) if !touched.was_deleted => (before.create_revision, before.version + 1),
            _ => (revision, 1),
        };
        touched.after = Some(Row {
            create_revision,
            mod_revision: revision,
            version,
            value: value.clone(),
        });
        Ok(())
    }

    /// Deletes a key. Returns whether it existed.
    fn delete(&mut self, key: &Key) -> Result<bool, BaseError> {
        let touched = self.key_change_mut(key)?;
        touched.was_deleted = true;
        Ok(touched.after.take().is_some())
    }

    fn delete_prefix(&mut self, prefix: &Key) -> Result<u64, BaseError> {
        let end = prefix_end(prefix);
        let mut to_delete: Vec<Key> = self
            .touched
            .range(prefix.clone()..)
            .take_while(|(key, _)| key.starts_with(prefix))
            .map(|(key, _)| key.clone())
            .collect();
        let mut after = Key::new();
        loop {
            let (rows, more) = self
                .window
                .scan(prefix, &after, end.as_deref(), Revision::MAX, DELETE_BATCH_KEYS)?;
            to_delete.extend(rows.into_iter().map(|(key, _)| key));
            match more {
                Some(last) => after = last,
                None => break,
            }
        }
        let mut deleted = 0;
        for key in to_delete {
            deleted += u64::from(self.delete(&key)?);
        }
        Ok(deleted)
    }

    /// Returns the changed rows and updates the totals.
    fn into_changes(self, tip: &mut EntryBoundary) -> Vec<(Key, Option<Row>)> {
        let mut changes = Vec::with_capacity(self.touched.len());
        for (key, touched) in self.touched {
            // Every put creates a row with the new revision, so an equal row means that the key was only deleted and
            // did not exist before.
            if touched.after == touched.before {
                continue;
            }
            if let Some(before) = &touched.before {
                tip.digest.remove(&key, before);
                tip.keys -= 1;
            }
            if let Some(now) = &touched.after {
                tip.digest.add(&key, now);
                tip.keys += 1;
            }
            changes.push((key, touched.after));
        }
        changes
    }
}

fn allocate_member_id(tip: &mut EntryBoundary, request_id: String) -> CommandResult {
    let settings = Arc::make_mut(&mut tip.settings);
    if let Some((_, id)) = settings
        .allocated_ids
        .iter()
        .find(|(request, _)| *request == request_id)
    {
        return CommandResult::MemberId(*id);
    }
    let id = settings.next_member_id.max(1);
    settings.next_member_id = id + 1;
    settings.allocated_ids.push_back((request_id, id));
    if settings.allocated_ids.len() > MAX_ALLOCATED_IDS {
        settings.allocated_ids.pop_front();
    }
    CommandResult::MemberId(id)
}

fn set_feature_level(tip: &mut EntryBoundary, level: u32) -> CommandResult {
    let current = tip.settings.feature_level;
    if level < current {
        return CommandResult::Refused(format!("the feature level is {current} and cannot be lowered"));
    }
    Arc::make_mut(&mut tip.settings).feature_level = level;
    CommandResult::FeatureLevel(level)
}

fn init_cluster(tip: &mut EntryBoundary, found: proto::Found) -> CommandResult {
    if !tip.settings.cluster_id.is_empty() {
        return CommandResult::Refused("the cluster is already initialized".to_owned());
    }
    let settings: &mut ClusterMeta = Arc::make_mut(&mut tip.settings);
    settings.cluster_id = found.cluster_id;
    settings.feature_level = found.level;
    settings.next_member_id = settings.next_member_id.max(2);
    CommandResult::FeatureLevel(found.level)
}
