//! The specification of a VM: the part of its record that its owner decides.

mod cloud_init;
mod defaults;
mod disk;
mod exposed;
mod identifiers;
mod machine;
mod nic;
mod policy;
mod ports;
mod ready;
mod replicas;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::conversions::checked_fields;
use crate::invalid::Validator;
use crate::{
    DeviceBus, FirmwarePart, LabelKey, LabelValue, MAX_DEVICES_PER_BUS, PoolName, ShortName, ValidationError, VmDevice,
    VmId, VmName,
};

pub use cloud_init::{CloudInit, PasswordHash, SshKey};
pub use defaults::VmDefaults;
pub use disk::{BackingImage, Cdrom, Disk, DiskAio, DiskBus, DiskCache, DiskDiscard, DiskFormat, DiskLocation, Volume};
pub use exposed::ExposedPort;
pub use identifiers::{
    BridgeName, CpuFlag, CpuModel, DiskSerial, InterfaceName, MachineFamily, MachineType, MachineVersion,
};
pub use machine::{Cpu, DirectBoot, Display, Firmware, GuestOs, GuestWatchdog};
pub use nic::{MacAddress, Nic, NicModel, NicNetwork, StaticIp};
pub use policy::{Affinity, AgentPolicy, Dependency, DependencyCondition, HaPolicy, RestartPolicy};
pub use ports::{AllowedPorts, PortRanges};
pub use ready::ReadyCondition;

const MAX_VCPUS: u32 = 255;
/// No firmware starts with less.
const MIN_MEMORY_MB: u64 = 16;
const MAX_MEMORY_MB: u64 = 16 * 1024 * 1024;
const MAX_DISKS: usize = 32;
const MAX_CDROMS: usize = 4;
const MAX_NICS: usize = 16;
const MAX_DEPENDENCIES: usize = 64;
const MAX_START_DELAY_S: u32 = 3600;
const MAX_LABELS: usize = 32;
const MAX_NOTES_BYTES: usize = 4096;

/// The fields of a specification, to be filled in freely and then checked by [`VmSpec::new`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmSpecFields {
    pub name: VmName,
    pub vcpus: u32,
    pub memory_mb: u64,
    #[serde(default)]
    pub cpu: Cpu,
    #[serde(default)]
    pub machine: MachineType,
    #[serde(default)]
    pub firmware: Firmware,
    /// Takes precedence over the boot order.
    #[serde(default)]
    pub direct_boot: Option<DirectBoot>,
    #[serde(default)]
    pub disks: Vec<Disk>,
    #[serde(default)]
    pub cdroms: Vec<Cdrom>,
    #[serde(default)]
    pub nics: Vec<Nic>,
    /// Names of disks, CD-ROMs and NICs, in the order in which the VM tries to boot from them. It does not try the
    /// others. Empty: the disks in their order, then the CD-ROMs. A VM boots from the network only if a NIC is named
    /// here.
    #[serde(default)]
    pub boot_order: Vec<ShortName>,
    #[serde(default)]
    pub display: Display,
    /// Gives the guest random numbers from the host, so that it does not wait for entropy at boot.
    #[serde(default = "default_true")]
    pub rng: bool,
    /// Lets the host reclaim memory that the guest does not need.
    #[serde(default = "default_true")]
    pub balloon: bool,
    /// Lets the guest report a kernel panic.
    #[serde(default = "default_true")]
    pub pvpanic: bool,
    #[serde(default)]
    pub watchdog: GuestWatchdog,
    #[serde(default)]
    pub agent: AgentPolicy,
    #[serde(default)]
    pub ha: HaPolicy,
    /// VMs with a higher priority go first in start, failover and drain, and last in stop.
    #[serde(default = "default_priority")]
    pub priority: u8,
    #[serde(default)]
    pub restart: RestartPolicy,
    #[serde(default)]
    pub depends_on: Vec<Dependency>,
    /// How long to wait before this VM starts, once all its dependencies are met.
    #[serde(default)]
    pub start_delay_s: u32,
    /// At every start the guest stays paused before its first instruction, until it is resumed.
    #[serde(default)]
    pub start_paused: bool,
    #[serde(default)]
    pub affinity: Affinity,
    /// Labels by which people and programs select VMs.
    #[serde(default)]
    pub labels: BTreeMap<LabelKey, LabelValue>,
    /// Sets up the guest at its first boot, if it has cloud-init.
    #[serde(default)]
    pub cloud_init: Option<CloudInit>,
    /// The VM cannot be deleted until this is unset.
    #[serde(default)]
    #[serde(rename = "protected")]
    pub deletion_protection: bool,
    /// A TPM 2.0. Its state is beside the first disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tpm: bool,
    /// Ports that every host forwards to the guest.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exposed_ports: Vec<ExposedPort>,
    /// The only ports at which the VM accepts connections. `None`: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed_ports: Option<AllowedPorts>,
    /// The only ports to which the VM may connect. `None`: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed_outgoing: Option<AllowedPorts>,
    /// When VMs that depend on this one may start. `None`: once its guest agent has answered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_when: Option<ReadyCondition>,
    /// The number of replicas of the VM's writable disks, including the primary.
    #[serde(default = "replicas::one", skip_serializing_if = "replicas::is_one")]
    #[serde(rename = "copies")]
    pub replicas: u32,
    /// Free text that describes the VM.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub notes: String,
    /// USB devices of the cluster. They may be plugged into any host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub usb_devices: Vec<VmDevice>,
    /// PCI devices of the cluster. The VM has them only on their hosts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pci_devices: Vec<VmDevice>,
    #[serde(default, skip_serializing_if = "GuestOs::is_other")]
    pub os: GuestOs,
}

fn default_priority() -> u8 {
    VmSpecFields::DEFAULT_PRIORITY
}

fn default_true() -> bool {
    true
}

impl VmSpecFields {
    pub const DEFAULT_PRIORITY: u8 = 100;

    /// A VM with a name and a size, and default values for all other fields.
    pub fn new(name: VmName, vcpus: u32, memory_mb: u64) -> Self {
        Self {
            name,
            vcpus,
            memory_mb,
            cpu: Cpu::default(),
            machine: MachineType::default(),
            firmware: Firmware::default(),
            direct_boot: None,
            disks: Vec::new(),
            cdroms: Vec::new(),
            nics: Vec::new(),
            boot_order: Vec::new(),
            display: Display::default(),
            rng: true,
            balloon: true,
            pvpanic: true,
            watchdog: GuestWatchdog::default(),
            agent: AgentPolicy::default(),
            ha: HaPolicy::default(),
            priority: Self::DEFAULT_PRIORITY,
            restart: RestartPolicy::default(),
            depends_on: Vec::new(),
            start_delay_s: 0,
            start_paused: false,
            affinity: Affinity::default(),
            labels: BTreeMap::new(),
            cloud_init: None,
            deletion_protection: false,
            tpm: false,
            exposed_ports: Vec::new(),
            allowed_ports: None,
            allowed_outgoing: None,
            ready_when: None,
            replicas: replicas::one(),
            notes: String::new(),
            usb_devices: Vec::new(),
            pci_devices: Vec::new(),
            os: GuestOs::default(),
        }
    }
}

/// A checked specification. Read its fields through it; change it with [`VmSpec::edit`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "VmSpecFields", into = "VmSpecFields")]
pub struct VmSpec(VmSpecFields);

checked_fields!(VmSpec(VmSpecFields));

impl VmSpec {
    /// Returns this spec with its unordered lists sorted like those of `other`. Devices are matched by name, so their
    /// position in the guest does not depend on their order in a request.
    #[must_use]
    pub fn with_list_order_of(&self, other: &Self) -> Self {
        fn sort_like<T, K: PartialEq>(list: &mut [T], other: &[T], key: impl Fn(&T) -> &K) {
            let position = |entry: &T| other.iter().position(|known| key(known) == key(entry));
            list.sort_by_key(|entry| position(entry).unwrap_or(usize::MAX));
        }
        let mut fields = self.0.clone();
        sort_like(&mut fields.disks, &other.disks, |disk| &disk.name);
        sort_like(&mut fields.cdroms, &other.cdroms, |cdrom| &cdrom.name);
        sort_like(&mut fields.nics, &other.nics, |nic| &nic.name);
        sort_like(&mut fields.usb_devices, &other.usb_devices, |device| &device.name);
        sort_like(&mut fields.pci_devices, &other.pci_devices, |device| &device.name);
        sort_like(&mut fields.depends_on, &other.depends_on, |needed| &needed.vm);
        sort_like(&mut fields.exposed_ports, &other.exposed_ports, |exposed| &exposed.port);
        let (affinity, known) = (&mut fields.affinity, &other.affinity);
        sort_like(&mut affinity.hosts, &known.hosts, |host| host);
        sort_like(&mut affinity.prefer_hosts, &known.prefer_hosts, |host| host);
        sort_like(&mut affinity.apart_from, &known.apart_from, |vm| vm);
        sort_like(&mut affinity.together_with, &known.together_with, |vm| vm);
        sort_like(&mut affinity.prefer_apart_from, &known.prefer_apart_from, |vm| vm);
        sort_like(&mut affinity.prefer_together_with, &known.prefer_together_with, |vm| vm);
        if let (Some(cloud_init), Some(known)) = (&mut fields.cloud_init, &other.cloud_init) {
            sort_like(&mut cloud_init.ssh_keys, &known.ssh_keys, |key| key);
        }
        Self(fields)
    }

    pub fn new(fields: VmSpecFields) -> Result<Self, ValidationError> {
        let mut checks = Validator::new("VM spec");
        checks.require_range("vcpus", fields.vcpus, 1..=MAX_VCPUS);
        checks.require_range("memory_mb", fields.memory_mb, MIN_MEMORY_MB..=MAX_MEMORY_MB);
        machine::validate(&fields, &mut checks);
        check_devices(&fields, &mut checks);
        check_boot_order(&fields, &mut checks);
        fields.restart.validate(&mut checks);
        checks.require_max_entries("depends_on", fields.depends_on.len(), MAX_DEPENDENCIES);
        let needed = fields.depends_on.iter().map(|dependency| dependency.vm);
        checks.require_unique(needed, |index| format!("depends_on[{index}].vm"));
        fields.affinity.validate(&mut checks);
        checks.require_max_entries("labels", fields.labels.len(), MAX_LABELS);
        checks.require_max_bytes("notes", &fields.notes, MAX_NOTES_BYTES);
        let is_text = |letter: char| !letter.is_control() || letter == '\n' || letter == '\t';
        checks.require(fields.notes.chars().all(is_text), "notes", || {
            "has control characters".to_owned()
        });
        if let Some(cloud_init) = &fields.cloud_init {
            cloud_init.validate(&mut checks);
        }
        checks.require_range("start_delay_s", fields.start_delay_s, 0..=MAX_START_DELAY_S);
        exposed::validate_ports(&fields.exposed_ports, &mut checks);
        let bypasses_firewall = fields.nics.iter().any(|nic| nic.network == NicNetwork::User);
        checks.require(
            fields.allowed_outgoing.is_none() || !bypasses_firewall,
            "allowed_outgoing",
            || "is set, but a card in the user-mode network has no firewall: use a private network".to_owned(),
        );
        ready::validate_condition(&fields, &mut checks);
        replicas::validate_replicas(&fields, &mut checks);
        for (field, devices) in [
            ("usb_devices", &fields.usb_devices),
            ("pci_devices", &fields.pci_devices),
        ] {
            checks.require_max_entries(field, devices.len(), MAX_DEVICES_PER_BUS);
            checks.require_unique(devices.iter().map(|it| &it.name), |index| {
                format!("{field}[{index}].name")
            });
        }
        checks.into_result(Self(fields))
    }

    /// The volumes that are created for this VM.
    pub fn own_volumes(&self) -> BTreeSet<Volume> {
        self.0.disks.iter().filter_map(Disk::own_volume).collect()
    }

    /// Whether another host is to have a replica of its disks.
    pub fn is_replicated(&self) -> bool {
        self.replicas > 1 && self.writable_disks().next().is_some()
    }

    /// Whether it has disks, and they could have a replica. A raw volume has one only during a cold migration.
    pub fn can_be_replicated(&self) -> bool {
        let replicated = self.edit(|fields| {
            fields.replicas = replicas::MAX_REPLICAS;
            fields.disks.iter_mut().for_each(|disk| disk.format = DiskFormat::Qcow2);
        });
        replicated.is_ok_and(|spec| spec.is_replicated())
    }

    /// Its raw volumes. They have no layers, so they can be copied only while the VM is off.
    pub fn raw_disks(&self) -> impl Iterator<Item = &Disk> {
        let disks = self.0.disks.iter();
        disks.filter(|disk| disk.format == DiskFormat::Raw && disk.own_volume().is_some())
    }

    /// Whether it has UEFI variables or a TPM.
    pub fn has_firmware_state(&self) -> bool {
        self.tpm || self.firmware != Firmware::Bios
    }

    /// The firmware state that is stored beside its volumes. Without a volume, UEFI variables stay on each host.
    pub fn firmware_parts(&self) -> BTreeSet<FirmwarePart> {
        let has_volume = self.0.disks.iter().any(|disk| disk.own_volume().is_some());
        let uefi = (self.firmware != Firmware::Bios).then_some(FirmwarePart::UefiVars);
        let parts = uefi.into_iter().chain(self.tpm.then_some(FirmwarePart::Tpm));
        parts.filter(|_| has_volume).collect()
    }

    /// Its USB and PCI devices.
    pub fn host_devices(&self) -> impl Iterator<Item = (DeviceBus, &VmDevice)> {
        let usb = self.0.usb_devices.iter().map(|device| (DeviceBus::Usb, device));
        usb.chain(self.0.pci_devices.iter().map(|device| (DeviceBus::Pci, device)))
    }

    /// Whether its QEMU has USB ports, into which devices can be plugged while it runs.
    pub fn has_usb_ports(&self) -> bool {
        !self.usb_devices.is_empty() || self.os == GuestOs::Windows
    }

    /// The disks that the guest can change.
    pub fn writable_disks(&self) -> impl Iterator<Item = &Disk> {
        self.0.disks.iter().filter(|disk| !disk.read_only)
    }

    /// The virtual size of its own disks in this pool.
    pub fn size_mb_in(&self, pool: &PoolName) -> u64 {
        let disks = self
            .disks
            .iter()
            .filter(|disk| disk.own_volume().is_some_and(|volume| volume.pool == *pool));
        disks.map(|disk| disk.size_mb).sum()
    }

    /// The pools of the volumes that are created for this VM.
    pub fn own_pools(&self) -> BTreeSet<PoolName> {
        self.own_volumes().into_iter().map(|volume| volume.pool).collect()
    }

    /// The locations of all disks, their backing images, and the images in CD-ROM drives.
    pub fn disk_locations(&self) -> impl Iterator<Item = &DiskLocation> {
        let disks = self.0.disks.iter().flat_map(|disk| {
            let backing = disk.backing.iter().map(|image| &image.location);
            std::iter::once(&disk.location).chain(backing)
        });
        disks.chain(self.0.cdroms.iter().filter_map(|cdrom| cdrom.image.as_ref()))
    }

    /// The VMs that this one depends on, or has an affinity rule about.
    pub fn referenced_vms(&self) -> BTreeSet<VmId> {
        let needed = self.0.depends_on.iter().map(|needed| needed.vm);
        let others = self.0.affinity.vms_by_rule().into_iter().flat_map(|(_, vms)| vms);
        needed.chain(others.copied()).collect()
    }

    /// The pools of all volumes, each once.
    pub fn pools(&self) -> BTreeSet<&PoolName> {
        let pools = self.disk_locations().filter_map(|location| match location {
            DiskLocation::Volume { pool, .. } => Some(pool),
            DiskLocation::File { .. } => None,
        });
        pools.collect()
    }

    /// The specification with a change, checked again.
    pub fn edit(&self, change: impl FnOnce(&mut VmSpecFields)) -> Result<Self, ValidationError> {
        let mut fields = self.0.clone();
        change(&mut fields);
        Self::new(fields)
    }
}

fn check_devices(fields: &VmSpecFields, checks: &mut Validator) {
    let VmSpecFields {
        disks, cdroms, nics, ..
    } = fields;
    checks.require_max_entries("disks", disks.len(), MAX_DISKS);
    checks.require_max_entries("cdroms", cdroms.len(), MAX_CDROMS);
    checks.require_max_entries("nics", nics.len(), MAX_NICS);
    for (index, disk) in disks.iter().enumerate() {
        disk.validate(&format!("disks[{index}]"), checks);
    }
    for (index, cdrom) in cdroms.iter().enumerate() {
        cdrom.validate(&format!("cdroms[{index}]"), checks);
    }
    for (index, nic) in nics.iter().enumerate() {
        nic.validate(&format!("nics[{index}]"), checks);
    }
    checks.require_unique(device_names(fields), |index| match index.checked_sub(disks.len()) {
        None => format!("disks[{index}].name"),
        Some(index) => match index.checked_sub(cdroms.len()) {
            None => format!("cdroms[{index}].name"),
            Some(index) => format!("nics[{index}].name"),
        },
    });
    let locations = disks.iter().map(|disk| &disk.location);
    checks.require_unique(locations, |index| format!("disks[{index}].location"));
    check_backing_is_not_written(disks, checks);
    checks.require_unique(nics.iter().map(|nic| nic.mac), |index| format!("nics[{index}].mac"));
}

/// The boot order can name disks, CD-ROMs and NICs, so they share one namespace.
fn device_names(fields: &VmSpecFields) -> impl Iterator<Item = &ShortName> {
    let disks = fields.disks.iter().map(|disk| &disk.name);
    let cdroms = fields.cdroms.iter().map(|cdrom| &cdrom.name);
    disks.chain(cdroms).chain(fields.nics.iter().map(|nic| &nic.name))
}

/// Writing to a backing image would corrupt every clone of it.
fn check_backing_is_not_written(disks: &[Disk], checks: &mut Validator) {
    for (index, disk) in disks.iter().enumerate() {
        for (layer, image) in disk.backing.iter().enumerate() {
            let is_own = |other: &usize| *other == index;
            let user = (0..disks.len()).find(|other| !is_own(other) && disks[*other].location == image.location);
            if let Some(other) = user {
                let problem = format!("is {}, which is already used by disks[{other}]", image.location);
                checks.reject(format!("disks[{index}].backing[{layer}].location"), problem);
            }
        }
    }
}

fn check_boot_order(fields: &VmSpecFields, checks: &mut Validator) {
    let field = |index| format!("boot_order[{index}]");
    for (index, name) in fields.boot_order.iter().enumerate() {
        let is_device = device_names(fields).any(|device| device == name);
        checks.require(is_device, field(index), || {
            format!("refers to {name}, which is not a disk, CD-ROM drive or network card")
        });
    }
    checks.require_unique(&fields.boot_order, field);
}

#[cfg(test)]
mod tests;
