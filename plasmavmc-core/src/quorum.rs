//! The voters of the store, and what a quorum of them says about the hosts. [`crate::leases`] asks them.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{HostId, Timings};
use serde::{Deserialize, Serialize};

/// A member of the store. Its id is never used again, not even for the same machine.
pub type MemberId = u64;

/// The entry of the log that has made a set of voters. Two sets with the same voters may have different ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct VoterSetId {
    pub term: u64,
    pub leader: MemberId,
    pub index: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct VoterSet {
    pub id: VoterSetId,
    /// The voters. While they change there are two groups, the old and the new, and a quorum is a majority of each.
    pub groups: Vec<BTreeSet<MemberId>>,
}

impl VoterSet {
    pub fn members(&self) -> BTreeSet<MemberId> {
        self.groups.iter().flatten().copied().collect()
    }

    /// The highest value that a quorum has reached. `None`: no quorum has any.
    pub fn reached_by_quorum<T: Ord>(&self, value_of: impl Fn(MemberId) -> Option<T>) -> Option<T> {
        let reached_by_majority = |group: &BTreeSet<MemberId>| {
            let mut values: Vec<T> = group.iter().filter_map(|member| value_of(*member)).collect();
            values.sort_unstable();
            values.into_iter().nth_back(group.len() / 2)
        };
        // `None` is the least, so a group without a majority decides.
        self.groups.iter().map(reached_by_majority).min().flatten()
    }

    pub fn has_quorum(&self, counts: impl Fn(MemberId) -> bool) -> bool {
        self.reached_by_quorum(|member| counts(member).then_some(())).is_some()
    }
}

/// What the voters have told one server.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct VoterReports {
    /// How long ago any voter has last heard each host.
    pub heard_ms: BTreeMap<HostId, u64>,
    pub sessions: BTreeMap<HostId, SessionReport>,
    /// For how long a quorum has answered without a gap. `None`: it does not answer.
    pub gapless_for_ms: Option<u64>,
    /// How long the last gap has lasted.
    pub last_gap_ms: u64,
    /// By the cluster address of each voter, whether it has answered lately. The leader also asks the learners.
    pub answering: BTreeMap<String, bool>,
    /// The store commits for the others, while this server waits for it.
    pub is_left_behind: bool,
    /// All later revisions were committed while this server ran. `None`: it has not caught up with the store yet.
    pub since_revision: Option<u64>,
}

impl VoterReports {
    /// Whether a quorum answers, and some host has just had a lease from it.
    pub fn are_leases_granted(&self, timings: &Timings) -> bool {
        let answered = self.sessions.values().filter(|report| report.silent_ms.is_some());
        let mut heard = answered.filter_map(|report| report.heard_ms);
        heard.any(|heard_ms| heard_ms <= 2 * timings.heartbeat_ms)
    }

    pub fn is_silent_member(&self, address: &str) -> bool {
        self.answering.get(address) == Some(&false)
    }
}

/// What the voters that answer now say about an open session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SessionReport {
    /// The revision of the session.
    pub session: u64,
    /// A quorum has had no sign of a lease for this long. `None`: no quorum answers.
    pub silent_ms: Option<u64>,
    /// How long ago the last of them has heard it. `None`: none has since its own start.
    pub heard_ms: Option<u64>,
    /// A quorum of this set says that its grants have run out.
    pub run_out: Option<(VoterSetId, RunOut)>,
}

/// A voter has applied a closing, and its last grant to that host has run out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunOut {
    /// The revision of the closing.
    pub closing: u64,
    /// The stored terms that it has waited for, in place of the grants that it cannot know.
    pub failover_ms: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(groups: &[&[MemberId]]) -> VoterSet {
        VoterSet {
            id: VoterSetId::default(),
            groups: groups.iter().map(|group| group.iter().copied().collect()).collect(),
        }
    }

    #[test]
    fn a_quorum_is_a_majority_of_each_group() {
        let has_quorum = |groups, present: &[MemberId]| set(groups).has_quorum(|member| present.contains(&member));
        assert!(has_quorum(&[&[1, 2, 3]], &[1, 3]));
        assert!(!has_quorum(&[&[1, 2, 3]], &[1, 7, 8]));
        assert!(!has_quorum(&[&[1, 2]], &[1]));
        assert!(!has_quorum(&[&[1, 2, 3], &[3, 4, 5]], &[1, 2, 3]));
        assert!(has_quorum(&[&[1, 2, 3], &[3, 4, 5]], &[1, 3, 4]));
        assert!(!has_quorum(&[], &[1]), "a member that has not joined yet");
    }

    #[test]
    fn a_quorum_has_reached_what_its_last_member_has() {
        assert_eq!(set(&[&[1, 2, 3]]).reached_by_quorum(Some), Some(2));
        assert_eq!(set(&[&[1, 2, 3, 4]]).reached_by_quorum(Some), Some(2));
        assert_eq!(set(&[&[1, 2, 3], &[3, 4, 5]]).reached_by_quorum(Some), Some(2));
        let without_the_highest = |member| (member < 3).then_some(member);
        assert_eq!(set(&[&[1, 2, 3]]).reached_by_quorum(without_the_highest), Some(1));
    }
}
