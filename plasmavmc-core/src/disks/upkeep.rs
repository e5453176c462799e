//! The part of a round that keeps resyncs short, checksums complete and chains of layers short.

use std::collections::BTreeSet;

use plasmavmc_types::{OperationId, ScrubReport};

use super::compare::Comparison;
use super::{
    Action, DiskFiles, Failure, LayerFile, LayerName, Merge, MergeStep, Outcome, Owner, OwnerInput, RETRY_PAUSE_MS,
    Role, Urgency, awaits_replica, has_reader,
};
use crate::replicas::ReplicaSet;
use crate::snapshots::seals::{self, SealPurpose, TrustedSeals};
use crate::snapshots::tree::ACTIVE;
use crate::snapshots::{self, CompactionStep, Layer, scrub, space};

/// Less than this is read or merged within seconds.
const BACKGROUND_BYTES: u64 = 256 << 20;
/// How long merges and backups wait for a host that is recording its checksums, and for one that does not answer.
const RECORDING_PATIENCE_MS: u64 = 600_000;
const SILENCE_PATIENCE_MS: u64 = 5000;
/// A drive that fails every write must not keep a layer without checksums for longer than this.
const FAILURE_PATIENCE_MS: u64 = 600_000;
/// Nothing is merged during a backup. With this many layers that nobody needs, the next one waits.
const BACKLOG_LAYERS: usize = 6;
const MIN_POLL_MS: u64 = 100;
/// Each failure doubles the time until a checkpoint after a repair is tried again, up to about 40 minutes.
const MAX_DOUBLINGS: u32 = 9;

#[derive(Debug, Clone, Default)]
pub(super) struct Checkpoints {
    last_at_ms: Option<u64>,
    /// The last one has failed, or was postponed.
    has_failed: bool,
    /// Since the last one that has succeeded.
    failures: u32,
    /// The time of the last repair that a checkpoint has followed.
    repaired_at_ms: Option<u64>,
    needs_link_speed: bool,
}

/// The size of the layers above a seal, and the length of the longest chain.
fn changes_since(files: &[DiskFiles], trusted: &TrustedSeals, base: Option<OperationId>) -> (u64, usize) {
    let (mut bytes, mut longest) = (0, 0);
    for disk in files {
        let chain = disk.tree.chain(ACTIVE);
        longest = longest.max(chain.len());
        let is_above = |tag: &&str| base.is_none() || trusted.tags.get(*tag).copied() != base;
        let above = chain.into_iter().take_while(is_above);
        bytes += above
            .filter_map(|tag| Some(disk.layers.get(tag)?.cluster_bytes))
            .sum::<u64>();
    }
    (bytes, longest)
}

fn last_repair_ms(input: &OwnerInput<'_>) -> Option<u64> {
    let reports = snapshots::restore_points(input.view, input.vm).scrubs.into_values();
    reports
        .filter(|it| it.repaired_bytes > 0 || it.has_unchecked_repair)
        .map(|it| it.finished_at_ms)
        .max()
}

/// A write beside damaged data copies the damage up. With no replica to compare with, only the cluster below shows
/// that, and a merge overwrites it. That no longer matters once a scrub has told of damage.
fn may_hide_damage(input: &OwnerInput<'_>) -> bool {
    let last = scrub::last_report(input.view, input.vm, input.host);
    let is_unclean = ReplicaSet::for_vm(input.view, input.vm).is_some_and(|set| set.was_left_unclean());
    (input.peers().is_empty() || is_unclean) && !last.is_some_and(ScrubReport::has_failed)
}

fn waits_for_scrub(input: &OwnerInput<'_>) -> bool {
    let OwnerInput { view, vm, host, .. } = *input;
    let is_due = || scrub::due_scrub(view, vm, host, input.scrub_days, input.now_ms).is_some();
    may_hide_damage(input) && (scrub::has_operation(view, vm) || is_due())
}

fn has_reported_backlog(input: &OwnerInput<'_>) -> bool {
    snapshots::restore_points(input.view, input.vm)
        .merge_backlogs
        .contains(&input.host)
}

/// A backlog lasts until nothing is left to merge.
fn has_backlog(input: &OwnerInput<'_>, files: &[DiskFiles]) -> bool {
    let record = input.view.vm_record(input.vm);
    if record.is_none_or(|record| crate::backups::plans_for_vm(input.view, record).is_empty()) {
        return false;
    }
    let kept = snapshots::kept_tags(input.view, input.vm);
    let has_failed = snapshots::restore_points(input.view, input.vm)
        .merge_problems
        .contains_key(&input.host);
    let has_slow_backup = crate::backups::schedule::has_slow_backup(input.view, input.vm);
    // While no merge can run, a gap only keeps the chain from reaching its limit.
    let limit = if input.is_sending || has_slow_backup || has_failed || waits_for_scrub(input) {
        seals::LONG_CHAIN_LAYERS
    } else if has_reported_backlog(input) {
        0
    } else {
        BACKLOG_LAYERS
    };
    files.iter().any(|disk| {
        let unneeded = disk
            .tree
            .chain(ACTIVE)
            .into_iter()
            .skip(1)
            .filter(|tag| !kept.contains(*tag));
        unneeded.count() >= limit && matches!(next_compaction(input, disk, &kept), Some(Action::Merge(_)))
    })
}

fn urgency(input: &OwnerInput<'_>, bytes: u64) -> Urgency {
    if space::is_seal_urgent(bytes, input.headroom_bytes()) {
        Urgency::Urgent
    } else if bytes < BACKGROUND_BYTES || has_reader(input.view, input.vm) {
        Urgency::Normal
    } else {
        Urgency::Background
    }
}

/// Nothing is merged while a layer has no checksums, and the guest matters more than a repair.
fn needs_merges(files: &[DiskFiles]) -> bool {
    files.iter().any(|disk| {
        let is_urgent = |active: &LayerFile| space::is_seal_urgent(active.used_bytes, disk.headroom_bytes);
        disk.tree.chain(ACTIVE).len() >= seals::LONG_CHAIN_LAYERS || disk.layers.get(ACTIVE).is_some_and(is_urgent)
    })
}

impl Owner {
    /// Whether the next round needs [`OwnerInput::link_bytes_per_s`].
    pub fn needs_link_speed(&self) -> bool {
        self.checkpoints.needs_link_speed
    }

    pub(super) fn next_upkeep(&mut self, input: &OwnerInput<'_>) -> Option<Action> {
        let may_change = input.may_change_layers();
        if !may_change && !has_reader(input.view, input.vm) {
            self.continue_after(RETRY_PAUSE_MS);
            return None;
        }
        let round = &self.round;
        if may_change && !round.is_pruned && !round.is_upkeep_over {
            return Some(Action::Prune);
        }
        if !round.is_settled && !round.is_upkeep_over {
            return Some(Action::Settle);
        }
        let Some(files) = round.files.clone() else {
            return Some(Action::Inspect);
        };
        let is_behind = has_backlog(input, &files);
        if is_behind != round.reported_backlog.unwrap_or_else(|| has_reported_backlog(input)) {
            return Some(Action::ReportBacklog(is_behind));
        }
        let trusted = TrustedSeals::for_vm(input.view, input.vm);
        if may_change && let Some(purpose) = self.due_checkpoint(input, &files, &trusted) {
            return Some(Action::Checkpoint(purpose));
        }
        if let Some(repair) = self.scrub.next_repair(input, &files, &trusted) {
            return (!self.round.is_scrub_over).then_some(repair);
        }
        if self.round.is_upkeep_over {
            return None;
        }
        let check = self.next_check(input, &files, &trusted);
        if check.is_some() || !may_change {
            return check;
        }
        self.next_merge(input, &files, &trusted).or_else(|| {
            let is_due = input.role == Role::Running && !self.round.has_released_pins;
            // The merges of a busy guest may never be done, so its pins cannot wait for that.
            (is_due && (self.round.pause_ms.is_none() || self.round.has_sealed)).then_some(Action::ReleasePins)
        })
    }

    fn due_checkpoint(
        &mut self,
        input: &OwnerInput<'_>,
        files: &[DiskFiles],
        trusted: &TrustedSeals,
    ) -> Option<SealPurpose> {
        // A VM that should run and cannot is neither sealed by its QEMU nor kept from starting.
        let is_idle = input.view.vms.get(&input.vm).is_some_and(crate::vms::visible::is_idle);
        let can_seal = input.role == Role::Running || input.role == Role::Stopped && is_idle;
        if self.round.has_sealed || !can_seal || files.is_empty() {
            return None;
        }
        if self.scrub.wants_seal(input) {
            return Some(SealPurpose::Scrub);
        }
        let set = ReplicaSet::for_vm(input.view, input.vm)?;
        let (bytes, layers) = seals::resync_bases(&set)
            .into_iter()
            .map(|base| changes_since(files, trusted, base))
            .max()?;
        let Checkpoints {
            last_at_ms,
            has_failed,
            failures,
            repaired_at_ms,
            ..
        } = self.checkpoints;
        let age_ms = last_at_ms.map_or(u64::MAX, |at_ms| input.now_ms.abs_diff(at_ms));
        // The guest may have copied the damage up before it was repaired. Only a comparison finds that.
        if last_repair_ms(input) > repaired_at_ms
            && !set.identical_replicas(input.host, is_idle).is_empty()
            && (failures == 0 || age_ms >= RETRY_PAUSE_MS << failures.min(MAX_DOUBLINGS))
        {
            return Some(SealPurpose::Scrub);
        }
        if input.role != Role::Running {
            return None;
        }
        self.checkpoints.needs_link_speed = bytes > seals::SMALL_CHANGE_BYTES;
        if input.load.is_none() || self.needs_link_speed() && input.link_bytes_per_s.is_none() {
            self.continue_after(RETRY_PAUSE_MS);
        }
        let is_needed = |speed| seals::is_checkpoint_needed(bytes, speed);
        let headroom_bytes = space::headroom_share(&set, input.headroom_bytes());
        let is_due = seals::is_checkpoint_urgent(bytes, layers, headroom_bytes, has_failed.then_some(age_ms))
            || input.link_bytes_per_s.is_some_and(is_needed)
                && input.load.is_some_and(|load| load.allows_checkpoint(layers, age_ms));
        is_due.then_some(SealPurpose::Checkpoint)
    }

    fn next_check(&mut self, input: &OwnerInput<'_>, files: &[DiskFiles], trusted: &TrustedSeals) -> Option<Action> {
        let sealed = || files.iter().flat_map(DiskFiles::sealed);
        if let Some((name, layer)) = sealed().find(|(_, layer)| layer.table.is_none()) {
            if let Some((unrepaired, failing_since_ms)) = &self.unrepaired
                && *unrepaired == name
                && (needs_merges(files)
                    || failing_since_ms.is_some_and(|it| input.now_ms.abs_diff(it) >= FAILURE_PATIENCE_MS))
            {
                return Some(Action::Record(name, Urgency::Urgent));
            }
            return Some(Action::Record(name, urgency(input, layer.cluster_bytes)));
        }
        let peers = Vec::from_iter(input.peers().into_iter().filter(|_| self.reading.is_empty()));
        let uncompared = sealed().filter(|(name, layer)| {
            !peers.is_empty() && layer.table.is_some_and(|it| !it.is_compared) && !self.round.uncompared.contains(name)
        });
        let mut comparable = uncompared.filter_map(|(name, _)| Some((*trusted.tags.get(&name.tag)?, name)));
        let Some((seal, name)) = comparable.next() else {
            self.waiting_since_ms
                .retain(|name, _| self.round.uncompared.contains(name));
            return None;
        };
        Some(Action::Compare(name, seal, peers))
    }

    fn next_merge(&mut self, input: &OwnerInput<'_>, files: &[DiskFiles], trusted: &TrustedSeals) -> Option<Action> {
        // Replicas are sealed together, by checkpoints. A VM that is off may start on another host at any time.
        let may_seal = input.role == Role::Running && trusted.checkpoints.is_empty();
        let kept = snapshots::kept_tags(input.view, input.vm);
        let (held_bytes, layers) = changes_since(files, trusted, None);
        let action = files.iter().find_map(|disk| {
            let active = disk.layers.get(ACTIVE)?;
            let can_wait =
                layers < seals::LONG_CHAIN_LAYERS && !space::is_seal_urgent(active.used_bytes, disk.headroom_bytes);
            let trimmed = self.round.trimmed.iter().filter(|it| it.disk == disk.name);
            let kept = kept.iter().chain(trimmed.map(|it| &it.tag)).cloned().collect();
            match next_compaction(input, disk, &kept)? {
                Action::Merge(mut merge) if can_wait && merge.urgency != Urgency::Urgent => {
                    let is_compared = disk
                        .layers
                        .get(&merge.upper.tag)?
                        .table
                        .is_some_and(|it| it.is_compared);
                    merge.checks_lower = !is_compared && may_hide_damage(input);
                    (!waits_for_scrub(input) && !self.scrub.would_skip(files, &merge)).then_some(Action::Merge(merge))
                }
                Action::Seal(_) if !may_seal => None,
                step => Some(step),
            }
        })?;
        // A merge frees at most what the layers hold. If that matters, it cannot wait for a quiet guest.
        let waits_for_guest = input.role == Role::Running
            && !input.peers().is_empty()
            && input.load.is_none_or(|load| load.postpones_merges(layers))
            && !has_reported_backlog(input)
            && input.headroom_bytes() >= held_bytes;
        if waits_for_guest || self.round.has_sealed && matches!(action, Action::Seal(_)) {
            self.continue_after(RETRY_PAUSE_MS);
            return None;
        }
        Some(action)
    }

    pub(super) fn record_upkeep(&mut self, input: &OwnerInput<'_>, action: &Action, outcome: Outcome) {
        let has_failed = matches!(outcome, Outcome::Failed(_));
        match action {
            Action::Prune => self.round.is_pruned = true,
            Action::Settle => self.round.is_settled = true,
            Action::ReleasePins => self.round.has_released_pins = true,
            Action::Compare(layer, ..) => return self.record_comparison(input, layer, outcome),
            Action::Merge(merge) => self.record_merge(merge, &outcome),
            Action::Seal(_) => self.round.has_sealed = true,
            Action::Record(layer, urgency)
                if awaits_replica(&outcome, *urgency) && matches!(outcome, Outcome::Repaired { clusters: 0, .. }) =>
            {
                let text = format!(
                    "disk {} is damaged, and its repair waits for a host that does not answer",
                    layer.disk
                );
                self.fail_upkeep(
                    action,
                    Failure {
                        text,
                        is_in_files: true,
                    },
                );
                (self.unrepaired, self.round.is_upkeep_over) = (Some((layer.clone(), None)), true);
            }
            Action::Record(layer, _) if has_failed => {
                let earlier = self.unrepaired.take().filter(|(name, _)| name == layer);
                let since_ms = earlier.and_then(|(_, since_ms)| since_ms).unwrap_or(input.now_ms);
                self.unrepaired = Some((layer.clone(), Some(since_ms)));
            }
            Action::Record(layer, _) => {
                if let Outcome::Repaired { clusters, .. } = outcome {
                    self.scrub.add_repaired(layer, clusters);
                    self.end_round(0);
                }
            }
            Action::Checkpoint(_) => {
                self.round.has_sealed = true;
                self.checkpoints.last_at_ms = Some(input.now_ms);
                self.checkpoints.has_failed = outcome != Outcome::Done;
                self.checkpoints.failures += u32::from(has_failed);
                if outcome == Outcome::Done {
                    (self.checkpoints.failures, self.checkpoints.repaired_at_ms) = (0, last_repair_ms(input));
                }
                self.scrub.has_sealed |= outcome != Outcome::Postponed && self.scrub.wants_seal(input);
                // Others have had the disks meanwhile.
                (self.round.is_pruned, self.round.is_settled) = (false, false);
            }
            _ => {}
        }
        if *action != Action::ReleasePins {
            self.round.files = None;
        }
        match outcome {
            Outcome::Inspected(files) => self.round.files = Some(files),
            // A merge may free the space that a checkpoint needs.
            Outcome::Failed(failure) if matches!(action, Action::Checkpoint(_)) => {
                self.round.problem = Some(failure.text)
            }
            Outcome::Failed(failure) => self.fail_upkeep(action, failure),
            _ => {}
        }
        self.round.is_upkeep_over |= has_failed && !matches!(action, Action::Checkpoint(_));
    }

    fn fail_upkeep(&mut self, action: &Action, failure: Failure) {
        self.scrub.has_reason |= failure.is_in_files;
        self.round.problem.get_or_insert_with(|| failure.text.clone());
        if *action == Action::Inspect {
            self.round.files = Some(Vec::new());
            self.scrub.cannot_inspect = Some(failure);
        }
    }

    fn record_merge(&mut self, merge: &Merge, outcome: &Outcome) {
        if *outcome == Outcome::Trimmed {
            let name = |tag: &String| LayerName {
                disk: merge.upper.disk.clone(),
                tag: tag.clone(),
            };
            self.round
                .trimmed
                .extend(merge.below.iter().chain([&merge.lower]).map(name));
        }
        let step = match (merge.step, outcome) {
            (MergeStep::MoveChecksums, Outcome::Done) => Some(MergeStep::Copy),
            (MergeStep::MoveChecksums | MergeStep::Close { .. }, _) => None,
            (MergeStep::Copy, Outcome::Done) => Some(MergeStep::Flush),
            (MergeStep::Flush, Outcome::Done) => Some(MergeStep::Finalize),
            _ => Some(MergeStep::Close {
                has_failed: matches!(outcome, Outcome::Failed(_)),
            }),
        };
        self.round.merge = step.map(|step| Merge { step, ..merge.clone() });
        self.round.is_pruned = false;
    }

    fn record_comparison(&mut self, input: &OwnerInput<'_>, layer: &LayerName, outcome: Outcome) {
        let patience_ms = match outcome {
            Outcome::Compared(Comparison::Done { damaged, .. }) => {
                self.scrub.add_damage(layer, damaged);
                self.round.files = None;
                return;
            }
            Outcome::Compared(Comparison::NotYet) => RECORDING_PATIENCE_MS,
            Outcome::Failed(_) => SILENCE_PATIENCE_MS,
            Outcome::Compared(Comparison::Impossible) => 0,
            _ => return,
        };
        let since_ms = *self.waiting_since_ms.entry(layer.clone()).or_insert(input.now_ms);
        let waited_ms = input.now_ms.abs_diff(since_ms);
        let files = self.round.files.iter().flatten();
        let used_bytes = files.flat_map(DiskFiles::sealed).find(|(name, _)| name == layer);
        let is_urgent = used_bytes.is_some_and(|(_, it)| urgency(input, it.used_bytes) == Urgency::Urgent);
        if waited_ms >= patience_ms || is_urgent {
            self.round.uncompared.insert(layer.clone());
        } else {
            self.end_round((waited_ms / 4).clamp(MIN_POLL_MS, RETRY_PAUSE_MS));
        }
    }
}

fn next_compaction(input: &OwnerInput<'_>, disk: &DiskFiles, kept: &BTreeSet<String>) -> Option<Action> {
    let mut kept = kept | &disk.tree.branch_points();
    let mut chain = Vec::new();
    for tag in disk.tree.chain(ACTIVE) {
        let (file, tag) = (disk.layers.get(tag)?, tag.to_owned());
        kept.extend(file.has_other_link.then(|| tag.clone()));
        // A layer that was trimmed must not look empty.
        let used_bytes = if tag == ACTIVE {
            file.used_bytes
        } else {
            file.cluster_bytes
        };
        chain.push(Layer { tag, used_bytes });
    }
    Some(match snapshots::next_compaction(&chain, &kept, disk.headroom_bytes)? {
        CompactionStep::Seal => Action::Seal(disk.name_of(&chain[1].tag)),
        CompactionStep::Merge(index) => Action::Merge(Merge {
            upper: disk.name_of(&chain[index - 1].tag),
            lower: chain[index].tag.clone(),
            below: (chain[index + 1..].iter().map(|it| it.tag.clone()))
                .take_while(|tag| !kept.contains(tag))
                .collect(),
            step: MergeStep::MoveChecksums,
            urgency: urgency(input, chain[index - 1].used_bytes),
            checks_lower: false,
        }),
    })
}
