//! Which drives a directory is on, through partitions, LVM, LUKS, RAID, Btrfs and ZFS.

use std::io;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize;

use crate::devices::printable;
use crate::program;

const TIMEOUT: Duration = Duration::from_secs(10);
/// Disks that have no hardware behind them.
const VIRTUAL_NAMES: [&str; 4] = ["nbd", "rbd", "zd", "zram"];

/// A line of `lsblk`, with what is built on it.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct BlockDevice {
    name: String,
    pub path: String,
    r#type: String,
    pub model: Option<String>,
    pub serial: Option<String>,
    pub size: Option<u64>,
    fstype: Option<String>,
    label: Option<String>,
    uuid: Option<String>,
    #[serde(rename = "maj:min")]
    number: String,
    children: Vec<BlockDevice>,
}

/// A line of `findmnt`.
#[derive(Debug, Deserialize)]
pub struct FileSystem {
    source: Option<String>,
    fstype: String,
    uuid: Option<String>,
    #[serde(rename = "maj:min")]
    number: String,
}

pub async fn list_drives() -> io::Result<Vec<BlockDevice>> {
    #[derive(Deserialize)]
    struct List {
        blockdevices: Vec<BlockDevice>,
    }
    let columns = "--output=NAME,PATH,TYPE,MODEL,SERIAL,SIZE,FSTYPE,LABEL,UUID,MAJ:MIN";
    let list: List = serde_json::from_str(&program::output("lsblk", &["--json", "--bytes", columns], TIMEOUT).await?)?;
    let is_drive =
        |it: &BlockDevice| it.r#type == "disk" && !VIRTUAL_NAMES.iter().any(|name| it.name.starts_with(name));
    Ok(list.blockdevices.into_iter().filter(is_drive).collect())
}

pub async fn file_system_of(directory: &Path) -> io::Result<FileSystem> {
    #[derive(Deserialize)]
    struct List {
        filesystems: Vec<FileSystem>,
    }
    let target = format!("--target={}", directory.display());
    let arguments = ["--json", "--output=SOURCE,FSTYPE,UUID,MAJ:MIN", &target];
    let mut list: List = serde_json::from_str(&program::output("findmnt", &arguments, TIMEOUT).await?)?;
    // The last mount hides the others.
    list.filesystems.pop().ok_or_else(|| io::ErrorKind::NotFound.into())
}

impl BlockDevice {
    /// It stays the same when the kernel numbers the drives otherwise.
    pub fn id(&self) -> String {
        printable(self.serial.as_deref().unwrap_or(&self.path))
    }

    /// Enough to find it in the case.
    pub fn describe(&self) -> String {
        let serial = self.serial.as_ref().map(|it| format!("serial {it}"));
        match Vec::from_iter(self.model.clone().into_iter().chain(serial)).join(", ") {
            details if details.is_empty() => self.path.clone(),
            details => format!("{} ({})", self.path, printable(&details)),
        }
    }

    pub fn holds(&self, file_system: &FileSystem) -> bool {
        let zfs_pool = file_system.source.as_deref().and_then(|it| it.split('/').next());
        let zfs_pool = zfs_pool.filter(|_| file_system.fstype == "zfs" && self.fstype.as_deref() == Some("zfs_member"));
        self.number == file_system.number
            || self.uuid.is_some() && self.uuid == file_system.uuid
            || zfs_pool.is_some() && self.label.as_deref() == zfs_pool
            || self.children.iter().any(|child| child.holds(file_system))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_file_system_is_found_on_all_of_its_drives() {
        let volume = json!({"maj:min": "9:0", "children": [{"maj:min": "253:1"}]});
        let drives: Vec<BlockDevice> = from_value(json!([
            {"path": "a", "maj:min": "8:0", "children": [{"maj:min": "8:1", "children": [volume]}]},
            {"path": "b", "maj:min": "8:16", "uuid": null, "children": [volume]},
            {"path": "c", "maj:min": "8:32", "fstype": "btrfs", "uuid": "u", "label": "tank"},
            {"path": "d", "maj:min": "8:48", "children": [{"fstype": "btrfs", "uuid": "u"}]},
            {"path": "e", "maj:min": "8:64", "children": [{"fstype": "zfs_member", "label": "tank"}]},
        ]))
        .unwrap();
        for (mount, expected) in [
            (
                json!({"source": "/dev/mapper/v", "fstype": "ext4", "maj:min": "253:1"}),
                "ab",
            ),
            (
                json!({"source": "/dev/sdc[/vms]", "fstype": "btrfs", "uuid": "u", "maj:min": "0:31"}),
                "cd",
            ),
            (json!({"source": "tank/vms", "fstype": "zfs", "maj:min": "0:40"}), "e"),
            (
                json!({"source": "tank", "fstype": "tmpfs", "uuid": null, "maj:min": "0:41"}),
                "",
            ),
        ] {
            let mount = from_value(mount).unwrap();
            let found = drives.iter().filter(|it| it.holds(&mount));
            assert_eq!(found.map(|it| it.path.as_str()).collect::<String>(), expected);
        }
    }
}
