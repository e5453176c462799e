//! Executes the steps of [`plasmavmc_core::disks::seal`], and reads what is sealed.

use std::collections::BTreeMap;
use std::time::Duration;

use super::verify::{VerifiedReader, Verifier};
use futures::future::try_join_all;
use plasmavmc_core::disks::seal::{SealOutcome, SealStep, Sealing, VmChanged};
use plasmavmc_core::snapshots;
use plasmavmc_core::snapshots::VmDisks;
use plasmavmc_core::snapshots::raw::RawDisks;
use plasmavmc_core::snapshots::seals::SealPurpose;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::visible::is_off;
use plasmavmc_kvm::images::QemuImg;
use plasmavmc_kvm::layers::{LayerChain, LayerError, PreparedSeal, commit_seals};
use plasmavmc_kvm::machine::{HaltedGuest, Machine, QemuPhase};
use plasmavmc_kvm::qmp::Qmp;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{chain::error_chain, task};
use plasmavmc_types::{Consistency, Disk, DiskFormat, OperationId, VmId, VmSpec};
use tokio::sync::OwnedMutexGuard;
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

/// What one seal holds between its steps.
struct Sealer<'a> {
    disks: &'a DiskManager,
    vm: VmId,
    spec: &'a VmSpec,
    paths: &'a VmPaths,
    sealed: &'a [Disk],
    /// The names of the empty disks that are left out.
    unplugged: &'a [String],
    consistency: Consistency,
    replicas: Option<PreparedReplicas>,
    running: Option<RunningDisks>,
}

struct RunningDisks {
    machine: Machine,
    qmp: Qmp,
    _devices: OwnedMutexGuard<()>,
    chains: Vec<LayerChain>,
    prepared: Vec<PreparedSeal>,
    halted: Option<HaltedGuest>,
}

/// The outer result is that of this host, the inner one that of the replicas.
type StepResult = Result<Result<(), DisksError>, DisksError>;

impl From<VmChanged> for DisksError {
    fn from(_: VmChanged) -> Self {
        Self::VmInTransition
    }
}

impl DiskManager {
    /// If `operation` is an operation, it must be unfinished: nothing else retains its layers.
    pub async fn seal(
        &self,
        vm: VmId,
        operation: OperationId,
        purpose: SealPurpose,
    ) -> Result<SealedDisks, DisksError> {
        // A server that has just started may not have adopted the QEMU yet. If it does not in time, the seal says so.
        let is_adopted = |view: &ClusterView| {
            let runs = snapshots::is_vm_steady(view, vm) && view.vms.get(&vm).is_some_and(|vm| !is_off(vm));
            (!runs || self.machine(vm).is_some()).then_some(())
        };
        let _ = timeout(ADOPTION_TIMEOUT, self.store.wait_for(is_adopted)).await;
        let disks = self.clone();
        // Continues if the caller is cancelled.
        let seals = task::spawn(async move { disks.lock_and_seal(vm, operation, purpose).await });
        let sealed = seals.await.map_err(std::io::Error::from)?;
        sealed.inspect_err(|_| self.request_file_check())
    }

    /// Fails unless the VM is placed here, and its disks may be sealed.
    pub fn local_disks<'a>(&self, view: &'a ClusterView, vm: VmId) -> Result<VmDisks<'a>, DisksError> {
        let vm_disks = VmDisks::for_vm(view, vm)?;
        vm_disks.check_not_busy()?;
        (vm_disks.host == self.host)
            .then_some(vm_disks)
            .ok_or(DisksError::VmInTransition)
    }

    async fn lock_and_seal(
        &self,
        vm: VmId,
        operation: OperationId,
        purpose: SealPurpose,
    ) -> Result<SealedDisks, DisksError> {
        let _lock = self.context.vm_locks.lock(vm).await;
        self.sync_cache().await?;
        let (spec, mut made, mut seal) = self.with_view(|view| {
            let vm_disks = VmDisks::for_vm(view, vm)?;
            if purpose.is_for_operation() {
                vm_disks.check_not_busy()?;
            }
            let seal = Sealing::begin(view, vm, self.host, operation, purpose)?;
            Ok::<_, DisksError>((vm_disks.record.value.spec().clone(), vm_disks.disks(), seal))
        })?;
        made.retain(|disk| disk.format == DiskFormat::Qcow2);
        let paths = self.vm_paths(vm, &spec).await?;
        let mut unplugged = Vec::new();
        if !seal.is_off && purpose.includes_replicas() {
            unplugged = self.unplugged_empty_disks(vm, &paths, &made).await?;
            made.retain(|disk| !unplugged.contains(&disk.name.to_string()));
        }
        let at_ms = wall_ms();
        let sealer = Sealer {
            disks: self,
            vm,
            spec: &spec,
            paths: &paths,
            sealed: &made,
            unplugged: &unplugged,
            consistency: if seal.is_off {
                Consistency::Off
            } else {
                Consistency::Crash
            },
            replicas: None,
            running: None,
        };
        let consistency = sealer.run(&mut seal).await?;
        let on_replicas = !seal.replicas().is_empty();
        let mut disks = BTreeMap::new();
        // Only the seal of an operation is read through this result, and certainly trusted.
        for disk in made.into_iter().filter(|_| purpose.is_for_operation()) {
            let seal = self.find_seal(vm, &paths, &disk, operation).await?;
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

    /// The names of the disks that were created, but that QEMU does not have, and that hold no data. A seal leaves them
    /// out, like those that are not created yet, unless it would have no disk at all.
    async fn unplugged_empty_disks(&self, vm: VmId, paths: &VmPaths, made: &[Disk]) -> Result<Vec<String>, DisksError> {
        let Some(machine) = self.machine(vm) else {
            return Ok(Vec::new());
        };
        let running = machine.state().borrow().spec.clone();
        let is_unplugged = |disk: &&Disk| running.disks.iter().all(|open| open.name != disk.name);
        let unplugged = Vec::from_iter(made.iter().filter(is_unplugged));
        if unplugged.len() == made.len() {
            return Ok(Vec::new());
        }
        paths.empty_disks(unplugged).await
    }

    /// The machine of a VM, if it is the one that the cluster knows, and its guest has begun and not ended.
    pub(super) fn steady_machine(&self, vm: VmId) -> Option<Machine> {
        let machine = self.machine(vm)?;
        let attempt = self.with_view(|view| Some(view.vms.get(&vm)?.current_status()?.value.attempt));
        let state = machine.state().borrow().clone();
        let is_steady = matches!(state.phase, QemuPhase::Running | QemuPhase::Paused(_)) && !state.frozen;
        (is_steady && attempt == Some(machine.key().attempt)).then_some(machine)
    }

    /// Opens sealed disks. `since` gives the operation whose seal is the base of an incremental read. The result says for
    /// each disk whether this host still has that layer; if not, the whole disk is read.
    pub async fn open_sealed_disks(
        &self,
        sealed: &SealedDisks,
        since: impl Fn(&str, &SealedDisk) -> Option<OperationId>,
    ) -> Result<Vec<(String, VerifiedReader, bool)>, DisksError> {
        if sealed.disks.values().any(|it| !it.seal.layers.is_empty()) {
            self.await_checksums(sealed.vm).await;
        }
        let trusted = self.trusted_seals(sealed.vm);
        let (trusted, since, resources) = (&trusted, &since, &sealed.paths.0);
        let opens = sealed.disks.iter().map(|(name, sealed_disk)| {
            let base = since(name, sealed_disk);
            async move {
                let SealedDisk { disk, seal, .. } = sealed_disk;
                let driver = self.driver(disk)?;
                let mut verifier = Verifier::new(self, sealed.vm, &sealed.paths, disk, &seal.layers).await?;
                // It would fail on a cluster that is marked as lost, too.
                Box::pin(verifier.repair_unrecorded(|fetched| !fetched.has_asked_all)).await?;
                if let Some(base) = base
                    && let Some(base) = driver.find_seal(&seal.volume, trusted, base).await?
                    && let Some(reader) = driver.open_changes(disk, resources, [&base, seal]).await?
                {
                    return Ok((name.clone(), VerifiedReader { reader, verifier }, true));
                }
                let reader = driver.open_reader(disk, &seal.resources(disk, resources)).await?;
                Ok((name.clone(), VerifiedReader { reader, verifier }, false))
            }
        });
        try_join_all(opens.collect::<Vec<_>>()).await
    }

    /// Opens a disk that the seal has left out, and returns its size in bytes. [`Self::check_raw_disks`] has to follow.
    pub async fn open_raw_disk(&self, sealed: &SealedDisks, disk: &Disk) -> Result<(VerifiedReader, u64), DisksError> {
        let verifier = Verifier::new(self, sealed.vm, &sealed.paths, disk, &[]).await?;
        let reader = self.driver(disk)?.open_reader(disk, &sealed.paths.0).await?;
        let size_bytes = reader.size_bytes();
        Ok((VerifiedReader { reader, verifier }, size_bytes))
    }

    /// Fails if the guest may have written to these disks while they were read.
    pub async fn check_raw_disks(&self, raw: &RawDisks) -> Result<(), DisksError> {
        if !raw.disks.is_empty() {
            self.sync_cache().await?;
        }
        Ok(self.with_view(|view| raw.check_unchanged(view))?)
    }
}

impl Sealer<'_> {
    async fn run(mut self, seal: &mut Sealing) -> Result<Consistency, DisksError> {
        let (mut failure, mut replica_failure) = (None, None);
        while let Some(step) = seal.next_step() {
            let outcome = match self.execute(seal, step).await {
                Ok(Ok(())) => SealOutcome::Done,
                Ok(Err(error)) => {
                    tracing::warn!(vm = %self.vm, error = %error_chain(&error), "failed to seal the replicas");
                    replica_failure.get_or_insert(error);
                    SealOutcome::ReplicasFailed
                }
                Err(error) => {
                    failure.get_or_insert(error);
                    SealOutcome::Failed
                }
            };
            self.disks.with_view(|view| seal.record(view, outcome));
            self.replicas.take_if(|_| seal.replicas().is_empty());
        }
        match seal.has_failed() {
            true => Err(failure.or(replica_failure).unwrap_or(DisksError::VmInTransition)),
            false => Ok(self.consistency),
        }
    }

    async fn execute(&mut self, seal: &Sealing, step: SealStep) -> StepResult {
        let (disks, vm, tag) = (self.disks, self.vm, snapshots::tag(seal.id));
        let limit = if seal.purpose == SealPurpose::Checkpoint {
            CHECKPOINT_TIMEOUT
        } else {
            REPLICA_TIMEOUT
        };
        let commit_replicas = async |replicas: Option<PreparedReplicas>| match replicas {
            Some(replicas) => replicas.commit(limit).await,
            None => Ok(()),
        };
        let only_if = |is_met: bool| is_met.then_some(()).ok_or(DisksError::VmInTransition);
        match (step, &mut self.running) {
            (SealStep::Commit(commit), _) => disks
                .commit_change(|view| Ok(seal.transaction(commit, view, wall_ms())?))
                .await
                .map(Ok),
            (SealStep::PrepareReplicas, _) => {
                // The disks of a running VM were compared when QEMU opened them.
                let unused = self.sealed.iter().filter(|_| seal.is_off).collect();
                let mut empty_disks = self.paths.empty_disks(unused).await?;
                empty_disks.extend_from_slice(self.unplugged);
                let prepared = disks.prepare_replicas(vm, seal.id, seal.replicas(), &empty_disks).await;
                Ok(prepared.map(|prepared| self.replicas = Some(prepared)))
            }
            (SealStep::SealOffline, _) => {
                disks.context.fence_old_writers(vm, self.spec.own_pools()).await?;
                for disk in self.sealed {
                    disks
                        .driver(disk)?
                        .seal_offline(disk, &self.paths.volume(disk)?, &tag)
                        .await?;
                }
                Ok(commit_replicas(self.replicas.take()).await)
            }
            (SealStep::SaveFirmware, _) => disks.snapshot_firmware(vm, seal.id, seal.replicas()).await,
            (SealStep::Prepare, _) => self.prepare(&tag, seal.purpose).await.map(Ok),
            (_, None) => Ok(Ok(())),
            (SealStep::Halt, Some(running)) => {
                running.halted = running.machine.halt_and_flush(&running.qmp).await?;
                Ok(only_if(running.halted.is_some()))
            }
            (SealStep::Switch, Some(running)) => {
                let local = commit_seals(&running.qmp, std::mem::take(&mut running.prepared));
                let (local, remote) = tokio::join!(local, commit_replicas(self.replicas.take()));
                Ok(local.map(|()| remote)?)
            }
            (SealStep::Resume, Some(running)) => {
                let halted = running.halted.take().ok_or(DisksError::VmInTransition)?;
                Ok(only_if(halted.resume().await?))
            }
            (SealStep::Release, Some(running)) => {
                running.machine.unquiesce().await;
                // The failure itself is recorded already.
                let _ = undo_seals(&running.chains, only_if(!seal.has_failed())).await;
                self.running = None;
                Ok(Ok(()))
            }
        }
    }

    async fn prepare(&mut self, tag: &str, purpose: SealPurpose) -> Result<(), DisksError> {
        let machine = self.disks.steady_machine(self.vm).ok_or(DisksError::VmInTransition)?;
        let (qmp, devices) = machine.borrow_monitor().await?;
        let chains = open_chains(&machine, &qmp, self.paths, self.sealed)?;
        let prepared = prepare_seals(&chains, &self.disks.context.drivers(), tag).await?;
        if purpose.freezes_guest() && machine.quiesce().await {
            self.consistency = Consistency::Frozen;
        }
        self.running = Some(RunningDisks {
            machine,
            qmp,
            _devices: devices,
            chains,
            prepared,
            halted: None,
        });
        Ok(())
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
        let disk = disk.ok_or_else(|| LayerError::NotPluggedIn(desired.name.clone()))?;
        Ok(LayerChain {
            qmp: qmp.clone(),
            disk: disk.clone(),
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
