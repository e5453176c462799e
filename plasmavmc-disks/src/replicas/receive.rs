//! The receiving side of a resync. It builds the new state beside the old one, and then switches all disks at once.
//!
//! Must never: change what a guest would read from the old files before that switch, unless a commit has given them up;
//! give a layer its name before all of it is flushed; build on a layer that is known to be damaged.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::content::checksums::ChecksumTable;
use crate::content::delta::DeltaWriter;
use plasmavmc_core::disks::compare::LOST;
use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::snapshots::{self, scrub};
use plasmavmc_kvm::argv::{VmResources, VolumeLayer};
use plasmavmc_kvm::images::layers;
use plasmavmc_kvm::layers::blocking_io;
use plasmavmc_kvm::pool_fs;
use plasmavmc_kvm::replicas::ReplicaName;
use plasmavmc_kvm::storage_daemon;
use plasmavmc_proto::node::sync_replica_request::Step;
use plasmavmc_proto::node::{LayerExtent, LayerHeader, OpenReplicaResponse, SealList, SyncReplicaRequest};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::{Disk, DiskFormat, FileKind, HostId, OperationId};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::discard::discard_if_due;
use super::files::ReplicaFiles;
use super::{ExportRequest, KeeperError, KeeperShared};
use crate::layers::checksums::SealedLayers;
use crate::layers::peer::{invalid_message, parse_id};
use crate::layers::{DiskManager, DisksError, VmPaths, discard_part_on_error, layered_disks, new_seal_id, seal_chain};

const NO_SPACE_REMEDY: &str = ". Free some space there. The replica's old data is discarded automatically if that is safe and \
     enough: at once, or after 10 minutes if deleting snapshots of the VM may make room";
/// A crash loses what has arrived in this time.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct LayerReceiver {
    files: ReplicaFiles,
    manager: DiskManager,
    paths: VmPaths,
    request: ExportRequest,
    name: ReplicaName,
    primary: HostId,
    /// Names the files that replace the volumes.
    tag: String,
    is_exported: bool,
    layer: Option<PartialLayer>,
    /// When a scrub has found damage. No layer from before that is used.
    rebuild: Option<u64>,
    /// The layers that have arrived, also in earlier attempts of this rebuild.
    received: BTreeSet<PathBuf>,
    received_bytes: u64,
    /// The bytes of each disk for which there was no space.
    missing: BTreeMap<String, u64>,
}

/// A layer that is being received. The tag of its file consists of `key` and `saved`, so one rename records progress.
struct PartialLayer {
    writer: DeltaWriter,
    volume: PathBuf,
    destination: PathBuf,
    /// `None`: it is a raw disk.
    table: Option<ChecksumTable>,
    /// A digest of the sender and the header.
    key: String,
    /// Everything below this offset is flushed.
    saved: u64,
    saved_at: Instant,
}

impl PartialLayer {
    fn path(&self) -> PathBuf {
        layers::part_path(&self.volume, &self.key, self.saved)
    }

    async fn flush_and_rename(&mut self, to: PathBuf) -> std::io::Result<()> {
        let from = self.path();
        discard_part_on_error(&from, self.writer.flush().await).await?;
        blocking_io(move || layers::rename_durably(&from, &to)).await
    }
}

impl LayerReceiver {
    pub fn new(files: ReplicaFiles, request: ExportRequest, name: ReplicaName, primary: HostId) -> Self {
        Self {
            manager: files.deps.disks.clone(),
            paths: VmPaths(files.placed.clone()),
            files,
            request,
            name,
            primary,
            tag: snapshots::tag(new_seal_id()),
            is_exported: false,
            layer: None,
            rebuild: None,
            received: BTreeSet::new(),
            received_bytes: 0,
            missing: BTreeMap::new(),
        }
    }

    /// Serves the primary until it disconnects. The keeper cancels a resync that the record no longer has.
    pub async fn run(
        mut self,
        mut requests: Streaming<SyncReplicaRequest>,
        shared: Arc<KeeperShared>,
        cancel: CancellationToken,
    ) {
        let _lock = self.manager.context.vm_locks.lock(self.files.vm).await;
        let mut outcome = self.list_seals().await.map(Some);
        while let Ok(response) = outcome {
            if let Some(response) = response {
                // The primary waits for each response, so the queue has room.
                let _ = self.request.responses.try_send(Ok(response));
            }
            outcome = match cancel.run_until_cancelled(requests.message()).await {
                Some(Ok(Some(SyncReplicaRequest { step: Some(step) }))) => self.execute(step).await,
                _ => Err(KeeperError::Peer("the resync was interrupted".to_owned())),
            };
        }
        // A full pool causes errors of many kinds. After an export, the next attempt fails before it gets that far.
        let may_discard = !self.is_exported && !matches!(outcome, Err(KeeperError::Peer(_)));
        if !may_discard {
            *shared.discard_due_since.lock() = None;
        }
        if let Err(error) = outcome {
            let is_full = matches!(error, KeeperError::Disks(DisksError::NoSpace(..)));
            let message = error_chain(&error) + if is_full { NO_SPACE_REMEDY } else { "" };
            let _ = self
                .request
                .responses
                .try_send(Err(Status::failed_precondition(message)));
        }
        if let Some(layer) = self.layer.take() {
            layer.writer.close().await;
        }
        if may_discard && let Err(error) = discard_if_due(&self.files, &shared, &self.request, &self.missing).await {
            // The primary reports the failed resync, and tries again.
            tracing::warn!(vm = %self.files.vm, error = %error_chain(&error), "failed to make room for a resync");
        }
    }

    async fn execute(&mut self, step: Step) -> Result<Option<OpenReplicaResponse>, KeeperError> {
        let mut response = OpenReplicaResponse::default();
        match step {
            Step::Open(_) => return Err(invalid_message().into()),
            Step::CheckSpace(bytes) => {
                self.missing = bytes.by_disk;
                self.files.check_space(&self.missing).await?;
                self.missing.clear();
            }
            Step::BeginLayer(header) => response.resume_offset = self.begin_layer(&header).await?,
            Step::Extent(extent) => return self.write(&extent).await.map(|()| None),
            Step::EndLayer(_) => {
                let mut layer = self.layer.take().ok_or_else(invalid_message)?;
                layer.flush_and_rename(layer.destination.clone()).await?;
                layer.writer.close().await;
                if let (Some(table), Some(rebuild)) = (layer.table, self.rebuild) {
                    table.run_io(move |table| table.mark_rebuilt(rebuild)).await?;
                }
                self.received.insert(layer.destination);
            }
            Step::ExportOverlays(seal) => {
                self.is_exported = true;
                let placed = self.create_overlays(parse_id(&seal)?).await?;
                let disks = self.request.disks(&self.files.spec);
                response = self.files.export(&self.request, &self.name, &placed, &disks).await?;
            }
            Step::Activate(seal) => self.activate(parse_id(&seal)?).await?,
        }
        Ok(Some(response))
    }

    /// The seals that the resync can build on. Also removes what earlier attempts have left, unless it can be used.
    async fn list_seals(&mut self) -> Result<OpenReplicaResponse, KeeperError> {
        self.manager.sync_cache().await?;
        self.files.remove_overlays().await?;
        let (vm, host) = (self.files.vm, self.manager.host);
        let trusted = self.manager.trusted_seals(vm);
        self.rebuild = self.manager.with_view(|view| {
            let set = ReplicaSet::for_vm(view, vm).filter(|set| scrub::needs_rebuild(set, host))?;
            Some(set.scrub_report(host)?.finished_at_ms)
        });
        let mut response = OpenReplicaResponse::default();
        for disk in layered_disks(&self.files.spec) {
            self.paths.remove_unused(disk, &trusted).await?;
            let tree = self.paths.tree(disk).await?;
            let sealed = SealedLayers::new(&self.manager, vm, &self.paths, disk).await?;
            let (mut ids, mut rebuilt) = (Vec::new(), BTreeSet::<String>::new());
            if let Some(rebuild) = self.rebuild {
                let volume = self.paths.volume(disk).map_err(DisksError::from)?;
                for tag in tree.sealed_tags() {
                    let is_on_rebuilt = tree.chain(tag).get(1).is_none_or(|below| rebuilt.contains(*below));
                    let table = sealed.table(tag);
                    if is_on_rebuilt && table.run_io(move |table| table.is_rebuilt(rebuild)).await? {
                        rebuilt.insert(tag.to_owned());
                        self.received.insert(FileKind::Layer.path(&volume, tag));
                    }
                }
            }
            for seal in tree.seals(&trusted) {
                if let Some(tag) = tree.find(&trusted, seal)
                    && (self.rebuild.is_none() || rebuilt.contains(tag))
                    && sealed.can_open(tag).await?
                {
                    ids.push(seal.to_string());
                }
            }
            response.seals.insert(disk.name.to_string(), SealList { ids });
        }
        Ok(response)
    }

    /// Removes the old layers that the received ones replace. A snapshot that the primary lacks stays.
    async fn remove_replaced_layers(&self) -> Result<(), DisksError> {
        self.manager.sync_cache().await?;
        for disk in layered_disks(&self.files.spec) {
            let volume = self.paths.volume(disk)?;
            let is_new = |tag: &str| self.received.contains(&FileKind::Layer.path(&volume, tag));
            let mut trusted = self.manager.trusted_seals(self.files.vm);
            trusted.tags.retain(|tag, seal| {
                let is_replaced =
                    is_new(&snapshots::tag(*seal)) || self.rebuild.is_some() && !trusted.snapshots.contains(seal);
                is_new(tag) || !is_replaced
            });
            self.paths.remove_unused(disk, &trusted).await?;
        }
        let (vm, host, mut lost) = (self.files.vm, self.manager.host, BTreeMap::new());
        for disk in layered_disks(&self.files.spec) {
            let sealed = SealedLayers::new(&self.manager, vm, &self.paths, disk).await?;
            lost.insert(disk.name.clone(), sealed.received_damage_bytes().await?);
        }
        lost.retain(|_, bytes| *bytes > 0);
        if !lost.is_empty() {
            self.manager
                .commit_change(|view| Ok(scrub::record_lost(view, vm, host, &lost, wall_ms())))
                .await?;
        } else if self.rebuild.is_some() {
            self.manager
                .commit_change(|view| Ok(scrub::record_rebuild(view, vm, host, self.received_bytes)))
                .await?;
        }
        Ok(())
    }

    /// Returns the offset from which extents are needed.
    async fn begin_layer(&mut self, header: &LayerHeader) -> Result<u64, DisksError> {
        let disk = self
            .files
            .spec
            .writable_disks()
            .find(|disk| disk.name.as_str() == header.disk);
        let disk = &Disk {
            size_mb: header.size_bytes.div_ceil(1 << 20),
            ..disk.ok_or_else(invalid_message)?.clone()
        };
        let volume = self.paths.volume(disk)?;
        let destination = match &header.seal {
            Some(seal) => FileKind::Layer.path(&volume, snapshots::tag(parse_id(seal)?)),
            None => FileKind::Sync.path(&volume, &self.tag),
        };
        let base = match &header.base {
            Some(base) => Some(
                self.manager
                    .find_seal(self.files.vm, &self.paths, disk, parse_id(base)?)
                    .await?
                    .path,
            ),
            None => None,
        };
        let key =
            blake3::hash(format!("{} {destination:?} {base:?}", self.primary).as_bytes()).to_hex()[..16].to_owned();
        let saved = self.paths.resume_part(disk, &key).await?;
        let part = layers::part_path(&volume, &key, saved);
        let sealed = SealedLayers::new(&self.manager, self.files.vm, &self.paths, disk).await?;
        let table = FileKind::Layer.id_in(&destination).map(|tag| sealed.table(tag));
        if saved == 0 {
            if let Some(table) = &table {
                // An earlier layer with this tag may have had other clusters.
                table.run_io(ChecksumTable::remove).await?;
            }
            let qemu_img = &self.manager.context.qemu_img;
            match base {
                Some(base) => qemu_img.create_overlay(&part, &base, header.size_bytes).await?,
                None => {
                    storage_daemon::create(
                        qemu_img,
                        disk,
                        &self.paths.0.with_image_files(&disk.location, &part, &[]),
                    )
                    .await?
                }
            }
        }
        let opened = async {
            Ok::<_, DisksError>(DeltaWriter::open(disk, &self.with_top_file(disk, part.clone()).await?).await?)
        };
        let writer = opened.await;
        if writer.is_err() {
            // A damaged file must not block every later attempt.
            pool_fs::run(part, pool_fs::remove_file).await?;
        }
        self.layer = Some(PartialLayer {
            writer: writer?,
            volume,
            destination,
            table,
            key,
            saved,
            saved_at: Instant::now(),
        });
        Ok(saved)
    }

    /// The files of a disk with another one in place of its volume. Fails if a backing layer is missing.
    async fn with_top_file(&self, disk: &Disk, top: PathBuf) -> Result<VmResources, DisksError> {
        let first = top.clone();
        let chain = match disk.format {
            DiskFormat::Qcow2 => {
                self.paths
                    .run_io(disk, move |volume| layers::read_chain_from(volume, &first))
                    .await?
            }
            DiskFormat::Raw => Vec::new(),
        };
        Ok(self.paths.0.with_image_files(&disk.location, &top, &chain))
    }

    async fn write(&mut self, extent: &LayerExtent) -> Result<(), KeeperError> {
        let layer = self.layer.as_mut().ok_or_else(invalid_message)?;
        let written = layer.writer.write(extent.offset, extent.length, &extent.data).await;
        discard_part_on_error(&layer.path(), written).await?;
        if let Some(table) = layer.table.as_ref().filter(|_| !extent.lost_clusters.is_empty()) {
            let lost = Vec::from_iter(extent.lost_clusters.iter().map(|cluster| (*cluster, LOST)));
            table.run_io(move |table| table.write_durably(&lost)).await?;
        }
        self.received_bytes += extent.data.len() as u64;
        if layer.saved_at.elapsed() >= SAVE_INTERVAL {
            let end = extent.offset.saturating_add(extent.length.into());
            layer
                .flush_and_rename(layers::part_path(&layer.volume, &layer.key, end))
                .await?;
            layer.saved = end;
            layer.saved_at = Instant::now();
            self.files.check_space(&BTreeMap::new()).await?;
        }
        Ok(())
    }

    /// Creates the files that replace the volumes, and returns the disks as they are without their sealed layers.
    async fn create_overlays(&self, seal: OperationId) -> Result<VmResources, DisksError> {
        let qemu_img = &self.manager.context.qemu_img;
        let mut placed = self.paths.0.clone();
        let mut disks = self.request.disks(&self.files.spec);
        // A raw disk has arrived like a layer.
        disks.retain(|disk| disk.format == DiskFormat::Qcow2);
        for disk in &disks {
            let path = FileKind::Sync.path(&self.paths.volume(disk)?, &self.tag);
            let below = FileKind::Layer.path(&self.paths.volume(disk)?, snapshots::tag(seal));
            if self.is_exported {
                qemu_img
                    .create_sector_overlay(&path, &below, disk.size_mb << 20)
                    .await?;
            } else {
                qemu_img.create_overlay(&path, &below, disk.size_mb << 20).await?;
            }
            let overlay = VolumeLayer {
                inode: tokio::fs::metadata(&path).await?.ino(),
                path: path.clone(),
            };
            placed = placed.with_image_files(&disk.location, &path, &[overlay]);
        }
        Ok(placed)
    }

    async fn activate(&self, seal: OperationId) -> Result<(), KeeperError> {
        let ReplicaFiles { vm, spec, .. } = &self.files;
        if !self.is_exported {
            self.create_overlays(seal).await?;
        }
        let mut chains = Vec::new();
        for disk in &self.request.disks(spec) {
            let path = FileKind::Sync.path(&self.paths.volume(disk).map_err(DisksError::from)?, &self.tag);
            let placed = self.with_top_file(disk, path.clone()).await?;
            if self.is_exported {
                let chain = self.manager.replica_chain(*vm, spec, &self.paths, disk).await?;
                let chain = chain.ok_or_else(|| KeeperError::Peer("its storage daemon has exited".to_owned()))?;
                storage_daemon::attach_backing_layers(&chain.qmp, disk, &placed).await?;
                chains.push(chain);
            }
            pool_fs::run(path, |path| pool_fs::open(path)?.sync_all()).await?;
        }
        self.files.switch_to(&self.tag).await?;
        self.files.remove_detached(&self.request.detached_volumes).await?;
        // The tables of an overlay that allocates single sectors are too large for the cache.
        for chain in &chains {
            seal_chain(chain, &self.manager.context.qemu_img, &self.tag).await?;
        }
        Ok(self.remove_replaced_layers().await?)
    }
}
