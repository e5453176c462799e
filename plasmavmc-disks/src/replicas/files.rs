//! The files of this host's replica of a VM's disks, and the storage daemons that write them for the primary.
//!
//! ```text
//!   <pool>/<volume>.<vm id>        the same names as on the VM's host
//!   <pool>/.copy.<vm id>/id        in the first of the pools: which copy of which host these files are
//!   <pool>/.copy.<vm id>/keys.psk  the key of the current export
//! ```
//! Must never: touch files that another host uses under the same path.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::{disk_space, snapshots};
use plasmavmc_kvm::argv::VmResources;
use plasmavmc_kvm::images::layers;
use plasmavmc_kvm::replicas::ReplicaName;
use plasmavmc_proto::node::OpenReplicaResponse;
use plasmavmc_storage::replicas;
use plasmavmc_storage::replicas::{ReplicaExportParams, StallWatch};
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::{HostId, PoolName, ReplicaEpoch, VmId, VmSpec, Volume};
use serde::{Deserialize, Serialize};
use tokio::time::{MissedTickBehavior, interval};

use super::{ExportRequest, KeeperDeps, KeeperError, run_blocking};
use crate::context::StorageError;
use crate::layers::replicate;
use crate::pools::identity::{PoolError, replace_synced};
use crate::pools::replica_meta_name;

const ID_FILE: &str = "id";
/// The ID for files that are not a complete replica of this host. No replica has it.
pub(super) const FOREIGN_ID: ReplicaEpoch = ReplicaEpoch::from_raw(0);
/// A message has 1 MiB of them.
const DIGESTS_PER_MESSAGE: usize = 32 * 1024;

#[derive(Debug, Serialize, Deserialize)]
struct ReplicaIdFile {
    host: HostId,
    copy: ReplicaEpoch,
}

/// Where the replica is, or would be.
#[derive(Debug, Clone)]
pub(super) struct ReplicaFiles {
    deps: Arc<KeeperDeps>,
    vm: VmId,
    spec: VmSpec,
    placed: VmResources,
    paths: Vec<PathBuf>,
    /// Where a QEMU that has run here may have left the VM's UEFI variables.
    uefi_vars: Vec<PathBuf>,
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
            if let Some((shared, _)) = pools.shared().find(|(pool, _)| own.contains(*pool)) {
                return Err(KeeperError::SamePool(shared.clone()));
            }
            let volumes = spec.own_volumes();
            let path = |volume: &Volume| Ok(pools.mounted_dir(&volume.pool)?.join(volume.file_name(vm)));
            let pool = own.first().ok_or_else(|| io::Error::other("the VM has no disk"))?;
            let directories = own.iter().filter_map(|pool| pools.directory(pool));
            Ok(Self {
                uefi_vars: directories.map(|pool| pool.join(Volume::uefi_vars_file(vm))).collect(),
                paths: volumes.iter().map(path).collect::<Result<_, PoolError>>()?,
                placed: VmResources {
                    images: pools.resolve_paths(vm, &spec, &volumes),
                    ..VmResources::default()
                },
                meta_dir: pools.mounted_dir(pool)?.join(replica_meta_name(vm)),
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
            let found = files.paths.iter().map(|path| path.try_exists());
            let found = found.collect::<io::Result<Vec<bool>>>()?;
            let identity: Option<ReplicaIdFile> = match fs::read(files.meta_dir.join(ID_FILE)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                read => serde_json::from_slice(&read?).ok(),
            };
            match identity {
                Some(identity) if others.contains(&identity.host) => Err(KeeperError::SamePool(files.pool.clone())),
                Some(identity) if identity.host == files.deps.host && !found.contains(&false) => {
                    Ok(Some(identity.copy))
                }
                _ => Ok(found.contains(&true).then_some(FOREIGN_ID)),
            }
        })
        .await
    }

    /// Records that the present files belong to this replica.
    pub async fn write_id(&self, replica_id: ReplicaEpoch) -> Result<(), KeeperError> {
        self.run_blocking(move |files| {
            fs::create_dir_all(&files.meta_dir)?;
            let host = files.deps.host;
            let identity = serde_json::to_vec(&ReplicaIdFile { host, copy: replica_id }).map_err(io::Error::from)?;
            replace_synced(&files.meta_dir.join(ID_FILE), &identity)?;
            files.sync_directories()
        })
        .await
    }

    fn sync_directories(&self) -> Result<(), KeeperError> {
        for pool in self.spec.own_pools() {
            fs::File::open(self.deps.context.pools().mounted_dir(&pool)?)?.sync_all()?;
        }
        Ok(())
    }

    /// From now on, the files are not a replica.
    pub async fn remove_id(&self) -> Result<(), KeeperError> {
        self.run_blocking(|files| match fs::remove_dir_all(&files.meta_dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => Ok(removed?),
        })
        .await
    }

    /// Creates the empty files of a replica. The VM's images are fetched first: at a failover, the host that has them
    /// may be dead.
    pub async fn create(&self, replica_id: ReplicaEpoch, request: &ExportRequest) -> Result<(), KeeperError> {
        self.deps.context.fetch_images(&self.spec).await?;
        if let Err(error) = self.create_files(request).await {
            // Otherwise the empty files would be put aside at each try.
            self.delete().await?;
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
            let created = replicas::create(&context.qemu_img, disk, &self.placed).await;
            created.map_err(StorageError::from)?;
        }
        let primary = self.deps.cache.read(|view| {
            let replica_set = ReplicaSet::for_vm(view, self.vm)
                .filter(|_| !snapshots::restore_points(view, self.vm).snapshots.is_empty())?;
            super::resync::host_address(view, replica_set.primary()).ok().cloned()
        });
        let Some(primary) = primary else { return Ok(()) };
        self.check_space(request).await?;
        let source = (&self.deps.tls, &primary);
        let fetched = replicate::fetch_layers(source, &context.qemu_img, (self.vm, &disks), &self.placed);
        fetched.await.map_err(|error| KeeperError::Peer(error_chain(&error)))
    }

    /// Whether a disk has sealed layers.
    pub async fn has_layers(&self) -> Result<bool, KeeperError> {
        self.run_blocking(|files| {
            let layers = files
                .paths
                .iter()
                .map(|path| layers::list_sibling_files(path, layers::LAYER_INFIX));
            Ok(!layers.collect::<io::Result<Vec<_>>>()?.concat().is_empty())
        })
        .await
    }

    pub async fn move_aside(&self) -> Result<(), KeeperError> {
        let _lock = self.deps.context.vm_locks.lock(self.vm).await;
        for path in &self.paths {
            if tokio::fs::try_exists(path).await? {
                let aside = replicas::move_aside(path).await?;
                tracing::warn!(file = %aside.display(), "moved a disk aside: it might contain data that the VM no longer has");
            }
        }
        self.remove_id().await
    }

    pub async fn delete(&self) -> Result<(), KeeperError> {
        let _lock = self.deps.context.vm_locks.lock(self.vm).await;
        self.run_blocking(|files| {
            for path in files.paths.iter().chain(&files.uefi_vars) {
                layers::remove_if_exists(path)?;
            }
            files.paths.iter().try_for_each(|path| layers::remove_all(path))?;
            files.sync_directories()
        })
        .await?;
        self.remove_id().await
    }

    /// The space that the file of each disk takes.
    pub async fn allocated_bytes(&self) -> Result<BTreeMap<String, u64>, KeeperError> {
        self.run_blocking(|files| {
            let mut taken = BTreeMap::new();
            for disk in files.spec.writable_disks() {
                let Some(volume) = disk.own_volume() else { continue };
                let pool = files.deps.context.pools().mounted_dir(&volume.pool)?;
                let used_bytes = layers::used_bytes(&pool.join(volume.file_name(files.vm)))?;
                taken.insert(disk.name.to_string(), used_bytes);
            }
            Ok(taken)
        })
        .await
    }

    /// Fails if a pool would be nearly full once these files have grown to the size of the primary's.
    async fn check_space(&self, request: &ExportRequest) -> Result<(), KeeperError> {
        let context = &self.deps.context;
        let taken = self.allocated_bytes().await?;
        let mut missing = BTreeMap::<PoolName, u64>::new();
        for disk in request.disks(&self.spec) {
            let [local, remote] =
                [&taken, &request.allocated_bytes].map(|all| all.get(disk.name.as_str()).map_or(0, |it| *it));
            // A file that uses its full size already usually does not grow.
            if let Some(volume) = disk.own_volume().filter(|_| local >> 20 < disk.size_mb) {
                *missing.entry(volume.pool).or_default() += remote.saturating_sub(local);
            }
        }
        for (pool, location) in context.pools().locations() {
            let Some(missing) = missing.get(pool) else { continue };
            let space = context.storage.space(&location).await.map_err(StorageError::from)?;
            if let Some(why) = space.and_then(|space| disk_space::check_replica_space(space, *missing)) {
                return Err(KeeperError::NoSpace(pool.clone(), why));
            }
        }
        Ok(())
    }

    /// Opens the files at this address of the host, and answers the request.
    pub async fn open_export(
        &self,
        request: &ExportRequest,
        name: &ReplicaName,
        address: IpAddr,
    ) -> Result<(), KeeperError> {
        let _lock = self.deps.context.vm_locks.lock(self.vm).await;
        self.check_space(request).await?;
        let gone = || KeeperError::Peer("the VM's host cancelled the request for the replica".to_owned());
        let answer = async |message| request.responses.send(Ok(message)).await.map_err(|_| gone());
        let disks = request.disks(&self.spec);
        for disk in &disks {
            replicas::grow(&self.deps.context.qemu_img, disk, &self.placed).await?;
        }
        for disk in disks.iter().filter(|_| request.compare) {
            let digests = tokio::select! {
                digests = replicas::file_digests(disk, &self.placed) => digests?,
                () = request.responses.closed() => return Err(gone()),
            };
            for parts in digests.chunks.chunks(DIGESTS_PER_MESSAGE) {
                let message = OpenReplicaResponse {
                    disk: disk.name.to_string(),
                    digests: parts.concat(),
                    ..OpenReplicaResponse::default()
                };
                answer(message).await?;
            }
        }
        let key = request.key;
        self.run_blocking(move |files| Ok(key.write(&files.meta_dir)?)).await?;
        let mut last = OpenReplicaResponse::default();
        for disk in &disks {
            let opening = ReplicaExportParams {
                disk,
                placed: &self.placed,
                name,
                address: SocketAddr::new(address, 0),
                keys: &self.meta_dir,
            };
            let address = replicas::export_replica(opening).await?;
            last.addresses.insert(disk.name.to_string(), address.to_string());
        }
        answer(last).await
    }
}

/// The replica files in this host's pools that a storage daemon has open, with their VM and export epoch.
pub(super) async fn list_open_exports(parts: &KeeperDeps) -> Result<Vec<(VmId, ReplicaEpoch, PathBuf)>, KeeperError> {
    let opened = run_blocking(|| Ok(replicas::list_exports()?)).await?;
    let ours = opened.into_iter().filter_map(|opened| {
        let pool = parts.context.pools().pool_of_file(&opened.path)?;
        let (_, vm) = Volume::from_file_name(pool, opened.path.file_name()?.to_str()?)?;
        let number = ReplicaName::parse_export_number(&opened.export).unwrap_or_default();
        Some((vm, ReplicaEpoch::from_raw(number), opened.path))
    });
    Ok(ours.collect())
}

/// Runs until it is dropped. See [`StallWatch`].
pub(super) async fn watch_for_stalls(parts: Arc<KeeperDeps>) {
    let (mut watch, mut ticks) = (StallWatch::default(), interval(Duration::from_secs(1)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let has_replica = |view: &ClusterView| {
        let mut all = view.vms.keys().filter_map(|vm| ReplicaSet::for_vm(view, *vm));
        all.any(|replica_set| replica_set.primary() != parts.host && replica_set.replica(parts.host).is_some())
    };
    loop {
        ticks.tick().await;
        if !parts.cache.read(has_replica) {
            continue;
        }
        let parts = Arc::clone(&parts);
        let looked = run_blocking(move || {
            let is_ours = |file: &Path| parts.context.pools().pool_of_file(file).is_some();
            Ok(watch.stop_stalled_daemons(is_ours).map(|()| watch)?)
        });
        watch = looked.await.unwrap_or_else(|error| {
            tracing::warn!(%error, "detection of a stalled replica disk will be delayed");
            StallWatch::default()
        });
    }
}

/// Stops the storage daemons of these VMs, and waits until nothing writes to their files.
pub(super) async fn stop_storage_daemons(
    parts: &KeeperDeps,
    is_selected: impl Fn(VmId) -> bool,
) -> Result<(), KeeperError> {
    for (vm, _, path) in list_open_exports(parts).await? {
        if is_selected(vm) {
            replicas::close_replica(&path).await?;
        }
    }
    Ok(())
}
