//! Changes of leader, and what happens to the proposals of old leaders.
//!
//! A leader needs a majority that is connected to it in both directions. A leader that has lost its majority does not
//! notice until it hears of a later term, but it cannot commit anything. The new leader may commit or lose the
//! proposals that the old one had accepted; their senders do not learn which.

use super::{SimEvent, World};
use crate::store::{ReplyTo, SimTxn, TxnAuthor, TxnOutcome};

const TICK_MS: u64 = 100;

impl World {
    pub fn is_link_up(&self, from: usize, to: usize) -> bool {
        from == to || !self.cut_links.contains(&(from, to))
    }

    pub fn are_connected(&self, a: usize, b: usize) -> bool {
        self.is_link_up(a, b) && self.is_link_up(b, a)
    }

    pub fn voter_count(&self) -> usize {
        self.sites.iter().filter(|site| site.voter).count()
    }

    pub fn has_quorum(&self, member: usize) -> bool {
        let is_with = |site: &&crate::world::host::SimHost| {
            site.voter && site.can_log() && self.are_connected(member, site.index)
        };
        let with = self.sites.iter().filter(is_with).count();
        self.sites[member].can_log() && with * 2 > self.voter_count()
    }

    /// Whether a majority would vote for it. Members that hear a leader refuse.
    fn can_win_election(&self, member: usize) -> bool {
        let shortest = self.setup.delays.election.0;
        let votes = |site: &&crate::world::host::SimHost| {
            let hears = self.now_ms < site.leader_contact_ms + shortest;
            site.voter && site.can_log() && self.are_connected(member, site.index) && !hears
        };
        self.sites.iter().filter(votes).count() * 2 > self.voter_count()
    }

    pub(super) fn raft_tick(&mut self) {
        self.schedule_in(TICK_MS, SimEvent::RaftTick);
        self.depose_stale_leaders();
        self.reseed_waiting_members();
        if let Some(leader) = self.store.leader.filter(|leader| self.sites[*leader].can_log()) {
            self.change_voters(leader);
            for member in 0..self.sites.len() {
                if self.sites[member].is_up() && self.is_link_up(leader, member) && !self.sites[leader].read_only {
                    self.sites[member].leader_contact_ms = self.now_ms;
                    self.send_commits(leader, member);
                }
            }
        }
        let is_candidate = |site: &crate::world::host::SimHost| {
            site.voter
                && site.can_log()
                && !site.read_only
                && self.now_ms >= site.leader_contact_ms + site.election_timeout_ms
                && self.can_win_election(site.index)
        };
        let candidates: Vec<usize> = self
            .sites
            .iter()
            .filter(|site| is_candidate(site))
            .map(|site| site.index)
            .collect();
        if let Some(candidate) = candidates.first().copied() {
            let chosen = self.rng.pick(&candidates).copied().unwrap_or(candidate);
            self.become_leader(if self.setup.delays.random { chosen } else { candidate });
        }
        if self.now_ms.is_multiple_of(10_000) {
            let needed = self
                .sites
                .iter()
                .map(|site| site.backup_index.unwrap_or(site.applied).min(site.applied));
            self.store.compact_before(needed.min().unwrap_or(0));
        }
    }

    /// A member that still believes to lead in an old term steps down when it hears from any other voter.
    fn depose_stale_leaders(&mut self) {
        for member in 0..self.sites.len() {
            let leads = self.sites[member].server.as_ref().and_then(|server| server.leadership);
            let Some((term, _)) = leads.filter(|(term, _)| *term < self.store.term) else {
                continue;
            };
            let hears = (0..self.sites.len()).any(|other| {
                let site = &self.sites[other];
                other != member && site.voter && site.is_up() && self.is_link_up(other, member)
            });
            // It cannot store the new term while its disk stands still.
            if hears
                && self.sites[member].can_log()
                && let Some(server) = &mut self.sites[member].server
            {
                server.leadership = None;
                let name = self.sites[member].name.clone();
                self.log_detail(|| format!("{name} leads no more (term {term})"));
            }
        }
    }

    pub fn become_leader(&mut self, member: usize) {
        self.store.term += 1;
        self.store.leader = Some(member);
        let term = self.store.term;
        self.counts.elections += 1;
        let election_timeout = self.rng.in_range(self.setup.delays.election);
        let local = self.local_ms(member);
        for other in 0..self.sites.len() {
            if self.is_link_up(member, other) {
                self.sites[other].leader_contact_ms = self.now_ms;
            }
        }
        self.sites[member].election_timeout_ms = election_timeout;
        let name = self.sites[member].name.clone();
        self.log_fact(|| format!("{name} leads"));
        self.truncate_lost_commits(member);
        self.resolve_old_proposals(member, term);
        self.resolve_proposed_voters(member);
        if let Some(server) = &mut self.sites[member].server {
            server.leadership = Some((term, local));
            server.in_round = false;
        }
        self.step_leases(member);
        self.schedule_controller(member);
    }

    /// Commits or loses the proposals that earlier leaders had accepted.
    fn resolve_old_proposals(&mut self, leader: usize, term: u64) {
        let proposals = self.store.proposals.iter();
        let old = proposals.filter(|(_, proposal)| proposal.accepted_by.is_some_and(|(_, taken)| taken < term));
        let old: Vec<u64> = old.map(|(id, _)| *id).collect();
        for id in old {
            let Some(proposal) = self.store.proposals.remove(&id) else {
                continue;
            };
            if self.setup.delays.random && self.rng.percent_chance(50) {
                self.log_detail(|| format!("the new leader commits what the old one took: {}", proposal.txn.label));
                self.checker.is_old_proposal = true;
                self.commit_now(leader, &proposal.txn);
                self.checker.is_old_proposal = false;
            }
        }
    }

    /// Commits it if its compares hold. All reachable members apply it after a delay.
    pub(super) fn commit_now(&mut self, leader: usize, txn: &SimTxn) -> TxnOutcome {
        let before = self.store.latest_view().clone();
        let has_same_voters = txn.change.voters.is_none_or(|id| id == self.store.latest().voters.id);
        if !has_same_voters || !txn.change.preconditions_hold(&before) {
            self.log_detail(|| format!("raced: {}", txn.label));
            return TxnOutcome::Raced;
        }
        let revision = self.store.append(txn);
        self.check_commit(&before, txn, revision);
        self.log_commit(&before, txn);
        for member in 0..self.sites.len() {
            if self.sites[member].can_log() && self.are_connected(leader, member) {
                self.sites[member].synced = self.store.last_index();
                self.send_commits(leader, member);
            }
        }
        TxnOutcome::Done(revision)
    }

    /// Sends a member all commits that it has not been sent yet.
    pub(super) fn send_commits(&mut self, leader: usize, member: usize) {
        if !self.are_connected(leader, member) || self.sites[member].is_disk_stalled {
            return;
        }
        let upto = self.store.last_index();
        let (net, apply) = (self.setup.delays.net, self.setup.delays.apply);
        let Some(server) = self.sites[member].server.as_mut() else {
            return;
        };
        if server.apply_until >= upto {
            return;
        }
        server.apply_until = upto;
        let run = server.run;
        let late = if member == leader { 0 } else { self.rng.in_range(net) };
        let mut in_ms = late + self.rng.in_range(apply) + self.sites[member].lag_ms;
        if member != leader && self.rng.percent_chance(self.setup.delays.late_percent) {
            in_ms += self.rng.in_range(self.setup.delays.late) / 4;
        }
        self.schedule_in(
            in_ms,
            SimEvent::Apply {
                site: member,
                run,
                upto,
            },
        );
    }

    /// A member applies the commits that it received, and records whose heartbeats it heard.
    pub(super) fn apply_commits(&mut self, site: usize, run: u64, upto: usize) {
        let local = self.local_ms(site);
        let store = &self.store;
        let Some(server) = self.sites[site].server_for_run(run) else {
            return;
        };
        if upto <= server.applied {
            return;
        }
        let mut changed = false;
        for index in server.applied + 1..=upto {
            let commit = store.commit_at(index);
            changed |= !commit.only_heartbeat;
            if let Some(host) = commit.heartbeat_host {
                server.last_heartbeat_ms.insert(host, local);
            }
        }
        server.applied = upto;
        let leads = server.leadership.is_some();
        self.sites[site].applied = upto;
        self.sites[site].synced = upto.max(self.sites[site].synced);
        self.log_applied_voters(site);
        self.tell_facts(site);
        if changed {
            self.schedule_reconcile(site, 1);
            if leads {
                self.schedule_controller(site);
            }
        }
    }

    /// A leader's process has ended. Its accepted proposals wait for the next leader.
    pub fn on_leader_exit(&mut self, site: usize) {
        if self.store.leader == Some(site) {
            self.store.leader = None;
        }
    }

    pub fn propose_as_client(&mut self, txn: SimTxn) -> bool {
        let Some(leader) = self.store.leader.filter(|leader| self.has_quorum(*leader)) else {
            return false;
        };
        if self.sites[leader].read_only {
            return false;
        }
        debug_assert_eq!(txn.author, TxnAuthor::Client);
        matches!(self.commit_now(leader, &txn), TxnOutcome::Done(_))
    }

    pub(super) fn reply_target(&self, proposal: u64) -> Option<(usize, ReplyTo)> {
        let proposal = self.store.proposals.get(&proposal)?;
        Some((proposal.requester?, proposal.reply))
    }
}
