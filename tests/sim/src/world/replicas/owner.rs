//! Executes the actions of [`plasmavmc_core::disks::Owner`] on the files of [`super::layers`]. Any of them may fail, and
//! the server may die between any two.

use plasmavmc_core::disk_space::FilesystemSpace;
use plasmavmc_core::disks::compare::{self, Comparison, Verdict, Version};
use plasmavmc_core::disks::{self, Action, Checksums, Failure, Merge, MergeStep, Outcome, Owner, OwnerInput, Role};
use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::replicas::replica::PoolDiskState;
use plasmavmc_core::snapshots::seals::{SealPurpose, TrustedSeals, WriteLoad};
use plasmavmc_core::snapshots::space::Pins;
use plasmavmc_core::snapshots::tree::{ACTIVE, LayerTree};
use plasmavmc_core::snapshots::{self, scrub};
use plasmavmc_core::view::{ClusterView, revision_of};
use plasmavmc_types::{HostId, OperationId};

use super::keeper::KeeperStep;
use super::layers::{BLOCK_BYTES, SealedLayers};
use super::storage::Damage;
use crate::breaks::Break;

const FULL_POOL: FilesystemSpace = FilesystemSpace {
    total_bytes: 1 << 30,
    free_bytes: 0,
};

#[derive(Debug, Clone, Default)]
pub(super) struct SimOwner {
    owner: Owner,
    /// The role in the current round, and the action that is due or waits for the store.
    round: Option<(Role, Action)>,
    /// As the owner has left it. Any other change means that somebody has had the lock.
    tree: LayerTree,
    next_round_ms: u64,
    seen_revision: u64,
    awaits_seal: bool,
    /// A backup waits for checksums. `true`: a round has begun since it asked.
    waiter: Option<bool>,
}

impl SimOwner {
    pub fn ask_for_checksums(&mut self) {
        self.waiter = Some(false);
    }

    pub fn has_waiter(&self) -> bool {
        self.waiter.is_some()
    }

    pub fn is_merging(&self) -> bool {
        matches!(&self.round, Some((_, Action::Merge(merge))) if merge.step != MergeStep::MoveChecksums)
    }
}

fn failure(is_in_files: bool) -> Outcome {
    Outcome::Failed(Failure {
        text: "I/O error".to_owned(),
        is_in_files,
    })
}

impl KeeperStep<'_> {
    /// Runs some actions of the owner.
    pub fn step_owner(&mut self) {
        let mut sim = std::mem::take(&mut self.keeper.owner);
        let falsified = self.falsified_owner_view();
        let view = falsified.as_ref().unwrap_or(self.view);
        if sim.round.is_none() {
            self.begin_round(&mut sim, view);
        }
        while let Some((role, action)) = sim.round.clone() {
            let Some(outcome) = self.execute(&mut sim, role, &action) else {
                break;
            };
            if outcome == Outcome::Interrupted {
                self.keeper.abandon_owner_commit();
            }
            self.world.trace_replicas(self.site, self.vm, || match &outcome {
                Outcome::Inspected(_) => "inspected".to_owned(),
                outcome => format!("{action:?}: {outcome:?}"),
            });
            let input = self.owner_input(view, role);
            sim.owner.record(&input, &action, outcome);
            sim.round = sim.owner.next_action(&input).map(|action| (role, action));
            sim.next_round_ms = self.world.now_ms + sim.owner.pause_ms();
            if sim.round.is_none() && sim.owner.has_checked_layers() && sim.waiter.take_if(|it| *it).is_some() {
                sim.owner.release_readers(view, self.vm);
            }
            sim.tree = self
                .file(self.site)
                .map(|file| file.layers.tree.clone())
                .unwrap_or_default();
            if matches!(action, Action::Merge(_) | Action::Prune) {
                let trusted = TrustedSeals::for_vm(self.world.store.latest_view(), self.vm);
                self.world.check_sealed_data(self.site, self.vm, &trusted);
            }
            if !self.world.healed && self.world.side_rng.percent_chance(15) {
                break;
            }
        }
        self.keeper.owner = sim;
    }

    fn begin_round(&mut self, sim: &mut SimOwner, view: &ClusterView) {
        let stored = self.view.vms.get(&self.vm);
        let revision = stored.map_or(0, |it| {
            revision_of(it.restore_points.as_ref()).max(revision_of(it.replicas.as_ref()))
        });
        let is_due =
            revision != sim.seen_revision || sim.waiter == Some(false) || self.world.now_ms >= sim.next_round_ms;
        if is_due && self.keeper.seal.is_none() && self.is_view_current() {
            (sim.seen_revision, sim.next_round_ms) = (revision, self.world.now_ms + 500);
            let Some(role) = disks::role(self.view, self.vm, self.host) else {
                if sim.waiter.take().is_some() {
                    sim.owner.release_readers(view, self.vm);
                }
                return;
            };
            sim.waiter = sim.waiter.map(|_| true);
            let input = self.owner_input(view, role);
            sim.owner.begin_round(&input);
            sim.round = sim.owner.next_action(&input).map(|action| (role, action));
            sim.tree = self
                .file(self.site)
                .map(|file| file.layers.tree.clone())
                .unwrap_or_default();
        }
    }

    fn owner_input<'v>(&self, view: &'v ClusterView, role: Role) -> OwnerInput<'v> {
        OwnerInput {
            view,
            vm: self.vm,
            host: self.host,
            role,
            now_ms: self.world.wall_ms(self.site),
            load: Some(WriteLoad::default()),
            link_bytes_per_s: Some(0),
            pool: self.world.sites[self.site].is_full.then_some(FULL_POOL),
            is_sending: self.is_sending(),
            scrub_days: 0,
        }
    }

    /// A resync from files that cannot be opened fails before it sends anything.
    fn is_sending(&self) -> bool {
        self.keeper.is_resyncing() && self.world.sites[self.site].storage.can_open(self.vm)
    }

    fn falsified_owner_view(&self) -> Option<ClusterView> {
        let mut view = self
            .world
            .has_break(Break::MergeIntoCheckpoint)
            .then(|| self.view.clone())?;
        view.vms
            .get_mut(&self.vm)?
            .restore_points
            .as_mut()?
            .value
            .checkpoints
            .clear();
        Some(view)
    }

    /// `None`: it waits.
    fn execute(&mut self, sim: &mut SimOwner, role: Role, action: &Action) -> Option<Outcome> {
        let (view, vm, host) = (self.view, self.vm, self.host);
        if sim.awaits_seal {
            sim.awaits_seal = self.keeper.seal.is_some();
            return (!sim.awaits_seal).then_some(Outcome::Done);
        }
        if self.keeper.seal.is_some() && !sim.is_merging() {
            return Some(Outcome::Interrupted);
        }
        let committed = match action {
            Action::Checkpoint(SealPurpose::Scrub) if self.world.has_break(Break::NoSealAfterRepair) => Some(true),
            Action::Checkpoint(purpose) => {
                sim.awaits_seal = self.begin_seal(*purpose);
                return (!sim.awaits_seal).then_some(Outcome::Postponed);
            }
            Action::ReportScrub { report, is_finished } => {
                self.commit_beside(|| scrub::record(view, vm, host, report, *is_finished))
            }
            Action::Repair(_, damaged, _) if self.can_repair(damaged) || self.keeper.is_committing_beside() => {
                match self.commit_beside(|| scrub::note_repair(view, vm, host)) {
                    Some(true) => return Some(self.work_on_files(sim, role, action).unwrap_or_else(|| failure(true))),
                    unstored => unstored,
                }
            }
            // A commit that has begun is awaited, also if the pool has space again.
            Action::ReleasePins if self.world.sites[self.site].is_full || self.keeper.is_committing_beside() => {
                self.commit_beside(|| Some(Pins::All.release(view, vm)?.1))
            }
            Action::ReleasePins | Action::Report(_) | Action::ReportBacklog(_) => Some(true),
            _ => return Some(self.work_on_files(sim, role, action).unwrap_or_else(|| failure(true))),
        };
        committed.map(|is_done| if is_done { Outcome::Done } else { Outcome::Postponed })
    }

    /// `None`: a file is missing.
    fn work_on_files(&mut self, sim: &SimOwner, role: Role, action: &Action) -> Option<Outcome> {
        let is_taken = self.file(self.site)?.layers.tree != sim.tree
            || self.is_sending()
            || disks::role(self.view, self.vm, self.host) != Some(role);
        let here = &self.world.sites[self.site];
        if !sim.is_merging()
            && (is_taken || !self.is_view_current() || here.storage.disk_state() != PoolDiskState::Unchanged)
        {
            return Some(Outcome::Interrupted);
        }
        let headroom_bytes = if here.is_full { 0 } else { u64::MAX };
        let fails = here.storage.is_failing
            || !self.world.healed
                && self
                    .world
                    .side_rng
                    .percent_chance(2 * self.world.setup.interrupt_percent);
        if let Action::Merge(merge) = action {
            if merge.checks_lower && merge.step == MergeStep::MoveChecksums && self.is_damaged_below(merge)? {
                self.propose(scrub::note_damage(self.view, self.vm, self.host)?);
                return Some(failure(false));
            }
            return self.merge(merge, fails, is_taken);
        }
        let is_damaged = self.file(self.site)?.damage.is_some();
        if fails || is_damaged && *action != Action::Inspect {
            self.world.counts.failed_repairs += u64::from(matches!(action, Action::Repair(..)));
            return Some(failure(!fails));
        }
        let (trusted, id) = (TrustedSeals::for_vm(self.view, self.vm), self.world.store.next_id());
        let skips_comparisons = self.world.has_break(Break::MergeBeforeCompare);
        let linked = self.world.sites[self.site].storage.linked_layers(self.vm);
        let file = self.file(self.site)?;
        match action {
            Action::Inspect => {
                let mut found = file.inspect(headroom_bytes, &linked);
                let tables = found.layers.values_mut().filter_map(|it| it.table.as_mut());
                tables.for_each(|table| table.is_compared |= skips_comparisons);
                return Some(Outcome::Inspected(vec![found]));
            }
            Action::Prune => file.layers.remove_unused(&trusted),
            Action::Seal(_) => file.seal(snapshots::tag(crate::ids::operation(id))),
            Action::Record(layer, _) => file.layers.record_checksums(&layer.tag, id)?,
            Action::Compare(layer, seal, peers) => return self.compare(&layer.tag, *seal, peers),
            Action::Verify(layer, ..) => {
                let Some((_, mut damaged)) = file.layers.files.get(&layer.tag)?.table.clone() else {
                    return Some(failure(false));
                };
                let bytes = damaged.len() as u64 * BLOCK_BYTES;
                damaged.retain(|block, entry| file.layers.read(&layer.tag, *block).checksum() != *entry);
                return Some(Outcome::Verified(disks::Verification {
                    next_cluster: None,
                    bytes,
                    damaged,
                }));
            }
            Action::Repair(layer, damaged, newer) => return self.repair(&layer.tag, damaged, newer),
            _ => {}
        }
        Some(Outcome::Done)
    }

    fn is_damaged_below(&mut self, merge: &Merge) -> Option<bool> {
        let layers = &self.file(self.site)?.layers;
        let (upper, lower) = (layers.files.get(&merge.upper.tag)?, layers.files.get(&merge.lower)?);
        let mut entries = lower.table.iter().flat_map(|(_, entries)| entries);
        Some(entries.any(|(block, entry)| {
            upper.cached.contains_key(block) && *entry != layers.read(&merge.lower, *block).checksum()
        }))
    }

    fn merge(&mut self, merge: &Merge, fails: bool, is_needed: bool) -> Option<Outcome> {
        let [ignores_flush, keeps_checksums] =
            [Break::MergeIgnoresFlush, Break::MergeLosesChecksums].map(|it| self.world.has_break(it));
        let (tag, copied_blocks) = (&merge.upper.tag, self.world.side_rng.index(3));
        let is_comparable = TrustedSeals::for_vm(self.view, self.vm).tags.contains_key(tag)
            && ReplicaSet::for_vm(self.view, self.vm)
                .is_some_and(|set| set.set_members_except(self.host).any(|(it, _)| set.is_in_sync(it)));
        let layers = &mut self.file(self.site)?.layers;
        if let MergeStep::Close { has_failed } = merge.step {
            layers
                .files
                .get_mut(&merge.lower)
                .filter(|_| has_failed)
                .into_iter()
                .for_each(|it| it.cached.clone_from(&it.durable));
            return Some(Outcome::Done);
        }
        let (mut upper, mut lower) = (layers.files.get(tag)?.clone(), layers.files.get(&merge.lower)?.clone());
        let mut outcome = if fails { failure(false) } else { Outcome::Done };
        let is_blessed = |layer: &super::layers::Layer| {
            let entries = layer.table.iter().flat_map(|(_, entries)| entries);
            entries.into_iter().any(|(block, entry)| {
                layer
                    .cached
                    .get(block)
                    .is_some_and(|it| it.is_rotten && it.checksum() == *entry)
            })
        };
        let hides_rot =
            merge.step == MergeStep::MoveChecksums && is_blessed(&upper) && (upper.was_offered || !is_comparable);
        match merge.step {
            MergeStep::MoveChecksums if !fails => {
                let ((own, entries), (below, older)) = (upper.table.as_mut()?, lower.table.as_mut()?);
                own.is_compared &= below.is_compared || older.is_empty();
                let older = std::mem::take(older).into_iter().filter(|_| !keeps_checksums);
                *entries = older.chain(entries.clone()).collect();
            }
            MergeStep::Copy if fails || is_needed => {
                lower.cached.extend(upper.cached.iter().take(copied_blocks));
                outcome = if fails { outcome } else { Outcome::Interrupted };
            }
            MergeStep::Copy => lower.cached.extend(&upper.cached),
            MergeStep::Flush if !fails => lower.durable.clone_from(&lower.cached),
            MergeStep::Flush if ignores_flush => outcome = Outcome::Done,
            MergeStep::Finalize if !fails => {
                // It has rotted after it was copied. The only sign that the guest may have copied that up goes with it.
                let has_late_rot =
                    (upper.cached.iter()).any(|(block, it)| it.is_rotten && lower.cached.get(block) != Some(it));
                (upper.cached, upper.durable, upper.suspects) = (lower.cached, lower.durable, lower.suspects);
                let below = layers.tree.0.remove(&merge.lower)?;
                layers.tree.0.insert(tag.clone(), below);
                layers.files.remove(&merge.lower);
                layers.files.insert(tag.clone(), upper);
                self.world.counts.merges += 1;
                if has_late_rot {
                    self.world.excuse_rot(self.vm);
                }
                return Some(outcome);
            }
            _ => {}
        }
        layers
            .files
            .extend([(tag.clone(), upper), (merge.lower.clone(), lower)]);
        if hides_rot {
            self.world.excuse_rot(self.vm);
        }
        Some(outcome)
    }

    /// The layers of another host, if it answers.
    pub fn ask(&self, host: HostId) -> Option<&SealedLayers> {
        let site = &self.world.sites[self.world.site_index(host)];
        let answers = site.is_up() && self.world.are_connected(self.site, site.index) && !site.storage.is_failing;
        Some(&site.storage.files.get(&self.vm).filter(|_| answers)?.layers)
    }

    fn compare(&mut self, tag: &str, seal: OperationId, peers: &[HostId]) -> Option<Outcome> {
        let trusted = TrustedSeals::for_vm(self.view, self.vm);
        self.file(self.site)?.layers.files.get_mut(tag)?.was_offered = true;
        let own = &self.world.sites[self.site].storage.files.get(&self.vm)?.layers;
        let (mut damaged, mut undecided) = (Checksums::new(), 0);
        for peer in peers {
            let Some(other) = self.ask(*peer) else {
                return Some(failure(false));
            };
            let can_open = self.world.sites[self.world.site_index(*peer)].storage.can_open(self.vm);
            let Some(theirs) = other.tree.find(&trusted, seal).filter(|_| can_open) else {
                return Some(Outcome::Compared(Comparison::Impossible));
            };
            if other.chain(theirs).any(|layer| layer.table.is_none()) {
                return Some(Outcome::Compared(Comparison::NotYet));
            }
            for (block, entry) in &own.files.get(tag)?.table.as_ref()?.1 {
                let Some(found) =
                    SealedLayers::expected(other.chain(theirs), *block).filter(|it| compare::differ(*it, *entry))
                else {
                    continue;
                };
                let version = |checksum, is_suspect| Version { checksum, is_suspect };
                match compare::judge(
                    version(*entry, own.is_suspect(tag, *block)),
                    version(found, other.is_suspect(theirs, *block)),
                ) {
                    Verdict::Replace(entry) => compare::note_replacement(&mut damaged, *block, entry),
                    Verdict::Undecided => undecided += 1,
                    Verdict::Keep => {}
                }
            }
        }
        if undecided > 0 {
            self.world.check_difference(self.site, self.vm);
        }
        if let Some(change) = scrub::note_wrong_checksums(self.view, self.vm, self.host).filter(|_| !damaged.is_empty())
        {
            self.propose(change);
        }
        let (table, entries) = self.file(self.site)?.layers.files.get_mut(tag)?.table.as_mut()?;
        entries.extend(&damaged);
        table.is_compared = true;
        Some(Outcome::Compared(Comparison::Done { damaged, undecided }))
    }

    /// The block with this checksum from another host, and whether all have answered.
    pub fn fetch(&self, block: u64, checksum: u64) -> (Option<super::layers::Block>, bool) {
        let set = ReplicaSet::for_vm(self.view, self.vm);
        let hosts = set.iter().flat_map(|set| set.hosts_with_data_except(self.host));
        let answers = Vec::from_iter(hosts.map(|host| self.ask(host)));
        let found = answers
            .iter()
            .flatten()
            .find_map(|layers| layers.find_block(block, checksum));
        (found, answers.iter().all(Option::is_some))
    }

    fn can_repair(&self, damaged: &Checksums) -> bool {
        damaged
            .iter()
            .any(|(block, entry)| self.fetch(*block, *entry).0.is_some())
    }

    fn repair(&mut self, tag: &str, damaged: &Checksums, newer: &[String]) -> Option<Outcome> {
        let notes_suspects = !self.world.has_break(Break::RepairHidesCopyUp);
        let (mut clusters, mut obsolete, mut has_asked_all) = (0, 0, true);
        for (block, entry) in damaged {
            let (found, have_answered) = self.fetch(*block, *entry);
            has_asked_all &= have_answered;
            let layers = &mut self.file(self.site)?.layers;
            let chain = Vec::from_iter(layers.tree.chain(ACTIVE).into_iter().map(str::to_owned));
            let above = &chain[..chain
                .iter()
                .position(|it| it == tag)
                .filter(|_| notes_suspects)
                .unwrap_or(0)];
            for tag in above {
                let sealed = layers.files.get_mut(tag).map(|layer| &mut layer.suspects);
                sealed.unwrap_or(&mut layers.active_suspects).insert(*block);
            }
            let mut is_repaired = false;
            for holder in Vec::from_iter(layers.tree.chain(tag).into_iter().map(str::to_owned)) {
                let layer = layers.files.get_mut(&holder)?;
                if holder != tag && layer.table.as_ref().is_none_or(|(_, entries)| !entries.is_empty()) {
                    break;
                }
                if let Some(found) = found.filter(|_| layer.cached.contains_key(block)) {
                    layer.cached.insert(*block, found);
                    layer.durable.insert(*block, found);
                    is_repaired = true;
                }
            }
            clusters += u64::from(is_repaired);
            let mut tables = newer.iter().filter_map(|tag| layers.files.get(tag)?.table.as_ref());
            obsolete += u64::from(!is_repaired && tables.any(|(_, entries)| entries.contains_key(block)));
        }
        self.world.counts.repairs += clusters;
        Some(Outcome::Repaired {
            clusters,
            accepted: 0,
            obsolete,
            has_asked_all,
        })
    }

    /// Stands for the monthly scrub: now and then while there are faults, and at once afterwards.
    pub fn request_scrub(&mut self, set: &ReplicaSet<'_>) -> Option<()> {
        let has_rot = self.world.has_rotted(self.vm);
        let file = self.world.sites[self.site].storage.files.get(&self.vm)?;
        let is_worth = matches!(file.damage, Some(Damage::Header | Damage::Tables)) || has_rot && file.has_rot();
        let is_due =
            is_worth && set.is_in_sync(self.host) && (self.world.healed || self.world.side_rng.percent_chance(2));
        if is_due && self.world.now_ms >= self.keeper.next_scrub_ms {
            self.keeper.next_scrub_ms = self.world.now_ms + 3000;
            self.propose(scrub::note_damage(self.view, self.vm, self.host)?);
        }
        Some(())
    }
}
