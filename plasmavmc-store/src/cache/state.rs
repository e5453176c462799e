//! The view and its related data, changed one key at a time.
//!
//! Plain data: no store, no task. Every update returns the change it made, so readers see exactly those changes.

use std::collections::{BTreeMap, BTreeSet};

use chainfire::kv::Revision;
use plasmavmc_core::stored::unknown::UnknownFields;
use plasmavmc_core::stored::{Entry, Key};
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::HostId;
use tokio::time::Instant;

use super::{CacheChange, UnreadableEntry};

/// The new state of one key.
#[derive(Debug)]
pub(super) struct KeyUpdate {
    pub key: Key,
    pub revision: Revision,
    /// `None`: deleted.
    pub value: Option<Result<DecodedValue, serde_json::Error>>,
}

/// A value as this version understands it, and the rest of its content.
#[derive(Debug)]
pub(super) struct DecodedValue {
    pub entry: Entry,
    pub unknown: Option<UnknownFields>,
}

impl KeyUpdate {
    /// A key that has a value; `None` if the key is not one of ours.
    pub fn put(key: &[u8], value: &[u8], revision: Revision) -> Option<Self> {
        let key = Key::parse(key)?;
        let read = key.decode(value).map(|entry| DecodedValue {
            unknown: key
                .is_patchable()
                .then(|| UnknownFields::between(value, &entry.encode()))
                .flatten(),
            entry,
        });
        Some(Self {
            key,
            revision,
            value: Some(read),
        })
    }

    pub fn delete(key: &[u8], revision: Revision) -> Option<Self> {
        let (key, value) = (Key::parse(key)?, None);
        Some(Self { key, revision, value })
    }
}

#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone, PartialEq))]
pub(super) struct CacheState {
    pub view: ClusterView,
    pub unreadable: BTreeMap<Key, UnreadableEntry>,
    /// What newer versions have added to values.
    pub unknown: BTreeMap<Key, UnknownFields>,
    /// When the last change of each host's heartbeat was applied here.
    pub last_heartbeat: BTreeMap<HostId, Instant>,
    /// Every stored key with the revision of its value, readable or not. Listings are compared with it.
    revisions: BTreeMap<Key, Revision>,
}

impl CacheState {
    pub fn key_count(&self) -> usize {
        self.revisions.len()
    }

    /// Updates everything to the state of a listing, and returns what differed.
    pub fn relist(&mut self, listed: Vec<KeyUpdate>, revision: Revision, now: Instant) -> Vec<CacheChange> {
        // A store that went back in time may have given the same revision to another value.
        let is_rollback = revision < self.view.revision;
        let still_there: BTreeSet<&Key> = listed.iter().map(|update| &update.key).collect();
        let gone: Vec<Key> = self
            .revisions
            .keys()
            .filter(|key| !still_there.contains(key))
            .cloned()
            .collect();
        let mut updates = listed;
        updates.retain(|update| {
            self.revisions.get(&update.key) != Some(&update.revision)
                || (is_rollback && !self.is_update_applied(update))
        });
        updates.sort_by_key(|update| update.revision);
        updates.extend(gone.into_iter().map(|key| KeyUpdate {
            key,
            revision,
            value: None,
        }));
        self.apply_batch(updates, revision, now)
    }

    /// Applies the updates in order; afterwards the view is at `revision`.
    pub fn apply_batch(&mut self, updates: Vec<KeyUpdate>, revision: Revision, now: Instant) -> Vec<CacheChange> {
        let changes = updates
            .into_iter()
            .filter_map(|update| self.apply_update(update, now))
            .collect();
        self.view.revision = revision;
        changes
    }

    fn apply_update(&mut self, update: KeyUpdate, now: Instant) -> Option<CacheChange> {
        let KeyUpdate { key, revision, value } = update;
        self.record_heartbeat(&key, value.is_some(), now);
        match &value {
            Some(_) => self.revisions.insert(key.clone(), revision),
            None => self.revisions.remove(&key),
        };
        let (after, unknown, problem) = match value {
            None => (None, None, None),
            Some(Ok(DecodedValue { entry, unknown })) => (Some(entry), unknown, None),
            Some(Err(error)) => (None, None, Some(error)),
        };
        match unknown {
            Some(unknown) => self.unknown.insert(key.clone(), unknown),
            None => self.unknown.remove(&key),
        };
        let is_unreadable = problem.is_some();
        self.record_decode_error(&key, revision, problem);
        let before = match after.clone() {
            Some(entry) => self.view.put(entry, revision),
            None => self.view.remove(&key),
        };
        // No readable value was added or removed.
        let is_change = before.is_some() || after.is_some();
        is_change.then_some(CacheChange {
            revision,
            key,
            before,
            after,
            is_unreadable,
        })
    }

    /// A heartbeat shows that its host is alive, even if a later version wrote it and this one cannot read it.
    fn record_heartbeat(&mut self, key: &Key, exists: bool, now: Instant) {
        if let Key::Heartbeat(host) = key {
            match exists {
                true => self.last_heartbeat.insert(*host, now),
                false => self.last_heartbeat.remove(host),
            };
        }
    }

    fn record_decode_error(&mut self, key: &Key, revision: Revision, problem: Option<serde_json::Error>) {
        let Some(problem) = problem.map(|problem| problem.to_string()) else {
            self.unreadable.remove(key);
            return;
        };
        let unreadable = UnreadableEntry {
            key: key.clone(),
            revision,
            problem: problem.clone(),
        };
        let earlier = self.unreadable.insert(key.clone(), unreadable);
        // Heartbeats are written again and again, so the same problem is logged only once.
        if earlier.is_none_or(|earlier| earlier.problem != problem) {
            tracing::warn!(%key, revision, problem, "skipping an unreadable stored value");
        }
    }

    /// Whether the view already has the value of this update.
    fn is_update_applied(&self, update: &KeyUpdate) -> bool {
        let Some(Ok(read)) = &update.value else {
            return false;
        };
        self.view
            .get(&update.key)
            .is_some_and(|cached| cached.value == read.entry)
    }
}
