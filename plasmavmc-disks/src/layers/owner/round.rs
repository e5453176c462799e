//! Executes the actions of one round of an owner. It holds the VM's lock from the first action that needs it, and
//! interrupts whatever it does as soon as somebody else waits for that.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::disk_space::FilesystemSpace;
use plasmavmc_core::disks::{
    self, Action, Checksums, DiskFiles, Failure, LayerFile, LayerName, Merge, MergeStep, Outcome, Role, Urgency,
    Verification,
};
use plasmavmc_core::snapshots::seals::SealPurpose;
use plasmavmc_core::snapshots::{self, scrub, space};
use plasmavmc_core::view::ClusterView;
use plasmavmc_kvm::argv::VolumeLayer;
use plasmavmc_kvm::images::layers;
use plasmavmc_kvm::layers::{LayerChain, OpenMerge};
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::storage_daemon::{LocalExport, export_locally};
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::{Disk, FileKind, OperationId, ShortName, Snapshot, VmId, VmSpec};
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

use crate::content::checksums::{ChecksumTable, checksum};
use crate::content::overlap::Overlap;
use crate::layers::checksums::{Recorded, SealedLayers, remove_unused_tables};
use crate::layers::pacer::{Pacer, WORK_PERIOD};
use crate::layers::seal::seal_chain;
use crate::layers::{DiskManager, DisksError, VmPaths, layer_tag, layered_disks, new_seal_id, open_chains};
use crate::locks::VmDiskLock;

const YIELD_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Round<'a> {
    disks: &'a DiskManager,
    vm: VmId,
    role: Role,
    /// The round is interrupted when these change.
    conditions: Conditions,
    files: Option<LockedFiles>,
    merge: Option<Merging>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Conditions {
    has_reader: bool,
    is_sending: bool,
}

struct LockedFiles {
    lock: VmDiskLock,
    spec: VmSpec,
    paths: VmPaths,
    /// The disks that can be sealed, as the program that has them open knows them.
    sealable: Vec<Disk>,
    machine: Option<Machine>,
}

/// A disk that a program has open.
struct OpenDisk {
    chain: LayerChain,
    _devices: Option<OwnedMutexGuard<()>>,
    /// A storage daemon that was started for this.
    daemon: Option<LocalExport>,
}

struct Merging {
    disk: OpenDisk,
    layers: Vec<VolumeLayer>,
    /// Of the lower layer.
    index: usize,
    job: Option<OpenMerge>,
    _slot: Option<OwnedSemaphorePermit>,
}

/// Fails if the host has too much background work.
fn take_slot(slots: &Arc<Semaphore>, urgency: Urgency) -> Result<Option<OwnedSemaphorePermit>, DisksError> {
    let slot = (urgency == Urgency::Background).then(|| Arc::clone(slots).try_acquire_owned());
    slot.transpose().map_err(|_| DisksError::VmInTransition)
}

fn conditions(disks: &DiskManager, vm: VmId) -> Conditions {
    Conditions {
        has_reader: disks.with_view(|view| disks::has_reader(view, vm)),
        is_sending: disks.context.vm_locks.are_merges_inhibited(vm),
    }
}

impl<'a> Round<'a> {
    pub fn new(disks: &'a DiskManager, vm: VmId, role: Role) -> Self {
        Self {
            disks,
            vm,
            role,
            conditions: conditions(disks, vm),
            files: None,
            merge: None,
        }
    }

    pub fn is_sending(&self) -> bool {
        self.conditions.is_sending
    }

    pub async fn execute(&mut self, action: &Action) -> Outcome {
        outcome_of(Box::pin(self.try_execute(action)).await)
    }

    async fn try_execute(&mut self, action: &Action) -> Result<Outcome, DisksError> {
        let (disks, vm) = (self.disks, self.vm);
        match action {
            Action::Checkpoint(purpose) => {
                self.files = None;
                match purpose {
                    SealPurpose::Scrub => disks.checkpoint_for_scrub(vm).await?,
                    _ => drop(disks.seal(vm, new_seal_id(), *purpose).await?),
                }
            }
            Action::ReportScrub { report, is_finished } => {
                let record = |view: &ClusterView| Ok(scrub::record(view, vm, disks.host, report, *is_finished));
                disks.commit_change(record).await?;
            }
            Action::ReportBacklog(is_behind) => {
                let record = |view: &ClusterView| Ok(snapshots::record_merge_backlog(view, vm, disks.host, *is_behind));
                disks.commit_change(record).await?;
            }
            Action::Report(problem) => {
                self.files = None;
                self.report(problem.as_deref()).await?;
            }
            Action::Repair(layer, damaged, newer) => return self.repair(layer, damaged, newer, None).await,
            Action::Accept(layer, damaged, told) => return self.repair(layer, damaged, &[], Some(told)).await,
            Action::Merge(merge) if merge.step != MergeStep::MoveChecksums => return self.continue_merge(merge).await,
            _ if !self.lock().await? => return Ok(Outcome::Interrupted),
            Action::Record(layer, urgency) => return self.record(layer, *urgency).await,
            Action::Merge(merge) if merge.checks_lower && !self.check_lower(merge).await? => {
                return Ok(Outcome::Interrupted);
            }
            Action::Merge(merge) => match self.begin_merge(merge).await? {
                Ok(merging) => self.merge = Some(merging),
                Err(outcome) => return Ok(outcome),
            },
            _ => return self.work_on_files(action).await,
        }
        Ok(Outcome::Done)
    }

    async fn work_on_files(&self, action: &Action) -> Result<Outcome, DisksError> {
        let (files, owners) = (self.files()?, &self.disks.owners);
        let is_done = match action {
            Action::Prune => self.prune().await?,
            Action::Settle => self.settle().await.map(|()| true)?,
            Action::Inspect => return self.inspect().await.map(Outcome::Inspected),
            Action::Seal(below) => self.seal(below).await.map(|()| true)?,
            Action::ReleasePins => self.disks.release_pins_if_due(self.vm).await.map(|()| true)?,
            Action::Compare(layer, seal, peers) => {
                let sealed = self.sealed(&layer.disk).await?;
                let compared = self.unless_needed(sealed.compare(&layer.tag, *seal, peers)).await?;
                return Ok(compared.map_or(Outcome::Interrupted, Outcome::Compared));
            }
            Action::Verify(layer, from, urgency) => {
                let _slot = take_slot(&owners.scrub_slots, *urgency)?;
                let sealed = self.sealed(&layer.disk).await?;
                let mut progress = Verification {
                    next_cluster: Some(*from),
                    ..Verification::default()
                };
                self.unless_needed(sealed.verify(&layer.tag, &mut progress, *urgency))
                    .await?;
                return Ok(Outcome::Verified(progress));
            }
            _ => {
                for disk in files.sealable.iter().filter(|disk| files.paths.has_layers(disk)) {
                    self.sealed(&disk.name).await?.check_files().await?;
                }
                true
            }
        };
        Ok(if is_done { Outcome::Done } else { Outcome::Interrupted })
    }

    /// Returns whether the round may go on.
    async fn lock(&mut self) -> Result<bool, DisksError> {
        let (disks, vm) = (self.disks, self.vm);
        if self.files.is_none() {
            let lock = disks.context.vm_locks.lock(vm).await;
            disks.sync_cache().await?;
            let spec = disks.created_spec(vm)?;
            let paths = disks.vm_paths(vm, &spec).await?;
            let machine =
                (self.role == Role::Running).then(|| disks.steady_machine(vm).ok_or(DisksError::VmInTransition));
            let machine = machine.transpose()?;
            let open = machine.as_ref().map(|it| Arc::clone(&it.state().borrow().spec));
            let is_stored = |disk: &&Disk| spec.disks.iter().any(|it| it.location == disk.location);
            let sealable = layered_disks(open.as_deref().unwrap_or(&spec)).into_iter();
            self.files = Some(LockedFiles {
                sealable: sealable.filter(is_stored).cloned().collect(),
                lock,
                spec,
                paths,
                machine,
            });
        }
        Ok(!self.is_needed())
    }

    fn files(&self) -> Result<&LockedFiles, DisksError> {
        self.files.as_ref().ok_or(DisksError::VmInTransition)
    }

    fn disk(&self, name: &ShortName) -> Result<&Disk, DisksError> {
        let mut disks = self.files()?.sealable.iter();
        disks
            .find(|disk| disk.name == *name)
            .ok_or_else(|| DisksError::NoDisk(name.to_string()))
    }

    async fn sealed(&self, disk: &ShortName) -> Result<SealedLayers<'_>, DisksError> {
        SealedLayers::new(self.disks, self.vm, &self.files()?.paths, self.disk(disk)?).await
    }

    /// Whether something else needs the disks.
    fn is_needed(&self) -> bool {
        let is_busy = |machine: &Machine| {
            let state = machine.state().borrow().clone();
            state.action.is_some() || state.frozen
        };
        let is_wanted = |files: &LockedFiles| files.lock.has_waiters() || files.machine.as_ref().is_some_and(is_busy);
        self.files.as_ref().is_none_or(is_wanted)
            || self.disks.with_view(|view| disks::role(view, self.vm, self.disks.host)) != Some(self.role)
            || conditions(self.disks, self.vm) != self.conditions
    }

    /// `None`: it was interrupted.
    async fn unless_needed<T, E>(&self, work: impl Future<Output = Result<T, E>>) -> Result<Option<T>, E> {
        let needed = async {
            while !self.is_needed() {
                sleep(YIELD_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = needed => Ok(None),
            done = work => done.map(Some),
        }
    }

    async fn prune(&self) -> Result<bool, DisksError> {
        let (disks, vm) = (self.disks, self.vm);
        let LockedFiles {
            spec, paths, sealable, ..
        } = self.files()?;
        disks.remove_unused_firmware_snapshots(vm, spec).await?;
        let (mut tables, mut has_all) = (Vec::new(), true);
        for disk in sealable {
            let (volume, driver) = (paths.volume(disk)?, disks.driver(disk)?);
            let (trusted, operations) = (disks.trusted_seals(vm), disks.with_view(snapshots::needed_tags));
            if !driver.exists(&volume).await? {
                has_all = false;
            } else if paths.has_layers(disk) {
                paths.remove_unused(disk, &trusted).await?;
                paths
                    .run_io(disk, |volume| layers::remove_siblings(volume, &[FileKind::Part]))
                    .await?;
                tables.extend(self.sealed(&disk.name).await?.used_tables().await?);
            } else if self
                .unless_needed(driver.prune(&volume, &trusted, &operations))
                .await?
                .is_none()
            {
                return Ok(false);
            }
        }
        // An undo brings layers back.
        let can_undo = disks.with_view(|view| snapshots::restore_points(view, vm).replaced.is_some());
        if has_all && !can_undo {
            remove_unused_tables(tables).await?;
        }
        Ok(true)
    }

    async fn settle(&self) -> Result<(), DisksError> {
        let LockedFiles { paths, sealable, .. } = self.files()?;
        for disk in sealable.iter().filter(|disk| paths.has_layers(disk)) {
            let list_sealed = |volume: &Path| layers::list_sibling_files(volume, FileKind::Layer);
            if !paths.run_io(disk, list_sealed).await?.is_empty()
                && let Some(open) = self.open_disk(disk).await?
            {
                open.chain.recover().await?;
            }
        }
        Ok(())
    }

    /// `None`: no program has it open.
    async fn open_disk(&self, disk: &Disk) -> Result<Option<OpenDisk>, DisksError> {
        let LockedFiles {
            spec, paths, machine, ..
        } = self.files()?;
        let (chain, devices) = match machine {
            Some(machine) => {
                let (qmp, devices) = machine.borrow_monitor().await?;
                (open_chains(machine, &qmp, paths, [disk])?.pop(), Some(devices))
            }
            None => (self.disks.replica_chain(self.vm, spec, paths, disk).await?, None),
        };
        Ok(chain.map(|chain| OpenDisk {
            chain,
            _devices: devices,
            daemon: None,
        }))
    }

    async fn inspect(&self) -> Result<Vec<DiskFiles>, DisksError> {
        let LockedFiles { paths, sealable, .. } = self.files()?;
        let mut found = Vec::new();
        for disk in sealable.iter().filter(|disk| paths.has_layers(disk)) {
            if !self.disks.driver(disk)?.exists(&paths.volume(disk)?).await? {
                continue;
            }
            let (tree, sealed) = (paths.tree(disk).await?, self.sealed(&disk.name).await?);
            let tables = Vec::from_iter(tree.0.keys().map(|tag| (tag.clone(), sealed.table(tag))));
            let (layers, space) = paths.run_io(disk, move |volume| inspect_layers(volume, tables)).await?;
            found.push(DiskFiles {
                name: disk.name.clone(),
                tree,
                layers,
                headroom_bytes: space.headroom_bytes(),
            });
        }
        Ok(found)
    }

    /// Until a merge has ended, what the lower layer lacks is in the pool twice.
    async fn has_room_for(&self, disk: &Disk, pair: &[VolumeLayer]) -> Result<bool, DisksError> {
        let (paths, upper) = (&self.files()?.paths, pair[0].path.clone());
        let space = paths.run_io(disk, pool_space).await?;
        if space::has_room_for_merge(paths.run_io(disk, move |_| layers::cluster_bytes(&upper)).await?, space) {
            return Ok(true);
        }
        let overlap = self.disks.disk_tools().overlap(disk, &paths.0, pair).await?;
        Ok(space::has_room_for_merge(overlap.growth_bytes, space))
    }

    /// What the lower ones of these adjacent layers can give up.
    async fn plan_trim(&self, disk: &Disk, run: &[VolumeLayer]) -> Result<Vec<Overlap>, DisksError> {
        let (placed, tools, mut found) = (&self.files()?.paths.0, self.disks.disk_tools(), Vec::new());
        for lowest in 1..run.len() {
            found.push(tools.overlap(disk, placed, &run[..=lowest]).await?);
        }
        found.retain(Overlap::frees_space);
        // Damaged metadata may point to the place of other data.
        for layer in Vec::from_iter(run.iter().filter(|_| !found.is_empty())) {
            if !tools.check_layer(disk, placed, layer.clone()).await? {
                return Err(DisksError::DamagedLayer(layer.path.clone()));
            }
        }
        Ok(found)
    }

    async fn trim(&self, disk: &Disk, run: &[VolumeLayer]) -> Result<Outcome, DisksError> {
        let Some(overlaps) = self.unless_needed(self.plan_trim(disk, run)).await? else {
            return Ok(Outcome::Interrupted);
        };
        if !overlaps.is_empty() {
            let tags = Vec::from_iter(run.iter().map(|layer| layer_tag(layer).to_owned()));
            self.files()?.paths.flush_layers(disk, tags.clone()).await?;
            let sealed = self.sealed(&disk.name).await?;
            for lower in Vec::from_iter(tags[1..].iter().map(|tag| sealed.table(tag))) {
                sealed.table(&tags[0]).run_io(move |upper| upper.absorb(&lower)).await?;
            }
        }
        for overlap in overlaps {
            overlap.trim().await.map_err(|error| match disk.own_volume() {
                Some(volume) => {
                    let why = format!("has no room to merge layers, and cannot free their old data ({error})");
                    DisksError::NoSpace(volume.pool, why)
                }
                None => error.into(),
            })?;
        }
        Ok(Outcome::Trimmed)
    }

    async fn seal(&self, below: &LayerName) -> Result<(), DisksError> {
        let disk = self.disk(&below.disk)?;
        let open = self.open_disk(disk).await?.ok_or(DisksError::VmInTransition)?;
        seal_chain(
            &open.chain,
            &self.disks.context.qemu_img,
            &snapshots::tag(new_seal_id()),
        )
        .await
    }

    /// Returns whether it has finished.
    async fn check_lower(&self, merge: &Merge) -> Result<bool, DisksError> {
        let _slot = take_slot(&self.disks.owners.merge_slots, merge.urgency)?;
        let (disk, tag) = (&merge.upper.disk, &merge.upper.tag);
        let sealed = self.sealed(disk).await?;
        let is_intact = self.unless_needed(sealed.is_intact_below(tag, &merge.lower)).await?;
        if is_intact == Some(false) {
            self.disks.request_scrub(self.vm).await?;
            return Err(DisksError::Damaged(format!(
                "disk {disk} is damaged, and is scrubbed first"
            )));
        }
        Ok(is_intact.is_some())
    }

    /// The error of the inner result ends the merge before it has begun.
    async fn begin_merge(&self, merge: &Merge) -> Result<Result<Merging, Outcome>, DisksError> {
        let slot = take_slot(&self.disks.owners.merge_slots, merge.urgency)?;
        let (paths, disk) = (&self.files()?.paths, self.disk(&merge.upper.disk)?);
        let layers = paths.layers(disk).await?;
        let tags = Vec::from_iter([&merge.upper.tag, &merge.lower].into_iter().chain(&merge.below));
        let is_run = |run: &[VolumeLayer]| run.iter().map(layer_tag).eq(tags.iter().copied());
        let index = 1 + layers
            .windows(tags.len())
            .position(is_run)
            .ok_or(DisksError::VmInTransition)?;
        let run = &layers[index - 1..][..tags.len()];
        match self.unless_needed(self.has_room_for(disk, &run[..2])).await? {
            None => return Ok(Err(Outcome::Interrupted)),
            Some(false) => return self.trim(disk, run).await.map(Err),
            Some(true) => {}
        }
        let open = match self.open_disk(disk).await? {
            Some(open) => open,
            None => {
                let daemon = export_locally(disk, &paths.0, false).await?;
                let (qmp, volume, disk) = (daemon.monitor(disk).await?, paths.volume(disk)?, disk.clone());
                OpenDisk {
                    chain: LayerChain { qmp, disk, volume },
                    _devices: None,
                    daemon: Some(daemon),
                }
            }
        };
        let sealed = self.sealed(&disk.name).await?;
        let lower = sealed.table(&merge.lower);
        sealed
            .table(&merge.upper.tag)
            .run_io(move |upper| upper.absorb(&lower))
            .await?;
        Ok(Ok(Merging {
            disk: open,
            layers,
            index,
            job: None,
            _slot: slot,
        }))
    }

    async fn continue_merge(&mut self, merge: &Merge) -> Result<Outcome, DisksError> {
        let mut merging = self.merge.take().ok_or(DisksError::VmInTransition)?;
        let chain = &merging.disk.chain;
        let is_done = match (merge.step, &merging.job) {
            (MergeStep::Close { has_failed }, _) => {
                let closed = chain.close_merge(&merging.layers[merging.index], has_failed).await;
                if let Some(daemon) = merging.disk.daemon {
                    daemon.stop().await;
                }
                return Ok(closed.map(|_| Outcome::Done)?);
            }
            (MergeStep::Flush, Some(job)) => chain.flush_merge(job).await.map(|()| true),
            (MergeStep::Finalize, Some(_)) => chain.finalize_merge().await.map(|()| true),
            _ => {
                let upper = &merging.layers[merging.index - 1];
                let copied = tokio::select! {
                    copied = chain.copy_down(&merging.layers, merging.index, || self.is_needed()) => copied,
                    never = self.pace_merge(chain, upper), if merge.urgency == Urgency::Background => match never {},
                };
                copied.map(|job| merging.job = job).map(|()| merging.job.is_some())
            }
        };
        self.merge = Some(merging);
        Ok(if is_done? { Outcome::Done } else { Outcome::Interrupted })
    }

    /// Holds the copy of a merge back as much as it slows the guests of this host down.
    async fn pace_merge(&self, chain: &LayerChain, upper: &VolumeLayer) -> Infallible {
        let mut pacer = Pacer::new(self.disks);
        loop {
            sleep(WORK_PERIOD).await;
            // The job may not have begun, or may have ended. The copy itself fails if QEMU or the pool does not answer.
            if self.may_slow_merge(&chain.disk, upper).await.unwrap_or(false) {
                if chain.hold_merge(true).await.is_ok() {
                    pacer.pace().await;
                }
                chain.release_merge().await;
            }
        }
    }

    async fn may_slow_merge(&self, disk: &Disk, upper: &VolumeLayer) -> Result<bool, DisksError> {
        let (paths, upper) = (&self.files()?.paths, upper.path.clone());
        let headroom_bytes = paths.run_io(disk, pool_space).await?.headroom_bytes();
        let bytes = paths.run_io(disk, move |_| layers::cluster_bytes(&upper)).await?;
        let (vm, host) = (self.vm, self.disks.host);
        Ok(self
            .disks
            .with_view(|view| disks::may_slow_merge(view, vm, host, bytes, headroom_bytes)))
    }

    async fn record(&mut self, layer: &LayerName, urgency: Urgency) -> Result<Outcome, DisksError> {
        let found = {
            let _slot = take_slot(&self.disks.owners.merge_slots, urgency)?;
            let sealed = self.sealed(&layer.disk).await?;
            match self.unless_needed(sealed.record(&layer.tag, urgency)).await? {
                Some(Recorded::All) => return Ok(Outcome::Done),
                Some(Recorded::Partly) | None => return Ok(Outcome::Interrupted),
                Some(Recorded::UpTo(found)) => found,
            }
        };
        let below = LayerName {
            disk: layer.disk.clone(),
            tag: found.below.clone(),
        };
        let repaired = outcome_of(Box::pin(self.repair(&below, &found.damaged, &[], None)).await);
        if disks::gives_up_repair(&repaired, urgency) {
            self.sealed(&layer.disk).await?.mark_lost(&found).await?;
        }
        Ok(match repaired {
            Outcome::Failed(failure) => Outcome::Failed(Failure {
                text: format!(
                    "disk {} is damaged, and its repair has failed: {}",
                    layer.disk, failure.text
                ),
                is_in_files: true,
            }),
            other => other,
        })
    }

    async fn repair(
        &mut self,
        layer: &LayerName,
        damaged: &Checksums,
        newer: &[String],
        acceptable: Option<&Range<u64>>,
    ) -> Result<Outcome, DisksError> {
        // The other host takes its lock for this, and may be asking this one at the same time.
        self.files = None;
        let fetched = self.disks.fetch_clusters(self.vm, &layer.disk, damaged).await;
        if !self.lock().await? {
            return Ok(Outcome::Interrupted);
        }
        let sealed = self.sealed(&layer.disk).await?;
        let (mut data, mut lost) = (fetched.clusters, Vec::from_iter(damaged.keys().copied()));
        lost.retain(|cluster| acceptable.is_some_and(|it| it.contains(&(cluster * disks::CLUSTER_BYTES))));
        lost.retain(|cluster| fetched.has_asked_all && !data.contains_key(cluster));
        let Some(salvaged) = self.unless_needed(Box::pin(sealed.salvage(&layer.tag, &lost))).await? else {
            return Ok(Outcome::Interrupted);
        };
        let entries = Vec::from_iter(salvaged.iter().map(|(cluster, data)| (*cluster, checksum(data))));
        data.extend(salvaged);
        let Some(plans) = self
            .unless_needed(sealed.plan_repair(&layer.tag, damaged, data))
            .await?
        else {
            return Ok(Outcome::Interrupted);
        };
        Box::pin(sealed.accept(&layer.tag, entries)).await?;
        let left = sealed.repair(&layer.tag, damaged, plans).await?;
        let accepted = lost.iter().filter(|cluster| !left.contains(cluster)).count() as u64;
        let clusters = (damaged.len() - left.len()) as u64 - accepted;
        let mut obsolete = Checksums::new();
        for tag in newer {
            obsolete.extend(sealed.table(tag).entries(left.clone()).await?);
        }
        tracing::warn!(vm = %self.vm, ?layer, damaged = damaged.len(), repaired = clusters, "a layer is damaged");
        Ok(Outcome::Repaired {
            clusters,
            accepted,
            obsolete: obsolete.len() as u64,
            has_asked_all: fetched.has_asked_all,
        })
    }

    /// Whether this host has each snapshot of the VM.
    async fn find_snapshots(&self) -> Result<BTreeMap<OperationId, bool>, DisksError> {
        let (disks, vm) = (self.disks, self.vm);
        let looked_for = disks.with_view(|view| snapshots::restore_points(view, vm).snapshots);
        if looked_for.is_empty() {
            return Ok(BTreeMap::new());
        }
        let found = disks.local_snapshot_names(vm).await?;
        let is_found = |snapshot: &Snapshot| found.iter().any(|name| name == snapshot.name.as_str());
        Ok(looked_for.iter().map(|it| (it.operation, is_found(it))).collect())
    }

    async fn report(&self, merge_problem: Option<&str>) -> Result<(), DisksError> {
        let (disks, vm) = (self.disks, self.vm);
        let has = match self.find_snapshots().await {
            Ok(has) => has,
            // The problem may be just that the disks cannot be read, and must get through.
            Err(_) if merge_problem.is_some() => BTreeMap::new(),
            Err(error) => return Err(error),
        };
        let report = |view: &ClusterView| snapshots::record_host_report(view, vm, disks.host, &has, merge_problem);
        match disks.with_view(report) {
            Some(_) => disks.commit_change(|view| Ok(report(view))).await,
            None => Ok(()),
        }
    }
}

fn outcome_of(result: Result<Outcome, DisksError>) -> Outcome {
    match result {
        Ok(outcome) => outcome,
        Err(DisksError::VmInTransition | DisksError::Rejected(_) | DisksError::Store(_)) => Outcome::Postponed,
        Err(error) => Outcome::Failed(Failure {
            text: error_chain(&error),
            is_in_files: error.is_caused_by_files(),
        }),
    }
}

fn pool_space(file: &Path) -> std::io::Result<FilesystemSpace> {
    Ok(crate::pools::storage::filesystem_space(file)?)
}

fn inspect_layers(
    volume: &Path,
    tables: Vec<(String, ChecksumTable)>,
) -> std::io::Result<(BTreeMap<String, LayerFile>, FilesystemSpace)> {
    let mut found = BTreeMap::new();
    for (tag, table) in tables {
        let file = layers::layer_path(volume, &tag).symlink_metadata()?;
        let layer = LayerFile {
            used_bytes: file.blocks() * 512,
            cluster_bytes: file.len(),
            has_other_link: file.nlink() > 1,
            table: table.state()?,
        };
        found.insert(tag, layer);
    }
    Ok((found, pool_space(volume)?))
}
