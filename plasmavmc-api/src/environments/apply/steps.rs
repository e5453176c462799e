//! Executes single changes, using the same functions as the API calls.

use std::time::Duration;

use chainfire::kv::KvError;
use plasmavmc_core::admission::check_generation;
use plasmavmc_core::environments::plan::{PowerChange, VmDeletion};
use plasmavmc_core::environments::vm_start_failure;
use plasmavmc_core::operations::plans::offline_update_workflow;
use plasmavmc_core::operations::workflow::WorkflowBuilder;
use plasmavmc_core::view::{ClusterView, HeartbeatAges};
use plasmavmc_core::vms::{boot, visible};
use plasmavmc_proto::api;
use plasmavmc_proto::api::UpdateVmRequest;
use plasmavmc_proto::api::apply_environment_response::State;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::{Operation, OperationId, OperationKind, OperationState, Reason, VmId};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::ApplyRun;
use super::scripts::guest_error;
use crate::caller::Caller;
use crate::environments::plan::{ApiAction, CreateVmAction, UpdateVmAction};
use crate::environments::progress::to_operation_error;
use crate::error::ApiError;
use crate::requests::IdempotencyKey;
use crate::vms::action::{VmActionRequest, run_action};
use crate::vms::{create, update};
use crate::workflow_call::{encode_request, submit_workflow};
use crate::{devices, images, networks, pools};

/// How long a call is retried while there is no quorum or its outcome is unknown.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a call, which only writes to the store.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How often to check why a VM does not start, while its operation reports no step.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a restart waits for the VM's dependencies.
const DEPENDENCY_TIMEOUT: Duration = Duration::from_secs(600);

/// Whether a retry may succeed. The request id makes the call idempotent.
fn is_transient(error: &ApiError) -> bool {
    let ApiError::Kv(error) = error else {
        return matches!(error, ApiError::CacheBehind(_) | ApiError::Contended { .. });
    };
    matches!(
        error,
        KvError::NoLeader { .. }
            | KvError::Unavailable { .. }
            | KvError::Timeout { .. }
            | KvError::OutcomeUnknown { .. }
            | KvError::Overloaded { .. }
    )
}

/// Whether a guest could not be asked to power off, or has not done it.
fn is_shutdown_failure(status: &Status) -> bool {
    match to_operation_error(status).reason.parse().ok() {
        // A restart also ends like this if the VM is up again, and its agent is not. That comes as another code.
        Some(Reason::AgentUnresponsive) => status.code() == Code::FailedPrecondition,
        Some(Reason::AgentFailed | Reason::GuestCannotShutDown | Reason::GuestDidNotPowerOff | Reason::VmPaused) => {
            true
        }
        _ => false,
    }
}

impl ApplyRun {
    pub(super) async fn execute_action(&self, index: usize, work: &ApiAction) -> Result<String, Status> {
        let backend = &self.backend;
        match work {
            ApiAction::CreatePool(name, pool) => {
                let problems = self.with_retry(|| pools::create(backend, name, pool)).await?.problems;
                let problems: Vec<_> = problems
                    .iter()
                    .map(|(host, why)| format!("unavailable on {host}: {why}"))
                    .collect();
                return Ok(problems.join("; "));
            }
            ApiAction::UpdatePool(name, changes) => self.with_retry(|| pools::update(backend, name, changes)).await?,
            ApiAction::CreateDevice(name, device) => self.with_retry(|| devices::create(backend, name, device)).await?,
            ApiAction::PullImage(request) => {
                let pull = self.effects.pull_image(request.clone()).await?;
                // Another server may have stored it.
                backend.catch_up().await?;
                self.wait_for_operation(index, pull.id.parse().map_err(ApiError::from)?)
                    .await?;
            }
            ApiAction::CreateNetwork(network) => {
                self.with_retry(|| networks::create(backend, network.clone())).await?;
            }
            ApiAction::UpdateNetwork(request) => {
                self.with_retry(|| networks::update(backend, request.clone())).await?;
            }
            ApiAction::DeleteNetwork(name) => self.with_retry(|| networks::delete(backend, name.as_str())).await?,
            ApiAction::DeleteImage(name) => self.with_retry(|| images::delete(backend, name.as_str())).await?,
            ApiAction::CreateVm(new) => return self.create_vm(index, new).await,
            ApiAction::UpdateVm(changed) => return self.update_vm(index, changed).await,
            ApiAction::RebuildVm(deletion, new) => {
                self.delete_vm(index, deletion).await?;
                return self.create_vm(index, new).await;
            }
            ApiAction::DeleteVm(deletion) => return self.delete_vm(index, deletion).await,
            // Scripts are run separately, because their errors include output.
            ApiAction::RunScript(_) => {}
        }
        Ok(String::new())
    }

    /// Makes a call within the concurrency limit, and retries on transient errors.
    pub(super) async fn with_retry<T, F>(&self, call: impl Fn() -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, ApiError>>,
    {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let permit = self.call_permits.acquire().await;
            match call().await {
                Err(error) if is_transient(&error) && Instant::now() < deadline => {}
                done => return Ok(done?),
            }
            drop(permit);
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn caller(&self) -> Caller {
        Caller {
            role: self.role,
            ..Caller::admin_with_timeout(CALL_TIMEOUT)
        }
    }

    /// The idempotency key of a call, so that a retry after a lost response does not repeat the change.
    fn request_id(&self, index: usize, call: &str) -> String {
        format!("apply-{}-{index}-{call}", self.running.id)
    }

    async fn create_vm(&self, index: usize, new: &CreateVmAction) -> Result<String, Status> {
        let operation = self.with_retry(|| self.submit_create(index, new)).await?;
        self.progress.mark_created(index);
        self.wait_for_operation(index, operation).await
    }

    async fn submit_create(&self, index: usize, new: &CreateVmAction) -> Result<OperationId, ApiError> {
        let named = |request: &api::CreateVmRequest| api::CreateVmRequest {
            request_id: self.request_id(index, "create"),
            ..request.clone()
        };
        let mut begun = create::begin_creation(&self.backend, named(&new.request), self.role, new.id).await;
        if matches!(begun, Err(ApiError::Invalid(_))) && new.request != new.declared {
            // An address that was free may be taken by now, so another one has to be chosen.
            begun = create::begin_creation(&self.backend, named(&new.declared), self.role, new.id).await;
        }
        begun.map(|(_, operation)| operation)
    }

    async fn update_vm(&self, index: usize, changed: &UpdateVmAction) -> Result<String, Status> {
        // It exists, which is enough for some of those that refer to it.
        self.progress.mark_created(index);
        let start = VmActionRequest::for_vm(changed.id, OperationKind::Start);
        match changed.power {
            PowerChange::Unchanged => self.update_spec(index, changed).await.map(|()| String::new()),
            PowerChange::Start => {
                self.update_spec(index, changed).await?;
                self.run_vm_action(index, start).await
            }
            PowerChange::Restart => {
                self.update_spec(index, changed).await?;
                self.wait_for_dependencies(index, changed.id).await?;
                self.stop_or_restart(index, changed.id, |force| OperationKind::Restart { force })
                    .await
            }
            PowerChange::StopUpdateStart => {
                self.wait_for_dependencies(index, changed.id).await?;
                match self.update_offline(index, changed, false).await {
                    Err(status) if self.force && is_shutdown_failure(&status) => {
                        self.update_offline(index, changed, true).await
                    }
                    ended => ended,
                }
            }
        }
    }

    /// It is a workflow of its own, so that the VM does not stay off if this server dies or the apply is cancelled.
    async fn update_offline(&self, index: usize, changed: &UpdateVmAction, force: bool) -> Result<String, Status> {
        let call = if force { "force" } else { "update" };
        let key = IdempotencyKey::new("update", &self.request_id(index, call), &())?;
        let request = encode_request(&UpdateVmRequest {
            id: changed.id.to_string(),
            spec: changed.desired.clone(),
            ..Default::default()
        });
        let plan = |items: WorkflowBuilder<'_>, view: &ClusterView, _: &HeartbeatAges| {
            // The first attempt has made a new generation.
            if let Some(record) = view.vm_record(changed.id).filter(|_| !force) {
                check_generation(record, changed.generation)?;
            }
            Ok(offline_update_workflow(items, view, changed.id, request.clone(), force))
        };
        let id = self.with_retry(|| submit_workflow(&self.backend, &key, &plan)).await?;
        self.wait_for_operation(index, id).await
    }

    /// Waits until a running VM's dependencies are met, so that it is not stopped only to wait for them.
    async fn wait_for_dependencies(&self, index: usize, vm: VmId) -> Result<(), Status> {
        let deadline = Instant::now() + DEPENDENCY_TIMEOUT;
        while let Some(waits) = self
            .backend
            .read_view(|view| boot::unmet_dependencies(view, vm, wall_ms()))
        {
            if Instant::now() >= deadline {
                let message = format!("the VM was not restarted because its next start is {waits}");
                return Err(guest_error(Reason::DependencyNotReady, message));
            }
            self.progress
                .set_change_state(index, State::Running, format!("still running; its restart is {waits}"));
            sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }

    async fn update_spec(&self, index: usize, changed: &UpdateVmAction) -> Result<(), Status> {
        let Some(desired) = &changed.desired else {
            return Ok(());
        };
        let request = UpdateVmRequest {
            id: changed.id.to_string(),
            spec: Some(desired.clone()),
            generation: changed.generation,
            request_id: self.request_id(index, "update"),
            ..Default::default()
        };
        let update = self.with_retry(|| update::update(&self.backend, request.clone(), self.caller()));
        update.await.map(drop)
    }

    /// Stops or restarts a VM gracefully. If the guest is unreachable or does not power off, uses force where that is
    /// allowed.
    async fn stop_or_restart(&self, index: usize, vm: VmId, kind: fn(bool) -> OperationKind) -> Result<String, Status> {
        let order = VmActionRequest::for_vm(vm, kind(false));
        match self.run_vm_action(index, order).await {
            Err(status) if self.force && is_shutdown_failure(&status) => {
                self.run_vm_action(index, VmActionRequest::for_vm(vm, kind(true))).await
            }
            ended => ended,
        }
    }

    /// Deletes a VM, also if it runs. If its disks are kept, its guest powers off first.
    async fn delete_vm(&self, index: usize, deletion: &VmDeletion) -> Result<String, Status> {
        if deletion.shuts_down_first {
            self.stop_or_restart(index, deletion.id, |force| OperationKind::Stop { force })
                .await?;
        }
        let mut order = VmActionRequest::for_vm(deletion.id, OperationKind::Delete);
        // A stop is a new generation. Somebody may have started the VM since, and then it stays.
        (order.force_delete, order.keep_disks) = (!deletion.shuts_down_first, deletion.keeps_disks);
        order.generation = if deletion.shuts_down_first {
            0
        } else {
            deletion.generation
        };
        self.run_vm_action(index, order).await
    }

    async fn run_vm_action(&self, index: usize, order: VmActionRequest) -> Result<String, Status> {
        let word = order.kind.as_str();
        let call = if order.kind.is_forced() { "force" } else { word };
        let key = IdempotencyKey::new(word, &self.request_id(index, call), &())?;
        let begun = self
            .with_retry(|| run_action(&self.backend, order.clone(), key.clone(), self.caller()))
            .await?;
        let id = begun.id.parse::<OperationId>().map_err(ApiError::from)?;
        self.wait_for_operation(index, id).await
    }

    /// Waits for an operation to finish, and reports its steps.
    async fn wait_for_operation(&self, index: usize, id: OperationId) -> Result<String, Status> {
        let mut seen = 0;
        loop {
            let latest = self.backend.wait_for(|view| match view.operations.get(&id) {
                Some(stored) if stored.revision <= seen => None,
                stored => Some(stored.cloned()),
            });
            let Ok(latest) = timeout(POLL_INTERVAL, latest).await else {
                self.report_wait_reason(index, id);
                continue;
            };
            let stored = latest?.ok_or_else(|| ApiError::OperationNotFound(id.to_string()))?;
            seen = stored.revision;
            match stored.value.state {
                OperationState::Done => return Ok(stored.value.step),
                OperationState::Failed(_) | OperationState::Cancelled => {
                    let mut ended = stored.value;
                    let why = self
                        .backend
                        .read_view(|view| vm_start_failure(view, ended.task.vms().next()?.0));
                    if let (OperationState::Failed(error), Some(why)) = (&mut ended.state, why)
                        && !error.message.contains(&why)
                    {
                        error.message = format!("{}: {why}", error.message);
                    }
                    if let OperationState::Failed(error) = &mut ended.state {
                        let scope = &self.backend.scope;
                        error.message = self.backend.read_view(|view| scope.redact_text(view, &error.message));
                    }
                    return Err(ApiError::OperationEnded(Box::new(ended)).into());
                }
                _ if stored.value.step.is_empty() => self.report_wait_reason(index, id),
                _ => {
                    let Operation { step, progress, .. } = stored.value;
                    let percent = progress
                        .done_bytes
                        .saturating_mul(100)
                        .checked_div(progress.total_bytes);
                    let text = percent.map_or(step.clone(), |percent| format!("{step}: {percent}%"));
                    self.progress.set_change_state(index, State::Running, text);
                }
            }
        }
    }

    /// Reports what a VM is waiting for.
    fn report_wait_reason(&self, index: usize, id: OperationId) {
        let reason = self.backend.read_with_heartbeats(|view, heartbeat_ages| {
            let operation = &view.operations.get(&id)?.value;
            // The step of a workflow is that of an earlier item if the current one has none.
            let items = operation.workflow().into_iter().flat_map(|it| &it.items);
            let mut children = items.filter_map(|item| Some(&view.operations.get(&item.id)?.value));
            let operation = children.find(|child| !child.is_finished()).unwrap_or(operation);
            let is_silent = operation.step.is_empty() && !operation.is_finished();
            operation
                .vm()
                .filter(|_| is_silent)
                .map(|vm| visible::vm(view, heartbeat_ages, vm).reason)
        });
        if let Some(reason) = reason {
            self.progress.set_change_state(index, State::Running, reason);
        }
    }
}
