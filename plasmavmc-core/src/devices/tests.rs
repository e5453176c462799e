use plasmavmc_types::{Attachment, DeviceReport, HardwareId, HostName, ObservedState, VmSpecFields};

use super::*;
use crate::admission::devices::{admit, delete};
use crate::failover::ha::{LeaseDecision, decide_lease};
use crate::migration::{MigrationRequest, prepare_record};
use crate::samples::{Cluster, host_id, operation_id, vm_id};
use crate::stored::Entry;
use crate::view::HeartbeatAges;

fn name() -> ShortName {
    ShortName::new("thing").unwrap()
}

fn described(bus: DeviceBus, serial: &str, hosts: &[&str]) -> Device {
    Device {
        bus,
        id: HardwareId::new("10c4:ea60").unwrap(),
        serial: serial.to_owned(),
        hosts: hosts.iter().map(|host| HostName::new(*host).unwrap()).collect(),
        address: String::new(),
    }
}

/// Hosts 1 and 2 and the witness 3, with this hardware: host, address and serial number. Later reports are newer.
fn cluster(bus: DeviceBus, hardware: &[(u32, &str, &str)]) -> Cluster {
    let mut cluster = Cluster::with_hosts(2).with_witness(3);
    for (revision, (host, address, serial)) in (100..).zip(hardware) {
        let known = cluster.view.device_reports.get(&host_id(*host));
        let mut report = known.map(|it| it.value.clone()).unwrap_or_default();
        report.found.push(HostDevice {
            bus,
            id: described(bus, "", &[]).id,
            address: (*address).to_owned(),
            serial: (*serial).to_owned(),
            description: String::new(),
            obstacle: (*serial == "boot").then(|| "is used by the host".to_owned()),
        });
        cluster.view.put(Entry::DeviceReport(host_id(*host), report), revision);
    }
    cluster
}

/// VM 1 runs on host 1 with the device.
fn with_vm(mut cluster: Cluster, device: Device, optional: bool) -> Cluster {
    let (bus, wanted) = (device.bus, vec![VmDevice { name: name(), optional }]);
    cluster.view.put(Entry::Device(name(), device), 1);
    let give = |fields: &mut VmSpecFields| match bus {
        DeviceBus::Usb => fields.usb_devices = wanted,
        DeviceBus::Pci => fields.pci_devices = wanted,
    };
    let placed = cluster.with_custom_vm(1, give).with_placement(1, 1);
    placed.with_vm_state(1, ObservedState::Running)
}

#[test]
fn a_new_device_is_exactly_one_free_piece_of_hardware() {
    use DeviceBus::{Pci, Usb};
    let check = |hardware: &[_], requested: Device, expected: Result<Device, &str>| {
        let admitted = admit(&cluster(requested.bus, hardware).view, &name(), &requested);
        match (admitted, expected) {
            (Ok(device), Ok(expected)) => assert_eq!(device, Some(expected)),
            (Err(error), Err(text)) => assert!(error.to_string().contains(text), "{error}"),
            other => panic!("{other:?}"),
        }
    };
    let (usb, pci) = (described(Usb, "", &[]), described(Pci, "", &[]));
    check(&[(3, "1-1", "A")], usb.clone(), Ok(described(Usb, "A", &[])));
    check(&[], usb.clone(), Err("was not found"));
    check(&[(1, "1-1", "boot")], usb.clone(), Err("on h1 is used by the host"));
    check(&[(1, "1-1", ""), (2, "1-1", "")], usb, Err("is there 2 times"));
    check(&[(1, "01:00.0", "")], pci.clone(), Ok(described(Pci, "", &["h1"])));
    let (twice, both) = (
        [(1, "01:00.0", ""), (2, "02:00.0", "")],
        described(Pci, "", &["h1", "h2"]),
    );
    check(&twice, pci, Err("is there 2 times"));
    check(&twice, both.clone(), Ok(both.clone()));
    check(&twice[..1], both, Err("not found on h2"));
}

#[test]
fn hardware_has_one_name_and_a_device_in_use_stays() {
    let device = described(DeviceBus::Usb, "A", &[]);
    let cluster = with_vm(cluster(DeviceBus::Usb, &[(3, "1-1", "A")]), device, false);
    let again = described(DeviceBus::Usb, "", &[]);
    assert_eq!(admit(&cluster.view, &name(), &again), Ok(None));
    let other = admit(&cluster.view, &ShortName::new("other").unwrap(), &again);
    assert!(other.unwrap_err().to_string().contains("same hardware as device thing"));
    assert!(delete(&cluster.view, &name()).is_err());
    assert!(delete(&cluster.with_deleted_vm(1).view, &name()).is_ok());
}

#[test]
fn a_stick_that_left_a_dead_witness_is_found_where_it_is_now() {
    let moved = cluster(DeviceBus::Usb, &[(3, "1-1", "A"), (2, "2-4", "A")]);
    let view = with_vm(moved, described(DeviceBus::Usb, "A", &[]), false).view;
    assert_eq!(locate(&view, &name(), host_id(1)).unwrap().0, host_id(2));
}

#[test]
fn a_second_stick_with_the_same_serial_number_does_not_replace_the_first() {
    let twins = cluster(DeviceBus::Usb, &[(1, "1-1", "A"), (2, "2-4", "A")]);
    let view = with_vm(twins, described(DeviceBus::Usb, "A", &[]), false).view;
    assert!(
        locate(&view, &name(), host_id(1))
            .unwrap_err()
            .contains("is there 2 times")
    );
}

#[test]
fn a_vm_is_not_leased_if_its_required_device_would_die_with_its_host() {
    for (bus, holder, optional, is_leased, lost) in [
        (DeviceBus::Usb, 3, false, true, 0),
        (DeviceBus::Usb, 1, false, false, 1),
        (DeviceBus::Usb, 1, true, true, 1),
        (DeviceBus::Pci, 1, false, false, 1),
        (DeviceBus::Pci, 1, true, true, 1),
    ] {
        let hosts: &[&str] = if bus == DeviceBus::Pci { &["h1"] } else { &[] };
        let view = with_vm(cluster(bus, &[(holder, "a", "")]), described(bus, "", hosts), optional).view;
        let record = view.vm_record(vm_id(1)).unwrap();
        match decide_lease(&view, host_id(1), record, 3) {
            LeaseDecision::Ineligible(why) => assert!(!is_leased && why.contains("device thing"), "{why}"),
            decision => assert!(is_leased && decision.is_leased(), "{decision:?}"),
        }
        assert_eq!(
            lost_with_hosts(&view, record.spec(), &[host_id(1)], host_id(2)).len(),
            lost
        );
    }
}

#[test]
fn an_attached_pci_device_prevents_a_live_migration() {
    let device = described(DeviceBus::Pci, "", &["h1"]);
    let mut view = with_vm(cluster(DeviceBus::Pci, &[]), device, true).view;
    for problem in [None, Some("it is gone".to_owned())] {
        let (is_attached, vm) = (problem.is_none(), vm_id(1));
        let report = DeviceReport {
            attachments: [(name(), Attachment { vm, problem })].into(),
            ..DeviceReport::default()
        };
        view.put(Entry::DeviceReport(host_id(1), report), 200);
        let request = MigrationRequest {
            vm,
            to: None,
            bandwidth_mb: None,
            operation: operation_id(1),
        };
        let refusal = prepare_record(&view, &HeartbeatAges::default(), request).err();
        assert_eq!(
            refusal.is_some_and(|it| it.message.contains("PCI device thing")),
            is_attached
        );
        assert_eq!(problems(&view).is_empty(), is_attached);
    }
}
