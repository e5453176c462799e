//! The whole disks of this host, as udev names them.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::OwnedFd;
use std::path::Path;

use plasmavmc_types::{DISKS_BY_ID, HostDisk, whole_disk_id};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::scan::{HostUse, attribute, entries, link_name, printable};

const MAX_DISKS: usize = 100;
const SECTORS_PER_MB: u64 = 2048;
/// These ids name neither the model nor the serial number.
const OPAQUE_IDS: [&str; 4] = ["wwn-", "nvme-eui.", "nvme-nvme.", "scsi-"];

pub(super) fn scan(host: &HostUse) -> Vec<HostDisk> {
    let mut by_name = BTreeMap::<String, Vec<String>>::new();
    for link in entries(DISKS_BY_ID) {
        if let Some((name, id)) = link_name(&link).zip(whole_disk_id(&link)) {
            by_name.entry(name).or_default().push(id.to_owned());
        }
    }
    let disks = by_name.into_iter().filter(|(name, _)| !name.starts_with("sr"));
    let disks = disks.filter_map(|(name, mut ids)| {
        let disk = Path::new("/sys/class/block").join(name);
        let size_mb = attribute(&disk, "size").parse::<u64>().ok()?.div_ceil(SECTORS_PER_MB);
        let udev = fs::read_to_string(format!("/run/udev/data/b{}", attribute(&disk, "dev"))).unwrap_or_default();
        let property = |prefix| udev.lines().find_map(|line| line.strip_prefix(prefix)).map(printable);
        ids.sort_by_key(|id| (OPAQUE_IDS.iter().any(|prefix| id.starts_with(prefix)), id.len()));
        (size_mb > 0).then(|| HostDisk {
            ids,
            serial: property("E:ID_SERIAL_SHORT=")
                .or_else(|| property("E:ID_SERIAL="))
                .unwrap_or_default(),
            model: property("E:ID_MODEL=").unwrap_or_default(),
            size_mb,
            obstacle: host.obstacle(&disk),
        })
    });
    disks.take(MAX_DISKS).collect()
}

/// While the returned file is open, the kernel refuses to mount the disk or a partition of it, and to lock it again. The
/// error completes a sentence that begins with the disk.
pub fn lock(id: &str) -> Result<OwnedFd, String> {
    let flags = OFlags::EXCL | OFlags::NONBLOCK | OFlags::CLOEXEC;
    rustix::fs::open(Path::new(DISKS_BY_ID).join(id), flags, Mode::empty()).map_err(|error| match error {
        Errno::BUSY => {
            "is used by the host or by another VM: check its mounts, volume groups, RAIDs and ZFS pools".to_owned()
        }
        Errno::NOENT => "is not in this host".to_owned(),
        other => format!("cannot be opened: {other}"),
    })
}
