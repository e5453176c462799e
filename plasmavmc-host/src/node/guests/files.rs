//! Copies files to and from guests. A file appears in the guest only when it is complete.

use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use plasmavmc_api::connect::{QUEUE_DEPTH, WRITE_TIMEOUT};
use plasmavmc_api::error::ApiError;
use plasmavmc_api::guests::ResponseStream;
use plasmavmc_api::permits::ClientPermit;
use plasmavmc_kvm::guests::{GuestFileError, GuestFileInfo, GuestFileWriter, stat};
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::qga::OpenFile;
use plasmavmc_proto::api::{
    ReadGuestFileRequest, ReadGuestFileResponse, WriteGuestFileRequest, WriteGuestFileResponse,
};
use plasmavmc_store::task;
use plasmavmc_types::Reason;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{agent_error, find_machine, ping_agent};
use crate::node::LocalNode;

/// The agent copies some megabytes per second, so larger files would take hours.
const MAX_FILE_BYTES: u64 = 4 << 30;
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// The pieces of a file after the first one.
type FileChunks = BoxStream<'static, Result<WriteGuestFileRequest, Status>>;

fn check_path(path: &str) -> Result<(), ApiError> {
    match path.starts_with('/') && !path.ends_with('/') && !path.chars().any(char::is_control) {
        true => Ok(()),
        false => Err(ApiError::invalid_field(
            "path",
            format!("is {path:?}: expected an absolute file path, such as /etc/hosts"),
        )),
    }
}

fn check_size(path: &str, bytes: u64) -> Result<(), ApiError> {
    match bytes <= MAX_FILE_BYTES {
        true => Ok(()),
        false => Err(guest_file_error(format!(
            "{path} exceeds the guest agent limit of {} GiB: copy it over the network, for example with SSH",
            MAX_FILE_BYTES >> 30
        ))),
    }
}

fn guest_file_error(message: String) -> ApiError {
    Reason::GuestFile.error(message).into()
}

fn to_api_error(machine: &Machine, error: &GuestFileError) -> ApiError {
    match error {
        GuestFileError::Refused { .. } => guest_file_error(error.to_string()),
        GuestFileError::Agent(error) => agent_error(machine, error),
    }
}

/// Reads a file of a guest on this host.
pub async fn read(
    local: &LocalNode,
    permit: ClientPermit,
    request: ReadGuestFileRequest,
) -> Result<ResponseStream<ReadGuestFileResponse>, ApiError> {
    let path = request.path;
    check_path(&path)?;
    let (_, machine) = find_machine(local, &request.id)?;
    ping_agent(&machine).await?;
    let found = stat(machine.agent(), &path).await;
    let found = found.map_err(|error| to_api_error(&machine, &error))?;
    check_size(&path, found.bytes)?;
    // The error has a slot of its own: without it, the client would take a partial file for the whole.
    let (sender, output) = mpsc::channel(QUEUE_DEPTH + 1);
    let error_slot = sender.clone().try_reserve_owned().expect("the queue is empty");
    let stop = local.backend.stop.clone();
    task::spawn(async move {
        let _permit = permit;
        let sent = stop.run_until_cancelled(send_file(&machine, &path, found, &sender));
        if let Err(error) = sent.await.unwrap_or(Err(ApiError::Stopping)) {
            error_slot.send(Err(error.into()));
        }
    });
    Ok(ReceiverStream::new(output).boxed())
}

/// Sends a file, as fast as the client takes it.
async fn send_file(
    machine: &Machine,
    path: &str,
    found: GuestFileInfo,
    sender: &mpsc::Sender<Result<ReadGuestFileResponse, Status>>,
) -> Result<(), ApiError> {
    let agent = |error| agent_error(machine, &error);
    let mut file = OpenFile::open(machine.agent(), path, "r", CHUNK_TIMEOUT)
        .await
        .map_err(agent)?;
    let mut message = ReadGuestFileResponse {
        data: Vec::new(),
        mode: found.mode,
        file_bytes: found.bytes,
    };
    let mut bytes = 0;
    loop {
        let data = file.read(CHUNK_TIMEOUT).await.map_err(agent)?;
        let is_end = data.is_empty();
        bytes += data.len() as u64;
        check_size(path, bytes)?;
        message.data = data;
        if !is_end || message.mode > 0 {
            let sent = timeout(WRITE_TIMEOUT, sender.send(Ok(std::mem::take(&mut message)))).await;
            if !matches!(sent, Ok(Ok(()))) {
                let message = format!("timed out waiting for the client to read {path}: copy it again");
                return Err(Reason::ClientTimeout.error(message).into());
            }
        }
        if is_end {
            return file.close().await.map_err(agent);
        }
    }
}

/// Writes a file into a guest on this host.
pub async fn write(
    local: &LocalNode,
    permit: ClientPermit,
    first: WriteGuestFileRequest,
    input: FileChunks,
) -> Result<WriteGuestFileResponse, ApiError> {
    check_path(&first.path)?;
    check_size(&first.path, first.file_bytes.unwrap_or_default())?;
    if first.mode > 0o7777 {
        return Err(ApiError::invalid_field(
            "mode",
            format!("is {:o}, but must be at most 7777", first.mode),
        ));
    }
    let (_, machine) = find_machine(local, &first.id)?;
    ping_agent(&machine).await?;
    let stop = local.backend.stop.clone();
    // In a task of its own, which cleans up in the guest even if the client has gone.
    let writing = task::spawn(async move {
        let _permit = permit;
        receive_file(&machine, first, input, &stop).await
    });
    let written = writing.await;
    let bytes =
        written.map_err(|error| ApiError::Internal(format!("failed to write a file in the guest: {error}")))??;
    Ok(WriteGuestFileResponse { bytes })
}

async fn receive_file(
    machine: &Machine,
    mut first: WriteGuestFileRequest,
    input: FileChunks,
    stop: &CancellationToken,
) -> Result<u64, ApiError> {
    let begun = GuestFileWriter::create(machine.agent(), &first.path).await;
    let mut file = begun.map_err(|error| to_api_error(machine, &error))?;
    match write_chunks(machine, &mut file, &mut first, input, stop).await {
        Ok(bytes) => {
            let kept = file.commit(first.mode).await;
            kept.map_err(|error| to_api_error(machine, &error))?;
            Ok(bytes)
        }
        Err(error) => {
            file.discard().await;
            Err(error)
        }
    }
}

async fn write_chunks(
    machine: &Machine,
    file: &mut GuestFileWriter<'_>,
    first: &mut WriteGuestFileRequest,
    mut input: FileChunks,
    stop: &CancellationToken,
) -> Result<u64, ApiError> {
    let mut data = std::mem::take(&mut first.data);
    let mut bytes = 0;
    loop {
        bytes += data.len() as u64;
        check_size(&first.path, bytes)?;
        let written = file.write(&data).await;
        written.map_err(|error| to_api_error(machine, &error))?;
        let next = tokio::select! {
            () = stop.cancelled() => return Err(ApiError::Stopping),
            next = timeout(WRITE_TIMEOUT, input.try_next()) => next.map_err(|_| ApiError::RequestTimeout(WRITE_TIMEOUT))?,
        };
        data = match next? {
            Some(message) => message.data,
            None => break,
        };
    }
    match first.file_bytes {
        Some(expected) if expected != bytes => {
            let path = &first.path;
            let message = format!("received {bytes} of {expected} bytes, so {path} was not written");
            Err(Reason::FileIncomplete.error(message).into())
        }
        _ => Ok(bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_absolute_paths_of_files_are_taken() {
        for (path, is_taken) in [
            ("/etc/hosts", true),
            ("/srv/ä b", true),
            ("hosts", false),
            ("/etc/", false),
            ("/", false),
            ("", false),
            ("/a\nb", false),
        ] {
            assert_eq!(check_path(path).is_ok(), is_taken, "{path:?}");
        }
        assert!(check_size("/x", MAX_FILE_BYTES).is_ok() && check_size("/x", 100 << 30).is_err());
    }
}
