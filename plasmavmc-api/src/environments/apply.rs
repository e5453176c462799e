//! Applies a plan, as an operation of this server that continues if its client disconnects.
//!
//! ```text
//!   plan -> {operation, what the environment will have created} -> changes, each after those that it needs
//!        -> deletions, if all have succeeded -> {the end of the operation, what the environment has}
//! ```
//! If this server dies, the operation ends as failed, and applying the environment again does the rest. No other host
//! continues it, because a plan can be larger than a record of the store. A change that must not end halfway is a workflow.
//!
//! Before the first change, the record of the environment names everything that will be created, with the ids of the
//! VMs. So `prune` never misses an object, and never deletes a VM that somebody else has created under the same name.
//! VMs restart one at a time.

mod scripts;
mod steps;

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::join_all;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, stream};
use plasmavmc_core::environments::check_owner;
use plasmavmc_core::operations::environments::without_missing_objects;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api::apply_environment_response::State;
use plasmavmc_proto::api::{ApplyEnvironmentRequest, ApplyEnvironmentResponse};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Key, RunningOperation};
use plasmavmc_types::{Environment, Reason, Role, ShortName, Task};
use tokio::sync::Semaphore;
use tonic::Status;

use super::EnvironmentError;
use super::effects::ApplyEffects;
use super::plan::{ApiAction, RenderedChange, RenderedPlan, plan};
use super::progress::ApplyTracker;
use crate::backend::Backend;
use crate::caller::Identity;
use crate::error::ApiError;

/// The maximum number of environments that one server applies at a time.
const MAX_APPLIES: usize = 32;
/// The same limit for each restricted user.
const MAX_APPLIES_PER_USER: usize = 4;
/// How many calls one of them makes at the same time, and how many scripts it runs.
const MAX_CONCURRENT_CALLS: usize = 8;

pub type ApplyStream = BoxStream<'static, Result<ApplyEnvironmentResponse, Status>>;

pub async fn apply(
    backend: Backend,
    caller: &Identity,
    effects: Arc<dyn ApplyEffects>,
    request: ApplyEnvironmentRequest,
) -> Result<ApplyStream, ApiError> {
    let plan_request = request.plan.unwrap_or_default();
    let plan = plan(&backend, caller.role, &*effects, &plan_request).await?;
    if !request.digest.is_empty() && request.digest != plan.digest {
        return Err(EnvironmentError::PlanChanged.into());
    }
    if let Some(needs) = plan.changes.iter().find(|change| !change.summary.needs.is_empty()) {
        let error = EnvironmentError::OptionRequired {
            what: change_title(needs),
            needs: needs.summary.needs.clone(),
            reason: needs.summary.reason.clone(),
        };
        return Err(error.into());
    }
    let first = ApplyEnvironmentResponse {
        plan: Some(plan.to_api()),
        ..Default::default()
    };
    if plan.changes.is_empty() {
        return Ok(stream::iter([Ok(first)]).boxed());
    }
    let running = begin_operation(&backend, &plan, &caller.name).await?;
    let id = running.id;
    let run = ApplyRun {
        running,
        name: plan.name,
        role: caller.role,
        force: plan_request.force,
        progress: ApplyTracker::new(plan.changes.len()),
        changes: plan.changes,
        effects,
        call_permits: Semaphore::new(MAX_CONCURRENT_CALLS),
        script_permits: Semaphore::new(MAX_CONCURRENT_CALLS),
        backend,
    };
    let first = ApplyEnvironmentResponse {
        operation: id.to_string(),
        ..first
    };
    let output = run.progress.subscribe(first);
    run.backend.engine.clone().spawn(run.execute());
    Ok(output)
}

/// A change in a few words: `vm web`.
fn change_title(change: &RenderedChange) -> String {
    format!("{} {}", change.summary.kind, change.summary.name)
}

/// Stores the operation and the objects that it is about to create, so that none is orphaned if this server dies.
async fn begin_operation(backend: &Backend, plan: &RenderedPlan, who: &str) -> Result<RunningOperation, ApiError> {
    if backend.read_view(|view| view.hosts.get(&backend.host).is_some_and(|host| host.is_witness())) {
        return Err(ApiError::Witness);
    }
    let begins = backend.engine.begin_local_operation(|view, id| {
        check_apply_limits(backend, view)?;
        let is_same = |task: &Task| matches!(task, Task::ApplyEnvironment { environment } if *environment == plan.name);
        let existing = view.environments.get(&plan.name);
        if let Some(other) = view.unfinished_operations().find(|it| is_same(&it.task)) {
            let environment = plan.name.to_string();
            let is_own = existing.is_some_and(|existing| existing.value.applied_by == who);
            let error = match is_own || !backend.scope.is_limited() {
                true => EnvironmentError::InProgress {
                    environment,
                    operation: other.id,
                },
                false => EnvironmentError::InProgressByOther(environment),
            };
            return Err(error.into());
        }
        // Somebody else may have taken the name since the plan was made.
        check_owner(view, &backend.scope, &plan.name)?;
        let task = Task::ApplyEnvironment {
            environment: plan.name.clone(),
        };
        let write = backend.admit_operation(view, id, task, backend.host)?;
        let mut next = match existing {
            Some(existing) => without_missing_objects(view, &existing.value),
            None => Environment {
                name: plan.name.clone(),
                owner: None,
                objects: BTreeSet::new(),
                scripts: BTreeSet::new(),
                applied_at_ms: 0,
                applied_by: String::new(),
            },
        };
        next.owner = backend.scope.label();
        next.objects.extend(plan.creates.iter().cloned());
        (next.applied_at_ms, next.applied_by) = (wall_ms(), who.to_owned());
        Ok(write
            .expect_unchanged(Key::Environment(plan.name.clone()), existing)
            .put(next))
    });
    begins.await
}

fn check_apply_limits(backend: &Backend, view: &ClusterView) -> Result<(), ApiError> {
    let applying = || {
        view.unfinished_operations()
            .filter(|it| matches!(it.task, Task::ApplyEnvironment { .. }) && it.host() == Some(backend.host))
    };
    if applying().count() >= MAX_APPLIES {
        return Err(ApiError::TooManyRequests);
    }
    if backend.scope.is_limited()
        && applying().filter(|it| it.requester == backend.requester).count() >= MAX_APPLIES_PER_USER
    {
        return Err(EnvironmentError::TooManyApplies(MAX_APPLIES_PER_USER).into());
    }
    Ok(())
}

/// The work on one environment.
struct ApplyRun {
    running: RunningOperation,
    name: ShortName,
    role: Role,
    /// Whether VMs whose guests do not power off may be force-stopped.
    force: bool,
    progress: ApplyTracker,
    changes: Vec<RenderedChange>,
    effects: Arc<dyn ApplyEffects>,
    /// Limits concurrent calls.
    call_permits: Semaphore,
    /// The same for scripts in guests, which may take long.
    script_permits: Semaphore,
    backend: Backend,
}

impl ApplyRun {
    async fn execute(self) {
        let work = async {
            self.report_progress();
            self.apply_stages().await;
            self.check_no_failures()?;
            Ok(String::new())
        };
        let ended = self
            .running
            .run(work)
            .await
            .map_err(|error| match error.known_reason() {
                Some(Reason::OperationCancelled) => EnvironmentError::Cancelled(self.name.to_string()).into(),
                Some(Reason::HostLost) => EnvironmentError::HostLost(self.name.to_string()).into(),
                _ => ApiError::Failed(error),
            });
        self.progress.close_streams(ended.map(drop).map_err(Status::from));
    }

    fn report_progress(&self) {
        let step = format!(
            "{} of {} changes finished",
            self.progress.finished_count(),
            self.changes.len()
        );
        self.running.reporter.begin_step(step, 0);
    }

    fn check_no_failures(&self) -> Result<(), ApiError> {
        let failures = self.progress.failures();
        let Some((first, why)) = failures.first() else {
            return Ok(());
        };
        let more = match failures.len() {
            1 => String::new(),
            count => format!(" (and {} more)", count - 1),
        };
        let failed = format!("{}: {why}{more}", change_title(&self.changes[*first]));
        let environment = self.name.to_string();
        Err(EnvironmentError::Incomplete { environment, failed }.into())
    }

    async fn apply_stages(&self) {
        for stage in 0..=2 {
            let has_failed = !self.progress.failures().is_empty();
            let changes = self.changes.iter().enumerate();
            let changes = changes.filter(|(_, change)| change.action.apply_stage() == stage);
            if has_failed {
                let why = "not deleted because other changes failed";
                changes.for_each(|(index, _)| self.progress.set_change_state(index, State::Skipped, why));
                continue;
            }
            let works: Vec<_> = changes
                .map(|(index, change)| self.apply_change(index, change).boxed())
                .collect();
            join_all(works).await;
        }
    }

    async fn apply_change(&self, index: usize, change: &RenderedChange) {
        if let Err(failed) = self.progress.wait_for_prerequisites(&change.after).await {
            let why = format!("{} failed", change_title(&self.changes[failed]));
            self.progress.set_change_state(index, State::Skipped, why);
            return;
        }
        self.progress.set_change_state(index, State::Running, "");
        let outcome = match &change.action {
            ApiAction::RunScript(script) => self.run_script(index, script).await,
            work => self
                .execute_action(index, work)
                .await
                .map_err(scripts::failure_without_output),
        };
        match outcome {
            Ok(text) => self.progress.set_change_state(index, State::Done, text),
            Err((status, output)) => self.progress.mark_failed(index, &status, output),
        }
        self.report_progress();
    }
}
