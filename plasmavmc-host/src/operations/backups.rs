//! Writes a backup, and deletes those that its plan no longer keeps.
//!
//! A backup reads only the layers above the last one, through a storage daemon, without the VM's QEMU. Each host runs
//! the backup plans for its own VMs, and pauses a backup while its guests use the disks.

use std::time::Duration;

use plasmavmc_api::backups::{format_mib, settings, targets};
use plasmavmc_backup_protocol::{NewBackup, WorkerFrame, WorkerRequest};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::{Rejection, rejection};
use plasmavmc_core::{backups, snapshots};
use plasmavmc_disks::backup_worker::BackupWorker;
use plasmavmc_disks::content::is_zero;
use plasmavmc_disks::layers::pacer::Pacer;
use plasmavmc_disks::layers::{SealedDisk, SealedDisks, VerifiedReader};
use plasmavmc_types::{
    Backup, BackupState, LastBackup, OperationError, OperationId, Reason, Repository, RepositoryFault,
    RepositoryFaults, ShortName, VmId,
};
use tokio::time::timeout;

use super::{DiskOperation, with_notes};

/// How long a backup waits for a VM that starts or stops.
const VM_TRANSITION_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn write_backup(
    operation: &DiskOperation,
    vm: VmId,
    target: &ShortName,
    plan: Option<&ShortName>,
) -> Result<String, OperationError> {
    let (backend, disks) = (operation.backend(), &operation.disks);
    let repository = targets::repository(backend, target.as_str())?;
    let last = operation.with_view(|view| backups::backup_state(view, vm, target).last);
    operation.report_step("taking a snapshot", 0);
    // A scheduled backup may find a VM that is still starting. After the timeout, sealing reports the error.
    let steady = backend.wait_for(|view| snapshots::is_vm_steady(view, vm).then_some(()));
    let _ = timeout(VM_TRANSITION_TIMEOUT, steady).await;
    let purpose = operation.with_view(|view| backups::schedule::seal_purpose(view, plan));
    let sealed = disks.seal(vm, operation.id, purpose).await?;
    let mut files = disks.firmware_state(vm, &sealed.spec).await?;
    files.extend(operation.with_view(|view| settings::metadata_files(view, vm, &sealed.spec))?);
    files.extend(operation.with_view(|view| backups::boot_test::agent_file(view, vm)));
    let new = operation.with_view(|view| backup_metadata(view, vm, &sealed, plan, last.as_ref()));
    operation.report_step(format!("opening backup target {target}"), 0);
    // A backup must not rely on data that pruning is about to delete.
    backend.catch_up().await?;
    backend
        .wait_for(|view| (!backups::is_prune_running(view, target)).then_some(()))
        .await?;
    let mut writer = BackupWorker::start(&repository, operation.worker_setup(), WorkerRequest::Write(new)).await?;
    let before = writer.read_sizes().await;
    if before.as_ref().is_err_and(|refusal| refusal.reason == Reason::NotOwner) {
        recall_ownership(operation, vm, target, &repository).await?;
    }
    let before = before?;
    record_ownership(operation, vm, target).await?;
    let since = |name: &str, disk: &SealedDisk| {
        backups::incremental_base(last.as_ref()?, &disk.disk, disk.size_bytes, before.get(name).copied())
    };
    let (readers, image_notes) = Box::pin(open_disks(operation, &sealed, since)).await?;
    let is_incremental = readers.iter().any(|(_, _, is_incremental)| *is_incremental);
    let read_bytes = readers.iter().map(|(_, reader, _)| reader.remaining_bytes()).sum();
    operation.report_step(format!("uploading disks to {target}"), read_bytes);
    for (name, data) in files {
        writer.send(&WorkerFrame::File(name), &data).await?;
    }
    for (name, reader, is_incremental) in readers {
        writer.send(&WorkerFrame::Disk { name, is_incremental }, &[]).await?;
        let upload = Box::pin(send_blocks(operation, target, reader, &mut writer));
        disks.unless_space_runs_out(vm, upload).await?;
    }
    let backup = writer.finish_backup().await?;
    let volume = |(name, disk): (&String, &SealedDisk)| Some((name.clone(), disk.disk.own_volume()?));
    let last = LastBackup {
        id: backup.id.clone(),
        created_at_ms: backup.created_at_ms,
        operation: operation.id,
        volumes: sealed.disks.iter().filter_map(volume).collect(),
    };
    operation
        .commit(|view| {
            Ok(backups::edit_backup_state(view, vm, target, |state| {
                record_success(view, state, &last, plan, is_incremental)
            }))
        })
        .await?;
    if let Some(plan) = plan {
        expire_backups(operation, vm, target, plan).await?;
    }
    let faults = operation.with_view(|view| Some(view.backup_targets.get(target)?.value.faults.clone()));
    let text = summary(&backup, read_bytes, &sealed, &faults.unwrap_or_default());
    Ok(with_notes(&text, image_notes))
}

/// The worker has checked the owner. The backup may get into the repository even if this host dies before its end.
async fn record_ownership(operation: &DiskOperation, vm: VmId, target: &ShortName) -> Result<(), OperationError> {
    if operation.with_view(|view| !backups::backup_state(view, vm, target).is_owned) {
        operation
            .commit(|view| {
                Ok(backups::edit_backup_state(view, vm, target, |state| {
                    state.is_owned = true
                }))
            })
            .await?;
    }
    Ok(())
}

/// A backup that is refused pauses its VM only if this cluster was the owner. The store may have forgotten that.
async fn recall_ownership(
    operation: &DiskOperation,
    vm: VmId,
    target: &ShortName,
    repository: &Repository,
) -> Result<(), OperationError> {
    if operation.with_view(|view| backups::transfer::can_lose(view, vm, target)) {
        return Ok(());
    }
    let inventory = BackupWorker::list(repository, operation.worker_setup()).await?;
    if operation.with_view(|view| backups::transfer::taken_by(view, &inventory, vm, target).is_some()) {
        record_ownership(operation, vm, target).await?;
    }
    Ok(())
}

/// The name of a disk, its reader, and whether that reads only changes.
type OpenDisk = (String, VerifiedReader, bool);

/// Also returns what is wrong with the images. Only a full backup verifies them, because it reads them anyway. It goes on
/// after damage, because it may be all that can be saved.
async fn open_disks(
    operation: &DiskOperation,
    sealed: &SealedDisks,
    since: impl Fn(&str, &SealedDisk) -> Option<OperationId> + Copy,
) -> Result<(Vec<OpenDisk>, Vec<String>), OperationError> {
    let disks = &operation.disks;
    let has_bases = sealed.disks.iter().all(|(name, disk)| since(name, disk).is_some());
    if has_bases {
        let readers = disks.open_sealed_disks(sealed, since).await?;
        // This host may lack a base. The disks are then opened again, because a reader may have cached the damage.
        if readers.iter().all(|(_, _, is_incremental)| *is_incremental) {
            return Ok((readers, Vec::new()));
        }
    }
    let (mut notes, is_damaged) = disks.context.images.verify_images_of(&sealed.spec.disks).await;
    notes.extend(is_damaged.then(|| "this backup may contain that damage".to_owned()));
    Ok((disks.open_sealed_disks(sealed, since).await?, notes))
}

fn backup_metadata(
    view: &ClusterView,
    vm: VmId,
    sealed: &SealedDisks,
    plan: Option<&ShortName>,
    last: Option<&LastBackup>,
) -> NewBackup {
    NewBackup {
        author: backups::transfer::author(view),
        ids: backups::restored::ids_in_backups(view, vm),
        vm,
        name: sealed.spec.name.to_string(),
        plan: plan.cloned(),
        consistency: sealed.consistency.as_str().to_owned(),
        created_at_ms: sealed.at_ms,
        sizes: sealed.sizes(),
        parent: last.map(|last| last.id.clone()),
    }
}

fn record_success(
    view: &ClusterView,
    state: &mut BackupState,
    last: &LastBackup,
    plan: Option<&ShortName>,
    is_incremental: bool,
) {
    let mut next = last.clone();
    // The base was given up meanwhile, as for the repair of an image. This backup has whatever was wrong with it.
    if is_incremental && state.last.as_ref().is_some_and(|base| base.volumes.is_empty()) {
        next.volumes.clear();
    }
    (state.last, state.failure) = (Some(next), None);
    let planned = &mut state.planned_at_ms;
    planned.extend(plan.map(|plan| (plan.clone(), last.created_at_ms)));
    planned.retain(|plan, _| view.backup_plans.contains_key(plan));
}

/// `faults` are those of the target.
fn summary(backup: &Backup, read_bytes: u64, sealed: &SealedDisks, faults: &RepositoryFaults) -> String {
    let (read, added) = (format_mib(read_bytes), format_mib(backup.added_bytes));
    let mut messages = vec![format!("backup {:.8}: {read} read, {added} added", backup.id)];
    messages.push(sealed.consistency.description().to_owned());
    messages.extend(sealed.unsealed_disk_notes(sealed.spec.disks.iter()));
    if faults.iter().any(RepositoryFault::affects_new_backups) {
        messages.push(format!(
            "the backup might not be restorable because the target has a problem: {faults}"
        ));
    }
    messages.join("; ")
}

async fn send_blocks(
    operation: &DiskOperation,
    target: &ShortName,
    mut reader: VerifiedReader,
    writer: &mut BackupWorker,
) -> Result<(), OperationError> {
    let mut pacer = Pacer::new(&operation.disks);
    while let Some((start, block)) = reader.next_block().await? {
        let data: &[u8] = if is_zero(&block) { &[] } else { &block };
        let limit = operation.with_view(|view| backups::upload_bytes_per_s(view, target));
        writer.send(&WorkerFrame::UploadLimit(limit), &[]).await?;
        writer.send(&WorkerFrame::Block(start), data).await?;
        operation.add_progress(block.len());
        pacer.pace().await;
    }
    Ok(())
}

async fn expire_backups(
    operation: &DiskOperation,
    vm: VmId,
    target: &ShortName,
    plan: &ShortName,
) -> Result<(), Rejection> {
    let expiry = operation.with_view(|view| {
        let request = WorkerRequest::Expire {
            ids: backups::restored::ids_in_backups(view, vm),
            plan: plan.clone(),
            keep: backups::retention::due_after_backup(view, target, plan)?,
            cluster: view.settings().id,
        };
        Some((view.backup_targets.get(target)?.value.repository.clone(), request))
    });
    let Some((repository, request)) = expiry else {
        return Ok(());
    };
    operation.report_step("deleting expired backups", 0);
    let expired = BackupWorker::run_request(&repository, operation.worker_setup(), request).await;
    expired.map_err(|error| {
        let message = format!("the backup was created, but deleting expired backups failed: {error}");
        rejection(Reason::NotExpired, message)
    })
}
