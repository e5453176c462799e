//! Quiesces a guest while its disks are sealed: freezes its file systems, and pauses its vCPUs if it has replicas.
//!
//! Both first create a marker in the runtime directory, so that the next server can resume the guest.
//!
//! Must never: resume a guest that somebody else has paused or frozen.

use std::sync::Arc;
use std::time::Duration;

use plasmavmc_types::QemuRunState;
use serde_json::json;
use tokio::sync::OwnedMutexGuard;

use super::context::query_status;
use super::dispatch::{ReplySender, send_reply};
use super::error::MachineError;
use super::handle::{ActionOutput, Machine, MachineCommand};
use super::task::{MachineTask, MonitorState};
use super::{MachineAction, QemuPhase, timeouts};
use crate::file;
use crate::file::replace_file;
use crate::qmp::{FreezeProbe, Qmp, QmpEvents};

/// A guest first writes out all that it has cached.
const FSFREEZE_TIMEOUT: Duration = Duration::from_secs(30);

/// A guest that does not execute. See [`Machine::halt_and_flush`].
#[derive(Debug)]
pub struct HaltedGuest {
    machine: Machine,
    qmp: Qmp,
    events: QmpEvents,
    paused_by_us: bool,
    _pause_lock: OwnedMutexGuard<()>,
}

impl MachineTask {
    pub(super) fn share_monitor(&self, reply_to: ReplySender) {
        let lent = match &self.monitor {
            MonitorState::Connected(connection) if !self.state.borrow().frozen => Ok(ActionOutput {
                monitor: Some(connection.qmp.clone()),
                ..ActionOutput::default()
            }),
            _ => Err(MachineError::InvalidState {
                action: MachineAction::Devices,
                reason: self.state.borrow().monitor_error(),
            }),
        };
        send_reply(Some(reply_to), lent);
    }
}

impl Machine {
    /// The monitor, to change the layers of disks. Devices stay as they are until the guard is dropped.
    ///
    /// Waits for the end of a short freeze, so that a late heartbeat does not fail a resync or a move.
    pub async fn borrow_monitor(&self) -> Result<(Qmp, OwnedMutexGuard<()>), MachineError> {
        let changing = Arc::clone(&self.channels.change_lock).lock_owned().await;
        let mut state = self.state();
        let thawed = state.wait_for(|state| !state.frozen || state.phase.is_gone());
        // If it stays frozen, the request below says so.
        let _ = tokio::time::timeout(timeouts::SHORT_FREEZE, thawed).await;
        let qmp = self.send_command(MachineCommand::GetMonitor).await?.monitor;
        let qmp = qmp.ok_or(MachineError::Closed)?;
        Ok((qmp.with_freeze_probe(self.freeze_probe()), changing))
    }

    /// Once the thaw has begun, the guard has let QEMU run again.
    pub fn freeze_probe(&self) -> FreezeProbe {
        let receiver = self.state();
        FreezeProbe::new(move || {
            let state = receiver.borrow();
            state.frozen && !state.thawing
        })
    }

    /// These counters of `query-blockstats`, summed over all disks.
    pub async fn disk_counters<const N: usize>(&self, names: [&str; N]) -> Result<[u64; N], MachineError> {
        let qmp = self
            .send_command(MachineCommand::GetMonitor)
            .await?
            .monitor
            .ok_or(MachineError::Closed)?;
        let devices = qmp.execute_io("query-blockstats", json!({})).await?;
        let devices = devices.as_array().into_iter().flatten();
        Ok(names.map(|name| {
            devices
                .clone()
                .filter_map(|device| device["stats"][name].as_u64())
                .fold(0, u64::saturating_add)
        }))
    }

    fn has_marker(&self, name: &str) -> bool {
        file::is_marker(&self.channels.directory.join(name))
    }

    /// Asks the guest agent to freeze all file systems, and returns whether it has. [`Self::unquiesce`] has to follow in
    /// any case.
    pub async fn quiesce(&self) -> bool {
        let state = self.state.borrow().clone();
        let answers = state.phase == QemuPhase::Running && state.agent_port_open;
        answers
            && self.agent().ping(timeouts::AGENT_RESPONSE).await.is_ok()
            && replace_file(&self.channels.directory.join(file::QUIESCED_MARKER)).is_ok()
            && self.agent().freeze_filesystems(FSFREEZE_TIMEOUT).await.is_ok()
    }

    pub fn is_quiesced(&self) -> bool {
        self.has_marker(file::QUIESCED_MARKER)
    }

    /// Thaws file systems that may be frozen. If the agent does not answer, [`Self::is_quiesced`] stays true.
    pub async fn unquiesce(&self) {
        if self.is_quiesced() && self.agent().thaw_filesystems(timeouts::AGENT_RESPONSE).await.is_ok() {
            // If the mark stays, the guest is only asked again.
            let _ = std::fs::remove_file(self.channels.directory.join(file::QUIESCED_MARKER));
        }
    }

    /// Stops the guest of a VM with replicas, and flushes all its disks. If this server dies now, the next one finds the
    /// same mark as after a change of replicas. `None`: such a change is under way, or a write has failed.
    pub async fn halt_and_flush(&self, qmp: &Qmp) -> Result<Option<HaltedGuest>, MachineError> {
        let pausing = self.inhibit_user_pause().await;
        let before = query_status(qmp, timeouts::COMMAND).await?;
        let paused_by_us = before == QemuRunState::Running;
        if self.has_marker(file::HALTED_MARKER) || !paused_by_us && before != QemuRunState::Paused {
            return Ok(None);
        }
        if paused_by_us && replace_file(&self.channels.directory.join(file::HALTED_MARKER)).is_err() {
            return Ok(None);
        }
        let events = qmp.events();
        // If this fails, the guest is not paused, or `resume` sees why.
        let stopped = qmp.execute_io("stop", json!({})).await;
        let halted = HaltedGuest {
            machine: self.clone(),
            qmp: qmp.clone(),
            events,
            paused_by_us,
            _pause_lock: pausing,
        };
        match stopped {
            Ok(_) => Ok(Some(halted)),
            Err(error) => halted.resume().await.and(Err(error.into())),
        }
    }
}

impl HaltedGuest {
    /// Resumes the guest. Returns whether it stayed paused the whole time, with all its writes done.
    pub async fn resume(mut self) -> Result<bool, MachineError> {
        let is_paused = query_status(&self.qmp, timeouts::DISK_COMMAND).await? == QemuRunState::Paused;
        let mut stayed_paused = is_paused;
        while let Some(Ok(event)) = futures::FutureExt::now_or_never(self.events.next()) {
            stayed_paused &= !matches!(event.name.as_str(), "RESUME" | "BLOCK_IO_ERROR");
        }
        // If the guest was frozen meanwhile, the marker stays, and the keeper of its replicas resumes it after the
        // thaw.
        if self.paused_by_us && !self.machine.state.borrow().frozen {
            if is_paused {
                self.qmp.execute("cont", json!({})).await?;
            }
            let _ = std::fs::remove_file(self.machine.channels.directory.join(file::HALTED_MARKER));
        }
        Ok(stayed_paused)
    }
}
