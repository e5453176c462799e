//! The connection to the guard. It sends the guard the lease deadline after every committed heartbeat, and receives
//! which VMs the guard has frozen.
//!
//! ```text
//!   heartbeat committed --> deadline --> guard
//!   VM frozen, because the deadline passed or the guard has just started --> event of the guard --> the loop of `vms`
//!   connection breaks: the guard died. It is restarted at once, and gets the deadline again. While that fails, the
//!   heartbeat task knows since when there is no guard.
//! ```
//! The deadline is sent over the guard's socket, not through a file, so it is lost when the guard dies. A new guard has
//! no deadline, which is the safe state.
//!
//! Must never: send a deadline that is later than the last committed heartbeat allows.

use std::time::Duration;

use plasmavmc_core::session::{Lease, Rights};
use plasmavmc_guard::client::{CallError, Client, Events};
use plasmavmc_guard::wire::{Event, Held, Status};
use plasmavmc_kvm::machine::SharedHost;
use plasmavmc_store::chain::chain;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::vms::News;

/// Pause after a failed attempt to start a guard.
const TRY_AGAIN: Duration = Duration::from_millis(50);

/// State of the guard on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuardSeen {
    /// Whether the guard can be relied on to act in time.
    pub is_punctual: bool,
    /// Since when no guard runs, and why.
    pub gone: Option<(Instant, String)>,
}

impl GuardSeen {
    pub fn not_yet() -> Self {
        Self {
            is_punctual: false,
            gone: Some((Instant::now(), "the guard has not responded yet".to_owned())),
        }
    }
}

pub struct GuardLink {
    pub kvm: SharedHost,
    pub rights: watch::Receiver<Rights>,
    pub told: mpsc::Sender<News>,
    pub guard: watch::Sender<GuardSeen>,
    pub stop: CancellationToken,
}

/// Why a connection to the guard is no longer used.
enum Lost {
    GuardDied,
    Call(CallError),
    /// The host agent is stopping.
    Over,
}

impl GuardLink {
    pub async fn run(mut self) {
        let stop = self.stop.clone();
        stop.run_until_cancelled(self.hold()).await;
    }

    async fn hold(&mut self) {
        let mut complained = false;
        loop {
            if !complained {
                self.look_for_guard("the guard exited or was never started");
            }
            match self.kvm.guard_client.follow().await {
                Ok((client, events)) => {
                    complained = false;
                    self.guard.send_modify(|seen| seen.gone = None);
                    match self.follow(&client, events).await {
                        Lost::Over => return,
                        Lost::GuardDied => tracing::warn!("the guard exited; a new guard will take over"),
                        Lost::Call(error) => {
                            tracing::warn!(error = %chain(&error), "request to the guard failed")
                        }
                    }
                }
                Err(error) => {
                    let why = chain(&error);
                    self.look_for_guard(&why);
                    if !std::mem::replace(&mut complained, true) {
                        tracing::error!(
                            error = why,
                            "no guard is running: VMs cannot start, HA VMs are frozen, and this \
                             host will stop sending heartbeats so that they fail over"
                        );
                    }
                    tokio::time::sleep(TRY_AGAIN).await;
                }
            }
        }
    }

    /// A guard that hangs is not gone: the VMs it holds still execute, and must not be started elsewhere because of it.
    fn look_for_guard(&self, why: &str) {
        let is_gone = self.kvm.guard_client.is_gone();
        self.guard.send_modify(|seen| {
            let since = seen.gone.as_ref().map_or_else(Instant::now, |(since, _)| *since);
            seen.gone = is_gone.then(|| (since, why.to_owned()));
        });
    }

    async fn follow(&mut self, client: &Client, mut events: Events) -> Lost {
        let mut told: Option<Lease> = None;
        // The deadline comes first: the VMs that a guard finds at its start are frozen until it arrives.
        if let Err(lost) = self.tell(client, &mut told).await {
            return lost;
        }
        match client.status().await {
            Ok(status) => self.note_standing(&status),
            Err(error) => return Lost::Call(error),
        }
        let held = match client.list().await {
            Ok(held) => held,
            Err(error) => return Lost::Call(error),
        };
        for held in held.into_iter().filter(is_frozen) {
            if self.pass_on(held).await.is_err() {
                return Lost::Over;
            }
        }
        loop {
            let outcome = tokio::select! {
                changed = self.rights.changed() => match changed {
                    Ok(()) => self.tell(client, &mut told).await,
                    Err(_) => return Lost::Over,
                },
                event = events.next() => match event {
                    Some(Event::Frozen(held)) => self.pass_on(held).await,
                    Some(Event::Exited(_)) => Ok(()),
                    None => return Lost::GuardDied,
                },
            };
            if let Err(lost) = outcome {
                return lost;
            }
        }
    }

    async fn tell(&mut self, client: &Client, told: &mut Option<Lease>) -> Result<(), Lost> {
        let Some(lease) = self.rights.borrow_and_update().lease else {
            return Ok(());
        };
        if *told == Some(lease) {
            return Ok(());
        }
        *told = Some(lease);
        client.lease(lease.epoch, lease.until_ms).await.map_err(Lost::Call)
    }

    async fn pass_on(&self, held: Held) -> Result<(), Lost> {
        let (vm, attempt) = (held.key.vm, held.key.attempt);
        tracing::warn!(%vm, %attempt, "VM frozen by the guard: this host has no valid lease");
        self.told
            .send(News::Frozen { vm, attempt })
            .await
            .map_err(|_| Lost::Over)
    }

    fn note_standing(&self, status: &Status) {
        let obstacles: Vec<&str> = [&status.memory_not_locked, &status.not_realtime]
            .into_iter()
            .filter_map(|obstacle| obstacle.as_deref())
            .collect();
        let is_punctual = obstacles.is_empty();
        let was = self.guard.borrow().is_punctual;
        self.guard.send_modify(|seen| seen.is_punctual = is_punctual);
        if was != is_punctual || !is_punctual {
            tracing::info!(is_punctual, obstacles = obstacles.join("; "), "the guard");
        }
    }
}

fn is_frozen(held: &Held) -> bool {
    held.lease.is_some_and(|lease| lease.frozen)
}
