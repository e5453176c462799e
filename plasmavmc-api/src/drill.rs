//! Begins a drill, and finds the last one.

use plasmavmc_core::operations::drill::{self, PlugDrill};
use plasmavmc_core::vms::lifecycle::{Rejection, rejection};
use plasmavmc_proto::api;
use plasmavmc_types::{Reason, Validator};

use crate::error::RpcResult;
use crate::upgrade::peer_statuses;
use crate::workflow_call::WorkflowCall;
use crate::{ApiError, Backend, Member, find_optional_host, operations};

const DEFAULT_PATIENCE_S: u32 = 600;
const MAX_PATIENCE_S: u32 = 3600;

fn check_sees_all(backend: &Backend) -> Result<(), ApiError> {
    match backend.scope.is_limited() {
        true => Err(Rejection::needs_all_vm_access("run or view a drill").into()),
        false => Ok(()),
    }
}

pub async fn submit(member: &Member, call: &WorkflowCall<api::RunDrillRequest>) -> RpcResult<api::Operation> {
    check_sees_all(&call.backend)?;
    let (request, mut checks) = (&call.request, Validator::new("drill"));
    checks.require_range("patience_s", request.patience_s, 0..=MAX_PATIENCE_S);
    checks.require(
        !request.move_vms || !request.pull_the_plug.is_empty(),
        "move_vms",
        || "needs a host whose plug is pulled".to_owned(),
    );
    checks.into_result(()).map_err(ApiError::from)?;
    let mut voters = peer_statuses(member).await?;
    voters.retain(|peer| peer.is_voter);
    call.submit_workflow(|items, view, _| {
        let Some(host) = find_optional_host(view, &request.pull_the_plug)? else {
            return Ok(drill::workflow(items, view));
        };
        let plug = PlugDrill {
            host,
            wait_s: Some(request.patience_s)
                .filter(|it| *it > 0)
                .unwrap_or(DEFAULT_PATIENCE_S),
            moves_vms: request.move_vms,
            voters: voters.len(),
            other_voters_online: voters.iter().filter(|it| it.has_joined && it.host != host).count(),
        };
        Ok(plug.workflow(items, view)?)
    })
    .await
}

pub async fn last(backend: &Backend) -> Result<api::Operation, ApiError> {
    check_sees_all(backend)?;
    backend.catch_up().await?;
    let id = backend.read_view(|view| drill::last(view).map(|it| it.id));
    let none = || {
        rejection(
            Reason::OperationNotFound,
            "this cluster has not had a drill yet".to_owned(),
        )
    };
    operations::get_cached(backend, id.ok_or_else(none)?)
}
