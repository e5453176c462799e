//! The operations on the disks of one VM: clients ask for them, and the VM's host takes one step of each at a time.
//!
//! [`plasmavmc_core::operations`] admits, claims and ends them. The server may die after any step.

use std::collections::BTreeMap;

use plasmavmc_core::disks::{self, Completion};
use plasmavmc_core::operations::replace::Replacement;
use plasmavmc_core::operations::{self, OperationResult, TakeoverAction};
use plasmavmc_core::snapshots;
use plasmavmc_core::stored::Entry;
use plasmavmc_core::transaction::Transaction;
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::{
    BackupTarget, DiskTask, HostId, OperationError, OperationId, Reason, ReplacedDisks, Repository, ShortName, Task,
    VmId,
};

use super::backup::BackupPhase;
use super::keeper::{KeeperStep, PendingCommit};
use super::moving::MoveOperation;
use super::replace::Replacing;
use crate::store::{TxnAuthor, TxnOutcome};
use crate::world::World;

/// What a client asks of the disks of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskRequest {
    /// To the oldest snapshot.
    Revert,
    Undo,
    DeleteSnapshot,
    DeleteUndo,
    BackUp,
    /// The newest backup.
    Restore,
    Move,
}

impl DiskRequest {
    const NAMES: [(Self, &str); 7] = [
        (Self::Revert, "revert"),
        (Self::Undo, "undo"),
        (Self::DeleteSnapshot, "delete-snapshot"),
        (Self::DeleteUndo, "delete-undo"),
        (Self::BackUp, "back-up"),
        (Self::Restore, "restore"),
        (Self::Move, "move-disk"),
    ];

    pub fn from_name(word: &str) -> Option<Self> {
        Some(Self::NAMES.iter().find(|(_, name)| *name == word)?.0)
    }

    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize].1
    }
}

#[derive(Debug, Clone)]
pub(super) enum Phase {
    Claim,
    Stage,
    Replace(Box<Replacing>),
    BackUp(BackupPhase),
    Move(MoveOperation),
    Finish(OperationResult),
}

/// What a step has achieved.
pub(super) enum Progress {
    Waits,
    Next(Phase),
    /// The phase follows if the commit succeeds. After a race, the step is taken again.
    Commit(Box<Transaction>, Phase),
}

impl Progress {
    pub fn commit(change: Transaction, next: Phase) -> Self {
        Self::Commit(Box::new(change), next)
    }
}

#[derive(Debug, Clone)]
struct RunningOperation {
    phase: Phase,
    commit: Option<(PendingCommit, Phase)>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Operations {
    running: BTreeMap<OperationId, RunningOperation>,
    /// Of the work that operations have left.
    left_commit: Option<PendingCommit>,
    has_tried_removal: bool,
}

impl Operations {
    pub fn commits(&mut self) -> impl Iterator<Item = &mut PendingCommit> {
        let running = self.running.values_mut();
        let running = running.filter_map(|operation| Some(&mut operation.commit.as_mut()?.0));
        running.chain(&mut self.left_commit)
    }
}

pub(super) fn target_name() -> ShortName {
    ShortName::new("target").expect("it is a valid name")
}

pub(super) fn disk_error() -> OperationError {
    Reason::DisksFail.error("I/O error")
}

/// Whether a host has something to do here for a VM, even if it has no keeper for it.
pub(super) fn has_work(view: &ClusterView, vm: VmId, host: HostId) -> bool {
    let points = view.vms.get(&vm).and_then(|vm| vm.restore_points.as_ref());
    points.is_some_and(|points| points.value.stopped_by.is_some())
        || !disks::completions(view, vm, host, false).is_empty()
        || snapshots::disk_operations(view, vm).any(|(operation, _)| operation.host() == Some(host))
}

impl World {
    /// `None`: it is refused.
    pub fn disk_request_transaction(&mut self, vm: VmId, request: DiskRequest, now_ms: u64) -> Option<Transaction> {
        let view = self.store.latest_view().clone();
        let (points, target) = (snapshots::restore_points(&view, vm), target_name());
        let revert = |snapshot| DiskTask::Revert {
            snapshot,
            may_discard: true,
        };
        let work = match request {
            DiskRequest::DeleteUndo => return snapshots::edit_restore_points(&view, vm, |it| it.replaced = None),
            DiskRequest::DeleteSnapshot => {
                points.snapshots.first()?;
                return snapshots::edit_restore_points(&view, vm, |it| drop(it.snapshots.remove(0)));
            }
            DiskRequest::Revert => revert(points.snapshots.first()?.name.clone()),
            DiskRequest::Undo => revert(ReplacedDisks::SNAPSHOT_NAME.parse().ok()?),
            DiskRequest::BackUp => DiskTask::Backup { target, plan: None },
            DiskRequest::Restore => DiskTask::Restore {
                backup: points.backups.get(&target)?.last.as_ref()?.id.clone(),
                target,
                is_live: false,
                may_discard: true,
            },
            DiskRequest::Move => {
                let pools = view.vm_record(vm)?.spec().own_pools();
                let mut others = ["local", "fast"].into_iter().filter_map(|name| name.parse().ok());
                DiskTask::Move {
                    disks: Vec::new(),
                    pool: others.find(|pool| !pools.contains(pool))?,
                }
            }
        };
        let (known, id) = (view.vms.get(&vm)?, crate::ids::disk_operation(self.store.next_id()));
        let name = known.name()?.clone();
        let write = operations::admit_operation(&view, id, Task::Disks { vm, name, work }, known.host()?, now_ms);
        let target = BackupTarget {
            repository: Repository {
                url: "/backups".to_owned(),
                key: String::new(),
                credentials: BTreeMap::new(),
            },
            is_append_only: true,
            is_key_confirmed: true,
            pruned_at_ms: now_ms,
            checked_at_ms: None,
            ..BackupTarget::default()
        };
        let write = write.ok()?;
        Some(match view.backup_targets.is_empty() {
            true => write.create(Entry::BackupTarget(target_name(), target)),
            false => write,
        })
    }
}

impl KeeperStep<'_> {
    /// Returns whether it did something.
    pub fn step_operations(&mut self) -> bool {
        let mut operations = std::mem::take(&mut self.keeper.operations);
        for (operation, _) in snapshots::disk_operations(self.view, self.vm) {
            let phase = match operations::takeover_action(self.view, operation, self.host) {
                Some(TakeoverAction::Run) => Phase::Claim,
                Some(TakeoverAction::Fail) => Phase::Finish(Err(operations::host_lost_error())),
                None => continue,
            };
            operations
                .running
                .entry(operation.id)
                .or_insert(RunningOperation { phase, commit: None });
        }
        let mut has_worked = false;
        operations.running.retain(|id, operation| {
            has_worked |= self.step_operation(*id, operation);
            // The renames go on if this host loses the operation.
            matches!(operation.phase, Phase::Replace(_))
                || operations::owned_operation(self.view, *id, self.host).is_ok()
        });
        operations
            .left_commit
            .take_if(|commit| self.commit_outcome(commit).is_some());
        if operations.left_commit.is_none()
            && let Some(change) = self.finish_left_work(&mut operations.has_tried_removal)
        {
            operations.left_commit = Some(self.begin_commit(change, TxnAuthor::Operation(self.site)));
            has_worked = true;
        }
        self.remove_stale_files();
        self.keeper.operations = operations;
        has_worked
    }

    /// What the owner and the scheduler do for operations that have ended or have lost their server.
    fn finish_left_work(&mut self, has_tried_removal: &mut bool) -> Option<Transaction> {
        let change = match disks::completions(self.view, self.vm, self.host, false).pop() {
            Some(Completion::Move) => self.complete_move(has_tried_removal),
            Some(_) => self.rename_staged_files(),
            None => None,
        };
        if change.is_some() {
            return change;
        }
        self.view.vms.get(&self.vm)?.restore_points.as_ref()?.value.stopped_by?;
        let mut abandoned = Replacement::abandoned(self.view, self.host).into_iter();
        self.take_over_replacement(&abandoned.find(|it| it.vm == self.vm)?)
    }

    fn step_operation(&mut self, id: OperationId, operation: &mut RunningOperation) -> bool {
        let progress = match operation.commit.take() {
            None => self.take_operation_step(id, &operation.phase),
            Some((commit, next)) => match self.commit_outcome(&commit) {
                Some(TxnOutcome::Done(_)) => Ok(Progress::Next(next)),
                Some(TxnOutcome::Raced) => Ok(Progress::Next(operation.phase.clone())),
                Some(TxnOutcome::Unknown) => Err(Reason::StoreUnavailable.error("no answer")),
                None => {
                    operation.commit = Some((commit, next));
                    return false;
                }
            },
        };
        match (progress, &mut operation.phase) {
            (Ok(Progress::Waits), _) => return false,
            (Ok(Progress::Next(next)), _) => operation.phase = next,
            (Ok(Progress::Commit(change, next)), _) => {
                operation.commit = Some((self.begin_commit(*change, TxnAuthor::Operation(self.site)), next));
            }
            (Err(error), Phase::Replace(replacing)) if replacing.is_staged() => replacing.give_up(error),
            (Err(error), _) => operation.phase = Phase::Finish(Err(error)),
        }
        let trace = || {
            format!(
                "operation {id}: {:?}, commits: {}",
                operation.phase,
                operation.commit.is_some()
            )
        };
        self.world.trace_replicas(self.site, self.vm, trace);
        true
    }

    fn take_operation_step(&mut self, id: OperationId, phase: &Phase) -> Result<Progress, OperationError> {
        let (view, now_ms) = (self.view, self.world.wall_ms(self.site));
        if let Phase::Replace(replacing) = phase {
            return self.step_replacement(replacing);
        }
        let stored = operations::owned_operation(view, id, self.host)?;
        let Task::Disks { work, .. } = &stored.value.task else {
            return Err(operations::host_lost_error());
        };
        if let Phase::Finish(result) = phase {
            let change = operations::finish_operation(view, stored, result, now_ms);
            return Ok(Progress::commit(change, phase.clone()));
        }
        if let Some(error) = operations::abort_reason(&stored.value, now_ms) {
            return Err(error);
        }
        match phase {
            Phase::Claim => {
                let change = operations::claim(view, id, self.host, now_ms).ok_or_else(operations::host_lost_error)?;
                let first = match work {
                    DiskTask::Backup { .. } => Phase::BackUp(BackupPhase::Seal),
                    _ => Phase::Stage,
                };
                Ok(Progress::commit(change, first))
            }
            Phase::BackUp(phase) => self.step_backup(id, phase),
            Phase::Move(operation) => self.step_move(id, operation),
            _ if matches!(work, DiskTask::Move { .. }) => self.begin_move(),
            _ => self.stage_files(id, work),
        }
    }

    /// Whether an operation can take the lock of the disks, and has read the store since.
    pub fn can_lock_files(&self) -> bool {
        self.keeper.seal.is_none()
            && !self.keeper.has_lent_files()
            && !self.keeper.owner.is_merging()
            && self.is_view_current()
    }

    /// Any call to a disk may fail.
    pub fn access_disk(&mut self) -> Result<(), OperationError> {
        let percent = 2 * self.world.setup.interrupt_percent;
        let fails = self.world.sites[self.site].storage.is_failing
            || !self.world.healed && self.world.side_rng.percent_chance(percent);
        if fails { Err(disk_error()) } else { Ok(()) }
    }
}
