//! Creates, grows and removes the volumes of a VM, and protects the images that they are clones of.
//!
//! Must never happen: a new disk overwrites an existing one, or replaces a missing one; an image changes although disks
//! are clones of it.

use std::collections::BTreeSet;

use plasmavmc_core::firmware::predecessor;
use plasmavmc_core::pools::abandoned_volumes;
use plasmavmc_disks::firmware::kept::KeptFirmware;
use plasmavmc_kvm::argv::{ImageMedium, VmResources};
use plasmavmc_kvm::images::{VerifiedDisk, write_protect};
use plasmavmc_kvm::machine::MachineError;
use plasmavmc_kvm::refused::{PreflightError, PreflightReason};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::failpoint;
use plasmavmc_types::{Disk, FirmwarePart, PoolName, VmId, VmName, VmSpec, Volume};

use super::prepare::{Provisioner, StartAttempt, StartError};

impl Provisioner {
    /// Creates the volumes that were never created, after everything else about the VM has been checked. The volumes
    /// that it has already are left to [`Self::plan_start`], which grows them before it checks them.
    pub async fn create_disks(&self, start: &StartAttempt) -> Result<(), StartError> {
        let spec = &start.spec;
        let facts = self.host_capabilities(spec).await?;
        // Fails if a pool is not mounted, so that nothing is copied into an empty directory.
        let placed = self.resolve_paths(start).await?;
        self.ensure_images(spec).await?;
        let is_kept = |disk: &Disk| start.is_new_volume(disk) && disk.kept_from.is_some();
        for disk in spec.disks.iter().filter(|disk| is_kept(disk)) {
            if let Some(deleted) = disk.kept_from {
                // An image may still be made from it, as it was when its VM was deleted.
                self.images.check_disks_idle(deleted)?;
            }
            self.check_kept_volume(start.id, disk, &placed).await?;
        }
        if let Some(incarnation) = start.leased {
            self.claim_vm(start.id, incarnation, spec).await?;
        }
        self.fence_old_writers(start.id, spec.own_pools()).await?;
        let is_missing = |disk: &Disk| start.is_new_volume(disk) && !is_kept(disk);
        let is_skipped = |disk: &Disk| disk.own_volume().is_some() && !is_kept(disk);
        let rest = spec.edit(|fields| {
            let skipped = fields.disks.iter().filter(|disk| is_skipped(disk));
            let skipped: Vec<_> = skipped.map(|disk| disk.name.clone()).collect();
            fields.boot_order.retain(|name| !skipped.contains(name));
            fields.disks.retain(|disk| !is_skipped(disk));
        });
        let rest = rest.map_err(|invalid| StartError::Machine(MachineError::Invalid(invalid)))?;
        // Growing cannot be undone, so it has to wait until nothing else is refused.
        match self.preflight(&rest, &facts, &placed).await {
            Err(StartError::Refused(refusals)) if refusals.iter().all(|refused| is_yet_to_grow(&rest, refused)) => {}
            checked => drop(checked?),
        }
        self.check_backing_files(spec).await?;
        let kept_firmware = self.kept_firmware(start).await?;
        for (index, disk) in spec.disks.iter().enumerate().filter(|(_, disk)| is_missing(disk)) {
            let (driver, field) = (self.drivers().for_disk(disk)?, format!("disks[{index}]"));
            failpoint::DISK.wrap(driver.create(&field, disk, &placed)).await?;
        }
        // Last, because if an earlier step fails, the kept volumes stay available to the next VM that asks for them.
        for disk in spec.disks.iter().filter(|disk| is_kept(disk)) {
            self.take_over_volume(disk, start.id).await?;
        }
        self.create_firmware_state(start, kept_firmware).await?;
        // Not left to the start: the replica and the backups of a VM that stays off need the final size.
        self.grow_volumes(spec, &self.resolve_paths(start).await?, is_kept)
            .await
    }

    /// Takes over the firmware state of a deleted VM, or else creates one.
    async fn create_firmware_state(
        &self,
        start: &StartAttempt,
        kept: Option<KeptFirmware<'_>>,
    ) -> Result<(), StartError> {
        if let Some(kept) = &kept {
            kept.take_over().await?;
        } else if let Some(own) = self.ceph_firmware(start.id, &start.spec) {
            own.load().await?;
        }
        // Otherwise the start does this, after it has checked that nothing is lost.
        if self.required_firmware(start.id).is_empty() {
            self.gather_firmware(start).await?;
            // New variables would hide the loss from the start. An empty directory for the TPM does not.
            if kept.is_none_or(|kept| !kept.lost.contains(&FirmwarePart::UefiVars)) {
                self.ensure_uefi_vars(start).await?;
            }
            self.ensure_tpm_state(start).await?;
        }
        Ok(())
    }

    /// The firmware state of a deleted VM that this start takes over. Only the first volumes of a VM bring one along.
    pub(super) async fn kept_firmware(&self, start: &StartAttempt) -> Result<Option<KeptFirmware<'_>>, StartError> {
        let deleted = self.cache.read(|view| predecessor(view, &start.spec));
        let is_first = start.created_volumes.is_empty() && self.required_firmware(start.id).is_empty();
        match deleted.filter(|_| is_first) {
            Some(deleted) => Ok(self.find_kept_firmware(deleted, start.id, &start.spec).await?),
            None => Ok(None),
        }
    }

    /// Grows the selected volumes, which no QEMU has open, to their desired sizes.
    pub(super) async fn grow_volumes(
        &self,
        spec: &VmSpec,
        placed: &VmResources,
        is_selected: impl Fn(&Disk) -> bool,
    ) -> Result<(), StartError> {
        for (index, disk) in spec.disks.iter().enumerate() {
            if disk.own_volume().is_none() || !is_selected(disk) {
                continue;
            }
            let field = format!("disks[{index}].size_mb");
            placed.resolve_image(&field, &disk.location)?;
            self.drivers().for_disk(disk)?.grow(&field, disk, placed).await?;
        }
        Ok(())
    }

    /// Removes the volumes of a deleted VM.
    pub async fn remove_disks(&self, id: VmId, volumes: BTreeSet<Volume>) -> Result<(), StartError> {
        let locations = self.pools.volume_locations(&volumes);
        self.storage.check_responsive(&locations).await?;
        let pools: BTreeSet<PoolName> = volumes.into_iter().map(|volume| volume.pool).collect();
        let removes = async {
            self.fence_old_writers(id, pools.clone()).await?;
            for pool in &pools {
                match self.drivers().for_pool(pool) {
                    Ok(driver) => driver.remove_vm(id).await?,
                    Err(error) => tracing::warn!(vm = %id, %error, "cannot remove the disks of a deleted VM"),
                }
            }
            Ok(())
        };
        tokio::select! {
            silence = self.storage.wait_unresponsive(&locations) => Err(silence.into()),
            removed = removes => removed,
        }
    }

    /// Removes this host's share of the volumes that a deleted VM still had when it was forgotten. It has some only if
    /// its host was removed as dead.
    pub async fn remove_abandoned_disks(&self, id: VmId, name: &VmName, left: &BTreeSet<Volume>) {
        let volumes = self.cache.read(|view| abandoned_volumes(view, self.host, left));
        if volumes.is_empty() {
            return;
        }
        let locations = self.pools.volume_locations(&volumes);
        let pools: BTreeSet<PoolName> = volumes.into_iter().map(|volume| volume.pool).collect();
        let why = tokio::select! {
            silence = self.storage.wait_unresponsive(&locations) => silence.to_string(),
            purged = self.purge_from_ceph(id, &pools) => match purged {
                Ok(()) => return,
                Err(error) => error_chain(&error),
            },
        };
        let text = format!(
            "could not remove the disks of the deleted VM {name} ({why}). Delete those that are in the list of volumes \
             and that no VM uses"
        );
        self.report_leftover(&text).await;
    }

    /// Fails if a volume that was created is missing. It is not created again: the guest would find a blank disk.
    pub(super) async fn check_volumes_exist(
        &self,
        start: &StartAttempt,
        placed: &VmResources,
    ) -> Result<(), StartError> {
        for disk in &start.spec.disks {
            let image = placed.images.iter().find(|image| image.location == disk.location);
            if let Some((volume, image)) = disk.own_volume().zip(image)
                && !self.drivers().for_disk(disk)?.exists(&image.path).await?
            {
                let path = image.path.clone();
                return Err(StartError::VolumeMissing { volume, path });
            }
        }
        Ok(())
    }
}

/// Whether a refusal only says that a volume is smaller than its disk. The size of a disk is checked last.
fn is_yet_to_grow(spec: &VmSpec, refused: &PreflightError) -> bool {
    let PreflightReason::SizeMismatch {
        requested_bytes,
        found_bytes,
        ..
    } = refused.reason
    else {
        return false;
    };
    let mut volumes = spec
        .disks
        .iter()
        .enumerate()
        .filter(|(_, disk)| disk.own_volume().is_some());
    found_bytes < requested_bytes && volumes.any(|(index, _)| refused.field == format!("disks[{index}].size_mb"))
}

/// Adds the layers of a disk that is in use on another host. Only its headers can be checked.
pub async fn add_disk_layers(placed: VmResources, disk: &Disk) -> Result<VmResources, StartError> {
    let verified = VerifiedDisk::verify(disk, &placed).await?;
    Ok(match verified.layers() {
        [] => placed,
        [_] if disk.read_only => placed,
        layers @ [written, ..] => placed.with_image_files(&disk.location, &written.path, layers),
    })
}

/// Write-protects the base images of disks, because they must not change any more.
pub async fn protect_base_images(spec: &VmSpec, placed: &VmResources) {
    let bases = spec.disks.iter().flat_map(|disk| &disk.backing);
    for base in bases {
        let image = placed.images.iter().find(|image| image.location == base.location);
        if let Some(image) = image.filter(|image| image.medium == ImageMedium::File && image.ceph.is_none())
            && let Err(error) = write_protect(&image.path).await
        {
            tracing::warn!(file = %image.path.display(), %error, "failed to write-protect a base image");
        }
    }
}
