//! What the guests on this host report.

use plasmavmc_api::error::ApiError;
use plasmavmc_api::telemetry::silent;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api::agent::Telemetry;
use plasmavmc_proto::api::{GetVmTelemetryRequest, VmUsages};
use plasmavmc_types::VmId;
use prost::Message;

use super::Host;

/// The reports of a VM on this host.
pub fn here(place: &Host, vm: VmId, request: &GetVmTelemetryRequest) -> Result<Telemetry, ApiError> {
    let known = place.consoles.telemetry(vm, |telemetry| Some(telemetry.with_history()));
    let known = known.filter(|known| request.from_host || known.latest.is_some());
    known.map(|known| shown(&known)).ok_or_else(|| silent(&request.id))
}

/// What the VMs on this host use now.
pub fn usages_here(place: &Host) -> VmUsages {
    let usage = |vm: VmId| Some((vm.to_string(), current(place, vm)?.current?));
    VmUsages {
        vms: place.consoles.vms().into_iter().filter_map(usage).collect(),
    }
}

fn current(place: &Host, vm: VmId) -> Option<Telemetry> {
    place
        .consoles
        .telemetry(vm, |telemetry| Some(shown(&telemetry.current())))
}

/// The latest report of a VM, if it runs on this host.
pub fn latest(place: &Host, vm: VmId) -> Option<Telemetry> {
    let known = place.consoles.telemetry(vm, |telemetry| telemetry.latest())?;
    Some(shown(&known))
}

/// What is known of all VMs on this host, with their names.
pub fn all_here(place: &Host) -> Vec<(String, Telemetry)> {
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
