//! Runs programs in guests. The agent buffers their output until they exit, and cannot kill them.

use std::time::Duration;

use futures::StreamExt;
use plasmavmc_api::connect::{CHUNK_BYTES, QUEUE_DEPTH, WRITE_TIMEOUT};
use plasmavmc_api::console::no_connection_error;
use plasmavmc_api::error::ApiError;
use plasmavmc_api::guests::ResponseStream;
use plasmavmc_api::permits::ClientPermit;
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::qga::{ExecExit, ExecOutcome, GuestExec};
use plasmavmc_proto::api;
use plasmavmc_proto::api::{ExecInGuestRequest, ExecInGuestResponse, exec_end};
use plasmavmc_store::task;
use plasmavmc_types::Reason;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{agent_error, find_machine, ping_agent};
use crate::node::LocalNode;

const DEFAULT_TIMEOUT_S: u32 = 60;
const MAX_TIMEOUT_S: u32 = 24 * 3600;
/// Of each stream. The server holds several copies while it passes them on.
const MAX_OUTPUT_BYTES: usize = 2 << 20;

/// Runs a program in a guest on this host. The answer begins as soon as the agent has answered, so that nobody repeats
/// the call because the program takes long.
pub async fn exec(
    local: &LocalNode,
    mut permit: ClientPermit,
    request: ExecInGuestRequest,
) -> Result<ResponseStream<ExecInGuestResponse>, ApiError> {
    let time_limit = validated_timeout(&request)?;
    let (_, machine) = find_machine(local, &request.id)?;
    ping_agent(&machine).await?;
    let program = GuestExec {
        path: request.program,
        args: request.arguments,
        input: request.input,
        output_limit_bytes: MAX_OUTPUT_BYTES,
    };
    let stop = local.backend.stop.clone();
    let (sender, output) = mpsc::channel(QUEUE_DEPTH);
    task::spawn(async move {
        let name = machine.state().borrow().spec.name.to_string();
        // Continues if the client disconnects: the agent buffers the output until it is fetched.
        let outcome = tokio::select! {
            outcome = machine.agent().exec(&program, time_limit) => outcome.map_err(|error| agent_error(&machine, &error)),
            () = stop.cancelled() => Err(ApiError::Stopping),
            () = wait_for_vm_exit(&machine) => Err(no_connection_error(&name, "QEMU exited")),
        };
        let outcome = outcome.and_then(|outcome| {
            let fits = permit.try_grow_for_response(outcome.stdout.bytes.len() + outcome.stderr.bytes.len());
            let message =
                "the program exited, but its output was discarded: too much unread output from other programs";
            fits.then_some(outcome)
                .ok_or_else(|| ApiError::from(Reason::TooManyConsoles.error(message)))
        });
        let sent = async {
            for message in outcome_to_responses(outcome) {
                if sender.send(message).await.is_err() {
                    return;
                }
            }
        };
        // A client that does not read must not tie up megabytes of memory.
        let _ = timeout(WRITE_TIMEOUT, sent).await;
    });
    Ok(ReceiverStream::new(output).boxed())
}

/// Waits until the VM has ended. Its agent would only seem to be silent.
async fn wait_for_vm_exit(machine: &Machine) {
    let mut state = machine.state();
    // An error means the same.
    let _ = state.wait_for(|state| state.phase.is_gone()).await;
}

fn validated_timeout(request: &ExecInGuestRequest) -> Result<Duration, ApiError> {
    if request.program.is_empty() {
        return Err(ApiError::invalid_field(
            "program",
            "is required: specify the program to run",
        ));
    }
    match request.timeout_s {
        0 => Ok(Duration::from_secs(DEFAULT_TIMEOUT_S.into())),
        seconds @ 1..=MAX_TIMEOUT_S => Ok(Duration::from_secs(seconds.into())),
        seconds => Err(ApiError::invalid_field(
            "timeout_s",
            format!("is {seconds}, but must be at most {MAX_TIMEOUT_S}"),
        )),
    }
}

/// The output in pieces, and how the program ended.
fn outcome_to_responses(outcome: Result<ExecOutcome, ApiError>) -> Vec<Result<ExecInGuestResponse, Status>> {
    let ExecOutcome { end, stdout, stderr } = match outcome {
        Ok(outcome) => outcome,
        Err(error) => return vec![Err(error.into())],
    };
    let number = |value: i64| i32::try_from(value).unwrap_or(i32::MAX);
    let end = api::ExecEnd {
        end: match end {
            ExecExit::Exited(code) => Some(exec_end::End::ExitCode(number(code))),
            ExecExit::Signalled(signal) => Some(exec_end::End::Signal(number(signal))),
            ExecExit::Unknown => None,
        },
        output_truncated: stdout.truncated || stderr.truncated,
    };
    let out = stdout.bytes.chunks(CHUNK_BYTES).map(|piece| ExecInGuestResponse {
        stdout: piece.to_vec(),
        ..Default::default()
    });
    let err = stderr.bytes.chunks(CHUNK_BYTES).map(|piece| ExecInGuestResponse {
        stderr: piece.to_vec(),
        ..Default::default()
    });
    let last = ExecInGuestResponse {
        end: Some(end),
        ..Default::default()
    };
    out.chain(err).chain([last]).map(Ok).collect()
}

#[cfg(test)]
mod tests {
    use plasmavmc_kvm::qga::CapturedOutput;

    use super::*;

    #[test]
    fn a_long_output_comes_in_pieces_and_its_end_comes_last() {
        let captured = |length| CapturedOutput {
            bytes: vec![7; length],
            truncated: length > CHUNK_BYTES,
        };
        let sent = outcome_to_responses(Ok(ExecOutcome {
            end: ExecExit::Exited(3),
            stdout: captured(CHUNK_BYTES + 1),
            stderr: captured(1),
        }));
        let sent: Vec<ExecInGuestResponse> = sent.into_iter().collect::<Result<_, _>>().unwrap();
        let lengths: Vec<_> = sent
            .iter()
            .map(|piece| (piece.stdout.len(), piece.stderr.len()))
            .collect();
        assert_eq!(lengths, [(CHUNK_BYTES, 0), (1, 0), (0, 1), (0, 0)]);
        let end = sent[3].end.as_ref().unwrap();
        assert!(
            end.end == Some(exec_end::End::ExitCode(3)) && end.output_truncated,
            "{end:?}"
        );
    }
}
