//! USB and PCI devices: where they are, and which VM has them.
//!
//! A device belongs to one VM. A USB device may be in any host or witness, and reaches its VM over the network. A PCI
//! device has to be in the VM's own host. Hosts report what they find and what they have attached ([`DeviceReport`]).
//!
//! Must never: give a VM hardware that its host uses, or guess which of two identical devices is meant.

pub mod disks;

use plasmavmc_types::{Device, DeviceBus, DeviceReport, HostDevice, HostId, ShortName, VmDevice, VmId, VmSpec};

use crate::problem::{BySubject, Problem, SHORT_DELAY_MS};
use crate::view::{ClusterView, Stored};

/// The VM that has a device in its specification. Of two that were given it at the same moment, only one gets it.
pub fn owner(view: &ClusterView, name: &ShortName) -> Option<VmId> {
    let mut records = view.vm_records().filter(|record| !record.is_deleted());
    let found = records.find(|record| record.spec().host_devices().any(|(_, it)| it.name == *name));
    found.map(|record| record.id())
}

/// The reports of the hosts that are online. A witness has no session, so its last report counts.
pub fn reports(view: &ClusterView) -> impl Iterator<Item = (HostId, &Stored<DeviceReport>)> {
    let is_online = |host: HostId| {
        view.open_session_epoch(host).is_some() || view.host_record(host).is_some_and(|it| it.is_witness())
    };
    let reports = view.device_reports.iter().map(|(host, report)| (*host, report));
    reports.filter(move |(host, _)| is_online(*host))
}

/// The hardware that fits a device.
pub fn candidates<'a>(view: &'a ClusterView, device: &Device) -> Vec<(HostId, &'a HostDevice)> {
    let reports = reports(view).filter(|(host, _)| is_for_host(view, device, *host));
    let found = reports.flat_map(|(host, report)| report.value.found.iter().map(move |found| (host, found)));
    found.filter(|(_, found)| device.matches(found)).collect()
}

fn is_for_host(view: &ClusterView, device: &Device, host: HostId) -> bool {
    view.host_record(host).is_some_and(|it| device.may_be_on(it.name()))
}

/// The hardware for a VM on this host, or why there is none. The reason completes a sentence that begins with the device.
pub fn locate<'a>(view: &'a ClusterView, name: &ShortName, host: HostId) -> Result<(HostId, &'a HostDevice), String> {
    let device = &view.devices.get(name).ok_or("does not exist")?.value;
    let mut found = candidates(view, device);
    if device.bus == DeviceBus::Pci {
        found.retain(|(holder, _)| *holder == host);
    } else if !device.serial.is_empty() {
        // A witness that is off still lists the device that was taken out of it.
        let revision = |holder: &HostId| view.device_reports.get(holder).map(|report| report.revision);
        let newest = found.iter().map(|(holder, _)| revision(holder)).max();
        found.retain(|(holder, _)| view.open_session_epoch(*holder).is_some() || Some(revision(holder)) == newest);
    }
    match (found.is_empty(), device.bus) {
        (true, DeviceBus::Usb) => Err("is not plugged into any host that is online".to_owned()),
        (true, DeviceBus::Pci) => Err(format!("is not in host {}", view.host_name(host))),
        (false, _) => only_usable(view, &found),
    }
}

/// The only one of these, if a VM can have it.
pub(crate) fn only_usable<'a>(
    view: &ClusterView,
    found: &[(HostId, &'a HostDevice)],
) -> Result<(HostId, &'a HostDevice), String> {
    if let [(host, only)] = found {
        let refusal = |obstacle| Err(format!("on {} {obstacle}", view.host_name(*host)));
        return only.obstacle.as_ref().map_or(Ok((*host, only)), refusal);
    }
    let place = |(host, found): &(HostId, &HostDevice)| match found.serial.as_str() {
        "" => format!("{} at {}", view.host_name(*host), found.address),
        serial => format!("{} at {} with serial {serial}", view.host_name(*host), found.address),
    };
    let places: Vec<String> = found.iter().map(place).collect();
    Err(format!(
        "is there {} times ({}): unplug the others, or add the device with its serial number, or its host and address",
        found.len(),
        places.join("; ")
    ))
}

/// The same as [`locate`], if the device belongs to this VM.
pub fn locate_for<'a>(
    view: &'a ClusterView,
    name: &ShortName,
    (vm, host): (VmId, HostId),
) -> Result<(HostId, &'a HostDevice), String> {
    match owner(view, name) {
        Some(owner) if owner != vm => Err("belongs to another VM".to_owned()),
        _ => locate(view, name, host),
    }
}

/// Whether a host may use a device for this incarnation of a VM.
pub fn is_entitled(view: &ClusterView, name: &ShortName, (vm, incarnation): (VmId, u64), host: HostId) -> bool {
    let Some(known) = view.vms.get(&vm) else { return false };
    let placement = known.placement.as_ref().map(|it| it.value);
    placement.is_some_and(|it| (it.host, it.incarnation.get()) == (host, incarnation))
        // A VM without a lease runs on while its host is fenced, and starts nowhere else.
        && (view.open_session_epoch(host).is_some() || !known.is_leased())
        && owner(view, name) == Some(vm)
}

/// The PCI devices that a VM would lack on a host, with the reason.
pub fn missing_pci<'a>(
    view: &'a ClusterView,
    spec: &'a VmSpec,
    host: HostId,
) -> impl Iterator<Item = (&'a VmDevice, String)> {
    let devices = spec.pci_devices.iter();
    devices.filter_map(move |device| Some((device, locate(view, &device.name, host).err()?)))
}

/// The first required PCI device that a host will never have.
pub fn excluding_device<'a>(view: &ClusterView, spec: &'a VmSpec, host: HostId) -> Option<&'a ShortName> {
    let required = spec.pci_devices.iter().filter(|device| !device.optional);
    required.map(|device| &device.name).find(|name| {
        let device = view.devices.get(name);
        device.is_some_and(|device| !is_for_host(view, &device.value, host))
    })
}

/// Why the required devices of a VM keep it from starting elsewhere after the loss of this host.
pub fn failover_obstacle(view: &ClusterView, spec: &VmSpec, host: HostId) -> Option<String> {
    let others = view.host_records().filter(|it| it.id() != host && !it.is_witness());
    let excluded: Option<Vec<_>> = others.map(|other| excluding_device(view, spec, other.id())).collect();
    let mut usb = spec.usb_devices.iter().filter(|device| !device.optional);
    // The last report also counts when the host is lost already.
    let found = view.device_reports.get(&host).map_or(&[][..], |it| &it.value.found);
    let local = usb.find(|VmDevice { name, .. }| {
        let device = view.devices.get(name).filter(|it| is_for_host(view, &it.value, host));
        device.is_some_and(|device| found.iter().any(|it| device.value.matches(it)))
            && !locate(view, name, host).is_ok_and(|(holder, _)| holder != host)
    });
    let here = view.host_name(host);
    match (excluded.unwrap_or_default().first(), local) {
        (Some(name), _) => Some(format!("it requires device {name}, which no other host has")),
        (_, Some(VmDevice { name, .. })) => Some(format!(
            "it requires device {name}, which is plugged into its own host {here}: plug it into another host or the \
             witness, or make it optional"
        )),
        _ => None,
    }
}

/// The devices that a VM would run without on host `on`, after the loss of these hosts.
pub fn lost_with_hosts(view: &ClusterView, spec: &VmSpec, lost: &[HostId], on: HostId) -> Vec<ShortName> {
    let names = spec.host_devices().map(|(_, device)| &device.name);
    let is_lost = |name: &&ShortName| {
        let holder = |host| locate(view, name, host).map(|(holder, _)| holder);
        lost.iter().any(|host| holder(*host) == Ok(*host)) && !holder(on).is_ok_and(|holder| !lost.contains(&holder))
    };
    names.filter(is_lost).cloned().collect()
}

/// The devices of a running VM as its host reports them: attached, or why not.
pub fn attachments(view: &ClusterView, vm: VmId) -> impl Iterator<Item = (&ShortName, Option<&str>)> {
    let host = view.vms.get(&vm).and_then(|vm| vm.host());
    let report = host.and_then(|host| view.open_session_epoch(host).and(view.device_reports.get(&host)));
    let all = report.into_iter().flat_map(|report| &report.value.attachments);
    all.filter(move |(_, it)| it.vm == vm)
        .map(|(name, it)| (name, it.problem.as_deref()))
}

/// The devices on this bus that a VM runs with.
pub fn attached(view: &ClusterView, vm: VmId, bus: DeviceBus) -> impl Iterator<Item = &ShortName> {
    let is_on_bus = move |name: &&ShortName| view.devices.get(name).is_some_and(|it| it.value.bus == bus);
    let names = attachments(view, vm).filter_map(|(name, problem)| problem.is_none().then_some(name));
    names.filter(is_on_bus)
}

/// The VMs that run without one of their devices.
pub fn problems(view: &ClusterView) -> BySubject<Problem> {
    let all = reports(view).flat_map(|(_, report)| &report.value.attachments);
    let problems = all.filter_map(|(name, attachment)| {
        let (vm, why) = (view.vm_name(attachment.vm), attachment.problem.as_ref()?);
        let text = format!("VM {vm} runs without device {name}: {why}");
        Some((format!("device {name}"), Problem::with_delay(SHORT_DELAY_MS, text)))
    });
    problems.collect()
}

#[cfg(test)]
mod tests;
