//! Decides which member starts an election, and when. The elections of openraft know neither the health of a member
//! nor the speed of its disk, so they are disabled and this module replaces them.
//!
//! ```text
//!              heard from a leader
//!         ┌──────────────────────────┐
//!         ▼                          │
//!     following ──silent: lease + my turn──► asking ──a quorum would vote──► standing ──► leading
//!         ▲                                    │                                │            │
//!         └──────────── refused ◄──────────────┴────────────────────────────────┘            │
//!         └──── no quorum for two leases, or unfit to lead while another member is fit: give way ◄──────┘
//! ```
//! What must never happen: a partitioned or stopped member returns and deposes a healthy leader; a leader that receives
//! no responses, or whose disk is full, keeps its followers waiting by sending heartbeats; a member campaigns again
//! while its last candidacy is still being written to disk. Every candidacy and vote is synced before it counts. If
//! each sync takes a second, candidates that campaign four times a second would defeat each other forever. So a member
//! that granted a pre-vote briefly holds off, and a failed candidate doubles its wait.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::storage::RaftLogStorage;
use openraft::{Instant as _, LogState, ServerState};
use rand::RngExt;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::Raft;
use super::contact::LeaderContact;
use super::fitness::{Fitness, Unfit};
use super::network::PeerPool;
use super::timing::{RaftTiming, TERM_SYNC_TIMEOUT};
use super::wait_for_status;
use crate::log::LogStore;
use crate::metrics::RaftMetrics;
use crate::proto;
use crate::types::{LogId, MemberId, Membership, RaftStatus, WatchReceiver};

/// How often a leader checks its quorum, and other members check whether to campaign.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A leader gives way if it has applied none of its pending entries for this many leases.
const STUCK_LEASES: u32 = 5;

/// The task that starts elections.
pub struct ElectionDriver {
    pub id: MemberId,
    pub raft: Raft,
    pub log: LogStore,
    pub peers: Arc<PeerPool>,
    pub contact: Arc<LeaderContact>,
    pub fitness: Fitness,
    pub timing: RaftTiming,
    pub metrics: Arc<RaftMetrics>,
}

/// The Raft state that election decisions are based on.
struct ElectionState {
    state: ServerState,
    membership: Membership,
    /// Also a voter whose removal is not committed: it may be the only one that has that entry.
    may_campaign: bool,
    term: u64,
    /// A leader is known, but it may be gone.
    has_leader: bool,
    since_quorum_ack: Option<Duration>,
    /// The first entry of the log that is not applied.
    first_pending: Option<u64>,
}

/// Notices a leader whose heartbeats are answered while its writes do not end: the disks of a majority hang, or the
/// network loses large packets.
#[derive(Default)]
struct WriteProgress {
    waiting: Option<(u64, Instant)>,
}

impl WriteProgress {
    /// How long this has been the first pending entry.
    fn stuck_for(&mut self, first_pending: Option<u64>, now: Instant) -> Duration {
        let same = self.waiting.filter(|(index, _)| Some(*index) == first_pending);
        self.waiting = same.or(first_pending.map(|index| (index, now)));
        same.map_or(Duration::ZERO, |(_, since)| now - since)
    }
}

impl ElectionDriver {
    pub async fn run(self, stop: CancellationToken) {
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.election_loop() => {}
        }
    }

    async fn election_loop(&self) {
        let (mut failures, mut progress) = (0, WriteProgress::default());
        let mut delay = self.campaign_delay(&self.election_state().membership, failures);
        loop {
            let state = self.election_state();
            if state.state == ServerState::Leader {
                failures = 0;
                self.contact.record_contact();
                let stuck_for = progress.stuck_for(state.first_pending, Instant::now());
                self.check_leadership(&state, stuck_for).await;
                continue;
            }
            progress = WriteProgress::default();
            self.raft.runtime_config().heartbeat(true);
            if !state.may_campaign {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            let alone = has_quorum(&state.membership, &[self.id]);
            let election_timeout = self.timing.lease + delay + self.unhealthy_extra_delay();
            let silence = self.contact.since_last_contact();
            if !alone && silence < election_timeout {
                if state.has_leader {
                    failures = 0;
                }
                tokio::time::sleep(election_timeout - silence).await;
                continue;
            }
            if self.contact.is_voting() {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            if let Some(left) = self.contact.holdoff_remaining() {
                tokio::time::sleep(left).await;
                continue;
            }
            delay = self.campaign_delay(&state.membership, failures);
            if alone || self.quorum_would_vote(&state).await {
                if self.campaign(&state, failures).await {
                    failures = 0;
                } else {
                    failures += 1;
                    delay = self.campaign_delay(&state.membership, failures);
                    tokio::time::sleep(delay).await;
                }
            } else {
                self.metrics.pre_votes_lost.inc();
                tokio::time::sleep(delay).await;
            }
        }
    }

    /// An extra delay for a member that is unfit to lead, so that healthy members campaign first.
    fn unhealthy_extra_delay(&self) -> Duration {
        match self.fitness.unfit_reason() {
            None => Duration::ZERO,
            Some(_) => self.timing.lease * 2,
        }
    }

    /// The delay between the end of the lease and this member's candidacy: staggered by member, and randomized.
    fn campaign_delay(&self, membership: &Membership, failures: u32) -> Duration {
        let rank = membership.voter_ids().filter(|id| *id < self.id).count();
        let rank = u32::try_from(rank).unwrap_or(0);
        let stagger = RaftTiming::election_backoff(self.timing.stagger, failures);
        stagger * rank + stagger.mul_f64(rand::rng().random_range(0.1..0.9))
    }

    fn election_state(&self) -> ElectionState {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let next = metrics.last_applied.map_or(0, |id| id.index + 1);
        ElectionState {
            state: metrics.state,
            membership: metrics.membership_config.membership().clone(),
            may_campaign: [&metrics.membership_config, &metrics.committed_membership_config]
                .iter()
                .any(|it| is_voter(it.membership(), self.id)),
            term: metrics.current_term,
            has_leader: metrics.current_leader.is_some(),
            since_quorum_ack: quorum_silence(&metrics),
            first_pending: (metrics.last_log_index >= Some(next)).then_some(next),
        }
    }

    /// Starts an election and waits for the outcome. Returns whether a leader is known before the timeout.
    async fn campaign(&self, state: &ElectionState, failures: u32) -> bool {
        self.metrics.elections.inc();
        let _campaign = self.contact.begin_campaign();
        let began = Instant::now();
        if let Err(fatal) = self.raft.trigger().elect(false).await {
            tracing::error!(%fatal, "failed to start an election");
        }
        // This vote is the one on the disk.
        let term_saved = wait_for_status(&self.raft, |status| status.vote.leader_id.term > state.term);
        let term_saved = tokio::time::timeout(TERM_SYNC_TIMEOUT, term_saved).await == Ok(true);
        // The others must also sync their votes, and then this member must sync that it has won.
        let syncs = began.elapsed() * 2;
        let timeout = RaftTiming::election_backoff(self.timing.vote_timeout, failures) + syncs;
        let decided = wait_for_status(&self.raft, |status| status.current_leader.is_some());
        term_saved && tokio::time::timeout(timeout, decided).await == Ok(true)
    }

    /// Steps down if no quorum responds, or if this member is unfit or its writes are stuck while another member is
    /// fit. Once the leader is silent, the others can elect a new one.
    async fn check_leadership(&self, state: &ElectionState, stuck_for: Duration) {
        let alone = has_quorum(&state.membership, &[self.id]);
        let quorum_responds = state
            .since_quorum_ack
            .is_none_or(|silence| silence < self.timing.lease * 2);
        self.raft.runtime_config().heartbeat(true);
        let unfit = self.fitness.unfit_reason();
        let is_stuck = stuck_for >= self.timing.lease * STUCK_LEASES;
        // Writes can wait for a disk that hesitates.
        let must_give_way = is_stuck || unfit.is_some_and(|it| it != Unfit::DiskHesitates);
        if alone || (quorum_responds && !must_give_way) {
            tokio::time::sleep(POLL_INTERVAL).await;
        } else if !quorum_responds {
            self.step_down("the leader cannot reach a quorum", self.wait_for_quorum(state))
                .await;
        } else if self.has_successor(state, unfit).await {
            let why = unfit.map_or_else(|| "the writes of the leader do not end".to_owned(), |it| it.to_string());
            self.step_down(&why, tokio::time::sleep(self.timing.lease * 3)).await;
        } else {
            tokio::time::sleep(self.timing.lease).await;
        }
    }

    /// Stays silent, so that the others can elect a leader, until they have or `resume` ends.
    async fn step_down(&self, why: &str, resume: impl Future<Output = ()>) {
        tracing::warn!(why, "stepping down as leader");
        self.metrics.step_downs.inc();
        self.raft.runtime_config().heartbeat(false);
        let silent = self.contact.begin_step_down();
        tokio::select! {
            _ = wait_for_status(&self.raft, |metrics| metrics.state != ServerState::Leader) => {}
            () = resume => {}
        }
        drop(silent);
        self.raft.runtime_config().heartbeat(true);
        let _ = self.raft.trigger().heartbeat().await;
        tokio::time::sleep(self.timing.lease).await;
    }

    /// Returns when a quorum answers again. These calls keep nobody from electing another leader.
    async fn wait_for_quorum(&self, state: &ElectionState) {
        loop {
            let mut replies = self.request_pre_votes(state, None);
            let mut answering = vec![self.id];
            while let Some((id, answer)) = replies.next().await {
                // The others are electing a leader, or have one. If that does not depose this one, the answer to its
                // next heartbeat will.
                if answer.as_ref().is_ok_and(|reply| reply.term > state.term) {
                    return tokio::time::sleep(self.timing.lease * 3).await;
                }
                answering.extend(answer.ok().map(|_| id));
                if has_quorum(&state.membership, &answering) {
                    return;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether another voter responds and is fit to lead. A slow disk delays every commit that needs it, whoever leads.
    /// So an election, which stops all writes, then helps only if the fit voters are a quorum by themselves.
    async fn has_successor(&self, state: &ElectionState, unfit: Option<Unfit>) -> bool {
        let needs_fit_quorum = matches!(unfit, Some(Unfit::DiskHesitates | Unfit::DiskSlow));
        let (mut replies, mut fit) = (self.request_pre_votes(state, None), Vec::new());
        while let Some((id, answer)) = replies.next().await {
            if answer.is_ok_and(|reply| !reply.is_unfit) {
                fit.push(id);
                if !needs_fit_quorum || has_quorum(&state.membership, &fit) {
                    return true;
                }
            }
        }
        false
    }

    /// Asks every other voter whether it would vote for this member, whose log ends at `last`.
    fn request_pre_votes<'a>(&'a self, state: &'a ElectionState, last: Option<LogId>) -> PreVoteReplies<'a> {
        let request = proto::PreVoteRequest {
            candidate: self.id,
            term: state.term + 1,
            last: last.map(proto::LogId::from),
            ..proto::PreVoteRequest::default()
        };
        let deadline = Instant::now() + self.timing.vote_timeout;
        let others = state.membership.voter_ids().filter(|id| *id != self.id);
        let reachable = others.filter_map(|id| Some((id, state.membership.get_node(&id)?)));
        reachable
            .map(|(id, peer)| {
                let request = request.clone();
                async move { (id, self.peers.pre_vote(id, &peer.address, request, deadline).await) }.boxed()
            })
            .collect()
    }

    /// Pre-votes are not stored. A member that grants one briefly holds off its own campaign.
    async fn quorum_would_vote(&self, state: &ElectionState) -> bool {
        let Ok(LogState { last_log_id: last, .. }) = self.log.clone().get_log_state().await else {
            return false;
        };
        let mut replies = self.request_pre_votes(state, last);
        let mut granted = vec![self.id];
        loop {
            if has_quorum(&state.membership, &granted) {
                return self.contact.since_last_contact() >= self.timing.lease;
            }
            match replies.next().await {
                Some((id, Ok(reply))) if reply.granted => granted.push(id),
                Some((id, Ok(reply))) => tracing::debug!(id, reason = %reply.reason, "pre-vote rejected"),
                Some((id, Err(status))) => tracing::debug!(id, reason = %status.message(), "pre-vote request failed"),
                None => return false,
            }
        }
    }
}

type PreVoteReplies<'a> = FuturesUnordered<BoxFuture<'a, (MemberId, Result<proto::PreVoteReply, Status>)>>;

fn is_voter(membership: &Membership, id: MemberId) -> bool {
    membership.voter_ids().any(|voter| voter == id)
}

/// Whether these members form a majority of every voter set.
pub fn has_quorum(membership: &Membership, ids: &[MemberId]) -> bool {
    membership.get_joint_config().iter().all(|voters| {
        let present = voters.iter().filter(|voter| ids.contains(voter)).count();
        present * 2 > voters.len()
    })
}

/// How long a leader that needs other members has not heard from a quorum.
pub fn quorum_silence(status: &RaftStatus) -> Option<Duration> {
    let needs_others = !has_quorum(status.membership_config.membership(), &[status.id]);
    let acked = status.last_quorum_acked.filter(|_| needs_others)?;
    Some(acked.elapsed())
}

/// The facts that decide the response to a pre-vote request.
#[derive(Debug)]
pub struct PreVoteCheck {
    pub is_leader: bool,
    pub is_candidate: bool,
    /// Whether the membership in this member's log has the candidate.
    pub knows_candidate: bool,
    pub since_last_contact: Duration,
    pub lease: Duration,
    pub my_last: Option<LogId>,
    pub candidate_last: Option<LogId>,
}

impl PreVoteCheck {
    /// Whether this member would vote for the candidate, or the reason why not.
    pub fn evaluate(&self) -> Result<(), String> {
        // A candidate with a later log may have joined while this member was away, and need its vote.
        if !self.knows_candidate && self.candidate_last <= self.my_last {
            return Err("the candidate has been removed".to_owned());
        }
        if self.is_leader {
            return Err("this member is the leader".to_owned());
        }
        if self.is_candidate {
            return Err("this member is also a candidate".to_owned());
        }
        if self.since_last_contact < self.lease {
            return Err(format!(
                "last leader contact was {} ms ago",
                self.since_last_contact.as_millis()
            ));
        }
        if self.candidate_last < self.my_last {
            return Err("the candidate's log is behind".to_owned());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::types::Peer;

    fn membership(sets: &[&[MemberId]]) -> Membership {
        let nodes: BTreeMap<MemberId, Peer> = sets
            .iter()
            .flat_map(|set| set.iter())
            .map(|id| (*id, Peer::default()))
            .collect();
        Membership::new(
            sets.iter()
                .map(|set| set.iter().copied().collect::<BTreeSet<_>>())
                .collect(),
            nodes,
        )
        .unwrap()
    }

    #[test]
    fn a_quorum_is_a_majority_of_every_set() {
        let stable = membership(&[&[1, 2, 3]]);
        assert!(has_quorum(&stable, &[1, 3]));
        assert!(!has_quorum(&stable, &[1]));
        assert!(!has_quorum(&stable, &[1, 7, 8]));
        let joint = membership(&[&[1, 2, 3], &[3, 4, 5]]);
        assert!(!has_quorum(&joint, &[1, 2]));
        assert!(has_quorum(&joint, &[1, 3, 4]));
    }

    #[test]
    fn writes_are_stuck_only_while_the_same_entry_is_pending() {
        let (mut progress, begun) = (WriteProgress::default(), Instant::now());
        let mut at = |second, pending| {
            progress
                .stuck_for(pending, begun + Duration::from_secs(second))
                .as_secs()
        };
        assert_eq!([at(0, None), at(9, None)], [0, 0], "an idle leader");
        assert_eq!([at(10, Some(5)), at(11, Some(5)), at(14, Some(5))], [0, 1, 4]);
        assert_eq!([at(15, Some(6)), at(16, Some(7))], [0, 0], "a busy leader");
        assert_eq!([at(17, None), at(30, Some(7))], [0, 0]);
    }

    fn question() -> PreVoteCheck {
        PreVoteCheck {
            is_leader: false,
            is_candidate: false,
            knows_candidate: true,
            since_last_contact: Duration::from_secs(2),
            lease: Duration::from_secs(1),
            my_last: None,
            candidate_last: None,
        }
    }

    #[test]
    fn nobody_is_voted_for_while_a_leader_is_heard() {
        assert!(question().evaluate().is_ok());
        let heard = PreVoteCheck {
            since_last_contact: Duration::from_millis(999),
            ..question()
        };
        assert!(heard.evaluate().is_err());
        let leading = PreVoteCheck {
            is_leader: true,
            ..question()
        };
        assert!(leading.evaluate().is_err());
        let state = PreVoteCheck {
            is_candidate: true,
            ..question()
        };
        assert!(state.evaluate().is_err());
    }

    #[test]
    fn an_unknown_candidate_is_voted_for_only_if_it_may_have_joined_meanwhile() {
        let at = |index| Some(crate::types::new_log_id(1, 1, index));
        let unknown = |last| PreVoteCheck {
            knows_candidate: false,
            my_last: at(5),
            candidate_last: at(last),
            ..question()
        };
        assert_eq!(
            [4, 5, 6].map(|last| unknown(last).evaluate().is_ok()),
            [false, false, true]
        );
    }

    #[test]
    fn nobody_is_voted_for_whose_log_is_behind() {
        let at = |index| Some(crate::types::new_log_id(1, 1, index));
        let behind = PreVoteCheck {
            my_last: at(5),
            candidate_last: at(4),
            ..question()
        };
        assert!(behind.evaluate().is_err());
        let level = PreVoteCheck {
            my_last: at(5),
            candidate_last: at(5),
            ..question()
        };
        assert!(level.evaluate().is_ok());
    }
}
