//! Applies a plan, as a job of this server that goes on without its client.
//!
//! ```text
//!   plan -> {job, what the environment will have created} -> changes, each after those that it needs
//!        -> deletions, if all have succeeded -> {the end of the job, what the environment has}
//! ```
//! If this server dies, the job ends as failed, and applying the environment again does the rest.

mod scripts;
mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use plasmavmc_core::code::Code;
use plasmavmc_core::scope::Scope;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api::apply_environment_response::State;
use plasmavmc_proto::api::{ApplyEnvironmentRequest, ApplyEnvironmentResponse};
use plasmavmc_types::{
    Environment, EnvironmentObject, Job, OperationError, OperationId, OperationState, Role, ShortName, Task, VmId,
};
use tokio::sync::Semaphore;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::task::TaskTracker;
use tonic::Status;
use uuid::Uuid;

use super::EnvironmentError;
use super::outside::Outside;
use super::plan::{Change, Plan, Work, plan};
use super::progress::{Progress, error_of};
use crate::api::backend::Backend;
use crate::api::caller::Identity;
use crate::api::error::ApiError;
use crate::clock::wall_ms;
use crate::host_agent::images::PullError;
use crate::store::{Key, Transaction};
use crate::task;

/// The most environments that one server works on.
const AT_ONCE: usize = 32;
/// The most of these that one limited user has.
const AT_ONCE_PER_USER: usize = 4;
/// How many calls one of them makes at the same time, and how many scripts it runs.
const CALLS: usize = 8;
/// How often the progress is written down, and how often to look whether the work is cancelled.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often to look for jobs that nobody runs.
const TIDY_EVERY: Duration = Duration::from_secs(5);

pub type Output = BoxStream<'static, Result<ApplyEnvironmentResponse, Status>>;

/// The environments that this server works on. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Applying {
    running: Arc<Mutex<BTreeMap<OperationId, Scope>>>,
    tasks: TaskTracker,
}

/// The right to work on an environment, returned when it is dropped.
struct Turn {
    id: OperationId,
    running: Arc<Mutex<BTreeMap<OperationId, Scope>>>,
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.running.lock().remove(&self.id);
    }
}

impl Applying {
    fn take(&self, id: OperationId, scope: &Scope) -> Result<Turn, ApiError> {
        let mut running = self.running.lock();
        if running.len() >= AT_ONCE {
            return Err(ApiError::TooManyRequests);
        }
        if scope.is_limited() && running.values().filter(|other| *other == scope).count() >= AT_ONCE_PER_USER {
            return Err(EnvironmentError::TooMany(AT_ONCE_PER_USER).into());
        }
        running.insert(id, scope.clone());
        let running = Arc::clone(&self.running);
        Ok(Turn { id, running })
    }

    /// Waits for everything that runs. It ends with the streams of the API.
    pub async fn ended(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }
}

/// Starts to end the jobs of this host that nobody runs: an earlier process of this server began them, or their end
/// could not be written.
pub fn keep_tidy(backend: &Backend) {
    let tasks = backend.applying.tasks.clone();
    let backend = backend.clone();
    tasks.spawn(task::boxed(async move {
        let why = "its server stopped during it, or lost contact at its end: apply it again, and it goes on";
        let state = OperationState::Failed(Code::Aborted.error("HOST_LOST", why));
        let mut every = interval(TIDY_EVERY);
        every.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = backend.stop.cancelled() => return,
                _ = every.tick() => {}
            }
            for (id, name) in left(&backend) {
                if let Err(error) = finish(&backend, id, &name, &state).await {
                    tracing::debug!(%error, "the end of the work on an environment is not written down");
                }
            }
        }
    }));
}

fn left(backend: &Backend) -> Vec<(OperationId, ShortName)> {
    backend.cache.read(|view| {
        let running = backend.applying.running.lock();
        let own = view.jobs.values().map(|job| &job.value);
        let own = own.filter(|job| job.host == backend.host && !job.is_ended() && !running.contains_key(&job.id));
        let left = own.filter_map(|job| match &job.task {
            Task::ApplyEnvironment { environment } => Some((job.id, environment.clone())),
            _ => None,
        });
        left.collect()
    })
}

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
    let id = OperationId::from_uuid(Uuid::new_v4());
    let turn = backend.applying.take(id, &backend.scope)?;
    begin(&backend, &plan, &caller.who, id).await?;
    let run = Run {
        id,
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
    let tasks = run.backend.applying.tasks.clone();
    tasks.spawn(task::boxed(async move {
        let _turn = turn;
        run.finish().await;
    }));
    Ok(output)
}

/// A change in a few words: `vm web`.
fn title(change: &Change) -> String {
    format!("{} {}", change.shown.kind, change.shown.name)
}

/// Writes down the job, and what the environment is about to create: if this server dies, nothing of it is forgotten.
async fn begin(backend: &Backend, plan: &Plan, who: &str, id: OperationId) -> Result<(), ApiError> {
    let begins = backend.change(|view| {
        let is_same = |task: &Task| matches!(task, Task::ApplyEnvironment { environment } if *environment == plan.name);
        let mut jobs = view.jobs.values().map(|job| &job.value);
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
        let host = view.hosts.get(&backend.host);
        if host.is_some_and(|host| host.is_witness()) {
            return Err(ApiError::Witness);
        }
        let session = host.and_then(|host| host.session.as_ref());
        let session = session.filter(|session| session.value.is_open());
        let session = &session.ok_or(PullError::NoSession)?.value;
        let now_ms = wall_ms();
        let job = Job {
            id,
            task: Task::ApplyEnvironment {
                environment: plan.name.clone(),
            },
            state: OperationState::Running,
            step: String::new(),
            progress: Default::default(),
            created_at_ms: now_ms,
            updated_at_ms: now_ms,
            cancel_requested: false,
            host: backend.host,
            epoch: session.epoch,
        };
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
        (next.applied_at_ms, next.applied_by) = (now_ms, who.to_owned());
        let write = Transaction::new().create(job);
        Ok(Some(
            write.expect_seen(Key::Environment(plan.name.clone()), known).put(next),
        ))
    });
    begins.await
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

/// The record without objects that are gone, or that could not be created.
fn what_exists(view: &ClusterView, known: &Environment) -> Environment {
    let has_vm = |id: &VmId| {
        let record = view.vms.get(id).and_then(|vm| vm.record.as_ref());
        record.is_some_and(|record| !record.value.is_deleted())
    };
    let mut next = known.clone();
    next.objects.retain(|object| match object {
        EnvironmentObject::Vm { id, .. } => has_vm(id),
        EnvironmentObject::Network(name) => view.networks.contains_key(name),
        EnvironmentObject::Image(name) => view.images.contains_key(name),
    });
    next.scripts.retain(|done| has_vm(&done.vm));
    next
}

/// Ends the job, if it has not ended, together with the record of the environment.
async fn finish(backend: &Backend, id: OperationId, name: &ShortName, state: &OperationState) -> Result<(), ApiError> {
    let finishes = backend.change(|view| {
        let Some(job) = view.jobs.get(&id).filter(|job| !job.value.is_ended()) else {
            return Ok(None);
        };
        let ended = Job {
            state: state.clone(),
            step: String::new(),
            updated_at_ms: wall_ms(),
            ..job.value.clone()
        };
        let write = Transaction::new().expect(Key::Job(id), job.revision).put(ended);
        let Some(known) = view.environments.get(name) else {
            return Ok(Some(write));
        };
        let next = what_exists(view, &known.value);
        let key = Key::Environment(name.clone());
        let write = write.expect(key.clone(), known.revision);
        Ok(Some(match next.objects.is_empty() && next.scripts.is_empty() {
            true => write.delete(key),
            false => write.put(next),
        }))
    });
    finishes.await
}

/// The work on one environment.
struct Run {
    id: OperationId,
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
        let ended = tokio::select! {
            () = self.work() => self.outcome(),
            error = self.ended_by_others() => Err(error),
        };
        let ended = ended.map_err(Status::from);
        let state = match &ended {
            Ok(()) => OperationState::Done,
            Err(status) => {
                let error = error_of(status);
                match error.reason.as_str() {
                    "OPERATION_CANCELLED" => OperationState::Cancelled,
                    _ => OperationState::Failed(OperationError {
                        code: error.code,
                        reason: error.reason,
                        message: error.message,
                    }),
                }
            }
        };
        if let Err(error) = finish(&self.backend, self.id, &self.name, &state).await {
            // The next look for jobs that nobody runs ends it.
            tracing::debug!(%error, "the end of the work on an environment is not written down");
        }
        self.progress.end(ended);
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
                let why = "nothing is deleted, because other changes have failed";
                changes.for_each(|(at, _)| self.progress.tell(at, State::Skipped, why));
                continue;
            }
            let works: Vec<_> = changes.map(|(at, change)| self.change(at, change).boxed()).collect();
            join_all(works).await;
        }
    }

    async fn change(&self, at: usize, change: &Change) {
        if let Err(failed) = self.progress.ready(&change.after).await {
            let why = format!("{} has failed", title(&self.changes[failed]));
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
    }

    /// Writes down how far the work is, until somebody ends it.
    async fn ended_by_others(&self) -> ApiError {
        let mut every = interval(LOOK_EVERY);
        every.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.backend.stop.cancelled() => return EnvironmentError::Stopped(self.name.to_string()).into(),
                _ = every.tick() => {}
            }
            let job = self
                .backend
                .cache
                .read(|view| Some(view.jobs.get(&self.id)?.value.clone()));
            let name = self.name.to_string();
            let step = format!("{} of {} changes have ended", self.progress.ended(), self.changes.len());
            match job {
                Some(job) if job.cancel_requested => return EnvironmentError::Cancelled(name).into(),
                Some(job) if !job.is_ended() && job.step == step => {}
                Some(job) if !job.is_ended() => self.note(step).await,
                // The controller ends it if this host loses its session.
                _ => return EnvironmentError::Lost(name).into(),
            }
        }
    }

    async fn note(&self, step: String) {
        let notes = self.backend.change(|view| {
            let job = view.jobs.get(&self.id).filter(|job| !job.value.is_ended());
            Ok(job.map(|job| {
                let next = Job {
                    step: step.clone(),
                    updated_at_ms: wall_ms(),
                    ..job.value.clone()
                };
                Transaction::new().expect(Key::Job(self.id), job.revision).put(next)
            }))
        });
        if let Err(error) = notes.await {
            tracing::debug!(%error, "the progress of an environment is not written down");
        }
    }
}
