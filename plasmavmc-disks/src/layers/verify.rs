//! Verifies what backups, exports and resyncs read, and takes what is damaged from another replica. The source of an
//! image or a clone is verified before it is read.
//!
//! Must never: pass on a cluster that does not match its checksum without saying so.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::disks::{CLUSTER_BYTES, Checksums};
use plasmavmc_core::images::SourceDisk;
use plasmavmc_core::images::scrub::files_of_vm;
use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::snapshots::scrub;
use plasmavmc_core::snapshots::tree::ACTIVE;
use plasmavmc_kvm::argv::VolumeLayer;
use plasmavmc_kvm::layers::blocking_io;
use plasmavmc_proto::node::{ReadClustersRequest, ReadClustersResponse, ScrubImagesRequest, ScrubImagesResponse};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::peers;
use plasmavmc_types::{Disk, HostId, ReplicaState, ShortName, VmId, VmSpec};

use super::checksums::SealedLayers;
use super::peer::{invalid_message, parse_id};
use super::{DiskManager, DisksError, VmPaths};
use crate::content::DiskReader;
use crate::content::checksums::{Expected, checksum};

const CLUSTERS_PER_REQUEST: usize = 32;
/// The other host reads its images, and may have to fetch them again.
const IMAGE_SCRUB_TIMEOUT: Duration = Duration::from_secs(3600);

/// The checksums of some layers of one disk.
#[derive(Debug)]
pub(crate) struct Verifier {
    disks: DiskManager,
    vm: VmId,
    disk: Disk,
    paths: VmPaths,
    layers: Vec<VolumeLayer>,
    expected: Arc<Expected>,
}

/// What other hosts have of some clusters.
#[derive(Debug)]
pub(crate) struct Fetched {
    pub clusters: BTreeMap<u64, Vec<u8>>,
    /// Whether every host with a replica has answered.
    pub has_asked_all: bool,
    /// Whether one that has not may be back soon.
    pub is_worth_waiting: bool,
}

/// Data that was read.
#[derive(Debug)]
pub(crate) struct Mended {
    pub data: Vec<u8>,
    /// The clusters in it that are damaged, and that no host has supplied.
    pub lost: Vec<u64>,
    pub is_worth_waiting: bool,
}

/// Reads a disk that does not change. It fails rather than return damaged data.
#[derive(Debug)]
pub struct VerifiedReader {
    pub(super) reader: DiskReader,
    pub(super) verifier: Verifier,
}

impl VerifiedReader {
    pub fn remaining_bytes(&self) -> u64 {
        self.reader.remaining_bytes()
    }

    /// The next block, and where it begins.
    pub async fn next_block(&mut self) -> Result<Option<(u64, Vec<u8>)>, DisksError> {
        let read = self.reader.next_block().await;
        let Some((start, block)) = self.verifier.note_failure(read).await? else {
            return Ok(None);
        };
        let mended = self.verifier.mend(start, block).await?;
        match mended.lost.first() {
            Some(cluster) => Err(self.verifier.damage_error(*cluster)),
            None => Ok(Some((start, mended.data))),
        }
    }
}

impl Verifier {
    /// `layers` are adjacent, newest first. No merge may run while this is used.
    pub async fn new(
        disks: &DiskManager,
        vm: VmId,
        paths: &VmPaths,
        disk: &Disk,
        layers: &[VolumeLayer],
    ) -> Result<Self, DisksError> {
        let expected = match layers.is_empty() {
            true => Expected::default(),
            false => {
                SealedLayers::new(disks, vm, paths, disk)
                    .await?
                    .expected(layers)
                    .await?
            }
        };
        Ok(Self {
            disks: disks.clone(),
            vm,
            disk: disk.clone(),
            paths: paths.clone(),
            layers: layers.to_vec(),
            expected: Arc::new(expected),
        })
    }

    /// A layer without checksums may read a part of a cluster from damaged data, which [`Self::mend`] cannot see. This
    /// repairs such damage, or else marks its clusters as lost, unless it `waits` for a host that has not answered.
    /// The caller does not hold the VM's lock.
    pub async fn repair_unrecorded(&mut self, waits: fn(&Fetched) -> bool) -> Result<(), DisksError> {
        if self.layers.len() < 2 {
            return Ok(());
        }
        let (disks, vm, name) = (&self.disks, self.vm, &self.disk.name);
        let sealed = SealedLayers::new(disks, vm, &self.paths, &self.disk).await?;
        while let Some(found) = Box::pin(sealed.find_inherited_damage(&self.layers)).await? {
            disks.request_scrub(vm).await?;
            let fetched = disks.fetch_clusters(vm, name, &found.damaged).await;
            if waits(&fetched) && fetched.clusters.len() < found.damaged.len() {
                let host = disks.with_view(|view| view.host_name(disks.host));
                return Err(DisksError::Damaged(format!(
                    "disk {name} is damaged on host {host}, and a host that may have that data does not answer. Try \
                     again when all hosts with a replica are online. If one is gone for good, remove it from the cluster"
                )));
            }
            let _lock = disks.context.vm_locks.lock(vm).await;
            let plans = Box::pin(sealed.plan_repair(&found.below, &found.damaged, fetched.clusters)).await?;
            let left = sealed.repair(&found.below, &found.damaged, plans).await?;
            sealed.mark_lost(&found).await?;
            let bytes = (found.damaged.len() - left.len()) as u64 * CLUSTER_BYTES;
            disks
                .commit_change(|view| Ok(scrub::record_repair(view, vm, disks.host, name, bytes, wall_ms())))
                .await?;
            self.expected = Arc::new(sealed.expected(&self.layers).await?);
        }
        Ok(())
    }

    /// Passes on the result of a read. A scrub repairs a cluster that cannot be read, too.
    pub async fn note_failure<T, E: Into<DisksError>>(&self, read: Result<T, E>) -> Result<T, DisksError> {
        let read = read.map_err(Into::into);
        if read.is_err() && !self.expected.0.is_empty() {
            self.disks.request_scrub(self.vm).await?;
        }
        read
    }

    /// Verifies the whole clusters in data that begins at this offset.
    pub async fn mend(&self, start: u64, data: Vec<u8>) -> Result<Mended, DisksError> {
        let expected = Arc::clone(&self.expected);
        let (mut data, mut damaged) = match expected.0.is_empty() {
            true => (data, Checksums::new()),
            false => blocking_io(move || expected.find_damage(start, &data).map(|damaged| (data, damaged))).await?,
        };
        if !damaged.is_empty() {
            let sealed = SealedLayers::new(&self.disks, self.vm, &self.paths, &self.disk).await?;
            damaged = Box::pin(sealed.confirm_damage(&self.layers, damaged)).await?;
        }
        let (mut lost, mut is_worth_waiting) = (Vec::new(), false);
        if !damaged.is_empty() {
            self.disks.request_scrub(self.vm).await?;
            let fetched = self.disks.fetch_clusters(self.vm, &self.disk.name, &damaged).await;
            is_worth_waiting = fetched.is_worth_waiting;
            for cluster in damaged.into_keys() {
                let place = &mut data[(cluster * CLUSTER_BYTES - start) as usize..][..CLUSTER_BYTES as usize];
                match fetched.clusters.get(&cluster).filter(|it| it.len() == place.len()) {
                    Some(intact) => place.copy_from_slice(intact),
                    None => lost.push(cluster),
                }
            }
        }
        Ok(Mended {
            data,
            lost,
            is_worth_waiting,
        })
    }

    pub fn damage_error(&self, cluster: u64) -> DisksError {
        let (host, remedy) = self
            .disks
            .with_view(|view| (view.host_name(self.disks.host), scrub::backup_remedy(view, self.vm)));
        DisksError::Damaged(format!(
            "disk {} is damaged at {} KiB on host {host}, and no other host could supply that data. {remedy}. {}",
            self.disk.name,
            (cluster * CLUSTER_BYTES) >> 10,
            scrub::ACCEPT_REMEDY
        ))
    }
}

impl DiskManager {
    pub(super) async fn request_scrub(&self, vm: VmId) -> Result<(), DisksError> {
        self.commit_change(|view| Ok(scrub::note_damage(view, vm, self.host)))
            .await
    }

    /// Comes before a copy of whole disks, which no later repair of their images would reach.
    pub async fn require_intact_images(&self, disks: &[Disk]) -> Result<(), DisksError> {
        match self.context.images.verify_images_of(disks).await {
            (findings, true) => Err(DisksError::Damaged(findings.join("; "))),
            (_, false) => Ok(()),
        }
    }

    /// Fails if a sealed layer of this disk or snapshot is damaged. The operation that reads it keeps merges away.
    pub async fn verify_source(
        &self,
        source: &SourceDisk,
        on_progress: &(dyn Fn(usize) + Sync),
    ) -> Result<(), DisksError> {
        let (vm, disk) = (source.vm, &source.disk);
        let spec = self.created_spec(vm)?;
        self.require_intact_images(std::slice::from_ref(disk)).await?;
        let paths = self.vm_paths(vm, &spec).await?;
        if !paths.has_layers(disk) {
            return Ok(());
        }
        let (tree, trusted) = (paths.tree(disk).await?, self.trusted_seals(vm));
        let newest = match source.seal {
            Some(seal) => tree.find(&trusted, seal).ok_or(DisksError::VmInTransition)?,
            None => ACTIVE,
        };
        let mut tags = Vec::from_iter(tree.chain(newest).into_iter().map(str::to_owned));
        tags.retain(|tag| tag != ACTIVE);
        let sealed = SealedLayers::new(self, vm, &paths, disk).await?;
        match sealed.match_checksums(tags, on_progress).await {
            Ok(true) => return Ok(()),
            Err(error) if !error.is_caused_by_files() => return Err(error),
            _ => {}
        }
        self.request_scrub(vm).await?;
        let (name, host) = (&source.spec.name, self.with_view(|view| view.host_name(self.host)));
        Err(DisksError::Damaged(format!(
            "disk {} of VM {name} is damaged on host {host}. Scrub the VM, and try again. If the scrub cannot repair \
             it, it says what else you can do",
            disk.name
        )))
    }

    /// Scrubs the images of a VM here, and then on each host whose replica is in sync, which can so be repaired from here.
    /// Returns the findings, and whether damage is left.
    pub async fn scrub_images(&self, vm: VmId, spec: &VmSpec) -> (Vec<String>, bool) {
        let (mut findings, mut is_damaged) = self.context.images.scrub_images_of(spec).await;
        let hosts = self.with_view(|view| {
            let set = ReplicaSet::for_vm(view, vm).filter(|_| !files_of_vm(spec).is_empty())?;
            let others = set
                .set_members_except(self.host)
                .filter(|(host, _)| set.is_in_sync(*host));
            Some(Vec::from_iter(others.map(|(host, _)| (host, view.host_name(host)))))
        });
        for (host, name) in hosts.unwrap_or_default() {
            match self.scrub_images_on(host, vm).await {
                Ok(response) => {
                    findings.extend(response.findings);
                    is_damaged |= response.is_damaged;
                }
                Err(error) => findings.push(format!("{name}: the images were not checked: {error}")),
            }
        }
        (findings, is_damaged)
    }

    async fn scrub_images_on(&self, host: HostId, vm: VmId) -> Result<ScrubImagesResponse, DisksError> {
        let mut client = peers::bulk_client(&self.tls, &self.host_address(host)?)?;
        let call = async move { client.scrub_images(ScrubImagesRequest { vm: vm.to_string() }).await };
        Ok(peers::await_response(IMAGE_SCRUB_TIMEOUT, call).await?)
    }

    /// The part of [`Self::scrub_images`] that another host asks for.
    pub async fn scrub_own_images(&self, request: ScrubImagesRequest) -> Result<ScrubImagesResponse, DisksError> {
        let spec = self.spec(parse_id(&request.vm)?)?;
        let (findings, is_damaged) = self.context.images.scrub_images_of(&spec).await;
        Ok(ScrubImagesResponse { findings, is_damaged })
    }

    /// Asks all other hosts with a replica, also one that is out of sync. The caller does not hold the VM's lock.
    pub(super) async fn fetch_clusters(&self, vm: VmId, disk: &ShortName, wanted: &Checksums) -> Fetched {
        let ages = self.context.cache.heartbeat_ages(tokio::time::Instant::now());
        let hosts = self.with_view(|view| {
            let set = ReplicaSet::for_vm(view, vm)?;
            let others = set.hosts_with_data_except(self.host);
            let describe = |host| (host, set.has_open_session(host), set.is_worth_waiting_for(host, &ages));
            Some(Vec::from_iter(others.map(describe)))
        });
        let (mut clusters, mut has_asked_all, mut is_worth_waiting) = (BTreeMap::new(), true, false);
        for (host, is_online, is_expected) in hosts.unwrap_or_default() {
            has_asked_all &= is_online;
            is_worth_waiting |= !is_online && is_expected;
            let missing = wanted
                .iter()
                .filter(|(cluster, _)| is_online && !clusters.contains_key(*cluster));
            for part in Vec::from_iter(missing.map(|(cluster, entry)| (*cluster, *entry))).chunks(CLUSTERS_PER_REQUEST)
            {
                let request = ReadClustersRequest {
                    vm: vm.to_string(),
                    disk: disk.to_string(),
                    checksums: part.iter().copied().collect(),
                };
                let read = self.call_host(host, |mut client| async move { client.read_clusters(request).await });
                match read.await {
                    Ok(response) => {
                        let is_right = |(cluster, data): &(u64, Vec<u8>)| wanted.get(cluster) == Some(&checksum(data));
                        clusters.extend(response.clusters.into_iter().filter(is_right));
                    }
                    Err(error) => {
                        tracing::warn!(%vm, %host, %error, "cannot read from the other replica");
                        (has_asked_all, is_worth_waiting) = (false, true);
                        break;
                    }
                }
            }
        }
        Fetched {
            clusters,
            has_asked_all,
            is_worth_waiting,
        }
    }

    /// Looks for clusters with these checksums in all sealed layers. Hosts may have merged them differently.
    pub async fn read_clusters(&self, mut request: ReadClustersRequest) -> Result<ReadClustersResponse, DisksError> {
        let vm = parse_id(&request.vm)?;
        if request.checksums.len() > CLUSTERS_PER_REQUEST {
            return Err(invalid_message());
        }
        // A resync to this host has the lock, and its sender may be the caller. Nothing is merged meanwhile.
        let state = self.with_view(|view| Some(ReplicaSet::for_vm(view, vm)?.replica(self.host)?.state));
        let _lock = match state {
            Some(ReplicaState::Syncing) => None,
            _ => Some(self.context.vm_locks.lock(vm).await),
        };
        let (paths, disk) = self.find_disk(vm, &request.disk).await?;
        let sealed = SealedLayers::new(self, vm, &paths, &disk).await?;
        let mut clusters = BTreeMap::new();
        let tags = match sealed.tags().await {
            Err(error) if error.is_caused_by_files() => Vec::new(),
            tags => tags?,
        };
        for tag in tags {
            if request.checksums.is_empty() || !sealed.can_open(&tag).await? {
                continue;
            }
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
