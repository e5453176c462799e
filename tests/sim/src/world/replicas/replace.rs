//! Executes the steps of [`plasmavmc_core::operations::replace`]: a revert, its undo, and a restore.

use plasmavmc_core::operations::replace::{Replacement, StagedFiles, Step, in_transition, pending_rename};
use plasmavmc_core::snapshots::{self, seals::TrustedSeals, tree::ACTIVE};
use plasmavmc_core::stored::Entry;
use plasmavmc_core::transaction::Transaction;
use plasmavmc_types::{DiskTask, OperationError, OperationId, ReplicaState};

use super::keeper::KeeperStep;
use super::moving::MovedFiles;
use super::operations::{Phase, Progress, disk_error};
use super::storage::ReplicaFile;
use crate::breaks::Break;
use crate::ids;

const STOP_TIMEOUT_MS: u64 = 30_000;

/// The files that an operation has put beside the disks of a VM.
#[derive(Debug, Clone)]
pub(super) enum SideFiles {
    /// An empty overlay on the layer with this tag.
    Overlay(String),
    Staged(ReplicaFile),
    Replaced(ReplicaFile),
    Moved(MovedFiles),
}

#[derive(Debug, Clone)]
pub(super) struct Replacing {
    replacement: Replacement,
    deadline_ms: u64,
    error: Option<OperationError>,
}

impl Replacing {
    pub fn is_staged(&self) -> bool {
        self.replacement.staged.is_some()
    }

    pub fn give_up(&mut self, error: OperationError) {
        (self.replacement.staged, self.error) = (None, Some(error));
    }
}

impl KeeperStep<'_> {
    pub fn stage_files(&mut self, operation: OperationId, work: &DiskTask) -> Result<Progress, OperationError> {
        if !self.can_lock_files() {
            return Ok(Progress::Waits);
        }
        self.access_disk()?;
        let (view, vm, storage) = (self.view, self.vm, &self.world.sites[self.site].storage);
        let file = storage.files.get(&vm).ok_or_else(disk_error)?;
        let staged = match work {
            DiskTask::Revert { snapshot, .. } if let Some(replaced) = snapshots::replaced_disks(view, vm, snapshot) => {
                match storage.side_files.get(&(vm, replaced.operation)) {
                    Some(SideFiles::Replaced(kept)) => SideFiles::Staged(kept.clone()),
                    _ => return Err(disk_error()),
                }
            }
            DiskTask::Revert { snapshot, .. } => {
                let ((_, snapshot), trusted) = (snapshots::find(view, vm, snapshot)?, TrustedSeals::for_vm(view, vm));
                let tag = file.layers.tree.find(&trusted, snapshot.operation);
                SideFiles::Overlay(tag.filter(|_| storage.can_open(vm)).ok_or_else(disk_error)?.to_owned())
            }
            DiskTask::Restore { backup, .. } if !self.world.sites[self.site].is_full => {
                let mut restored = ReplicaFile::empty(file.id);
                restored.cached = self
                    .world
                    .backup_content(vm, backup)
                    .ok_or_else(disk_error)?
                    .map(|it| it.value);
                if !self.world.has_break(Break::RestoreUnflushed) {
                    restored.durable = restored.cached;
                }
                SideFiles::Staged(restored)
            }
            _ => return Err(disk_error()),
        };
        self.world.sites[self.site]
            .storage
            .side_files
            .insert((vm, operation), staged);
        let stop = ids::disk_operation(self.world.store.next_id());
        Ok(Progress::Next(Phase::Replace(Box::new(Replacing {
            replacement: Replacement {
                vm,
                operation,
                host: self.host,
                staged: Some(StagedFiles { stop, live: None }),
            },
            deadline_ms: self.world.now_ms + STOP_TIMEOUT_MS,
            error: None,
        }))))
    }

    fn next_replacement_step(&mut self, replacement: &Replacement) -> Result<Step, OperationError> {
        let (ages, start) = (
            self.world.heartbeat_ages(self.site),
            ids::disk_operation(self.world.store.next_id()),
        );
        replacement.next_step(self.view, &ages, start, self.world.wall_ms(self.site))
    }

    pub fn step_replacement(&mut self, replacing: &Replacing) -> Result<Progress, OperationError> {
        let mut next = Box::new(replacing.clone());
        let end = |error: Option<OperationError>| Phase::Finish(error.map_or(Ok(String::new()), Err));
        Ok(match self.next_replacement_step(&replacing.replacement)? {
            Step::Wait if self.world.now_ms > replacing.deadline_ms => return Err(in_transition().into()),
            Step::Rename => {
                // The owner takes that step. If it keeps failing, the operation ends.
                self.access_disk()?;
                Progress::Waits
            }
            Step::Wait => Progress::Waits,
            Step::Stop(change) => Progress::commit(change, Phase::Replace(next)),
            Step::Commit(change) => {
                next.replacement.staged = None;
                Progress::commit(self.falsify_replacement(change), Phase::Replace(next))
            }
            Step::Start(change) => Progress::commit(change, end(next.error)),
            Step::GiveUp(change, refusal) => Progress::commit(change, end(Some(refusal.into()))),
            Step::Done => Progress::Next(end(next.error)),
        })
    }

    fn falsify_replacement(&self, mut change: Transaction) -> Transaction {
        let stored = self.view.vms.get(&self.vm).and_then(|vm| vm.replicas.as_ref());
        for entry in &mut change.puts {
            if let (Entry::Replicas(_, next), Some(stored)) = (entry, stored)
                && self.world.has_break(Break::ReplaceKeepsSet)
            {
                let members = stored.value.replicas.iter();
                next.replicas
                    .extend(members.filter(|(_, it)| it.state == ReplicaState::InSync));
            }
        }
        change
    }

    pub fn take_over_replacement(&mut self, abandoned: &Replacement) -> Option<Transaction> {
        let step = self.next_replacement_step(abandoned).ok()?;
        step.transaction()
            .filter(|_| !self.world.has_break(Break::NoStartAfterOperation))
            .cloned()
    }

    /// Returns the commit that follows, unless it has to be tried again.
    pub fn rename_staged_files(&mut self) -> Option<Transaction> {
        let (vm, operation) = (self.vm, pending_rename(self.view, self.vm, self.host)?);
        let is_slow = !self.world.healed && self.world.setup.delays.random && self.world.side_rng.percent_chance(80);
        (self.can_lock_files() && !is_slow).then(|| self.access_disk().ok())??;
        // A QEMU keeps the files that it has open.
        let is_open = self.world.sites[self.site].live_qemu(vm).is_some();
        let trusted = TrustedSeals::for_vm(self.view, vm);
        let storage = &mut self.world.sites[self.site].storage;
        if let (Some(side), Some(file)) = (storage.side_files.get_mut(&(vm, operation)), storage.files.get_mut(&vm))
            && !is_open
        {
            let old = file.clone();
            match side {
                SideFiles::Overlay(tag) => {
                    file.cached = file.layers.durable_values(tag);
                    file.durable = file.cached;
                    file.switch_to(tag.clone());
                }
                SideFiles::Staged(staged) => file.replace_by(staged.clone()),
                SideFiles::Replaced(_) | SideFiles::Moved(_) => {}
            }
            if matches!(side, SideFiles::Overlay(_) | SideFiles::Staged(_)) {
                *side = SideFiles::Replaced(old);
            }
            file.layers.remove_unused(&trusted);
        }
        snapshots::edit_restore_points(self.view, vm, |points| points.replacing = None)
    }

    pub fn remove_stale_files(&mut self) {
        let (view, vm) = (self.view, self.vm);
        if !self.world.sites[self.site].storage.side_files.is_empty() && self.is_view_current() {
            let mut needed = snapshots::needed_tags(view);
            // The files in the new pool of a committed move count as side files here, until the move is finished.
            let disk_move = snapshots::restore_points(view, vm).disk_move;
            needed.extend(disk_move.map(|it| snapshots::tag(it.operation)));
            let side_files = &mut self.world.sites[self.site].storage.side_files;
            side_files.retain(|(of, operation), _| *of != vm || needed.contains(&snapshots::tag(*operation)));
        }
    }
}

impl ReplicaFile {
    /// The old layers stay until they are pruned. A layer that both have is one file with two links.
    fn replace_by(&mut self, new: Self) {
        let old = std::mem::replace(self, Self { id: self.id, ..new });
        self.must_be_kept = old.must_be_kept;
        let sealed = old.layers.tree.0.into_iter().filter(|(tag, _)| tag != ACTIVE);
        self.layers.tree.0.extend(sealed);
        self.layers.files.extend(old.layers.files);
    }
}
