//! The engine that runs the operations of one host: it claims them, stores their progress, cancels them and ends them.
//! [`plasmavmc_core::operations`] decides.
//!
//! Work is cancelled by dropping its future, so any await may be its last, just as when the server dies.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use plasmavmc_core::operations;
use plasmavmc_core::operations::{OperationResult, TakeoverAction};
use plasmavmc_core::transaction::Transaction;
use plasmavmc_core::view::{ClusterView, HeartbeatAges, Stored};
use plasmavmc_types::{HostId, Operation, OperationError, OperationId, OperationState, Progress, Reason};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use uuid::Uuid;

use crate::change::{Store, StoreError};
use crate::clock::wall_ms;
use crate::{WriteError, failpoint, task};

/// The interval between progress writes, and between retries while the store is unavailable.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// A host opens its session a moment after the cluster was founded, and people paste several commands at once.
const SESSION_TIMEOUT: Duration = Duration::from_secs(10);

pub fn new_operation_id() -> OperationId {
    OperationId::from_uuid(Uuid::new_v4())
}

/// Clones share everything.
#[derive(Debug, Clone)]
pub struct OperationEngine {
    store: Store,
    host: HostId,
    /// The operations that this process works on.
    running: Arc<Mutex<BTreeSet<OperationId>>>,
    /// Held while an operation is stored, so that the limits and the search for duplicates see the previous one.
    admission: Arc<tokio::sync::Mutex<()>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl OperationEngine {
    pub fn new(store: &Store, host: HostId, stop: CancellationToken) -> Self {
        Self {
            store: store.with_failpoint(failpoint::ENGINE),
            host,
            running: Arc::default(),
            admission: Arc::default(),
            tasks: TaskTracker::new(),
            stop,
        }
    }

    /// Takes over the operations that this host is responsible for, until the server stops. `work` executes one.
    pub fn run_operations(
        &self,
        work: impl Fn(RunningOperation, Operation) -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) {
        let engine = self.clone();
        self.spawn(async move {
            let next = |view: &ClusterView| {
                view.unfinished_operations().find_map(|operation| {
                    let takeover = operations::takeover_action(view, operation, engine.host)?;
                    Some((takeover, engine.reserve_operation(operation.id)?, operation.clone()))
                })
            };
            while let Ok((takeover, running, operation)) = engine.store.wait_for(next).await {
                match takeover {
                    TakeoverAction::Run => engine.spawn(work(running, operation)),
                    TakeoverAction::Fail => {
                        engine.spawn(async move { running.finish(&Err(operations::host_lost_error())).await })
                    }
                }
            }
        });
    }

    /// Stores an operation that the engine of some host will take over. `admit` gets the id for it, and may return another
    /// one if the request has been carried out before.
    pub async fn submit<E: From<StoreError> + Send>(
        &self,
        mut admit: impl FnMut(&ClusterView, &HeartbeatAges, OperationId) -> Result<(Option<Transaction>, OperationId), E>
        + Send,
    ) -> Result<OperationId, E> {
        let id = new_operation_id();
        // Without a quorum, callers fail here at the same time, and not one after the other.
        self.store.catch_up().await?;
        let _admission = self.admission.lock().await;
        self.store
            .change(|view, heartbeat_ages| admit(view, heartbeat_ages, id))
            .await
    }

    /// Stores an operation that the caller runs on this host, because it needs what only the caller has: a stream, an
    /// uploaded file, or a plan.
    pub async fn begin_local_operation<E: From<StoreError> + Send>(
        &self,
        mut admit: impl FnMut(&ClusterView, OperationId) -> Result<Transaction, E> + Send,
    ) -> Result<RunningOperation, E> {
        // Admission refuses the operation if there is still no session.
        let _ = timeout(
            SESSION_TIMEOUT,
            self.store.wait_for(|view| view.open_session_epoch(self.host)),
        )
        .await;
        let running = self.reserve_operation(new_operation_id()).expect("a random id is new");
        self.submit::<E>(|view, _, _| Ok((Some(admit(view, running.id)?), running.id)))
            .await?;
        Ok(running)
    }

    fn reserve_operation(&self, id: OperationId) -> Option<RunningOperation> {
        let is_new = self.running.lock().insert(id);
        is_new.then(|| RunningOperation {
            id,
            engine: self.clone(),
            reporter: ProgressReporter::default(),
            is_irrevocable: AtomicBool::new(false),
        })
    }

    /// Runs a task until the server stops. The next process takes over the operations that it leaves open.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.tasks
            .spawn(self.stop.clone().run_until_cancelled_owned(task::boxed(work)));
    }

    /// Waits for all tasks, after the server was told to stop.
    pub async fn wait_for_tasks(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }
}

/// Reports the step and the progress of an operation, from any thread.
#[derive(Debug, Clone, Default)]
pub struct ProgressReporter(watch::Sender<(String, Progress)>);

impl ProgressReporter {
    /// Begins a step. `total_bytes` is 0 if it is not known.
    pub fn begin_step(&self, step: impl Into<String>, total_bytes: u64) {
        self.0.send_replace((
            step.into(),
            Progress {
                done_bytes: 0,
                total_bytes,
            },
        ));
    }

    pub fn add_done_bytes(&self, bytes: usize) {
        self.0.send_modify(|(_, progress)| progress.done_bytes += bytes as u64);
    }

    pub fn set_progress(&self, progress: Progress) {
        self.0.send_modify(|report| report.1 = progress);
    }
}

/// An operation that this process works on, until it is dropped.
#[derive(Debug)]
pub struct RunningOperation {
    pub id: OperationId,
    pub reporter: ProgressReporter,
    engine: OperationEngine,
    is_irrevocable: AtomicBool,
}

impl RunningOperation {
    /// Claims the operation, does its work, and ends the operation as the work ends.
    pub async fn run(&self, work: impl Future<Output = OperationResult> + Send) -> OperationResult {
        self.claim_and_run(task::boxed(work)).await
    }

    async fn claim_and_run(&self, work: BoxFuture<'_, OperationResult>) -> OperationResult {
        self.commit_with_retries(&|view| operations::claim(view, self.id, self.engine.host, wall_ms()))
            .await;
        let panicked =
            |_| Err(Reason::Internal.error("the operation crashed: please report this, with the server's log"));
        let outcome = tokio::select! {
            biased;
            error = self.wait_for_interruption() => Err(error),
            outcome = AssertUnwindSafe(work).catch_unwind() => outcome.unwrap_or_else(panicked),
            never = self.store_progress() => match never {},
        };
        self.finish(&outcome).await;
        let stored = self
            .engine
            .store
            .cache
            .read(|view| operations::operation_result(&view.operations.get(&self.id)?.value));
        let outcome = stored.unwrap_or(outcome);
        if let Err(error) = &outcome {
            tracing::warn!(operation = %self.id, "{error}");
        }
        outcome
    }

    /// From now on, a cancellation or the deadline does not drop the work. They still refuse a [`Self::commit`].
    pub fn make_irrevocable(&self) {
        self.is_irrevocable.store(true, Ordering::Relaxed);
    }

    /// Commits on behalf of the operation, unless it was cancelled or this host has lost it.
    pub async fn commit<E: From<StoreError> + From<OperationError> + Send>(
        &self,
        decide: impl Fn(&ClusterView) -> Result<Transaction, E> + Send + Sync,
    ) -> Result<(), E> {
        let guarded = |view: &ClusterView, _: &HeartbeatAges| {
            let guard = operations::commit_precondition(view, self.id, self.engine.host, wall_ms())?;
            Ok((Some(decide(view)?.merge(guard)), ()))
        };
        self.engine.store.change(guarded).await
    }

    /// Commits the result of the work and the end of the operation in one transaction.
    pub async fn commit_and_finish<E: From<StoreError> + From<OperationError> + Send>(
        &self,
        text: String,
        decide: impl Fn(&ClusterView) -> Result<Transaction, E> + Send + Sync,
    ) -> Result<String, E> {
        let outcome = Ok(text.clone());
        self.commit::<E>(|view| {
            Ok(decide(view)?.merge(operations::finish_operation(
                view,
                self.owned_record(view)?,
                &outcome,
                wall_ms(),
            )))
        })
        .await?;
        Ok(text)
    }

    /// The record of the operation, while it is open and belongs to this host.
    pub fn owned_record<'a>(&self, view: &'a ClusterView) -> Result<&'a Stored<Operation>, OperationError> {
        operations::owned_operation(view, self.id, self.engine.host)
    }

    /// Changes the record of the operation, if this host still owns it. `edit` may be applied more than once.
    pub async fn update_record(&self, edit: impl Fn(&mut Operation) + Sync) {
        self.commit_with_retries(&|view| {
            let stored = self.owned_record(view).ok()?;
            let mut next = stored.value.clone();
            edit(&mut next);
            (next != stored.value).then(|| Transaction::new().replace_operation(stored, next))
        })
        .await;
    }

    async fn finish(&self, outcome: &OperationResult) {
        self.commit_with_retries(&|view| {
            Some(operations::finish_operation(
                view,
                self.owned_record(view).ok()?,
                outcome,
                wall_ms(),
            ))
        })
        .await;
    }

    /// Waits until the store takes a write. The wait ends with the host's session, or with the operation's deadline. A
    /// write that is too large fails the operation.
    async fn commit_with_retries(&self, decide: &(dyn Fn(&ClusterView) -> Option<Transaction> + Sync)) {
        let mut failure: Option<OperationResult> = None;
        loop {
            let write = |view: &ClusterView| match &failure {
                None => decide(view),
                Some(failure) => Some(operations::finish_operation(
                    view,
                    self.owned_record(view).ok()?,
                    failure,
                    wall_ms(),
                )),
            };
            match self.engine.store.change(|view, _| Ok((write(view), ()))).await {
                Ok(()) => return,
                Err(StoreError::Write(WriteError::Kv(error))) if error.is_too_large() => {
                    failure = Some(Err(
                        Reason::Internal.error(format!("cannot store the operation: {error}"))
                    ));
                }
                Err(error) => tracing::debug!(operation = %self.id, %error, "the operation is waiting for the store"),
            }
            sleep(WRITE_INTERVAL).await;
        }
    }

    /// The view is looked at every second, so this also notices the deadline.
    async fn wait_for_interruption(&self) -> OperationError {
        let found = self.engine.store.wait_for(|view| match self.owned_record(view) {
            Err(lost) => Some(lost),
            Ok(_) if self.is_irrevocable.load(Ordering::Relaxed) => None,
            Ok(stored) => operations::abort_reason(&stored.value, wall_ms())
                .or_else(|| operations::revocation_error(view, &stored.value, wall_ms())),
        });
        found.await.unwrap_or_else(|_| operations::host_lost_error())
    }

    async fn store_progress(&self) -> Infallible {
        let mut reports = self.reporter.0.subscribe();
        loop {
            let (step, progress) = reports.borrow_and_update().clone();
            if !step.is_empty() {
                self.update_record(|operation| {
                    *operation = Operation {
                        progress,
                        ..operation.with_state(OperationState::Running, &step, wall_ms())
                    };
                })
                .await;
                sleep(WRITE_INTERVAL).await;
            }
            reports.changed().await.expect("the sender is part of self");
        }
    }
}

impl Drop for RunningOperation {
    fn drop(&mut self) {
        self.engine.running.lock().remove(&self.id);
    }
}
