//! Plugs USB devices into a running VM: one of this host by its file, or one of another host by usbredir.

use std::os::fd::OwnedFd;

use serde_json::{Value, json};
use tokio::net::UnixStream;

use super::handle::MachineCommand;
use super::{Machine, MachineError};
use crate::argv::USB_BUS;
use crate::channel::SocketError;
use crate::file;
use crate::qmp::{Qmp, QmpError};

/// The start of the ids of usb-host devices.
const ID_PREFIX: &str = "usbhost.";

impl Machine {
    async fn monitor(&self) -> Result<Qmp, MachineError> {
        let output = self.send_command(MachineCommand::GetMonitor).await?;
        output.monitor.ok_or(MachineError::Closed)
    }

    /// Connects to a USB port, which speaks usbredir. The guest has the device until the connection ends.
    pub fn connect_usb_port(&self, port: usize) -> Result<UnixStream, SocketError> {
        self.connect_socket(&self.channels.directory.join(file::usb_socket(port)))
    }

    /// The keys of the devices of this host that are plugged in.
    pub async fn local_usb_devices(&self) -> Result<Vec<String>, MachineError> {
        Ok(plugged(&self.monitor().await?).await?)
    }

    /// Plugs in a device of this host. It stays when the server ends.
    pub async fn plug_usb(&self, key: &str, file: OwnedFd) -> Result<(), MachineError> {
        let device = json!({ "driver": "usb-host", "id": format!("{ID_PREFIX}{key}"), "bus": USB_BUS });
        Ok(self
            .monitor()
            .await?
            .execute_with_file("device_add", device, "hostdevice", file)
            .await?)
    }

    pub async fn unplug_usb(&self, key: &str) -> Result<(), MachineError> {
        Ok(unplug(&self.monitor().await?, key).await?)
    }
}

async fn plugged(qmp: &Qmp) -> Result<Vec<String>, QmpError> {
    let devices = qmp
        .execute_io("qom-list", json!({ "path": "/machine/peripheral" }))
        .await?;
    let key = |device: &Value| Some(device["name"].as_str()?.strip_prefix(ID_PREFIX)?.to_owned());
    Ok(devices.as_array().into_iter().flatten().filter_map(key).collect())
}

/// Needs no consent of the guest.
async fn unplug(qmp: &Qmp, key: &str) -> Result<(), QmpError> {
    let id = format!("{ID_PREFIX}{key}");
    qmp.execute_io("device_del", json!({ "id": id })).await.map(drop)
}

/// For a migration, whose destination lacks these devices.
pub(super) async fn unplug_all(qmp: &Qmp) -> Result<(), MachineError> {
    for key in plugged(qmp).await? {
        unplug(qmp, &key).await?;
    }
    Ok(())
}
