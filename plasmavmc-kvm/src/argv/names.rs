//! The names of devices and block nodes inside QEMU, by which they are found again over QMP.
//!
//! A name depends only on the device's own name: it stays the same whichever other devices are plugged in or out.

use plasmavmc_types::{Disk, ShortName};

/// QEMU allows 31 bytes for the name of a block node; this is what remains after our longest prefix.
const MAX_KEY_BYTES: usize = 20;
const HASH_HEX_DIGITS: usize = 16;

/// A name that is short enough for a block node. A long name is cut, and a digest is appended after a dot. Short names
/// contain no dot, so the two kinds cannot collide.
pub(crate) fn node_key(name: &ShortName) -> String {
    let text = name.as_str();
    if text.len() <= MAX_KEY_BYTES {
        return text.to_owned();
    }
    let (start, _) = text.split_at(MAX_KEY_BYTES - HASH_HEX_DIGITS - 1);
    format!("{start}.{:016x}", fnv1a_hash(text))
}

/// FNV-1a: the only requirement is that every version of this program computes the same value.
pub(crate) fn fnv1a_hash(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// The block node of a disk's or CD-ROM's image. The guest reads and writes it, directly or through [`top_node`].
pub fn disk_node(disk: &ShortName) -> String {
    format!("disk-{}", node_key(disk))
}

/// The block node above [`disk_node`], if the disk can have replicas: they join and leave below it, and the guest's
/// device never changes.
pub fn top_node(disk: &ShortName) -> String {
    format!("top-{}", node_key(disk))
}

/// The block node of the file below [`disk_node`].
pub fn file_node(disk: &ShortName) -> String {
    format!("file-{}", node_key(disk))
}

/// The format node and the file node of a backing image. `layer` counts from the disk down.
pub(super) fn backing_nodes(disk: &ShortName, layer: usize) -> (String, String) {
    (
        format!("back{layer}-{}", node_key(disk)),
        format!("backfile{layer}-{}", node_key(disk)),
    )
}

/// The common prefix of the node names of a disk's layers.
pub(crate) fn layer_prefix(disk: &ShortName) -> String {
    format!("l{:08x}", fnv1a_hash(disk.as_str()) >> 32)
}

/// The format node of one layer of a disk. The name of its file node has `-file` at the end. While a disk moves, QEMU
/// has the layers of two pools open, whose inode numbers may be the same. So the location is part of the name.
pub(crate) fn layer_node(disk: &Disk, inode: u64) -> String {
    let file = inode ^ fnv1a_hash(&disk.location.to_string());
    format!("{}-{file:x}", layer_prefix(&disk.name))
}

/// Stands in for the layer that a live restore is writing.
pub(crate) fn backup_node(disk: &ShortName) -> String {
    format!("{}-backup", layer_prefix(disk))
}

/// Apart from its layers, all block nodes that a disk may have, each before those below it.
pub fn disk_node_names(disk: &Disk) -> Vec<String> {
    let mut nodes = vec![top_node(&disk.name), disk_node(&disk.name), file_node(&disk.name)];
    for layer in 1..=disk.backing.len() {
        let (format, file) = backing_nodes(&disk.name, layer);
        nodes.extend([format, file]);
    }
    nodes
}

/// The device that the guest sees as a disk or CD-ROM. Used by `device_del`.
pub fn disk_device_id(disk: &ShortName) -> String {
    format!("disk-{}", node_key(disk))
}

/// The device that the guest sees as a network card.
pub fn nic_device_id(nic: &ShortName) -> String {
    format!("nic-{}", node_key(nic))
}

/// The host's side of a network card. Used by `netdev_del`.
pub fn netdev_id(nic: &ShortName) -> String {
    format!("net-{}", node_key(nic))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use plasmavmc_types::DiskLocation;
    use proptest::prelude::*;

    use super::*;

    const MAX_NODE_NAME_BYTES: usize = 31;

    #[test]
    fn layers_with_the_same_inode_number_in_two_pools_have_different_names() {
        let [old, new] = ["default", "fast"].map(|pool| {
            let (pool, volume) = (pool.parse().unwrap(), ShortName::new("root").unwrap());
            let disk = Disk::new(volume.clone(), DiskLocation::Volume { pool, volume }, 8);
            format!("{}-file", layer_node(&disk, 12))
        });
        assert_ne!(old, new);
        assert!(old.len().max(new.len()) <= MAX_NODE_NAME_BYTES);
    }

    proptest! {
        #[test]
        fn different_disks_have_different_names_that_qemu_takes(
            labels in prop::collection::btree_set("[a-z][a-z0-9]{0,61}", 1..20),
        ) {
            let labels: Vec<ShortName> = labels.into_iter().filter_map(|text| ShortName::new(text).ok()).collect();
            let mut seen = BTreeSet::new();
            for label in &labels {
                let (format, file) = backing_nodes(label, 8);
                for name in [top_node(label), disk_node(label), file_node(label), format, file] {
                    prop_assert!(name.len() <= MAX_NODE_NAME_BYTES, "{}", name);
                    prop_assert!(seen.insert(name.clone()), "{}", name);
                }
            }
        }
    }
}
