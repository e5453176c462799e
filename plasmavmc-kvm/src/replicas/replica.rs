//! The names of replicas, and the block nodes that belong to them.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

use plasmavmc_types::{Disk, ShortName};
use serde_json::{Value, json};

use super::ReplicaKey;
use crate::argv::{disk_node, fnv1a_hash, node_key, top_node_options};

/// As many digits as fit into the name of a block node.
const SHORT_HASH_BITS: u32 = 36;

/// Identifies one export of one replica. It is never reused, so a connection can only reach the storage daemon it was
/// made for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaName {
    text: String,
}

impl ReplicaName {
    /// `export` is new for every export, and `boot` for every start of the replica's host: what was written before a
    /// reboot may be lost.
    pub fn new(replica: impl fmt::Display, export: u64, boot: impl fmt::Display) -> Self {
        let text = format!("{replica}.{export}.{boot}");
        Self { text }
    }

    /// The NBD export name of a disk.
    pub fn export_name(&self, disk: &ShortName) -> String {
        format!("{}/{disk}", self.text)
    }

    /// The export number in such a name.
    pub fn parse_export_number(name: &str) -> Option<u64> {
        name.split('.').nth(1)?.parse().ok()
    }

    pub fn export_number(&self) -> Option<u64> {
        Self::parse_export_number(&self.text)
    }

    fn short_hash(&self) -> u64 {
        fnv1a_hash(&self.text) >> (u64::BITS - SHORT_HASH_BITS)
    }

    /// The object in QEMU that has the key.
    pub(super) fn tls_creds_id(&self) -> String {
        format!("key-{:09x}", self.short_hash())
    }

    /// The block node of the replica of this disk.
    pub fn node_name(&self, disk: &Disk) -> String {
        format!("r{:09x}-{}", self.short_hash(), node_key(&disk.name))
    }
}

impl fmt::Display for ReplicaName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text)
    }
}

/// A replica that can be reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaEndpoint {
    pub name: ReplicaName,
    /// The NBD address of each disk.
    pub disks: BTreeMap<ShortName, SocketAddr>,
    pub key: ReplicaKey,
}

impl ReplicaName {
    pub(super) fn blockdev_options(&self, disk: &Disk, address: SocketAddr) -> Value {
        json!({
            "driver": "nbd",
            "node-name": self.node_name(disk),
            "server": { "type": "inet", "host": address.ip().to_string(), "port": address.port().to_string() },
            "export": self.export_name(&disk.name),
            // A lost connection is an error at once: what was not flushed may be gone. QEMU still tries to reconnect
            // at the next request, until the connection is cut with `yank`.
            "reconnect-delay": 0,
            "discard": "unmap",
            "tls-creds": self.tls_creds_id(),
        })
    }
}

/// The quorum node of a disk and its replicas. With fewer votes than members, a write that one of them lacks would
/// succeed.
pub(super) fn quorum_options(disk: &Disk, replicas: &[String]) -> Value {
    let mut children = vec![disk_node(&disk.name)];
    children.extend_from_slice(replicas);
    json!({
        "driver": "quorum",
        "node-name": quorum_node(disk),
        "vote-threshold": children.len(),
        "read-pattern": "fifo",
        "discard": "unmap",
        "children": children,
    })
}

/// The quorum node and the top node of a disk that has these replicas from the beginning.
pub(crate) fn replicated_top_nodes(disk: &Disk, replicas: &[ReplicaName]) -> [Value; 2] {
    let replicas = Vec::from_iter(replicas.iter().map(|name| name.node_name(disk)));
    [
        quorum_options(disk, &replicas),
        top_node_options(disk, &quorum_node(disk)),
    ]
}

/// A node that fails every read and write, so that the guest pauses again if it resumes too early.
pub fn failing_node(name: &str, size_bytes: u64) -> Value {
    let image = json!({ "driver": "null-co", "size": size_bytes });
    failing_filter(name, image, &["read", "write", "write-zeroes", "discard"])
}

/// The same for writes alone. Reads and a resize reach the disk.
pub(super) fn gate_options(disk: &Disk) -> Value {
    failing_filter(
        &gate_node(disk),
        disk_node(&disk.name).into(),
        &["write", "write-zeroes", "discard"],
    )
}

fn failing_filter(name: &str, image: Value, requests: &[&str]) -> Value {
    let rule = |kind: &&str| json!({ "event": "none", "iotype": kind, "errno": 5 });
    let errors = Vec::from_iter(requests.iter().map(rule));
    json!({ "driver": "blkdebug", "node-name": name, "image": image, "inject-error": errors })
}

/// The child of the top node while a disk grows.
pub(super) fn gate_node(disk: &Disk) -> String {
    format!("gate-{}", node_key(&disk.name))
}

pub(super) fn quorum_node(disk: &Disk) -> String {
    format!("set-{}", node_key(&disk.name))
}

/// The temporary child of the top node while the quorum node is rebuilt.
pub(super) fn temporary_child_node(disk: &Disk) -> String {
    format!("hold-{}", node_key(&disk.name))
}

/// Takes the place of a replica that leaves.
pub(super) fn placeholder_node(replica_node: &str) -> String {
    replica_node.replacen('r', "x", 1)
}

/// The quorum node of a disk, and then those of these nodes that are its replicas.
pub(crate) fn replication_nodes<'a>(disk: &Disk, nodes: impl Iterator<Item = &'a str>) -> Vec<String> {
    let key = node_key(&disk.name);
    let replicas = nodes.filter(|node| is_replica(node) && node.split_once('-').is_some_and(|(_, of)| of == key));
    std::iter::once(quorum_node(disk))
        .chain(replicas.map(str::to_owned))
        .collect()
}

pub(super) fn is_replica(node: &str) -> bool {
    node.starts_with('r')
}
