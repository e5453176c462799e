//! vhost-net. QEMU gets one descriptor of the device for each queue of a virtio card.

use plasmavmc_guard::wire::{InheritedFile, OpenMode};
use plasmavmc_types::{Nic, NicModel};
use serde_json::Value;

use crate::argv::tap_count;
use crate::runtime::StartRecord;

fn device() -> InheritedFile {
    InheritedFile(
        "/dev/vhost-net".into(),
        OpenMode::Disk {
            write: true,
            direct: false,
            pool_depth: None,
        },
    )
}

pub fn check_vhost_net() -> std::io::Result<()> {
    device().open().map(drop)
}

/// Enables vhost-net in the options of a card, if it uses it. Returns the files to pass, with their names.
pub(super) fn enable(
    netdev: &mut Value,
    nic: &Nic,
    record: &StartRecord,
    name: impl Fn(u16) -> String,
) -> Vec<(String, InheritedFile)> {
    let names: Vec<String> = (0..tap_count(nic)).map(name).collect();
    if !record.placed.vhost_net || nic.model != NicModel::Virtio || names.is_empty() {
        return Vec::new();
    }
    netdev["vhost"] = true.into();
    netdev[if names.len() == 1 { "vhostfd" } else { "vhostfds" }] = names.join(":").into();
    names.into_iter().map(|name| (name, device())).collect()
}
