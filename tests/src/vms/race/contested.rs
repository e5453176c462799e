//! VMs that all clients share: few names, few vmids, every kind of call.

use anyhow::Result;
use plasmavmc_proto::api::{DeleteVmRequest, StartVmRequest, StopVmRequest, UpdateVmRequest, Vm, VmSpec};
use rand::RngExt;
use tonic::Code;

use super::asker::{RaceClient, Refusal, TimedResponse};
use super::history::{CallRecord, ObservedVm, VmRequest, VmResponse};
use crate::lab::cluster::{Client, bare_vm_request};

const NAME_COUNT: u32 = 3;
const VMID_COUNT: u32 = 2;
const FIRST_VMID: u32 = 90_000;
const MAX_KNOWN_IDS: usize = 12;

pub async fn random_call(asker: &mut RaceClient) -> Result<()> {
    match asker.random.random_range(0..100) {
        0..22 => create(asker).await,
        22..42 => get_by_name(asker).await,
        42..52 => get_by_id(asker).await,
        52..72 => update(asker).await,
        72..82 => delete(asker).await,
        82..87 => start_or_stop(asker).await,
        _ => list(asker).await,
    }
}

fn random_name(asker: &mut RaceClient) -> String {
    format!("contested-{}", asker.random.random_range(0..NAME_COUNT))
}

fn pick_known_id(asker: &mut RaceClient) -> Option<String> {
    let last = asker.known.len().checked_sub(1)?;
    // The newest VMs are the most likely to exist.
    let back = asker.random.random_range(0..=last.min(3));
    asker.known.get(last - back).cloned()
}

fn remember_id(asker: &mut RaceClient, id: &str) {
    if !asker.known.iter().any(|known| known == id) {
        asker.known.push(id.to_owned());
    }
    if asker.known.len() > MAX_KNOWN_IDS {
        asker.known.remove(0);
    }
}

fn observed_vm(vm: &Vm) -> ObservedVm {
    ObservedVm {
        id: vm.id.clone(),
        name: vm.name.clone(),
        vmid: vm.vmid,
        generation: vm.generation,
        priority: vm.spec.as_ref().and_then(|spec| spec.priority).unwrap_or_default(),
        power_on: vm.power_on,
        deleting: vm.deleting,
    }
}

fn to_response(answer: Result<&Vm, &Refusal>) -> VmResponse {
    match answer {
        Ok(vm) => VmResponse::Vm(observed_vm(vm)),
        Err(refusal) => match refusal.code {
            Code::NotFound => VmResponse::NotFound,
            Code::AlreadyExists => VmResponse::Exists,
            _ => VmResponse::Refused(format!("{:?} {}", refusal.code, refusal.reason)),
        },
    }
}

fn record_call<T>(asker: &mut RaceClient, ask: VmRequest, answered: &TimedResponse<T>, answer: VmResponse) {
    let event = CallRecord {
        call_ns: answered.call_ns,
        return_ns: answered.return_ns,
        ask,
        answer,
    };
    asker.record_event(event);
}

async fn create(asker: &mut RaceClient) -> Result<()> {
    let mut request = bare_vm_request(&random_name(asker));
    request.powered_off = true;
    request.priority = Some(asker.random.random_range(0..=255));
    if asker.random.random_bool(0.3) {
        request.vmid = FIRST_VMID + asker.random.random_range(0..VMID_COUNT);
    }
    request.request_id = asker.request_id();
    let call = async |client: Client| client.create_vm(request.clone()).await;
    let answered = asker
        .call_idempotent("contested create", call, |vm| vm.id.clone())
        .await?;
    if let Ok(vm) = &answered.answer {
        remember_id(asker, &vm.id);
    }
    let ask = VmRequest::Create {
        name: request.name.clone(),
        vmid: request.vmid,
    };
    let answer = to_response(answered.answer.as_ref());
    record_call(asker, ask, &answered, answer);
    Ok(())
}

async fn get_by_name(asker: &mut RaceClient) -> Result<()> {
    let name = random_name(asker);
    let answered = asker
        .call_with_retries("contested get", async |client| client.get_vm(&name).await)
        .await?;
    if let Ok(vm) = &answered.answer {
        remember_id(asker, &vm.id);
    }
    let answer = to_response(answered.answer.as_ref());
    record_call(asker, VmRequest::GetName { name }, &answered, answer);
    Ok(())
}

async fn get_by_id(asker: &mut RaceClient) -> Result<()> {
    let Some(id) = pick_known_id(asker) else { return Ok(()) };
    let answered = asker
        .call_with_retries("contested get", async |client| client.get_vm(&id).await)
        .await?;
    let answer = to_response(answered.answer.as_ref());
    record_call(asker, VmRequest::GetId { id }, &answered, answer);
    Ok(())
}

async fn update(asker: &mut RaceClient) -> Result<()> {
    let Some(id) = pick_known_id(asker) else { return Ok(()) };
    let mut generation = 0;
    if asker.random.random_bool(0.6) {
        let answered = asker
            .call_with_retries("contested get", async |client| client.get_vm(&id).await)
            .await?;
        generation = answered.answer.as_ref().map_or(1, |vm| vm.generation);
        let answer = to_response(answered.answer.as_ref());
        record_call(asker, VmRequest::GetId { id: id.clone() }, &answered, answer);
    }
    let priority = asker.random.random_range(0..=255);
    let request = UpdateVmRequest {
        id: id.clone(),
        spec: Some(VmSpec {
            priority: Some(priority),
            ..VmSpec::default()
        }),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["priority".to_owned()],
        }),
        generation,
        request_id: asker.request_id(),
    };
    let call = async |client: Client| {
        client
            .vms()
            .update_vm(request.clone())
            .await
            .map(tonic::Response::into_inner)
    };
    let answered = asker.call_with_retries("contested update", call).await?;
    let answer = to_response(answered.answer.as_ref());
    let ask = VmRequest::Update {
        id,
        generation,
        priority,
    };
    record_call(asker, ask, &answered, answer);
    Ok(())
}

async fn delete(asker: &mut RaceClient) -> Result<()> {
    let Some(id) = pick_known_id(asker) else { return Ok(()) };
    let request = DeleteVmRequest {
        keep_disks: false,
        id: id.clone(),
        force: true,
        generation: 0,
        wait: true,
        request_id: asker.request_id(),
    };
    let call = async |client: Client| {
        client
            .vms()
            .delete_vm(request.clone())
            .await
            .map(tonic::Response::into_inner)
    };
    let mut answered = asker.call_with_retries("contested delete", call).await?;
    let answer = match &answered.answer {
        Ok(operation) => match asker.until_operation_ends(operation.clone()).await? {
            Ok(()) => VmResponse::Done,
            Err(refusal) => VmResponse::Refused(format!("{:?} {}", refusal.code, refusal.reason)),
        },
        Err(refusal) => to_response(Err(refusal)),
    };
    answered.return_ns = asker.now();
    record_call(asker, VmRequest::Delete { id }, &answered, answer);
    Ok(())
}

async fn start_or_stop(asker: &mut RaceClient) -> Result<()> {
    let Some(id) = pick_known_id(asker) else { return Ok(()) };
    let is_start = asker.random.random_bool(0.4);
    let request_id = asker.request_id();
    let call = async |client: Client| {
        let (id, request_id) = (id.clone(), request_id.clone());
        let mut vms = client.vms();
        let answer = if is_start {
            vms.start_vm(StartVmRequest {
                id,
                wait: true,
                request_id,
                timeout_s: 0,
            })
            .await
        } else {
            vms.stop_vm(StopVmRequest {
                id,
                force: true,
                wait: true,
                request_id,
                timeout_s: 0,
            })
            .await
        };
        answer.map(tonic::Response::into_inner)
    };
    let mut answered = asker
        .call_with_retries(if is_start { "contested start" } else { "contested stop" }, call)
        .await?;
    let answer = match &answered.answer {
        Ok(operation) => match asker.until_operation_ends(operation.clone()).await? {
            Ok(()) => VmResponse::Done,
            Err(refusal) => VmResponse::Refused(format!("{:?} {}", refusal.code, refusal.reason)),
        },
        Err(refusal) => to_response(Err(refusal)),
    };
    answered.return_ns = asker.now();
    record_call(asker, VmRequest::Power { id }, &answered, answer);
    Ok(())
}

async fn list(asker: &mut RaceClient) -> Result<()> {
    let answered = asker
        .call_with_retries("contested list", async |client| client.list_vms().await)
        .await?;
    let answer = match &answered.answer {
        Ok(vms) => VmResponse::Vms(
            vms.iter()
                .filter(|vm| vm.name.starts_with("contested-"))
                .map(observed_vm)
                .collect(),
        ),
        Err(refusal) => VmResponse::Refused(format!("{refusal:?}")),
    };
    record_call(asker, VmRequest::List, &answered, answer);
    Ok(())
}
