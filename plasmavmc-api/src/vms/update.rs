//! UpdateVm: changes the specification of a VM. A running VM stays as it was started; the next start uses the new one.

use std::collections::BTreeSet;

use plasmavmc_core::addresses::{refuse_change, with_addresses};
use plasmavmc_core::code::Code;
use plasmavmc_core::devices::Difference;
use plasmavmc_core::lifecycle::Rejection;
use plasmavmc_core::replicas::record;
use plasmavmc_core::scope::find_referenced;
use plasmavmc_core::view::{ClusterView, Stored};
use plasmavmc_core::{backups, migration};
use plasmavmc_proto::api;
use plasmavmc_proto::convert::spec::{refuse_large, spec_from_api};
use plasmavmc_store::{Key, Transaction, failpoint};
use plasmavmc_types::{Checks, Disk, Role, VmId, VmRecord, VmSpec, Volume};

use super::create::no_ha;
use super::images::take_images;
use super::limited::{refuse_escape, refuse_name};
use super::reach::refuse_reach;
use super::{hear_of_bridges, new_mac, shown, unknown_names};
use crate::backend::Backend;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::requests::Asked;
use crate::show::Showing;

macro_rules! fields {
    ($($field:ident),* $(,)?) => {
        /// The fields that a mask may name.
        pub const FIELDS: &[&str] = &[$(stringify!($field)),*];

        /// Copies one field; returns `false` if there is none of that name.
        pub fn take_over(field: &str, from: &api::VmSpec, into: &mut api::VmSpec) -> bool {
            match field {
                $(stringify!($field) => into.$field = from.$field.clone(),)*
                _ => return false,
            }
            true
        }
    };
}

fields!(
    name,
    vcpus,
    memory_mb,
    cpu,
    machine,
    firmware,
    direct_boot,
    disks,
    cdroms,
    nics,
    boot_order,
    display,
    rng,
    balloon,
    pvpanic,
    watchdog,
    agent,
    ha,
    priority,
    restart,
    depends_on,
    start_delay_s,
    start_paused,
    labels,
    affinity,
    cloud_init,
    protected,
    tpm,
    exposed_ports,
    allowed_ports,
    ready_when,
    copies,
    notes,
);

pub async fn update(backend: &Backend, request: api::UpdateVmRequest, caller: Caller) -> Result<api::Vm, ApiError> {
    refuse_large_request(&request)?;
    let content = api::UpdateVmRequest {
        request_id: String::new(),
        ..request.clone()
    };
    let asked = Asked::new("UpdateVm", &request.request_id, &content)?;
    match updated(backend, &request, &asked, caller.role).await? {
        // Return what this call wrote, without later changes by others: a caller that builds on those would undo them
        // unnoticed.
        Updated::Now(record) => Ok(backend.look(|view, heard| Showing::new(view, heard).vm_as(&record))),
        Updated::Before(vm) => shown(backend, vm).ok_or(ApiError::VmNotFound(request.id)),
    }
}

/// What an update would do. It is refused for the same reasons, except for quotas and races.
pub async fn preview(
    backend: &Backend,
    request: &api::UpdateVmRequest,
    role: Role,
) -> Result<api::VmUpdatePreview, ApiError> {
    refuse_large_request(request)?;
    backend.catch_up().await?;
    let (seen, spec) = backend.cache.read(|view| next_spec(backend, view, role, request))?;
    let (vm, old) = (seen.value.id(), seen.value.spec());
    let runs = shown(backend, vm).is_some_and(|vm| vm.pid != 0);
    let later = runs.then(|| Difference::between(old, &spec).later);
    Ok(api::VmUpdatePreview {
        at_next_start: later.unwrap_or_default(),
    })
}

/// A request is merged while the cache is locked, and each path copies its field.
fn refuse_large_request(request: &api::UpdateVmRequest) -> Result<(), ApiError> {
    request.spec.iter().try_for_each(refuse_large)?;
    let mut checks = Checks::of("update");
    let paths = request.update_mask.as_ref().map_or(0, |mask| mask.paths.len());
    checks.require_at_most("update_mask.paths", paths, 2 * FIELDS.len());
    Ok(checks.finish(())?)
}

enum Updated {
    Now(Box<VmRecord>),
    /// Updated by an earlier call with the same request id.
    Before(VmId),
}

async fn updated(
    backend: &Backend,
    request: &api::UpdateVmRequest,
    asked: &Asked,
    role: Role,
) -> Result<Updated, ApiError> {
    if let Some(wanted) = &request.spec
        && changes_nics(request)
    {
        hear_of_bridges(backend, &wanted.nics).await;
    }
    let store = backend.with_failpoint(failpoint::UPDATE);
    let updated = store.change(|view, _| {
        if let Some(first) = asked.answered(view, &backend.scope)? {
            let vm = first.vm.ok_or_else(|| ApiError::RequestOutlived(asked.id()))?;
            return Ok((None, Updated::Before(vm)));
        }
        let (seen, spec) = next_spec(backend, view, role, request)?;
        let vm = seen.value.id();
        let write = asked.note(Transaction::new().expect(Key::VmRecord(vm), seen.revision), vm, None);
        if *seen.value.spec() == spec {
            // The request is recorded all the same: repeated after others have changed the VM, it must not undo that.
            return Ok((asked.has_id().then_some(write), Updated::Now(Box::new(seen.value))));
        }
        let record = seen.value.with_spec(spec.clone())?;
        let write = backend
            .scope
            .charged(view, vm, &spec, write.change_vm(&seen.value, record.clone()))?;
        let write = backups::follow_rename(view, &seen.value, &spec.name, write);
        Ok((Some(write), Updated::Now(Box::new(record))))
    });
    updated.await
}

fn changes_nics(request: &api::UpdateVmRequest) -> bool {
    let paths = request.update_mask.as_ref().map(|mask| mask.paths.as_slice());
    let paths = paths.unwrap_or_default();
    paths.is_empty()
        || paths
            .iter()
            .any(|path| path.strip_prefix("spec.").unwrap_or(path) == "nics")
}

/// The current record, and the new specification.
fn next_spec(
    backend: &Backend,
    view: &ClusterView,
    role: Role,
    request: &api::UpdateVmRequest,
) -> Result<(Stored<VmRecord>, VmSpec), ApiError> {
    let voters = *backend.voters.borrow();
    let told = backend.scope.told(view);
    let id = backend.find_vm(&told, &request.id)?;
    let (record, spec) = merged(&told, voters, id, request)?;
    if let Some(vm) = view.vms.get(&id) {
        refuse_change(vm, &spec)?;
        migration::refuse_change(vm, &spec)?;
    }
    refuse_other_content(view, id, &spec)?;
    refuse_reach(role, &spec, Some(record.value.spec()))?;
    refuse_escape(&backend.scope, &spec, Some(record.value.spec()))?;
    refuse_name(&backend.scope, view, id, &spec.name)?;
    Ok((record, spec))
}

/// The current record, and the specification that a request makes of it. The disks may need another content for it, and
/// the VM may have to be off.
pub(super) fn merged(
    view: &ClusterView,
    voters: usize,
    id: VmId,
    request: &api::UpdateVmRequest,
) -> Result<(Stored<VmRecord>, VmSpec), ApiError> {
    let known = view.vms.get(&id);
    let record = known.and_then(|vm| vm.record.clone());
    let record = record.ok_or_else(|| ApiError::VmNotFound(request.id.clone()))?;
    refuse_stale(&record.value, request.generation)?;
    let old = record.value.spec();
    let mut merged = merge(old, request)?;
    if let Some((field, problem)) = take_images(view, &mut merged).into_iter().next() {
        return Err(ApiError::Field { field, problem });
    }
    let spec = spec_from_api(
        merged,
        |reference| find_referenced(view, reference, Some(old)),
        || new_mac(view),
    )?
    .ordered_as(old);
    let spec = with_password(&with_addresses(view, &spec, Some(id), 0)?, old)?;
    // For `apply` and previews, which store no record.
    record.value.with_spec(spec.clone())?;
    let asks_for_ha = old.ha != spec.ha
        || old.disks != spec.disks
        || old.nics != spec.nics
        || old.affinity.hosts != spec.affinity.hosts;
    let no_ha = asks_for_ha.then(|| no_ha(view, voters, &spec)).flatten();
    let no_ha = no_ha.map(|problem| ("ha".to_owned(), problem));
    let problems = unknown_names(view, &spec, Some(old)).into_iter();
    let no_copies = record::refusal(view, &spec).map(|problem| ("copies".to_owned(), problem));
    // A VM that needs disks with another content is refused for that, or created again.
    let not_now = record::refuse_change(view, id, &spec).filter(|_| refuse_other_content(view, id, &spec).is_ok());
    let not_now = not_now.map(|problem| ("disks".to_owned(), problem));
    match problems.chain(no_ha).chain(no_copies).chain(not_now).next() {
        Some((field, problem)) => Err(ApiError::Field { field, problem }),
        None => Ok((record, spec)),
    }
}

/// Refuses a specification that disks which exist cannot meet as they are.
pub(super) fn refuse_other_content(view: &ClusterView, id: VmId, spec: &VmSpec) -> Result<(), ApiError> {
    let Some((vm, record)) = view.vms.get(&id).and_then(|vm| Some((vm, vm.record.as_ref()?))) else {
        return Ok(());
    };
    let made = vm.status.as_ref().map(|status| &status.value.volumes);
    let none = BTreeSet::new();
    let (old, made) = (record.value.spec(), made.unwrap_or(&none));
    refuse_shrunk(old, spec, made)?;
    refuse_other_format(old, spec, made)?;
    refuse_other_image(old, spec, made)
}

/// Clients do not see the hash of the password, so an update that leaves it out keeps it.
fn with_password(spec: &VmSpec, old: &VmSpec) -> Result<VmSpec, ApiError> {
    let hash = old.cloud_init.as_ref().and_then(|known| known.password_hash.clone());
    let kept = spec.edit(|fields| {
        if let Some(cloud_init) = &mut fields.cloud_init {
            cloud_init.password_hash = cloud_init.password_hash.take().or(hash);
        }
    });
    Ok(kept?)
}

/// Shrinking a volume destroys what the guest has at its end. One that was not created yet can have any size, and the
/// size of other files is not ours to change: the specification only has to state it.
fn refuse_shrunk(old: &VmSpec, new: &VmSpec, made: &BTreeSet<Volume>) -> Result<(), ApiError> {
    for (index, disk) in new.disks.iter().enumerate() {
        // Also while the disk is read-only: it may become writable again.
        if !made.iter().any(|volume| volume.is_at(&disk.location)) {
            continue;
        }
        let known = old.disks.iter().find(|known| known.location == disk.location);
        if let Some(known) = known.filter(|known| known.size_mb > disk.size_mb) {
            return Err(ApiError::Field {
                field: format!("disks[{index}].size_mb"),
                problem: format!(
                    "is {}, but disk {} is already {} MiB: disks cannot shrink",
                    disk.size_mb, known.name, known.size_mb
                ),
            });
        }
    }
    Ok(())
}

fn refuse_other_format(old: &VmSpec, new: &VmSpec, made: &BTreeSet<Volume>) -> Result<(), ApiError> {
    let is_changed = |disk: &Disk| {
        let known = old.disks.iter().find(|known| known.location == disk.location);
        made.iter().any(|volume| volume.is_at(&disk.location)) && known.is_some_and(|known| known.format != disk.format)
    };
    match new.disks.iter().position(is_changed) {
        None => Ok(()),
        Some(index) => Err(ApiError::Field {
            field: format!("disks[{index}].format"),
            problem: "cannot be changed for an existing volume".to_owned(),
        }),
    }
}

/// A disk that exists has the content of the image that it was made from. With another one, the VM would not start.
fn refuse_other_image(old: &VmSpec, new: &VmSpec, made: &BTreeSet<Volume>) -> Result<(), ApiError> {
    for (index, disk) in new.disks.iter().enumerate() {
        let is_made = disk.own_volume().is_some_and(|volume| made.contains(&volume));
        let known = old.disks.iter().find(|known| known.location == disk.location);
        let is_other = |known: &&Disk| known.image != disk.image && known.backing != disk.backing;
        let Some(known) = known.filter(|known| is_made && is_other(known)) else {
            continue;
        };
        let name = |disk: &Disk| disk.image.as_ref().map_or("none".to_owned(), ToString::to_string);
        return Err(ApiError::Field {
            field: format!("disks[{index}].image"),
            problem: format!(
                "is {}, but disk {} was already created from {}: add a new disk with a different \
                 volume instead",
                name(disk),
                known.name,
                name(known)
            ),
        });
    }
    Ok(())
}

fn refuse_stale(record: &VmRecord, asked: u64) -> Result<(), ApiError> {
    if record.is_deleted() {
        return Err(ApiError::Rejected(Rejection {
            code: Code::FailedPrecondition,
            reason: "VM_DELETED",
            message: format!("VM {} is being deleted, which cannot be undone", record.spec().name),
            operation: None,
            details: Vec::new(),
        }));
    }
    let now = record.generation().get();
    if asked != 0 && asked != now {
        return Err(ApiError::StaleGeneration { asked, now });
    }
    Ok(())
}

fn merge(current: &VmSpec, request: &api::UpdateVmRequest) -> Result<api::VmSpec, ApiError> {
    let current = api::VmSpec::from(current);
    let field = |field: &str, problem: String| ApiError::Field {
        field: field.to_owned(),
        problem,
    };
    let wanted = request
        .spec
        .clone()
        .ok_or_else(|| field("spec", "is required".to_owned()))?;
    let paths = request.update_mask.as_ref().map(|mask| mask.paths.as_slice());
    let mut merged = match paths.unwrap_or_default() {
        [] => wanted,
        paths => {
            let mut merged = current.clone();
            for (index, path) in paths.iter().enumerate() {
                let path = path.strip_prefix("spec.").unwrap_or(path);
                if !take_over(path, &wanted, &mut merged) {
                    let problem = format!("is {path:?}, expected one of {}", FIELDS.join(", "));
                    return Err(field(&format!("update_mask.paths[{index}]"), problem));
                }
            }
            merged
        }
    };
    if merged.copies == 0 {
        merged.copies = current.copies;
    }
    // A NIC keeps its addresses unless it is given others.
    for nic in &mut merged.nics {
        let Some(known) = current.nics.iter().find(|known| known.name == nic.name) else {
            continue;
        };
        if nic.mac.is_empty() {
            nic.mac.clone_from(&known.mac);
        }
        if nic.address.is_empty() && nic.network == known.network {
            nic.address.clone_from(&known.address);
        }
    }
    if let (Some(cloud_init), Some(known)) = (&mut merged.cloud_init, &current.cloud_init)
        && cloud_init.user.is_empty()
    {
        cloud_init.user.clone_from(&known.user);
    }
    // A drive keeps its disc, also if there is a newer image of that name. With another name, it gets another disc.
    for drive in &mut merged.cdroms {
        match current.cdroms.iter().find(|known| known.name == drive.name) {
            Some(known) if known.iso != drive.iso && known.image == drive.image => drive.image = None,
            Some(known) if known.iso == drive.iso && !drive.iso.is_empty() => drive.image.clone_from(&known.image),
            _ => {}
        }
    }
    // A disk stays what it was made from, also if there is a newer image of that name.
    for disk in merged.disks.iter_mut().filter(|disk| disk.backing.is_empty()) {
        let known = current.disks.iter().find(|known| known.name == disk.name);
        if let Some(known) = known.filter(|known| known.image == disk.image && known.location == disk.location) {
            disk.backing.clone_from(&known.backing);
            // Of a disk that was created as large as its image.
            if disk.size_mb == 0 {
                disk.size_mb = known.size_mb;
            }
        }
    }
    Ok(merged)
}
