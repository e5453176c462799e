//! How QEMU's block nodes are connected, read from `x-debug-query-block-graph`.

use std::collections::BTreeMap;

use plasmavmc_types::Disk;
use serde_json::Value;

use super::replica::{ReplicaName, quorum_node};
use crate::argv::{disk_node, top_node};

#[derive(Debug, Default)]
pub(crate) struct BlockGraph {
    /// Every node, with what it uses: the role, and the other node.
    nodes: BTreeMap<String, Vec<(String, String)>>,
}

impl BlockGraph {
    pub fn from_qmp_reply(answer: &Value) -> Self {
        let list = |key: &str| answer.get(key).and_then(Value::as_array).into_iter().flatten();
        let names: BTreeMap<u64, &str> = list("nodes")
            .filter_map(|node| Some((node.get("id")?.as_u64()?, node.get("name")?.as_str()?)))
            .collect();
        let mut nodes: BTreeMap<String, Vec<(String, String)>> =
            names.values().map(|name| ((*name).to_owned(), Vec::new())).collect();
        for edge in list("edges") {
            let end = |key: &str| names.get(&edge.get(key)?.as_u64()?);
            if let (Some(parent), Some(child), Some(role)) =
                (end("parent"), end("child"), edge.get("name").and_then(Value::as_str))
            {
                let uses = nodes.entry((*parent).to_owned()).or_default();
                uses.push((role.to_owned(), (*child).to_owned()));
            }
        }
        Self { nodes }
    }

    pub fn has_node(&self, node: &str) -> bool {
        self.nodes.contains_key(node)
    }

    /// The node that another one uses in this role.
    pub fn child(&self, node: &str, role: &str) -> Option<&str> {
        let found = self.nodes.get(node)?.iter().find(|(used_as, _)| used_as == role);
        found.map(|(_, child)| child.as_str())
    }

    /// The nodes that nobody uses.
    pub fn roots(&self) -> impl Iterator<Item = &String> {
        let is_used = |node: &String| self.nodes.values().flatten().any(|(_, child)| child == node);
        self.nodes.keys().filter(move |node| !is_used(node))
    }

    /// The children of a disk's quorum node, with their roles; empty if it has no quorum node.
    pub fn quorum_children(&self, disk: &Disk) -> &[(String, String)] {
        self.nodes
            .get(&quorum_node(disk))
            .map(Vec::as_slice)
            .unwrap_or_default()
    }

    /// What the guest's reads and writes of this disk reach: the disk, or the children of its quorum node.
    pub fn io_target_nodes(&self, disk: &Disk) -> Vec<String> {
        let below = self.nodes.get(&top_node(&disk.name)).and_then(|uses| uses.first());
        match below {
            Some((_, below)) if *below == quorum_node(disk) => self
                .quorum_children(disk)
                .iter()
                .map(|(_, member)| member.clone())
                .collect(),
            Some((_, below)) => vec![below.clone()],
            None => Vec::new(),
        }
    }

    /// Whether the guest's writes reach the disk and exactly these replicas.
    pub fn has_exact_members(&self, disk: &Disk, replicas: &[ReplicaName]) -> bool {
        let mut members = self.io_target_nodes(disk);
        let mut expected = vec![disk_node(&disk.name)];
        expected.extend(replicas.iter().map(|name| name.node_name(disk)));
        members.sort();
        expected.sort();
        members == expected
    }
}
