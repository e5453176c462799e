//! The QMP arguments that add a device to a running VM: the same objects as on the command line.

use plasmavmc_types::{Cdrom, Disk, DiskBus, MachineType, Nic, NicModel, NicNetwork, VmSpec};
use serde_json::Value;

use super::VmResources;
use super::disk::{DiskAttachment, cdrom_nodes, disk_device, disk_nodes, drive_nodes};
use super::nic::{netdev, nic_device};
use super::slots::{HotplugKind, PciSlots};
use crate::refused::{PreflightError, PreflightReason};

/// The arguments of the QMP commands that add a disk, in the order of execution.
#[derive(Debug, Clone, PartialEq)]
pub struct DiskPlug {
    /// One `blockdev-add` for each.
    pub nodes: Vec<Value>,
    /// For `device_add`.
    pub device: Value,
}

/// The arguments of the QMP commands that add a network card, in the order of execution.
#[derive(Debug, Clone, PartialEq)]
pub struct NicPlug {
    /// For `netdev_add`.
    pub netdev: Value,
    /// For `device_add`.
    pub device: Value,
}

/// Plugs a disk into a VM whose occupied PCI addresses are in `slots`, and records the disk's address there. If a
/// command fails, [`PciSlots::release`] frees it again. `spec` is that of the running VM.
pub fn plug_disk(
    spec: &VmSpec,
    slots: &mut PciSlots,
    disk: &Disk,
    resources: &VmResources,
) -> Result<DiskPlug, PreflightError> {
    let field = format!("disks[{}]", disk.name);
    let refuse = |problem| PreflightReason::NotHotPluggable { problem }.for_field(format!("{field}.bus"));
    let has_scsi = spec.disks.iter().any(|disk| disk.bus == DiskBus::VirtioScsi);
    let nodes = drive_nodes(disk, &field, resources)?;
    let attachment = match disk.bus {
        DiskBus::VirtioBlk => {
            DiskAttachment::Pci(slots.allocate(&spec.machine, HotplugKind::Disk, &disk.name, &field)?)
        }
        DiskBus::VirtioScsi if has_scsi => DiskAttachment::Scsi(None),
        DiskBus::VirtioScsi => return Err(refuse("the VM started without a SCSI controller; use virtio_blk")),
        DiskBus::Sata => return Err(refuse("SATA disks are only detected at boot; use virtio_blk")),
    };
    Ok(DiskPlug {
        nodes: nodes.into_iter().map(super::option::QemuObject::into_value).collect(),
        device: disk_device(spec, disk, resources, attachment, None).into_value(),
    })
}

/// The arguments of `device_add` that return an ejected disk of `spec` to its PCI address. If the VM boots from it, it
/// also gets its place in the boot order back. Those of other disks may be taken by now.
pub fn replug_disk(
    spec: &VmSpec,
    slots: &PciSlots,
    disk: &Disk,
    resources: &VmResources,
) -> Result<Value, PreflightError> {
    let field = format!("disks[{}]", disk.name);
    let address = super::find_slot(spec, slots, HotplugKind::Disk, &disk.name, field)?;
    let boot_index = super::boot_index(spec, &disk.name).filter(|index| *index == 1 || !spec.boot_order.is_empty());
    Ok(disk_device(spec, disk, resources, DiskAttachment::Pci(address), boot_index).into_value())
}

/// The block nodes of a disk, for another QEMU tool. The last one, [`super::disk_node`], exposes its content.
pub(crate) fn image_nodes(disk: &Disk, resources: &VmResources) -> Result<Vec<Value>, PreflightError> {
    let nodes = disk_nodes(disk, &format!("disks[{}]", disk.name), resources)?;
    Ok(nodes.into_iter().map(super::option::QemuObject::into_value).collect())
}

/// The arguments of one `blockdev-add` for each node of the disc in a CD-ROM drive; none for an empty drive.
pub fn cdrom_medium_nodes(cdrom: &Cdrom, resources: &VmResources) -> Result<Vec<Value>, PreflightError> {
    let nodes = cdrom_nodes(cdrom, &format!("cdroms[{}]", cdrom.name), resources)?;
    Ok(nodes.into_iter().map(super::option::QemuObject::into_value).collect())
}

/// Plugs a network card into a VM whose occupied PCI addresses are in `slots`. `tap_names` are the names under which
/// the tap descriptors were passed with `getfd`, one per queue; none for a card in user mode.
pub fn plug_nic(
    machine: &MachineType,
    slots: &mut PciSlots,
    nic: &Nic,
    tap_names: &[String],
) -> Result<NicPlug, PreflightError> {
    let field = format!("nics[{}]", nic.name);
    if nic.model != NicModel::Virtio {
        let problem = "only virtio cards support hotplug; other models need I/O space that is assigned at \
             boot";
        return Err(PreflightReason::NotHotPluggable { problem }.for_field(format!("{field}.model")));
    }
    let netdev = netdev(nic, &field, tap_names)?;
    let address = slots.allocate(machine, HotplugKind::Nic, &nic.name, &field)?;
    Ok(NicPlug {
        netdev: netdev.into_value(),
        device: nic_device(nic, address, None).into_value(),
    })
}

/// How many tap descriptors a card needs.
pub fn tap_count(nic: &Nic) -> u16 {
    match nic.network {
        NicNetwork::User => 0,
        NicNetwork::Named(_) | NicNetwork::Bridge(_) => nic.queues,
    }
}
