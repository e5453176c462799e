//! The task that opens this host's session and writes its heartbeats. It executes the steps that
//! [`plasmavmc_core::session`] decides on, one after the other, and reports their results back.
//!
//! Must never: send anything twice; decide what may be sent.

use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::{Consistency, Kv, KvError};
use plasmavmc_core::health::NOT_FOLLOWING;
use plasmavmc_core::session::{
    HostSession, NextHeartbeat, SessionBlocker, SessionInput, SessionStep, StoredSessionState, ViewedSession,
};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::clock::{boottime_ms, wall_ms};
use plasmavmc_store::task::send_if_changed;
use plasmavmc_store::{Cache, CacheError, Key, Transaction, WriteError, commit_with_timeout, failpoint, kv_key};
use plasmavmc_types::{HostCapacity, HostId, HostInfo, Session, Usage, ValidationError};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::instance::HostInstance;
use super::inventory::prepend_warning;
use super::lease::GuardHealth;
use crate::leases::LeaseService;

/// Interval at which the same problem is logged again.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for the cache to show the revision that was read from the store.
const CACHE_SYNC_TIMEOUT: Duration = Duration::from_secs(1);
/// Longer than the store's own timeouts, so that its reason arrives.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// What a heartbeat says about its host.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HeartbeatPayload {
    pub usage: Usage,
    pub facts: HostInfo,
}

#[derive(Debug)]
pub struct HeartbeatTask {
    pub host: HostId,
    pub instance: HostInstance,
    pub kv: Arc<dyn Kv>,
    pub cache: Cache,
    pub capacity: HostCapacity,
    pub payload: watch::Receiver<HeartbeatPayload>,
    pub leases: LeaseService,
    /// Why the session cannot be opened, if only a person can change that.
    pub refusal: watch::Sender<Option<String>>,
    pub guard: watch::Receiver<GuardHealth>,
    pub stop: CancellationToken,
    /// When the missing session was logged last.
    pub last_warning: Option<Instant>,
    /// That of the last heartbeat that was committed.
    pub stored: Option<HeartbeatPayload>,
}

#[derive(Debug, thiserror::Error)]
enum HeartbeatError {
    #[error("cannot read the session of this host")]
    Kv(#[from] KvError),
    #[error("the session of this host is stored in a format that this version does not support")]
    Unreadable,
    #[error("this server's copy of the store is behind")]
    Behind(#[from] CacheError),
    #[error("cannot create a heartbeat")]
    Invalid(#[from] ValidationError),
    #[error("the heartbeat was not confirmed")]
    Write(#[from] WriteError),
}

impl HeartbeatTask {
    pub async fn run(mut self) {
        let stop = self.stop.clone();
        stop.run_until_cancelled(self.maintain_session()).await;
        self.leases.tenure.send_modify(|tenure| tenure.session = None);
        self.leases.rights.send_modify(|rights| rights.session = None);
    }

    async fn maintain_session(&mut self) {
        let life = &self.instance.life;
        let mut session = HostSession::new(self.host, life.nonce, life.boot_id);
        let mut status = self.leases.status.subscribe();
        let mut step = session.next_step(&self.session_inputs());
        loop {
            self.publish(&session);
            step = match step {
                SessionStep::Wait { until_ms, blocker } => {
                    self.note_blocker(blocker);
                    let left_ms = until_ms.saturating_sub(boottime_ms());
                    tokio::select! {
                        () = tokio::time::sleep(Duration::from_millis(left_ms)) => {}
                        Ok(()) = self.guard.changed() => {}
                        Ok(()) = status.changed() => {}
                    }
                    session.next_step(&self.session_inputs())
                }
                SessionStep::Read => match self.read_session().await {
                    Ok(found) => {
                        let reports = self.cache.heartbeat_ages(Instant::now()).voters;
                        session.on_state_read(&found, &reports, &self.session_inputs())
                    }
                    Err(error) => self.after_failure(&error, &mut session),
                },
                SessionStep::Close(change) => match self.commit(change, failpoint::SESSION).await {
                    Ok(_) | Err(WriteError::Conflict) => session.next_step(&self.session_inputs()),
                    Err(error) => self.after_failure(&error.into(), &mut session),
                },
                SessionStep::Send(heartbeat) => match self.send(&heartbeat).await {
                    Ok(revision) => session.on_committed(revision, &self.session_inputs()),
                    Err(HeartbeatError::Write(WriteError::Conflict)) => session.on_conflict(&self.session_inputs()),
                    Err(error) => self.after_failure(&error, &mut session),
                },
            };
        }
    }

    fn session_inputs(&self) -> SessionInput {
        let (timings, view) = self
            .cache
            .read(|view| (view.timings(), ViewedSession::of(view, self.host)));
        let leases = *self.leases.status.borrow();
        let has_guard = self.guard.borrow().outage.is_none();
        SessionInput {
            now_ms: boottime_ms(),
            timings,
            has_guard,
            has_news: self.stored.as_ref() != Some(&self.current_payload()),
            leases,
            view,
        }
    }

    fn current_payload(&self) -> HeartbeatPayload {
        let mut payload = self.payload.borrow().clone();
        if let Some(text) = self.guard.borrow().warning() {
            prepend_warning(&mut payload.facts, &text);
        }
        payload
    }

    fn publish(&mut self, session: &HostSession) {
        let own = session.own_session();
        let before = self.leases.rights.borrow().session;
        if before != own {
            self.leases.rights.send_modify(|rights| rights.session = own);
        }
        send_if_changed(&self.leases.tenure, session.tenure());
        match (before, own) {
            (Some(lost), None) => tracing::warn!(epoch = %lost.epoch, "host session lost"),
            (before, Some(open)) if before != own => {
                tracing::info!(epoch = %open.epoch, "host session opened");
                self.last_warning = None;
            }
            _ => {}
        }
        let is_stalled = self.leases.status.borrow().is_stalled;
        if is_stalled {
            self.warn_unable(NOT_FOLLOWING);
            self.refusal.send_replace(Some(NOT_FOLLOWING.to_owned()));
        } else if own.is_some() {
            self.refusal.send_replace(None);
        }
    }

    fn note_blocker(&mut self, blocker: Option<SessionBlocker>) {
        let Some(blocker) = blocker else { return };
        let needs_person = blocker != SessionBlocker::Rebooted;
        let text = self.describe_blocker(blocker);
        self.warn_unable(&text);
        self.refusal.send_replace(needs_person.then_some(text));
    }

    async fn read_session(&self) -> Result<StoredSessionState, HeartbeatError> {
        let key = kv_key(&Key::Heartbeat(self.host));
        let answer = self.kv.get(key, Consistency::Linearizable).await?;
        self.cache
            .wait_for_revision(answer.revision, CACHE_SYNC_TIMEOUT)
            .await?;
        if self.cache.is_unreadable(&Key::Session(self.host)) {
            return Err(HeartbeatError::Unreadable);
        }
        let is_dead = |session: &Session| self.instance.supersedes(session.instance, session.boot_id);
        let mut state = self.cache.read(|view| StoredSessionState::of(view, self.host, is_dead));
        // The view lacks a heartbeat that only a later version can read.
        let read_revision = answer.kv.map_or(0, |kv| kv.mod_revision);
        state.heartbeat_revision = state.heartbeat_revision.max(read_revision);
        Ok(state)
    }

    /// Sends the heartbeat once, and returns the revision at which it was committed.
    async fn send(&mut self, heartbeat: &NextHeartbeat) -> Result<u64, HeartbeatError> {
        let payload = self.current_payload();
        let change = heartbeat.transaction(wall_ms(), self.capacity, payload.usage, payload.facts.clone())?;
        let step = if heartbeat.opens_session {
            failpoint::SESSION
        } else {
            failpoint::HEARTBEAT
        };
        let revision = self.commit(change, step).await?;
        self.stored = Some(payload);
        Ok(revision)
    }

    async fn commit(&self, change: Transaction, step: failpoint::Failpoint) -> Result<u64, WriteError> {
        let committed = step.wrap(commit_with_timeout(&*self.kv, change, COMMIT_TIMEOUT));
        Ok(committed.await?.revision)
    }

    fn after_failure(&mut self, error: &HeartbeatError, session: &mut HostSession) -> SessionStep {
        self.log_failure(error);
        session.next_step(&self.session_inputs())
    }

    fn log_failure(&mut self, error: &HeartbeatError) {
        let has_session = self.leases.rights.borrow().session.is_some();
        if has_session {
            tracing::warn!(error = %error_chain(error), "failed to write a heartbeat; the lease does not depend on it");
        } else {
            self.warn_unable(&error_chain(error));
            if matches!(error, HeartbeatError::Unreadable | HeartbeatError::Invalid(_)) {
                self.refusal.send_replace(Some(error_chain(error)));
            }
        }
    }

    fn warn_unable(&mut self, text: &str) {
        if self.last_warning.is_none_or(|last| last.elapsed() >= WARN_INTERVAL) {
            tracing::warn!("this host cannot manage VMs: {text}");
            self.last_warning = Some(Instant::now());
        }
    }

    fn describe_blocker(&self, blocker: SessionBlocker) -> String {
        match blocker {
            SessionBlocker::Rebooted => {
                "this host was rebooted; waiting to confirm that no other host uses its identity".to_owned()
            }
            SessionBlocker::NoVoters => {
                let voters = self.cache.heartbeat_ages(Instant::now()).voters.answering;
                let silent = voters.into_iter().filter(|(_, answers)| !answers);
                let addresses: Vec<String> = silent.map(|(address, _)| address).collect();
                format!(
                    "it gets no lease, because its UDP packets to {} get no answer. A firewall is the likely cause: \
                     allow the cluster port for UDP as for TCP, on all hosts and between them",
                    addresses.join(" and ")
                )
            }
            SessionBlocker::Occupied(session) => format!(
                "the session is held by instance {0} (epoch {1}), which is not a known earlier boot \
                 of this host. If the two hosts have cloned disks, join this one as a new host, with \
                 an empty directory. If the mainboard or network cards were replaced, or the other \
                 host is permanently off, run 'plasmavmc-server take-over {0}' and restart this server",
                session.instance, session.epoch
            ),
        }
    }
}
