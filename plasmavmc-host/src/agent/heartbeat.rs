//! The task that opens this host's session and sends its heartbeats. It executes the steps that
//! [`plasmavmc_core::session`] decides on, one after the other, and reports their results back. The content of a
//! heartbeat is prepared in advance, so that sending waits for nothing.
//!
//! Must never: send anything twice; decide what may be sent, or how long the lease lasts.

use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::{Consistency, Kv, KvError};
use plasmavmc_core::session::{Found, HostSession, NextHeartbeat, Now, Obstacle, Rights, Step, may_run_on};
use plasmavmc_core::terms::Terms;
use plasmavmc_core::view::Stored;
use plasmavmc_store::chain::chain;
use plasmavmc_store::clock::{boottime_ms, millis};
use plasmavmc_store::{Cache, Key, WriteError, commit_within, failpoint, row};
use plasmavmc_types::{Capacity, Heartbeat, HeartbeatSequence, HostFacts, HostId, Invalid, Session, Usage};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::facts::warn_first;
use super::instance::Instance;
use super::lease::GuardSeen;

/// Interval at which the same problem is logged again.
const COMPLAIN_EVERY: Duration = Duration::from_secs(60);
/// Timeout for the cache to show the revision that was read from the store.
const SHOWN_WITHIN: Duration = Duration::from_secs(1);

/// The content of a heartbeat, without its number.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Load {
    pub usage: Usage,
    pub facts: HostFacts,
}

#[derive(Debug)]
pub struct Heartbeats {
    pub host: HostId,
    pub instance: Instance,
    pub kv: Arc<dyn Kv>,
    pub cache: Cache,
    pub capacity: Capacity,
    pub load: watch::Receiver<Load>,
    pub rights: watch::Sender<Rights>,
    pub guard: watch::Receiver<GuardSeen>,
    pub stop: CancellationToken,
    /// When the missing session was logged last.
    pub complained: Option<Instant>,
}

#[derive(Debug, thiserror::Error)]
enum ContactError {
    #[error("cannot read the session of this host")]
    Kv(#[from] KvError),
    #[error("the session of this host is stored in a format that this version does not support")]
    Unreadable(#[from] serde_json::Error),
    #[error("cannot create a heartbeat")]
    Invalid(#[from] Invalid),
    #[error("the heartbeat was not confirmed")]
    Write(#[from] WriteError),
}

/// The one field that is needed of a heartbeat that a later version may have written.
#[derive(serde::Deserialize)]
struct Numbered {
    sequence: HeartbeatSequence,
}

impl Heartbeats {
    pub async fn run(mut self) {
        let stop = self.stop.clone();
        stop.run_until_cancelled(self.keep()).await;
        self.rights.send_modify(|rights| rights.session = None);
    }

    async fn keep(&mut self) {
        let life = &self.instance.life;
        let mut session = HostSession::new(self.host, life.nonce, life.boot_id);
        let mut step = session.next(&self.now());
        loop {
            step = match step {
                Step::Wait { until_ms, obstacle } => {
                    if let Some(obstacle) = obstacle {
                        self.complain(&told(obstacle));
                    }
                    let left_ms = until_ms.saturating_sub(boottime_ms());
                    tokio::select! {
                        () = tokio::time::sleep(Duration::from_millis(left_ms)) => {}
                        Ok(()) = self.guard.changed() => {}
                    }
                    session.next(&self.now())
                }
                Step::Look => match self.look().await {
                    Ok(found) => session.found(&found, &self.now()),
                    Err(error) => {
                        self.note_failure(&error);
                        session.next(&self.now())
                    }
                },
                Step::Send(heartbeat) => match self.send(&heartbeat).await {
                    Ok(revision) => session.counted(revision, &self.now()),
                    Err(ContactError::Write(WriteError::Raced)) => session.raced(&self.now()),
                    Err(error) => {
                        self.note_failure(&error);
                        session.next(&self.now())
                    }
                },
            };
            self.publish(session.rights());
        }
    }

    fn now(&self) -> Now {
        let ms = boottime_ms();
        let timings = self.cache.read(|view| view.timings());
        let guard = self.guard.borrow();
        let gone = guard.gone.as_ref();
        Now {
            ms,
            timings,
            is_punctual: guard.is_punctual,
            guard_gone_ms: gone.map(|(since, _)| millis(since.elapsed())),
        }
    }

    fn publish(&mut self, rights: Rights) {
        let before = *self.rights.borrow();
        match (before.session, rights.session) {
            (Some(lost), None) => tracing::warn!(epoch = %lost.epoch, "host session lost"),
            (before, Some(open)) if before != Some(open) => {
                tracing::info!(epoch = %open.epoch, "host session opened");
                self.complained = None;
            }
            _ => {}
        }
        if before != rights {
            self.rights.send_replace(rights);
        }
    }

    async fn look(&self) -> Result<Found, ContactError> {
        let get = async |key: Key| self.kv.get(row(&key), Consistency::Linearizable).await;
        let session = get(Key::Session(self.host)).await?.kv;
        let answer = get(Key::Heartbeat(self.host)).await?;
        let is_shown = self.cache.reached(answer.revision, SHOWN_WITHIN).await.is_ok();
        let may_run = !is_shown || self.cache.read(|view| may_run_on(view, self.host));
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
        let sequence = heartbeat.and_then(|kv| serde_json::from_slice::<Numbered>(&kv.value).ok());
        let told = heartbeat.and_then(|kv| serde_json::from_slice::<Heartbeat>(&kv.value).ok());
        Ok(Found {
            session,
            is_outlived: instance.is_some_and(|(nonce, boot_id)| self.instance.outlived(nonce, boot_id)),
            may_run,
            heartbeat_revision: heartbeat.map_or(0, |kv| kv.mod_revision),
            sequence: sequence.map_or(HeartbeatSequence(0), |heartbeat| heartbeat.sequence),
            told: told.as_ref().map(Terms::told_by),
        })
    }

    /// Sends the heartbeat once, and returns the revision at which it was committed.
    async fn send(&self, heartbeat: &NextHeartbeat) -> Result<u64, ContactError> {
        let Load { usage, mut facts } = self.load.borrow().clone();
        if let Some((_, why)) = &self.guard.borrow().gone {
            let text = format!(
                "no guard is available, so HA VMs on this host are frozen, VMs cannot start, and \
                 heartbeats will stop: {why}"
            );
            warn_first(&mut facts, &text);
        }
        let change = heartbeat.transaction(self.capacity, usage, facts)?;
        let step = if heartbeat.opens() {
            failpoint::SESSION
        } else {
            failpoint::HEARTBEAT
        };
        let within = Duration::from_millis(heartbeat.within_ms);
        let committed = step.around(commit_within(&*self.kv, change, within)).await?;
        Ok(committed.revision)
    }

    fn note_failure(&mut self, error: &ContactError) {
        if self.rights.borrow().session.is_some() {
            tracing::warn!(error = %chain(error), "heartbeat possibly missed");
        } else {
            self.complain(&chain(error));
        }
    }

    fn complain(&mut self, text: &str) {
        if self.complained.is_none_or(|last| last.elapsed() >= COMPLAIN_EVERY) {
            tracing::warn!("this host has no session and cannot manage VMs: {text}");
            self.complained = Some(Instant::now());
        }
    }
}

fn told(obstacle: Obstacle) -> String {
    match obstacle {
        Obstacle::Rebooted => {
            "this host was rebooted; waiting to confirm that no other host uses its identity".to_owned()
        }
        Obstacle::Occupied(session) => format!(
            "the session is held by instance {0} (epoch {1}), which is not a known earlier boot \
             of this host. If the two hosts have cloned disks, join this one as a new host, with \
             an empty directory. If the mainboard or network cards were replaced, or the other \
             host is permanently off, run 'plasmavmc-server take-over {0}' and restart this server",
            session.instance, session.epoch
        ),
    }
}
