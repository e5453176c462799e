//! Checks everything for which a host can refuse a VM, before anything is created for it.
//!
//! Must never change anything, and never stop at the first problem: a user who made three mistakes gets three errors.
//! Something may still change between this check and the start of QEMU; then QEMU reports the error.

use std::path::Path;

use plasmavmc_types::{Firmware, NicNetwork, VmSpec};

use crate::argv::{ImageMedium, QemuCapabilities, ResolvedImage, VmResources};
use crate::images::{QemuImg, check_readable};
use crate::qemu::InstalledQemu;
use crate::refused::{PreflightError, PreflightReason};

const KIB_PER_MIB: u64 = 1024;

/// The files in which the host describes itself.
#[derive(Debug, Clone, Copy)]
pub struct HostFiles<'a> {
    pub meminfo: &'a Path,
    /// One directory for each network interface.
    pub class_net: &'a Path,
}

impl HostFiles<'static> {
    /// The files of the host that this program runs on.
    pub fn local() -> Self {
        Self {
            meminfo: Path::new("/proc/meminfo"),
            class_net: Path::new("/sys/class/net"),
        }
    }
}

/// The programs that a VM needs.
#[derive(Debug, Clone, Copy)]
pub struct QemuPrograms<'a> {
    pub qemu: &'a InstalledQemu,
    pub qemu_img: &'a QemuImg,
}

/// Checks whether this VM can start on this host. Returns the paths of its images, for [`VmResources::images`].
pub async fn check_can_start(
    spec: &VmSpec,
    programs: QemuPrograms<'_>,
    host: &QemuCapabilities,
    files: HostFiles<'_>,
    resources: &VmResources,
) -> Result<Vec<ResolvedImage>, Vec<PreflightError>> {
    let mut refusals = Vec::new();
    refusals.extend(programs.qemu.check_machine_type(&spec.machine).await.err());
    refusals.extend(check_memory(spec, files.meminfo));
    refusals.extend(check_bridges(spec, files.class_net));
    refusals.extend(check_boot_files(spec, host).await);
    let (images, refused) = check_images(spec, programs.qemu_img, resources).await;
    refusals.extend(refused);
    if refusals.is_empty() { Ok(images) } else { Err(refusals) }
}

/// The size of this host's memory, from the file `/proc/meminfo`.
pub fn host_memory_mb(meminfo: &Path) -> Option<u64> {
    let text = std::fs::read_to_string(meminfo).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let host_kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(host_kib / KIB_PER_MIB)
}

/// If the host's memory size cannot be read, no VM is refused because of it.
fn check_memory(spec: &VmSpec, meminfo: &Path) -> Option<PreflightError> {
    let (requested_mb, host_mb) = (spec.memory_mb, host_memory_mb(meminfo)?);
    let reason = PreflightReason::MemoryExceedsHost { requested_mb, host_mb };
    (requested_mb > host_mb).then(|| PreflightError::new("memory_mb", reason))
}

fn check_bridges(spec: &VmSpec, class_net: &Path) -> Vec<PreflightError> {
    let check = |(index, nic): (usize, &plasmavmc_types::Nic)| {
        let NicNetwork::Bridge(bridge) = &nic.network else {
            return None;
        };
        let interface = class_net.join(bridge.as_str());
        let bridge = bridge.to_string();
        let reason = if !interface.exists() {
            PreflightReason::NoBridge { bridge }
        } else if !interface.join("bridge").exists() {
            PreflightReason::NotABridge { interface: bridge }
        } else {
            return None;
        };
        Some(PreflightError::new(format!("nics[{index}].network"), reason))
    };
    spec.nics.iter().enumerate().filter_map(check).collect()
}

async fn check_boot_files(spec: &VmSpec, host: &QemuCapabilities) -> Vec<PreflightError> {
    let mut files = Vec::from_iter(spec.direct_boot.iter().flat_map(|boot| boot.host_files()));
    let mut refusals = Vec::new();
    if let Firmware::Uefi { secure_boot } = spec.firmware {
        match host.uefi.for_boot_mode(secure_boot) {
            Some(firmware) => files.push(("firmware", &firmware.code)),
            None => refusals.push(PreflightReason::NoFirmware { secure_boot }.for_field("firmware")),
        }
    }
    for (field, path) in files {
        let reason = match check_readable(path).await {
            Ok(ImageMedium::File) => continue,
            Ok(ImageMedium::BlockDevice) => PreflightReason::NotAFile { path: path.to_owned() },
            Err(reason) => reason,
        };
        refusals.push(PreflightError::new(field, reason));
    }
    refusals
}

async fn check_images(
    spec: &VmSpec,
    qemu_img: &QemuImg,
    resources: &VmResources,
) -> (Vec<ResolvedImage>, Vec<PreflightError>) {
    let (mut images, mut refusals) = (Vec::new(), Vec::new());
    for (index, disk) in spec.disks.iter().enumerate() {
        match qemu_img.check_disk(&format!("disks[{index}]"), disk, resources).await {
            Ok(found) => images.extend(found),
            Err(refused) => refusals.push(refused),
        }
    }
    for (index, cdrom) in spec.cdroms.iter().enumerate() {
        match qemu_img
            .check_cdrom(&format!("cdroms[{index}]"), cdrom, resources)
            .await
        {
            Ok(found) => images.extend(found),
            Err(refused) => refusals.push(refused),
        }
    }
    // Two disks may have the same backing image.
    images.sort_by(|a: &ResolvedImage, b| a.location.cmp(&b.location));
    images.dedup();
    (images, refusals)
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{
        BridgeName, Cdrom, DirectBoot, Disk, DiskLocation, MacAddress, MachineType, Nic, ShortName, VmName,
        VmSpecFields,
    };

    use super::*;
    use crate::argv::{Accelerator, UefiFirmwares};

    fn label(text: &str) -> ShortName {
        ShortName::new(text).unwrap()
    }

    fn bridged(name: &str, bridge: &str, last: u8) -> Nic {
        let mac = MacAddress::new([0x52, 0x54, 0, 0, 0, last]).unwrap();
        Nic::new(label(name), mac, NicNetwork::Bridge(BridgeName::new(bridge).unwrap()))
    }

    #[tokio::test]
    async fn everything_that_is_wrong_is_told_at_once_and_nothing_is_made() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        std::fs::write(path("meminfo"), "MemFree: 1 kB\nMemTotal:       2097152 kB\n").unwrap();
        std::fs::create_dir_all(path("net/br0/bridge")).unwrap();
        std::fs::create_dir_all(path("net/eth0")).unwrap();
        let before = std::fs::read_dir(directory.path()).unwrap().count();

        let mut fields = VmSpecFields::new(VmName::new("vm").unwrap(), 1, 2049);
        let file = |name: &str| DiskLocation::File { path: path(name) };
        fields.machine = MachineType::new("pc-q35-99.9").unwrap();
        fields.firmware = Firmware::Uefi { secure_boot: true };
        fields.nics = vec![bridged("a", "br0", 1), bridged("b", "eth0", 2), bridged("c", "br9", 3)];
        fields.disks = vec![Disk::new(label("root"), file("none"), 8)];
        fields.cdroms = vec![Cdrom {
            name: label("cd"),
            image: Some(file("net")),
            iso: None,
        }];
        fields.direct_boot = Some(DirectBoot {
            kernel: path("vmlinuz"),
            initrd: Some(path("meminfo")),
            cmdline: String::new(),
        });
        let spec = VmSpec::new(fields).unwrap();
        let (qemu, qemu_img) = (
            InstalledQemu::find(None).await.unwrap(),
            QemuImg::find(None).await.unwrap(),
        );
        let host = QemuCapabilities {
            qemu: qemu.version(),
            accelerator: Accelerator::Tcg,
            cpu_model: None,
            uefi: UefiFirmwares::default(),
        };
        let files = HostFiles {
            meminfo: &path("meminfo"),
            class_net: &path("net"),
        };
        let programs = QemuPrograms {
            qemu: &qemu,
            qemu_img: &qemu_img,
        };
        let refusals = check_can_start(&spec, programs, &host, files, &VmResources::default())
            .await
            .unwrap_err();
        let fields: Vec<&str> = refusals.iter().map(|refused| refused.field.as_str()).collect();
        let expected = [
            "machine",
            "memory_mb",
            "nics[1].network",
            "nics[2].network",
            "firmware",
            "direct_boot.kernel",
            "disks[0].location",
            "cdroms[0].image",
        ];
        assert_eq!(fields, expected, "{refusals:?}");
        assert!(refusals[1].to_string().contains("2049 MiB, but the host has 2048 MiB"));
        assert!(matches!(refusals[2].reason, PreflightReason::NotABridge { .. }));
        assert!(refusals[3].remedy().contains("Set up br9"));
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), before);
    }

    #[tokio::test]
    async fn a_vm_that_needs_nothing_special_starts_on_this_host() {
        let spec = VmSpec::new(VmSpecFields::new(VmName::new("vm").unwrap(), 1, 64)).unwrap();
        let (qemu, qemu_img) = (
            InstalledQemu::find(None).await.unwrap(),
            QemuImg::find(None).await.unwrap(),
        );
        let host = QemuCapabilities {
            qemu: qemu.version(),
            accelerator: Accelerator::Tcg,
            cpu_model: None,
            uefi: UefiFirmwares::installed(),
        };
        let programs = QemuPrograms {
            qemu: &qemu,
            qemu_img: &qemu_img,
        };
        let images = check_can_start(&spec, programs, &host, HostFiles::local(), &VmResources::default()).await;
        assert_eq!(images, Ok(Vec::new()));
    }
}
