//! Seals all disks of a VM at one moment, and reads what is sealed.
//!
//! Must never: leave a guest frozen or stopped; count the layer of a replica that may be from another moment.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::snapshots;
use plasmavmc_core::snapshots::VmDisks;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::visible::is_off;
use plasmavmc_kvm::argv::VolumeLayer;
use plasmavmc_kvm::images::{QemuImg, size_for_display};
use plasmavmc_kvm::layers::{LayerChain, LayerError, blocking_io, commit_seals, seal_offline};
use plasmavmc_kvm::machine::{Machine, QemuPhase};
use plasmavmc_kvm::qmp::Qmp;
use plasmavmc_proto::node::SealReplicaRequest;
use plasmavmc_storage::content::DiskReader;
use plasmavmc_storage::replicas;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{peers, task};
use plasmavmc_types::{Address, Consistency, Disk, HostId, OperationId, ReplicaEpoch, VmId, VmSpec};
use tokio::time::timeout;

use super::{DiskManager, DisksError, VmPaths, layer_tag, own_disks, vm_spec};
use crate::pools::replica_meta_dir;

const ADOPTION_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest time that the guest is paused while waiting for a replica.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(3);

/// The disks of a VM at one moment.
#[derive(Debug)]
pub struct SealedDisks {
    pub consistency: Consistency,
    pub at_ms: u64,
    pub on_replicas: bool,
    /// The VM as it was then.
    pub spec: VmSpec,
    /// By name.
    pub disks: BTreeMap<String, SealedDisk>,
    paths: VmPaths,
}

impl SealedDisks {
    /// In bytes, by name.
    pub fn sizes(&self) -> BTreeMap<String, u64> {
        let disks = self.disks.iter();
        disks.map(|(name, disk)| (name.clone(), disk.size_bytes)).collect()
    }

    /// Tells users which of these disks were not sealed.
    pub fn unsealed_disk_notes<'a>(&self, disks: impl Iterator<Item = &'a Disk>) -> Vec<String> {
        let omitted = disks.filter(|disk| !self.disks.contains_key(disk.name.as_str()));
        let note = |disk: &Disk| format!("disk {} is not included", disk.name);
        omitted.map(note).collect()
    }
}

#[derive(Debug)]
pub struct SealedDisk {
    pub disk: Disk,
    pub size_bytes: u64,
    /// The one that was sealed comes first.
    layers: Vec<VolumeLayer>,
}

/// The in-sync replicas, with the epochs of their exports.
type InSyncReplicas = Vec<(HostId, ReplicaEpoch, Address)>;

impl DiskManager {
    /// The job must be unfinished: nothing else retains its layers.
    pub async fn seal(&self, vm: VmId, job: OperationId, with_replicas: bool) -> Result<SealedDisks, DisksError> {
        // A server that has just started may not have adopted the QEMU yet. If it does not in time, the seal says so.
        let is_adopted = |view: &ClusterView| {
            let runs = snapshots::is_vm_steady(view, vm) && view.vms.get(&vm).is_some_and(|vm| !is_off(vm));
            (!runs || self.machine(vm).is_some()).then_some(())
        };
        let _ = timeout(ADOPTION_TIMEOUT, self.store.wait_for(is_adopted)).await;
        let disks = self.clone();
        // Continues if the caller is cancelled.
        let seals = task::spawn(async move { disks.lock_and_seal(vm, job, with_replicas).await });
        seals.await.map_err(std::io::Error::from)?
    }

    /// Fails unless the VM is placed here, and its disks may be sealed.
    pub fn local_disks<'a>(&self, view: &'a ClusterView, vm: VmId) -> Result<VmDisks<'a>, DisksError> {
        let vm_disks = VmDisks::for_vm(view, vm)?;
        vm_disks.check_not_busy()?;
        (vm_disks.host == self.host)
            .then_some(vm_disks)
            .ok_or(DisksError::VmInTransition)
    }

    async fn lock_and_seal(&self, vm: VmId, job: OperationId, with_replicas: bool) -> Result<SealedDisks, DisksError> {
        let _lock = self.context.vm_locks.lock(vm).await;
        // Hosts maintain the layers only of VMs that have a snapshot record.
        let is_first = |view: &ClusterView| view.vms.get(&vm).is_some_and(|vm| vm.restore_points.is_none());
        self.commit_change(|view| Ok(snapshots::edit_restore_points(view, vm, |_| ()).filter(|_| is_first(view))))
            .await?;
        let (spec, made, is_off) = self.with_view(|view| {
            let vm_disks = self.local_disks(view, vm)?;
            let spec = vm_disks.record.value.spec().clone();
            Ok::<_, DisksError>((spec, vm_disks.disks(), vm_disks.is_off()))
        })?;
        let paths = self.vm_paths(vm, &spec).await?;
        let at_ms = wall_ms();
        let (consistency, on_replicas) = match is_off {
            true => self.seal_offline(vm, job, &paths, with_replicas).await?,
            false => self.seal_running(vm, job, (&paths, &made), with_replicas).await?,
        };
        let mut disks = BTreeMap::new();
        for disk in made {
            let layers = paths.layers(&disk).await?.split_off(1);
            let sealed = layers.first().filter(|layer| layer_tag(layer) == snapshots::tag(job));
            let path = sealed.ok_or(DisksError::VmInTransition)?.path.clone();
            let size_bytes = blocking_io(move || size_for_display(&path)).await?;
            let sealed = SealedDisk {
                disk,
                size_bytes,
                layers,
            };
            disks.insert(sealed.disk.name.to_string(), sealed);
        }
        Ok(SealedDisks {
            consistency,
            at_ms,
            on_replicas,
            spec,
            disks,
            paths,
        })
    }

    /// Also returns whether the replicas were sealed.
    async fn seal_offline(
        &self,
        vm: VmId,
        job: OperationId,
        paths: &VmPaths,
        with_replicas: bool,
    ) -> Result<(Consistency, bool), DisksError> {
        let while_off = |view: &ClusterView| {
            let vm_disks = self.local_disks(view, vm)?;
            let write = vm_disks.edit_restore_points(|points| points.sealing = Some(job));
            vm_disks
                .is_off()
                .then_some(Some(write))
                .ok_or(DisksError::VmInTransition)
        };
        // With a shared pool, the VM could start on another host.
        self.commit_change(while_off).await?;
        let (disks, is_clean) = self.with_view(|view| {
            let is_clean = ReplicaSet::for_vm(view, vm).is_some_and(|replica_set| replica_set.replicas.value.clean);
            (VmDisks::for_vm(view, vm).map(|vm_disks| vm_disks.disks()), is_clean)
        });
        for disk in disks? {
            let (volume, tag) = (paths.volume(&disk)?, snapshots::tag(job));
            seal_offline(&self.context.qemu_img, &disk.name, &volume, &tag).await?;
        }
        // Replicas are identical only after a clean shutdown.
        let on_replicas = with_replicas && is_clean && self.seal_replicas(vm, job, &self.in_sync_replicas(vm)).await;
        self.commit_change(|view| Ok(snapshots::edit_restore_points(view, vm, |points| points.sealing = None)))
            .await?;
        Ok((Consistency::Off, on_replicas))
    }

    /// The machine of a VM, if it is the one that the cluster knows, and its guest has begun and not ended.
    pub(super) fn steady_machine(&self, vm: VmId) -> Option<Machine> {
        let machine = self.machine(vm)?;
        let attempt = self.with_view(|view| Some(view.vms.get(&vm)?.current_status()?.value.attempt));
        let state = machine.state().borrow().clone();
        let is_steady = matches!(state.phase, QemuPhase::Running | QemuPhase::Paused(_)) && !state.frozen;
        (is_steady && attempt == Some(machine.key().attempt)).then_some(machine)
    }

    async fn seal_running(
        &self,
        vm: VmId,
        job: OperationId,
        (paths, disks): (&VmPaths, &[Disk]),
        with_replicas: bool,
    ) -> Result<(Consistency, bool), DisksError> {
        let machine = self.steady_machine(vm).ok_or(DisksError::VmInTransition)?;
        let (qmp, _devices) = machine.borrow_monitor().await?;
        let runs = std::sync::Arc::clone(&machine.state().borrow().spec);
        let chain = |desired: &Disk| {
            // As QEMU has it. A disk that waits for a restart to be added or changed cannot be sealed with the others.
            let disk = own_disks(&runs).find(|disk| (&disk.name, &disk.location) == (&desired.name, &desired.location));
            let disk = disk
                .ok_or_else(|| LayerError::ChainMismatch(desired.name.clone()))?
                .clone()
                .with_default_aio(machine.state().borrow().default_aio);
            let (qmp, volume) = (qmp.clone(), paths.volume(desired)?);
            Ok(LayerChain { qmp, disk, volume })
        };
        let chains: Vec<LayerChain> = disks.iter().map(chain).collect::<Result<_, DisksError>>()?;
        let sealed = self.seal_chains(&machine, &qmp, &chains, (job, with_replicas)).await;
        machine.unquiesce().await;
        for chain in chains.iter().filter(|_| sealed.is_err()) {
            // If this fails too, it is done before the next change.
            let _ = chain.recover().await;
        }
        sealed
    }

    async fn seal_chains(
        &self,
        machine: &Machine,
        qmp: &Qmp,
        chains: &[LayerChain],
        (job, with_replicas): (OperationId, bool),
    ) -> Result<(Consistency, bool), DisksError> {
        let (vm, tag, mut prepared) = (machine.key().vm, snapshots::tag(job), Vec::new());
        for chain in chains {
            prepared.push(chain.prepare_seal(&self.context.qemu_img, &tag).await?);
        }
        let consistency = match machine.quiesce().await {
            true => Consistency::Frozen,
            false => Consistency::Crash,
        };
        let replicas = if with_replicas {
            self.in_sync_replicas(vm)
        } else {
            Vec::new()
        };
        let halted = if replicas.is_empty() {
            None
        } else {
            machine.halt_and_flush(qmp).await?
        };
        let switched = commit_seals(qmp, prepared).await;
        let mut on_replicas = false;
        if let Some(halted) = halted {
            let are_sealed = switched.is_ok() && self.seal_replicas(vm, job, &replicas).await;
            // A replica that fell out of sync before the guest was paused is missing writes.
            on_replicas = halted.resume().await? && are_sealed && self.in_sync_replicas(vm) == replicas;
        }
        switched?;
        Ok((consistency, on_replicas))
    }

    fn in_sync_replicas(&self, vm: VmId) -> InSyncReplicas {
        self.with_view(|view| {
            let Some(replica_set) = ReplicaSet::for_vm(view, vm) else {
                return Vec::new();
            };
            let others =
                peers::vm_host_addresses(view).filter(|(host, ..)| *host != self.host && replica_set.is_in_sync(*host));
            let replica = |(host, _, address): (HostId, _, &Address)| {
                Some((host, replica_set.replica(host)?.export, address.clone()))
            };
            others.filter_map(replica).collect()
        })
    }

    /// Returns whether all of them have done it in time.
    async fn seal_replicas(&self, vm: VmId, job: OperationId, replicas: &InSyncReplicas) -> bool {
        let asks = replicas.iter().map(async |(host, _, address)| {
            let (vm, job) = (vm.to_string(), job.to_string());
            let request = SealReplicaRequest { vm: vm.clone(), job };
            let call = |mut server: peers::NodeRpcClient| async move { server.seal_replica(request).await };
            let answer = peers::call(&self.tls, address, REPLICA_TIMEOUT, call).await;
            answer
                .inspect_err(|status| tracing::warn!(vm, %host, why = status.message(), "failed to take the snapshot on a replica"))
                .is_ok()
        });
        !replicas.is_empty() && join_all(asks).await.into_iter().all(|is_sealed| is_sealed)
    }

    /// The layer chain of a replica's disk on this host, with the monitor of its storage daemon. `None`: no daemon has
    /// it open.
    pub(super) async fn replica_chain(
        &self,
        vm: VmId,
        spec: &VmSpec,
        paths: &VmPaths,
        disk: &Disk,
    ) -> Result<Option<LayerChain>, DisksError> {
        let volume = paths.volume(disk)?;
        let opened = blocking_io(replicas::list_exports).await?;
        let Some(notes) =
            replica_meta_dir(self.context.pools(), vm, spec).filter(|_| opened.iter().any(|it| it.path == volume))
        else {
            return Ok(None);
        };
        let (qmp, disk) = (replicas::monitor(&notes, disk).await?, disk.clone());
        Ok(Some(LayerChain { qmp, disk, volume }))
    }

    /// Called by the primary while the guest is not executing.
    pub async fn seal_replica(&self, vm: VmId, job: OperationId) -> Result<(), DisksError> {
        let disks = self.clone();
        let seals = task::spawn(async move {
            let _lock = disks.context.vm_locks.lock(vm).await;
            disks.sync_cache().await?;
            let spec = disks.with_view(|view| {
                let replica_set = ReplicaSet::for_vm(view, vm)
                    .filter(|replica_set| replica_set.primary() != disks.host && replica_set.is_in_sync(disks.host));
                let is_open = snapshots::disk_jobs(view, vm).any(|(open, _)| open.id == job);
                replica_set
                    .filter(|_| is_open)
                    .ok_or(DisksError::VmInTransition)
                    .and_then(|_| vm_spec(view, vm))
            })?;
            let paths = disks.vm_paths(vm, &spec).await?;
            let tag = snapshots::replica_tag(job);
            let qemu_img = &disks.context.qemu_img;
            for disk in own_disks(&spec) {
                match disks.replica_chain(vm, &spec, &paths, disk).await? {
                    Some(chain) => seal_chain(&chain, qemu_img, &tag).await?,
                    None => seal_offline(qemu_img, &disk.name, &paths.volume(disk)?, &tag).await?,
                }
            }
            Ok(())
        });
        seals.await.map_err(std::io::Error::from)?
    }

    /// Opens sealed disks. `since` gives the job whose seal is the base of an incremental read. The result says for
    /// each disk whether this host still has that layer; if not, the whole disk is read.
    pub async fn open_sealed_disks(
        &self,
        sealed: &SealedDisks,
        since: impl Fn(&str, &SealedDisk) -> Option<OperationId>,
    ) -> Result<Vec<(String, DiskReader, bool)>, DisksError> {
        let (programs, mut opens) = (self.disk_tools(), Vec::new());
        for (name, sealed_disk) in &sealed.disks {
            let SealedDisk { disk, layers, .. } = sealed_disk;
            let since = since(name, sealed_disk).map(snapshots::tag);
            let newest = layers
                .iter()
                .position(|layer| Some(layer_tag(layer)) == since.as_deref());
            let path = &layers.first().ok_or(DisksError::VmInTransition)?.path;
            let (placed, programs) = (sealed.paths.0.with_image_files(&disk.location, path, layers), &programs);
            opens.push(async move {
                let reader = programs.open_reader(disk, &placed, newest).await?;
                Ok((name.clone(), reader, newest.is_some()))
            });
        }
        try_join_all(opens).await
    }
}

/// Seals one disk that a program has open.
pub(super) async fn seal_chain(chain: &LayerChain, qemu_img: &QemuImg, tag: &str) -> Result<(), DisksError> {
    let prepared = chain.prepare_seal(qemu_img, tag).await?;
    Ok(commit_seals(&chain.qmp, vec![prepared]).await?)
}
