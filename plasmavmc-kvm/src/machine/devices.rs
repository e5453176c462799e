//! Adds and removes devices while the guest executes. The record is written before QEMU gets the command, so that a
//! later server knows every PCI address that may be in use.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_types::{Disk, Nic, ShortName, VmSpec, VmSpecFields};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::error::MachineError;
use super::timeouts;
use crate::argv::{
    HotplugKind, ResolvedImage, disk_device_id, disk_node_names, drive_node, netdev_id, nic_device_id, plug_disk,
    plug_nic, top_node,
};
use crate::qmp::{EventsError, Qmp};
use crate::replicas::{ReplicaName, replicated_top_nodes};
use crate::runtime::{RuntimeDirectory, StartRecord};

const MIB: u64 = 1024 * 1024;

/// A VM's record while a change is made to it.
pub struct RecordEditor {
    pub directory: Arc<RuntimeDirectory>,
    pub record: StartRecord,
}

impl RecordEditor {
    fn write(&self) -> Result<(), MachineError> {
        Ok(self.directory.write_record(&self.record)?)
    }

    /// Restores the previous record after a failed change. The changed record may already have been written.
    fn revert_on_error(&mut self, before: StartRecord, done: Result<(), MachineError>) -> Result<(), MachineError> {
        if done.is_err() && self.record != before {
            self.record = before;
            // A server that reads the record later compares it with QEMU.
            if let Err(error) = self.write() {
                tracing::warn!(vm = %self.record.id, %error, "the runtime record lists a device that was not added");
            }
        }
        done
    }

    /// Changes the specification, and writes the record.
    pub(super) fn update_spec(&mut self, change: impl FnOnce(&mut VmSpecFields)) -> Result<(), MachineError> {
        self.record.spec = self.record.spec.edit(change)?;
        self.write()
    }

    pub(super) fn disk(&self, name: &ShortName) -> Result<&Disk, MachineError> {
        let disk = self.record.spec.disks.iter().find(|disk| disk.name == *name);
        disk.ok_or_else(|| no_such_device("disk", name))
    }
}

pub async fn add_disk(
    qmp: &Qmp,
    editor: &mut RecordEditor,
    disk: Disk,
    images: Vec<ResolvedImage>,
    replicas: &[ReplicaName],
) -> Result<(), MachineError> {
    let before = editor.record.clone();
    let added = try_add_disk(qmp, editor, disk, images, replicas).await;
    editor.revert_on_error(before, added)
}

async fn try_add_disk(
    qmp: &Qmp,
    editor: &mut RecordEditor,
    disk: Disk,
    images: Vec<ResolvedImage>,
    replicas: &[ReplicaName],
) -> Result<(), MachineError> {
    check_name_unused(&editor.record.spec, &disk.name)?;
    let record = &mut editor.record;
    // A volume that the VM had before may have other layers by now.
    record
        .placed
        .images
        .retain(|old| !images.iter().any(|new| new.location == old.location));
    record.placed.images.extend(images);
    let mut plug = plug_disk(&record.spec, &mut record.slots, &disk, &record.placed)?;
    if !replicas.is_empty() {
        plug.nodes.retain(|node| node["node-name"] != top_node(&disk.name));
        plug.nodes.extend(replicated_top_nodes(&disk, replicas));
    }
    editor.update_spec(|fields| fields.disks.push(disk.clone()))?;
    crate::cgroups::update_limit(editor.record.id, &editor.record.spec);
    let added = async {
        // Only the connection that was opened before is known to the cluster, and can be fenced.
        let graph = crate::layers::query_block_graph(qmp).await?;
        let is_new = |node: &Value| !graph.has_node(node["node-name"].as_str().unwrap_or_default());
        for node in plug.nodes.iter().filter(|node| node["driver"] != "rbd" || is_new(node)) {
            if node["driver"] == "rbd" && !disk.read_only {
                return Err(crate::qmp::QmpError::File(
                    "the RBD image was closed meanwhile".to_owned(),
                ));
            }
            qmp.add_block_node(node.clone()).await?;
        }
        qmp.execute("device_add", plug.device.clone()).await
    };
    if let Err(error) = added.await {
        // The last node first, because it uses the others. QEMU refuses to delete a node that was never added, which is
        // fine.
        for node in plug.nodes.iter().rev() {
            let name = json!({ "node-name": node.get("node-name") });
            let _ = qmp.execute_io("blockdev-del", name).await;
        }
        return Err(error.into());
    }
    Ok(())
}

pub fn record_moved_disk(
    editor: &mut RecordEditor,
    moved: &Disk,
    images: Vec<ResolvedImage>,
) -> Result<(), MachineError> {
    let known = &mut editor.record.placed.images;
    for image in images {
        if known.iter().all(|old| old.location != image.location) {
            known.push(image);
        }
    }
    editor.update_spec(|fields| {
        fields
            .disks
            .iter_mut()
            .filter(|disk| disk.name == moved.name)
            .for_each(|disk| disk.clone_from(moved))
    })
}

pub async fn remove_disk(
    qmp: &Qmp,
    editor: &mut RecordEditor,
    name: &ShortName,
    timeout: Duration,
) -> Result<(), MachineError> {
    let disk = editor.disk(name)?;
    unplug(qmp, &disk_device_id(name), timeout).await?;
    close_block_nodes(qmp, disk).await?;
    editor.record.slots.release(HotplugKind::Disk, name);
    editor.update_spec(|fields| {
        fields.disks.retain(|disk| disk.name != *name);
        fields.boot_order.retain(|device| device != name);
    })
}

async fn close_block_nodes(qmp: &Qmp, disk: &Disk) -> Result<(), MachineError> {
    for node in list_open_nodes(qmp, disk).await? {
        // Its layers lie between the disk and its images.
        crate::layers::cancel_merge(qmp, &disk.name).await?;
        qmp.execute_io("blockdev-del", json!({ "node-name": node })).await?;
    }
    Ok(crate::layers::cancel_merge(qmp, &disk.name).await?)
}

/// The block nodes of a disk that QEMU has, starting with the one that the guest sees.
async fn list_open_nodes(qmp: &Qmp, disk: &Disk) -> Result<Vec<String>, MachineError> {
    let answer = qmp.execute("query-named-block-nodes", json!({ "flat": true })).await?;
    let present = answer.as_array().map(Vec::as_slice).unwrap_or_default();
    let names = || present.iter().filter_map(|node| node["node-name"].as_str());
    let mut nodes = disk_node_names(disk);
    nodes.splice(1..1, crate::replicas::replication_nodes(disk, names()));
    let names: BTreeSet<&str> = names().collect();
    nodes.retain(|node| names.contains(node.as_str()));
    Ok(nodes)
}

pub async fn add_nic(qmp: &Qmp, editor: &mut RecordEditor, nic: Nic, taps: Vec<OwnedFd>) -> Result<(), MachineError> {
    let before = editor.record.clone();
    let added = try_add_nic(qmp, editor, nic, taps).await;
    editor.revert_on_error(before, added)
}

async fn try_add_nic(
    qmp: &Qmp,
    editor: &mut RecordEditor,
    nic: Nic,
    mut taps: Vec<OwnedFd>,
) -> Result<(), MachineError> {
    check_name_unused(&editor.record.spec, &nic.name)?;
    let mut names: Vec<String> = (0..taps.len())
        .map(|queue| format!("tap{queue}-{}", nic.name))
        .collect();
    let record = &mut editor.record;
    let mut plug = plug_nic(&record.spec.machine, &mut record.slots, &nic, &names)?;
    for (name, device) in super::vhost::enable(&mut plug.netdev, &nic, record, |queue| {
        format!("vhost{queue}-{}", nic.name)
    }) {
        taps.push(
            device
                .open()
                .map_err(|error| crate::qmp::QmpError::File(error.to_string()))?,
        );
        names.push(name);
    }
    editor.update_spec(|fields| fields.nics.push(nic.clone()))?;
    let added = async {
        for (name, tap) in names.iter().zip(taps) {
            qmp.getfd(name, tap, timeouts::COMMAND).await?;
        }
        qmp.execute("netdev_add", plug.netdev).await?;
        qmp.execute("device_add", plug.device).await
    };
    if let Err(error) = added.await {
        let _ = qmp.execute("netdev_del", json!({ "id": netdev_id(&nic.name) })).await;
        // A tap exists as long as one of its descriptors is open. If the card already owns the descriptor, QEMU
        // refuses, which is fine.
        for name in names {
            let _ = qmp.execute("closefd", json!({ "fdname": name })).await;
        }
        return Err(error.into());
    }
    Ok(())
}

pub async fn remove_nic(
    qmp: &Qmp,
    editor: &mut RecordEditor,
    name: &ShortName,
    timeout: Duration,
) -> Result<(), MachineError> {
    if !editor.record.spec.nics.iter().any(|nic| nic.name == *name) {
        return Err(no_such_device("network card", name));
    }
    // The guest can refuse to release the card, but it cannot bring this link up again.
    let link = json!({ "name": netdev_id(name), "up": false });
    qmp.execute("set_link", link).await?;
    editor.record.disconnected_nics.insert(name.clone());
    editor.write()?;
    unplug(qmp, &nic_device_id(name), timeout)
        .await
        .map_err(|error| match error {
            MachineError::NotReleased { .. } => MachineError::CardNotReleased { name: name.to_string() },
            other => other,
        })?;
    qmp.execute("netdev_del", json!({ "id": netdev_id(name) })).await?;
    editor.record.slots.release(HotplugKind::Nic, name);
    editor.record.disconnected_nics.remove(name);
    editor.update_spec(|fields| {
        fields.nics.retain(|nic| nic.name != *name);
        fields.boot_order.retain(|device| device != name);
    })
}

/// If the guest has released the card after all, it leaves the record, so that it is added as a new one.
pub async fn reconnect_nic(qmp: &Qmp, editor: &mut RecordEditor, name: &ShortName) -> Result<(), MachineError> {
    if !present_devices(qmp).await?.contains(&nic_device_id(name)) {
        return prune_missing_devices(qmp, editor).await;
    }
    let link = json!({ "name": netdev_id(name), "up": true });
    qmp.execute("set_link", link).await?;
    editor.record.disconnected_nics.remove(name);
    editor.write()
}

/// Removes devices from a record that QEMU does not have: a server died after it wrote the record and before QEMU got
/// the command.
pub async fn prune_missing_devices(qmp: &Qmp, editor: &mut RecordEditor) -> Result<(), MachineError> {
    let present = present_devices(qmp).await?;
    let mut lost_disks = editor.record.spec.disks.clone();
    lost_disks.retain(|disk| !present.contains(&disk_device_id(&disk.name)));
    let mut lost_nics = editor.record.spec.nics.clone();
    lost_nics.retain(|nic| !present.contains(&nic_device_id(&nic.name)));
    if lost_disks.is_empty() && lost_nics.is_empty() {
        return Ok(());
    }
    for disk in &lost_disks {
        tracing::warn!(vm = %editor.record.id, disk = %disk.name, "device is in the runtime record but not in QEMU");
        close_block_nodes(qmp, disk).await?;
        editor.record.slots.release(HotplugKind::Disk, &disk.name);
    }
    for nic in &lost_nics {
        tracing::warn!(vm = %editor.record.id, nic = %nic.name, "device is in the runtime record but not in QEMU");
        // QEMU refuses this if the host's side was never added either.
        let _ = qmp.execute("netdev_del", json!({ "id": netdev_id(&nic.name) })).await;
        editor.record.slots.release(HotplugKind::Nic, &nic.name);
        editor.record.disconnected_nics.remove(&nic.name);
    }
    let is_lost = |name: &ShortName| {
        lost_disks.iter().any(|disk| disk.name == *name) || lost_nics.iter().any(|nic| nic.name == *name)
    };
    editor.update_spec(|fields| {
        fields.disks.retain(|disk| !is_lost(&disk.name));
        fields.nics.retain(|nic| !is_lost(&nic.name));
        fields.boot_order.retain(|name| !is_lost(name));
    })
}

/// QEMU frees the nodes of a device a moment after it stops listing it. Its event says so, unless that has passed.
const DEVICE_CLEANUP: Duration = Duration::from_secs(1);

/// Asks the guest to release a device, and waits until it has.
async fn unplug(qmp: &Qmp, device: &str, timeout: Duration) -> Result<(), MachineError> {
    let mut events = qmp.events();
    let (mut is_gone, mut deadline) = (false, Instant::now() + timeout);
    let not_released = || MachineError::NotReleased {
        device: device.to_owned(),
        timeout,
    };
    if let Err(error) = qmp.execute("device_del", json!({ "id": device })).await {
        // The guest may have obeyed an earlier request since.
        if present_devices(qmp).await?.contains(device) {
            return Err(error.into());
        }
        (is_gone, deadline) = (true, Instant::now() + DEVICE_CLEANUP);
    }
    loop {
        let event = match tokio::time::timeout_at(deadline, events.next()).await {
            Err(_) if is_gone => return Ok(()),
            Err(_) => return Err(not_released()),
            Ok(Ok(event)) => event,
            Ok(Err(EventsError::Closed)) => return Err(not_released()),
            // The event may have been lost, so QEMU has to be asked whether the device is gone.
            Ok(Err(EventsError::Lagged { .. })) if !present_devices(qmp).await?.contains(device) => return Ok(()),
            Ok(Err(EventsError::Lagged { .. })) => continue,
        };
        let is_it = event.data.get("device").and_then(Value::as_str) == Some(device);
        match event.name.as_str() {
            "DEVICE_DELETED" if is_it => return Ok(()),
            "DEVICE_UNPLUG_GUEST_ERROR" if is_it => return Err(not_released()),
            _ => {}
        }
    }
}

/// The devices that have an id.
pub(super) async fn present_devices(qmp: &Qmp) -> Result<BTreeSet<String>, MachineError> {
    let answer = qmp
        .execute("qom-list", json!({ "path": "/machine/peripheral" }))
        .await?;
    let entries = answer.as_array().into_iter().flatten();
    Ok(entries
        .filter_map(|entry| Some(entry.get("name")?.as_str()?.to_owned()))
        .collect())
}

/// Enlarges a disk. The guest sees the new size at once.
pub async fn resize_disk(
    qmp: &Qmp,
    editor: &mut RecordEditor,
    name: &ShortName,
    size_mb: u64,
) -> Result<(), MachineError> {
    let disk = editor.disk(name)?;
    if size_mb < disk.size_mb {
        return Err(MachineError::WouldShrink {
            name: name.to_string(),
            have_mb: disk.size_mb,
        });
    }
    let arguments = json!({ "node-name": drive_node(disk, &editor.record.placed), "size": size_mb * MIB });
    qmp.execute_io("block_resize", arguments).await?;
    editor.update_spec(|fields| {
        for disk in fields.disks.iter_mut().filter(|disk| disk.name == *name) {
            disk.size_mb = size_mb;
        }
    })
}

fn check_name_unused(spec: &VmSpec, name: &ShortName) -> Result<(), MachineError> {
    let disks = spec.disks.iter().map(|disk| &disk.name);
    let cdroms = spec.cdroms.iter().map(|cdrom| &cdrom.name);
    let nics = spec.nics.iter().map(|nic| &nic.name);
    if disks.chain(cdroms).chain(nics).any(|present| present == name) {
        let name = name.to_string();
        return Err(MachineError::DeviceExists { name });
    }
    Ok(())
}

pub(super) fn no_such_device(kind: &'static str, name: &ShortName) -> MachineError {
    MachineError::NoSuchDevice {
        kind,
        name: name.to_string(),
    }
}
