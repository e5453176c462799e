//! Faults that aim at the leases.

use plasmavmc_core::quorum::MemberId;
use plasmavmc_types::{Timings, TimingsFields};

use super::faults::FaultGenerator;
use crate::world::external::ExternalEvent;
use crate::world::voters::member_id;

impl FaultGenerator<'_> {
    /// What must cost no VM: disks stand still for up to 25 s, the switch is silent for up to 2 s, or the timings get longer.
    pub fn add_hesitations(&mut self, from_ms: u64) {
        self.add_hesitation(from_ms);
        self.add_hesitation(from_ms + 30_000);
        if self.rng.percent_chance(30) {
            let scale = self.rng.in_range((2, 6));
            let fields = TimingsFields {
                heartbeat_ms: 1000 * scale,
                freeze_after_ms: 4000 * scale,
                failover_after_ms: 6000 * scale,
            };
            let at_ms = from_ms + self.rng.below(40_000);
            self.push_event(at_ms, ExternalEvent::Timings(Timings::new(fields).unwrap_or_default()));
        }
    }

    fn add_hesitation(&mut self, at_ms: u64) {
        if self.rng.percent_chance(30) {
            let until_ms = at_ms + self.rng.in_range((1000, 2000));
            self.push_event(at_ms, ExternalEvent::CutAll);
            self.push_event(until_ms, ExternalEvent::RestoreAllLinks);
            return;
        }
        let percent = self.rng.in_range((20, 100));
        for site in 0..self.setup.hosts.len() {
            if self.rng.percent_chance(percent) {
                let until_ms = at_ms + self.rng.in_range((1000, 25_000));
                self.push_event(at_ms, ExternalEvent::StallDisk(site, true));
                self.push_event(until_ms, ExternalEvent::StallDisk(site, false));
            }
        }
    }

    /// The leaders try to fence a host, whatever the voters have heard of it. Only the last two steps of the fence keep
    /// that safe, and meanwhile all that their rules are about may happen.
    pub fn add_suspicion(&mut self, victim: usize, at_ms: u64) {
        let mut from_ms = at_ms;
        for _ in 0..self.rng.in_range((1, 3)) {
            let until_ms = from_ms + self.rng.in_range((200, 12_000));
            self.push_event(from_ms, ExternalEvent::Suspect(victim, true));
            self.push_event(until_ms, ExternalEvent::Suspect(victim, false));
            from_ms = until_ms + self.rng.in_range((100, 2000));
        }
        for _ in 0..self.rng.in_range((1, 6)) {
            let disturbed_ms = self.rng.in_range((at_ms - 4000, from_ms));
            self.add_disturbance(victim, disturbed_ms);
        }
    }

    fn add_disturbance(&mut self, victim: usize, at_ms: u64) {
        let (site, other) = (self.random_site(), self.random_site());
        let until_ms = at_ms + self.rng.in_range((500, 15_000));
        match self.rng.below(10) {
            0 | 1 => {
                let back_ms = at_ms + self.rng.in_range((20, 1500));
                self.push_event(at_ms, ExternalEvent::KillServer(site));
                self.push_event(back_ms, ExternalEvent::StartServer(site));
            }
            2 | 3 => {
                self.push_event(at_ms, ExternalEvent::StallDisk(site, true));
                self.push_event(until_ms, ExternalEvent::StallDisk(site, false));
            }
            4 => self.cut_between(victim, site, at_ms, until_ms),
            5 => self.cut_between(other, site, at_ms, until_ms),
            6 | 7 => {
                let voters = self.random_voters();
                self.push_event(at_ms, ExternalEvent::Voters(voters));
            }
            8 => self.change_timings(at_ms),
            _ => self.push_event(at_ms, ExternalEvent::ForceLeader(site)),
        }
    }

    pub fn cut_between(&mut self, one: usize, other: usize, at_ms: u64, until_ms: u64) {
        for (from, to) in [(one, other), (other, one)] {
            self.push_event(at_ms, ExternalEvent::CutOneWay(from, to));
            self.push_event(until_ms, ExternalEvent::RestoreLink(from, to));
        }
    }

    /// One or three.
    fn random_voters(&mut self) -> Vec<MemberId> {
        let mut voters: Vec<MemberId> = (0..self.setup.hosts.len()).map(member_id).collect();
        let count = if self.rng.percent_chance(50) { 1 } else { 3 };
        while voters.len() > count {
            voters.remove(self.rng.index(voters.len()));
        }
        voters
    }
}
