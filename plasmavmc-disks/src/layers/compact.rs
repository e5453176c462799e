//! Keeps the chains of layers short, and finishes what an earlier server has left: a frozen guest, half of a seal, a
//! replacement.
//!
//! Must never: block other work. A merge is cancelled as soon as something else needs the VM.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use plasmavmc_core::disk_space::FilesystemSpace;
use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::snapshots;
use plasmavmc_core::snapshots::CompactionStep;
use plasmavmc_core::snapshots::space::{self, PoolSpaces};
use plasmavmc_core::view::ClusterView;
use plasmavmc_kvm::argv::VolumeLayer;
use plasmavmc_kvm::images::layers;
use plasmavmc_kvm::layers::{LayerChain, blocking_io};
use plasmavmc_kvm::machine::Machine;
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::task;
use plasmavmc_types::{Disk, DiskTask, OperationId, Snapshot, Task, VmId};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::checkpoint::WriteMonitor;
use super::scrub::{Scrub, SealedLayers, unless};
use super::seal::seal_chain;
use super::stage::needed_tags;
use super::{DiskManager, DisksError, VmPaths, layer_tag, layered_disks, new_seal_id};
use crate::locks::VmDiskLock;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the layers of a VM are looked at if nothing has changed in the store.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(5);
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// This host's role for the disks of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DiskRole {
    Running,
    Stopped,
    Replica,
}

/// The inputs of the last check of a VM's layers: role, retained tags, scrub request, and how full its pools are.
type CompactionInputs = (DiskRole, BTreeSet<String>, Option<OperationId>, Option<u32>);

impl DiskManager {
    /// Runs until it is dropped.
    pub async fn run_maintenance(self) {
        tokio::join!(
            self.recovery_loop(),
            self.compaction_loop(),
            self.flush_firmware_loop(),
            self.live_restore_loop(),
            self.context.revoke_nfs_locks(),
            std::sync::Arc::clone(&self.context).maintain_fences()
        );
    }

    async fn recovery_loop(&self) {
        let (mut ticks, mut swept) = (interval(POLL_INTERVAL), None::<Instant>);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // One VM whose agent or pool hangs must not hold up the others.
        let (mut tasks, mut busy) = (JoinSet::new(), BTreeSet::new());
        let mut last_inputs = None;
        loop {
            ticks.tick().await;
            while let Some(ended) = tasks.try_join_next() {
                busy.retain(|vm| ended.as_ref().is_ok_and(|ended| ended != vm));
            }
            let is_frozen = |vm: &VmId| self.machine(*vm).is_some_and(|machine| machine.is_quiesced());
            let mut left = self.running_vms();
            left.retain(|vm| is_frozen(vm) || self.has_abandoned_mirror(*vm));
            self.with_view(|view| {
                let is_pending = |vm: &&VmId| {
                    self.pending_replacement(view, **vm).is_some()
                        || snapshots::disk_move::pending(view, **vm, self.host).is_some()
                };
                left.extend(view.vms.keys().filter(is_pending));
            });
            for vm in left {
                if !self.context.vm_locks.is_locked(vm) && busy.insert(Some(vm)) {
                    tasks.spawn(task::boxed(self.clone().finish_interrupted_work(vm)));
                }
            }
            let inputs = Some(self.with_view(sweep_inputs));
            if (swept.is_none_or(|at| at.elapsed() > SWEEP_INTERVAL) || inputs != last_inputs) && busy.insert(None) {
                last_inputs = inputs;
                let disks = self.clone();
                swept = Some(Instant::now());
                tasks.spawn(task::boxed(async move {
                    disks.remove_stale_files().await;
                    None
                }));
            }
        }
    }

    async fn finish_interrupted_work(self, vm: VmId) -> Option<VmId> {
        if let (Some(machine), Some(_lock)) = (self.machine(vm), self.context.vm_locks.try_lock(vm)) {
            machine.unquiesce().await;
        }
        let finished = if self.with_view(|view| snapshots::disk_move::pending(view, vm, self.host).is_some()) {
            self.finish_disk_move(vm).await
        } else if self.with_view(|view| self.pending_replacement(view, vm).is_some()) {
            self.finish_replacement(vm).await
        } else {
            self.close_abandoned_mirror(vm).await
        };
        if let Err(error) = finished {
            tracing::warn!(%vm, error = %error_chain(&error), "disk replacement is still pending");
            tokio::time::sleep(RETRY_AFTER).await;
        }
        Some(vm)
    }

    /// One VM at a time, because a merge saturates the storage.
    async fn compaction_loop(&self) {
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut monitors = BTreeMap::<VmId, WriteMonitor>::new();
        let mut scrubs = BTreeMap::<VmId, Option<Scrub>>::new();
        let mut checked = BTreeMap::<VmId, (CompactionInputs, Instant)>::new();
        loop {
            ticks.tick().await;
            let pools = self.pool_spaces().await;
            let vms: BTreeMap<VmId, CompactionInputs> = self.with_view(|view| {
                let layered = view
                    .vms
                    .iter()
                    .filter(|(_, vm)| vm.restore_points.is_some() || vm.replicas.is_some());
                layered
                    .filter_map(|(vm, _)| Some((*vm, self.compaction_inputs(view, *vm, &pools)?)))
                    .collect()
            });
            monitors.retain(|vm, _| vms.get(vm).is_some_and(|(role, ..)| *role == DiskRole::Running));
            self.with_view(|view| scrubs.retain(|vm, _| view.vms.contains_key(vm)));
            checked.retain(|vm, (inputs, next)| vms.get(vm) == Some(inputs) && *next > Instant::now());
            // Scheduled scrubs run one at a time, so that checkpoints and merges wait for at most one slice.
            let mut has_scrubbed = false;
            for (vm, inputs) in vms {
                if checked.contains_key(&vm) {
                    continue;
                }
                let (mut pause, problem) = match &self.maintain(vm, inputs.0, monitors.entry(vm).or_default()).await {
                    Ok(true) => (CHECK_INTERVAL, None),
                    Ok(false) | Err(DisksError::VmInTransition) => (RETRY_AFTER, self.stored_merge_problem(vm)),
                    Err(error) => (CHECK_INTERVAL, Some(error_chain(error))),
                };
                // Also after a failure, which may be caused by damage.
                if pause == CHECK_INTERVAL
                    && (!has_scrubbed || inputs.2.is_some())
                    && !matches!(self.scrub_if_due(vm, scrubs.entry(vm).or_default()).await, Ok(true))
                {
                    has_scrubbed = true;
                    pause = RETRY_AFTER;
                }
                if let Err(error) = self.report_snapshots(vm, problem).await {
                    tracing::debug!(%vm, error = %error_chain(&error), "layer status report postponed");
                    pause = RETRY_AFTER;
                }
                checked.insert(vm, (inputs, Instant::now() + pause));
            }
        }
    }

    fn compaction_inputs(&self, view: &ClusterView, vm: VmId, pools: &PoolSpaces) -> Option<CompactionInputs> {
        let role = self.disk_role(view, vm)?;
        let fullest = (role == DiskRole::Running).then(|| space::fullest_pool(view, vm, pools));
        Some((
            role,
            Self::retained_tags(view, vm),
            snapshots::scrub::requested_by(view, vm),
            fullest.flatten().map(space::headroom_level),
        ))
    }

    /// The tags of the kept seals, and of the replaced disks.
    fn retained_tags(view: &ClusterView, vm: VmId) -> BTreeSet<String> {
        let mut tags = snapshots::kept_tags(view, vm);
        tags.extend(
            snapshots::restore_points(view, vm)
                .replaced
                .map(|it| snapshots::tag(it.job)),
        );
        tags
    }

    /// It stays until a pass has ended without an error.
    fn stored_merge_problem(&self, vm: VmId) -> Option<String> {
        self.with_view(|view| snapshots::restore_points(view, vm).merge_problems.remove(&self.host))
    }

    /// Stores which snapshots of a VM this host has, and why it cannot merge their layers.
    async fn report_snapshots(&self, vm: VmId, merge_problem: Option<String>) -> Result<(), DisksError> {
        let looked_for = self.with_view(|view| snapshots::restore_points(view, vm).snapshots);
        let found = if looked_for.is_empty() {
            Vec::new()
        } else {
            self.local_snapshot_names(vm).await?
        };
        let has = |snapshot: &Snapshot| (snapshot.job, found.iter().any(|name| name == snapshot.name.as_str()));
        let has: BTreeMap<OperationId, bool> = looked_for.iter().map(has).collect();
        let report =
            |view: &ClusterView| snapshots::record_host_report(view, vm, self.host, &has, merge_problem.as_deref());
        match self.with_view(report) {
            Some(_) => self.commit_change(|view| Ok(report(view))).await,
            None => Ok(()),
        }
    }

    /// `None`: the layers are not this host's to change now.
    fn disk_role(&self, view: &ClusterView, vm: VmId) -> Option<DiskRole> {
        let is_replica =
            |replica_set: ReplicaSet<'_>| replica_set.primary() != self.host && replica_set.is_in_sync(self.host);
        let role = match self.local_disks(view, vm) {
            _ if view.vms.get(&vm)?.live_restore().is_some() || snapshots::active_image_job(view, vm).is_some() => {
                return None;
            }
            Ok(vm_disks) if vm_disks.is_off() => DiskRole::Stopped,
            Ok(_) => DiskRole::Running,
            Err(_)
                if view.vms.get(&vm)?.migration.is_none() && ReplicaSet::for_vm(view, vm).is_some_and(is_replica) =>
            {
                DiskRole::Replica
            }
            Err(_) => return None,
        };
        // Jobs read layers by their names.
        snapshots::disk_jobs(view, vm)
            .all(|(_, work)| matches!(work, DiskTask::Test { .. } | DiskTask::Scrub))
            .then_some(role)
    }

    /// Returns whether nothing is left to do.
    async fn maintain(&self, vm: VmId, role: DiskRole, monitor: &mut WriteMonitor) -> Result<bool, DisksError> {
        let may_merge = if role == DiskRole::Running {
            self.checkpoint_if_due(vm, monitor).await
        } else {
            Ok(true)
        };
        if matches!(may_merge, Ok(false)) {
            return may_merge;
        }
        // A merge may free the space that a checkpoint needs.
        let is_done = self.compact(vm, role).await?;
        if is_done && role == DiskRole::Running {
            self.release_pins_if_due(vm).await?;
        }
        may_merge.map(|_| is_done)
    }

    async fn compact(&self, vm: VmId, role: DiskRole) -> Result<bool, DisksError> {
        let locks = &self.context.vm_locks;
        let Some(lock) = locks.try_lock(vm).filter(|_| !locks.are_merges_inhibited(vm)) else {
            return Ok(false);
        };
        self.sync_cache().await?;
        let spec = self.spec(vm)?;
        let paths = self.vm_paths(vm, &spec).await?;
        self.remove_unused_firmware_snapshots(vm, &spec).await?;
        let machine = match role {
            DiskRole::Running => Some(self.steady_machine(vm).ok_or(DisksError::VmInTransition)?),
            DiskRole::Stopped | DiskRole::Replica => None,
        };
        let spec = machine
            .as_ref()
            .map_or(spec, |machine| machine.state().borrow().spec.as_ref().clone());
        let work = ChainCompactor {
            disks: self,
            paths: &paths,
            vm,
            role,
            lock,
            machine,
        };
        for disk in layered_disks(&spec) {
            let volume = paths.volume(disk)?;
            if work.should_yield() {
                return Ok(false);
            }
            let driver = self.driver(disk)?;
            if !driver.exists(&volume).await? {
                continue;
            }
            let (trusted, jobs) = (self.trusted_seals(vm), self.with_view(needed_tags));
            let pruned = driver.prune(&volume, &trusted, &jobs);
            if !paths.has_layers(disk) {
                // It may take minutes, and unlike a thread it can be cancelled.
                match unless(|| work.should_yield(), pruned).await.transpose()? {
                    Some(()) => continue,
                    None => return Ok(false),
                }
            }
            pruned.await?;
            paths
                .run_io(disk, |volume| layers::remove_siblings(volume, &[layers::PART_INFIX]))
                .await?;
            let is_done = if let Some(machine) = &work.machine {
                let ((qmp, _devices), disk) = (machine.borrow_monitor().await?, disk.clone());
                work.compact_chain(&LayerChain { qmp, disk, volume }, true).await?
            } else if let Some(chain) = self.replica_chain(vm, &spec, &paths, disk).await? {
                work.compact_chain(&chain, role != DiskRole::Stopped).await?
            } else {
                work.compact_offline(disk).await?
            };
            if !is_done {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Makes the files and QEMU agree before a VM migrates. With a shared pool, its destination opens them by name. No
    /// seal or merge begins afterwards, because the migration is stored.
    pub async fn before_migration(&self, vm: VmId) -> Result<(), DisksError> {
        let _lock = self.context.vm_locks.lock(vm).await;
        self.sync_cache().await?;
        let Some(machine) = self.machine(vm) else {
            return Ok(());
        };
        machine.unquiesce().await;
        // Only this host knows that the guest's file systems have to be thawed.
        if machine.is_quiesced() {
            return Err(DisksError::VmInTransition);
        }
        self.recover_chains(&machine).await
    }

    /// Cleans up layer changes that an earlier server process left unfinished. The caller holds the VM's lock.
    pub(super) async fn recover_chains(&self, machine: &Machine) -> Result<(), DisksError> {
        let spec = std::sync::Arc::clone(&machine.state().borrow().spec);
        let paths = self.vm_paths(machine.key().vm, &spec).await?;
        for disk in layered_disks(&spec) {
            if paths.has_layers(disk) && paths.layers(disk).await?.len() > 1 {
                let ((qmp, _devices), volume, disk) =
                    (machine.borrow_monitor().await?, paths.volume(disk)?, disk.clone());
                LayerChain { qmp, disk, volume }.recover().await?;
            }
        }
        Ok(())
    }
}

/// Changes whenever files may have become stale. The revision reveals an operation whose tag no poll has seen.
fn sweep_inputs(view: &ClusterView) -> (BTreeSet<String>, Option<u64>) {
    let finished = view.operations.values().filter(|it| it.value.is_finished());
    let on_disks = finished.filter(|it| matches!(it.value.task, Task::Disks { .. }));
    (needed_tags(view), on_disks.map(|it| it.revision).max())
}

struct ChainCompactor<'a> {
    disks: &'a DiskManager,
    paths: &'a VmPaths,
    vm: VmId,
    role: DiskRole,
    lock: VmDiskLock,
    machine: Option<Machine>,
}

impl ChainCompactor<'_> {
    fn should_yield(&self) -> bool {
        let is_busy = |machine: &Machine| {
            let state = machine.state().borrow().clone();
            state.action.is_some() || state.frozen
        };
        let has_role = self.disks.with_view(|view| self.disks.disk_role(view, self.vm)) == Some(self.role);
        self.lock.has_waiters() || !has_role || self.machine.as_ref().is_some_and(is_busy)
    }

    /// Returns whether all sealed layers have checksums, or need none.
    async fn record_checksums(&self, disk: &Disk) -> Result<bool, DisksError> {
        if self.disks.with_view(|view| {
            ReplicaSet::for_vm(view, self.vm)
                .and_then(|set| set.spec())
                .is_none_or(|spec| !spec.is_replicated())
        }) {
            return Ok(true);
        }
        let sealed = SealedLayers::new(self.disks, self.vm, self.paths, disk).await?;
        unless(|| self.should_yield(), sealed.record_checksums())
            .await
            .unwrap_or(Ok(false))
    }

    async fn merge(&self, chain: &LayerChain, layers: &[VolumeLayer], index: usize) -> Result<(), DisksError> {
        let sealed = SealedLayers::new(self.disks, self.vm, self.paths, &chain.disk).await?;
        let [upper, lower] = [index - 1, index].map(|index| sealed.table(layer_tag(&layers[index])));
        blocking_io(move || upper.absorb(&lower)).await?;
        chain.merge(layers, index, || self.should_yield()).await?;
        Ok(())
    }

    /// The next step, if the pool has room for it.
    async fn next_step(&self, disk: &Disk, files: &[VolumeLayer]) -> Result<Option<CompactionStep>, DisksError> {
        let all = files.to_vec();
        let mut kept = self.disks.with_view(|view| snapshots::kept_tags(view, self.vm));
        kept.extend(self.paths.tree(disk).await?.branch_points());
        let is_replicated = self
            .disks
            .with_view(|view| !snapshots::restore_points(view, self.vm).checkpoints.is_empty());
        let (layers, step, free_bytes) = blocking_io(move || {
            let mut layers = Vec::new();
            for file in &all {
                let (tag, metadata) = (layer_tag(file).to_owned(), file.path.metadata()?);
                // A layer with another hard link also belongs to replaced disks.
                kept.extend((metadata.nlink() > 1).then(|| tag.clone()));
                let used_bytes = metadata.blocks() * 512;
                layers.push(snapshots::Layer { tag, used_bytes });
            }
            let free = all.first().map(|file| rustix::fs::statvfs(&file.path)).transpose()?;
            let (total_bytes, free_bytes) =
                free.map_or((0, 0), |it| (it.f_blocks * it.f_frsize, it.f_bavail * it.f_frsize));
            let headroom_bytes = FilesystemSpace {
                total_bytes,
                free_bytes,
            }
            .headroom_bytes();
            let step = snapshots::next_compaction(&layers, &kept, headroom_bytes);
            Ok((layers, step, free_bytes))
        })
        .await?;
        // Replicas are sealed together, by checkpoints.
        let step = step.filter(|step| !is_replicated || *step != CompactionStep::Seal);
        let (Some(step), Some(volume)) = (step, disk.own_volume()) else {
            return Ok(None);
        };
        // Until a merge has ended, what the lower layer lacks is in the pool twice.
        let upper = match step {
            CompactionStep::Merge(index) => index - 1,
            CompactionStep::Seal => 0,
        };
        let fits = |bytes: u64| bytes + bytes / 4 <= free_bytes;
        let mut needed_bytes = layers.get(upper).map_or(0, |upper| upper.used_bytes);
        if let Some([upper, lower]) = files.get(upper..upper + 2).filter(|_| !fits(needed_bytes)) {
            let programs = self.disks.disk_tools();
            needed_bytes = programs.merge_growth_bytes(disk, &self.paths.0, [upper, lower]).await?;
        }
        if fits(needed_bytes) {
            return Ok(Some(step));
        }
        let needed_mb = (needed_bytes + needed_bytes / 4) >> 20;
        let why = format!("needs {needed_mb} MiB of free space to merge layers");
        Err(DisksError::NoSpace(volume.pool, why))
    }

    async fn compact_chain(&self, chain: &LayerChain, may_seal: bool) -> Result<bool, DisksError> {
        let list_sealed = |volume: &Path| layers::list_sibling_files(volume, layers::LAYER_INFIX);
        // Also true of a QEMU of an older version, which could not settle.
        if chain.run_volume_io(list_sealed).await?.is_empty() {
            return Ok(true);
        }
        let mut has_sealed = false;
        while !self.should_yield() {
            let layers = chain.recover().await?;
            if !self.record_checksums(&chain.disk).await? {
                break;
            }
            match self.next_step(&chain.disk, &layers).await? {
                Some(CompactionStep::Merge(index)) => self.merge(chain, &layers, index).await?,
                // A guest that keeps writing must not keep the other VMs waiting.
                Some(CompactionStep::Seal) if has_sealed => {
                    // Its merges may never be done, so its pins cannot wait for that.
                    if self.role == DiskRole::Running {
                        self.disks.release_pins_if_due(self.vm).await?;
                    }
                    break;
                }
                // A VM that is off may start on another host at any time. A merge keeps it out with its locks.
                Some(CompactionStep::Seal) if may_seal => {
                    let tag = snapshots::tag(new_seal_id());
                    seal_chain(chain, &self.disks.context.qemu_img, &tag).await?;
                    has_sealed = true;
                }
                Some(CompactionStep::Seal) | None => return Ok(true),
            }
        }
        Ok(false)
    }

    /// The same for a disk that no program has open.
    async fn compact_offline(&self, disk: &Disk) -> Result<bool, DisksError> {
        if !self.record_checksums(disk).await? {
            return Ok(false);
        }
        let volume = self.paths.volume(disk)?;
        let step = self.next_step(disk, &self.paths.layers(disk).await?).await?;
        if !matches!(step, Some(CompactionStep::Merge(_))) {
            return Ok(true);
        }
        let served = plasmavmc_kvm::storage_daemon::export_locally(disk, &self.paths.0, false).await?;
        let shortened = async {
            let (qmp, disk) = (served.monitor(disk).await?, disk.clone());
            self.compact_chain(&LayerChain { qmp, disk, volume }, false).await
        };
        let shortened = shortened.await;
        served.stop().await;
        shortened
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_core::view::Stored;
    use plasmavmc_types::{Operation, OperationState};

    use uuid::Uuid;

    use super::*;

    #[test]
    fn an_operation_that_begins_and_ends_between_two_polls_causes_a_sweep() {
        let mut view = ClusterView::default();
        let before = sweep_inputs(&view);
        let task = Task::Disks {
            vm: VmId::from_uuid(Uuid::new_v4()),
            name: "web".parse().unwrap(),
            work: DiskTask::Import,
        };
        let mut value = Operation::new(OperationId::from_uuid(Uuid::new_v4()), task, 0, 1000);
        value.state = OperationState::Done;
        view.operations.insert(value.id, Stored { value, revision: 7 });
        assert!(needed_tags(&view).is_empty());
        assert_ne!(sweep_inputs(&view), before);
    }
}
