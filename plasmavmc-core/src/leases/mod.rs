//! Leases that need neither a disk nor a leader: the voters of the store grant them from memory.
//!
//! ```text
//!   every server --request--> each voter            once a heartbeat, and every 100 ms until a quorum has answered
//!                <--answer--- what it has heard of all hosts, and a grant if the request had a renewal
//!
//!   voter     grants, and says when its grants have run out
//!   holder    counts the grants to this host, and chooses its terms
//!   answers   what the voters have said about all hosts
//!   stall     a host that the store does not serve falls silent
//!   ending    the three steps that end a session
//! ```
//! [`Leases`] is all of that for one server. Its caller reports what happens, and sends the messages that it returns: the
//! server as datagrams, the simulator through its network. A request to the server's own member is delivered like any
//! other. docs/FAILOVER-DESIGN.md has the rules, and the simulator's tests have a model that tries them in every order.
//!
//! Must never happen: a lease that outlives the end of its session.

mod answers;
pub mod ending;
mod facts;
mod holder;
mod messages;
mod replays;
mod stall;
mod voter;

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::HostId;

pub use facts::{LeaseFacts, OpenSession};
pub use holder::{GuardState, HeldSession, Lease, TermsToStore};
pub use messages::{Answer, HostReport, MAX_REPORTS_PER_ANSWER, Renewal, Request, Sent, Ticket, Verdict};
pub use stall::probe_interval_ms;

use crate::quorum::{MemberId, VoterReports, VoterSet};
use crate::terms::LeaseTerms;
use answers::Answers;
use holder::Holder;
use replays::Replays;
use stall::Stall;
use voter::Voter;

/// The pause before the voters are asked again, if no quorum has answered.
const RETRY_MS: u64 = 100;
/// A voter that answers late gets the retries of all hosts, and answers later still. So many hosts pause longer.
const RETRY_MS_PER_HOST: u64 = 5;
/// A lease still outlasts a silence of two seconds.
const MAX_RETRY_MS: u64 = 250;

/// This server's member of the store, and the last set of voters in its log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Membership {
    pub own: MemberId,
    pub voters: VoterSet,
    /// The cluster addresses of all members.
    pub addresses: BTreeMap<MemberId, String>,
    /// Counts the changes, so that none is missed if a set is truncated and the one before it counts again.
    pub changes: u64,
}

/// What the session of a host has to tell its lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Tenure {
    pub session: Option<HeldSession>,
    /// Since when its heartbeats get no answer.
    pub write_waits_since_ms: Option<u64>,
}

/// What the lease of a host has to tell its session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LeaseStatus {
    /// With the revision of the session that they are for.
    pub terms: Option<(u64, TermsToStore)>,
    /// A quorum of the voters answers.
    pub has_voters: bool,
    /// The store has not served this host for too long, although it works.
    pub is_stalled: bool,
    /// A host waits for the store, and this one is to show that the store commits.
    pub must_probe: bool,
}

/// The part of one server process in the leases of the cluster. All times are from its own clock.
#[derive(Debug, Clone)]
pub struct Leases {
    host: HostId,
    run: u64,
    membership: Membership,
    facts: LeaseFacts,
    guard: GuardState,
    is_leader: bool,
    voter: Voter,
    replays: Replays,
    holder: Option<Holder>,
    answers: Answers,
    stall: Stall,
    /// When all voters were last asked. `None`: there is a reason to ask them now.
    asked_ms: Option<u64>,
    learners_asked_ms: u64,
    /// When this voter has last sent its reports to each host.
    reported_ms: BTreeMap<HostId, u64>,
}

impl Leases {
    /// `run` is a random number.
    pub fn new(host: HostId, run: u64, now_ms: u64) -> Self {
        Self {
            host,
            run,
            membership: Membership::default(),
            facts: LeaseFacts::default(),
            guard: GuardState::default(),
            is_leader: false,
            voter: Voter::new(run, now_ms),
            replays: Replays::default(),
            holder: None,
            answers: Answers::default(),
            stall: Stall::default(),
            asked_ms: None,
            learners_asked_ms: 0,
            reported_ms: BTreeMap::new(),
        }
    }

    /// Must be called before any request is answered that has arrived after the log has acknowledged the change.
    pub fn set_membership(&mut self, membership: Membership, now_ms: u64) {
        if membership == self.membership {
            return;
        }
        self.membership = membership;
        self.voter.on_new_voters(now_ms);
        self.asked_ms = None;
    }

    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Reports the revision of a linearizable read, which began after this many changes of the membership.
    pub fn on_read(&mut self, changes: u64, revision: u64) {
        if changes == self.membership.changes {
            self.voter.on_read(revision);
        }
    }

    pub fn set_facts(&mut self, facts: LeaseFacts, now_ms: u64) {
        if facts.revision != self.facts.revision {
            self.stall.on_view_advanced();
        }
        let closings = |facts: &LeaseFacts| facts.sessions.values().filter_map(|session| session.closing).max();
        if self.is_leader && closings(&facts) > closings(&self.facts) {
            self.asked_ms = None;
        }
        self.facts = facts;
        self.voter.on_facts(&self.facts, now_ms);
        self.begin_to_hold(now_ms);
    }

    pub fn set_tenure(&mut self, tenure: Tenure, now_ms: u64) {
        self.stall.write_waits_since_ms = tenure.write_waits_since_ms;
        if tenure.session != self.holder.as_ref().map(|holder| holder.session) {
            self.holder = tenure.session.map(|session| Holder::new(self.host, session));
            self.begin_to_hold(now_ms);
        }
    }

    pub fn set_guard(&mut self, guard: GuardState) {
        self.guard = guard;
    }

    pub fn set_leader(&mut self, is_leader: bool) {
        self.is_leader = is_leader;
    }

    fn begin_to_hold(&mut self, now_ms: u64) {
        if let Some(holder) = &mut self.holder
            && holder.begin(&self.facts, now_ms)
        {
            self.asked_ms = None;
        }
    }

    /// The terms of a renewal, unless this host asks for no lease now.
    fn terms_to_ask(&self, now_ms: u64) -> Option<LeaseTerms> {
        let terms = self.holder.as_ref()?.terms(&self.facts)?;
        // The kernel has stopped the leased VMs when the guard died, and only a guard can resume them.
        let gone_since_ms = self.guard.gone_since_ms;
        let lacks_guard = gone_since_ms.is_some_and(|since_ms| now_ms >= since_ms + terms.lease_ms);
        if lacks_guard || self.stall.calls_for_silence(&self.facts.timings, now_ms) {
            return None;
        }
        Some(terms)
    }

    /// When [`Self::due_requests`] has some.
    pub fn due_ms(&self, now_ms: u64) -> u64 {
        let Some(asked_ms) = self.asked_ms else { return now_ms };
        let heartbeat_ms = self.facts.timings.heartbeat_ms;
        let regular_ms = match &self.holder {
            Some(holder) if self.terms_to_ask(now_ms).is_some() => holder.renewal_due_ms(heartbeat_ms),
            _ => self.answers.quorum_ms.map(|at_ms| at_ms + heartbeat_ms),
        };
        let retry_ms = (RETRY_MS_PER_HOST * self.facts.sessions.len() as u64).clamp(RETRY_MS, MAX_RETRY_MS);
        let regular_ms = regular_ms.unwrap_or(0).max(asked_ms + retry_ms);
        // What is known of another host has to be renewed before that host seems late.
        let sessions = self.facts.sessions.keys();
        let Some(oldest_ms) = sessions.map(|host| self.heard_at_ms(*host).unwrap_or(0)).min() else {
            return regular_ms;
        };
        let pause_ms = if self.is_leader { RETRY_MS } else { heartbeat_ms / 2 };
        let news_ms = (oldest_ms + heartbeat_ms * 3 / 2).max(asked_ms + pause_ms);
        regular_ms.min(news_ms)
    }

    pub fn due_requests(&mut self, now_ms: u64) -> Vec<Request> {
        if now_ms < self.due_ms(now_ms) {
            return Vec::new();
        }
        self.asked_ms = Some(now_ms);
        let voters = self.answers.choose_voters(&self.membership.voters, &self.facts, now_ms);
        let learners = self.watched_learners();
        self.answers.expect_answers(&(&voters | &learners), now_ms);
        let mut requests: Vec<Request> = voters.iter().map(|voter| self.request(*voter, now_ms)).collect();
        if now_ms >= self.learners_asked_ms + self.facts.timings.heartbeat_ms / 2 {
            self.learners_asked_ms = now_ms;
            requests.extend(
                learners
                    .difference(&voters)
                    .map(|learner| self.question(*learner, now_ms)),
            );
        }
        requests
    }

    /// The leader gives a vote only to a member that answers it.
    fn watched_learners(&self) -> BTreeSet<MemberId> {
        if !self.is_leader {
            return BTreeSet::new();
        }
        let members = self.membership.addresses.keys().copied().collect::<BTreeSet<_>>();
        &members - &self.membership.voters.members()
    }

    /// A request without a renewal.
    fn question(&self, member: MemberId, now_ms: u64) -> Request {
        Request {
            from: self.host,
            to: member,
            sent: Sent {
                run: self.run,
                at_ms: now_ms,
            },
            renewal: None,
            is_from_leader: self.is_leader,
        }
    }

    fn request(&mut self, voter: MemberId, now_ms: u64) -> Request {
        let mut renewal = None;
        if let Some(terms) = self.terms_to_ask(now_ms)
            && let Some(holder) = &mut self.holder
        {
            holder.note_asked(terms, now_ms);
            renewal = Some(Renewal {
                ticket: self.answers.ticket(voter),
                session: holder.session.revision,
                terms,
                without_lease_ms: holder.without_lease_ms(now_ms),
                is_waiting: self.stall.is_waiting(&self.facts.timings, now_ms),
            });
        }
        Request {
            renewal,
            ..self.question(voter, now_ms)
        }
    }

    /// Returns the answer, in as many parts as it needs.
    pub fn on_request(&mut self, request: &Request, now_ms: u64) -> Vec<Answer> {
        if request.to != self.membership.own || !self.replays.admit(request) {
            return Vec::new();
        }
        let verdict = match &request.renewal {
            Some(renewal) => self.voter.renew(request.from, renewal, &self.facts, now_ms),
            None => Verdict::NotGranted,
        };
        let answer = Answer {
            from: self.membership.own,
            sent: request.sent,
            verdict,
            ticket: self.voter.ticket(request.from),
            voters: self.membership.voters.clone(),
            revision: self.facts.revision,
            has_waiting_host: self.voter.has_waiting_host(now_ms),
            reports: Vec::new(),
        };
        // Such a request is about to be repeated, and nobody counts the reports of a learner.
        if verdict == Verdict::WrongTicket || !self.votes() || !self.are_reports_due(request, now_ms) {
            return vec![answer];
        }
        self.reported_ms.insert(request.from, now_ms);
        let reports = self.voter.reports(&self.facts, now_ms);
        if reports.is_empty() {
            return vec![answer];
        }
        let part = |reports: &[HostReport]| Answer {
            reports: reports.to_vec(),
            ..answer.clone()
        };
        reports.chunks(MAX_REPORTS_PER_ANSWER).map(part).collect()
    }

    fn votes(&self) -> bool {
        self.membership.voters.members().contains(&self.membership.own)
    }

    /// In a large cluster the reports are most of a voter's work, so a retry does not get them again.
    fn are_reports_due(&self, request: &Request, now_ms: u64) -> bool {
        if request.is_from_leader || self.facts.sessions.len() <= MAX_REPORTS_PER_ANSWER {
            return true;
        }
        let pause_ms = self.facts.timings.heartbeat_ms * 2 / 5;
        let reported_ms = self.reported_ms.get(&request.from);
        reported_ms.is_none_or(|at_ms| now_ms >= at_ms + pause_ms)
    }

    /// Returns a request that is to be sent at once.
    pub fn on_answer(&mut self, answer: &Answer, now_ms: u64) -> Option<Request> {
        if answer.sent.run != self.run {
            return None;
        }
        let facts = &self.facts;
        self.stall
            .on_voter_revision(answer.revision, facts.revision, &facts.timings, now_ms);
        if let Some(holder) = &mut self.holder {
            let had_none = holder.without_lease_ms(now_ms) > 0;
            holder.on_answer(answer, self.guard, now_ms);
            // The voters still count the time without a lease against this host.
            if had_none && holder.without_lease_ms(now_ms) == 0 {
                self.asked_ms = None;
                holder.renewed_ms = None;
            }
        }
        let has_new_ticket = self.answers.record(answer, &self.membership.voters, facts, now_ms);
        has_new_ticket.then(|| self.request(answer.from, now_ms))
    }

    /// The lease of the session that is open.
    pub fn lease(&self) -> Option<Lease> {
        self.holder.as_ref()?.lease
    }

    pub fn status(&self, now_ms: u64) -> LeaseStatus {
        let terms_of = |holder: &Holder| Some((holder.session.revision, holder.terms_to_store(&self.facts, now_ms)?));
        LeaseStatus {
            terms: self.holder.as_ref().and_then(terms_of),
            has_voters: self.answers.gapless_for_ms(&self.facts, now_ms).is_some(),
            is_stalled: self.stall.has_lasted_too_long(&self.facts.timings, now_ms),
            must_probe: self.votes() && self.answers.has_waiting_host(&self.facts, now_ms),
        }
    }

    /// A voter knows at once what it hears itself.
    fn heard_at_ms(&self, host: HostId) -> Option<u64> {
        let reported = self.answers.heard_at_ms.get(&host).copied();
        reported.max(self.voter.heard_at_ms(host))
    }

    pub fn reports(&self, now_ms: u64) -> VoterReports {
        let (voters, facts) = (&self.membership.voters, &self.facts);
        let hosts = self.voter.hosts().chain(self.answers.heard_at_ms.keys().copied());
        let heard = hosts.filter_map(|host| Some((host, now_ms.saturating_sub(self.heard_at_ms(host)?))));
        let sessions = facts.sessions.iter().map(|(host, session)| {
            let report = self.answers.session_report((*host, session), voters, facts, now_ms);
            (*host, report)
        });
        let voters_answer = voters.members().into_iter();
        let voters_answer = voters_answer.map(|voter| (voter, !self.answers.is_silent(voter, facts, now_ms)));
        let learners_answer = self.watched_learners().into_iter();
        let learners_answer =
            learners_answer.map(|learner| (learner, self.answers.has_answered(learner, facts, now_ms)));
        let answering = voters_answer.chain(learners_answer).filter_map(|(member, answers)| {
            let address = self.membership.addresses.get(&member)?;
            Some((address.clone(), answers))
        });
        VoterReports {
            heard_ms: heard.collect(),
            sessions: sessions.collect(),
            gapless_for_ms: self.answers.gapless_for_ms(facts, now_ms),
            last_gap_ms: self.answers.last_gap_ms,
            answering: answering.collect(),
            is_left_behind: self.stall.is_left_behind(&facts.timings, now_ms),
            since_revision: self.voter.first_read.filter(|read| facts.revision >= *read),
        }
    }
}

#[cfg(test)]
mod tests;
