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

use super::course::{Answer, Pending, reply};
use super::handle::Done;
use super::hands::{Channels, query_status};
use super::task::{Monitor, Task};
use super::{Phase, patience};
use crate::qmp::{Qmp, QmpError};

/// For the guest agent to set the clock. This is best effort.
const CLOCK_WITHIN: Duration = Duration::from_secs(5);

/// A thaw in progress.
pub(super) struct Thaw {
    answer: Answer,
    /// `None` as long as the monitor does not respond.
    course: Pending<Result<QemuRunState, QmpError>>,
}

pub(super) async fn poll_thaw(thaw: &mut Option<Thaw>) -> Result<QemuRunState, QmpError> {
    match thaw.as_mut().and_then(|thaw| thaw.course.as_mut()) {
        Some(course) => course.as_mut().await,
        None => std::future::pending().await,
    }
}

impl Task {
    pub(super) fn freeze(&mut self, answer: Answer) {
        let phase = self.state.borrow().phase;
        let executes = matches!(phase, Phase::Running | Phase::Stopping | Phase::Rebooting);
        if let Monitor::Connected(connection) = &self.monitor
            && executes
        {
            // Without the mark only the guard stops the guest, which then continues as it was.
            match self.directory.mark_frozen() {
                Ok(()) => stop(connection.qmp.clone()),
                Err(error) => tracing::warn!(vm = %self.key.vm, %error, "failed to pause the guest clocks"),
            }
        }
        self.note_frozen(answer);
    }

    pub(super) fn note_frozen(&mut self, answer: Answer) {
        self.state.send_if_modified(|state| {
            let is_new = !state.frozen && !state.phase.is_gone();
            state.frozen |= is_new;
            is_new
        });
        reply(Some(answer), Ok(Done::default()));
    }

    pub(super) fn note_lease(&mut self, is_leased: bool, answer: Answer) {
        self.state.send_modify(|state| state.leased = is_leased);
        reply(Some(answer), Ok(Done::default()));
    }

    pub(super) fn begin_thaw(&mut self, answer: Answer) {
        if !self.state.borrow().frozen {
            reply(Some(answer), Ok(Done::default()));
            return;
        }
        // An earlier caller has given up and now tries again.
        self.thaw = Some(Thaw { answer, course: None });
        self.go_on_thawing();
    }

    /// Starts the thaw as soon as it is requested and the monitor responds.
    pub(super) fn go_on_thawing(&mut self) {
        let Some(thaw) = self.thaw.as_mut().filter(|thaw| thaw.course.is_none()) else {
            return;
        };
        if let Monitor::Connected(connection) = &self.monitor {
            let (qmp, goes_on) = (connection.qmp.clone(), self.directory.is_marked_frozen());
            thaw.course = Some(Box::pin(async move { go_on(&qmp, goes_on).await }));
        }
    }

    pub(super) fn thawed(&mut self, result: Result<QemuRunState, QmpError>) {
        let Some(thaw) = self.thaw.take() else { return };
        let state = match result {
            Ok(state) => state,
            Err(error) => {
                // The thaw is retried when the monitor is connected again.
                self.thaw = Some(Thaw { course: None, ..thaw });
                self.lose_monitor(&error.to_string());
                return;
            }
        };
        if let Err(error) = self.directory.unmark_frozen() {
            tracing::warn!(vm = %self.key.vm, %error, "failed to remove the freeze marker");
        }
        self.report(state);
        self.state.send_modify(|state| state.frozen = false);
        set_clock(Arc::clone(&self.channels));
        reply(Some(thaw.answer), Ok(Done::default()));
    }
}

/// The response may depend on a hanging disk, so it is ignored.
fn stop(qmp: Qmp) {
    tokio::spawn(async move {
        let _ = qmp.execute_raw("stop", json!({}), patience::COMMAND).await;
    });
}

async fn go_on(qmp: &Qmp, goes_on: bool) -> Result<QemuRunState, QmpError> {
    if goes_on {
        match qmp.execute_raw("cont", json!({}), patience::COMMAND).await {
            // The guest has powered off or panicked meanwhile; the status query below shows which.
            Ok(_) | Err(QmpError::Refused { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    query_status(qmp, patience::COMMAND).await
}

/// The guest did not run for a while: without this its clock would stay behind permanently.
fn set_clock(channels: Arc<Channels>) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).ok();
    tokio::spawn(async move {
        // A guest without an agent, or whose agent may not set the clock, has to correct it by itself.
        let _ = channels.agent.set_time(now, CLOCK_WITHIN).await;
    });
}
