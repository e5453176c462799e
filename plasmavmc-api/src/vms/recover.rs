//! RecoverVm: continues a VM with a replica that lacks writes.

use std::time::Duration;

use plasmavmc_core::code::Code;
use plasmavmc_core::replicas::Known;
use plasmavmc_core::replicas::accept::accept;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::Rejection;
use plasmavmc_proto::api;
use plasmavmc_proto::node::FindCopyRequest;
use plasmavmc_store::clock::{time_text, wall_ms};
use plasmavmc_store::{Transaction, peers};
use plasmavmc_types::{CopiesEpoch, Decision, VmId};

use super::shown;
use crate::Member;
use crate::backend::Backend;
use crate::error::ApiError;

const ANSWERS_WITHIN: Duration = Duration::from_secs(10);

pub async fn recover(place: &Member, backend: &Backend, request: api::RecoverVmRequest) -> Result<api::Vm, ApiError> {
    backend.catch_up().await?;
    let vm = backend.cache.read(|view| backend.find_vm(view, &request.id))?;
    let files = files_on(place, &request.from_replica, vm).await?;
    backend
        .change(|view| Ok(Some(decide(view, vm, files, &request)?)))
        .await?;
    shown(backend, vm).ok_or(ApiError::VmNotFound(request.id))
}

fn refused(reason: &'static str, message: String) -> Rejection {
    Rejection {
        code: Code::FailedPrecondition,
        reason,
        message,
        operation: None,
        details: Vec::new(),
    }
}

/// Asks a host which copy its files are: the record does not know whether somebody has deleted or restored them.
async fn files_on(place: &Member, host: &str, vm: VmId) -> Result<Option<CopiesEpoch>, Rejection> {
    let address = place.backend.cache.read(|view| {
        let named = view.host_named(host);
        let (.., address) = peers::hosts(view).find(|(id, ..)| Some(*id) == named)?;
        Some(address.clone())
    });
    let Some(address) = address else { return Ok(None) };
    let request = FindCopyRequest { vm: vm.to_string() };
    let call = |mut server: peers::Server| async move { server.find_copy(request).await };
    let found = peers::ask(&place.tls.connects, &address, ANSWERS_WITHIN, call).await;
    let found = found.map_err(|status| {
        let why = status.message();
        refused(
            "NO_REPLICA",
            format!("failed to check whether host {host} has the disks: {why}"),
        )
    })?;
    Ok(found.copy.map(CopiesEpoch::from_raw))
}

fn decide(
    view: &ClusterView,
    vm: VmId,
    files: Option<CopiesEpoch>,
    request: &api::RecoverVmRequest,
) -> Result<Transaction, Rejection> {
    let (name, from) = (view.vm_name(vm), &request.from_replica);
    let known = Known::of(view, vm).filter(|known| !known.is_deleted());
    let known = known.ok_or_else(|| refused("NO_REPLICA", format!("the disks of VM {name} are not replicated")))?;
    let host = view.host_named(from);
    let host = host.ok_or_else(|| refused("NO_REPLICA", format!("host {from} not found")))?;
    let write = accept(&known, host, files).map_err(|error| refused("NO_REPLICA", error.to_string()))?;
    let since = match known.copy(host) {
        Some(copy) => time_text(copy.left_at_ms),
        None => "the backup that its pool was restored from".to_owned(),
    };
    if !request.accept_loss {
        let first = match known.is_open(known.owner()) {
            true => String::new(),
            false => format!(
                "make sure that host {} is powered off, and ",
                view.host_name(known.owner())
            ),
        };
        let message = format!(
            "the replica on {from} dates from {since}: everything that VM {name} has written \
             since then would be lost. To continue, {first}accept the data loss"
        );
        return Err(refused("LOSS_NOT_ACCEPTED", message));
    }
    Ok(write.because(Decision {
        at_ms: wall_ms(),
        kind: "recover".to_owned(),
        vm: Some(vm),
        host: Some(host),
        text: format!(
            "moved to {from}, whose replica dates from {since}: an operator accepted the loss of \
             later writes"
        ),
        evidence: Vec::new(),
    }))
}
