//! The task that talks to an agent: one command after the other, each after a sync.
//!
//! Must never: let a command wait past its deadline because another one takes long, or leave a command without a
//! result.

use std::collections::VecDeque;
use std::pin::pin;
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio::sync::{mpsc, oneshot, watch};

use super::error::QgaError;
use super::parser::{AgentReply, ResponseParser, encode_command};
use crate::answer::AnswerLimit;
use crate::channel::{Channel, ChannelEvent, ChannelSender, SendError};
use crate::qmp::whole_milliseconds;

/// Commands that may wait for their turn.
const MAX_PENDING_COMMANDS: usize = 64;

/// The response that a command has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExpectedReply {
    Response(AnswerLimit),
    /// The command has a response only if it is refused.
    NothingUnlessRefused,
}

pub(super) struct QgaRequest {
    pub name: String,
    pub arguments: Value,
    pub expect: ExpectedReply,
    pub timeout: Duration,
    pub deadline: Instant,
    /// `None` if no caller waits for it.
    pub reply_to: Option<oneshot::Sender<Result<Value, QgaError>>>,
}

impl QgaRequest {
    fn is_abandoned(&self) -> bool {
        self.reply_to.as_ref().is_some_and(oneshot::Sender::is_closed)
    }
}

fn send_reply(reply_to: Option<oneshot::Sender<Result<Value, QgaError>>>, result: Result<Value, QgaError>) {
    if let Some(reply_to) = reply_to {
        // The caller may have stopped waiting.
        let _ = reply_to.send(result);
    }
}

/// What the agent does now, and when it answered last.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AgentActivity {
    /// The command that the agent is executing; empty if there is none, or if it is silent.
    pub command: String,
    /// How many commands wait for their turn.
    pub waiting: usize,
    pub last_response: Option<Instant>,
}

pub(super) struct QgaTask {
    pub vm: String,
    pub sync_timeout: Duration,
    pub channel: Channel,
    pub sender: ChannelSender,
    pub requests: mpsc::Receiver<QgaRequest>,
    pub parser: ResponseParser,
    pub pending: VecDeque<QgaRequest>,
    /// The command that is being executed.
    pub current: String,
    pub activity: watch::Sender<AgentActivity>,
}

/// Why waiting for the agent ended without a response.
enum ExchangeError {
    TimedOut,
    Disconnected,
    Closed,
}

impl QgaTask {
    pub async fn run(mut self, mut released: oneshot::Receiver<()>) {
        loop {
            let request = match self.pending.pop_front() {
                Some(request) => request,
                None => tokio::select! {
                    _ = &mut released => break,
                    request = self.requests.recv() => match request {
                        Some(request) => request,
                        None => break,
                    },
                    incoming = self.channel.receive() => match incoming {
                        Some(incoming) => {
                            // No command is running: the data is read only so that it does not accumulate.
                            self.handle_event(incoming);
                            continue;
                        }
                        None => break,
                    },
                },
            };
            if request.is_abandoned() {
                continue;
            }
            self.current.clone_from(&request.name);
            self.activity
                .send_modify(|activity| activity.waiting = self.pending.len());
            let result = tokio::select! {
                _ = &mut released => {
                    // It is not known here how far the command got.
                    let (vm, command) = (self.vm.clone(), self.current.clone());
                    send_reply(request.reply_to, Err(QgaError::Interrupted { vm, command }));
                    break;
                }
                result = self.execute_request(&request) => result,
            };
            self.parser.cancel_wait();
            self.activity.send_modify(|activity| {
                activity.command.clear();
                if result.as_ref().map_or_else(QgaError::agent_responded, |_| true) {
                    activity.last_response = Some(Instant::now());
                }
            });
            send_reply(request.reply_to, result);
        }
        self.channel.close().await;
        // The callers that still wait see that the queue is closed, and return an error.
    }

    async fn execute_request(&mut self, request: &QgaRequest) -> Result<Value, QgaError> {
        self.sync_with_agent(request.deadline).await?;
        self.activity
            .send_modify(|activity| activity.command.clone_from(&self.current));
        let mut frame = encode_command(&self.current, &request.arguments);
        match request.expect {
            ExpectedReply::Response(limit) => self.parser.expect_response(limit),
            ExpectedReply::NothingUnlessRefused => frame.extend(self.parser.expect_error_or_sync(new_sync_id())),
        }
        let response = self.send_and_await_reply(frame, request.deadline).await;
        let after = request.timeout;
        let vm = self.vm.clone();
        let command = self.current.clone();
        match response {
            Ok(AgentReply::Response(Ok(value))) => Ok(value),
            Ok(AgentReply::Confirmed | AgentReply::Synced) => Ok(Value::Null),
            Ok(AgentReply::Response(Err(refusal))) if refusal.class == "CommandNotFound" => {
                Err(QgaError::Unsupported { vm, command, refusal })
            }
            Ok(AgentReply::Response(Err(refusal))) => Err(QgaError::Refused { vm, command, refusal }),
            Ok(AgentReply::TooLong) => Err(QgaError::ResponseTooLong { vm, command }),
            Err((ExchangeError::Closed, SendStarted::No)) => Err(QgaError::Closed { vm }),
            // The agent responded a moment ago, and has now stopped reading.
            Err((ExchangeError::TimedOut, SendStarted::No)) => Err(QgaError::Unresponsive { vm, after }),
            Err((ExchangeError::Disconnected, SendStarted::No)) => Err(QgaError::NotConnected { vm }),
            Err((ExchangeError::TimedOut, SendStarted::Yes)) => Err(QgaError::TimedOut { vm, command, after }),
            Err((ExchangeError::Disconnected | ExchangeError::Closed, SendStarted::Yes)) => {
                Err(QgaError::Interrupted { vm, command })
            }
        }
    }

    /// Proves that an agent listens, and that no earlier responses remain.
    async fn sync_with_agent(&mut self, deadline: Instant) -> Result<(), QgaError> {
        let start = Instant::now();
        let deadline = deadline.min(start + self.sync_timeout);
        let frame = self.parser.start_sync(new_sync_id());
        let vm = self.vm.clone();
        match self.send_and_await_reply(frame, deadline).await {
            Ok(_) => Ok(()),
            Err((ExchangeError::TimedOut, _)) => Err(QgaError::Unresponsive {
                vm,
                after: whole_milliseconds(deadline.saturating_duration_since(start)),
            }),
            Err((ExchangeError::Disconnected, _)) => Err(QgaError::NotConnected { vm }),
            Err((ExchangeError::Closed, _)) => Err(QgaError::Closed { vm }),
        }
    }

    /// Sends a frame and waits for the expected response.
    async fn send_and_await_reply(
        &mut self,
        frame: Vec<u8>,
        deadline: Instant,
    ) -> Result<AgentReply, (ExchangeError, SendStarted)> {
        let sender = self.sender.clone();
        let timeout = deadline.saturating_duration_since(Instant::now());
        let mut sending = pin!(sender.send(frame, timeout));
        let mut begun = None;
        loop {
            let next_expiry = self
                .pending
                .iter()
                .map(|request| request.deadline)
                .min()
                .unwrap_or(deadline);
            let sent = begun.unwrap_or(SendStarted::Yes);
            tokio::select! {
                sent = &mut sending, if begun.is_none() => match sent {
                    Ok(()) => begun = Some(SendStarted::Yes),
                    Err(error) => return Err(classify_send_error(&error)),
                },
                incoming = self.channel.receive() => match incoming {
                    None => return Err((ExchangeError::Closed, sent)),
                    Some(incoming) => match self.handle_event(incoming) {
                        ParseOutcome::Reply(response) => return Ok(response),
                        ParseOutcome::Interruption => return Err((ExchangeError::Disconnected, sent)),
                        ParseOutcome::Nothing => {}
                    },
                },
                Some(request) = self.requests.recv() => self.enqueue_request(request),
                () = tokio::time::sleep_until(next_expiry.min(deadline).into()) => {
                    let now = Instant::now();
                    self.expire_pending(now);
                    // While the frame is being sent, the sender enforces the deadline, because it knows how much was
                    // sent.
                    if begun.is_some() && now >= deadline {
                        return Err((ExchangeError::TimedOut, sent));
                    }
                    if begun.is_none() && now >= deadline {
                        return Err((&mut sending).await.err().map_or((ExchangeError::TimedOut, SendStarted::Yes), |e| classify_send_error(&e)));
                    }
                }
            }
        }
    }

    fn handle_event(&mut self, incoming: ChannelEvent) -> ParseOutcome {
        match incoming {
            ChannelEvent::Data(bytes) => match self.parser.parse_bytes(&bytes).pop() {
                Some(response) => ParseOutcome::Reply(response),
                None => ParseOutcome::Nothing,
            },
            ChannelEvent::Lost { bytes } => {
                tracing::warn!(vm = self.vm, bytes, "part of a guest agent response was lost");
                self.parser.discard_line();
                ParseOutcome::Nothing
            }
            ChannelEvent::Connected | ChannelEvent::Disconnected => {
                self.parser.reset();
                ParseOutcome::Interruption
            }
        }
    }

    fn enqueue_request(&mut self, request: QgaRequest) {
        if self.pending.len() < MAX_PENDING_COMMANDS {
            self.pending.push_back(request);
        } else {
            self.reply_busy(request);
        }
        self.activity
            .send_modify(|activity| activity.waiting = self.pending.len());
    }

    /// Refuses commands whose deadline passed before their turn. They are never executed.
    fn expire_pending(&mut self, now: Instant) {
        for request in std::mem::take(&mut self.pending) {
            if request.deadline > now {
                self.pending.push_back(request);
            } else {
                self.reply_busy(request);
            }
        }
        self.activity
            .send_modify(|activity| activity.waiting = self.pending.len());
    }

    fn reply_busy(&self, request: QgaRequest) {
        let busy = QgaError::Busy {
            vm: self.vm.clone(),
            command: request.name,
            with: self.current.clone(),
            after: request.timeout,
        };
        send_reply(request.reply_to, Err(busy));
    }
}

enum ParseOutcome {
    Reply(AgentReply),
    Interruption,
    Nothing,
}

/// Whether the agent may have received a part of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SendStarted {
    Yes,
    No,
}

fn classify_send_error(error: &SendError) -> (ExchangeError, SendStarted) {
    let begun = if error.is_partially_sent() {
        SendStarted::Yes
    } else {
        SendStarted::No
    };
    match error {
        SendError::NotSent { .. } | SendError::Unfinished { .. } => (ExchangeError::TimedOut, begun),
        // `TooLong` cannot occur: the length was checked earlier.
        SendError::NotConnected { .. } | SendError::Disconnected { .. } | SendError::TooLong { .. } => {
            (ExchangeError::Disconnected, begun)
        }
        SendError::Closed { .. } => (ExchangeError::Closed, begun),
    }
}

/// Unique, and small enough for agents that store numbers as floating point.
fn new_sync_id() -> u64 {
    const SYNC_ID_BITS: u32 = 48;
    rand::random::<u64>() >> (u64::BITS - SYNC_ID_BITS)
}
