//! How a host stays in contact: its session gives it the right to write, and the heartbeats in that session renew its
//! lease.
//!
//! ```text
//!   closed --look--> may this instance open it? --session and first heartbeat--> open --heartbeat, heartbeat ...
//!     ^                      |                                                    |
//!     +-- no: again in 1 s --+         look: another session is stored <----------+-- one does not count
//! ```
//! [`HostSession`] returns the next step. The caller carries it out and reports the result: the server of a host with
//! the real store, the simulator with a simulated one. Only one step is in progress at a time.
//!
//! A heartbeat is one transaction, sent once. It compares the session that it belongs to, and requires that no later
//! heartbeat is stored. If its response is lost, it is unknown whether it counted; the next one has a higher number.
//! The timings of the cluster may change at any moment, so each heartbeat reads them once, for three things: the terms
//! that it contains ([`crate::terms`]), the lease that follows from it, and how long its response is useful.
//!
//! Heartbeats go to the leader, so they also count while this host's own copy of the store stands still, for example on
//! a disk that hangs. Such a host starts no VM that is placed on it. So it falls silent, and is fenced like a dead one.
//!
//! Must never happen: a heartbeat that is sent twice; one that commits in another session; a lease that is calculated
//! from anything but the send time of a committed heartbeat.

mod opening;

use plasmavmc_types::{
    BootId, Epoch, Heartbeat, HeartbeatFields, HeartbeatSequence, HostCapacity, HostId, HostInfo, InstanceNonce,
    Session, SessionState, Timings, Usage, ValidationError,
};

use crate::failover::liveness::{freeze_margin_ms, heartbeats_without_guard};
use crate::reconcile::{FREEZE_EARLY_MS, OwnSession};
use crate::stored::{Entry, Key};
use crate::terms::{GrantedDeadlines, LeaseTerms};
use crate::transaction::Transaction;
use opening::{HeartbeatSilence, OpenDecision};

pub use opening::{StoredSessionState, may_have_running_vms};

/// Time between two attempts to open a session that this instance may not open yet.
const RETRY_INTERVAL_MS: u64 = 1000;
/// Timeout of the transaction that opens a session.
const OPEN_TIMEOUT_MS: u64 = 10_000;
/// A host falls silent if its view has shown none of its heartbeats for this long. That restarts its HA VMs elsewhere,
/// which a short stall of a disk is not worth.
const MAX_VIEW_STALL_MS: u64 = 30_000;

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
    /// The timings of the cluster, as far as this host knows.
    pub timings: Timings,
    /// Whether the guard can be counted on to act in time.
    pub is_guard_timely: bool,
    /// For how long there has been no guard.
    pub guard_gone_ms: Option<u64>,
    /// The revision of the store that this host acts on.
    pub view_revision: u64,
}

/// The next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionStep {
    /// Wait until then, or until a guard appears, then call [`HostSession::next_step`].
    Wait {
        until_ms: u64,
        blocker: Option<SessionBlocker>,
    },
    /// Read what is stored about this host, including everything that was acknowledged. Then call
    /// [`HostSession::on_state_read`].
    Read,
    /// Send it once, then call [`HostSession::on_committed`] or [`HostSession::on_conflict`].
    Send(NextHeartbeat),
}

/// Why a session cannot be opened yet, or cannot be kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionBlocker {
    /// Another instance holds this session, or held it last and may still run VMs.
    Occupied(Session),
    /// An earlier boot of this machine holds it, and it is not certain yet that no other machine sends heartbeats in
    /// it.
    Rebooted,
    /// The view of this host stands still, although the store commits.
    ViewStalled,
}

/// A heartbeat that is to be sent now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NextHeartbeat {
    pub host: HostId,
    pub session: Session,
    pub sequence: HeartbeatSequence,
    pub terms: LeaseTerms,
    /// The timeout, after which its response is useless.
    pub timeout_ms: u64,
    /// The revision of the stored session.
    session_revision: u64,
    /// The revision of the stored heartbeat, if this one opens the session.
    opens_after: Option<u64>,
}

impl NextHeartbeat {
    pub fn opens_session(&self) -> bool {
        self.opens_after.is_some()
    }

    /// The transaction, with what the host reports about itself.
    pub fn transaction(
        &self,
        capacity: HostCapacity,
        usage: Usage,
        facts: HostInfo,
    ) -> Result<Transaction, ValidationError> {
        let heartbeat = Heartbeat::new(HeartbeatFields {
            epoch: self.session.epoch,
            instance: self.session.instance,
            boot_id: self.session.boot_id,
            sequence: self.sequence,
            lease_ms: self.terms.lease_ms,
            failover_ms: self.terms.failover_ms,
            capacity,
            usage,
            facts,
        })?;
        let change = Transaction::new().expect(Key::Session(self.host), self.session_revision);
        Ok(match self.opens_after {
            None => change.heartbeat(self.host, heartbeat),
            Some(revision) => change
                .put(Entry::Session(self.host, self.session))
                .expect(Key::Heartbeat(self.host), revision)
                .put(Entry::Heartbeat(self.host, heartbeat)),
        })
    }
}

/// A heartbeat whose response is pending.
#[derive(Debug, Clone, Copy)]
struct PendingHeartbeat {
    heartbeat: NextHeartbeat,
    at_ms: u64,
    timings: Timings,
}

/// Heartbeats that were committed while the view stayed at an earlier revision. Only commits prolong this, so the time
/// without a quorum or a network does not count.
#[derive(Debug, Clone, Copy)]
struct ViewStall {
    revision: u64,
    last_commit_ms: u64,
    lasted_ms: u64,
}

/// The session of one instance of a host.
#[derive(Debug, Clone)]
pub struct HostSession {
    host: HostId,
    instance: InstanceNonce,
    boot_id: BootId,
    rights: HostRights,
    /// The last heartbeat of the open session.
    sequence: HeartbeatSequence,
    /// What its heartbeats have granted.
    granted: GrantedDeadlines,
    /// The interval under which the last heartbeat was committed. A longer interval applies only once a heartbeat was
    /// committed under it. Until then the host has the shorter lease, which must not expire between two heartbeats, or
    /// because one is lost.
    interval_ms: Option<u64>,
    /// No step begins before this time.
    due_ms: u64,
    last_read_ms: u64,
    silence: Option<HeartbeatSilence>,
    pending: Option<PendingHeartbeat>,
    stall: Option<ViewStall>,
}

impl HostSession {
    pub fn new(host: HostId, instance: InstanceNonce, boot_id: BootId) -> Self {
        Self {
            host,
            instance,
            boot_id,
            rights: HostRights::default(),
            sequence: HeartbeatSequence(0),
            granted: GrantedDeadlines::default(),
            interval_ms: None,
            due_ms: 0,
            last_read_ms: 0,
            silence: None,
            pending: None,
            stall: None,
        }
    }

    pub fn rights(&self) -> HostRights {
        self.rights
    }

    /// Returns the next step, when it is due or when the result of the last step is unknown.
    pub fn next_step(&mut self, now: &SessionInput) -> SessionStep {
        self.pending = None;
        if now.now_ms < self.due_ms {
            return wait_until(self.due_ms);
        }
        // Without a guard, no VM could be started in a session, or be frozen.
        let lacks_guard = now.guard_gone_ms.is_some_and(|gone_ms| {
            let is_open = self.rights.session.is_some();
            !is_open || !heartbeats_without_guard(gone_ms, &now.timings)
        });
        if lacks_guard {
            return wait_until(now.now_ms + RETRY_INTERVAL_MS);
        }
        self.stall.take_if(|stall| stall.revision != now.view_revision);
        let max_stall_ms = MAX_VIEW_STALL_MS.max(now.timings.failover_after_ms);
        if self.stall.is_some_and(|stall| stall.lasted_ms >= max_stall_ms) {
            self.due_ms = now.now_ms + RETRY_INTERVAL_MS;
            return self.wait_on_blocker(SessionBlocker::ViewStalled);
        }
        if let Some(own) = self.rights.session {
            return self.next_heartbeat(own, now);
        }
        self.due_ms = now.now_ms + RETRY_INTERVAL_MS;
        self.start_state_read(now)
    }

    /// Handles what is stored about this host.
    pub fn on_state_read(&mut self, state: &StoredSessionState, now: &SessionInput) -> SessionStep {
        let stored = state.session.as_ref();
        if self
            .rights
            .session
            .is_some_and(|own| Some(own.revision) == stored.map(|stored| stored.revision))
        {
            // Its last heartbeat came too late to count.
            return self.next_step(now);
        }
        self.rights.session = None;
        match opening::decide_open(state, self.instance, self.boot_id) {
            OpenDecision::Resume(own) => {
                // The guard may still enforce the deadline of an earlier process.
                let granted = state
                    .terms
                    .map(|terms| GrantedDeadlines::from_stored_terms(terms, now.now_ms));
                self.on_opened(own, state.sequence, granted.unwrap_or_default(), now)
            }
            OpenDecision::Open(epoch) => self.open(epoch, state, now),
            OpenDecision::Reopen(epoch) => {
                let quiet = HeartbeatSilence {
                    revision: state.heartbeat_revision,
                    since_ms: now.now_ms,
                };
                let silence = self.silence.filter(|silence| silence.revision == quiet.revision);
                let silence = *self.silence.insert(silence.unwrap_or(quiet));
                let until_ms = silence.since_ms.saturating_add(state.silence_timeout_ms(&now.timings));
                if self.last_read_ms >= until_ms {
                    return self.open(epoch, state, now);
                }
                self.due_ms = self.due_ms.min(until_ms);
                self.wait_on_blocker(SessionBlocker::Rebooted)
            }
            OpenDecision::Wait(session) => self.wait_on_blocker(SessionBlocker::Occupied(session)),
        }
    }

    /// Handles a heartbeat that was committed at this revision.
    pub fn on_committed(&mut self, revision: u64, now: &SessionInput) -> SessionStep {
        let Some(sent) = self.pending.take() else {
            return self.next_step(now);
        };
        let epoch = sent.heartbeat.session.epoch;
        if sent.heartbeat.opens_session() {
            let own = OwnSession { epoch, revision };
            return self.on_opened(own, sent.heartbeat.sequence, GrantedDeadlines::default(), now);
        }
        let earlier = self.stall.filter(|stall| stall.revision == now.view_revision);
        let prolonged = |stall: ViewStall| {
            let pause_ms = now.now_ms.saturating_sub(stall.last_commit_ms);
            stall.lasted_ms + pause_ms.min(2 * sent.timings.heartbeat_ms)
        };
        self.stall = (now.view_revision < revision).then(|| ViewStall {
            revision: now.view_revision,
            last_commit_ms: now.now_ms,
            lasted_ms: earlier.map_or(0, prolonged),
        });
        self.granted.record_grant(sent.at_ms, sent.heartbeat.terms);
        self.interval_ms = Some(sent.timings.heartbeat_ms);
        let until_ms = until_ms(sent.at_ms, &sent.timings, now.is_guard_timely);
        // A lease that ended before the response arrived is useless.
        if until_ms > now.now_ms {
            self.rights.lease = Some(Lease { epoch, until_ms });
        }
        self.next_step(now)
    }

    /// Handles a heartbeat that failed because something it compares has changed.
    pub fn on_conflict(&mut self, now: &SessionInput) -> SessionStep {
        match self.rights.session {
            Some(_) => self.start_state_read(now),
            None => self.next_step(now),
        }
    }

    fn start_state_read(&mut self, now: &SessionInput) -> SessionStep {
        (self.last_read_ms, self.pending) = (now.now_ms, None);
        SessionStep::Read
    }

    fn wait_on_blocker(&self, blocker: SessionBlocker) -> SessionStep {
        SessionStep::Wait {
            until_ms: self.due_ms,
            blocker: Some(blocker),
        }
    }

    /// The session is open. Its first heartbeat, and with it the lease, follows at once.
    fn on_opened(
        &mut self,
        own: OwnSession,
        sequence: HeartbeatSequence,
        granted: GrantedDeadlines,
        now: &SessionInput,
    ) -> SessionStep {
        self.rights.session = Some(own);
        (self.sequence, self.granted) = (sequence, granted);
        (self.interval_ms, self.silence, self.due_ms) = (None, None, now.now_ms);
        self.next_step(now)
    }

    fn open(&mut self, epoch: Epoch, state: &StoredSessionState, now: &SessionInput) -> SessionStep {
        let heartbeat = NextHeartbeat {
            host: self.host,
            session: self.session_record(epoch),
            sequence: next_sequence(state.sequence),
            // A new session begins with nothing granted.
            terms: LeaseTerms::from_timings(&now.timings),
            timeout_ms: OPEN_TIMEOUT_MS,
            session_revision: crate::view::revision_of(state.session.as_ref()),
            opens_after: Some(state.heartbeat_revision),
        };
        self.send_heartbeat(heartbeat, now)
    }

    fn next_heartbeat(&mut self, own: OwnSession, now: &SessionInput) -> SessionStep {
        let configured_ms = now.timings.heartbeat_ms;
        let interval_ms = self
            .interval_ms
            .map_or(configured_ms, |pace_ms| pace_ms.min(configured_ms));
        self.due_ms = now.now_ms + interval_ms;
        self.sequence = next_sequence(self.sequence);
        let heartbeat = NextHeartbeat {
            host: self.host,
            session: self.session_record(own.epoch),
            sequence: self.sequence,
            terms: self.granted.next_lease_terms(&now.timings, now.now_ms),
            // By then the next heartbeat is due, and the one after it.
            timeout_ms: 2 * interval_ms,
            session_revision: own.revision,
            opens_after: None,
        };
        self.send_heartbeat(heartbeat, now)
    }

    fn send_heartbeat(&mut self, heartbeat: NextHeartbeat, now: &SessionInput) -> SessionStep {
        self.pending = Some(PendingHeartbeat {
            heartbeat,
            at_ms: now.now_ms,
            timings: now.timings,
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

/// The lease expiry that results if a heartbeat sent at this time under these timings is committed.
fn until_ms(sent_ms: u64, timings: &Timings, is_punctual: bool) -> u64 {
    sent_ms
        + timings
            .freeze_after_ms
            .saturating_sub(freeze_margin_ms(timings, is_punctual))
}

fn wait_until(until_ms: u64) -> SessionStep {
    SessionStep::Wait {
        until_ms,
        blocker: None,
    }
}

fn next_sequence(sequence: HeartbeatSequence) -> HeartbeatSequence {
    HeartbeatSequence(sequence.0.saturating_add(1))
}

#[cfg(test)]
mod tests;
