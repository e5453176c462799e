//! The checksums of the sealed layers of one disk: records, compares and verifies them, and plans repairs.
//!
//! Must never: change an entry before the store says so; take the VM's lock to answer a comparison; record the checksum
//! of a cluster that is read in part from damaged data.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::disks::compare::{self, Comparison, DISCARDED, LOST, Verdict, Version};
use plasmavmc_core::disks::{Checksums, Urgency, Verification};
use plasmavmc_core::snapshots::seals::TrustedSeals;
use plasmavmc_core::snapshots::tree::ACTIVE;
use plasmavmc_core::snapshots::{self, scrub};
use plasmavmc_kvm::argv::VolumeLayer;
use plasmavmc_kvm::images::layers;
use plasmavmc_kvm::layers::blocking_io;
use plasmavmc_kvm::pool_fs;
use plasmavmc_kvm::storage_daemon::ReplicaError;
use plasmavmc_proto::node::{CompareChecksumsRequest, CompareChecksumsResponse};
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::{Disk, FileKind, HostId, OperationId, VmId, VmSpec};
use tokio::time::{Instant, sleep};

use super::pacer::Pacer;
use super::peer::{invalid_message, parse_id};
use super::{DiskManager, DisksError, VmPaths, is_in_snapshot, layer_tag, layered_disks};
use crate::content::checksums::{ChecksumTable, Expected, RepairPlan, SealedLayer, Source};

/// After this time, checkpoints and merges get their turn.
const SLICE: Duration = Duration::from_secs(20);
/// For scrubs that nobody waits for.
const SCHEDULED_BYTES_PER_S: f64 = (50 << 20) as f64;
const CLUSTERS_PER_REPAIR: usize = 1024;
const CLUSTERS_PER_COMPARISON: usize = 16 << 10;

/// The sealed layers of one disk. Whoever changes something holds the VM's lock.
pub(crate) struct SealedLayers<'a> {
    disks: &'a DiskManager,
    vm: VmId,
    paths: &'a VmPaths,
    disk: &'a Disk,
    /// What the paths of the tables begin with.
    tables: PathBuf,
}

/// Clusters that a layer without checksums has only in part, and whose rest it reads from damaged data.
#[derive(Debug)]
pub(super) struct InheritedDamage {
    pub tag: String,
    /// The layer whose table has these entries.
    pub below: String,
    pub damaged: Checksums,
}

/// How a slice of recording has ended.
#[derive(Debug)]
pub(super) enum Recorded {
    All,
    Partly,
    /// It goes on after a repair and [`SealedLayers::mark_lost`].
    UpTo(InheritedDamage),
}

/// Removes all other tables from the directories of these.
pub(super) async fn remove_unused_tables(used: Vec<PathBuf>) -> std::io::Result<()> {
    blocking_io(move || {
        let directories = BTreeSet::from_iter(used.iter().filter_map(|table| table.parent()));
        let listed = directories.into_iter().filter(|it| it.exists()).map(pool_fs::read_dir);
        for entry in listed.collect::<Result<Vec<_>, _>>()?.into_iter().flatten() {
            let path = entry?.path();
            let is_table = FileKind::Checksums.id_in(&path).is_some() || FileKind::Suspects.id_in(&path).is_some();
            if is_table && !used.contains(&path) {
                ChecksumTable(path).remove()?;
            }
        }
        Ok(())
    })
    .await
}

impl<'a> SealedLayers<'a> {
    pub async fn new(disks: &'a DiskManager, vm: VmId, paths: &'a VmPaths, disk: &'a Disk) -> Result<Self, DisksError> {
        // The name of the disk may be given to another volume, which has layers with the same tags.
        let own = disk
            .own_volume()
            .ok_or_else(|| DisksError::NoDisk(disk.name.to_string()))?;
        // Whoever can merge the layers has to find their tables.
        let directory = match disks.context.pools().is_shared(&own.pool) {
            true => paths.volume(disk)?.with_file_name(FileKind::ReplicaMeta.name(vm, "")),
            false => disks.replica_meta_dir(vm, &disks.created_spec(vm)?).await?,
        };
        Ok(Self {
            disks,
            vm,
            paths,
            disk,
            tables: directory.join(format!("{}.{}", own.pool, own.volume)),
        })
    }

    pub fn table(&self, tag: &str) -> ChecksumTable {
        ChecksumTable(FileKind::Checksums.path(&self.tables, tag))
    }

    /// An inode stays the same when its file is sealed.
    fn suspects_of(&self, layer: &VolumeLayer) -> ChecksumTable {
        ChecksumTable(FileKind::Suspects.path(&self.tables, format!("{:032x}", layer.inode)))
    }

    /// Each one comes after its backing layers.
    pub async fn tags(&self) -> Result<Vec<String>, DisksError> {
        let tree = self.paths.tree(self.disk).await?;
        Ok(tree.sealed_tags().into_iter().map(str::to_owned).collect())
    }

    async fn chain(&self, tag: &str) -> Result<Vec<VolumeLayer>, DisksError> {
        let tag = tag.to_owned();
        let read = move |volume: &std::path::Path| layers::read_chain_from(volume, &layers::layer_path(volume, &tag));
        self.paths.run_io(self.disk, read).await
    }

    pub async fn open(&self, tag: &str) -> Result<SealedLayer, DisksError> {
        let chain = self.chain(tag).await?;
        Ok(SealedLayer::open(self.disks.disk_tools(), self.disk, &self.paths.0, &chain).await?)
    }

    /// Whether QEMU can open a layer and those below it.
    pub async fn can_open(&self, tag: &str) -> Result<bool, DisksError> {
        match self.open(tag).await {
            Ok(layer) => layer.close().await,
            Err(DisksError::Content(ReplicaError::NotStarted { .. })) => return Ok(false),
            Err(error) if error.is_caused_by_files() => return Ok(false),
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    /// The snapshots that cannot be read here, with the tables that show that this host has had them.
    async fn lost_snapshots(&self) -> Result<Vec<(String, ChecksumTable)>, DisksError> {
        let (all, trusted) = self.disks.with_view(|view| {
            let all = snapshots::restore_points(view, self.vm).snapshots;
            (all, TrustedSeals::for_vm(view, self.vm))
        });
        let tree = self.paths.tree(self.disk).await?;
        let mut lost = Vec::new();
        for snapshot in all {
            if !is_in_snapshot(self.disk, &snapshot) || tree.find(&trusted, snapshot.operation).is_some() {
                continue;
            }
            for (tag, _) in Vec::from_iter(trusted.tags.iter().filter(|(_, seal)| **seal == snapshot.operation)) {
                if self.table(tag).run_io(ChecksumTable::state).await?.is_some() {
                    lost.push((snapshot.name.to_string(), self.table(tag)));
                }
            }
        }
        Ok(lost)
    }

    /// Fails if a header is damaged, or a layer is missing.
    pub(super) async fn check_files(&self) -> Result<(), DisksError> {
        self.paths.layers(self.disk).await?;
        let (disk, lost) = (self.disk.name.to_string(), self.lost_snapshots().await?.pop());
        lost.map_or(Ok(()), |(snapshot, _)| Err(DisksError::LostSnapshot { snapshot, disk }))
    }

    /// Fails if the active chain is damaged: all tables above the damage would seem to be unused.
    pub(super) async fn used_tables(&self) -> Result<Vec<PathBuf>, DisksError> {
        let mut used = Vec::from_iter(
            self.paths
                .layers(self.disk)
                .await?
                .iter()
                .map(|it| self.suspects_of(it).0),
        );
        used.extend(self.paths.tree(self.disk).await?.0.keys().map(|tag| self.table(tag).0));
        used.extend(self.lost_snapshots().await?.into_iter().map(|(_, table)| table.0));
        Ok(used)
    }

    /// Records checksums for one slice. No seal may be under way.
    pub(super) async fn record(&self, tag: &str, urgency: Urgency) -> Result<Recorded, DisksError> {
        self.paths.flush_layers(self.disk, vec![tag.to_owned()]).await?;
        let mut layer = self.open(tag).await?;
        let mut recording = layer.begin_recording(self.table(tag)).await?;
        let (began, mut pacer) = (Instant::now(), Pacer::new(self.disks));
        let recorded = loop {
            if recording.is_at_partial()
                && let Some(found) = Box::pin(self.find_damage_below(tag, recording.take_partial())).await?
            {
                break Recorded::UpTo(found);
            }
            if !layer.record(&mut recording).await? {
                break Recorded::All;
            }
            if began.elapsed() > SLICE && recording.is_saved() {
                break Recorded::Partly;
            }
            if urgency != Urgency::Urgent {
                pacer.pace().await;
            }
        };
        layer.close().await;
        Ok(recorded)
    }

    /// Verifies what is below these sorted clusters of a layer, unless they are marked as lost.
    async fn find_damage_below(
        &self,
        tag: &str,
        mut clusters: Vec<u64>,
    ) -> Result<Option<InheritedDamage>, DisksError> {
        let known = self.table(tag).entries(clusters.clone()).await?;
        clusters.retain(|cluster| known.get(cluster) != Some(&LOST));
        let chain = self.chain(tag).await?;
        let expected = self.expected(&chain[1..]).await?;
        let mut entries = blocking_io(move || expected.entries(&clusters)).await?;
        for layer in &chain[1..] {
            let unchecked = Vec::from_iter(entries.keys().copied());
            let [intact, damaged] = self.check_clusters(layer_tag(layer), &unchecked).await?;
            if !damaged.is_empty() {
                entries.retain(|cluster, _| damaged.contains(cluster));
                return Ok(Some(InheritedDamage {
                    tag: tag.to_owned(),
                    below: layer_tag(layer).to_owned(),
                    damaged: entries,
                }));
            }
            entries.retain(|cluster, _| !intact.contains(cluster));
        }
        Ok(None)
    }

    /// The first damage that those layers of a chain inherit whose checksums are not recorded yet, from the bottom up.
    pub(super) async fn find_inherited_damage(
        &self,
        chain: &[VolumeLayer],
    ) -> Result<Option<InheritedDamage>, DisksError> {
        for layer in chain.iter().rev().skip(1) {
            let (tag, table) = (layer_tag(layer), self.table(layer_tag(layer)));
            if table.run_io(ChecksumTable::state).await?.is_some() {
                continue;
            }
            let opened = self.open(tag).await?;
            let mut recording = opened.begin_recording(table).await?;
            opened.close().await;
            loop {
                let clusters = recording.take_partial();
                if clusters.is_empty() {
                    break;
                }
                if let Some(found) = self.find_damage_below(tag, clusters).await? {
                    return Ok(Some(found));
                }
            }
        }
        Ok(None)
    }

    /// Gives the clusters whose damage a repair has left an entry that no data matches. So they stay damaged, also
    /// through merges and further small writes, until a layer has all of such a cluster.
    pub(super) async fn mark_lost(&self, found: &InheritedDamage) -> Result<(), DisksError> {
        let clusters = Vec::from_iter(found.damaged.keys().copied());
        let [_, left] = self.check_clusters(&found.below, &clusters).await?;
        let lost = Vec::from_iter(left.into_iter().map(|cluster| (cluster, LOST)));
        if !lost.is_empty() {
            self.disks.request_scrub(self.vm).await?;
            self.table(&found.tag)
                .run_io(move |table| table.write_durably(&lost))
                .await?;
        }
        Ok(())
    }

    /// Verifies a layer for one slice. The caller may cancel this at any time.
    pub(super) async fn verify(
        &self,
        tag: &str,
        progress: &mut Verification,
        urgency: Urgency,
    ) -> Result<(), DisksError> {
        let table = self.table(tag);
        if progress.next_cluster == Some(0) {
            let layer = self.chain(tag).await?.swap_remove(0);
            let (tools, path) = (self.disks.disk_tools(), layer.path.clone());
            if !tools.check_layer(self.disk, &self.paths.0, layer).await? {
                return Err(DisksError::DamagedLayer(path));
            }
            table
                .run_io(ChecksumTable::state)
                .await?
                .ok_or(DisksError::NoChecksums)?;
        }
        let mut layer = self.open(tag).await?;
        let (began, mut pacer) = (Instant::now(), Pacer::new(self.disks));
        while progress.next_cluster.is_some() && began.elapsed() < SLICE && progress.damaged.len() < CLUSTERS_PER_REPAIR
        {
            let bytes_before = progress.bytes;
            layer.verify(&table, progress).await?;
            if urgency == Urgency::Background {
                let bytes = progress.bytes - bytes_before;
                sleep(Duration::from_secs_f64(bytes as f64 / SCHEDULED_BYTES_PER_S)).await;
            }
            pacer.pace().await;
        }
        layer.close().await;
        Ok(())
    }

    /// Whether all layers that have checksums match them. No merge may run meanwhile.
    pub async fn are_intact(&self, on_progress: &(dyn Fn(usize) + Sync)) -> Result<bool, DisksError> {
        self.match_checksums(self.tags().await?, on_progress).await
    }

    /// The same for the layers with these tags.
    pub(super) async fn match_checksums(
        &self,
        tags: Vec<String>,
        on_progress: &(dyn Fn(usize) + Sync),
    ) -> Result<bool, DisksError> {
        for tag in tags {
            let has_table = self.table(&tag).run_io(ChecksumTable::state).await?.is_some();
            let mut progress = Verification {
                next_cluster: has_table.then_some(0),
                ..Verification::default()
            };
            while progress.next_cluster.is_some() {
                self.verify(&tag, &mut progress, Urgency::Normal).await?;
                if !progress.damaged.is_empty() {
                    return Ok(false);
                }
                on_progress(std::mem::take(&mut progress.bytes) as usize);
            }
        }
        Ok(true)
    }

    /// Whether the clusters of a layer that the one above has, too, are intact.
    pub(super) async fn is_intact_below(&self, upper: &str, lower: &str) -> Result<bool, DisksError> {
        let (table, mut from) = (self.table(upper), 0);
        loop {
            let entries = table.run_io(move |table| table.read_many(from, 1 << 16));
            let clusters = Vec::from_iter(entries.await?.into_keys());
            let Some(last) = clusters.last() else { return Ok(true) };
            let [_, damaged] = self.check_clusters(lower, &clusters).await?;
            if !damaged.is_empty() {
                return Ok(false);
            }
            from = last + 1;
        }
    }

    /// Those of these sorted clusters that match their entries in the table of a layer, and those that do not.
    async fn check_clusters(&self, tag: &str, clusters: &[u64]) -> Result<[BTreeSet<u64>; 2], DisksError> {
        let entries = self.table(tag).entries(clusters.to_vec()).await?;
        let (mut intact, mut damaged) = (BTreeSet::new(), BTreeSet::new());
        if !entries.is_empty() {
            let mut layer = self.open(tag).await?;
            for (cluster, entry) in entries {
                match entry == DISCARDED || layer.read_intact(cluster, entry).await?.is_some() {
                    true => intact.insert(cluster),
                    false => damaged.insert(cluster),
                };
            }
            layer.close().await;
        }
        Ok([intact, damaged])
    }

    /// A repair removes the evidence that a comparison needs, so this first notes it for the layers above.
    ///
    /// A layer may read a cluster from those below: after an interrupted merge, or if it allocates single sectors.
    pub(super) async fn plan_repair(
        &self,
        tag: &str,
        damaged: &Checksums,
        data: BTreeMap<u64, Vec<u8>>,
    ) -> Result<Vec<RepairPlan>, DisksError> {
        let active = self.chain(ACTIVE).await?;
        let index = active.iter().position(|layer| layer_tag(layer) == tag).unwrap_or(0);
        for above in &active[..index] {
            let entries = Vec::from_iter(damaged.clone());
            self.suspects_of(above)
                .run_io(move |table| table.write_durably(&entries))
                .await?;
        }
        let (chain, fetched) = (self.chain(tag).await?, Vec::from_iter(data.keys().copied()));
        let (tools, mut plans) = (self.disks.disk_tools(), Vec::new());
        let mut clusters = BTreeSet::from_iter(fetched.clone());
        for (depth, layer) in chain.iter().enumerate() {
            // Intact older data shows through a layer that has lost its metadata, and must stay. A merge leaves an
            // empty table, and then that of the layer above decides.
            if depth > 0 && !self.table(layer_tag(layer)).run_io(ChecksumTable::is_empty).await? {
                let [_, damaged_here] = self.check_clusters(layer_tag(layer), &fetched).await?;
                clusters = damaged_here;
            }
            let plan = tools.plan_repair(self.disk, &self.paths.0, &chain[..=depth], &clusters, &data);
            plans.extend(plan.await?);
        }
        Ok(plans)
    }

    /// What can be read of these clusters.
    pub(super) async fn salvage(&self, tag: &str, clusters: &[u64]) -> Result<BTreeMap<u64, Vec<u8>>, DisksError> {
        let mut salvaged = BTreeMap::new();
        if !clusters.is_empty() {
            let mut layer = self.open(tag).await?;
            for cluster in clusters {
                salvaged.insert(*cluster, layer.salvage(*cluster).await?);
            }
            layer.close().await;
        }
        Ok(salvaged)
    }

    /// Gives damaged clusters these entries. They are no longer suspect, or they would lose the next comparison.
    pub(super) async fn accept(&self, tag: &str, entries: Vec<(u64, u64)>) -> Result<(), DisksError> {
        if entries.is_empty() {
            return Ok(());
        }
        let (disks, vm) = (self.disks, self.vm);
        disks
            .commit_change(|view| Ok(scrub::note_wrong_checksums(view, vm, disks.host)))
            .await?;
        for layer in self.chain(ACTIVE).await? {
            let cleared = Vec::from_iter(entries.iter().map(|(cluster, _)| (*cluster, 0)));
            self.suspects_of(&layer)
                .run_io(move |table| table.write_durably(&cleared))
                .await?;
        }
        Ok(self
            .table(tag)
            .run_io(move |table| table.write_durably(&entries))
            .await?)
    }

    /// Returns the clusters that are still damaged.
    pub(super) async fn repair(
        &self,
        tag: &str,
        damaged: &Checksums,
        plans: Vec<RepairPlan>,
    ) -> Result<Vec<u64>, DisksError> {
        if !plans.is_empty() {
            let (disks, vm) = (self.disks, self.vm);
            disks
                .commit_change(|view| Ok(scrub::note_repair(view, vm, disks.host)))
                .await?;
        }
        for plan in plans {
            plan.write().await?;
        }
        let mut clusters = Vec::from_iter(damaged.keys().copied());
        let [intact, _] = self.check_clusters(tag, &clusters).await?;
        clusters.retain(|cluster| !intact.contains(cluster));
        Ok(clusters)
    }

    /// The tables of these adjacent layers, newest first. A merge may be moving them meanwhile.
    async fn open_tables(&self, chain: &[VolumeLayer]) -> Result<Vec<Option<File>>, DisksError> {
        let tables = Vec::from_iter(chain.iter().map(|layer| self.table(layer_tag(layer))));
        Ok(blocking_io(move || ChecksumTable::open_chain(&tables)).await?)
    }

    /// What is known about the content of these adjacent layers, newest first. No merge may run meanwhile.
    pub async fn expected(&self, chain: &[VolumeLayer]) -> Result<Expected, DisksError> {
        let mut sources = Vec::new();
        for (table, layer) in self.open_tables(chain).await?.into_iter().zip(chain).rev() {
            if table.is_none() && !sources.is_empty() {
                sources.push(
                    self.disks
                        .disk_tools()
                        .clusters_of(self.disk, &self.paths.0, layer)
                        .await?,
                );
            }
            let incomplete = self
                .table(layer_tag(layer))
                .run_io(ChecksumTable::open_incomplete)
                .await?;
            sources.extend(table.or(incomplete).map(Source::Table));
        }
        sources.reverse();
        Ok(Expected(sources))
    }

    /// Those of these clusters that do not match in the layer whose table has them, either. Otherwise a table above it
    /// lacks an entry, and the data that matches is an older version.
    pub async fn confirm_damage(&self, chain: &[VolumeLayer], mut damaged: Checksums) -> Result<Checksums, DisksError> {
        let mut unconfirmed = Vec::from_iter(damaged.keys().copied());
        for tag in chain.iter().map(layer_tag) {
            let [intact, confirmed] = self.check_clusters(tag, &unconfirmed).await?;
            damaged.retain(|cluster, _| !intact.contains(cluster));
            unconfirmed.retain(|cluster| !intact.contains(cluster) && !confirmed.contains(cluster));
        }
        Ok(damaged)
    }

    /// How many bytes a resync has brought that its sender has called damaged.
    pub async fn received_damage_bytes(&self) -> Result<u64, DisksError> {
        let mut clusters = 0;
        for tag in self.tags().await? {
            clusters += self.table(&tag).run_io(ChecksumTable::count_lost).await?;
        }
        Ok(clusters * plasmavmc_core::disks::CLUSTER_BYTES)
    }

    /// Gives the layers of a moved disk the tables that they had before.
    pub async fn take_tables(&self, old: &Self) -> Result<(), DisksError> {
        for tag in self.tags().await?.into_iter().filter(|_| self.tables != old.tables) {
            let new = self.table(&tag);
            let copy = move |old: &ChecksumTable| match old.state()? {
                Some(_) => new.remove().and_then(|()| old.copy_to(&new)),
                None => Ok(()),
            };
            old.table(&tag).run_io(copy).await?;
        }
        Ok(())
    }

    /// Those of these clusters that may have been copied up from damaged data into the first layer of the chain.
    async fn suspects(&self, chain: &[VolumeLayer], clusters: &[u64]) -> Result<BTreeSet<u64>, DisksError> {
        let mut suspects = BTreeSet::new();
        for (depth, layer) in chain.iter().enumerate() {
            suspects.extend(self.suspects_of(layer).entries(clusters.to_vec()).await?.into_keys());
            if depth > 0 {
                let [_, damaged] = self.check_clusters(layer_tag(layer), clusters).await?;
                suspects.extend(damaged);
            }
        }
        Ok(suspects)
    }

    /// Gives the clusters that lose against another host their new entries.
    pub(super) async fn compare(
        &self,
        tag: &str,
        seal: OperationId,
        peers: &[HostId],
    ) -> Result<Comparison, DisksError> {
        let (table, chain) = (self.table(tag), self.chain(tag).await?);
        // Only a scrub compares a second time, and only it tells of undecided clusters.
        let is_scrub = table
            .run_io(ChecksumTable::state)
            .await?
            .is_some_and(|it| it.is_compared);
        let (mut damaged, mut undecided, mut from) = (Checksums::new(), BTreeSet::new(), 0);
        loop {
            let own = table
                .run_io(move |table| table.read_many(from, CLUSTERS_PER_COMPARISON))
                .await?;
            let Some((last, _)) = own.last_key_value() else { break };
            from = last + 1;
            for peer in peers {
                let mut other = self.ask(*peer, seal, own.clone(), false).await?;
                let different = Vec::from_iter(other.different.keys().copied().filter(|it| own.contains_key(it)));
                let suspects = match different.is_empty() {
                    true => BTreeSet::new(),
                    false => self.suspects(&chain, &different).await?,
                };
                if !suspects.is_empty() || is_scrub && !different.is_empty() {
                    other = self
                        .ask(*peer, seal, different.iter().map(|it| (*it, own[it])).collect(), true)
                        .await?;
                }
                if !other.has_seal || !other.has_checksums {
                    return Ok(if other.has_seal {
                        Comparison::NotYet
                    } else {
                        Comparison::Impossible
                    });
                }
                let version = |checksum: &u64, is_suspect| Version {
                    checksum: *checksum,
                    is_suspect,
                };
                for (cluster, entry) in other.different.iter().filter(|(it, _)| own.contains_key(it)) {
                    let theirs = version(entry, other.suspects.contains(cluster));
                    match compare::judge(version(&own[cluster], suspects.contains(cluster)), theirs) {
                        Verdict::Replace(entry) => compare::note_replacement(&mut damaged, *cluster, entry),
                        Verdict::Undecided => drop(undecided.insert(*cluster)),
                        Verdict::Keep => {}
                    }
                }
            }
        }
        if !damaged.is_empty() {
            let (disks, vm) = (self.disks, self.vm);
            disks
                .commit_change(|view| Ok(scrub::note_wrong_checksums(view, vm, disks.host)))
                .await?;
        }
        let entries = Vec::from_iter(damaged.clone());
        table.run_io(move |table| table.mark_compared(&entries)).await?;
        let undecided = undecided.len() as u64;
        Ok(Comparison::Done { damaged, undecided })
    }

    async fn ask(
        &self,
        peer: HostId,
        seal: OperationId,
        checksums: Checksums,
        with_suspects: bool,
    ) -> Result<CompareChecksumsResponse, DisksError> {
        let request = CompareChecksumsRequest {
            vm: self.vm.to_string(),
            disk: self.disk.name.to_string(),
            seal: seal.to_string(),
            checksums,
            with_suspects,
        };
        let call =
            |mut client: plasmavmc_store::peers::NodeRpcClient| async move { client.compare_checksums(request).await };
        self.disks.call_host(peer, call).await
    }
}

impl DiskManager {
    /// Says why, if a disk cannot be opened because one of its layers is missing or has a damaged header.
    pub(crate) async fn find_broken_chain(&self, vm: VmId, spec: &VmSpec) -> Result<Option<String>, DisksError> {
        // A merge renames layers.
        let _lock = self.context.vm_locks.lock(vm).await;
        let paths = self.vm_paths(vm, spec).await?;
        for disk in layered_disks(spec) {
            match paths.layers(disk).await {
                Err(error) if error.is_caused_by_files() => return Ok(Some(error_chain(&error))),
                read => drop(read?),
            }
        }
        Ok(None)
    }

    /// The files of a VM, and the disk that another host has named.
    pub(super) async fn find_disk(&self, vm: VmId, name: &str) -> Result<(VmPaths, Disk), DisksError> {
        let spec = self.created_spec(vm)?;
        let disk = layered_disks(&spec).into_iter().find(|disk| disk.name.as_str() == name);
        Ok((
            self.vm_paths(vm, &spec).await?,
            disk.ok_or_else(invalid_message)?.clone(),
        ))
    }

    /// Tells another host where this one has other checksums for a seal. Hosts may have merged their layers differently.
    pub async fn compare_checksums(
        &self,
        request: CompareChecksumsRequest,
    ) -> Result<CompareChecksumsResponse, DisksError> {
        let (vm, seal) = (parse_id(&request.vm)?, parse_id(&request.seal)?);
        let mut response = CompareChecksumsResponse::default();
        self.sync_cache().await?;
        let (paths, disk) = self.find_disk(vm, &request.disk).await?;
        let trusted = self.trusted_seals(vm);
        let Some(tag) = paths.tree(&disk).await?.find(&trusted, seal) else {
            return Ok(response);
        };
        let sealed = SealedLayers::new(self, vm, &paths, &disk).await?;
        let chain = sealed.chain(tag).await?;
        let Some(tables) = Option::<Vec<File>>::from_iter(sealed.open_tables(&chain).await?) else {
            self.wake_owner(vm);
            // Nobody should wait for checksums that this host is not going to record.
            let is_stuck = |view: &_| {
                plasmavmc_core::disks::role(view, vm, self.host).is_none()
                    || snapshots::restore_points(view, vm)
                        .merge_problems
                        .contains_key(&self.host)
            };
            response.has_seal = !self.with_view(is_stuck);
            return Ok(response);
        };
        let expected = Arc::new(Expected(tables.into_iter().map(Source::Table).collect()));
        let clusters = Vec::from_iter(request.checksums.keys().copied().take(CLUSTERS_PER_COMPARISON));
        response.different = blocking_io(move || expected.entries(&clusters)).await?;
        response
            .different
            .retain(|cluster, own| compare::differ(*own, request.checksums[cluster]));
        if request.with_suspects {
            let different = Vec::from_iter(response.different.keys().copied());
            response.suspects = sealed.suspects(&chain, &different).await?.into_iter().collect();
        }
        // If the seal is still trusted, no merge has changed its table meanwhile.
        self.sync_cache().await?;
        (response.has_seal, response.has_checksums) = (self.trusted_seals(vm).tags.contains_key(tag), true);
        Ok(response)
    }
}
