//! Decides between two hosts that have recorded different checksums for the same cluster of the same seal.
//!
//! A difference alone proves no damage: if a guest changes its buffer during a write, each replica may get other bytes.
//! But the first write into a cluster copies the rest of it from the layer below. A host whose data was damaged there
//! has copied the damage up, and so its cluster is *suspect*.
//!
//! Each host changes only its own table. The ordinary repair then makes the data match it.

use super::Checksums;

/// The entry of a cluster that was discarded. Checksums are odd, and 0 is no entry.
pub const DISCARDED: u64 = 2;
/// The entry of a cluster whose right content no host has. No data matches it.
pub const LOST: u64 = 4;

/// A replica may store zeros as discarded clusters, and the primary as data.
pub fn differ(own: u64, other: u64) -> bool {
    own != other && own != DISCARDED && other != DISCARDED
}

/// What one host has for a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Version {
    pub checksum: u64,
    pub is_suspect: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Keep,
    /// The own cluster is damaged, and gets this entry.
    Replace(u64),
    /// Both hosts keep theirs, and the guest goes on reading that of its host.
    Undecided,
}

pub fn judge(own: Version, other: Version) -> Verdict {
    let is_wrong = |it: Version| it.is_suspect || it.checksum == LOST;
    match (is_wrong(own), is_wrong(other)) {
        (true, false) => Verdict::Replace(other.checksum),
        (true, true) if own.checksum != LOST => Verdict::Replace(LOST),
        (false, false) => Verdict::Undecided,
        _ => Verdict::Keep,
    }
}

/// With several other hosts, one that has the right data is enough.
pub fn note_replacement(entries: &mut Checksums, cluster: u64, entry: u64) {
    if entries.get(&cluster).is_none_or(|old| *old == LOST) {
        entries.insert(cluster, entry);
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Comparison {
    Done {
        /// The clusters that have a new entry.
        damaged: Checksums,
        undecided: u64,
    },
    /// Another host is still recording its checksums.
    NotYet,
    /// Another host does not have this seal.
    Impossible,
}
