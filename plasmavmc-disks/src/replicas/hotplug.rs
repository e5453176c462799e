//! Adds, grows and removes a disk of a running VM on all replicas, which stay in sync.
//!
//! ```text
//!   add      the replicas export their empty file -> the disk is plugged in with them
//!   grow     pause, flush -> grow here -> the replicas grow, and export the disk again -> resume
//!   remove   the guest releases the disk -> the replicas delete their file
//! ```
//! The replica record does not change: a host that takes over creates and grows its disks by the specification.
//!
//! Must never: let the guest write to a disk without a replica of the set; take two files for equal that are not both empty.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::view::ClusterView;
use plasmavmc_kvm::argv::is_replicable;
use plasmavmc_kvm::machine::{HotplugCommand, Machine, MachineError};
use plasmavmc_kvm::replicas::ReplicaName;
use plasmavmc_proto::node::OpenReplicaRequest;
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::{Disk, HostId, Replica, VmId, VmSpec};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::files::ReplicaFiles;
use super::resync::ResyncTarget;
use super::{KeeperDeps, KeeperError, KeeperRequest, Keepers, READY_TIMEOUT};
use crate::context::StorageError;

/// The guest is paused while a replica grows. A host that does not answer at all is given up much earlier.
const GROW_TIMEOUT: Duration = Duration::from_secs(10);
const PING_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A request to the keeper, whose sender holds the VM's lock. If the keeper drops it, it is tried again later.
#[derive(Debug)]
pub(super) struct DiskChange {
    /// Adds or resizes `disk`.
    pub command: HotplugCommand,
    pub disk: Disk,
    /// The replicas that have exported a new disk. The others leave the set first.
    pub exports: BTreeMap<ReplicaName, SocketAddr>,
    /// The outer error is that of a replica.
    pub answer: oneshot::Sender<Result<Result<(), MachineError>, String>>,
}

/// The replicas in the set of a VM on this host, unless their hosts are fenced.
fn members(deps: &Arc<KeeperDeps>, vm: VmId, spec: &VmSpec) -> Vec<ResyncTarget> {
    let view = deps.cache.read(|view| view.subset_for_vm(vm));
    let set = ReplicaSet::for_vm(&view, vm).filter(|set| set.primary() == deps.host);
    let targets = set.iter().flat_map(|set| {
        let target =
            |(host, replica): (HostId, &Replica)| ResyncTarget::new(deps, set, spec, host, replica.export).ok();
        let members = set.set_members_except(deps.host);
        members.filter(|(host, _)| set.is_in_sync(*host)).filter_map(target)
    });
    targets.collect()
}

/// A request that opens this disk anew, and leaves the others alone.
fn change_request(target: &ResyncTarget, disk: Option<&Disk>) -> OpenReplicaRequest {
    OpenReplicaRequest {
        sizes_mb: disk.iter().map(|it| (it.name.to_string(), it.size_mb)).collect(),
        is_disk_change: true,
        ..target.open_request()
    }
}

/// `None`: the replica does not export the disk.
async fn export_disk(target: &ResyncTarget, disk: &Disk, is_new: bool) -> Result<Option<SocketAddr>, KeeperError> {
    let request = OpenReplicaRequest {
        empty_disks: is_new.then(|| disk.name.to_string()).into_iter().collect(),
        ..change_request(target, Some(disk))
    };
    let address = target.open(request).await?.addresses.remove(disk.name.as_str());
    Ok(address.and_then(|address| address.parse().ok()))
}

/// Lets a replica grow to the size of this disk, while the guest waits. Returns its new address.
pub(super) async fn grow_replica(
    deps: &KeeperDeps,
    target: &ResyncTarget,
    disk: &Disk,
) -> Result<SocketAddr, KeeperError> {
    let silent = async {
        while deps.disks.ping_host(target.host).await.is_ok() || deps.disks.ping_host(target.host).await.is_ok() {
            sleep(PING_INTERVAL).await;
        }
    };
    let address = tokio::select! {
        Ok(exported) = timeout(GROW_TIMEOUT, export_disk(target, disk, false)) => exported?,
        _ = timeout(GROW_TIMEOUT, silent) => None,
    };
    address.ok_or_else(|| KeeperError::Peer(format!("the replica of disk {} has not grown in time", disk.name)))
}

/// Retries until the replicas have deleted the volumes that were removed from a VM, and that its QEMU has closed.
pub(super) async fn remove_detached_volumes(deps: Arc<KeeperDeps>, vm: VmId, runs: Arc<VmSpec>) {
    let attempt = async || {
        let files = ReplicaFiles::find(&deps, vm, runs.as_ref().clone()).await?;
        let mut detached_volumes = Vec::from_iter(files.detached_files().await?.into_keys());
        detached_volumes.retain(|volume| runs.own_volumes().iter().all(|open| open.to_string() != *volume));
        if !detached_volumes.is_empty() {
            for target in members(&deps, vm, &runs) {
                let request = OpenReplicaRequest {
                    detached_volumes: detached_volumes.clone(),
                    ..change_request(&target, None)
                };
                target.open(request).await?;
            }
        }
        Ok::<_, KeeperError>(())
    };
    // Meanwhile, the list of volumes shows the files on those hosts.
    while attempt().await.is_err() {
        sleep(RETRY_INTERVAL).await;
    }
}

impl Keepers {
    /// Executes a command, also on the replicas if it adds or resizes a disk. After the outer error, a later try
    /// can succeed.
    pub async fn change_devices(
        &self,
        machine: &Machine,
        command: HotplugCommand,
    ) -> Result<Result<(), MachineError>, StorageError> {
        let (vm, runs) = (machine.key().vm, Arc::clone(&machine.state().borrow().spec));
        let (disk, is_new) = match &command {
            HotplugCommand::AddDisk { disk, .. } => (Some(disk), true),
            HotplugCommand::ResizeDisk { name, .. } => (runs.disks.iter().find(|it| it.name == *name), false),
            _ => (None, false),
        };
        let has_record = |view: &ClusterView| ReplicaSet::for_vm(view, vm).is_some();
        let Some(disk) = disk
            .filter(|it| is_replicable(it) && self.deps.cache.read(has_record))
            .cloned()
        else {
            return Ok(machine.change_devices(command).await);
        };
        let mut exports = BTreeMap::new();
        for target in members(&self.deps, vm, &runs) {
            let address = self
                .prepare_replica(vm, &target, &disk, is_new)
                .await
                .map_err(|error| {
                    let host = self.deps.cache.read(|view| view.host_name(target.host));
                    StorageError::Replication(format!(
                        "the replica on host {host} is not ready: {}",
                        error_chain(&error)
                    ))
                })?;
            exports.extend(address.map(|address| (target.name, address)));
        }
        // A merge or a seal must not prolong the pause.
        let _lock = self.deps.context.vm_locks.lock(vm).await;
        let (answer, answered) = oneshot::channel();
        let change = DiskChange {
            command,
            disk,
            exports,
            answer,
        };
        // A request that is not taken is dropped with its answer.
        let _ = self
            .get_or_spawn(vm)
            .requests
            .try_send(KeeperRequest::ChangeDisk(Box::new(change)));
        let changed = timeout(READY_TIMEOUT, answered).await.ok().and_then(Result::ok);
        let changed = changed.unwrap_or_else(|| Err("the replicas are busy".to_owned()));
        changed.map_err(StorageError::Replication)
    }

    /// Returns the address at which the replica exports a new disk. `None`: it is not new, or needs a resync.
    async fn prepare_replica(
        &self,
        vm: VmId,
        target: &ResyncTarget,
        disk: &Disk,
        is_new: bool,
    ) -> Result<Option<SocketAddr>, KeeperError> {
        let disks = &self.deps.disks;
        match is_new
            && disks
                .vm_paths(vm, &disks.created_spec(vm)?)
                .await?
                .is_empty(disk)
                .await?
        {
            true => export_disk(target, disk, true).await,
            // This changes nothing. It is answered once a merge there has given way, before the guest is paused.
            false => target.open(change_request(target, None)).await.map(|_| None),
        }
    }
}
