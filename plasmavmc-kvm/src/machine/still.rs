//! Keeps a guest still while its disks are sealed: its file systems frozen, and for replicas its processors stopped.
//!
//! Both leave a mark in the runtime directory first, so that the next server can let the guest go on.
//!
//! Must never: resume a guest that somebody else has paused or frozen.

use std::sync::Arc;
use std::time::Duration;

use plasmavmc_types::QemuRunState;
use serde_json::json;
use tokio::sync::OwnedMutexGuard;

use super::course::{Answer, reply};
use super::error::MachineError;
use super::handle::{Done, Machine, Work};
use super::hands::query_status;
use super::task::{Monitor, Task};
use super::{Action, NotNow, Phase, patience};
use crate::file;
use crate::qmp::{Events, Qmp};
use crate::replicas::key::create;

/// A guest first writes out all that it has cached.
const FREEZE: Duration = Duration::from_secs(30);

/// A guest that does not execute. See [`Machine::halt`].
#[derive(Debug)]
pub struct Halted {
    machine: Machine,
    qmp: Qmp,
    events: Events,
    is_ours: bool,
    _pausing: OwnedMutexGuard<()>,
}

impl Task {
    pub(super) fn lend_monitor(&self, answer: Answer) {
        let lent = match &self.monitor {
            Monitor::Connected(connection) if !self.state.borrow().frozen => Ok(Done {
                monitor: Some(connection.qmp.clone()),
                ..Done::default()
            }),
            _ => Err(MachineError::NotNow {
                action: Action::Devices,
                reason: NotNow::Unreachable,
            }),
        };
        reply(Some(answer), lent);
    }
}

impl Machine {
    /// The monitor, to change the layers of disks. Devices stay as they are until the guard is dropped.
    pub async fn monitor(&self) -> Result<(Qmp, OwnedMutexGuard<()>), MachineError> {
        let changing = Arc::clone(&self.channels.changing).lock_owned().await;
        let qmp = self.order(Work::Monitor).await?.monitor;
        Ok((qmp.ok_or(MachineError::Closed)?, changing))
    }

    fn has_mark(&self, name: &str) -> bool {
        self.channels.directory.join(name).symlink_metadata().is_ok()
    }

    /// Asks the guest agent to freeze all file systems, and returns whether it has. [`Self::unquiesce`] has to follow in
    /// any case.
    pub async fn quiesce(&self) -> bool {
        let state = self.state.borrow().clone();
        let answers = state.phase == Phase::Running && state.agent_port_open;
        answers
            && self.agent().health(patience::AGENT).await.is_ok()
            && create(&self.channels.directory.join(file::QUIESCED)).is_ok()
            && self.agent().freeze(FREEZE).await.is_ok()
    }

    pub fn is_quiesced(&self) -> bool {
        self.has_mark(file::QUIESCED)
    }

    /// Thaws file systems that may be frozen. If the agent does not answer, [`Self::is_quiesced`] stays true.
    pub async fn unquiesce(&self) {
        if self.is_quiesced() && self.agent().thaw(patience::AGENT).await.is_ok() {
            // If the mark stays, the guest is only asked again.
            let _ = std::fs::remove_file(self.channels.directory.join(file::QUIESCED));
        }
    }

    /// Stops the guest of a VM with replicas, and flushes all its disks. If this server dies now, the next one finds the
    /// same mark as after a change of replicas. `None`: such a change is under way, or a write has failed.
    pub async fn halt(&self, qmp: &Qmp) -> Result<Option<Halted>, MachineError> {
        let pausing = self.delay_pause().await;
        let before = query_status(qmp, patience::COMMAND).await?;
        let is_ours = before == QemuRunState::Running;
        if self.has_mark(file::HALTED) || !is_ours && before != QemuRunState::Paused {
            return Ok(None);
        }
        if is_ours && create(&self.channels.directory.join(file::HALTED)).is_err() {
            return Ok(None);
        }
        let events = qmp.events();
        // If it fails, the guest does not stand still, or `go_on` sees why.
        let stopped = qmp.execute_raw("stop", json!({}), patience::DISK_COMMAND).await;
        let halted = Halted {
            machine: self.clone(),
            qmp: qmp.clone(),
            events,
            is_ours,
            _pausing: pausing,
        };
        match stopped {
            Ok(_) => Ok(Some(halted)),
            Err(error) => halted.go_on().await.and(Err(error.into())),
        }
    }
}

impl Halted {
    /// Lets the guest go on. Returns whether it has stood still all the time, with all its writes done.
    pub async fn go_on(mut self) -> Result<bool, MachineError> {
        let is_paused = query_status(&self.qmp, patience::DISK_COMMAND).await? == QemuRunState::Paused;
        let mut was_still = is_paused;
        while let Some(Ok(event)) = futures::FutureExt::now_or_never(self.events.next()) {
            was_still &= !matches!(event.name.as_str(), "RESUME" | "BLOCK_IO_ERROR");
        }
        // The mark of a guest that was frozen meanwhile stays, and the keeper of its copies resumes it after the thaw.
        if self.is_ours && !self.machine.state.borrow().frozen {
            if is_paused {
                self.qmp.execute_raw("cont", json!({}), patience::COMMAND).await?;
            }
            let _ = std::fs::remove_file(self.machine.channels.directory.join(file::HALTED));
        }
        Ok(was_still)
    }
}
