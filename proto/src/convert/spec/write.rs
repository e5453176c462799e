//! Writes a specification. All defaults are written explicitly, so that a later version with other defaults reads the
//! same values.

use std::num::{NonZeroU32, NonZeroU64};

use plasmavmc_types::{
    Affinity, AgentPolicy, BackingImage, Cdrom, CloudInit, Dependency, DependencyCondition, DirectBoot, Disk, DiskAio,
    DiskBus, DiskCache, DiskDiscard, DiskFormat, DiskLocation, Display, ExposedPort, Firmware, GuestOs, GuestWatchdog,
    HaPolicy, Nic, NicModel, NicNetwork, ReadyCondition, RestartPolicy, VmDefaults, VmDevice, VmSpec,
};

use crate::api;

impl From<&VmSpec> for api::VmSpec {
    fn from(spec: &VmSpec) -> Self {
        Self {
            name: spec.name.to_string(),
            vcpus: spec.vcpus,
            memory_mb: spec.memory_mb,
            cpu: Some(api::Cpu {
                flags: spec.cpu.flags.iter().map(ToString::to_string).collect(),
                sockets: spec.cpu.sockets,
                model: spec.cpu.model.as_ref().map(ToString::to_string).unwrap_or_default(),
            }),
            machine: spec.machine.to_string(),
            firmware: firmware_to_api(spec.firmware).into(),
            direct_boot: spec.direct_boot.as_ref().map(direct_boot_to_api),
            disks: spec.disks.iter().map(disk_to_api).collect(),
            cdroms: spec.cdroms.iter().map(cdrom_to_api).collect(),
            nics: spec.nics.iter().map(nic_to_api).collect(),
            boot_order: spec.boot_order.iter().map(ToString::to_string).collect(),
            display: match spec.display {
                Display::Vnc => api::Display::Vnc,
                Display::None => api::Display::None,
            }
            .into(),
            rng: Some(spec.rng),
            balloon: Some(spec.balloon),
            pvpanic: Some(spec.pvpanic),
            watchdog: match spec.watchdog {
                GuestWatchdog::None => api::GuestWatchdog::None,
                GuestWatchdog::I6300esb => api::GuestWatchdog::I6300esb,
            }
            .into(),
            agent: agent_policy_to_api(spec.agent).into(),
            ha: ha_policy_to_api(spec.ha).into(),
            priority: Some(spec.priority.into()),
            restart: Some(restart_policy_to_api(spec.restart)),
            depends_on: spec.depends_on.iter().map(dependency_to_api).collect(),
            start_delay_s: spec.start_delay_s,
            start_paused: spec.start_paused,
            affinity: Some(affinity_to_api(&spec.affinity)),
            labels: spec
                .labels
                .iter()
                .map(|(key, value)| (key.to_string(), value.to_string()))
                .collect(),
            cloud_init: spec.cloud_init.as_ref().map(cloud_init_to_api),
            deletion_protection: spec.deletion_protection,
            notes: spec.notes.clone(),
            tpm: spec.tpm,
            replicas: spec.replicas,
            exposed_ports: spec.exposed_ports.iter().map(exposed_port_to_api).collect(),
            allowed_ports: spec.allowed_ports.as_ref().map(ToString::to_string).unwrap_or_default(),
            allowed_outgoing: spec
                .allowed_outgoing
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
            ready_when: spec.ready_when.as_ref().map(ready_when_to_api),
            usb_devices: spec.usb_devices.iter().map(device_to_api).collect(),
            pci_devices: spec.pci_devices.iter().map(device_to_api).collect(),
            os: match spec.os {
                GuestOs::Other => api::GuestOs::Other,
                GuestOs::Windows => api::GuestOs::Windows,
            }
            .into(),
        }
    }
}

impl From<VmDefaults> for api::VmDefaults {
    fn from(defaults: VmDefaults) -> Self {
        let firmware = match (defaults.uefi, defaults.secure_boot) {
            (false, false) => Firmware::Bios,
            (_, secure_boot) => Firmware::Uefi { secure_boot },
        };
        Self {
            vcpus: defaults.vcpus,
            memory_mb: defaults.memory_mb,
            disk_mb: defaults.disk_mb,
            network: defaults.network,
            firmware: firmware_to_api(firmware).into(),
            tpm: defaults.tpm,
            agent: agent_policy_to_api(defaults.agent).into(),
            lacks_cloud_init: !defaults.cloud_init,
            drivers_iso: defaults.drivers_iso,
            image_with_drivers: defaults.image_with_drivers,
            next_step: defaults.next_step,
        }
    }
}

fn device_to_api(device: &VmDevice) -> api::VmDevice {
    api::VmDevice {
        name: device.name.to_string(),
        optional: device.optional,
    }
}

fn exposed_port_to_api(exposed: &ExposedPort) -> api::ExposedPort {
    api::ExposedPort {
        port: exposed.port.get().into(),
        guest_port: exposed.guest_port.get().into(),
        udp: exposed.udp,
    }
}

/// The hash of the password stays in the cluster.
fn cloud_init_to_api(cloud_init: &CloudInit) -> api::CloudInit {
    api::CloudInit {
        user: cloud_init.user.to_string(),
        ssh_keys: cloud_init.ssh_keys.iter().map(ToString::to_string).collect(),
        password_hash: String::new(),
        user_data: cloud_init.user_data.clone(),
    }
}

fn firmware_to_api(firmware: Firmware) -> api::Firmware {
    match firmware {
        Firmware::Bios => api::Firmware::Bios,
        Firmware::Uefi { secure_boot: false } => api::Firmware::Uefi,
        Firmware::Uefi { secure_boot: true } => api::Firmware::UefiSecureBoot,
    }
}

fn agent_policy_to_api(agent: AgentPolicy) -> api::AgentPolicy {
    match agent {
        AgentPolicy::Required => api::AgentPolicy::Required,
        AgentPolicy::Optional => api::AgentPolicy::Optional,
        AgentPolicy::None => api::AgentPolicy::None,
    }
}

fn ha_policy_to_api(ha: HaPolicy) -> api::HaPolicy {
    match ha {
        HaPolicy::Auto => api::HaPolicy::Auto,
        HaPolicy::On => api::HaPolicy::On,
        HaPolicy::Off => api::HaPolicy::Off,
    }
}

fn restart_policy_to_api(restart: RestartPolicy) -> api::RestartPolicy {
    let (never, tries, window_s) = match restart {
        RestartPolicy::Never => (true, 0, 0),
        RestartPolicy::OnCrash { tries, window_s } => (false, tries, window_s),
    };
    api::RestartPolicy { never, tries, window_s }
}

/// Paths are already checked to be UTF-8 when a specification is created.
fn direct_boot_to_api(boot: &DirectBoot) -> api::DirectBoot {
    api::DirectBoot {
        kernel: boot.kernel.display().to_string(),
        initrd: boot
            .initrd
            .as_ref()
            .map(|path| path.display().to_string())
            .unwrap_or_default(),
        cmdline: boot.cmdline.clone(),
    }
}

fn location_to_api(location: &DiskLocation) -> api::DiskLocation {
    use api::disk_location::Location;
    let location = match location {
        DiskLocation::File { path } => Location::Path(path.display().to_string()),
        DiskLocation::Volume { pool, volume } => Location::Volume(api::Volume {
            pool: pool.to_string(),
            volume: volume.to_string(),
        }),
    };
    api::DiskLocation {
        location: Some(location),
    }
}

fn disk_format_to_api(format: DiskFormat) -> i32 {
    match format {
        DiskFormat::Qcow2 => api::DiskFormat::Qcow2,
        DiskFormat::Raw => api::DiskFormat::Raw,
    }
    .into()
}

fn disk_to_api(disk: &Disk) -> api::Disk {
    let backing = |image: &BackingImage| api::BackingImage {
        location: Some(location_to_api(&image.location)),
        format: disk_format_to_api(image.format),
    };
    api::Disk {
        name: disk.name.to_string(),
        location: Some(location_to_api(&disk.location)),
        format: disk_format_to_api(disk.format),
        size_mb: disk.size_mb,
        bus: match disk.bus {
            DiskBus::VirtioBlk => api::DiskBus::VirtioBlk,
            DiskBus::VirtioScsi => api::DiskBus::VirtioScsi,
            DiskBus::Sata => api::DiskBus::Sata,
        }
        .into(),
        read_only: disk.read_only,
        backing: disk.backing.iter().map(backing).collect(),
        cache: match disk.cache {
            DiskCache::None => api::DiskCache::None,
            DiskCache::Writeback => api::DiskCache::Writeback,
            DiskCache::Writethrough => api::DiskCache::Writethrough,
            DiskCache::Directsync => api::DiskCache::Directsync,
            DiskCache::Unsafe => api::DiskCache::Unsafe,
        }
        .into(),
        aio: match disk.aio {
            None => api::DiskAio::Auto,
            Some(DiskAio::Threads) => api::DiskAio::Threads,
            Some(DiskAio::Native) => api::DiskAio::Native,
        }
        .into(),
        discard: match disk.discard {
            DiskDiscard::Unmap => api::DiskDiscard::Unmap,
            DiskDiscard::Ignore => api::DiskDiscard::Ignore,
        }
        .into(),
        serial: disk.serial.as_ref().map(ToString::to_string).unwrap_or_default(),
        kept_from: disk.kept_from.map(|vm| vm.to_string()).unwrap_or_default(),
        image: disk.image.as_ref().map(ToString::to_string).unwrap_or_default(),
        iops: disk.iops.map_or(0, NonZeroU32::get),
        bandwidth_mb: disk.bandwidth_mb.map_or(0, NonZeroU64::get),
    }
}

fn cdrom_to_api(cdrom: &Cdrom) -> api::Cdrom {
    api::Cdrom {
        name: cdrom.name.to_string(),
        image: cdrom.image.as_ref().map(location_to_api),
        iso: cdrom.iso.as_ref().map(ToString::to_string).unwrap_or_default(),
    }
}

fn nic_to_api(nic: &Nic) -> api::Nic {
    use api::nic::Network;
    api::Nic {
        name: nic.name.to_string(),
        mac: nic.mac.to_string(),
        network: Some(match &nic.network {
            NicNetwork::Named(name) => Network::Named(name.to_string()),
            NicNetwork::Bridge(name) => Network::Bridge(name.to_string()),
            NicNetwork::User => Network::User(true),
        }),
        model: match nic.model {
            NicModel::Virtio => api::NicModel::Virtio,
            NicModel::E1000 => api::NicModel::E1000,
        }
        .into(),
        queues: nic.queues.into(),
        address: nic.address.map(|address| address.to_string()).unwrap_or_default(),
        bandwidth_mb: nic.bandwidth_mb.map_or(0, NonZeroU64::get),
        any_mac: nic.any_mac,
        vlans: nic.vlans.iter().copied().map(u32::from).collect(),
        extra_addresses: nic.extra_addresses.iter().map(ToString::to_string).collect(),
        static_ip: nic.static_ip.as_ref().map(|ip| api::StaticIp {
            address: ip.address.to_string(),
            gateway: ip.gateway.map(|it| it.to_string()).unwrap_or_default(),
            name_servers: ip.name_servers.iter().map(ToString::to_string).collect(),
        }),
    }
}

fn dependency_to_api(dependency: &Dependency) -> api::Dependency {
    api::Dependency {
        vm: dependency.vm.to_string(),
        until: match dependency.until {
            DependencyCondition::Ready => api::DependencyReached::Ready,
            DependencyCondition::Running => api::DependencyReached::Running,
        }
        .into(),
    }
}

fn ready_when_to_api(when: &ReadyCondition) -> api::ReadyWhen {
    let (port, script) = match when {
        ReadyCondition::Port(port) => (port.get().into(), String::new()),
        ReadyCondition::Script(script) => (0, script.clone()),
    };
    api::ReadyWhen { port, script }
}

fn affinity_to_api(affinity: &Affinity) -> api::Affinity {
    let ids = |vms: &[plasmavmc_types::VmId]| vms.iter().map(ToString::to_string).collect();
    let names = |hosts: &[plasmavmc_types::HostName]| hosts.iter().map(ToString::to_string).collect();
    api::Affinity {
        hosts: names(&affinity.hosts),
        apart_from: ids(&affinity.apart_from),
        together_with: ids(&affinity.together_with),
        prefer_hosts: names(&affinity.prefer_hosts),
        prefer_apart_from: ids(&affinity.prefer_apart_from),
        prefer_together_with: ids(&affinity.prefer_together_with),
    }
}
