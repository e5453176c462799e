//! The serial console of a VM on this host, as a stream.

use futures::{FutureExt, StreamExt, stream};
use plasmavmc_api::console::{ConsoleOutputStream, no_console_error};
use plasmavmc_api::error::ApiError;
use plasmavmc_api::permits::ClientPermit;
use plasmavmc_kvm::channel::ConsoleChunk;
use plasmavmc_proto::api::{ConsoleInput, ConsoleOutput};
use plasmavmc_store::task;
use plasmavmc_types::VmId;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::LocalNode;
use crate::agent::{AttachedConsole, ConsoleError, ConsoleWriter};

const QUEUE_CAPACITY: usize = 16;
/// The most bytes in one message; the scroll-back takes several. A full queue must fit what its caller is charged.
const MAX_MESSAGE_BYTES: usize = 16 * 1024;

/// The console of a VM on this host.
pub fn attach(
    local: &LocalNode,
    permit: ClientPermit,
    vm: VmId,
    first: ConsoleInput,
    input: Streaming<ConsoleInput>,
) -> Result<ConsoleOutputStream, ApiError> {
    let vm_name = local.backend.cache.read(|view| view.vm_name(vm));
    let attached = local
        .consoles
        .attach(vm)
        .map_err(|error| no_console_error(&vm_name, &error.to_string()))?;
    let stop = local.backend.stop.clone();
    let (sender, output) = mpsc::channel(QUEUE_CAPACITY);
    let (report, end) = oneshot::channel();
    let keyboard = attached.writer();
    task::spawn(async move {
        let _permit = permit;
        let typed = first.data;
        let reason = tokio::select! {
            () = sender.closed() => return,
            () = stop.cancelled() => ApiError::Stopping,
            () = forward_output(attached, first.no_history, &sender) => no_console_error(&vm_name, "QEMU exited"),
            error = forward_input(keyboard, typed, input) => no_console_error(&vm_name, &error.to_string()),
        };
        // A client that has disconnected needs no reason.
        let _ = report.send(Status::from(reason));
    });
    Ok(output_then_reason(output, end))
}

/// The reason why a console has ended takes no place in the queue, so nobody waits for a client that does not read.
fn output_then_reason(
    output: mpsc::Receiver<Result<ConsoleOutput, Status>>,
    reason: oneshot::Receiver<Status>,
) -> ConsoleOutputStream {
    let reason = stream::once(reason).filter_map(|reason| std::future::ready(reason.ok()));
    ReceiverStream::new(output).chain(reason.map(Err)).boxed()
}

async fn forward_output(
    mut attached: AttachedConsole,
    no_history: bool,
    sender: &mpsc::Sender<Result<ConsoleOutput, Status>>,
) {
    // Output that is available at once was written before the client attached.
    if let Some(Some(ConsoleChunk::Bytes(past))) = attached.next_output().now_or_never()
        && !no_history
        && send_output(sender, past, true).await.is_err()
    {
        return;
    }
    while let Some(watched) = attached.next_output().await {
        let sent = match watched {
            ConsoleChunk::Bytes(bytes) => send_output(sender, bytes, false).await,
            ConsoleChunk::Missed { bytes } => {
                let lost = ConsoleOutput {
                    lost_bytes: bytes,
                    ..Default::default()
                };
                sender.send(Ok(lost)).await.map_err(drop)
            }
        };
        if sent.is_err() {
            return;
        }
    }
}

async fn send_output(
    sender: &mpsc::Sender<Result<ConsoleOutput, Status>>,
    bytes: Vec<u8>,
    is_history: bool,
) -> Result<(), ()> {
    for part in bytes.chunks(MAX_MESSAGE_BYTES) {
        let message = ConsoleOutput {
            data: part.to_vec(),
            is_history,
            lost_bytes: 0,
        };
        sender.send(Ok(message)).await.map_err(drop)?;
    }
    Ok(())
}

/// Sends the client's input to the console. A client that has nothing more to type can keep watching.
async fn forward_input(keyboard: ConsoleWriter, first: Vec<u8>, mut input: Streaming<ConsoleInput>) -> ConsoleError {
    if !first.is_empty()
        && let Err(error) = keyboard.send(first).await
    {
        return error;
    }
    while let Ok(Some(message)) = input.message().await {
        if message.data.is_empty() {
            continue;
        }
        if let Err(error) = keyboard.send(message.data).await {
            return error;
        }
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_reason_follows_a_full_queue_without_a_task_that_waits() {
        let (sender, output) = mpsc::channel(1);
        let (report, end) = oneshot::channel();
        let mut output = output_then_reason(output, end);
        send_output(&sender, b"bye".to_vec(), false).await.unwrap();
        report.send(Status::unavailable("QEMU exited")).unwrap();
        drop(sender);
        assert_eq!(output.next().await.unwrap().unwrap().data, b"bye".to_vec());
        assert_eq!(output.next().await.unwrap().unwrap_err().message(), "QEMU exited");
        assert!(output.next().await.is_none());
    }
}
