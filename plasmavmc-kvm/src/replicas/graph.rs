//! How QEMU's block nodes are connected, read from `x-debug-query-block-graph`.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::Disk;
use serde_json::Value;

use super::replica::{ReplicaName, quorum_node};
use crate::argv::{disk_node, top_node};
use crate::images::layers::MAX_LAYERS;

/// No real name is as long. Each edge has a copy of one.
const MAX_NAME_BYTES: usize = 256;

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
            .filter(|(_, name)| name.len() <= MAX_NAME_BYTES)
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

    /// The node that another one uses as its file, and then the backing nodes. It ends also if QEMU reports a cycle,
    /// after more layers than a disk can have.
    pub fn backing_chain(&self, node: &str) -> Vec<&str> {
        let newest = self.child(node, "file");
        let chain = std::iter::successors(newest, |node| self.child(node, "backing"));
        chain.take(2 * MAX_LAYERS).collect()
    }

    /// The nodes that nobody uses.
    pub fn roots(&self) -> impl Iterator<Item = &String> {
        let used: BTreeSet<&String> = self.nodes.values().flatten().map(|(_, child)| child).collect();
        self.nodes.keys().filter(move |node| !used.contains(node))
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_cycle_ends_and_a_huge_name_is_not_copied() {
        let graph = BlockGraph::from_qmp_reply(&json!({
            "nodes": [
                { "id": 1, "name": "disk" },
                { "id": 2, "name": "layer" },
                { "id": 3, "name": "x".repeat(1000) },
            ],
            "edges": [
                { "parent": 1, "child": 2, "name": "file" },
                { "parent": 2, "child": 2, "name": "backing" },
                { "parent": 2, "child": 3, "name": "file" },
            ],
        }));
        assert_eq!(graph.backing_chain("disk"), ["layer"; 2 * MAX_LAYERS]);
        assert_eq!(graph.child("layer", "file"), None);
        assert_eq!(graph.roots().collect::<Vec<_>>(), ["disk"]);
    }
}
