//! The copies of a VM's disks on plain disks of several hosts: which host has which bytes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{AttemptId, BootId, HostId, PoolName, ReplicaEpoch};

/// Where the disks of one VM are, and who has everything that its guest knows to be written. One record covers all disks
/// of the VM, so that they never come from different times.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRecord {
    /// Higher with every change.
    pub epoch: ReplicaEpoch,
    /// Whether a guest may have executed since the current host took over the disks.
    pub live: bool,
    /// Whether QEMU has ended after a flush, so that all copies that are `in` are equal. Never set while `live` is.
    pub clean: bool,
    /// The running VM moves to a host that has a copy.
    #[serde(rename = "move", default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<ReplicaMigration>,
    #[serde(rename = "copies")]
    pub replicas: BTreeMap<HostId, Replica>,
}

/// The copy of all disks of a VM on one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// The epoch that created it. A note beside its files contains it.
    pub id: ReplicaEpoch,
    pub state: ReplicaState,
    /// The boot of its host under which the state was reached: what was not flushed is lost when the host reboots.
    pub boot: Option<BootId>,
    /// The epoch that opened its current export. A number is never used again, so a late write finds no export.
    pub export: ReplicaEpoch,
    /// Whether everything has to be compared before it can be `in` again, because nobody knows what differs.
    #[serde(rename = "full")]
    pub needs_full_sync: bool,
    /// Whether its host deletes it as soon as two others have everything.
    #[serde(rename = "drop")]
    pub is_surplus: bool,
    /// When it left the set, in milliseconds of the wall clock: how old its data is. 0: it did not.
    #[serde(default)]
    pub left_at_ms: u64,
}

impl Replica {
    /// A copy that has all data, under this boot of its host.
    pub fn in_sync(id: ReplicaEpoch, boot: BootId, export: ReplicaEpoch) -> Self {
        Self {
            id,
            state: ReplicaState::InSync,
            boot: Some(boot),
            export,
            needs_full_sync: false,
            is_surplus: false,
            left_at_ms: 0,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaState {
    /// In the set: it has every write that the guest knows to be done.
    #[serde(rename = "in")]
    InSync,
    /// It lacks writes, but is as the disks were at one time.
    #[serde(rename = "out")]
    OutOfSync,
    /// Data is being copied to it, or it has none yet: a mixture that no guest may read.
    #[serde(rename = "copying")]
    Syncing,
    /// It may have data that the VM lacks, because an operator has accepted an older copy or recovered the cluster. Its
    /// files are never overwritten.
    #[serde(rename = "spared")]
    Diverged,
}

/// A counter for each pool of a host that has copies. The host raises it regularly, in the pool before in the store. So a
/// pool whose counter is lower was restored from a backup, or replaced.
pub type PoolStamps = BTreeMap<PoolName, u64>;

/// A move of a running VM to a host that has a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaMigration {
    pub to: HostId,
    pub attempt: AttemptId,
}
