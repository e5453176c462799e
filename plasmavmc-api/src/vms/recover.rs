//! RecoverVm: recovers a VM from a stale replica.

use std::time::Duration;

use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::replicas::accept::{accept_stale_replica, entry_of_files};
use plasmavmc_core::snapshots;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::{Rejection, rejection};
use plasmavmc_proto::api;
use plasmavmc_proto::node::FindCopyRequest;
use plasmavmc_store::clock::{format_time, wall_ms};
use plasmavmc_store::{Transaction, peers};
use plasmavmc_types::{Decision, GuestOs, OperationId, Reason, ReplicaEpoch, VmId};

use super::current_vm;
use crate::Member;
use crate::backend::Backend;
use crate::error::ApiError;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn recover(member: &Member, backend: &Backend, request: api::RecoverVmRequest) -> Result<api::Vm, ApiError> {
    backend.catch_up().await?;
    let vm = backend.read_view(|view| backend.find_vm(view, &request.id))?;
    let files = query_replica_epoch(member, &request.from_replica, vm).await?;
    backend
        .change(|view| Ok(Some(recovery_transaction(view, vm, files, &request)?)))
        .await?;
    current_vm(backend, vm).ok_or(ApiError::VmNotFound(request.id))
}

/// Asks a host for the epoch of its replica files: the record does not show whether they were deleted or restored.
async fn query_replica_epoch(member: &Member, host: &str, vm: VmId) -> Result<Option<ReplicaEpoch>, Rejection> {
    let address = member.backend.read_view(|view| {
        let named = view.host_named(host);
        let (.., address) = peers::vm_host_addresses(view).find(|(id, ..)| Some(*id) == named)?;
        Some(address.clone())
    });
    let Some(address) = address else { return Ok(None) };
    let request = FindCopyRequest { vm: vm.to_string() };
    let call = |mut server: peers::NodeRpcClient| async move { server.find_copy(request).await };
    let found = peers::call(&member.tls.client_config, &address, RESPONSE_TIMEOUT, call).await;
    let found = found.map_err(|status| {
        let why = status.message();
        rejection(
            Reason::NoReplica,
            format!("failed to check whether host {host} has the disks: {why}"),
        )
    })?;
    Ok(found.copy.map(ReplicaEpoch::from_raw))
}

fn recovery_transaction(
    view: &ClusterView,
    vm: VmId,
    files: Option<ReplicaEpoch>,
    request: &api::RecoverVmRequest,
) -> Result<Transaction, Rejection> {
    let (name, from) = (view.vm_name(vm), &request.from_replica);
    let replica_set = ReplicaSet::for_vm(view, vm).filter(|replica_set| !replica_set.is_deleted());
    let replica_set = replica_set
        .ok_or_else(|| rejection(Reason::NoReplica, format!("the disks of VM {name} are not replicated")))?;
    let host = view.host_named(from);
    let host = host.ok_or_else(|| rejection(Reason::NoReplica, format!("host {from} not found")))?;
    let write = accept_stale_replica(&replica_set, host, files)
        .map_err(|error| rejection(Reason::NoReplica, error.to_string()))?;
    let dated =
        |since: &str| format!("dates from {since}: everything that VM {name} has written since then would be lost");
    let loss = match entry_of_files(&replica_set, host, files) {
        Some(replica) if replica.is_stale() => dated(&format_time(replica.left_at_ms)),
        Some(_) => format!("is up to date, but a scrub found damaged data in it, which VM {name} would read"),
        None => dated("the backup that its pool was restored from"),
    };
    if !request.accept_loss {
        let first = match replica_set.has_open_session(replica_set.primary()) {
            true => String::new(),
            false => format!(
                "make sure that host {} is powered off, and ",
                view.host_name(replica_set.primary())
            ),
        };
        let message = format!("the replica on {from} {loss}. To continue, {first}accept the data loss");
        return Err(rejection(Reason::LossNotAccepted, message));
    }
    let rollback = view
        .vm_record(vm)
        .filter(|it| it.spec().os == GuestOs::Windows)
        .and_then(|record| {
            let by = OperationId::from_revision(vm, view.revision);
            snapshots::edit_restore_points(view, vm, |points| snapshots::note_rollback(points, record.spec(), by))
        });
    let text = format!("moved to {from}: an operator accepted that its replica {loss}");
    let decision = Decision::new(wall_ms(), "recover", Some(vm), Some(host), text);
    Ok(write.merge(rollback.unwrap_or_default()).with_decision(decision))
}
