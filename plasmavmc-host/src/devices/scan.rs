//! Reads the USB and PCI devices of this host from sysfs, and finds those that the host uses itself.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::DirEntryExt;
use std::path::{Path, PathBuf};

use plasmavmc_types::{DISKS_BY_ID, DeviceBus, HardwareId, HostDevice};

pub const USB_DEVICES: &str = "/sys/bus/usb/devices";
pub const PCI_DEVICES: &str = "/sys/bus/pci/devices";
const PCI_NAMES: &str = "/usr/share/misc/pci.ids";
const MAX_DEVICES_PER_BUS: usize = 100;
/// A device can claim anything about itself.
const MAX_TEXT_CHARS: usize = 100;
const USB_HUB_CLASS: &str = "09";
const PCI_BRIDGE_CLASS: &str = "0x0604";

pub fn attribute(device: &Path, name: &str) -> String {
    printable(&fs::read_to_string(device.join(name)).unwrap_or_default())
}

pub fn printable(text: &str) -> String {
    let printable = text.trim().chars().filter(|letter| !letter.is_control());
    printable.take(MAX_TEXT_CHARS).collect()
}

/// The entries of a directory, sorted. None if it is missing.
pub fn entries(directory: impl AsRef<Path>) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let sorted: BTreeSet<PathBuf> = entries.map(|entry| entry.path()).collect();
    sorted.into_iter().collect()
}

pub fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// The last part of the target of a link, such as the driver of a device.
pub fn link_name(link: &Path) -> Option<String> {
    Some(file_name(&fs::read_link(link).ok()?))
}

/// Changes when a device is plugged in or out. Much cheaper than a scan.
pub fn signature() -> Vec<u64> {
    let entries = [USB_DEVICES, PCI_DEVICES, DISKS_BY_ID]
        .into_iter()
        .flat_map(fs::read_dir)
        .flatten();
    entries.flatten().map(|entry| entry.ino()).collect()
}

/// The disks and network interfaces of the host, by their directory below `/sys/devices`.
#[derive(Debug, Default)]
pub struct HostUse {
    /// With the text that says how it is used.
    used: Vec<(PathBuf, String)>,
    disks: Vec<(PathBuf, String)>,
}

impl HostUse {
    /// Reads the disks from the kernel's and udev's files below `root`.
    fn read_disks(root: &Path) -> Self {
        let mut all = Self::default();
        let read = |file: &str| fs::read_to_string(root.join(file)).unwrap_or_default();
        let mounts = ["proc/self/mountinfo", "proc/swaps"].map(read);
        let mounted: BTreeSet<&str> = mounts.iter().flat_map(|text| text.split_whitespace()).collect();
        let btrfs = entries(root.join("sys/fs/btrfs"))
            .into_iter()
            .flat_map(|it| entries(it.join("devices")));
        let btrfs: BTreeSet<String> = btrfs.map(|member| file_name(&member)).collect();
        let zfs_pools = entries(root.join("proc/spl/kstat/zfs"));
        for disk in entries(root.join("sys/class/block")) {
            let (name, number) = (file_name(&disk), attribute(&disk, "dev"));
            let is_used = mounted.contains(&*number)
                || mounted.contains(&*format!("/dev/{name}"))
                || btrfs.contains(&name)
                || !entries(disk.join("holders")).is_empty()
                || is_in_zfs_pool(&read(&format!("run/udev/data/b{number}")), &zfs_pools);
            for path in disk_paths(&disk) {
                all.used.extend(is_used.then(|| (path.clone(), format!("disk {name}"))));
                all.disks.push((path, name.clone()));
            }
        }
        all
    }

    pub fn read() -> Self {
        let mut all = Self::read_disks(Path::new("/"));
        let addressed = addressed_interfaces();
        for card in entries("/sys/class/net") {
            let name = file_name(&card);
            let has_upper = entries(&card).iter().any(|it| file_name(it).starts_with("upper_"));
            if let Some(path) = fs::canonicalize(&card)
                .ok()
                .filter(|_| has_upper || addressed.contains(&name))
            {
                all.used.push((path, format!("network interface {name}")));
            }
        }
        all
    }

    pub fn obstacle(&self, device: &Path) -> Option<String> {
        let device = fs::canonicalize(device).ok()?;
        let (_, what) = self.used.iter().find(|(path, _)| path.starts_with(&device))?;
        Some(format!("is used by the host ({what})"))
    }

    /// Refuses a device with a disk that the kernel holds. This also finds members of ZFS pools and Btrfs file systems,
    /// but could make a `mount` fail, so it is only for the moment before a VM gets the device.
    pub fn check_disks_free(&self, device: &Path) -> Result<(), String> {
        let device = fs::canonicalize(device).map_err(|_| "is gone")?;
        for (_, name) in self.disks.iter().filter(|(path, _)| path.starts_with(&device)) {
            let flags = rustix::fs::OFlags::EXCL | rustix::fs::OFlags::NONBLOCK | rustix::fs::OFlags::CLOEXEC;
            let opened = rustix::fs::open(format!("/dev/{name}"), flags, rustix::fs::Mode::empty());
            if opened.err() == Some(rustix::io::Errno::BUSY) {
                return Err(format!("is used by the host (disk {name}) or by a VM"));
            }
        }
        Ok(())
    }
}

/// Whether the signature that udev has read names one of the imported pools. Any other pool may be that of a guest.
fn is_in_zfs_pool(udev: &str, imported: &[PathBuf]) -> bool {
    let property = |prefix| udev.lines().find_map(|line| line.strip_prefix(prefix));
    property("E:ID_FS_TYPE=") == Some("zfs_member")
        && imported.iter().any(|pool| match attribute(pool, "guid").as_str() {
            // Older versions of ZFS do not show it.
            "" => property("E:ID_FS_LABEL=") == Some(file_name(pool).as_str()),
            guid => property("E:ID_FS_UUID=") == Some(guid),
        })
}

/// Where a disk is. With multipath, an NVMe disk is below its subsystem, which links to the controllers.
fn disk_paths(disk: &Path) -> Vec<PathBuf> {
    let Ok(path) = fs::canonicalize(disk) else {
        return Vec::new();
    };
    let subsystem = path
        .ancestors()
        .find(|it| it.parent().is_some_and(|it| it.ends_with("nvme-subsystem")));
    let links = subsystem.map(entries).unwrap_or_default();
    let controllers = links.iter().filter(|link| file_name(link).starts_with("nvme"));
    let mut paths: Vec<PathBuf> = controllers.flat_map(fs::canonicalize).collect();
    paths.push(path);
    paths
}

/// Every interface that is up has a link-local address, so those do not count.
fn addressed_interfaces() -> BTreeSet<String> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let addressed = interfaces.filter(|interface| {
        interface.address.is_some_and(|address| {
            address.as_sockaddr_in().is_some_and(|it| !it.ip().is_link_local())
                || address
                    .as_sockaddr_in6()
                    .is_some_and(|it| !it.ip().is_unicast_link_local())
        })
    });
    addressed.map(|interface| interface.interface_name).collect()
}

pub fn usb_device(path: &Path, host: &HostUse) -> Option<HostDevice> {
    // Interfaces have no such ids.
    let id = HardwareId::new(format!(
        "{}:{}",
        attribute(path, "idVendor"),
        attribute(path, "idProduct")
    ))
    .ok()?;
    let description = format!("{} {}", attribute(path, "manufacturer"), attribute(path, "product"));
    (attribute(path, "bDeviceClass") != USB_HUB_CLASS).then(|| HostDevice {
        bus: DeviceBus::Usb,
        id,
        address: file_name(path),
        serial: attribute(path, "serial"),
        description: description.trim().to_owned(),
        obstacle: host.obstacle(path),
    })
}

/// The members of a device's IOMMU group, except bridges. A VM can have only all of them, or none.
pub fn iommu_group(device: &Path) -> Vec<PathBuf> {
    let mut members = entries(device.join("iommu_group/devices"));
    members.retain(|member| !attribute(member, "class").starts_with(PCI_BRIDGE_CLASS));
    members
}

/// Without a description.
pub fn pci_device(path: &Path, host: &HostUse) -> Option<HostDevice> {
    let id = format!("{}:{}", attribute(path, "vendor"), attribute(path, "device"));
    let (address, group) = (file_name(path), iommu_group(path));
    let slot = address.rsplit_once('.')?.0;
    let is_foreign = |member: &&PathBuf| !file_name(member).starts_with(slot) || is_chipset(member);
    let shares = group.iter().find(is_foreign).map(|member| {
        let other = file_name(member);
        format!("shares its IOMMU group with {other}: move it to another slot")
    });
    let no_iommu = group.is_empty().then(|| {
        "needs the IOMMU: turn on VT-d or AMD-Vi in the firmware, and with an Intel CPU, add the boot option intel_iommu=on"
            .to_owned()
    });
    let mut members = group.iter().map(PathBuf::as_path).chain([path]);
    Some(HostDevice {
        bus: DeviceBus::Pci,
        id: HardwareId::new(id.replace("0x", "")).ok()?,
        obstacle: members.find_map(|member| host.obstacle(member)).or(shares).or(no_iommu),
        address,
        serial: String::new(),
        description: String::new(),
    })
}

/// Memory controllers, bridges, SMBus controllers, and the like.
fn is_chipset(device: &Path) -> bool {
    let class = attribute(device, "class");
    let is_maker = ["0x8086", "0x1022"].contains(&&*attribute(device, "vendor"));
    ["0x05", "0x06", "0x0c05"].iter().any(|it| class.starts_with(it))
        || is_maker && ["0x08", "0x11", "0x13", "0xff"].iter().any(|it| class.starts_with(it))
}

/// Lists the devices, and remembers their names.
#[derive(Debug, Default)]
pub struct Scanner(BTreeMap<HardwareId, String>);

impl Scanner {
    /// A witness runs no VMs, so only its USB devices are of use.
    pub fn scan(&mut self, host: &HostUse, with_pci: bool) -> Vec<HostDevice> {
        let usb = entries(USB_DEVICES)
            .into_iter()
            .filter_map(|path| usb_device(&path, host));
        let pci = entries(PCI_DEVICES)
            .into_iter()
            .filter(|path| with_pci && !is_chipset(path));
        let pci = pci.filter_map(|path| {
            let mut device = pci_device(&path, host)?;
            let name = self.0.entry(device.id.clone()).or_insert_with_key(|id| {
                let names = fs::read_to_string(PCI_NAMES).unwrap_or_default();
                pci_name(&names, id).unwrap_or_else(|| class_name(&attribute(&path, "class")).to_owned())
            });
            device.description.clone_from(name);
            Some(device)
        });
        usb.take(MAX_DEVICES_PER_BUS)
            .chain(pci.take(MAX_DEVICES_PER_BUS))
            .collect()
    }
}

fn pci_name(names: &str, id: &HardwareId) -> Option<String> {
    let (vendor, product) = id.as_str().split_once(':')?;
    let mut lines = names.lines().filter(|line| !line.starts_with('#'));
    let vendor = lines.find_map(|line| line.strip_prefix(vendor))?;
    let mut products = lines.map_while(|line| line.strip_prefix('\t'));
    let product = products.find_map(|line| line.strip_prefix(product))?;
    Some(format!("{} {}", vendor.trim(), product.trim()))
}

fn class_name(class: &str) -> &'static str {
    let names = [
        ("0x0108", "NVMe disk"),
        ("0x01", "disk controller"),
        ("0x02", "network card"),
        ("0x03", "graphics card"),
        ("0x04", "audio or video device"),
        ("0x0c03", "USB controller"),
    ];
    let found = names.into_iter().find(|(prefix, _)| class.starts_with(prefix));
    found.map_or("other device", |(_, name)| name)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// The obstacle of the first device, in an IOMMU group with these addresses and classes.
    fn obstacle(group: &[(&str, &str)], has_iommu: bool, used: Option<&str>) -> Option<String> {
        let root = tempfile::tempdir().unwrap();
        let members = root.path().join("group/devices");
        fs::create_dir_all(&members).unwrap();
        for (address, class) in group {
            let device = root.path().join(address);
            fs::create_dir(&device).unwrap();
            for (name, text) in [("class", *class), ("vendor", "0x10de"), ("device", "0x2504")] {
                fs::write(device.join(name), text).unwrap();
            }
            symlink(&device, members.join(address)).unwrap();
            if has_iommu {
                symlink("../group", device.join("iommu_group")).unwrap();
            }
        }
        let used = used.map(|address| (root.path().join(address).join("net/eth0"), "eth0".to_owned()));
        let host = HostUse {
            used: used.into_iter().collect(),
            ..HostUse::default()
        };
        pci_device(&root.path().join(group[0].0), &host).unwrap().obstacle
    }

    #[test]
    fn a_pci_device_is_free_only_with_its_whole_group() {
        let (gpu, audio) = (("0000:01:00.0", "0x030000"), ("0000:01:00.1", "0x040300"));
        let (bridge, card) = (("0000:00:01.0", "0x060400"), ("0000:02:00.0", "0x020000"));
        assert_eq!(obstacle(&[gpu, audio, bridge], true, None), None);
        for (obstacle, expected) in [
            (obstacle(&[gpu], false, None), "intel_iommu=on"),
            (obstacle(&[gpu, card], true, None), "group with 0000:02:00.0"),
            (obstacle(&[gpu, audio], true, Some(audio.0)), "used by the host (eth0)"),
        ] {
            assert!(
                obstacle.as_ref().is_some_and(|it| it.contains(expected)),
                "{obstacle:?}"
            );
        }
    }

    #[test]
    fn a_product_is_named_only_by_its_own_vendor() {
        let names = "10de  NVIDIA\n# x\n\t2504  GA106\n\t\t1043 8818  Board\n8086  Intel\n\t10d3  82574L\n";
        let name = |id: &str| pci_name(names, &HardwareId::new(id).unwrap());
        assert_eq!(name("10de:2504").as_deref(), Some("NVIDIA GA106"));
        assert_eq!(name("10de:10d3"), None);
    }

    #[test]
    fn a_disk_is_used_if_the_host_has_imported_its_zfs_pool() {
        let root = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("proc/spl/kstat/zfs/tank/guid", "11\n");
        write("proc/spl/kstat/zfs/old/state", "ONLINE\n");
        for (name, kind, pool, guid, is_used) in [
            ("sda", "zfs_member", "tank", 11, true),
            ("sdb", "zfs_member", "old", 12, true),
            ("sdc", "zfs_member", "tank", 13, false),
            ("sdd", "zfs_member", "of-a-guest", 14, false),
            ("sde", "ext4", "old", 15, false),
        ] {
            let (disk, partition) = (format!("sys/devices/{name}"), format!("{name}1"));
            write(&format!("{disk}/{partition}/dev"), &format!("8:{guid}\n"));
            let signature = format!("E:ID_FS_LABEL={pool}\nE:ID_FS_UUID={guid}\nE:ID_FS_TYPE={kind}\n");
            write(&format!("run/udev/data/b8:{guid}"), &signature);
            let (disk, class) = (root.path().join(disk), root.path().join("sys/class/block"));
            fs::create_dir_all(&class).unwrap();
            symlink(disk.join(&partition), class.join(&partition)).unwrap();
            let obstacle = HostUse::read_disks(root.path()).obstacle(&disk);
            assert_eq!(obstacle.is_some(), is_used, "{name}: {obstacle:?}");
        }
    }
}
