//! The Open Virtualization Format, in which VMware and VirtualBox export VMs. An OVA file is a tar archive of it.
//!
//! Must never: reference a file outside the directory of the descriptor, which is untrusted.

use plasmavmc_proto::api::{DiskBus, Firmware};
use plasmavmc_types::MacAddress;
use roxmltree::Node;

use super::definition::{DiskFile, VmDefinition, attribute, child, descendants, size_mb, text};
use crate::convert::PRIVATE;

// The values of ResourceType.
const PROCESSOR: &str = "3";
const MEMORY: &str = "4";
const ETHERNET: &str = "10";
const DISK_DRIVE: &str = "17";
const LOGICAL_DISK: &str = "31";

pub fn read<'a>(envelope: Node<'a, 'a>) -> Result<VmDefinition, String> {
    let system =
        child(envelope, "VirtualSystem").ok_or("the file contains no VM, or several: export each VM separately")?;
    let names = [text(system, "Name"), attribute(system, "id")];
    let mut definition = VmDefinition::named(names.iter().find(|name| !name.is_empty()).unwrap_or(&"vm"));
    let hardware = child(system, "VirtualHardwareSection").ok_or("missing VirtualHardwareSection")?;
    // An appliance may come in several sizes.
    let sizes = || descendants(envelope, "Configuration");
    let size = attribute(
        sizes()
            .find(|it| attribute(*it, "default") == "true")
            .or(sizes().next()),
        "id",
    );
    let applies = |item: &Node<'_, '_>| {
        let only = attribute(*item, "configuration");
        (only.is_empty() || only.split(' ').any(|id| id == size)) && matches!(attribute(*item, "bound"), "" | "normal")
    };
    let mut items: Vec<Node<'_, '_>> = hardware.children().filter(applies).collect();
    // The guest boots from the first disk of the first controller.
    items.sort_by_key(|item| ["Parent", "AddressOnParent"].map(|name| text(*item, name).parse::<u32>().ok()));
    // VirtualBox keeps MAC addresses in a separate section.
    let mut adapters = descendants(system, "Adapter").filter(|it| attribute(*it, "enabled") == "true");
    for item in items {
        let (quantity, subtype) = (text(item, "VirtualQuantity"), text(item, "ResourceSubType"));
        match text(item, "ResourceType") {
            PROCESSOR => {
                definition.vm.vcpus = quantity
                    .parse()
                    .map_err(|_| format!("invalid number of vCPUs {quantity:?}"))?
            }
            MEMORY => definition.vm.memory_mb = size_mb(quantity, text(item, "AllocationUnits"))?,
            ETHERNET => {
                let given = [text(item, "Address"), attribute(adapters.next(), "MACAddress")];
                definition.add_nic(
                    PRIVATE,
                    subtype,
                    &given.into_iter().find_map(parse_mac).unwrap_or_default(),
                );
            }
            DISK_DRIVE | LOGICAL_DISK => read_disk(&mut definition, envelope, text(item, "HostResource"))?,
            _ if subtype.contains("tpm") || subtype.contains("passthrough") && !subtype.contains("cdrom") => {
                definition.unsupported(subtype);
            }
            _ => {}
        }
    }
    let of_vmware =
        descendants(hardware, "Config").any(|it| (attribute(it, "key"), attribute(it, "value")) == ("firmware", "efi"));
    if of_vmware || descendants(system, "Firmware").any(|it| attribute(it, "type").starts_with("EFI")) {
        definition.vm.set_firmware(Firmware::Uefi);
    }
    if descendants(system, "TrustedPlatformModule").any(|it| !matches!(attribute(it, "type"), "" | "None")) {
        definition.unsupported("a TPM");
    }
    if descendants(system, "Property").next().is_some() {
        let note = "appliance properties, such as a password or an address, are not passed to the guest";
        definition.note(note);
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
    let disk = descendants(envelope, "Disk").find(|disk| attribute(*disk, "diskId") == id);
    let disk = disk.ok_or_else(|| format!("disk {resource:?} is not defined"))?;
    // A VMware or VirtualBox guest may have no virtio driver.
    let (bus, reference) = (DiskBus::Sata, attribute(disk, "fileRef"));
    let size_mb = size_mb(attribute(disk, "capacity"), attribute(disk, "capacityAllocationUnits"));
    if reference.is_empty() {
        definition.add_disk(bus, size_mb?, None);
        return Ok(());
    }
    let file = descendants(envelope, "File").find(|file| attribute(*file, "id") == reference);
    let name = attribute(file, "href");
    if name.is_empty() || name.contains('/') || name.contains(char::is_control) {
        return Err(format!("disk {name:?} must be a file in the same directory"));
    }
    if !matches!(attribute(file, "compression"), "" | "identity") || !attribute(file, "chunkSize").is_empty() {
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
