//! The view and its related data, changed one key at a time.
//!
//! Plain data: no store, no task. Every step returns the change it made, so readers see exactly the changes that were
//! made.

use std::collections::{BTreeMap, BTreeSet};

use chainfire::kv::Revision;
use plasmavmc_core::stored::unknown::Unknown;
use plasmavmc_core::stored::{Entry, Key};
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::HostId;
use tokio::time::Instant;

use super::flow::Flow;
use super::{Change, Unreadable};

/// The new state of one key.
#[derive(Debug)]
pub(super) struct Step {
    pub key: Key,
    pub revision: Revision,
    /// `None`: deleted.
    pub value: Option<Result<Read, serde_json::Error>>,
}

/// A value as this version understands it, and the rest of its content.
#[derive(Debug)]
pub(super) struct Read {
    pub entry: Entry,
    pub unknown: Option<Unknown>,
}

impl Step {
    /// A key that has a value; `None` if the key is not one of ours.
    pub fn put(key: &[u8], value: &[u8], revision: Revision) -> Option<Self> {
        let key = Key::parse(key)?;
        let read = key.decode(value).map(|entry| Read {
            unknown: key
                .is_edited()
                .then(|| Unknown::between(value, &entry.encode()))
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
pub(super) struct Replica {
    pub view: ClusterView,
    pub unreadable: BTreeMap<Key, Unreadable>,
    /// What newer versions have added to values.
    pub unknown: BTreeMap<Key, Unknown>,
    /// When the last change of each host's heartbeat was applied here.
    pub heard: BTreeMap<HostId, Instant>,
    pub flow: Flow,
    /// Every stored key with the revision of its value, readable or not. Listings are compared with it.
    known: BTreeMap<Key, Revision>,
}

impl Replica {
    pub fn keys(&self) -> usize {
        self.known.len()
    }

    /// Updates everything to the state of a listing, and returns what differed.
    pub fn relist(&mut self, listed: Vec<Step>, revision: Revision, now: Instant) -> Vec<Change> {
        // A store that went back in time may have given the same revision to another value.
        let goes_back = revision < self.view.revision;
        let still_there: BTreeSet<&Key> = listed.iter().map(|step| &step.key).collect();
        let gone: Vec<Key> = self
            .known
            .keys()
            .filter(|key| !still_there.contains(key))
            .cloned()
            .collect();
        let mut steps = listed;
        steps.retain(|step| self.known.get(&step.key) != Some(&step.revision) || (goes_back && !self.holds(step)));
        steps.sort_by_key(|step| step.revision);
        steps.extend(gone.into_iter().map(|key| Step {
            key,
            revision,
            value: None,
        }));
        let is_newer = revision > self.view.revision;
        let changes = self.show(steps, revision, now);
        if goes_back {
            self.flow.note_listing(now);
        } else if is_newer {
            // Under high load the watch falls behind again and again. The listing contains the heartbeats that arrived
            // meanwhile.
            self.flow.note_commit(now, &self.view.timings());
        }
        changes
    }

    /// Applies the steps in order; afterwards the view shows `revision`.
    pub fn apply(&mut self, steps: Vec<Step>, revision: Revision, now: Instant) -> Vec<Change> {
        let changes = self.show(steps, revision, now);
        self.flow.note_commit(now, &self.view.timings());
        changes
    }

    fn show(&mut self, steps: Vec<Step>, revision: Revision, now: Instant) -> Vec<Change> {
        let changes = steps.into_iter().filter_map(|step| self.step(step, now)).collect();
        self.view.revision = revision;
        changes
    }

    fn step(&mut self, step: Step, now: Instant) -> Option<Change> {
        let Step { key, revision, value } = step;
        self.note_heartbeat(&key, value.is_some(), now);
        match &value {
            Some(_) => self.known.insert(key.clone(), revision),
            None => self.known.remove(&key),
        };
        let (after, unknown, problem) = match value {
            None => (None, None, None),
            Some(Ok(Read { entry, unknown })) => (Some(entry), unknown, None),
            Some(Err(error)) => (None, None, Some(error)),
        };
        match unknown {
            Some(unknown) => self.unknown.insert(key.clone(), unknown),
            None => self.unknown.remove(&key),
        };
        let is_unreadable = problem.is_some();
        self.note_problem(&key, revision, problem);
        let before = match after.clone() {
            Some(entry) => self.view.put(entry, revision),
            None => self.view.remove(&key),
        };
        // No readable value was added or removed.
        let is_change = before.is_some() || after.is_some();
        is_change.then_some(Change {
            revision,
            key,
            before,
            after,
            is_unreadable,
        })
    }

    /// A heartbeat shows that its host is alive, even if a later version wrote it and this one cannot read it.
    fn note_heartbeat(&mut self, key: &Key, is_there: bool, now: Instant) {
        if let Key::Heartbeat(host) = key {
            match is_there {
                true => self.heard.insert(*host, now),
                false => self.heard.remove(host),
            };
        }
    }

    fn note_problem(&mut self, key: &Key, revision: Revision, problem: Option<serde_json::Error>) {
        let Some(problem) = problem.map(|problem| problem.to_string()) else {
            self.unreadable.remove(key);
            return;
        };
        let unreadable = Unreadable {
            key: key.clone(),
            revision,
            problem: problem.clone(),
        };
        let earlier = self.unreadable.insert(key.clone(), unreadable);
        // Heartbeats arrive every second, so the same problem is logged only once.
        if earlier.is_none_or(|earlier| earlier.problem != problem) {
            tracing::warn!(%key, revision, problem, "skipping an unreadable stored value");
        }
    }

    /// Whether the view already shows the value of this step.
    fn holds(&self, step: &Step) -> bool {
        let Some(Ok(read)) = &step.value else {
            return false;
        };
        self.view.get(&step.key).is_some_and(|shown| shown.value == read.entry)
    }
}
