//! Shared code of the API calls that start workflows.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use plasmavmc_core::operations::plans;
use plasmavmc_core::operations::plans::RankedVm;
use plasmavmc_core::operations::workflow::WorkflowBuilder;
use plasmavmc_core::view::{ClusterView, HeartbeatAges};
use plasmavmc_proto::api;
use plasmavmc_store::new_operation_id;
use plasmavmc_types::{OperationId, Task, Validator, VmId, Workflow};
use prost::Message;
use tonic::{Request, Response};

use crate::caller::Caller;
use crate::error::RpcResult;
use crate::requests::IdempotencyKey;
use crate::{Api, ApiError, Backend, operations};

const MAX_VM_NAMES: usize = 1000;

pub struct WorkflowCall<T> {
    pub backend: Backend,
    pub caller: Caller,
    idempotency_key: IdempotencyKey,
    wait: bool,
    pub request: T,
}

impl<T: Message> WorkflowCall<T> {
    /// `options` returns the request id and the `wait` flag, which are excluded from the content hash.
    pub fn new(
        api: &Api,
        method: &str,
        request: Request<T>,
        options: fn(&mut T) -> (&mut String, &mut bool),
    ) -> Result<Self, ApiError> {
        let backend = api.backend(&request)?;
        let caller = Caller::from_request(&request);
        let mut request = request.into_inner();
        let (id, wait) = options(&mut request);
        let (id, wait) = (take(id), take(wait));
        Ok(Self {
            backend,
            caller,
            idempotency_key: IdempotencyKey::new(method, &id, &request)?,
            wait,
            request,
        })
    }

    pub async fn submit_workflow(
        &self,
        plan: impl Fn(WorkflowBuilder<'_>, &ClusterView, &HeartbeatAges) -> Result<Workflow, ApiError> + Sync,
    ) -> RpcResult<api::Operation> {
        let backend = &self.backend;
        let id = submit_workflow(backend, &self.idempotency_key, &plan).await?;
        // Another user's request id must not reveal that user's operation.
        operations::get_cached(backend, id)?;
        if self.wait {
            operations::wait_for_success(backend, id, self.caller).await?;
        }
        Ok(Response::new(operations::get_cached(backend, id)?))
    }
}

/// Returns the first operation if the request is repeated.
pub async fn submit_workflow(
    backend: &Backend,
    key: &IdempotencyKey,
    plan: &(impl Fn(WorkflowBuilder<'_>, &ClusterView, &HeartbeatAges) -> Result<Workflow, ApiError> + Sync),
) -> Result<OperationId, ApiError> {
    let submitted = backend.engine.submit::<ApiError>(|view, heartbeat_ages, id| {
        if let Some(first) = key.previous_operation(view, &backend.scope)? {
            return Ok((None, first));
        }
        let workflow = plan(WorkflowBuilder::new(&mut new_operation_id), view, heartbeat_ages)?;
        // A UPS may ask on every host.
        let is_shutdown = |it: &Workflow| it.kind == plasmavmc_types::WorkflowKind::ClusterShutdown;
        if is_shutdown(&workflow)
            && let Some(open) = view
                .unfinished_operations()
                .find(|it| it.workflow().is_some_and(is_shutdown))
        {
            return Ok((None, open.id));
        }
        let write = backend.admit_operation(view, id, Task::Workflow(workflow), backend.host)?;
        Ok((Some(key.record(write, None, Some(id))), id))
    });
    submitted.await
}

/// The VMs with these names and all of these labels that the caller sees.
pub fn select_vms<'a>(
    backend: &Backend,
    view: &'a ClusterView,
    names: &[String],
    labels: &BTreeMap<String, String>,
) -> Result<Vec<RankedVm<'a>>, ApiError> {
    let mut checks = Validator::new("selection");
    checks.require_max_entries("vms", names.len(), MAX_VM_NAMES);
    let named: BTreeSet<VmId> = names
        .iter()
        .take(MAX_VM_NAMES)
        .map(|name| backend.find_vm(view, name))
        .collect::<Result<_, _>>()?;
    let selected = plans::in_dependency_order(view, |record| {
        let has = |(key, value): (&String, &String)| {
            record
                .spec()
                .labels
                .iter()
                .any(|label| label.0.as_str() == key && label.1.as_str() == value)
        };
        backend.scope.contains(record.spec())
            && (named.is_empty() || named.contains(&record.id()))
            && labels.iter().all(has)
    });
    checks.require(labels.is_empty() || !selected.is_empty(), "labels", || {
        "do not match any VM".to_owned()
    });
    Ok(checks.into_result(selected)?)
}

/// A request in the form in which an item of a workflow stores it.
pub fn encode_request(request: &impl Message) -> String {
    BASE64_STANDARD.encode(request.encode_to_vec())
}

pub fn decode_request<T: Message + Default>(text: &str) -> Result<T, ApiError> {
    let bytes = BASE64_STANDARD.decode(text).ok();
    let request = bytes.and_then(|bytes| T::decode(bytes.as_slice()).ok());
    request.ok_or_else(|| ApiError::Internal("failed to decode a stored request".to_owned()))
}
