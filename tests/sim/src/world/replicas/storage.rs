//! The local pool of a host, and its faults.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::replicas::primary::PendingDiskChange;
use plasmavmc_core::replicas::replica::{PoolDiskState, is_trusted};
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::{OperationId, ReplicaEpoch, VmId};

use super::BLOCKS_PER_VM;
use super::io::BlockGraph;
use super::layers::SealedLayers;
use super::replace::SideFiles;
use crate::breaks::Break;
use crate::world::external::ExternalEvent;
use crate::world::{SimEvent, World};

/// The disks of one VM on one host. Each write has a value of its own.
#[derive(Debug, Clone)]
pub(super) struct ReplicaFile {
    pub id: ReplicaEpoch,
    pub cached: [u64; BLOCKS_PER_VM],
    /// What survives a power failure.
    pub durable: [u64; BLOCKS_PER_VM],
    /// No guest has ever had this content.
    pub is_inconsistent: bool,
    /// It has writes that an admin gave up by recovering from an older replica.
    pub must_be_kept: bool,
    pub damage: Option<Damage>,
    pub layers: SealedLayers,
}

/// Why the files of a replica cannot be opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Damage {
    /// The keeper finds it before a start.
    Header,
    /// Only QEMU and a scrub find it.
    Tables,
    /// The files have lost their names. Programs that have them open go on, and the host looks for that.
    Removed,
}

impl ReplicaFile {
    pub fn empty(id: ReplicaEpoch) -> Self {
        Self {
            id,
            cached: [0; BLOCKS_PER_VM],
            durable: [0; BLOCKS_PER_VM],
            is_inconsistent: false,
            must_be_kept: false,
            damage: None,
            layers: SealedLayers::default(),
        }
    }
}

/// An NBD server for a replica. It outlives the server of its host.
#[derive(Debug, Clone)]
pub(super) struct NbdExport {
    pub vm: VmId,
    pub number: ReplicaEpoch,
    pub is_stalled: bool,
    /// The block and value of a write that arrived during the stall.
    pub queued: Option<(usize, u64)>,
    /// Takes the writes until a resync is complete.
    pub overlay: Option<[Option<u64>; BLOCKS_PER_VM]>,
}

#[derive(Debug, Clone, Default)]
pub struct Storage {
    pub(super) files: BTreeMap<VmId, ReplicaFile>,
    /// By the operation that has made them.
    pub(super) side_files: BTreeMap<(VmId, OperationId), SideFiles>,
    /// By the key that QEMU needs to connect.
    pub(super) exports: BTreeMap<u64, NbdExport>,
    pub(super) graphs: BTreeMap<VmId, BlockGraph>,
    /// The disk returns I/O errors.
    pub(super) is_failing: bool,
    /// The pool was replaced, or files in it were damaged.
    pub(super) has_lost_data: bool,
    /// The pool's stamp on the disk, and in the store.
    stamp: u64,
    stored_stamp: u64,
    backup: Option<(u64, BTreeMap<VmId, ReplicaFile>)>,
}

impl Storage {
    pub(super) fn disk_state(&self) -> PoolDiskState {
        PoolDiskState::from_stamps(self.stamp, self.stored_stamp)
    }

    pub(super) fn can_open(&self, vm: VmId) -> bool {
        self.files.get(&vm).is_some_and(|file| file.damage.is_none())
    }

    /// The layers that also belong to replaced disks.
    pub(super) fn linked_layers(&self, vm: VmId) -> BTreeSet<String> {
        let replaced = self.side_files.iter().filter_map(|((of, _), files)| match files {
            SideFiles::Replaced(file) if *of == vm => Some(file.layers.files.keys().cloned()),
            _ => None,
        });
        replaced.flatten().collect()
    }

    fn raise_stamp(&mut self) {
        self.stored_stamp += 1;
        self.stamp = self.stored_stamp;
    }

    pub fn create_disks(&mut self, vm: VmId) {
        self.files
            .entry(vm)
            .or_insert(ReplicaFile::empty(ReplicaEpoch::from_raw(0)));
    }

    pub fn close_exports(&mut self, vm: VmId) {
        self.exports.retain(|_, export| export.vm != vm);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StorageFault {
    FailDisk,
    StallExports,
    KillExports,
    /// Ends disk errors and stalls.
    Repair,
    BackUpPool,
    /// Restores the pool of a host that is off from its backup. Without a backup, the pool is empty.
    ReplacePool,
    /// Damages the replicas that no QEMU on this host has open.
    DamageHeaders,
    DamageTables,
    RemoveFiles,
    /// Damages one sealed block of each VM that has not had that, and has another replica in sync.
    Rot,
    /// Adds or grows a disk of each VM that runs on this host. Now and then, a replica cannot follow.
    ChangeDisks,
}

impl StorageFault {
    const NAMES: [(Self, &str); 11] = [
        (Self::FailDisk, "fail-disk"),
        (Self::StallExports, "stall-exports"),
        (Self::KillExports, "kill-exports"),
        (Self::Repair, "repair-storage"),
        (Self::BackUpPool, "back-up-pool"),
        (Self::ReplacePool, "replace-pool"),
        (Self::DamageHeaders, "damage-headers"),
        (Self::DamageTables, "damage-tables"),
        (Self::RemoveFiles, "remove-files"),
        (Self::Rot, "rot"),
        (Self::ChangeDisks, "change-disks"),
    ];

    pub fn from_name(word: &str) -> Option<Self> {
        Self::NAMES
            .iter()
            .find(|(_, name)| *name == word)
            .map(|(fault, _)| *fault)
    }

    pub fn name(self) -> &'static str {
        Self::NAMES
            .iter()
            .find(|(fault, _)| *fault == self)
            .map_or("", |(_, name)| name)
    }
}

impl World {
    pub fn inject_storage_fault(&mut self, site: usize, fault: StorageFault) {
        let (is_on, has_only_copy) = (self.sites[site].powered, !self.unreplicated_vms(site).is_empty());
        let storage = &mut self.sites[site].storage;
        match fault {
            StorageFault::FailDisk => storage.is_failing = true,
            StorageFault::StallExports => storage.exports.values_mut().for_each(|export| export.is_stalled = true),
            StorageFault::KillExports => storage.exports.clear(),
            StorageFault::Repair => {
                storage.is_failing = false;
                for export in storage.exports.values_mut() {
                    export.is_stalled = false;
                    if let (Some((block, value)), Some(file)) =
                        (export.queued.take(), storage.files.get_mut(&export.vm))
                    {
                        match &mut export.overlay {
                            Some(overlay) => overlay[block] = Some(value),
                            None => file.cached[block] = value,
                        }
                    }
                }
            }
            // The daemon detects only backups that are older than its last stamp.
            StorageFault::BackUpPool if is_on && storage.disk_state() == PoolDiskState::Unchanged => {
                let mut files = storage.files.clone();
                files.values_mut().for_each(|file| file.cached = file.durable);
                storage.backup = Some((storage.stamp, files));
                storage.raise_stamp();
            }
            // Nothing can notice or undo the loss of disks that have no replicas.
            StorageFault::ReplacePool if !is_on && !has_only_copy => {
                (storage.stamp, storage.files) = storage.backup.take().unwrap_or_default();
                storage.side_files.clear();
                storage.has_lost_data = true;
            }
            StorageFault::BackUpPool | StorageFault::ReplacePool => {}
            StorageFault::DamageHeaders => self.damage_replicas(site, Damage::Header),
            StorageFault::DamageTables => self.damage_replicas(site, Damage::Tables),
            StorageFault::RemoveFiles => self.damage_replicas(site, Damage::Removed),
            StorageFault::Rot => self.rot_replicas(site),
            StorageFault::ChangeDisks => self.request_disk_changes(site),
        }
    }

    fn request_disk_changes(&mut self, site: usize) {
        let hosts = self.sites.iter().map(|site| site.host);
        let change = PendingDiskChange {
            unprepared: hosts.filter(|_| self.side_rng.percent_chance(20)).collect(),
        };
        let server = self.sites[site].server.iter_mut();
        for keeper in server.flat_map(|server| server.keepers.values_mut()) {
            if keeper.primary.is_some() {
                keeper.disk_change.get_or_insert_with(|| change.clone());
            }
        }
        self.schedule_reconcile(site, 1);
    }

    fn rot_replicas(&mut self, site: usize) {
        for vm in Vec::from_iter(self.sites[site].storage.files.keys().copied()) {
            let set = ReplicaSet::for_vm(self.store.latest_view(), vm);
            let in_sync = self
                .sites
                .iter()
                .filter(|it| set.is_some_and(|set| set.is_in_sync(it.host)));
            let is_due = in_sync.count() > 1 && !self.has_rotted(vm);
            let first = self.side_rng.index(BLOCKS_PER_VM);
            if is_due
                && self.sites[site]
                    .storage
                    .files
                    .get_mut(&vm)
                    .is_some_and(|file| file.rot(first))
            {
                self.note_rot(vm);
                self.trace_replicas(site, vm, || "a block rots".to_owned());
            }
        }
    }

    fn damage_replicas(&mut self, site: usize, damage: Damage) {
        let (view, here) = (self.store.latest_view(), &mut self.sites[site]);
        for vm in Vec::from_iter(here.storage.files.keys().copied()) {
            let is_replicated = view.vm_record(vm).is_some_and(|it| it.spec().is_replicated());
            if is_replicated && here.live_qemu(vm).is_none() {
                here.storage
                    .files
                    .entry(vm)
                    .and_modify(|file| file.damage = Some(damage));
                here.storage.has_lost_data = true;
            }
        }
    }

    /// After a power failure, any subset of the unflushed writes is on the disk.
    pub fn lose_page_cache(&mut self, site: usize) {
        if !self.has_break(Break::Reconnect) {
            self.sites[site].storage.exports.clear();
        }
        self.forget_unflushed_writes(site);
        for file in self.sites[site].storage.files.values_mut() {
            for block in (0..BLOCKS_PER_VM).filter(|_| self.rng.percent_chance(25)) {
                file.durable[block] = file.cached[block];
            }
            file.cached = file.durable;
            file.layers.lose_page_cache();
        }
    }

    /// Fails for a replaced pool as long as a record relies on its content.
    pub(super) fn raise_stamp(&mut self, site: usize, view: &ClusterView) -> bool {
        let here = &mut self.sites[site];
        let mut replicas = view
            .vms
            .values()
            .filter_map(|vm| vm.replicas.as_ref()?.value.replicas.get(&here.host));
        let is_allowed = here.storage.disk_state() == PoolDiskState::Unchanged || !replicas.any(is_trusted);
        if is_allowed {
            here.storage.raise_stamp();
        }
        is_allowed
    }

    /// Sometimes makes a host of this VM fail right now. Faults at random times rarely hit between two steps of a keeper.
    pub(super) fn maybe_fail_host(&mut self, vm: VmId) {
        if self.healed || !self.rng.percent_chance(self.setup.interrupt_percent) {
            return;
        }
        let hosts = self.sites.iter().filter(|site| site.storage.files.contains_key(&vm));
        let hosts: Vec<usize> = hosts.map(|site| site.index).collect();
        let Some(&site) = self.rng.pick(&hosts) else { return };
        let repair = ExternalEvent::Storage(site, StorageFault::Repair);
        let (fault, repair) = match self.rng.below(6) {
            0 | 1 => (ExternalEvent::PowerOff(site), ExternalEvent::PowerOn(site, 500)),
            2 => (ExternalEvent::KillServer(site), ExternalEvent::StartServer(site)),
            3 => (ExternalEvent::Isolate(site), ExternalEvent::Reconnect(site)),
            4 => (ExternalEvent::Storage(site, StorageFault::StallExports), repair),
            _ => (ExternalEvent::Storage(site, StorageFault::KillExports), repair),
        };
        let delay_ms = self.rng.in_range((0, 60));
        let duration_ms = self.rng.in_range((100, 9000));
        self.schedule_in(delay_ms, SimEvent::External(fault));
        self.schedule_in(delay_ms + duration_ms, SimEvent::External(repair));
    }
}
