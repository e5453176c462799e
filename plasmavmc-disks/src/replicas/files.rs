//! The files of this host's copy of a VM's disks, and the programs that write them for another host.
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

use plasmavmc_core::replicas::Known;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::{room, snapshots};
use plasmavmc_kvm::argv::Placed;
use plasmavmc_kvm::images::layers;
use plasmavmc_kvm::replicas::ReplicaName;
use plasmavmc_proto::node::OpenReplicaResponse;
use plasmavmc_storage::replicas;
use plasmavmc_storage::replicas::{Opening, StallWatch, StorageDaemon};
use plasmavmc_types::{CopiesEpoch, HostId, PoolName, VmId, VmSpec, Volume};
use serde::{Deserialize, Serialize};
use tokio::time::{MissedTickBehavior, interval};

use super::{KeeperError, Open, Parts, on_disk};
use crate::context::StorageError;
use crate::images::CopyError;
use crate::layers::ship;
use crate::pools::identity::{PoolError, replace_synced};
use crate::pools::{notes_name, storage};

const ID: &str = "id";
/// The id of files that are no whole copy of this host. No copy has it.
pub(super) const FOREIGN: CopiesEpoch = CopiesEpoch::from_raw(0);
/// A message has 1 MiB of them.
const DIGESTS_AT_ONCE: usize = 32 * 1024;

#[derive(Debug, Serialize, Deserialize)]
struct Identity {
    host: HostId,
    copy: CopiesEpoch,
}

/// Where the copy is, or would be.
#[derive(Debug, Clone)]
pub(super) struct Files {
    parts: Arc<Parts>,
    vm: VmId,
    spec: VmSpec,
    placed: Placed,
    paths: Vec<PathBuf>,
    /// Where a QEMU that has run here may have left the VM's UEFI variables.
    uefi_vars: Vec<PathBuf>,
    /// The pool of `notes`.
    pool: PoolName,
    notes: PathBuf,
}

impl Files {
    /// Fails unless all pools of the VM are mounted.
    pub async fn find(parts: &Arc<Parts>, vm: VmId, spec: VmSpec) -> Result<Self, KeeperError> {
        let context = &parts.context;
        let places = storage::below(&spec, context.pools());
        context.storage.answers(&places).await.map_err(StorageError::from)?;
        let parts = Arc::clone(parts);
        on_disk(move || {
            let pools = parts.context.pools();
            pools.check(&spec)?;
            let own = spec.own_pools();
            if let Some((shared, _)) = pools.shared().find(|(pool, _)| own.contains(*pool)) {
                return Err(KeeperError::SamePool(shared.clone()));
            }
            let volumes = spec.own_volumes();
            let path = |volume: &Volume| Ok(pools.mounted(&volume.pool)?.join(volume.file_name(vm)));
            let pool = own.first().ok_or_else(|| io::Error::other("the VM has no disk"))?;
            let directories = own.iter().filter_map(|pool| pools.directory(pool));
            Ok(Self {
                uefi_vars: directories.map(|pool| pool.join(Volume::uefi_vars_file(vm))).collect(),
                paths: volumes.iter().map(path).collect::<Result<_, PoolError>>()?,
                placed: Placed {
                    images: pools.place(vm, &spec, &volumes),
                    ..Placed::default()
                },
                notes: pools.mounted(pool)?.join(notes_name(vm)),
                pool: pool.clone(),
                vm,
                spec,
                parts,
            })
        })
        .await
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, KeeperError> + Send + 'static,
    ) -> Result<T, KeeperError> {
        let files = self.clone();
        on_disk(move || work(&files)).await
    }

    /// The id of the copy whose files are in place. `others` are the other hosts that have a copy.
    pub async fn copy(&self, others: Vec<HostId>) -> Result<Option<CopiesEpoch>, KeeperError> {
        self.on_disk(move |files| {
            let found = files.paths.iter().map(|path| path.try_exists());
            let found = found.collect::<io::Result<Vec<bool>>>()?;
            let identity: Option<Identity> = match fs::read(files.notes.join(ID)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                read => serde_json::from_slice(&read?).ok(),
            };
            match identity {
                Some(identity) if others.contains(&identity.host) => Err(KeeperError::SamePool(files.pool.clone())),
                Some(identity) if identity.host == files.parts.host && !found.contains(&false) => {
                    Ok(Some(identity.copy))
                }
                _ => Ok(found.contains(&true).then_some(FOREIGN)),
            }
        })
        .await
    }

    /// Notes that the files in place are this copy.
    pub async fn name(&self, copy: CopiesEpoch) -> Result<(), KeeperError> {
        self.on_disk(move |files| {
            fs::create_dir_all(&files.notes)?;
            let host = files.parts.host;
            let identity = serde_json::to_vec(&Identity { host, copy }).map_err(io::Error::from)?;
            replace_synced(&files.notes.join(ID), &identity)?;
            files.sync_directories()
        })
        .await
    }

    fn sync_directories(&self) -> Result<(), KeeperError> {
        for pool in self.spec.own_pools() {
            fs::File::open(self.parts.context.pools().mounted(&pool)?)?.sync_all()?;
        }
        Ok(())
    }

    /// From now on, the files are no copy.
    pub async fn forget_name(&self) -> Result<(), KeeperError> {
        self.on_disk(|files| Ok(unless_gone(fs::remove_dir_all(&files.notes))?))
            .await
    }

    /// Creates the files of a copy, empty. The images that the VM needs are brought here first: when it has to start
    /// here, the host that has them may be dead.
    pub async fn create(&self, copy: CopiesEpoch, request: &Open) -> Result<(), KeeperError> {
        let context = &self.parts.context;
        loop {
            // Each call waits for some seconds.
            match context.provide_images(&self.spec).await {
                Err(StorageError::Copy(CopyError::UnderWay { .. })) => {}
                provided => break provided?,
            }
        }
        if let Err(error) = self.create_files(request).await {
            // Otherwise the empty files would be put aside at each try.
            self.delete().await?;
            return Err(error);
        }
        self.name(copy).await
    }

    async fn create_files(&self, request: &Open) -> Result<(), KeeperError> {
        let (context, disks) = (&self.parts.context, request.disks(&self.spec));
        let _turn = context.turns.take(self.vm).await;
        // A crash may have left some.
        self.on_disk(|files| Ok(files.paths.iter().try_for_each(|path| layers::remove_all(path))?))
            .await?;
        for disk in &disks {
            let created = replicas::create(&context.qemu_img, disk, &self.placed).await;
            created.map_err(StorageError::from)?;
        }
        let owner = self.parts.cache.read(|view| {
            let known = Known::of(view, self.vm).filter(|_| !snapshots::of(view, self.vm).snapshots.is_empty())?;
            super::fill::address_of(view, known.owner()).ok().cloned()
        });
        let Some(owner) = owner else { return Ok(()) };
        self.check_room(request).await?;
        let fetched = ship::fetch(
            (&self.parts.tls, &owner),
            &context.qemu_img,
            (self.vm, &disks),
            &self.placed,
        );
        fetched
            .await
            .map_err(|error| KeeperError::Peer(plasmavmc_store::chain::chain(&error)))
    }

    /// Whether a disk has sealed layers.
    pub async fn has_layers(&self) -> Result<bool, KeeperError> {
        self.on_disk(|files| {
            let layers = files.paths.iter().map(|path| layers::list(path, layers::LAYER));
            Ok(!layers.collect::<io::Result<Vec<_>>>()?.concat().is_empty())
        })
        .await
    }

    pub async fn put_aside(&self) -> Result<(), KeeperError> {
        let _turn = self.parts.context.turns.take(self.vm).await;
        for path in &self.paths {
            if tokio::fs::try_exists(path).await? {
                let aside = replicas::put_aside(path).await?;
                tracing::warn!(file = %aside.display(), "moved a disk aside: it might contain data that the VM no longer has");
            }
        }
        self.forget_name().await
    }

    pub async fn delete(&self) -> Result<(), KeeperError> {
        let _turn = self.parts.context.turns.take(self.vm).await;
        self.on_disk(|files| {
            files
                .paths
                .iter()
                .chain(&files.uefi_vars)
                .try_for_each(|path| unless_gone(fs::remove_file(path)))?;
            files.paths.iter().try_for_each(|path| layers::remove_all(path))?;
            files.sync_directories()
        })
        .await?;
        self.forget_name().await
    }

    /// The space that the file of each disk takes.
    pub async fn taken_bytes(&self) -> Result<BTreeMap<String, u64>, KeeperError> {
        self.on_disk(|files| {
            let mut taken = BTreeMap::new();
            for disk in files.spec.written_disks() {
                let Some(volume) = disk.own_volume() else { continue };
                let pool = files.parts.context.pools().mounted(&volume.pool)?;
                let used_bytes = layers::used_bytes(&pool.join(volume.file_name(files.vm)))?;
                taken.insert(disk.name.to_string(), used_bytes);
            }
            Ok(taken)
        })
        .await
    }

    /// Fails if a pool would be nearly full once the files here have all that those of the VM's host have.
    async fn check_room(&self, request: &Open) -> Result<(), KeeperError> {
        let context = &self.parts.context;
        let taken = self.taken_bytes().await?;
        let mut missing = BTreeMap::<PoolName, u64>::new();
        for disk in request.disks(&self.spec) {
            let [here, there] =
                [&taken, &request.taken_bytes].map(|all| all.get(disk.name.as_str()).map_or(0, |it| *it));
            // A file that uses its full size already usually does not grow.
            if let Some(volume) = disk.own_volume().filter(|_| here >> 20 < disk.size_mb) {
                *missing.entry(volume.pool).or_default() += there.saturating_sub(here);
            }
        }
        for (pool, place) in context.pools().places() {
            let Some(missing) = missing.get(pool) else { continue };
            let space = context.storage.space(&place).await.map_err(StorageError::from)?;
            if let Some(why) = space.and_then(|space| room::refuse_copy(space, *missing)) {
                return Err(KeeperError::NoRoom(pool.clone(), why));
            }
        }
        Ok(())
    }

    /// Opens the files at this address of the host, and answers the request.
    pub async fn open(&self, request: &Open, name: &ReplicaName, address: IpAddr) -> Result<(), KeeperError> {
        let _turn = self.parts.context.turns.take(self.vm).await;
        self.check_room(request).await?;
        let user = self.parts.user();
        let daemon = StorageDaemon {
            user,
            ..StorageDaemon::default()
        };
        let gone = || KeeperError::Peer("the VM's host cancelled the request for the replica".to_owned());
        let answer = async |message| request.answers.send(Ok(message)).await.map_err(|_| gone());
        let disks = request.disks(&self.spec);
        for disk in &disks {
            replicas::grow(&self.parts.context.qemu_img, disk, &self.placed).await?;
        }
        for disk in disks.iter().filter(|_| request.compare) {
            let digests = tokio::select! {
                digests = daemon.digests(disk, &self.placed) => digests?,
                () = request.answers.closed() => return Err(gone()),
            };
            for parts in digests.parts.chunks(DIGESTS_AT_ONCE) {
                let message = OpenReplicaResponse {
                    disk: disk.name.to_string(),
                    digests: parts.concat(),
                    ..OpenReplicaResponse::default()
                };
                answer(message).await?;
            }
        }
        let key = request.key;
        self.on_disk(move |files| Ok(key.write(&files.notes, user)?)).await?;
        let mut last = OpenReplicaResponse::default();
        for disk in &disks {
            let opening = Opening {
                disk,
                placed: &self.placed,
                name,
                address: SocketAddr::new(address, 0),
                keys: &self.notes,
            };
            let address = daemon.open(opening).await?;
            last.addresses.insert(disk.name.to_string(), address.to_string());
        }
        answer(last).await
    }
}

fn unless_gone(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// The files of replicas in the pools of this host that a program has open: their VM, and the number of the export.
pub(super) async fn exports(parts: &Parts) -> Result<Vec<(VmId, CopiesEpoch, PathBuf)>, KeeperError> {
    let opened = on_disk(|| Ok(replicas::opened()?)).await?;
    let ours = opened.into_iter().filter_map(|opened| {
        let mut pools = parts.context.pools().places();
        let (pool, _) = pools.find(|(_, place)| opened.path.parent() == Some(&place.directory))?;
        let (_, vm) = Volume::of_file(pool, opened.path.file_name()?.to_str()?)?;
        let number = ReplicaName::export_in(&opened.export).unwrap_or_default();
        Some((vm, CopiesEpoch::from_raw(number), opened.path))
    });
    Ok(ours.collect())
}

/// Runs until it is dropped. See [`StallWatch`].
pub(super) async fn watch_for_stalls(parts: Arc<Parts>) {
    let (mut watch, mut ticks) = (StallWatch::default(), interval(Duration::from_secs(1)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let has_replica = |view: &ClusterView| {
        let mut all = view.vms.keys().filter_map(|vm| Known::of(view, *vm));
        all.any(|known| known.owner() != parts.host && known.copy(parts.host).is_some())
    };
    loop {
        ticks.tick().await;
        if !parts.cache.read(has_replica) {
            continue;
        }
        let parts = Arc::clone(&parts);
        let looked = on_disk(move || {
            let is_ours = |file: &Path| {
                parts
                    .context
                    .pools()
                    .places()
                    .any(|(_, place)| file.parent() == Some(&place.directory))
            };
            Ok(watch.look(is_ours).map(|()| watch)?)
        });
        watch = looked.await.unwrap_or_else(|error| {
            tracing::warn!(%error, "detection of a stalled replica disk will be delayed");
            StallWatch::default()
        });
    }
}

/// Ends the programs of these VMs, and waits until nothing writes to their files any more.
pub(super) async fn close_all(parts: &Parts, is_meant: impl Fn(VmId) -> bool) -> Result<(), KeeperError> {
    for (vm, _, path) in exports(parts).await? {
        if is_meant(vm) {
            replicas::close(&path).await?;
        }
    }
    Ok(())
}
