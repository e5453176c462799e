//! A voter grants leases from its memory, and says when its grants have run out.
//!
//! It forgets its grants when it restarts, and knows none of those that other voters have made before it got its vote.
//! So it counts its start, and each new set of voters in its log, as a grant to all hosts under their stored terms. And
//! because others may have answered for it meanwhile, it grants nothing until it has applied all that was committed then.
//!
//! Must never: grant to a session that it has seen closing; say that its grants have run out while one has not.

use std::collections::BTreeMap;

use plasmavmc_types::HostId;

use super::facts::{LeaseFacts, OpenSession};
use super::messages::{HostReport, Renewal, Ticket, Verdict};
use crate::quorum::RunOut;

/// What a voter remembers of a host. It stays when the host is removed, because the host may be back in a session that
/// this voter has not applied yet.
#[derive(Debug, Clone, Copy, Default)]
struct Remembered {
    /// The revision of the latest session, and since when it is known here.
    session: u64,
    known_since_ms: u64,
    heard_at_ms: Option<u64>,
    /// The latest end of all grants.
    granted_until_ms: u64,
    waits_until_ms: u64,
    next_ticket: u64,
}

#[derive(Debug, Clone)]
pub(super) struct Voter {
    run: u64,
    /// Its start, or the last change of the voters in its log.
    changed_at_ms: u64,
    /// The revision of a linearizable read since then.
    read: Option<u64>,
    /// That of the first one. All later revisions were committed while this process ran.
    pub first_read: Option<u64>,
    hosts: BTreeMap<HostId, Remembered>,
}

impl Voter {
    pub fn new(run: u64, now_ms: u64) -> Self {
        Self {
            run,
            changed_at_ms: now_ms,
            read: None,
            first_read: None,
            hosts: BTreeMap::new(),
        }
    }

    pub fn on_new_voters(&mut self, now_ms: u64) {
        self.changed_at_ms = now_ms;
        self.read = None;
    }

    pub fn on_read(&mut self, revision: u64) {
        self.read.get_or_insert(revision);
        self.first_read.get_or_insert(revision);
    }

    pub fn on_facts(&mut self, facts: &LeaseFacts, now_ms: u64) {
        for (host, session) in &facts.sessions {
            let known = self.hosts.entry(*host).or_default();
            if session.revision <= known.session {
                continue;
            }
            known.session = session.revision;
            known.known_since_ms = now_ms;
            // What a member replays at its start may be from before a power failure.
            if self.first_read.is_some_and(|read| session.revision > read) {
                known.heard_at_ms = Some(now_ms);
            }
        }
    }

    pub fn renew(&mut self, host: HostId, renewal: &Renewal, facts: &LeaseFacts, now_ms: u64) -> Verdict {
        let stored = facts.open_session(host, renewal.session);
        let is_yet_to_come = facts.revision < renewal.session;
        if stored.is_none() && !is_yet_to_come {
            return Verdict::NotGranted;
        }
        if renewal.ticket != self.ticket(host) {
            return Verdict::WrongTicket;
        }
        let is_ready = self.read.is_some_and(|read| facts.revision >= read);
        let known = self.hosts.entry(host).or_default();
        if renewal.session < known.session {
            return Verdict::NotGranted;
        }
        let until_ms = now_ms.saturating_add(renewal.terms.failover_ms);
        known.next_ticket += 1;
        known.session = renewal.session;
        // A host that is heard but gets no lease has frozen its VMs, and must not keep them.
        let leased_at_ms = now_ms.saturating_sub(renewal.without_lease_ms);
        known.heard_at_ms = known.heard_at_ms.max(Some(leased_at_ms));
        known.waits_until_ms = if renewal.is_waiting { until_ms } else { 0 };
        if !is_ready || stored.is_some_and(|session| session.closing.is_some()) {
            return Verdict::NotGranted;
        }
        known.granted_until_ms = known.granted_until_ms.max(until_ms);
        Verdict::Granted {
            session: renewal.session,
            terms: renewal.terms,
        }
    }

    /// The one that the next renewal of this host needs.
    pub fn ticket(&self, host: HostId) -> Ticket {
        Ticket {
            run: self.run,
            number: self.hosts.get(&host).map_or(0, |known| known.next_ticket),
        }
    }

    pub fn has_waiting_host(&self, now_ms: u64) -> bool {
        self.hosts.values().any(|known| now_ms < known.waits_until_ms)
    }

    pub fn heard_at_ms(&self, host: HostId) -> Option<u64> {
        self.hosts.get(&host)?.heard_at_ms
    }

    pub fn hosts(&self) -> impl Iterator<Item = HostId> {
        self.hosts.keys().copied()
    }

    pub fn reports(&self, facts: &LeaseFacts, now_ms: u64) -> Vec<HostReport> {
        let report = |(host, known): (&HostId, &Remembered)| {
            let asked_since_ms = known.known_since_ms.max(self.changed_at_ms);
            let silent_since_ms = asked_since_ms.max(known.heard_at_ms.unwrap_or(0));
            let session = facts.open_session(*host, known.session);
            HostReport {
                host: *host,
                session: known.session,
                heard_ms: known.heard_at_ms.map(|at_ms| now_ms.saturating_sub(at_ms)),
                silent_ms: now_ms.saturating_sub(silent_since_ms),
                run_out: session.and_then(|session| self.run_out(known, session, now_ms)),
            }
        };
        self.hosts.iter().map(report).collect()
    }

    fn run_out(&self, known: &Remembered, session: &OpenSession, now_ms: u64) -> Option<RunOut> {
        let closing = session.closing?;
        let failover_ms = session.stored_terms?.failover_ms;
        let unknown_grants_end_ms = self.changed_at_ms.saturating_add(failover_ms);
        let end_ms = known.granted_until_ms.max(unknown_grants_end_ms);
        (now_ms >= end_ms).then_some(RunOut { closing, failover_ms })
    }
}
