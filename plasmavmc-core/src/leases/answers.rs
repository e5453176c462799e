//! The last answers of the voters, and what follows from them.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::HostId;

use super::facts::{LeaseFacts, OpenSession};
use super::messages::{Answer, HostReport, Ticket, Verdict};
use crate::quorum::{MemberId, SessionReport, VoterSet, VoterSetId};

/// A voter counts as silent after this many heartbeats without an answer. One lost datagram is not that.
const SILENT_AFTER_HEARTBEATS: u64 = 4;

#[derive(Debug, Clone, Default)]
struct Peer {
    first_asked_ms: u64,
    /// When the last request was sent that it has answered.
    answered_ms: Option<u64>,
    ticket: Ticket,
    /// The voters that its last answer has named.
    voters: BTreeSet<MemberId>,
    has_waiting_host: bool,
    reports: BTreeMap<HostId, ReceivedReport>,
}

#[derive(Debug, Clone, Copy)]
struct ReceivedReport {
    /// When its request was sent.
    asked_ms: u64,
    voters: VoterSetId,
    report: HostReport,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Answers {
    peers: BTreeMap<MemberId, Peer>,
    /// When any voter has last heard each host, by this server's clock.
    pub heard_at_ms: BTreeMap<HostId, u64>,
    /// When the last request was sent that a quorum has answered.
    pub quorum_ms: Option<u64>,
    gapless_since_ms: u64,
    pub last_gap_ms: u64,
}

impl Answers {
    /// The voters to ask now. This server's own log may lag, so they include those that the others have named.
    pub fn choose_voters(&self, own: &VoterSet, facts: &LeaseFacts, now_ms: u64) -> BTreeSet<MemberId> {
        let mut voters = own.members();
        for peer in self.peers.values() {
            if peer.answered_ms.is_some_and(|at_ms| is_fresh(at_ms, facts, now_ms)) {
                voters.extend(&peer.voters);
            }
        }
        voters
    }

    /// Forgets all other members.
    pub fn expect_answers(&mut self, members: &BTreeSet<MemberId>, now_ms: u64) {
        self.peers.retain(|member, _| members.contains(member));
        for member in members {
            self.peers.entry(*member).or_insert_with(|| Peer {
                first_asked_ms: now_ms,
                ..Peer::default()
            });
        }
    }

    pub fn ticket(&self, voter: MemberId) -> Ticket {
        self.peers.get(&voter).map(|peer| peer.ticket).unwrap_or_default()
    }

    /// Returns whether the voter is to be asked again at once, with the ticket that it has sent.
    pub fn record(&mut self, answer: &Answer, own: &VoterSet, facts: &LeaseFacts, now_ms: u64) -> bool {
        let asked_ms = answer.sent.at_ms;
        let Some(peer) = self.peers.get_mut(&answer.from) else {
            return false;
        };
        if Some(asked_ms) < peer.answered_ms {
            return false;
        }
        let is_new_ticket = answer.ticket.run != peer.ticket.run || answer.ticket.number > peer.ticket.number;
        if is_new_ticket {
            peer.ticket = answer.ticket;
        }
        peer.answered_ms = Some(asked_ms);
        peer.voters = answer.voters.members();
        peer.has_waiting_host = answer.has_waiting_host;
        for report in &answer.reports {
            let received = ReceivedReport {
                asked_ms,
                voters: answer.voters.id,
                report: *report,
            };
            peer.reports.insert(report.host, received);
            if let Some(heard_ms) = report.heard_ms {
                let heard_at_ms = self.heard_at_ms.entry(report.host).or_default();
                *heard_at_ms = asked_ms.saturating_sub(heard_ms).max(*heard_at_ms);
            }
        }
        self.note_quorum(own, facts, now_ms);
        is_new_ticket && answer.verdict == Verdict::WrongTicket
    }

    fn note_quorum(&mut self, own: &VoterSet, facts: &LeaseFacts, now_ms: u64) {
        let reached = own.reached_by_quorum(|member| self.peers.get(&member)?.answered_ms);
        let Some(reached_ms) = reached.filter(|_| reached > self.quorum_ms) else {
            return;
        };
        let pause_ms = self.quorum_ms.map(|before_ms| reached_ms - before_ms);
        if pause_ms.is_none_or(|pause_ms| pause_ms > facts.max_answer_age_ms()) {
            self.gapless_since_ms = now_ms;
            self.last_gap_ms = pause_ms.unwrap_or(0);
        }
        self.quorum_ms = Some(reached_ms);
    }

    pub fn gapless_for_ms(&self, facts: &LeaseFacts, now_ms: u64) -> Option<u64> {
        let answers = is_fresh(self.quorum_ms?, facts, now_ms);
        answers.then(|| now_ms.saturating_sub(self.gapless_since_ms))
    }

    pub fn has_waiting_host(&self, facts: &LeaseFacts, now_ms: u64) -> bool {
        let told = self.peers.values().filter(|peer| peer.has_waiting_host);
        told.filter_map(|peer| peer.answered_ms)
            .any(|at_ms| is_fresh(at_ms, facts, now_ms))
    }

    pub fn has_answered(&self, member: MemberId, facts: &LeaseFacts, now_ms: u64) -> bool {
        let has_ever = self.peers.get(&member).is_some_and(|peer| peer.answered_ms.is_some());
        has_ever && !self.is_silent(member, facts, now_ms)
    }

    pub fn is_silent(&self, voter: MemberId, facts: &LeaseFacts, now_ms: u64) -> bool {
        let Some(peer) = self.peers.get(&voter) else {
            return false;
        };
        let since_ms = peer.answered_ms.unwrap_or(peer.first_asked_ms);
        now_ms >= since_ms + SILENT_AFTER_HEARTBEATS * facts.timings.heartbeat_ms
    }

    pub fn session_report(
        &self,
        (host, session): (HostId, &OpenSession),
        own: &VoterSet,
        facts: &LeaseFacts,
        now_ms: u64,
    ) -> SessionReport {
        let received_from = |member: MemberId| {
            let received = self.peers.get(&member)?.reports.get(&host)?;
            let counts = received.report.session == session.revision && is_fresh(received.asked_ms, facts, now_ms);
            counts.then_some(received)
        };
        let run_out_at = |member| received_from(member).filter(|it| it.voters == own.id)?.report.run_out;
        let voters = || own.groups.iter().flatten().copied();
        let mut run_outs = voters().filter_map(run_out_at);
        let agreed = run_outs.find(|run_out| own.has_quorum(|member| run_out_at(member) == Some(*run_out)));
        SessionReport {
            session: session.revision,
            silent_ms: own.reached_by_quorum(|member| Some(received_from(member)?.report.silent_ms)),
            heard_ms: voters()
                .filter_map(|member| received_from(member)?.report.heard_ms)
                .min(),
            run_out: agreed.map(|run_out| (own.id, run_out)),
        }
    }
}

fn is_fresh(asked_ms: u64, facts: &LeaseFacts, now_ms: u64) -> bool {
    now_ms <= asked_ms + facts.max_answer_age_ms()
}
