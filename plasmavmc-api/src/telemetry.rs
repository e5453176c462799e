//! Telemetry that guests report through plasmavmc-agent. Only the VM's host has it; other servers forward the call.

use std::time::Duration;

use futures::future::join_all;
use plasmavmc_proto::api::agent::Telemetry;
use plasmavmc_proto::api::{GetVmTelemetryRequest, VmUsages};
use plasmavmc_proto::node::ListUsageRequest;
use plasmavmc_store::peers::{NodeRpcClient, vm_host_addresses};
use plasmavmc_types::HostId;
use tonic::Code;

use crate::Member;
use crate::backend::Backend;
use crate::console::locate_vm;
use crate::error::ApiError;

/// The host answers from its memory.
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
    answer.await.map_err(|status| match status.code() {
        Code::FailedPrecondition => no_agent_error(vm),
        _ => owner.unreachable_error(&status),
    })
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
    VmUsages {
        vms: answers.into_iter().flatten().flat_map(|usages| usages.vms).collect(),
    }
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
