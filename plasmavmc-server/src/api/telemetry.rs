//! What the guests report through plasmavmc-agent. Only the server of a VM's host knows it, and others ask that one.

use std::time::Duration;

use futures::future::join_all;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api::agent::Telemetry;
use plasmavmc_proto::api::{GetVmTelemetryRequest, VmUsages};
use plasmavmc_proto::node::ListUsageRequest;
use plasmavmc_types::{Address, VmId};
use prost::Message;
use tonic::Code;

use super::Member;
use super::backend::Backend;
use super::console::find_owner;
use super::error::ApiError;
use crate::peers::{Server, ask, hosts};

/// The other server answers from its memory.
const ANSWERS_WITHIN: Duration = Duration::from_secs(5);

/// The reports of a VM, wherever it runs.
pub async fn anywhere(
    place: &Member,
    backend: &Backend,
    request: &GetVmTelemetryRequest,
) -> Result<Telemetry, ApiError> {
    let vm = &request.id;
    let owner = find_owner(place, backend, vm, no_telemetry).await?;
    if owner.host == place.backend.host {
        return here(place, owner.vm, request);
    }
    let unreachable = |why: &str| ApiError::HostUnreachable {
        host: owner.name.clone(),
        why: why.to_owned(),
    };
    let address = owner.address.as_ref();
    let address = address.ok_or_else(|| unreachable("it has no address in the cluster"))?;
    let id = owner.vm.to_string();
    let request = GetVmTelemetryRequest { id, ..*request };
    let answer = ask(&place.tls.connects, address, ANSWERS_WITHIN, |mut server| async move {
        server.get_vm_telemetry(request).await
    });
    answer.await.map_err(|status| match status.code() {
        Code::FailedPrecondition => silent(vm),
        _ => unreachable(status.message()),
    })
}

/// The reports of a VM on this host.
pub fn here(place: &Member, vm: VmId, request: &GetVmTelemetryRequest) -> Result<Telemetry, ApiError> {
    let known = place.consoles.telemetry(vm, |telemetry| Some(telemetry.with_history()));
    let known = known.filter(|known| request.from_host || known.latest.is_some());
    known.map(|known| shown(&known)).ok_or_else(|| silent(&request.id))
}

/// What the VMs on this host use now.
pub fn usages_here(place: &Member) -> VmUsages {
    let usage = |vm: VmId| Some((vm.to_string(), current(place, vm)?.current?));
    VmUsages {
        vms: place.consoles.vms().into_iter().filter_map(usage).collect(),
    }
}

/// The same of all hosts that answer.
pub async fn usages(place: &Member) -> VmUsages {
    let others: Vec<Address> = place.backend.cache.read(|view| {
        let others = hosts(view).filter(|(id, ..)| *id != place.backend.host);
        others.map(|(.., address)| address.clone()).collect()
    });
    let call = |mut server: Server| async move { server.list_usage(ListUsageRequest {}).await };
    let asked = others
        .iter()
        .map(|address| ask(&place.tls.connects, address, ANSWERS_WITHIN, call));
    let mut all = usages_here(place);
    all.vms.extend(
        join_all(asked)
            .await
            .into_iter()
            .flatten()
            .flat_map(|usages| usages.vms),
    );
    all
}

fn current(place: &Member, vm: VmId) -> Option<Telemetry> {
    place
        .consoles
        .telemetry(vm, |telemetry| Some(shown(&telemetry.current())))
}

/// The latest report of a VM, if it runs on this host.
pub fn latest(place: &Member, vm: VmId) -> Option<Telemetry> {
    let known = place.consoles.telemetry(vm, |telemetry| telemetry.latest())?;
    Some(shown(&known))
}

/// What is known of all VMs on this host, with their names.
pub fn all_here(place: &Member) -> Vec<(String, Telemetry)> {
    let name = |view: &ClusterView, vm: VmId| {
        let record = view.vms.get(&vm)?.record.as_ref()?;
        Some(record.value.spec().name.to_string())
    };
    let vms = place.consoles.vms().into_iter();
    vms.filter_map(|vm| Some((place.backend.cache.read(|view| name(view, vm))?, current(place, vm)?)))
        .collect()
}

/// The agent and the API have types of their own, which come from the same file.
fn shown(known: &impl Message) -> Telemetry {
    Telemetry::decode(known.encode_to_vec().as_slice()).unwrap_or_default()
}

fn silent(vm: &str) -> ApiError {
    let why = format!("plasmavmc-agent does not run in it yet; repairing the guest of {vm} installs it");
    no_telemetry(vm, &why)
}

fn no_telemetry(vm: &str, why: &str) -> ApiError {
    ApiError::NoTelemetry {
        vm: vm.to_owned(),
        why: why.to_owned(),
    }
}
