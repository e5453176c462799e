//! Samples of USB and PCI devices.

use plasmavmc_types::{Attachment, Device, DeviceBus, DeviceReport, HardwareId, HostDevice, HostId, HostName, VmId};

use super::points::short_name;
use crate::Entry;

pub fn entries(host: HostId, vm: VmId) -> [Entry; 2] {
    let (bus, id) = (DeviceBus::Usb, HardwareId::new("10c4:ea60").unwrap());
    let device = Device {
        bus,
        id: id.clone(),
        serial: "A1".to_owned(),
        hosts: [HostName::new("h1").unwrap()].into(),
        address: "1-2".to_owned(),
    };
    let found = HostDevice {
        bus,
        id,
        address: "1-2".to_owned(),
        serial: "A1".to_owned(),
        description: "stick".to_owned(),
        obstacle: Some("is used".to_owned()),
    };
    let problem = Some("it is used".to_owned());
    let report = DeviceReport {
        found: vec![found],
        disks: Vec::new(),
        attachments: [(short_name("zigbee"), Attachment { vm, problem })].into(),
    };
    [
        Entry::Device(short_name("zigbee"), device),
        Entry::DeviceReport(host, report),
    ]
}
