//! Receives the disks of a new VM from a client, and sends those of a VM.

use std::collections::BTreeMap;

use futures::StreamExt;
use plasmavmc_api::backups::{jobs, mib};
use plasmavmc_api::transfer::{Output, SILENT, broke_off, id_in, imported, next};
use plasmavmc_api::{ApiError, Backend, operations};
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api::{DiskData, ExportVmRequest, ExportVmResponse, ImportVmRequest, ImportVmResponse};
use plasmavmc_storage::content::is_zero;
use plasmavmc_types::{DiskWork, Task, VmId};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::DiskJob;
use super::restore::create;
use crate::layers::{Disks, DisksError, UEFI_VARS};

const PIECE_BYTES: usize = 512 * 1024;

type Answers<T> = mpsc::Sender<Result<T, Status>>;

async fn answer<T>(answers: &Answers<T>, message: T) -> Result<(), ApiError> {
    timeout(SILENT, answers.send(Ok(message)))
        .await
        .ok()
        .and_then(Result::ok)
        .ok_or_else(broke_off)
}

/// Stores an operation that a stream of this process carries out.
async fn begin(
    disks: &Disks,
    backend: &Backend,
    task: impl Fn(&ClusterView) -> Result<Task, ApiError> + Send + Sync,
) -> Result<DiskJob, ApiError> {
    let running = backend
        .engine
        .begin(|view, id| backend.admit(view, id, task(view)?, backend.host));
    Ok(DiskJob::new(backend, disks, running.await?))
}

pub async fn import_here(
    disks: &Disks,
    backend: &Backend,
    mut input: Streaming<ImportVmRequest>,
) -> Result<Output<ImportVmResponse>, ApiError> {
    let first = next(&mut input).await?;
    let (vm, voters) = (id_in(&first)?, *backend.voters.borrow());
    let task = |view: &ClusterView| {
        let (name, work) = (
            imported(view, voters, vm, &first)?.spec().name.clone(),
            DiskWork::Import,
        );
        Ok(Task::Disks { vm, name, work })
    };
    let (job, (answers, answered)) = (begin(disks, backend, task).await?, mpsc::channel(1));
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
    let mut staging = job.disks.stage((vm, &spec), job.id, |_| true, 0).await?;
    job.step("receiving disks", 0);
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
    disks: &Disks,
    backend: &Backend,
    request: &ExportVmRequest,
) -> Result<Output<ExportVmResponse>, ApiError> {
    let vm = request.id.parse()?;
    let job = begin(disks, backend, |view| {
        disks.at_home(view, vm)?;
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
    let disks = &job.disks;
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
    job.step("sending disks", data_bytes);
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
