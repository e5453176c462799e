//! One item of a workflow.

use std::time::Duration;

use plasmavmc_core::operations;
use plasmavmc_core::operations::{cancel, workflow};
use plasmavmc_core::view::{ClusterView, HeartbeatAges};
use plasmavmc_core::vms::visible::is_off;
use plasmavmc_proto::api;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Key, RunningOperation, Transaction, failpoint, task};
use plasmavmc_types::{
    Code, HostId, ImageName, OperationError, OperationId, OperationKind, OperationState, PoolName, Reason, Role,
    ShortName, VmId, WorkAction, WorkItem,
};
use tokio::time::{Instant, sleep};

use super::{guests, patch, upgrade};
use crate::caller::Caller;
use crate::one_line::one_line;
use crate::vms::action::VmActionRequest;
use crate::vms::create::VmCreation;
use crate::vms::{action, clone, update};
use crate::workflow_call::decode_request;
use crate::{ApiError, Backend, Member, images};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long an update waits for the report that its VM is off, and then for the store.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often an item is repeated after a transient error.
const MAX_RETRIES: u32 = 60;

pub async fn run(member: &Member, running: &RunningOperation, id: OperationId, is_cleanup: bool) {
    let is_retryable = |error: &OperationError| {
        workflow::is_transient_error(error) || is_cleanup && workflow::should_retry_cleanup(error)
    };
    edit_item(running, id, |item| item.state = OperationState::Running).await;
    let mut retries = 0..MAX_RETRIES;
    let outcome = loop {
        let attempt = async { ItemContext::load(member, running, id)?.execute().await };
        match task::boxed(attempt).await.map_err(OperationError::from) {
            Err(error) if is_retryable(&error) && retries.next().is_some() => {
                running
                    .reporter
                    .begin_step(one_line(&format!("retrying: {error}"), 512), 0);
                sleep(POLL_INTERVAL).await;
            }
            outcome => break outcome,
        }
        // Waits for a quorum, so that an outage does not use up the retries.
        running.update_record(|_| ()).await;
    };
    edit_item(running, id, |item| workflow::end_item(item, &outcome)).await;
}

async fn edit_item(running: &RunningOperation, id: OperationId, edit: impl Fn(&mut WorkItem) + Sync) {
    running
        .update_record(|operation| workflow::item_mut(operation, id).into_iter().for_each(&edit))
        .await;
}

/// Whether [`ItemContext::poll_until`] has given up.
pub fn is_timeout(error: &ApiError) -> bool {
    matches!(error, ApiError::Failed(error) if error.is(Reason::NotReady))
}

/// The result of one poll: the value, or the reason to keep waiting.
pub type PollResult<T> = Result<Result<T, String>, ApiError>;

pub struct ItemContext<'a> {
    pub member: &'a Member,
    /// Limited to the requester's scope.
    pub backend: Backend,
    pub record: WorkItem,
    pub running: &'a RunningOperation,
    role: Role,
}

impl<'a> ItemContext<'a> {
    fn load(member: &'a Member, running: &'a RunningOperation, id: OperationId) -> Result<Self, ApiError> {
        member.backend.read_view(|view| {
            let operation = &running.owned_record(view)?.value;
            let record = operation
                .workflow()
                .and_then(|workflow| workflow.items.iter().find(|item| item.id == id))
                .ok_or_else(operations::host_lost_error)?
                .clone();
            // A VM must not stay off because its user was removed.
            let requester = operation.requester.as_ref().filter(|_| !record.is_cleanup);
            let (role, scope) = workflow::requester_permissions(view, requester, wall_ms())?;
            let backend = member
                .backend
                .clone()
                .with_scope(scope)
                .with_requester(operation.requester.clone());
            Ok(Self {
                member,
                backend,
                record,
                running,
                role,
            })
        })
    }

    async fn execute(&self) -> Result<String, ApiError> {
        if let Some(result) = self.passed_over_result() {
            return Ok(result?);
        }
        let id = self.record.id;
        let is_deleted = |view: &ClusterView, vm| view.vm_record(vm).is_none_or(|record| record.is_deleted());
        match &self.record.action {
            WorkAction::Lifecycle { vm, .. } | WorkAction::Probe { vm, .. }
                if self.backend.read_view(|view| is_deleted(view, *vm)) =>
            {
                Ok("skipped: the VM was deleted".to_owned())
            }
            WorkAction::Lifecycle { vm, kind, timeout_s } => {
                self.run_vm_action(id, VmActionRequest::new(vm.to_string(), *kind, false, *timeout_s))
                    .await
            }
            WorkAction::Migrate { vm, to, is_cold } => self.migrate(id, *vm, *to, *is_cold).await,
            WorkAction::SyncDisks { vm, to } => self.sync_disks(*vm, *to).await,
            WorkAction::PullImage { image, pool } => self.pull_image(image, pool).await,
            WorkAction::CopyDisk {
                vm,
                generation,
                disk,
                snapshot,
            } => self.copy_disk(*vm, *generation, disk, snapshot.as_ref()).await,
            WorkAction::CreateSnapshot { vm, snapshot } => self.snapshot_for_clone(*vm, snapshot).await,
            WorkAction::DeleteSnapshot { vm, operation } => self.delete_snapshot(*vm, *operation).await,
            WorkAction::CreateVm { vm, request } => self.create_vm(*vm, |_| decode_request(request)).await,
            WorkAction::UpdateVm { vm, request } => self.run_interruptible(self.update_stopped_vm(*vm, request)).await,
            WorkAction::CloneVm {
                vm,
                source,
                powered_off,
            } => {
                self.create_vm(*vm, |view| self.clone_request(view, *source, *powered_off))
                    .await?;
                self.run_interruptible(self.wait_for_disks(*vm)).await
            }
            WorkAction::Await { operation } => self.await_child(*operation).await,
            WorkAction::Probe { vm, probe, timeout_s } => {
                self.run_interruptible(guests::wait_until_ready(self, *vm, probe, *timeout_s))
                    .await
            }
            WorkAction::Patch(guest) => self.run_interruptible(patch::run(self, guest.clone())).await,
            WorkAction::DownloadPackage {
                host,
                version,
                allow_older,
            } => {
                self.run_interruptible(upgrade::download(self, *host, version, *allow_older))
                    .await
            }
            WorkAction::Upgrade(host) => self.run_interruptible(upgrade::run(self, host.clone())).await,
            WorkAction::Site(target, action) => task::boxed(super::site::run(self, target, action)).await,
            WorkAction::Drill(step) => task::boxed(super::drill::run(self, step)).await,
            WorkAction::HostPower(host) => super::power::switch_host(self, host.clone()).await,
            WorkAction::ShutDownCluster {
                hosts,
                guest_timeout_ms,
            } => super::power::shut_down_cluster(self, hosts, *guest_timeout_ms).await,
        }
    }

    fn passed_over_result(&self) -> Option<operations::OperationResult> {
        self.backend.read_with_heartbeats(|view, heartbeat_ages| {
            let own = self.running.owned_record(view).ok()?.value.workflow()?;
            workflow::passed_over_result(view, heartbeat_ages, own, &self.record)
        })
    }

    async fn snapshot_for_clone(&self, vm: VmId, snapshot: &ShortName) -> Result<String, ApiError> {
        let id = self.record.id;
        self.begin_snapshot(id, vm, snapshot, "deleted when the disks are cloned")
            .await?;
        self.await_child(id).await.map_err(|error| match error {
            // A retry would only find the same failed operation.
            ApiError::Failed(error) if workflow::is_transient_error(&error) => {
                Reason::SnapshotFailed.error(error.message).into()
            }
            error => error,
        })
    }

    async fn pull_image(&self, image: &ImageName, pool: &PoolName) -> Result<String, ApiError> {
        let request = api::PullImageRequest {
            name: image.to_string(),
            pool: pool.to_string(),
            ..Default::default()
        };
        self.ensure_image(image, images::pull(self.member, &self.backend, request))
            .await?;
        Ok("pulled".to_owned())
    }

    /// Shows what the item is doing.
    pub fn report_progress(&self, text: &str) {
        let is_alone = self.backend.read_view(|view| {
            self.running
                .owned_record(view)
                .is_ok_and(|it| it.value.task.subject() == self.record.subject)
        });
        let step = if is_alone {
            text.to_owned()
        } else {
            format!("{}: {text}", self.record.subject)
        };
        self.running.reporter.begin_step(one_line(&step, 512), 0);
    }

    /// Stores the progress of the action, from which it resumes after a crash.
    pub async fn checkpoint(&self, action: WorkAction) -> Result<(), ApiError> {
        edit_item(self.running, self.record.id, |item| item.action = action.clone()).await;
        self.backend.read_view(|view| self.check_may_continue(view)).map(drop)
    }

    /// Fails if the item must not continue. Otherwise returns the comparison that its commits include.
    fn check_may_continue(&self, view: &ClusterView) -> Result<Transaction, ApiError> {
        if self.record.is_cleanup {
            let stored = self.running.owned_record(view)?;
            return Ok(Transaction::new().expect(Key::Operation(stored.value.id), stored.revision));
        }
        workflow::requester_permissions(view, self.backend.requester.as_ref(), wall_ms())?;
        Ok(operations::commit_precondition(
            view,
            self.running.id,
            self.backend.host,
            wall_ms(),
        )?)
    }

    /// Drops the work as soon as the item must not continue.
    pub async fn run_interruptible<T>(
        &self,
        work: impl Future<Output = Result<T, ApiError>> + Send,
    ) -> Result<T, ApiError> {
        tokio::select! {
            biased;
            error = self.backend.wait_for(|view| self.check_may_continue(view).err()) => Err(error?),
            outcome = task::boxed(work) => outcome,
        }
    }

    /// Begins another operation with this id, unless an earlier attempt has.
    pub async fn begin_child_operation(
        &self,
        id: OperationId,
        mut decide: impl FnMut(&ClusterView, &HeartbeatAges) -> Result<Transaction, ApiError> + Send,
    ) -> Result<(), ApiError> {
        self.commit(|view, ages| {
            (!view.operations.contains_key(&id))
                .then(|| decide(view, ages))
                .transpose()
        })
        .await
    }

    /// Commits a change, unless the item must not continue.
    pub async fn commit(
        &self,
        mut decide: impl FnMut(&ClusterView, &HeartbeatAges) -> Result<Option<Transaction>, ApiError> + Send,
    ) -> Result<(), ApiError> {
        let store = self.backend.with_failpoint(failpoint::ENGINE);
        let committed = store.change(|view, heartbeat_ages| {
            let Some(write) = decide(view, heartbeat_ages).transpose() else {
                return Ok((None, ()));
            };
            let guard = self.check_may_continue(view)?;
            Ok((
                Some(write?.merge(guard).requested_by(self.backend.requester.as_ref())),
                (),
            ))
        });
        committed.await
    }

    /// Shows the steps of another operation until it ends, which it does by its deadline.
    async fn follow_operation(&self, id: OperationId) -> Result<String, ApiError> {
        let mut revision = 0;
        loop {
            let changed = self.backend.wait_for(|view| match view.operations.get(&id) {
                Some(stored) if stored.revision == revision => None,
                stored => Some(stored.cloned()),
            });
            let stored = changed
                .await?
                .ok_or_else(|| ApiError::OperationNotFound(id.to_string()))?;
            revision = stored.revision;
            if let Some(outcome) = operations::operation_result(&stored.value) {
                return Ok(outcome?);
            }
            if !stored.value.step.is_empty() {
                self.report_progress(&stored.value.step);
                self.running.reporter.set_progress(stored.value.progress);
            }
        }
    }

    /// Waits for an operation that this workflow has begun, and passes a cancellation on to it.
    pub async fn await_child(&self, id: OperationId) -> Result<String, ApiError> {
        if self.run_interruptible(self.follow_operation(id)).await.is_err() {
            let cancellation = |view: &ClusterView| {
                let child = view.operations.get(&id).filter(|child| !child.value.is_finished())?;
                // If another host has taken the workflow over, it still needs the child.
                self.running
                    .owned_record(view)
                    .ok()
                    .and(self.check_may_continue(view).err())?;
                cancel::cancel(child, view.vms.get(&child.value.vm()?), wall_ms()).ok()
            };
            self.backend.change(|view| Ok(cancellation(view))).await?;
        }
        self.follow_operation(id).await
    }

    pub async fn run_vm_action(&self, id: OperationId, order: VmActionRequest) -> Result<String, ApiError> {
        let begun = self.begin_child_operation(id, |view, heartbeat_ages| {
            if self.record.is_cleanup
                && workflow::is_stopped_by_others(
                    view,
                    &self.running.owned_record(view)?.value,
                    self.backend.find_vm(view, &order.vm)?,
                )
            {
                let message = "the VM was stopped by another request and will not be started";
                return Err(Reason::Overruled.error(message).into());
            }
            action::action_transaction(&self.backend, view, heartbeat_ages, &order, id)
        });
        begun.await?;
        self.await_child(id).await
    }

    pub async fn migrate(
        &self,
        id: OperationId,
        vm: VmId,
        to: Option<HostId>,
        is_cold: bool,
    ) -> Result<String, ApiError> {
        let order = VmActionRequest {
            destination: to.map(|host| host.to_string()),
            is_cold,
            ..VmActionRequest::for_vm(vm, OperationKind::Migrate)
        };
        self.run_vm_action(id, order).await
    }

    /// A pull is not cancelled with the workflow, because others may have joined it.
    pub async fn ensure_image(
        &self,
        image: &ImageName,
        begin: impl Future<Output = Result<api::Operation, ApiError>> + Send,
    ) -> Result<(), ApiError> {
        self.backend.catch_up().await?;
        if self.backend.read_view(|view| view.images.contains_key(image)) {
            return Ok(());
        }
        let ready = async {
            let operation = begin.await?.id.parse()?;
            // Another server may have stored it.
            self.backend.catch_up().await?;
            let by = self
                .backend
                .read_view(|view| view.operations.get(&operation)?.value.requester.clone());
            match self.follow_operation(operation).await {
                // The pull of another user was cancelled. The retry begins a new one.
                Err(ApiError::Failed(error))
                    if error == operations::cancelled_error() && by != self.backend.requester =>
                {
                    let error = Reason::Contended.error("the shared pull was cancelled");
                    Err(error.with_code(Code::FailedPrecondition).into())
                }
                outcome => outcome.map(drop),
            }
        };
        self.run_interruptible(ready).await
    }

    async fn create_vm(
        &self,
        vm: VmId,
        request: impl Fn(&ClusterView) -> Result<api::CreateVmRequest, ApiError> + Sync,
    ) -> Result<String, ApiError> {
        let mut creation = VmCreation::new(&self.backend, self.role, vm, self.record.id);
        self.begin_child_operation(self.record.id, |view, _| {
            creation.build_transaction(view, &request(view)?)
        })
        .await?;
        Ok("created".to_owned())
    }

    async fn update_stopped_vm(&self, vm: VmId, request: &str) -> Result<String, ApiError> {
        let stopped = |view: &ClusterView| view.vms.get(&vm).is_none_or(is_off).then_some(());
        // If it is still not off, the change is refused.
        drop(tokio::time::timeout(UPDATE_TIMEOUT, self.backend.wait_for(stopped)).await);
        let request = api::UpdateVmRequest {
            request_id: self.record.id.to_string(),
            ..decode_request(request)?
        };
        let caller = Caller {
            role: self.role,
            ..Caller::admin_with_timeout(UPDATE_TIMEOUT)
        };
        update::update(&self.backend, request, caller).await?;
        Ok("updated".to_owned())
    }

    fn clone_request(
        &self,
        view: &ClusterView,
        source: VmId,
        powered_off: bool,
    ) -> Result<api::CreateVmRequest, ApiError> {
        let workflow = self.running.owned_record(view)?.value.workflow();
        let copy_of = |name: &ShortName| {
            let copy = workflow?
                .items
                .iter()
                .find(|item| matches!(&item.action, WorkAction::CopyDisk { disk, .. } if disk == name))?;
            Some(&view.images.get(&ImageName::temporary(copy.id))?.value)
        };
        Ok(api::CreateVmRequest {
            powered_off,
            ..clone::create_request(view, source, &self.record.subject, copy_of)?
        })
    }

    /// Repeats a check of something that the store does not show, and reports what it waits for.
    pub async fn poll_until<T, F: Future<Output = PollResult<T>> + Send>(
        &self,
        timeout: Duration,
        check: impl Fn() -> F,
    ) -> Result<T, ApiError> {
        let deadline = Instant::now() + timeout;
        let mut reported = String::new();
        loop {
            let blocker = match task::boxed(check()).await? {
                Ok(found) => return Ok(found),
                Err(blocker) => blocker,
            };
            if Instant::now() >= deadline {
                let message = format!("timed out after {} s: {blocker}", timeout.as_secs());
                return Err(Reason::NotReady.error(message).into());
            }
            if blocker != reported {
                self.report_progress(&blocker);
                reported = blocker;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
