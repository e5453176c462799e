//! Seals all disks of a VM at one moment, and reads what is sealed.
//!
//! Must never: leave a guest frozen or stopped; count the layer of a replica that may be from another moment.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::content::DiskReader;
use futures::future::try_join_all;
use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::snapshots;
use plasmavmc_core::snapshots::VmDisks;
use plasmavmc_core::snapshots::seals::{self, SealPurpose};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::visible::is_off;
use plasmavmc_kvm::images::QemuImg;
use plasmavmc_kvm::layers::{LayerChain, LayerError, PreparedSeal, commit_seals};
use plasmavmc_kvm::machine::{Machine, QemuPhase};
use plasmavmc_kvm::qmp::Qmp;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{chain::error_chain, task};
use plasmavmc_types::{Consistency, Disk, DiskFormat, OperationId, VmId, VmSpec};
use tokio::time::timeout;

use super::replica_seal::PreparedReplicas;
use super::{DiskManager, DisksError, VmPaths, own_disks};
use crate::pools::driver::{Drivers, Seal};

const ADOPTION_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest time that the guest is paused while waiting for a replica: for an operation, and for a checkpoint.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(3);
const CHECKPOINT_TIMEOUT: Duration = Duration::from_millis(800);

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
    vm: VmId,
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
    seal: Seal,
}

/// One seal of all disks of a VM.
#[derive(Clone, Copy)]
struct SealRequest<'a> {
    vm: VmId,
    id: OperationId,
    purpose: SealPurpose,
    paths: &'a VmPaths,
    disks: &'a [Disk],
}

/// The consistency of a seal, and the outcome on the replicas.
type SealOutcome = (Consistency, Result<(), DisksError>);

impl DiskManager {
    /// If `job` is an operation, it must be unfinished: nothing else retains its layers.
    pub async fn seal(&self, vm: VmId, job: OperationId, purpose: SealPurpose) -> Result<SealedDisks, DisksError> {
        // A server that has just started may not have adopted the QEMU yet. If it does not in time, the seal says so.
        let is_adopted = |view: &ClusterView| {
            let runs = snapshots::is_vm_steady(view, vm) && view.vms.get(&vm).is_some_and(|vm| !is_off(vm));
            (!runs || self.machine(vm).is_some()).then_some(())
        };
        let _ = timeout(ADOPTION_TIMEOUT, self.store.wait_for(is_adopted)).await;
        let disks = self.clone();
        // Continues if the caller is cancelled.
        let seals = task::spawn(async move { disks.lock_and_seal(vm, job, purpose).await });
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

    async fn lock_and_seal(&self, vm: VmId, job: OperationId, purpose: SealPurpose) -> Result<SealedDisks, DisksError> {
        let _lock = self.context.vm_locks.lock(vm).await;
        self.sync_cache().await?;
        let (spec, mut made, is_off) = self.with_view(|view| {
            let vm_disks = VmDisks::for_vm(view, vm)?;
            if purpose.is_job() {
                vm_disks.check_not_busy()?;
            }
            if vm_disks.host != self.host || vm_disks.are_changing_hands() {
                return Err(DisksError::VmInTransition);
            }
            Ok((
                vm_disks.record.value.spec().clone(),
                vm_disks.disks(),
                vm_disks.is_idle(),
            ))
        })?;
        made.retain(|disk| disk.format == DiskFormat::Qcow2);
        let paths = self.vm_paths(vm, &spec).await?;
        let at_ms = wall_ms();
        let request = SealRequest {
            vm,
            id: job,
            purpose,
            paths: &paths,
            disks: &made,
        };
        let (consistency, on_replicas) = self.seal_and_confirm(request, is_off).await?;
        let mut disks = BTreeMap::new();
        // Only the seal of an operation is read through this result, and certainly trusted.
        for disk in made.into_iter().filter(|_| purpose.is_job()) {
            let seal = self.find_seal(vm, &paths, &disk, job).await?;
            let size_bytes = seal.size_bytes;
            let sealed = SealedDisk { disk, size_bytes, seal };
            disks.insert(sealed.disk.name.to_string(), sealed);
        }
        Ok(SealedDisks {
            consistency,
            at_ms,
            on_replicas,
            spec,
            disks,
            vm,
            paths,
        })
    }

    /// Also returns whether the replicas were sealed.
    async fn seal_and_confirm(
        &self,
        request: SealRequest<'_>,
        is_off: bool,
    ) -> Result<(Consistency, bool), DisksError> {
        let SealRequest { vm, id, purpose, .. } = request;
        let replicas = self.identical_replicas(vm, is_off);
        let mut hosts: Vec<_> = replicas
            .iter()
            .filter(|_| purpose.includes_replicas())
            .map(|(host, _)| *host)
            .collect();
        let pinned = if let SealPurpose::Resync(host) = purpose {
            vec![host]
        } else {
            hosts.clone()
        };
        // This also creates the record without which hosts do not maintain the layers.
        self.commit_change(|view| Ok(seals::pin(view, vm, id, &pinned))).await?;
        let prepared = match self.prepare_replicas(vm, id, &hosts).await {
            Err(error) if purpose == SealPurpose::Checkpoint => return Err(error),
            Ok(_) if hosts.is_empty() => Err(DisksError::VmInTransition),
            prepared => prepared,
        };
        let (consistency, mut on_replicas) = if is_off {
            self.seal_offline(request, prepared).await?
        } else {
            self.seal_running(request, prepared).await?
        };
        if purpose == SealPurpose::Snapshot {
            let sealed = if on_replicas.is_ok() { hosts.as_slice() } else { &[] };
            on_replicas = on_replicas.and(self.snapshot_firmware(vm, id, sealed).await?);
        }
        // A replica that fell out of sync before the guest was paused is missing writes.
        if self.identical_replicas(vm, is_off) != replicas {
            on_replicas = Err(DisksError::VmInTransition);
        }
        if let Err(error) = &on_replicas
            && !hosts.is_empty()
        {
            tracing::warn!(%vm, error = %error_chain(error), "failed to seal the replicas");
            hosts.clear();
        }
        self.commit_change(|view| {
            let set = ReplicaSet::for_vm(view, vm).filter(|_| purpose.includes_replicas());
            let confirm = |set| {
                seals::confirm(&set, self.host, (id, purpose), &hosts, wall_ms()).ok_or(DisksError::VmInTransition)
            };
            set.map(confirm).transpose()
        })
        .await?;
        if purpose == SealPurpose::Checkpoint {
            on_replicas?;
        }
        Ok((consistency, !hosts.is_empty()))
    }

    async fn seal_offline(
        &self,
        request: SealRequest<'_>,
        replicas: Result<PreparedReplicas, DisksError>,
    ) -> Result<SealOutcome, DisksError> {
        let SealRequest { vm, id, paths, .. } = request;
        let while_off = |view: &ClusterView| {
            let vm_disks = self.local_disks(view, vm)?;
            let write = vm_disks.edit_restore_points(|points| points.sealing = Some(id));
            vm_disks
                .is_idle()
                .then_some(Some(write))
                .ok_or(DisksError::VmInTransition)
        };
        // With a shared pool, the VM could start on another host.
        self.commit_change(while_off).await?;
        self.context.fence_old_writers(vm, self.spec(vm)?.own_pools()).await?;
        for disk in request.disks {
            self.driver(disk)?
                .seal_offline(disk, &paths.volume(disk)?, &snapshots::tag(id))
                .await?;
        }
        let on_replicas = async { replicas?.commit(REPLICA_TIMEOUT).await }.await;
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
        request: SealRequest<'_>,
        replicas: Result<PreparedReplicas, DisksError>,
    ) -> Result<SealOutcome, DisksError> {
        let machine = self.steady_machine(request.vm).ok_or(DisksError::VmInTransition)?;
        let (qmp, _devices) = machine.borrow_monitor().await?;
        let chains = open_chains(&machine, &qmp, request.paths, request.disks)?;
        let prepared = prepare_seals(&chains, &self.context.drivers(), &snapshots::tag(request.id)).await?;
        let is_job = request.purpose.is_job();
        let consistency = if is_job && machine.quiesce().await {
            Consistency::Frozen
        } else {
            Consistency::Crash
        };
        let sealed = async {
            let halted = if replicas.is_ok() {
                machine.halt_and_flush(&qmp).await?
            } else {
                None
            };
            let Some(halted) = halted else {
                commit_seals(&qmp, prepared).await?;
                return Ok(replicas.and(Err(DisksError::VmInTransition)));
            };
            let limit = if is_job { REPLICA_TIMEOUT } else { CHECKPOINT_TIMEOUT };
            let (local, remote) = tokio::join!(commit_seals(&qmp, prepared), async { replicas?.commit(limit).await });
            let stayed_paused = halted.resume().await?;
            local?;
            Ok::<_, DisksError>(if stayed_paused {
                remote
            } else {
                Err(DisksError::VmInTransition)
            })
        };
        let sealed = sealed.await;
        machine.unquiesce().await;
        Ok((consistency, undo_seals(&chains, sealed).await?))
    }

    /// Opens sealed disks. `since` gives the job whose seal is the base of an incremental read. The result says for
    /// each disk whether this host still has that layer; if not, the whole disk is read.
    pub async fn open_sealed_disks(
        &self,
        sealed: &SealedDisks,
        since: impl Fn(&str, &SealedDisk) -> Option<OperationId>,
    ) -> Result<Vec<(String, DiskReader, bool)>, DisksError> {
        let trusted = self.trusted_seals(sealed.vm);
        let (trusted, since, resources) = (&trusted, &since, &sealed.paths.0);
        let opens = sealed.disks.iter().map(|(name, sealed_disk)| {
            let base = since(name, sealed_disk);
            async move {
                let SealedDisk { disk, seal, .. } = sealed_disk;
                let driver = self.driver(disk)?;
                if let Some(base) = base
                    && let Some(base) = driver.find_seal(&seal.volume, trusted, base).await?
                    && let Some(reader) = driver.open_changes(disk, resources, [&base, seal]).await?
                {
                    return Ok((name.clone(), reader, true));
                }
                Ok((
                    name.clone(),
                    driver.open_reader(disk, &seal.resources(disk, resources)).await?,
                    false,
                ))
            }
        });
        try_join_all(opens.collect::<Vec<_>>()).await
    }
}

/// Seals one disk that a program has open.
pub(crate) async fn seal_chain(chain: &LayerChain, qemu_img: &QemuImg, tag: &str) -> Result<(), DisksError> {
    let prepared = chain.prepare_seal(qemu_img, tag).await?;
    Ok(commit_seals(&chain.qmp, vec![prepared]).await?)
}

/// These disks as a QEMU has them open. One that waits for a restart to be added or changed cannot be sealed.
pub(crate) fn open_chains<'a>(
    machine: &Machine,
    qmp: &Qmp,
    paths: &VmPaths,
    disks: impl IntoIterator<Item = &'a Disk>,
) -> Result<Vec<LayerChain>, DisksError> {
    let state = machine.state().borrow().clone();
    let chain = |desired: &Disk| {
        let disk = own_disks(&state.spec).find(|disk| disk.name == desired.name && disk.location == desired.location);
        let disk = disk.ok_or_else(|| LayerError::ChainMismatch(desired.name.clone()))?;
        Ok(LayerChain {
            qmp: qmp.clone(),
            disk: disk.clone().with_default_aio(state.default_aio),
            volume: paths.volume(desired)?,
        })
    };
    disks.into_iter().map(chain).collect()
}

pub(crate) async fn prepare_seals(
    chains: &[LayerChain],
    drivers: &Drivers,
    tag: &str,
) -> Result<Vec<PreparedSeal>, DisksError> {
    let mut prepared = Vec::new();
    for chain in chains {
        let seal = async { drivers.for_disk(&chain.disk)?.prepare_seal(chain, tag).await };
        prepared.push(undo_seals(chains, seal.await).await?);
    }
    Ok(prepared)
}

/// Undoes prepared seals if `result` is an error.
pub(crate) async fn undo_seals<T, E>(chains: &[LayerChain], result: Result<T, E>) -> Result<T, E> {
    if result.is_err() {
        for chain in chains {
            // If this fails too, it is done before the next change.
            let _ = chain.recover().await;
        }
    }
    result
}
