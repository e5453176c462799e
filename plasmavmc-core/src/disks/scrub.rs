//! The part of a round that verifies all sealed layers, and repairs them. A scrub takes many rounds.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{OperationId, ReplicaEpoch, ScrubReport};

use super::compare::Comparison;
use super::{
    Action, CLUSTER_BYTES, Checksums, DiskFiles, Failure, LayerName, Merge, Outcome, Owner, OwnerInput, RETRY_PAUSE_MS,
    Role, Urgency,
};
use crate::replicas::ReplicaSet;
use crate::snapshots::seals::TrustedSeals;
use crate::snapshots::{restore_points, scrub};

/// A scrub gives up after so many failures in a row.
const MAX_FAILURES: u32 = 3;
/// Other work that keeps failing must not cause one scrub after another.
const MIN_INTERVAL_MS: u64 = 600_000;
/// The same, if known damage may be why it fails.
const KNOWN_DAMAGE_INTERVAL_MS: u64 = 24 * 3_600_000;

#[derive(Debug, Clone, Default)]
pub(super) struct Scrubber {
    current: Option<Scrub>,
    /// What has been found, also by comparisons before the scrub began.
    found: ScrubReport,
    repair: Option<(LayerName, Checksums)>,
    has_repair_failed: bool,
    /// The last replacement of the disks, and the export of a replica.
    origin: (Option<OperationId>, Option<ReplicaEpoch>),
    /// Other work has met damage.
    pub has_reason: bool,
    /// When the last scrub for such a reason has ended, and whether it has found damage.
    reason_checked: Option<(u64, bool)>,
    pub has_sealed: bool,
    pub cannot_inspect: Option<Failure>,
}

#[derive(Debug, Clone, Default)]
struct Scrub {
    /// For which request and replica it runs.
    due: ScrubReport,
    /// The next cluster of each table, by its id. `None`: done.
    positions: BTreeMap<u64, Option<u64>>,
    compared: BTreeSet<u64>,
    /// The id of the table that the last action was about.
    at: Option<u64>,
    has_progress: bool,
    /// Obsolete damage. It counts after all if a comparison is not possible.
    obsolete_bytes: u64,
    failures: u32,
    /// It has ended, possibly with a failure.
    end: Option<Option<Failure>>,
}

impl Scrubber {
    /// Only sealed data has checksums. A requested scrub is sealed by its operation.
    pub fn wants_seal(&self, input: &OwnerInput<'_>) -> bool {
        let OwnerInput { view, vm, host, .. } = *input;
        // In a shared pool, a VM that is off may start on another host at any time.
        let is_shared = || {
            let pools = view.vm_record(vm).map(|it| it.spec().own_pools());
            pools.iter().flatten().any(|pool| view.is_shared_pool(pool))
        };
        !self.has_sealed
            && scrub::is_scheduled(view, vm, host, input.scrub_days, input.now_ms)
            && !scrub::has_operation(view, vm)
            && (input.role == Role::Running || !is_shared())
    }

    /// Whether another scrub would tell nothing new about a failure of other work.
    fn has_checked_reason(&self, last: Option<&ScrubReport>, now_ms: u64) -> bool {
        let is_recent = |(at_ms, has_failed)| {
            now_ms.abs_diff(at_ms)
                < if has_failed {
                    KNOWN_DAMAGE_INTERVAL_MS
                } else {
                    MIN_INTERVAL_MS
                }
        };
        last.is_some_and(|it| it.is_unreadable) || self.reason_checked.is_some_and(is_recent)
    }

    /// What was found in other files says nothing about those of a restore, a revert or a resync.
    pub fn forget_replaced_files(&mut self, input: &OwnerInput<'_>) {
        let replaced_by = restore_points(input.view, input.vm).replaced.map(|it| it.operation);
        let set = ReplicaSet::for_vm(input.view, input.vm).filter(|_| input.role == Role::Replica);
        let origin = (replaced_by, set.and_then(|set| Some(set.replica(input.host)?.export)));
        if std::mem::replace(&mut self.origin, origin) != origin && self.found.damaged_bytes > 0 {
            (self.current, self.repair) = (None, None);
            (self.found.checked_bytes, self.found.damaged_bytes) = (0, 0);
        }
    }

    /// Other hosts may have merged a cluster away that the guest has overwritten. Its damage does not count if the
    /// newer version is compared with theirs: that shows whether it was copied up.
    pub fn next_repair(
        &mut self,
        input: &OwnerInput<'_>,
        files: &[DiskFiles],
        trusted: &TrustedSeals,
    ) -> Option<Action> {
        self.repair
            .take_if(|(layer, _)| files.iter().flat_map(DiskFiles::sealed).all(|(name, _)| name != *layer));
        let (layer, damaged) = self.repair.clone()?;
        if scrub::accepts_damage(input.view, input.vm, input.host) {
            // Users can accept only what they were told of. This scrub tells them of the rest.
            let last = scrub::last_report(input.view, input.vm, input.host);
            let told = last.and_then(|it| it.damaged_ranges.get(&layer.disk));
            let (from, to) = told.copied().unwrap_or_default();
            return Some(Action::Accept(layer, damaged, from..to));
        }
        let disk = files.iter().find(|disk| disk.name == layer.disk)?;
        let mut newer = disk.successors(&layer.tag, trusted);
        newer.retain(|tag| {
            let table = disk.layers.get(*tag).and_then(|it| it.table);
            table.is_some_and(|it| it.is_compared || trusted.tags.contains_key(*tag) && !input.peers().is_empty())
        });
        let newer = newer.into_iter().map(str::to_owned).collect();
        Some(Action::Repair(layer, damaged, newer))
    }

    /// A merged layer goes on with the position of the lower one, so the upper one must be verified by then.
    pub fn would_skip(&self, files: &[DiskFiles], merge: &Merge) -> bool {
        let position = |tag: &String| {
            let disk = files.iter().find(|disk| disk.name == merge.upper.disk)?;
            self.current.as_ref()?.positions.get(&disk.layers.get(tag)?.table?.id)
        };
        position(&merge.lower).is_some() && position(&merge.upper.tag) != Some(&None)
    }

    pub fn add_damage(&mut self, layer: &LayerName, damaged: Checksums) {
        if !damaged.is_empty() {
            self.found.disks.insert(layer.disk.clone());
            self.repair = Some((layer.clone(), damaged));
        }
    }

    /// Other work has repaired so many clusters. The scrub that follows reports them.
    pub fn add_repaired(&mut self, layer: &LayerName, clusters: u64) {
        self.found.disks.extend((clusters > 0).then(|| layer.disk.clone()));
        self.found.repaired_bytes += clusters * CLUSTER_BYTES;
    }

    fn report(&self, scrub: &Scrub, last: Option<&ScrubReport>, now_ms: u64) -> Action {
        let failure = scrub.end.clone().flatten();
        // A repair gets a second try. If the drive fails every write, the replica is rebuilt, or the VM leaves it.
        let tries_again = self.has_repair_failed && !last.is_some_and(ScrubReport::has_damage);
        let report = ScrubReport {
            replica: scrub.due.replica,
            operation: scrub.due.operation,
            finished_at_ms: now_ms,
            is_unreadable: failure.as_ref().is_some_and(|it| it.is_in_files),
            error: failure.map(|it| it.text),
            is_outdated: self.found.is_outdated || tries_again,
            ..self.found.clone()
        };
        let is_finished = scrub.end.is_some();
        Action::ReportScrub { report, is_finished }
    }
}

impl Scrub {
    fn next_action(&mut self, input: &OwnerInput<'_>, files: &[DiskFiles], is_wanted: bool) -> Action {
        let urgency = if is_wanted {
            Urgency::Normal
        } else {
            Urgency::Background
        };
        let sealed = || files.iter().flat_map(DiskFiles::sealed);
        let unfinished = Vec::from_iter(sealed().filter_map(|(name, layer)| {
            // Without a table, only the metadata can be checked. Its damage may be the reason.
            let id = layer.table.map(|it| it.id);
            let from = id.and_then(|id| self.positions.get(&id).copied()).unwrap_or(Some(0))?;
            Some((from, layer.used_bytes, name, id))
        }));
        // Small layers are finished first, because their merges wait for that.
        let smallest = unfinished.iter().min_by_key(|(_, bytes, ..)| *bytes);
        if let Some((from, _, name, id)) = unfinished.iter().find(|(from, ..)| *from == 0).or(smallest) {
            self.at = *id;
            return Action::Verify(name.clone(), *from, urgency);
        }
        let (trusted, peers) = (TrustedSeals::for_vm(input.view, input.vm), input.peers());
        for (name, layer) in sealed().filter(|_| !peers.is_empty()) {
            if let (Some(table), Some(seal)) = (layer.table, trusted.tags.get(&name.tag))
                && !self.compared.contains(&table.id)
            {
                self.at = Some(table.id);
                return Action::Compare(name, *seal, peers);
            }
        }
        Action::CheckFiles
    }

    fn fail(&mut self, failure: Failure) {
        self.failures += 1;
        if self.failures >= MAX_FAILURES {
            self.end = Some(Some(failure));
        }
    }
}

impl Owner {
    pub(super) fn next_scrub(&mut self, input: &OwnerInput<'_>) -> Option<Action> {
        let (OwnerInput { view, vm, host, .. }, state) = (*input, &mut self.scrub);
        let cannot_inspect = state.cannot_inspect.take();
        // An operation seals first, and then asks for its scrub.
        let is_about_to_ask = scrub::has_operation(view, vm) && scrub::requested_by(view, vm).is_none();
        // A result does not wait for a backup, which may take hours.
        let has_result = state.current.as_ref().is_some_and(|it| it.end.is_some()) && !input.is_sending;
        if !(input.may_change_layers() || has_result)
            || is_about_to_ask
            || self.round.is_scrub_over && state.current.is_none()
        {
            return None;
        }
        let last = scrub::last_report(view, vm, host);
        state.has_reason &= !state.has_checked_reason(last, input.now_ms);
        let has_reason = state.has_reason || !state.found.disks.is_empty();
        let due = scrub::due_scrub(view, vm, host, input.scrub_days, input.now_ms)
            .or_else(|| scrub::empty_report(view, vm, host).filter(|_| has_reason));
        if state.current.take_if(|it| Some(&it.due) != due.as_ref()).is_some() {
            // What was repaired stays worth telling. The rest is found again.
            (
                state.found.checked_bytes,
                state.found.damaged_bytes,
                state.found.differing_bytes,
            ) = (0, 0, 0);
        }
        let due = due?;
        let is_wanted = due.operation.is_some() || state.has_reason || last.is_some_and(|it| it.is_outdated);
        let mut scrub = state.current.take().unwrap_or(Scrub {
            due,
            ..Scrub::default()
        });
        if input.peers().is_empty() {
            state.found.damaged_bytes += std::mem::take(&mut scrub.obsolete_bytes);
        }
        if let Some(failure) = cannot_inspect {
            scrub.fail(failure);
            self.round.is_scrub_over = true;
            self.round.pause_ms = Some(RETRY_PAUSE_MS);
        }
        let action = if scrub.end.is_some() || std::mem::take(&mut scrub.has_progress) && scrub.due.operation.is_some()
        {
            Some(state.report(&scrub, last, input.now_ms))
        } else {
            let files = self.round.files.as_deref().filter(|_| !self.round.is_scrub_over);
            let files = files.filter(|_| input.may_change_layers());
            files.map(|files| scrub.next_action(input, files, is_wanted))
        };
        state.current = Some(scrub);
        action
    }

    pub(super) fn record_repair(&mut self, outcome: &Outcome) {
        // Others have had the disks meanwhile.
        (self.round.files, self.round.is_settled) = (None, false);
        let state = &mut self.scrub;
        let (clusters, accepted, obsolete, has_asked_all) = match *outcome {
            Outcome::Repaired {
                clusters,
                accepted,
                obsolete,
                has_asked_all,
            } => (
                clusters,
                accepted,
                if has_asked_all { obsolete } else { 0 },
                has_asked_all,
            ),
            Outcome::Failed(_) => {
                state.has_repair_failed = true;
                (0, 0, 0, true)
            }
            _ => return,
        };
        let Some((layer, damaged)) = state.repair.take() else {
            return;
        };
        state.found.repaired_bytes += clusters * CLUSTER_BYTES;
        state.found.accepted_bytes += accepted * CLUSTER_BYTES;
        // A scrub that begins later finds the others again.
        if let Some(scrub) = &mut state.current {
            let left = (damaged.len() as u64).saturating_sub(clusters + accepted + obsolete);
            for start in damaged
                .keys()
                .filter(|_| left > 0)
                .map(|cluster| cluster * CLUSTER_BYTES)
            {
                let range = state
                    .found
                    .damaged_ranges
                    .entry(layer.disk.clone())
                    .or_insert((start, start));
                *range = (range.0.min(start), range.1.max(start + CLUSTER_BYTES));
            }
            scrub.obsolete_bytes += obsolete * CLUSTER_BYTES;
            state.found.damaged_bytes += left * CLUSTER_BYTES;
            state.found.is_outdated |= left > 0 && !has_asked_all;
        }
    }

    pub(super) fn record_scrub(&mut self, action: &Action, outcome: Outcome) {
        let state = &mut self.scrub;
        let Some(scrub) = &mut state.current else { return };
        match (action, outcome) {
            (Action::ReportScrub { report, is_finished }, Outcome::Done) if *is_finished => {
                let checked = state.has_reason.then_some((report.finished_at_ms, report.has_failed()));
                *state = Scrubber {
                    reason_checked: checked.or(state.reason_checked),
                    ..Scrubber::default()
                };
                // A checkpoint may have to follow.
                self.pause_scrub(RETRY_PAUSE_MS);
            }
            (Action::ReportScrub { .. }, Outcome::Failed(_)) => self.end_round(RETRY_PAUSE_MS),
            (Action::Verify(layer, ..), Outcome::Verified(verified)) => {
                let is_unfinished = verified.next_cluster.is_some();
                scrub.positions.extend(scrub.at.map(|id| (id, verified.next_cluster)));
                (scrub.failures, scrub.has_progress) = (0, is_unfinished);
                state.found.checked_bytes += verified.bytes;
                // Checkpoints and merges get their turn.
                if is_unfinished && verified.damaged.is_empty() {
                    self.pause_scrub(0);
                }
                self.scrub.add_damage(layer, verified.damaged);
            }
            (Action::Compare(layer, ..), Outcome::Compared(Comparison::Done { damaged, undecided })) => {
                scrub.compared.extend(scrub.at);
                // The other replicas get accepted data only with their rebuild.
                if state.found.accepted_bytes == 0 {
                    state.found.differing_bytes += undecided * CLUSTER_BYTES;
                }
                state.add_damage(layer, damaged);
            }
            (Action::Compare(..), Outcome::Compared(_) | Outcome::Failed(_)) => {
                scrub.compared.extend(scrub.at);
                state.found.damaged_bytes += std::mem::take(&mut scrub.obsolete_bytes);
            }
            (Action::CheckFiles, Outcome::Done) => scrub.end = Some(None),
            (_, Outcome::Failed(failure)) => {
                scrub.fail(failure);
                self.pause_scrub(RETRY_PAUSE_MS);
            }
            _ => {}
        }
    }

    fn pause_scrub(&mut self, pause_ms: u64) {
        self.round.is_scrub_over = true;
        self.continue_after(pause_ms);
    }
}
