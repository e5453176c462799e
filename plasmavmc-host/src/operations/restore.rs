//! Restores the disks of a backup: to its VM, to a new one, or to a temporary one without a network.
//!
//! Must never: stop a VM or touch its disks before the whole backup has been read and written, unless the user
//! has asked for a live restore.

use std::collections::BTreeSet;
use std::time::Duration;

use plasmavmc_api::backups::restore::{VmRestore, check_disks_fit, last_backup};
use plasmavmc_api::backups::service::{SHORT_ID_LEN, edit_backup_state};
use plasmavmc_api::backups::{settings, targets};
use plasmavmc_api::{ApiError, Backend};
use plasmavmc_core::backups::restored;
use plasmavmc_core::backups::restored::{ReplacedVm, RestoreMode};
use plasmavmc_core::code::Code;
use plasmavmc_core::operations::action::VmAction;
use plasmavmc_core::operations::replace::delete_predecessor;
use plasmavmc_core::snapshots;
use plasmavmc_core::snapshots::VmDisks;
use plasmavmc_core::view::ClusterView;
use plasmavmc_disks::backup_worker::BackupWorker;
use plasmavmc_disks::firmware::parts_of;
use plasmavmc_disks::layers::DisksError;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::{
    AgentHealth, AgentPolicy, BackupManifest, BackupState, BootTestedBackup, Disk, FirmwarePart, LiveRestore,
    ObservedState, OperationError, OperationKind, ShortName, VmId, VmName, VmRecord, VmSpec,
};
use tokio::time::timeout;

use super::replace::replace_disks;
use super::{DiskJob, begin_lifecycle_operation, begin_vm_action, with_notes};

/// A guest without a network waits several minutes for one, and may check its file systems.
const BOOT_TIMEOUT: Duration = Duration::from_secs(900);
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
    job: &DiskJob,
    (target, id, is_live): BackupSource<'_>,
) -> Result<(DiskSource, BackupManifest), ApiError> {
    let repository = targets::repository(job.backend(), target)?;
    let (reader, mut saved) = BackupWorker::open_backup(&repository, id).await?;
    saved.backup.vm = job.with_view(|view| restored::current_vm_id(view, saved.backup.vm));
    let target = target.clone();
    Ok((
        DiskSource {
            target,
            is_live,
            reader,
        },
        saved,
    ))
}

/// Stages the disks and the firmware state of a backup next to those of a VM. Returns what is left to copy.
async fn stage_backup(
    job: &DiskJob,
    (mut source, saved): (DiskSource, &BackupManifest),
    (vm, spec): (VmId, &VmSpec),
    is_temporary: bool,
) -> Result<Option<LiveRestore>, OperationError> {
    // An RBD image cannot be an overlay on a backup, so it is written first.
    let (pools, backup) = (spec.own_pools(), &saved.backup);
    let has_layers = job.with_view(|view| pools.iter().all(|pool| view.pool_capabilities(pool).has_layers));
    let is_live = source.is_live && has_layers;
    let needed_bytes = if is_live && is_temporary { 0 } else { backup.data_bytes };
    let is_saved = |disk: &Disk| saved.sizes.contains_key(disk.name.as_str());
    let mut staging = job
        .disks
        .stage_empty_disks((vm, spec), job.id, is_saved, needed_bytes, is_live)
        .await?;
    if !is_live {
        job.report_step(format!("reading backup {:.8}", backup.id), backup.data_bytes);
        for disk in saved.sizes.keys() {
            source.reader.request_blocks(disk, 0).await?;
            while let Some((start, data)) = source.reader.next_block().await? {
                staging.write(disk, start, &data).await?;
                job.add_progress(data.len());
            }
        }
    }
    staging.finish(saved.files.clone()).await?;
    Ok(is_live.then(|| LiveRestore {
        job: job.id,
        target: source.target,
        backup: backup.id.clone(),
        sizes: saved.sizes.clone(),
        data_bytes: backup.data_bytes,
        copied_bytes: 0,
        problem: None,
    }))
}

pub async fn restore_in_place(job: &DiskJob, vm: VmId, source: BackupSource<'_>) -> Result<String, OperationError> {
    let (reader, saved) = open_backup(job, source).await?;
    let spec = job.with_view(|view| {
        let vm_disks = VmDisks::for_vm(view, vm)?;
        check_disks_fit(&vm_disks, &saved).map(|()| vm_disks.record.value.spec().clone())
    })?;
    let live = stage_backup(job, (reader, &saved), (vm, &spec), false).await?;
    let note = live.as_ref().map(|_| COPY_NOTE.to_owned());
    let started = replace_disks(job, vm, live).await?;
    let newer = spec
        .writable_disks()
        .filter(|disk| !saved.sizes.contains_key(disk.name.as_str()));
    let newer = newer.map(|disk| format!("disk {} is not in the backup and was left unchanged", disk.name));
    Ok(with_notes(&started, newer.chain(note)))
}

/// Stores a new VM whose disks the job has prepared on this host.
pub async fn create_vm(
    job: &DiskJob,
    start: bool,
    predecessor: Option<&ReplacedVm>,
    live: Option<LiveRestore>,
    firmware: &BTreeSet<FirmwarePart>,
    record: impl Fn(&ClusterView) -> Result<VmRecord, OperationError> + Send + Sync,
) -> Result<(), OperationError> {
    let (backend, vm) = (job.backend(), job.with_view(&record)?.id());
    let staged_by = (backend.host, job.id);
    job.commit(|view| {
        Ok(
            restored::create_restored_vm(view, record(view)?, staged_by, predecessor, live.clone(), firmware)
                .map_err(ApiError::from)?,
        )
    })
    .await?;
    job.disks.finish_replacement(vm).await?;
    if start {
        begin_vm_action(backend, VmAction::new(vm, OperationKind::Start)).await?;
    }
    Ok(())
}

/// Makes a VM from a backup. Returns what is different about it.
async fn create_vm_from_backup(
    job: &DiskJob,
    opened: (DiskSource, &BackupManifest),
    mut vm: VmRestore<'_>,
    start: bool,
) -> Result<Vec<String>, OperationError> {
    let (backend, saved): (&Backend, &BackupManifest) = (job.backend(), opened.1);
    let (with_images, _) = backend.cache.read(|view| vm.build_vm_record(view, saved))?;
    backend.read_with_heartbeats(|view, heard| restored::choose_host(view, heard, &with_images, Some(backend.host)))?;
    // The only host with an image may be dead. A backup has all data of its disks.
    vm.uses_images = job.disks.context.fetch_images(with_images.spec()).await.is_ok();
    let (first, mut notes) = backend.cache.read(|view| vm.build_vm_record(view, saved))?;
    let is_temporary = plasmavmc_core::backups::is_temporary_vm(&first);
    let live = stage_backup(job, opened, (vm.id, first.spec()), is_temporary).await?;
    notes.extend((live.is_some() && !is_temporary).then(|| COPY_NOTE.to_owned()));
    if let Some(old) = backend.cache.read(|view| vm.vm_to_delete(view).map(VmRecord::id)) {
        begin_lifecycle_operation(backend, |view, ages, id, now_ms| {
            delete_predecessor(view, ages, old, id, now_ms)
        })
        .await?;
    }
    // Addresses and numbers may have been taken meanwhile. The disks have to be those that were written.
    let record = |view: &ClusterView| {
        let (record, _) = vm.build_vm_record(view, saved)?;
        (record.spec().disks == first.spec().disks)
            .then_some(record)
            .ok_or_else(|| DisksError::VmInTransition.into())
    };
    create_vm(job, start, vm.predecessor, live, &parts_of(&saved.files), record)
        .await
        .map(|()| notes)
}

pub async fn restore_as_new_vm(
    job: &DiskJob,
    vm: (VmId, &VmName),
    source: BackupSource<'_>,
    start: bool,
    succeeds: bool,
) -> Result<String, OperationError> {
    let (reader, saved) = open_backup(job, source).await?;
    let purpose = if succeeds || saved.backup.vm == vm.0 {
        RestoreMode::Original
    } else {
        RestoreMode::Copy
    };
    let predecessor = succeeds.then(|| job.with_view(|view| ReplacedVm::from_view(view, saved.backup.vm)));
    let new = VmRestore::new(vm, purpose).with_predecessor(predecessor.as_ref());
    let notes = create_vm_from_backup(job, (reader, &saved), new.with_start(start), start).await?;
    match start {
        true => Ok(with_notes("the VM is starting", notes)),
        false => Ok(with_notes("the VM remains stopped", notes)),
    }
}

pub async fn restore_as_temporary_vm(
    job: &DiskJob,
    vm: (VmId, &VmName),
    (target, backup): (&ShortName, &str),
) -> Result<String, OperationError> {
    let (reader, saved) = open_backup(job, (target, backup, true)).await?;
    let notes = create_vm_from_backup(job, (reader, &saved), VmRestore::new(vm, RestoreMode::Open), true).await?;
    let outcome = "the VM is starting without a network and will be deleted after a day";
    Ok(with_notes(outcome, notes))
}

/// The VM of the test is deleted once the job has ended, however it ends.
pub async fn test_backup(job: &DiskJob, vm: VmId, target: &ShortName) -> Result<String, OperationError> {
    let backend = job.backend();
    let failed = |why: String| Code::FailedPrecondition.error("NOT_BOOTED", why);
    let last = backend.cache.read(|view| last_backup(view, vm, target))?;
    let (reader, saved) = open_backup(job, (target, &last.id, true)).await?;
    if settings::backed_up_vm_record(&saved)?.spec().agent == AgentPolicy::None {
        return Err(failed(
            "the VM has no guest agent, which is required to verify that it boots".to_owned(),
        ));
    }
    let copy = VmId::from_uuid(job.id.as_uuid());
    let name =
        VmName::new(format!("backup-test-{}", &snapshots::tag(job.id)[..SHORT_ID_LEN])).map_err(ApiError::from)?;
    let new = VmRestore::new((copy, &name), RestoreMode::Test);
    create_vm_from_backup(job, (reader, &saved), new, true).await?;
    job.report_step(format!("booting the backup as VM {name} without a network"), 0);
    let outcome = |view: &ClusterView| {
        let Some(known) = view.vms.get(&copy) else {
            return Some(Err(failed(format!("VM {name} was deleted"))));
        };
        if let Some(why) = known.live_restore().and_then(|restore| restore.problem.clone()) {
            return Some(Err(failed(why)));
        }
        let (spec, status) = (known.record.as_ref()?.value.spec(), &known.status.as_ref()?.value);
        match (&status.state, &spec.ready_when) {
            (ObservedState::Failed { reason }, _) => Some(Err(failed(reason.clone()))),
            (_, Some(_)) => status.ready_since_ms.map(|_| Ok("the readiness check passed")),
            (_, None) => (status.agent == AgentHealth::Responding).then_some(Ok("the guest agent responded")),
        }
    };
    let late = || {
        failed(format!(
            "timed out after {} s waiting for the guest agent or the readiness check",
            BOOT_TIMEOUT.as_secs()
        ))
    };
    let how = timeout(BOOT_TIMEOUT, backend.wait_for(outcome))
        .await
        .map_err(|_| late())???;
    let booted = BootTestedBackup {
        id: last.id.clone(),
        created_at_ms: last.created_at_ms,
        tested_at_ms: wall_ms(),
    };
    let note = |state: &mut BackupState| (state.booted, state.test_failure) = (Some(booted.clone()), None);
    job.commit(|view| Ok(edit_backup_state(view, vm, target, note))).await?;
    Ok(format!("backup {} boots: {how}", &last.id[..SHORT_ID_LEN]))
}
