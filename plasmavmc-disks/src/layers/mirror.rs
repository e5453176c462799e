//! Moves disks into or out of Ceph, which cannot take layers. Their content is copied instead.
//!
//! ```text
//!   running   QEMU mirrors OLD to NEW.next-TAGr --> commit --> pause, switch, rename to NEW, resume --> OLD is removed
//!   stopped   OLD is copied to NEW.next-TAGr, which becomes NEW.next-TAG --> commit --> rename to NEW --> the same
//! ```
//! Until NEW exists, OLD has all writes. So after any failure, the copy can begin again.
//!
//! Must never: resume a guest that has switched to a volume that does not have its final name.

use std::path::PathBuf;
use std::time::Duration;

use plasmavmc_core::snapshots;
use plasmavmc_core::snapshots::disk_move::moved_disk;
use plasmavmc_kvm::argv::{VmResources, VolumeLayer, disk_node_options};
use plasmavmc_kvm::machine::{HotplugCommand, Machine};
use plasmavmc_kvm::mirror::{DiskMirror, MirrorState};
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::{Disk, OperationId, VmId};
use tokio::time::{Instant, sleep};

use super::disk_move::DiskMover;
use super::pacer::Pacer;
use super::{DiskManager, DisksError, own_disks};
use crate::pools::driver::{PoolDriver, image_name, staged_path};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// QEMU may spend this long on zeros, which it does not count as progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(1800);

/// The tag of a copy that is not complete, or that QEMU keeps up to date.
pub(super) fn partial_tag(job: OperationId) -> String {
    snapshots::replica_tag(job)
}

impl DiskManager {
    /// Whether QEMU may still mirror disks for a move that has ended.
    pub(super) fn has_abandoned_mirror(&self, vm: VmId) -> bool {
        self.machine(vm).is_some_and(|machine| machine.is_mirroring())
            && self.with_view(|view| view.vms.get(&vm).is_none_or(|vm| vm.disk_move().is_none()))
    }

    pub(super) async fn close_abandoned_mirror(&self, vm: VmId) -> Result<(), DisksError> {
        let Some(machine) = self.machine(vm).filter(|_| self.has_abandoned_mirror(vm)) else {
            return Ok(());
        };
        let (qmp, devices) = machine.borrow_monitor().await?;
        self.sync_cache().await?;
        if self.has_abandoned_mirror(vm) {
            let spec = std::sync::Arc::clone(&machine.state().borrow().spec);
            for disk in own_disks(&spec) {
                let (qmp, disk) = (qmp.clone(), disk.clone());
                DiskMirror { qmp, disk }.close().await?;
            }
            machine.set_mirroring(false)?;
            drop(devices);
            self.sweep_pools(true).await;
        }
        Ok(())
    }
}

/// One disk of a move.
struct Target {
    disk: Disk,
    driver: Box<dyn PoolDriver>,
    volume: PathBuf,
    partial: PathBuf,
}

impl DiskMover<'_> {
    fn target(&self, source: &Disk) -> Result<Target, DisksError> {
        let (disk, volume) = (moved_disk(source, &self.record.pool), self.new_volume(source)?);
        Ok(Target {
            driver: self.disks.driver(&disk)?,
            partial: staged_path(&volume, &partial_tag(self.record.job)),
            disk,
            volume,
        })
    }

    /// The resources in which the new disk has this path.
    async fn resources_at(&self, target: &Target, path: &std::path::Path) -> Result<VmResources, DisksError> {
        use std::os::unix::fs::MetadataExt;
        let mut layers = Vec::new();
        if self.paths.has_layers(&target.disk) {
            let inode = tokio::fs::metadata(path).await?.ino();
            layers.push(VolumeLayer {
                path: path.to_owned(),
                inode,
            });
        }
        Ok(self.paths.0.with_image_files(&target.disk.location, path, &layers))
    }

    /// Checks what only this host can know, and returns how many bytes there are to copy.
    pub async fn check_mirrors(&self) -> Result<u64, DisksError> {
        let mut bytes = 0;
        for source in &self.record.sources {
            let target = self.target(source)?;
            if target.driver.exists(&target.volume).await? {
                return Err(DisksError::Exists(target.volume));
            }
            let volumes = self.disks.driver(source)?.list().await?;
            let own = volumes
                .iter()
                .find(|it| it.vm == self.vm && it.aside_name.is_none() && it.volume.matches_location(&source.location));
            bytes += own.map_or(0, |it| it.used_bytes.min(source.size_mb << 20));
        }
        if let Some(machine) = self.disks.adopted_machine(self.vm)? {
            self.check_machine(&machine).await?;
        }
        self.check_space(bytes).await?;
        self.verify_sources().await.map(|()| bytes)
    }

    /// Returns once the copies are complete: those of a running VM, or else of one that cannot start.
    pub async fn copy_content(&self) -> Result<(), DisksError> {
        let machine = self.disks.adopted_machine(self.vm)?;
        for source in &self.record.sources {
            let target = self.target(source)?;
            match &machine {
                Some(machine) => self.mirror(machine, &target).await?,
                None => self.copy_offline(source, &target).await?,
            }
        }
        Ok(())
    }

    async fn copy_offline(&self, source: &Disk, target: &Target) -> Result<(), DisksError> {
        let complete = staged_path(&target.volume, &self.tag);
        if target.driver.exists(&complete).await? {
            return Ok(());
        }
        let pools = source.own_volume().map(|volume| volume.pool).into_iter();
        self.disks
            .context
            .fence_old_writers(self.vm, pools.chain([self.record.pool.clone()]).collect())
            .await?;
        target.driver.remove_staged(&target.partial).await?;
        let resources = self
            .paths
            .0
            .with_image_files(&target.disk.location, &target.partial, &[]);
        let mut writer = target.driver.create_writer(&target.disk, &resources).await?;
        let mut reader = self.disks.driver(source)?.open_reader(source, &self.paths.0).await?;
        let mut pacer = Pacer::new(self.disks);
        while let Some((start, block)) = reader.next_block().await? {
            self.check_space(0).await?;
            writer.write(start, &block).await?;
            (self.on_progress)(block.len());
            pacer.pace().await;
        }
        writer.finish().await?;
        Ok(target.driver.rename(&target.partial, &complete).await?)
    }

    async fn monitor(machine: &Machine, target: &Target) -> Result<DiskMirror, DisksError> {
        // No other change of the disk is admitted during the move, so this keeps no lock.
        let (qmp, _) = machine.borrow_monitor().await?;
        Ok(DiskMirror {
            qmp,
            disk: target.disk.clone(),
        })
    }

    /// Starts the mirror job unless it runs, and waits until it is ready.
    async fn mirror(&self, machine: &Machine, target: &Target) -> Result<(), DisksError> {
        let job = Self::monitor(machine, target).await?;
        if job.state().await? == MirrorState::Absent || !target.driver.exists(&target.partial).await? {
            self.start_mirror(machine, &job, target).await?;
        }
        let (mut done_bytes, mut advanced_at) = (0, Instant::now());
        loop {
            match job.state().await? {
                MirrorState::Ready => return Ok(()),
                MirrorState::Copying(bytes) if bytes > done_bytes => {
                    (self.on_progress)((bytes - done_bytes) as usize);
                    (done_bytes, advanced_at) = (bytes, Instant::now());
                }
                MirrorState::Copying(_) if advanced_at.elapsed() < STALL_TIMEOUT => {}
                _ => return Err(DisksError::Unmovable("the copy has stopped. Try again".to_owned())),
            }
            self.check_space(0).await?;
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn start_mirror(&self, machine: &Machine, job: &DiskMirror, target: &Target) -> Result<(), DisksError> {
        let (qmp, _devices) = machine.borrow_monitor().await?;
        machine.set_mirroring(true)?;
        job.close().await?;
        target.driver.remove_staged(&target.partial).await?;
        let resources = self
            .paths
            .0
            .with_image_files(&target.disk.location, &target.partial, &[]);
        // QEMU writes every byte, so Ceph needs no clone. In a directory, the header has to name the image.
        let mut empty = target.disk.clone();
        empty.backing.retain(|_| self.paths.has_layers(&target.disk));
        target.driver.create("disk", &empty, &resources).await?;
        let resources = self.resources_at(target, &target.partial).await?;
        machine.open_volume(&qmp, &target.disk, &resources).await?;
        let image = target
            .disk
            .own_volume()
            .map(|volume| (image_name(&target.partial).to_owned(), volume));
        self.disks
            .context
            .register_images(machine, image.into_iter().collect())
            .await?;
        let options = disk_node_options(&target.disk, &resources)?;
        Ok(job.start(options["file"].as_str().unwrap_or_default()).await?)
    }

    /// Completes a committed move.
    pub(super) async fn complete_mirrors(&self) -> Result<(), DisksError> {
        let machine = self.disks.adopted_machine(self.vm)?;
        for source in &self.record.sources {
            let target = self.target(source)?;
            let has_moved = target.driver.exists(&target.volume).await?;
            if let Some(machine) = &machine {
                self.switch(machine, &target, has_moved).await?;
            } else if !has_moved {
                self.copy_offline(source, &target).await?;
                self.move_firmware().await?;
                target
                    .driver
                    .rename(&staged_path(&target.volume, &self.tag), &target.volume)
                    .await?;
            }
        }
        if let Some(machine) = &machine {
            machine.set_mirroring(false)?;
        }
        let removed = async {
            if let Some(firmware) = self
                .old_spec()
                .and_then(|old| self.disks.context.ceph_firmware(self.vm, &old))
            {
                firmware.remove().await?;
            }
            self.remove_old_files().await
        };
        // The volume list shows what stays.
        if let Err(error) = removed.await {
            tracing::warn!(vm = %self.vm, error = %error_chain(&error), "cannot remove the old volumes of moved disks");
        }
        Ok(())
    }

    async fn switch(&self, machine: &Machine, target: &Target, has_moved: bool) -> Result<(), DisksError> {
        let job = Self::monitor(machine, target).await?;
        let options = async || {
            Ok::<_, DisksError>(disk_node_options(
                &target.disk,
                &self.resources_at(target, &target.partial).await?,
            )?)
        };
        let has_switched = async || {
            let node = options().await?["file"].take();
            Ok::<_, DisksError>(job.has_switched_to(node.as_str().unwrap_or_default()).await?)
        };
        if !has_moved {
            if !target.driver.exists(&target.partial).await? || !has_switched().await? {
                // An earlier attempt may have left the guest paused.
                machine.resume_after_switch(&job.qmp).await?;
                self.mirror(machine, target).await?;
                let options = options().await?;
                machine.pause_for_switch(&job.qmp).await?;
                if let Err(error) = job.switch(&options).await
                    && !has_switched().await?
                {
                    machine.resume_after_switch(&job.qmp).await?;
                    return Err(error.into());
                }
            }
            target.driver.rename(&target.partial, &target.volume).await?;
        }
        machine.resume_after_switch(&job.qmp).await?;
        job.close().await?;
        let (disk, images) = (target.disk.clone(), self.paths.0.images.clone());
        Ok(machine
            .change_devices(HotplugCommand::RecordMovedDisk { disk, images })
            .await?)
    }

    /// The specification before the move, if the first disk moves, and the firmware state with it.
    fn old_spec(&self) -> Option<plasmavmc_types::VmSpec> {
        let spec = self.disks.spec(self.vm).ok()?;
        let first = self
            .record
            .sources
            .iter()
            .find(|disk| Some(&disk.name) == own_disks(&spec).next().map(|it| &it.name))?;
        spec.edit(|fields| {
            fields
                .disks
                .iter_mut()
                .filter(|disk| disk.name == first.name)
                .for_each(|disk| disk.clone_from(first))
        })
        .ok()
    }

    async fn move_firmware(&self) -> Result<(), DisksError> {
        let context = &self.disks.context;
        if let Some(firmware) = self.old_spec().and_then(|old| context.ceph_firmware(self.vm, &old)) {
            firmware.load().await?;
        }
        self.copy_firmware(&self.record.pool).await?;
        if let Some(firmware) = self.old_spec().and(context.ceph_firmware_of(self.vm)) {
            firmware.save().await?;
        }
        Ok(())
    }
}
