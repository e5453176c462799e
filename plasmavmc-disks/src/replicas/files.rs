//! The files of this host's replica of a VM's disks, and the storage daemons that write them for the primary.
//!
//! ```text
//!   <pool>/<volume>.<vm id>        the same names as on the VM's host
//!   <pool>/.copy.<vm id>/id        in one of the pools: which copy of which host these files are
//!   <pool>/.copy.<vm id>/keys.psk  the key of the current export
//!   <pool>/.copy.<vm id>/switch    the tag of the resync whose files are replacing the volumes
//!   <pool>/.copy.<vm id>/discard   what was `id`, while the volumes are being deleted to make room
//! ```
//! Must never: touch files that another host uses under the same path.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plasmavmc_core::replicas::record;
use plasmavmc_core::view::ClusterView;
use plasmavmc_kvm::argv::VmResources;
use plasmavmc_kvm::images::layers;
use plasmavmc_kvm::pool_fs::{self, if_exists};
use plasmavmc_kvm::replicas::ReplicaName;
use plasmavmc_kvm::storage_daemon;
use plasmavmc_kvm::storage_daemon::{ReplicaExport, ReplicaExportParams, ReplicaListener, StallWatch};
use plasmavmc_proto::node::{OpenReplicaResponse, ReportStallRequest};
use plasmavmc_store::peers::NodeRpcClient;
use plasmavmc_types::{Disk, DiskFormat, FileKind, HostId, PoolName, ReplicaEpoch, VmId, VmSpec, Volume, is_tag};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{ExportRequest, KeeperDeps, KeeperError, run_blocking};
use crate::context::StorageError;
use crate::firmware::FirmwareFiles;
use crate::layers::{DisksError, VmPaths};
use crate::pools::identity::{PoolError, replace_synced};
use crate::pools::{remove_vm_files_in, replica_meta_dir};

const ID_FILE: &str = "id";
/// The ID for files that are not a complete replica of this host. No replica has it.
pub(super) const FOREIGN_ID: ReplicaEpoch = ReplicaEpoch::from_raw(0);
const SWITCH_FILE: &str = "switch";
const DISCARD_FILE: &str = "discard";
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ReplicaIdFile {
    host: HostId,
    copy: ReplicaEpoch,
    /// Tells a disk that was added to the VM from one whose file is lost. `None`: all disks.
    volumes: Option<BTreeSet<Volume>>,
    /// See [`record::expendable_volumes`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    expendable: BTreeSet<Volume>,
}

/// Where the replica is, or would be.
#[derive(Debug, Clone)]
pub(super) struct ReplicaFiles {
    pub deps: Arc<KeeperDeps>,
    pub vm: VmId,
    pub spec: VmSpec,
    pub placed: VmResources,
    paths: Vec<PathBuf>,
    pub firmware: FirmwareFiles,
    /// The pool of `notes`.
    pool: PoolName,
    meta_dir: PathBuf,
}

impl ReplicaFiles {
    /// Fails unless all pools of the VM are mounted.
    pub async fn find(deps: &Arc<KeeperDeps>, vm: VmId, spec: VmSpec) -> Result<Self, KeeperError> {
        deps.context.check_responsive(&spec).await?;
        let deps = Arc::clone(deps);
        run_blocking(move || {
            let pools = deps.context.pools();
            pools.check_mounted(&spec)?;
            let own = spec.own_pools();
            if let Some((shared, _)) = pools.shared().find(|(pool, _)| own.contains(pool)) {
                return Err(KeeperError::SamePool(shared.clone()));
            }
            let volumes = spec.own_volumes();
            let path = |volume: &Volume| Ok(pools.mounted_dir(&volume.pool)?.join(volume.file_name(vm)));
            let pool = own.first().ok_or_else(|| io::Error::other("the VM has no disk"))?;
            Ok(Self {
                firmware: deps.disks.firmware_files(vm, &spec)?,
                paths: volumes.iter().map(path).collect::<Result<_, PoolError>>()?,
                placed: VmResources {
                    images: pools.resolve_paths(vm, &spec, &volumes),
                    ..VmResources::default()
                },
                meta_dir: replica_meta_dir(pools, vm, &spec).ok_or(io::Error::from(io::ErrorKind::NotFound))?,
                pool: pool.clone(),
                vm,
                spec,
                deps,
            })
        })
        .await
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, KeeperError> + Send + 'static,
    ) -> Result<T, KeeperError> {
        let files = self.clone();
        run_blocking(move || work(&files)).await
    }

    /// The ID of the replica whose files are present. `others` are the other hosts that have a replica.
    pub async fn read_id(&self, others: Vec<HostId>) -> Result<Option<ReplicaEpoch>, KeeperError> {
        self.run_blocking(move |files| {
            files.finish_discard()?;
            let found = files.paths.iter().map(|path| path.try_exists());
            let found = found.collect::<io::Result<Vec<bool>>>()?;
            let identity = files.read_id_file()?;
            let listed = identity.as_ref().and_then(|identity| identity.volumes.as_ref());
            let is_whole = files
                .spec
                .own_volumes()
                .iter()
                .zip(&found)
                .all(|(volume, exists)| *exists || listed.is_some_and(|listed| !listed.contains(volume)));
            match identity {
                Some(identity) if others.contains(&identity.host) => Err(KeeperError::SamePool(files.pool.clone())),
                Some(identity) if identity.host == files.deps.host && is_whole && found.contains(&true) => {
                    files.finish_switch()?;
                    Ok(Some(identity.copy))
                }
                _ => Ok(found.contains(&true).then_some(FOREIGN_ID)),
            }
        })
        .await
    }

    /// Says which file is gone, if the replica with this id lacks its id file, or a file that one of these volumes needs.
    pub async fn find_lost_file(
        &self,
        id: ReplicaEpoch,
        expected: BTreeSet<Volume>,
    ) -> Result<Option<String>, KeeperError> {
        self.run_blocking(move |files| {
            let lost = match files.read_id_file()? {
                // The keeper decides about the files of another replica, as in a pool that was restored.
                Some(identity) if identity.host != files.deps.host || identity.copy != id => None,
                Some(identity) => {
                    let listed = identity.volumes.as_ref().unwrap_or(&expected);
                    files.find_lost_disk(&(listed & &expected))?
                }
                None => Some(files.confirm_lost_id()?),
            };
            // A pool may have been unmounted meanwhile.
            files.deps.context.pools().check_mounted(&files.spec)?;
            Ok(lost)
        })
        .await
    }

    fn find_lost_disk(&self, volumes: &BTreeSet<Volume>) -> Result<Option<String>, KeeperError> {
        for disk in &self.spec.disks {
            let Some(volume) = disk.own_volume().filter(|volume| volumes.contains(volume)) else {
                continue;
            };
            let pool = self.deps.context.pools().mounted_dir(&volume.pool)?;
            let path = pool.join(volume.file_name(self.vm));
            let found = if disk.format == DiskFormat::Qcow2 {
                layers::read_chain(&path).map(drop)
            } else {
                path.symlink_metadata().map(drop)
            };
            // Any other error is left to the scrub, and must not hide the loss of the next disk.
            if let Err(error) = found
                && error.kind() == io::ErrorKind::NotFound
            {
                return Ok(Some(format!("a file of disk {} is gone ({error})", disk.name)));
            }
        }
        Ok(None)
    }

    /// The id may be in any local pool, so this fails unless all of them can be read.
    fn confirm_lost_id(&self) -> Result<String, KeeperError> {
        let pools = self.deps.context.pools();
        for (pool, _) in pools.locations().filter(|(pool, _)| !pools.is_shared(pool)) {
            let directory = pools.mounted_dir(&pool)?;
            directory.join(FileKind::ReplicaMeta.name(self.vm, "")).try_exists()?;
        }
        Ok(format!("{} is gone or damaged", self.meta_dir.join(ID_FILE).display()))
    }

    fn read_id_file(&self) -> Result<Option<ReplicaIdFile>, KeeperError> {
        self.read_id_from(ID_FILE)
    }

    fn read_id_from(&self, name: &str) -> Result<Option<ReplicaIdFile>, KeeperError> {
        let bytes = if_exists(pool_fs::read(self.meta_dir.join(name)))?;
        Ok(bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()))
    }

    /// Creates the disks that were added to the VM. They are empty on the primary, too, while this replica is in sync.
    pub async fn follow_disk_changes(&self) -> Result<(), KeeperError> {
        let Some(id) = self.id_with_other_disks().await? else {
            return Ok(());
        };
        let context = &self.deps.context;
        for disk in Vec::from_iter(self.spec.writable_disks()) {
            let (path, _) = self
                .placed
                .resolve_image("disk", &disk.location)
                .map_err(DisksError::from)?;
            if !tokio::fs::try_exists(path).await? {
                context.ensure_images(&self.spec).await?;
                storage_daemon::create(&context.qemu_img, disk, &self.placed)
                    .await
                    .map_err(StorageError::from)?;
            }
        }
        self.write_id(id).await
    }

    async fn id_with_other_disks(&self) -> Result<Option<ReplicaEpoch>, KeeperError> {
        let identity = self.run_blocking(Self::read_id_file).await?;
        Ok(identity
            .filter(|it| it.host == self.deps.host && *it != self.next_id_file(it.copy, Some(it)))
            .map(|it| it.copy))
    }

    fn next_id_file(&self, copy: ReplicaEpoch, old: Option<&ReplicaIdFile>) -> ReplicaIdFile {
        let host = self.deps.host;
        let primary = self.deps.cache.read(|view| view.vms.get(&self.vm)?.host());
        let had = old
            .iter()
            .flat_map(|old| old.volumes.iter().flatten().chain(&old.expendable));
        let volumes = self.spec.own_volumes();
        ReplicaIdFile {
            host,
            copy,
            expendable: record::expendable_volumes(primary == Some(host), &had.cloned().collect(), &volumes),
            volumes: Some(volumes),
        }
    }

    /// The files of this host that were removed from the VM and not deleted, by the description of their volume.
    pub async fn detached_files(&self) -> Result<BTreeMap<String, PathBuf>, KeeperError> {
        self.run_blocking(|files| {
            let volumes = files.deps.cache.read(|view| record::detached_volumes(view, files.vm));
            let pools = files.deps.context.pools();
            let find = |volume: Volume| {
                let path = pools.mounted_dir(&volume.pool).ok()?.join(volume.file_name(files.vm));
                let is_local = !pools.is_shared(&volume.pool);
                (is_local && path.exists()).then(|| (volume.to_string(), path))
            };
            Ok(volumes.into_iter().filter_map(find).collect())
        })
        .await
    }

    /// Removes this host's expendable copies of detached volumes that the primary has. They may lack the last writes.
    pub async fn remove_detached(&self, on_primary: &[String]) -> Result<(), KeeperError> {
        let identity = self.run_blocking(Self::read_id_file).await?;
        let expendable = Vec::from_iter(identity.iter().flat_map(|it| &it.expendable).map(ToString::to_string));
        let mut stale = self.detached_files().await?;
        stale.retain(|volume, _| on_primary.contains(volume) && expendable.contains(volume));
        if !stale.is_empty() {
            storage_daemon::close_replicas(|file| stale.values().any(|path| path == file)).await?;
        }
        run_blocking(move || {
            Ok(stale
                .values()
                .try_for_each(|path| layers::remove_if_exists(path).and_then(|()| layers::remove_all(path)))?)
        })
        .await
    }

    /// Records that the present files belong to this replica.
    pub async fn write_id(&self, replica_id: ReplicaEpoch) -> Result<(), KeeperError> {
        self.run_blocking(move |files| {
            pool_fs::create_dir_all(&files.meta_dir, 0o777)?;
            layers::remove_if_exists(&files.meta_dir.join(DISCARD_FILE))?;
            let identity = files.next_id_file(replica_id, files.read_id_file()?.as_ref());
            let identity = serde_json::to_vec(&identity).map_err(io::Error::from)?;
            replace_synced(&files.meta_dir.join(ID_FILE), &identity)?;
            files.sync_directories()
        })
        .await
    }

    fn sync_directories(&self) -> Result<(), KeeperError> {
        for pool in self.spec.own_pools() {
            pool_fs::open(self.deps.context.pools().mounted_dir(&pool)?)?.sync_all()?;
        }
        Ok(())
    }

    /// From now on, the files are the VM's only disks. Their checksums stay.
    pub async fn end_replication(&self) -> Result<(), KeeperError> {
        self.run_blocking(|files| Ok(layers::remove_if_exists(&files.meta_dir.join(ID_FILE))?))
            .await
    }

    /// From now on, the files are not a replica.
    pub async fn remove_id(&self) -> Result<(), KeeperError> {
        self.run_blocking(|files| Ok(if_exists(pool_fs::remove_dir_all(&files.meta_dir)).map(drop)?))
            .await
    }

    /// Creates the empty files of a replica. The VM's images are fetched first: at a failover, the host that has them
    /// may be dead.
    pub async fn create(&self, replica_id: ReplicaEpoch, request: &ExportRequest) -> Result<(), KeeperError> {
        self.deps.context.fetch_images(&self.spec).await?;
        if let Err(error) = self.create_files(request).await {
            // Otherwise the empty files would be put aside at each try. The firmware state may be the last copy.
            let _lock = self.deps.context.vm_locks.lock(self.vm).await;
            self.delete_disks().await?;
            self.remove_id().await?;
            return Err(error);
        }
        self.write_id(replica_id).await
    }

    async fn create_files(&self, request: &ExportRequest) -> Result<(), KeeperError> {
        let (context, disks) = (&self.deps.context, request.disks(&self.spec));
        let _lock = context.vm_locks.lock(self.vm).await;
        // A crash may have left some.
        self.run_blocking(|files| Ok(files.paths.iter().try_for_each(|path| layers::remove_all(path))?))
            .await?;
        for disk in &disks {
            let created = storage_daemon::create(&context.qemu_img, disk, &self.placed).await;
            created.map_err(StorageError::from)?;
        }
        Ok(())
    }

    /// Replaces all volumes by the files of the resync with this tag. After a crash, [`Self::read_id`] finishes that.
    pub async fn switch_to(&self, tag: &str) -> Result<(), KeeperError> {
        let tag = tag.to_owned();
        self.run_blocking(move |files| {
            files.sync_directories()?;
            replace_synced(&files.meta_dir.join(SWITCH_FILE), tag.as_bytes())?;
            files.finish_switch()
        })
        .await
    }

    fn finish_switch(&self) -> Result<(), KeeperError> {
        let marker = self.meta_dir.join(SWITCH_FILE);
        let Some(tag) = if_exists(pool_fs::read_to_string(&marker))? else {
            return Ok(());
        };
        for volume in self.paths.iter().filter(|_| is_tag(&tag)) {
            let overlay = FileKind::Sync.path(volume, &tag);
            if_exists(pool_fs::rename(overlay, volume))?;
        }
        self.sync_directories()?;
        Ok(layers::remove_if_exists(&marker)?)
    }

    /// Removes the overlays of resyncs that were interrupted.
    pub async fn remove_overlays(&self) -> Result<(), KeeperError> {
        self.run_blocking(|files| {
            files.finish_switch()?;
            Ok(files
                .paths
                .iter()
                .try_for_each(|path| layers::remove_siblings(path, &[FileKind::Sync]))?)
        })
        .await
    }

    pub async fn move_aside(&self) -> Result<(), KeeperError> {
        let _lock = self.deps.context.vm_locks.lock(self.vm).await;
        for path in self.paths.iter().chain(self.detached_files().await?.values()) {
            if tokio::fs::try_exists(path).await? {
                let aside = storage_daemon::move_aside(path).await?;
                tracing::warn!(file = %aside.display(), "moved a disk aside: it might contain data that the VM no longer has");
            }
        }
        self.firmware.run_io(FirmwareFiles::move_aside).await?;
        let unfinished = [FileKind::Part, FileKind::Sync];
        self.run_blocking(move |files| {
            Ok(files
                .paths
                .iter()
                .try_for_each(|path| layers::remove_siblings(path, &unfinished))?)
        })
        .await?;
        self.remove_id().await
    }

    pub async fn delete(&self) -> Result<(), KeeperError> {
        let _lock = self.deps.context.vm_locks.lock(self.vm).await;
        self.run_blocking(|files| Ok(files.firmware.remove()?)).await?;
        self.delete_disks().await?;
        self.remove_id().await
    }

    /// Durably deletes all files of a deleted VM in its pools, also those that an interrupted deletion has left.
    pub async fn delete_remains(&self) -> Result<(), KeeperError> {
        let _lock = self.deps.context.vm_locks.lock(self.vm).await;
        self.run_blocking(|files| {
            for pool in files.spec.own_pools() {
                remove_vm_files_in(&files.deps.context.pools().mounted_dir(&pool)?, files.vm)?;
            }
            Ok(())
        })
        .await
    }

    /// Deletes the volumes and their layers. The caller holds the VM's lock.
    pub async fn delete_disks(&self) -> Result<(), KeeperError> {
        self.run_blocking(Self::remove_volumes).await
    }

    fn remove_volumes(&self) -> Result<(), KeeperError> {
        for path in &self.paths {
            layers::remove_if_exists(path)?;
        }
        self.paths.iter().try_for_each(|path| layers::remove_all(path))?;
        self.sync_directories()
    }

    /// Deletes the disks of a replica whose data a commit has given up. After a crash, [`Self::read_id`] finishes that.
    /// The caller holds the VM's lock.
    pub async fn discard(&self) -> Result<(), KeeperError> {
        self.run_blocking(|files| {
            // Unlike a new file, a rename needs no free block.
            layers::rename_durably(&files.meta_dir.join(ID_FILE), &files.meta_dir.join(DISCARD_FILE))?;
            files.finish_discard()
        })
        .await
    }

    fn finish_discard(&self) -> Result<(), KeeperError> {
        let discarded = self.read_id_from(DISCARD_FILE)?;
        if discarded.is_some_and(|identity| identity.host == self.deps.host) && self.read_id_file()?.is_none() {
            self.remove_volumes()?;
            if_exists(pool_fs::remove_dir_all(&self.meta_dir))?;
        }
        Ok(())
    }

    /// Fails if a pool would be nearly full after its disks have grown by so many bytes.
    pub async fn check_space(&self, by_disk: &BTreeMap<String, u64>) -> Result<(), KeeperError> {
        for pool in self.spec.own_pools() {
            let disks = self
                .spec
                .disks
                .iter()
                .filter(|disk| disk.own_volume().is_some_and(|volume| volume.pool == pool));
            let bytes = disks
                .filter_map(|disk| by_disk.get(disk.name.as_str()).copied())
                .fold(0, u64::saturating_add);
            self.deps.disks.check_space(&[pool].into(), bytes).await?;
        }
        Ok(())
    }

    /// Exports a replica that is in sync.
    pub async fn open_export(
        &self,
        request: &ExportRequest,
        name: &ReplicaName,
    ) -> Result<OpenReplicaResponse, KeeperError> {
        let _lock = self.deps.context.vm_locks.lock(self.vm).await;
        // Its QEMU may be writing to these files again.
        if request.responses.is_closed() {
            return Err(KeeperError::Peer("the caller has gone".to_owned()));
        }
        self.remove_detached(&request.detached_volumes).await?;
        let (paths, mut disks) = (VmPaths(self.placed.clone()), Vec::new());
        for disk in request.disks(&self.spec) {
            if !request.empty_disks.contains(&disk.name.to_string()) || paths.is_empty(&disk).await? {
                self.check_space(&BTreeMap::new()).await?;
                storage_daemon::grow(&self.deps.context.qemu_img, &disk, &self.placed).await?;
                disks.push(disk);
            }
        }
        self.export(request, name, &self.placed, &disks).await
    }

    /// Starts the storage daemons for these disks. The caller holds the VM's lock.
    pub async fn export(
        &self,
        request: &ExportRequest,
        name: &ReplicaName,
        placed: &VmResources,
        disks: &[Disk],
    ) -> Result<OpenReplicaResponse, KeeperError> {
        if !request.is_disk_change {
            let key = request.key;
            self.run_blocking(move |files| Ok(key.write(&files.meta_dir)?)).await?;
        }
        let listener = ReplicaListener {
            address: self.listen_address().await?,
            ports: self.deps.context.replica_ports.clone(),
            admitted: request.primary_addresses.clone(),
        };
        let mut response = OpenReplicaResponse::default();
        for disk in disks {
            let address = storage_daemon::export_replica(ReplicaExportParams {
                disk,
                placed,
                name,
                listener: &listener,
                keys: &self.meta_dir,
            })
            .await?;
            response.addresses.insert(disk.name.to_string(), address.to_string());
        }
        Ok(response)
    }

    /// Where other hosts write to replicas on this one.
    async fn listen_address(&self) -> Result<IpAddr, KeeperError> {
        if let Some(address) = self.deps.context.storage_address {
            return Ok(address);
        }
        let own = self.deps.disks.host_address(self.deps.host)?;
        let found = tokio::net::lookup_host(own.as_str()).await?.next();
        Ok(found.ok_or(io::Error::from(io::ErrorKind::AddrNotAvailable))?.ip())
    }
}

/// Retries until the files are as a QEMU that has become the primary needs them.
pub(super) async fn take_over(deps: Arc<KeeperDeps>, vm: VmId, spec: Arc<VmSpec>) {
    let attempt = || async {
        let files = ReplicaFiles::find(&deps, vm, spec.as_ref().clone()).await?;
        // A live migration has brought a newer state.
        files
            .run_blocking(|files| Ok(files.firmware.discard_received()?))
            .await?;
        match files.id_with_other_disks().await? {
            Some(id) => files.write_id(id).await,
            None => Ok(()),
        }
    };
    // The host reports a pool that fails.
    while attempt().await.is_err() {
        sleep(Duration::from_secs(1)).await;
    }
}

/// The VM and the export epoch of each storage daemon that has a replica in this host's pools open.
pub(super) async fn list_open_exports(parts: &KeeperDeps) -> Result<Vec<(VmId, ReplicaEpoch)>, KeeperError> {
    let opened = run_blocking(|| Ok(storage_daemon::list_exports()?)).await?;
    let ours = opened.into_iter().filter_map(|opened| {
        let vm = vm_of_file(parts, &opened.path)?;
        let number = ReplicaName::parse_export_number(&opened.export).unwrap_or_default();
        Some((vm, ReplicaEpoch::from_raw(number)))
    });
    Ok(ours.collect())
}

/// Runs until it is dropped. See [`StallWatch`].
pub(super) async fn watch_for_stalls(parts: Arc<KeeperDeps>) {
    let mut watch = StallWatch::default();
    let has_replica = |view: &ClusterView| {
        let mut all = view.vms.values();
        all.any(|vm| vm.replica_hosts().any(|host| host == parts.host) && vm.host() != Some(parts.host))
    };
    loop {
        sleep(watch.pause()).await;
        if !parts.cache.read(has_replica) {
            continue;
        }
        let deps = Arc::clone(&parts);
        let looked = run_blocking(move || {
            let is_ours = |file: &Path| deps.context.pools().pool_of_file(file).is_some();
            Ok((watch.stop_stalled_daemons(is_ours)?, watch))
        });
        let stalled;
        (stalled, watch) = looked.await.unwrap_or_else(|error| {
            tracing::warn!(%error, "detection of a stalled replica disk will be delayed");
            Default::default()
        });
        join_all(stalled.iter().map(|opened| report_stall(&parts, opened))).await;
    }
}

/// If this fails, the VM's host notices that the daemon is stopped, two seconds later.
async fn report_stall(deps: &KeeperDeps, opened: &ReplicaExport) -> Option<()> {
    let vm = vm_of_file(deps, &opened.path)?;
    let primary = deps.cache.read(|view| view.vms.get(&vm)?.host())?;
    let request = ReportStallRequest {
        vm: vm.to_string(),
        host: deps.host.to_string(),
        export: ReplicaName::parse_export_number(&opened.export)?,
    };
    let report = |mut client: NodeRpcClient| async move { client.report_stall(request).await };
    let reported = timeout(REPORT_TIMEOUT, deps.disks.call_host(primary, report));
    reported.await.ok()?.ok().map(drop)
}

/// Stops the storage daemons of these VMs, and waits until nothing writes to their files.
pub(super) async fn stop_storage_daemons(
    parts: &KeeperDeps,
    is_selected: impl Fn(VmId) -> bool,
) -> Result<(), KeeperError> {
    Ok(storage_daemon::close_replicas(|path| vm_of_file(parts, path).is_some_and(&is_selected)).await?)
}

fn vm_of_file(deps: &KeeperDeps, path: &Path) -> Option<VmId> {
    let pool = &deps.context.pools().pool_of_file(path)?;
    Volume::from_file_name(pool, path.file_name()?.to_str()?).map(|(_, vm)| vm)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A replica whose id cannot be read is moved aside.
    #[test]
    fn the_id_of_a_replica_of_feature_level_1_is_read() {
        let frozen =
            r#"{"host":"00000000-0000-0000-0000-000000000007","copy":12,"volumes":[{"pool":"ssd","volume":"root"}]}"#;
        let file: ReplicaIdFile = serde_json::from_str(frozen).unwrap();
        assert_eq!(serde_json::to_string(&file).unwrap(), frozen);
    }
}
