//! Which devices may be added and removed, and which ones a VM may have.

use plasmavmc_types::{Code, Device, DeviceBus, Reason, ShortName, VmSpec};

use super::AdmissionError;
use crate::devices::{candidates, excluding_device, only_usable, owner};
use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::view::ClusterView;
use crate::vms::lifecycle::{Rejection, rejection};

const MAX_DEVICES: usize = 256;

/// Completes a new device from its hardware. `None`: it exists already.
pub fn admit(view: &ClusterView, name: &ShortName, requested: &Device) -> Result<Option<Device>, AdmissionError> {
    if let Some(Device { serial, hosts, .. }) = view.devices.get(name).map(|it| &it.value) {
        let mut completed = requested.clone();
        if completed.serial.is_empty() {
            completed.serial.clone_from(serial);
        }
        if completed.hosts.is_empty() && completed.bus == DeviceBus::Pci {
            completed.hosts.clone_from(hosts);
        }
        let message = format!("device {name} already exists: choose another name");
        return match completed == view.devices[name].value {
            true => Ok(None),
            false => Err(rejection(Reason::NameTaken, message).into()),
        };
    }
    if view.devices.len() >= MAX_DEVICES {
        let message = format!("a cluster can have at most {MAX_DEVICES} devices: remove one first");
        let refusal = rejection(Reason::DeviceUnavailable, message).with_code(Code::ResourceExhausted);
        return Err(refusal.into());
    }
    if let Some(host) = requested.hosts.iter().find(|it| view.host_named(it.as_str()).is_none()) {
        let problem = format!("refers to host {host}, which does not exist");
        return Err(AdmissionError::field("hosts", problem));
    }
    let complete = complete(view, requested).and_then(|device| {
        match view.devices.iter().find(|(_, other)| other.value.overlaps(&device)) {
            Some((other, _)) => Err(format!(
                "could be the same hardware as device {other}: use that one, or add both with their addresses"
            )),
            None => Ok(device),
        }
    });
    complete.map(Some).map_err(|why| {
        let message = format!("{} device {} {why}", requested.bus, requested.id);
        rejection(Reason::DeviceUnavailable, message).into()
    })
}

fn complete(view: &ClusterView, requested: &Device) -> Result<Device, String> {
    let (mut device, found) = (requested.clone(), candidates(view, requested));
    if found.is_empty() {
        return Err("was not found: check that it is plugged in, and that its host is online".to_owned());
    }
    if device.bus == DeviceBus::Usb || device.hosts.is_empty() {
        let (host, only) = only_usable(view, &found)?;
        device.serial.clone_from(&only.serial);
        // The same model in another host may be a disk with other data.
        let host = view.host_record(host).filter(|_| device.bus == DeviceBus::Pci);
        device.hosts.extend(host.map(|host| host.name().clone()));
    }
    let hosts = view.host_records();
    for host in hosts.filter(|host| device.bus == DeviceBus::Pci && device.hosts.contains(host.name())) {
        let here: Vec<_> = found.iter().copied().filter(|(it, _)| *it == host.id()).collect();
        if here.is_empty() {
            return Err(format!("was not found on {}", host.name()));
        }
        only_usable(view, &here)?;
    }
    Ok(device)
}

pub fn create(view: &ClusterView, name: &ShortName, device: &Device) -> Result<Option<Transaction>, AdmissionError> {
    let device = admit(view, name, device)?;
    Ok(device.map(|device| Transaction::new().create(Entry::Device(name.clone(), device))))
}

pub fn delete(view: &ClusterView, name: &ShortName) -> Result<Transaction, Rejection> {
    let Some(device) = view.devices.get(name) else {
        let message = format!("device {name} does not exist");
        return Err(rejection(Reason::DeviceNotFound, message));
    };
    if let Some(vm) = owner(view, name) {
        let message = format!("VM {} has device {name}: remove it from the VM first", view.vm_name(vm));
        return Err(rejection(Reason::DeviceInUse, message));
    }
    Ok(Transaction::new().delete_if_unchanged(Key::Device(name.clone()), Some(device)))
}

/// The fields with devices that a VM cannot have, and why. Devices that it had before are accepted.
pub(super) fn check(view: &ClusterView, requested: &VmSpec, before: Option<&VmSpec>) -> Vec<(String, String)> {
    let mut problems = Vec::new();
    let lists = [
        ("usb_devices", DeviceBus::Usb, &requested.usb_devices),
        ("pci_devices", DeviceBus::Pci, &requested.pci_devices),
    ];
    for (field, bus, devices) in lists {
        for (index, name) in devices.iter().map(|device| &device.name).enumerate() {
            let had = |before: &VmSpec| before.host_devices().any(|it| (it.0, &it.1.name) == (bus, name));
            let problem = match (view.devices.get(name), owner(view, name)) {
                _ if before.is_some_and(had) => continue,
                (None, _) => "does not exist: add it to the cluster first".to_owned(),
                (Some(device), _) if device.value.bus != bus => format!("is a {} device", device.value.bus),
                (_, Some(vm)) => format!("belongs to VM {}: remove it there first", view.vm_name(vm)),
                _ => continue,
            };
            problems.push((
                format!("{field}[{index}].name"),
                format!("refers to device {name}, which {problem}"),
            ));
        }
    }
    let pinned = &requested.affinity.hosts;
    let hosts = view.host_records().filter(|host| !host.is_witness());
    let hosts = hosts.filter(|host| pinned.is_empty() || pinned.contains(host.name()));
    let excluded: Vec<_> = hosts.map(|host| excluding_device(view, requested, host.id())).collect();
    let eligible = excluded.iter().filter(|device| device.is_none()).count();
    let is_changed = before.is_none_or(|it| {
        (&it.pci_devices, it.replicas, &it.affinity.hosts) != (&requested.pci_devices, requested.replicas, pinned)
    });
    match excluded.into_iter().flatten().next().filter(|_| is_changed) {
        Some(name) if eligible == 0 => problems.push((
            "pci_devices".to_owned(),
            format!("requires device {name}, but no host that the VM may run on has all its required devices"),
        )),
        // After a power cut, the VM would have to start where its replica is.
        Some(name) if eligible == 1 && requested.is_replicated() => problems.push((
            "replicas".to_owned(),
            format!(
                "is {}, but only one host has the required device {name}: set replicas to 1, or make the device optional",
                requested.replicas
            ),
        )),
        _ => {}
    }
    problems
}
