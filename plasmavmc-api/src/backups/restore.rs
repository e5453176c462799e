//! RestoreBackup: which VM a backup becomes, and on which host.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use plasmavmc_core::access::scope::Scope;
use plasmavmc_core::backups::boot_test::{self, Evidence};
use plasmavmc_core::backups::restored::{ReplacedVm, RestoreMode};
use plasmavmc_core::backups::targets::find_target;
use plasmavmc_core::backups::transfer::{check_owner, has_owned};
use plasmavmc_core::backups::{is_temporary_vm, restored, temporary};
use plasmavmc_core::operations::workflow::check_not_planned;
use plasmavmc_core::snapshots;
use plasmavmc_core::snapshots::VmDisks;
use plasmavmc_core::view::{ClusterView, HeartbeatAges};
use plasmavmc_core::vms::lifecycle::{check_deletion_protection, check_not_transferred, rejection};
use plasmavmc_proto::api;
use plasmavmc_proto::api::RestoreBackupRequest;
use plasmavmc_store::Transaction;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::{
    BackupManifest, DesiredPower, DiskTask, HostId, Reason, ShortName, Task, VmId, VmName, VmNumber, VmRecord,
    VmRecordFields, VmSpec,
};
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::submit::{disk_task, submit};
use super::{format_mib, settings};
use crate::requests::IdempotencyKey;
use crate::{ApiError, Backend, LocalHost, find_optional_host};

/// Leaves time to answer a client with the default timeout.
const OTHER_TARGET_TIMEOUT: Duration = Duration::from_secs(10);

/// The metadata of a backup, without disk contents.
pub async fn read_manifest(
    host: &dyn LocalHost,
    backend: &Backend,
    target: &str,
    id: &str,
) -> Result<(ShortName, BackupManifest), ApiError> {
    backend.catch_up().await?;
    let (name, target) = backend.read_view(|view| find_target(view, target))?;
    if id.is_empty() {
        let message = "backup not found: no backup ID was specified".to_owned();
        return Err(rejection(Reason::BackupNotFound, message).into());
    }
    let mut saved = host.describe_backup(&target.repository, id.to_owned()).await?;
    backend.read_view(|view| settings::check_feature_level(view, &saved))?;
    saved.backup.vm = backend.read_view(|view| restored::current_vm_id(view, saved.backup.vm));
    Ok((name, saved))
}

/// Waits for what a temporary VM shows about its backup.
pub async fn await_boot(backend: &Backend, copy: VmId, has_seen_agent: bool) -> Result<Evidence, ApiError> {
    let begun = Instant::now();
    let outcome = |view: &ClusterView| {
        boot_test::outcome(view, copy, has_seen_agent, begun.elapsed().as_secs() * 1000, wall_ms())
    };
    loop {
        // The time alone can decide it, too.
        if let Ok(outcome) = timeout(Duration::from_secs(1), backend.wait_for(outcome)).await {
            return outcome?.map_err(|why| Reason::NotBooted.error(why).into());
        }
    }
}

/// A VM that is about to be created, switched off.
pub fn new_vm_record(
    view: &ClusterView,
    id: VmId,
    spec: VmSpec,
    number: Option<VmNumber>,
) -> Result<VmRecord, ApiError> {
    restored::check_no_conflicts(view, id, &spec)?;
    let number = restored::choose_vm_number(view, number)
        .ok_or_else(|| ApiError::Internal("all vmids are in use".to_owned()))?;
    Ok(VmRecord::from_fields(VmRecordFields {
        power: DesiredPower::Off,
        created_at_ms: wall_ms(),
        ..VmRecordFields::new(id, number, spec)
    })?)
}

/// Parameters for restoring a backup as a new VM.
#[derive(Debug, Clone)]
pub struct VmRestore<'a> {
    id: VmId,
    name: &'a VmName,
    purpose: RestoreMode,
    /// The VM that it replaces.
    pub predecessor: Option<ReplacedVm>,
    /// Whether its disks and drives may use images of the cluster.
    pub uses_images: bool,
    /// Whether it starts as soon as it is restored.
    pub starts: bool,
    drops_affinity: bool,
}

impl<'a> VmRestore<'a> {
    /// What `work` makes of a backup of the VM `saved_vm`.
    pub fn new(view: &ClusterView, (id, name): (VmId, &'a VmName), work: &DiskTask, saved_vm: VmId) -> Self {
        let succeeds = matches!(work, DiskTask::Recreate { succeeds: true, .. });
        let (purpose, starts) = match work {
            DiskTask::Recreate { start, .. } if succeeds || id == saved_vm => (RestoreMode::Original, *start),
            DiskTask::Recreate { start, .. } => (RestoreMode::Copy, *start),
            DiskTask::Open { rehearsal, .. } => (rehearsal.map_or(RestoreMode::Open, RestoreMode::Rehearsal), true),
            _ => (RestoreMode::Test, true),
        };
        Self {
            id,
            name,
            purpose,
            predecessor: succeeds.then(|| ReplacedVm::from_view(view, saved_vm)),
            uses_images: true,
            starts,
            drops_affinity: matches!(work, DiskTask::Recreate { drops_affinity, .. } if *drops_affinity),
        }
    }

    /// The record of the restored VM, and notes on how it differs from the backup.
    pub fn build_vm_record(
        &self,
        view: &ClusterView,
        saved: &BackupManifest,
    ) -> Result<(VmRecord, Vec<String>), ApiError> {
        let mut view = Cow::Borrowed(view);
        if let Some(record) = self.vm_to_delete(&view) {
            check_deletion_protection(record.spec())?;
            let (deletion, revision) = (Transaction::new().put(record.delete()?), view.revision);
            deletion.apply_to(view.to_mut(), revision);
        }
        if !self.uses_images {
            view.to_mut().images.clear();
        }
        restored::check_name_free(&view, self.name)?;
        check_not_planned(&Scope::All, &view, self.name.as_str())?;
        let old = settings::backed_up_vm_record(saved)?;
        let predecessor = self.predecessor.as_ref();
        let spec = match predecessor {
            Some(predecessor) => predecessor.successor_spec(old.spec())?,
            None => old.spec().clone(),
        };
        let disks: BTreeSet<String> = saved.sizes.keys().cloned().collect();
        let mut adapted = restored::adapt_spec(&view, (&spec, &disks), (self.id, self.name), self.purpose)?;
        if self.drops_affinity {
            adapted.drop_affinity()?;
        }
        if !adapted.spec.nics.is_empty() {
            let networks = settings::backed_up_networks(saved)?;
            let notes = restored::check_vm_encryption(&view, &networks, &adapted.spec, predecessor, self.starts)?;
            adapted.notes.extend(notes);
        }
        let number = (self.purpose == RestoreMode::Original).then_some(old.number());
        let record = new_vm_record(&view, self.id, adapted.spec, number)?;
        Ok((temporary::mark(record, self.purpose), adapted.notes))
    }

    /// Nobody can edit the rules in a backup, so the error tells whether they are all that is in the way.
    fn choose_host(
        mut self,
        view: &ClusterView,
        ages: &HeartbeatAges,
        saved: &BackupManifest,
        only: Option<HostId>,
    ) -> Result<HostId, ApiError> {
        let (record, _) = self.build_vm_record(view, saved)?;
        // The rules of other VMs that name its predecessor will bind this VM.
        let mut draft = Cow::Borrowed(view);
        if let Some(old) = &self.predecessor {
            let redirection = old.redirect_references(view, self.id, Transaction::new())?;
            redirection.apply_to(draft.to_mut(), view.revision);
        }
        let refusal = match restored::choose_host(&draft, ages, &record, only) {
            Ok(host) => return Ok(host),
            Err(refusal) => refusal,
        };
        self.drops_affinity = true;
        let (free, _) = self.build_vm_record(view, saved)?;
        Err(match restored::choose_host(&draft, ages, &free, only) {
            Ok(_) => rejection(Reason::AffinityConflict, refusal.message).into(),
            Err(_) => refusal.into(),
        })
    }

    /// The VM that has to be deleted, because this one gets its name and addresses.
    pub fn vm_to_delete<'v>(&self, view: &'v ClusterView) -> Option<&'v VmRecord> {
        let record = view.vm_record(self.predecessor.as_ref()?.id);
        record.filter(|record| !record.is_deleted())
    }
}

/// Refuses a backup whose disks the VM no longer has, or has smaller.
pub fn check_disks_fit(view: &ClusterView, vm_disks: &VmDisks<'_>, saved: &BackupManifest) -> Result<(), ApiError> {
    let vm = &vm_disks.record.value.spec().name;
    // A restore takes the place of an unfinished one. A disk that only that one has would lose what it has not copied yet,
    // and a disk that only this one has is not in `undo`.
    let unfinished = snapshots::restore_points(view, vm_disks.record.value.id()).live_restore;
    if unfinished.is_some_and(|it| !it.sizes.keys().eq(saved.sizes.keys())) {
        let message = format!(
            "VM {vm} still reads its disks from a backup that has other disks than this one: wait until they are copied, \
             revert to the snapshot undo first, or restore the backup as a new VM"
        );
        return Err(rejection(Reason::VmRestoring, message).into());
    }
    let disks = vm_disks.disks();
    let fits = |name: &str, size_bytes: u64| {
        disks
            .iter()
            .any(|disk| disk.name.as_str() == name && disk.size_mb << 20 >= size_bytes)
    };
    match saved.sizes.iter().find(|(name, size_bytes)| !fits(name, **size_bytes)) {
        None => Ok(()),
        Some((name, size_bytes)) => {
            let size = format_mib(*size_bytes);
            let message = format!(
                "the backup contains disk {name} ({size}), which VM {vm} no longer has: restore the backup as a new VM"
            );
            Err(rejection(Reason::DisksDiffer, message).into())
        }
    }
}

pub async fn begin_restore(
    host: &dyn LocalHost,
    backend: &Backend,
    mut request: RestoreBackupRequest,
) -> Result<api::Operation, ApiError> {
    let key = IdempotencyKey::new("RestoreBackup", &std::mem::take(&mut request.request_id), &request)?;
    let (target, saved) = read_manifest(host, backend, &request.target, &request.id).await?;
    if request.temporary && request.new_name.is_empty() {
        return Err(ApiError::invalid_field("new_name", "is required for a temporary VM"));
    }
    if request.new_name.is_empty() {
        check_may_recreate(host, backend, &target, saved.backup.vm, request.host_is_dead).await?;
    }
    let new_id = VmId::from_uuid(Uuid::new_v4());
    let heartbeat_ages = backend.read_with_heartbeats(|_, heartbeat_ages| heartbeat_ages.clone());
    let choose = |view: &ClusterView| {
        let (target, backup, old_id) = (target.clone(), saved.backup.id.clone(), saved.backup.vm);
        let (vm, name) = match view.vm_record(old_id) {
            _ if !request.new_name.is_empty() => (new_id, request.new_name.as_str()),
            // The names of its kept disks have its id, so a VM with that id would take them for its own.
            None if view.kept_disks.contains_key(&old_id) => (new_id, saved.backup.name.as_str()),
            None => (old_id, saved.backup.name.as_str()),
            // Its id is taken until its host has confirmed the deletion.
            Some(old) if old.is_deleted() => (new_id, saved.backup.name.as_str()),
            Some(old) => {
                check_replaceable(backend, view, old, &request)?;
                if !request.host_is_dead {
                    check_disks_fit(view, &VmDisks::for_vm(view, old_id)?, &saved)?;
                    let is_live = request.live;
                    let work = DiskTask::Restore {
                        target,
                        backup,
                        is_live,
                        may_discard: request.discard_undo,
                    };
                    return Ok((disk_task(view, old_id, work)?, backend.host));
                }
                (new_id, old.spec().name.as_str())
            }
        };
        let name = VmName::new(name)?;
        let work = match request.temporary {
            true => DiskTask::Open {
                target,
                backup,
                rehearsal: None,
            },
            false => DiskTask::Recreate {
                target,
                backup,
                start: request.start || request.live,
                succeeds: request.new_name.is_empty() && vm != old_id,
                is_live: request.live,
                drops_affinity: request.drop_affinity,
            },
        };
        let only = find_optional_host(view, &request.host)?;
        let host = VmRestore::new(view, (vm, &name), &work, old_id).choose_host(view, &heartbeat_ages, &saved, only)?;
        Ok((Task::Disks { vm, name, work }, host))
    };
    submit(backend, &key, choose).await
}

/// Refuses to create a VM as it was while another cluster may run it.
async fn check_may_recreate(
    host: &dyn LocalHost,
    backend: &Backend,
    target: &ShortName,
    vm: VmId,
    host_is_dead: bool,
) -> Result<(), ApiError> {
    backend.read_view(|view| view.vms.get(&vm).map_or(Ok(()), check_not_transferred))?;
    if host_is_dead || backend.read_view(|view| view.vm_record(vm).is_none_or(VmRecord::is_deleted)) {
        let (_, inventory) = super::service::list(host, backend, target.as_str()).await?;
        backend
            .read_view(|view| check_owner(view, &inventory, vm, "take it over, or restore it under another name"))?;
        check_other_targets(host, backend, target, vm).await?;
    }
    Ok(())
}

/// The VM may have left through another target than the one that it is restored from.
///
/// A target that does not answer refuses nothing, because its site may be what has failed. If it shows later that the
/// VM was taken, the VM is paused.
async fn check_other_targets(
    host: &dyn LocalHost,
    backend: &Backend,
    target: &ShortName,
    vm: VmId,
) -> Result<(), ApiError> {
    let mut others = backend.read_view(|view| Vec::from_iter(view.backup_targets.keys().cloned()));
    others.retain(|other| other != target);
    let list = |other: &ShortName| {
        let name = other.to_string();
        timeout(OTHER_TARGET_TIMEOUT, async move {
            super::service::list(host, backend, &name).await
        })
    };
    let listings = join_all(Vec::from_iter(others.iter().map(list))).await;
    for (other, inventory) in listings.into_iter().flatten().flatten() {
        if backend.read_view(|view| has_owned(view, &inventory, vm)) {
            let remedy = format!("take it over through backup target {other}, or restore it under another name");
            backend.read_view(|view| check_owner(view, &inventory, vm, &remedy))?;
        }
    }
    Ok(())
}

/// The host and the record of the VM that `work` makes, and how it differs from the backup.
pub fn plan_new_vm(
    view: &ClusterView,
    ages: &HeartbeatAges,
    (vm, name): (VmId, &VmName),
    work: &DiskTask,
    saved: &BackupManifest,
) -> Result<(HostId, VmRecord, Vec<String>), ApiError> {
    let (record, notes) = VmRestore::new(view, (vm, name), work, saved.backup.vm).build_vm_record(view, saved)?;
    let data_bytes = if is_temporary_vm(&record) {
        0
    } else {
        saved.backup.data_bytes
    };
    let host = restored::choose_host_with_space(view, ages, &record, None, data_bytes)?;
    Ok((host, record, notes))
}

/// Fails if the caller has not named the VM to replace, or is wrong about whether its host is online.
fn check_replaceable(
    backend: &Backend,
    view: &ClusterView,
    old: &VmRecord,
    request: &RestoreBackupRequest,
) -> Result<(), ApiError> {
    let name = &old.spec().name;
    if backend.find_vm(view, &request.replaces).ok() != Some(old.id()) {
        let message = format!(
            "the backup belongs to the VM that is now named {name}. Restore it under a new name, \
             or specify that VM to replace its disks"
        );
        return Err(rejection(Reason::VmExists, message).with_detail("vm", name).into());
    }
    let (host, is_online) = host_status(view, old.id());
    let (reason, message) = match (is_online, request.host_is_dead) {
        (true, true) => (
            Reason::HostAlive,
            format!("host {host} of VM {name} is online: restore the VM without declaring its host dead"),
        ),
        (false, false) => (
            Reason::RestoreHostOffline,
            format!(
                "host {host} of VM {name} is offline. If the host is only disconnected, the VM is still running there. \
                 Make sure that the host is powered off, then declare it dead to restore the VM on another host"
            ),
        ),
        _ => return Ok(()),
    };
    Err(rejection(reason, message).with_detail("vm", name).into())
}

/// The name of the host of a VM, and whether it is online.
fn host_status(view: &ClusterView, vm: VmId) -> (String, bool) {
    let host = view.vms.get(&vm).and_then(|vm| Some(vm.placement.as_ref()?.value.host));
    let session = host.and_then(|host| view.hosts.get(&host)?.session.as_ref());
    let name = host.map(|host| view.host_name(host)).unwrap_or_default();
    (name, session.is_some_and(|session| session.value.is_open()))
}
