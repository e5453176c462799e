use plasmavmc_proto::api::{DiskBus, Firmware, NicModel, nic::Network};

use super::file::parse_definition;

const OVF: &str = include_str!("tests/vmware.ovf");
const DOMAIN: &str = "<domain type='kvm'><name>db</name><memory>1048576</memory><vcpu current='2'>8</vcpu>
    <os><type arch='x86_64' machine='pc-i440fx-7.2'>hvm</type><loader type='pflash'/><nvram>/vars.fd</nvram></os><devices>
    <disk type='block' device='disk'><source dev='/dev/vg/data'/><target dev='hda' bus='ide'/><boot order='2'/></disk>
    <disk type='file'><driver type='qcow2'/><source file='/root.img'/><target bus='virtio'/><boot order='1'/></disk>
    <disk type='file' device='cdrom'/><tpm/>
    <interface type='network'><source network='default'/><mac address='52:54:00:00:00:01'/><model type='virtio'/></interface>
    </devices></domain>";

#[test]
fn an_appliance_gets_its_default_size_and_devices_that_any_guest_knows() {
    let found = parse_definition(OVF, false).unwrap();
    let (vm, nic) = (&found.vm, &found.vm.nics[0]);
    assert_eq!((vm.name.as_str(), vm.vcpus, vm.memory_mb), ("web-shop", 1, 256));
    assert_eq!((nic.mac.as_str(), nic.model()), ("00:50:56:a1:b2:c3", NicModel::E1000));
    assert_eq!(
        (vm.disks[0].bus(), vm.disks[1].size_mb, &found.files[1]),
        (DiskBus::Sata, 1024, &None)
    );
    assert!(found.unsupported_devices.is_empty() && vm.firmware() == Firmware::Bios);
    let adapter =
        "<Adapter enabled='true' MACAddress='080027A1B2C3'/><TrustedPlatformModule type='v2_0'/></VirtualSystem>";
    let of_virtualbox = OVF
        .replace("00:50:56:A1:B2:C3", "")
        .replace("</VirtualSystem>", adapter);
    assert_eq!(
        parse_definition(&of_virtualbox, false).unwrap().vm.nics[0].mac,
        "08:00:27:a1:b2:c3"
    );
    assert_eq!(
        parse_definition(&of_virtualbox, false).unwrap().unsupported_devices,
        ["a TPM"]
    );
    let uefi = parse_definition(&OVF.replace("\"bios\"", "\"efi\""), false).unwrap();
    assert_eq!(uefi.vm.firmware(), Firmware::Uefi);
}

#[test]
fn a_domain_of_libvirt_keeps_its_boot_order_and_no_format_is_guessed() {
    let found = parse_definition(DOMAIN, true).unwrap();
    let vm = &found.vm;
    assert_eq!((vm.vcpus, vm.memory_mb, vm.machine.as_str()), (2, 1024, "pc"));
    assert_eq!(
        (vm.firmware(), found.uefi_vars),
        (Firmware::Uefi, Some("/vars.fd".into()))
    );
    assert_eq!(vm.boot_order, ["disk1", "disk0"]);
    let formats: Vec<_> = found.files.into_iter().filter_map(|file| file?.format).collect();
    assert_eq!(formats, ["raw", "qcow2"]);
    assert_eq!(vm.nics[0].network, Some(Network::Named("private".to_owned())));
    assert_eq!(
        (found.unsupported_devices, found.notes.len()),
        (vec!["<tpm>".to_owned()], 2)
    );
}

#[test]
fn what_cannot_be_imported_is_refused_with_the_reason() {
    for (text, reason) in [
        (
            OVF.replace("shop-disk1.vmdk", "../../etc/shadow"),
            "must be a file in the same directory",
        ),
        (
            OVF.replace("ovf:id=\"file1\"", "ovf:id=\"file1\" ovf:compression=\"gzip\""),
            "gzip",
        ),
        (OVF.replace("VirtualSystem", "VirtualSystemCollection"), "several"),
        (OVF.replace("2^30", "2^99"), "invalid size"),
        (OVF.replace("shop-disk1.vmdk", ".netrc"), "format"),
        (DOMAIN.replace("<driver", "<encryption/><driver"), "encrypted"),
        (DOMAIN.replace("x86_64", "aarch64"), "only fully virtualized x86"),
        (
            DOMAIN.replace("file='/root.img'", "protocol='rbd'"),
            "neither a file nor a device",
        ),
        (DOMAIN.replace("</domain>", ""), "invalid XML"),
    ] {
        let refused = parse_definition(&text, true).unwrap_err();
        assert!(refused.contains(reason), "{refused}");
    }
    assert!(parse_definition(DOMAIN, false).is_err());
}
