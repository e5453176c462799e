//! Opens volumes in a running QEMU before the guest gets them.

use plasmavmc_types::Disk;

use super::confine::share_ceph_configs;
use super::error::MachineError;
use super::handle::Machine;
use crate::argv::{VmResources, image_nodes};
use crate::layers::{add_missing_nodes, query_block_graph};
use crate::qmp::Qmp;

impl Machine {
    /// Opens the volume of a disk, unless QEMU has it open. No device uses it yet. Returns whether any of it was
    /// open before.
    pub async fn open_volume(&self, qmp: &Qmp, disk: &Disk, resources: &VmResources) -> Result<bool, MachineError> {
        let mut resources = resources.clone();
        share_ceph_configs(&self.channels.directory, &mut resources.images)?;
        let mut nodes = image_nodes(disk, &resources)?;
        nodes.pop();
        let graph = query_block_graph(qmp).await?;
        let was_open = nodes
            .iter()
            .any(|node| graph.has_node(node["node-name"].as_str().unwrap_or_default()));
        add_missing_nodes(qmp, &nodes).await?;
        Ok(was_open)
    }
}
