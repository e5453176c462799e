//! A host asks for its lease, and counts the grants.
//!
//! Must never: count a lease from anything but the sending of a renewal; count grants under different sets of voters
//! together; ask for longer terms than are stored; store shorter terms while a longer lease may last.

use std::collections::BTreeMap;

use plasmavmc_types::{Epoch, HostId};

use super::facts::LeaseFacts;
use super::messages::{Answer, Verdict};
use crate::quorum::{MemberId, VoterSetId};
use crate::terms::LeaseTerms;

/// Until when leased VMs may execute on a host, by a clock that continues while the host sleeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    pub epoch: Epoch,
    pub until_ms: u64,
}

impl Lease {
    pub fn left_ms(&self, now_ms: u64) -> u64 {
        self.until_ms.saturating_sub(now_ms)
    }
}

/// The open session of this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldSession {
    pub epoch: Epoch,
    pub revision: u64,
    /// The revision at which this process has opened it, or has found it open. An older view may show terms that an
    /// earlier process has shortened since.
    pub held_since: u64,
}

/// What the guard of a host can do for a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GuardState {
    /// It can be counted on to act in time.
    pub is_timely: bool,
    /// Since when there is none.
    pub gone_since_ms: Option<u64>,
}

/// The terms for the next heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TermsToStore {
    pub terms: LeaseTerms,
    /// The revision of the timings that they follow from. The heartbeat compares it: it may commit at any later time,
    /// and the timings may be longer again by then.
    pub config_revision: u64,
}

#[derive(Debug, Clone, Copy)]
struct Grant {
    voters: VoterSetId,
    sent_ms: u64,
    until_ms: u64,
}

/// The lease of one session.
#[derive(Debug, Clone)]
pub(super) struct Holder {
    host: HostId,
    pub session: HeldSession,
    /// When it began to ask. `None`: the view does not show the session yet.
    asks_since_ms: Option<u64>,
    /// For each length of terms, when the last lease under them ends, whether it was granted or not.
    asked_until_ms: BTreeMap<u64, u64>,
    grants: BTreeMap<MemberId, Grant>,
    /// When the last renewal was sent that a quorum has granted.
    pub renewed_ms: Option<u64>,
    pub lease: Option<Lease>,
}

impl Holder {
    pub fn new(host: HostId, session: HeldSession) -> Self {
        Self {
            host,
            session,
            asks_since_ms: None,
            asked_until_ms: BTreeMap::new(),
            grants: BTreeMap::new(),
            renewed_ms: None,
            lease: None,
        }
    }

    /// Begins to ask once the view shows the session. Returns whether that is now.
    pub fn begin(&mut self, facts: &LeaseFacts, now_ms: u64) -> bool {
        if self.asks_since_ms.is_some() || facts.revision < self.session.held_since {
            return false;
        }
        self.asks_since_ms = Some(now_ms);
        // An earlier process may have had a lease until a moment ago.
        if let Some(stored) = self.stored_terms(facts) {
            self.note_asked(stored, now_ms);
        }
        true
    }

    fn stored_terms(&self, facts: &LeaseFacts) -> Option<LeaseTerms> {
        facts.open_session(self.host, self.session.revision)?.stored_terms
    }

    /// The terms to ask for. The timings and the stored terms are from one revision, so no heartbeat that is still on
    /// its way can store less.
    pub fn terms(&self, facts: &LeaseFacts) -> Option<LeaseTerms> {
        self.asks_since_ms?;
        let stored = self.stored_terms(facts)?;
        let wanted = LeaseTerms::from_timings(&facts.timings);
        if wanted.failover_ms > stored.failover_ms {
            return Some(stored);
        }
        Some(wanted)
    }

    pub fn terms_to_store(&self, facts: &LeaseFacts, now_ms: u64) -> Option<TermsToStore> {
        self.asks_since_ms?;
        let wanted = LeaseTerms::from_timings(&facts.timings);
        let mut longer = self.asked_until_ms.range(wanted.failover_ms + 1..);
        let may_have_longer_lease = longer.any(|(_, until_ms)| now_ms < *until_ms);
        let kept = self.stored_terms(facts).filter(|_| may_have_longer_lease);
        Some(TermsToStore {
            terms: kept.unwrap_or(wanted),
            config_revision: facts.config_revision,
        })
    }

    pub fn note_asked(&mut self, terms: LeaseTerms, now_ms: u64) {
        self.asked_until_ms.retain(|_, until_ms| now_ms < *until_ms);
        self.asked_until_ms
            .insert(terms.failover_ms, now_ms + terms.failover_ms);
    }

    /// When the next renewal is due. `None`: no quorum has granted the last one.
    pub fn renewal_due_ms(&self, heartbeat_ms: u64) -> Option<u64> {
        let renewed_ms = self.renewed_ms?;
        // When the timings have just got longer, the lease that is held is too short for their heartbeat.
        let length_ms = self.lease?.left_ms(renewed_ms);
        Some(renewed_ms + heartbeat_ms.min(length_ms / 3))
    }

    pub fn without_lease_ms(&self, now_ms: u64) -> u64 {
        let since_ms = self.lease.map(|lease| lease.until_ms).or(self.asks_since_ms);
        since_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms))
    }

    pub fn on_answer(&mut self, answer: &Answer, guard: GuardState, now_ms: u64) {
        let Verdict::Granted { session, terms } = answer.verdict else {
            return;
        };
        let is_overtaken = |known: &Grant| known.sent_ms > answer.sent.at_ms;
        if session != self.session.revision || self.grants.get(&answer.from).is_some_and(is_overtaken) {
            return;
        }
        let voters = &answer.voters;
        let grant = Grant {
            voters: voters.id,
            sent_ms: answer.sent.at_ms,
            until_ms: answer.sent.at_ms + terms.deadline_ms(guard.is_timely),
        };
        self.grants.insert(answer.from, grant);
        let grant_of = |member| self.grants.get(&member).filter(|grant| grant.voters == voters.id);
        let until_ms = voters.reached_by_quorum(|member| Some(grant_of(member)?.until_ms));
        let sent_ms = voters.reached_by_quorum(|member| Some(grant_of(member)?.sent_ms));
        let Some(until_ms) = until_ms.filter(|until_ms| *until_ms > now_ms) else {
            return;
        };
        self.renewed_ms = self.renewed_ms.max(sent_ms);
        // The guard never takes a deadline back, either.
        self.lease = Some(Lease {
            epoch: self.session.epoch,
            until_ms: self.lease.map_or(until_ms, |lease| lease.until_ms.max(until_ms)),
        });
    }
}
