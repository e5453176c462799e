//! Reads disks, CD-ROMs and NICs.

use std::net::Ipv4Addr;
use std::num::{NonZeroU32, NonZeroU64};

use plasmavmc_types::{
    BackingImage, BridgeName, Cdrom, Disk, DiskAio, DiskBus, DiskCache, DiskDiscard, DiskFormat, DiskLocation,
    DiskSerial, ImageName, MacAddress, Nic, NicModel, NicNetwork, PoolName, StaticIp, ValidationError, VlanId,
};

use super::super::read_enum;
use super::read::SpecReader;
use crate::api;

impl SpecReader<'_> {
    pub(super) fn read_disk(&mut self, field: &str, disk: api::Disk) -> Option<Disk> {
        let name = self.read_short_name(&format!("{field}.name"), disk.name)?;
        let location = self.read_location(&format!("{field}.location"), disk.location);
        let backing = self.read_list(&format!("{field}.backing"), disk.backing, Self::read_backing);
        let serial = (!disk.serial.is_empty()).then_some(disk.serial);
        let kept_from = (!disk.kept_from.is_empty()).then_some(disk.kept_from);
        let image = (!disk.image.is_empty()).then_some(disk.image);
        Some(Disk {
            format: self.read_disk_format(field, disk.format),
            bus: self.read_disk_bus(field, disk.bus),
            read_only: disk.read_only,
            backing,
            cache: self.read_cache_mode(field, disk.cache),
            aio: self.read_aio(field, disk.aio),
            discard: self.read_discard(field, disk.discard),
            serial: serial.and_then(|text| {
                self.checks
                    .ok_or_record(&format!("{field}.serial"), DiskSerial::new(text))
            }),
            kept_from: kept_from.and_then(|id| self.checks.ok_or_record(&format!("{field}.kept_from"), id.parse())),
            image: image.and_then(|name| {
                self.checks
                    .ok_or_record(&format!("{field}.image"), ImageName::new(name))
            }),
            iops: NonZeroU32::new(disk.iops),
            bandwidth_mb: NonZeroU64::new(disk.bandwidth_mb),
            ..Disk::new(name, location, disk.size_mb)
        })
    }

    pub(super) fn read_cdrom(&mut self, field: &str, cdrom: api::Cdrom) -> Option<Cdrom> {
        let image = cdrom.image.filter(|image| image.location.is_some());
        let iso = (!cdrom.iso.is_empty()).then_some(cdrom.iso);
        Some(Cdrom {
            name: self.read_short_name(&format!("{field}.name"), cdrom.name)?,
            image: image.map(|image| self.read_location(&format!("{field}.image"), Some(image))),
            iso: iso.and_then(|name| self.checks.ok_or_record(&format!("{field}.iso"), ImageName::new(name))),
        })
    }

    pub(super) fn read_nic(&mut self, field: &str, nic: api::Nic) -> Option<Nic> {
        let name = self.read_short_name(&format!("{field}.name"), nic.name)?;
        let mac = self.read_mac(&format!("{field}.mac"), &nic.mac)?;
        let network = self.read_network(field, nic.network)?;
        let model = match read_enum(&mut self.checks, &format!("{field}.model"), nic.model) {
            None | Some(api::NicModel::Virtio) => NicModel::Virtio,
            Some(api::NicModel::E1000) => NicModel::E1000,
        };
        Some(Nic {
            model,
            // A value that does not fit is also too large for a NIC, and a later check reports that.
            queues: u16::try_from(nic.queues.max(1)).unwrap_or(u16::MAX),
            address: self.read_address(&format!("{field}.address"), &nic.address),
            bandwidth_mb: NonZeroU64::new(nic.bandwidth_mb),
            any_mac: nic.any_mac,
            vlans: self.read_list(&format!("{field}.vlans"), nic.vlans, |reader, field, vlan| {
                reader.checks.ok_or_record(field, VlanId::new(vlan))
            }),
            extra_addresses: self.read_addresses(&format!("{field}.extra_addresses"), nic.extra_addresses),
            static_ip: nic
                .static_ip
                .and_then(|ip| self.read_static_ip(&format!("{field}.static_ip"), ip)),
            ..Nic::new(name, mac, network)
        })
    }

    fn read_static_ip(&mut self, field: &str, ip: api::StaticIp) -> Option<StaticIp> {
        let gateway = self.read_address(&format!("{field}.gateway"), &ip.gateway);
        let name_servers = self.read_addresses(&format!("{field}.name_servers"), ip.name_servers);
        self.checks
            .ok_or_record(field, StaticIp::new(&ip.address, gateway, name_servers))
    }

    fn read_addresses(&mut self, field: &str, texts: Vec<String>) -> Vec<Ipv4Addr> {
        self.read_list(field, texts, |reader, field, text| reader.read_address(field, &text))
    }

    fn read_address(&mut self, field: &str, text: &str) -> Option<Ipv4Addr> {
        let malformed = |_| ValidationError::new("address", format!("{text:?} is not an IPv4 address"));
        let given = (!text.is_empty()).then(|| text.parse().map_err(malformed))?;
        self.checks.ok_or_record(field, given)
    }

    fn read_backing(&mut self, field: &str, image: api::BackingImage) -> Option<BackingImage> {
        Some(BackingImage {
            location: self.read_location(&format!("{field}.location"), image.location),
            format: self.read_disk_format(field, image.format),
        })
    }

    fn read_location(&mut self, field: &str, location: Option<api::DiskLocation>) -> DiskLocation {
        use api::disk_location::Location;
        match location.and_then(|location| location.location) {
            Some(Location::Path(path)) => DiskLocation::File { path: path.into() },
            Some(Location::Volume(volume)) => {
                let pool = self
                    .checks
                    .ok_or_record(&format!("{field}.volume.pool"), PoolName::new(volume.pool));
                let label = self.read_short_name(&format!("{field}.volume.volume"), volume.volume);
                match (pool, label) {
                    (Some(pool), Some(volume)) => DiskLocation::Volume { pool, volume },
                    _ => self.placeholder_location(),
                }
            }
            None => {
                self.checks.reject(field, "is missing: specify a volume or a path");
                self.placeholder_location()
            }
        }
    }

    /// A location that nothing else uses.
    fn placeholder_location(&mut self) -> DiskLocation {
        let path = format!("/unreadable/{}", self.next_placeholder()).into();
        DiskLocation::File { path }
    }

    fn read_disk_format(&mut self, field: &str, number: i32) -> DiskFormat {
        match read_enum(&mut self.checks, &format!("{field}.format"), number) {
            None | Some(api::DiskFormat::Qcow2) => DiskFormat::Qcow2,
            Some(api::DiskFormat::Raw) => DiskFormat::Raw,
        }
    }

    fn read_disk_bus(&mut self, field: &str, number: i32) -> DiskBus {
        match read_enum(&mut self.checks, &format!("{field}.bus"), number) {
            None | Some(api::DiskBus::VirtioBlk) => DiskBus::VirtioBlk,
            Some(api::DiskBus::VirtioScsi) => DiskBus::VirtioScsi,
            Some(api::DiskBus::Sata) => DiskBus::Sata,
        }
    }

    fn read_cache_mode(&mut self, field: &str, number: i32) -> DiskCache {
        match read_enum(&mut self.checks, &format!("{field}.cache"), number) {
            None | Some(api::DiskCache::None) => DiskCache::None,
            Some(api::DiskCache::Writeback) => DiskCache::Writeback,
            Some(api::DiskCache::Writethrough) => DiskCache::Writethrough,
            Some(api::DiskCache::Directsync) => DiskCache::Directsync,
            Some(api::DiskCache::Unsafe) => DiskCache::Unsafe,
        }
    }

    fn read_aio(&mut self, field: &str, number: i32) -> Option<DiskAio> {
        match read_enum(&mut self.checks, &format!("{field}.aio"), number)? {
            api::DiskAio::Unspecified | api::DiskAio::Auto => None,
            api::DiskAio::Threads => Some(DiskAio::Threads),
            api::DiskAio::Native => Some(DiskAio::Native),
        }
    }

    fn read_discard(&mut self, field: &str, number: i32) -> DiskDiscard {
        match read_enum(&mut self.checks, &format!("{field}.discard"), number) {
            None | Some(api::DiskDiscard::Unspecified) => DiskDiscard::default(),
            Some(api::DiskDiscard::Unmap) => DiskDiscard::Unmap,
            Some(api::DiskDiscard::Ignore) => DiskDiscard::Ignore,
        }
    }

    fn read_mac(&mut self, field: &str, text: &str) -> Option<MacAddress> {
        if text.is_empty() {
            let made = self.make_mac();
            if made.is_some() {
                return made;
            }
            self.checks.reject(field, "is missing");
        } else {
            let read = self.checks.ok_or_record(field, text.parse());
            if read.is_some() {
                return read;
            }
        }
        let [.., high, low] = self.next_placeholder().to_be_bytes();
        // A locally administered address, which is unlikely to match one from a client.
        MacAddress::new([0x02, 0xff, 0xff, 0xff, high, low]).ok()
    }

    fn read_network(&mut self, field: &str, network: Option<api::nic::Network>) -> Option<NicNetwork> {
        use api::nic::Network;
        match network {
            Some(Network::Named(name)) => self
                .read_short_name(&format!("{field}.named"), name)
                .map(NicNetwork::Named),
            Some(Network::Bridge(name)) => {
                let bridge = self
                    .checks
                    .ok_or_record(&format!("{field}.bridge"), BridgeName::new(name));
                let bridge = bridge.or_else(|| BridgeName::new("unreadable").ok())?;
                Some(NicNetwork::Bridge(bridge))
            }
            Some(Network::User(true)) => Some(NicNetwork::User),
            Some(Network::User(false)) => {
                let problem = "is false, which selects no network: specify named, bridge or user = true";
                self.checks.reject(format!("{field}.user"), problem);
                Some(NicNetwork::User)
            }
            None => {
                let problem = "is missing: specify named, bridge or user = true";
                self.checks.reject(field, problem);
                Some(NicNetwork::User)
            }
        }
    }
}
