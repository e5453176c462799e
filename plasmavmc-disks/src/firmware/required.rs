//! Compares the firmware state on this host with what the VM must have: see [`plasmavmc_core::firmware`].

use std::collections::BTreeSet;

use plasmavmc_core::firmware::{MissingFirmware, required_parts};
use plasmavmc_core::replicas::record;
use plasmavmc_types::{Disk, FirmwarePart, VmId, VmSpec};

use super::FirmwareFiles;
use crate::context::DiskContext;
use crate::pools::driver::DriverError;

impl DiskContext {
    /// `None`: the VM has no volume on this host.
    pub(crate) fn firmware_files(&self, vm: VmId, spec: &VmSpec) -> Option<FirmwareFiles> {
        // Until the next start, it may be beside a disk that was removed.
        let detached = self.cache.read(|view| record::detached_volumes(view, vm));
        let detached = detached.into_iter().filter(|_| spec.has_firmware_state());
        let volumes = spec.disks.iter().filter_map(Disk::own_volume).chain(detached);
        FirmwareFiles::new(&self.pools, vm, volumes.map(|volume| volume.pool))
    }

    pub fn required_firmware(&self, vm: VmId) -> BTreeSet<FirmwarePart> {
        self.cache.read(|view| required_parts(view, vm))
    }

    /// The required parts that are not among these.
    pub(crate) fn firmware_lacking_in(&self, vm: VmId, found: &BTreeSet<FirmwarePart>) -> Option<MissingFirmware> {
        let missing = &self.required_firmware(vm) - found;
        (!missing.is_empty()).then_some(MissingFirmware(missing))
    }

    /// The required parts that this host does not have.
    pub async fn missing_firmware(&self, vm: VmId, spec: &VmSpec) -> Result<Option<MissingFirmware>, DriverError> {
        let Some(files) = self.firmware_files(vm, spec).filter(|_| spec.has_firmware_state()) else {
            return Ok(None);
        };
        let found = files.run_io(FirmwareFiles::parts).await?;
        Ok(self.firmware_lacking_in(vm, &found))
    }

    /// Makes the parts durable that a start has just created, before the status requires them.
    pub async fn save_new_firmware(&self, vm: VmId, spec: &VmSpec) -> Result<(), DriverError> {
        let has_new_part = !spec.firmware_parts().is_subset(&self.required_firmware(vm));
        let Some(files) = self.firmware_files(vm, spec).filter(|_| has_new_part) else {
            return Ok(());
        };
        files.run_io(FirmwareFiles::flush).await?;
        match self.ceph_firmware(vm, spec) {
            Some(firmware) => firmware.save().await,
            None => Ok(()),
        }
    }
}
