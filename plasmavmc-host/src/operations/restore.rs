//! Restores the disks of a backup: to its VM, to a new one, or to a temporary one without a network.
//!
//! Must never: stop a VM or touch its disks before the whole backup has been read and written, unless the user
//! has asked for a live restore.

use std::collections::BTreeSet;

use plasmavmc_api::ApiError;
use plasmavmc_api::backups::restore::{VmRestore, await_boot, check_disks_fit};
use plasmavmc_api::backups::targets;
use plasmavmc_core::backups::boot_test::{self, Evidence};
use plasmavmc_core::backups::restored::{self, ReplacedVm};
use plasmavmc_core::backups::{edit_backup_state, is_temporary_vm, last_backup};
use plasmavmc_core::operations::action::VmAction;
use plasmavmc_core::operations::replace::delete_predecessor;
use plasmavmc_core::snapshots;
use plasmavmc_core::snapshots::VmDisks;
use plasmavmc_core::view::ClusterView;
use plasmavmc_disks::backup_worker::{BackupWorker, WorkerSetup};
use plasmavmc_disks::firmware::parts_of;
use plasmavmc_disks::layers::DisksError;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::{
    BackupManifest, BackupState, BootTestedBackup, Disk, DiskTask, FirmwarePart, LiveRestore, OperationError,
    OperationKind, Reason, ShortName, VmId, VmName, VmRecord, VmSpec,
};

use super::replace::replace_disks;
use super::{DiskOperation, begin_lifecycle_operation, begin_vm_action, with_notes};

const COPY_NOTE: &str = "its disks are copied in the background, and it needs the backup target until then";

/// A target, the id of a backup, and whether the restore is live.
type BackupSource<'a> = (&'a ShortName, &'a str, bool);

/// Reads the disks of a backup: before their VM starts, or with `is_live` while it runs.
struct DiskSource {
    target: ShortName,
    is_live: bool,
    reader: BackupWorker,
}

async fn open_backup(
    operation: &DiskOperation,
    (target, id, is_live): BackupSource<'_>,
    setup: &WorkerSetup,
) -> Result<(DiskSource, BackupManifest), ApiError> {
    let repository = targets::repository(operation.backend(), target.as_str())?;
    let (reader, mut saved) = BackupWorker::open_backup(&repository, setup, id).await?;
    saved.backup.vm = operation.with_view(|view| restored::current_vm_id(view, saved.backup.vm));
    let source = DiskSource {
        target: target.clone(),
        is_live,
        reader,
    };
    Ok((source, saved))
}

/// Stages the disks and the firmware state of a backup next to those of a VM. Returns what is left to copy.
async fn stage_backup(
    operation: &DiskOperation,
    (mut source, saved): (DiskSource, &BackupManifest),
    (vm, spec): (VmId, &VmSpec),
    is_temporary: bool,
) -> Result<Option<LiveRestore>, OperationError> {
    // An RBD image cannot be an overlay on a backup, so it is written first.
    let (pools, backup) = (spec.own_pools(), &saved.backup);
    let has_layers = operation.with_view(|view| pools.iter().all(|pool| view.pool_capabilities(pool).has_layers));
    let is_live = source.is_live && has_layers;
    let needed_bytes = if is_live && is_temporary { 0 } else { backup.data_bytes };
    let is_saved = |disk: &Disk| saved.sizes.contains_key(disk.name.as_str());
    let mut staging = operation
        .disks
        .stage_empty_disks((vm, spec), operation.id, is_saved, needed_bytes, is_live)
        .await?;
    if !is_live {
        operation.report_step(format!("reading backup {:.8}", backup.id), backup.data_bytes);
        for disk in saved.sizes.keys() {
            source.reader.request_blocks(disk, 0).await?;
            while let Some((start, data)) = source.reader.next_block().await? {
                staging.write(disk, start, &data).await?;
                operation.add_progress(data.len());
            }
        }
    }
    staging.finish(saved.files.clone()).await?;
    Ok(is_live.then(|| LiveRestore::new(operation.id, source.target, saved)))
}

pub async fn restore_in_place(
    operation: &DiskOperation,
    vm: VmId,
    source: BackupSource<'_>,
) -> Result<String, OperationError> {
    let (source, saved) = open_backup(operation, source, operation.worker_setup()).await?;
    let spec = operation.with_view(|view| {
        let vm_disks = VmDisks::for_vm(view, vm)?;
        check_disks_fit(view, &vm_disks, &saved).map(|()| vm_disks.record.value.spec().clone())
    })?;
    let live = stage_backup(operation, (source, &saved), (vm, &spec), false).await?;
    let note = live.as_ref().map(|_| COPY_NOTE.to_owned());
    let has_snapshots =
        operation.with_view(|view| !plasmavmc_core::snapshots::restore_points(view, vm).snapshots.is_empty());
    let snapshots =
        has_snapshots.then(|| "the VM's snapshots belong to the old disks, and are deleted with them".to_owned());
    let started = replace_disks(operation, vm, live).await?;
    let newer = spec
        .writable_disks()
        .filter(|disk| !saved.sizes.contains_key(disk.name.as_str()));
    let newer = newer.map(|disk| format!("disk {} is not in the backup and was left unchanged", disk.name));
    Ok(with_notes(&started, snapshots.into_iter().chain(newer).chain(note)))
}

/// Stores a new VM whose disks the operation has prepared on this host, for the record `staged`. The `record` is made anew,
/// because addresses and numbers may have been taken meanwhile.
pub async fn create_vm(
    operation: &DiskOperation,
    staged: &VmRecord,
    start: bool,
    predecessor: Option<&ReplacedVm>,
    live: Option<LiveRestore>,
    firmware: &BTreeSet<FirmwarePart>,
    record: impl Fn(&ClusterView) -> Result<VmRecord, ApiError> + Send + Sync,
) -> Result<(), OperationError> {
    let staged_by = (operation.backend().host, operation.id);
    operation
        .commit(|view| {
            let record = record(view)?;
            if record.spec().disks != staged.spec().disks {
                return Err(DisksError::VmInTransition.into());
            }
            let write = restored::create_restored_vm(view, record, staged_by, predecessor, live.clone(), firmware);
            Ok(write.map_err(ApiError::from)?)
        })
        .await?;
    operation.disks.finish_replacement(staged.id()).await?;
    if start {
        begin_vm_action(operation.backend(), VmAction::new(staged.id(), OperationKind::Start)).await?;
    }
    Ok(())
}

/// Makes a VM from a backup. Returns what is different about it.
async fn create_vm_from_backup(
    operation: &DiskOperation,
    (source, saved): (DiskSource, &BackupManifest),
    vm: (VmId, &VmName),
    work: &DiskTask,
) -> Result<Vec<String>, OperationError> {
    let backend = operation.backend();
    let mut new = operation.with_view(|view| VmRestore::new(view, vm, work, saved.backup.vm));
    let (with_images, _) = operation.with_view(|view| new.build_vm_record(view, saved))?;
    backend.read_with_heartbeats(|view, heard| restored::choose_host(view, heard, &with_images, Some(backend.host)))?;
    // The only host with an image may be dead. A backup has all data of its disks.
    new.uses_images = operation.disks.context.fetch_images(with_images.spec()).await.is_ok();
    let (staged, mut notes) = operation.with_view(|view| new.build_vm_record(view, saved))?;
    let is_temporary = is_temporary_vm(&staged);
    let live = stage_backup(operation, (source, saved), (staged.id(), staged.spec()), is_temporary).await?;
    notes.extend((live.is_some() && !is_temporary).then(|| COPY_NOTE.to_owned()));
    if let Some(old) = operation.with_view(|view| new.vm_to_delete(view).map(VmRecord::id)) {
        begin_lifecycle_operation(backend, |view, ages, id, now_ms| {
            delete_predecessor(view, ages, old, id, now_ms)
        })
        .await?;
    }
    let record = |view: &ClusterView| new.build_vm_record(view, saved).map(|(record, _)| record);
    let (predecessor, firmware) = (new.predecessor.as_ref(), parts_of(&saved.files));
    create_vm(operation, &staged, new.starts, predecessor, live, &firmware, record).await?;
    Ok(notes)
}

pub async fn restore_as_new_vm(
    operation: &DiskOperation,
    vm: (VmId, &VmName),
    work: &DiskTask,
    source: BackupSource<'_>,
) -> Result<String, OperationError> {
    let (source, saved) = open_backup(operation, source, operation.worker_setup()).await?;
    let notes = create_vm_from_backup(operation, (source, &saved), vm, work).await?;
    let outcome = match work {
        DiskTask::Open { rehearsal: Some(_), .. } => "the VM is starting in the networks of the rehearsal",
        DiskTask::Open { .. } => "the VM is starting without a network and will be deleted after a day",
        DiskTask::Recreate { start: true, .. } => "the VM is starting",
        _ => "the VM remains stopped",
    };
    Ok(with_notes(outcome, notes))
}

/// The VM of the test is deleted once the operation has ended, however it ends.
pub async fn test_backup(operation: &DiskOperation, vm: VmId, target: &ShortName) -> Result<String, OperationError> {
    let backend = operation.backend();
    let last = backend.cache.read(|view| last_backup(view, vm, target))?;
    // After a disaster, nobody has the cache.
    let setup = operation.worker_setup().without_cache();
    let (source, saved) = open_backup(operation, (target, &last.id, true), &setup).await?;
    let copy = VmId::from_uuid(operation.id.as_uuid());
    let name = VmName::new(format!("backup-test-{:.8}", snapshots::tag(operation.id))).map_err(ApiError::from)?;
    let work = DiskTask::Test { target: target.clone() };
    create_vm_from_backup(operation, (source, &saved), (copy, &name), &work).await?;
    operation.report_step(format!("booting the backup as VM {name} without a network"), 0);
    let has_seen_agent = boot_test::has_seen_agent(&saved);
    let evidence = await_boot(backend, copy, has_seen_agent).await;
    // Whoever deletes the VM ends the test, which says nothing about the backup.
    if evidence.is_err() && operation.with_view(|view| view.vm_record(copy).is_none_or(VmRecord::is_deleted)) {
        return Err(Reason::OperationCancelled.error("the temporary VM was deleted"));
    }
    let evidence = evidence?;
    let booted = BootTestedBackup {
        id: last.id.clone(),
        created_at_ms: last.created_at_ms,
        tested_at_ms: wall_ms(),
        has_only_started: evidence == Evidence::OnlyStarted,
    };
    let note = |state: &mut BackupState| (state.booted, state.test_failure) = (Some(booted.clone()), None);
    operation
        .commit(|view| Ok(edit_backup_state(view, vm, target, note)))
        .await?;
    Ok(format!("backup {:.8} {}", last.id, evidence.description()))
}
