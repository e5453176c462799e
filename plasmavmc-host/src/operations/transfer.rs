//! Receives the disks of a new VM from a client, and sends those of a VM.

use std::collections::BTreeMap;

use futures::StreamExt;
use plasmavmc_api::backups::{format_mib, submit};
use plasmavmc_api::transfer::{
    IDLE_TIMEOUT, TransferStream, admit_import, client_disconnected, next_message, parse_vm_id,
};
use plasmavmc_api::{ApiError, Backend, operations};
use plasmavmc_core::snapshots::raw::RawDisks;
use plasmavmc_core::snapshots::seals::SealPurpose;
use plasmavmc_core::view::ClusterView;
use plasmavmc_disks::content::is_zero;
use plasmavmc_disks::firmware::{MAX_STATE_BYTES, TPM_KEYS, UEFI_VARS, parts_of};
use plasmavmc_disks::layers::DiskManager;
use plasmavmc_proto::api::{DiskData, ExportVmRequest, ExportVmResponse, ImportVmRequest, ImportVmResponse};
use plasmavmc_types::{DiskTask, OperationError, Task, VmId};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::restore::create_vm;
use super::{DiskOperation, disks_error};

const CHUNK_BYTES: usize = 512 * 1024;

type ResponseSender<T> = mpsc::Sender<Result<T, Status>>;

async fn respond<T>(responses: &ResponseSender<T>, message: T) -> Result<(), ApiError> {
    let sent = timeout(IDLE_TIMEOUT, responses.send(Ok(message))).await;
    sent.ok().and_then(Result::ok).ok_or_else(client_disconnected)
}

/// Stores an operation that a stream of this process carries out.
async fn begin_transfer_operation(
    disks: &DiskManager,
    backend: &Backend,
    task: impl Fn(&ClusterView) -> Result<Task, ApiError> + Send + Sync,
) -> Result<DiskOperation, ApiError> {
    let running = backend
        .engine
        .begin_local_operation(|view, id| backend.admit_operation(view, id, task(view)?, backend.host));
    Ok(DiskOperation::new(backend, disks, running.await?))
}

pub async fn import_vm(
    disks: &DiskManager,
    backend: &Backend,
    mut input: Streaming<ImportVmRequest>,
) -> Result<TransferStream<ImportVmResponse>, ApiError> {
    let first = next_message(&mut input).await?;
    let (vm, voters) = (parse_vm_id(&first)?, *backend.voters.borrow());
    let task = |view: &ClusterView| {
        let name = admit_import(view, voters, vm, &first)?.spec().name.clone();
        let work = DiskTask::Import;
        Ok(Task::Disks { vm, name, work })
    };
    let (operation, (responses, receiver)) = (begin_transfer_operation(disks, backend, task).await?, mpsc::channel(1));
    backend.engine.spawn(async move {
        let ended = operation
            .run(receive_disks(&operation, (vm, voters), (first, input), &responses))
            .await;
        let last = ended.and_then(|()| import_response(&operation));
        let _ = timeout(IDLE_TIMEOUT, responses.send(last.map_err(Status::from))).await;
    });
    Ok(ReceiverStream::new(receiver).boxed())
}

fn import_response(operation: &DiskOperation) -> Result<ImportVmResponse, ApiError> {
    let stored = operations::get_cached(operation.backend(), operation.id)?;
    Ok(ImportVmResponse {
        operation: Some(stored),
        ..ImportVmResponse::default()
    })
}

async fn receive_disks(
    operation: &DiskOperation,
    (vm, voters): (VmId, usize),
    (first, mut input): (ImportVmRequest, Streaming<ImportVmRequest>),
    responses: &ResponseSender<ImportVmResponse>,
) -> Result<String, OperationError> {
    let admit = |view: &ClusterView| admit_import(view, voters, vm, &first);
    let staged = operation.with_view(admit)?;
    let mut staging = operation
        .disks
        .stage_empty_disks((vm, staged.spec()), operation.id, |_| true, 0, false)
        .await?;
    operation.report_step("receiving disks", 0);
    let (mut message, mut files, mut received_bytes) = (first.clone(), BTreeMap::new(), 0);
    loop {
        if let Some(DiskData { disk, offset, data }) = &message.data {
            staging.write(disk, *offset, data).await?;
            operation.add_progress(data.len());
            received_bytes += data.len() as u64;
        }
        for (name, data) in [(UEFI_VARS, message.uefi_vars), (TPM_KEYS, message.tpm_state)] {
            files.extend((!data.is_empty()).then(|| (name.to_owned(), data)));
        }
        // More could not be read again, for a snapshot or a replica.
        if files.values().map(Vec::len).sum::<usize>() > MAX_STATE_BYTES {
            return Err(ApiError::invalid_field("tpm_state", "and uefi_vars together are too large").into());
        }
        if message.is_complete {
            break;
        }
        if message.confirm {
            // The client is about to stop the source VM, so run the final validation now as well.
            operation.with_view(admit)?;
            respond(responses, import_response(operation)?).await?;
        }
        message = next_message(&mut input).await?;
    }
    let firmware = parts_of(&files);
    staging.finish(files).await?;
    let start = first.vm.as_ref().is_some_and(|vm| !vm.powered_off);
    create_vm(operation, &staged, start, None, None, &firmware, admit).await?;
    Ok(format!("{} received", format_mib(received_bytes)))
}

pub async fn export_vm(
    disks: &DiskManager,
    backend: &Backend,
    request: &ExportVmRequest,
) -> Result<TransferStream<ExportVmResponse>, ApiError> {
    let vm = request.id.parse()?;
    let operation = begin_transfer_operation(disks, backend, |view| {
        disks.local_disks(view, vm).map_err(disks_error)?;
        submit::disk_task(view, vm, DiskTask::Export)
    });
    let (operation, (responses, receiver)) = (operation.await?, mpsc::channel(4));
    backend.engine.spawn(async move {
        let last = operation
            .run(send_disks(&operation, vm, &responses))
            .await
            .map(|()| ExportVmResponse {
                is_complete: true,
                ..ExportVmResponse::default()
            });
        let _ = timeout(IDLE_TIMEOUT, responses.send(last.map_err(Status::from))).await;
    });
    Ok(ReceiverStream::new(receiver).boxed())
}

async fn send_disks(
    operation: &DiskOperation,
    vm: VmId,
    responses: &ResponseSender<ExportVmResponse>,
) -> Result<String, OperationError> {
    let disks = &operation.disks;
    let raw = operation.with_view(|view| RawDisks::for_vm(view, vm))?;
    let sealed = disks.seal(vm, operation.id, SealPurpose::Export).await?;
    disks.require_intact_images(&sealed.spec.disks).await?;
    let mut readers = disks.open_sealed_disks(&sealed, |_, _| None).await?;
    let mut sizes = sealed.sizes();
    for disk in &raw.disks {
        let (reader, size_bytes) = disks.open_raw_disk(&sealed, disk).await?;
        sizes.insert(disk.name.to_string(), size_bytes);
        readers.push((disk.name.to_string(), reader, false));
    }
    let data_bytes = readers.iter().map(|(_, reader, _)| reader.remaining_bytes()).sum();
    let mut firmware = disks.firmware_state(vm, &sealed.spec).await?;
    let first = ExportVmResponse {
        sizes,
        data_bytes,
        consistency: sealed.consistency.as_str().to_owned(),
        uefi_vars: firmware.remove(UEFI_VARS).unwrap_or_default(),
        ..ExportVmResponse::default()
    };
    respond(responses, first).await?;
    operation.report_step("sending disks", data_bytes);
    for (disk, mut reader, _) in readers {
        while let Some((start, block)) = reader.next_block().await? {
            for (offset, piece) in (start..).step_by(CHUNK_BYTES).zip(block.chunks(CHUNK_BYTES)) {
                let (disk, data) = (disk.clone(), piece.to_vec());
                let message = ExportVmResponse {
                    data: Some(DiskData { disk, offset, data }),
                    ..ExportVmResponse::default()
                };
                if !is_zero(piece) {
                    respond(responses, message).await?;
                }
            }
            operation.add_progress(block.len());
        }
    }
    disks.check_raw_disks(&raw).await?;
    let consistency = sealed.consistency.description();
    Ok(format!("{} read; {consistency}", format_mib(data_bytes)))
}
