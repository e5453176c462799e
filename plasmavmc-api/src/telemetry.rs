//! What VMs and hosts use. Their hosts have the data; other servers forward the calls.

use std::time::Duration;

use futures::future::join_all;
use plasmavmc_core::vms::lifecycle::Rejection;
use plasmavmc_proto::api::agent::Telemetry;
use plasmavmc_proto::api::{GetVmTelemetryRequest, VmUsages};
use plasmavmc_proto::node::{GetHistoryRequest, ListUsageRequest};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::peers::{NodeRpcClient, vm_host_addresses};
use plasmavmc_types::HostId;
use tonic::Code;

use crate::backend::Backend;
use crate::console::locate_vm;
use crate::error::ApiError;
use crate::{Member, find_host};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The reports of a VM, wherever it runs.
pub async fn fetch(member: &Member, backend: &Backend, request: &GetVmTelemetryRequest) -> Result<Telemetry, ApiError> {
    let vm = &request.id;
    let owner = locate_vm(member, backend, vm, no_telemetry_error).await?;
    let id = owner.vm.to_string();
    let request = GetVmTelemetryRequest { id, ..*request };
    let answer = member.call_host(owner.host, owner.client, RESPONSE_TIMEOUT, |mut server| async move {
        server.get_vm_telemetry(request).await
    });
    let mut telemetry = answer.await.map_err(|status| match status.code() {
        Code::FailedPrecondition => no_agent_error(vm),
        _ => owner.unreachable_error(&status),
    })?;
    let hosts: Vec<HostId> = backend.read_view(|view| {
        view.hosts
            .keys()
            .copied()
            .filter(|host| view.open_session_epoch(*host).is_some())
            .collect()
    });
    let request = history_request(owner.vm.to_string());
    let parts = join_all(hosts.iter().map(|host| fetch_history(member, *host, request.clone()))).await;
    for (host, part) in hosts.into_iter().zip(parts) {
        // A host that does not answer leaves a gap.
        let part = part.unwrap_or_default();
        telemetry.history.extend(part.history);
        if host == owner.host {
            telemetry.history_error = part.history_error;
        }
    }
    telemetry.history.sort_by_key(|period| std::cmp::Reverse(period.age_s));
    telemetry.history.dedup_by_key(|period| period.age_s);
    Ok(telemetry)
}

pub async fn fetch_for_host(member: &Member, backend: &Backend, name: &str) -> Result<Telemetry, ApiError> {
    if backend.scope.is_limited() {
        return Err(Rejection::needs_all_vm_access("see what a host uses").into());
    }
    let host = backend.read_view(|view| find_host(view, name))?;
    fetch_history(member, host, history_request(String::new()))
        .await
        .map_err(|_| ApiError::Remote {
            code: Code::FailedPrecondition,
            message: format!("host {name} does not report its usage: it may be offline"),
        })
}

fn history_request(vm: String) -> GetHistoryRequest {
    GetHistoryRequest {
        vm,
        now_s: (wall_ms() / 1000) as u32,
    }
}

async fn fetch_history(member: &Member, host: HostId, request: GetHistoryRequest) -> Result<Telemetry, tonic::Status> {
    member
        .call_host(host, None, RESPONSE_TIMEOUT, |mut server| async move {
            server.get_history(request).await
        })
        .await
}

/// Returns the current resource usage of the VMs on all reachable hosts.
pub async fn list_usage(member: &Member) -> VmUsages {
    let hosts: Vec<HostId> = member
        .backend
        .read_view(|view| vm_host_addresses(view).map(|(host, ..)| host).collect());
    let call = |mut server: NodeRpcClient| async move { server.list_usage(ListUsageRequest {}).await };
    let answers = join_all(
        hosts
            .into_iter()
            .map(|host| member.call_host(host, None, RESPONSE_TIMEOUT, call)),
    )
    .await;
    let mut all = VmUsages::default();
    for usages in answers.into_iter().flatten() {
        all.vms.extend(usages.vms);
        all.hosts.extend(usages.hosts);
    }
    all
}

pub fn no_agent_error(vm: &str) -> ApiError {
    let why = format!("plasmavmc-agent is not running in the guest yet; repair the guest of {vm} to install it");
    no_telemetry_error(vm, &why)
}

fn no_telemetry_error(vm: &str, why: &str) -> ApiError {
    ApiError::NoTelemetry {
        vm: vm.to_owned(),
        why: why.to_owned(),
    }
}
