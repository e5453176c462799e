//! Brings the disks of a backup back: to its VM, to a new one, or to a temporary one without a network.
//!
//! Must never: stop a VM or touch its disks before the whole backup has been read and written.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::code::Code;
use plasmavmc_core::lifecycle::{refusal, refuse_protected};
use plasmavmc_core::points::{self, AtHome};
use plasmavmc_core::restored::{self, Predecessor, Purpose};
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api::{self, RestoreBackupRequest};
use plasmavmc_storage::backup::{BackupError, Frame, Request, Saved, Worker};
use plasmavmc_types::{
    AgentHealth, AgentPolicy, BackupState, BootedBackup, Disk, DiskWork, LastBackup, ObservedState, OperationId,
    OperationKind, PowerWanted, ReplacedDisks, ShortName, Snapshot, Task, VmId, VmName, VmNumber, VmRecord,
    VmRecordParts, VmSpec,
};
use tokio::time::timeout;
use uuid::Uuid;

use super::backups::{SHORT_ID, edit_state};
use super::jobs::{self, DiskJob, order};
use super::{disks_of, mib, refused, settings, targets};
use crate::api::requests::Asked;
use crate::api::vms::act::Order;
use crate::api::{ApiError, Backend, find_host};
use crate::clock::wall_ms;
use crate::host_agent::disks::{DisksError, Staging};
use crate::store::Transaction;
use crate::task;

/// From a forced stop until the copies of the disks say that nothing runs.
const OFF_WITHIN: Duration = Duration::from_secs(60);
/// A guest without its network waits for that for some minutes, and may check its file systems.
const BOOTS_WITHIN: Duration = Duration::from_secs(900);

/// All of a backup but the content of its disks.
pub async fn describe(backend: &Backend, target: &str, id: &str) -> Result<(ShortName, Saved), ApiError> {
    backend.catch_up().await?;
    let (target, _) = backend.cache.read(|view| targets::find(view, target))?;
    let (_, saved) = open(backend, &target, id, false).await?;
    Ok((target, saved))
}

async fn open(backend: &Backend, target: &ShortName, id: &str, with_disks: bool) -> Result<(Worker, Saved), ApiError> {
    if id.is_empty() {
        return Err(BackupError::NoBackup("without an id".to_owned()).into());
    }
    let id = id.to_owned();
    let mut reader = Worker::start(&targets::repository(backend, target)?, Request::Read { id, with_disks }).await?;
    let mut saved = reader.saved().await?;
    saved.backup.vm = backend.cache.read(|view| restored::current_id(view, saved.backup.vm));
    Ok((reader, saved))
}

/// A VM that is about to be created, switched off.
pub fn new_record(view: &ClusterView, id: VmId, spec: VmSpec, number: Option<VmNumber>) -> Result<VmRecord, ApiError> {
    restored::check_free(view, id, &spec)?;
    let number =
        restored::number_for(view, number).ok_or_else(|| ApiError::Internal("every vmid is taken".to_owned()))?;
    Ok(VmRecord::from_parts(VmRecordParts {
        power: PowerWanted::Off,
        created_at_ms: wall_ms(),
        ..VmRecordParts::new(id, number, spec)
    })?)
}

/// What to make of a backup.
#[derive(Debug, Clone, Copy)]
struct NewVm<'a> {
    id: VmId,
    name: &'a VmName,
    purpose: Purpose,
    /// The VM whose place it takes.
    predecessor: Option<&'a Predecessor>,
    /// Whether its disks and drives may use images of the cluster.
    uses_images: bool,
}

impl<'a> NewVm<'a> {
    fn new((id, name): (VmId, &'a VmName), purpose: Purpose) -> Self {
        Self {
            id,
            name,
            purpose,
            predecessor: None,
            uses_images: true,
        }
    }

    fn after(self, predecessor: Option<&'a Predecessor>) -> Self {
        Self { predecessor, ..self }
    }

    /// The VM that a backup gives in this cluster, and what is different about it.
    fn record(self, view: &ClusterView, saved: &Saved) -> Result<(VmRecord, Vec<String>), ApiError> {
        let mut view = Cow::Borrowed(view);
        if let Some(record) = self.to_delete(&view) {
            refuse_protected(record.spec())?;
            let (deletion, revision) = (Transaction::new().put(record.delete()?), view.revision);
            deletion.apply_to(view.to_mut(), revision);
        }
        if !self.uses_images {
            view.to_mut().images.clear();
        }
        restored::check_name_free(&view, self.name)?;
        let old = settings::record_in(saved)?;
        let spec = match self.predecessor {
            Some(predecessor) => predecessor.settings(old.spec())?,
            None => old.spec().clone(),
        };
        let disks: BTreeSet<String> = saved.sizes.keys().cloned().collect();
        let adapted = restored::adapted(&view, (&spec, &disks), (self.id, self.name), self.purpose)?;
        let number = (self.purpose == Purpose::Same).then_some(old.number());
        let record = new_record(&view, self.id, adapted.spec, number)?;
        let is_temporary = matches!(self.purpose, Purpose::Test | Purpose::Open);
        Ok((
            if is_temporary { record.into_temporary() } else { record },
            adapted.notes,
        ))
    }

    /// The VM that has to be deleted, because this one gets its name and addresses.
    fn to_delete(self, view: &ClusterView) -> Option<&VmRecord> {
        let record = &view.vms.get(&self.predecessor?.id)?.record.as_ref()?.value;
        (!record.is_deleted()).then_some(record)
    }
}

/// Refuses a backup whose disks the VM no longer has, or has smaller.
fn check_fit(home: &AtHome<'_>, saved: &Saved) -> Result<(), ApiError> {
    let disks = home.disks();
    let fits = |name: &str, size_bytes: u64| {
        disks
            .iter()
            .any(|disk| disk.name.as_str() == name && disk.size_mb << 20 >= size_bytes)
    };
    match saved.sizes.iter().find(|(name, size_bytes)| !fits(name, **size_bytes)) {
        None => Ok(()),
        Some((name, size_bytes)) => {
            let (vm, size) = (&home.record.value.spec().name, mib(*size_bytes));
            let message =
                format!("the backup has a disk {name} of {size}, which VM {vm} no longer has: restore it as a new VM");
            Err(refused(Code::FailedPrecondition, "DISKS_DIFFER", message))
        }
    }
}

pub async fn begin(backend: &Backend, mut request: RestoreBackupRequest) -> Result<api::Operation, ApiError> {
    let asked = Asked::new("RestoreBackup", &std::mem::take(&mut request.request_id), &request)?;
    let (target, saved) = describe(backend, &request.target, &request.id).await?;
    if request.temporary && request.new_name.is_empty() {
        let (field, problem) = ("new_name".to_owned(), "is needed for a temporary VM".to_owned());
        return Err(ApiError::Field { field, problem });
    }
    let (new_id, heard) = (VmId::from_uuid(Uuid::new_v4()), backend.look(|_, heard| heard.clone()));
    let choose = |view: &ClusterView| {
        let (target, backup, old_id) = (target.clone(), saved.backup.id.clone(), saved.backup.vm);
        let old = view
            .vms
            .get(&old_id)
            .and_then(|vm| vm.record.as_ref())
            .map(|record| &record.value);
        let (vm, name, purpose) = match old {
            _ if request.temporary => (new_id, VmName::new(request.new_name.as_str())?, Purpose::Open),
            _ if !request.new_name.is_empty() => (new_id, VmName::new(request.new_name.as_str())?, Purpose::Copy),
            None => (old_id, VmName::new(saved.backup.name.as_str())?, Purpose::Same),
            // Its id is taken until its host has confirmed the deletion.
            Some(old) if old.is_deleted() => (new_id, VmName::new(saved.backup.name.as_str())?, Purpose::Same),
            Some(old) => {
                check_replaceable(backend, view, old, &request)?;
                if !request.host_is_dead {
                    check_fit(&AtHome::of(view, old_id)?, &saved)?;
                    return Ok((
                        jobs::task_of(view, old_id, DiskWork::Restore { target, backup })?,
                        backend.host,
                    ));
                }
                (new_id, old.spec().name.clone(), Purpose::Same)
            }
        };
        let (start, succeeds) = (request.start, purpose == Purpose::Same && vm != old_id);
        let work = match purpose {
            Purpose::Open => DiskWork::Open { target, backup },
            _ => DiskWork::Recreate {
                target,
                backup,
                start,
                succeeds,
            },
        };
        let predecessor = succeeds.then(|| Predecessor::of(view, old_id));
        let (record, _) = NewVm::new((vm, &name), purpose)
            .after(predecessor.as_ref())
            .record(view, &saved)?;
        let only = (!request.host.is_empty())
            .then(|| find_host(view, &request.host))
            .transpose()?;
        Ok((
            Task::Disks { vm, name, work },
            restored::host_for(view, &heard, &record, only)?,
        ))
    };
    jobs::begin(backend, &asked, choose).await
}

/// Refuses to replace a VM that the caller has not named, or whose host is not as the caller thinks.
fn check_replaceable(
    backend: &Backend,
    view: &ClusterView,
    old: &VmRecord,
    request: &RestoreBackupRequest,
) -> Result<(), ApiError> {
    let name = &old.spec().name;
    if backend.find_vm(view, &request.replaces).ok() != Some(old.id()) {
        let message = format!(
            "the backup is of the VM that is now called {name}. Restore it under a new name, or name that VM to \
             replace its disks"
        );
        return Err(refusal(Code::FailedPrecondition, "VM_EXISTS", message)
            .with("vm", name)
            .into());
    }
    let (host, is_online) = host_of(view, old.id());
    let (reason, message) = match (is_online, request.host_is_dead) {
        (true, true) => (
            "HOST_ALIVE",
            format!("host {host}, which has VM {name}, is online: restore the VM without declaring its host dead"),
        ),
        (false, false) => (
            "RESTORE_HOST_OFFLINE",
            format!(
                "host {host}, which has VM {name}, is offline. If it is only cut off, the VM still runs there. Make sure that \
                 it is off, and restore the VM on another host, declaring this one dead"
            ),
        ),
        _ => return Ok(()),
    };
    Err(refusal(Code::FailedPrecondition, reason, message)
        .with("vm", name)
        .into())
}

/// The name of the host of a VM, and whether it is online.
fn host_of(view: &ClusterView, vm: VmId) -> (String, bool) {
    let host = view.vms.get(&vm).and_then(|vm| Some(vm.placement.as_ref()?.value.host));
    let session = host.and_then(|host| view.hosts.get(&host)?.session.as_ref());
    let name = host.map(|host| view.host_name(host)).unwrap_or_default();
    (name, session.is_some_and(|session| session.value.is_open()))
}

/// Deletes the VM of a dead host. Reading a backup may have taken hours, so the host may be back.
async fn delete_predecessor(backend: &Backend, old: VmId) -> Result<(), ApiError> {
    backend.catch_up().await?;
    if let (host, true) = backend.cache.read(|view| host_of(view, old)) {
        let message = format!("host {host} has come back during the restore, so its VM stays as it is");
        return Err(refused(Code::FailedPrecondition, "HOST_ALIVE", message));
    }
    let deletion = Order {
        force_delete: true,
        // They are newer than the backup, should their host come back.
        keep_disks: true,
        ..Order::new(old.to_string(), OperationKind::Delete, false, 0)
    };
    jobs::order_as_admin(backend, deletion).await
}

/// Writes the disks and the small files of a backup beside those of a VM.
async fn stage(job: &DiskJob, (mut reader, saved): (Worker, &Saved), vm: (VmId, &VmSpec)) -> Result<(), ApiError> {
    let is_saved = |disk: &Disk| saved.sizes.contains_key(disk.name.as_str());
    let mut staging: Staging = disks_of(&job.place)?
        .stage(vm, job.id, is_saved, saved.backup.data_bytes)
        .await?;
    job.step(
        format!("reads backup {}", &saved.backup.id[..SHORT_ID]),
        saved.backup.data_bytes,
    );
    let mut disk = String::new();
    loop {
        match reader.receive().await? {
            (Frame::Disk { name, .. }, _) => disk = name,
            (Frame::Block(start), data) => {
                staging.write(&disk, start, &data).await?;
                job.advance(data.len());
            }
            (Frame::Done, _) => return Ok(staging.finish(saved.files.clone()).await?),
            (other, _) => return Err(BackupError::Worker(format!("{other:?} was not expected")).into()),
        }
    }
}

pub async fn in_place(job: &DiskJob, vm: VmId, target: &ShortName, backup: &str) -> Result<String, ApiError> {
    let (reader, saved) = open(job.backend(), target, backup, true).await?;
    let spec = job.backend().cache.read(|view| {
        let home = AtHome::of(view, vm)?;
        check_fit(&home, &saved).map(|()| home.record.value.spec().clone())
    })?;
    stage(job, (reader, &saved), (vm, &spec)).await?;
    let started = replace_disks(job, vm, |_| Ok(Vec::new())).await?;
    let newer = spec
        .written_disks()
        .filter(|disk| !saved.sizes.contains_key(disk.name.as_str()));
    let newer = newer.map(|disk| format!("disk {} is not in the backup, and stays as it is", disk.name));
    Ok(std::iter::once(started).chain(newer).collect::<Vec<_>>().join("; "))
}

/// Switches a VM off, gives it the files that the job has prepared, and starts it again if it was on. `snapshots` says
/// which snapshots these have.
pub async fn replace_disks(
    job: &DiskJob,
    vm: VmId,
    snapshots: impl Fn(&ClusterView) -> Result<Vec<Snapshot>, ApiError> + Send + Sync + 'static,
) -> Result<String, ApiError> {
    job.step("replaces its disks", 0);
    let (place, id) = (Arc::clone(&job.place), job.id);
    // The VM must not stay off, and a job that has replaced the disks must not count as cancelled.
    job.running.finish_anyway();
    let operation = job.clone();
    let replaces = task::spawn(async move {
        let (backend, disks) = (&place.backend, disks_of(&place)?);
        let decide =
            |view: &ClusterView| Ok::<_, ApiError>(disks.at_home(view, vm)?.replace(id, snapshots(view)?, wall_ms()));
        backend.catch_up().await?;
        let is_on = |view: &ClusterView| Ok::<_, ApiError>(AtHome::of(view, vm)?.is_meant_to_run());
        let was_on = backend.cache.read(|view| decide(view).and_then(|_| is_on(view)))?;
        let replaced = async {
            if was_on {
                order(backend, vm, OperationKind::Stop { force: true }, Some(id)).await?;
            }
            // If it is not off by then, the commit says so.
            let _ = timeout(OFF_WITHIN, backend.wait_for(|view| decide(view).transpose())).await;
            operation
                .commit(|view| decide(view)?.ok_or_else(|| DisksError::Unsteady.into()))
                .await?;
            Ok::<_, ApiError>(disks.finish_replacement(vm).await?)
        };
        let replaced = replaced.await;
        let is_noted = backend.cache.read(|view| points::of(view, vm).stopped_by == Some(id));
        match is_noted {
            true => replaced
                .and(start_again(backend, vm, id).await)
                .map(|()| "the VM starts again"),
            false => replaced.map(|()| "the VM stays off"),
        }
    });
    let started = replaces
        .await
        .map_err(|stopped| ApiError::Internal(stopped.to_string()))??;
    let name = job.backend().cache.read(|view| view.vm_name(vm));
    Ok(format!(
        "{started}; for a day, reverting {name} to the snapshot {} brings back the disks that it had",
        ReplacedDisks::NAME
    ))
}

/// Starts a VM that this job has switched off. Unless that is refused for good, a failure leaves it to be tried again.
pub async fn start_again(backend: &Backend, vm: VmId, job: OperationId) -> Result<(), ApiError> {
    let started = order(backend, vm, OperationKind::Start, Some(job)).await;
    if let Err(ApiError::Rejected(refused)) = &started
        && refused.code != Code::Aborted
        && refused.reason != "VM_STOPPING"
    {
        let is_noted = |view: &ClusterView| points::of(view, vm).stopped_by == Some(job);
        let forget = |view: &ClusterView| points::edit(view, vm, |points| points.stopped_by = None);
        backend
            .change(|view| Ok(forget(view).filter(|_| is_noted(view))))
            .await?;
    }
    started
}

/// Stores a new VM whose disks the job has prepared on this host.
pub async fn create(
    job: &DiskJob,
    start: bool,
    predecessor: Option<&Predecessor>,
    record: impl Fn(&ClusterView) -> Result<VmRecord, ApiError> + Send + Sync,
) -> Result<(), ApiError> {
    let (backend, vm) = (job.backend(), job.backend().cache.read(&record)?.id());
    job.commit(|view| {
        Ok(restored::create(
            view,
            record(view)?,
            (backend.host, job.id),
            predecessor,
        )?)
    })
    .await?;
    disks_of(&job.place)?.finish_replacement(vm).await?;
    if start {
        order(backend, vm, OperationKind::Start, None).await
    } else {
        Ok(())
    }
}

/// Makes a VM from a backup. Returns what is different about it.
async fn recreate(
    job: &DiskJob,
    opened: (Worker, &Saved),
    mut vm: NewVm<'_>,
    start: bool,
) -> Result<Vec<String>, ApiError> {
    let (backend, saved): (&Backend, &Saved) = (job.backend(), opened.1);
    let (with_images, _) = backend.cache.read(|view| vm.record(view, saved))?;
    backend.look(|view, heard| restored::host_for(view, heard, &with_images, Some(backend.host)))?;
    // The only host with an image may be dead. A backup has all data of its disks.
    vm.uses_images = disks_of(&job.place)?.fetch_images(with_images.spec()).await.is_ok();
    let (first, notes) = backend.cache.read(|view| vm.record(view, saved))?;
    stage(job, opened, (vm.id, first.spec())).await?;
    if let Some(old) = backend.cache.read(|view| vm.to_delete(view).map(VmRecord::id)) {
        delete_predecessor(backend, old).await?;
    }
    // Addresses and numbers may have been taken meanwhile. The disks have to be those that were written.
    let record = |view: &ClusterView| {
        let (record, _) = vm.record(view, saved)?;
        (record.spec().disks == first.spec().disks)
            .then_some(record)
            .ok_or_else(|| DisksError::Unsteady.into())
    };
    create(job, start, vm.predecessor, record).await.map(|()| notes)
}

pub async fn anew(
    job: &DiskJob,
    vm: (VmId, &VmName),
    (target, backup): (&ShortName, &str),
    start: bool,
    succeeds: bool,
) -> Result<String, ApiError> {
    let (reader, saved) = open(job.backend(), target, backup, true).await?;
    let purpose = if succeeds || saved.backup.vm == vm.0 {
        Purpose::Same
    } else {
        Purpose::Copy
    };
    let predecessor = succeeds.then(|| job.backend().cache.read(|view| Predecessor::of(view, saved.backup.vm)));
    let new = NewVm::new(vm, purpose).after(predecessor.as_ref());
    let mut told = recreate(job, (reader, &saved), new, start).await?;
    told.insert(0, if start { "the VM starts" } else { "the VM stays off" }.to_owned());
    Ok(told.join("; "))
}

pub async fn temporary(
    job: &DiskJob,
    vm: (VmId, &VmName),
    (target, backup): (&ShortName, &str),
) -> Result<String, ApiError> {
    let (reader, saved) = open(job.backend(), target, backup, true).await?;
    let mut told = recreate(job, (reader, &saved), NewVm::new(vm, Purpose::Open), true).await?;
    told.insert(
        0,
        "the VM starts without a network, and is deleted after a day".to_owned(),
    );
    Ok(told.join("; "))
}

pub fn last_backup(view: &ClusterView, vm: VmId, target: &ShortName) -> Result<LastBackup, ApiError> {
    let mut states: BTreeMap<ShortName, BackupState> = points::of(view, vm).backups;
    states.remove(target).and_then(|state| state.last).ok_or_else(|| {
        let vm = view.vm_name(vm);
        let message = format!("VM {vm} has no backup in {target} yet: create one first");
        refused(Code::FailedPrecondition, "BACKUP_NOT_FOUND", message)
    })
}

/// The VM of the test is deleted once the job has ended, however it ends.
pub async fn test(job: &DiskJob, vm: VmId, target: &ShortName) -> Result<String, ApiError> {
    let backend = job.backend();
    let failed = |why: String| refused(Code::FailedPrecondition, "NOT_BOOTED", why);
    let last = backend.cache.read(|view| last_backup(view, vm, target))?;
    let (reader, saved) = open(backend, target, &last.id, true).await?;
    if settings::record_in(&saved)?.spec().agent == AgentPolicy::None {
        return Err(failed(
            "the VM has no guest agent, which would show that it boots".to_owned(),
        ));
    }
    let copy = VmId::from_uuid(job.id.as_uuid());
    let name = VmName::new(format!("backup-test-{}", &points::tag(job.id)[..SHORT_ID]))?;
    recreate(job, (reader, &saved), NewVm::new((copy, &name), Purpose::Test), true).await?;
    job.step(format!("boots it as VM {name}, without a network"), 0);
    let outcome = |view: &ClusterView| {
        let Some(known) = view.vms.get(&copy) else {
            return Some(Err(failed(format!("VM {name} was deleted"))));
        };
        let (spec, status) = (known.record.as_ref()?.value.spec(), &known.status.as_ref()?.value);
        match (&status.state, &spec.ready_when) {
            (ObservedState::Failed { reason }, _) => Some(Err(failed(reason.clone()))),
            (_, Some(_)) => status.ready_since_ms.map(|_| Ok("it became ready")),
            (_, None) => (status.agent == AgentHealth::Responding).then_some(Ok("its guest agent answered")),
        }
    };
    let late = || {
        failed(format!(
            "its guest agent did not answer, or it was not ready, within {} s",
            BOOTS_WITHIN.as_secs()
        ))
    };
    let how = timeout(BOOTS_WITHIN, backend.wait_for(outcome))
        .await
        .map_err(|_| late())???;
    let booted = BootedBackup {
        id: last.id.clone(),
        created_at_ms: last.created_at_ms,
        tested_at_ms: wall_ms(),
    };
    let note = |state: &mut BackupState| (state.booted, state.test_failure) = (Some(booted.clone()), None);
    job.commit(|view| Ok(edit_state(view, vm, target, note))).await?;
    Ok(format!("backup {} boots: {how}", &last.id[..SHORT_ID]))
}
