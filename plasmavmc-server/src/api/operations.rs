//! `plasmavmc.OperationService`.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use plasmavmc_core::cancel;
use plasmavmc_core::scope::Scope;
use plasmavmc_core::view::{ClusterView, Stored};
use plasmavmc_proto::api::operation_service_server::OperationService;
use plasmavmc_proto::api::{
    self, CancelOperationRequest, GetOperationRequest, ListOperationsRequest, ListOperationsResponse,
};
use plasmavmc_types::{Job, Operation, OperationId, Task};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::backend::Backend;
use super::error::ApiError;
use super::{Api, show};
use crate::clock::wall_ms;
use crate::failpoint;
use crate::store::{Key, Transaction};
use crate::task;

const PAGE: u32 = 500;
/// How many changes of one operation a slow client may lag behind.
const QUEUE: usize = 16;
/// How long a caller waits for the end of an operation that it cancelled.
const ENDS_WITHIN: Duration = Duration::from_secs(3);

fn parse(text: &str) -> Result<OperationId, ApiError> {
    text.parse()
        .map_err(|invalid: plasmavmc_types::Invalid| ApiError::Field {
            field: "id".to_owned(),
            problem: invalid.to_string(),
        })
}

pub(super) async fn get(backend: &Backend, id: &str) -> Result<api::Operation, ApiError> {
    let id = parse(id)?;
    backend.catch_up().await?;
    find(backend, id).map(|(_, operation)| operation)
}

pub(super) async fn list(
    backend: &Backend,
    request: ListOperationsRequest,
) -> Result<ListOperationsResponse, ApiError> {
    backend.catch_up().await?;
    known(backend, &request)
}

/// The operations that this server knows of.
pub fn known(backend: &Backend, request: &ListOperationsRequest) -> Result<ListOperationsResponse, ApiError> {
    let size = match request.page_size {
        0 => PAGE,
        size => size.min(PAGE),
    };
    let before = match request.page_token.as_str() {
        "" => None,
        token => Some(member_of(token)?),
    };
    backend.cache.read(|view| {
        let vm = match request.vm.as_str() {
            "" => None,
            vm => Some(backend.find_vm(view, vm)?),
        };
        let is_wanted = |operation: &Listed| {
            (request.include_ended || !operation.is_ended()) && before.is_none_or(|before| operation.place() < before)
        };
        let about_vms = view.operations.values().map(|stored| &stored.value);
        let about_vms = about_vms.filter(|operation| backend.scope.sees(view, operation.vm));
        let about_vms = about_vms.filter(|operation| vm.is_none_or(|vm| operation.vm == vm));
        let is_listed = |job: &&Job| match &job.task {
            Task::Disks { vm: of, .. } if backend.scope.sees(view, *of) => vm.is_none_or(|vm| vm == *of),
            // Nothing says whose job it is. Whoever began one knows its id.
            _ => vm.is_none() && !backend.scope.is_limited(),
        };
        let jobs = view.jobs.values().map(|stored| &stored.value).filter(is_listed);
        let all = about_vms.map(Listed::OfVm).chain(jobs.map(Listed::Job));
        let mut operations: Vec<Listed> = all.filter(is_wanted).collect();
        operations.sort_by_key(|operation| std::cmp::Reverse(operation.place()));
        let size = usize::try_from(size).unwrap_or(usize::MAX);
        let next_page_token = match operations.len() > size {
            true => operations.get(size - 1).map(Listed::token).unwrap_or_default(),
            false => String::new(),
        };
        operations.truncate(size);
        let operations = operations.into_iter().map(|operation| operation.shown(view));
        Ok(ListOperationsResponse {
            operations: operations.collect(),
            next_page_token,
        })
    })
}

/// What clients see as an operation.
#[derive(Clone, Copy)]
enum Listed<'a> {
    OfVm(&'a Operation),
    Job(&'a Job),
}

impl Listed<'_> {
    /// The order of pages: newest first, then by id for the same time.
    fn place(&self) -> (u64, OperationId) {
        match self {
            Self::OfVm(operation) => (operation.created_at_ms, operation.id),
            Self::Job(job) => (job.created_at_ms, job.id),
        }
    }

    fn is_ended(&self) -> bool {
        match self {
            Self::OfVm(operation) => operation.is_ended(),
            Self::Job(job) => job.is_ended(),
        }
    }

    fn token(&self) -> String {
        let (created_at_ms, id) = self.place();
        format!("{created_at_ms}.{id}")
    }

    fn shown(&self, view: &ClusterView) -> api::Operation {
        match self {
            Self::OfVm(operation) => show::operation(view, operation),
            Self::Job(job) => show::job(view, job),
        }
    }
}

fn member_of(token: &str) -> Result<(u64, OperationId), ApiError> {
    let parsed = token
        .split_once('.')
        .and_then(|(at, id)| Some((at.parse().ok()?, id.parse().ok()?)));
    parsed.ok_or_else(|| ApiError::Field {
        field: "page_token".to_owned(),
        problem: "is not one this server gave out: begin without one".to_owned(),
    })
}

pub(super) async fn cancel(backend: &Backend, id: &str) -> Result<api::Operation, ApiError> {
    let id = parse(id)?;
    let cancels = backend.change(|view| {
        if let Some(job) = view.jobs.get(&id) {
            return Ok(cancel_job(job));
        }
        let operation = view.operations.get(&id);
        let operation = operation.filter(|operation| backend.scope.sees_or_saw(view, operation.value.vm));
        let operation = operation.ok_or_else(|| ApiError::OperationNotFound(id.to_string()))?;
        if operation.value.is_ended() || operation.value.cancel_requested {
            return Ok(None);
        }
        let vm = view.vms.get(&operation.value.vm);
        Ok(Some(cancel::cancel(operation, vm, wall_ms())?))
    });
    failpoint::CANCEL.around(cancels).await?;
    ended_soon(backend, id).await
}

/// Asks the host that runs a job to end it.
fn cancel_job(job: &Stored<Job>) -> Option<Transaction> {
    if job.value.is_ended() || job.value.cancel_requested {
        return None;
    }
    let next = Job {
        cancel_requested: true,
        ..job.value.clone()
    };
    Some(Transaction::new().expect(Key::Job(next.id), job.revision).put(next))
}

/// The controller ends the operation at once, and reports what happened to the VM. Without a controller, the operation
/// is returned as it is.
async fn ended_soon(backend: &Backend, id: OperationId) -> Result<api::Operation, ApiError> {
    let ended = backend.wait_for(|view| match newer(&backend.scope, view, id, 0) {
        Some(Some((_, operation))) if operation.state() < api::operation::State::Done => None,
        _ => Some(()),
    });
    // An operation that takes longer is returned as it is.
    let _ = timeout(ENDS_WITHIN, ended).await;
    find(backend, id).map(|(_, operation)| operation)
}

type Outcome = Result<api::Operation, Status>;

pub(super) async fn watch(backend: Backend, id: &str) -> Result<mpsc::Receiver<Outcome>, ApiError> {
    let id = parse(id)?;
    let permit = backend.watch_permit()?;
    backend.catch_up().await?;
    let first = find(&backend, id)?;
    let (sender, receiver) = mpsc::channel(QUEUE);
    task::spawn(async move {
        let _permit = permit;
        tokio::select! {
            () = sender.closed() => {}
            () = follow(&backend, id, first, &sender) => {}
        }
    });
    Ok(receiver)
}

fn find(backend: &Backend, id: OperationId) -> Result<(u64, api::Operation), ApiError> {
    let found = backend.cache.read(|view| newer(&backend.scope, view, id, 0));
    found
        .unwrap_or(None)
        .ok_or_else(|| ApiError::OperationNotFound(id.to_string()))
}

/// The operation if it changed after a revision; the inner `None` means that it is gone.
fn newer(scope: &Scope, view: &ClusterView, id: OperationId, after: u64) -> Option<Option<(u64, api::Operation)>> {
    let of_vm = view.operations.get(&id);
    let of_vm = of_vm.filter(|stored| scope.sees_or_saw(view, stored.value.vm));
    let found = of_vm.map(|stored| (stored.revision, Listed::OfVm(&stored.value)));
    let found = found.or_else(|| {
        view.jobs
            .get(&id)
            .map(|stored| (stored.revision, Listed::Job(&stored.value)))
    });
    match found {
        None => Some(None),
        Some((revision, operation)) if revision > after => Some(Some((revision, operation.shown(view)))),
        Some(_) => None,
    }
}

async fn follow(backend: &Backend, id: OperationId, first: (u64, api::Operation), sender: &mpsc::Sender<Outcome>) {
    let (mut revision, mut operation) = first;
    loop {
        let has_ended = operation.state() >= api::operation::State::Done;
        if sender.send(Ok(operation)).await.is_err() || has_ended {
            return;
        }
        let error = match backend.wait_for(|view| newer(&backend.scope, view, id, revision)).await {
            Ok(Some(next)) => {
                (revision, operation) = next;
                continue;
            }
            Ok(None) => ApiError::OperationNotFound(id.to_string()),
            Err(error) => error,
        };
        // A client that has disconnected needs no reason.
        let _ = sender.send(Err(error.into())).await;
        return;
    }
}

#[tonic::async_trait]
impl OperationService for Api {
    async fn get_operation(&self, request: Request<GetOperationRequest>) -> Result<Response<api::Operation>, Status> {
        Ok(Response::new(
            get(&self.backend(&request)?, &request.get_ref().id).await?,
        ))
    }

    async fn list_operations(
        &self,
        request: Request<ListOperationsRequest>,
    ) -> Result<Response<ListOperationsResponse>, Status> {
        Ok(Response::new(
            list(&self.backend(&request)?, request.into_inner()).await?,
        ))
    }

    async fn cancel_operation(
        &self,
        request: Request<CancelOperationRequest>,
    ) -> Result<Response<api::Operation>, Status> {
        Ok(Response::new(
            cancel(&self.backend(&request)?, &request.get_ref().id).await?,
        ))
    }

    type WatchOperationStream = BoxStream<'static, Outcome>;

    async fn watch_operation(
        &self,
        request: Request<GetOperationRequest>,
    ) -> Result<Response<Self::WatchOperationStream>, Status> {
        let backend = self.backend(&request)?.called_by(request.remote_addr());
        let changes = watch(backend, &request.get_ref().id).await?;
        Ok(Response::new(ReceiverStream::new(changes).boxed()))
    }
}
