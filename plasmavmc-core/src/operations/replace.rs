//! The end of a revert or a restore, once its files are staged: they replace the disks of the VM.
//!
//! ```text
//!   Stop --> Wait --> Commit --> Rename --> Start --> Done
//!    |        |         |                     ^
//!    +--------+---------+---------------------+  the operation fails, or its server dies
//! ```
//! The store says which step is next: `stopped_by` names the operation from its stop until the start, and `replacing` from
//! its commit until the files have their names. So another server goes on with the same function. A VM that was off
//! is neither stopped nor started.
//!
//! The old files stay for a day, as the snapshot `undo`.
//!
//! Must never: stop a VM before everything that could refuse has been checked, or twice for one operation; leave it off
//! because its operation has failed; start it after a user has stopped it.

use plasmavmc_types::{
    Code, Decision, DiskTask, HostId, LiveRestore, OperationError, OperationId, OperationKind, Reason, Snapshot, VmId,
    VmState,
};

use super::action::VmAction;
use super::{commit_precondition, operation_result};
use crate::snapshots::{self, VmDisks};
use crate::stored::Key;
use crate::transaction::Transaction;
use crate::values::GIVE_UP_DECISION_KIND;
use crate::view::{ClusterView, HeartbeatAges, VmView};
use crate::vms::lifecycle::{Rejection, rejection};
use crate::vms::visible;

/// The replacement of a VM's disks by one operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replacement {
    pub vm: VmId,
    pub operation: OperationId,
    /// The host that takes the steps.
    pub host: HostId,
    /// Only the process that runs the operation has this. It drops it after [`Step::Commit`], and after an error.
    pub staged: Option<StagedFiles>,
}

/// Files that are ready, and not yet committed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StagedFiles {
    /// The id for the operation that stops the VM.
    pub stop: OperationId,
    /// The backup that they read from, after a live restore.
    pub live: Option<LiveRestore>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    Stop(Transaction),
    /// The VM, or the daemon of one of its replicas, may still write. The caller limits this wait.
    Wait,
    Commit(Transaction),
    /// The host gives the files their names, and then clears `replacing`.
    Rename,
    Start(Transaction),
    /// The start is refused for good, so nobody tries it again. An event says why.
    GiveUp(Transaction, Rejection),
    Done,
}

impl Step {
    pub fn transaction(&self) -> Option<&Transaction> {
        match self {
            Self::Stop(write) | Self::Commit(write) | Self::Start(write) | Self::GiveUp(write, _) => Some(write),
            Self::Wait | Self::Rename | Self::Done => None,
        }
    }
}

impl Replacement {
    /// The replacements that this host takes over, because their operation has stopped a VM and is over. The VM's own host
    /// may be dead, so any host does this.
    pub fn abandoned(view: &ClusterView, host: HostId) -> Vec<Self> {
        let stopped = |(id, vm): (&VmId, &VmView)| {
            Some(Self {
                vm: *id,
                operation: vm.restore_points.as_ref()?.value.stopped_by?,
                host,
                staged: None,
            })
        };
        let is_left = |left: &Self| snapshots::is_first_online_host(view, host) && left.open_task(view).is_none();
        view.vms.iter().filter_map(stopped).filter(is_left).collect()
    }

    /// `start` is the id for the operation that starts the VM. An error without staged files may pass, and the step is
    /// tried again once the operation is over.
    pub fn next_step(
        &self,
        view: &ClusterView,
        heartbeat_ages: &HeartbeatAges,
        start: OperationId,
        now_ms: u64,
    ) -> Result<Step, OperationError> {
        // Without its operation, the start does not wait for a pool that may be failing. The host holds it back instead.
        let starts_first = self.has_stopped_vm(view) && self.open_task(view).is_none();
        if pending_rename(view, self.vm, self.host) == Some(self.operation) && !starts_first {
            return Ok(Step::Rename);
        }
        match &self.staged {
            Some(staged) => self.stop_and_commit(view, heartbeat_ages, staged, now_ms),
            None if self.has_stopped_vm(view) => Ok(self.restart(view, heartbeat_ages, start, now_ms)?),
            None => Ok(Step::Done),
        }
    }

    fn open_task<'a>(&self, view: &'a ClusterView) -> Option<&'a DiskTask> {
        snapshots::disk_operations(view, self.vm)
            .find_map(|(operation, work)| (operation.id == self.operation).then_some(work))
    }

    /// Whether the operation has stopped the VM, and nobody has started or stopped it since.
    fn has_stopped_vm(&self, view: &ClusterView) -> bool {
        snapshots::restore_points(view, self.vm).stopped_by == Some(self.operation)
    }

    fn stop_and_commit(
        &self,
        view: &ClusterView,
        heartbeat_ages: &HeartbeatAges,
        staged: &StagedFiles,
        now_ms: u64,
    ) -> Result<Step, OperationError> {
        let stop = view.operations.get(&staged.stop).map(|stored| &stored.value);
        if let Some(stop) = stop {
            let Some(outcome) = operation_result(stop) else {
                return Ok(Step::Wait);
            };
            outcome.map_err(|error| OperationError {
                message: format!("{}: {}", stop.title(), error.message),
                ..error
            })?;
        }
        let guard = commit_precondition(view, self.operation, self.host, now_ms)?;
        let disks = VmDisks::for_vm(view, self.vm)?;
        disks.check_not_busy()?;
        let (kept, live) = self.staged_history(view, staged)?;
        if let Some(work) = self.open_task(view) {
            snapshots::consent::check(view, self.vm, work)?;
        }
        let must_stop = disks.should_run() && !self.has_stopped_vm(view);
        // If it has to stop a second time, a user has started it.
        if disks.host != self.host || (must_stop && stop.is_some()) {
            return Err(in_transition().into());
        }
        if must_stop {
            let action = VmAction {
                operation: Some(self.operation),
                ..VmAction::new(self.vm, OperationKind::Stop { force: true })
            };
            let write = action.begin(view, heartbeat_ages, staged.stop, now_ms)?;
            return Ok(Step::Stop(write.merge(guard)));
        }
        let write = disks.replace(self.operation, kept, live, now_ms);
        Ok(write.map_or(Step::Wait, |write| Step::Commit(write.merge(guard))))
    }

    /// The snapshots that the staged files have, and the backup that they read from. Fails if the snapshot of a revert
    /// has been deleted meanwhile, because its layers may be half merged.
    fn staged_history(
        &self,
        view: &ClusterView,
        staged: &StagedFiles,
    ) -> Result<(Vec<Snapshot>, Option<LiveRestore>), Rejection> {
        let Some(DiskTask::Revert { snapshot, .. }) = self.open_task(view) else {
            return Ok((Vec::new(), staged.live.clone()));
        };
        match snapshots::replaced_disks(view, self.vm, snapshot) {
            Some(replaced) if replaced.shares_layers => {}
            Some(replaced) => return Ok((replaced.snapshots, replaced.live_restore)),
            None => drop(snapshots::find(view, self.vm, snapshot)?),
        }
        Ok((snapshots::restore_points(view, self.vm).snapshots, None))
    }

    fn restart(
        &self,
        view: &ClusterView,
        heartbeat_ages: &HeartbeatAges,
        start: OperationId,
        now_ms: u64,
    ) -> Result<Step, Rejection> {
        let refusal = match VmAction::new(self.vm, OperationKind::Start).begin(view, heartbeat_ages, start, now_ms) {
            Ok(write) => return Ok(Step::Start(write)),
            Err(refusal) => refusal,
        };
        let is_stopping = visible::vm(view, heartbeat_ages, self.vm).state == VmState::Stopping;
        let may_pass = is_stopping || refusal.code == Code::Aborted;
        match snapshots::edit_restore_points(view, self.vm, |points| points.stopped_by = None) {
            Some(forget) if !may_pass => {
                // The operation may be over, and a VM that is off is no problem in the status.
                let decision = Decision {
                    at_ms: now_ms,
                    kind: GIVE_UP_DECISION_KIND.to_owned(),
                    vm: Some(self.vm),
                    host: None,
                    text: format!(
                        "it was stopped for a revert or a restore, and cannot be started again: {}",
                        refusal.message
                    ),
                    evidence: Vec::new(),
                };
                Ok(Step::GiveUp(forget.with_decision(decision), refusal))
            }
            _ => Err(refusal),
        }
    }
}

/// The operation whose committed files this host has yet to rename.
pub fn pending_rename(view: &ClusterView, vm: VmId, host: HostId) -> Option<OperationId> {
    let vm = view.vms.get(&vm).filter(|vm| vm.involves_host(host))?;
    vm.record.as_ref().filter(|record| !record.value.is_deleted())?;
    vm.restore_points.as_ref()?.value.replacing
}

/// Why the disks of a VM that is not off, or not here, are not replaced.
pub fn in_transition() -> Rejection {
    let message = "the VM is starting, stopping or migrating: try again in a moment";
    rejection(Reason::DisksBusy, message.to_owned())
}

/// Deletes the VM of a dead host, which a restored one replaces. Reading a backup may have taken hours, so the host may
/// be back.
pub fn delete_predecessor(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    vm: VmId,
    operation: OperationId,
    now_ms: u64,
) -> Result<Transaction, Rejection> {
    let mut is_away = Transaction::new();
    if let Some(host) = view.vms.get(&vm).and_then(VmView::host) {
        if view.open_session_epoch(host).is_some() {
            let host = view.host_name(host);
            let message = format!("host {host} came back online during the restore, so its VM was left unchanged");
            return Err(rejection(Reason::HostAlive, message));
        }
        is_away = is_away.expect(Key::Session(host), view.revision_of(&Key::Session(host)));
    }
    let action = VmAction {
        // They are newer than the backup, should their host come back.
        keep_disks: true,
        is_replaced_by_restore: true,
        ..VmAction::forced_delete(vm)
    };
    Ok(action.begin(view, heartbeat_ages, operation, now_ms)?.merge(is_away))
}

#[cfg(test)]
mod tests;
