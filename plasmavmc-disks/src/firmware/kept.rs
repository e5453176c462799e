//! Gives a VM the firmware state that was kept with the disks of a deleted one.
//!
//! ```text
//!   find --> the volumes are taken over --> copy --> save to Ceph --> remove the source
//! ```
//! Each step can be repeated after a crash.
//!
//! Must never: remove the source before the copy is as safe as the disks; call a part lost that may be in a pool which
//! this host cannot read.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use plasmavmc_core::firmware::predecessor_pools;
use plasmavmc_kvm::layers::blocking_io;
use plasmavmc_types::{FirmwarePart, VmId, VmSpec};

use super::ceph::CephFirmware;
use super::{FirmwareFiles, parts_of, remove_parts};
use crate::context::{DiskContext, StorageError};
use crate::pools::driver::DriverError;
use crate::pools::identity::PoolError;

/// The state of a deleted VM, and where it goes.
#[derive(Debug)]
pub struct KeptFirmware<'a> {
    /// The parts that the new VM requires, and that are nowhere.
    pub lost: BTreeSet<FirmwarePart>,
    wanted: BTreeSet<FirmwarePart>,
    source: FirmwareFiles,
    source_in_ceph: Option<CephFirmware<'a>>,
    target: FirmwareFiles,
    target_in_ceph: Option<CephFirmware<'a>>,
}

impl DiskContext {
    /// Looks into the pools of a deleted VM in their order. One in which the new VM has no disk is read only while a
    /// required part is missing. `None`: the new VM has no firmware state.
    pub async fn find_kept_firmware(
        &self,
        deleted: VmId,
        vm: VmId,
        spec: &VmSpec,
    ) -> Result<Option<KeptFirmware<'_>>, StorageError> {
        let Some(target) = self.firmware_files(vm, spec).filter(|_| spec.has_firmware_state()) else {
            return Ok(None);
        };
        let pools = self.cache.read(|view| predecessor_pools(view, deleted, spec));
        let source_in_ceph = self.ceph_firmware_in(deleted, pools.iter().take(1).cloned().collect());
        let target_in_ceph = self.ceph_firmware(vm, spec);
        for firmware in source_in_ceph.iter().chain(&target_in_ceph) {
            firmware.load().await?;
        }
        let (wanted, own_pools) = (spec.firmware_parts(), spec.own_pools());
        // An earlier attempt may have taken them.
        let taken = target.run_io(FirmwareFiles::parts).await.map_err(DriverError::from)?;
        let mut lost = &(&self.required_firmware(deleted) & &wanted) - &taken;
        let mut source = FirmwareFiles {
            vm: deleted,
            pools: Vec::new(),
        };
        let mut absent = None;
        for pool in pools {
            if lost.is_empty() && !own_pools.contains(&pool) {
                continue;
            }
            let Some(location) = self.pools.location(&pool) else {
                absent = absent.or(Some(pool));
                continue;
            };
            self.storage.check_responsive(&[location]).await?;
            let local = Arc::clone(&self.pools);
            let directory = blocking_io(move || Ok(local.mounted_dir(&pool))).await;
            source.pools.push(directory.map_err(DriverError::from)??);
            let found = source.run_io(FirmwareFiles::parts).await.map_err(DriverError::from)?;
            lost = &lost - &found;
        }
        if let Some(pool) = absent.filter(|_| !lost.is_empty()) {
            let reason = "this host does not have it, and it may hold the UEFI variables or the TPM state of the kept \
                          disk. Add the pool to this host. To do without that state, set firmware to bios and tpm \
                          to false";
            let reason = reason.to_owned();
            return Err(PoolError::NotMounted { pool, reason }.into());
        }
        Ok(Some(KeptFirmware {
            lost,
            wanted,
            source,
            source_in_ceph,
            target,
            target_in_ceph,
        }))
    }
}

impl KeptFirmware<'_> {
    /// Only after the new VM has got the volumes, because others may ask for them too.
    pub async fn take_over(&self) -> Result<(), DriverError> {
        let (source, wanted) = (self.source.clone(), self.wanted.clone());
        let copy = move |target: &FirmwareFiles| {
            target.add_missing(source.read()?, &wanted)?;
            target.parts()
        };
        let taken = self.target.run_io(copy).await?;
        if let Some(target) = &self.target_in_ceph {
            target.save().await?;
            // A host that has lost the VM saves nothing.
            if !taken.is_subset(&parts_of(&target.newest().await?)) {
                return Err(io::Error::other("the firmware state of the kept disk is not saved in Ceph yet").into());
            }
        }
        let parts = &self.wanted - &self.lost;
        self.source
            .run_io(move |source| remove_parts(&source.live_paths(), &parts))
            .await?;
        if let Some(source) = &self.source_in_ceph {
            source.remove().await?;
        }
        Ok(())
    }
}
