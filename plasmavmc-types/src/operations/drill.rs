//! The steps of a drill, and what they have found.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{BootId, HostId, PoolName, ShortName, VmId};

/// A step ends as done whatever it finds, so that the next ones run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillStep {
    pub check: DrillCheck,
    pub findings: Vec<Finding>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DrillCheck {
    /// Its quorum, and the problems that it knows.
    Cluster,
    /// Its KVM, pools, ports, links, clock and backup targets.
    Host(HostId),
    /// Creates a VM, and waits until it writes and is protected.
    Vm {
        vm: VmId,
        host: HostId,
        pool: PoolName,
    },
    Migration(VmId),
    /// This and the next two take any VM of the drill.
    Crash,
    Snapshot,
    Backup(Option<ShortName>),
    /// Waits for the failover of a VM.
    Plug(Plug),
    /// Waits for the host of the plug, and checks its pools.
    Return {
        host: HostId,
        wait_s: u32,
    },
    /// Once this has begun, the VMs of the drill are removed. It waits for that, and deletes their backups.
    End(Option<ShortName>),
}

impl DrillCheck {
    pub(super) const fn verb(&self) -> &'static str {
        match self {
            Self::Cluster | Self::Host(_) | Self::Return { .. } => "check",
            Self::Vm { .. } => "create",
            Self::Migration(_) => "migrate",
            Self::Crash => "kill",
            Self::Snapshot => "snapshot",
            Self::Backup(_) => "backup",
            Self::Plug(_) => "pull the plug",
            Self::End(_) => "clean up",
        }
    }

    pub(super) const fn vm(&self) -> Option<VmId> {
        match self {
            Self::Vm { vm, .. } | Self::Migration(vm) | Self::Plug(Plug { vm, .. }) => Some(*vm),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plug {
    pub host: HostId,
    pub vm: VmId,
    pub wait_s: u32,
    /// The user expects that no other VM runs on the host.
    pub is_emptied: bool,
    pub cut: Option<PowerCut>,
}

/// What a host had promised when it lost its power.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PowerCut {
    pub boot_id: BootId,
    /// The number of the last write that each of its own pools had flushed.
    pub flushed: BTreeMap<PoolName, u64>,
}

/// One line of a drill's result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// What was tried: `h1: pool default`.
    pub check: String,
    pub verdict: Verdict,
    pub text: String,
    /// Empty if there is nothing to do, or if the text says it.
    pub remedy: String,
}

/// The gravest comes last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    Good,
    Skipped,
    Warning,
    Bad,
}

impl Verdict {
    pub fn of(self, check: impl Into<String>, text: impl Into<String>) -> Finding {
        Finding {
            check: check.into(),
            verdict: self,
            text: text.into(),
            remedy: String::new(),
        }
    }
}

impl Finding {
    /// A good finding needs no remedy, and gets none.
    #[must_use]
    pub fn with_remedy(mut self, remedy: impl Into<String>) -> Self {
        if self.verdict != Verdict::Good {
            self.remedy = remedy.into();
        }
        self
    }
}
