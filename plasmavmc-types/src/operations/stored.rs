//! The stored form of an operation.
//!
//! Format 2 has `kind`, `vm`, `vm_name` and `runner` for lifecycle operations, and `task`, `host` and `epoch` for all
//! others. Both layouts are kept, so that servers of different versions see each other's work during an upgrade.

use serde::{Deserialize, Serialize};

use super::{Operation, OperationKind, OperationState, OperationStep, Progress, Requester, Task};
use crate::{Epoch, HostId, OperationId, VmId, VmName};

#[derive(Serialize, Deserialize)]
pub(super) struct StoredOperation {
    id: OperationId,
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<OperationKind>,
    #[serde(skip_serializing_if = "Option::is_none")]
    vm: Option<VmId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    vm_name: Option<VmName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    task: Option<Task>,
    state: OperationState,
    step: String,
    #[serde(default, skip_serializing_if = "is_default")]
    progress: Progress,
    created_at_ms: u64,
    updated_at_ms: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    deadline_ms: u64,
    #[serde(default)]
    cancel_requested: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    runner: Option<(HostId, Epoch)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<HostId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    epoch: Option<Epoch>,
    #[serde(default, skip_serializing_if = "is_default")]
    steps: Vec<OperationStep>,
    #[serde(skip_serializing_if = "Option::is_none")]
    requester: Option<Requester>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl From<Operation> for StoredOperation {
    fn from(operation: Operation) -> Self {
        let (kind, vm, vm_name, task) = match operation.task {
            Task::Lifecycle { vm, name, kind } => (Some(kind), Some(vm), Some(name), None),
            task => (None, None, None, Some(task)),
        };
        let runner = operation.runner.filter(|_| task.is_none());
        let (host, epoch) = operation.runner.filter(|_| task.is_some()).unzip();
        Self {
            kind,
            vm,
            vm_name,
            task,
            runner,
            host,
            epoch,
            id: operation.id,
            state: operation.state,
            step: operation.step,
            progress: operation.progress,
            created_at_ms: operation.created_at_ms,
            updated_at_ms: operation.updated_at_ms,
            deadline_ms: operation.deadline_ms,
            cancel_requested: operation.cancel_requested,
            steps: operation.steps,
            requester: operation.requester,
        }
    }
}

impl TryFrom<StoredOperation> for Operation {
    type Error = &'static str;

    fn try_from(stored: StoredOperation) -> Result<Self, Self::Error> {
        let task = match (stored.task, stored.kind, stored.vm, stored.vm_name) {
            (Some(task), ..) => task,
            (None, Some(kind), Some(vm), Some(name)) => Task::Lifecycle { vm, name, kind },
            _ => return Err("an operation needs `task`, or `kind`, `vm` and `vm_name`"),
        };
        Ok(Self {
            task,
            runner: stored.runner.or(stored.host.zip(stored.epoch)),
            id: stored.id,
            state: stored.state,
            step: stored.step,
            progress: stored.progress,
            created_at_ms: stored.created_at_ms,
            updated_at_ms: stored.updated_at_ms,
            deadline_ms: stored.deadline_ms,
            cancel_requested: stored.cancel_requested,
            steps: stored.steps,
            requester: stored.requester,
        })
    }
}
