//! What an operation does: its subject and its parameters.

use serde::{Deserialize, Serialize};

use super::Workflow;
use crate::{ImageName, OperationKind, PoolName, ShortName, VmId, VmName};

/// What is to be done.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Task {
    /// Changes whether or where a VM runs.
    Lifecycle {
        vm: VmId,
        /// The name when the operation began. The VM may be gone by now.
        name: VmName,
        kind: OperationKind,
    },
    /// Gets an image from outside, and keeps it in a pool of the host.
    PullImage {
        image: ImageName,
        /// The URL, or the name of the file that a client uploads.
        source: String,
        pool: PoolName,
    },
    /// Creates an image from a VM's disk. Unless it reads a snapshot, the VM cannot start until this finishes.
    CreateImage {
        image: ImageName,
        /// The source disk, for display.
        source: String,
        /// The pool of the disk, which gets the image.
        pool: PoolName,
        vm: VmId,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        reads_snapshot: bool,
    },
    /// Changes the cluster until it has what an environment declares.
    ApplyEnvironment {
        environment: ShortName,
    },
    /// Saves or restores the disks of a VM. The VM may not exist yet.
    Disks {
        vm: VmId,
        name: VmName,
        work: DiskTask,
    },
    Repository {
        target: ShortName,
        work: RepositoryTask,
    },
    Workflow(Workflow),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskTask {
    Snapshot {
        snapshot: ShortName,
        description: String,
    },
    Revert {
        snapshot: ShortName,
        /// The consent to delete data that the snapshot `undo` will not have afterwards.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        may_discard: bool,
    },
    Backup {
        target: ShortName,
        /// The plan whose retention applies to it.
        plan: Option<ShortName>,
    },
    /// Replaces the disks of the VM.
    Restore {
        target: ShortName,
        backup: String,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_live: bool,
        /// As for a revert.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        may_discard: bool,
    },
    /// Creates the VM.
    Recreate {
        target: ShortName,
        backup: String,
        start: bool,
        /// The new VM replaces the backed-up VM, which is deleted if it still exists.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        succeeds: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_live: bool,
        /// The new VM gets none of the rules that limit where it may run.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        drops_affinity: bool,
    },
    /// Creates a VM without a network, from which people copy files; or one in the networks of a rehearsal.
    Open {
        target: ShortName,
        backup: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        rehearsal: Option<crate::OperationId>,
    },
    /// Boots the last backup in a VM of its own.
    Test {
        target: ShortName,
    },
    /// Verifies and repairs all replicas.
    Scrub,
    /// A scrub after which damaged data that no host can repair counts as right.
    AcceptDamage,
    /// Moves these disks, or all, to another pool.
    Move {
        disks: Vec<ShortName>,
        pool: PoolName,
    },
    /// A client reads the disks.
    Export,
    /// A client sends the disks of a new VM.
    Import,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RepositoryTask {
    /// Frees the space that no backup uses any more.
    Prune,
    Check {
        reads_data: bool,
    },
    /// Checks the metadata, and reads a different part of the data each week.
    WeeklyCheck,
}

impl DiskTask {
    /// A backup reads files that it has open, whatever happens to their names. A test does not touch the VM.
    pub const fn only_reads(&self) -> bool {
        matches!(
            self,
            Self::Backup { .. } | Self::Test { .. } | Self::Export | Self::Scrub | Self::AcceptDamage
        )
    }

    pub const fn is_scrub(&self) -> bool {
        matches!(self, Self::Scrub | Self::AcceptDamage)
    }

    const fn verb(&self) -> &'static str {
        match self {
            Self::Snapshot { .. } => "snapshot",
            Self::Revert { .. } => "revert",
            Self::Backup { .. } => "backup",
            Self::Restore { .. } | Self::Recreate { .. } | Self::Open { .. } => "restore",
            Self::Test { .. } => "backup-test",
            Self::Scrub | Self::AcceptDamage => "scrub",
            Self::Move { .. } => "disk-move",
            Self::Export => "export",
            Self::Import => "import",
        }
    }

    /// The target that it writes to or reads from.
    pub const fn backup_target(&self) -> Option<&ShortName> {
        match self {
            Self::Backup { target, .. }
            | Self::Restore { target, .. }
            | Self::Recreate { target, .. }
            | Self::Open { target, .. }
            | Self::Test { target } => Some(target),
            Self::Snapshot { .. }
            | Self::Revert { .. }
            | Self::Scrub
            | Self::AcceptDamage
            | Self::Move { .. }
            | Self::Export
            | Self::Import => None,
        }
    }
}

impl Task {
    /// The verb that names this task.
    pub const fn verb(&self) -> &'static str {
        match self {
            Self::Lifecycle { kind, .. } => kind.as_str(),
            Self::Workflow(workflow) => workflow.kind.as_str(),
            Self::PullImage { .. } => "pull",
            Self::CreateImage { .. } => "create",
            Self::ApplyEnvironment { .. } => "apply",
            Self::Disks { work, .. } => work.verb(),
            Self::Repository {
                work: RepositoryTask::Prune,
                ..
            } => "prune",
            Self::Repository { .. } => "check",
        }
    }

    /// The affected image, if any.
    pub const fn image(&self) -> Option<&ImageName> {
        match self {
            Self::PullImage { image, .. } | Self::CreateImage { image, .. } => Some(image),
            _ => None,
        }
    }

    /// The affected VM, if any.
    pub const fn vm(&self) -> Option<(VmId, &VmName)> {
        match self {
            Self::Lifecycle { vm, name, .. } | Self::Disks { vm, name, .. } => Some((*vm, name)),
            _ => None,
        }
    }

    /// The affected VMs with their names, including those of a workflow's items.
    pub fn vms(&self) -> impl Iterator<Item = (VmId, &str)> {
        let items = match self {
            Self::Workflow(workflow) => &workflow.items[..],
            _ => &[],
        };
        let of_items = items
            .iter()
            .filter_map(|item| Some((item.action.vm()?, item.subject.as_str())));
        of_items.chain(self.vm().map(|(vm, name)| (vm, name.as_str())))
    }

    /// The affected object, for display.
    pub fn subject(&self) -> String {
        match self {
            Self::PullImage { image, .. } | Self::CreateImage { image, .. } => format!("image {image}"),
            Self::ApplyEnvironment { environment } => format!("environment {environment}"),
            Self::Lifecycle { name, .. } | Self::Disks { name, .. } => format!("VM {name}"),
            Self::Repository { target, .. } => format!("backup target {target}"),
            Self::Workflow(workflow) => workflow.subject.clone(),
        }
    }
}

/// How much of the current step is done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Progress {
    pub done_bytes: u64,
    /// 0: not known.
    pub total_bytes: u64,
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn tasks_are_stored_as_ever() {
        let task = Task::CreateImage {
            reads_snapshot: false,
            image: ImageName::new("golden").unwrap(),
            source: "disk root of VM web".to_owned(),
            pool: PoolName::new("nfs").unwrap(),
            vm: VmId::from_uuid(Uuid::from_u128(1)),
        };
        let stored = "{\"create_image\":{\"image\":\"golden\",\"source\":\"disk root of VM web\",\"pool\":\"nfs\",\
                      \"vm\":\"00000000-0000-0000-0000-000000000001\"}}";
        assert_eq!(serde_json::to_string(&task).unwrap(), stored);
        assert_eq!(serde_json::from_str::<Task>(stored).unwrap(), task);
        let task = Task::ApplyEnvironment {
            environment: ShortName::new("shop").unwrap(),
        };
        let stored = "{\"apply_environment\":{\"environment\":\"shop\"}}";
        assert_eq!(serde_json::to_string(&task).unwrap(), stored);
        assert_eq!(serde_json::from_str::<Task>(stored).unwrap(), task);
    }
}
