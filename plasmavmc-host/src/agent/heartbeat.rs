//! The task that opens this host's session and sends its heartbeats. It executes the steps that
//! [`plasmavmc_core::session`] decides on, one after the other, and reports their results back. The content of a
//! heartbeat is prepared in advance, so that sending waits for nothing.
//!
//! Must never: send anything twice; decide what may be sent, or how long the lease lasts.

use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::{Consistency, Kv, KvError};
use plasmavmc_core::health::NOT_FOLLOWING;
use plasmavmc_core::session::{
    HostRights, HostSession, NextHeartbeat, SessionBlocker, SessionInput, SessionStep, StoredSessionState,
    may_have_running_vms,
};
use plasmavmc_core::terms::LeaseTerms;
use plasmavmc_core::view::Stored;
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::clock::{boottime_ms, millis};
use plasmavmc_store::{Cache, Key, WriteError, commit_with_timeout, failpoint, kv_key};
use plasmavmc_types::{Heartbeat, HeartbeatSequence, HostCapacity, HostId, HostInfo, Session, Usage, ValidationError};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::instance::HostInstance;
use super::inventory::prepend_warning;
use super::lease::GuardHealth;

/// Interval at which the same problem is logged again.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for the cache to show the revision that was read from the store.
const CACHE_SYNC_TIMEOUT: Duration = Duration::from_secs(1);

/// The content of a heartbeat, without its number.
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
    pub rights: watch::Sender<HostRights>,
    /// Why the session cannot be opened, if only a person can change that.
    pub refusal: watch::Sender<Option<String>>,
    pub guard: watch::Receiver<GuardHealth>,
    pub stop: CancellationToken,
    /// When the missing session was logged last.
    pub last_warning: Option<Instant>,
}

#[derive(Debug, thiserror::Error)]
enum HeartbeatError {
    #[error("cannot read the session of this host")]
    Kv(#[from] KvError),
    #[error("the session of this host is stored in a format that this version does not support")]
    Unreadable(#[from] serde_json::Error),
    #[error("cannot create a heartbeat")]
    Invalid(#[from] ValidationError),
    #[error("the heartbeat was not confirmed")]
    Write(#[from] WriteError),
}

/// The one field that is needed of a heartbeat that a later version may have written.
#[derive(serde::Deserialize)]
struct HeartbeatHeader {
    sequence: HeartbeatSequence,
}

impl HeartbeatTask {
    pub async fn run(mut self) {
        let stop = self.stop.clone();
        stop.run_until_cancelled(self.maintain_session()).await;
        self.rights.send_modify(|rights| rights.session = None);
    }

    async fn maintain_session(&mut self) {
        let life = &self.instance.life;
        let mut session = HostSession::new(self.host, life.nonce, life.boot_id);
        let mut step = session.next_step(&self.session_inputs());
        loop {
            step = match step {
                SessionStep::Wait { until_ms, blocker } => {
                    if let Some(blocker) = blocker {
                        let needs_person = blocker != SessionBlocker::Rebooted;
                        let text = describe_blocker(blocker);
                        self.warn_no_session(&text);
                        self.refusal.send_replace(needs_person.then_some(text));
                    }
                    let left_ms = until_ms.saturating_sub(boottime_ms());
                    tokio::select! {
                        () = tokio::time::sleep(Duration::from_millis(left_ms)) => {}
                        Ok(()) = self.guard.changed() => {}
                    }
                    session.next_step(&self.session_inputs())
                }
                SessionStep::Read => match self.read_session().await {
                    Ok(found) => session.on_state_read(&found, &self.session_inputs()),
                    Err(error) => {
                        self.log_failure(&error);
                        session.next_step(&self.session_inputs())
                    }
                },
                SessionStep::Send(heartbeat) => match self.send(&heartbeat).await {
                    Ok(revision) => {
                        self.refusal.send_replace(None);
                        session.on_committed(revision, &self.session_inputs())
                    }
                    Err(HeartbeatError::Write(WriteError::Conflict)) => session.on_conflict(&self.session_inputs()),
                    Err(error) => {
                        self.log_failure(&error);
                        session.next_step(&self.session_inputs())
                    }
                },
            };
            self.publish_rights(session.rights());
        }
    }

    fn session_inputs(&self) -> SessionInput {
        let now_ms = boottime_ms();
        let (timings, view_revision) = self.cache.read(|view| (view.timings(), view.revision));
        let guard = self.guard.borrow();
        let gone = guard.outage.as_ref();
        SessionInput {
            now_ms,
            timings,
            is_guard_timely: guard.is_realtime,
            guard_gone_ms: gone.map(|(since, _)| millis(since.elapsed())),
            view_revision,
        }
    }

    fn publish_rights(&mut self, rights: HostRights) {
        let before = *self.rights.borrow();
        match (before.session, rights.session) {
            (Some(lost), None) => tracing::warn!(epoch = %lost.epoch, "host session lost"),
            (before, Some(open)) if before != Some(open) => {
                tracing::info!(epoch = %open.epoch, "host session opened");
                self.last_warning = None;
                self.refusal.send_replace(None);
            }
            _ => {}
        }
        if before != rights {
            self.rights.send_replace(rights);
        }
    }

    async fn read_session(&self) -> Result<StoredSessionState, HeartbeatError> {
        let get = async |key: Key| self.kv.get(kv_key(&key), Consistency::Linearizable).await;
        let session = get(Key::Session(self.host)).await?.kv;
        let answer = get(Key::Heartbeat(self.host)).await?;
        let is_cache_current = self
            .cache
            .wait_for_revision(answer.revision, CACHE_SYNC_TIMEOUT)
            .await
            .is_ok();
        let may_run_vms = !is_cache_current || self.cache.read(|view| may_have_running_vms(view, self.host));
        let session = session.map(|kv| {
            let session = serde_json::from_slice::<Session>(&kv.value)?;
            Ok::<_, serde_json::Error>(Stored::new(session, kv.mod_revision))
        });
        let session = session.transpose()?;
        let instance = session
            .as_ref()
            .map(|stored| (stored.value.instance, stored.value.boot_id));
        // Only the number matters here. A heartbeat of a later version has it too, whatever else it contains.
        let heartbeat = answer.kv.as_ref();
        let sequence = heartbeat.and_then(|kv| serde_json::from_slice::<HeartbeatHeader>(&kv.value).ok());
        let last_heartbeat = heartbeat.and_then(|kv| serde_json::from_slice::<Heartbeat>(&kv.value).ok());
        Ok(StoredSessionState {
            session,
            is_holder_dead: instance.is_some_and(|(nonce, boot_id)| self.instance.supersedes(nonce, boot_id)),
            may_run_vms,
            heartbeat_revision: heartbeat.map_or(0, |kv| kv.mod_revision),
            sequence: sequence.map_or(HeartbeatSequence(0), |heartbeat| heartbeat.sequence),
            terms: last_heartbeat.as_ref().map(LeaseTerms::from_heartbeat),
        })
    }

    /// Sends the heartbeat once, and returns the revision at which it was committed.
    async fn send(&self, heartbeat: &NextHeartbeat) -> Result<u64, HeartbeatError> {
        let HeartbeatPayload { usage, mut facts } = self.payload.borrow().clone();
        if let Some(text) = self.guard.borrow().warning() {
            prepend_warning(&mut facts, &text);
        }
        let change = heartbeat.transaction(self.capacity, usage, facts)?;
        let step = if heartbeat.opens_session() {
            failpoint::SESSION
        } else {
            failpoint::HEARTBEAT
        };
        let timeout = Duration::from_millis(heartbeat.timeout_ms);
        let committed = step.wrap(commit_with_timeout(&*self.kv, change, timeout)).await?;
        Ok(committed.revision)
    }

    fn log_failure(&mut self, error: &HeartbeatError) {
        if self.rights.borrow().session.is_some() {
            tracing::warn!(error = %error_chain(error), "heartbeat possibly missed");
        } else {
            self.warn_no_session(&error_chain(error));
            if matches!(error, HeartbeatError::Unreadable(_) | HeartbeatError::Invalid(_)) {
                self.refusal.send_replace(Some(error_chain(error)));
            }
        }
    }

    fn warn_no_session(&mut self, text: &str) {
        if self.last_warning.is_none_or(|last| last.elapsed() >= WARN_INTERVAL) {
            tracing::warn!("this host has no session and cannot manage VMs: {text}");
            self.last_warning = Some(Instant::now());
        }
    }
}

fn describe_blocker(obstacle: SessionBlocker) -> String {
    match obstacle {
        SessionBlocker::Rebooted => {
            "this host was rebooted; waiting to confirm that no other host uses its identity".to_owned()
        }
        SessionBlocker::ViewStalled => NOT_FOLLOWING.to_owned(),
        SessionBlocker::Occupied(session) => format!(
            "the session is held by instance {0} (epoch {1}), which is not a known earlier boot \
             of this host. If the two hosts have cloned disks, join this one as a new host, with \
             an empty directory. If the mainboard or network cards were replaced, or the other \
             host is permanently off, run 'plasmavmc-server take-over {0}' and restart this server",
            session.instance, session.epoch
        ),
    }
}
