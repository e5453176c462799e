//! Uploads an image file to a server in chunks, with backpressure.

use std::future::ready;
use std::path::Path;
use std::time::Duration;

use plasmavmc_proto::api::image_service_client::ImageServiceClient;
use plasmavmc_proto::api::{ImportImageRequest, ImportedFile, Operation, Progress};
use tokio::fs::File;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use crate::client::is_retryable;
use crate::context::Context;
use crate::failure::Failure;
use crate::progress::ProgressLine;

const CHUNK_BYTES: usize = 256 * 1024;
/// Capacity of the send queue.
const MAX_QUEUED_CHUNKS: usize = 4;
/// Timeout for each chunk and for the final response. It allows for the server's disk writes.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(120);

/// Sends a file. Returns the operation that makes it an image.
pub async fn send(context: &Context, path: &Path, mut image: ImportedFile) -> Result<Operation, Failure> {
    let action = format!("upload {}", path.display());
    let opened = File::open(path).await;
    let file = opened.map_err(|error| Failure::io(action.as_str(), error))?;
    let metadata = file.metadata().await;
    let metadata = metadata.map_err(|error| Failure::io(action.as_str(), error))?;
    if !metadata.is_file() {
        return Err(Failure::Usage(format!("{} is not a file", path.display())));
    }
    image.file_bytes = metadata.len();
    // The server responds only after the whole file, which exceeds the default call timeout.
    let channel = context
        .client
        .try_servers(&action, None, |channel, _| ready(Ok(channel)))
        .await?;
    let mut client = ImageServiceClient::new(channel);
    let (chunks, queue) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let mut line = ProgressLine::new(&context.screen);
    line.set_message(action.clone());
    tokio::select! {
        answer = client.import_image(ReceiverStream::new(queue)) => match answer {
            Ok(operation) => Ok(operation.into_inner()),
            Err(status) if is_retryable(&status) => Err(Failure::StreamBroken {
                action,
                why: status.message().to_owned(),
            }),
            Err(status) => Err(Failure::refused(action, &status)),
        },
        failure = stream_chunks(file, image, chunks, &mut line, &action) => Err(failure),
        _ = tokio::signal::ctrl_c() => Err(Failure::Interrupted { operation: None }),
    }
}

/// Returns only on failure: on success, the server's response arrives first.
async fn stream_chunks(
    mut file: File,
    image: ImportedFile,
    chunks: mpsc::Sender<ImportImageRequest>,
    line: &mut ProgressLine,
    action: &str,
) -> Failure {
    let late = || Failure::StreamBroken {
        action: action.to_owned(),
        why: format!("the server did not respond for {} s", CHUNK_TIMEOUT.as_secs()),
    };
    let mut progress = Progress {
        done_bytes: 0,
        total_bytes: image.file_bytes,
    };
    let mut next = ImportImageRequest {
        file: Some(image),
        data: Vec::new(),
    };
    loop {
        progress.done_bytes += next.data.len() as u64;
        match timeout(CHUNK_TIMEOUT, chunks.send(next)).await {
            Ok(Ok(())) => line.set_progress(progress),
            // The server has stopped reading. Its answer says why.
            Ok(Err(_)) => break,
            Err(_) => return late(),
        }
        let mut data = vec![0; CHUNK_BYTES];
        match file.read(&mut data).await {
            Ok(0) => break,
            Ok(count) => data.truncate(count),
            Err(error) => return Failure::io(action, error),
        }
        next = ImportImageRequest { file: None, data };
    }
    drop(chunks);
    sleep(CHUNK_TIMEOUT).await;
    late()
}
