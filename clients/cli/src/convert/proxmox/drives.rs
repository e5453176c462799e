//! Disks and CD-ROM drives. A disk is created from an image, which the user imports with the commands printed next to
//! it.

use plasmavmc_json::{Mapping, Node, field_mapping};
use plasmavmc_types::DiskSerial;

use super::super::ConvertError;
use super::super::environment::{ConvertedEnvironment, ConvertedVm};
use super::text::{Properties, ProxmoxConfig, Setting, percent_decode};
use crate::parse::format_size_mb;
use crate::vms::shell_quote_if_needed;

/// The buses of Proxmox, and ours.
const BUSES: [(&str, &str); 4] = [
    ("scsi", "virtio_scsi"),
    ("virtio", "virtio_blk"),
    ("sata", "sata"),
    ("ide", "sata"),
];
const CACHE_MODES: [&str; 5] = ["none", "writeback", "writethrough", "directsync", "unsafe"];
/// Without io_uring, which the sandbox forbids. Such a disk gets the default.
const AIO_MODES: [&str; 2] = ["threads", "native"];
/// Properties on which nothing depends here. The import of an image finds out the rest.
const IGNORED_PROPERTIES: &[&str] = &[
    "backup",
    "detect_zeroes",
    "format",
    "iothread",
    "model",
    "product",
    "queues",
    "replicate",
    "rerror",
    "scsiblock",
    "shared",
    "ssd",
    "vendor",
    "werror",
    "wwn",
];

pub fn convert_drives(
    environment: &ConvertedEnvironment,
    vm: &mut ConvertedVm,
    config: &mut ProxmoxConfig,
) -> Result<(), ConvertError> {
    let controller = config.take_value("scsihw").unwrap_or_else(|| "lsi".to_owned());
    for (kind, bus) in BUSES {
        for setting in config.take_numbered(kind) {
            let mut drive = setting.properties("file");
            let file = drive.take_value("file").unwrap_or_default();
            if file.contains("-cloudinit") {
                // The cluster makes its own disk for cloud-init.
            } else if drive.take_value("media").is_some_and(|media| media == "cdrom") {
                add_cdrom(vm, &setting.key, &file);
            } else {
                add_disk(environment, vm, &setting, &file, drive, bus)?;
            }
        }
    }
    if let Some(setting) = config.take_setting("cdrom") {
        add_cdrom(vm, &setting.key, &setting.value);
    }
    let has_scsi = vm.names_in_group("disks").iter().any(|disk| disk.starts_with("scsi"));
    if has_scsi && !controller.starts_with("virtio") {
        let why = "replaced by a virtio SCSI controller; install the driver in the guest before \
             importing";
        vm.report_unsupported(&format!("scsihw: {controller}"), why);
    }
    Ok(())
}

fn add_cdrom(vm: &mut ConvertedVm, name: &str, file: &str) {
    vm.add_to_group("cdroms", name, Mapping::new());
    if file.split(',').next() != Some("none") {
        let why = "the drive is empty; import the ISO with `plasmavmc image import FILE.iso` and insert \
             it with `iso: FILE`";
        vm.report_unsupported(&format!("{name}: {file}"), why);
    }
}

fn add_disk(
    environment: &ConvertedEnvironment,
    vm: &mut ConvertedVm,
    setting: &Setting,
    file: &str,
    mut drive: Properties,
    bus: &str,
) -> Result<(), ConvertError> {
    let name = setting.key.as_str();
    let mut disk = Mapping::new();
    let mut set = |field: &str, value: Node| {
        disk.insert(field.into(), value);
    };
    if file.starts_with('/') {
        set("location", field_mapping([("path", file.into())]).into());
        set("format", "raw".into());
        vm.report_unsupported(
            &format!("{name}: {file}"),
            "the VM can run only on a host that has this device and allows VMs to use it",
        );
    } else {
        let image = environment.image_name(&vm.name, name);
        vm.import_instructions
            .insert(name.to_owned(), import_commands(file, &image));
        set("image", image.into());
    }
    if let Some(size) = drive.take_value("size") {
        let size_mb = size_mb(&size)
            .ok_or_else(|| setting.error(format!("has an invalid size {size:?}; expected a size such as 32G")))?;
        set("size_mb", format_size_mb(size_mb).into());
    }
    if bus != "virtio_blk" {
        set("bus", bus.into());
    }
    let cache = drive
        .take_value("cache")
        .filter(|cache| CACHE_MODES.contains(&cache.as_str()));
    let is_direct = cache
        .as_deref()
        .is_none_or(|cache| matches!(cache, "none" | "directsync"));
    if let Some(cache) = cache.filter(|cache| cache != "none") {
        set("cache", cache.into());
    }
    // Proxmox ignores `native` for disks that the host caches. Here it would be refused.
    let aio = drive
        .take_value("aio")
        .filter(|aio| AIO_MODES.contains(&aio.as_str()) && (is_direct || aio != "native"));
    if let Some(aio) = aio {
        set("aio", aio.into());
    }
    if drive.take_value("discard").is_some_and(|discard| discard == "ignore") {
        set("discard", "ignore".into());
    }
    for (theirs, ours) in [("iops", "iops"), ("mbps", "bandwidth_mb")] {
        if let Some(limit) = drive.take_value(theirs) {
            let number = parse_rounded_up(&limit)
                .ok_or_else(|| setting.error(format!("has {theirs}={limit}; expected a number")))?;
            set(ours, number.into());
        }
    }
    if let Some(serial) = drive.take_value("serial").map(|serial| percent_decode(&serial)) {
        match DiskSerial::new(serial.as_str()) {
            Ok(_) => set("serial", serial.into()),
            Err(invalid) => vm.report_unsupported(&format!("{name}: serial={serial}"), &invalid.to_string()),
        }
    }
    vm.add_to_group("disks", name, disk);
    report_unconverted(vm, name, drive);
    Ok(())
}

fn report_unconverted(vm: &mut ConvertedVm, name: &str, drive: Properties) {
    for (key, value) in drive.unconverted_pairs() {
        if IGNORED_PROPERTIES.contains(&key.as_str()) {
            vm.omitted.push(format!("{name}.{key}"));
        } else {
            vm.report_unsupported(&format!("{name}: {key}={value}"), "not supported");
        }
    }
}

/// The commands that bring the content of a disk to the cluster.
fn import_commands(volume: &str, image: &str) -> Vec<String> {
    let format = super::super::volume_format(volume);
    let volume = shell_quote_if_needed(volume);
    vec![
        "To copy this disk, stop the VM, convert the disk on the Proxmox host, then import the file:".to_owned(),
        format!("  qemu-img convert -p -f {format} -O qcow2 \"$(pvesm path {volume})\" {image}.qcow2"),
        format!("  plasmavmc image import {image}.qcow2"),
    ]
}

/// The size of a disk: `32G`, `528K`, or a number of bytes.
fn size_mb(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let number: u64 = digits.parse().ok()?;
    match &text[digits.len()..] {
        "" => Some(number.div_ceil(1024 * 1024)),
        "K" => Some(number.div_ceil(1024)),
        "M" => Some(number),
        "G" => number.checked_mul(1024),
        "T" => number.checked_mul(1024 * 1024),
        _ => None,
    }
}

/// A limit such as `12.5`, as a whole number.
pub fn parse_rounded_up(text: &str) -> Option<u64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let is_more = fraction.bytes().any(|digit| digit != b'0');
    whole.parse::<u64>().ok()?.checked_add(u64::from(is_more))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_limits_are_rounded_up() {
        let table = [
            ("32G", Some(32768)),
            ("528K", Some(1)),
            ("4M", Some(4)),
            ("1T", Some(1_048_576)),
            ("1048577", Some(2)),
            ("1.5G", None),
            ("G", None),
            ("4X", None),
        ];
        for (text, expected) in table {
            assert_eq!(size_mb(text), expected, "{text}");
        }
        let table = [("50", Some(50)), ("12.5", Some(13)), ("12.0", Some(12)), ("x", None)];
        for (text, expected) in table {
            assert_eq!(parse_rounded_up(text), expected, "{text}");
        }
    }

    #[test]
    fn a_command_is_safe_whatever_the_volume_is_called() {
        let table = [
            (
                "local-lvm:vm-100-disk-0",
                "-f raw -O qcow2 \"$(pvesm path local-lvm:vm-100-disk-0)\"",
            ),
            ("nas:100/vm-100-disk-0.qcow2", "-f qcow2 "),
            ("a:$(reboot)'", r"path 'a:$(reboot)'\''')"),
        ];
        for (volume, expected) in table {
            let commands = import_commands(volume, "web-scsi0").join("\n");
            assert!(commands.contains(expected), "{commands}");
        }
    }
}
