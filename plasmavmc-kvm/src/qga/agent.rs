//! The handle by which the rest of the program uses a guest agent.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use qapi::Command;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::error::QgaError;
use super::parser::ResponseParser;
use super::response::{SMALL_LIMIT, command_limit};
use super::task::{AgentActivity, ExpectedReply, QgaRequest, QgaTask};
use crate::channel::{Channel, ChannelState};
use crate::qmp::whole_milliseconds;

/// Commands that may wait for the owner task.
const QUEUE_CAPACITY: usize = 16;
/// The maximum size of a command.
const MAX_COMMAND_BYTES: usize = 4 * 1024 * 1024;

/// QEMU tries to connect once per second.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Limits how often we wait for a connection that keeps breaking.
const CONNECT_TRIES: u32 = 5;

/// The settings of the connection to an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AgentOptions {
    /// The timeout of a sync, after which the agent counts as absent.
    pub sync_timeout: Duration,
}

impl Default for AgentOptions {
    fn default() -> Self {
        Self {
            sync_timeout: Duration::from_secs(3),
        }
    }
}

/// A guest agent. It and its channel end when this is dropped or closed; use an `Arc` to share it.
#[derive(Debug)]
pub struct QgaClient {
    vm: String,
    requests: mpsc::Sender<QgaRequest>,
    channel: watch::Receiver<ChannelState>,
    activity: watch::Receiver<AgentActivity>,
    /// Dropping it ends the owner task.
    _alive: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl QgaClient {
    /// `vm` is the name for error messages. Needs a tokio runtime.
    pub fn attach(channel: Channel, vm: &str, options: AgentOptions) -> Self {
        let (requests, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let (alive, released) = oneshot::channel();
        let state = channel.state();
        let (activity, active) = watch::channel(AgentActivity::default());
        let task = QgaTask {
            vm: vm.to_owned(),
            sync_timeout: options.sync_timeout,
            sender: channel.sender(),
            channel,
            requests: receiver,
            parser: ResponseParser::new(),
            pending: VecDeque::new(),
            current: String::new(),
            activity,
        };
        Self {
            vm: vm.to_owned(),
            requests,
            channel: state,
            activity: active,
            _alive: alive,
            task: tokio::spawn(task.run(released)),
        }
    }

    /// What the agent does now, and when it answered last.
    pub fn activity(&self) -> AgentActivity {
        self.activity.borrow().clone()
    }

    /// The connection of QEMU, which passes everything on to the guest.
    pub fn channel_state(&self) -> ChannelState {
        *self.channel.borrow()
    }

    pub(super) fn vm(&self) -> String {
        self.vm.clone()
    }

    /// Executes a command of the agent's schema.
    pub async fn execute<C: Command>(&self, command: &C, timeout: Duration) -> Result<C::Ok, QgaError> {
        let arguments = serde_json::to_value(command).map_err(|error| QgaError::BadArguments {
            command: C::NAME.to_owned(),
            problem: error.to_string(),
        })?;
        let answer = self.execute_raw(C::NAME, arguments, timeout).await?;
        self.map_parse_error(C::NAME, serde_json::from_value(answer))
    }

    /// Executes any command. `arguments` is an object, or null for none.
    pub async fn execute_raw(&self, command: &str, arguments: Value, timeout: Duration) -> Result<Value, QgaError> {
        let expect = ExpectedReply::Response(command_limit(command));
        self.request(command, arguments, expect, timeout).await
    }

    pub(super) async fn request(
        &self,
        command: &str,
        arguments: Value,
        expect: ExpectedReply,
        timeout: Duration,
    ) -> Result<Value, QgaError> {
        let bytes = arguments.to_string().len();
        let is_sendable = arguments.is_object() || arguments.is_null();
        if !is_sendable || bytes > MAX_COMMAND_BYTES {
            return Err(QgaError::BadArguments {
                command: command.to_owned(),
                problem: format!("{bytes} bytes of JSON; expected an object of at most {MAX_COMMAND_BYTES} bytes"),
            });
        }
        let timeout = whole_milliseconds(timeout);
        let deadline = Instant::now() + timeout;
        let (answer, answered) = oneshot::channel();
        let request = QgaRequest {
            name: command.to_owned(),
            arguments,
            expect,
            timeout,
            deadline,
            reply_to: Some(answer),
        };
        match tokio::time::timeout_at(deadline.into(), self.requests.send(request)).await {
            Err(_) => Err(QgaError::Busy {
                vm: self.vm(),
                command: command.to_owned(),
                with: "many other commands".to_owned(),
                after: timeout,
            }),
            Ok(Err(_)) => Err(QgaError::Closed { vm: self.vm() }),
            // The owner task enforces the deadline, because only that task knows how far the command got.
            Ok(Ok(())) => answered
                .await
                .unwrap_or_else(|_| Err(QgaError::Closed { vm: self.vm() })),
        }
    }

    /// Tries to queue a command, and does not wait for its result. Used to release resources when the caller cannot
    /// wait.
    pub(super) fn request_detached(&self, command: &str, arguments: Value, timeout: Duration) {
        let request = QgaRequest {
            name: command.to_owned(),
            arguments,
            expect: ExpectedReply::Response(SMALL_LIMIT),
            timeout,
            deadline: Instant::now() + timeout,
            reply_to: None,
        };
        // If the queue is full, the command is dropped.
        let _ = self.requests.try_send(request);
    }

    /// Whether an agent listens: proven by a sync and a ping, not by an open port. After a restart of the server, QEMU
    /// needs a moment to connect. That does not mean that the agent is silent, so we wait for it.
    pub async fn ping(&self, timeout: Duration) -> Result<(), QgaError> {
        let start = Instant::now();
        let connect_deadline = start + CONNECT_TIMEOUT.min(timeout);
        let mut state = self.channel.clone();
        for _ in 0..CONNECT_TRIES {
            let left = timeout.saturating_sub(start.elapsed());
            match self.execute(&qapi::qga::guest_ping {}, left).await {
                Err(error @ QgaError::NotConnected { .. }) => {
                    let connected = state.wait_for(|state| state.connected);
                    let in_time = tokio::time::timeout_at(connect_deadline.into(), connected).await;
                    if !matches!(in_time, Ok(Ok(_))) {
                        return Err(error);
                    }
                }
                answered => return answered.map(drop),
            }
        }
        Err(QgaError::NotConnected { vm: self.vm() })
    }

    /// Ends the owner task and its channel, and waits for both.
    pub async fn close(self) {
        let Self { _alive, task, .. } = self;
        drop(_alive);
        // The task ends at once. If it panicked, the runtime has reported it.
        let _ = task.await;
    }
}
