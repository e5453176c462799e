//! Builds the command line of a VM, as a pure function: the same specification on the same host always gives the same
//! arguments.
//!
//! Must never happen here: I/O; a value of the specification that becomes an option of its own; a device whose name or
//! PCI address depends on which other devices are plugged in; an image that QEMU opens although the command line does
//! not name it.
//!
//! ```text
//!   VmSpec      what is wanted ----+
//!   HostFacts   what there is -----+--> command_line --> CommandLine --> the guard starts it
//!   Placed      what was prepared -+         |
//!                                            +--> PciSlots --> plug_disk, plug_nic --> QMP
//! ```

mod board;
mod devices;
mod disk;
mod hotplug;
mod names;
mod nic;
mod option;
mod slots;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use plasmavmc_types::{CpuModel, Disk, DiskBus, DiskLocation, NicModel, ShortName, VmId, VmSpec};
use serde::{Deserialize, Serialize};

use crate::refused::{PreflightError, PreflightReason};
pub use crate::tool::CephAccess;
use crate::version::QemuVersion;
use disk::{DiskAttachment, cdrom_device, cdrom_nodes, disk_device, drive_nodes};
use nic::{netdev, nic_device};
use option::ArgvBuilder;

pub use crate::accel::Accelerator;
pub use board::{cpu_model, parse_vm_id};
pub(crate) use devices::USB_BUS;
pub use disk::{drive_node, is_replicable};
pub(crate) use disk::{layer_nodes, merge_target_options, rbd_options, sealed_layer_nodes, top_node_options};
pub(crate) use hotplug::image_nodes;
pub use hotplug::{DiskPlug, NicPlug, cdrom_medium_nodes, plug_disk, plug_nic, replug_disk, tap_count};
pub use names::{disk_device_id, disk_node, disk_node_names, file_node, netdev_id, nic_device_id, top_node};
pub(crate) use names::{fnv1a_hash, layer_node, layer_prefix, node_key};
pub use slots::{HotplugKind, PciSlots};

/// The properties of a host that apply to every VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QemuCapabilities {
    pub qemu: QemuVersion,
    pub accelerator: Accelerator,
    pub uefi: UefiFirmwares,
    /// For a VM that names no CPU model. `None`: all features of this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_model: Option<CpuModel>,
}

/// The UEFI firmware that is installed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UefiFirmwares {
    pub plain: Option<UefiFirmware>,
    pub secure_boot: Option<UefiFirmware>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UefiFirmware {
    /// The firmware's code, which all VMs share.
    pub code: PathBuf,
    /// The template of the firmware's variables. Every VM gets a copy, in which it keeps its boot entries.
    pub vars_template: PathBuf,
}

impl UefiFirmwares {
    pub fn for_boot_mode(&self, secure_boot: bool) -> Option<&UefiFirmware> {
        if secure_boot { &self.secure_boot } else { &self.plain }.as_ref()
    }
}

/// The host resources that were prepared for this start of the VM.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct VmResources {
    /// Every volume, and every file that is a block device. A file that is not listed is a regular file.
    pub images: Vec<ResolvedImage>,
    /// For each NIC on a bridge, by name: the descriptors that QEMU inherits, one per queue.
    pub taps: BTreeMap<ShortName, Vec<i32>>,
    /// The VM's own copy of the firmware's variables. It outlives the runtime directory.
    pub uefi_vars: Option<PathBuf>,
    /// The serial number of a machine with a seed disk for cloud-init, which is in the runtime directory.
    pub seed: Option<String>,
    /// The descriptor that QEMU inherits for its TPM.
    pub tpm: Option<i32>,
    /// Whether replicas of the disks can join and leave while the VM runs: see [`crate::replicas`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub copies: bool,
    /// Set if QEMU waits for the memory of a VM that migrates here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incoming: Option<IncomingLayout>,
    /// The host's kernel moves the frames of virtio cards, instead of QEMU's main loop.
    pub vhost_net: bool,
    /// The volumes whose backing layer is still being restored. QEMU reads it through [`crate::file::RESTORE_SOCKET`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restoring: Vec<DiskLocation>,
    /// An optional device may be missing.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pci: BTreeMap<ShortName, VfioDevice>,
    /// A UUID, for Windows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation_id: Option<String>,
}

/// A PCI device of the host that is bound to vfio-pci.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VfioDevice {
    /// The file of its IOMMU group.
    pub group: PathBuf,
    /// The addresses of its functions on the host.
    pub functions: Vec<String>,
}

/// Properties of a running QEMU that its specification does not determine. The migration destination must match them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncomingLayout {
    /// The versioned machine type: the alias `q35` resolves differently in each version of QEMU.
    pub machine: String,
    /// See [`QemuCapabilities::cpu_model`].
    pub cpu_model: Option<CpuModel>,
    /// After hotplug, the addresses differ from those that a fresh start assigns.
    pub slots: PciSlots,
    pub scsi_ids: BTreeMap<ShortName, usize>,
    /// See [`VmResources::vhost_net`]. A guest can see it, so it is not switched on by a migration.
    pub vhost_net: bool,
    /// The cards that the guest has not released. That their links are down arrives with its memory.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub disconnected_nics: BTreeSet<ShortName>,
}

/// Where an image is on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedImage {
    pub location: DiskLocation,
    pub path: PathBuf,
    pub medium: ImageMedium,
    /// The files of a volume that can be sealed: first `path`, then its sealed layers, newest first. Empty for others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub layers: Vec<VolumeLayer>,
    /// Set for an RBD image. Then `path` does not exist, and its file name is `IMAGE` or `IMAGE@SNAPSHOT`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ceph: Option<CephAccess>,
}

/// One file of a volume. Its name changes when it is sealed or merged, so QEMU knows it by its inode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeLayer {
    pub path: PathBuf,
    pub inode: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageMedium {
    File,
    BlockDevice,
}

impl ImageMedium {
    pub(crate) fn driver(self) -> &'static str {
        match self {
            Self::File => "file",
            Self::BlockDevice => "host_device",
        }
    }
}

impl VmResources {
    /// See [`ResolvedImage::layers`].
    pub fn layers(&self, location: &DiskLocation) -> &[VolumeLayer] {
        let image = self.images.iter().find(|image| image.location == *location);
        image.map(|image| image.layers.as_slice()).unwrap_or_default()
    }

    /// See [`ResolvedImage::ceph`].
    pub fn ceph(&self, location: &DiskLocation) -> Option<&CephAccess> {
        self.images
            .iter()
            .find(|image| image.location == *location)?
            .ceph
            .as_ref()
    }

    /// Returns a clone in which the image at `location` has this path and these layers.
    #[must_use]
    pub fn with_image_files(&self, location: &DiskLocation, path: &Path, layers: &[VolumeLayer]) -> Self {
        let mut resources = self.clone();
        for image in resources.images.iter_mut().filter(|image| image.location == *location) {
            (image.path, image.layers) = (path.to_owned(), layers.to_vec());
        }
        resources
    }

    /// The path of a disk on this host. An error names the disk.
    pub fn disk_path<'a>(&'a self, disk: &'a Disk) -> Result<&'a Path, PreflightError> {
        Ok(self.resolve_image(&format!("disks[{}]", disk.name), &disk.location)?.0)
    }

    /// The path of an image on this host, and whether it is a file or a block device.
    pub fn resolve_image<'a>(
        &'a self,
        field: &str,
        location: &'a DiskLocation,
    ) -> Result<(&'a Path, ImageMedium), PreflightError> {
        if let Some(image) = self.images.iter().find(|image| image.location == *location) {
            return Ok((&image.path, image.medium));
        }
        match location {
            DiskLocation::File { path } => Ok((path, ImageMedium::File)),
            DiskLocation::Volume { .. } => {
                let location = location.clone();
                Err(PreflightReason::Unresolved { location }.for_field(field))
            }
        }
    }
}

/// How to start a VM. Displayed with one argument per line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandLine {
    /// Without the program itself. QEMU has to be started in the VM's runtime directory.
    pub arguments: Vec<String>,
    /// The text of [`crate::file::QEMU_CONFIG`], if the arguments name that file.
    pub config: Option<String>,
    /// The PCI addresses in use, needed to plug in devices later.
    pub slots: PciSlots,
}

impl fmt::Display for CommandLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.arguments.iter().try_for_each(|argument| writeln!(f, "{argument}"))
    }
}

/// The arguments that start this VM on this host.
pub fn command_line(
    spec: &VmSpec,
    id: VmId,
    host: &QemuCapabilities,
    resources: &VmResources,
) -> Result<CommandLine, PreflightError> {
    let slots = match &resources.incoming {
        Some(incoming) => incoming.slots.clone(),
        None => assign_slots(spec)?,
    };
    let mut arguments = ArgvBuilder::default();
    board::write_identity(spec, id, &mut arguments);
    board::write_machine(spec, host, resources, &mut arguments)?;
    let config = board::write_kernel_cmdline(spec, &mut arguments);
    slots.write_root_ports(|kind, name| needs_io_ports(spec, kind, name), &mut arguments);
    board::write_channels(spec, host, &mut arguments);
    if resources.copies {
        board::write_replication_monitor(&mut arguments);
    }
    board::write_rng_backend(spec, &mut arguments);
    board::write_singleton_devices(spec, resources, &mut arguments);
    write_controllers(spec, &mut arguments);
    write_disks(spec, resources, &slots, &mut arguments)?;
    write_nics(spec, resources, &slots, &mut arguments)?;
    devices::write_usb_devices(spec, &mut arguments);
    devices::write_pci_devices(spec, resources, &mut arguments);
    if let Some(serial) = &resources.seed {
        board::write_seed_disk(spec, serial, &mut arguments);
    }
    if let Some(descriptor) = resources.tpm {
        board::write_tpm(descriptor, &mut arguments);
    }
    if resources.incoming.is_some() {
        arguments.push_option("-incoming", "defer");
    }
    let arguments = arguments.into_args();
    Ok(CommandLine {
        arguments,
        config,
        slots,
    })
}

fn assign_slots(spec: &VmSpec) -> Result<PciSlots, PreflightError> {
    let disks = (0..)
        .zip(&spec.disks)
        .filter(|(_, disk)| disk.bus == DiskBus::VirtioBlk);
    let disks = disks.map(|(index, disk)| (HotplugKind::Disk, &disk.name, format!("disks[{index}]")));
    let nics = (0..).zip(&spec.nics);
    let nics = nics.map(|(index, nic)| (HotplugKind::Nic, &nic.name, format!("nics[{index}]")));
    PciSlots::assign(&spec.machine, disks.chain(nics))
}

fn needs_io_ports(spec: &VmSpec, kind: HotplugKind, name: &ShortName) -> bool {
    let is_old = |nic: &plasmavmc_types::Nic| nic.name == *name && nic.model == NicModel::E1000;
    kind == HotplugKind::Nic && spec.nics.iter().any(is_old)
}

/// The position of a device in the boot order, counted from 1. 0 is reserved for a kernel that the host passes
/// directly.
///
/// Without a boot order, a VM boots from its disks and CD-ROMs. It boots from the network only on request: a disk that
/// does not boot should be noticed, not replaced by whichever boot server responds.
fn boot_index(spec: &VmSpec, name: &ShortName) -> Option<usize> {
    let disks = spec.disks.iter().map(|disk| &disk.name);
    let default_order = disks.chain(spec.cdroms.iter().map(|cdrom| &cdrom.name));
    let position = if spec.boot_order.is_empty() {
        default_order.into_iter().position(|device| device == name)
    } else {
        spec.boot_order.iter().position(|device| device == name)
    };
    position.map(|position| position + 1)
}

/// The number of drives on SATA: disks first, then CD-ROMs.
fn sata_disk_count(spec: &VmSpec) -> usize {
    spec.disks.iter().filter(|disk| disk.bus == DiskBus::Sata).count()
}

fn write_controllers(spec: &VmSpec, arguments: &mut ArgvBuilder) {
    let family = spec.machine.family();
    if spec.disks.iter().any(|disk| disk.bus == DiskBus::VirtioScsi) {
        arguments.push_json("-device", &board::scsi_controller(family));
    }
    let drives = sata_disk_count(spec) + spec.cdroms.len();
    let controllers = drives
        .checked_sub(1)
        .map_or(0, |last| DiskAttachment::sata_controller(last) + 1);
    for controller in 0..controllers {
        let id = DiskAttachment::sata_controller_id(controller);
        arguments.push_json("-device", &board::sata_controller(family, controller, id));
    }
}

fn write_disks(
    spec: &VmSpec,
    resources: &VmResources,
    slots: &PciSlots,
    arguments: &mut ArgvBuilder,
) -> Result<(), PreflightError> {
    let (mut scsi, mut sata) = (0.., 0..);
    for (index, disk) in spec.disks.iter().enumerate() {
        let field = format!("disks[{index}]");
        for node in drive_nodes(disk, &field, resources)? {
            arguments.push_json("-blockdev", &node);
        }
        let attachment = match disk.bus {
            DiskBus::VirtioScsi => {
                let known = resources.incoming.as_ref().and_then(|it| it.scsi_ids.get(&disk.name));
                DiskAttachment::Scsi(known.copied().or(scsi.next()))
            }
            DiskBus::Sata => DiskAttachment::Sata(sata.next().unwrap_or_default()),
            DiskBus::VirtioBlk => DiskAttachment::Pci(find_slot(spec, slots, HotplugKind::Disk, &disk.name, field)?),
        };
        let boot_index = boot_index(spec, &disk.name);
        arguments.push_json("-device", &disk_device(spec, disk, resources, attachment, boot_index));
    }
    for (index, cdrom) in spec.cdroms.iter().enumerate() {
        for node in cdrom_nodes(cdrom, &format!("cdroms[{index}]"), resources)? {
            arguments.push_json("-blockdev", &node);
        }
        let number = sata_disk_count(spec) + index;
        arguments.push_json("-device", &cdrom_device(cdrom, number, boot_index(spec, &cdrom.name)));
    }
    Ok(())
}

fn write_nics(
    spec: &VmSpec,
    resources: &VmResources,
    slots: &PciSlots,
    arguments: &mut ArgvBuilder,
) -> Result<(), PreflightError> {
    for (index, nic) in spec.nics.iter().enumerate() {
        let field = format!("nics[{index}]");
        let taps = resources.taps.get(&nic.name).map(Vec::as_slice).unwrap_or_default();
        let taps: Vec<String> = taps.iter().map(i32::to_string).collect();
        arguments.push_json("-netdev", &netdev(nic, &field, &taps)?);
        let address = find_slot(spec, slots, HotplugKind::Nic, &nic.name, field)?;
        arguments.push_json("-device", &nic_device(nic, address, boot_index(spec, &nic.name)));
    }
    Ok(())
}

fn find_slot(
    spec: &VmSpec,
    slots: &PciSlots,
    kind: HotplugKind,
    name: &ShortName,
    field: String,
) -> Result<slots::PciAddress, PreflightError> {
    let machine = spec.machine.clone();
    let found = slots.find(machine.family(), kind, name);
    found.ok_or_else(|| PreflightReason::NoSlot { machine, capacity: 0 }.for_field(field))
}
