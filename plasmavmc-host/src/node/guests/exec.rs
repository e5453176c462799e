//! Programs in guests. The agent keeps their output until they end, and cannot end them.

use std::time::Duration;

use futures::StreamExt;
use plasmavmc_api::connect::{PIECE_BYTES, QUEUE, TAKEN_WITHIN};
use plasmavmc_api::console::no_connection;
use plasmavmc_api::error::ApiError;
use plasmavmc_api::guests::Output;
use plasmavmc_api::shares::Share;
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::qga::{Exec, ExecEnd, ExecOutcome};
use plasmavmc_proto::api;
use plasmavmc_proto::api::{ExecInGuestRequest, ExecInGuestResponse, exec_end};
use plasmavmc_store::task;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::{answers, machine_of, refused};
use crate::node::Host;

const USUAL_S: u32 = 60;
const LONGEST_S: u32 = 24 * 3600;
/// Of each stream. The server holds several copies while it passes them on.
const OUTPUT_BYTES: usize = 2 << 20;

/// Runs a program in a guest on this host. The answer begins as soon as the agent has answered, so that nobody repeats
/// the call because the program takes long.
pub async fn exec(
    place: &Host,
    mut permit: Share,
    request: ExecInGuestRequest,
) -> Result<Output<ExecInGuestResponse>, ApiError> {
    let within = time_of(&request)?;
    let (_, machine) = machine_of(place, &request.id)?;
    answers(&machine).await?;
    let program = Exec {
        path: request.program,
        args: request.arguments,
        env: Vec::new(),
        input: request.input,
        output_limit_bytes: OUTPUT_BYTES,
    };
    let stop = place.backend.stop.clone();
    let (sender, output) = mpsc::channel(QUEUE);
    task::spawn(async move {
        let name = machine.state().borrow().spec.name.to_string();
        // Also for a client that has gone: the agent keeps the output until somebody takes it.
        let outcome = tokio::select! {
            outcome = machine.agent().exec(&program, within) => outcome.map_err(|error| refused(&machine, &error)),
            () = stop.cancelled() => Err(ApiError::Stopping),
            () = gone(&machine) => Err(no_connection(&name, "QEMU exited")),
        };
        let outcome = outcome.and_then(|outcome| {
            let has_room = permit.grow_for_answer(outcome.stdout.bytes.len() + outcome.stderr.bytes.len());
            has_room.then_some(outcome).ok_or_else(|| ApiError::Guest {
                code: Code::ResourceExhausted,
                reason: "TOO_MANY_CONSOLES",
                message: "the program exited, but its output was discarded: too much unread output \
                     from other programs"
                    .to_owned(),
            })
        });
        let sent = async {
            for message in messages(outcome) {
                if sender.send(message).await.is_err() {
                    return;
                }
            }
        };
        // A client that takes nothing must not keep many megabytes here.
        let _ = timeout(TAKEN_WITHIN, sent).await;
    });
    Ok(ReceiverStream::new(output).boxed())
}

/// Waits until the VM has ended. Its agent would only seem to be silent.
async fn gone(machine: &Machine) {
    let mut state = machine.state();
    // An error means the same.
    let _ = state.wait_for(|state| state.phase.is_gone()).await;
}

fn time_of(request: &ExecInGuestRequest) -> Result<Duration, ApiError> {
    let wrong = |field: &str, problem: String| ApiError::Field {
        field: field.to_owned(),
        problem,
    };
    if request.program.is_empty() {
        return Err(wrong("program", "is required: specify the program to run".to_owned()));
    }
    match request.timeout_s {
        0 => Ok(Duration::from_secs(USUAL_S.into())),
        seconds @ 1..=LONGEST_S => Ok(Duration::from_secs(seconds.into())),
        seconds => Err(wrong(
            "timeout_s",
            format!("is {seconds}, but must be at most {LONGEST_S}"),
        )),
    }
}

/// The output in pieces, and how the program ended.
fn messages(outcome: Result<ExecOutcome, ApiError>) -> Vec<Result<ExecInGuestResponse, Status>> {
    let ExecOutcome { end, stdout, stderr } = match outcome {
        Ok(outcome) => outcome,
        Err(error) => return vec![Err(error.into())],
    };
    let number = |value: i64| i32::try_from(value).unwrap_or(i32::MAX);
    let end = api::ExecEnd {
        end: match end {
            ExecEnd::Exited(code) => Some(exec_end::End::ExitCode(number(code))),
            ExecEnd::Signalled(signal) => Some(exec_end::End::Signal(number(signal))),
            ExecEnd::Unknown => None,
        },
        output_truncated: stdout.truncated || stderr.truncated,
    };
    let out = stdout.bytes.chunks(PIECE_BYTES).map(|piece| ExecInGuestResponse {
        stdout: piece.to_vec(),
        ..Default::default()
    });
    let err = stderr.bytes.chunks(PIECE_BYTES).map(|piece| ExecInGuestResponse {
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
    use plasmavmc_kvm::qga::Captured;

    use super::*;

    #[test]
    fn a_long_output_comes_in_pieces_and_its_end_comes_last() {
        let captured = |length| Captured {
            bytes: vec![7; length],
            truncated: length > PIECE_BYTES,
        };
        let sent = messages(Ok(ExecOutcome {
            end: ExecEnd::Exited(3),
            stdout: captured(PIECE_BYTES + 1),
            stderr: captured(1),
        }));
        let sent: Vec<ExecInGuestResponse> = sent.into_iter().collect::<Result<_, _>>().unwrap();
        let lengths: Vec<_> = sent
            .iter()
            .map(|piece| (piece.stdout.len(), piece.stderr.len()))
            .collect();
        assert_eq!(lengths, [(PIECE_BYTES, 0), (1, 0), (0, 1), (0, 0)]);
        let end = sent[3].end.as_ref().unwrap();
        assert!(
            end.end == Some(exec_end::End::ExitCode(3)) && end.output_truncated,
            "{end:?}"
        );
    }
}
