//! Disks and CD-ROMs: the chain of block nodes, and the device on top of it.
//!
//! Every image of a chain is a separate node with an explicit format, and the last one is explicitly declared to have
//! no backing file. So QEMU never follows a file name in a header, nor guesses a format: a guest that writes an image
//! header into its raw disk gains nothing.

use std::path::Path;

use plasmavmc_types::{
    Cdrom, Disk, DiskAio, DiskBus, DiskCache, DiskDiscard, DiskFormat, DiskSerial, GuestOs, ShortName, VmSpec,
};
use serde_json::{Value, json};

use super::names::{backing_nodes, backup_node, disk_device_id, disk_node, file_node, layer_node, top_node};
use super::option::{QemuObject, path_text};
use super::slots::PciAddress;
use super::{CephAccess, ImageMedium, VmResources, VolumeLayer};
use crate::refused::{FormatName, PreflightError};

/// The number of drives that one SATA controller supports.
const PORTS_PER_SATA: usize = 6;
/// With the default, the first write to a cluster also writes a whole table of 64 KiB.
const L2_ENTRY_BYTES: u64 = 4096;
pub(super) const SCSI_CONTROLLER_ID: &str = "scsi";

/// How an image is opened.
struct ImageOpenOptions {
    read_only: bool,
    cache: DiskCache,
    aio: DiskAio,
    discard: DiskDiscard,
}

impl ImageOpenOptions {
    fn for_disk(disk: &Disk) -> Self {
        Self {
            read_only: disk.read_only,
            cache: disk.cache,
            aio: disk.aio.unwrap_or_default(),
            discard: disk.discard,
        }
    }

    fn for_backing(disk: &Disk) -> Self {
        Self {
            read_only: true,
            discard: DiskDiscard::Ignore,
            ..Self::for_disk(disk)
        }
    }

    fn for_cdrom() -> Self {
        Self {
            read_only: true,
            cache: DiskCache::Writeback,
            aio: DiskAio::Threads,
            discard: DiskDiscard::Ignore,
        }
    }

    fn apply_to_node(&self, node: QemuObject) -> QemuObject {
        let cache = json!({ "direct": self.cache.is_direct(), "no-flush": self.cache == DiskCache::Unsafe });
        node.with("read-only", self.read_only)
            .with("cache", cache)
            .with("discard", discard_option(self.discard))
    }

    fn file_node(&self, name: &str, path: &str, medium: ImageMedium) -> QemuObject {
        let aio = match self.aio {
            DiskAio::Threads => "threads",
            DiskAio::Native => "native",
        };
        // Without `locking`, QEMU silently runs without locks where the file system does not support them.
        let node = QemuObject::block_node(medium.driver(), name)
            .with("filename", path)
            .with("locking", "on")
            .with("aio", aio);
        self.apply_to_node(node)
    }

    fn rbd_node(&self, name: &str, ceph: &CephAccess, image: &Path) -> QemuObject {
        self.apply_to_node(rbd_object(ceph, image).with("node-name", name))
    }

    fn format_node(&self, name: &str, format: DiskFormat, file: &str, backing: Option<&str>) -> QemuObject {
        let node = QemuObject::block_node(&FormatName(format).to_string(), name).with("file", file);
        let node = match format {
            DiskFormat::Qcow2 => node.with("backing", backing.map_or(Value::Null, Value::from)),
            DiskFormat::Raw => node,
        };
        self.apply_to_node(node)
    }
}

fn rbd_object(ceph: &CephAccess, image: &Path) -> QemuObject {
    let name = image.file_name().unwrap_or_default().to_string_lossy();
    let (image, snapshot) = name
        .split_once('@')
        .map_or((&*name, None), |(image, at)| (image, Some(at)));
    QemuObject::new("driver", "rbd")
        .with("pool", ceph.pool.as_str())
        .with("image", image)
        .with_optional("snapshot", snapshot)
        .with("user", ceph.user.as_str())
        .with("conf", ceph.config.to_string_lossy())
}

/// Describes an RBD image to `qemu-img`.
pub(crate) fn rbd_options(ceph: &CephAccess, image: &Path) -> Value {
    json!({ "driver": "raw", "file": rbd_object(ceph, image).into_value() })
}

/// An RBD image is raw, whatever the format of the disk is in a directory. Ceph itself reads the image of a clone.
fn rbd_disk_nodes(disk: &Disk, ceph: &CephAccess, image: &Path) -> Vec<QemuObject> {
    let access = ImageOpenOptions::for_disk(disk);
    // Named like a layer, because it is replaced and closed like one.
    let name = layer_node(disk, 0);
    vec![
        access.rbd_node(&name, ceph, image),
        access.format_node(&disk_node(&disk.name), DiskFormat::Raw, &name, None),
    ]
}

fn discard_option(discard: DiskDiscard) -> &'static str {
    match discard {
        DiskDiscard::Unmap => "unmap",
        DiskDiscard::Ignore => "ignore",
    }
}

/// Whether this disk can be replicated, if the VM was started with replication. Read-only disks never change.
pub fn is_replicable(disk: &Disk) -> bool {
    !disk.read_only
}

/// The block node that the guest's device uses.
pub fn drive_node(disk: &Disk, resources: &VmResources) -> String {
    match resources.copies && is_replicable(disk) {
        true => top_node(&disk.name),
        false => disk_node(&disk.name),
    }
}

/// The node above a disk that can have replicas. `below` is the disk itself, or the set of the disk and its replicas.
fn top_node_object(disk: &Disk, below: &str) -> QemuObject {
    QemuObject::block_node("raw", top_node(&disk.name))
        .with("file", below)
        .with("discard", discard_option(disk.discard))
}

/// The options of the top node, for `blockdev-reopen`.
pub(crate) fn top_node_options(disk: &Disk, below: &str) -> Value {
    top_node_object(disk, below).into_value()
}

/// The block nodes of a disk, each after its backing nodes.
pub(super) fn disk_nodes(disk: &Disk, field: &str, resources: &VmResources) -> Result<Vec<QemuObject>, PreflightError> {
    if let Some(ceph) = resources.ceph(&disk.location) {
        return Ok(rbd_disk_nodes(
            disk,
            ceph,
            resources.resolve_image(field, &disk.location)?.0,
        ));
    }
    let mut nodes = Vec::new();
    let mut below: Option<String> = None;
    let access = ImageOpenOptions::for_backing(disk);
    for (index, image) in disk.backing.iter().enumerate().rev() {
        let field = format!("{field}.backing[{index}].location");
        let (format_name, file_name) = backing_nodes(&disk.name, index + 1);
        let (path, medium) = resources.resolve_image(&field, &image.location)?;
        nodes.push(access.file_node(&file_name, path_text(&field, path)?, medium));
        nodes.push(access.format_node(&format_name, image.format, &file_name, below.as_deref()));
        below = Some(format_name);
    }
    let field = format!("{field}.location");
    let access = ImageOpenOptions::for_disk(disk);
    let (path, medium) = resources.resolve_image(&field, &disk.location)?;
    if resources.restoring.contains(&disk.location) {
        nodes.push(backup_object(disk));
        below = Some(backup_node(&disk.name));
    }
    let layers = resources.layers(&disk.location);
    for (index, layer) in layers.iter().enumerate().rev() {
        nodes.extend(layer_objects(disk, layer, index > 0, below.as_deref())?);
        below = Some(layer_node(disk, layer.inode));
    }
    match below.as_deref().filter(|_| !layers.is_empty()) {
        // A pass-through node, so that the nodes above keep the same child while layers are added and removed below it.
        Some(newest) => nodes.push(access.format_node(&disk_node(&disk.name), DiskFormat::Raw, newest, None)),
        None => {
            let file_name = file_node(&disk.name);
            nodes.push(access.file_node(&file_name, path_text(&field, path)?, medium));
            nodes.push(access.format_node(&disk_node(&disk.name), disk.format, &file_name, below.as_deref()));
        }
    }
    Ok(nodes)
}

/// While the server is away, reads wait instead of failing.
fn backup_object(disk: &Disk) -> QemuObject {
    QemuObject::block_node("nbd", backup_node(&disk.name))
        .with("server", json!({ "type": "unix", "path": crate::file::RESTORE_SOCKET }))
        .with("export", disk.name.as_str())
        .with("read-only", true)
        .with("open-timeout", 20)
        .with("reconnect-delay", i32::MAX)
}

/// The nodes of these sealed layers, and the options that put the active layer on top of them.
pub(crate) fn sealed_layer_nodes(
    disk: &Disk,
    active: &VolumeLayer,
    sealed: &[VolumeLayer],
) -> Result<(Vec<Value>, Value), PreflightError> {
    let mut below = disk.backing.first().map(|_| backing_nodes(&disk.name, 1).0);
    let mut nodes = Vec::new();
    for layer in sealed.iter().rev() {
        nodes.extend(layer_objects(disk, layer, true, below.as_deref())?.map(QemuObject::into_value));
        below = Some(layer_node(disk, layer.inode));
    }
    let [_, active] = layer_objects(disk, active, false, below.as_deref())?;
    Ok((nodes, active.into_value()))
}

/// The file of a sealed layer is open for writing, too. Otherwise QEMU would open it again for a merge, by a name that
/// may belong to another file by then.
fn layer_objects(
    disk: &Disk,
    layer: &VolumeLayer,
    is_sealed: bool,
    below: Option<&str>,
) -> Result<[QemuObject; 2], PreflightError> {
    let name = layer_node(disk, layer.inode);
    let (file, path) = (format!("{name}-file"), path_text("layer", &layer.path)?);
    let format = ImageOpenOptions {
        read_only: is_sealed || disk.read_only,
        ..ImageOpenOptions::for_disk(disk)
    };
    let qcow2 = format
        .format_node(&name, DiskFormat::Qcow2, &file, below)
        .with("l2-cache-entry-size", L2_ENTRY_BYTES)
        .with_optional("l2-cache-size", l2_cache_bytes(disk.size_mb));
    Ok([
        ImageOpenOptions::for_disk(disk).file_node(&file, path, ImageMedium::File),
        qcow2,
    ])
}

/// The cache that covers all tables of a layer, if QEMU's default does not. QEMU uses only what the guest's accesses need.
fn l2_cache_bytes(size_mb: u64) -> Option<u64> {
    const DEFAULT_L2_CACHE_BYTES: u64 = 32 << 20;
    // Enough for 1 TiB with subclusters, and for twice that without.
    const MAX_L2_CACHE_BYTES: u64 = 256 << 20;
    let needed_bytes = ((size_mb << 20) / 4096).next_multiple_of(64 << 10);
    (needed_bytes > DEFAULT_L2_CACHE_BYTES).then_some(needed_bytes.min(MAX_L2_CACHE_BYTES))
}

/// The block nodes of a new layer, which is put on top of the chain afterwards.
pub(crate) fn layer_nodes(disk: &Disk, layer: &VolumeLayer) -> Result<[Value; 2], PreflightError> {
    Ok(layer_objects(disk, layer, false, None)?.map(QemuObject::into_value))
}

/// The options for `blockdev-reopen` of a sealed layer that is about to take the data of another one. Without them,
/// QEMU would fill all space that the guest has discarded with zeros.
pub(crate) fn merge_target_options(
    disk: &Disk,
    layer: &VolumeLayer,
    below: Option<&str>,
) -> Result<Value, PreflightError> {
    let [_, format] = layer_objects(disk, layer, true, below)?;
    let zeroes = match disk.discard {
        DiskDiscard::Unmap => "unmap",
        DiskDiscard::Ignore => "on",
    };
    Ok(format.with("detect-zeroes", zeroes).into_value())
}

/// The block nodes of a disk, plus the top node if the disk can have replicas.
pub(super) fn drive_nodes(
    disk: &Disk,
    field: &str,
    resources: &VmResources,
) -> Result<Vec<QemuObject>, PreflightError> {
    let mut nodes = disk_nodes(disk, field, resources)?;
    if resources.copies && is_replicable(disk) {
        nodes.push(top_node_object(disk, &disk_node(&disk.name)));
    }
    Ok(nodes)
}

pub(super) fn cdrom_nodes(
    cdrom: &Cdrom,
    field: &str,
    resources: &VmResources,
) -> Result<Vec<QemuObject>, PreflightError> {
    let Some(image) = &cdrom.image else {
        return Ok(Vec::new());
    };
    let field = format!("{field}.image");
    let access = ImageOpenOptions::for_cdrom();
    let (path, medium) = resources.resolve_image(&field, image)?;
    let file_name = file_node(&cdrom.name);
    let file = match resources.ceph(image) {
        Some(ceph) => access.rbd_node(&file_name, ceph, path),
        None => access.file_node(&file_name, path_text(&field, path)?, medium),
    };
    let format = access.format_node(&disk_node(&cdrom.name), DiskFormat::Raw, &file_name, None);
    Ok(vec![file, format])
}

/// Where a disk is attached: its own PCI address, a number on the SCSI bus, or a number among the SATA drives.
pub(super) enum DiskAttachment {
    Pci(PciAddress),
    /// Without a number QEMU uses the first free one.
    Scsi(Option<usize>),
    Sata(usize),
}

impl DiskAttachment {
    pub fn sata_controller(number: usize) -> usize {
        number / PORTS_PER_SATA
    }

    pub fn sata_controller_id(controller: usize) -> String {
        format!("sata{controller}")
    }

    fn apply_to_device(self, device: QemuObject) -> QemuObject {
        match self {
            DiskAttachment::Pci(address) => address.apply_to_device(device),
            DiskAttachment::Scsi(number) => device
                .with("bus", format!("{SCSI_CONTROLLER_ID}.0"))
                .with_optional("scsi-id", number),
            DiskAttachment::Sata(number) => {
                let controller = Self::sata_controller_id(Self::sata_controller(number));
                device.with("bus", format!("{controller}.{}", number % PORTS_PER_SATA))
            }
        }
    }
}

/// The device that the guest sees.
pub(super) fn disk_device(
    spec: &VmSpec,
    disk: &Disk,
    resources: &VmResources,
    attachment: DiskAttachment,
    boot_index: Option<usize>,
) -> QemuObject {
    let driver = match disk.bus {
        DiskBus::VirtioBlk => "virtio-blk-pci",
        DiskBus::VirtioScsi => "scsi-hd",
        DiskBus::Sata => "ide-hd",
    };
    let is_write_back = !matches!(disk.cache, DiskCache::Writethrough | DiskCache::Directsync);
    // The quorum driver drops discards, and passes on writes of zeros. Without UNMAP, Linux trims by WRITE SAME, and
    // Windows not at all.
    let trims_by_zeros = disk.bus == DiskBus::VirtioScsi && spec.is_replicated() && spec.os != GuestOs::Windows;
    // It gets no iothread. QEMU 7.2 moves a disk into that thread whenever the guest initializes it, and aborts if a merge
    // is running then.
    let device = QemuObject::device(driver, disk_device_id(&disk.name))
        .with_optional("max_unmap_size", trims_by_zeros.then_some(0))
        .with("drive", drive_node(disk, resources))
        .with("write-cache", if is_write_back { "on" } else { "off" })
        // A write error pauses the guest, which can continue once there is space again, or without the replica that
        // failed. An unreadable sector would
        // pause it forever, so read errors are reported to the guest.
        .with("werror", "stop")
        .with("rerror", "report")
        .with_optional("serial", disk_serial(disk))
        .with_optional("bootindex", boot_index);
    attachment.apply_to_device(device)
}

pub(super) fn cdrom_device(cdrom: &Cdrom, number: usize, boot_index: Option<usize>) -> QemuObject {
    let drive = cdrom.image.as_ref().map(|_| disk_node(&cdrom.name));
    let device = QemuObject::device("ide-cd", disk_device_id(&cdrom.name))
        .with_optional("drive", drive)
        .with_optional("bootindex", boot_index);
    DiskAttachment::Sata(number).apply_to_device(device)
}

fn disk_serial(disk: &Disk) -> Option<String> {
    let named = |name: &ShortName| DiskSerial::new(name.as_str()).ok();
    let serial = disk.serial.clone().or_else(|| named(&disk.name));
    serial.map(|serial| serial.to_string())
}
