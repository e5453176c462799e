//! Access to host resources: only an admin may give a VM host files, kernels, bridges, devices or privileged ports.

use std::collections::BTreeSet;

use plasmavmc_types::{DiskLocation, NicNetwork, Role, VmSpec};

use crate::admission::AdmissionError;
use crate::vms::lifecycle::Rejection;

/// Rejects host resources that the VM did not have before, unless the caller is an admin.
pub fn check_host_access(role: Role, requested: &VmSpec, before: Option<&VmSpec>) -> Result<(), AdmissionError> {
    if role >= Role::Admin {
        return Ok(());
    }
    let existing = before.map(host_resources).unwrap_or_default();
    if let Some(what) = host_resources(requested).difference(&existing).next() {
        return Err(Rejection::needs_admin(format!("give a VM access to {what} on a host")).into());
    }
    // A custom MAC address could spoof the router, or any other machine in the network.
    let had = |mac| before.is_some_and(|before| before.nics.iter().any(|nic| nic.mac == mac));
    match requested
        .nics
        .iter()
        .find(|nic| !nic.mac.is_in_qemu_range() && !had(nic.mac))
    {
        None => Ok(()),
        Some(nic) => Err(Rejection::needs_admin(format!("set the MAC address {}", nic.mac)).into()),
    }
}

fn host_resources(spec: &VmSpec) -> BTreeSet<String> {
    let file = |location: &DiskLocation| match location {
        DiskLocation::File { path } => Some(format!("the file {}", path.display())),
        DiskLocation::Volume { .. } => None,
    };
    let files = spec.disk_locations().filter_map(file);
    // A file that an admin attached read-only must not become writable.
    let written = spec.disks.iter().filter(|disk| !disk.read_only);
    let written = written.filter_map(|disk| Some(format!("{} (writable)", file(&disk.location)?)));
    let boots = spec.direct_boot.iter();
    let kernels = boots.flat_map(|boot| std::iter::once(&boot.kernel).chain(&boot.initrd));
    let kernels = kernels.map(|path| format!("the kernel {}", path.display()));
    let bridges = spec.nics.iter().filter_map(|nic| match &nic.network {
        NicNetwork::Bridge(bridge) => Some(format!("the bridge {bridge}")),
        // The guest connects like a host process, so it also reaches the loopback interface and file servers.
        NicNetwork::User => Some("the user-mode network".to_owned()),
        NicNetwork::Named(_) => None,
    });
    let ports = spec.exposed_ports.iter().filter(|exposed| exposed.requires_admin());
    let ports = ports.map(|exposed| format!("port {}", exposed.port));
    let privileges = spec.nics.iter().flat_map(|nic| {
        let vlans = nic.vlans.iter().map(|vlan| format!("VLAN {vlan}"));
        let addresses = nic
            .extra_addresses
            .iter()
            .map(|address| format!("the address {address}"));
        let all = vlans
            .chain(addresses)
            .chain(nic.any_mac.then(|| "any MAC address".to_owned()));
        all.map(|what| format!("{what} in {}", nic.network))
    });
    let devices = spec.host_devices().map(|(_, device)| format!("device {}", device.name));
    files
        .chain(devices)
        .chain(privileges)
        .chain(written)
        .chain(kernels)
        .chain(bridges)
        .chain(ports)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU16;

    use plasmavmc_types::{BridgeName, Cdrom, DirectBoot, Disk, ExposedPort, Nic, ShortName, VmName, VmSpecFields};

    use super::*;

    fn spec(edit: impl FnOnce(&mut VmSpecFields)) -> VmSpec {
        let mut fields = VmSpecFields::new(VmName::new("web").unwrap(), 1, 64);
        edit(&mut fields);
        VmSpec::new(fields).unwrap()
    }

    fn disk(read_only: bool) -> Disk {
        let path = "/srv/data".into();
        Disk {
            read_only,
            ..Disk::new(ShortName::new("data").unwrap(), DiskLocation::File { path }, 1)
        }
    }

    #[test]
    fn an_operator_gives_a_vm_nothing_of_a_host_but_keeps_what_it_has() {
        let nic = |network| {
            let mac = "52:54:00:12:34:56".parse().unwrap();
            Nic::new(ShortName::new("net0").unwrap(), mac, network)
        };
        let named = || NicNetwork::Named(ShortName::new("lan").unwrap());
        let bridge = NicNetwork::Bridge(BridgeName::new("br0").unwrap());
        let boot = DirectBoot {
            kernel: "/boot/vmlinuz".into(),
            initrd: None,
            cmdline: String::new(),
        };
        let cdrom = Cdrom {
            image: Some(disk(true).location),
            ..Cdrom::empty(ShortName::new("cd").unwrap())
        };
        let exposes = |port| {
            let guest_port = NonZeroU16::MIN;
            let port = NonZeroU16::new(port).unwrap();
            spec(|fields| {
                fields.exposed_ports = vec![ExposedPort {
                    port,
                    guest_port,
                    udp: false,
                }]
            })
        };
        for port in [80, 443, 1024, 8080] {
            assert_eq!(
                check_host_access(Role::Operator, &exposes(port), None),
                Ok(()),
                "{port}"
            );
        }
        for reaching in [
            exposes(25),
            exposes(1023),
            exposes(50052),
            spec(|fields| fields.disks = vec![disk(false)]),
            spec(|fields| fields.disks = vec![disk(true)]),
            spec(|fields| fields.cdroms = vec![cdrom]),
            spec(|fields| fields.nics = vec![nic(bridge)]),
            spec(|fields| fields.nics = vec![nic(NicNetwork::User)]),
            spec(|fields| {
                fields.nics = vec![Nic {
                    mac: "00:11:32:00:00:01".parse().unwrap(),
                    ..nic(named())
                }]
            }),
            spec(|fields| fields.direct_boot = Some(boot)),
        ] {
            for role in Role::ALL {
                let is_admin = role == Role::Admin;
                assert_eq!(
                    check_host_access(role, &reaching, None).is_ok(),
                    is_admin,
                    "{reaching:?}"
                );
                assert_eq!(check_host_access(role, &reaching, Some(&reaching)), Ok(()));
            }
        }
        let harmless = spec(|fields| fields.nics = vec![nic(named())]);
        assert_eq!(check_host_access(Role::Operator, &harmless, None), Ok(()));
        let [read, write] = [true, false].map(|read_only| spec(|fields| fields.disks = vec![disk(read_only)]));
        assert!(check_host_access(Role::Operator, &write, Some(&read)).is_err());
        assert_eq!(check_host_access(Role::Operator, &read, Some(&write)), Ok(()));
    }
}
