//! Makes room for a resync by deleting the replica's disks. [`plasmavmc_core::snapshots::discard`] has the rules.
//!
//! Must never: delete before the commit; delete firmware state, detached volumes, files that were moved aside, or the
//! disks that an undo needs.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::snapshots::discard::{self, ResyncSpace};
use plasmavmc_core::snapshots::restore_points;
use plasmavmc_kvm::argv::VolumeLayer;
use plasmavmc_kvm::images::layers;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::{FileKind, HostId, VmId, VmSpec};
use tokio::time::Instant;

use super::files::ReplicaFiles;
use super::{ExportRequest, KeeperError, KeeperShared};
use crate::layers::{DiskManager, DisksError, VmPaths, layered_disks};

/// The primary's part: how much of each disk a resync from nothing would send to a host. Empty if that replica has to
/// keep its data, because this host lacks a snapshot, or has failed to read its own disks.
pub(super) async fn measure_disks(
    disks: &DiskManager,
    vm: VmId,
    spec: &VmSpec,
    host: HostId,
) -> Result<BTreeMap<String, u64>, DisksError> {
    let mut by_disk = BTreeMap::new();
    let machine = disks.machines.lock().get(&vm).cloned();
    if machine.is_some_and(|machine| machine.state().borrow().has_read_error) {
        return Ok(by_disk);
    }
    let local = disks.local_snapshot_names(vm).await?;
    let trusted = disks.with_view(|view| {
        let snapshots = restore_points(view, vm).snapshots;
        let has_all = snapshots.iter().all(|it| local.contains(&it.name.to_string()));
        let set = ReplicaSet::for_vm(view, vm).filter(|_| has_all)?;
        Some(discard::remaining_seals(&set, host))
    });
    let Some(trusted) = trusted else {
        return Ok(by_disk);
    };
    let paths = disks.vm_paths(vm, spec).await?;
    for disk in layered_disks(spec) {
        // Fails if the active chain is damaged.
        paths.layers(disk).await?;
        let (volume, tree) = (paths.volume(disk)?, paths.tree(disk).await?);
        let mut bytes = 0;
        for tags in tree.whole_transfers(&trusted) {
            let mut run = Vec::new();
            for tag in tags {
                let path = layers::layer_path(&volume, &tag);
                let inode = tokio::fs::metadata(&path).await?.ino();
                run.push(VolumeLayer { path, inode });
            }
            bytes += disks.disk_tools().merged_bytes(disk, &paths.0, &run).await?;
        }
        by_disk.insert(disk.name.to_string(), bytes);
    }
    Ok(by_disk)
}

/// The replica's part, after a resync has failed that was about to write `missing` bytes to each disk. The caller holds
/// the VM's lock, and nothing has the files open.
pub(super) async fn discard_if_due(
    files: &ReplicaFiles,
    shared: &KeeperShared,
    request: &ExportRequest,
    missing: &BTreeMap<String, u64>,
) -> Result<(), KeeperError> {
    let (deps, vm) = (&files.deps, files.vm);
    if request.whole_bytes.is_empty() {
        return Ok(());
    }
    let (paths, spaces) = (VmPaths(files.placed.clone()), deps.disks.pool_spaces().await);
    let has_snapshots = deps.cache.read(|view| !restore_points(view, vm).snapshots.is_empty());
    let mut pools = BTreeMap::new();
    for disk in &files.spec.disks {
        let Some(volume) = disk.own_volume() else { continue };
        let name = disk.name.as_str();
        let (Some(space), Some(whole_bytes)) = (spaces.get(&volume.pool), request.whole_bytes.get(name)) else {
            return Ok(());
        };
        let sizes = paths.run_io(disk, unshared_sizes).await?;
        let held_bytes: u64 = sizes.iter().sum();
        let pool = pools.entry(volume.pool).or_insert(ResyncSpace {
            space: *space,
            missing_bytes: 0,
            held_bytes: 0,
            snapshot_bytes: 0,
            whole_bytes: 0,
        });
        let missing_bytes = missing.get(name).copied().unwrap_or_default();
        pool.missing_bytes = pool.missing_bytes.saturating_add(missing_bytes);
        pool.held_bytes = pool.held_bytes.saturating_add(held_bytes);
        if has_snapshots {
            // Merged layers are at least as large as the largest of them.
            let spare_bytes = held_bytes - sizes.iter().copied().max().unwrap_or_default();
            pool.snapshot_bytes = pool.snapshot_bytes.saturating_add(spare_bytes);
        }
        pool.whole_bytes = pool.whole_bytes.saturating_add(*whole_bytes);
    }
    let discarded_at = *shared.discarded_at.lock();
    let ago_ms = discarded_at.map(|at| at.elapsed().as_millis() as u64);
    let pools = Vec::from_iter(pools.into_values());
    if !discard::is_due(&pools, ago_ms) {
        return Ok(());
    }
    let due_since = *shared.discard_due_since.lock().get_or_insert_with(Instant::now);
    if discard::awaits_snapshot_deletion(&pools, due_since.elapsed().as_millis() as u64) {
        return Ok(());
    }
    let write = deps
        .cache
        .read(|view| discard::give_up_data(&ReplicaSet::for_vm(view, vm)?, deps.host, request.export, wall_ms()));
    let Some(write) = write else { return Ok(()) };
    deps.commit(write).await?;
    tracing::warn!(%vm, "a resync has no room beside the old data of this replica: discarding that data");
    *shared.discarded_at.lock() = Some(Instant::now());
    files.discard().await
}

/// The bytes that deleting each file of a volume frees. A file with a second link stays, for an undo.
fn unshared_sizes(volume: &Path) -> io::Result<Vec<u64>> {
    let mut files = vec![volume.to_owned()];
    for kind in [FileKind::Layer, FileKind::Part, FileKind::Sync] {
        files.extend(layers::list_sibling_files(volume, kind)?);
    }
    let mut sizes = Vec::new();
    for file in files {
        let found = file.symlink_metadata()?;
        if found.nlink() == 1 {
            sizes.push(found.blocks() * 512);
        }
    }
    Ok(sizes)
}
