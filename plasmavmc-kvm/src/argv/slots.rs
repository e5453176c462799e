//! Assigns PCI addresses to devices.
//!
//! Every kind of device has its own address range, so that adding a disk does not move a network card: guests name
//! network cards by their address. On q35 each hot-pluggable device has a root port, and some ports stay free, because
//! ports cannot be added to a running VM. The ports of NICs come first, so that their bus numbers do not depend on the
//! number of disks.
//!
//! ```text
//!   address   q35                        pc
//!   02        VGA                        VGA
//!   03        channels (virtio-serial)   the same
//!   04        rng                        the same
//!   05        balloon                    the same
//!   06        SCSI controller            the same
//!   07        watchdog                   the same
//!   08.0-7    SATA controllers           the same
//!   09-0f                                NICs
//!   10-11     16 ports for NICs          disks
//!   14-17     32 ports for disks         disks, up to 1e
//!   18        the seed disk's port
//!   19        the USB controller         (at 01.2)
//!   1a-1e, 0f ports for host devices
//!   1f                                   the seed disk
//! ```

use std::collections::BTreeMap;

use plasmavmc_types::{MachineFamily, MachineType, ShortName};
use serde::{Deserialize, Serialize};

use super::option::{ArgvBuilder, QemuObject};
use crate::refused::{PreflightError, PreflightReason};

/// How many disks and how many NICs can be added to a running VM on q35, within the maximum number of ports.
const SPARE_HOTPLUG_PORTS: u8 = 4;
const PORTS_PER_ADDRESS: u8 = 8;

/// The occupied PCI addresses of a VM's hot-pluggable devices. Kept as long as the VM runs: a new device gets a free
/// address, and a removed device frees its address.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PciSlots {
    /// The number of root ports that exist; a VM on pc has none.
    ports: BTreeMap<HotplugKind, u8>,
    taken: BTreeMap<HotplugKind, BTreeMap<u8, ShortName>>,
}

/// The kinds of devices that have their own address ranges.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HotplugKind {
    Disk,
    Nic,
}

/// The values of a device's `bus` and `addr`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PciAddress {
    pub bus: String,
    pub addr: Option<String>,
}

impl PciAddress {
    /// The fixed address of a single device.
    pub fn fixed(family: MachineFamily, addr: &str) -> Self {
        Self {
            bus: root_bus(family).to_owned(),
            addr: Some(addr.to_owned()),
        }
    }

    pub fn apply_to_device(self, device: QemuObject) -> QemuObject {
        device.with("bus", self.bus).with_optional("addr", self.addr)
    }
}

fn root_bus(family: MachineFamily) -> &'static str {
    match family {
        MachineFamily::Q35 => "pcie.0",
        MachineFamily::Pc => "pci.0",
    }
}

impl HotplugKind {
    fn as_str(self) -> &'static str {
        match self {
            HotplugKind::Disk => "disk",
            HotplugKind::Nic => "nic",
        }
    }

    /// The chassis numbers of a machine's root ports have to be unique.
    fn first_chassis(self) -> u8 {
        match self {
            HotplugKind::Nic => 1,
            HotplugKind::Disk => 17,
        }
    }

    /// The first address, and the number of slots.
    fn slot_range(self, family: MachineFamily) -> (u8, u8) {
        match (family, self) {
            (MachineFamily::Q35, HotplugKind::Nic) => (0x10, 16),
            (MachineFamily::Q35, HotplugKind::Disk) => (0x14, 32),
            (MachineFamily::Pc, HotplugKind::Nic) => (0x09, 7),
            (MachineFamily::Pc, HotplugKind::Disk) => (0x10, 15),
        }
    }
}

impl PciSlots {
    /// Assigns slots to the devices that a VM starts with.
    pub(super) fn assign<'a>(
        machine: &MachineType,
        devices: impl IntoIterator<Item = (HotplugKind, &'a ShortName, String)>,
    ) -> Result<Self, PreflightError> {
        let mut slots = Self::default();
        for (kind, name, field) in devices {
            slots.allocate(machine, kind, name, &field)?;
        }
        if machine.family() == MachineFamily::Q35 {
            for kind in [HotplugKind::Nic, HotplugKind::Disk] {
                let used = slots.taken.get(&kind).map_or(0, BTreeMap::len);
                let used = u8::try_from(used).unwrap_or(u8::MAX);
                let (_, capacity) = kind.slot_range(MachineFamily::Q35);
                slots
                    .ports
                    .insert(kind, used.saturating_add(SPARE_HOTPLUG_PORTS).min(capacity));
            }
        }
        Ok(slots)
    }

    /// Assigns a free slot to a device: above all others, because a start assigns slots in the order of the
    /// specification, where new devices come last. A guest then finds the device at the same address again.
    pub(super) fn allocate(
        &mut self,
        machine: &MachineType,
        kind: HotplugKind,
        name: &ShortName,
        field: &str,
    ) -> Result<PciAddress, PreflightError> {
        let (_, max_slots) = kind.slot_range(machine.family());
        let capacity = self.ports.get(&kind).copied().unwrap_or(max_slots);
        let taken = self.taken.entry(kind).or_default();
        let next = taken.keys().next_back().map_or(0, |last| last + 1);
        let free = (next..capacity)
            .chain(0..next.min(capacity))
            .find(|index| !taken.contains_key(index));
        let Some(index) = free else {
            let machine = machine.clone();
            return Err(PreflightReason::NoSlot { machine, capacity }.for_field(field));
        };
        taken.insert(index, name.clone());
        Ok(Self::address(machine.family(), kind, index))
    }

    /// Frees the slot of a removed device. Does nothing if it has none.
    pub fn release(&mut self, kind: HotplugKind, name: &ShortName) {
        if let Some(taken) = self.taken.get_mut(&kind) {
            taken.retain(|_, holder| holder != name);
        }
    }

    /// The address of the device with this name.
    pub(super) fn find(&self, family: MachineFamily, kind: HotplugKind, name: &ShortName) -> Option<PciAddress> {
        let mut taken = self.taken.get(&kind)?.iter();
        let (index, _) = taken.find(|(_, holder)| *holder == name)?;
        Some(Self::address(family, kind, *index))
    }

    fn address(family: MachineFamily, kind: HotplugKind, index: u8) -> PciAddress {
        let (first, _) = kind.slot_range(family);
        match family {
            MachineFamily::Q35 => PciAddress {
                bus: port_id(kind, index),
                addr: None,
            },
            MachineFamily::Pc => PciAddress::fixed(family, &format!("{:#04x}", first + index)),
        }
    }

    /// Writes the options that create the root ports.
    ///
    /// A port reserves I/O space only if its device needs it: there are only 64 KiB, which sixteen ports would use up.
    pub(super) fn write_root_ports(
        &self,
        needs_io: impl Fn(HotplugKind, &ShortName) -> bool,
        arguments: &mut ArgvBuilder,
    ) {
        for (kind, count) in &self.ports {
            let (first, _) = kind.slot_range(MachineFamily::Q35);
            for index in 0..*count {
                let number = index + kind.first_chassis();
                let holder = self.taken.get(kind).and_then(|taken| taken.get(&index));
                let no_io = !holder.is_some_and(|name| needs_io(*kind, name));
                let addr = format!(
                    "{:#04x}.{:#x}",
                    first + index / PORTS_PER_ADDRESS,
                    index % PORTS_PER_ADDRESS
                );
                let port = QemuObject::device("pcie-root-port", port_id(*kind, index))
                    .with("bus", "pcie.0")
                    .with("addr", addr)
                    .with("multifunction", true)
                    .with("chassis", number)
                    .with("port", number)
                    .with_optional("io-reserve", no_io.then_some(0));
                arguments.push_json("-device", &port);
            }
        }
    }
}

fn port_id(kind: HotplugKind, index: u8) -> String {
    format!("{}-port-{index}", kind.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(text: &str) -> MachineType {
        MachineType::new(text).unwrap()
    }

    fn name(index: u8) -> ShortName {
        ShortName::new(format!("d{index}")).unwrap()
    }

    #[test]
    fn a_new_device_comes_after_the_others_and_takes_places_that_were_left_last() {
        let q35 = machine("q35");
        let cold = [
            (HotplugKind::Disk, &name(0), String::new()),
            (HotplugKind::Disk, &name(1), String::new()),
        ];
        let mut slots = PciSlots::assign(&q35, cold).unwrap();
        slots.release(HotplugKind::Disk, &name(0));
        assert_eq!(slots.find(q35.family(), HotplugKind::Disk, &name(0)), None);
        let place = slots.allocate(&q35, HotplugKind::Disk, &name(9), "disks[2]").unwrap();
        assert_eq!(place.bus, "disk-port-2");
        assert_eq!(slots.find(q35.family(), HotplugKind::Disk, &name(9)), Some(place));
        let last = (10..)
            .map_while(|index| slots.allocate(&q35, HotplugKind::Disk, &name(index), "x").ok())
            .last();
        assert_eq!(last.unwrap().bus, "disk-port-0");
    }

    #[test]
    fn a_vm_has_as_many_places_as_it_started_with() {
        let q35 = machine("q35");
        let mut slots = PciSlots::assign(&q35, [(HotplugKind::Nic, &name(0), String::new())]).unwrap();
        for index in 1..=SPARE_HOTPLUG_PORTS {
            slots.allocate(&q35, HotplugKind::Nic, &name(index), "nics[1]").unwrap();
        }
        let refused = slots.allocate(&q35, HotplugKind::Nic, &name(9), "nics[5]").unwrap_err();
        assert_eq!(refused.field, "nics[5]");
        assert!(
            matches!(refused.reason, PreflightReason::NoSlot { capacity: 5, .. }),
            "{refused}"
        );
    }

    #[test]
    fn pc_has_fewer_places_and_no_two_devices_share_one() {
        let pc = machine("pc");
        let mut slots = PciSlots::default();
        let mut seen = std::collections::BTreeSet::new();
        for (kind, count) in [(HotplugKind::Nic, 7), (HotplugKind::Disk, 15)] {
            for index in 0..count {
                let place = slots.allocate(&pc, kind, &name(index), "x").unwrap();
                assert_eq!(place.bus, "pci.0");
                assert!(seen.insert(place.addr), "{index}");
            }
            assert!(slots.allocate(&pc, kind, &name(99), "x").is_err());
        }
    }
}
