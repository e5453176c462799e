//! CreateVm.

use plasmavmc_core::access::scope::{Scope, find_referenced_vm};
use plasmavmc_core::admission::{NewVm, check_name_free};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::Admission;
use plasmavmc_proto::api;
use plasmavmc_proto::convert::spec::{check_size, spec_from_api};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{RequestRecord, Transaction, failpoint};
use plasmavmc_types::{
    DesiredPower, OperationId, OperationKind, OperationState, Role, Temporary, ValidationError, VmId, VmNumber,
    VmRecord, VmRecordFields,
};
use uuid::Uuid;

use super::hardware::{complete_disk_locations, complete_hardware};
use super::images::{resolve_images, set_default_resources};
use super::{current_vm, new_mac, wait_for_bridges};
use crate::backend::Backend;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::operations::wait_for_success;
use crate::requests::IdempotencyKey;
use crate::vmids::VmidReservation;

/// How many more free addresses each further attempt chooses from.
const ADDRESS_SPREAD_PER_RETRY: u32 = 16;

pub async fn create(backend: &Backend, mut request: api::CreateVmRequest, caller: Caller) -> Result<api::Vm, ApiError> {
    add_scope_label(&backend.scope, &mut request);
    let waits = request.wait;
    let id = VmId::from_uuid(Uuid::new_v4());
    let (vm, operation) = begin_creation(backend, request, caller.role, id).await?;
    if waits {
        wait_for_success(backend, operation, caller).await?;
    }
    current_vm(backend, vm).ok_or_else(|| ApiError::VmNotFound(vm.to_string()))
}

/// The VM and the operation that starts it, created by this call or by an earlier one with the same request id. A new
/// VM gets this id, which no other VM has had.
pub async fn begin_creation(
    backend: &Backend,
    request: api::CreateVmRequest,
    role: Role,
    id: VmId,
) -> Result<(VmId, OperationId), ApiError> {
    request_spec(&request)?;
    let idempotency = idempotency_key(&request)?;
    wait_for_bridges(backend, &request.nics).await;
    let operation = OperationId::from_uuid(Uuid::new_v4());
    let mut creation = VmCreation::new(backend, role, id, operation);
    let store = backend.with_failpoint(failpoint::CREATE);
    let begun = store.change(|view, _| {
        // Before any check: objects that the original request referred to may have been deleted since.
        if let Some(first) = idempotency.previous_request(view, &backend.scope)? {
            return Ok((None, previous_result(view, &idempotency, &first)?));
        }
        let write = creation.build_transaction(view, &request)?;
        Ok((Some(idempotency.record(write, id, Some(operation))), (id, operation)))
    });
    begun.await
}

/// State kept across the attempts to store one new VM.
pub struct VmCreation<'a> {
    backend: &'a Backend,
    role: Role,
    vm: VmId,
    operation: OperationId,
    conflicts: u32,
    temporary: Option<Temporary>,
    /// Keeps other creations on this server from choosing the same number.
    reserved_number: Option<VmidReservation>,
}

impl<'a> VmCreation<'a> {
    pub fn new(backend: &'a Backend, role: Role, vm: VmId, operation: OperationId) -> Self {
        Self {
            backend,
            role,
            vm,
            operation,
            conflicts: 0,
            temporary: None,
            reserved_number: None,
        }
    }

    /// See [`VmRecordFields::temporary`].
    pub fn for_drill(self) -> Self {
        let temporary = Some(Temporary::Drill);
        Self { temporary, ..self }
    }

    /// Checks a request, and returns the transaction that creates the VM and its operation.
    pub fn build_transaction(
        &mut self,
        view: &ClusterView,
        request: &api::CreateVmRequest,
    ) -> Result<Transaction, ApiError> {
        let scope = &self.backend.scope;

        // Keeps concurrent creations from repeatedly competing for the same next address.
        let skipped = rand::random::<u32>() % (1 + ADDRESS_SPREAD_PER_RETRY * self.conflicts.saturating_sub(1));
        let visible = scope.redacted_view(view);
        let new = NewVm {
            skipped_addresses: skipped as usize,
            ..parse_new_vm(&visible, request)?
        };
        let (spec, number, write) = self
            .backend
            .admission_control(self.role)
            .admit_create(view, &visible, self.vm, new)?;
        check_name_free(scope, view, self.vm, &spec.name)?;
        let number = self.allocate_vmid(view, number)?;
        self.conflicts += 1;

        let (power, state, step) = if request.powered_off {
            (DesiredPower::Off, OperationState::Done, "created, not started")
        } else {
            (DesiredPower::On, OperationState::Pending, "")
        };
        let now_ms = wall_ms();
        let admission = Admission {
            record: None,
            state,
            step: step.to_owned(),
            expects: Vec::new(),
        };
        let operation = admission.operation(
            self.operation,
            OperationKind::Create,
            self.vm,
            spec.name.clone(),
            now_ms,
        );
        let record = VmRecord::from_fields(VmRecordFields {
            power,
            created_at_ms: now_ms,
            temporary: self.temporary,
            ..VmRecordFields::new(self.vm, number, spec)
        })?;
        Ok(write
            .create_vm(record)
            .create(operation)
            .requested_by(self.backend.requester.as_ref()))
    }

    fn allocate_vmid(&mut self, view: &ClusterView, requested: Option<VmNumber>) -> Result<VmNumber, ApiError> {
        if let Some(number) = requested {
            return Ok(number);
        }
        drop(self.reserved_number.take());
        let vmids = &self.backend.vmids;
        let reserved = vmids.reserve(&view.numbers, self.conflicts, rand::random());
        let reserved = reserved.ok_or_else(|| ApiError::Internal("all vmids are in use".to_owned()))?;
        Ok(self.reserved_number.insert(reserved).get())
    }
}

pub(super) fn idempotency_key(request: &api::CreateVmRequest) -> Result<IdempotencyKey, ApiError> {
    let content = api::CreateVmRequest {
        wait: false,
        request_id: String::new(),
        ..request.clone()
    };
    IdempotencyKey::new("CreateVm", &request.request_id, &content)
}

/// Returns the specification of a request, with defaults. Fails if it exceeds the size limits.
pub(crate) fn request_spec(request: &api::CreateVmRequest) -> Result<api::VmSpec, ValidationError> {
    let mut spec = super::update::extract_spec(request);
    check_size(&spec)?;
    set_default_resources(&mut spec);
    complete_disk_locations(&mut spec, &[]);
    Ok(spec)
}

/// Converts a request. Validation errors are collected, so that admission reports them together with its own.
pub(crate) fn parse_new_vm(view: &ClusterView, request: &api::CreateVmRequest) -> Result<NewVm, ValidationError> {
    let mut spec = request_spec(request)?;
    complete_hardware(view, &mut spec, None);
    let mut checks = plasmavmc_types::Validator::new("VM");
    for (field, problem) in resolve_images(view, &mut spec) {
        checks.reject(field, problem);
    }
    if let Some(cloud_init) = spec
        .cloud_init
        .as_mut()
        .filter(|cloud_init| cloud_init.ssh_keys.is_empty())
    {
        let keys = view.settings().ssh_keys;
        cloud_init.ssh_keys = keys.into_iter().map(String::from).collect();
    }
    let spec = spec_from_api(
        spec,
        |reference| find_referenced_vm(view, reference, None),
        || new_mac(view),
    );
    let number = match request.vmid {
        0 => None,
        vmid => checks.ok_or_record("vmid", VmNumber::new(vmid)),
    };
    Ok(NewVm {
        spec,
        number,
        has_default_replicas: request.replicas == 0,
        skipped_addresses: 0,
        checks,
    })
}

fn previous_result(
    view: &ClusterView,
    idempotency: &IdempotencyKey,
    first: &RequestRecord,
) -> Result<(VmId, OperationId), ApiError> {
    let exists = |vm: &VmId| view.vms.get(vm).is_some_and(|vm| vm.record.is_some());
    first
        .vm
        .filter(exists)
        .zip(first.operation)
        .ok_or_else(|| ApiError::RequestVmDeleted(idempotency.id()))
}

/// Gives a new VM the label of the user, unless the request has another value for it, which is refused later.
pub fn add_scope_label(scope: &Scope, request: &mut plasmavmc_proto::api::CreateVmRequest) {
    if let Scope::Limited { key, value, .. } = scope {
        let label = request.labels.entry(key.to_string());
        label.or_insert_with(|| value.to_string());
    }
}
