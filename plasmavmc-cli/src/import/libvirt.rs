//! Parses the output of `virsh dumpxml`.

use plasmavmc_proto::api::{DiskBus, Firmware};
use roxmltree::Node;

use super::definition::{DiskFile, VmDefinition, attribute, child, descendants, size_mb, text};
use crate::convert::{LAN, PRIVATE};

pub fn read(domain: Node<'_, '_>) -> Result<VmDefinition, String> {
    let mut definition = VmDefinition::named(text(domain, "name"));
    text(domain, "uuid").clone_into(&mut definition.uuid);
    let unit = Some(attribute(child(domain, "memory"), "unit")).filter(|unit| !unit.is_empty());
    definition.vm.memory_mb = size_mb(text(domain, "memory"), unit.unwrap_or("KiB"))?;
    let counts = [attribute(child(domain, "vcpu"), "current"), text(domain, "vcpu")];
    definition.vm.vcpus = counts.iter().find_map(|count| count.parse().ok()).unwrap_or(1);
    read_os(&mut definition, child(domain, "os").ok_or("missing <os> element")?)?;
    let mut order = Vec::new();
    for device in child(domain, "devices").iter().flat_map(Node::children) {
        match device.tag_name().name() {
            "disk" if matches!(attribute(device, "device"), "" | "disk") => {
                read_disk(&mut definition, device)?;
                let boot_index = attribute(child(device, "boot"), "order").parse::<u32>().ok();
                order.extend(boot_index.zip(definition.vm.disks.last().map(|disk| disk.name.clone())));
            }
            "disk" if attribute(device, "device") == "lun" => definition.unsupported("a SCSI device"),
            "disk" => definition.note(format!("the {} drive is not imported", attribute(device, "device"))),
            "interface" => read_nic(&mut definition, device),
            kind @ ("hostdev" | "tpm" | "filesystem" | "shmem") => definition.unsupported(format!("<{kind}>")),
            _ => {}
        }
    }
    order.sort();
    definition.vm.boot_order = order.into_iter().map(|(_, disk)| disk).collect();
    Ok(definition)
}

fn read_os(definition: &mut VmDefinition, os: Node<'_, '_>) -> Result<(), String> {
    let (system, arch) = (child(os, "type"), attribute(child(os, "type"), "arch"));
    if text(os, "type") != "hvm" || !["", "x86_64", "i686"].contains(&arch) {
        return Err("only fully virtualized x86 VMs are supported".to_owned());
    }
    let is_q35 = attribute(system, "machine").contains("q35");
    if !is_q35 {
        "pc".clone_into(&mut definition.vm.machine);
    }
    if child(os, "kernel").is_some() {
        definition.unsupported("a <kernel> from its host");
    }
    if attribute(os, "firmware") == "efi" || attribute(child(os, "loader"), "type") == "pflash" {
        let has_keys = |it: Node<'_, '_>| (attribute(it, "name"), attribute(it, "enabled")) == ("enrolled-keys", "yes");
        // The UEFI variables decide whether Secure Boot is on, but only this firmware can enforce it.
        let is_secure = attribute(child(os, "loader"), "secure") == "yes" || descendants(os, "feature").any(has_keys);
        definition.vm.set_firmware(match is_secure && is_q35 {
            true => Firmware::UefiSecureBoot,
            false => Firmware::Uefi,
        });
        definition.uefi_vars = Some(text(os, "nvram")).filter(|path| !path.is_empty()).map(Into::into);
    }
    Ok(())
}

fn read_disk(definition: &mut VmDefinition, disk: Node<'_, '_>) -> Result<(), String> {
    let (source, target) = (child(disk, "source"), child(disk, "target"));
    let name = attribute(target, "dev");
    let path = ["file", "dev"]
        .map(|kind| attribute(source, kind))
        .into_iter()
        .find(|path| !path.is_empty());
    let path = path.ok_or_else(|| {
        format!(
            "disk {name} is neither a file nor a device. Convert it to a file, and specify the \
             path in <source file='...'/>"
        )
    })?;
    let has = |element| descendants(disk, element).next().is_some();
    if has("encryption") || has("slice") {
        return Err(format!(
            "disk {name} is encrypted by the host, or is a slice of a file. Convert it to a plain file first"
        ));
    }
    let bus = match attribute(target, "bus") {
        "virtio" => DiskBus::VirtioBlk,
        "scsi" => DiskBus::VirtioScsi,
        "sata" => DiskBus::Sata,
        other => {
            definition.note(format!("disk {name} is on SATA instead of {other}"));
            DiskBus::Sata
        }
    };
    if child(disk, "shareable").or(child(disk, "readonly")).is_some() {
        definition.note(format!("disk {name} is imported as a private, writable copy"));
    }
    // Defaults to raw as libvirt does, because a guest could write the header of another format into a raw disk.
    let format = Some(attribute(child(disk, "driver"), "type")).filter(|format| !format.is_empty());
    let (path, format) = (path.into(), Some(format.unwrap_or("raw").to_owned()));
    definition.add_disk(bus, 0, Some(DiskFile { path, format }));
    Ok(())
}

fn read_nic(definition: &mut VmDefinition, card: Node<'_, '_>) {
    let network = match (attribute(card, "type"), attribute(child(card, "source"), "network")) {
        ("hostdev", _) => return definition.unsupported("a passthrough network card"),
        ("user", _) | ("network", "default") => PRIVATE,
        _ => LAN,
    };
    if child(card, "vlan").is_some() {
        definition.note("the VLAN tag is not imported; use --network to select a network in that VLAN");
    }
    let (model, mac) = (child(card, "model"), child(card, "mac"));
    definition.add_nic(network, attribute(model, "type"), attribute(mac, "address"));
}
