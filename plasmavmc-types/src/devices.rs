//! USB and PCI devices of hosts, and the names under which VMs get them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::text::checked_text;
use crate::{HostName, ShortName, VmId};

pub const DISKS_BY_ID: &str = "/dev/disk/by-id";
/// A VM has this many USB ports for devices, and as many PCI ports.
pub const MAX_DEVICES_PER_BUS: usize = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceBus {
    Usb,
    Pci,
}

impl fmt::Display for DeviceBus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Usb => "USB",
            Self::Pci => "PCI",
        })
    }
}

fn check_hardware_id(text: &str) -> Option<String> {
    let is_number = |part: &str| part.len() == 4 && part.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'));
    let is_valid = text.split_once(':').is_some_and(|(a, b)| is_number(a) && is_number(b));
    (!is_valid).then(|| format!("{text:?} is not a vendor and product ID such as 10c4:ea60"))
}

checked_text!(
    /// The vendor and the product, as `lsusb` and `lspci -n` print them.
    HardwareId,
    "hardware ID",
    check_hardware_id
);

/// A device of the cluster. It is found by its identity, so it keeps its name when it is plugged in elsewhere.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    pub bus: DeviceBus,
    pub id: HardwareId,
    /// Empty: any.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub serial: String,
    /// The hosts that may have it. Empty: all.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub hosts: BTreeSet<HostName>,
    /// The USB port or the PCI address, which tells identical devices apart. Empty: any.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
}

impl Device {
    pub fn may_be_on(&self, host: &HostName) -> bool {
        self.hosts.is_empty() || self.hosts.contains(host)
    }

    pub fn matches(&self, found: &HostDevice) -> bool {
        (self.bus, &self.id) == (found.bus, &found.id)
            && (self.serial.is_empty() || self.serial == found.serial)
            && (self.address.is_empty() || self.address == found.address)
    }

    /// Whether one piece of hardware could match both.
    pub fn overlaps(&self, other: &Self) -> bool {
        let may_equal = |one: &str, other: &str| one.is_empty() || other.is_empty() || one == other;
        (self.bus, &self.id) == (other.bus, &other.id)
            && may_equal(&self.serial, &other.serial)
            && may_equal(&self.address, &other.address)
            && (self.hosts.is_empty() || self.hosts.iter().any(|host| other.may_be_on(host)))
    }
}

/// A piece of hardware that a host has found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostDevice {
    pub bus: DeviceBus,
    pub id: HardwareId,
    /// A USB port such as `1-2.3`, or a PCI address such as `0000:01:00.0`.
    pub address: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub serial: String,
    pub description: String,
    /// Why no VM can have it, and the remedy. Completes a sentence that begins with the device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
}

/// A whole disk that a host has found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostDisk {
    /// Its names in [`DISKS_BY_ID`], the most readable first.
    pub ids: Vec<String>,
    pub serial: String,
    pub model: String,
    pub size_mb: u64,
    /// As for a [`HostDevice`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
}

impl HostDisk {
    pub fn has_id(&self, id: &str) -> bool {
        self.ids.iter().any(|own| own == id)
    }

    /// As much of its serial number as a guest can read. Disks of one model differ at the end.
    pub fn guest_serial(&self) -> String {
        let letters = self
            .serial
            .chars()
            .filter(|it| it.is_ascii_alphanumeric() || *it == '-');
        let letters: String = letters.collect();
        letters[letters.len().saturating_sub(20)..]
            .trim_start_matches('-')
            .to_owned()
    }
}

/// The id of the whole disk that a path names. Partitions and logical volumes are ordinary files.
pub fn whole_disk_id(path: &Path) -> Option<&str> {
    let id = path.to_str()?.strip_prefix(DISKS_BY_ID)?.strip_prefix('/')?;
    let is_logical = ["dm-", "lvm-", "md-"].iter().any(|prefix| id.starts_with(prefix));
    (!is_logical && !id.contains("-part") && !id.contains('/')).then_some(id)
}

/// What a host or a witness reports about devices.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DeviceReport {
    pub found: Vec<HostDevice>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<HostDisk>,
    /// The devices of the VMs that run on this host.
    pub attachments: BTreeMap<ShortName, Attachment>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    pub vm: VmId,
    /// Why the VM runs without the device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A device in the specification of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmDevice {
    pub name: ShortName,
    /// The VM also starts without it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub optional: bool,
}
