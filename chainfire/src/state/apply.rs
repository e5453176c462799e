//! Applies one log entry to the window. Every member must get the same result from the same entry: no clock, no
//! randomness and no local data may influence it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use super::FEATURE_LEVEL;
use super::base::BaseError;
use super::boundary::{Boundary, Settings};
use super::row::Row;
use super::window::Window;
use crate::kv::{Key, KvError, Op, OpResult, Revision, Txn, TxnAnswer, prefix_end};
use crate::proto;
use crate::types::{Answer, LogId, StoredMembership};
use crate::wire;

/// How many allotted member ids are kept for repeated requests.
const ALLOTTED_KEPT: usize = 64;
/// The number of keys that a prefix delete reads at a time.
const DELETE_CHUNK: usize = 512;

/// Why an entry cannot be applied. Each of these errors stops the member, because it would otherwise diverge from the
/// others.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error(transparent)]
    Base(#[from] BaseError),
    #[error(
        "the cluster uses feature level {level}, this version supports up to {FEATURE_LEVEL}: \
         upgrade this member"
    )]
    TooOld { level: u32 },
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
                    "feature level {level} is not supported: the leader supports up to \
                     {FEATURE_LEVEL}"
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
pub fn apply_commands(window: &mut Window, at: LogId, commands: Bytes) -> Result<Vec<Answer>, ApplyError> {
    let unknown = |reason: String| {
        tracing::error!(index = at.index, %reason, "skipped a log command that this version does not support");
        Answer::Unknown
    };
    let mut tip = window.tip().clone();
    let mut answers = Vec::new();
    let batch = proto::CommandBatch::decode(commands).unwrap_or_else(|error| {
        answers.push(unknown(error.to_string()));
        proto::CommandBatch::default()
    });
    tip.note_progress(batch.progress);
    for command in batch.commands {
        use proto::command::Command;
        // Other members may already know what this version would skip.
        let level = tip.settings.feature_level;
        if level > FEATURE_LEVEL {
            return Err(ApplyError::TooOld { level });
        }
        answers.push(match command.command {
            Some(Command::Txn(txn)) => match wire::txn_from_command(txn) {
                Ok(txn) => Answer::Txn(apply_txn(window, &mut tip, &txn)?),
                Err(error) => unknown(error.to_string()),
            },
            Some(Command::AllotMember(allot)) => allot_member(&mut tip, allot.request_id),
            Some(Command::SetLevel(set)) => set_level(&mut tip, set.level),
            Some(Command::Found(found)) => found_cluster(&mut tip, found),
            None => unknown("unknown command type".to_owned()),
        });
    }
    tip.applied = Some(at);
    window.close_entry(tip);
    Ok(answers)
}

/// Applies an empty entry, which only marks a new term.
pub fn apply_blank(window: &mut Window, at: LogId) {
    let mut tip = window.tip().clone();
    tip.applied = Some(at);
    window.close_entry(tip);
}

/// Applies a change of membership.
pub fn apply_membership(window: &mut Window, at: LogId, membership: StoredMembership) {
    let mut tip = window.tip().clone();
    let settings = Arc::make_mut(&mut tip.settings);
    settings.next_member_id = membership
        .nodes()
        .map(|(id, _)| id + 1)
        .max()
        .unwrap_or(0)
        .max(settings.next_member_id);
    settings.membership = membership;
    tip.keep_progress_of_voters();
    tip.applied = Some(at);
    window.close_entry(tip);
}

/// The effect of the transaction so far on one key.
#[derive(Debug)]
struct Touched {
    before: Option<Row>,
    now: Option<Row>,
    /// The transaction deleted the key: a later put creates it anew.
    reborn: bool,
}

struct Running<'a> {
    window: &'a Window,
    revision: Revision,
    touched: BTreeMap<Key, Touched>,
}

fn apply_txn(window: &mut Window, tip: &mut Boundary, txn: &Txn) -> Result<TxnAnswer, BaseError> {
    let mut succeeded = true;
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
    let mut running = Running {
        window,
        revision: window.revision() + 1,
        touched: BTreeMap::new(),
    };
    let mut results = Vec::with_capacity(branch.len());
    for op in branch {
        results.push(running.run(op)?);
    }
    let changes = running.into_changes(tip);
    if !changes.is_empty() {
        tip.revision += 1;
        window.push(tip.revision, changes);
    }
    Ok(TxnAnswer {
        succeeded,
        revision: tip.revision,
        results,
    })
}

impl Running<'_> {
    fn run(&mut self, op: &Op) -> Result<OpResult, BaseError> {
        match op {
            Op::Put { key, value } => {
                self.put(key, value)?;
                Ok(OpResult::Touched(1))
            }
            Op::Delete { key } => Ok(OpResult::Touched(u64::from(self.delete(key)?))),
            Op::DeletePrefix { prefix } => Ok(OpResult::Touched(self.delete_prefix(prefix)?)),
            Op::Get { key } => {
                let row = match self.touched.get(key) {
                    Some(touched) => touched.now.clone(),
                    None => self.window.get(key)?,
                };
                Ok(OpResult::Got(row.map(|row| row.into_key_value(key.clone()))))
            }
        }
    }

    fn touch(&mut self, key: &Key) -> Result<&mut Touched, BaseError> {
        match self.touched.entry(key.clone()) {
            Entry::Occupied(touched) => Ok(touched.into_mut()),
            Entry::Vacant(untouched) => {
                let before = self.window.get(key)?;
                Ok(untouched.insert(Touched {
                    now: before.clone(),
                    before,
                    reborn: false,
                }))
            }
        }
    }

    fn put(&mut self, key: &Key, value: &Bytes) -> Result<(), BaseError> {
        let revision = self.revision;
        let touched = self.touch(key)?;
        let (create_revision, version) = match &touched.before {
            Some(before) if !touched.reborn => (before.create_revision, before.version + 1),
            _ => (revision, 1),
        };
        touched.now = Some(Row {
            create_revision,
            mod_revision: revision,
            version,
            value: value.clone(),
        });
        Ok(())
    }

    /// Deletes a key. Returns whether it existed.
    fn delete(&mut self, key: &Key) -> Result<bool, BaseError> {
        let touched = self.touch(key)?;
        touched.reborn = true;
        Ok(touched.now.take().is_some())
    }

    fn delete_prefix(&mut self, prefix: &Key) -> Result<u64, BaseError> {
        let end = prefix_end(prefix);
        let mut doomed: Vec<Key> = self
            .touched
            .range(prefix.clone()..)
            .take_while(|(key, _)| key.starts_with(prefix))
            .map(|(key, _)| key.clone())
            .collect();
        let mut after = Key::new();
        loop {
            let (rows, more) = self
                .window
                .scan(prefix, &after, end.as_deref(), Revision::MAX, DELETE_CHUNK)?;
            doomed.extend(rows.into_iter().map(|(key, _)| key));
            match more {
                Some(last) => after = last,
                None => break,
            }
        }
        let mut deleted = 0;
        for key in doomed {
            deleted += u64::from(self.delete(&key)?);
        }
        Ok(deleted)
    }

    /// Returns the changed rows and updates the totals.
    fn into_changes(self, tip: &mut Boundary) -> Vec<(Key, Option<Row>)> {
        let mut changes = Vec::with_capacity(self.touched.len());
        for (key, touched) in self.touched {
            // Every put creates a row with the new revision, so an equal row means that the key was only deleted and
            // did not exist before.
            if touched.now == touched.before {
                continue;
            }
            if let Some(before) = &touched.before {
                tip.digest.remove(&key, before);
                tip.keys -= 1;
            }
            if let Some(now) = &touched.now {
                tip.digest.add(&key, now);
                tip.keys += 1;
            }
            changes.push((key, touched.now));
        }
        changes
    }
}

fn allot_member(tip: &mut Boundary, request_id: String) -> Answer {
    let settings = Arc::make_mut(&mut tip.settings);
    if let Some((_, id)) = settings.allotted.iter().find(|(request, _)| *request == request_id) {
        return Answer::MemberId(*id);
    }
    let id = settings.next_member_id.max(1);
    settings.next_member_id = id + 1;
    settings.allotted.push_back((request_id, id));
    if settings.allotted.len() > ALLOTTED_KEPT {
        settings.allotted.pop_front();
    }
    Answer::MemberId(id)
}

fn set_level(tip: &mut Boundary, level: u32) -> Answer {
    let current = tip.settings.feature_level;
    if level < current {
        return Answer::Refused(format!("the feature level is {current} and cannot be lowered"));
    }
    Arc::make_mut(&mut tip.settings).feature_level = level;
    Answer::Level(level)
}

fn found_cluster(tip: &mut Boundary, found: proto::Found) -> Answer {
    if !tip.settings.cluster_id.is_empty() {
        return Answer::Refused("the cluster is already initialized".to_owned());
    }
    let settings: &mut Settings = Arc::make_mut(&mut tip.settings);
    settings.cluster_id = found.cluster_id;
    settings.feature_level = found.level;
    settings.next_member_id = settings.next_member_id.max(2);
    Answer::Level(found.level)
}
