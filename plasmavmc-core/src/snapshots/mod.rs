//! Snapshots and backups of a VM: when its disks may be sealed or replaced, and which sealed layers stay.
//!
//! ```text
//!   [image] <- sealed layer <- ... <- sealed layer <- the file that the guest writes
//! ```
//! A sealed layer has a tag, which the operation that sealed it gives to the layers of all disks. A snapshot is a tag that is
//! kept. So is the last backup, because the next one has to read only the layers above it. A layer whose tag nobody
//! keeps is merged with the one above.
//!
//! Disks are replaced in two steps, so that all of them change or none: their host prepares files beside them and
//! commits [`replace`], then the files get their names. The VM does not start in between ([`start_blocker`]).
//!
//! Must never: release the layer of a running operation; treat a replica as in sync with disks that were replaced.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{
    DesiredPower, Disk, DiskFormat, DiskTask, GuestOs, HostId, LiveRestore, ObservedState, Operation, OperationId,
    Reason, ReplacedDisks, ReplicaState, RestorePoints, ShortName, Snapshot, Task, TransferState, VmId, VmRecord,
    VmSpec,
};

use crate::problem::{BySubject, LONG_DELAY_MS, Problem};
use crate::replicas::{ReplicaSet, record};
use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::view::{ClusterView, Stored, VmView};
use crate::vms::lifecycle::{
    Rejection, check_not_deleted, check_not_moving_disks, check_not_restoring, check_not_transferred, is_held_at_start,
    rejection,
};
use crate::vms::visible::is_off;

pub mod consent;
pub mod discard;
pub mod disk_move;
pub mod lineage;
pub mod raw;
pub mod scrub;
pub mod seals;
pub mod space;
pub mod tree;

/// Every layer makes some reads slower.
pub const MAX_SNAPSHOTS: usize = 16;
/// The active layer is merged into an unreferenced layer below it once it has this size...
const MIN_MERGE_BYTES: u64 = 256 << 20;
/// ...and this fraction of that layer's size. Until then, some data is stored twice.
const MERGE_SIZE_DIVISOR: u64 = 8;
/// A layer up to this size is as good as empty. It stays, because a merge would free nothing...
const EMPTY_LAYER_BYTES: u64 = 4 << 20;
/// ...if that would have to copy this much into it.
const COSTLY_MERGE_BYTES: u64 = 64 << 20;

/// The tag of the layers that an operation seals on the VM's host.
pub fn tag(operation: OperationId) -> String {
    operation.as_uuid().simple().to_string()
}

/// The same on replicas. It differs, because a replica may seal too late, and then its layers must not count.
pub fn replica_tag(operation: OperationId) -> String {
    format!("{}r", tag(operation))
}

/// The restore points of a VM; none if nothing is stored.
pub fn restore_points(view: &ClusterView, vm: VmId) -> RestorePoints {
    let stored = view.vms.get(&vm).and_then(|vm| vm.restore_points.as_ref());
    stored.map(|stored| stored.value.clone()).unwrap_or_default()
}

/// The operations that work on the disks of a VM now.
pub fn disk_operations(view: &ClusterView, vm: VmId) -> impl Iterator<Item = (&Operation, &DiskTask)> {
    let open = view.unfinished_operations();
    open.filter_map(move |operation| match &operation.task {
        Task::Disks { vm: of, work, .. } if *of == vm => Some((operation, work)),
        _ => None,
    })
}

/// The snapshots of a VM, and those that an undo would bring back. Some are both.
pub fn restorable_snapshots(points: &RestorePoints) -> impl Iterator<Item = &Snapshot> {
    let replaced = points.replaced.iter().flat_map(|replaced| &replaced.snapshots);
    points.snapshots.iter().chain(replaced)
}

/// The tags whose layers must not be merged away. A half-merged layer still has its tag, so a released tag must never
/// be kept again.
pub fn kept_tags(view: &ClusterView, vm: VmId) -> BTreeSet<String> {
    let kept = seals::TrustedSeals::for_vm(view, vm).tags.into_values();
    kept.flat_map(|seal| [tag(seal), replica_tag(seal)]).collect()
}

/// The tags of the operations that are open, that have committed a replacement, or whose replaced files are kept. Staged
/// and replaced files with any other tag are stale.
pub fn needed_tags(view: &ClusterView) -> BTreeSet<String> {
    let open = view
        .unfinished_operations()
        .filter(|it| matches!(it.task, Task::Disks { .. }));
    let mut operations: Vec<OperationId> = open.map(|it| it.id).collect();
    for points in view.vms.values().filter_map(|vm| vm.restore_points.as_ref()) {
        operations.extend(points.value.replacing);
        operations.extend(points.value.replaced.as_ref().map(|replaced| replaced.operation));
    }
    operations.into_iter().map(tag).collect()
}

/// One file of a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layer {
    /// Empty for the active layer.
    pub tag: String,
    pub used_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompactionStep {
    /// The layer with this index takes the data and the tag of the one above.
    Merge(usize),
    /// Seal the active layer, so that it can be merged.
    Seal,
}

/// The next step that shortens a backing chain. `layers` begin with the active layer, which is never merged itself: a
/// crash between QEMU's pivot to the layer below and the renaming of the files would lose writes.
pub fn next_compaction(layers: &[Layer], kept: &BTreeSet<String>, headroom_bytes: u64) -> Option<CompactionStep> {
    let should_merge = |upper: &Layer, lower: &Layer| {
        !kept.contains(&lower.tag) && (lower.used_bytes > EMPTY_LAYER_BYTES || upper.used_bytes < COSTLY_MERGE_BYTES)
    };
    if let Some(index) = (2..layers.len()).find(|index| should_merge(&layers[index - 1], &layers[*index])) {
        return Some(CompactionStep::Merge(index));
    }
    let [written, below, ..] = layers else { return None };
    let is_large = written.used_bytes >= MIN_MERGE_BYTES.max(below.used_bytes / MERGE_SIZE_DIVISOR);
    let is_urgent = below.used_bytes > EMPTY_LAYER_BYTES && space::is_seal_urgent(written.used_bytes, headroom_bytes);
    (should_merge(written, below) && (is_large || is_urgent)).then_some(CompactionStep::Seal)
}

/// The operation that makes an image from a disk of this VM now.
pub fn active_image_operation(view: &ClusterView, vm: VmId) -> Option<&Operation> {
    let mut open = view.unfinished_operations();
    open.find(|operation| matches!(&operation.task, Task::CreateImage { vm: read, .. } if *read == vm))
}

/// The same, if it reads the file that the guest would write.
pub fn exclusive_image_operation(view: &ClusterView, vm: VmId) -> Option<&Operation> {
    view.unfinished_operations().find(
        |operation| matches!(operation.task, Task::CreateImage { vm: read, reads_snapshot: false, .. } if read == vm),
    )
}

/// Whether a VM is neither starting nor stopping.
pub fn is_vm_steady(view: &ClusterView, vm: VmId) -> bool {
    let runs = |state: &ObservedState| matches!(state, ObservedState::Running | ObservedState::Paused { .. });
    let is_steady = |vm: &VmView| is_off(vm) || vm.current_status().is_some_and(|status| runs(&status.value.state));
    view.vms.get(&vm).is_none_or(is_steady)
}

/// Why a VM does not start now.
pub fn start_blocker(view: &ClusterView, vm: VmId) -> Option<&'static str> {
    let stored = view.vms.get(&vm)?;
    let points = &stored.restore_points.as_ref()?.value;
    let is_open = |id| disk_operations(view, vm).any(|(operation, _)| operation.id == id);
    let is_moving = stored.is_switching_pools() || disk_move::is_copying_content(view, stored);
    match points.replacing {
        _ if is_moving => Some("its disks are being moved to another pool"),
        Some(_) => Some("its disks are being replaced"),
        None => points
            .sealing
            .is_some_and(is_open)
            .then_some("a snapshot of its disks is in progress"),
    }
}

/// Whether this is the first online host, which does the work that any single host could do.
pub fn is_first_online_host(view: &ClusterView, host: HostId) -> bool {
    view.hosts.keys().find(|host| view.open_session_epoch(**host).is_some()) == Some(&host)
}

/// A VM whose disks exist, on a host that has all their data.
#[derive(Debug, Clone, Copy)]
pub struct VmDisks<'a> {
    view: &'a ClusterView,
    vm: &'a VmView,
    pub record: &'a Stored<VmRecord>,
    pub host: HostId,
}

impl<'a> VmDisks<'a> {
    pub fn for_vm(view: &'a ClusterView, id: VmId) -> Result<Self, Rejection> {
        let known = view.vms.get(&id);
        let Some((vm, record)) = known.and_then(|vm| Some((vm, vm.record.as_ref()?))) else {
            return Err(rejection(Reason::VmNotFound, format!("VM {id} not found")));
        };
        check_not_deleted(&record.value, &[])?;
        let name = &record.value.spec().name;
        let found = vm.placement.as_ref().map(|placement| Self {
            view,
            vm,
            record,
            host: placement.value.host,
        });
        let found = found.filter(|found| !found.disks().is_empty()).ok_or_else(|| {
            let message = format!("VM {name} has no pool volume of its own. Disks are created at the first start");
            rejection(Reason::NoDisks, message)
        })?;
        let is_behind = |known: ReplicaSet<'_>| {
            known
                .replica(found.host)
                .is_none_or(|copy| copy.state != ReplicaState::InSync)
        };
        if ReplicaSet::for_vm(view, id).is_some_and(is_behind) {
            let message = format!("the host of VM {name} has no in-sync replica: check the state of its replicas");
            return Err(rejection(Reason::DisksElsewhere, message).with_detail("vm", name));
        }
        Ok(found)
    }

    fn id(&self) -> VmId {
        self.record.value.id()
    }

    pub fn is_off(&self) -> bool {
        is_off(self.vm)
    }

    /// Whether no QEMU has the disks open, or is about to.
    pub fn is_idle(&self) -> bool {
        crate::vms::visible::is_idle(self.vm)
    }

    /// Also true while the VM is stopped only for an operation.
    pub fn should_run(&self) -> bool {
        self.record.value.power() == DesiredPower::On || restore_points(self.view, self.id()).stopped_by.is_some()
    }

    /// The disks that were created for the VM, and that it writes.
    pub fn disks(&self) -> Vec<Disk> {
        let made = self.vm.status.as_ref().map(|status| &status.value.volumes);
        let is_made = |disk: &&Disk| {
            made.zip(disk.own_volume())
                .is_some_and(|(made, own)| made.contains(&own))
        };
        self.record.value.spec().disks.iter().filter(is_made).cloned().collect()
    }

    /// Whether the destination of a migration may have the files open, or they are being replaced.
    pub fn are_changing_hands(&self) -> bool {
        let is_moving = self
            .vm
            .replicas
            .as_ref()
            .is_some_and(|record| record.value.moving.is_some());
        is_moving || self.vm.is_arriving() || restore_points(self.view, self.id()).replacing.is_some()
    }

    /// Fails while another operation changes the disks' files, or needs them unchanged.
    pub fn check_not_busy(&self) -> Result<(), Rejection> {
        let points = self.vm.restore_points.as_ref();
        let why = if self.vm.migration.is_some() || self.vm.is_arriving() {
            "it is being migrated"
        } else if self.vm.is_switching_pools() {
            "its disks are being moved to another pool"
        } else if points.is_some_and(|points| points.value.replacing.is_some()) {
            "its disks are being replaced"
        } else if exclusive_image_operation(self.view, self.id()).is_some() {
            "an image is being created from its disk"
        } else {
            return Ok(());
        };
        let message = format!("VM {} is busy: {why}. Try again later", self.record.value.spec().name);
        Err(rejection(Reason::DisksBusy, message))
    }

    /// Checks that an operation may begin.
    pub fn admit_operation(&self, work: &DiskTask) -> Result<(), Rejection> {
        let name = &self.record.value.spec().name;
        self.check_not_busy()?;
        if !matches!(work, DiskTask::Revert { .. } | DiskTask::Restore { .. }) {
            check_not_restoring(self.vm)?;
        }
        check_transfer(self.vm, work)?;
        if let Some((other, _)) =
            disk_operations(self.view, self.id()).find(|(_, other)| operations_conflict(work, other))
        {
            let message = format!(
                "VM {name} is busy: {} in progress (operation {}). Wait for it to finish, or cancel it",
                other.task.verb(),
                other.id
            );
            return Err(rejection(Reason::OperationInProgress, message).blocked_by(other.id));
        }
        let only_reads = matches!(work, DiskTask::Backup { .. } | DiskTask::Test { .. } | DiskTask::Export);
        if !only_reads || disk_move::is_copying_content(self.view, self.vm) {
            check_not_moving_disks(self.vm)?;
        }
        let raw = self.disks().into_iter().find(|disk| disk.format == DiskFormat::Raw);
        if matches!(work, DiskTask::Export) {
            raw::RawDisks::for_vm(self.view, self.id())?;
        } else if let Some(disk) = raw {
            let message = format!(
                "disk {} of VM {name} is raw, but moves, scrubs, snapshots and backups require qcow2. Stop and clone the \
                 VM to convert its disks. The clone has new addresses and a new TPM",
                disk.name
            );
            return Err(rejection(Reason::DiskIsRaw, message).with_detail("vm", name));
        }
        let snapshots = restore_points(self.view, self.id()).snapshots;
        match work {
            DiskTask::Snapshot { .. } | DiskTask::Backup { .. } | DiskTask::Move { .. } | DiskTask::Export
                if is_held_at_start(self.vm) =>
            {
                let message = format!("VM {name} was started paused and has not booted yet: resume or stop it first");
                Err(rejection(Reason::VmPaused, message).with_detail("vm", name))
            }
            DiskTask::Snapshot { snapshot, .. } if snapshots.iter().any(|other| other.name == *snapshot) => {
                let message = format!("snapshot {snapshot} of VM {name} already exists: choose another name");
                Err(rejection(Reason::SnapshotExists, message))
            }
            DiskTask::Snapshot { snapshot, .. } if snapshot.as_str() == ReplacedDisks::SNAPSHOT_NAME => {
                let message = format!(
                    "the name {snapshot} is reserved for disks replaced by a restore or revert: choose another name"
                );
                Err(rejection(Reason::SnapshotExists, message))
            }
            DiskTask::Snapshot { .. } if snapshots.len() >= MAX_SNAPSHOTS => {
                let message = format!("VM {name} has reached the limit of {MAX_SNAPSHOTS} snapshots: delete one");
                Err(rejection(Reason::TooManySnapshots, message))
            }
            DiskTask::Revert { snapshot, .. } => self
                .check_can_revert(snapshot)
                .and_then(|()| consent::check(self.view, self.id(), work)),
            DiskTask::Restore { .. } => consent::check(self.view, self.id(), work),
            _ if work.is_scrub() && !scrub::has_layers(self.view, self.record.value.spec()) => {
                let message = format!("the disks of VM {name} are in Ceph, which scrubs them itself");
                Err(rejection(Reason::PoolScrubsItself, message))
            }
            _ if work.is_scrub() && self.record.value.spec().is_replicated() && self.vm.replicas.is_none() => {
                let message = format!("VM {name} has no replica yet: scrub it when its replicas are in sync");
                Err(rejection(Reason::ScrubIncomplete, message))
            }
            _ => Ok(()),
        }
    }

    fn check_can_revert(&self, snapshot: &ShortName) -> Result<(), Rejection> {
        match replaced_disks(self.view, self.id(), snapshot) {
            Some(replaced) => self.check_has_replaced(&replaced),
            None => find(self.view, self.id(), snapshot).map(drop),
        }
    }

    /// Replaced disks in a local pool stay on their host when the VM moves.
    fn check_has_replaced(&self, replaced: &ReplacedDisks) -> Result<(), Rejection> {
        let spec = self.record.value.spec();
        let is_shared = spec.own_pools().iter().any(|pool| self.view.is_shared_pool(pool));
        let Some(host) = replaced.host.filter(|host| *host != self.host && !is_shared) else {
            return Ok(());
        };
        let place = match self.view.host_record(host) {
            Some(record) => format!("are on host {}: migrate the VM to that host first", record.name()),
            None => "were on a host that has been removed: revert to another snapshot, or restore a backup".to_owned(),
        };
        let name = &spec.name;
        let message = format!("the disks that VM {name} had before its last revert or restore {place}");
        Err(rejection(Reason::DisksElsewhere, message).with_detail("vm", name))
    }

    /// Checks that a temporary snapshot with this name can be taken now, and would have all disks that a clone needs.
    pub fn admit_clone(&self, snapshot: &ShortName) -> Result<(), Rejection> {
        self.admit_operation(&DiskTask::Snapshot {
            snapshot: snapshot.clone(),
            description: String::new(),
        })?;
        let (spec, created) = (self.record.value.spec(), self.disks());
        let name = &spec.name;
        if let Some(disk) = spec.writable_disks().find(|disk| !created.contains(disk)) {
            let message = format!(
                "disk {} of VM {name} has not been created yet: try again in a moment, or restart the VM",
                disk.name
            );
            return Err(rejection(Reason::DiskNotCreated, message).with_detail("vm", name));
        }
        if self.view.open_session_epoch(self.host).is_none() {
            let host = self.view.host_name(self.host);
            let message = format!("host {host} of VM {name} is offline: start the host, or wait for the failover");
            return Err(rejection(Reason::DisksElsewhere, message).with_detail("vm", name));
        }
        Ok(())
    }

    /// Changes the restore points, unless the VM has changed or moved since it was read.
    pub fn edit_restore_points(&self, change: impl FnOnce(&mut RestorePoints)) -> Transaction {
        let write = edit_restore_points(self.view, self.id(), change).unwrap_or_default();
        write.expect_unchanged(Key::Placement(self.id()), self.vm.placement.as_ref())
    }

    /// Commits the replacement of the disks by this operation's files, which have these snapshots. `None`: a process of the
    /// VM may still be running.
    pub fn replace(
        &self,
        operation: OperationId,
        snapshots: Vec<Snapshot>,
        live: Option<LiveRestore>,
        now_ms: u64,
    ) -> Option<Transaction> {
        let reverted_to = disk_operations(self.view, self.id()).find_map(|(it, work)| match work {
            DiskTask::Revert { snapshot, .. } if it.id == operation => Some(snapshot),
            _ => None,
        });
        let is_restore = disk_operations(self.view, self.id())
            .any(|(it, work)| it.id == operation && matches!(work, DiskTask::Restore { .. }));
        let ends_return = is_awaited_restore(self.view, self.id(), operation);
        let is_undo = reverted_to.is_some_and(|name| name.as_str() == ReplacedDisks::SNAPSHOT_NAME);
        let write = self.edit_restore_points(|points| {
            points.replacing = Some(operation);
            // In this commit, because a repeated restore would discard the old disks.
            points.transfer.take_if(|_| ends_return);
            // These reports are about the old files.
            points.scrubs.retain(|_, report| !report.is_unreadable);
            for report in points.scrubs.values_mut() {
                report.is_outdated |= report.has_damage() || is_undo;
                // The scrub that is now due finds it again in a disk that the backup lacks.
                if is_restore {
                    report.damaged_bytes = 0;
                }
            }
            note_rollback(points, self.record.value.spec(), operation);
            // The last whole disks are worth more than those of an unfinished live restore.
            if is_restore && points.live_restore.is_some() && points.replaced.is_some() {
                points.live_restore = live;
                return;
            }
            let base = reverted_to.and_then(|name| match points.snapshots.iter().find(|it| it.name == *name) {
                Some(snapshot) => Some(snapshot.operation),
                None => points
                    .lineage
                    .parents
                    .get(&points.replaced.as_ref()?.operation)
                    .copied(),
            });
            let shares_layers = if is_undo {
                points.replaced.as_ref().is_some_and(|undone| undone.shares_layers)
            } else {
                reverted_to.is_some()
            };
            points.replaced = Some(ReplacedDisks {
                operation,
                shares_layers,
                at_ms: now_ms,
                host: Some(self.host),
                live_restore: std::mem::replace(&mut points.live_restore, live),
                snapshots: std::mem::replace(&mut points.snapshots, snapshots),
            });
            lineage::record(points, operation, base);
        });
        let write = write.expect_unchanged(Key::Status(self.id()), self.vm.status.as_ref());
        match ReplicaSet::for_vm(self.view, self.id()) {
            _ if !self.is_off() => None,
            Some(known) => record::prepare_disk_replacement(&known, write, now_ms),
            None => Some(write.expect_absent(Key::Replicas(self.id()))),
        }
    }
}

/// Whether a workflow is moving this VM between clusters.
pub fn is_changing_sites(view: &ClusterView, vm: VmId) -> bool {
    let mut open = view.unfinished_operations();
    open.any(|it| it.workflow().is_some_and(|it| it.kind.is_between_sites()) && it.task.vms().any(|(id, _)| id == vm))
}

/// Whether this operation of a take-over gives a VM the disks that it has had in the other cluster.
fn is_awaited_restore(view: &ClusterView, vm: VmId, operation: OperationId) -> bool {
    let Some(TransferState::Returning { backup: awaited }) =
        view.vms.get(&vm).and_then(VmView::transfer).map(|it| &it.state)
    else {
        return false;
    };
    is_changing_sites(view, vm)
        && disk_operations(view, vm).any(|(it, work)| {
            it.id == operation && matches!(work, DiskTask::Restore { backup, .. } if backup == awaited)
        })
}

/// A VM that leaves for another cluster keeps its disks as they are, and one that has left gets no more backups.
fn check_transfer(vm: &VmView, work: &DiskTask) -> Result<(), Rejection> {
    match (vm.transfer().map(|it| &it.state), work) {
        (Some(TransferState::Leaving { .. }), DiskTask::Backup { .. }) => Ok(()),
        (Some(TransferState::Returning { backup: awaited }), DiskTask::Restore { backup, .. }) if awaited == backup => {
            Ok(())
        }
        (_, DiskTask::Backup { .. } | DiskTask::Restore { .. } | DiskTask::Revert { .. }) => check_not_transferred(vm),
        _ => Ok(()),
    }
}

/// Whether two operations of one VM must not run together.
fn operations_conflict(one: &DiskTask, other: &DiskTask) -> bool {
    let replaces = |work: &DiskTask| {
        matches!(
            work,
            DiskTask::Revert { .. } | DiskTask::Restore { .. } | DiskTask::Move { .. }
        )
    };
    let is_same =
        std::mem::discriminant(one) == std::mem::discriminant(other) && one.backup_target() == other.backup_target();
    is_same || replaces(one) && !other.only_reads() || replaces(other) && !one.only_reads()
}

/// Gives a Windows guest a new generation id, by which a domain controller learns that it has lost changes.
pub fn note_rollback(points: &mut RestorePoints, spec: &VmSpec, by: OperationId) {
    if spec.os == GuestOs::Windows {
        points.rolled_back_by = Some(by);
    }
}

/// Changes the restore points of a VM. `None`: it is deleted.
pub fn edit_restore_points(
    view: &ClusterView,
    id: VmId,
    change: impl FnOnce(&mut RestorePoints),
) -> Option<Transaction> {
    let vm = view.vms.get(&id)?;
    let record = vm.record.as_ref().filter(|record| !record.value.is_deleted())?;
    let mut points = restore_points(view, id);
    change(&mut points);
    let write = Transaction::new()
        .expect(Key::VmRecord(id), record.revision)
        .expect_unchanged(Key::Snapshots(id), vm.restore_points.as_ref());
    Some(write.put(Entry::Snapshots(id, points)))
}

/// Stores a host's report: whether it has the snapshots of these operations, and why it cannot merge. Also releases the
/// checkpoints of replicas that no longer exist. `None`: nothing has changed.
pub fn record_host_report(
    view: &ClusterView,
    vm: VmId,
    host: HostId,
    has: &BTreeMap<OperationId, bool>,
    merge_problem: Option<&str>,
) -> Option<Transaction> {
    let mut next = restore_points(view, vm);
    for snapshot in &mut next.snapshots {
        match has.get(&snapshot.operation) {
            Some(true) => drop(snapshot.hosts.insert(host)),
            Some(false) => drop(snapshot.hosts.remove(&host)),
            None => {}
        }
    }
    seals::release_checkpoints(view, vm, &mut next);
    next.merge_problems.remove(&host);
    next.merge_problems
        .extend(merge_problem.map(|problem| (host, problem.to_owned())));
    (next != restore_points(view, vm)).then(|| edit_restore_points(view, vm, |points| *points = next))?
}

pub fn record_merge_backlog(view: &ClusterView, vm: VmId, host: HostId, is_behind: bool) -> Option<Transaction> {
    edit_restore_points(view, vm, |points| {
        points
            .merge_backlogs
            .retain(|other| *other != host && view.hosts.contains_key(other));
        points.merge_backlogs.extend(is_behind.then_some(host));
    })
}

/// The snapshot problems to alert on, by subject.
pub fn problems(view: &ClusterView) -> BySubject<Problem> {
    let mut found = scrub::problems(view);
    for record in view.vm_records().filter(|record| !record.is_deleted()) {
        let (vm, name, points) = (record.id(), &record.spec().name, restore_points(view, record.id()));
        let mut add = |key, text| found.insert(key, Problem::about_vm(vm, LONG_DELAY_MS, text));
        let has_disks = |host: HostId| {
            view.vms.get(&vm).is_some_and(|vm| vm.involves_host(host))
                || ReplicaSet::for_vm(view, vm).is_some_and(|known| known.is_in_sync(host))
        };
        let hosts: Vec<HostId> = view.hosts.keys().copied().filter(|host| has_disks(*host)).collect();
        if let Some(why) = points
            .live_restore
            .as_ref()
            .and_then(|restore| restore.problem.as_ref())
        {
            add(
                format!("restore {vm}"),
                format!("the live restore of VM {name} is stalled, and its guest may be waiting: {why}"),
            );
        }
        if let Some(why) = points.disk_move.as_ref().and_then(|record| record.problem.as_ref()) {
            add(
                format!("move {vm}"),
                format!(
                    "the move of the disks of VM {name} is stalled, so the VM can neither start nor fail over: {why}. \
                     If its old files are lost or damaged, copy what you need from the guest while it runs, then \
                     delete the VM and restore its backup"
                ),
            );
        }
        for (host, why) in points.merge_problems.iter().filter(|(host, _)| hosts.contains(host)) {
            let text = format!(
                "host {} cannot seal or merge the disk layers of VM {name}, so deleted snapshots keep their space and a \
                 resync takes longer: {why}",
                view.host_name(*host)
            );
            add(format!("merge {vm} {host}"), text);
        }
        for snapshot in points.snapshots.iter().filter(|snapshot| !snapshot.hosts.is_empty()) {
            let Some(lacking) = hosts.iter().find(|host| !snapshot.hosts.contains(host)) else {
                continue;
            };
            let text = format!(
                "snapshot {} of VM {name} is missing on host {}, and can be used only on the hosts that have it. Until \
                 you delete the snapshot, the last replica that has it is kept, even on a drained host",
                snapshot.name,
                view.host_name(*lacking)
            );
            add(format!("snapshot {}", snapshot.operation), text);
        }
    }
    found
}

/// The replaced disks of a VM, if it has some and this is their name.
pub fn replaced_disks(view: &ClusterView, vm: VmId, name: &ShortName) -> Option<ReplacedDisks> {
    restore_points(view, vm)
        .replaced
        .filter(|_| name.as_str() == ReplacedDisks::SNAPSHOT_NAME)
}

/// Releases the expired replaced disks of one VM on this host.
pub fn expire_replaced_disks(view: &ClusterView, host: HostId, now_ms: u64) -> Option<Transaction> {
    let is_expired = |vm: &VmView| {
        let replaced = vm
            .restore_points
            .as_ref()
            .and_then(|points| points.value.replaced.as_ref());
        vm.involves_host(host)
            && vm.live_restore().is_none()
            && replaced.is_some_and(|replaced| replaced.is_expired(now_ms))
    };
    let mut expired = view.vms.iter().filter(|(_, vm)| is_expired(vm));
    expired.find_map(|(vm, _)| edit_restore_points(view, *vm, |points| points.replaced = None))
}

/// Why deleting the snapshot with this index frees no space for now.
pub fn retained_space_reason(view: &ClusterView, vm: VmId, index: usize) -> Option<String> {
    let points = restore_points(view, vm);
    let operation = points.snapshots.get(index)?.operation;
    if restorable_snapshots(&points)
        .filter(|snapshot| snapshot.operation == operation)
        .count()
        > 1
    {
        return Some(format!(
            "snapshot {} still uses its data: the space is freed when that snapshot is deleted, within a day",
            ReplacedDisks::SNAPSHOT_NAME
        ));
    }
    (index + 1 == points.snapshots.len() && is_off(view.vms.get(&vm)?))
        .then(|| "it was the newest snapshot, so its space is freed only when the VM runs again".to_owned())
}

/// Whether a VM has a snapshot of this name that its host has not reported. The host may have it all the same: its
/// reports lag behind a migration or a failover.
pub fn is_unreported(view: &ClusterView, vm: VmId, name: &str) -> bool {
    let Some(host) = view.vms.get(&vm).and_then(VmView::host) else {
        return false;
    };
    let snapshots = restore_points(view, vm).snapshots;
    snapshots
        .iter()
        .any(|it| it.name.as_str() == name && !it.hosts.contains(&host))
}

/// Refuses a snapshot that the VM's host lacks. `listings` has the name and the snapshots of each host that was asked
/// and has answered.
pub fn check_on_vm_host(
    view: &ClusterView,
    vm: VmId,
    name: &str,
    listings: &[(String, Vec<String>)],
) -> Result<(), Rejection> {
    let Some(host) = view
        .vms
        .get(&vm)
        .and_then(VmView::host)
        .map(|host| view.host_name(host))
    else {
        return Ok(());
    };
    let has_it = |snapshots: &[String]| snapshots.iter().any(|it| it == name);
    if listings
        .iter()
        .all(|(other, snapshots)| *other != host || has_it(snapshots))
    {
        return Ok(());
    }
    let remedy = match listings.iter().find(|(_, snapshots)| has_it(snapshots)) {
        Some((other, _)) => format!("migrate the VM to host {other} first"),
        None => "start a host that has it, or choose another snapshot".to_owned(),
    };
    let vm = view.vm_name(vm);
    let message = format!("snapshot {name} of VM {vm} is missing or damaged on its host {host}: {remedy}");
    Err(rejection(Reason::DisksElsewhere, message).with_detail("vm", vm))
}

/// A snapshot and its index in the VM's list.
pub fn find(view: &ClusterView, vm: VmId, name: &ShortName) -> Result<(usize, Snapshot), Rejection> {
    let mut snapshots = restore_points(view, vm).snapshots.into_iter().enumerate();
    snapshots.find(|(_, snapshot)| snapshot.name == *name).ok_or_else(|| {
        let vm = view.vm_name(vm);
        let message = format!("snapshot {name} of VM {vm} not found");
        rejection(Reason::SnapshotNotFound, message).with_detail("vm", vm)
    })
}

#[cfg(test)]
pub(crate) mod tests;
