//! The Open Virtualization Format, in which VMware and VirtualBox export VMs. An OVA file is a tar archive of it.
//!
//! Must never: reference a file outside the directory of the descriptor, which is untrusted.

use plasmavmc_proto::api::{DiskBus, Firmware};
use plasmavmc_types::MacAddress;
use roxmltree::Node;

use super::definition::{DiskFile, VmDefinition, child_text, size_mb, xml_attribute, xml_child, xml_descendants};
use crate::convert::PRIVATE_NETWORK;

// The values of ResourceType.
const RESOURCE_PROCESSOR: &str = "3";
const RESOURCE_MEMORY: &str = "4";
const RESOURCE_ETHERNET: &str = "10";
const RESOURCE_DISK_DRIVE: &str = "17";
const RESOURCE_LOGICAL_DISK: &str = "31";

pub fn read_envelope<'a>(envelope: Node<'a, 'a>) -> Result<VmDefinition, String> {
    let system =
        xml_child(envelope, "VirtualSystem").ok_or("the file contains no VM, or several: export each VM separately")?;
    let names = [child_text(system, "Name"), xml_attribute(system, "id")];
    let mut definition = VmDefinition::with_name(names.iter().find(|name| !name.is_empty()).unwrap_or(&"vm"));
    let hardware = xml_child(system, "VirtualHardwareSection").ok_or("missing VirtualHardwareSection")?;
    // An appliance may come in several sizes.
    let sizes = || xml_descendants(envelope, "Configuration");
    let size = xml_attribute(
        sizes()
            .find(|it| xml_attribute(*it, "default") == "true")
            .or(sizes().next()),
        "id",
    );
    let applies = |item: &Node<'_, '_>| {
        let only = xml_attribute(*item, "configuration");
        (only.is_empty() || only.split(' ').any(|id| id == size))
            && matches!(xml_attribute(*item, "bound"), "" | "normal")
    };
    let mut items: Vec<Node<'_, '_>> = hardware.children().filter(applies).collect();
    // The guest boots from the first disk of the first controller.
    items.sort_by_key(|item| ["Parent", "AddressOnParent"].map(|name| child_text(*item, name).parse::<u32>().ok()));
    // VirtualBox keeps MAC addresses in a separate section.
    let mut adapters = xml_descendants(system, "Adapter").filter(|it| xml_attribute(*it, "enabled") == "true");
    for item in items {
        let (quantity, subtype) = (child_text(item, "VirtualQuantity"), child_text(item, "ResourceSubType"));
        match child_text(item, "ResourceType") {
            RESOURCE_PROCESSOR => {
                definition.vm.vcpus = quantity
                    .parse()
                    .map_err(|_| format!("invalid number of vCPUs {quantity:?}"))?
            }
            RESOURCE_MEMORY => definition.vm.memory_mb = size_mb(quantity, child_text(item, "AllocationUnits"))?,
            RESOURCE_ETHERNET => {
                let given = [
                    child_text(item, "Address"),
                    xml_attribute(adapters.next(), "MACAddress"),
                ];
                definition.add_nic(
                    PRIVATE_NETWORK,
                    subtype,
                    &given.into_iter().find_map(parse_mac).unwrap_or_default(),
                );
            }
            RESOURCE_DISK_DRIVE | RESOURCE_LOGICAL_DISK => {
                read_disk(&mut definition, envelope, child_text(item, "HostResource"))?
            }
            _ if subtype.contains("tpm") || subtype.contains("passthrough") && !subtype.contains("cdrom") => {
                definition.add_unsupported_device(subtype);
            }
            _ => {}
        }
    }
    let of_vmware = xml_descendants(hardware, "Config")
        .any(|it| (xml_attribute(it, "key"), xml_attribute(it, "value")) == ("firmware", "efi"));
    if of_vmware || xml_descendants(system, "Firmware").any(|it| xml_attribute(it, "type").starts_with("EFI")) {
        definition.vm.set_firmware(Firmware::Uefi);
    }
    if xml_descendants(system, "TrustedPlatformModule").any(|it| !matches!(xml_attribute(it, "type"), "" | "None")) {
        definition.add_unsupported_device("a TPM");
    }
    if xml_descendants(system, "Property").next().is_some() {
        let note = "appliance properties, such as a password or an address, are not passed to the guest";
        definition.add_note(note);
    }
    Ok(definition)
}

/// Colons are optional.
fn parse_mac(text: &str) -> Option<String> {
    let digits = Some(text.replace(':', "")).filter(|digits| digits.len() == 12)?;
    let [.., a, b, c, d, e, f] = u64::from_str_radix(&digits, 16).ok()?.to_be_bytes();
    Some(MacAddress::new([a, b, c, d, e, f]).ok()?.to_string())
}

/// `resource` is of the form `ovf:/disk/ID`.
fn read_disk<'a>(definition: &mut VmDefinition, envelope: Node<'a, 'a>, resource: &str) -> Result<(), String> {
    let id = resource.rsplit('/').next().unwrap_or_default();
    let disk = xml_descendants(envelope, "Disk").find(|disk| xml_attribute(*disk, "diskId") == id);
    let disk = disk.ok_or_else(|| format!("disk {resource:?} is not defined"))?;
    // A VMware or VirtualBox guest may have no virtio driver.
    let (bus, reference) = (DiskBus::Sata, xml_attribute(disk, "fileRef"));
    let size_mb = size_mb(
        xml_attribute(disk, "capacity"),
        xml_attribute(disk, "capacityAllocationUnits"),
    );
    if reference.is_empty() {
        definition.add_disk(bus, size_mb?, None);
        return Ok(());
    }
    let file = xml_descendants(envelope, "File").find(|file| xml_attribute(*file, "id") == reference);
    let name = xml_attribute(file, "href");
    if name.is_empty() || name.contains('/') || name.contains(char::is_control) {
        return Err(format!("disk {name:?} must be a file in the same directory"));
    }
    if !matches!(xml_attribute(file, "compression"), "" | "identity") || !xml_attribute(file, "chunkSize").is_empty() {
        return Err(format!(
            "disk {name} is compressed with gzip or split into chunks: unpack it, and import that file"
        ));
    }
    if !name.contains('.') || name.starts_with('.') {
        return Err(format!("cannot determine the format of disk {name} from its name"));
    }
    let (path, format) = (name.into(), None);
    definition.add_disk(bus, size_mb.unwrap_or(0), Some(DiskFile { path, format }));
    Ok(())
}
