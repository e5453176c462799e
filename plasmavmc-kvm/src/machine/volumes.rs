//! Opens volumes in a running QEMU before the guest gets them.

use plasmavmc_types::Disk;

use super::confine::share_ceph_configs;
use super::error::MachineError;
use super::handle::Machine;
use crate::argv::{VmResources, image_nodes};
use crate::layers::add_missing_nodes;
use crate::qmp::Qmp;

impl Machine {
    /// Opens the volume of a disk, unless QEMU has it open. No device uses it yet.
    pub async fn open_volume(&self, qmp: &Qmp, disk: &Disk, resources: &VmResources) -> Result<(), MachineError> {
        let mut resources = resources.clone();
        share_ceph_configs(&self.channels.directory, &mut resources.images)?;
        let disk = disk.clone().with_default_aio(self.state.borrow().default_aio);
        let mut nodes = image_nodes(&disk, &resources)?;
        nodes.pop();
        Ok(add_missing_nodes(qmp, &nodes).await?)
    }
}
