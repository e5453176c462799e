//! The layers of the disks on this host, for snapshots and backups. [`plasmavmc_core::snapshots`] has the rules.
//!
//! ```text
//!   seal      all disks of a VM at one moment, with its replicas; reads what is sealed
//!   stage     prepares files that replace disks, and gives them their names once that is committed
//!   replaced  keeps the files that were replaced
//!   tidy      merges layers that nobody keeps, and finishes what a server has left
//!   ship      gives a new replica the sealed layers
//! ```
//! Must never: change the files of a VM without its turn, or on a view that may be old.

mod replaced;
mod seal;
pub(super) mod ship;
mod stage;
mod tidy;

use plasmavmc_api::ApiError;
use plasmavmc_api::backups::refused;
use plasmavmc_core::code::Code;
use plasmavmc_kvm::machine::Machine;
use plasmavmc_store::chain::chain;
use plasmavmc_store::{Store, StoreError};
use std::collections::BTreeSet;
use std::io;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;

use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::Rejection;
use plasmavmc_kvm::argv::{Layer, Placed};
use plasmavmc_kvm::images::{ImageError, layers};
use plasmavmc_kvm::layers::{LayerError, on_disk};
use plasmavmc_kvm::machine::MachineError;
use plasmavmc_kvm::qmp::{ConnectError, QmpError};
use plasmavmc_kvm::refused::Refused;
use plasmavmc_kvm::telemetry::Counters;
use plasmavmc_storage::content::Programs;
use plasmavmc_storage::replicas::{ReplicaError, StorageDaemon};
use plasmavmc_types::{Disk, HostId, PoolName, VmId, VmSpec};
use rustls::ClientConfig;

pub use seal::{Sealed, SealedDisk};
pub use stage::{Staging, UEFI_VARS};

use crate::context::{DiskContext, Machines, StorageError};
use crate::pools::storage;
use plasmavmc_store::{Cache, Transaction};

#[derive(Debug, thiserror::Error)]
pub enum DisksError {
    #[error("{}", .0.message)]
    Rejected(Rejection),
    #[error("the VM is starting, stopping or migrating: try again in a moment")]
    Unsteady,
    #[error(
        "host {here} does not have this snapshot of disk {disk}: the snapshot list shows which \
         hosts have it"
    )]
    NoLayer { here: String, disk: String },
    #[error(
        "the disks from before the last restore or revert are on host {0}: migrate the VM to that \
         host and try again"
    )]
    ReplacedElsewhere(String),
    #[error("pool {0} {1}")]
    NoRoom(PoolName, String),
    #[error("{} already exists: delete that volume, or choose another name for the VM", .0.display())]
    Exists(PathBuf),
    #[error("disk {0} not found")]
    NoDisk(String),
    #[error("{0}")]
    Peer(String),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Layers(#[from] LayerError),
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Refused(#[from] Refused),
    #[error(transparent)]
    Content(#[from] ReplicaError),
    #[error(transparent)]
    Machine(#[from] MachineError),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Qmp(#[from] QmpError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot read or write the disk files")]
    Io(#[from] io::Error),
}

impl From<Rejection> for DisksError {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

/// Clones share everything.
#[derive(Debug, Clone)]
pub struct Disks {
    pub host: HostId,
    pub store: Store,
    pub context: Arc<DiskContext>,
    pub machines: Machines,
    pub tls: Arc<ClientConfig>,
}

/// Where the files of one VM are on this host.
#[derive(Debug, Clone)]
struct Place(Placed);

impl Place {
    /// Fails unless the pools of the VM are mounted and answer.
    async fn of(context: &DiskContext, id: VmId, spec: &VmSpec) -> Result<Self, DisksError> {
        let places = storage::below(spec, context.pools());
        context.storage.answers(&places).await.map_err(StorageError::from)?;
        Ok(Self(context.place(id, spec, &spec.own_volumes()).await?))
    }

    fn volume(&self, disk: &Disk) -> Result<PathBuf, Refused> {
        Ok(self.0.resolve("disk", &disk.location)?.0.to_owned())
    }

    async fn layers(&self, disk: &Disk) -> Result<Vec<Layer>, DisksError> {
        let volume = self.volume(disk)?;
        Ok(on_disk(move || layers::read(&volume)).await?)
    }
}

fn tag_of(layer: &Layer) -> &str {
    layers::tag_in(&layer.path, layers::LAYER).unwrap_or_default()
}

/// The disks that a VM writes, and that are volumes.
fn own_disks(spec: &VmSpec) -> impl Iterator<Item = &Disk> {
    spec.disks.iter().filter(|disk| disk.own_volume().is_some())
}

fn spec_of(view: &ClusterView, vm: VmId) -> Result<VmSpec, DisksError> {
    let record = view.vms.get(&vm).and_then(|vm| vm.record.as_ref());
    Ok(record.ok_or(DisksError::Unsteady)?.value.spec().clone())
}

impl Disks {
    fn cache(&self) -> &Cache {
        &self.context.cache
    }

    fn machine(&self, vm: VmId) -> Option<Machine> {
        self.machines.lock().get(&vm).cloned()
    }

    fn running_vms(&self) -> Vec<VmId> {
        self.machines.lock().keys().copied().collect()
    }

    fn programs(&self) -> Programs {
        Programs {
            qemu_img: self.context.qemu_img.clone(),
            daemon: StorageDaemon {
                user: self.context.kvm.run_as.as_ref().map(|user| (user.uid, user.gid)),
                ..StorageDaemon::default()
            },
        }
    }

    /// Changes whenever a guest on this host uses its disks.
    pub fn guests_storage_bytes(&self) -> u64 {
        let pid = |vm| Some(self.machine(vm)?.state().borrow().pid);
        let counters = self.running_vms().into_iter().filter_map(pid).filter_map(Counters::of);
        counters.map(Counters::storage_bytes).fold(0, u64::wrapping_add)
    }

    /// The part of the time in which a backup may read while guests use their disks.
    pub fn backup_percent(&self) -> Option<NonZeroU32> {
        self.context.backup_percent
    }

    async fn catch_up(&self) -> Result<(), DisksError> {
        Ok(self.store.catch_up().await?)
    }

    /// Commits what `decide` makes of the current data, if anything.
    async fn change(
        &self,
        decide: impl Fn(&ClusterView) -> Result<Option<Transaction>, DisksError> + Sync,
    ) -> Result<(), DisksError> {
        self.store.change(|view, _| Ok((decide(view)?, ()))).await
    }

    /// The names of the snapshots of a VM that this host has.
    pub async fn snapshots(&self, vm: VmId) -> Result<Vec<String>, DisksError> {
        self.catch_up().await?;
        let (spec, points) = self
            .cache()
            .read(|view| (spec_of(view, vm), plasmavmc_core::snapshots::of(view, vm)));
        let (spec, mut snapshots) = (spec?, points.snapshots);
        let place = Place::of(&self.context, vm, &spec).await?;
        for disk in own_disks(&spec) {
            // A merge may rename a layer at this moment.
            let layers = match place.layers(disk).await {
                Ok(layers) => layers,
                Err(_) => place.layers(disk).await.unwrap_or_default(),
            };
            let tags: BTreeSet<&str> = layers.iter().map(tag_of).collect();
            snapshots.retain(|snapshot| {
                let is_part = disk
                    .own_volume()
                    .is_some_and(|volume| snapshot.volumes.contains(&volume));
                !is_part
                    || plasmavmc_core::snapshots::tags_of(snapshot)
                        .iter()
                        .any(|tag| tags.contains(tag.as_str()))
            });
        }
        let mut names: Vec<String> = snapshots
            .into_iter()
            .map(|snapshot| snapshot.name.to_string())
            .collect();
        if let Some(replaced) = points.replaced
            && !self.replaced_here(vm, &spec, replaced.job).await?.is_empty()
        {
            names.push(plasmavmc_types::ReplacedDisks::NAME.to_owned());
        }
        Ok(names)
    }
}

impl From<DisksError> for ApiError {
    fn from(error: DisksError) -> Self {
        let (code, reason) = match error {
            DisksError::Rejected(rejection) => return rejection.into(),
            DisksError::Unsteady => (Code::Aborted, "DISKS_BUSY"),
            DisksError::NoRoom(..) => (Code::ResourceExhausted, "NO_ROOM"),
            _ => (Code::FailedPrecondition, "DISKS_FAIL"),
        };
        refused(code, reason, chain(&error))
    }
}
