//! The connections to the guard. One sends it the deadline after every renewal, on the thread of the leases. The other
//! starts guards, and receives which VMs they have frozen.
//!
//! ```text
//!   lease renewed --> deadline --> guard
//!   VM frozen, because the deadline passed or the guard has just started --> event of the guard --> the loop of `vms`
//!   connection breaks: the guard died. It is restarted at once, and gets the deadline again. While that fails, the
//!   leases know since when there is no guard.
//! ```
//! The deadline is sent over the guard's socket, not through a file, so it is lost when the guard dies. A new guard has
//! no deadline, which is the safe state.
//!
//! Must never: send a deadline that is later than the lease.

use std::time::Duration;

use plasmavmc_core::leases::{GuardState, Lease};
use plasmavmc_core::session::HostRights;
use plasmavmc_guard::client::{CallError, Client, GuardEvents};
use plasmavmc_guard::wire::{ChildInfo, GuardEvent, GuardStatus};
use plasmavmc_kvm::machine::SharedHypervisor;
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::clock::boottime_ms;
use plasmavmc_store::task::{self, send_if_changed};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::vms::HostEvent;
use crate::leases::LeaseService;

/// Pause after a failed attempt to start a guard.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// State of the guard on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuardHealth {
    /// Whether the guard can be relied on to act in time.
    pub is_realtime: bool,
    /// Since when no guard runs, and why.
    pub outage: Option<(u64, String)>,
    /// What went wrong with the last call to a guard that still exists.
    pub hang: Option<String>,
}

impl GuardHealth {
    /// For users.
    pub fn warning(&self) -> Option<String> {
        match (&self.outage, &self.hang) {
            (Some((_, why)), _) => Some(format!(
                "no guard is available, so HA VMs on this host are frozen, VMs cannot start, and heartbeats will stop: {why}"
            )),
            (None, Some(why)) => Some(format!(
                "the guard does not respond, so VMs on this host cannot start, and HA VMs may be frozen when it goes on. \
                 Kill plasmavmc-guard there, and the server starts a new one: {why}"
            )),
            (None, None) => None,
        }
    }

    pub fn initial() -> Self {
        Self {
            is_realtime: false,
            outage: Some((boottime_ms(), "the guard has not responded yet".to_owned())),
            hang: None,
        }
    }
}

pub struct GuardLink {
    pub kvm: SharedHypervisor,
    pub leases: LeaseService,
    pub event_sender: mpsc::Sender<HostEvent>,
    pub guard: watch::Sender<GuardHealth>,
    pub stop: CancellationToken,
}

/// Why a connection to the guard is no longer used.
enum GuardDisconnect {
    GuardDied,
    Call(CallError),
    /// The host agent is stopping.
    Stopping,
}

impl GuardLink {
    pub async fn run(self) {
        let (failures, failed) = mpsc::channel(1);
        let deadlines = send_deadlines(self.kvm.clone(), self.leases.rights.subscribe(), failures);
        let _deadlines = AbortOnDropHandle::new(self.leases.runtime.spawn(task::boxed(deadlines)));
        self.stop.run_until_cancelled(self.reconnect_loop(failed)).await;
    }

    fn change_health(&self, change: impl FnOnce(&mut GuardHealth)) {
        self.guard.send_modify(change);
        let health = self.guard.borrow().clone();
        let state = GuardState {
            is_timely: health.is_realtime,
            gone_since_ms: health.outage.map(|(since_ms, _)| since_ms),
        };
        send_if_changed(&self.leases.guard, state);
    }

    async fn reconnect_loop(&self, mut failed: mpsc::Receiver<CallError>) {
        let mut has_logged = false;
        loop {
            if !has_logged {
                self.update_outage("the guard exited or was never started");
            }
            match self.kvm.guard_client.subscribe().await {
                Ok((client, events)) => {
                    has_logged = false;
                    self.change_health(|health| (health.outage, health.hang) = (None, None));
                    match self.serve_connection(&client, events, &mut failed).await {
                        GuardDisconnect::Stopping => return,
                        GuardDisconnect::GuardDied => tracing::warn!("the guard exited; a new guard will take over"),
                        GuardDisconnect::Call(error) => {
                            tracing::warn!(error = %error_chain(&error), "request to the guard failed")
                        }
                    }
                }
                Err(error) => {
                    let why = error_chain(&error);
                    self.update_outage(&why);
                    self.change_health(|health| health.hang = health.outage.is_none().then(|| why.clone()));
                    if !std::mem::replace(&mut has_logged, true) {
                        tracing::error!("{}", self.guard.borrow().warning().unwrap_or(why));
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// A guard that hangs is not gone: the VMs it holds still execute, and must not be started elsewhere because of it.
    fn update_outage(&self, why: &str) {
        let is_gone = self.kvm.guard_client.is_guard_gone();
        self.change_health(|health| {
            let since = health.outage.as_ref().map_or_else(boottime_ms, |(since, _)| *since);
            health.outage = is_gone.then(|| (since, why.to_owned()));
        });
    }

    async fn serve_connection(
        &self,
        client: &Client,
        mut events: GuardEvents,
        failed: &mut mpsc::Receiver<CallError>,
    ) -> GuardDisconnect {
        // The deadline comes first: the VMs that a guard finds at its start are frozen until it arrives.
        let lease = self.leases.rights.borrow().lease;
        if let Some(lease) = lease
            && let Err(error) = send_deadline(client, lease).await
        {
            return GuardDisconnect::Call(error);
        }
        match client.status().await {
            Ok(status) => self.report_guard_priority(&status),
            Err(error) => return GuardDisconnect::Call(error),
        }
        let held = match client.list_children().await {
            Ok(held) => held,
            Err(error) => return GuardDisconnect::Call(error),
        };
        for held in held.into_iter().filter(is_frozen) {
            if self.report_frozen(held).await.is_err() {
                return GuardDisconnect::Stopping;
            }
        }
        loop {
            let outcome = tokio::select! {
                Some(error) = failed.recv() => return GuardDisconnect::Call(error),
                event = events.next() => match event {
                    Some(GuardEvent::Frozen(held)) => self.report_frozen(held).await,
                    Some(GuardEvent::Exited(_)) => Ok(()),
                    None => return GuardDisconnect::GuardDied,
                },
            };
            if let Err(lost) = outcome {
                return lost;
            }
        }
    }

    async fn report_frozen(&self, held: ChildInfo) -> Result<(), GuardDisconnect> {
        let (vm, attempt) = (held.key.vm, held.key.attempt);
        tracing::warn!(%vm, %attempt, "VM frozen by the guard: this host has no valid lease");
        self.event_sender
            .send(HostEvent::Frozen { vm, attempt })
            .await
            .map_err(|_| GuardDisconnect::Stopping)
    }

    fn report_guard_priority(&self, status: &GuardStatus) {
        let obstacles: Vec<&str> = [&status.memory_not_locked, &status.not_realtime]
            .into_iter()
            .filter_map(|obstacle| obstacle.as_deref())
            .collect();
        let is_punctual = obstacles.is_empty();
        let was = self.guard.borrow().is_realtime;
        self.change_health(|health| health.is_realtime = is_punctual);
        if was != is_punctual || !is_punctual {
            tracing::info!(is_punctual, obstacles = obstacles.join("; "), "the guard");
        }
    }
}

/// Sends each new deadline. It starts no guard and logs nothing, because both may wait for a disk.
async fn send_deadlines(
    kvm: SharedHypervisor,
    mut rights: watch::Receiver<HostRights>,
    failures: mpsc::Sender<CallError>,
) {
    let mut connection = None;
    while rights.changed().await.is_ok() {
        let Some(lease) = rights.borrow_and_update().lease else {
            continue;
        };
        // The guard may have been replaced since the last time.
        if let Some(client) = &connection
            && send_deadline(client, lease).await.is_ok()
        {
            continue;
        }
        // A guard that starts later gets the deadline from the other connection.
        connection = kvm.guard_client.connect().ok();
        if let Some(client) = &connection
            && let Err(error) = send_deadline(client, lease).await
        {
            // One failure that waits is enough.
            let _ = failures.try_send(error);
        }
    }
}

async fn send_deadline(client: &Client, lease: Lease) -> Result<(), CallError> {
    client.extend_lease(lease.epoch, lease.until_ms).await
}

fn is_frozen(held: &ChildInfo) -> bool {
    held.lease.is_some_and(|lease| lease.frozen)
}
