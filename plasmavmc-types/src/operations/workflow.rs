//! Workflows: operations that consist of several items, each of which is safe to repeat. The record has the state of
//! every item, so any host can continue a workflow after a crash.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{DrillStep, OperationKind, OperationState};
use crate::{AttemptId, Claim, HostId, ImageName, Network, OperationId, PoolName, ShortName, VmId};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workflow {
    pub kind: WorkflowKind,
    /// For display: `web`, `3 VMs`.
    pub subject: String,
    /// How many items of one stage run at the same time.
    pub parallel: usize,
    pub items: Vec<WorkItem>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkflowKind {
    Lifecycle(OperationKind),
    Clone,
    /// Of a VM that has to be off for it.
    Update,
    Balance,
    Patch,
    Upgrade,
    /// Of one host, or of all in turn.
    HostReboot,
    HostPowerOff,
    ClusterShutdown,
    TakeOver,
    HandOver,
    Reclaim,
    Rehearsal,
    Drill,
}

impl WorkflowKind {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Lifecycle(kind) => kind.as_str(),
            Self::Clone => "clone",
            Self::Update => "update",
            Self::Balance => "balance",
            Self::Patch => "patch",
            Self::Upgrade => "upgrade",
            Self::TakeOver => "take-over",
            Self::HandOver => "hand-over",
            Self::Reclaim => "reclaim",
            Self::Rehearsal => "rehearsal",
            Self::Drill => "drill",
            Self::HostReboot => "reboot",
            Self::HostPowerOff | Self::ClusterShutdown => "shutdown",
        }
    }

    /// Whether it concerns another cluster. Only admins may cancel it.
    pub const fn is_between_sites(self) -> bool {
        matches!(self, Self::TakeOver | Self::HandOver | Self::Reclaim | Self::Rehearsal)
    }

    /// Whether it takes hosts down. Only admins may cancel it.
    pub const fn affects_hosts(self) -> bool {
        matches!(
            self,
            Self::Upgrade | Self::HostReboot | Self::HostPowerOff | Self::ClusterShutdown
        )
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkItem {
    /// Also the id of the operation that the item begins. A repeated item finds it and does not begin a second one.
    pub id: OperationId,
    /// The name of its VM, image or host.
    pub subject: String,
    /// It begins when all items of lower stages have ended.
    pub stage: usize,
    pub action: WorkAction,
    /// It undoes an earlier item, so it also runs after a failure or a cancellation.
    pub is_cleanup: bool,
    pub state: OperationState,
    /// The result, for display.
    pub result: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkAction {
    Lifecycle {
        vm: VmId,
        kind: OperationKind,
        timeout_s: u32,
    },
    Migrate {
        vm: VmId,
        to: Option<HostId>,
        is_cold: bool,
    },
    /// Gives a host a replica until the workflow ends, and waits until it is in sync.
    SyncDisks {
        vm: VmId,
        to: HostId,
    },
    PullImage {
        image: ImageName,
        pool: PoolName,
    },
    /// Makes the temporary image [`ImageName::temporary`]. The generation proves that the VM has not run between two copies.
    CopyDisk {
        vm: VmId,
        generation: u64,
        disk: ShortName,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        snapshot: Option<ShortName>,
    },
    CreateSnapshot {
        vm: VmId,
        snapshot: ShortName,
    },
    /// Deletes the snapshot of an earlier item, if it exists.
    DeleteSnapshot {
        vm: VmId,
        operation: OperationId,
    },
    /// `request` is a `CreateVmRequest` of the API, in base64. It cannot become a specification before its images exist.
    CreateVm {
        vm: VmId,
        request: String,
    },
    /// `request` is an `UpdateVmRequest` of the API, in base64.
    UpdateVm {
        vm: VmId,
        request: String,
    },
    CloneVm {
        vm: VmId,
        source: VmId,
        powered_off: bool,
    },
    /// Waits for the operation that an earlier item has begun.
    Await {
        operation: OperationId,
    },
    /// Waits until the guest passes a check.
    Probe {
        vm: VmId,
        probe: ReadinessProbe,
        timeout_s: u32,
    },
    Patch(GuestPatch),
    DownloadPackage {
        host: HostId,
        version: String,
        allow_older: bool,
    },
    Upgrade(HostUpgrade),
    HostPower(HostPower),
    Drill(DrillStep),
    /// With its backup target.
    Site(ShortName, SiteAction),
    ShutDownCluster {
        hosts: Vec<HostBoot>,
        guest_timeout_ms: u64,
    },
}

impl WorkAction {
    pub const fn verb(&self) -> &'static str {
        match self {
            Self::Lifecycle { kind, .. } => kind.as_str(),
            Self::Migrate { .. } => "migrate",
            Self::SyncDisks { .. } => "sync disks",
            Self::PullImage { .. } => "pull",
            Self::CopyDisk { .. } => "copy",
            Self::CreateSnapshot { .. } => "snapshot",
            Self::DeleteSnapshot { .. } => "delete snapshot",
            Self::CreateVm { .. } | Self::CloneVm { .. } => "create",
            Self::UpdateVm { .. } => "update",
            Self::Await { .. } => "start",
            Self::Probe { .. } => "check",
            Self::Patch(_) => "patch",
            Self::Site(_, action) => action.verb(),
            Self::Drill(step) => step.check.verb(),
            Self::DownloadPackage { .. } => "download",
            Self::Upgrade(_) => "upgrade",
            Self::HostPower(HostPower { is_reboot: true, .. }) => "reboot",
            Self::HostPower(_) | Self::ShutDownCluster { .. } => "shutdown",
        }
    }

    pub const fn vm(&self) -> Option<VmId> {
        match self {
            Self::Lifecycle { vm, .. }
            | Self::Migrate { vm, .. }
            | Self::SyncDisks { vm, .. }
            | Self::CopyDisk { vm, .. }
            | Self::CreateSnapshot { vm, .. }
            | Self::DeleteSnapshot { vm, .. }
            | Self::CreateVm { vm, .. }
            | Self::UpdateVm { vm, .. }
            | Self::CloneVm { vm, .. }
            | Self::Probe { vm, .. }
            | Self::Patch(GuestPatch { vm, .. }) => Some(*vm),
            Self::Site(_, action) => action.vm(),
            Self::Drill(step) => step.check.vm(),
            Self::PullImage { .. }
            | Self::Await { .. }
            | Self::DownloadPackage { .. }
            | Self::Upgrade(_)
            | Self::HostPower(_)
            | Self::ShutDownCluster { .. } => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReadinessProbe {
    Agent,
    Address,
    CloudInit,
    Port(core::num::NonZeroU16),
    /// A systemd unit is active.
    Service(String),
}

/// The package updates of one guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestPatch {
    pub vm: VmId,
    pub is_dry_run: bool,
    pub reboot: RebootPolicy,
    /// The id for the operation that takes a snapshot first, if one is wanted.
    pub snapshot: Option<OperationId>,
    pub progress: PatchProgress,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RebootPolicy {
    IfNeeded,
    Never,
    Always,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PatchProgress {
    pub phase: PatchPhase,
    /// The number of updates, the failed units and the boot id before anything was installed.
    pub updates: u32,
    pub failed_units: BTreeSet<String>,
    pub boot_id: String,
    pub needs_reboot: bool,
    pub is_rebooted: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PatchPhase {
    #[default]
    Refresh,
    Install,
    Reboot,
    Done,
}

/// The installation of a package on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostUpgrade {
    pub host: HostId,
    /// One of these two names the package: an uploaded file, or a version from the repository.
    pub sha256: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub version: String,
    pub drain: bool,
    /// Proceeds even if the cluster cannot tolerate losing the host.
    pub force: bool,
    pub progress: UpgradeProgress,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UpgradeProgress {
    pub phase: UpgradePhase,
    /// The VMs that return after the drain. `None`: this upgrade does not drain the host.
    pub evacuated: Option<Vec<VmId>>,
    /// The VMs that must keep running during the installation, each with the attempt that started its QEMU.
    pub guests: Vec<(VmId, AttemptId)>,
    /// The VMs whose replicas have to be in sync again before the next host.
    pub protected: Vec<VmId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpgradePhase {
    #[default]
    Check,
    Drain,
    Install,
    Return,
    Resync,
    Done,
}

/// One boot of a host. An item that is repeated after the next boot leaves the host alone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostBoot {
    pub host: HostId,
    pub boot_id: String,
}

/// The reboot or power-off of one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPower {
    pub boot: HostBoot,
    pub is_reboot: bool,
    /// Proceeds even if the cluster cannot tolerate losing the host.
    pub force: bool,
    pub guest_timeout_ms: u64,
    /// The VMs that ran on the host. `None` until the cluster was found ready.
    pub guests: Option<Vec<VmId>>,
    pub is_evacuated: bool,
    /// What went wrong for single VMs. It is appended to the result, or to the error.
    #[serde(default)]
    pub remarks: String,
}

/// A step of moving VMs between clusters through a repository, or of rehearsing that.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SiteAction {
    Claim(Vec<Claim>),
    RestoreSettings(SettingsRestore),
    TakeOver(VmArrival),
    /// While the VM still runs, so that the last backup is small.
    BackUp {
        vm: VmId,
    },
    HandOver {
        vm: VmId,
        was_running: bool,
    },
    /// Lets the VM run here again, unless it may have been released.
    EndHandOver {
        vm: VmId,
        was_running: bool,
    },
    CreateNetworks(Vec<Network>),
    /// Starts the copy `vm` of `original`. A VM without disks is in the settings of another one's backup.
    Rehearse {
        rehearsal: OperationId,
        vm: VmId,
        original: VmId,
        backup: String,
        has_disks: bool,
    },
    CheckBoot {
        vm: VmId,
        has_seen_agent: bool,
    },
    /// Once this item has begun, the VMs and networks of the rehearsal are removed. It waits for that.
    EndRehearsal {
        rehearsal: OperationId,
        /// It has all VMs, as they are now. Only then its result is that of the target.
        is_complete: bool,
    },
}

impl SiteAction {
    const fn verb(&self) -> &'static str {
        match self {
            Self::Claim(_) => "claim",
            Self::RestoreSettings(_) | Self::Rehearse { .. } => "restore",
            Self::TakeOver(_) => "take over",
            Self::BackUp { .. } => "backup",
            Self::HandOver { .. } => "hand over",
            Self::CreateNetworks(_) => "create",
            Self::CheckBoot { .. } => "check",
            Self::EndHandOver { .. } | Self::EndRehearsal { .. } => "clean up",
        }
    }

    const fn vm(&self) -> Option<VmId> {
        match self {
            Self::TakeOver(VmArrival { vm, .. })
            | Self::BackUp { vm }
            | Self::HandOver { vm, .. }
            | Self::EndHandOver { vm, .. }
            | Self::Rehearse { vm, .. }
            | Self::CheckBoot { vm, .. } => Some(*vm),
            Self::Claim(_) | Self::RestoreSettings(_) | Self::CreateNetworks(_) | Self::EndRehearsal { .. } => None,
        }
    }
}

/// Which of the cluster's settings in a backup are restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsRestore {
    pub backup: String,
    pub vms: BTreeSet<VmId>,
    /// Nothing else but these networks, and those VMs. `None`: everything.
    pub only_networks: Option<BTreeSet<ShortName>>,
    pub with_users: bool,
    /// A plan that has written to this repository. It shows what the other cluster has called the target.
    pub known_plan: Option<ShortName>,
}

/// A VM that this cluster has claimed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmArrival {
    pub vm: VmId,
    /// `None`: it goes on with what it has here.
    pub backup: Option<String>,
    pub is_live: bool,
    pub starts: bool,
    /// For the restore of a VM that comes back: see [`super::DiskTask::Restore`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_discard: bool,
}
