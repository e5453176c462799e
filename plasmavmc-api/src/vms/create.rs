//! CreateVm.

use plasmavmc_core::access::scope::{Scope, find_referenced};
use plasmavmc_core::admission::{NewVm, refuse_name};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::Admission;
use plasmavmc_proto::api;
use plasmavmc_proto::convert::spec::{refuse_large, spec_from_api};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Request, Transaction, failpoint};
use plasmavmc_types::{
    Invalid, OperationId, OperationKind, OperationState, PowerWanted, Role, VmId, VmNumber, VmRecord, VmRecordParts,
};
use uuid::Uuid;

use super::images::{apply_defaults, take_images};
use super::{hear_of_bridges, new_mac, shown};
use crate::backend::Backend;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::numbers::HeldNumber;
use crate::operations::wait_for_done;
use crate::requests::Asked;

/// How many more free addresses each further attempt chooses from.
const MORE_ADDRESSES: u32 = 16;

pub async fn create(backend: &Backend, mut request: api::CreateVmRequest, caller: Caller) -> Result<api::Vm, ApiError> {
    label(&backend.scope, &mut request);
    let waits = request.wait;
    let id = VmId::from_uuid(Uuid::new_v4());
    let (vm, operation) = begin(backend, request, caller.role, id).await?;
    if waits {
        wait_for_done(backend, operation, caller).await?;
    }
    shown(backend, vm).ok_or_else(|| ApiError::VmNotFound(vm.to_string()))
}

/// The VM and the operation that starts it, created by this call or by an earlier one with the same request id. A new
/// VM gets this id, which no other VM has had.
pub async fn begin(
    backend: &Backend,
    request: api::CreateVmRequest,
    role: Role,
    id: VmId,
) -> Result<(VmId, OperationId), ApiError> {
    spec_in(&request)?;
    let asked = asked(&request)?;
    hear_of_bridges(backend, &request.nics).await;
    let operation = OperationId::from_uuid(Uuid::new_v4());
    let mut creation = Creation::new(backend, role, id, operation);
    let store = backend.with_failpoint(failpoint::CREATE);
    let begun = store.change(|view, _| {
        // Before any check: what the first request named may be gone by now.
        if let Some(first) = asked.answered(view, &backend.scope)? {
            return Ok((None, of_first(view, &asked, &first)?));
        }
        let write = creation.decide(view, &request)?;
        Ok((Some(asked.note(write, id, Some(operation))), (id, operation)))
    });
    begun.await
}

/// The attempts to store one new VM.
pub struct Creation<'a> {
    backend: &'a Backend,
    role: Role,
    vm: VmId,
    operation: OperationId,
    conflicts: u32,
    /// Keeps other creations on this server from choosing the same number.
    held: Option<HeldNumber>,
}

impl<'a> Creation<'a> {
    pub fn new(backend: &'a Backend, role: Role, vm: VmId, operation: OperationId) -> Self {
        Self {
            backend,
            role,
            vm,
            operation,
            conflicts: 0,
            held: None,
        }
    }

    /// Checks a request, and returns the transaction that creates the VM and its operation.
    pub fn decide(&mut self, view: &ClusterView, request: &api::CreateVmRequest) -> Result<Transaction, ApiError> {
        let scope = &self.backend.scope;

        // If many VMs are created at once, they must not all want the next address again and again.
        let skipped = rand::random::<u32>() % (1 + MORE_ADDRESSES * self.conflicts.saturating_sub(1));
        let visible = scope.told(view);
        let new = NewVm {
            skipped_addresses: skipped as usize,
            ..parse_new(&visible, request)?
        };
        let (spec, number, write) = self.backend.admitter(self.role).create(view, &visible, self.vm, new)?;
        refuse_name(scope, view, self.vm, &spec.name)?;
        let number = self.number(view, number)?;
        self.conflicts += 1;

        let (power, state, step) = if request.powered_off {
            (PowerWanted::Off, OperationState::Done, "created, not started")
        } else {
            (PowerWanted::On, OperationState::Pending, "")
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
        let record = VmRecord::from_parts(VmRecordParts {
            power,
            created_at_ms: now_ms,
            ..VmRecordParts::new(self.vm, number, spec)
        })?;
        Ok(write
            .create_vm(record)
            .create(operation)
            .requested_by(self.backend.requester.as_ref()))
    }

    fn number(&mut self, view: &ClusterView, requested: Option<VmNumber>) -> Result<VmNumber, ApiError> {
        match requested {
            Some(number) => Ok(number),
            None => {
                drop(self.held.take());
                self.held = self.backend.numbers.hold(&view.numbers, self.conflicts, rand::random());
                self.held
                    .as_ref()
                    .map(HeldNumber::get)
                    .ok_or_else(|| ApiError::Internal("all vmids are in use".to_owned()))
            }
        }
    }
}

pub(super) fn asked(request: &api::CreateVmRequest) -> Result<Asked, ApiError> {
    let content = api::CreateVmRequest {
        wait: false,
        request_id: String::new(),
        ..request.clone()
    };
    Asked::new("CreateVm", &request.request_id, &content)
}

/// The specification in a request, unless it is too large to look at.
pub(crate) fn spec_in(request: &api::CreateVmRequest) -> Result<api::VmSpec, Invalid> {
    let mut spec = super::update::spec_of(request);
    refuse_large(&spec)?;
    apply_defaults(&mut spec);
    Ok(spec)
}

/// Converts a request. Its mistakes are collected, so that admission reports them together with its own.
pub(crate) fn parse_new(view: &ClusterView, request: &api::CreateVmRequest) -> Result<NewVm, Invalid> {
    let mut spec = spec_in(request)?;
    let mut checks = plasmavmc_types::Checks::of("VM");
    for (field, problem) in take_images(view, &mut spec) {
        checks.refuse(field, problem);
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
        |reference| find_referenced(view, reference, None),
        || new_mac(view),
    );
    let number = match request.vmid {
        0 => None,
        vmid => checks.take("vmid", VmNumber::new(vmid)),
    };
    Ok(NewVm {
        spec,
        number,
        has_default_replicas: request.copies == 0,
        skipped_addresses: 0,
        checks,
    })
}

fn of_first(view: &ClusterView, asked: &Asked, first: &Request) -> Result<(VmId, OperationId), ApiError> {
    let exists = |vm: &VmId| view.vms.get(vm).is_some_and(|vm| vm.record.is_some());
    first
        .vm
        .filter(exists)
        .zip(first.operation)
        .ok_or_else(|| ApiError::RequestOutlived(asked.id()))
}

/// Gives a new VM the label of the user, unless the request has another value for it, which is refused later.
pub fn label(scope: &Scope, request: &mut plasmavmc_proto::api::CreateVmRequest) {
    if let Scope::Only { key, value, .. } = scope {
        let label = request.labels.entry(key.to_string());
        label.or_insert_with(|| value.to_string());
    }
}
