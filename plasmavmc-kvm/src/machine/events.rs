//! Handles events from QEMU, and limits the size of the logs.

use std::time::Duration;

use plasmavmc_types::QemuRunState;
use serde_json::{Value, json};

use super::DiskIoError;
use super::task::MachineTask;
use crate::argv::{disk_device_id, nic_device_id};
use crate::qmp::{Qmp, QmpEvent};
use crate::runtime::file;

/// The device in QEMU that is the port of the guest agent, and the socket behind it.
const AGENT_PORT_ID: &str = "qga-port";
const AGENT_CHARDEV: &str = "qga";

/// Whether a program in the guest has opened the port of the guest agent. Later changes come as events.
pub(super) async fn is_agent_port_open(qmp: &Qmp, timeout: Duration) -> bool {
    let Ok(answer) = qmp.execute_raw("query-chardev", json!({}), timeout).await else {
        return false;
    };
    let sockets = answer.as_array().into_iter().flatten();
    let mut agents = sockets.filter(|socket| socket.get("label") == Some(&AGENT_CHARDEV.into()));
    agents.any(|socket| socket.get("frontend-open") == Some(&true.into()))
}

/// Not for a replica on another host, or a drive without a disc.
fn is_read_error(event: &QmpEvent) -> bool {
    let text = |key: &str| event.data.get(key).and_then(Value::as_str).unwrap_or_default();
    match event.name.as_str() {
        "QUORUM_REPORT_BAD" => text("type") == "read" && text("node-name").starts_with("disk-"),
        "BLOCK_IO_ERROR" => text("operation") == "read" && text("reason") == "Input/output error",
        _ => false,
    }
}

impl MachineTask {
    /// Applies an event at once if it contains the new state; otherwise queries QEMU.
    pub(super) fn handle_event(&mut self, event: &QmpEvent) {
        if is_read_error(event) {
            self.state
                .send_if_modified(|state| !std::mem::replace(&mut state.has_read_error, true));
        }
        match event.name.as_str() {
            "SHUTDOWN" => self.set_run_state(QemuRunState::Shutdown),
            "RESET" => self.state.send_modify(|state| state.resets += 1),
            "VSERPORT_CHANGE" => self.on_agent_port_change(event),
            "BLOCK_IO_ERROR" => self.handle_disk_error(event),
            "DEVICE_DELETED" => self.on_device_deleted(event),
            // The failed requests are retried now, and fail again if the problem remains.
            "RESUME" => self.state.send_modify(|state| state.disk_error = None),
            _ => {}
        }
        let concerns_run_state = matches!(
            event.name.as_str(),
            "STOP" | "RESUME" | "RESET" | "SUSPEND" | "WAKEUP" | "GUEST_PANICKED" | "WATCHDOG" | "BLOCK_IO_ERROR"
        );
        if concerns_run_state || event.name == "MIGRATION" {
            self.refresh_status();
        }
    }

    fn on_agent_port_change(&self, event: &QmpEvent) {
        let is_open = event.data.get("open").and_then(Value::as_bool);
        if let Some(is_open) = is_open.filter(|_| event.data.get("id") == Some(&AGENT_PORT_ID.into())) {
            self.state.send_if_modified(|state| {
                let is_new = state.agent_port_open != is_open;
                state.agent_port_open = is_open;
                is_new
            });
        }
    }

    /// A guest may obey a request long after the wait for it has ended, or eject a device without being asked.
    fn on_device_deleted(&self, event: &QmpEvent) {
        let deleted = event.data.get("device").and_then(Value::as_str);
        self.state.send_if_modified(|state| {
            let disks = state.spec.disks.iter().map(|it| (disk_device_id(&it.name), &it.name));
            let nics = state.spec.nics.iter().map(|it| (nic_device_id(&it.name), &it.name));
            let found = disks.chain(nics).find(|(id, _)| Some(id.as_str()) == deleted);
            found.is_some_and(|(_, name)| state.released_devices.insert(name.clone()))
        });
    }

    fn handle_disk_error(&self, event: &QmpEvent) {
        let error = DiskIoError::from_event(event);
        tracing::warn!(vm = %self.key.vm, device = error.device, reason = error.reason, "disk I/O error");
        self.state.send_modify(|state| {
            // Of several errors, keep one that more disk space alone does not fix.
            let is_worse = |known: &DiskIoError| !known.is_full && error.is_full;
            if !state.disk_error.as_ref().is_some_and(is_worse) {
                state.disk_error = Some(error);
            }
        });
    }

    /// The guest writes the console's log, QEMU the other.
    pub(super) fn cap_logs(&self) {
        let console = self
            .channels
            .console
            .trim_log(|| self.directory.cap_log(file::CONSOLE_LOG));
        let qemu = self.directory.cap_log(file::QEMU_LOG);
        for (name, trimmed) in [(file::CONSOLE_LOG, console), (file::QEMU_LOG, qemu)] {
            match trimmed {
                Ok(0) => {}
                Ok(bytes) => tracing::info!(vm = %self.key.vm, name, bytes, "trimmed a log file"),
                Err(error) => tracing::warn!(vm = %self.key.vm, name, %error, "failed to trim a log file"),
            }
        }
    }
}

impl DiskIoError {
    /// Asks QEMU which disk has paused the guest.
    pub(super) async fn query(qmp: &Qmp, timeout: Duration) -> Option<Self> {
        let disks = qmp.execute_raw("query-block", json!({}), timeout).await.ok()?;
        let disks = disks.as_array()?.iter();
        let errors = disks.filter_map(Self::from_block_info);
        // An error that more disk space alone does not fix comes first.
        errors.min_by_key(|error| error.is_full)
    }

    fn from_block_info(disk: &Value) -> Option<Self> {
        let status = disk.get("io-status")?.as_str()?;
        let node = disk.pointer("/inserted/node-name").and_then(Value::as_str);
        (status != "ok").then(|| Self {
            device: node.unwrap_or_default().to_owned(),
            is_full: status == "nospace",
            is_retried: true,
            reason: status.to_owned(),
        })
    }
}
