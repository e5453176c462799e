//! A member whose disk is rolled back to an older copy, as by restoring a backup of its host.
//!
//! The other members know how far its log went (`chainfire::raft::setback`), so it does nothing until it gets the data
//! from them. The simulation sets it back only if every other voter has heard of a later index than that of the copy.
//! Otherwise no member could detect it, and the data would be lost.

use super::{SimEvent, World};
use crate::breaks::Break;

const RESTART_DELAY_MS: u64 = 300;

impl World {
    pub fn roll_back_disk(&mut self, site: usize) {
        let Some(copy) = self.sites[site].backup_index else {
            return;
        };
        let may_know = |other: &crate::world::host::SimHost| other.index == site || !other.voter || other.synced > copy;
        if !self.sites.iter().all(may_know) {
            return self.log_detail(|| "nobody could know: it is not set back".to_owned());
        }
        self.stop_server(site, "is killed, and its disk is set back");
        let here = &mut self.sites[site];
        if self.setup.breaks.contains(Break::SetBackVotes) {
            (here.synced, here.applied) = (copy, copy.min(here.applied));
            return self.schedule_in(RESTART_DELAY_MS, SimEvent::StartServer { site });
        }
        (here.applied, here.awaits_seed) = (0, true);
    }

    pub fn restart_with_older_state(&mut self, site: usize) {
        self.stop_server(site, "is killed before its state was saved");
        let here = &mut self.sites[site];
        here.applied = here.applied.min(here.backup_index.unwrap_or(here.applied));
        self.schedule_in(RESTART_DELAY_MS, SimEvent::StartServer { site });
    }

    /// Members that were rolled back rejoin with another id as soon as a majority of the others accepts them.
    pub(super) fn reseed_waiting_members(&mut self) {
        let Some(leader) = self.store.leader.filter(|leader| self.has_quorum(*leader)) else {
            return;
        };
        for site in 0..self.sites.len() {
            if self.sites[site].awaits_seed && self.sites[site].powered && self.are_connected(leader, site) {
                self.sites[site].awaits_seed = false;
                self.schedule_in(RESTART_DELAY_MS, SimEvent::StartServer { site });
            }
        }
    }

    /// If members that were rolled back may vote, a majority can lack commits that an earlier one acknowledged.
    pub(super) fn truncate_lost_commits(&mut self, leader: usize) {
        if !self.has_break(Break::SetBackVotes) {
            return;
        }
        let votes =
            |site: &&crate::world::host::SimHost| site.voter && site.is_up() && self.are_connected(leader, site.index);
        let known = self.sites.iter().filter(votes).map(|site| site.synced).max();
        let Some(known) = known.filter(|known| *known < self.store.last_index()) else {
            return;
        };
        self.store.truncate_after(known);
        for site in &mut self.sites {
            (site.applied, site.synced) = (site.applied.min(known), site.synced.min(known));
            if let Some(server) = &mut site.server {
                (server.applied, server.apply_until) = (server.applied.min(known), server.apply_until.min(known));
            }
        }
    }
}
