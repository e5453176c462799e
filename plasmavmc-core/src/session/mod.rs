//! The session of a host gives it the right to write, and to ask for a lease ([`crate::leases`]). Its heartbeats say what
//! the host has, and under which terms it asks.
//!
//! ```text
//!   closed --read--> may this instance open it? --session and first heartbeat--> open --heartbeat, heartbeat ...
//!     ^                      |                                                    |
//!     +-- no: again in 1 s --+                      another session is stored <---+
//! ```
//! [`HostSession`] returns the next step. The caller carries it out and reports the result: the server of a host with
//! the real store, the simulator with a simulated one. Only one step is in progress at a time.
//!
//! A heartbeat is written when it has news, and every 30 s. No lease waits for it, except for longer terms. It compares
//! the session and the heartbeat before it, so if its answer is lost, the next one finds out whether it counted.
//!
//! Must never happen: a heartbeat that commits in another session, or after a later one.

mod opening;

use plasmavmc_types::{
    BootId, Epoch, Heartbeat, HeartbeatFields, HostCapacity, HostId, HostInfo, InstanceNonce, Session, SessionState,
    Timings, Usage, ValidationError,
};

use crate::leases::ending::{self, EndingStep};
use crate::leases::{HeldSession, Lease, LeaseStatus, Tenure, probe_interval_ms};
use crate::quorum::VoterReports;
use crate::reconcile::{FREEZE_EARLY_MS, OwnSession};
use crate::stored::{Entry, Key};
use crate::terms::{LeaseTerms, fence_timeout_ms};
use crate::transaction::Transaction;
use crate::view::ClusterView;
use opening::OpenDecision;

pub use opening::StoredSessionState;

/// A heartbeat without news is written this long after the last one.
pub const REFRESH_INTERVAL_MS: u64 = 30_000;
/// The least time between two heartbeats, and between two attempts to open a session that this instance may not open.
const RETRY_INTERVAL_MS: u64 = 1000;
/// The time between two attempts while the voters are about to allow it.
const QUICK_RETRY_MS: u64 = 200;
/// Voters that have not answered for this long, although the store works, are worth telling.
const NO_VOTERS_MS: u64 = 5000;

/// What a host may do, as far as it knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HostRights {
    /// The open session of this instance. Every write of the host compares its revision.
    pub session: Option<OwnSession>,
    /// The lease of the session that is open, or was open last.
    pub lease: Option<Lease>,
}

impl HostRights {
    /// How long leased VMs may execute, as far as this process knows. The lease of an earlier session proves nothing
    /// about the open one. While a new process does not know a lease yet, it neither freezes VMs for lack of one nor
    /// thaws any: the guard still enforces the deadline of the earlier process.
    pub fn lease_left_ms(&self, now_ms: u64) -> u64 {
        match (self.lease, self.session) {
            (None, _) => FREEZE_EARLY_MS + 1,
            (Some(lease), Some(session)) if lease.epoch != session.epoch => 0,
            (Some(lease), _) => lease.left_ms(now_ms),
        }
    }
}

/// What a step depends on besides the responses of the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionInput {
    /// By a clock that continues while the host sleeps.
    pub now_ms: u64,
    pub timings: Timings,
    pub has_guard: bool,
    /// What the host has differs from what its last heartbeat says.
    pub has_news: bool,
    pub leases: LeaseStatus,
    pub view: ViewedSession,
}

/// What the view of a host shows of its own session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ViewedSession {
    pub view_revision: u64,
    pub session_revision: u64,
    /// Another host waits for a heartbeat, as proof that this one still runs.
    pub is_heartbeat_awaited: bool,
}

impl ViewedSession {
    pub fn of(view: &ClusterView, host: HostId) -> Self {
        Self {
            view_revision: view.revision,
            session_revision: view.revision_of(&Key::Session(host)),
            is_heartbeat_awaited: crate::vms::boot::awaits_heartbeat(view, host)
                || crate::replicas::awaits_heartbeat(view, host),
        }
    }
}

/// The next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SessionStep {
    /// Wait until then, or until the guard or the status of the leases changes, then call [`HostSession::next_step`].
    Wait {
        until_ms: u64,
        blocker: Option<SessionBlocker>,
    },
    /// Read what is stored about this host, including everything that was acknowledged. Then call
    /// [`HostSession::on_state_read`].
    Read,
    /// Commit the closing of an earlier boot's session, then call [`HostSession::next_step`], whatever the result.
    Close(Transaction),
    /// Send it once, then call [`HostSession::on_committed`] or [`HostSession::on_conflict`].
    Send(NextHeartbeat),
}

/// Why a session cannot be opened yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionBlocker {
    /// Another instance holds this session, or held it last and may still run VMs.
    Occupied(Session),
    /// An earlier boot of this machine holds it, and it is not certain yet that no other machine has a lease in it.
    Rebooted,
    /// The store works, but no quorum of the voters answers this host's datagrams. It would get no lease.
    NoVoters,
}

/// A heartbeat that is to be sent now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NextHeartbeat {
    pub host: HostId,
    pub session: Session,
    pub terms: LeaseTerms,
    pub opens_session: bool,
    /// What it compares, and what else it writes.
    change: Transaction,
}

impl NextHeartbeat {
    /// The transaction, with what the host reports about itself.
    pub fn transaction(
        &self,
        wall_ms: u64,
        capacity: HostCapacity,
        usage: Usage,
        facts: HostInfo,
    ) -> Result<Transaction, ValidationError> {
        let heartbeat = Heartbeat::new(HeartbeatFields {
            at_ms: wall_ms,
            epoch: self.session.epoch,
            instance: self.session.instance,
            boot_id: self.session.boot_id,
            lease_ms: self.terms.lease_ms,
            failover_ms: self.terms.failover_ms,
            capacity,
            usage,
            facts,
        })?;
        Ok(self.change.clone().put(Entry::Heartbeat(self.host, heartbeat)))
    }
}

/// A heartbeat of this process.
#[derive(Debug, Clone, Copy)]
struct SentHeartbeat {
    epoch: Epoch,
    terms: LeaseTerms,
    opens_session: bool,
    at_ms: u64,
}

/// The session of one instance of a host.
#[derive(Debug, Clone)]
pub struct HostSession {
    host: HostId,
    instance: InstanceNonce,
    boot_id: BootId,
    tenure: Tenure,
    /// The revision of the stored heartbeat, as far as this process knows.
    heartbeat_revision: u64,
    /// The heartbeat whose answer is awaited, and the last one, if that is known to be stored.
    pending: Option<SentHeartbeat>,
    stored: Option<SentHeartbeat>,
    /// No step begins before this time.
    due_ms: u64,
    no_voters_since_ms: Option<u64>,
}

impl HostSession {
    pub fn new(host: HostId, instance: InstanceNonce, boot_id: BootId) -> Self {
        Self {
            host,
            instance,
            boot_id,
            tenure: Tenure::default(),
            heartbeat_revision: 0,
            pending: None,
            stored: None,
            due_ms: 0,
            no_voters_since_ms: None,
        }
    }

    pub fn own_session(&self) -> Option<OwnSession> {
        let HeldSession { epoch, revision, .. } = self.tenure.session?;
        Some(OwnSession { epoch, revision })
    }

    pub fn tenure(&self) -> Tenure {
        self.tenure
    }

    /// Returns the next step, when it is due or when the result of the last step is unknown.
    pub fn next_step(&mut self, now: &SessionInput) -> SessionStep {
        self.pending = None;
        let has_ended = |held: &HeldSession| {
            now.view.view_revision >= held.held_since && now.view.session_revision != held.revision
        };
        if self.tenure.session.as_ref().is_some_and(has_ended) {
            self.tenure = Tenure::default();
        }
        if now.now_ms < self.due_ms {
            return wait_until(self.due_ms);
        }
        let pause_ms = RETRY_INTERVAL_MS.min(now.timings.heartbeat_ms);
        let step = match self.tenure.session {
            Some(held) => self.heartbeat_if_due(held, now),
            // Without a guard, no VM could be started in a session, or be frozen.
            None => now.has_guard.then_some(SessionStep::Read),
        };
        let Some(step) = step else {
            return wait_until(now.now_ms + pause_ms);
        };
        self.due_ms = now.now_ms + pause_ms;
        step
    }

    /// Handles what is stored about this host.
    pub fn on_state_read(
        &mut self,
        state: &StoredSessionState,
        reports: &VoterReports,
        now: &SessionInput,
    ) -> SessionStep {
        self.heartbeat_revision = state.heartbeat_revision;
        let held = self.tenure.session.map(|held| held.revision);
        if held == Some(state.session_revision()) {
            // A heartbeat whose answer was lost has counted, or the timings have changed.
            return self.next_step(now);
        }
        self.tenure = Tenure::default();
        let unchanged = Transaction::new().expect(Key::Session(self.host), state.session_revision());
        match opening::decide_open(state, self.instance, self.boot_id) {
            OpenDecision::Resume(own) => self.hold(own, state.revision, None, now),
            OpenDecision::Wait(session) => self.wait_on(Some(SessionBlocker::Occupied(session))),
            _ if !now.leases.has_voters => self.wait_for_voters(now),
            OpenDecision::Open(epoch) => self.open(epoch, unchanged.delete(Key::Closing(self.host)), now),
            OpenDecision::Reopen(epoch) => self.reopen(epoch, state, reports, now),
        }
    }

    /// Handles a heartbeat that was committed at this revision.
    pub fn on_committed(&mut self, revision: u64, now: &SessionInput) -> SessionStep {
        let Some(sent) = self.pending.take() else {
            return self.next_step(now);
        };
        self.heartbeat_revision = revision;
        if sent.opens_session {
            let epoch = sent.epoch;
            return self.hold(OwnSession { epoch, revision }, revision, Some(sent), now);
        }
        self.stored = Some(sent);
        self.tenure.write_waits_since_ms = None;
        self.next_step(now)
    }

    /// Handles a heartbeat that failed because something it compares has changed.
    pub fn on_conflict(&mut self, now: &SessionInput) -> SessionStep {
        self.tenure.write_waits_since_ms = None;
        if self.tenure.session.is_none() {
            return self.next_step(now);
        }
        self.pending = None;
        SessionStep::Read
    }

    fn wait_on(&self, blocker: Option<SessionBlocker>) -> SessionStep {
        SessionStep::Wait {
            until_ms: self.due_ms,
            blocker,
        }
    }

    /// A session without a lease would attract VMs, and be fenced again and again.
    fn wait_for_voters(&mut self, now: &SessionInput) -> SessionStep {
        let since_ms = *self.no_voters_since_ms.get_or_insert(now.now_ms);
        if now.now_ms >= since_ms + NO_VOTERS_MS {
            return self.wait_on(Some(SessionBlocker::NoVoters));
        }
        self.due_ms = now.now_ms + QUICK_RETRY_MS;
        self.wait_on(None)
    }

    fn hold(&mut self, own: OwnSession, since: u64, stored: Option<SentHeartbeat>, now: &SessionInput) -> SessionStep {
        self.tenure.session = Some(HeldSession {
            epoch: own.epoch,
            revision: own.revision,
            held_since: since,
        });
        self.stored = stored;
        self.no_voters_since_ms = None;
        self.due_ms = now.now_ms;
        self.next_step(now)
    }

    /// Ends the session of an earlier boot as a fence would, but with the next session in its place.
    fn reopen(
        &mut self,
        epoch: Epoch,
        state: &StoredSessionState,
        reports: &VoterReports,
        now: &SessionInput,
    ) -> SessionStep {
        self.due_ms = now.now_ms + QUICK_RETRY_MS;
        let timeout_ms = fence_timeout_ms(&now.timings, &state.host);
        let report = ending::report_on(self.host, &state.host, reports);
        match report.and_then(|report| ending::next_step(self.host, &state.host, report, timeout_ms)) {
            Some(EndingStep::Close(change)) => SessionStep::Close(change),
            Some(EndingStep::End(change)) => self.open(epoch, change, now),
            Some(EndingStep::TakeBack(_)) | None => self.wait_on(Some(SessionBlocker::Rebooted)),
        }
    }

    fn open(&mut self, epoch: Epoch, change: Transaction, now: &SessionInput) -> SessionStep {
        let session = self.session_record(epoch);
        let heartbeat = NextHeartbeat {
            host: self.host,
            session,
            // A new session begins with nothing granted.
            terms: LeaseTerms::from_timings(&now.timings),
            opens_session: true,
            change: change.put(Entry::Session(self.host, session)),
        };
        self.send(heartbeat, now)
    }

    fn heartbeat_if_due(&mut self, held: HeldSession, now: &SessionInput) -> Option<SessionStep> {
        let (_, next) = now.leases.terms.filter(|(session, _)| *session == held.revision)?;
        let interval_ms = if now.leases.must_probe {
            probe_interval_ms(&now.timings)
        } else {
            REFRESH_INTERVAL_MS
        };
        let is_current = |stored: SentHeartbeat| stored.terms == next.terms && now.now_ms < stored.at_ms + interval_ms;
        if self.stored.is_some_and(is_current) && !now.has_news && !now.view.is_heartbeat_awaited {
            return None;
        }
        self.tenure.write_waits_since_ms.get_or_insert(now.now_ms);
        let change = Transaction::new()
            .expect(Key::Session(self.host), held.revision)
            .expect(Key::CONFIG, next.config_revision);
        let heartbeat = NextHeartbeat {
            host: self.host,
            session: self.session_record(held.epoch),
            terms: next.terms,
            opens_session: false,
            change,
        };
        Some(self.send(heartbeat, now))
    }

    fn send(&mut self, mut heartbeat: NextHeartbeat, now: &SessionInput) -> SessionStep {
        heartbeat.change = heartbeat
            .change
            .expect(Key::Heartbeat(self.host), self.heartbeat_revision);
        self.stored = None;
        self.pending = Some(SentHeartbeat {
            epoch: heartbeat.session.epoch,
            terms: heartbeat.terms,
            opens_session: heartbeat.opens_session,
            at_ms: now.now_ms,
        });
        SessionStep::Send(heartbeat)
    }

    fn session_record(&self, epoch: Epoch) -> Session {
        Session {
            epoch,
            instance: self.instance,
            boot_id: self.boot_id,
            state: SessionState::Open,
        }
    }
}

fn wait_until(until_ms: u64) -> SessionStep {
    SessionStep::Wait {
        until_ms,
        blocker: None,
    }
}

#[cfg(test)]
mod tests;
