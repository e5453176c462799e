//! CreateVm with an image that the cluster does not have: a workflow pulls it and then creates the VM.

use plasmavmc_core::operations::workflow::WorkflowBuilder;
use plasmavmc_proto::api;
use plasmavmc_proto::api::disk_location::Location;
use plasmavmc_store::new_operation_id;
use plasmavmc_types::{
    Image, ImageName, OperationKind, PoolName, Role, Task, VmId, WorkAction, Workflow, WorkflowKind,
};
use uuid::Uuid;

use super::create::{VmCreation, add_scope_label};
use super::{create, read, wait_for_bridges};
use crate::caller::Caller;
use crate::operations::wait_for_success;
use crate::workflow_call::encode_request;
use crate::{ApiError, Backend, Member, images};

pub async fn pull_and_create_vm(
    member: &Member,
    backend: &Backend,
    mut request: api::CreateVmRequest,
    caller: Caller,
) -> Result<api::Vm, ApiError> {
    if request.disks.iter().all(|disk| disk.image.is_empty()) && request.cdroms.iter().all(|it| it.iso.is_empty()) {
        return create::create(backend, request, caller).await;
    }
    add_scope_label(&backend.scope, &mut request);
    let spec = create::request_spec(&request)?;
    let idempotency_key = create::idempotency_key(&request)?;
    backend.catch_up().await?;
    let is_repeated = backend
        .read_view(|view| idempotency_key.previous_request(view, &backend.scope))?
        .is_some();
    let missing = if is_repeated {
        Vec::new()
    } else {
        missing_images(member, caller.role, &spec)?
    };
    if missing.is_empty() && !is_repeated {
        return create::create(backend, request, caller).await;
    }
    wait_for_bridges(backend, &request.nics).await;
    let mut vm = VmId::from_uuid(Uuid::new_v4());
    let submitted = backend.engine.submit::<ApiError>(|view, _, id| {
        if let Some(first) = idempotency_key.previous_request(view, &backend.scope)? {
            vm = first.vm.unwrap_or(vm);
            return Ok((None, first.operation.unwrap_or(id)));
        }
        // Nothing is downloaded for a VM that would be refused.
        let mut draft = view.clone();
        for (image, _) in &missing {
            draft.put(image.clone().into(), 0);
        }
        drop(VmCreation::new(backend, caller.role, vm, id).build_transaction(&draft, &request)?);
        let workflow = plan_workflow(WorkflowBuilder::new(&mut new_operation_id), vm, &request, &missing);
        let write = backend.admit_operation(view, id, Task::Workflow(workflow), backend.host)?;
        Ok((Some(idempotency_key.record(write, vm, Some(id))), id))
    });
    let operation = submitted.await?;
    let query = api::GetVmRequest {
        id: vm.to_string(),
        stale: true,
    };
    let get = || read::get(backend, query.clone());
    // If there is no VM, the operation has ended and says why.
    if request.wait || get().await.is_err() {
        wait_for_success(backend, operation, caller).await?;
    }
    get().await
}

/// Returns a placeholder for each image that has to be pulled, with the pool of its disk.
fn missing_images(member: &Member, role: Role, request: &api::VmSpec) -> Result<Vec<(Image, PoolName)>, ApiError> {
    let pool_of = |disk: &api::Disk| match disk.location.as_ref()?.location.as_ref()? {
        Location::Volume(volume) => Some(volume.pool.clone()),
        Location::Path(_) => None,
    };
    let disks = request.disks.iter().filter(|disk| disk.backing.is_empty());
    let disks = disks.filter_map(|disk| Some((&disk.image, pool_of(disk)?)));
    let offers = member.local.image_catalogue().unwrap_or_default();
    let drives = request.cdroms.iter().filter(|drive| drive.image.is_none());
    let isos = drives
        .map(|drive| &drive.iso)
        .filter(|iso| offers.iter().any(|it| it.iso && it.name == **iso));
    let iso_pool = request
        .disks
        .iter()
        .find_map(pool_of)
        .unwrap_or_else(|| images::DEFAULT_POOL.to_owned());
    let mut missing = Vec::new();
    for (image, pool) in disks.chain(isos.map(|iso| (iso, iso_pool.clone()))) {
        // The checks of the request report all other cases.
        if let Ok(name) = ImageName::new(image.as_str())
            && !member.backend.read_view(|view| view.images.contains_key(&name))
        {
            let pull = api::PullImageRequest {
                name: image.clone(),
                pool: pool.clone(),
                ..Default::default()
            };
            let placeholder = images::preview_pull(member, role, pull)?.placeholder(name, String::new());
            missing.push((placeholder, PoolName::new(pool)?));
        }
    }
    Ok(missing)
}

fn plan_workflow(
    mut items: WorkflowBuilder<'_>,
    vm: VmId,
    request: &api::CreateVmRequest,
    missing: &[(Image, PoolName)],
) -> Workflow {
    for (image, pool) in missing {
        let pull = WorkAction::PullImage {
            image: image.name.clone(),
            pool: pool.clone(),
        };
        items.add_next_stage(&image.name, pull);
    }
    let create = WorkAction::CreateVm {
        vm,
        request: encode_request(request),
    };
    let operation = items.add_next_stage(&request.name, create).id;
    items.add_next_stage(&request.name, WorkAction::Await { operation });
    items.build(WorkflowKind::Lifecycle(OperationKind::Create), &request.name, 1)
}
