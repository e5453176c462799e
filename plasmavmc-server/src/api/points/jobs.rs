//! The life of the jobs about disks and repositories.
//!
//! ```text
//!   any server, or a plan --> pending --its host--> running --> done, failed, cancelled
//! ```
//! A job is cancelled by dropping its work, so every step may be its last, as when the server dies.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use plasmavmc_core::backups;
use plasmavmc_core::code::Code;
use plasmavmc_core::points::{self, AtHome};
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api;
use plasmavmc_types::{
    BackupFailure, DiskWork, HostId, Job, OperationId, OperationKind, OperationState, Progress, RepositoryWork, Role,
    Task, VmId,
};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};
use uuid::Uuid;

use super::{backups as backup, disks_of, refused, restore, snapshots, targets};
use crate::api::caller::Caller;
use crate::api::requests::Asked;
use crate::api::vms::act::{Order, act};
use crate::api::{ApiError, Backend, Member, show};
use crate::clock::{utc_offset_s, wall_ms};
use crate::store::{Entry, Key, Transaction};
use crate::task;

/// How often progress is written down, and plans are looked at.
const TICK: Duration = Duration::from_secs(1);
/// For a forced stop, or the beginning of a start.
const ORDER_WITHIN: Duration = Duration::from_secs(120);

/// The jobs that this process runs.
#[derive(Debug, Clone, Default)]
pub struct OpenJobs(Arc<Mutex<BTreeSet<OperationId>>>);

/// A job of this process, until it is dropped.
#[derive(Debug)]
pub struct Running {
    pub place: Arc<Member>,
    pub id: OperationId,
    report: watch::Sender<(String, Progress)>,
    is_irrevocable: AtomicBool,
}

pub fn new_id() -> OperationId {
    OperationId::from_uuid(Uuid::new_v4())
}

/// Stores a job for a host. For a VM that exists, that is its own host.
pub fn store(view: &ClusterView, id: OperationId, task: Task, host: HostId) -> Result<Transaction, ApiError> {
    let mut write = Transaction::new();
    let host = match &task {
        Task::Disks {
            vm,
            work: DiskWork::Recreate { .. } | DiskWork::Open { .. } | DiskWork::Import,
            name,
        } => {
            if let Some((other, _)) = points::jobs_of(view, *vm).next() {
                let message = format!("VM {name} is being created already, by operation {}", other.id);
                return Err(refused(Code::Aborted, "OPERATION_IN_PROGRESS", message));
            }
            host
        }
        Task::Disks { vm, work, .. } => {
            let home = AtHome::of(view, *vm)?;
            home.admit(work)?;
            // It changes nothing, but of two jobs that begin at the same time only one is admitted.
            write = home.edit(|_| ());
            home.host
        }
        _ => host,
    };
    let session = view.hosts.get(&host).and_then(|host| host.session.as_ref());
    let session = session.filter(|session| session.value.is_open()).ok_or_else(|| {
        let message = format!("host {}, which has to do this, is not in contact", view.host_name(host));
        refused(Code::FailedPrecondition, "HOST_AWAY", message)
    })?;
    let now_ms = wall_ms();
    Ok(write.create(Job {
        id,
        task,
        state: OperationState::Pending,
        step: String::new(),
        progress: Progress::default(),
        created_at_ms: now_ms,
        updated_at_ms: now_ms,
        cancel_requested: false,
        host,
        epoch: session.value.epoch,
    }))
}

/// Begins the job that `choose` names, unless this request has begun one before.
pub async fn begin(
    backend: &Backend,
    asked: &Asked,
    choose: impl Fn(&ClusterView) -> Result<(Task, HostId), ApiError> + Send + Sync,
) -> Result<api::Operation, ApiError> {
    let id = new_id();
    let begun = backend.store.change::<_, ApiError>(|view, _| {
        if let Some(first) = asked.operation(view, &backend.scope)? {
            return Ok((None, first));
        }
        let (task, host) = choose(view)?;
        let vm = if let Task::Disks { vm, .. } = &task {
            Some(*vm)
        } else {
            None
        };
        let is_snapshot = matches!(
            &task,
            Task::Disks {
                work: DiskWork::Snapshot { .. },
                ..
            }
        );
        let mut write = store(view, id, task, host)?;
        if let Some(vm) = vm.filter(|_| is_snapshot) {
            write = backend.scope.charged_snapshot(view, vm, write)?;
        }
        let write = vm.into_iter().fold(write, |write, vm| asked.note(write, vm, Some(id)));
        Ok((Some(write), id))
    });
    shown(backend, begun.await?)
}

/// The same for a VM that the caller names.
pub async fn begin_for(
    backend: &Backend,
    (asked, vm): (&Asked, &str),
    work: impl Fn(&ClusterView) -> Result<DiskWork, ApiError> + Send + Sync,
) -> Result<api::Operation, ApiError> {
    begin(backend, asked, |view| {
        Ok((task_of(view, backend.find_vm(view, vm)?, work(view)?)?, backend.host))
    })
    .await
}

pub fn task_of(view: &ClusterView, vm: VmId, work: DiskWork) -> Result<Task, ApiError> {
    let name = AtHome::of(view, vm)?.record.value.spec().name.clone();
    Ok(Task::Disks { vm, name, work })
}

pub fn shown(backend: &Backend, id: OperationId) -> Result<api::Operation, ApiError> {
    let shown = backend
        .cache
        .read(|view| Some(show::job(view, &view.jobs.get(&id)?.value)));
    shown.ok_or_else(|| ApiError::OperationNotFound(id.to_string()))
}

/// Stops, starts or deletes a VM, and waits only for a stop. For `job`, see [`points::note_order`].
pub async fn order(backend: &Backend, vm: VmId, kind: OperationKind, job: Option<OperationId>) -> Result<(), ApiError> {
    let waits = matches!(kind, OperationKind::Stop { .. });
    let order = Order {
        force_delete: true,
        job,
        ..Order::new(vm.to_string(), kind, waits, 0)
    };
    order_as_admin(backend, order).await
}

pub async fn order_as_admin(backend: &Backend, order: Order) -> Result<(), ApiError> {
    let caller = Caller {
        deadline: Instant::now() + ORDER_WITHIN,
        role: Role::Admin,
    };
    act(backend, order, Asked::new("", "", &())?, caller).await.map(drop)
}

/// Runs until the server stops.
pub async fn keep_working(place: Arc<Member>) {
    let (backend, mut ticks) = (&place.backend, interval(TICK));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let plans = async {
        loop {
            ticks.tick().await;
            for (vm, job) in backend.cache.read(|view| points::left_off(view, backend.host)) {
                if let Err(error) = restore::start_again(backend, vm, job).await {
                    tracing::debug!(%vm, %error, "it is not started again yet");
                }
            }
            // What is not deleted in time becomes a problem in the status.
            let expire = |view: &ClusterView| points::expire_replaced(view, backend.host, wall_ms());
            if backend.cache.read(expire).is_some()
                && let Err(error) = backend.change(|view| Ok(expire(view))).await
            {
                tracing::debug!(%error, "replaced disks are kept a little longer");
            }
            // Whatever keeps backups from beginning shows when they are overdue.
            if let Err(error) = follow_plans(backend).await {
                tracing::debug!(%error, "a planned job has not begun");
            }
            for vm in backend
                .cache
                .read(|view| backups::expired_vms(view, backend.host, wall_ms()))
            {
                if let Err(error) = order(backend, vm, OperationKind::Delete, None).await {
                    tracing::debug!(%vm, %error, "a temporary VM is not deleted yet");
                }
            }
        }
    };
    let takes_up = async {
        let is_ours = |task: &Task| matches!(task, Task::Disks { .. } | Task::Repository { .. });
        let take = |view: &ClusterView| {
            let open = view.jobs.values().map(|job| &job.value).filter(|job| !job.is_ended());
            let mut own = open.filter(|job| job.host == backend.host && is_ours(&job.task));
            own.find_map(|job| Some((Running::enter(&place, job.id)?, job.task.clone())))
        };
        while let Ok((running, task)) = backend.wait_for(take).await {
            let work = async move { drop(running.run(carry_out(&running, &task)).await) };
            task::spawn(backend.stop.clone().run_until_cancelled_owned(work));
        }
    };
    tokio::select! {
        () = plans => {}
        () = takes_up => {}
    }
}

async fn follow_plans(backend: &Backend) -> Result<(), ApiError> {
    let due = |view: &ClusterView| backups::due(view, backend.host, wall_ms(), |zone| utc_offset_s(zone).unwrap_or(0));
    let is_due = backend.cache.read(|view| due(view).is_some());
    let decide = |view: &ClusterView| {
        let Some(task) = due(view) else { return Ok(None) };
        let write = store(view, new_id(), task.clone(), backend.host)?;
        Ok(Some(match &task {
            Task::Repository { target, work } => targets::edit(view, target, write, |it| match work {
                RepositoryWork::Prune => it.pruned_at_ms = wall_ms(),
                _ => it.checked_at_ms = Some(wall_ms()),
            }),
            _ => write,
        }))
    };
    if is_due { backend.change(decide).await } else { Ok(()) }
}

/// Returns what the job has achieved, for people.
async fn carry_out(job: &Running, task: &Task) -> Result<String, ApiError> {
    match task {
        Task::Disks { vm, name, work } => match work {
            DiskWork::Snapshot { snapshot, description } => snapshots::take(job, *vm, snapshot, description).await,
            DiskWork::Revert { snapshot } => snapshots::revert(job, *vm, snapshot).await,
            DiskWork::Backup { target, plan } => backup::write(job, *vm, target, plan.as_ref()).await,
            DiskWork::Restore { target, backup } => restore::in_place(job, *vm, target, backup).await,
            DiskWork::Recreate {
                target,
                backup,
                start,
                succeeds,
            } => restore::anew(job, (*vm, name), (target, backup), *start, *succeeds).await,
            DiskWork::Open { target, backup } => restore::temporary(job, (*vm, name), (target, backup)).await,
            DiskWork::Test { target } => restore::test(job, *vm, target).await,
            // These are entered before they are stored.
            DiskWork::Export | DiskWork::Import => Err(lost()),
        },
        Task::Repository { target, work } => targets::maintain(job, target, *work).await,
        _ => Err(lost()),
    }
}

fn lost() -> ApiError {
    let why = "its server stopped during it, or lost contact: ask for it again";
    refused(Code::Aborted, "HOST_LOST", why.to_owned())
}

fn cancelled() -> ApiError {
    refused(Code::Aborted, "OPERATION_CANCELLED", "it was cancelled".to_owned())
}

/// Adds what has to be remembered when a job has failed.
fn note_failure(view: &ClusterView, task: &Task, text: &str, is_damage: bool) -> Transaction {
    let failure = Some(BackupFailure {
        at_ms: wall_ms(),
        text: text.to_owned(),
    });
    let noted = match task {
        Task::Disks {
            vm,
            work: DiskWork::Backup { target, .. },
            ..
        } => points::edit(view, *vm, |points| {
            points.backups.entry(target.clone()).or_default().failure = failure
        }),
        Task::Disks {
            vm,
            work: DiskWork::Test { target },
            ..
        } => points::edit(view, *vm, |points| {
            points.backups.entry(target.clone()).or_default().test_failure = failure
        }),
        Task::Repository { target, work } => Some(targets::edit(view, target, Transaction::new(), |it| {
            targets::note_failure(it, *work, is_damage, text);
        })),
        _ => None,
    };
    noted.unwrap_or_default()
}

impl Running {
    /// `None`: it runs already.
    pub fn enter(place: &Arc<Member>, id: OperationId) -> Option<Self> {
        let is_new = place.jobs.0.lock().insert(id);
        is_new.then(|| Self {
            place: Arc::clone(place),
            id,
            report: watch::Sender::default(),
            is_irrevocable: AtomicBool::new(false),
        })
    }

    pub fn backend(&self) -> &Backend {
        &self.place.backend
    }

    pub fn step(&self, step: impl Into<String>, total_bytes: u64) {
        let done_bytes = 0;
        self.report.send_replace((
            step.into(),
            Progress {
                done_bytes,
                total_bytes,
            },
        ));
    }

    /// From now on, a cancellation does not drop the work. It still refuses a commit.
    pub fn finish_anyway(&self) {
        self.is_irrevocable.store(true, Ordering::Relaxed);
    }

    pub fn advance(&self, bytes: usize) {
        self.report
            .send_modify(|(_, progress)| progress.done_bytes += bytes as u64);
    }

    /// Commits what `decide` says, unless the job has ended. So a host that was given up changes nothing later.
    pub async fn commit(
        &self,
        decide: impl Fn(&ClusterView) -> Result<Transaction, ApiError> + Send + Sync,
    ) -> Result<(), ApiError> {
        commit_for(self.backend(), self.id, decide).await
    }

    /// Changes the job, if it is still open and `change` says so.
    async fn note(
        &self,
        change: impl Fn(&ClusterView, &mut Job) -> Option<Transaction> + Send + Sync,
    ) -> Result<(), ApiError> {
        let decide = |view: &ClusterView| {
            let Some(stored) = view.jobs.get(&self.id).filter(|job| !job.value.is_ended()) else {
                return Ok(None);
            };
            let mut job = stored.value.clone();
            job.updated_at_ms = wall_ms();
            let write = change(view, &mut job);
            Ok(write.map(|write| write.expect(Key::Job(self.id), stored.revision).put(Entry::from(job))))
        };
        self.backend().change(decide).await
    }

    /// Does the work of a pending job, and ends the job as the work ends.
    pub async fn run(&self, work: impl Future<Output = Result<String, ApiError>>) -> Result<(), ApiError> {
        let outcome = tokio::select! {
            outcome = async { self.take_up().await?; work.await } => Some(outcome),
            () = self.follow() => None,
        };
        let (state, step) = match &outcome {
            Some(Ok(step)) => (OperationState::Done, step.clone()),
            Some(Err(error)) => (OperationState::Failed(error.of_operation()), String::new()),
            None => (OperationState::Cancelled, String::new()),
        };
        let end = |view: &ClusterView, job: &mut Job| {
            (job.state, job.step) = (state.clone(), step.clone());
            Some(match &state {
                OperationState::Failed(error) if error.reason != "HOST_LOST" => {
                    note_failure(view, &job.task, &error.message, error.reason == "REPOSITORY_DAMAGED")
                }
                OperationState::Cancelled => note_failure(view, &job.task, "it was cancelled", false),
                _ => Transaction::new(),
            })
        };
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Until the store answers again. By then the controller may have ended the job.
        while self.note(end).await.is_err() {
            ticks.tick().await;
        }
        if let OperationState::Failed(error) = &state {
            tracing::warn!(job = %self.id, "it has failed: {}", error.message);
        }
        disks_of(&self.place)?.sweep().await;
        outcome.unwrap_or_else(|| Err(cancelled())).map(drop)
    }

    /// Fails if an earlier process has begun the job.
    async fn take_up(&self) -> Result<(), ApiError> {
        let decide = |view: &ClusterView| {
            let stored = view
                .jobs
                .get(&self.id)
                .filter(|job| job.value.state == OperationState::Pending);
            let stored = stored.ok_or_else(lost)?;
            let job = Job {
                state: OperationState::Running,
                ..stored.value.clone()
            };
            Ok(Some(
                Transaction::new().expect(Key::Job(self.id), stored.revision).put(job),
            ))
        };
        self.backend().change(decide).await
    }

    /// Writes down the progress. Returns when the job is cancelled, or the controller has ended it.
    async fn follow(&self) {
        let (mut ticks, mut report) = (interval(TICK), self.report.subscribe());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let notes = async {
            while report.changed().await.is_ok() {
                let (step, progress) = report.borrow_and_update().clone();
                let change = |_: &ClusterView, job: &mut Job| {
                    (job.step, job.progress) = (step.clone(), progress);
                    Some(Transaction::new())
                };
                // The next one replaces it.
                let _ = self.note(change).await;
                ticks.reset();
                ticks.tick().await;
            }
        };
        let is_over =
            |job: &Job| job.cancel_requested && !self.is_irrevocable.load(Ordering::Relaxed) || job.is_ended();
        let over = self.backend().wait_for(|view| {
            view.jobs
                .get(&self.id)
                .is_none_or(|job| is_over(&job.value))
                .then_some(())
        });
        tokio::select! {
            () = notes => {}
            over = over => if over.is_err() {
                // The server stops, and its next process ends the job.
                std::future::pending().await
            },
        }
    }
}

/// See [`Running::commit`].
pub async fn commit_for(
    backend: &Backend,
    job: OperationId,
    decide: impl Fn(&ClusterView) -> Result<Transaction, ApiError> + Send + Sync,
) -> Result<(), ApiError> {
    let guarded = |view: &ClusterView| {
        let open = view
            .jobs
            .get(&job)
            .filter(|job| !job.value.is_ended())
            .ok_or_else(lost)?;
        match open.value.cancel_requested {
            true => Err(cancelled()),
            false => Ok(Some(decide(view)?.expect(Key::Job(job), open.revision))),
        }
    };
    backend.change(guarded).await
}

impl Drop for Running {
    fn drop(&mut self) {
        self.place.jobs.0.lock().remove(&self.id);
    }
}
