//! Decides whether a pool that is configured as shared really is, from what was seen in it. Pure.
//!
//! ```text
//!   seen of another live host                                what it proves
//!   its file exists, and another process holds the lock      it is a witness: same directory, and locks conflict
//!   its file exists, not locked, and still changes,          locks do not reach from host to host: not shared
//!     although the host writes only with the lock
//!   it offers the pool, but has no file here                 it has another directory under this name
//!   its file exists, not locked, and does not change         nothing: usually, its server was just restarted
//!   it has no file here                                      nothing: it does not have the pool (yet)
//! ```
//! A proof stays valid until something contradicts it, even if the witness has died: that is when the VMs of that host
//! have to be started here. The proof is stored in our own file in the pool, so it disappears and returns with the
//! mount.
//!
//! Must never: treat a pool as shared in which no other host was ever seen; report that locks do not work because a
//! server was restarted or a cache was outdated.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{HostId, InstanceNonce};
use uuid::Uuid;

/// A contradiction has to last this long: other hosts see our files only after their caches expire (NFS: a minute), and
/// a server that stops holds its locks for a moment.
pub const LASTS_MS: u64 = 75_000;
/// How often a host has to write between checks that found its lock free, until locks count as broken. Twice, because
/// the content that is read first may be outdated.
const WRITES: u8 = 2;

/// What a host writes into its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sign {
    pub instance: InstanceNonce,
    /// Identifies one process of the host's server, which holds the lock whenever it writes.
    pub writer: Uuid,
    /// Incremented with every write.
    pub count: u64,
}

/// Another host's file, as it was when its lock was tested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sight {
    /// `None` if it cannot be read now.
    pub sign: Option<Sign>,
    pub is_locked: bool,
}

/// Result of one check of a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Looked {
    /// Its mount rules out that it is shared.
    Refused(String),
    /// Another process holds the lock of our own file.
    Occupied,
    Seen {
        /// Our file holds the proof of an earlier check, or of an earlier process.
        is_proven: bool,
        others: BTreeMap<HostId, Sight>,
    },
}

/// Another live host, according to the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Other {
    pub name: String,
    pub instance: InstanceNonce,
    /// It has a pool of this name.
    pub has_it: bool,
    /// It offers that as shared.
    pub offers_it: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Verdict {
    /// No other host has it yet.
    #[default]
    Alone,
    /// Other hosts have it, and nothing is proven yet.
    Open,
    Shared,
    /// The reason, and what to do.
    NotShared(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Suspect {
    sign: Sign,
    writes: u8,
}

/// State that is kept from one check to the next.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Memory {
    pub is_proven: bool,
    suspects: BTreeMap<HostId, Suspect>,
    /// Hosts that offer the pool but have no file in it, and since when. A host stays here until its file appears, or
    /// it no longer has the pool. Otherwise, two hosts would each stop offering the pool because the other one offers
    /// it, and then both would start again.
    strangers: BTreeMap<HostId, u64>,
    occupied_since_ms: Option<u64>,
}

impl Memory {
    /// Evaluates a check, together with all earlier ones.
    pub fn learn(&mut self, looked: &Looked, alive: &BTreeMap<HostId, Other>, now_ms: u64) -> Verdict {
        let sights = match looked {
            Looked::Refused(why) => {
                *self = Self::default();
                return Verdict::NotShared(why.clone());
            }
            Looked::Occupied => return self.occupied(now_ms),
            Looked::Seen { is_proven, others } => {
                self.is_proven = *is_proven;
                self.occupied_since_ms = None;
                others
            }
        };
        self.suspect(sights, alive);
        self.miss(sights, alive, now_ms);
        if let Some(why) = self.contradiction(alive, now_ms) {
            self.is_proven = false;
            return Verdict::NotShared(why);
        }
        let mut witnesses = sights.iter().filter(|(host, sight)| {
            let instance = alive.get(host).map(|other| other.instance);
            sight.is_locked && instance.is_some() && sight.sign.map(|sign| sign.instance) == instance
        });
        if self.is_proven {
            return Verdict::Shared;
        }
        let is_company = alive
            .iter()
            .any(|(host, other)| other.has_it || sights.contains_key(host));
        match (witnesses.next().is_some() && self.strangers.is_empty(), is_company) {
            (true, _) => {
                self.is_proven = true;
                Verdict::Shared
            }
            (false, true) => Verdict::Open,
            (false, false) => Verdict::Alone,
        }
    }

    fn occupied(&mut self, now_ms: u64) -> Verdict {
        let since_ms = *self.occupied_since_ms.get_or_insert(now_ms);
        match now_ms.saturating_sub(since_ms) >= LASTS_MS {
            true => Verdict::NotShared(
                "another process has locked this host's file in the pool: each host must have a \
                 unique ID and run only one server"
                    .to_owned(),
            ),
            false if self.is_proven => Verdict::Shared,
            false => Verdict::Open,
        }
    }

    /// Updates the list of hosts whose lock is free, and how often they have written since.
    fn suspect(&mut self, sights: &BTreeMap<HostId, Sight>, alive: &BTreeMap<HostId, Other>) {
        let before = std::mem::take(&mut self.suspects);
        for (host, sight) in sights.iter().filter(|(_, sight)| !sight.is_locked) {
            let is_now = |sign: &Sign| alive.get(host).is_some_and(|other| other.instance == sign.instance);
            // If a file cannot be read now, its last known content counts.
            let Some(sign) = sight.sign.or(before.get(host).map(|suspect| suspect.sign)) else {
                continue;
            };
            if !is_now(&sign) {
                continue;
            }
            let known = before.get(host).filter(|known| known.sign.writer == sign.writer);
            let writes = known.map_or(0, |known| {
                known.writes.saturating_add((sign.count > known.sign.count).into())
            });
            self.suspects.insert(*host, Suspect { sign, writes });
        }
    }

    /// Updates the list of hosts that offer the pool but have no file in it.
    fn miss(&mut self, sights: &BTreeMap<HostId, Sight>, alive: &BTreeMap<HostId, Other>, now_ms: u64) {
        self.strangers.retain(|host, _| {
            let has_it = alive.get(host).is_some_and(|other| other.has_it);
            has_it && !sights.contains_key(host)
        });
        let missing = alive
            .iter()
            .filter(|(host, other)| other.offers_it && !sights.contains_key(host));
        for (host, _) in missing {
            self.strangers.entry(*host).or_insert(now_ms);
        }
    }

    fn contradiction(&self, alive: &BTreeMap<HostId, Other>, now_ms: u64) -> Option<String> {
        let names = |hosts: BTreeSet<&HostId>| {
            let names = hosts.into_iter().filter_map(|host| alive.get(host));
            names.map(|other| other.name.as_str()).collect::<Vec<_>>().join(", ")
        };
        let refuted = self.suspects.iter().filter(|(_, suspect)| suspect.writes >= WRITES);
        let refuted: BTreeSet<&HostId> = refuted.map(|(host, _)| host).collect();
        if !refuted.is_empty() {
            return Some(format!(
                "this host does not see the file locks of {}: mount the pool as NFSv4 without \
                 nolock and local_lock, or use a cluster file system",
                names(refuted)
            ));
        }
        let strangers = self.strangers.iter();
        let strangers = strangers.filter(|(_, since_ms)| now_ms.saturating_sub(**since_ms) >= LASTS_MS);
        let strangers: BTreeSet<&HostId> = strangers.map(|(host, _)| host).collect();
        (!strangers.is_empty()).then(|| {
            format!(
                "the pool with this name on {} is a different directory: check that it is mounted \
                 on both hosts, or rename one of the pools",
                names(strangers)
            )
        })
    }
}

#[cfg(test)]
mod tests;
