//! The leases of each server. The real code decides; this module gives it what its server knows, and carries its messages:
//! late, lost, and replayed.

use plasmavmc_core::failover::liveness::decide_fencing;
use plasmavmc_core::leases::{Answer, GuardState, LeaseFacts, Leases, Membership, Request, Verdict};
use plasmavmc_core::terms::LeaseTerms;

use super::voters::{member_id, site_of};
use super::{SimEvent, World};
use crate::breaks::Break;

const READ_RETRY_INTERVAL_MS: u64 = 100;
/// Somebody records one of so many messages, and sends it again within this time.
const REPLAY_ONE_OF: u64 = 50;
const REPLAY_WITHIN_MS: u64 = 15_000;

#[derive(Debug, Clone)]
pub enum LeaseEvent {
    Timer,
    /// It is from this site.
    Request(usize, Request),
    Answer(Box<Answer>),
    /// The linearizable read after this many changes of the membership is sent, and is answered with this revision.
    Read(u64),
    ReadResult(u64, u64),
}

impl World {
    pub fn on_lease_event(&mut self, site: usize, run: Option<u64>, event: LeaseEvent) {
        let Some(server) = &mut self.sites[site].server else {
            return;
        };
        if run.is_some_and(|run| run != server.run) {
            return;
        }
        match event {
            LeaseEvent::Timer if server.lease_timer_ms.is_some_and(|at_ms| at_ms > self.now_ms) => return,
            LeaseEvent::Timer => server.lease_timer_ms = None,
            LeaseEvent::Request(from, request) => self.answer_request(site, from, request),
            LeaseEvent::Answer(answer) => self.take_answer(site, *answer),
            LeaseEvent::Read(changes) => return self.read_for_voter(site, changes),
            LeaseEvent::ReadResult(changes, revision) => {
                server.has_read_for = Some(changes);
                server.leases.on_read(changes, revision);
            }
        }
        self.step_leases(site);
    }

    fn leases_mut(&mut self, site: usize) -> Option<&mut Leases> {
        Some(&mut self.sites[site].server.as_mut()?.leases)
    }

    /// The server has started, or the voters in its log have changed.
    pub fn tell_membership(&mut self, site: usize) {
        let voters = self.voters_for_leases(site);
        let local = self.local_ms(site);
        let Some(known) = self.sites[site].server.as_ref().map(|it| it.leases.membership()) else {
            return;
        };
        let is_start = known.changes == 0;
        if known.voters == voters && !is_start {
            return;
        }
        let membership = Membership {
            own: member_id(site),
            voters,
            addresses: Default::default(),
            changes: known.changes + 1,
        };
        let changes = membership.changes;
        let (no_wait, no_read) = match is_start {
            true => (Break::NoWaitAfterStart, Break::NoReadAfterStart),
            false => (Break::NoWaitAfterNewSet, Break::NoReadAfterNewSet),
        };
        let at_ms = if self.has_break(no_wait) { 0 } else { local };
        let skips_read = self.has_break(no_read) || self.has_break(Break::ReplayCounts);
        let Some(leases) = self.leases_mut(site) else { return };
        leases.set_membership(membership, at_ms);
        if skips_read {
            leases.on_read(changes, 0);
        }
        self.read_for_voter(site, changes);
        self.step_leases(site);
    }

    /// Sends linearizable reads until one is answered.
    fn read_for_voter(&mut self, site: usize, changes: u64) {
        let Some(server) = &self.sites[site].server else { return };
        if server.has_read_for == Some(changes) || server.leases.membership().changes != changes {
            return;
        }
        let run = Some(server.run);
        let event = |event| SimEvent::Lease { site, run, event };
        self.schedule_in(READ_RETRY_INTERVAL_MS, event(LeaseEvent::Read(changes)));
        let leader = self.store.leader.filter(|leader| self.has_quorum(*leader));
        let Some(leader) = leader.filter(|leader| self.are_connected(site, *leader)) else {
            return;
        };
        if let Some(in_ms) = self.datagram_delay(leader, site) {
            let revision = self.store.latest_view().revision;
            self.schedule_in(in_ms, event(LeaseEvent::ReadResult(changes, revision)));
        }
    }

    /// The server has applied commits.
    pub fn tell_facts(&mut self, site: usize) {
        let mut facts = LeaseFacts::of(self.view_of_session(site));
        if self.has_break(Break::TermsUsedUnstored)
            && let Some(own) = facts.sessions.get_mut(&self.sites[site].host)
        {
            let wanted = LeaseTerms::from_timings(&facts.timings);
            own.stored_terms = own.stored_terms.filter(|it| it.failover_ms > wanted.failover_ms);
            own.stored_terms.get_or_insert(wanted);
        }
        let local = self.local_ms(site);
        if let Some(leases) = self.leases_mut(site) {
            leases.set_facts(facts, local);
        }
        self.step_leases(site);
    }

    /// Gives the leases what may have changed, sends what is due, and passes their results on.
    pub fn step_leases(&mut self, site: usize) {
        let local = self.local_ms(site);
        let here = &mut self.sites[site];
        let Some(server) = &mut here.server else { return };
        server.leases.set_guard(GuardState {
            is_timely: true,
            gone_since_ms: here.guard_gone_ms,
        });
        server.leases.set_leader(server.leadership.is_some());
        server.leases.set_tenure(server.contact.session.tenure(), local);
        for request in server.leases.due_requests(local) {
            self.send_request(site, request);
        }
        self.publish_leases(site);
        let clock = self.sites[site].clock;
        let Some(server) = &mut self.sites[site].server else {
            return;
        };
        let due_ms = self.now_ms + clock.to_real_ms(server.leases.due_ms(local).saturating_sub(local));
        if server.lease_timer_ms.is_none_or(|at_ms| due_ms < at_ms) {
            server.lease_timer_ms = Some(due_ms);
            let (run, event) = (Some(server.run), LeaseEvent::Timer);
            self.schedule_at(due_ms, SimEvent::Lease { site, run, event });
        }
    }

    fn publish_leases(&mut self, site: usize) {
        let local = self.local_ms(site);
        let Some(server) = &mut self.sites[site].server else {
            return;
        };
        let contact = &mut server.contact;
        let renewed = server
            .leases
            .lease()
            .filter(|lease| contact.rights.lease != Some(*lease));
        let status = server.leases.status(local);
        let has_new_status = std::mem::replace(&mut contact.lease_status, status) != status;
        if let Some(lease) = renewed {
            contact.rights.lease = Some(lease);
            contact.renewal_index = server.applied;
            self.check_lease(site, lease);
            self.extend_lease(site, lease.epoch, lease.until_ms);
            self.schedule_reconcile(site, 2);
        }
        if has_new_status {
            self.wake_session(site);
        }
    }

    fn send_request(&mut self, site: usize, request: Request) {
        let to = site_of(request.to);
        self.send_datagram(site, to, LeaseEvent::Request(site, request));
    }

    fn answer_request(&mut self, site: usize, from: usize, request: Request) {
        let local = self.local_ms(site);
        let mut taken = request;
        if let Some(renewal) = &mut taken.renewal {
            let view = &self.store.commit_at(self.sites[site].applied).view;
            if self.has_break(Break::GrantToAnySession)
                && let Some(stored) = view.hosts.get(&request.from).and_then(|host| host.session.as_ref())
            {
                renewal.session = renewal.session.max(stored.revision);
            }
            if self.has_break(Break::GrantToMissingSession) && view.open_session_epoch(request.from).is_none() {
                renewal.session = view.revision + 1;
            }
            if self.has_break(Break::GrantsCountByTimings) {
                renewal.terms = LeaseTerms::from_timings(&view.timings());
            }
        }
        let Some(leases) = self.leases_mut(site) else { return };
        for mut answer in leases.on_request(&taken, local) {
            if request.renewal.is_some() && answer.verdict != Verdict::WrongTicket {
                self.checker.heard_ms.insert(request.from, self.now_ms);
            }
            // The host knows nothing of what a break has changed.
            if let (Verdict::Granted { session, terms }, Some(asked)) = (&mut answer.verdict, request.renewal) {
                (*session, *terms) = (asked.session, asked.terms);
            }
            self.send_datagram(site, from, LeaseEvent::Answer(Box::new(answer)));
        }
    }

    fn take_answer(&mut self, site: usize, mut answer: Answer) {
        let local = self.local_ms(site);
        if self.has_break(Break::DeadlineFromAnswer) {
            answer.sent.at_ms = local;
        }
        let ignores_set = self.has_break(Break::SetsMixed);
        let Some(server) = &mut self.sites[site].server else {
            return;
        };
        if ignores_set {
            answer.voters = server.leases.membership().voters.clone();
        }
        let leads = server.leadership.is_some();
        if let Some(request) = server.leases.on_answer(&answer, local) {
            self.send_request(site, request);
        }
        if leads && self.has_fence_step(site) {
            self.schedule_controller(site);
        }
    }

    fn has_fence_step(&self, site: usize) -> bool {
        let view = &self.store.commit_at(self.sites[site].applied).view;
        !decide_fencing(view, &self.controller_ages(site), self.wall_ms(site)).is_empty()
    }

    fn send_datagram(&mut self, from: usize, site: usize, event: LeaseEvent) {
        // Whichever process has the port by then gets it.
        let run = None;
        if from != site && self.setup.delays.random && self.side_rng.below(REPLAY_ONE_OF) == 0 {
            let (in_ms, event) = (self.side_rng.below(REPLAY_WITHIN_MS), event.clone());
            if self.is_link_up(from, site) {
                self.schedule_in(in_ms, SimEvent::Lease { site, run, event });
            }
        }
        if let Some(in_ms) = self.datagram_delay(from, site) {
            self.schedule_in(in_ms, SimEvent::Lease { site, run, event });
        }
    }

    /// `None` if it is lost.
    fn datagram_delay(&mut self, from: usize, to: usize) -> Option<u64> {
        if from == to {
            return Some(0);
        }
        let delays = self.setup.delays;
        let is_lost = !self.healed && self.side_rng.percent_chance(delays.loss_percent);
        if is_lost || !self.is_link_up(from, to) {
            return None;
        }
        let mut delay_ms = self.side_rng.in_range(delays.net);
        if !self.healed && self.side_rng.percent_chance(delays.late_percent) {
            delay_ms += self.side_rng.in_range(delays.late);
        }
        Some(delay_ms)
    }
}
