//! The limits of disks. They belong to the device that the guest sees, so all block nodes stay as they are.
//!
//! QEMU's command line has no such limits for disks with block nodes of their own. So they are set over QMP, before the
//! guest executes for the first time.

use std::num::{NonZeroU32, NonZeroU64};

use plasmavmc_types::{AllowedPorts, Disk, DiskBus, Nic, ShortName, VmSpec};
use serde_json::{Value, json};

use super::devices::{self, RecordEditor};
use super::error::MachineError;
use crate::argv::{ResolvedImage, disk_device_id, replug_disk};
use crate::qmp::Qmp;
use crate::replicas::ReplicaName;

const MIB: u64 = 1024 * 1024;

/// Sets the limits of all disks of a QEMU that has just started, or was taken over.
pub async fn limit_disks(qmp: &Qmp, spec: &VmSpec) -> Result<(), MachineError> {
    for disk in spec.disks.iter().filter(|disk| disk.is_throttled()) {
        throttle_disk(qmp, disk).await?;
    }
    Ok(())
}

/// Adds a disk, and then sets its limits. If only the second step fails, the record says that the disk has none.
pub async fn add_disk_with_limits(
    qmp: &Qmp,
    editor: &mut RecordEditor,
    disk: Disk,
    images: Vec<ResolvedImage>,
    replicas: &[ReplicaName],
) -> Result<(), MachineError> {
    let unlimited = Disk {
        iops: None,
        bandwidth_mb: None,
        ..disk.clone()
    };
    devices::add_disk(qmp, editor, unlimited, images, replicas).await?;
    match disk.is_throttled() {
        true => limit_disk(qmp, editor, &disk).await,
        false => Ok(()),
    }
}

/// Applies the limits of `desired` to the disk with the same name.
pub async fn limit_disk(qmp: &Qmp, editor: &mut RecordEditor, desired: &Disk) -> Result<(), MachineError> {
    let limited = editor.disk(&desired.name)?.clone().with_limits_of(desired);
    throttle_disk(qmp, &limited).await?;
    editor.update_spec(|fields| {
        for disk in fields.disks.iter_mut().filter(|disk| disk.name == limited.name) {
            *disk = limited.clone();
        }
    })
}

/// Records the limit of a network card, which the host enforces.
pub fn record_nic_limit(editor: &mut RecordEditor, desired: &Nic) -> Result<(), MachineError> {
    editor.update_spec(|fields| {
        for nic in fields.nics.iter_mut().filter(|nic| nic.name == desired.name) {
            nic.bandwidth_mb = desired.bandwidth_mb;
        }
    })
}

/// Records the rules of the VM's firewall. The host enforces these, too.
pub fn record_firewall(
    editor: &mut RecordEditor,
    incoming: Option<AllowedPorts>,
    outgoing: Option<AllowedPorts>,
) -> Result<(), MachineError> {
    editor.update_spec(|fields| (fields.allowed_ports, fields.allowed_outgoing) = (incoming, outgoing))
}

/// Attaches a new device to the block nodes of an ejected disk. They have stayed open, so the replicas stay in sync.
pub async fn reconnect_disk_with_limits(
    qmp: &Qmp,
    editor: &RecordEditor,
    name: &ShortName,
) -> Result<(), MachineError> {
    let (record, disk) = (&editor.record, editor.disk(name)?);
    if !devices::present_devices(qmp).await?.contains(&disk_device_id(name)) {
        let device = replug_disk(&record.spec, &record.slots, disk, &record.placed)?;
        qmp.execute("device_add", device).await?;
    }
    throttle_disk(qmp, disk).await
}

async fn throttle_disk(qmp: &Qmp, disk: &Disk) -> Result<(), MachineError> {
    qmp.execute_io("block_set_io_throttle", throttle_arguments(disk))
        .await?;
    Ok(())
}

/// QEMU wants all six numbers. 0 means no limit.
fn throttle_arguments(disk: &Disk) -> Value {
    let device = disk_device_id(&disk.name);
    // A virtio-blk device consists of two, and the inner one has the disk.
    let id = match disk.bus {
        DiskBus::VirtioBlk => format!("/machine/peripheral/{device}/virtio-backend"),
        DiskBus::VirtioScsi | DiskBus::Sata => device,
    };
    json!({
        "id": id,
        "iops": disk.iops.map_or(0, NonZeroU32::get),
        "iops_rd": 0,
        "iops_wr": 0,
        "bps": disk.bandwidth_mb.map_or(0, NonZeroU64::get) * MIB,
        "bps_rd": 0,
        "bps_wr": 0,
    })
}
