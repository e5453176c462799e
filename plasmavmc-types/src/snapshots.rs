//! The earlier states that a VM can go back to: its snapshots, and its backups.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{HostId, OperationId, ShortName, VmId, Volume};

/// What is stored about the snapshots and backups of one VM.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RestorePoints {
    /// Oldest first.
    pub snapshots: Vec<Snapshot>,
    /// By target. Only the repository knows all backups.
    pub backups: BTreeMap<ShortName, BackupState>,
    /// The operation that is sealing the disks of the stopped VM, which cannot start until then.
    pub sealing: Option<OperationId>,
    /// The operation whose staged files now replace the VM's disks. The VM starts only after they are renamed.
    pub replacing: Option<OperationId>,
    /// The operation that stopped the VM to replace its disks. The VM is restarted whatever the outcome.
    pub stopped_by: Option<OperationId>,
    /// What the last restore or revert has replaced. It is kept for a day.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced: Option<ReplacedDisks>,
    /// What has last taken the disks of a Windows VM back in time. Its generation id follows from this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rolled_back_by: Option<OperationId>,
    /// The ids that this VM had before it was restored under a new one, oldest first. Their backups are its own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub former_ids: Vec<VmId>,
    /// Why hosts cannot merge unreferenced layers.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub merge_problems: BTreeMap<HostId, String>,
    /// The hosts whose merges do not keep up with the backups. Planned backups wait for them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub merge_backlogs: BTreeSet<HostId>,
    /// The seals that all hosts keep for the resync of each replica, oldest first.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub checkpoints: BTreeMap<HostId, Vec<OperationId>>,
    /// The seals that the replicas made at the same moment as the primary.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub replica_seals: BTreeSet<OperationId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_copy: Option<DiskCopy>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_move: Option<DiskMove>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resync: Option<ResyncProgress>,
    /// The last operation that has asked for a scrub, and how many bytes each host has checked for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scrub_request: Option<OperationId>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub scrub_progress: BTreeMap<HostId, u64>,
    /// The last scrub that each host has finished.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub scrubs: BTreeMap<HostId, ScrubReport>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub live_restore: Option<LiveRestore>,
    #[serde(skip_serializing_if = "SnapshotLineage::is_empty")]
    pub lineage: SnapshotLineage,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transfer: Option<crate::SiteTransfer>,
    /// When this cluster last claimed the VM from another one. What it wrote to a repository before says nothing about
    /// who owns the VM now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub arrived_at_ms: Option<u64>,
}

/// Which snapshot descends from which, by their operations. Only for display: it may name snapshots that were deleted since.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotLineage {
    pub parents: BTreeMap<OperationId, OperationId>,
    /// The snapshot that was last taken or reverted to.
    pub current: Option<OperationId>,
}

impl SnapshotLineage {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The backup from which a VM reads until its host has copied it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveRestore {
    /// Its id is the tag of the layers that are being written.
    pub operation: OperationId,
    pub target: ShortName,
    pub backup: String,
    /// Of the disks in the backup, in bytes.
    pub sizes: BTreeMap<String, u64>,
    pub data_bytes: u64,
    pub copied_bytes: u64,
    /// Why the last attempt has failed.
    pub problem: Option<String>,
}

impl LiveRestore {
    pub fn new(operation: OperationId, target: ShortName, saved: &crate::BackupManifest) -> Self {
        Self {
            operation,
            target,
            backup: saved.backup.id.clone(),
            sizes: saved.sizes.clone(),
            data_bytes: saved.backup.data_bytes,
            copied_bytes: 0,
            problem: None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ScrubReport {
    /// It says nothing about a later replica on the same host.
    pub replica: Option<crate::ReplicaEpoch>,
    /// `None`: it was scheduled.
    pub operation: Option<OperationId>,
    pub finished_at_ms: u64,
    pub checked_bytes: u64,
    pub repaired_bytes: u64,
    /// The guest may have copied up damage that is repaired by now, and no scrub has compared the replicas since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_unchecked_repair: bool,
    /// A repair has begun since this report.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_later_repair: bool,
    /// Damaged data that now counts as right, because a user has asked for that.
    #[serde(skip_serializing_if = "crate::host::is_zero")]
    pub accepted_bytes: u64,
    /// Without those that were repaired or accepted.
    pub damaged_bytes: u64,
    /// The disks in which it has found damaged data, also if that is repaired.
    pub disks: BTreeSet<ShortName>,
    /// For each disk, the offsets between which damage is left.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub damaged_ranges: BTreeMap<ShortName, (u64, u64)>,
    /// Other replicas have other data here, and nothing shows which is right.
    pub differing_bytes: u64,
    /// Another scrub is due: a read has met damage since, or no replica could be asked for a repair.
    pub is_outdated: bool,
    /// Why it could not read everything.
    pub error: Option<String>,
    /// The cause of that is in the files.
    pub is_unreadable: bool,
}

impl ScrubReport {
    pub fn has_damage(&self) -> bool {
        self.damaged_bytes > 0 || self.is_unreadable
    }

    pub fn has_repair(&self) -> bool {
        self.repaired_bytes > 0 || self.has_unchecked_repair || self.has_later_repair
    }

    pub fn has_failed(&self) -> bool {
        self.has_damage() || self.error.is_some()
    }
}

/// How far the last long resync has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResyncProgress {
    pub export: crate::ReplicaEpoch,
    pub sent_bytes: u64,
    /// Of the current layer.
    pub left_bytes: u64,
}

/// The move of disks to another pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskMove {
    pub operation: OperationId,
    /// The disks as they are before the move.
    pub sources: Vec<crate::Disk>,
    pub pool: crate::PoolName,
    pub phase: DiskMovePhase,
    /// Why the host cannot complete it.
    pub problem: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskMovePhase {
    Copying,
    Releasing,
    Committed,
}

/// The destination of a cold migration, which has a replica until the operation ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskCopy {
    pub operation: OperationId,
    pub to: HostId,
    /// Why that replica cannot sync.
    pub failure: Option<String>,
}

/// The disks of a VM as they were before a restore or a revert. Users see them as a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedDisks {
    /// The operation that replaced them. Its id names their directory.
    pub operation: OperationId,
    pub at_ms: u64,
    /// The host that has them. They do not move with the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostId>,
    /// The snapshots that they had.
    pub snapshots: Vec<Snapshot>,
    /// They are another branch of the VM's layers, as after a revert. So the VM's snapshots fit them, too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shares_layers: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub live_restore: Option<LiveRestore>,
}

impl ReplacedDisks {
    /// Their name among the snapshots.
    pub const SNAPSHOT_NAME: &str = "undo";
    pub const RETENTION_MS: u64 = 24 * 3_600_000;

    pub fn is_expired(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.at_ms) >= Self::RETENTION_MS
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub name: ShortName,
    #[serde(default)]
    pub description: String,
    /// The operation that took it. Its id names the sealed layers.
    pub operation: OperationId,
    pub created_at_ms: u64,
    pub consistency: Consistency,
    pub volumes: Vec<Volume>,
    /// Whether the replicas were sealed at the same moment.
    pub on_replicas: bool,
    /// The hosts that have reported its layers. Valid only for hosts that still have the disks.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub hosts: BTreeSet<HostId>,
}

/// In which state the file systems of a guest were when its disks were sealed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Consistency {
    /// The guest agent had frozen them.
    Frozen,
    /// The VM was off.
    Off,
    /// As after a power cut.
    Crash,
}

impl Consistency {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Frozen => "frozen",
            Self::Off => "off",
            Self::Crash => "crash",
        }
    }

    /// A human-readable description.
    pub const fn description(self) -> &'static str {
        match self {
            Self::Frozen => "the guest's file systems were frozen",
            Self::Off => "the VM was stopped",
            Self::Crash => "crash-consistent: no guest agent froze the file systems",
        }
    }
}

/// The backups of one VM in one target.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupState {
    pub last: Option<LastBackup>,
    /// This cluster has been the VM's owner in the repository. So another owner there has taken the VM from it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_owned: bool,
    /// The time of each plan's last backup.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub planned_at_ms: BTreeMap<ShortName, u64>,
    /// Set if a backup has failed since the last success.
    pub failure: Option<BackupFailure>,
    /// The newest backup that has passed a restore test.
    pub booted: Option<BootTestedBackup>,
    /// Set if a test has failed since the last successful one.
    pub test_failure: Option<BackupFailure>,
    /// When a backup was last cancelled. That is no failure, but a plan must not begin it again at once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cancelled_at_ms: Option<u64>,
    /// The same for a restore test.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub test_cancelled_at_ms: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastBackup {
    /// The backup's id in the repository.
    pub id: String,
    pub created_at_ms: u64,
    /// The operation that made it. Its layers stay sealed, so that the next backup reads only those above them.
    pub operation: OperationId,
    /// Keyed by disk name. A name may later refer to another volume that also has a layer of this operation.
    pub volumes: BTreeMap<String, crate::Volume>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootTestedBackup {
    pub id: String,
    pub created_at_ms: u64,
    pub tested_at_ms: u64,
    /// Its guest has no agent, so nothing has shown that its system boots.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_only_started: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFailure {
    pub at_ms: u64,
    pub text: String,
}
