//! Keeps the chains of layers short, and finishes what an earlier server has left: a frozen guest, half of a seal, a
//! replacement.
//!
//! Must never: make anybody wait. A merge ends as soon as something else wants the VM.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use plasmavmc_core::replicas::Known;
use plasmavmc_core::snapshots;
use plasmavmc_core::snapshots::Tidy;
use plasmavmc_core::view::ClusterView;
use plasmavmc_kvm::argv::Layer;
use plasmavmc_kvm::images::layers;
use plasmavmc_kvm::layers::{Chain, on_disk};
use plasmavmc_kvm::machine::Machine;
use plasmavmc_store::chain::chain;
use plasmavmc_store::task;
use plasmavmc_types::{Disk, DiskFormat, DiskWork, OperationId, Snapshot, VmId};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval};
use uuid::Uuid;

use super::seal::seal_one;
use super::stage::needed_tags;
use super::{Disks, DisksError, Place, own_disks, spec_of, tag_of};
use crate::turns::Turn;

const TICK: Duration = Duration::from_millis(500);
/// How often the layers of a VM are looked at if nothing has changed in the store.
const LOOK_EVERY: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(5);
const SWEEP_EVERY: Duration = Duration::from_secs(600);

/// What this host is to the disks of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Runs,
    Off,
    Replica,
}

/// What a look at the layers of a VM was based on.
type Seen = (Role, BTreeSet<String>);

impl Disks {
    /// Runs until it is dropped.
    pub async fn keep_tidy(self) {
        tokio::join!(self.keep_finishing(), self.keep_merging());
    }

    async fn keep_finishing(&self) {
        let (mut ticks, mut swept) = (interval(TICK), None::<Instant>);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // One VM whose agent or pool hangs must not hold up the others.
        let (mut tasks, mut busy) = (JoinSet::new(), BTreeSet::new());
        let mut kept_at_sweep = BTreeSet::new();
        loop {
            ticks.tick().await;
            while let Some(ended) = tasks.try_join_next() {
                busy.retain(|vm| ended.as_ref().is_ok_and(|ended| ended != vm));
            }
            let is_frozen = |vm: &VmId| self.machine(*vm).is_some_and(|machine| machine.is_quiesced());
            let mut left: Vec<VmId> = self.running_vms().into_iter().filter(is_frozen).collect();
            self.cache()
                .read(|view| left.extend(view.vms.keys().filter(|vm| self.replacing(view, **vm).is_some())));
            for vm in left
                .into_iter()
                .filter(|vm| !self.context.turns.is_taken(*vm) && busy.insert(Some(*vm)))
            {
                tasks.spawn(task::boxed(self.clone().finish(vm)));
            }
            let kept = self.cache().read(needed_tags);
            kept_at_sweep.extend(kept.iter().cloned());
            if (swept.is_none_or(|at| at.elapsed() > SWEEP_EVERY) || !kept.is_superset(&kept_at_sweep))
                && busy.insert(None)
            {
                kept_at_sweep = kept;
                let disks = self.clone();
                swept = Some(Instant::now());
                tasks.spawn(task::boxed(async move {
                    disks.sweep().await;
                    None
                }));
            }
        }
    }

    async fn finish(self, vm: VmId) -> Option<VmId> {
        if let (Some(machine), Some(_turn)) = (self.machine(vm), self.context.turns.take_if_free(vm)) {
            machine.unquiesce().await;
        }
        let is_due = self.cache().read(|view| self.replacing(view, vm).is_some());
        if is_due && let Err(error) = self.finish_replacement(vm).await {
            tracing::warn!(%vm, error = %chain(&error), "disk replacement is still pending");
            tokio::time::sleep(RETRY_AFTER).await;
        }
        Some(vm)
    }

    /// One VM after the other, because a merge takes what the storage can give.
    async fn keep_merging(&self) {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut looks = BTreeMap::<VmId, (Seen, Instant)>::new();
        loop {
            ticks.tick().await;
            let vms: BTreeMap<VmId, Seen> = self.cache().read(|view| {
                let layered = view.vms.iter().filter(|(_, vm)| vm.points.is_some());
                layered
                    .filter_map(|(vm, _)| Some((*vm, (self.role(view, *vm)?, snapshots::kept_tags(view, *vm)))))
                    .collect()
            });
            looks.retain(|vm, (seen, next)| vms.get(vm) == Some(seen) && *next > Instant::now());
            for (vm, seen) in vms {
                if looks.contains_key(&vm) {
                    continue;
                }
                let (mut pause, problem) = match &self.tidy(vm, seen.0).await {
                    Ok(true) => (LOOK_EVERY, None),
                    Ok(false) | Err(DisksError::Unsteady) => (RETRY_AFTER, None),
                    Err(error) => (LOOK_EVERY, Some(chain(error))),
                };
                if let Err(error) = self.report(vm, problem).await {
                    tracing::debug!(%vm, error = %chain(&error), "layer status report postponed");
                    pause = RETRY_AFTER;
                }
                looks.insert(vm, (seen, Instant::now() + pause));
            }
        }
    }

    /// Stores which snapshots of a VM this host has, and why it cannot merge their layers.
    async fn report(&self, vm: VmId, merge_problem: Option<String>) -> Result<(), DisksError> {
        let looked_for = self.cache().read(|view| snapshots::of(view, vm).snapshots);
        let found = if looked_for.is_empty() {
            Vec::new()
        } else {
            self.snapshots(vm).await?
        };
        let has = |snapshot: &Snapshot| (snapshot.job, found.iter().any(|name| name == snapshot.name.as_str()));
        let has: BTreeMap<OperationId, bool> = looked_for.iter().map(has).collect();
        let report = |view: &ClusterView| snapshots::report(view, vm, self.host, &has, merge_problem.as_deref());
        match self.cache().read(report) {
            Some(_) => self.change(|view| Ok(report(view))).await,
            None => Ok(()),
        }
    }

    /// `None`: the layers are not this host's to change now.
    fn role(&self, view: &ClusterView, vm: VmId) -> Option<Role> {
        let is_replica = |known: Known<'_>| known.owner() != self.host && known.is_there(self.host);
        let role = match self.at_home(view, vm) {
            Ok(home) if home.is_off() => Role::Off,
            Ok(_) => Role::Runs,
            Err(_) if view.vms.get(&vm)?.migration.is_none() && Known::of(view, vm).is_some_and(is_replica) => {
                Role::Replica
            }
            Err(_) => return None,
        };
        // Jobs read layers by their names.
        snapshots::jobs_of(view, vm)
            .all(|(_, work)| matches!(work, DiskWork::Test { .. }))
            .then_some(role)
    }

    /// Returns whether nothing is left to do.
    async fn tidy(&self, vm: VmId, role: Role) -> Result<bool, DisksError> {
        let Some(turn) = self.context.turns.take_if_free(vm) else {
            return Ok(false);
        };
        self.catch_up().await?;
        let spec = self.cache().read(|view| spec_of(view, vm))?;
        let place = Place::of(&self.context, vm, &spec).await?;
        let machine = match role {
            Role::Runs => Some(self.steady_machine(vm).ok_or(DisksError::Unsteady)?),
            Role::Off | Role::Replica => None,
        };
        let spec = machine
            .as_ref()
            .map_or(spec, |machine| machine.state().borrow().spec.as_ref().clone());
        let work = Tidying {
            disks: self,
            place: &place,
            vm,
            role,
            turn,
            machine,
        };
        let disks: Vec<&Disk> = own_disks(&spec)
            .filter(|disk| disk.format == DiskFormat::Qcow2)
            .collect();
        for disk in disks {
            let volume = place.volume(disk)?;
            if work.must_end() {
                return Ok(false);
            }
            let is_done = if let Some(machine) = &work.machine {
                let ((qmp, _devices), disk) = (machine.monitor().await?, disk.clone());
                work.shorten(&Chain { qmp, disk, volume }).await?
            } else if let Some(chain) = self.replica_chain(vm, &spec, &place, disk).await? {
                work.shorten(&chain).await?
            } else {
                !tokio::fs::try_exists(&volume).await? || work.shorten_closed(&place, disk).await?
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
        let _turn = self.context.turns.take(vm).await;
        self.catch_up().await?;
        let Some(machine) = self.machine(vm) else {
            return Ok(());
        };
        machine.unquiesce().await;
        // Only this host knows that the guest's file systems have to be thawed.
        if machine.is_quiesced() {
            return Err(DisksError::Unsteady);
        }
        self.settle(&machine).await
    }

    /// Ends what an earlier server has begun with the layers of a VM. The caller has the turn.
    pub(super) async fn settle(&self, machine: &Machine) -> Result<(), DisksError> {
        let spec = std::sync::Arc::clone(&machine.state().borrow().spec);
        let place = Place::of(&self.context, machine.key().vm, &spec).await?;
        let disks: Vec<&Disk> = own_disks(&spec)
            .filter(|disk| disk.format == DiskFormat::Qcow2)
            .collect();
        for disk in disks {
            if place.layers(disk).await?.len() > 1 {
                let ((qmp, _devices), volume, disk) = (machine.monitor().await?, place.volume(disk)?, disk.clone());
                Chain { qmp, disk, volume }.settle().await?;
            }
        }
        Ok(())
    }
}

struct Tidying<'a> {
    disks: &'a Disks,
    place: &'a Place,
    vm: VmId,
    role: Role,
    turn: Turn,
    machine: Option<Machine>,
}

impl Tidying<'_> {
    fn must_end(&self) -> bool {
        let is_busy = |machine: &Machine| {
            let state = machine.state().borrow().clone();
            state.action.is_some() || state.frozen
        };
        let has_role = self
            .disks
            .cache()
            .read(|view| self.disks.role(view, self.vm) == Some(self.role));
        self.turn.is_wanted() || !has_role || self.machine.as_ref().is_some_and(is_busy)
    }

    /// The next step, if the pool has room for it.
    async fn next(&self, disk: &Disk, files: &[Layer]) -> Result<Option<Tidy>, DisksError> {
        let (all, mut kept) = (
            files.to_vec(),
            self.disks.cache().read(|view| snapshots::kept_tags(view, self.vm)),
        );
        let (layers, step, free_bytes) = on_disk(move || {
            let mut layers = Vec::new();
            for file in &all {
                let (tag, metadata) = (tag_of(file).to_owned(), file.path.metadata()?);
                // Replaced disks have it, too.
                kept.extend((metadata.nlink() > 1).then(|| tag.clone()));
                let used_bytes = metadata.blocks() * 512;
                layers.push(snapshots::Layer { tag, used_bytes });
            }
            let free = all.first().map(|file| rustix::fs::statvfs(&file.path)).transpose()?;
            let step = snapshots::tidy(&layers, &kept);
            Ok((layers, step, free.map_or(0, |free| free.f_bavail * free.f_frsize)))
        })
        .await?;
        let (Some(step), Some(volume)) = (step, disk.own_volume()) else {
            return Ok(None);
        };
        // Until a merge has ended, what the lower layer lacks is in the pool twice.
        let upper = if let Tidy::Merge(index) = step { index - 1 } else { 0 };
        let fits = |bytes: u64| bytes + bytes / 4 <= free_bytes;
        let mut needed_bytes = layers.get(upper).map_or(0, |upper| upper.used_bytes);
        if let Some([upper, lower]) = files.get(upper..upper + 2).filter(|_| !fits(needed_bytes)) {
            let programs = self.disks.programs();
            needed_bytes = programs.merge_growth_bytes(disk, &self.place.0, [upper, lower]).await?;
        }
        if fits(needed_bytes) {
            return Ok(Some(step));
        }
        let needed_mb = (needed_bytes + needed_bytes / 4) >> 20;
        Err(DisksError::NoRoom(
            volume.pool,
            format!("needs {needed_mb} MiB of free space to merge layers"),
        ))
    }

    async fn shorten(&self, chain: &Chain) -> Result<bool, DisksError> {
        let volume = chain.volume.clone();
        // Also true of a QEMU of an older version, which could not settle.
        if on_disk(move || layers::list(&volume, layers::LAYER)).await?.is_empty() {
            return Ok(true);
        }
        while !self.must_end() {
            let layers = chain.settle().await?;
            match self.next(&chain.disk, &layers).await? {
                Some(Tidy::Merge(index)) => drop(chain.merge(&layers, index, || self.must_end()).await?),
                // A VM that is off may start on another host at any time. A merge keeps it out with its locks.
                Some(Tidy::Seal) if self.role != Role::Off => {
                    let tag = snapshots::tag(OperationId::from_uuid(Uuid::new_v4()));
                    seal_one(chain, &self.disks.context.qemu_img, &tag).await?;
                }
                Some(Tidy::Seal) | None => return Ok(true),
            }
        }
        Ok(false)
    }

    /// The same for a disk that no program has open.
    async fn shorten_closed(&self, place: &Place, disk: &Disk) -> Result<bool, DisksError> {
        let volume = place.volume(disk)?;
        if !matches!(self.next(disk, &place.layers(disk).await?).await?, Some(Tidy::Merge(_))) {
            return Ok(on_disk(move || layers::remove_unused(&volume)).await.map(|()| true)?);
        }
        let served = self.disks.programs().daemon.serve(disk, &place.0, false).await?;
        let shortened = async {
            let (qmp, disk) = (served.monitor(disk).await?, disk.clone());
            self.shorten(&Chain { qmp, disk, volume }).await
        };
        let shortened = shortened.await;
        served.end().await;
        shortened
    }
}
