//! Measures what decides about checkpoints and pins: the writes of a guest, the size of its layers, the links to its
//! replicas, and free space.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plasmavmc_core::disk_space::FilesystemSpace;
use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::snapshots::seals::{self, SMALL_CHANGE_BYTES, SealPurpose, TrustedSeals, WriteLoad};
use plasmavmc_core::snapshots::space::{self, Pins, PoolSpaces};
use plasmavmc_core::vms::lifecycle::rejection;
use plasmavmc_kvm::argv::VolumeLayer;
use plasmavmc_kvm::images::layers::cluster_bytes;
use plasmavmc_kvm::layers::blocking_io;
use plasmavmc_kvm::machine::Machine;
use plasmavmc_store::peers;
use plasmavmc_types::{HostId, OperationId, Reason, VmId};
use tokio::time::{Instant, sleep};

use super::{DiskManager, DisksError, layer_tag, layered_disks, new_seal_id};

/// Over a slow link, a shorter sample may contain no completed write.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const LINK_SPEED_MAX_AGE: Duration = Duration::from_secs(3600);

/// The bytes per second that were last measured to each host. It is locked during a measurement.
#[derive(Debug, Default)]
pub(super) struct LinkSpeeds(tokio::sync::Mutex<BTreeMap<HostId, (Instant, u64)>>);

/// Follows the writes of one running VM.
#[derive(Debug, Default)]
pub(super) struct WriteMonitor {
    /// QEMU's counters of requests and nanoseconds.
    sample: Option<(Instant, [u64; 2])>,
    load: Option<WriteLoad>,
}

impl WriteMonitor {
    /// `None` until there are two samples.
    pub async fn measure(&mut self, machine: &Machine) -> Result<Option<WriteLoad>, DisksError> {
        if self.sample.is_some_and(|(at, _)| at.elapsed() < MIN_SAMPLE_INTERVAL) {
            return Ok(self.load);
        }
        let counters = machine.disk_counters(["wr_operations", "wr_total_time_ns"]).await?;
        self.load = self.sample.replace((Instant::now(), counters)).map(|(_, before)| {
            let [requests, time_ns] = std::array::from_fn(|index| counters[index].saturating_sub(before[index]));
            WriteLoad {
                latency_ms: time_ns / requests.max(1) / 1_000_000,
            }
        });
        Ok(self.load)
    }
}

impl DiskManager {
    /// The size of a VM's layers above the newest seal that `is_base` accepts, and the length of its longest chain.
    pub(crate) async fn changes_since(
        &self,
        vm: VmId,
        mut is_base: impl FnMut(OperationId) -> bool,
    ) -> Result<(u64, usize), DisksError> {
        let spec = self.created_spec(vm)?;
        let paths = self.vm_paths(vm, &spec).await?;
        let trusted = self.trusted_seals(vm);
        let (mut bytes, mut longest) = (0, 0);
        for disk in layered_disks(&spec) {
            let layers = paths.layers(disk).await?;
            longest = longest.max(layers.len());
            for layer in layers {
                if trusted.tags.get(layer_tag(&layer)).is_some_and(|seal| is_base(*seal)) {
                    break;
                }
                bytes += blocking_io(move || cluster_bytes(&layer.path)).await?;
            }
        }
        Ok((bytes, longest))
    }

    /// The same for the in-sync replica that a resync would send most to. `None`: the VM has no such replica.
    async fn changes_since_checkpoint(&self, vm: VmId) -> Result<Option<(u64, usize)>, DisksError> {
        let bases = self.with_view(|view| ReplicaSet::for_vm(view, vm).map(|set| seals::resync_bases(&set)));
        let mut most = None;
        for base in bases.unwrap_or_default() {
            most = most.max(Some(self.changes_since(vm, |seal| Some(seal) == base).await?));
        }
        Ok(most)
    }

    /// How fast a resync could send to the slowest in-sync replica of a VM. `None`: another link is being measured.
    pub(super) async fn link_bytes_per_s(&self, vm: VmId) -> Option<u64> {
        let hosts = self.with_view(|view| {
            let set = ReplicaSet::for_vm(view, vm)?;
            Some(Vec::from_iter(set.set_members_except(self.host).map(|(host, _)| host)))
        })?;
        let mut known = self.owners.links.0.try_lock().ok()?;
        known.retain(|_, (at, _)| at.elapsed() < LINK_SPEED_MAX_AGE);
        let mut slowest = self
            .context
            .resync_mb
            .map_or(u64::MAX, |mb| mb.get().saturating_mul(1 << 20));
        for host in hosts {
            if !known.contains_key(&host) {
                known.extend(
                    self.call_host(host, peers::measure_speed)
                        .await
                        .map(|speed| (host, (Instant::now(), speed))),
                );
            }
            // A link that cannot carry one probe in time is as slow as any.
            slowest = slowest.min(known.get(&host).map_or(0, |(_, speed)| *speed));
        }
        Some(slowest)
    }

    /// A pool that does not respond is left out. The host reports it.
    pub(crate) async fn pool_spaces(&self) -> PoolSpaces {
        let mut spaces = PoolSpaces::new();
        for (pool, place) in Vec::from_iter(self.context.pools().locations()) {
            if !self.context.storage.is_unresponsive(std::slice::from_ref(&place))
                && let Ok(Some(space)) = self.context.storage.space(&place).await
            {
                spaces.insert(pool, space);
            }
        }
        spaces
    }

    pub(super) async fn fullest_pool(&self, vm: VmId) -> Option<FilesystemSpace> {
        let local = self.pool_spaces().await;
        self.with_view(|view| space::fullest_pool(view, vm, &local))
    }

    /// Gives up pins if a pool is nearly full although everything else is merged.
    pub(super) async fn release_pins_if_due(&self, vm: VmId) -> Result<(), DisksError> {
        let Some(pool) = self.fullest_pool(vm).await else {
            return Ok(());
        };
        for pins in Pins::IN_ORDER {
            let Some((seals, _)) = self.with_view(|view| pins.release(view, vm)) else {
                continue;
            };
            let Some(held_bytes) = self.held_bytes_if_due(vm, &seals, pool, space::is_release_due).await? else {
                continue;
            };
            let held_mb = held_bytes >> 20;
            tracing::warn!(%vm, ?pins, held_mb, "a pool is nearly full: giving up incremental transfers");
            // A resync or an operation that has begun meanwhile needs its seals.
            let is_same =
                |now: &BTreeSet<OperationId>| *now == seals && !self.context.vm_locks.are_merges_inhibited(vm);
            return self
                .commit_change(|view| {
                    Ok(pins
                        .release(view, vm)
                        .filter(|(now, _)| is_same(now))
                        .map(|(_, write)| write))
                })
                .await;
        }
        Ok(())
    }

    /// Why no backup or resync may keep merges away from a running VM now.
    async fn space_shortage(&self, vm: VmId, pool: FilesystemSpace) -> Result<Option<DisksError>, DisksError> {
        let trusted = self.trusted_seals(vm);
        let mut seals = BTreeSet::from_iter(trusted.tags.values().copied());
        seals.retain(|seal| !trusted.snapshots.contains(seal));
        let held_bytes = self.held_bytes_if_due(vm, &seals, pool, space::must_give_way).await?;
        let message = held_bytes.map(|bytes| space::give_way_message(bytes, pool));
        Ok(message.map(|message| rejection(Reason::NoSpace, message).into()))
    }

    /// Runs work during which nothing is merged. It is dropped, or not begun, if the guest needs the space of those merges.
    pub async fn unless_space_runs_out<T, E: From<DisksError>>(
        &self,
        vm: VmId,
        work: impl Future<Output = Result<T, E>> + Send,
    ) -> Result<T, E> {
        let mut measured_at = None;
        if let Some(shortage) = self.find_new_shortage(vm, &mut measured_at).await {
            return Err(shortage.into());
        }
        let shortage = async {
            loop {
                sleep(SPACE_CHECK_INTERVAL).await;
                if let Some(shortage) = self.find_new_shortage(vm, &mut measured_at).await {
                    return shortage;
                }
            }
        };
        tokio::select! {
            result = work => result,
            shortage = shortage => Err(shortage.into()),
        }
    }

    /// Measures the layers only if the free space has changed much since `measured_at`.
    async fn find_new_shortage(&self, vm: VmId, measured_at: &mut Option<(u32, bool)>) -> Option<DisksError> {
        if self.machine(vm).is_none_or(|it| it.state().borrow().phase.is_gone()) {
            return None;
        }
        let pool = self.fullest_pool(vm).await?;
        let level = Some((space::headroom_level(pool), pool.is_low(false)));
        if *measured_at == level {
            return None;
        }
        // A seal may be renaming the layers, so the next call tries again. If the pool fails, the work reports that.
        let shortage = Box::pin(self.space_shortage(vm, pool)).await.ok()?;
        *measured_at = level;
        shortage
    }

    /// How much space merges would free without these seals, if `is_due` says that this matters.
    async fn held_bytes_if_due(
        &self,
        vm: VmId,
        seals: &BTreeSet<OperationId>,
        pool: FilesystemSpace,
        is_due: fn(u64, FilesystemSpace) -> bool,
    ) -> Result<Option<u64>, DisksError> {
        let spec = self.created_spec(vm)?;
        let paths = self.vm_paths(vm, &spec).await?;
        let trusted = self.trusted_seals(vm);
        let (mut runs, mut bytes) = (Vec::new(), 0);
        for disk in Vec::from_iter(layered_disks(&spec).into_iter().filter(|disk| paths.has_layers(disk))) {
            let layers = paths.layers(disk).await?;
            let branch_points = paths.tree(disk).await?.branch_points();
            let pinned = pinned_runs(&layers, &trusted, &branch_points, seals);
            runs.extend(pinned.into_iter().map(|run| (disk, run)));
        }
        for (_, run) in &runs {
            for layer in run {
                let path = layer.path.clone();
                bytes += blocking_io(move || cluster_bytes(&path)).await?;
            }
        }
        // The tables of the layers are read only while the answer can be yes.
        for (disk, run) in &runs {
            if is_due(bytes, pool) {
                bytes = bytes.saturating_sub(self.disk_tools().merged_bytes(disk, &paths.0, run).await?);
            }
        }
        Ok(is_due(bytes, pool).then_some(bytes))
    }

    /// Only sealed data has checksums, and can be used for a repair.
    pub async fn checkpoint_for_scrub(&self, vm: VmId) -> Result<(), DisksError> {
        let sealed = self.seal(vm, new_seal_id(), SealPurpose::Scrub).await?;
        if sealed.spec.is_replicated() && !sealed.on_replicas {
            return Err(DisksError::Peer("no other replica could be sealed".to_owned()));
        }
        Ok(())
    }

    /// The source of a migration resyncs afterwards. This leaves it little to receive.
    pub(crate) async fn checkpoint_for_migration(&self, vm: VmId) -> Result<(), DisksError> {
        let changes = self.changes_since_checkpoint(vm).await?;
        if self.spec(vm)?.is_replicated() && changes.is_some_and(|(bytes, _)| bytes > SMALL_CHANGE_BYTES) {
            self.seal(vm, new_seal_id(), SealPurpose::Checkpoint).await?;
        }
        Ok(())
    }
}

/// The parts of a chain, top first, that could each be merged into one layer if `seals` did not prevent it.
fn pinned_runs(
    layers: &[VolumeLayer],
    trusted: &TrustedSeals,
    branch_points: &BTreeSet<String>,
    seals: &BTreeSet<OperationId>,
) -> Vec<Vec<VolumeLayer>> {
    let seal_of = |layer: &VolumeLayer| trusted.tags.get(layer_tag(layer));
    // Nothing is merged into a snapshot, or into a layer that backs another branch.
    let is_kept = |layer: &VolumeLayer| {
        branch_points.contains(layer_tag(layer)) || seal_of(layer).is_some_and(|it| trusted.snapshots.contains(it))
    };
    let runs = layers.chunk_by(|_, lower| !is_kept(lower));
    let pinned = runs.filter(|run| run.iter().filter_map(seal_of).any(|it| seals.contains(it)));
    pinned.map(<[VolumeLayer]>::to_vec).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use plasmavmc_core::snapshots::tag;
    use plasmavmc_types::FileKind;

    use super::*;

    #[test]
    fn a_backup_does_not_hold_the_space_of_a_layer_that_backs_another_branch() {
        let seals = [new_seal_id(), new_seal_id()];
        let [backup, deleted_snapshot] = seals;
        let volume = Path::new("/pool/root");
        let sealed = seals.map(|seal| FileKind::Layer.path(volume, tag(seal)));
        let paths = [volume.to_owned()].into_iter().chain(sealed);
        let layers = Vec::from_iter(paths.map(|path| VolumeLayer { path, inode: 0 }));
        let trusted = TrustedSeals {
            tags: [(tag(backup), backup)].into(),
            snapshots: Vec::new(),
            backups: vec![backup],
            checkpoints: Vec::new(),
        };
        let runs = |branch_points| pinned_runs(&layers, &trusted, &branch_points, &[backup].into());
        assert_eq!(runs(BTreeSet::new()), [&layers[..]]);
        assert_eq!(runs([tag(deleted_snapshot)].into()), [&layers[..2]]);
    }
}
