//! UpdateVm: changes the specification of a VM. A running VM stays as it was started; the next start uses the new one.

use plasmavmc_core::access::scope::find_referenced_vm;
use plasmavmc_core::admission::{AdmissionError, check_generation};
use plasmavmc_core::backups;
use plasmavmc_core::operations::workflow::{check_no_pending_update, check_not_being_cloned};
use plasmavmc_core::view::{ClusterView, Stored};
use plasmavmc_core::vms::devices::SpecDiff;
use plasmavmc_proto::api;
use plasmavmc_proto::convert::spec::{check_size, spec_from_api};
use plasmavmc_store::{Key, RequestRecord, Transaction, failpoint};
use plasmavmc_types::{Role, Validator, VmRecord, VmRecordFields, VmSpec};

use super::hardware::{complete_disk_locations, complete_hardware};
use super::images::{resolve_images, whole_disk_id};
use super::{current_vm, new_mac, wait_for_bridges};
use crate::backend::Backend;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::requests::IdempotencyKey;
use crate::show::VmPresenter;

macro_rules! fields {
    ($($field:ident),* $(,)?) => {
        /// The fields that a mask may name.
        pub const FIELDS: &[&str] = &[$(stringify!($field)),*];

        /// The spec within a request for a new VM.
        pub fn extract_spec(request: &api::CreateVmRequest) -> api::VmSpec {
            api::VmSpec { $($field: request.$field.clone()),* }
        }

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
    deletion_protection,
    tpm,
    exposed_ports,
    allowed_ports,
    allowed_outgoing,
    ready_when,
    replicas,
    notes,
    usb_devices,
    pci_devices,
    os,
);

pub async fn update(backend: &Backend, request: api::UpdateVmRequest, caller: Caller) -> Result<api::Vm, ApiError> {
    check_request_size(&request)?;
    let content = api::UpdateVmRequest {
        request_id: String::new(),
        ..request.clone()
    };
    let idempotency_key = IdempotencyKey::new("UpdateVm", &request.request_id, &content)?;
    let record = commit_update(backend, &request, &idempotency_key, caller.role).await?;
    // Return what this call wrote, without later changes by others: a caller that builds on those would undo them
    // unnoticed.
    Ok(backend
        .read_with_heartbeats(|view, heard| VmPresenter::new(view, heard, &backend.scope).vm_from_record(&record)))
}

/// What an update would do. It is refused for the same reasons, except for races.
pub async fn preview(
    backend: &Backend,
    request: &api::UpdateVmRequest,
    role: Role,
) -> Result<api::VmUpdatePreview, ApiError> {
    check_request_size(request)?;
    backend.catch_up().await?;
    let (stored, spec) = backend.read_view(|view| {
        let (stored, spec) = next_spec(backend, view, role, request)?;
        let vm = stored.value.id();
        drop(backend.scope.charge_vm_quota(view, vm, &spec, Transaction::new())?);
        Ok::<_, ApiError>((stored, spec))
    })?;
    let (vm, old) = (stored.value.id(), stored.value.spec());
    let runs = current_vm(backend, vm).is_some_and(|vm| vm.pid != 0);
    let later = runs.then(|| SpecDiff::between(old, &spec).needs_restart);
    let has_changes = *old != spec;
    let record = stored.value.with_spec(spec)?;
    Ok(api::VmUpdatePreview {
        spec: backend.read_with_heartbeats(|view, heard| {
            VmPresenter::new(view, heard, &backend.scope)
                .vm_from_record(&record)
                .spec
        }),
        has_changes,
        at_next_start: later.unwrap_or_default(),
    })
}

/// A request is merged while the cache is locked, and each path copies its field.
pub(super) fn check_request_size(request: &api::UpdateVmRequest) -> Result<(), ApiError> {
    request.spec.iter().try_for_each(check_size)?;
    let mut checks = Validator::new("update");
    let paths = request.update_mask.as_ref().map_or(0, |mask| mask.paths.len());
    checks.require_max_entries("update_mask.paths", paths, 2 * FIELDS.len());
    Ok(checks.into_result(())?)
}

/// The answer to an update that is repeated: its generation, and its fields as far as they still fit the others.
fn repeated_update(
    backend: &Backend,
    view: &ClusterView,
    request: &api::UpdateVmRequest,
    first: &RequestRecord,
) -> Option<VmRecord> {
    let (current, generation) = (view.vm_record(first.vm?)?, first.generation?);
    if current.generation() == generation {
        return Some(current.clone());
    }
    let with_spec = |spec| {
        VmRecord::from_fields(VmRecordFields {
            spec,
            generation,
            ..current.clone().into()
        })
    };
    let written = parse_update(&backend.scope.redacted_view(view), current.spec(), request).ok();
    let mut specs = written.into_iter().chain([current.spec().clone()]);
    specs.find_map(|spec| with_spec(spec).ok())
}

async fn commit_update(
    backend: &Backend,
    request: &api::UpdateVmRequest,
    idempotency_key: &IdempotencyKey,
    role: Role,
) -> Result<VmRecord, ApiError> {
    if let Some(requested) = &request.spec
        && changes_nics(request)
    {
        wait_for_bridges(backend, &requested.nics).await;
    }
    let store = backend.with_failpoint(failpoint::UPDATE);
    let updated = store.change(|view, _| {
        if let Some(first) = idempotency_key.previous_request(view, &backend.scope)? {
            let record = repeated_update(backend, view, request, &first);
            return Ok((None, record.ok_or_else(|| ApiError::VmNotFound(request.id.clone()))?));
        }
        let (stored, spec) = next_spec(backend, view, role, request)?;
        let vm = stored.value.id();
        let write = Transaction::new().expect(Key::VmRecord(vm), stored.revision);
        if *stored.value.spec() == spec {
            // The request is recorded all the same: repeated after others have changed the VM, it must not undo that.
            let write = idempotency_key.record_update(write, &stored.value);
            return Ok((idempotency_key.has_id().then_some(write), stored.value));
        }
        let record = stored.value.with_spec(spec.clone())?;
        let write = backend
            .scope
            .charge_vm_quota(view, vm, &spec, write.update_vm(&stored.value, record.clone()))?;
        let write = backups::rename_vm_in_plans(view, &stored.value, &spec.name, write);
        Ok((Some(idempotency_key.record_update(write, &record)), record))
    });
    updated.await
}

/// The fields that the mask names. Without any, the whole specification is replaced.
fn masked_fields(request: &api::UpdateVmRequest) -> Vec<&str> {
    let paths = request.update_mask.iter().flat_map(|mask| &mask.paths);
    paths.map(|path| path.strip_prefix("spec.").unwrap_or(path)).collect()
}

fn changes_nics(request: &api::UpdateVmRequest) -> bool {
    let fields = masked_fields(request);
    fields.is_empty() || fields.contains(&"nics")
}

/// The current record, and the new specification.
fn next_spec(
    backend: &Backend,
    view: &ClusterView,
    role: Role,
    request: &api::UpdateVmRequest,
) -> Result<(Stored<VmRecord>, VmSpec), ApiError> {
    let admitter = backend.admission_control(role);
    let visible = backend.scope.redacted_view(view);
    let id = backend.find_vm(&visible, &request.id)?;
    let record = view.vms.get(&id).and_then(|vm| vm.record.clone());
    let record = record.ok_or_else(|| ApiError::VmNotFound(request.id.clone()))?;
    check_generation(&record.value, request.generation)?;
    let spec = parse_update(&visible, record.value.spec(), request)?;
    let spec = admitter.admit_update(view, &visible, &record.value, &spec)?;
    if spec != *record.value.spec() {
        check_not_being_cloned(view, id)?;
        check_no_pending_update(view, id, &request.request_id)?;
    }
    Ok((record, spec))
}

/// Returns the spec that results from applying the request to the current one.
pub(crate) fn parse_update(
    view: &ClusterView,
    old: &VmSpec,
    request: &api::UpdateVmRequest,
) -> Result<VmSpec, AdmissionError> {
    let mut merged = merge_masked_fields(old, request)?;
    complete_hardware(view, &mut merged, Some(old));
    if let Some((field, problem)) = resolve_images(view, &mut merged).into_iter().next() {
        return Err(AdmissionError::Field { field, problem });
    }
    let spec = spec_from_api(
        merged,
        |reference| find_referenced_vm(view, reference, Some(old)),
        || new_mac(view),
    )?;
    Ok(spec)
}

fn merge_masked_fields(current: &VmSpec, request: &api::UpdateVmRequest) -> Result<api::VmSpec, AdmissionError> {
    let current = api::VmSpec::from(current);
    let field = |field: &str, problem: String| AdmissionError::Field {
        field: field.to_owned(),
        problem,
    };
    let requested = request
        .spec
        .clone()
        .ok_or_else(|| field("spec", "is required".to_owned()))?;
    let mut merged = match masked_fields(request).as_slice() {
        [] => requested,
        paths => {
            let mut merged = current.clone();
            for (index, path) in paths.iter().enumerate() {
                if !take_over(path, &requested, &mut merged) {
                    let problem = format!("is {path:?}, expected one of {}", FIELDS.join(", "));
                    return Err(field(&format!("update_mask.paths[{index}]"), problem));
                }
            }
            merged
        }
    };
    complete_disk_locations(&mut merged, &current.disks);
    if merged.replicas == 0 {
        merged.replicas = current.replicas;
    }
    // A NIC keeps its addresses unless it is given others.
    for nic in &mut merged.nics {
        let Some(existing) = current.nics.iter().find(|existing| existing.name == nic.name) else {
            continue;
        };
        if nic.mac.is_empty() {
            nic.mac.clone_from(&existing.mac);
        }
        if nic.address.is_empty() && nic.network == existing.network {
            nic.address.clone_from(&existing.address);
        }
    }
    if let (Some(cloud_init), Some(existing)) = (&mut merged.cloud_init, &current.cloud_init)
        && cloud_init.user.is_empty()
    {
        cloud_init.user.clone_from(&existing.user);
    }
    // A drive keeps its disc, also if there is a newer image of that name. With another name, it gets another disc.
    for drive in &mut merged.cdroms {
        match current.cdroms.iter().find(|existing| existing.name == drive.name) {
            Some(existing) if existing.iso != drive.iso && existing.image == drive.image => drive.image = None,
            Some(existing) if existing.iso == drive.iso && !drive.iso.is_empty() => {
                drive.image.clone_from(&existing.image)
            }
            _ => {}
        }
    }
    for disk in merged.disks.iter_mut().filter(|disk| disk.backing.is_empty()) {
        let existing = current.disks.iter().find(|existing| existing.name == disk.name);
        if let Some(existing) =
            existing.filter(|existing| existing.image == disk.image && existing.location == disk.location)
        {
            keep_resolved_fields(disk, existing);
        }
    }
    Ok(merged)
}

/// A disk keeps what it got from its image or from the host's disk. The image may have been replaced since, and the host
/// may be offline.
fn keep_resolved_fields(disk: &mut api::Disk, existing: &api::Disk) {
    disk.backing.clone_from(&existing.backing);
    if disk.size_mb > 0 {
        return;
    }
    disk.size_mb = existing.size_mb;
    if whole_disk_id(disk).is_some() {
        disk.format = existing.format;
        if disk.serial.is_empty() {
            disk.serial.clone_from(&existing.serial);
        }
    }
}
