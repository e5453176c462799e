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
pub const CONTRADICTION_GRACE_MS: u64 = 75_000;
/// How often a host has to write between checks that found its lock free, until locks count as broken. Twice, because
/// the content that is read first may be outdated.
const UNLOCKED_WRITE_THRESHOLD: u8 = 2;

/// What a host writes into its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeStamp {
    pub instance: InstanceNonce,
    /// Identifies one process of the host's server, which holds the lock whenever it writes.
    pub writer: Uuid,
    /// Incremented with every write.
    pub count: u64,
}

/// Another host's file, as it was when its lock was tested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerFile {
    /// `None` if it cannot be read now.
    pub stamp: Option<ProbeStamp>,
    pub is_locked: bool,
}

/// Result of one check of a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PoolProbeResult {
    /// Its mount rules out that it is shared.
    UnsuitableMount(String),
    /// Another process holds the lock of our own file.
    OwnFileLocked,
    Completed {
        /// Our file holds the proof of an earlier check, or of an earlier process.
        is_proven: bool,
        others: BTreeMap<HostId, PeerFile>,
    },
}

/// Another live host, according to the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolPeer {
    pub name: String,
    pub instance: InstanceNonce,
    /// It has a pool of this name.
    pub has_pool: bool,
    /// It offers that as shared.
    pub offers_shared: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum SharingStatus {
    /// No other host has it yet.
    #[default]
    Alone,
    /// Other hosts have it, and nothing is proven yet.
    Unverified,
    Shared,
    /// The reason, and what to do.
    NotShared(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct UnlockedPeer {
    stamp: ProbeStamp,
    writes: u8,
}

/// State that is kept from one check to the next.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SharingVerifier {
    pub is_proven: bool,
    unlocked_peers: BTreeMap<HostId, UnlockedPeer>,
    /// Hosts that offer the pool but have no file in it, and since when. A host stays here until its file appears, or
    /// it no longer has the pool. Otherwise, two hosts would each stop offering the pool because the other one offers
    /// it, and then both would start again.
    missing_peers: BTreeMap<HostId, u64>,
    locked_since_ms: Option<u64>,
}

impl SharingVerifier {
    /// Evaluates a check, together with all earlier ones.
    pub fn evaluate_probe(
        &mut self,
        result: &PoolProbeResult,
        alive: &BTreeMap<HostId, PoolPeer>,
        now_ms: u64,
    ) -> SharingStatus {
        let peer_files = match result {
            PoolProbeResult::UnsuitableMount(why) => {
                *self = Self::default();
                return SharingStatus::NotShared(why.clone());
            }
            PoolProbeResult::OwnFileLocked => return self.on_own_file_locked(now_ms),
            PoolProbeResult::Completed { is_proven, others } => {
                self.is_proven = *is_proven;
                self.locked_since_ms = None;
                others
            }
        };
        self.track_unlocked_peers(peer_files, alive);
        self.track_missing_peers(peer_files, alive, now_ms);
        if let Some(why) = self.sharing_problem(alive, now_ms) {
            self.is_proven = false;
            return SharingStatus::NotShared(why);
        }
        let mut witnesses = peer_files.iter().filter(|(host, peer_file)| {
            let instance = alive.get(host).map(|other| other.instance);
            peer_file.is_locked && instance.is_some() && peer_file.stamp.map(|stamp| stamp.instance) == instance
        });
        if self.is_proven {
            return SharingStatus::Shared;
        }
        let has_peers = alive
            .iter()
            .any(|(host, other)| other.has_pool || peer_files.contains_key(host));
        match (witnesses.next().is_some() && self.missing_peers.is_empty(), has_peers) {
            (true, _) => {
                self.is_proven = true;
                SharingStatus::Shared
            }
            (false, true) => SharingStatus::Unverified,
            (false, false) => SharingStatus::Alone,
        }
    }

    fn on_own_file_locked(&mut self, now_ms: u64) -> SharingStatus {
        let since_ms = *self.locked_since_ms.get_or_insert(now_ms);
        match now_ms.saturating_sub(since_ms) >= CONTRADICTION_GRACE_MS {
            true => SharingStatus::NotShared(
                "another process has locked this host's file in the pool: each host must have a \
                 unique ID and run only one server"
                    .to_owned(),
            ),
            false if self.is_proven => SharingStatus::Shared,
            false => SharingStatus::Unverified,
        }
    }

    /// Updates the list of hosts whose lock is free, and how often they have written since.
    fn track_unlocked_peers(&mut self, peer_files: &BTreeMap<HostId, PeerFile>, alive: &BTreeMap<HostId, PoolPeer>) {
        let before = std::mem::take(&mut self.unlocked_peers);
        for (host, peer_file) in peer_files.iter().filter(|(_, peer_file)| !peer_file.is_locked) {
            let is_now = |stamp: &ProbeStamp| alive.get(host).is_some_and(|other| other.instance == stamp.instance);
            // If a file cannot be read now, its last known content counts.
            let Some(stamp) = peer_file.stamp.or(before.get(host).map(|suspect| suspect.stamp)) else {
                continue;
            };
            if !is_now(&stamp) {
                continue;
            }
            let known = before.get(host).filter(|known| known.stamp.writer == stamp.writer);
            let writes = known.map_or(0, |known| {
                known.writes.saturating_add((stamp.count > known.stamp.count).into())
            });
            self.unlocked_peers.insert(*host, UnlockedPeer { stamp, writes });
        }
    }

    /// Updates the list of hosts that offer the pool but have no file in it.
    fn track_missing_peers(
        &mut self,
        peer_files: &BTreeMap<HostId, PeerFile>,
        alive: &BTreeMap<HostId, PoolPeer>,
        now_ms: u64,
    ) {
        self.missing_peers.retain(|host, _| {
            let has_it = alive.get(host).is_some_and(|other| other.has_pool);
            has_it && !peer_files.contains_key(host)
        });
        let missing = alive
            .iter()
            .filter(|(host, other)| other.offers_shared && !peer_files.contains_key(host));
        for (host, _) in missing {
            self.missing_peers.entry(*host).or_insert(now_ms);
        }
    }

    fn sharing_problem(&self, alive: &BTreeMap<HostId, PoolPeer>, now_ms: u64) -> Option<String> {
        let names = |hosts: BTreeSet<&HostId>| {
            let names = hosts.into_iter().filter_map(|host| alive.get(host));
            names.map(|other| other.name.as_str()).collect::<Vec<_>>().join(", ")
        };
        let refuted = self
            .unlocked_peers
            .iter()
            .filter(|(_, suspect)| suspect.writes >= UNLOCKED_WRITE_THRESHOLD);
        let refuted: BTreeSet<&HostId> = refuted.map(|(host, _)| host).collect();
        if !refuted.is_empty() {
            return Some(format!(
                "this host does not see the file locks of {}: mount the pool as NFSv4 without \
                 nolock and local_lock, or use a cluster file system",
                names(refuted)
            ));
        }
        let missing = self.missing_peers.iter();
        let missing = missing.filter(|(_, since_ms)| now_ms.saturating_sub(**since_ms) >= CONTRADICTION_GRACE_MS);
        let missing: BTreeSet<&HostId> = missing.map(|(host, _)| host).collect();
        (!missing.is_empty()).then(|| {
            format!(
                "the pool with this name on {} is a different directory: check that it is mounted \
                 on both hosts, or rename one of the pools",
                names(missing)
            )
        })
    }
}

#[cfg(test)]
mod tests;
