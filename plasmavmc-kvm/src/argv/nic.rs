//! Network cards, and their connections on the host.
//!
//! QEMU does not create taps itself: its sandbox denies it the programs and privileges. It receives open descriptors.

use plasmavmc_types::{Nic, NicModel};

use super::names::{netdev_id, nic_device_id};
use super::option::QemuObject;
use super::slots::PciAddress;
use super::tap_count;
use crate::refused::{PreflightError, PreflightReason};

/// The host's side of a card. `taps` are descriptor numbers, or the names given to descriptors over QMP.
pub(super) fn netdev(nic: &Nic, field: &str, taps: &[String]) -> Result<QemuObject, PreflightError> {
    let id = netdev_id(&nic.name);
    let expected = tap_count(nic);
    if taps.len() != usize::from(expected) {
        let given = taps.len();
        return Err(PreflightReason::TapCountMismatch { expected, given }.for_field(format!("{field}.queues")));
    }
    let tap = QemuObject::new("type", "tap").with("id", id.as_str());
    Ok(match taps {
        [] => QemuObject::new("type", "user").with("id", id),
        [one] => tap.with("fd", one.as_str()),
        several => tap.with("fds", several.join(":")),
    })
}

/// The card that the guest sees. Without a boot index it loads no boot ROM, because not every host has the ROM files.
pub(super) fn nic_device(nic: &Nic, address: PciAddress, boot_index: Option<usize>) -> QemuObject {
    let driver = match nic.model {
        NicModel::Virtio => "virtio-net-pci",
        NicModel::E1000 => "e1000",
    };
    let has_queues = nic.queues > 1;
    let no_rom = boot_index.is_none().then_some("");
    let device = QemuObject::device(driver, nic_device_id(&nic.name))
        .with("netdev", netdev_id(&nic.name))
        .with("mac", nic.mac.to_string())
        .with_optional("mq", has_queues.then_some(true))
        // One vector per direction of each queue, one for configuration changes, one for control.
        .with_optional("vectors", has_queues.then(|| 2 * nic.queues + 2))
        .with_optional("romfile", no_rom)
        .with_optional("bootindex", boot_index);
    address.apply_to_device(device)
}
