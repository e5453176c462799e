//! Proposals and reads on their way: late, lost, or without anyone to answer to.

use super::fences::Answer;
use super::{SimEvent, World};
use crate::store::{PendingRead, Proposal, ReadPurpose, ReplyTo, SimTxn, TxnOutcome};

const RETRY_INTERVAL_MS: u64 = 50;
const LEADER_TIMEOUT_MS: u64 = 2000;

impl World {
    /// The delay of a message; `None` if it is lost.
    fn message_delay(&mut self, from: usize, to: usize) -> Option<u64> {
        if !self.is_link_up(from, to) {
            return None;
        }
        if from == to {
            return Some(0);
        }
        let delays = self.setup.delays;
        if !self.healed && self.rng.percent_chance(delays.loss_percent) {
            return None;
        }
        let mut duration_ms = self.rng.in_range(delays.net);
        if !self.healed && self.rng.percent_chance(delays.late_percent) {
            duration_ms += self.rng.in_range(delays.late);
        }
        Some(duration_ms)
    }

    /// The leader that a member contacts: itself, if it believes to lead.
    fn believed_leader(&self, site: usize) -> Option<usize> {
        let believes = self.sites[site]
            .server
            .as_ref()
            .is_some_and(|server| server.leadership.is_some());
        if believes { Some(site) } else { self.store.leader }
    }

    /// Sends a transaction, once.
    pub fn propose_txn(&mut self, site: usize, txn: SimTxn, reply: ReplyTo) -> u64 {
        self.propose_txn_after(0, site, txn, reply)
    }

    /// Sends a transaction that is delayed on its way.
    pub fn propose_txn_after(&mut self, delay_ms: u64, site: usize, txn: SimTxn, reply: ReplyTo) -> u64 {
        let id = self.store.next_id();
        let Some(leader) = self.believed_leader(site) else {
            return id;
        };
        let Some(duration_ms) = self.message_delay(site, leader) else {
            return id;
        };
        let proposal = Proposal {
            txn,
            requester: Some(site),
            reply,
            accepted_by: None,
        };
        self.store.proposals.insert(id, proposal);
        self.schedule_in(delay_ms + duration_ms, SimEvent::ProposalArrive(id));
        id
    }

    pub(super) fn on_proposal_arrival(&mut self, id: u64) {
        let Some((requester, _)) = self.reply_target(id) else {
            return;
        };
        let Some(leader) = self.believed_leader(requester) else {
            self.store.proposals.remove(&id);
            return;
        };
        let leads = self.sites[leader].server.as_ref().and_then(|server| server.leadership);
        let term = leads.map(|(term, _)| term).filter(|term| *term == self.store.term);
        let (Some(term), true, true) = (term, self.sites[leader].is_up(), self.store.leader == Some(leader)) else {
            self.store.proposals.remove(&id);
            return;
        };
        let duration_ms = self.rng.in_range(self.setup.delays.commit) + self.sites[leader].commit_delay_ms;
        if let Some(proposal) = self.store.proposals.get_mut(&id) {
            proposal.accepted_by = Some((leader, term));
        }
        self.schedule_in(duration_ms, SimEvent::Commit(id));
    }

    pub(super) fn try_commit_proposal(&mut self, id: u64) {
        let taken = self.store.proposals.get(&id).and_then(|proposal| proposal.accepted_by);
        let Some((leader, term)) = taken else { return };
        if self.store.leader != Some(leader) || self.store.term != term {
            // The next leader decides what happens to it.
            return;
        }
        if !self.has_quorum(leader) || self.sites[leader].read_only {
            return self.schedule_in(RETRY_INTERVAL_MS, SimEvent::Commit(id));
        }
        let Some(proposal) = self.store.proposals.get(&id).cloned() else {
            return;
        };
        let outcome = self.commit_now(leader, &proposal.txn);
        let duration_ms = proposal
            .requester
            .and_then(|requester| self.message_delay(leader, requester));
        match duration_ms {
            Some(duration_ms) => self.schedule_in(duration_ms, SimEvent::ProposalResult { proposal: id, outcome }),
            None => drop(self.store.proposals.remove(&id)),
        }
    }

    pub(super) fn on_proposal_result(&mut self, id: u64, outcome: TxnOutcome) {
        let Some(proposal) = self.store.proposals.remove(&id) else {
            return;
        };
        let Some(site) = proposal.requester.filter(|site| self.sites[*site].is_up()) else {
            return;
        };
        match proposal.reply {
            ReplyTo::Nobody => {}
            ReplyTo::Keeper { vm, number } => self.on_keeper_commit(site, vm, number, outcome),
            ReplyTo::Session { run, number } => self.on_session_result(site, run, number, outcome),
            ReplyTo::Write { run, vm, number } => self.on_write_result(site, run, (vm, number), outcome),
            ReplyTo::StopGate { run, vm, number } => self.on_stop_check_result(site, run, (vm, number), outcome),
            ReplyTo::Fence { run, number } => self.on_fence_answer(site, run, number, Answer::Commit(outcome)),
            ReplyTo::Control { run, round } => self.on_control_result(site, run, round),
        }
    }

    /// Sends a linearizable read.
    pub fn send_linearizable_read(&mut self, site: usize, run: u64, purpose: ReadPurpose) -> u64 {
        let id = self.store.next_id();
        let read = PendingRead {
            requester: site,
            run,
            purpose,
            accepted_by: None,
            issued_ms: self.now_ms,
        };
        self.store.reads.insert(id, read);
        match self
            .believed_leader(site)
            .map(|leader| self.message_delay(site, leader))
        {
            Some(Some(duration_ms)) => self.schedule_in(duration_ms, SimEvent::ReadArrive(id)),
            Some(None) => drop(self.store.reads.remove(&id)),
            // Without a leader, the contacted member waits for one for a while.
            None => self.schedule_in(RETRY_INTERVAL_MS, SimEvent::ReadArrive(id)),
        }
        id
    }

    /// The leader notes the current commits, and then asks a majority whether it still leads.
    pub(super) fn on_read_arrival(&mut self, id: u64) {
        let Some(read) = self.store.reads.get(&id).copied() else {
            return;
        };
        let leader = self
            .believed_leader(read.requester)
            .filter(|leader| self.sites[*leader].is_up());
        let leads = leader.and_then(|leader| Some((leader, self.sites[leader].server.as_ref()?.leadership?.0)));
        let Some((leader, term)) = leads else {
            if self.now_ms < read.issued_ms + LEADER_TIMEOUT_MS {
                return self.schedule_in(RETRY_INTERVAL_MS, SimEvent::ReadArrive(id));
            }
            self.store.reads.remove(&id);
            return;
        };
        let last = self.store.last_index();
        if let Some(read) = self.store.reads.get_mut(&id) {
            read.accepted_by = Some((leader, term, last));
        }
        let round = self.rng.in_range(self.setup.delays.net) + self.rng.in_range(self.setup.delays.net);
        self.schedule_in(round, SimEvent::ReadConfirm(id));
    }

    pub(super) fn confirm_read(&mut self, id: u64) {
        let Some(read) = self.store.reads.get(&id).copied() else {
            return;
        };
        let Some((leader, term, index)) = read.accepted_by else {
            return;
        };
        let still_leads = self.store.leader == Some(leader) && self.store.term == term && self.has_quorum(leader);
        let duration_ms = if still_leads {
            self.message_delay(leader, read.requester)
        } else {
            None
        };
        match duration_ms {
            Some(duration_ms) => self.schedule_in(duration_ms, SimEvent::ReadResult { read: id, index }),
            None => drop(self.store.reads.remove(&id)),
        }
    }

    pub(super) fn on_read_result(&mut self, id: u64, index: usize) {
        let Some(read) = self.store.reads.remove(&id) else {
            return;
        };
        let (site, run) = (read.requester, read.run);
        if self.sites[site].paused {
            self.store.reads.insert(id, read);
            return self.schedule_in(RETRY_INTERVAL_MS, SimEvent::ReadResult { read: id, index });
        }
        if self.sites[site].server_for_run(run).is_none() {
            return;
        }
        match read.purpose {
            ReadPurpose::CatchUp => self.on_view_caught_up(site, run, index),
            ReadPurpose::Session { number } => self.on_session_read(site, run, number, index),
            ReadPurpose::Thaw { vm, number } => self.on_thaw_read(site, run, (vm, number), index),
            ReadPurpose::Fence { number } => self.on_fence_answer(site, run, number, Answer::Read { index }),
            ReadPurpose::Control { round } => self.plan_when_applied(site, run, round, index),
        }
    }
}
