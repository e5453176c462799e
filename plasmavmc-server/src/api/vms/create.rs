//! CreateVm.

use plasmavmc_core::addresses::with_addresses;
use plasmavmc_core::copies::record;
use plasmavmc_core::ha;
use plasmavmc_core::lifecycle::patience_ms;
use plasmavmc_core::scope::find_referenced;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api;
use plasmavmc_proto::convert::spec::{refuse_large, spec_from_api};
use plasmavmc_types::{
    Nic, Operation, OperationId, OperationKind, OperationState, PowerWanted, Role, VmId, VmNumber, VmRecord,
    VmRecordParts, VmSpec,
};
use prost::Message;
use uuid::Uuid;

use super::images::take_images;
use super::limited::{label, name_taken, refuse_escape};
use super::reach::refuse_reach;
use super::{TRIES, charged, hear_of_bridges, new_mac, shown, unknown_names, wait_for_done};
use crate::api::backend::Backend;
use crate::api::caller::Caller;
use crate::api::error::ApiError;
use crate::api::numbers::HeldNumber;
use crate::api::requests::Asked;
use crate::clock::wall_ms;
use crate::failpoint;
use crate::store::{Request, Transaction, WriteError, commit};

/// How many more free addresses each further attempt chooses from.
const MORE_ADDRESSES: u32 = 16;

/// A new VM after the checks, before it has a number.
struct Wanted {
    spec: VmSpec,
    number: Option<VmNumber>,
    power: PowerWanted,
    vm: VmId,
    operation: OperationId,
}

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
    if names_others(&request) || backend.scope.is_limited() {
        backend.catch_up().await?;
    }
    // Before any check: what the first request named may be gone by now.
    if let Some(first) = asked.answered(backend)? {
        return of_first(backend, &asked, &first);
    }
    hear_of_bridges(backend, &request.nics).await;
    let mut wanted = checked(backend, &request, id, 0);
    if wanted.is_err() && backend.catch_up().await.is_ok() {
        // This server may not know yet what was added a moment ago, such as a host that is large enough.
        wanted = checked(backend, &request, id, 0);
    }
    let mut wanted = wanted?;
    refuse_reach(role, &wanted.spec, None)?;
    refuse_escape(&backend.scope, &wanted.spec, None)?;
    for tries in 0..TRIES {
        let held = match wanted.number {
            Some(_) => None,
            None => Some(allot(backend, tries)?),
        };
        let number = wanted.number.or(held.as_ref().map(HeldNumber::get));
        let number = number.ok_or_else(|| ApiError::Internal("a new VM has no number".to_owned()))?;
        let write = charged(backend, wanted.vm, &wanted.spec, wanted.write(number, &asked)?)?;
        match failpoint::CREATE.around(commit(&*backend.kv, write)).await {
            Ok(committed) => {
                backend.reached(committed.revision).await?;
                return Ok((wanted.vm, wanted.operation));
            }
            Err(WriteError::Raced) => {
                backend.catch_up().await?;
                if let Some(first) = asked.answered(backend)? {
                    return of_first(backend, &asked, &first);
                }
                refuse_taken(backend, &wanted)?;
                if backend.cache.read(|view| wanted.has_lost_address(view)) {
                    // Another VM got it first. This chooses another one, or reports that the requested one is taken.
                    // If many are created at once, they must not all want the next one again and again.
                    let skipped = rand::random::<u32>() % (1 + MORE_ADDRESSES * tries);
                    wanted = checked(backend, &request, id, skipped)?;
                }
            }
            Err(WriteError::Kv(error @ chainfire::kv::KvError::OutcomeUnknown { .. })) => {
                return settle_unknown(backend, &wanted, error).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
    Err(ApiError::Contended { tries: TRIES })
}

fn asked(request: &api::CreateVmRequest) -> Result<Asked, ApiError> {
    let content = api::CreateVmRequest {
        wait: false,
        request_id: String::new(),
        ..request.clone()
    };
    Asked::new("CreateVm", &request.request_id, &content)
}

/// Whether the VM depends on what may have changed a moment ago.
fn names_others(request: &api::CreateVmRequest) -> bool {
    let is_named = |nic: &api::Nic| matches!(nic.network, Some(api::nic::Network::Named(_)));
    let is_made = |disk: &api::Disk| !disk.image.is_empty();
    !request.depends_on.is_empty()
        || request.affinity.is_some()
        || request.cloud_init.is_some()
        || request.nics.iter().any(is_named)
        || request.disks.iter().any(is_made)
        || request.cdroms.iter().any(|drive| !drive.iso.is_empty())
}

fn checked(backend: &Backend, request: &api::CreateVmRequest, vm: VmId, skipped: u32) -> Result<Wanted, ApiError> {
    let voters = *backend.voters.borrow();
    let (spec, number) = backend.told(|view| specified(view, voters, vm, request, skipped))?;
    Ok(Wanted {
        spec,
        number,
        power: match request.powered_off {
            true => PowerWanted::Off,
            false => PowerWanted::On,
        },
        vm,
        operation: OperationId::from_uuid(Uuid::new_v4()),
    })
}

/// The specification in a request, unless it is too large to look at.
pub(in crate::api) fn spec_in(request: &api::CreateVmRequest) -> Result<api::VmSpec, ApiError> {
    // Its fields have the same numbers in both messages; a test compares them.
    let spec = api::VmSpec::decode(request.encode_to_vec().as_slice())
        .map_err(|error| ApiError::Internal(format!("a request does not read as a specification: {error}")))?;
    refuse_large(&spec)?;
    Ok(spec)
}

/// Checks a request, and reports everything that is wrong with it at once. `skipped` free addresses are left to others.
/// Returns the specification of the new VM, and the number that is asked for.
pub(super) fn specified(
    view: &ClusterView,
    voters: usize,
    vm: VmId,
    request: &api::CreateVmRequest,
    skipped: u32,
) -> Result<(VmSpec, Option<VmNumber>), ApiError> {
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
    let spec = spec.and_then(|spec| with_addresses(view, &spec, Some(vm), skipped as usize));
    let number = match request.vmid {
        0 => None,
        vmid => checks.take("vmid", VmNumber::new(vmid)),
    };
    let spec = match spec {
        Ok(spec) => {
            let chosen = (request.copies == 0).then(|| ha::with_replica(view, &spec, voters));
            let spec = chosen.flatten().unwrap_or(spec);
            for (field, problem) in unknown_names(view, &spec, None) {
                checks.refuse(field, problem);
            }
            if let Some(problem) = no_ha(view, voters, &spec) {
                checks.refuse("ha", problem);
            }
            if let Some(problem) = record::refusal(view, &spec) {
                checks.refuse("copies", problem);
            }
            Some(spec)
        }
        Err(invalid) => {
            for problem in invalid.problems() {
                checks.refuse(problem.field.clone(), problem.problem.clone());
            }
            None
        }
    };
    checks.finish(())?;
    let spec = spec.ok_or_else(|| ApiError::Internal("a specification was refused without a reason".to_owned()))?;
    Ok((spec, number))
}

/// Why `ha = on` cannot be guaranteed.
pub(super) fn no_ha(view: &ClusterView, voters: usize, spec: &VmSpec) -> Option<String> {
    ha::refusal(view, spec, voters).map(|obstacle| format!("is on, but it could not be started elsewhere: {obstacle}"))
}

fn allot(backend: &Backend, tries: u32) -> Result<HeldNumber, ApiError> {
    let chance = rand::random::<u32>();
    let held = backend
        .cache
        .read(|view| backend.numbers.hold(&view.numbers, tries, chance));
    held.ok_or_else(|| ApiError::Internal("every vmid is taken".to_owned()))
}

impl Wanted {
    /// Whether another VM has an address or a port of this one.
    fn has_lost_address(&self, view: &ClusterView) -> bool {
        let mut addresses = self.spec.nics.iter().filter_map(Nic::reserved);
        let mut exposed = self.spec.exposed_ports.iter();
        addresses.any(|address| view.addresses.contains_key(&address))
            || exposed.any(|exposed| view.exposed_ports.contains_key(&exposed.port))
    }

    fn write(&self, number: VmNumber, asked: &Asked) -> Result<Transaction, ApiError> {
        let now_ms = wall_ms();
        let record = VmRecord::from_parts(VmRecordParts {
            power: self.power,
            created_at_ms: now_ms,
            ..VmRecordParts::new(self.vm, number, self.spec.clone())
        })?;
        let (state, step) = match self.power {
            PowerWanted::On => (OperationState::Pending, ""),
            PowerWanted::Off => (OperationState::Done, "created, and left switched off"),
        };
        let kind = OperationKind::Create;
        let operation = Operation {
            id: self.operation,
            kind,
            vm: self.vm,
            vm_name: self.spec.name.clone(),
            state,
            step: step.to_owned(),
            created_at_ms: now_ms,
            updated_at_ms: now_ms,
            deadline_ms: now_ms.saturating_add(patience_ms(kind)),
            cancel_requested: false,
            runner: None,
            steps: Vec::new(),
        };
        let write = Transaction::new().create_vm(record.clone()).create(operation.clone());
        Ok(asked.note(write, self.vm, Some(self.operation)))
    }
}

/// Returns the conflict that made the write race, if it is a permanent one.
fn refuse_taken(backend: &Backend, wanted: &Wanted) -> Result<(), ApiError> {
    let name = &wanted.spec.name;
    let (has_name, has_number) = backend.cache.read(|view| {
        let number = wanted.number.filter(|number| view.numbers.contains_key(number));
        (view.names.contains_key(name), number)
    });
    match (has_name, has_number) {
        (true, _) => Err(name_taken(backend, name)),
        (false, Some(number)) => Err(ApiError::VmidTaken(number.get())),
        (false, None) => Ok(()),
    }
}

fn of_first(backend: &Backend, asked: &Asked, first: &Request) -> Result<(VmId, OperationId), ApiError> {
    let outlived = || ApiError::RequestOutlived(asked.id());
    let (Some(vm), Some(operation)) = (first.vm, first.operation) else {
        return Err(outlived());
    };
    let is_there = |view: &plasmavmc_core::view::ClusterView| view.vms.get(&vm).is_some_and(|vm| vm.record.is_some());
    match backend.cache.read(is_there) {
        true => Ok((vm, operation)),
        false => Err(outlived()),
    }
}

/// The ids of a new VM are unique: if the VM exists, this call created it.
async fn settle_unknown(
    backend: &Backend,
    wanted: &Wanted,
    error: chainfire::kv::KvError,
) -> Result<(VmId, OperationId), ApiError> {
    backend.catch_up().await?;
    match backend.cache.read(|view| view.vms.contains_key(&wanted.vm)) {
        true => Ok((wanted.vm, wanted.operation)),
        false => Err(error.into()),
    }
}
