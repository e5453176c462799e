//! Sealed layers: checkpoints, snapshots, merges that stop halfway, and the transfers of a resync.

use std::collections::BTreeMap;

use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::replicas::primary::ResyncPhase;
use plasmavmc_core::replicas::replica::PoolDiskState;
use plasmavmc_core::snapshots::seals::{self, SealPurpose, TrustedSeals};
use plasmavmc_core::snapshots::tree::{ACTIVE, LayerTransfer, LayerTree};
use plasmavmc_core::snapshots::{self, CompactionStep, Layer};
use plasmavmc_core::stored::Entry;
use plasmavmc_core::transaction::Transaction;
use plasmavmc_types::{Consistency, HostId, OperationId, ReplicaState, ScrubReport, ShortName, Snapshot};

use super::BLOCKS_PER_VM;
use super::io::IoResponse;
use super::keeper::KeeperStep;
use super::primary::Resync;
use super::storage::ReplicaFile;
use crate::breaks::Break;

/// The sealed layers of one replica.
#[derive(Debug, Clone)]
pub(super) struct SealedLayers {
    tree: LayerTree,
    /// What a guest would read from each layer and its backing layers.
    content: BTreeMap<String, [u64; BLOCKS_PER_VM]>,
    /// A seal that the primary no longer waits for. It happens after the next write.
    pub late_seal: Option<String>,
}

impl Default for SealedLayers {
    fn default() -> Self {
        Self {
            tree: LayerTree([(ACTIVE.to_owned(), None)].into()),
            content: BTreeMap::new(),
            late_seal: None,
        }
    }
}

impl ReplicaFile {
    pub fn seal(&mut self, tag: String) {
        self.durable = self.cached;
        let below = self
            .layers
            .tree
            .0
            .insert(ACTIVE.to_owned(), Some(tag.clone()))
            .flatten();
        self.layers.tree.0.insert(tag.clone(), below);
        self.layers.content.insert(tag, self.cached);
    }
}

/// A seal that waits for its pin.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingSeal {
    id: OperationId,
    purpose: SealPurpose,
}

impl KeeperStep<'_> {
    pub fn file(&mut self, site: usize) -> Option<&mut ReplicaFile> {
        self.world.sites[site].storage.files.get_mut(&self.vm)
    }

    /// Work on layers begins with a read of the store.
    fn can_change_layers(&self) -> bool {
        self.view.revision == self.world.store.latest_view().revision && !self.world.sites[self.site].storage.is_failing
    }

    fn trusted_seals(&self) -> TrustedSeals {
        let mut trusted = TrustedSeals::for_vm(self.view, self.vm);
        if self.world.has_break(Break::TrustReleased) {
            let files = self
                .world
                .sites
                .iter()
                .filter_map(|site| site.storage.files.get(&self.vm));
            let tags = files.flat_map(|file| file.layers.content.keys());
            trusted
                .tags
                .extend(tags.filter_map(|tag| Some((tag.clone(), OperationId::from_uuid(tag.parse().ok()?)))));
        }
        if self.world.has_break(Break::TrustUnconfirmed) {
            for seal in trusted.tags.clone().into_values() {
                trusted.tags.insert(snapshots::replica_tag(seal), seal);
            }
        }
        trusted
    }

    /// What the disk manager does beside the keeper.
    pub fn maintain_layers(&mut self, set: &ReplicaSet<'_>) -> Option<()> {
        let is_unchanged = self.world.sites[self.site].storage.disk_state() == PoolDiskState::Unchanged;
        if !self.can_change_layers()
            || !is_unchanged
            || set.is_deleted()
            || !set.is_in_sync(self.host)
            || self.world.healed
        {
            return None;
        }
        let is_primary = set.primary() == self.host && set.replicas.value.moving.is_none() && !set.is_switching_over();
        match self.world.rng.below(24) {
            0 | 1 if !self.keeper.is_resyncing() && self.keeper.seal.is_none() => self.merge_layers(),
            2 | 3 => self.check_snapshots(),
            4 if is_primary => {
                let purpose = *self.world.rng.pick(&[SealPurpose::Snapshot, SealPurpose::Checkpoint])?;
                let id = crate::ids::operation(self.world.store.next_id());
                self.keeper.seal = Some(PendingSeal { id, purpose });
                // The primary's own pin stands for the open operation of a snapshot.
                let hosts = set
                    .set_members_except(self.host)
                    .map(|(host, _)| host)
                    .chain([self.host]);
                self.propose(seals::pin(self.view, self.vm, id, &Vec::from_iter(hosts))?);
                Some(())
            }
            _ if is_primary => self.seal_with_replicas(set),
            _ => self.keeper.seal.take().map(drop),
        }
    }

    /// Reports damaged files: now and then while there are faults, and at once afterwards.
    pub fn scrub(&mut self, set: &ReplicaSet<'_>) -> Option<Transaction> {
        let (id, _) = self.file(self.site).and_then(|file| Some((file.id, file.damage?)))?;
        set.replica(self.host)
            .filter(|own| own.id == id && !set.is_damaged(self.host))?;
        let report = ScrubReport {
            replica: Some(id),
            is_unreadable: true,
            ..ScrubReport::default()
        };
        let write = snapshots::edit_restore_points(self.view, self.vm, |it| drop(it.scrubs.insert(self.host, report)));
        write.filter(|_| self.world.healed || self.world.rng.percent_chance(1))
    }

    fn check_snapshots(&mut self) -> Option<()> {
        let trusted = TrustedSeals::for_vm(self.view, self.vm);
        let found = self.file(self.site)?.layers.tree.seals(&trusted);
        if self.world.counts.accepted_losses == 0 && !trusted.snapshots.iter().all(|seal| found.contains(seal)) {
            self.world
                .report_disk_violation("snapshots in sync", self.site, self.vm, "a snapshot is missing");
        }
        Some(())
    }

    fn seal_with_replicas(&mut self, set: &ReplicaSet<'_>) -> Option<()> {
        let PendingSeal { id, purpose } = self.keeper.seal?;
        self.trusted_seals()
            .checkpoints
            .contains(&id)
            .then(|| self.keeper.seal = None)?;
        let is_off = plasmavmc_core::replicas::record::is_at_rest(self.view.vms.get(&self.vm)?);
        let is_running = self.world.sites[self.site].is_executing(self.vm);
        if !(is_off || is_running && self.world.drain_io(self.site, self.vm)) {
            return None;
        }
        self.file(self.site)?.seal(snapshots::tag(id));
        let mut sealed: Vec<HostId> = set
            .identical_replicas(self.host, is_off)
            .iter()
            .map(|(host, _)| *host)
            .collect();
        for host in sealed.clone() {
            let to = self.world.site_index(host);
            let is_reached = self.world.sites[to].is_up()
                && self.world.are_connected(self.site, to)
                && set.boot_id(host) == Some(self.world.sites[to].boot);
            if is_reached && !self.world.rng.percent_chance(10 * self.world.setup.interrupt_percent) {
                self.file(to)?.seal(snapshots::replica_tag(id));
            } else {
                self.file(to)?.layers.late_seal = Some(snapshots::replica_tag(id));
                sealed.clear();
            }
        }
        let mut confirm = seals::confirm(set, self.host, (id, purpose), &sealed, self.world.now_ms)?;
        if purpose == SealPurpose::Snapshot {
            self.add_snapshot(set, &mut confirm, id, !sealed.is_empty())?;
        }
        self.propose(confirm);
        Some(())
    }

    /// Replaces the VM's snapshot by a new one.
    fn add_snapshot(
        &self,
        set: &ReplicaSet<'_>,
        confirm: &mut Transaction,
        job: OperationId,
        on_replicas: bool,
    ) -> Option<()> {
        for entry in &mut confirm.puts {
            match entry {
                Entry::Snapshots(_, points) => {
                    points.snapshots = vec![Snapshot {
                        name: ShortName::new("snapshot").ok()?,
                        description: String::new(),
                        job,
                        created_at_ms: 0,
                        consistency: Consistency::Crash,
                        volumes: Vec::new(),
                        on_replicas,
                        hosts: [].into(),
                    }];
                }
                Entry::Replicas(_, record) => {
                    record
                        .replicas
                        .extend(set.replicas.value.replicas.iter().filter(|(_, old)| {
                            self.world.has_break(if old.state == ReplicaState::InSync {
                                Break::SnapshotKeepsSet
                            } else {
                                Break::SnapshotKeepsResync
                            })
                        }))
                }
                _ => {}
            }
        }
        Some(())
    }

    fn merge_layers(&mut self) -> Option<()> {
        let trusted = TrustedSeals::for_vm(self.view, self.vm);
        let mut kept = snapshots::kept_tags(self.view, self.vm);
        if self.world.has_break(Break::MergeIntoCheckpoint) {
            kept.retain(|tag| {
                trusted
                    .tags
                    .get(tag)
                    .is_some_and(|seal| trusted.snapshots.contains(seal))
            });
        }
        let copied_blocks = self.world.rng.index(2 * BLOCKS_PER_VM);
        let SealedLayers { tree, content, .. } = &mut self.file(self.site)?.layers;
        for tag in tree.clone().unused(&trusted) {
            tree.0.remove(tag);
            content.remove(tag);
        }
        kept.extend(tree.branch_points());
        let chain: Vec<Layer> = tree
            .chain(ACTIVE)
            .into_iter()
            .map(|tag| Layer {
                tag: tag.to_owned(),
                used_bytes: 0,
            })
            .collect();
        let CompactionStep::Merge(index) = snapshots::next_compaction(&chain, &kept, u64::MAX)? else {
            return None;
        };
        let [upper, lower] = [&chain[index - 1].tag, &chain[index].tag];
        if copied_blocks < BLOCKS_PER_VM {
            let newer = content[upper];
            content.get_mut(lower)?[..copied_blocks].copy_from_slice(&newer[..copied_blocks]);
        } else {
            content.remove(lower);
            let below = tree.0.remove(lower)?;
            tree.0.insert(upper.clone(), below);
        }
        Some(())
    }

    /// One step of the sender. `None`: it cannot make progress.
    pub fn send_next_layer(&mut self, set: &ReplicaSet<'_>, resync: &mut Resync, is_off: bool) -> Option<()> {
        let to = self.world.site_index(resync.join.to);
        let is_reached = self.world.probe_export(self.site, to, resync.key) == IoResponse::Ok;
        if !is_reached
            || !self.can_change_layers()
            || !self.world.sites[to].is_up()
            || self.world.sites[to].storage.is_failing
            || !self.world.sites[self.site].storage.can_open(self.vm)
        {
            return None;
        }
        let seal = resync.seal?;
        let trusted = self.trusted_seals();
        let remote = self.file(to)?.layers.tree.seals(&trusted);
        let mut needed = self.file(self.site)?.layers.tree.resync_seals(&trusted, &remote);
        needed.push(seal);
        if let Some(pin) = seals::pin_for_resync(set, resync.join.to, &needed) {
            self.propose(pin);
            return Some(());
        }
        let is_attached = resync.join.phase == ResyncPhase::Mirroring;
        match self.file(self.site)?.layers.tree.next_transfer(&trusted, &remote) {
            _ if is_attached && self.world.has_break(Break::InBeforeLayers) => resync.join.phase = ResyncPhase::Flushed,
            // Otherwise the guest writes faster than the link.
            Some(transfer) if is_attached || self.world.rng.percent_chance(70) => {
                self.transfer_layer(to, &transfer, &trusted)?
            }
            _ if is_attached => {
                self.activate(to, resync.key, snapshots::tag(seal))?;
                resync.join.phase = ResyncPhase::Flushed;
            }
            _ if !trusted.checkpoints.contains(&seal) => {
                self.propose(seals::pin(self.view, self.vm, seal, &[resync.join.to])?);
            }
            _ if is_off => {
                self.file(self.site)?.seal(snapshots::tag(seal));
                resync.join.phase = ResyncPhase::Mirroring;
            }
            _ => resync.join.phase = ResyncPhase::Prepared,
        }
        Some(())
    }

    fn transfer_layer(&mut self, to: usize, transfer: &LayerTransfer, trusted: &TrustedSeals) -> Option<()> {
        let base_of = |layers: &SealedLayers| {
            let tag = transfer.base.and_then(|base| layers.tree.find(trusted, base));
            (
                tag.map(str::to_owned),
                tag.map_or([0; BLOCKS_PER_VM], |tag| layers.content[tag]),
            )
        };
        let source = &self.file(self.site)?.layers;
        let (_, old) = base_of(source);
        let new = source.content[transfer.tags.first()?];
        let is_in_place = self.world.has_break(Break::ResyncInPlace);
        let file = self.file(to)?;
        let (below, base) = base_of(&file.layers);
        let content = std::array::from_fn(|block| {
            if new[block] == old[block] {
                base[block]
            } else {
                new[block]
            }
        });
        file.layers.tree.0.insert(snapshots::tag(transfer.seal), below);
        file.layers.content.insert(snapshots::tag(transfer.seal), content);
        file.is_inconsistent |= is_in_place;
        self.world.check_recoverable(to, self.vm);
        Some(())
    }

    /// Replaces the old data of a replica by a received seal and the overlay on it.
    fn activate(&mut self, to: usize, key: u64, tag: String) -> Option<()> {
        let sealed = *self.file(to)?.layers.content.get(&tag)?;
        let overlay = self.world.sites[to].storage.exports.get_mut(&key)?.overlay.take()?;
        self.world.check_file_overwrite(to, self.vm);
        let is_flushed = !self.world.has_break(Break::NoFlush);
        let file = self.file(to)?;
        file.cached = std::array::from_fn(|block| overlay[block].unwrap_or(sealed[block]));
        if is_flushed {
            file.durable = file.cached;
        }
        file.is_inconsistent = false;
        file.damage = None;
        file.layers.tree.0.insert(ACTIVE.to_owned(), Some(tag));
        Some(())
    }
}
