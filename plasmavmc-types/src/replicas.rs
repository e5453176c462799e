//! The copies of a VM's disks on plain disks of several hosts: which host has which bytes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{AttemptId, BootId, CopiesEpoch, HostId, PoolName};

/// Where the disks of one VM are, and who has everything that its guest knows to be written. One record covers all disks
/// of the VM, so that they never come from different times.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copies {
    /// Higher with every change.
    pub epoch: CopiesEpoch,
    /// Whether a guest may have executed since the current host took over the disks.
    pub live: bool,
    /// Whether QEMU has ended after a flush, so that all copies that are `in` are equal. Never set while `live` is.
    pub clean: bool,
    /// The running VM moves to a host that has a copy.
    #[serde(rename = "move", default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<CopiesMove>,
    pub copies: BTreeMap<HostId, Copy>,
}

/// The copy of all disks of a VM on one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copy {
    /// The epoch that created it. A note beside its files contains it.
    pub id: CopiesEpoch,
    pub state: CopyState,
    /// The boot of its host under which the state was reached: what was not flushed is lost when the host reboots.
    pub boot: Option<BootId>,
    /// The epoch that opened its current export. A number is never used again, so a late write finds no export.
    pub export: CopiesEpoch,
    /// Whether everything has to be compared before it can be `in` again, because nobody knows what differs.
    pub full: bool,
    /// Whether its host deletes it as soon as two others have everything.
    pub drop: bool,
    /// When it left the set, in milliseconds of the wall clock: how old its data is. 0: it did not.
    #[serde(default)]
    pub left_at_ms: u64,
}

impl Copy {
    /// A copy that has all data, under this boot of its host.
    pub fn whole(id: CopiesEpoch, boot: BootId, export: CopiesEpoch) -> Self {
        Self {
            id,
            state: CopyState::In,
            boot: Some(boot),
            export,
            full: false,
            drop: false,
            left_at_ms: 0,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyState {
    /// In the set: it has every write that the guest knows to be done.
    In,
    /// It lacks writes, but is as the disks were at one time.
    Out,
    /// Data is being copied to it, or it has none yet: a mixture that no guest may read.
    Copying,
    /// It may have data that the VM lacks, because an operator has accepted an older copy or recovered the cluster. Its
    /// files are never overwritten.
    Spared,
}

/// A counter for each pool of a host that has copies. The host raises it regularly, in the pool before in the store. So a
/// pool whose counter is lower was restored from a backup, or replaced.
pub type PoolStamps = BTreeMap<PoolName, u64>;

/// A move of a running VM to a host that has a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiesMove {
    pub to: HostId,
    pub attempt: AttemptId,
}
