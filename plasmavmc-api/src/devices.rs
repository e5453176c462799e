//! `plasmavmc.DeviceService`.

use plasmavmc_core::admission::devices as admission;
use plasmavmc_core::devices;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api;
use plasmavmc_proto::api::device_service_server::DeviceService;
use plasmavmc_types::{DISKS_BY_ID, Device, DeviceBus, HardwareId, HostName, ShortName, Validator};
use tonic::{Request, Response};

use crate::Api;
use crate::backend::Backend;
use crate::error::{ApiError, RpcResult};

/// The values of the fields `usb` and `pci`.
fn id_by_bus(bus: DeviceBus, id: &HardwareId) -> (String, String) {
    match bus {
        DeviceBus::Usb => (id.to_string(), String::new()),
        DeviceBus::Pci => (String::new(), id.to_string()),
    }
}

fn device_to_api(view: &ClusterView, name: &ShortName, device: &Device) -> api::Device {
    let (vm, found) = (devices::owner(view, name), devices::candidates(view, device));
    let attachment = vm.and_then(|vm| devices::attachments(view, vm).find(|(it, _)| *it == name));
    let unavailable = || match found.first() {
        Some((host, _)) => devices::locate(view, name, *host)
            .err()
            .map(|why| format!("the device {why}")),
        None => Some("the device is not in any host that is online".to_owned()),
    };
    let mut found_on: Vec<String> = found.iter().map(|(host, _)| view.host_name(*host)).collect();
    found_on.sort();
    found_on.dedup();
    let (usb, pci) = id_by_bus(device.bus, &device.id);
    api::Device {
        name: name.to_string(),
        usb,
        pci,
        serial: device.serial.clone(),
        hosts: device.hosts.iter().map(ToString::to_string).collect(),
        address: device.address.clone(),
        vm: vm.map(|vm| view.vm_name(vm)).unwrap_or_default(),
        found_on,
        attached: attachment.is_some_and(|(_, problem)| problem.is_none()),
        problem: attachment
            .map_or_else(unavailable, |(_, problem)| problem.map(str::to_owned))
            .unwrap_or_default(),
    }
}

fn hardware(view: &ClusterView) -> Vec<api::HostDevice> {
    let mut all = Vec::new();
    for (host, report) in devices::reports(view) {
        let Some(host) = view.host_record(host) else { continue };
        for found in &report.value.found {
            let mut named = view.devices.iter();
            let named = named.find(|(_, it)| it.value.may_be_on(host.name()) && it.value.matches(found));
            let (usb, pci) = id_by_bus(found.bus, &found.id);
            all.push(api::HostDevice {
                host: host.name().to_string(),
                usb,
                pci,
                serial: found.serial.clone(),
                address: found.address.clone(),
                description: found.description.clone(),
                obstacle: found.obstacle.clone().unwrap_or_default(),
                device: named.map(|(name, _)| name.to_string()).unwrap_or_default(),
            });
        }
    }
    all.sort_by(|one, other| one.host.cmp(&other.host));
    all
}

fn whole_disks(view: &ClusterView) -> Vec<api::HostDisk> {
    let all = devices::disks::all(view).filter_map(|(host, disk)| {
        let owner = devices::disks::owner(view, disk);
        Some(api::HostDisk {
            host: view.host_name(host),
            path: format!("{DISKS_BY_ID}/{}", disk.ids.first()?),
            serial: disk.serial.clone(),
            model: disk.model.clone(),
            size_mb: disk.size_mb,
            obstacle: disk.obstacle.clone().unwrap_or_default(),
            vm: owner.map(|vm| vm.spec().name.to_string()).unwrap_or_default(),
        })
    });
    let mut all: Vec<_> = all.collect();
    all.sort_by(|one, other| one.host.cmp(&other.host));
    all
}

/// `None`: `checks` has the mistakes, in fields whose names begin with `prefix`.
pub(crate) fn parse(requested: &api::Device, prefix: &str, checks: &mut Validator) -> Option<(ShortName, Device)> {
    let name = checks.ok_or_record(&format!("{prefix}name"), ShortName::new(requested.name.as_str()));
    let (bus, field, id) = match (requested.usb.as_str(), requested.pci.as_str()) {
        (id, "") if !id.is_empty() => (DeviceBus::Usb, "usb", id),
        ("", id) if !id.is_empty() => (DeviceBus::Pci, "pci", id),
        _ => {
            checks.reject(format!("{prefix}usb"), "or pci is required, but not both");
            return None;
        }
    };
    let id = checks.ok_or_record(&format!("{prefix}{field}"), HardwareId::new(id.to_lowercase()));
    let hosts = requested.hosts.iter().map(|host| HostName::new(host.as_str()));
    // `lspci` leaves the domain out.
    let is_short = bus == DeviceBus::Pci && requested.address.matches(':').count() == 1;
    let device = Device {
        bus,
        hosts: checks.ok_or_record(&format!("{prefix}hosts"), hosts.collect())?,
        id: id?,
        serial: requested.serial.clone(),
        address: format!("{}{}", if is_short { "0000:" } else { "" }, requested.address),
    };
    Some((name?, device))
}

pub(crate) async fn create(backend: &Backend, name: &ShortName, device: &Device) -> Result<(), ApiError> {
    backend.change(|view| Ok(admission::create(view, name, device)?)).await
}

#[tonic::async_trait]
impl DeviceService for Api {
    async fn list_devices(&self, request: Request<api::ListDevicesRequest>) -> RpcResult<api::ListDevicesResponse> {
        let backend = self.backend(&request)?;
        backend.catch_up().await?;
        let scope = &backend.scope;
        Ok(Response::new(backend.read_view(|view| {
            let is_visible = |name: &ShortName| {
                !scope.is_limited() || devices::owner(view, name).is_some_and(|vm| scope.can_see_vm(view, vm))
            };
            let visible = view.devices.iter().filter(|(name, _)| is_visible(name));
            api::ListDevicesResponse {
                devices: visible.map(|(name, it)| device_to_api(view, name, &it.value)).collect(),
                hardware: if scope.is_limited() { Vec::new() } else { hardware(view) },
                disks: if scope.is_limited() {
                    Vec::new()
                } else {
                    whole_disks(view)
                },
            }
        })))
    }

    async fn create_device(&self, request: Request<api::CreateDeviceRequest>) -> RpcResult<api::Device> {
        let backend = self.backend(&request)?;
        let mut checks = Validator::new("device");
        let parsed = parse(&request.into_inner().device.unwrap_or_default(), "", &mut checks);
        let parsed = checks.into_result(parsed).map_err(ApiError::from)?;
        let (name, device) = parsed.ok_or_else(|| ApiError::invalid_field("device", "is required"))?;
        create(&backend, &name, &device).await?;
        Ok(Response::new(backend.read_view(|view| {
            device_to_api(view, &name, view.devices.get(&name).map_or(&device, |it| &it.value))
        })))
    }

    async fn delete_device(&self, request: Request<api::DeleteDeviceRequest>) -> RpcResult<api::DeleteDeviceResponse> {
        let backend = self.backend(&request)?;
        let name = ShortName::new(request.into_inner().name).map_err(ApiError::from)?;
        backend.change(|view| Ok(Some(admission::delete(view, &name)?))).await?;
        Ok(Response::new(api::DeleteDeviceResponse {}))
    }
}
