//! Sends the file of an image to a server, piece by piece, as fast as the server takes it.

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

use crate::client::may_go_on;
use crate::context::Context;
use crate::failure::Failure;
use crate::progress::StepLine;

const PIECE_BYTES: usize = 256 * 1024;
/// How many pieces may wait for the server.
const WAITING: usize = 4;
/// How long the server may take for a piece, and for its answer after the last one: it writes to a disk.
const TAKES_WITHIN: Duration = Duration::from_secs(120);

/// Sends a file. Returns the operation that makes it an image.
pub async fn send(context: &Context, path: &Path, mut image: ImportedFile) -> Result<Operation, Failure> {
    let doing = format!("upload {}", path.display());
    let opened = File::open(path).await;
    let file = opened.map_err(|error| Failure::io(doing.as_str(), error))?;
    let found = file.metadata().await;
    let found = found.map_err(|error| Failure::io(doing.as_str(), error))?;
    if !found.is_file() {
        return Err(Failure::Usage(format!("{} is not a file", path.display())));
    }
    image.file_bytes = found.len();
    // The server answers after the whole file, which takes longer than a call usually may.
    let channel = context
        .client
        .go_round(&doing, None, |channel, _| ready(Ok(channel)))
        .await?;
    let mut client = ImageServiceClient::new(channel);
    let (pieces, queue) = mpsc::channel(WAITING);
    let mut line = StepLine::new(&context.screen);
    line.say(doing.clone());
    tokio::select! {
        answer = client.import_image(ReceiverStream::new(queue)) => match answer {
            Ok(operation) => Ok(operation.into_inner()),
            Err(status) if may_go_on(&status) => Err(Failure::BrokeOff {
                doing,
                why: status.message().to_owned(),
            }),
            Err(status) => Err(Failure::refused(doing, &status)),
        },
        failure = pass_on(file, image, pieces, &mut line, &doing) => Err(failure),
        _ = tokio::signal::ctrl_c() => Err(Failure::Interrupted { operation: None }),
    }
}

/// Returns only if something is wrong: otherwise the server answers first.
async fn pass_on(
    mut file: File,
    image: ImportedFile,
    pieces: mpsc::Sender<ImportImageRequest>,
    line: &mut StepLine,
    doing: &str,
) -> Failure {
    let late = || Failure::BrokeOff {
        doing: doing.to_owned(),
        why: format!("the server did not respond for {} s", TAKES_WITHIN.as_secs()),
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
        match timeout(TAKES_WITHIN, pieces.send(next)).await {
            Ok(Ok(())) => line.advance(progress),
            // The server has stopped reading. Its answer says why.
            Ok(Err(_)) => break,
            Err(_) => return late(),
        }
        let mut data = vec![0; PIECE_BYTES];
        match file.read(&mut data).await {
            Ok(0) => break,
            Ok(count) => data.truncate(count),
            Err(error) => return Failure::io(doing, error),
        }
        next = ImportImageRequest { file: None, data };
    }
    drop(pieces);
    sleep(TAKES_WITHIN).await;
    late()
}
