//! The replicas of a VM's disks on the local storage of several hosts, and their sync state.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{AttemptId, BootId, HostId, PoolName, ReplicaEpoch};

/// Which hosts have replicas of a VM's disks, and which of those have every write acknowledged to the guest. One record
/// covers all disks of the VM, so that they are always from the same point in time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRecord {
    /// Increases with every change.
    pub epoch: ReplicaEpoch,
    /// Whether a guest may have executed since the current host took over the disks.
    pub live: bool,
    /// Whether QEMU exited after a flush, so that all in-sync replicas are identical. Never set while `live` is.
    pub clean: bool,
    /// Set while the VM live-migrates to a host that has a replica.
    #[serde(rename = "move", default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<ReplicaMigration>,
    /// Set while the VM's host may not run it, and only sends its disks to this host, which may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handover: Option<HostId>,
    #[serde(rename = "copies")]
    pub replicas: BTreeMap<HostId, Replica>,
}

/// The replica of all disks of a VM on one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// The epoch that created it. Also stored in a metadata file next to its disks.
    pub id: ReplicaEpoch,
    pub state: ReplicaState,
    /// The host's boot id when the state was reached: unflushed writes are lost when the host reboots.
    pub boot: Option<BootId>,
    /// The epoch that opened its current export. A number is never used again, so a late write finds no export.
    pub export: ReplicaEpoch,
    /// While it is syncing: it has no older data that a guest could use.
    #[serde(rename = "full")]
    pub is_incomplete: bool,
    /// Whether its host deletes it as soon as two other replicas are in sync.
    #[serde(rename = "drop")]
    pub is_surplus: bool,
    /// When it left the in-sync set, in wall-clock milliseconds, which gives the age of its data. 0: it has not.
    #[serde(default)]
    pub left_at_ms: u64,
}

impl Replica {
    /// Whether it lacks writes, but is consistent as of an earlier time.
    pub fn is_stale(&self) -> bool {
        self.state == ReplicaState::OutOfSync || self.state == ReplicaState::Syncing && !self.is_incomplete
    }

    /// A replica that is in sync during this boot of its host.
    pub fn in_sync(id: ReplicaEpoch, boot: BootId, export: ReplicaEpoch) -> Self {
        Self {
            id,
            state: ReplicaState::InSync,
            boot: Some(boot),
            export,
            is_incomplete: false,
            is_surplus: false,
            left_at_ms: 0,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaState {
    /// In sync: it has every write acknowledged to the guest.
    #[serde(rename = "in")]
    InSync,
    /// Stale: it lacks writes, but is consistent as of an earlier time.
    #[serde(rename = "out")]
    OutOfSync,
    /// Receiving what it lacks. Its older data, if it has any, stays unchanged until that is complete.
    #[serde(rename = "copying")]
    Syncing,
    /// It may have data that the VM lacks, because an operator accepted an older replica or recovered the cluster, or
    /// because it cannot be opened. Its files are never overwritten.
    #[serde(rename = "spared")]
    Diverged,
}

/// A counter for each pool of a host that has replicas. The host increments it regularly, first in the pool and then in
/// the store. So a pool with a lower counter was restored from a backup, or replaced.
pub type PoolStamps = BTreeMap<PoolName, u64>;

/// A live migration to a host that has a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaMigration {
    pub to: HostId,
    pub attempt: AttemptId,
}
