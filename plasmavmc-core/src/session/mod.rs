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
//! Must never happen: a heartbeat that is sent twice; one that counts in another session; a lease that is calculated
//! from anything but the sending time of a heartbeat that counted.

mod opening;

use plasmavmc_types::{
    BootId, Capacity, Epoch, Heartbeat, HeartbeatFields, HeartbeatSequence, HostFacts, HostId, InstanceNonce, Invalid,
    Session, SessionState, Timings, Usage,
};

use crate::failover::liveness::{early_ms, heartbeats_without_guard};
use crate::reconcile::{FREEZE_EARLY_MS, OwnSession};
use crate::stored::{Entry, Key};
use crate::terms::{Granted, Terms};
use crate::transaction::Transaction;
use opening::{Opening, Quiet};

pub use opening::{Found, may_run_on};

/// Time between two attempts to open a session that this instance may not open yet.
const TRY_AGAIN_MS: u64 = 1000;
/// Timeout of the transaction that opens a session.
const OPEN_WITHIN_MS: u64 = 10_000;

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
pub struct Rights {
    /// The open session of this instance. Every write of the host compares its revision.
    pub session: Option<OwnSession>,
    /// The lease of the session that is open, or was open last.
    pub lease: Option<Lease>,
}

impl Rights {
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
pub struct Now {
    /// By a clock that continues while the host sleeps.
    pub ms: u64,
    /// The timings of the cluster, as far as this host knows.
    pub timings: Timings,
    /// Whether the guard can be counted on to act in time.
    pub is_punctual: bool,
    /// For how long there has been no guard.
    pub guard_gone_ms: Option<u64>,
}

/// The next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Wait until then, or until a guard appears, then call [`HostSession::next`].
    Wait { until_ms: u64, obstacle: Option<Obstacle> },
    /// Read what is stored about this host, including everything that was acknowledged. Then call
    /// [`HostSession::found`].
    Look,
    /// Send it once, then call [`HostSession::counted`] or [`HostSession::raced`].
    Send(NextHeartbeat),
}

/// Why a session cannot be opened yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// Another instance holds this session, or held it last and may still run VMs.
    Occupied(Session),
    /// An earlier boot of this machine holds it, and it is not certain yet that no other machine sends heartbeats in
    /// it.
    Rebooted,
}

/// A heartbeat that is to be sent now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NextHeartbeat {
    pub host: HostId,
    pub session: Session,
    pub sequence: HeartbeatSequence,
    pub terms: Terms,
    /// The timeout, after which its response is useless.
    pub within_ms: u64,
    /// The revision of the stored session.
    session_revision: u64,
    /// The revision of the stored heartbeat, if this one opens the session.
    opens_after: Option<u64>,
}

impl NextHeartbeat {
    pub fn opens(&self) -> bool {
        self.opens_after.is_some()
    }

    /// The transaction, with what the host reports about itself.
    pub fn transaction(&self, capacity: Capacity, usage: Usage, facts: HostFacts) -> Result<Transaction, Invalid> {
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
struct Sent {
    heartbeat: NextHeartbeat,
    at_ms: u64,
    timings: Timings,
}

/// The session of one instance of a host.
#[derive(Debug, Clone)]
pub struct HostSession {
    host: HostId,
    instance: InstanceNonce,
    boot_id: BootId,
    rights: Rights,
    /// The last heartbeat of the open session.
    sequence: HeartbeatSequence,
    /// What its heartbeats have granted.
    granted: Granted,
    /// The heartbeat interval under which the last heartbeat counted. A longer interval applies only once a heartbeat
    /// has counted under it. Until then the host has the shorter lease, which must not run out between two heartbeats,
    /// or because one is lost.
    pace_ms: Option<u64>,
    /// No step begins before this time.
    due_ms: u64,
    looked_ms: u64,
    quiet: Option<Quiet>,
    sent: Option<Sent>,
}

impl HostSession {
    pub fn new(host: HostId, instance: InstanceNonce, boot_id: BootId) -> Self {
        Self {
            host,
            instance,
            boot_id,
            rights: Rights::default(),
            sequence: HeartbeatSequence(0),
            granted: Granted::default(),
            pace_ms: None,
            due_ms: 0,
            looked_ms: 0,
            quiet: None,
            sent: None,
        }
    }

    pub fn rights(&self) -> Rights {
        self.rights
    }

    /// Returns the next step, when it is due or when the result of the last step is unknown.
    pub fn next(&mut self, now: &Now) -> Step {
        self.sent = None;
        if now.ms < self.due_ms {
            return wait(self.due_ms);
        }
        // Without a guard, no VM could be started in a session, or be frozen.
        let lacks_guard = now.guard_gone_ms.is_some_and(|gone_ms| {
            let is_open = self.rights.session.is_some();
            !is_open || !heartbeats_without_guard(gone_ms, &now.timings)
        });
        if lacks_guard {
            return wait(now.ms + TRY_AGAIN_MS);
        }
        if let Some(own) = self.rights.session {
            return self.heartbeat(own, now);
        }
        self.due_ms = now.ms + TRY_AGAIN_MS;
        self.look(now)
    }

    /// Handles what is stored about this host.
    pub fn found(&mut self, found: &Found, now: &Now) -> Step {
        let stored = found.session.as_ref();
        if self
            .rights
            .session
            .is_some_and(|own| Some(own.revision) == stored.map(|stored| stored.revision))
        {
            // Its last heartbeat came too late to count.
            return self.next(now);
        }
        self.rights.session = None;
        match opening::judge(found, self.instance, self.boot_id) {
            Opening::GoOn(own) => {
                // The guard may still enforce the deadline of an earlier process.
                let granted = found.told.map(|told| Granted::inherited(told, now.ms));
                self.begin(own, found.sequence, granted.unwrap_or_default(), now)
            }
            Opening::Open(epoch) => self.open(epoch, found, now),
            Opening::Reopen(epoch) => {
                let quiet = Quiet {
                    revision: found.heartbeat_revision,
                    since_ms: now.ms,
                };
                let known = self.quiet.filter(|known| known.revision == quiet.revision);
                let known = *self.quiet.insert(known.unwrap_or(quiet));
                let until_ms = known.since_ms.saturating_add(found.patience_ms(&now.timings));
                if self.looked_ms >= until_ms {
                    return self.open(epoch, found, now);
                }
                self.due_ms = self.due_ms.min(until_ms);
                self.wait_for(Obstacle::Rebooted)
            }
            Opening::Wait(session) => self.wait_for(Obstacle::Occupied(session)),
        }
    }

    /// Handles a heartbeat that counted and has this revision.
    pub fn counted(&mut self, revision: u64, now: &Now) -> Step {
        let Some(sent) = self.sent.take() else {
            return self.next(now);
        };
        let epoch = sent.heartbeat.session.epoch;
        if sent.heartbeat.opens() {
            let own = OwnSession { epoch, revision };
            return self.begin(own, sent.heartbeat.sequence, Granted::default(), now);
        }
        self.granted.add(sent.at_ms, sent.heartbeat.terms);
        self.pace_ms = Some(sent.timings.heartbeat_ms);
        let until_ms = until_ms(sent.at_ms, &sent.timings, now.is_punctual);
        // A lease that ended before the response arrived is useless.
        if until_ms > now.ms {
            self.rights.lease = Some(Lease { epoch, until_ms });
        }
        self.next(now)
    }

    /// Handles a heartbeat that failed because something it compares has changed.
    pub fn raced(&mut self, now: &Now) -> Step {
        match self.rights.session {
            Some(_) => self.look(now),
            None => self.next(now),
        }
    }

    fn look(&mut self, now: &Now) -> Step {
        (self.looked_ms, self.sent) = (now.ms, None);
        Step::Look
    }

    fn wait_for(&self, obstacle: Obstacle) -> Step {
        Step::Wait {
            until_ms: self.due_ms,
            obstacle: Some(obstacle),
        }
    }

    /// The session is open. Its first heartbeat, and with it the lease, follows at once.
    fn begin(&mut self, own: OwnSession, sequence: HeartbeatSequence, granted: Granted, now: &Now) -> Step {
        self.rights.session = Some(own);
        (self.sequence, self.granted) = (sequence, granted);
        (self.pace_ms, self.quiet, self.due_ms) = (None, None, now.ms);
        self.next(now)
    }

    fn open(&mut self, epoch: Epoch, found: &Found, now: &Now) -> Step {
        let heartbeat = NextHeartbeat {
            host: self.host,
            session: self.session(epoch),
            sequence: after(found.sequence),
            // A new session begins with nothing granted.
            terms: Terms::of(&now.timings),
            within_ms: OPEN_WITHIN_MS,
            session_revision: crate::view::revision_of(found.session.as_ref()),
            opens_after: Some(found.heartbeat_revision),
        };
        self.send(heartbeat, now)
    }

    fn heartbeat(&mut self, own: OwnSession, now: &Now) -> Step {
        let today_ms = now.timings.heartbeat_ms;
        let every_ms = self.pace_ms.map_or(today_ms, |pace_ms| pace_ms.min(today_ms));
        self.due_ms = now.ms + every_ms;
        self.sequence = after(self.sequence);
        let heartbeat = NextHeartbeat {
            host: self.host,
            session: self.session(own.epoch),
            sequence: self.sequence,
            terms: self.granted.terms(&now.timings, now.ms),
            // By then the next heartbeat is due, and the one after it.
            within_ms: 2 * every_ms,
            session_revision: own.revision,
            opens_after: None,
        };
        self.send(heartbeat, now)
    }

    fn send(&mut self, heartbeat: NextHeartbeat, now: &Now) -> Step {
        self.sent = Some(Sent {
            heartbeat,
            at_ms: now.ms,
            timings: now.timings,
        });
        Step::Send(heartbeat)
    }

    fn session(&self, epoch: Epoch) -> Session {
        Session {
            epoch,
            instance: self.instance,
            boot_id: self.boot_id,
            state: SessionState::Open,
        }
    }
}

/// Until when leased VMs may execute if a heartbeat counts that was sent at this moment under these timings.
fn until_ms(sent_ms: u64, timings: &Timings, is_punctual: bool) -> u64 {
    sent_ms + timings.freeze_after_ms.saturating_sub(early_ms(timings, is_punctual))
}

fn wait(until_ms: u64) -> Step {
    Step::Wait {
        until_ms,
        obstacle: None,
    }
}

fn after(sequence: HeartbeatSequence) -> HeartbeatSequence {
    HeartbeatSequence(sequence.0.saturating_add(1))
}

#[cfg(test)]
mod tests;
