use std::collections::BTreeSet;

use plasmavmc_types::{Epoch, Timings, TimingsFields};

use super::*;
use crate::quorum::{RunOut, SessionReport, VoterSetId};
use crate::samples::host_id;

const START_MS: u64 = 100_000;
const TERMS: LeaseTerms = LeaseTerms {
    lease_ms: 4000,
    failover_ms: 6000,
};
const LONG_TERMS: LeaseTerms = LeaseTerms {
    lease_ms: 16_000,
    failover_ms: 24_000,
};

/// Three hosts that vote, numbered from 1. The session of each has its number as its revision.
struct Net {
    now_ms: u64,
    facts: LeaseFacts,
    servers: Vec<Leases>,
    /// By sender and receiver.
    cut: BTreeSet<(u64, u64)>,
    /// All requests that host 1 has sent.
    recorded: Vec<Request>,
    runs: u64,
}

fn host(number: u64) -> HostId {
    host_id(number as u32)
}

fn voters(index: u64, members: &[MemberId]) -> VoterSet {
    VoterSet {
        id: VoterSetId {
            index,
            ..VoterSetId::default()
        },
        groups: vec![members.iter().copied().collect()],
    }
}

impl Net {
    fn new() -> Self {
        let session = |revision| OpenSession {
            revision,
            closing: None,
            stored_terms: Some(TERMS),
        };
        let facts = LeaseFacts {
            revision: 10,
            sessions: (1..=3).map(|number| (host(number), session(number))).collect(),
            ..LeaseFacts::default()
        };
        let mut net = Self {
            now_ms: START_MS,
            facts,
            servers: Vec::new(),
            cut: BTreeSet::new(),
            recorded: Vec::new(),
            runs: 0,
        };
        for number in 1..=3 {
            let server = net.started(number);
            net.servers.push(server);
            net.confirm_read(number);
        }
        net.pass(10_000);
        net
    }

    fn started(&mut self, number: u64) -> Leases {
        self.runs += 1;
        let mut server = Leases::new(host(number), self.runs, self.now_ms);
        let membership = Membership {
            own: number,
            voters: voters(1, &[1, 2, 3]),
            addresses: (1..=3).map(|member| (member, format!("h{member}"))).collect(),
            changes: 1,
        };
        let session = HeldSession {
            epoch: Epoch::FIRST,
            revision: number,
            held_since: self.facts.revision,
        };
        let tenure = Tenure {
            session: Some(session),
            write_waits_since_ms: None,
        };
        server.set_membership(membership, self.now_ms);
        server.set_facts(self.facts.clone(), self.now_ms);
        server.set_tenure(tenure, self.now_ms);
        server.set_guard(GuardState {
            is_timely: true,
            gone_since_ms: None,
        });
        server
    }

    fn server(&mut self, number: u64) -> &mut Leases {
        &mut self.servers[number as usize - 1]
    }

    fn restart(&mut self, number: u64) {
        *self.server(number) = self.started(number);
    }

    fn confirm_read(&mut self, number: u64) {
        let revision = self.facts.revision;
        let server = self.server(number);
        server.on_read(server.membership.changes, revision);
    }

    fn log_voters(&mut self, number: u64, voters: VoterSet) {
        let now_ms = self.now_ms;
        let server = self.server(number);
        let membership = Membership {
            voters,
            changes: server.membership.changes + 1,
            ..server.membership.clone()
        };
        server.set_membership(membership, now_ms);
    }

    /// Commits a change, which these servers apply.
    fn commit(&mut self, appliers: &[u64], change: impl FnOnce(&mut LeaseFacts)) {
        self.facts.revision += 1;
        change(&mut self.facts);
        for number in appliers {
            let (facts, now_ms) = (self.facts.clone(), self.now_ms);
            self.server(*number).set_facts(facts, now_ms);
        }
    }

    fn change_first_session(&mut self, appliers: &[u64], change: impl FnOnce(&mut OpenSession)) {
        self.commit(appliers, |facts| change(facts.sessions.get_mut(&host(1)).unwrap()));
    }

    fn set_timings(&mut self, terms: LeaseTerms) {
        let fields = TimingsFields {
            heartbeat_ms: 1000,
            freeze_after_ms: terms.lease_ms,
            failover_after_ms: terms.failover_ms,
        };
        self.commit(&[1, 2, 3], |facts| facts.timings = Timings::new(fields).unwrap());
    }

    fn isolate(&mut self, number: u64) {
        let others = (1..=3).filter(|other| *other != number);
        self.cut
            .extend(others.flat_map(|other| [(number, other), (other, number)]));
    }

    fn deliver(&mut self, from: u64, request: Request) {
        let now_ms = self.now_ms;
        self.recorded.extend((from == 1).then_some(request));
        if self.cut.contains(&(from, request.to)) {
            return;
        }
        for answer in self.server(request.to).on_request(&request, now_ms) {
            if !self.cut.contains(&(request.to, from))
                && let Some(again) = self.server(from).on_answer(&answer, now_ms)
            {
                self.deliver(from, again);
            }
        }
    }

    fn pass(&mut self, time_ms: u64) {
        for _ in 0..time_ms / 50 {
            self.now_ms += 50;
            for from in 1..=3 {
                let now_ms = self.now_ms;
                for request in self.server(from).due_requests(now_ms) {
                    self.deliver(from, request);
                }
            }
        }
    }

    fn left_ms(&mut self, number: u64) -> u64 {
        let now_ms = self.now_ms;
        self.server(number).lease().map_or(0, |lease| lease.left_ms(now_ms))
    }

    fn status(&mut self, number: u64) -> LeaseStatus {
        let now_ms = self.now_ms;
        self.server(number).status(now_ms)
    }

    /// What the second host knows about the first.
    fn report(&mut self) -> SessionReport {
        let now_ms = self.now_ms;
        self.server(2).reports(now_ms).sessions[&host(1)]
    }

    fn last_asked_terms(&self) -> LeaseTerms {
        self.recorded.last().unwrap().renewal.unwrap().terms
    }
}

#[test]
fn a_quorum_grants_a_lease_once_a_heartbeat_and_a_minority_does_not() {
    let mut net = Net::new();
    net.recorded.clear();
    net.isolate(3);
    net.pass(10_000);
    assert!((3000..=4000).contains(&net.left_ms(1)));
    assert_eq!(net.left_ms(3), 0);
    assert!(!net.status(3).has_voters);
    let now_ms = net.now_ms;
    assert!(net.server(1).reports(now_ms).is_silent_member("h3"));

    net.cut.clear();
    net.pass(2000);
    net.recorded.clear();
    net.pass(10_000);
    assert_eq!(net.recorded.len(), 30, "one request to each voter in a second");
}

#[test]
fn a_silence_of_two_seconds_never_brings_a_lease_near_its_end() {
    for phase_ms in (0..1000).step_by(50) {
        let mut net = Net::new();
        net.pass(phase_ms);
        (1..=3).for_each(|number| net.isolate(number));
        net.pass(2000);
        net.cut.clear();
        assert!(net.left_ms(1) >= 1000);
        net.pass(100);
        assert!(net.left_ms(1) >= 3900);
    }
}

#[test]
fn a_lease_runs_from_the_sending() {
    let mut net = Net::new();
    net.isolate(1);
    net.pass(5000);
    let (request, sent_ms) = (net.recorded[net.recorded.len() - 2], net.now_ms);
    let answers = net.server(2).on_request(&request, sent_ms);
    net.server(1).on_answer(&answers[0], sent_ms + 3000);
    assert_eq!(net.server(1).lease().unwrap().until_ms, request.sent.at_ms + 4000);
}

#[test]
fn replayed_renewals_neither_grant_nor_keep_a_dead_host_alive() {
    let mut net = Net::new();
    let recorded = net.recorded.clone();
    net.isolate(1);
    net.restart(3);
    for round in 0..14 {
        net.pass(500);
        for request in recorded.iter().filter(|request| request.to != 1) {
            let now_ms = net.now_ms;
            let answers = net.server(request.to).on_request(request, now_ms);
            assert!(answers.iter().all(|answer| answer.verdict == Verdict::WrongTicket));
            let is_news = round == 0 && request.to == 3;
            assert!(is_news || answers.is_empty(), "a replay is answered");
        }
    }
    assert!(net.report().silent_ms >= Some(6000));
}

#[test]
fn a_host_that_gets_no_answers_is_silent() {
    let mut net = Net::new();
    net.cut.extend([(2, 1), (3, 1)]);
    net.pass(7500);
    assert!(net.report().silent_ms >= Some(6000));
}

#[test]
fn a_host_that_is_heard_but_has_no_lease_is_silent_from_the_end_of_its_last() {
    let mut net = Net::new();
    net.change_first_session(&[1, 2, 3], |session| session.closing = Some(11));
    net.pass(8000);
    assert_eq!(net.left_ms(1), 0);
    assert!(net.report().silent_ms < Some(6000));
    net.pass(3000);
    assert!(net.report().silent_ms >= Some(6000));
}

#[test]
fn a_voter_grants_to_a_session_that_is_open_or_yet_to_come() {
    let mut net = Net::new();
    let mut verdict_for = |session| {
        net.now_ms += 1;
        let (mut request, now_ms) = (*net.recorded.last().unwrap(), net.now_ms);
        request.sent.at_ms = now_ms;
        let voter = net.server(request.to);
        let renewal = request.renewal.as_mut().unwrap();
        (renewal.session, renewal.ticket) = (session, voter.voter.ticket(host(1)));
        voter.on_request(&request, now_ms)[0].verdict
    };
    let granted = |session| Verdict::Granted { session, terms: TERMS };
    assert_eq!(verdict_for(1), granted(1));
    assert_eq!(verdict_for(7), Verdict::NotGranted, "it has applied that revision");
    assert_eq!(verdict_for(11), granted(11));
    assert_eq!(verdict_for(1), Verdict::NotGranted, "there is a later one");
}

#[test]
fn grants_have_run_out_when_a_quorum_has_applied_the_closing_and_waited() {
    let mut net = Net::new();
    net.change_first_session(&[2], |session| session.closing = Some(11));
    net.pass(10_000);
    assert!(net.left_ms(1) > 0);
    assert_eq!(net.report().run_out, None);

    net.commit(&[3], |_| {});
    net.pass(4900);
    assert_eq!((net.left_ms(1), net.report().run_out), (0, None));
    net.pass(2100);
    let run_out = RunOut {
        closing: 11,
        failover_ms: 6000,
    };
    assert_eq!(net.report().run_out, Some((voters(1, &[]).id, run_out)));
}

#[test]
fn after_a_start_or_a_new_set_a_voter_reads_before_it_grants_and_waits_before_it_answers() {
    let changes: [fn(&mut Net); 2] = [
        |net| net.restart(3),
        |net| (1..=3).for_each(|number| net.log_voters(number, voters(2, &[1, 2, 3]))),
    ];
    for change in changes {
        let mut net = Net::new();
        net.isolate(1);
        net.change_first_session(&[2, 3], |session| session.closing = Some(11));
        net.pass(8000);
        assert!(net.report().run_out.is_some());
        change(&mut net);
        net.confirm_read(2);
        net.pass(5900);
        assert_eq!((net.left_ms(2), net.report().run_out), (0, None));
        net.confirm_read(3);
        net.pass(1100);
        assert!(net.left_ms(2) > 0 && net.report().run_out.is_some());
    }
}

#[test]
fn a_read_that_began_before_the_last_change_does_not_count() {
    let mut net = Net::new();
    for number in 1..=3 {
        net.log_voters(number, voters(2, &[1, 2, 3]));
        net.server(number).on_read(1, 10);
    }
    net.pass(4000);
    assert_eq!(net.left_ms(1), 0);
}

#[test]
fn grants_under_different_sets_do_not_add_up() {
    let mut net = Net::new();
    net.isolate(3);
    net.log_voters(2, voters(2, &[1, 2, 3]));
    net.confirm_read(2);
    net.pass(4000);
    assert_eq!(net.left_ms(1), 0);
}

#[test]
fn a_host_whose_log_lags_asks_the_voters_that_the_others_name() {
    let mut net = Net::new();
    net.log_voters(1, voters(1, &[1, 2]));
    for number in [2, 3] {
        net.log_voters(number, voters(3, &[3]));
        net.confirm_read(number);
    }
    net.pass(10_000);
    assert!(net.left_ms(1) > 0);
}

#[test]
fn longer_terms_are_stored_before_they_are_used_and_shorter_ones_after_the_longer_leases() {
    let to_store = |net: &mut Net| net.status(1).terms.unwrap().1.terms;
    let mut net = Net::new();
    net.set_timings(LONG_TERMS);
    net.pass(2000);
    assert_eq!((net.last_asked_terms(), to_store(&mut net)), (TERMS, LONG_TERMS));
    net.change_first_session(&[1, 2, 3], |session| session.stored_terms = Some(LONG_TERMS));
    net.pass(2000);
    assert_eq!(net.last_asked_terms(), LONG_TERMS);

    net.set_timings(TERMS);
    net.pass(22_000);
    assert_eq!((net.last_asked_terms(), to_store(&mut net)), (TERMS, LONG_TERMS));
    net.pass(2000);
    assert_eq!(to_store(&mut net), TERMS);

    // A new process does not know what the one before it has asked for.
    net.restart(1);
    net.pass(23_900);
    assert_eq!(to_store(&mut net), LONG_TERMS);
    net.pass(100);
    assert_eq!(to_store(&mut net), TERMS);
}

#[test]
fn a_heartbeat_that_becomes_longer_than_the_lease_lets_none_run_out() {
    let slow = TimingsFields {
        heartbeat_ms: 5000,
        freeze_after_ms: 20_000,
        failover_after_ms: 30_000,
    };
    let slow = Timings::new(slow).unwrap();
    let mut net = Net::new();
    net.commit(&[1, 2, 3], |facts| facts.timings = slow);
    net.change_first_session(&[1, 2, 3], |session| {
        session.stored_terms = Some(LeaseTerms::from_timings(&slow));
    });
    for _ in 0..100 {
        net.pass(100);
        assert!(net.left_ms(1) >= 2000, "{}", net.left_ms(1));
    }
}

#[test]
fn the_retries_of_a_large_cluster_cost_a_voter_little() {
    let mut net = Net::new();
    let session = net.facts.sessions[&host(1)];
    net.commit(&[1, 2, 3], |facts| {
        facts.sessions.extend((4..=50).map(|number| (host(number), session)));
    });
    net.isolate(1);
    net.pass(2000);
    net.recorded.clear();
    net.pass(1000);
    let mut retries = net.recorded.clone();
    retries.retain(|request| request.to == 2);
    assert_eq!(retries.len(), 4);

    let mut parts = |late_ms: u64, is_from_leader: bool| {
        let mut request = retries[0];
        request.sent.at_ms += late_ms;
        request.renewal = None;
        request.is_from_leader = is_from_leader;
        net.server(2).on_request(&request, request.sent.at_ms).len()
    };
    assert_eq!([parts(0, false), parts(250, false), parts(500, false)], [3, 1, 3]);
    assert_eq!(parts(510, true), 3);
}

#[test]
fn without_a_guard_a_host_asks_for_the_time_of_a_lease() {
    let mut net = Net::new();
    let gone_since_ms = Some(net.now_ms);
    net.server(1).set_guard(GuardState {
        is_timely: true,
        gone_since_ms,
    });
    net.pass(3900);
    assert!(net.left_ms(1) >= 3000);
    net.pass(4100);
    assert_eq!(net.left_ms(1), 0);
}

#[test]
fn a_host_whose_view_stands_still_falls_silent_only_while_the_store_commits() {
    let commit_for = |net: &mut Net, seconds: u64| {
        for _ in 0..seconds / 2 {
            net.commit(&[2, 3], |_| {});
            net.pass(2000);
        }
    };
    let mut net = Net::new();
    net.commit(&[2, 3], |_| {});
    net.pass(120_000);
    assert!(net.left_ms(1) > 0);
    assert!(net.status(2).must_probe);
    let is_left_behind = |net: &Net| net.servers[0].reports(net.now_ms).is_left_behind;
    assert!(!is_left_behind(&net));

    commit_for(&mut net, 26);
    assert!(is_left_behind(&net));
    assert!(net.left_ms(1) >= 3000 && !net.status(1).is_stalled);
    commit_for(&mut net, 8);
    assert!(net.left_ms(1) == 0 && net.status(1).is_stalled);

    net.pass(15_000);
    assert!(net.left_ms(1) > 0, "no fence can come any more");
    net.commit(&[1, 2, 3], |_| {});
    net.pass(3000);
    assert!(!net.status(1).is_stalled && !net.status(2).must_probe);
}

#[test]
fn only_voters_show_a_waiting_host_that_the_store_commits() {
    let mut net = Net::new();
    for number in 1..=3 {
        net.log_voters(number, voters(2, &[2]));
        net.confirm_read(number);
    }
    net.commit(&[2, 3], |_| {});
    net.pass(10_000);
    assert!(net.status(2).must_probe);
    assert!(net.left_ms(3) > 0 && !net.status(3).must_probe);
}

#[test]
fn a_host_whose_writes_get_no_answer_falls_silent_too() {
    let mut net = Net::new();
    net.server(1).stall.write_waits_since_ms = Some(START_MS);
    for _ in 0..18 {
        net.commit(&[1, 2, 3], |_| {});
        net.pass(2000);
    }
    assert_eq!(net.left_ms(1), 0);
}

#[test]
fn a_gap_is_measured_and_a_restarted_voter_has_heard_nobody() {
    let mut net = Net::new();
    (1..=3).for_each(|number| net.isolate(number));
    net.pass(20_000);
    assert_eq!(net.report().silent_ms, None);
    net.cut.retain(|(from, to)| *from == 1 || *to == 1);
    net.pass(3000);
    let now_ms = net.now_ms;
    let reports = net.server(2).reports(now_ms);
    assert!((20_000..=21_100).contains(&reports.last_gap_ms), "{reports:?}");
    assert!((2900..=3000).contains(&reports.gapless_for_ms.unwrap()), "{reports:?}");

    net.restart(2);
    net.pass(1000);
    assert!(net.report().heard_ms.is_some(), "the third has heard it");
    net.restart(3);
    net.pass(1000);
    assert_eq!(net.report().heard_ms, None);
}

#[test]
fn only_the_leader_asks_a_learner_whether_it_answers() {
    let mut net = Net::new();
    (1..=3).for_each(|number| net.log_voters(number, voters(2, &[1, 2])));
    net.isolate(3);
    net.pass(5000);
    let answers = |net: &mut Net| {
        net.pass(1500);
        let now_ms = net.now_ms;
        net.server(1).reports(now_ms).answering.get("h3").copied()
    };
    assert_eq!(answers(&mut net), None);
    net.server(1).set_leader(true);
    assert_eq!(answers(&mut net), Some(false));
    net.cut.clear();
    assert_eq!(answers(&mut net), Some(true));
}
