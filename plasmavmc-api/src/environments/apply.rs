//! Applies a plan, as an operation of this server that goes on without its client.
//!
//! ```text
//!   plan -> {operation, what the environment will have created} -> changes, each after those that it needs
//!        -> deletions, if all have succeeded -> {the end of the operation, what the environment has}
//! ```
//! If this server dies, the operation ends as failed, and applying the environment again does the rest.

mod scripts;
mod steps;

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::join_all;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, stream};
use plasmavmc_core::access::scope::Scope;
use plasmavmc_core::operations;
use plasmavmc_core::operations::environments::what_exists;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api::apply_environment_response::State;
use plasmavmc_proto::api::{ApplyEnvironmentRequest, ApplyEnvironmentResponse};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Key, Running};
use plasmavmc_types::{Environment, EnvironmentObject, OperationId, Role, ShortName, Task};
use tokio::sync::Semaphore;
use tonic::Status;

use super::EnvironmentError;
use super::outside::Outside;
use super::plan::{Change, Plan, Work, plan};
use super::progress::Progress;
use crate::backend::Backend;
use crate::caller::Identity;
use crate::error::ApiError;

/// The most environments that one server works on.
const AT_ONCE: usize = 32;
/// The most of these that one limited user has.
const AT_ONCE_PER_USER: usize = 4;
/// How many calls one of them makes at the same time, and how many scripts it runs.
const CALLS: usize = 8;

pub type Output = BoxStream<'static, Result<ApplyEnvironmentResponse, Status>>;

pub async fn apply(
    backend: Backend,
    caller: &Identity,
    outside: Arc<dyn Outside>,
    request: ApplyEnvironmentRequest,
) -> Result<Output, ApiError> {
    let asked = request.plan.unwrap_or_default();
    let plan = plan(&backend, caller.role, &*outside, &asked).await?;
    if !request.digest.is_empty() && request.digest != plan.digest {
        return Err(EnvironmentError::PlanChanged.into());
    }
    if let Some(needs) = plan.changes.iter().find(|change| !change.shown.needs.is_empty()) {
        let error = EnvironmentError::Needs {
            what: title(needs),
            needs: needs.shown.needs.clone(),
            reason: needs.shown.reason.clone(),
        };
        return Err(error.into());
    }
    let first = ApplyEnvironmentResponse {
        plan: Some(plan.shown()),
        ..Default::default()
    };
    if plan.changes.is_empty() {
        return Ok(stream::iter([Ok(first)]).boxed());
    }
    let permit = backend.watch_permit()?;
    let running = begin(&backend, &plan, &caller.who).await?;
    let id = running.id;
    let run = Run {
        id,
        running,
        name: plan.name,
        role: caller.role,
        force: asked.force,
        progress: Progress::of(plan.changes.len()),
        changes: plan.changes,
        outside,
        room: Semaphore::new(CALLS),
        script_room: Semaphore::new(CALLS),
        backend,
    };
    let first = ApplyEnvironmentResponse {
        operation: id.to_string(),
        ..first
    };
    let output = run.progress.follow(first, permit);
    run.backend.engine.clone().spawn(run.finish());
    Ok(output)
}

/// A change in a few words: `vm web`.
fn title(change: &Change) -> String {
    format!("{} {}", change.shown.kind, change.shown.name)
}

/// Writes down the operation, and what the environment is about to create: if this server dies, nothing of it is forgotten.
async fn begin(backend: &Backend, plan: &Plan, who: &str) -> Result<Running, ApiError> {
    if backend
        .cache
        .read(|view| view.hosts.get(&backend.host).is_some_and(|host| host.is_witness()))
    {
        return Err(ApiError::Witness);
    }
    let begins = backend.engine.begin(|view, id| {
        refuse_too_many(backend, view)?;
        let is_same = |task: &Task| matches!(task, Task::ApplyEnvironment { environment } if *environment == plan.name);
        let mut jobs = view.operations.values().map(|job| &job.value);
        let known = view.environments.get(&plan.name);
        if let Some(other) = jobs.find(|job| is_same(&job.task) && !job.is_ended()) {
            let environment = plan.name.to_string();
            let is_own = known.is_some_and(|known| known.value.applied_by == who);
            let error = match is_own || !backend.scope.is_limited() {
                true => EnvironmentError::UnderWay {
                    environment,
                    operation: other.id,
                },
                false => EnvironmentError::Elsewhere(environment),
            };
            return Err(error.into());
        }
        if known.is_some_and(|known| is_of_others(view, &backend.scope, &known.value)) {
            return Err(EnvironmentError::OfOthers(plan.name.to_string()).into());
        }
        let task = Task::ApplyEnvironment {
            environment: plan.name.clone(),
        };
        let write = backend.admit(view, id, task, backend.host)?;
        let mut next = match known {
            Some(known) => what_exists(view, &known.value),
            None => Environment {
                name: plan.name.clone(),
                objects: BTreeSet::new(),
                scripts: BTreeSet::new(),
                applied_at_ms: 0,
                applied_by: String::new(),
            },
        };
        next.objects.extend(plan.creates.iter().cloned());
        (next.applied_at_ms, next.applied_by) = (wall_ms(), who.to_owned());
        Ok(write.expect_seen(Key::Environment(plan.name.clone()), known).put(next))
    });
    begins.await
}

fn refuse_too_many(backend: &Backend, view: &ClusterView) -> Result<(), ApiError> {
    let applying = || {
        view.unfinished_operations()
            .filter(|it| matches!(it.task, Task::ApplyEnvironment { .. }) && it.host() == Some(backend.host))
    };
    if applying().count() >= AT_ONCE {
        return Err(ApiError::TooManyRequests);
    }
    if backend.scope.is_limited()
        && applying().filter(|it| it.requester == backend.requester).count() >= AT_ONCE_PER_USER
    {
        return Err(EnvironmentError::TooMany(AT_ONCE_PER_USER).into());
    }
    Ok(())
}

/// Whether an environment has VMs, and the caller sees none of them. Applying it would keep its owners waiting.
fn is_of_others(view: &ClusterView, scope: &Scope, known: &Environment) -> bool {
    let objects = what_exists(view, known).objects;
    let mut vms = objects.iter().filter_map(|object| match object {
        EnvironmentObject::Vm { id, .. } => Some(*id),
        _ => None,
    });
    vms.clone().next().is_some() && !vms.any(|vm| scope.sees(view, vm))
}

/// The work on one environment.
struct Run {
    id: OperationId,
    running: Running,
    name: ShortName,
    role: Role,
    /// Whether the plug of VMs may be pulled whose guests do not power off.
    force: bool,
    progress: Progress,
    changes: Vec<Change>,
    outside: Arc<dyn Outside>,
    /// Limits the calls at the same time.
    room: Semaphore,
    /// The same for scripts in guests, which may take long.
    script_room: Semaphore,
    backend: Backend,
}

impl Run {
    async fn finish(self) {
        let work = async {
            self.report();
            self.work().await;
            self.outcome()?;
            Ok(String::new())
        };
        let ended = self
            .running
            .run(work)
            .await
            .map_err(|error| match error.reason.as_str() {
                operations::CANCELLED => EnvironmentError::Cancelled(self.name.to_string()).into(),
                operations::HOST_LOST => EnvironmentError::Lost(self.name.to_string()).into(),
                _ => ApiError::Failed(error),
            });
        self.progress.end(ended.map(drop).map_err(Status::from));
    }

    fn report(&self) {
        let step = format!("{} of {} changes finished", self.progress.ended(), self.changes.len());
        self.running.reporter.step(step, 0);
    }

    fn outcome(&self) -> Result<(), ApiError> {
        let failures = self.progress.failures();
        let Some((first, why)) = failures.first() else {
            return Ok(());
        };
        let more = match failures.len() {
            1 => String::new(),
            count => format!(" (and {} more)", count - 1),
        };
        let failed = format!("{}: {why}{more}", title(&self.changes[*first]));
        let environment = self.name.to_string();
        Err(EnvironmentError::NotComplete { environment, failed }.into())
    }

    async fn work(&self) {
        for stage in 0..=2 {
            let has_failed = !self.progress.failures().is_empty();
            let changes = self.changes.iter().enumerate();
            let changes = changes.filter(|(_, change)| change.work.stage() == stage);
            if has_failed {
                let why = "not deleted because other changes failed";
                changes.for_each(|(at, _)| self.progress.tell(at, State::Skipped, why));
                continue;
            }
            let works: Vec<_> = changes.map(|(at, change)| self.change(at, change).boxed()).collect();
            join_all(works).await;
        }
    }

    async fn change(&self, at: usize, change: &Change) {
        if let Err(failed) = self.progress.ready(&change.after).await {
            let why = format!("{} failed", title(&self.changes[failed]));
            self.progress.tell(at, State::Skipped, why);
            return;
        }
        self.progress.tell(at, State::Running, "");
        let outcome = match &change.work {
            Work::Run(script) => self.script(at, script).await,
            work => self.carry_out(at, work).await.map_err(|status| (status, String::new())),
        };
        match outcome {
            Ok(text) => self.progress.tell(at, State::Done, text),
            Err((status, output)) => self.progress.fail(at, &status, output),
        }
        self.report();
    }
}
