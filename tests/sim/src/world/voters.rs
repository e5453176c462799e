//! Changes of the voters: a joint set, then the new one. Each reaches the logs of the members one by one, is committed when
//! a quorum has it, and may be truncated before that.

use std::collections::BTreeSet;

use plasmavmc_core::quorum::{MemberId, VoterSet, VoterSetId};

use super::World;
use crate::breaks::Break;
use crate::setup::SimSetup;
use crate::store::Commit;

/// The chance that a member gets what the leader has within one tick, if delays are random.
const APPEND_PERCENT: u64 = 30;

pub fn member_id(site: usize) -> MemberId {
    site as u64 + 1
}

pub fn site_of(member: MemberId) -> usize {
    member as usize - 1
}

pub fn first_voters(setup: &SimSetup) -> BTreeSet<MemberId> {
    let sites = setup.hosts.iter().enumerate();
    let voters = sites.filter(|(_, host)| host.voter && host.clone_of.is_none());
    voters.map(|(site, _)| member_id(site)).collect()
}

impl World {
    /// What the leader does about the voters in one tick.
    pub(super) fn change_voters(&mut self, leader: usize) {
        let committed = self.store.latest().voters.clone();
        if self.store.proposed_voters.is_none() && self.has_quorum(leader) {
            self.store.proposed_voters = self.next_voters(leader, &committed);
        }
        let last = self
            .store
            .proposed_voters
            .clone()
            .unwrap_or_else(|| (*committed).clone());
        for site in 0..self.sites.len() {
            let here = &self.sites[site];
            let can_append = here.can_log() && self.are_connected(leader, site);
            if !can_append || here.logged_voters == last {
                continue;
            }
            if site == leader || !self.setup.delays.random || self.side_rng.percent_chance(APPEND_PERCENT) {
                self.sites[site].logged_voters = last.clone();
                self.tell_membership(site);
            }
        }
        let sites = &self.sites;
        let is_held = |set: &mut VoterSet| set.has_quorum(|member| sites[site_of(member)].logged_voters == *set);
        if let Some(set) = self.store.proposed_voters.take_if(is_held) {
            self.commit_voters(set);
        }
    }

    fn next_voters(&mut self, leader: usize, committed: &VoterSet) -> Option<VoterSet> {
        let wanted = &self.store.wanted_voters;
        let groups = match &committed.groups[..] {
            [old] if old == wanted => return None,
            [old] => vec![old.clone(), wanted.clone()],
            // A change is finished, or undone.
            [old, _] if old == wanted => vec![old.clone()],
            groups => vec![groups.last()?.clone()],
        };
        let id = VoterSetId {
            term: self.store.term,
            leader: member_id(leader),
            index: self.store.next_id(),
        };
        Some(VoterSet { id, groups })
    }

    fn commit_voters(&mut self, set: VoterSet) {
        if let [voters] = &set.groups[..] {
            for site in &mut self.sites {
                site.voter = voters.contains(&member_id(site.index));
            }
            let names = voters.iter().map(|member| self.sites[site_of(*member)].name.as_str());
            let names = names.collect::<Vec<_>>().join(" ");
            self.log_fact(|| format!("the voters are {names}"));
        }
        let commit = Commit {
            voters: set.into(),
            heartbeat_host: None,
            only_heartbeat: false,
            ..self.store.latest().clone()
        };
        self.store.push(commit);
    }

    /// A new leader goes on with a set only if its own log has it.
    pub(super) fn resolve_proposed_voters(&mut self, leader: usize) {
        let logged = &self.sites[leader].logged_voters;
        self.store.proposed_voters.take_if(|set| set != logged);
    }

    /// A member has applied commits, so its log has their voters.
    pub(super) fn log_applied_voters(&mut self, site: usize) {
        let here = &mut self.sites[site];
        let applied = &self.store.commit_at(here.applied).voters;
        if applied.id.index > here.logged_voters.id.index {
            here.logged_voters = (**applied).clone();
        }
        self.tell_membership(site);
    }

    /// The set that the leases of a server are told.
    pub(super) fn voters_for_leases(&self, site: usize) -> VoterSet {
        let here = &self.sites[site];
        if self.has_break(Break::SetToldWhenApplied) {
            return (*self.store.commit_at(here.applied).voters).clone();
        }
        here.logged_voters.clone()
    }
}
