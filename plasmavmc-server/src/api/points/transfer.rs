//! `plasmavmc.TransferService`: disks that a client sends for a new VM, or reads. Any server passes the stream on to the
//! host that has the disks, or gets them.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use plasmavmc_core::code::Code;
use plasmavmc_core::points::AtHome;
use plasmavmc_core::restored;
use plasmavmc_core::scope::Scope;
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api::transfer_service_server::TransferService;
use plasmavmc_proto::api::{DiskData, ExportVmRequest, ExportVmResponse, ImportVmRequest, ImportVmResponse};
use plasmavmc_storage::content::is_zero;
use plasmavmc_types::{DiskWork, HostId, Role, Task, VmId, VmRecord};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use uuid::Uuid;

use super::jobs::{self, DiskJob};
use super::restore::{create, new_record};
use super::{disks_of, mib, refused};
use crate::api::vms::planned::Planner;
use crate::api::{Api, ApiError, Backend, Member, find_host, operations};
use crate::host_agent::disks::{DisksError, UEFI_VARS};
use crate::peers;

/// A client may wait for another system to shut a VM down.
const SILENT: Duration = Duration::from_secs(1800);
const HOST_WITHIN: Duration = Duration::from_secs(20);
const PIECE_BYTES: usize = 512 * 1024;

pub type Output<T> = BoxStream<'static, Result<T, Status>>;
type Answers<T> = mpsc::Sender<Result<T, Status>>;

fn broke_off() -> ApiError {
    refused(
        Code::Aborted,
        "CLIENT_GONE",
        "its client has gone, or was silent for too long".to_owned(),
    )
}

async fn next(input: &mut Streaming<ImportVmRequest>) -> Result<ImportVmRequest, ApiError> {
    let message = timeout(SILENT, input.message()).await;
    message.ok().and_then(Result::ok).flatten().ok_or_else(broke_off)
}

async fn answer<T>(answers: &Answers<T>, message: T) -> Result<(), ApiError> {
    timeout(SILENT, answers.send(Ok(message)))
        .await
        .ok()
        .and_then(Result::ok)
        .ok_or_else(broke_off)
}

/// The VM that the first message of an import asks for.
fn imported(view: &ClusterView, voters: usize, vm: VmId, first: &ImportVmRequest) -> Result<VmRecord, ApiError> {
    let planner = Planner {
        scope: &Scope::All,
        role: Role::Admin,
        voters,
    };
    let (spec, number) = planner.create(view, vm, &first.vm.clone().unwrap_or_default())?;
    let unfit = spec
        .disks
        .iter()
        .position(|disk| !disk.backing.is_empty() || disk.kept_from.is_some());
    if let Some(index) = unfit {
        let (field, problem) = (
            format!("disks[{index}]"),
            "has an image or is kept, but is to get its data from the client".to_owned(),
        );
        return Err(ApiError::Field { field, problem });
    }
    new_record(view, vm, spec, number)
}

fn id_in(first: &ImportVmRequest) -> Result<VmId, ApiError> {
    first.uuid.parse().map_err(|_| ApiError::Field {
        field: "uuid".to_owned(),
        problem: format!("is {:?}, which is no UUID", first.uuid),
    })
}

/// Stores an operation that a stream of this process carries out.
async fn begin(
    place: &Arc<Member>,
    backend: &Backend,
    task: impl Fn(&ClusterView) -> Result<Task, ApiError> + Send + Sync,
) -> Result<DiskJob, ApiError> {
    let running = backend
        .engine
        .begin(|view, id| backend.admit(view, id, task(view)?, backend.host));
    Ok(DiskJob::new(place, running.await?))
}

pub async fn import_here(
    place: &Arc<Member>,
    backend: &Backend,
    mut input: Streaming<ImportVmRequest>,
) -> Result<Output<ImportVmResponse>, ApiError> {
    let first = next(&mut input).await?;
    let (vm, voters) = (id_in(&first)?, *place.backend.voters.borrow());
    let task = |view: &ClusterView| {
        let (name, work) = (
            imported(view, voters, vm, &first)?.spec().name.clone(),
            DiskWork::Import,
        );
        Ok(Task::Disks { vm, name, work })
    };
    let (job, (answers, answered)) = (begin(place, backend, task).await?, mpsc::channel(1));
    backend.engine.spawn(async move {
        let ended = job.run(receive(&job, (vm, voters), (first, input), &answers)).await;
        let last = ended.and_then(|()| confirmation(&job));
        let _ = timeout(SILENT, answers.send(last.map_err(Status::from))).await;
    });
    Ok(ReceiverStream::new(answered).boxed())
}

fn confirmation(job: &DiskJob) -> Result<ImportVmResponse, ApiError> {
    let operation = Some(operations::shown(job.backend(), job.id)?);
    Ok(ImportVmResponse { operation })
}

async fn receive(
    job: &DiskJob,
    (vm, voters): (VmId, usize),
    (first, mut input): (ImportVmRequest, Streaming<ImportVmRequest>),
    answers: &Answers<ImportVmResponse>,
) -> Result<String, ApiError> {
    let spec = job
        .backend()
        .cache
        .read(|view| imported(view, voters, vm, &first))?
        .spec()
        .clone();
    let mut staging = disks_of(&job.place)?.stage((vm, &spec), job.id, |_| true, 0).await?;
    job.step("receives its disks", 0);
    let (mut message, mut files, mut received_bytes) = (first.clone(), BTreeMap::new(), 0);
    loop {
        if let Some(DiskData { disk, offset, data }) = &message.data {
            staging.write(disk, *offset, data).await?;
            job.advance(data.len());
            received_bytes += data.len() as u64;
        }
        if !message.uefi_vars.is_empty() {
            files.insert(UEFI_VARS.to_owned(), message.uefi_vars);
        }
        if message.is_complete {
            break;
        }
        if message.confirm {
            // The client is about to stop the original, so what would refuse the VM at the end refuses it now.
            job.backend().cache.read(|view| imported(view, voters, vm, &first))?;
            answer(answers, confirmation(job)?).await?;
        }
        message = next(&mut input).await?;
    }
    staging.finish(files).await?;
    let start = first.vm.as_ref().is_some_and(|vm| !vm.powered_off);
    let record = |view: &ClusterView| {
        let record = imported(view, voters, vm, &first)?;
        (record.spec().disks == spec.disks)
            .then_some(record)
            .ok_or_else(|| DisksError::Unsteady.into())
    };
    create(job, start, None, record).await?;
    Ok(format!("{} received", mib(received_bytes)))
}

pub async fn export_here(
    place: &Arc<Member>,
    backend: &Backend,
    request: &ExportVmRequest,
) -> Result<Output<ExportVmResponse>, ApiError> {
    let vm = super::vm_in(&request.id)?;
    let job = begin(place, backend, |view| {
        disks_of(place)?.at_home(view, vm)?;
        jobs::task_of(view, vm, DiskWork::Export)
    });
    let (job, (answers, answered)) = (job.await?, mpsc::channel(4));
    backend.engine.spawn(async move {
        let last = job.run(send(&job, vm, &answers)).await.map(|()| ExportVmResponse {
            is_complete: true,
            ..ExportVmResponse::default()
        });
        let _ = timeout(SILENT, answers.send(last.map_err(Status::from))).await;
    });
    Ok(ReceiverStream::new(answered).boxed())
}

async fn send(job: &DiskJob, vm: VmId, answers: &Answers<ExportVmResponse>) -> Result<String, ApiError> {
    let disks = disks_of(&job.place)?;
    let sealed = disks.seal(vm, job.id, false).await?;
    let readers = disks.read(&sealed, |_, _| None).await?;
    let data_bytes = readers.iter().map(|(_, reader, _)| reader.left_bytes()).sum();
    let first = ExportVmResponse {
        sizes: sealed
            .disks
            .iter()
            .map(|(name, disk)| (name.clone(), disk.size_bytes))
            .collect(),
        data_bytes,
        consistency: sealed.consistency.word().to_owned(),
        uefi_vars: disks
            .small_files(vm, &sealed.spec)
            .await?
            .remove(UEFI_VARS)
            .unwrap_or_default(),
        ..ExportVmResponse::default()
    };
    answer(answers, first).await?;
    job.step("sends its disks", data_bytes);
    for (disk, mut reader, _) in readers {
        while let Some((start, block)) = reader.next().await.map_err(DisksError::from)? {
            for (offset, piece) in (start..).step_by(PIECE_BYTES).zip(block.chunks(PIECE_BYTES)) {
                let (disk, data) = (disk.clone(), piece.to_vec());
                let message = ExportVmResponse {
                    data: Some(DiskData { disk, offset, data }),
                    ..ExportVmResponse::default()
                };
                if !is_zero(piece) {
                    answer(answers, message).await?;
                }
            }
            job.advance(block.len());
        }
    }
    Ok(format!("{} read; {}", mib(data_bytes), sealed.consistency.sentence()))
}

impl Api {
    /// Calls the cluster port of a host, also if it is this one.
    async fn stream_of<T: Send + 'static, F>(
        &self,
        host: HostId,
        call: impl FnOnce(peers::Server) -> F,
    ) -> Result<Response<Output<T>>, Status>
    where
        F: Future<Output = Result<Response<Streaming<T>>, Status>> + Send,
    {
        let place = self.place()?;
        let address = place
            .backend
            .cache
            .read(|view| Some(peers::hosts(view).find(|(id, ..)| *id == host)?.2.clone()));
        let address = address.ok_or_else(|| ApiError::HostNotFound(host.to_string()))?;
        Ok(Response::new(
            peers::ask(&place.tls.connects, &address, HOST_WITHIN, call)
                .await?
                .boxed(),
        ))
    }
}

fn host_of_import(backend: &Backend, first: &ImportVmRequest) -> Result<HostId, ApiError> {
    let voters = *backend.voters.borrow();
    backend.look(|view, heard| {
        let record = imported(view, voters, id_in(first)?, first)?;
        let only = (!first.host.is_empty())
            .then(|| find_host(view, &first.host))
            .transpose()?;
        Ok(restored::host_for(view, heard, &record, only)?)
    })
}

#[tonic::async_trait]
impl TransferService for Api {
    type ImportVmStream = Output<ImportVmResponse>;
    type ExportVmStream = Output<ExportVmResponse>;

    async fn import_vm(
        &self,
        request: Request<Streaming<ImportVmRequest>>,
    ) -> Result<Response<Self::ImportVmStream>, Status> {
        let (backend, mut input) = (self.backend(&request)?, request.into_inner());
        let mut first = next(&mut input).await?;
        if first.uuid.is_empty() {
            first.uuid = Uuid::new_v4().to_string();
        }
        backend.catch_up().await?;
        let host = host_of_import(&backend, &first)?;
        let messages = stream::iter([first]).chain(input.scan((), |(), message| ready(message.ok())));
        self.stream_of(host, |mut server| async move {
            server.import_vm(backend.forwarded(messages)).await
        })
        .await
    }

    async fn export_vm(&self, request: Request<ExportVmRequest>) -> Result<Response<Self::ExportVmStream>, Status> {
        let backend = self.backend(&request)?;
        backend.catch_up().await?;
        let (vm, host) = backend.cache.read(|view| {
            let vm = backend.find_vm(view, &request.get_ref().id)?;
            // Each export seals a layer, and none is merged until the last export has ended.
            backend.scope.refuse_uncounted(view, "export the disks of a VM")?;
            Ok::<_, ApiError>((vm, AtHome::of(view, vm)?.host))
        })?;
        let request = ExportVmRequest { id: vm.to_string() };
        self.stream_of(host, |mut server| async move {
            server.export_vm(backend.forwarded(request)).await
        })
        .await
    }
}
