//! What the guests on this host report.

use plasmavmc_api::error::ApiError;
use plasmavmc_api::telemetry::no_agent_error;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api::agent::Telemetry;
use plasmavmc_proto::api::{GetVmTelemetryRequest, VmUsages};
use plasmavmc_types::VmId;
use prost::Message;

use super::LocalNode;

/// The reports of a VM on this host.
pub fn get_vm_telemetry(local: &LocalNode, vm: VmId, request: &GetVmTelemetryRequest) -> Result<Telemetry, ApiError> {
    let report = local
        .consoles
        .telemetry(vm, |telemetry| Some(telemetry.current_usage()));
    let report = report.filter(|report| request.from_host || report.latest.is_some());
    report
        .map(|report| to_api(&report))
        .ok_or_else(|| no_agent_error(&request.id))
}

/// What the VMs on this host use now.
pub fn list_usage(local: &LocalNode) -> VmUsages {
    let usage = |vm: VmId| Some((vm.to_string(), current_usage(local, vm)?.current?));
    VmUsages {
        vms: local.consoles.vms().into_iter().filter_map(usage).collect(),
        hosts: local
            .recorder
            .current()
            .map(|usage| (local.backend.host.to_string(), usage))
            .into_iter()
            .collect(),
    }
}

fn current_usage(local: &LocalNode, vm: VmId) -> Option<Telemetry> {
    local
        .consoles
        .telemetry(vm, |telemetry| Some(to_api(&telemetry.current_usage())))
}

/// The latest report of a VM, if it runs on this host.
pub fn latest_report(local: &LocalNode, vm: VmId) -> Option<Telemetry> {
    let report = local.consoles.telemetry(vm, |telemetry| telemetry.latest_report())?;
    Some(to_api(&report))
}

/// What is known of all VMs on this host, with their names.
pub fn list(local: &LocalNode) -> Vec<(String, Telemetry)> {
    let name = |view: &ClusterView, vm: VmId| Some(view.vms.get(&vm)?.name()?.to_string());
    let vms = local.consoles.vms().into_iter();
    vms.filter_map(|vm| {
        Some((
            local.backend.cache.read(|view| name(view, vm))?,
            current_usage(local, vm)?,
        ))
    })
    .collect()
}

/// The agent and the API have separate types, generated from the same proto file.
pub(super) fn to_api(report: &impl Message) -> Telemetry {
    Telemetry::decode(report.encode_to_vec().as_slice()).unwrap_or_default()
}
