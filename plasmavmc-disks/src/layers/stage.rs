//! Prepares the files that replace the disks of a VM, or that a new VM begins with.
//!
//! ```text
//!   FILE.next-TAG is written and synced --> the operation commits `replacing` --> it becomes FILE --> `replacing` is cleared
//!        |
//!        +--> the operation ends without that commit --> removed
//! ```
//! Must never: touch a disk before the commit, or remove a file that a commit names.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use crate::content::DiskWriter;
use plasmavmc_core::operations::replace::pending_rename;
use plasmavmc_core::pools::{is_caretaker, may_be_foreign};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::{disk_space, snapshots};
use plasmavmc_kvm::images::layers;
use plasmavmc_kvm::layers::blocking_io;
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::{Disk, FileKind, OperationId, PoolName, ReplacedDisks, Snapshot, VmId, VmSpec};

use super::{DiskManager, DisksError, is_in_snapshot, own_disks, vm_spec};
use crate::context::StorageError;
use crate::pools::driver::PoolDriver;

/// The free space of the pools is looked at after so many bytes.
const SPACE_CHECK_BYTES: usize = 32 << 20;

/// Disks that are being written.
#[derive(Debug)]
pub struct StagedDisks {
    disks: DiskManager,
    vm: VmId,
    spec: VmSpec,
    /// Those of the staged disks.
    pools: BTreeSet<PoolName>,
    tag: String,
    writers: BTreeMap<String, DiskWriter>,
    unchecked_bytes: usize,
}

impl DiskManager {
    /// Fails if one of these pools would be nearly full with so many more bytes.
    pub(crate) async fn check_space(&self, pools: &BTreeSet<PoolName>, more_bytes: u64) -> Result<(), DisksError> {
        let locations = self.context.pools().locations();
        for (pool, place) in locations.filter(|(pool, _)| pools.contains(pool)) {
            let space = self
                .context
                .storage
                .volume_space(&place)
                .await
                .map_err(StorageError::from)?;
            if let Some(why) = space.and_then(|space| disk_space::check_replica_space(space, more_bytes)) {
                return Err(DisksError::NoSpace(pool.clone(), why));
            }
        }
        Ok(())
    }

    /// Creates empty files for the selected disks. `data_bytes` is how much will be written, if known. With `is_live`,
    /// they are overlays on a layer that a live restore writes later.
    pub async fn stage_empty_disks(
        &self,
        (vm, spec): (VmId, &VmSpec),
        operation: OperationId,
        is_selected: impl Fn(&Disk) -> bool,
        data_bytes: u64,
        is_live: bool,
    ) -> Result<StagedDisks, DisksError> {
        let place = self.vm_paths(vm, spec).await?;
        let disks: Vec<&Disk> = own_disks(spec).filter(|disk| is_selected(disk)).collect();
        let pools = BTreeSet::from_iter(disks.iter().filter_map(|disk| Some(disk.own_volume()?.pool)));
        // It is not known how the data is spread over several pools.
        self.check_space(&pools, if pools.len() == 1 { data_bytes } else { 0 })
            .await?;
        self.context.fetch_images(spec).await?;
        let (known, all) = (std::sync::Arc::clone(&self.context.pools), spec.own_pools());
        let ensure_ids = move || all.iter().try_for_each(|pool| known.ensure_id(pool));
        blocking_io(move || ensure_ids().map_err(io::Error::other)).await?;
        let is_new = self.with_view(|view| !view.vms.contains_key(&vm));
        let (tag, mut writers) = (snapshots::tag(operation), BTreeMap::new());
        for disk in disks {
            let (volume, driver) = (place.volume(disk)?, self.driver(disk)?);
            if is_new && driver.exists(&volume).await? {
                return Err(DisksError::Exists(volume));
            }
            let next = FileKind::Next.path(&volume, &tag);
            if is_live {
                let layer = FileKind::Layer.path(&volume, &tag);
                self.context
                    .qemu_img
                    .create_overlay(&next, &layer, disk.size_mb << 20)
                    .await?;
                continue;
            }
            let placed = place.0.with_image_files(&disk.location, &next, &[]);
            writers.insert(disk.name.to_string(), driver.create_writer(disk, &placed).await?);
        }
        Ok(StagedDisks {
            disks: self.clone(),
            vm,
            spec: spec.clone(),
            pools,
            tag,
            writers,
            unchecked_bytes: 0,
        })
    }

    /// Stages empty overlays on the layers of a snapshot. Returns what the snapshot does not have.
    pub async fn stage_revert(
        &self,
        vm: VmId,
        operation: OperationId,
        snapshot: &Snapshot,
    ) -> Result<Vec<String>, DisksError> {
        let lock = self.context.vm_locks.lock(vm).await;
        let spec = self.spec(vm)?;
        let place = self.vm_paths(vm, &spec).await?;
        let (parts, newer): (Vec<&Disk>, Vec<&Disk>) =
            own_disks(&spec).partition(|disk| is_in_snapshot(disk, snapshot));
        for disk in parts {
            let seal = self.find_seal(vm, &place, disk, snapshot.operation).await?;
            self.driver(disk)?.stage_seal(&seal, &snapshots::tag(operation)).await?;
        }
        let mut missing: Vec<_> = newer.into_iter().map(|disk| format!("disk {}", disk.name)).collect();
        match self
            .firmware_snapshot(vm, &spec, snapshots::tag(snapshot.operation))
            .await?
        {
            Some(state) => self.stage_firmware(vm, &spec, snapshots::tag(operation), state).await?,
            None => missing.extend(spec.has_firmware_state().then(|| "the UEFI and TPM state".to_owned())),
        }
        drop(lock);
        self.flatten_staged(vm, &spec, operation).await.map(|()| missing)
    }

    /// It may copy whole disks, so the caller must not hold the VM's lock: a restart after a crash would wait for it.
    async fn flatten_staged(&self, vm: VmId, spec: &VmSpec, operation: OperationId) -> Result<(), DisksError> {
        for pool in spec.own_pools() {
            let driver = self.context.drivers().for_pool(&pool)?;
            driver.flatten_staged(vm, &snapshots::tag(operation)).await?;
        }
        Ok(())
    }

    /// The pools in which this host finds the volumes that an operation has replaced.
    pub(super) async fn pools_with_replaced(
        &self,
        vm: VmId,
        spec: &VmSpec,
        operation: OperationId,
    ) -> Result<Vec<Box<dyn PoolDriver>>, DisksError> {
        let mut found = Vec::new();
        for pool in spec.own_pools() {
            let driver = self.context.drivers().for_pool(&pool)?;
            if driver.has_replaced(vm, &snapshots::tag(operation)).await? {
                found.push(driver);
            }
        }
        Ok(found)
    }

    /// Prepares the files that the last restore or revert has replaced.
    pub async fn stage_undo(&self, vm: VmId, operation: OperationId, undone: &ReplacedDisks) -> Result<(), DisksError> {
        let lock = self.context.vm_locks.lock(vm).await;
        let (spec, here) = self.with_view(|view| (vm_spec(view, vm), view.host_name(self.host)));
        let spec = spec?;
        self.vm_paths(vm, &spec).await?;
        let (kept, tag) = (
            self.pools_with_replaced(vm, &spec, undone.operation).await?,
            snapshots::tag(operation),
        );
        if kept.is_empty() {
            if let Some(host) = undone.host.filter(|host| *host != self.host) {
                return Err(DisksError::ReplacedElsewhere(
                    self.with_view(|view| view.host_name(host)),
                ));
            }
            let disk = own_disks(&spec)
                .next()
                .map(|disk| disk.name.to_string())
                .unwrap_or_default();
            return Err(DisksError::NoLayer { here, disk });
        }
        let replaced_by = snapshots::tag(undone.operation);
        for driver in kept {
            driver.stage_replaced(vm, &replaced_by, &tag).await?;
        }
        // In a directory, the firmware state is among the replaced files.
        if let Some(firmware) = self.context.ceph_firmware(vm, &spec)
            && let Some(state) = firmware.read_snapshot(&replaced_by).await?
        {
            firmware.stage(&tag, state).await?;
        }
        drop(lock);
        self.flatten_staged(vm, &spec, operation).await
    }

    /// Renames the files of a committed replacement into place, if the VM has one and is placed here.
    pub async fn finish_replacement(&self, vm: VmId) -> Result<(), DisksError> {
        let _lock = self.context.vm_locks.lock(vm).await;
        self.sync_cache().await?;
        let Some(operation) = self.with_view(|view| pending_rename(view, vm, self.host)) else {
            return Ok(());
        };
        let spec = self.spec(vm)?;
        self.vm_paths(vm, &spec).await?;
        self.context.fence_old_writers(vm, spec.own_pools()).await?;
        let tag = snapshots::tag(operation);
        for pool in spec.own_pools() {
            self.context.drivers().for_pool(&pool)?.replace(vm, &tag).await?;
        }
        if let Some(firmware) = self.context.ceph_firmware(vm, &spec) {
            firmware.replace(&tag).await?;
        }
        let place = self.vm_paths(vm, &spec).await?;
        for disk in own_disks(&spec).filter(|disk| place.has_layers(disk)) {
            if place.0.restoring.contains(&disk.location) {
                // The replaced disks have their own links.
                place
                    .run_io(disk, |volume| layers::remove_siblings(volume, &[FileKind::Layer]))
                    .await?;
            } else if tokio::fs::try_exists(place.volume(disk)?).await? {
                place.remove_unused(disk, &self.trusted_seals(vm)).await?;
            }
        }
        let is_same = |view: &ClusterView| pending_rename(view, vm, self.host) == Some(operation);
        self.commit_change(|view| {
            Ok(snapshots::edit_restore_points(view, vm, |points| points.replacing = None).filter(|_| is_same(view)))
        })
        .await
    }

    /// Removes the files of operations that have ended without a commit, and replaced files that are no longer kept.
    /// It leaves a pool that has a caretaker to that host, and the files of another cluster alone.
    pub async fn remove_stale_files(&self) {
        for (pool, place) in self.context.pools().locations() {
            let is_left_to_another = |view: &ClusterView| {
                view.pool_capabilities(&pool).has_caretaker && !is_caretaker(view, &pool, self.host)
            };
            if self.with_view(is_left_to_another) {
                continue;
            }
            let swept = async {
                self.context.storage.space(&place).await.map_err(StorageError::from)?;
                let driver = self.context.drivers().for_pool(&pool)?;
                let mut staged = driver.list_staged().await?;
                if !staged.is_empty() {
                    // After listing the files: an operation is stored before it creates a file.
                    self.sync_cache().await?;
                    let needed = self.with_view(snapshots::needed_tags);
                    // A value that cannot be read may name any of them.
                    let knows_all = self.context.cache.unreadable_count() == 0;
                    staged.retain(|(path, tag)| {
                        let name = path.file_name().unwrap_or_default().to_string_lossy();
                        knows_all
                            && !needed.contains(tag)
                            && !self.with_view(|view| may_be_foreign(view, &pool, &name, tag))
                    });
                }
                for (path, _) in staged {
                    driver.remove_staged(&path).await?;
                }
                Ok::<_, DisksError>(())
            };
            if let Err(error) = swept.await {
                tracing::debug!(error = %error_chain(&error), "cleanup of finished operations postponed");
            }
        }
    }
}

impl StagedDisks {
    pub async fn write(&mut self, disk: &str, start: u64, data: &[u8]) -> Result<(), DisksError> {
        self.unchecked_bytes += data.len();
        if self.unchecked_bytes >= SPACE_CHECK_BYTES {
            self.unchecked_bytes = 0;
            self.disks.check_space(&self.pools, 0).await?;
        }
        let Some(writer) = self.writers.get_mut(disk) else {
            return Err(DisksError::NoDisk(disk.to_owned()));
        };
        Ok(writer.write(start, data).await?)
    }

    /// Returns once everything is on the storage. Of `files`, it takes the firmware state.
    pub async fn finish(self, files: BTreeMap<String, Vec<u8>>) -> Result<(), DisksError> {
        for writer in self.writers.into_values() {
            writer.finish().await?;
        }
        self.disks.stage_firmware(self.vm, &self.spec, self.tag, files).await
    }
}
