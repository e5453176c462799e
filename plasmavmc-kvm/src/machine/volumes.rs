//! Opens volumes in a running QEMU before the guest gets them, and pauses the guest while it switches to another one.

use plasmavmc_types::{Disk, QemuRunState};
use serde_json::json;
use tokio::sync::MutexGuard;

use super::confine::share_ceph_configs;
use super::context::{GuestChannels, query_status};
use super::error::MachineError;
use super::handle::Machine;
use super::timeouts;
use crate::argv::{VmResources, image_nodes};
use crate::file;
use crate::layers::add_missing_nodes;
use crate::qmp::{Qmp, QmpError};

impl GuestChannels {
    /// Whether the guest is paused for a switch, and must stay so. That does not change until the guard is dropped.
    ///
    /// Waits for a change of replicas to end: in the middle of one, the guest's reads would fail.
    pub(super) async fn is_switching(&self) -> (bool, MutexGuard<'_, ()>) {
        let has_marker = |name| file::is_marker(&self.directory.join(name));
        let pausing = self.pause_lock.lock().await;
        let is_switching = has_marker(file::MIRROR_MARKER) && has_marker(file::SWITCH_MARKER);
        (is_switching, pausing)
    }
}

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

    /// Whether a disk may have a mirror job.
    pub fn is_mirroring(&self) -> bool {
        self.has_marker(file::MIRROR_MARKER)
    }

    /// Records for later servers whether disks may have mirror jobs.
    pub fn set_mirroring(&self, is_mirroring: bool) -> Result<(), MachineError> {
        self.set_marker(file::MIRROR_MARKER, is_mirroring)
    }

    fn set_marker(&self, name: &str, exists: bool) -> Result<(), MachineError> {
        let path = self.channels.directory.join(name);
        let done = match exists {
            true => file::replace_file(&path).map(drop),
            false => crate::images::layers::remove_if_exists(&path),
        };
        Ok(done.map_err(|error| QmpError::File(format!("{}: {error}", path.display())))?)
    }

    /// Pauses a guest that executes until [`Self::resume_after_switch`], which a later server may call. Nobody else
    /// resumes it meanwhile, even if it was paused before.
    pub async fn pause_for_switch(&self, qmp: &Qmp) -> Result<(), MachineError> {
        let _pausing = self.inhibit_user_pause().await;
        self.set_marker(file::SWITCH_MARKER, true)?;
        if query_status(qmp, timeouts::COMMAND).await? == QemuRunState::Running {
            self.set_marker(file::HALTED_MARKER, true)?;
            qmp.execute_io("stop", json!({})).await?;
        }
        Ok(())
    }

    pub async fn resume_after_switch(&self, qmp: &Qmp) -> Result<(), MachineError> {
        let _pausing = self.inhibit_user_pause().await;
        self.set_marker(file::SWITCH_MARKER, false)?;
        if self.has_marker(file::HALTED_MARKER) && query_status(qmp, timeouts::COMMAND).await? == QemuRunState::Paused {
            qmp.execute("cont", json!({})).await?;
        }
        self.set_marker(file::HALTED_MARKER, false)
    }
}
