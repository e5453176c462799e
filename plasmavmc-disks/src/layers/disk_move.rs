//! Copies the files of disks to another pool. [`plasmavmc_core::disks::moving`] decides the steps.
//!
//! ```text
//!   before the commit   OLD.layer-*  are copied to  NEW.next-TAG.layer-*;  NEW.next-TAG is an empty overlay
//!   afterwards          QEMU writes to NEW  -->  OLD is copied to NEW.layer-TAG  -->  QEMU reads that  -->  OLD is removed
//! ```
//! NEW on top of OLD has all writes, whether QEMU has switched or not. So it may die at any time, and is never paused.
//!
//! Into or out of Ceph, the content of a stopped VM is staged and put in place as in a restore.
//!
//! Must never: copy a file that QEMU writes; remove an old file before all copies are flushed.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::content::{BLOCK_BYTES, is_zero};
use plasmavmc_core::disks::moving::{self, CompletionFacts, CompletionStep, MovedDisk, OldFiles};
use plasmavmc_core::snapshots;
use plasmavmc_core::snapshots::disk_move::{self, moved_disk};
use plasmavmc_core::snapshots::tree::{ACTIVE, LayerTree};
use plasmavmc_kvm::images::layers::{self, MAX_LAYERS};
use plasmavmc_kvm::images::{backing_name, check_unused, size_for_display};
use plasmavmc_kvm::layers::{LayerChain, LayerError, blocking_io};
use plasmavmc_kvm::machine::{HotplugCommand, Machine};
use plasmavmc_kvm::pool_fs;
use plasmavmc_kvm::refused::PreflightError;
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::{Disk, DiskMove, DiskMovePhase, FileKind, PoolName, VmId, VmSpec, Volume};
use rustix::fs::OFlags;

use super::checksums::SealedLayers;
use super::pacer::Pacer;
use super::verify::{VerifiedReader, Verifier};
use super::{DiskManager, DisksError, VmPaths, layered_disks, open_chains};
use crate::context::StorageError;
use crate::firmware::FirmwareFiles;

/// After so many bytes, a copy is flushed and the free space is checked.
const FLUSH_BYTES: u64 = 64 << 20;
const HOLE_BYTES: usize = 4096;
/// What the tables of a layer may take, besides a hundredth of its data.
const LAYER_METADATA_MB: u64 = 8;

/// The files of one move.
pub struct DiskMover<'a> {
    disks: &'a DiskManager,
    vm: VmId,
    record: &'a DiskMove,
    tag: String,
    copies_content: bool,
    /// Of both the old and the new disks.
    paths: VmPaths,
    /// The pools that the firmware state leaves.
    firmware_pools: BTreeSet<PoolName>,
    on_progress: &'a (dyn Fn(usize) + Sync),
}

impl DiskManager {
    /// Completes a committed move. This can be repeated.
    pub(super) async fn finish_disk_move(&self, vm: VmId) -> Result<(), DisksError> {
        self.sync_cache().await?;
        let Some(record) = self.with_view(|view| moving::pending(view, vm, self.host).cloned()) else {
            return Ok(());
        };
        let completed = async {
            let mover = DiskMover::new(self, (vm, &self.spec(vm)?), &record, &|_| ()).await?;
            mover.complete().await
        };
        let Err(error) = completed.await else { return Ok(()) };
        let problem = error_chain(&error);
        self.commit_change(|view| Ok(moving::note_problem(view, vm, self.host, &problem)))
            .await?;
        Err(error)
    }
}

impl<'a> DiskMover<'a> {
    pub async fn new(
        disks: &'a DiskManager,
        (vm, moved): (VmId, &VmSpec),
        record: &'a DiskMove,
        on_progress: &'a (dyn Fn(usize) + Sync),
    ) -> Result<Self, DisksError> {
        let sources = moved.edit(|fields| {
            fields.disks.clone_from(&record.sources);
            fields.boot_order.clear();
        });
        let mut paths = disks.vm_paths(vm, moved).await?;
        paths
            .0
            .images
            .extend(disks.vm_paths(vm, &sources.map_err(io::Error::other)?).await?.0.images);
        Ok(Self {
            disks,
            vm,
            record,
            tag: snapshots::tag(record.operation),
            copies_content: disks.with_view(|view| disk_move::copies_content(view, record)),
            paths,
            firmware_pools: disk_move::firmware_pools(record, moved),
            on_progress,
        })
    }

    fn new_volume(&self, source: &Disk) -> Result<PathBuf, PreflightError> {
        self.paths.volume(&moved_disk(source, &self.record.pool))
    }

    fn new_file(&self, source: &Disk, kind: FileKind) -> Result<PathBuf, PreflightError> {
        Ok(kind.path(&self.new_volume(source)?, &self.tag))
    }

    async fn check_space(&self, bytes: u64) -> Result<(), DisksError> {
        self.disks.check_space(&[self.record.pool.clone()].into(), bytes).await
    }

    fn old_firmware(&self) -> Option<FirmwareFiles> {
        FirmwareFiles::new(self.disks.context.pools(), self.vm, self.firmware_pools.clone())
    }

    async fn exists(&self, disk: &Disk) -> Result<bool, DisksError> {
        Ok(self.disks.driver(disk)?.exists(&self.paths.volume(disk)?).await?)
    }

    /// Checks what only this host can know, and returns how many bytes are left to copy, and are not sealed.
    pub async fn check(&self) -> Result<(u64, u64), DisksError> {
        // Ends a merge that has begun before the move, and waits for a start that has begun.
        let lock = self.disks.context.vm_locks.lock(self.vm).await;
        let (mut left_bytes, mut unsealed_bytes) = (0, 0);
        for source in &self.record.sources {
            if self.exists(&moved_disk(source, &self.record.pool)).await? {
                let why = format!(
                    "{} exists. Delete that volume first",
                    self.new_volume(source)?.display()
                );
                return Err(DisksError::Unmovable(why));
            }
            if !self.copies_content {
                left_bytes += self.check_layers(source).await?;
                unsealed_bytes += self.paths.run_io(source, Path::metadata).await?.blocks() * 512;
            }
        }
        if let Some(machine) = self.disks.adopted_machine(self.vm)? {
            self.check_machine(&machine).await?;
            let (qmp, _devices) = machine.borrow_monitor().await?;
            for chain in open_chains(&machine, &qmp, &self.paths, &self.record.sources)? {
                chain.recover().await?;
            }
        }
        drop(lock);
        let pools = Arc::clone(&self.disks.context.pools);
        let pool = self.record.pool.clone();
        blocking_io(move || Ok(pools.ensure_id(&pool)))
            .await?
            .map_err(StorageError::from)?;
        self.check_space(left_bytes).await?;
        Ok((left_bytes, unsealed_bytes))
    }

    /// Returns how many bytes are left to copy.
    async fn check_layers(&self, source: &Disk) -> Result<u64, DisksError> {
        let chain = self.paths.layers(source).await?;
        let lowest = chain
            .last()
            .filter(|_| chain.len() + 1 < MAX_LAYERS)
            .ok_or_else(|| LayerError::TooManyLayers(source.name.clone()))?
            .path
            .clone();
        let has_pool_image = source.backing.iter().any(|image| image.location.is_volume());
        if blocking_io(move || backing_name(&lowest))
            .await?
            .is_some_and(|name| name.contains('/') == has_pool_image)
        {
            return Err(DisksError::Unmovable(format!(
                "the image of disk {} is in another pool. Clone the VM first",
                source.name
            )));
        }
        self.checked_size(source).await?;
        let staged = self.new_file(source, FileKind::Next)?;
        let left = move |old: &Path| Ok(layers::used_bytes(old)?.saturating_sub(layers::sibling_bytes(&staged)));
        self.paths.run_io(source, left).await
    }

    async fn checked_size(&self, source: &Disk) -> Result<u64, DisksError> {
        check_size(source, self.paths.run_io(source, size_for_display).await?)
    }

    /// Checks that QEMU has the disks as they are stored, and no firmware state beside them.
    async fn check_machine(&self, machine: &Machine) -> Result<(), DisksError> {
        if self.copies_content {
            return Err(DisksError::VmInTransition);
        }
        if let Some(files) = self.old_firmware()
            && !files.run_io(FirmwareFiles::read).await?.is_empty()
        {
            return Err(DisksError::Unmovable(disk_move::FIRMWARE_IS_OPEN.to_owned()));
        }
        let open = Arc::clone(&machine.state().borrow().spec);
        if !self.record.sources.iter().all(|source| open.disks.contains(source)) {
            let why = "they have pending changes. Restart the VM first";
            return Err(DisksError::Unmovable(why.to_owned()));
        }
        Ok(())
    }

    /// Copies the layers that are sealed now.
    pub async fn stage_layers(&self) -> Result<(), DisksError> {
        for source in &self.record.sources {
            let tree = self.disks.settled_tree(self.vm, &self.paths, source).await?;
            self.copy_layers(source, tree, &self.new_file(source, FileKind::Next)?)
                .await?;
        }
        Ok(())
    }

    /// Creates the files that the guest writes after the move.
    pub async fn stage_overlays(&self) -> Result<(), DisksError> {
        for source in &self.record.sources {
            let staged = self.new_file(source, FileKind::Next)?;
            // A start may have grown the disk since the last call.
            pool_fs::run(staged.clone(), |staged| layers::remove_if_exists(&staged)).await?;
            let size_bytes = self.checked_size(source).await?;
            self.disks
                .context
                .qemu_img
                .create_overlay(&staged, &self.new_file(source, FileKind::Layer)?, size_bytes)
                .await?;
            if source.cache.is_direct() {
                let flags = OFlags::RDONLY | OFlags::DIRECT;
                let opened = pool_fs::run(staged, move |staged| pool_fs::open_with(staged, flags, 0)).await;
                opened.map_err(|_| {
                    DisksError::Unmovable(format!(
                        "the pool lacks direct I/O. Set the cache of disk {} to writeback",
                        source.name
                    ))
                })?;
            }
        }
        Ok(())
    }

    /// Compares the copied layers with the checksums, or those whose content is about to be copied. A read alone does
    /// not notice data that a damaged layer no longer maps.
    pub async fn verify(&self) -> Result<(), DisksError> {
        for source in self.record.sources.iter().filter(|disk| self.paths.has_layers(disk)) {
            let volume = match self.copies_content {
                true => self.paths.volume(source)?,
                false => self.new_file(source, FileKind::Next)?,
            };
            let paths = VmPaths(self.paths.0.with_image_files(&source.location, &volume, &[]));
            let sealed = SealedLayers::new(self.disks, self.vm, &paths, source).await?;
            if !sealed.are_intact(self.on_progress).await? {
                self.disks.request_scrub(self.vm).await?;
                return Err(DisksError::Damaged(format!(
                    "disk {} or its copy is damaged on host {}. Scrub the VM, and try again",
                    source.name,
                    self.disks.with_view(|view| view.host_name(self.disks.host))
                )));
            }
        }
        Ok(())
    }

    /// Stages the content and the firmware state of a VM that cannot start. `on_size` gets the bytes to copy.
    pub async fn copy_content(&self, moved: &VmSpec, on_size: impl FnOnce(u64) + Send) -> Result<(), DisksError> {
        let (disks, vm, spec) = (self.disks, self.vm, self.disks.spec(self.vm)?);
        disks.require_intact_images(&self.record.sources).await?;
        disks.context.fence_old_writers(vm, spec.own_pools()).await?;
        // A resync may seal the disks, which renames their files.
        let lock = disks.context.vm_locks.lock(vm).await;
        let mut readers = Vec::new();
        for source in &self.record.sources {
            let chain = match self.paths.has_layers(source) {
                true => self.paths.layers(source).await?,
                false => Vec::new(),
            };
            let verifier = Verifier::new(disks, vm, &self.paths, source, &chain).await?;
            let reader = disks.driver(source)?.open_reader(source, &self.paths.0).await?;
            readers.push((source.name.clone(), VerifiedReader { reader, verifier }));
        }
        drop(lock);
        let bytes: u64 = readers.iter().map(|(_, reader)| reader.remaining_bytes()).sum();
        on_size(bytes);
        let firmware = disks.firmware_state(vm, &spec).await?;
        let is_moved = |disk: &Disk| self.record.sources.iter().any(|it| it.name == disk.name);
        let mut staged = disks
            .stage_empty_disks((vm, moved), self.record.operation, is_moved, bytes, false)
            .await?;
        let mut pacer = Pacer::new(disks);
        for (name, mut reader) in readers {
            while let Some((start, block)) = reader.next_block().await? {
                staged.write(name.as_str(), start, &block).await?;
                (self.on_progress)(block.len());
                pacer.pace().await;
            }
        }
        staged.finish(firmware).await
    }

    async fn complete(&self) -> Result<(), DisksError> {
        let (disks, vm, sources) = (self.disks, self.vm, &self.record.sources);
        let mut last = None;
        loop {
            let mut facts = CompletionFacts {
                disks: Vec::new(),
                has_tried_removal: last == Some(CompletionStep::RemoveOld),
            };
            for source in sources {
                facts.disks.push(self.observe(source).await?);
            }
            let Some(step) = disks.with_view(|view| moving::next_completion(view, vm, disks.host, &facts)) else {
                return Ok(());
            };
            // A step that has had no effect is retried later, like one that has failed.
            if last.replace(step) == Some(step) {
                return Err(DisksError::VmInTransition);
            }
            match step {
                CompletionStep::Rename => disks.finish_replacement(vm).await?,
                CompletionStep::Switch(index) => self.open_chain(&sources[index]).await?.switch_to_volume().await?,
                CompletionStep::CopyRest(index) => self.copy_rest(&sources[index]).await?,
                CompletionStep::Attach(index) => self.attach(&sources[index]).await?,
                CompletionStep::Missing(index) => {
                    let why = format!(
                        "the copy of disk {} is gone. Its old volume is kept",
                        sources[index].name
                    );
                    return Err(DisksError::Unmovable(why));
                }
                CompletionStep::RemoveOld => {
                    let has_tables = self.move_tables().await;
                    // The operation and the volume list show what stays.
                    if let Err(error) = self.remove_old_files().await.and(has_tables) {
                        tracing::warn!(%vm, error = %error_chain(&error), "cannot remove the old files of moved disks");
                    }
                }
                CompletionStep::Finish => {
                    return disks
                        .commit_change(|view| Ok(moving::finish(view, vm, disks.host)))
                        .await;
                }
            }
        }
    }

    async fn observe(&self, source: &Disk) -> Result<MovedDisk, DisksError> {
        let (moved, last) = (
            moved_disk(source, &self.record.pool),
            self.new_file(source, FileKind::Layer)?,
        );
        let is_renamed = self.exists(&moved).await?;
        let machine = self.disks.adopted_machine(self.vm)?;
        let open = machine.map(|machine| Arc::clone(&machine.state().borrow().spec));
        let old_files = if open.is_none_or(|spec| spec.disks.iter().any(|it| it.location == moved.location)) {
            OldFiles::Closed
        } else if is_renamed && self.open_chain(source).await?.is_writing_volume().await? {
            OldFiles::Read
        } else {
            OldFiles::Written
        };
        let has_last_layer = !self.copies_content && tokio::fs::try_exists(&last).await?;
        if has_last_layer {
            // Whoever has renamed it may have died before the name was flushed.
            blocking_io(move || layers::sync_parent(&last)).await?;
            self.paths.layers(&moved).await?;
        }
        let is_copied = has_last_layer || self.copies_content && is_renamed;
        Ok(MovedDisk { old_files, is_copied })
    }

    async fn copy_rest(&self, source: &Disk) -> Result<(), DisksError> {
        let (old, volume) = (self.paths.volume(source)?, self.new_volume(source)?);
        if self.disks.adopted_machine(self.vm)?.is_none() {
            let unused = check_unused(&old).await;
            unused.map_err(|reason| PreflightError::new("disk", reason))?;
        }
        let new_firmware = FirmwareFiles::new(self.disks.context.pools(), self.vm, [self.record.pool.clone()]);
        if let Some((from, to)) = self.old_firmware().zip(new_firmware) {
            from.run_io(move |from| from.copy_to(&to)).await?;
        }
        self.copy_layers(source, self.paths.tree(source).await?, &volume)
            .await?;
        self.copy_layer(source, old, &volume, &self.tag).await
    }

    async fn attach(&self, source: &Disk) -> Result<(), DisksError> {
        self.open_chain(source).await?.attach_sealed_layers().await?;
        let (disk, images) = (moved_disk(source, &self.record.pool), self.paths.0.images.clone());
        let machine = self.machine()?;
        Ok(machine
            .change_devices(HotplugCommand::RecordMovedDisk { disk, images })
            .await?)
    }

    async fn move_tables(&self) -> Result<(), DisksError> {
        let (disks, spec) = (self.disks, self.disks.spec(self.vm)?);
        let mut moves = Vec::new();
        for disk in layered_disks(&spec)
            .into_iter()
            .filter(|disk| self.paths.has_layers(disk))
        {
            let old = self
                .record
                .sources
                .iter()
                .find(|it| it.name == disk.name)
                .unwrap_or(disk);
            moves.push((disk, SealedLayers::new(disks, self.vm, &self.paths, old).await?));
        }
        // The directory in a pool of the VM's own is preferred to one in a pool that it has left.
        let current = disks.replica_meta_dir(self.vm, &spec).await?;
        let is_there = |disk: &Disk| self.paths.volume(disk).is_ok_and(|it| it.parent() == current.parent());
        if let Some((disk, _)) = moves.first().filter(|_| !spec.disks.iter().any(is_there)) {
            let name = FileKind::ReplicaMeta.name(self.vm, "");
            self.paths
                .run_io(disk, move |volume| {
                    pool_fs::create_dir_all(&volume.with_file_name(name), 0o777)
                })
                .await?;
        }
        for (disk, old) in moves {
            SealedLayers::new(disks, self.vm, &self.paths, disk)
                .await?
                .take_tables(&old)
                .await?;
        }
        Ok(())
    }

    pub async fn has_old_files(&self) -> bool {
        for source in &self.record.sources {
            if self.exists(source).await.unwrap_or(true) {
                return true;
            }
        }
        false
    }

    fn machine(&self) -> Result<Machine, DisksError> {
        self.disks.adopted_machine(self.vm)?.ok_or(DisksError::VmInTransition)
    }

    /// No other change of the disk is admitted during the move, so this keeps no lock.
    async fn open_chain(&self, source: &Disk) -> Result<LayerChain, DisksError> {
        let machine = self.machine()?;
        let (qmp, _) = machine.borrow_monitor().await?;
        Ok(LayerChain {
            qmp,
            disk: moved_disk(source, &self.record.pool),
            volume: self.new_volume(source)?,
        })
    }

    async fn remove_old_files(&self) -> Result<(), DisksError> {
        for pool in &self.firmware_pools {
            if let Some(firmware) = self.disks.context.ceph_firmware_in(self.vm, vec![pool.clone()]) {
                firmware.remove().await?;
            }
        }
        if let Some(files) = self.old_firmware() {
            files.run_io(FirmwareFiles::remove).await?;
        }
        for source in &self.record.sources {
            self.disks.driver(source)?.remove(&self.paths.volume(source)?).await?;
            // It has the checksums of the disks that stay.
            let stays = |volume: Volume| {
                self.disks
                    .spec(self.vm)
                    .is_ok_and(|it| it.own_pools().contains(&volume.pool))
            };
            if source.own_volume().is_some_and(stays) {
                continue;
            }
            let vm = self.vm;
            let remove = move |old: &Path| crate::pools::remove_replica_meta_in(old.parent().unwrap_or(old), vm);
            self.paths.run_io(source, remove).await?;
        }
        Ok(())
    }

    /// Gives a volume the sealed layers of a disk. It copies whole files, so those with damaged metadata move, too.
    async fn copy_layers(&self, source: &Disk, tree: LayerTree, volume: &Path) -> Result<(), DisksError> {
        let old = self.paths.volume(source)?;
        for tag in tree.0.keys() {
            if tag != ACTIVE {
                self.copy_layer(source, FileKind::Layer.path(&old, tag), volume, tag)
                    .await?;
            }
        }
        Ok(())
    }

    /// Makes a file the layer of a volume, unless that exists. It gets its name only after it is flushed.
    async fn copy_layer(&self, source: &Disk, from: PathBuf, volume: &Path, tag: &str) -> Result<(), DisksError> {
        let (to, part) = (FileKind::Layer.path(volume, tag), FileKind::Part.path(volume, tag));
        if tokio::fs::try_exists(&to).await? {
            return Ok(());
        }
        let path = part.clone();
        let (found, files) = blocking_io(move || {
            let from = pool_fs::open(from)?;
            // After a failed flush, nothing of an earlier attempt can be trusted.
            layers::remove_if_exists(&path)?;
            Ok((from.metadata()?, Arc::new([from, pool_fs::create_new(path, 0o600)?])))
        })
        .await?;
        let (length, volume) = (found.len(), volume.to_owned());
        let copied = blocking_io(move || Ok(layers::sibling_bytes(&volume))).await?;
        let points = self.disks.with_view(|view| snapshots::restore_points(view, self.vm));
        check_length(
            source,
            copied.saturating_add(length),
            points.snapshots.len(),
            self.record.phase,
        )?;
        self.check_space(found.blocks() * 512).await?;
        let mut pacer = Pacer::new(self.disks);
        for start in (0..length).step_by(BLOCK_BYTES as usize) {
            if start % FLUSH_BYTES == 0 {
                self.check_space(0).await?;
            }
            let files = Arc::clone(&files);
            (self.on_progress)(blocking_io(move || copy_block(&files, start, length)).await?);
            if self.record.phase != DiskMovePhase::Committed {
                pacer.pace().await;
            }
        }
        Ok(blocking_io(move || layers::rename_durably(&part, &to)).await?)
    }
}

/// The pool can forge a header, and quotas count the settings. A disk may be smaller: it grows at the next start.
fn check_size(disk: &Disk, found_bytes: u64) -> Result<u64, DisksError> {
    let found_mb = found_bytes.div_ceil(1 << 20);
    if found_mb <= disk.size_mb {
        return Ok(found_bytes);
    }
    Err(DisksError::Unmovable(format!(
        "disk {} is set to {} MiB, but its file has {found_mb} MiB. Restore it, or set that size if you have enlarged \
         the file",
        disk.name, disk.size_mb
    )))
}

/// Refuses files that take far more than the layers of this disk can. The pool chooses their length and their number.
fn check_length(disk: &Disk, bytes: u64, snapshots: usize, phase: DiskMovePhase) -> Result<(), DisksError> {
    // A move that is committed cannot be given up. So it has room for what the guest has written meanwhile, and for the
    // layers of snapshots that were deleted meanwhile: nothing merges them before it has ended.
    let max_layers = match phase {
        DiskMovePhase::Committed => snapshots::MAX_SNAPSHOTS + 12,
        _ => snapshots + 8,
    };
    let layer_mb = disk.size_mb.saturating_add(disk.size_mb / 100 + LAYER_METADATA_MB);
    let found_mb = bytes >> 20;
    if found_mb <= layer_mb.saturating_mul(max_layers as u64) {
        return Ok(());
    }
    Err(DisksError::Unmovable(format!(
        "disk {} is set to {} MiB, but its files have at least {found_mb} MiB. Wait until its layers are merged, or \
         restore it",
        disk.name, disk.size_mb
    )))
}

/// Leaves holes for zeros, and returns how many bytes it has written.
fn copy_block([from, to]: &[File; 2], start: u64, length: u64) -> io::Result<usize> {
    let end = length.min(start + BLOCK_BYTES);
    let mut block = vec![0; (end - start) as usize];
    from.read_exact_at(&mut block, start)?;
    let mut written = 0;
    for (offset, data) in (start..)
        .step_by(HOLE_BYTES)
        .zip(block.chunks(HOLE_BYTES))
        .filter(|(_, data)| !is_zero(data))
    {
        to.write_all_at(data, offset)?;
        written += data.len();
    }
    if end == length || end.is_multiple_of(FLUSH_BYTES) {
        to.set_len(end)?;
        to.sync_all()?;
    }
    Ok(written)
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{DiskLocation, ShortName};

    use super::*;

    #[test]
    fn a_disk_that_is_larger_than_its_settings_is_not_moved() {
        let location = DiskLocation::File { path: "/disk".into() };
        let disk = Disk::new(ShortName::new("root").unwrap(), location, 8);
        for bytes in [4 << 20, (8 << 20) - 512, 8 << 20] {
            assert_eq!(check_size(&disk, bytes).unwrap(), bytes);
        }
        let error = check_size(&disk, (8 << 20) + 512).unwrap_err().to_string();
        assert!(error.contains("is set to 8 MiB, but its file has 9 MiB"), "{error}");
    }

    #[test]
    fn files_that_are_far_longer_than_their_disk_are_not_moved() {
        let location = DiskLocation::File { path: "/disk".into() };
        let disk = Disk::new(ShortName::new("root").unwrap(), location, 1024);
        let fits = |gib: u64, snapshots, phase| check_length(&disk, gib << 30, snapshots, phase).is_ok();
        assert!(fits(8, 0, DiskMovePhase::Copying) && !fits(9, 0, DiskMovePhase::Copying));
        assert!(fits(9, 1, DiskMovePhase::Copying));
        assert!(fits(10, 0, DiskMovePhase::Committed) && !fits(100, 0, DiskMovePhase::Committed));
        // All snapshots may be deleted after the commit.
        assert!(fits(24, snapshots::MAX_SNAPSHOTS, DiskMovePhase::Copying) && fits(25, 0, DiskMovePhase::Committed));
    }
}
