//! Seals the in-sync replicas together with the primary. They prepare first, so that the guest's pause is short.
//!
//! Must never: report success for a replica that may lack a write from before the pause.

use std::time::Duration;

use futures::future::try_join_all;
use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::snapshots;
use plasmavmc_kvm::layers::{LayerChain, blocking_io, commit_seals, seal_offline};
use plasmavmc_kvm::storage_daemon;
use plasmavmc_proto::node::{SealReplicaRequest, SealReplicaResponse};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::task;
use plasmavmc_types::{Disk, HostId, OperationId, VmId, VmSpec};
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

use super::peer::{PeerStream, next_message, parse_id};
use super::seal::{prepare_seals, undo_seals};
use super::{DiskManager, DisksError, VmPaths, layered_disks};
use crate::pools::replica_meta_dir;

const PREPARE_TIMEOUT: Duration = Duration::from_secs(15);
/// The primary freezes the guest's file systems between the two requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Replicas that are ready to seal. They undo their preparations when this is dropped.
pub(super) struct PreparedReplicas(Vec<PeerStream<SealReplicaRequest, SealReplicaResponse>>);

impl PreparedReplicas {
    pub async fn commit(self, limit: Duration) -> Result<(), DisksError> {
        let commits = self.0.into_iter().map(|mut replica| async move {
            replica.send(SealReplicaRequest::default()).await?;
            replica.receive(limit).await
        });
        try_join_all(commits).await.map(drop)
    }
}

impl DiskManager {
    pub(super) async fn prepare_replicas(
        &self,
        vm: VmId,
        seal: OperationId,
        hosts: &[HostId],
        empty_disks: &[String],
    ) -> Result<PreparedReplicas, DisksError> {
        let mut prepared = Vec::new();
        for host in hosts {
            let first = SealReplicaRequest {
                vm: vm.to_string(),
                seal: seal.to_string(),
                empty_disks: empty_disks.to_vec(),
            };
            let mut replica = PeerStream::open(self, *host, first, |mut client, requests| async move {
                client.seal_replica_layers(requests).await
            })
            .await?;
            replica.receive(PREPARE_TIMEOUT).await?;
            prepared.push(replica);
        }
        Ok(PreparedReplicas(prepared))
    }

    /// The layer chain of a replica's disk on this host, with the monitor of its storage daemon. `None`: no daemon has
    /// it open.
    pub(crate) async fn replica_chain(
        &self,
        vm: VmId,
        spec: &VmSpec,
        paths: &VmPaths,
        disk: &Disk,
    ) -> Result<Option<LayerChain>, DisksError> {
        let volume = paths.volume(disk)?;
        let is_open = blocking_io(storage_daemon::list_exports)
            .await?
            .iter()
            .any(|export| export.path == volume);
        if !is_open {
            return Ok(None);
        }
        Ok(Some(LayerChain {
            qmp: storage_daemon::monitor(&self.replica_meta_dir(vm, spec).await?, disk).await?,
            disk: disk.clone(),
            volume,
        }))
    }

    pub(super) async fn replica_meta_dir(&self, vm: VmId, spec: &VmSpec) -> Result<std::path::PathBuf, DisksError> {
        let pools = std::sync::Arc::clone(&self.context.pools);
        let spec = spec.clone();
        blocking_io(move || Ok(replica_meta_dir(&pools, vm, &spec)))
            .await?
            .ok_or(DisksError::VmInTransition)
    }

    /// Serves the requests of the primary.
    pub fn seal_replica(
        &self,
        requests: Streaming<SealReplicaRequest>,
    ) -> mpsc::Receiver<Result<SealReplicaResponse, Status>> {
        let disks = self.clone();
        let (responses, receiver) = mpsc::channel(2);
        task::spawn(async move {
            let respond = || drop(responses.try_send(Ok(SealReplicaResponse {})));
            match disks.prepare_and_commit(requests, respond).await {
                Ok(()) => respond(),
                Err(error) => {
                    disks.request_file_check();
                    drop(responses.try_send(Err(Status::failed_precondition(error_chain(&error)))));
                }
            }
        });
        receiver
    }

    async fn prepare_and_commit(
        &self,
        mut requests: Streaming<SealReplicaRequest>,
        on_prepared: impl Fn(),
    ) -> Result<(), DisksError> {
        let request = next_message(&mut requests, REQUEST_TIMEOUT).await?;
        let vm = parse_id(&request.vm)?;
        let tag = snapshots::replica_tag(parse_id(&request.seal)?);
        let _lock = self.context.vm_locks.lock(vm).await;
        self.sync_cache().await?;
        let is_clean = self.with_view(|view| {
            let set =
                ReplicaSet::for_vm(view, vm).filter(|set| set.primary() != self.host && set.is_in_sync(self.host))?;
            set.replicas.value.moving.is_none().then_some(set.replicas.value.clean)
        });
        let is_clean = is_clean.ok_or(DisksError::VmInTransition)?;
        let spec = self.created_spec(vm)?;
        let paths = self.vm_paths(vm, &spec).await?;
        let qemu_img = &self.context.qemu_img;
        let mut chains = Vec::new();
        for disk in layered_disks(&spec) {
            let is_empty = request.empty_disks.contains(&disk.name.to_string());
            // A running VM lists only the disks that are not plugged in, and does not seal them.
            if is_empty && !is_clean {
                continue;
            }
            if is_empty && !paths.is_empty(disk).await? {
                let why = format!("disk {} is new, but the replica has an older file of it", disk.name);
                return Err(DisksError::Peer(why));
            }
            match self.replica_chain(vm, &spec, &paths, disk).await? {
                Some(chain) => chains.push(chain),
                None if is_clean => seal_offline(qemu_img, &disk.name, &paths.volume(disk)?, &tag).await?,
                None => {
                    return Err(DisksError::Peer(
                        "the storage daemon of the replica has exited".to_owned(),
                    ));
                }
            }
        }
        let prepared = prepare_seals(&chains, &self.context.drivers(), &tag).await?;
        on_prepared();
        let committed = async {
            next_message(&mut requests, REQUEST_TIMEOUT).await?;
            for (chain, seal) in chains.iter().zip(prepared) {
                commit_seals(&chain.qmp, vec![seal]).await?;
            }
            Ok(())
        };
        undo_seals(&chains, committed.await).await
    }
}
