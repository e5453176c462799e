//! Freezes a leased guest when the lease expires, and thaws it.
//!
//! ```text
//!   executes --freeze--> marked, QMP stop --(the guard's SIGSTOP)--> still
//!      ^                                                              |
//!      +--- unmarked <-- QMP cont, if it was marked <-- thaw (after the guard's SIGCONT)
//! ```
//! The mark is a file in the runtime directory. It tells a later server that no user requested the pause. An action
//! that is running meanwhile (a graceful stop, for example) keeps running.
//!
//! Must never happen: a thaw resumes a guest that a user has paused; a freeze waits for QEMU's response, which may
//! depend on a hanging disk.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use plasmavmc_types::QemuRunState;
use serde_json::json;

use super::context::{GuestChannels, query_status};
use super::dispatch::{OptionalFuture, ReplySender, send_reply};
use super::handle::ActionOutput;
use super::task::{MachineTask, MonitorState};
use super::{MachineAction, MachineState, QemuPhase, timeouts};
use crate::qmp::{Qmp, QmpError};

/// For the guest agent to set the clock. This is best effort.
const SET_CLOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// A thaw in progress.
pub(super) struct PendingThaw {
    reply_to: ReplySender,
    /// `None` as long as the monitor does not respond.
    future: OptionalFuture<Result<QemuRunState, QmpError>>,
}

pub(super) async fn poll_thaw(thaw: &mut Option<PendingThaw>) -> Result<QemuRunState, QmpError> {
    match thaw.as_mut().and_then(|thaw| thaw.future.as_mut()) {
        Some(future) => future.as_mut().await,
        None => std::future::pending().await,
    }
}

impl MachineTask {
    pub(super) fn freeze(&mut self, reply_to: ReplySender) {
        let MachineState { phase, action, .. } = *self.state.borrow();
        // With the mark, the thaw would undo a pause that is under way.
        let executes = matches!(phase, QemuPhase::Running | QemuPhase::Stopping | QemuPhase::Rebooting)
            && action != Some(MachineAction::Pause);
        if let MonitorState::Connected(connection) = &self.monitor
            && executes
        {
            // Without the mark only the guard stops the guest, which then continues as it was.
            match self.directory.mark_frozen() {
                Ok(()) => drop(self.stops.spawn(pause_guest(connection.qmp.clone()))),
                Err(error) => tracing::warn!(vm = %self.key.vm, %error, "failed to pause the guest clocks"),
            }
        }
        self.mark_frozen(reply_to);
    }

    pub(super) fn mark_frozen(&mut self, reply_to: ReplySender) {
        // QEMU may have answered an earlier thaw already. That says nothing about this freeze.
        self.thaw = None;
        self.state.send_if_modified(|state| {
            let is_new = !state.frozen && !state.phase.is_gone();
            state.frozen |= is_new;
            std::mem::take(&mut state.thawing) || is_new
        });
        send_reply(Some(reply_to), Ok(ActionOutput::default()));
    }

    pub(super) fn set_leased(&mut self, is_leased: bool, reply_to: ReplySender) {
        self.state.send_modify(|state| state.leased = is_leased);
        send_reply(Some(reply_to), Ok(ActionOutput::default()));
    }

    pub(super) fn begin_thaw(&mut self, reply_to: ReplySender) {
        if !self.state.borrow().frozen {
            send_reply(Some(reply_to), Ok(ActionOutput::default()));
            return;
        }
        self.state.send_modify(|state| state.thawing = true);
        // An earlier caller has given up and now tries again.
        self.thaw = Some(PendingThaw { reply_to, future: None });
        self.continue_thaw();
    }

    /// Starts the thaw as soon as it is requested and the monitor responds.
    pub(super) fn continue_thaw(&mut self) {
        let Some(thaw) = self.thaw.as_mut().filter(|thaw| thaw.future.is_none()) else {
            return;
        };
        if let MonitorState::Connected(connection) = &self.monitor {
            let (qmp, should_resume) = (connection.qmp.clone(), self.directory.is_marked_frozen());
            let (channels, stops) = (Arc::clone(&self.channels), self.stops.clone());
            thaw.future = Some(Box::pin(async move {
                // A `stop` that reached QEMU after the `cont` would leave the guest paused, with no mark.
                stops.close();
                stops.wait().await;
                resume_guest(&qmp, &channels, should_resume).await
            }));
        }
    }

    pub(super) fn finish_thaw(&mut self, result: Result<QemuRunState, QmpError>) {
        let Some(thaw) = self.thaw.take() else { return };
        let state = match result {
            Ok(state) => state,
            Err(error) => {
                // The thaw is retried when the monitor is connected again.
                self.thaw = Some(PendingThaw { future: None, ..thaw });
                self.handle_monitor_loss(&error.to_string());
                return;
            }
        };
        if let Err(error) = self.directory.unmark_frozen() {
            tracing::warn!(vm = %self.key.vm, %error, "failed to remove the freeze marker");
        }
        self.set_run_state(state);
        self.state
            .send_modify(|state| (state.frozen, state.thawing) = (false, false));
        sync_guest_clock(Arc::clone(&self.channels));
        send_reply(Some(thaw.reply_to), Ok(ActionOutput::default()));
    }
}

/// The response may depend on a hanging disk, so it is ignored.
async fn pause_guest(qmp: Qmp) {
    let _ = qmp.execute_raw("stop", json!({}), timeouts::COMMAND).await;
}

async fn resume_guest(qmp: &Qmp, channels: &GuestChannels, should_resume: bool) -> Result<QemuRunState, QmpError> {
    let _pausing = channels.lock_for_resume().await;
    if should_resume {
        match qmp.execute_raw("cont", json!({}), timeouts::COMMAND).await {
            // The guest has powered off or panicked meanwhile; the status query below shows which.
            Ok(_) | Err(QmpError::Refused { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    query_status(qmp, timeouts::COMMAND).await
}

/// The guest did not run for a while: without this its clock would stay behind permanently.
fn sync_guest_clock(channels: Arc<GuestChannels>) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).ok();
    tokio::spawn(async move {
        // A guest without an agent, or whose agent may not set the clock, has to correct it by itself.
        let _ = channels.agent.set_time(now, SET_CLOCK_TIMEOUT).await;
    });
}
