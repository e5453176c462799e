//! The window: every version and every change after the floor, in memory.
//!
//! It is plain data under one lock with three writers: the applier adds new entries, the flusher drops the oldest ones
//! that the base now holds, and an installed snapshot replaces everything. Every revision after the floor has exactly
//! one [`RevisionChange`], so a revision is found by subtraction.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use super::base::{BaseError, BaseTree, RowChange};
use super::boundary::EntryBoundary;
use super::row::Row;
use crate::kv::{Event, EventKind, Key, KeyValue, Revision};

/// The memory that a change needs besides its key and value: two map entries and a queue entry.
const CHANGE_OVERHEAD_BYTES: usize = 256;

/// A flush takes at most about this many revisions, however few keys they touch.
const MAX_FLUSH_REVISIONS: u64 = 2048;

/// The keys that one revision changed, in order.
#[derive(Debug)]
struct RevisionChange {
    keys: Box<[Key]>,
    bytes: usize,
}

/// Some rows, and the key after which to continue if there may be more.
pub type ScanChunk = (Vec<(Key, Row)>, Option<Key>);

/// The state of a key at a revision; `None`: deleted.
type RowVersion = (Revision, Option<Row>);

#[derive(Debug)]
pub struct HistoryWindow {
    base: Arc<BaseTree>,
    floor: Revision,
    /// A flush up to this revision has begun. Below it, the base may already be newer.
    flushing_to: Revision,
    tip: EntryBoundary,
    versions: BTreeMap<Key, Vec<RowVersion>>,
    changes: VecDeque<RevisionChange>,
    boundaries: VecDeque<EntryBoundary>,
    bytes: usize,
    pins: BTreeMap<Revision, usize>,
    generation: u64,
}

/// One step that moves the oldest entries to the base.
#[derive(Debug)]
pub struct FlushStep {
    pub base: Arc<BaseTree>,
    pub rows: Vec<RowChange>,
    pub target: EntryBoundary,
}

impl HistoryWindow {
    /// An empty window over a base whose state is `tip`.
    pub fn new(base: Arc<BaseTree>, tip: EntryBoundary) -> Self {
        Self {
            base,
            floor: tip.revision,
            flushing_to: tip.revision,
            tip,
            versions: BTreeMap::new(),
            changes: VecDeque::new(),
            boundaries: VecDeque::new(),
            bytes: 0,
            pins: BTreeMap::new(),
            generation: 0,
        }
    }

    /// Replaces the whole state by another base, whose state is `tip`. Existing pins become invalid, which their
    /// holders detect.
    pub fn replace_base(&mut self, base: Arc<BaseTree>, tip: EntryBoundary) {
        let generation = self.generation + 1;
        *self = Self {
            generation,
            ..Self::new(base, tip)
        };
    }

    /// Incremented when the whole state is replaced.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    pub fn tip(&self) -> &EntryBoundary {
        &self.tip
    }

    pub fn revision(&self) -> Revision {
        self.tip.revision
    }

    /// The oldest revision that can still be read. The changes up to it are no longer known.
    pub fn floor(&self) -> Revision {
        self.floor.max(self.flushing_to)
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn base(&self) -> &Arc<BaseTree> {
        &self.base
    }

    /// The current row of a key.
    pub fn get(&self, key: &[u8]) -> Result<Option<Row>, BaseError> {
        match self.versions.get(key).and_then(|versions| versions.last()) {
            Some((_, row)) => Ok(row.clone()),
            None => self.base.get(key),
        }
    }

    /// Records one revision: the changed keys and their new rows.
    pub fn push_revision(&mut self, revision: Revision, rows: Vec<(Key, Option<Row>)>) {
        debug_assert_eq!(revision, self.tip.revision + 1);
        let mut bytes = 0;
        let mut keys = Vec::with_capacity(rows.len());
        for (key, row) in rows {
            bytes += key.len() + row.as_ref().map_or(0, |row| row.value.len()) + CHANGE_OVERHEAD_BYTES;
            // Most keys are written only once while they are in the window.
            let versions = self.versions.entry(key.clone());
            let versions = versions.or_insert_with(|| Vec::with_capacity(1));
            versions.push((revision, row));
            keys.push(key);
        }
        self.changes.push_back(RevisionChange {
            keys: keys.into(),
            bytes,
        });
        self.bytes += bytes;
        self.tip.revision = revision;
    }

    /// Completes an entry. Between two calls the window is not at a boundary. No reader sees this, since the applier
    /// holds the lock.
    pub fn finish_log_entry(&mut self, tip: EntryBoundary) {
        debug_assert_eq!(tip.revision, self.tip.revision);
        if self.boundaries.back().is_some_and(|last| last.revision == tip.revision) {
            self.boundaries.pop_back();
        }
        self.boundaries.push_back(tip.clone());
        self.tip = tip;
    }

    /// The keys of one revision, if it is in the window.
    fn change_at(&self, revision: Revision) -> Option<&RevisionChange> {
        let offset = revision.checked_sub(self.first_revision())?;
        self.changes.get(usize::try_from(offset).ok()?)
    }

    fn first_revision(&self) -> Revision {
        self.tip.revision + 1 - self.changes.len() as u64
    }

    /// The keys that a revision changed.
    pub fn changed_keys(&self, revision: Revision) -> &[Key] {
        self.change_at(revision).map_or(&[], |change| &change.keys)
    }

    /// The events of one revision under a prefix.
    pub fn collect_events(&self, revision: Revision, prefix: &[u8], out: &mut Vec<Event>) {
        for key in self.changed_keys(revision) {
            if !key.starts_with(prefix) {
                continue;
            }
            let version = self
                .versions
                .get(key)
                .and_then(|versions| versions.iter().find(|(at, _)| *at == revision));
            let Some((_, row)) = version else { continue };
            out.push(match row {
                Some(row) => Event {
                    kind: EventKind::Put,
                    kv: row.clone().into_key_value(key.clone()),
                },
                None => Event {
                    kind: EventKind::Delete,
                    kv: KeyValue {
                        key: key.clone(),
                        value: Key::new(),
                        create_revision: 0,
                        mod_revision: revision,
                        version: 0,
                    },
                },
            });
        }
    }

    /// Returns up to `limit` keys in `(after, end)` as of `revision`, which must not be below the floor, and the key
    /// after which to continue if there may be more.
    pub fn scan(
        &self,
        prefix: &[u8],
        after: &[u8],
        end: Option<&[u8]>,
        revision: Revision,
        limit: usize,
    ) -> Result<ScanChunk, BaseError> {
        let low = if after.is_empty() {
            Bound::Included(prefix)
        } else {
            Bound::Excluded(after)
        };
        let high = end.map_or(Bound::Unbounded, Bound::Excluded);
        let mut recent = self.versions.range::<[u8], _>((low, high)).peekable();
        let mut stored = self.base.scan(prefix, after, end).peekable();
        let mut rows = Vec::new();
        let mut last = None;
        for _ in 0..limit {
            let stored_is_next = match (recent.peek(), stored.peek()) {
                (None, None) => return Ok((rows, None)),
                (Some((key, _)), Some(Ok((stored_key, _)))) => stored_key < *key,
                (_, stored) => stored.is_some(),
            };
            if stored_is_next && let Some((key, row)) = stored.next().transpose()? {
                last = Some(key.clone());
                rows.push((key, row));
                continue;
            }
            let Some((key, versions)) = recent.next() else { continue };
            let below = stored.next_if(|item| matches!(item, Ok((stored_key, _)) if stored_key == key));
            let below = below.transpose()?.map(|(_, row)| row);
            let version = versions.iter().rev().find(|(at, _)| *at <= revision);
            let row = version.map_or(below, |(_, row)| row.clone());
            last = Some(key.clone());
            rows.extend(row.map(|row| (key.clone(), row)));
        }
        Ok((rows, last))
    }

    /// Keeps the floor at or below a revision until [`unpin`](Self::unpin).
    pub fn pin(&mut self, revision: Revision) {
        *self.pins.entry(revision).or_default() += 1;
    }

    pub fn unpin(&mut self, revision: Revision) {
        if let Some(count) = self.pins.get_mut(&revision) {
            *count -= 1;
            if *count == 0 {
                self.pins.remove(&revision);
            }
        }
    }

    /// Begins to move the oldest whole entries to the base: about `max_rows` distinct keys, nothing above a pin, and
    /// only as much as leaves `keep_bytes` of history, because watchers may lag that far behind. `None` if nothing may
    /// be moved.
    pub fn begin_flush(&mut self, max_rows: usize, keep_bytes: usize) -> Option<FlushStep> {
        let ceiling = self.pins.keys().next().copied().unwrap_or(Revision::MAX);
        let mut left_bytes = self.bytes;
        let mut keys = BTreeSet::new();
        let mut target = None;
        let mut next = self.first_revision();
        for (index, boundary) in self.boundaries.iter().enumerate() {
            let enough = keys.len() >= max_rows || next - self.first_revision() >= MAX_FLUSH_REVISIONS;
            if boundary.revision > ceiling || enough || left_bytes <= keep_bytes {
                break;
            }
            while next <= boundary.revision {
                left_bytes = left_bytes.saturating_sub(self.change_at(next).map_or(0, |change| change.bytes));
                keys.extend(self.changed_keys(next));
                next += 1;
            }
            target = Some((index, boundary.revision));
        }
        let (index, revision) = target?;
        let rows = keys.into_iter().filter_map(|key| {
            let mut versions = self.versions.get(key)?.iter().rev();
            let (_, row) = versions.find(|(at, _)| *at <= revision)?;
            Some((key.clone(), row.clone()))
        });
        let rows = rows.collect();
        let target = self.boundaries.drain(..=index).next_back()?;
        self.flushing_to = revision;
        Some(FlushStep {
            base: Arc::clone(&self.base),
            rows,
            target,
        })
    }

    /// Drops the entries that the base now holds.
    pub fn finish_flush(&mut self, flush: &FlushStep) {
        if !Arc::ptr_eq(&self.base, &flush.base) {
            // A snapshot was installed in the meantime. The flushed rows belong to the previous base.
            return;
        }
        let first = self.first_revision();
        for revision in first..=flush.target.revision {
            let Some(change) = self.changes.pop_front() else { break };
            self.bytes -= change.bytes;
            for key in &change.keys {
                let Some(versions) = self.versions.get_mut(key) else {
                    continue;
                };
                versions.retain(|(at, _)| *at > revision);
                if versions.is_empty() {
                    self.versions.remove(key);
                }
            }
        }
        self.floor = flush.target.revision;
    }
}

#[cfg(test)]
mod tests;
