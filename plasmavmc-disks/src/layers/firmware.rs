//! Sends the firmware state of a VM to its replicas, and saves it with snapshots.
//!
//! The guest does not wait for this. swtpm has no way to, and QEMU ignores failed writes of UEFI variables.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::firmware::{MissingFirmware, recovery_decision, recovery_sources};
use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::snapshots;
use plasmavmc_core::view::ClusterView;
use plasmavmc_kvm::images::layers;
use plasmavmc_kvm::pool_fs;
use plasmavmc_kvm::tpm::close_if_overfull;
use plasmavmc_proto::node::{ReadFirmwareStateRequest, StoreFirmwareStateRequest};
use plasmavmc_store::Transaction;
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::clock::{boottime_ms, next_tick, wall_ms};
use plasmavmc_types::{HostId, OperationId, VmId, VmSpec};
use tokio::time::{Instant, sleep, sleep_until};

use super::{DiskManager, DisksError};
use crate::firmware::{FirmwareFiles, FirmwareState, encode_archive, parts_of};

/// Long enough for a restart of the replica's server.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const TPM_CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl DiskManager {
    pub(crate) fn firmware_files(&self, vm: VmId, spec: &VmSpec) -> Result<FirmwareFiles, DisksError> {
        self.context.firmware_files(vm, spec).ok_or(DisksError::VmInTransition)
    }

    /// Fails if a part is lost, so that no replica, snapshot or backup gets a state without it.
    pub async fn firmware_state(&self, vm: VmId, spec: &VmSpec) -> Result<FirmwareState, DisksError> {
        if let Some(firmware) = self.context.ceph_firmware(vm, spec)
            && self.adopted_machine(vm)?.is_none()
        {
            firmware.load().await?;
        }
        let state = self.firmware_files(vm, spec)?.run_io(FirmwareFiles::read).await;
        let state = state.map_err(DisksError::Firmware)?;
        match self.context.firmware_lacking_in(vm, &parts_of(&state)) {
            Some(missing) => Err(DisksError::FirmwareMissing(missing)),
            None => Ok(state),
        }
    }

    pub async fn check_firmware_state(&self, vm: VmId) -> Result<(), DisksError> {
        self.firmware_state(vm, &self.spec(vm)?).await.map(drop)
    }

    /// The state that this host's replica has.
    pub async fn replica_firmware_state(&self, vm: VmId) -> Result<FirmwareState, DisksError> {
        let spec = self.created_spec(vm)?;
        self.vm_paths(vm, &spec).await?;
        let state = self.firmware_files(vm, &spec)?.run_io(FirmwareFiles::read_newest).await;
        state.map_err(DisksError::Firmware)
    }

    /// Fetches lost parts from the replicas, as far as they have them. Fails if one that may have them cannot be asked.
    /// The caller holds the lock of the VM's disks, and the VM has no QEMU.
    pub(crate) async fn fetch_firmware_state(&self, vm: VmId, missing: &MissingFirmware) -> Result<(), DisksError> {
        let files = self.firmware_files(vm, &self.spec(vm)?)?;
        let (mut missing, mut outcome) = (missing.0.clone(), Ok(()));
        for host in self.with_view(|view| recovery_sources(view, vm)) {
            let request = ReadFirmwareStateRequest { vm: vm.to_string() };
            let read = self.call_host(
                host,
                |mut client| async move { client.read_firmware_state(request).await },
            );
            let name = self.with_view(|view| view.host_name(host));
            let state = match read.await {
                Ok(archive) => archive.files,
                Err(error) => {
                    outcome = Err(DisksError::Peer(format!(
                        "the replica on {name} cannot be read: {error}"
                    )));
                    continue;
                }
            };
            let parts = &missing & &parts_of(&state);
            missing = &missing - &parts;
            if !parts.is_empty() {
                tracing::warn!(%vm, host = name, ?parts, "restoring lost firmware state from a replica");
                // Stored first: once the parts are installed, no later start notices the loss.
                let lost = MissingFirmware(parts.clone());
                self.commit_change(|view| {
                    let decision = recovery_decision(view, vm, host, &lost, wall_ms());
                    Ok(Some(Transaction::new().with_decision(decision)))
                })
                .await?;
                files.run_io(move |files| files.add_missing(state, &parts)).await?;
            }
            if missing.is_empty() {
                return Ok(());
            }
        }
        outcome
    }

    async fn send_archive(
        &self,
        vm: VmId,
        to: HostId,
        snapshot: Option<String>,
        archive: Vec<u8>,
    ) -> Result<(), DisksError> {
        let request = StoreFirmwareStateRequest {
            vm: vm.to_string(),
            primary: self.host.to_string(),
            revision: self.with_view(|view| view.revision),
            sent_at_ms: boottime_ms(),
            snapshot,
            archive,
        };
        let stored = self
            .call_host(
                to,
                |mut client| async move { client.store_firmware_state(request).await },
            )
            .await;
        stored
            .map(drop)
            .map_err(|error| DisksError::Peer(format!("cannot send the UEFI variables and TPM state: {error}")))
    }

    /// Returns once the replica has the current state on its disk.
    pub(crate) async fn send_firmware_state(&self, vm: VmId, to: HostId) -> Result<(), DisksError> {
        self.send_if_changed(vm, to, &mut FirmwareState::new()).await
    }

    async fn send_if_changed(&self, vm: VmId, to: HostId, sent: &mut FirmwareState) -> Result<(), DisksError> {
        let state = self.firmware_state(vm, &self.spec(vm)?).await?;
        if state != *sent {
            // A request that fails may still arrive.
            sent.clear();
            self.send_archive(vm, to, None, encode_archive(state.clone())).await?;
            *sent = state;
        }
        Ok(())
    }

    /// Sends every change to a replica, from when it is in sync until that fails.
    pub(crate) async fn mirror_firmware_state(&self, vm: VmId, to: HostId) -> Result<Infallible, DisksError> {
        let is_in_sync = |view: &ClusterView| {
            ReplicaSet::for_vm(view, vm)?
                .set_members_except(self.host)
                .any(|(host, _)| host == to)
                .then_some(())
        };
        self.store.wait_for(is_in_sync).await?;
        let mut watch = self
            .firmware_files(vm, &self.spec(vm)?)?
            .run_io(|files| Ok(files.watch()))
            .await?;
        let mut sent = FirmwareState::new();
        loop {
            let deadline = Instant::now() + RETRY_TIMEOUT;
            while let Err(error) = self.send_if_changed(vm, to, &mut sent).await {
                if Instant::now() > deadline {
                    return Err(error);
                }
                sleep(RETRY_INTERVAL).await;
            }
            watch.changed().await;
        }
    }

    /// Saves the state for a snapshot. The inner result is that of the replicas.
    pub(super) async fn snapshot_firmware(
        &self,
        vm: VmId,
        operation: OperationId,
        replicas: &[HostId],
    ) -> Result<Result<(), DisksError>, DisksError> {
        let spec = self.spec(vm)?;
        let state = self.firmware_state(vm, &spec).await?;
        if state.is_empty() {
            return Ok(Ok(()));
        }
        if let Some(firmware) = self.context.ceph_firmware(vm, &spec) {
            return Ok(Ok(firmware.save_snapshot(&snapshots::tag(operation), state).await?));
        }
        let archive = encode_archive(state);
        let store = move |files: &FirmwareFiles| {
            files
                .store_archive(Some(&snapshots::tag(operation)), &archive)
                .map(|()| archive)
        };
        let archive = self.firmware_files(vm, &spec)?.run_io(store).await?;
        let sent = replicas
            .iter()
            .map(|host| self.send_archive(vm, *host, Some(snapshots::tag(operation)), archive.clone()));
        Ok(futures::future::try_join_all(sent).await.map(drop))
    }

    /// Prepares the firmware state that the operation with this tag puts in place. Ignores other files of a backup.
    pub(super) async fn stage_firmware(
        &self,
        vm: VmId,
        spec: &VmSpec,
        tag: String,
        state: FirmwareState,
    ) -> Result<(), DisksError> {
        match (self.context.ceph_firmware(vm, spec), self.firmware_files(vm, spec)) {
            (Some(firmware), _) => Ok(firmware.stage(&tag, state).await?),
            (None, Ok(files)) => Ok(files.run_io(move |files| files.stage(&tag, state)).await?),
            (None, Err(_)) => Ok(()),
        }
    }

    /// `None`: the snapshot with this tag has no firmware state.
    pub(super) async fn firmware_snapshot(
        &self,
        vm: VmId,
        spec: &VmSpec,
        tag: String,
    ) -> Result<Option<FirmwareState>, DisksError> {
        if let Some(firmware) = self.context.ceph_firmware(vm, spec) {
            return Ok(firmware.read_snapshot(&tag).await?);
        }
        let files = self.firmware_files(vm, spec)?;
        files
            .run_io(move |files| files.read_snapshot(&tag))
            .await
            .map_err(DisksError::Firmware)
    }

    pub(crate) async fn send_firmware_snapshots(&self, vm: VmId, spec: &VmSpec, to: HostId) -> Result<(), DisksError> {
        for (tag, path) in self
            .firmware_files(vm, spec)?
            .run_io(FirmwareFiles::list_snapshots)
            .await?
        {
            self.send_archive(vm, to, Some(tag), pool_fs::run(path, pool_fs::read).await?)
                .await?;
        }
        Ok(())
    }

    pub(super) async fn remove_unused_firmware_snapshots(&self, vm: VmId, spec: &VmSpec) -> Result<(), DisksError> {
        if let Some(firmware) = self.context.ceph_firmware(vm, spec) {
            let kept = || self.with_view(|view| &snapshots::kept_tags(view, vm) | &snapshots::needed_tags(view));
            return Ok(firmware.retain(kept).await?);
        }
        let Ok(files) = self.firmware_files(vm, spec) else {
            return Ok(());
        };
        let mut unused = files.run_io(FirmwareFiles::list_snapshots).await?;
        // After listing them: this host knows an operation before it stores its archive.
        let kept = self.with_view(|view| snapshots::kept_tags(view, vm));
        unused.retain(|tag, _| !kept.contains(tag));
        Ok(files
            .run_io(move |_| unused.values().try_for_each(|path| layers::remove_if_exists(path)))
            .await?)
    }

    /// Flushes every change of a running VM, so that a power cut does not lose it. Runs until it is dropped.
    pub(super) async fn flush_firmware_changes(&self) {
        let running = || {
            let mut running = BTreeMap::new();
            for (vm, machine) in self.machines.lock().iter() {
                let spec = Arc::clone(&machine.state().borrow().spec);
                running.extend(
                    spec.has_firmware_state()
                        .then_some(((*vm, machine.key().attempt), spec)),
                );
            }
            running
        };
        self.supervise(running, |(vm, _), spec| flush_changes(self.clone(), vm, spec))
            .await;
    }

    /// Also for VMs that are off, because a swtpm that was taken over does not end. Runs until it is dropped.
    pub(super) async fn limit_tpm_files(&self) {
        let with_tpm = |view: &ClusterView| -> BTreeMap<VmId, ()> {
            let has_tpm = |vm: &VmId| view.vm_record(*vm).is_some_and(|record| record.spec().tpm);
            let vms = self.vms_with_files_here(view).filter(has_tpm);
            vms.map(|vm| (vm, ())).collect()
        };
        self.supervise(
            || self.with_view(with_tpm),
            |vm, ()| limit_tpm_files_of(self.clone(), vm),
        )
        .await;
    }
}

async fn limit_tpm_files_of(disks: DiskManager, vm: VmId) {
    loop {
        sleep_until(next_tick(TPM_CHECK_INTERVAL)).await;
        let Ok(files) = disks.spec(vm).and_then(|spec| disks.firmware_files(vm, &spec)) else {
            continue;
        };
        let closed = files.run_io(|files| close_if_overfull(&files.live_paths()[1])).await;
        // The errors of its pool are in the status. Its snapshots, backups and starts fail, and name the directory.
        if closed.unwrap_or(false) {
            tracing::error!(%vm, "the TPM has too many files, so it may create no more: a guest may have taken over swtpm");
        }
    }
}

async fn flush_changes(disks: DiskManager, vm: VmId, spec: Arc<VmSpec>) {
    let Some(files) = disks.context.firmware_files(vm, &spec) else {
        return;
    };
    let flush = async || {
        files.run_io(FirmwareFiles::flush).await?;
        let Some(firmware) = disks.context.ceph_firmware_of(vm) else {
            return Ok(());
        };
        // The destination of a migration has the current files only once its guest executes.
        while disks.steady_machine(vm).is_none() {
            sleep(RETRY_INTERVAL).await;
        }
        Ok::<_, DisksError>(firmware.save().await?)
    };
    let Ok(mut watch) = files.run_io(|files| Ok(files.watch())).await else {
        return;
    };
    loop {
        // The VM's first disk is in the same pool, and its errors are in the status.
        while let Err(error) = flush().await {
            tracing::warn!(%vm, error = %error_chain(&error), "failed to flush the firmware state");
            sleep(RETRY_TIMEOUT).await;
        }
        watch.changed().await;
    }
}
