//! What the owner of a VM's disks does next. Each host that has the disks runs one owner for them.
//!
//! The owner works in rounds. A round begins when something has changed, and asks [`Owner::next_action`] until that
//! returns nothing. All that a round needs is in the store and the files, so after a crash the next round just goes on.
//!
//! ```text
//!   round    prune -> settle -> inspect -> checkpoint -> record -> compare -> merge -> release pins -> scrub -> report
//!   merge    move checksums -> copy -> flush -> finalize -> close;  after a failure, only close
//!   scrub    verify -> repair -> compare -> check the files -> report
//! ```
//! Must never: drop a layer before the one below is flushed; merge into a layer whose checksums could still decide a
//! comparison; change or remove a layer that an operation or a resync reads.

pub mod compare;
pub mod moving;
pub mod resync;
mod scrub;
pub mod seal;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use plasmavmc_types::{DiskTask, HostId, OperationId, ScrubReport, ShortName, VmId};

use crate::disk_space::FilesystemSpace;
use crate::operations::replace::pending_rename;
use crate::replicas::ReplicaSet;
use crate::snapshots::seals::{SealPurpose, TrustedSeals, WriteLoad};
use crate::snapshots::tree::{ACTIVE, LayerTree};
use crate::snapshots::{self, VmDisks};
use crate::view::ClusterView;
use crate::vms::visible::is_confirmed_stopped;

/// The time between two rounds if nothing changes, and if work had to wait.
const IDLE_PAUSE_MS: u64 = 60_000;
pub const RETRY_PAUSE_MS: u64 = 5000;

/// By the number of the cluster.
pub type Checksums = BTreeMap<u64, u64>;
/// Each cluster of this size has a checksum.
pub const CLUSTER_BYTES: u64 = 64 << 10;

/// What the disks of a VM are to a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Running,
    Stopped,
    Replica,
}

/// `None`: the layers are not this host's to look after now.
pub fn role(view: &ClusterView, vm: VmId, host: HostId) -> Option<Role> {
    let stored = view.vms.get(&vm)?;
    let is_replica = |set: ReplicaSet<'_>| set.primary() != host && set.is_in_sync(host);
    let role = if stored.host() == Some(host) {
        let disks = VmDisks::for_vm(view, vm)
            .ok()
            .filter(|it| it.check_not_busy().is_ok())?;
        if disks.is_idle() || is_confirmed_stopped(stored) {
            Role::Stopped
        } else {
            Role::Running
        }
    } else {
        (stored.migration.is_none() && ReplicaSet::for_vm(view, vm).is_some_and(is_replica)).then_some(Role::Replica)?
    };
    let is_taken = stored.live_restore().is_some()
        || snapshots::active_image_operation(view, vm).is_some()
        || snapshots::disk_operations(view, vm).any(|(_, work)| !work.only_reads());
    (!is_taken).then_some(role)
}

/// Whether an operation reads layers by their names. They get their checksums meanwhile, and nothing else.
pub fn has_reader(view: &ClusterView, vm: VmId) -> bool {
    readers(view, vm).next().is_some()
}

fn readers(view: &ClusterView, vm: VmId) -> impl Iterator<Item = OperationId> {
    let operations = snapshots::disk_operations(view, vm)
        .filter(|(_, work)| matches!(work, DiskTask::Backup { .. } | DiskTask::Export));
    operations.map(|(operation, _)| operation.id)
}

/// Whether a merge of so many bytes may give way to the guests. It may not if a guest could run out of space, or if
/// planned backups or a resync wait for it.
pub fn may_slow_merge(view: &ClusterView, vm: VmId, host: HostId, bytes: u64, headroom_bytes: u64) -> bool {
    let is_whole = |set: ReplicaSet<'_>| set.replicas.value.replicas.keys().all(|it| set.is_member(*it));
    !snapshots::space::is_seal_urgent(bytes, headroom_bytes)
        && !snapshots::restore_points(view, vm).merge_backlogs.contains(&host)
        && ReplicaSet::for_vm(view, vm).is_none_or(is_whole)
}

/// What an operation, or a server that has died, has left for the owner. It comes before any round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Completion {
    /// The guest's file systems are still frozen.
    Thaw,
    Move,
    Replacement,
}

/// In the order in which they are done. One that fails does not hold up the others.
pub fn completions(view: &ClusterView, vm: VmId, host: HostId, is_quiesced: bool) -> Vec<Completion> {
    let next = if moving::pending(view, vm, host).is_some() {
        Some(Completion::Move)
    } else {
        pending_rename(view, vm, host).map(|_| Completion::Replacement)
    };
    let thaw = is_quiesced.then_some(Completion::Thaw);
    thaw.into_iter().chain(next).collect()
}

/// The files of one disk that consists of layers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskFiles {
    pub name: ShortName,
    pub tree: LayerTree,
    /// By tag.
    pub layers: BTreeMap<String, LayerFile>,
    /// Of its pool on this host.
    pub headroom_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LayerFile {
    pub used_bytes: u64,
    /// The size of all clusters that it has ever had data in. Checksums and resyncs read whole clusters.
    pub cluster_bytes: u64,
    /// It also belongs to replaced disks.
    pub has_other_link: bool,
    /// `None` until all its checksums are recorded.
    pub table: Option<Table>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Table {
    /// It stays the same when a merge renames the table.
    pub id: u64,
    pub is_compared: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LayerName {
    pub disk: ShortName,
    pub tag: String,
}

#[derive(Debug, Clone, Copy)]
pub struct OwnerInput<'a> {
    pub view: &'a ClusterView,
    pub vm: VmId,
    pub host: HostId,
    pub role: Role,
    pub now_ms: u64,
    /// `None` until it is measured.
    pub load: Option<WriteLoad>,
    /// How fast a resync could send to the slowest replica. `None` until it is measured.
    pub link_bytes_per_s: Option<u64>,
    /// The fullest pool of the VM, on all its hosts.
    pub pool: Option<FilesystemSpace>,
    /// A resync reads layers by their names.
    pub is_sending: bool,
    /// With 0, it scrubs only on request, and when it has a reason.
    pub scrub_days: u32,
}

impl OwnerInput<'_> {
    fn may_change_layers(&self) -> bool {
        !self.is_sending && !has_reader(self.view, self.vm)
    }

    fn headroom_bytes(&self) -> u64 {
        self.pool.map_or(u64::MAX, FilesystemSpace::headroom_bytes)
    }

    /// The other hosts whose replicas are in sync.
    fn peers(&self) -> Vec<HostId> {
        let set = ReplicaSet::for_vm(self.view, self.vm);
        set.iter().flat_map(|set| set.in_sync_except(self.host)).collect()
    }
}

/// Who waits for work that reads or writes much.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// Space is short, so a slow guest is better than a paused one.
    Urgent,
    Normal,
    /// It takes long, and nobody waits. A host does only a few of these at a time.
    Background,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Remove the layers, snapshots and tables that nothing needs.
    Prune,
    /// Make the files and the program that has them open agree.
    Settle,
    Inspect,
    /// Seal all disks, together with the replicas. It has failed unless they took part.
    Checkpoint(SealPurpose),
    /// Seal one disk here, so that its active layer can be merged into this one.
    Seal(LayerName),
    /// Record checksums for some time. If the layer reads a part of a cluster from damaged data, that is repaired
    /// instead, or else the cluster gets the entry [`compare::LOST`], if [`gives_up_repair`] says so.
    Record(LayerName, Urgency),
    /// Compare the checksums of a layer with those that other hosts have for this seal: see [`compare`].
    Compare(LayerName, OperationId, Vec<HostId>),
    Merge(Merge),
    ReleasePins,
    /// Verify a layer for some time, from this cluster on. At 0, its metadata is checked first.
    Verify(LayerName, u64, Urgency),
    /// Fetch the clusters with these checksums from another host, and write them into the layer. A cluster is
    /// *obsolete* if it stays damaged, and a layer with one of these tags has it too. As with every repair,
    /// [`snapshots::scrub::note_repair`] is stored before the first write.
    Repair(LayerName, Checksums, Vec<String>),
    /// The same, but a cluster between these offsets that no host has gets the checksum of what can be read of it.
    Accept(LayerName, Checksums, Range<u64>),
    /// Check that no layer of the disks or of their snapshots is lost.
    CheckFiles,
    /// Store the progress of a scrub, or its result.
    ReportScrub {
        report: ScrubReport,
        is_finished: bool,
    },
    /// Store whether planned backups have to wait for the merges of this host.
    ReportBacklog(bool),
    /// Store which snapshots this host has, and why it cannot merge.
    Report(Option<String>),
}

/// A layer takes the data, and then the tag, of the one above.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Merge {
    pub upper: LayerName,
    pub lower: String,
    /// The layers directly below that nobody keeps either, newest first.
    pub below: Vec<String>,
    pub step: MergeStep,
    pub urgency: Urgency,
    /// The first step verifies the clusters that are about to be overwritten. Damage fails it, and makes a scrub due.
    pub checks_lower: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MergeStep {
    /// The upper table takes the entries of the lower one, whose data is about to change.
    MoveChecksums,
    Copy,
    Flush,
    /// Drop the upper layer.
    Finalize,
    /// Rename the lower file, or cancel the merge. After a failure its page cache proves nothing, and is dropped.
    Close {
        has_failed: bool,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Done,
    Inspected(Vec<DiskFiles>),
    /// Its time is up, or something else needs the disks. The next round goes on with it.
    Interrupted,
    /// The VM starts or stops, or the host has too much of such work.
    Postponed,
    /// There is no room for a merge. The lower layer and those below it have given up what is covered, which frees as much.
    /// The upper one has all their checksums, so they must not be merged with each other.
    Trimmed,
    Compared(compare::Comparison),
    Verified(Verification),
    Repaired {
        clusters: u64,
        accepted: u64,
        obsolete: u64,
        /// Whether every host with a replica has answered.
        has_asked_all: bool,
    },
    Failed(Failure),
}

/// Whether damage that [`Action::Record`] could not repair leaves its layer without checksums for now. A cluster that is
/// marked as lost stays so, and a host that has not answered may have its data.
pub fn awaits_replica(repair: &Outcome, urgency: Urgency) -> bool {
    urgency != Urgency::Urgent && matches!(repair, Outcome::Repaired { has_asked_all, .. } if !has_asked_all)
}

/// Whether the clusters that [`Action::Record`] could not repair are marked as lost. A failure may pass.
pub fn gives_up_repair(repair: &Outcome, urgency: Urgency) -> bool {
    match repair {
        Outcome::Repaired { .. } => !awaits_replica(repair, urgency),
        Outcome::Failed(_) => urgency == Urgency::Urgent,
        _ => false,
    }
}

/// How far the verification of a layer has come.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verification {
    /// `None`: the layer is done.
    pub next_cluster: Option<u64>,
    pub bytes: u64,
    pub damaged: Checksums,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub text: String,
    /// A file is missing or damaged.
    pub is_in_files: bool,
}

/// What an owner remembers. It may be lost at any time.
#[derive(Debug, Clone, Default)]
pub struct Owner {
    round: Round,
    checkpoints: upkeep::Checkpoints,
    /// Since when each layer has been waiting for the checksums of another host.
    waiting_since_ms: BTreeMap<LayerName, u64>,
    /// The operations that have begun to read. A comparison must not change what they have verified.
    reading: BTreeSet<OperationId>,
    /// The layer that last had to wait, and since when it has been failing: see [`gives_up_repair`].
    unrepaired: Option<(LayerName, Option<u64>)>,
    scrub: scrub::Scrubber,
}

#[derive(Debug, Clone, Default)]
struct Round {
    is_pruned: bool,
    is_settled: bool,
    /// `None`: they have changed since they were inspected.
    files: Option<Vec<DiskFiles>>,
    has_sealed: bool,
    merge: Option<Merge>,
    /// The lower layers of the merges that have no room.
    trimmed: BTreeSet<LayerName>,
    has_released_pins: bool,
    reported_backlog: Option<bool>,
    /// The layers that cannot be compared now.
    uncompared: BTreeSet<LayerName>,
    /// A failure ends the upkeep of the layers. The scrub goes on: damage may be the cause.
    is_upkeep_over: bool,
    is_scrub_over: bool,
    /// The last action was the scrub's.
    is_scrubbing: bool,
    problem: Option<String>,
    /// Work is left, and the next round begins after this time.
    pause_ms: Option<u64>,
    is_over: bool,
    is_postponed: bool,
}

impl Owner {
    pub fn begin_round(&mut self, input: &OwnerInput<'_>) {
        self.round = Round::default();
        self.reading
            .retain(|operation| readers(input.view, input.vm).any(|it| it == *operation));
        self.scrub.forget_replaced_files(input);
    }

    /// The operations that have waited for [`Self::has_checked_layers`] go on.
    pub fn release_readers(&mut self, view: &ClusterView, vm: VmId) {
        self.reading = readers(view, vm).collect();
    }

    /// `None`: the round has ended.
    pub fn next_action(&mut self, input: &OwnerInput<'_>) -> Option<Action> {
        if let Some(merge) = &self.round.merge {
            return Some(Action::Merge(merge.clone()));
        }
        if self.round.is_over {
            return None;
        }
        let work = (!self.round.is_postponed).then(|| {
            let upkeep = self.next_upkeep(input);
            self.round.is_scrubbing = upkeep.is_none();
            upkeep.or_else(|| self.next_scrub(input))
        });
        work.flatten().or_else(|| {
            self.round.is_over = true;
            let stored = || {
                let mut points = snapshots::restore_points(input.view, input.vm);
                points.merge_problems.remove(&input.host)
            };
            // A problem stays until a round has done everything.
            let is_complete = self.round.pause_ms.is_none() || self.round.is_scrub_over;
            let problem = self.round.problem.clone().or_else(|| stored().filter(|_| !is_complete));
            (!has_reader(input.view, input.vm)).then_some(Action::Report(problem))
        })
    }

    pub fn record(&mut self, input: &OwnerInput<'_>, action: &Action, outcome: Outcome) {
        match outcome {
            Outcome::Interrupted => self.end_round(0),
            Outcome::Postponed => {
                self.continue_after(RETRY_PAUSE_MS);
                self.round.is_postponed = true;
            }
            _ => {}
        }
        match action {
            Action::Report(_) if outcome != Outcome::Done => self.continue_after(RETRY_PAUSE_MS),
            Action::Report(_) => {}
            Action::ReportBacklog(is_behind) => self.round.reported_backlog = Some(*is_behind),
            Action::Repair(..) | Action::Accept(..) => self.record_repair(&outcome),
            _ if self.round.is_scrubbing => self.record_scrub(action, outcome),
            _ => self.record_upkeep(input, action, outcome),
        }
    }

    /// How long to wait after this round, unless something changes.
    pub fn pause_ms(&self) -> u64 {
        self.round.pause_ms.unwrap_or(IDLE_PAUSE_MS)
    }

    /// Whether this round has recorded and compared all checksums, as far as that is possible. A backup waits for that.
    pub fn has_checked_layers(&self) -> bool {
        self.round.pause_ms.is_none() || self.round.is_postponed
    }

    fn continue_after(&mut self, pause_ms: u64) {
        self.round.pause_ms = Some(self.pause_ms().min(pause_ms));
    }

    fn end_round(&mut self, pause_ms: u64) {
        self.continue_after(pause_ms);
        self.round.is_over = true;
    }
}

impl DiskFiles {
    /// The sealed layers above a layer, as long as nothing reads it but through all of them.
    fn successors<'a>(&'a self, mut tag: &'a str, trusted: &TrustedSeals) -> Vec<&'a str> {
        let (branch_points, mut found) = (self.tree.branch_points(), Vec::new());
        while !trusted.tags.contains_key(tag)
            && !branch_points.contains(tag)
            && self.layers.get(tag).is_some_and(|it| !it.has_other_link)
            && let Some((above, _)) = self.tree.0.iter().find(|(_, below)| below.as_deref() == Some(tag))
            && above != ACTIVE
        {
            tag = above.as_str();
            found.push(tag);
        }
        found
    }

    fn name_of(&self, tag: &str) -> LayerName {
        LayerName {
            disk: self.name.clone(),
            tag: tag.to_owned(),
        }
    }

    /// The sealed layers that can be opened. Each comes after its backing layers.
    fn sealed(&self) -> impl Iterator<Item = (LayerName, LayerFile)> {
        let tags = self.tree.sealed_tags().into_iter();
        tags.filter_map(|tag| Some((self.name_of(tag), *self.layers.get(tag)?)))
    }
}

#[cfg(test)]
mod tests;
