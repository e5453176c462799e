//! The tablet and the USB ports of a VM, and the PCI devices that it gets from its host.

use plasmavmc_types::{Display, MAX_DEVICES_PER_BUS, MachineFamily, VmSpec};

use super::VmResources;
use super::board::chardev;
use super::option::{ArgvBuilder, QemuObject};
use super::slots::PciAddress;
use crate::file;

pub(crate) const USB_BUS: &str = "usb.0";
/// Above those of the root ports for cards and disks.
const FIRST_CHASSIS: usize = 50;

/// The controller, with a tablet for a VM that has a screen, and with the ports for devices of hosts.
pub(super) fn write_usb_devices(spec: &VmSpec, arguments: &mut ArgvBuilder) {
    let has_screen = spec.display == Display::Vnc;
    if !has_screen && !spec.has_usb_ports() {
        return;
    }
    let family = spec.machine.family();
    // On pc, all addresses have their use, but the chipset has a free function.
    let addr = match family {
        MachineFamily::Q35 => "0x19",
        MachineFamily::Pc => "0x01.0x2",
    };
    let controller = QemuObject::device("qemu-xhci", "usb").with("p2", 15).with("p3", 15);
    arguments.push_json("-device", &PciAddress::fixed(family, addr).apply_to_device(controller));
    // Without it, the pointer drifts away from that of the VNC client.
    if has_screen {
        let tablet = QemuObject::device("usb-tablet", "tablet").with("bus", USB_BUS);
        arguments.push_json("-device", &tablet.with("port", (MAX_DEVICES_PER_BUS + 1).to_string()));
    }
    if spec.has_usb_ports() {
        write_usb_ports(arguments);
    }
}

/// A usb-redir device for each port. Such a port is empty until somebody connects to its socket, so every QEMU of a VM
/// has the same devices, and a migration only unplugs what is connected.
fn write_usb_ports(arguments: &mut ArgvBuilder) {
    for port in 0..MAX_DEVICES_PER_BUS {
        let id = format!("redir{port}");
        let socket = [("path", &*file::usb_socket(port)), ("server", "on"), ("wait", "off")];
        arguments.push_option("-chardev", chardev(&id, &socket));
        let device = QemuObject::device("usb-redir", format!("{id}-port")).with("chardev", id);
        arguments.push_json(
            "-device",
            &device.with("bus", USB_BUS).with("port", (port + 1).to_string()),
        );
    }
}

/// Each device has a root port, and keeps the order of its functions.
pub(super) fn write_pci_devices(spec: &VmSpec, resources: &VmResources, arguments: &mut ArgvBuilder) {
    for (index, device) in spec.pci_devices.iter().enumerate() {
        let Some(assigned) = resources.pci.get(&device.name) else {
            continue;
        };
        let (id, chassis) = (format!("hostpci{index}"), FIRST_CHASSIS + index);
        let port = QemuObject::device("pcie-root-port", &*id)
            .with("chassis", chassis)
            .with("port", chassis);
        // 0x1f belongs to the chipset.
        let addr = ["0x1a", "0x1b", "0x1c", "0x1d", "0x1e", "0x0f"][index % MAX_DEVICES_PER_BUS];
        arguments.push_json(
            "-device",
            &PciAddress::fixed(MachineFamily::Q35, addr).apply_to_device(port),
        );
        for (function, address) in assigned.functions.iter().enumerate() {
            let device = QemuObject::device("vfio-pci", format!("{id}-{function}"))
                .with("host", &**address)
                .with("bus", &*id)
                .with("addr", format!("0.{function}"))
                .with("multifunction", assigned.functions.len() > 1);
            arguments.push_json("-device", &device);
        }
    }
}
