//! Replicated disks. For each VM with a replica on this host, one task, its *keeper*, decides with
//! [`plasmavmc_core::replicas`] and executes the resulting actions.
//!
//! ```text
//!   keeper   the task: the record, requests, and commits
//!   files    the files of the copy, and the programs that write them for another host
//!   primary  on the VM's host: which replicas its QEMU writes to
//!   hotplug  adds, grows and removes a disk on all replicas
//!   join     the resync in progress, and the backoff after failures
//!   resync   sends the layers that a replica lacks
//!   receive  receives them
//!   stamps   notices a pool that was restored from a backup
//!   lost_files  notices that files of the replica are gone
//! ```
//! The VM manager still claims, starts and stops QEMU. It asks the keeper before a start, and lets the guest run only
//! after the keeper has recorded which replicas receive its writes.
//!
//! Must never: act before the VM manager has reported whether there is a QEMU.

mod discard;
mod files;
mod hotplug;
mod join;
mod keeper;
mod lost_files;
mod primary;
mod receive;
mod resync;
mod stamps;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::Kv;
use parking_lot::Mutex;
use plasmavmc_core::disk_space;
use plasmavmc_core::disk_space::{PoolSpaceMap, VmSpaceStatus};
use plasmavmc_core::failover::protection::replication_warning;
use plasmavmc_core::firmware::MissingFirmware;
use plasmavmc_core::replicas::{ReplicaSet, record};
use plasmavmc_core::session::HostRights;
use plasmavmc_core::transaction::Transaction;
use plasmavmc_core::view::ClusterView;
use plasmavmc_kvm::machine::{Machine, MachineError};
use plasmavmc_kvm::replicas::{ReplicaKey, ReplicationError};
use plasmavmc_kvm::storage_daemon::ReplicaError;
use plasmavmc_proto::node::StoreFirmwareStateRequest;
use plasmavmc_proto::node::{OpenReplicaRequest, OpenReplicaResponse, SyncReplicaRequest, sync_replica_request::Step};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::{Cache, CacheError, WriteError, commit, task};
use plasmavmc_types::{Disk, HostId, PoolName, ReplicaEpoch, VmId, VmSpec};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Status, Streaming};

use crate::context::{DiskContext, StorageError};
use crate::layers::peer::next_message;
use crate::layers::{DiskManager, DisksError};
use crate::pools::identity::PoolError;

/// How many requests may wait for a keeper, and how many answers for the host that has asked.
const QUEUE_CAPACITY: usize = 8;
/// The view shows a commit within milliseconds.
const CACHE_SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// Before a start, a keeper may have to stop the replica's storage daemons.
const READY_TIMEOUT: Duration = Duration::from_secs(40);

/// Why a step has failed. It is tried again.
#[derive(Debug, thiserror::Error)]
enum KeeperError {
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Cache(#[from] CacheError),
    #[error(transparent)]
    Qemu(#[from] ReplicationError),
    #[error(transparent)]
    Machine(#[from] MachineError),
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    #[error(transparent)]
    Pool(#[from] PoolError),
    #[error(transparent)]
    Files(#[from] StorageError),
    #[error("cannot read or write the disks")]
    Io(#[from] io::Error),
    #[error("this host is not connected to the cluster")]
    NoSession,
    #[error("pool {0} is the same directory as on another host: declare it as shared, and do not replicate its disks")]
    SamePool(PoolName),
    #[error("pool {0} was restored from a backup or replaced: waiting for its replicas to be discarded")]
    Restored(PoolName),
    #[error(transparent)]
    Disks(#[from] DisksError),
    #[error(
        "the VM was started without replication support, as in a shared pool: restart the VM. A reboot of its guest \
         is not enough"
    )]
    NeedsRestart,
    #[error("{0}")]
    Peer(String),
}

/// What all keepers use.
#[derive(Debug)]
pub struct KeeperDeps {
    pub host: HostId,
    pub kv: Arc<dyn Kv>,
    pub cache: Cache,
    pub context: Arc<DiskContext>,
    pub rights: watch::Receiver<HostRights>,
    pub disks: DiskManager,
    pub resync_budget: resync::ResyncBudget,
    pub stop: CancellationToken,
}

impl KeeperDeps {
    /// Returns once the view shows the commit.
    async fn commit(&self, write: Transaction) -> Result<u64, KeeperError> {
        let revision = commit(&*self.kv, write).await?.revision;
        self.cache.wait_for_revision(revision, CACHE_SYNC_TIMEOUT).await?;
        Ok(revision)
    }

    fn runtime_dir(&self, vm: VmId) -> PathBuf {
        self.context.kvm.vms.join(vm.to_string())
    }
}

/// Whether the VM has a QEMU on this host.
#[derive(Debug, Clone, Default)]
pub enum QemuPresence {
    /// It has not been looked for yet, or could not be taken over.
    #[default]
    Unknown,
    Absent,
    Present(Machine),
}

enum KeeperRequest {
    /// QEMU is about to be started. The answer says whether with replicated disks, or why it has to wait.
    Start(oneshot::Sender<Result<bool, String>>),
    ExportRequest(ExportRequest),
    ChangeDisk(Box<hotplug::DiskChange>),
    StoreFirmware(StoreFirmwareStateRequest, oneshot::Sender<Result<(), KeeperError>>),
}

/// A request from the primary to write to this host's replica.
struct ExportRequest {
    export: ReplicaEpoch,

    key: ReplicaKey,
    /// The addresses from which its QEMU may connect.
    primary_addresses: Vec<IpAddr>,
    sizes_mb: BTreeMap<String, u64>,
    detached_volumes: Vec<String>,
    /// See [`discard::measure_disks`].
    whole_bytes: BTreeMap<String, u64>,
    empty_disks: Vec<String>,
    /// The export stays open, and only some disks change.
    is_disk_change: bool,
    /// The further requests of a resync. `None`: the replica is in sync.
    resync: Option<Box<Streaming<SyncReplicaRequest>>>,
    responses: mpsc::Sender<Result<OpenReplicaResponse, Status>>,
}

impl ExportRequest {
    /// The disks of a VM, as large as its QEMU has them.
    fn disks(&self, spec: &VmSpec) -> Vec<Disk> {
        let sized = |disk: &Disk| Disk {
            size_mb: self.sizes_mb.get(disk.name.as_str()).copied().unwrap_or(disk.size_mb),
            ..disk.clone()
        };
        let is_meant = |disk: &&Disk| !self.is_disk_change || self.sizes_mb.contains_key(disk.name.as_str());
        spec.writable_disks().filter(is_meant).map(sized).collect()
    }
}

/// What a keeper shares with those who wake it.
#[derive(Debug, Default)]
struct KeeperShared {
    wake: Notify,
    presence: Mutex<QemuPresence>,
    /// When this host last discarded the data of its replica for lack of space.
    discarded_at: Mutex<Option<tokio::time::Instant>>,
    /// Since when the resyncs to this host have lacked the space that a discard would make.
    discard_due_since: Mutex<Option<tokio::time::Instant>>,
    /// The host that has last said that the disk of its replica hangs, and the number of its export.
    stalled_export: watch::Sender<Option<(HostId, u64)>>,
    /// Why the keeper is stuck, for users.
    problem: Mutex<Option<String>>,
    /// Why [`lost_files`] cannot tell whether the replica still has its files, for users.
    file_check_problem: Mutex<Option<String>>,
}

#[derive(Debug, Clone)]
struct KeeperHandle {
    /// The keeper ends when this is dropped.
    requests: mpsc::Sender<KeeperRequest>,
    shared: Arc<KeeperShared>,
}

/// The keepers of this host. Clones share them.
#[derive(Debug, Clone)]
pub struct Keepers {
    deps: Arc<KeeperDeps>,
    stamps: Arc<stamps::PoolStamper>,
    handles: Arc<Mutex<BTreeMap<VmId, KeeperHandle>>>,
    tasks: TaskTracker,
}

impl Keepers {
    pub fn start(deps: KeeperDeps) -> Self {
        let deps = Arc::new(deps);
        let keepers = Self {
            stamps: Arc::new(stamps::PoolStamper::new(Arc::clone(&deps))),
            deps,
            handles: Arc::default(),
            tasks: TaskTracker::new(),
        };
        let stamps = Arc::clone(&keepers.stamps);
        keepers.spawn_task(async move { stamps.run().await });
        keepers.spawn_task(files::watch_for_stalls(Arc::clone(&keepers.deps)));
        keepers
    }

    fn spawn_task(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.tasks
            .spawn(task::boxed(self.deps.stop.clone().run_until_cancelled_owned(work)));
    }

    /// Waits for the tasks, which end with the host agent. Storage daemons keep running.
    pub async fn wait_stopped(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// The VMs that need a keeper on this host, or have one.
    pub fn vms(&self) -> Vec<VmId> {
        let mut vms: Vec<VmId> = self.handles.lock().keys().copied().collect();
        self.deps.cache.read(|view| {
            let replicated = view.vms.iter().filter(|(_, vm)| vm.replicas.is_some());
            vms.extend(replicated.map(|(id, _)| *id).filter(|id| self.is_needed(view, *id)));
        });
        vms
    }

    /// Stops the storage daemons that an earlier server process left for VMs that no longer have a replica here.
    pub fn stop_orphaned_daemons(&self) {
        let keepers = self.clone();
        self.spawn_task(async move {
            let is_needed = |vm| keepers.deps.cache.read(|view| keepers.is_needed(view, vm));
            if let Err(error) = files::stop_storage_daemons(&keepers.deps, |vm| !is_needed(vm)).await {
                tracing::warn!(error = %error_chain(&error), "failed to stop the storage daemon of a replica");
            }
        });
    }

    /// Stops the storage daemons of replicas that would grow in a nearly full pool. Their guests continue without them.
    /// Otherwise they would fill the store's disk, and this host could not even learn that it may delete them.
    pub fn on_pool_space_changed(&self, pools: &PoolSpaceMap) {
        let vms: Vec<VmId> = self.handles.lock().keys().copied().collect();
        let is_short = |vm: &VmId| {
            let spec = self
                .deps
                .cache
                .read(|view| ReplicaSet::for_vm(view, *vm)?.spec().cloned());
            spec.is_some_and(|spec| {
                let status = disk_space::vm_space_status(*vm, &spec, pools, false);
                matches!(status, VmSpaceStatus::Low(_))
            })
        };
        let short: Vec<VmId> = vms.into_iter().filter(is_short).collect();
        if short.is_empty() {
            return;
        }
        let deps = Arc::clone(&self.deps);
        self.spawn_task(async move {
            if let Err(error) = files::stop_storage_daemons(&deps, |vm| short.contains(&vm)).await {
                tracing::warn!(error = %error_chain(&error), "failed to stop the storage daemon of a replica");
            }
        });
    }

    /// The host of a replica says that its disk hangs. It repeats that as long as it does.
    pub fn on_replica_stalled(&self, vm: VmId, host: HostId, export: u64) {
        if let Some(handle) = self.handles.lock().get(&vm) {
            handle.shared.stalled_export.send_replace(Some((host, export)));
        }
    }

    fn is_needed(&self, view: &ClusterView, vm: VmId) -> bool {
        view.vms
            .get(&vm)
            .is_some_and(|vm| record::needs_keeper(vm, self.deps.host))
    }

    /// Something about this VM has changed. Starts, wakes or ends its keeper.
    pub fn notify_vm_changed(&self, vm: VmId, presence: impl FnOnce() -> QemuPresence) {
        if !self.deps.cache.read(|view| self.is_needed(view, vm)) {
            self.handles.lock().remove(&vm);
            return;
        }
        let shared = self.get_or_spawn(vm).shared;
        *shared.presence.lock() = presence();
        shared.wake.notify_one();
    }

    fn get_or_spawn(&self, vm: VmId) -> KeeperHandle {
        let mut handles = self.handles.lock();
        let handle = handles.entry(vm).or_insert_with(|| {
            let (requests, taken) = mpsc::channel(QUEUE_CAPACITY);
            let shared = Arc::<KeeperShared>::default();
            let keeper = keeper::Keeper::new(self, vm, Arc::clone(&shared));
            let watch_files = lost_files::watch(Arc::clone(&self.deps), vm, Arc::clone(&shared));
            self.spawn_task(async move {
                tokio::select! {
                    () = keeper.run(taken) => {}
                    never = watch_files => match never {},
                }
            });
            KeeperHandle { requests, shared }
        });
        handle.clone()
    }

    /// Why replicas are out of sync, for users.
    pub fn warnings(&self) -> Vec<String> {
        let problem = |(vm, handle): (&VmId, &KeeperHandle)| {
            let stuck = handle.shared.problem.lock().clone();
            Some((*vm, stuck.or_else(|| handle.shared.file_check_problem.lock().clone())?))
        };
        let problems: Vec<(VmId, String)> = self.handles.lock().iter().filter_map(problem).collect();
        let describe = |(vm, error): (VmId, String)| self.deps.cache.read(|view| replication_warning(view, vm, &error));
        problems.into_iter().map(describe).collect()
    }

    /// Returns once QEMU may open the disks of a VM, and whether they are replicated.
    pub async fn prepare_vm_start(&self, vm: VmId, spec: &VmSpec) -> Result<bool, StorageError> {
        let has_record = |view: &ClusterView| view.vms.get(&vm).is_some_and(|vm| vm.replicas.is_some());
        if !spec.is_replicated() && !self.deps.cache.read(has_record) {
            return Ok(false);
        }
        let (answer, receiver) = oneshot::channel();
        let request = async {
            self.get_or_spawn(vm)
                .requests
                .send(KeeperRequest::Start(answer))
                .await
                .ok()?;
            receiver.await.ok()
        };
        let answer = timeout(READY_TIMEOUT, request).await.ok().flatten();
        let answer = answer.unwrap_or_else(|| Err("the replicas are not ready yet".to_owned()));
        answer.map_err(StorageError::Replication)
    }

    /// Fetches firmware state that this host has lost from the replicas, for a VM that is about to start.
    pub async fn fetch_firmware_state(&self, vm: VmId, missing: &MissingFirmware) -> Result<(), StorageError> {
        let fetched = self.deps.disks.fetch_firmware_state(vm, missing).await;
        fetched.map_err(|error| {
            let (why, remedy) = (error_chain(&error), missing.remedy());
            StorageError::Replication(format!("{missing}, and {why}. The VM waits for that replica. {remedy}"))
        })
    }

    /// Returns once no storage daemon has the disks of a VM that has migrated here open.
    pub async fn wait_for_exports_closed(&self, vm: VmId) -> Result<(), StorageError> {
        if self.deps.cache.read(|view| ReplicaSet::for_vm(view, vm).is_none()) {
            return Ok(());
        }
        let closed = files::stop_storage_daemons(&self.deps, |other| other == vm).await;
        closed.map_err(|error| StorageError::Replication(error_chain(&error)))
    }

    /// The replica ID of a VM's files on this host. If their pool was restored, it is trusted from now on, so that they
    /// are not discarded again after an operator has accepted them.
    pub async fn find_replica(&self, vm: &str) -> Result<Option<ReplicaEpoch>, Status> {
        let vm: VmId = vm.parse().map_err(|_| Status::invalid_argument("invalid VM ID"))?;
        let spec = self
            .deps
            .cache
            .read(|view| ReplicaSet::for_vm(view, vm)?.created_spec());
        let Some(spec) = spec else { return Ok(None) };
        let found = async {
            self.stamps.increment_all(&spec).await?;
            let files = files::ReplicaFiles::find(&self.deps, vm, spec).await?;
            files.read_id(Vec::new()).await
        };
        let found = found.await.map_err(|error| Status::unavailable(error_chain(&error)))?;
        Ok(found.filter(|replica| *replica != files::FOREIGN_ID))
    }

    /// Lets another host resync this host's replica.
    pub async fn sync_replica(
        &self,
        caller: Option<SocketAddr>,
        mut requests: Streaming<SyncReplicaRequest>,
    ) -> Result<mpsc::Receiver<Result<OpenReplicaResponse, Status>>, Status> {
        match next_message(&mut requests, CACHE_SYNC_TIMEOUT)
            .await
            .map(|first| first.step)
        {
            Ok(Some(Step::Open(open))) => self.export_replica(caller, open, Some(requests)).await,
            _ => Err(Status::invalid_argument("the first request must open the replica")),
        }
    }

    /// Exports this host's replica to the QEMU of another host.
    pub async fn export_replica(
        &self,
        caller: Option<SocketAddr>,
        request: OpenReplicaRequest,
        resync: Option<Streaming<SyncReplicaRequest>>,
    ) -> Result<mpsc::Receiver<Result<OpenReplicaResponse, Status>>, Status> {
        let (Ok(vm), Ok(key)) = (request.vm.parse(), request.key.try_into()) else {
            return Err(Status::invalid_argument("invalid VM ID or key"));
        };
        let (responses, receiver) = mpsc::channel(QUEUE_CAPACITY);
        // They differ if replicas have a network of their own, or if a router translates addresses.
        let primary_addresses = [request.source_address.parse().ok(), caller.map(|caller| caller.ip())];
        let open = ExportRequest {
            export: ReplicaEpoch::from_raw(request.export),

            key: ReplicaKey(key),
            primary_addresses: primary_addresses.into_iter().flatten().collect(),
            sizes_mb: request.sizes_mb,
            detached_volumes: request.detached_volumes,
            whole_bytes: request.whole_bytes,
            empty_disks: request.empty_disks,
            is_disk_change: request.is_disk_change,
            resync: resync.map(Box::new),
            responses,
        };
        self.submit(vm, request.revision, KeeperRequest::ExportRequest(open))
            .await?;
        Ok(receiver)
    }

    pub async fn store_firmware_state(&self, request: StoreFirmwareStateRequest) -> Result<(), Status> {
        let vm = request
            .vm
            .parse()
            .map_err(|_| Status::invalid_argument("invalid VM ID"))?;
        let (answer, stored) = oneshot::channel();
        self.submit(vm, request.revision, KeeperRequest::StoreFirmware(request, answer))
            .await?;
        let stored = stored.await.map_err(|_| Status::not_found("the host has no replica"))?;
        stored.map_err(|error| Status::failed_precondition(error_chain(&error)))
    }

    /// Queues the request of another host, once this one knows what that host knew.
    async fn submit(&self, vm: VmId, revision: u64, request: KeeperRequest) -> Result<(), Status> {
        let reached = self.deps.cache.wait_for_revision(revision, CACHE_SYNC_TIMEOUT).await;
        reached.map_err(|error| Status::unavailable(error_chain(&error)))?;
        if !self.deps.cache.read(|view| self.is_needed(view, vm)) {
            return Err(Status::not_found("the host has no replica"));
        }
        let sent = self.get_or_spawn(vm).requests.try_send(request);
        sent.map_err(|_| Status::unavailable("the replica is busy"))
    }
}

/// Does work that may hang with a pool on a thread of its own.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, KeeperError> + Send + 'static,
) -> Result<T, KeeperError> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::from)?
}
