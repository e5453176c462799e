//! Records the checksums of the sealed layers of replicated VMs, verifies them, and repairs damage from another replica.
//!
//! All of it runs in the task that merges layers, in slices, so that other VMs get their turn.
//!
//! Must never: ask another host for data while holding the VM's lock. That host may be doing the same.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use crate::content::checksums::{CLUSTER_BYTES, ChecksumTable, Checksums, SealedLayer};
use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::snapshots::seals::TrustedSeals;
use plasmavmc_core::snapshots::tree::ACTIVE;
use plasmavmc_core::snapshots::{self, scrub, space};
use plasmavmc_kvm::argv::VolumeLayer;
use plasmavmc_kvm::images::layers::{self, LAYER_INFIX};
use plasmavmc_kvm::refused::PreflightReason;
use plasmavmc_kvm::storage_daemon::ReplicaError;
use plasmavmc_proto::node::{ReadClustersRequest, ReadClustersResponse};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::{Disk, ScrubReport, VmId, VmSpec};
use tokio::time::{Instant, sleep};

use super::pacer::Pacer;
use super::peer::{invalid_message, parse_id};
use super::{DiskManager, DisksError, VmPaths, is_in_snapshot, layered_disks};

const TABLE_INFIX: &str = ".checksums-";
const SLICE: Duration = Duration::from_secs(60);
const YIELD_INTERVAL: Duration = Duration::from_millis(20);
/// For scrubs that nobody waits for.
const SCHEDULED_BYTES_PER_S: f64 = (50 << 20) as f64;
/// A layer counts as unreadable after so many failures in a row.
const MAX_FAILURES: u32 = 3;
const CLUSTERS_PER_REPAIR: usize = 1024;
const CLUSTERS_PER_REQUEST: usize = 32;

/// The sealed layers of one disk. The caller holds the VM's lock.
pub(crate) struct SealedLayers<'a> {
    disks: &'a DiskManager,
    vm: VmId,
    paths: &'a VmPaths,
    disk: &'a Disk,
    /// What the paths of the tables begin with.
    tables: std::path::PathBuf,
}

/// A scrub in progress.
#[derive(Debug, Default)]
pub(super) struct Scrub {
    report: ScrubReport,
    /// The next cluster of each table, by inode: a merge renames it. `None`: done.
    positions: BTreeMap<u64, Option<u64>>,
    failures: u32,
}

fn is_caused_by_files(error: &DisksError) -> bool {
    match error {
        DisksError::DamagedLayer(_) | DisksError::LostSnapshot { .. } => true,
        DisksError::Io(error) => matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData),
        DisksError::Content(ReplicaError::Refused(refused)) => {
            !matches!(refused.reason, PreflightReason::StorageHangs { .. })
        }
        _ => false,
    }
}

/// Runs the work unless something else needs the VM.
pub(super) async fn unless<T>(should_yield: impl Fn() -> bool, work: impl Future<Output = T>) -> Option<T> {
    let yields = async {
        while !should_yield() {
            sleep(YIELD_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = yields => None,
        done = work => Some(done),
    }
}

impl<'a> SealedLayers<'a> {
    pub async fn new(disks: &'a DiskManager, vm: VmId, paths: &'a VmPaths, disk: &'a Disk) -> Result<Self, DisksError> {
        let tables = disks
            .replica_meta_dir(vm, &disks.created_spec(vm)?)
            .await?
            .join(disk.name.as_str());
        Ok(Self {
            disks,
            vm,
            paths,
            disk,
            tables,
        })
    }

    pub fn table(&self, tag: &str) -> ChecksumTable {
        ChecksumTable(layers::sibling_path(&self.tables, TABLE_INFIX, tag))
    }

    /// Each one comes after its backing layers.
    async fn tags(&self) -> Result<Vec<String>, DisksError> {
        let tree = self.paths.tree(self.disk).await?;
        let mut tags: Vec<_> = tree
            .0
            .keys()
            .filter(|tag| *tag != ACTIVE && !tree.chain(tag).is_empty())
            .cloned()
            .collect();
        tags.sort_by_key(|tag| tree.chain(tag).len());
        Ok(tags)
    }

    async fn chain(&self, tag: &str) -> Result<Vec<VolumeLayer>, DisksError> {
        let path = layers::sibling_path(&self.paths.volume(self.disk)?, LAYER_INFIX, tag);
        self.paths
            .run_io(self.disk, move |volume| layers::read_chain_from(volume, &path))
            .await
    }

    async fn open(&self, tag: &str) -> Result<SealedLayer, DisksError> {
        let chain = self.chain(tag).await?;
        Ok(SealedLayer::open(self.disks.disk_tools(), self.disk, &self.paths.0, &chain).await?)
    }

    /// Whether QEMU can open a layer and those below it.
    pub async fn can_open(&self, tag: &str) -> Result<bool, DisksError> {
        match self.open(tag).await {
            Ok(layer) => layer.close().await,
            Err(DisksError::Content(ReplicaError::NotStarted { .. })) => return Ok(false),
            Err(error) if is_caused_by_files(&error) => return Ok(false),
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    async fn check_metadata(&self, tag: &str) -> Result<(), DisksError> {
        let layer = self.chain(tag).await?.swap_remove(0);
        let (tools, path) = (self.disks.disk_tools(), layer.path.clone());
        let is_intact = tools.check_layer(self.disk, &self.paths.0, layer).await?;
        is_intact.then_some(()).ok_or(DisksError::DamagedLayer(path))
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
            if !is_in_snapshot(self.disk, &snapshot) || tree.find(&trusted, snapshot.job).is_some() {
                continue;
            }
            for (tag, _) in Vec::from_iter(trusted.tags.iter().filter(|(_, seal)| **seal == snapshot.job)) {
                if self.table(tag).run_io(ChecksumTable::is_complete).await? {
                    lost.push((snapshot.name.to_string(), self.table(tag)));
                }
            }
        }
        Ok(lost)
    }

    /// Records checksums for one slice, and returns whether all layers have them. No seal may be under way.
    pub async fn record_checksums(&self) -> Result<bool, DisksError> {
        // Above a damaged layer, all tables would seem to be unused.
        self.paths.layers(self.disk).await?;
        let tags = self.tags().await?;
        let mut used: BTreeSet<_> = tags.iter().map(|tag| self.table(tag).0).collect();
        used.extend(self.lost_snapshots().await?.into_iter().map(|(_, table)| table.0));
        let tables = self.tables.clone();
        // An undo brings layers back.
        let can_undo = self
            .disks
            .with_view(|view| snapshots::restore_points(view, self.vm).replaced.is_some());
        self.paths
            .run_io(self.disk, move |_| {
                let all = layers::list_sibling_files(&tables, TABLE_INFIX)?;
                all.iter()
                    .filter(|table| !can_undo && !used.contains(*table))
                    .try_for_each(|table| layers::remove_if_exists(table))
            })
            .await?;
        let mut pacer = Pacer::new(self.disks);
        for tag in tags {
            if self.table(&tag).run_io(ChecksumTable::is_complete).await? {
                continue;
            }
            let file = self
                .paths
                .flush_layers(self.disk, vec![tag.clone()])
                .await?
                .swap_remove(0);
            // The merge waits for these checksums. If space is short, a slow guest is better than a paused one.
            let bytes = tokio::fs::metadata(file.path).await?.blocks() * 512;
            let is_urgent = space::is_seal_urgent(bytes, self.disks.headroom_bytes(self.vm).await);
            let mut layer = self.open(&tag).await?;
            let mut recording = layer.begin_recording(self.table(&tag)).await?;
            let began = Instant::now();
            while layer.record(&mut recording).await? {
                if began.elapsed() > SLICE && recording.is_saved() {
                    return Ok(false);
                }
                if !is_urgent {
                    pacer.pace().await;
                }
            }
            layer.close().await;
        }
        Ok(true)
    }

    /// Whether all layers that have checksums match them. No merge may run meanwhile.
    pub async fn are_intact(&self, on_progress: &(dyn Fn(usize) + Sync)) -> Result<bool, DisksError> {
        let mut pacer = Pacer::new(self.disks);
        for tag in self.tags().await? {
            if !self.table(&tag).run_io(ChecksumTable::is_complete).await? {
                continue;
            }
            let mut layer = self.open(&tag).await?;
            let mut from = 0;
            while let Some(verified) = layer.verify(&self.table(&tag), from).await? {
                if !verified.damaged.is_empty() {
                    return Ok(false);
                }
                from = verified.next_cluster;
                on_progress(verified.bytes as usize);
                pacer.pace().await;
            }
            layer.close().await;
        }
        Ok(true)
    }

    /// The tag and the table's inode of the next layer to verify.
    async fn next_layer(&self, scrub: &Scrub) -> Result<Option<(String, u64)>, DisksError> {
        // Fails if a header is damaged, or a layer is missing.
        self.paths.layers(self.disk).await?;
        for tag in self.tags().await? {
            let inode = self
                .table(&tag)
                .run_io(|table| table.is_complete()?.then(|| Ok(table.0.metadata()?.ino())).transpose())
                .await?;
            // Damaged metadata may also be the reason why a layer has no checksums.
            if inode.is_none_or(|inode| !scrub.positions.contains_key(&inode)) {
                self.check_metadata(&tag).await?;
            }
            let inode = inode.ok_or(DisksError::NoChecksums)?;
            if scrub.positions.get(&inode) != Some(&None) {
                return Ok(Some((tag, inode)));
            }
        }
        let disk = self.disk.name.to_string();
        let lost = self.lost_snapshots().await?.pop();
        lost.map_or(Ok(None), |(snapshot, _)| {
            Err(DisksError::LostSnapshot { snapshot, disk })
        })
    }

    /// Verifies a layer until `deadline`, and adds what is damaged. The caller may cancel this at any time.
    async fn verify(
        &self,
        (tag, inode): (&str, u64),
        scrub: &mut Scrub,
        damaged: &mut Checksums,
        deadline: Instant,
    ) -> Result<(), DisksError> {
        let mut layer = self.open(tag).await?;
        let mut pacer = Pacer::new(self.disks);
        let position = scrub.positions.entry(inode).or_insert(Some(0));
        while let Some(from) = position.filter(|_| Instant::now() < deadline && damaged.len() < CLUSTERS_PER_REPAIR) {
            let verified = layer.verify(&self.table(tag), from).await?;
            *position = verified.as_ref().map(|verified| verified.next_cluster);
            let Some(verified) = verified else { break };
            scrub.report.checked_bytes += verified.bytes;

            damaged.extend(verified.damaged);
            if scrub.report.job.is_none() {
                sleep(Duration::from_secs_f64(verified.bytes as f64 / SCHEDULED_BYTES_PER_S)).await;
            }
            pacer.pace().await;
        }
        layer.close().await;
        Ok(())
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
                Err(error) if is_caused_by_files(&error) => return Ok(Some(error_chain(&error))),
                read => drop(read?),
            }
        }
        Ok(None)
    }

    /// Continues the scrub of a VM if one is due. Returns whether nothing is left to do.
    pub(super) async fn scrub_if_due(&self, vm: VmId, current: &mut Option<Scrub>) -> Result<bool, DisksError> {
        let days = self.context.scrub_days.unwrap_or(scrub::DEFAULT_INTERVAL_DAYS);
        let due = self.with_view(|view| scrub::due_scrub(&ReplicaSet::for_vm(view, vm)?, self.host, days, wall_ms()));
        current.take_if(|scrub| {
            due.as_ref()
                .is_none_or(|due| (due.job, due.replica) != (scrub.report.job, scrub.report.replica))
        });
        let Some(report) = due else { return Ok(true) };
        let scrub = current.get_or_insert_with(|| Scrub {
            report,
            ..Scrub::default()
        });
        let outcome = self.scrub_slice(vm, scrub).await;
        scrub.failures = if outcome.is_ok() { 0 } else { scrub.failures + 1 };
        let is_finished = matches!(outcome, Ok(true)) || scrub.failures >= MAX_FAILURES;
        let report = ScrubReport {
            finished_at_ms: wall_ms(),
            is_unreadable: outcome.as_ref().is_err_and(is_caused_by_files),
            error: outcome.err().map(|error| error_chain(&error)),
            ..scrub.report.clone()
        };
        if is_finished || report.job.is_some() {
            self.commit_change(|view| {
                Ok(snapshots::edit_restore_points(view, vm, |points| {
                    points.scrub_progress.insert(self.host, report.checked_bytes);
                    points.scrubs.extend(is_finished.then(|| (self.host, report.clone())));
                }))
            })
            .await?;
        }
        current.take_if(|_| is_finished);
        Ok(is_finished)
    }

    /// Returns whether all layers are verified.
    async fn scrub_slice(&self, vm: VmId, scrub: &mut Scrub) -> Result<bool, DisksError> {
        let spec = self.created_spec(vm)?;
        let paths = self.vm_paths(vm, &spec).await?;
        let deadline = Instant::now() + SLICE;
        for disk in layered_disks(&spec) {
            let sealed = SealedLayers::new(self, vm, &paths, disk).await?;
            loop {
                let Some(lock) = self.context.vm_locks.try_lock(vm).filter(|_| Instant::now() < deadline) else {
                    return Ok(false);
                };
                let Some(next) = unless(|| lock.has_waiters(), sealed.next_layer(scrub)).await else {
                    return Ok(false);
                };
                let Some((tag, inode)) = next? else {
                    break;
                };
                let mut damaged = Checksums::new();
                let verified = unless(
                    || lock.has_waiters(),
                    sealed.verify((&tag, inode), scrub, &mut damaged, deadline),
                )
                .await;
                drop(lock);
                if let Some(first) = damaged.keys().next() {
                    // If the repair is interrupted, these clusters are verified again.
                    let end = scrub.positions.insert(inode, Some(*first)).flatten();
                    let data = self.fetch_clusters(vm, disk, &damaged).await;
                    let lock = self.context.vm_locks.lock(vm).await;
                    let mut layer = sealed.open(&tag).await?;
                    let Some(plan) = unless(|| lock.has_waiters(), layer.plan_repair(&damaged, data)).await else {
                        continue;
                    };
                    let repaired = layer.repair(&damaged, plan?).await?;
                    layer.close().await;
                    tracing::warn!(%vm, disk = %disk.name, tag, clusters = damaged.len(), repaired, "a layer is damaged");
                    scrub.positions.insert(inode, end);
                    scrub.report.damaged_bytes += (damaged.len() as u64 - repaired) * CLUSTER_BYTES;
                    scrub.report.repaired_bytes += repaired * CLUSTER_BYTES;
                }
                verified.transpose()?;
            }
        }
        Ok(true)
    }

    /// Returns what the other replicas have of these clusters. The report shows what stays damaged.
    async fn fetch_clusters(&self, vm: VmId, disk: &Disk, wanted: &Checksums) -> BTreeMap<u64, Vec<u8>> {
        let hosts = self.with_view(|view| {
            Some(Vec::from_iter(
                ReplicaSet::for_vm(view, vm)?
                    .set_members_except(self.host)
                    .map(|(host, _)| host),
            ))
        });
        let mut found = BTreeMap::new();
        for host in hosts.unwrap_or_default() {
            for part in Vec::from_iter(wanted.clone()).chunks(CLUSTERS_PER_REQUEST) {
                let request = ReadClustersRequest {
                    vm: vm.to_string(),
                    disk: disk.name.to_string(),
                    checksums: part.iter().copied().collect(),
                };
                match self
                    .call_host(host, |mut client| async move { client.read_clusters(request).await })
                    .await
                {
                    Ok(response) => found.extend(response.clusters),
                    Err(error) => {
                        tracing::warn!(%vm, %host, %error, "cannot read from the other replica");
                        break;
                    }
                }
            }
        }
        found
    }

    /// Looks for clusters with these checksums in all sealed layers. Hosts may have merged them differently.
    pub async fn read_clusters(&self, mut request: ReadClustersRequest) -> Result<ReadClustersResponse, DisksError> {
        let vm = parse_id(&request.vm)?;
        let _lock = self.context.vm_locks.lock(vm).await;
        let spec = self.created_spec(vm)?;
        let paths = self.vm_paths(vm, &spec).await?;
        let disk = layered_disks(&spec)
            .into_iter()
            .find(|disk| disk.name.as_str() == request.disk);
        let disk = disk
            .filter(|_| request.checksums.len() <= CLUSTERS_PER_REQUEST)
            .ok_or_else(invalid_message)?;
        let sealed = SealedLayers::new(self, vm, &paths, disk).await?;
        let mut tags = sealed.tags().await?.into_iter();
        let mut clusters = BTreeMap::new();
        while let Some(tag) = tags.next().filter(|_| !request.checksums.is_empty()) {
            let mut layer = sealed.open(&tag).await?;
            for (cluster, expected) in &request.checksums {
                clusters.extend(
                    layer
                        .read_intact(*cluster, *expected)
                        .await?
                        .map(|data| (*cluster, data)),
                );
            }
            layer.close().await;
            request.checksums.retain(|cluster, _| !clusters.contains_key(cluster));
        }
        Ok(ReadClustersResponse { clusters })
    }
}
