//! Lets the hosts take turns, so that the checks among them do not grow with the square of their number.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

use plasmavmc_types::HostId;

/// A cluster of this size is checked completely in each round.
pub const HOSTS_PER_ROUND: usize = 5;

/// Whose turn it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rotation {
    last: HostId,
}

impl Rotation {
    /// Each host begins after itself, so that they do not all call the same ones.
    pub fn after(host: HostId) -> Self {
        Self { last: host }
    }

    /// The hosts of the next round.
    pub fn next_round(&mut self, hosts: &BTreeSet<HostId>) -> BTreeSet<HostId> {
        let later = hosts.range((Excluded(self.last), Unbounded));
        let round = later.chain(hosts.range(..=self.last)).take(HOSTS_PER_ROUND);
        round.copied().inspect(|host| self.last = *host).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::host_id;

    #[test]
    fn every_host_gets_its_turn_and_a_round_is_bounded() {
        let hosts = |numbers: &[u32]| numbers.iter().copied().map(host_id).collect::<BTreeSet<_>>();
        let (mut rotation, all) = (Rotation::after(host_id(4)), (1..=7).map(host_id).collect());
        assert_eq!(rotation.next_round(&all), hosts(&[5, 6, 7, 1, 2]));
        assert_eq!(rotation.next_round(&all), hosts(&[3, 4, 5, 6, 7]));
        for few in [hosts(&[]), hosts(&[7]), hosts(&[1, 2, 3, 4, 9])] {
            assert_eq!(rotation.next_round(&few), few);
        }
    }
}
