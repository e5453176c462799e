//! The handle by which the rest of the program uses a connection.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::sync::{broadcast, mpsc, oneshot, watch};

use super::error::{CloseReason, QmpError};
use super::event::{QmpEvent, QmpEvents};
use super::freeze::{FreezeProbe, ThawWait};
use super::session::SessionRequest;
use super::task::{QmpCaller, QmpRequest};
use super::{COMMAND_TIMEOUT, DISK_COMMAND_TIMEOUT, MAX_COMMAND_BYTES};

/// A connection to QEMU's monitor. Clones share the connection; it ends when the last one is dropped.
#[derive(Debug, Clone)]
pub struct Qmp {
    pub(super) requests: mpsc::Sender<QmpRequest>,
    /// Weak, so that subscribers see the end of the connection.
    pub(super) events: broadcast::WeakSender<QmpEvent>,
    pub(super) closed: watch::Receiver<Option<Arc<CloseReason>>>,
    pub(super) peer_pid: Option<i32>,
    pub(super) freeze_probe: Option<FreezeProbe>,
}

impl Qmp {
    /// The commands of this handle and its clones wait for the thaw of a frozen VM, instead of timing out.
    pub(crate) fn with_freeze_probe(mut self, probe: FreezeProbe) -> Self {
        self.freeze_probe = Some(probe);
        self
    }

    /// The process that opened the monitor's socket, as the kernel reports it. A server that adopts a QEMU compares it
    /// with the process that it expects.
    pub fn peer_pid(&self) -> Option<i32> {
        self.peer_pid
    }

    /// Executes a command. `arguments` is an object, or null for none. Dropping the future withdraws the command if it
    /// has not been sent yet.
    pub async fn execute_raw(&self, command: &str, arguments: Value, timeout: Duration) -> Result<Value, QmpError> {
        self.send_and_await_reply(command, arguments, None, false, timeout)
            .await
    }

    /// Executes a command that QEMU answers from memory.
    pub(crate) async fn execute(&self, command: &str, arguments: Value) -> Result<Value, QmpError> {
        self.execute_raw(command, arguments, COMMAND_TIMEOUT).await
    }

    /// Executes a command that may have to wait for a disk.
    pub async fn execute_io(&self, command: &str, arguments: Value) -> Result<Value, QmpError> {
        self.execute_raw(command, arguments, DISK_COMMAND_TIMEOUT).await
    }

    /// Executes an out-of-band command, on a connection of [`connect_oob`](super::connect_oob).
    pub async fn execute_oob(&self, command: &str, arguments: Value, timeout: Duration) -> Result<Value, QmpError> {
        self.send_and_await_reply(command, arguments, None, true, timeout).await
    }

    /// Executes commands in this order, without waiting for the answer to one before it sends the next: QEMU executes
    /// all, even if one fails. Returns the first failure.
    pub async fn execute_all(&self, commands: Vec<(&str, Value)>, timeout: Duration) -> Result<(), QmpError> {
        let mut answers = Vec::new();
        for (command, arguments) in commands {
            answers.push((
                command,
                self.submit_command(command, arguments, None, false, timeout).await?,
            ));
        }
        let mut result = Ok(());
        for (command, answer) in answers {
            let answer = answer.await.unwrap_or_else(|_| Err(self.closed_error(command)));
            result = result.and(answer.map(drop));
        }
        result
    }

    /// Passes a descriptor to QEMU under a name, for the options that take one (`fd=NAME` of a tap, migration).
    pub async fn getfd(&self, name: &str, fd: OwnedFd, timeout: Duration) -> Result<(), QmpError> {
        let arguments = json!({ "fdname": name });
        self.send_and_await_reply("getfd", arguments, Some(fd), false, timeout)
            .await
            .map(drop)
    }

    pub(super) async fn send_and_await_reply(
        &self,
        command: &str,
        arguments: Value,
        fd: Option<OwnedFd>,
        is_oob: bool,
        timeout: Duration,
    ) -> Result<Value, QmpError> {
        let answer = self.submit_command(command, arguments, fd, is_oob, timeout).await?;
        answer.await.unwrap_or_else(|_| Err(self.closed_error(command)))
    }

    async fn submit_command(
        &self,
        command: &str,
        arguments: Value,
        fd: Option<OwnedFd>,
        is_oob: bool,
        timeout: Duration,
    ) -> Result<oneshot::Receiver<Result<Value, QmpError>>, QmpError> {
        validate_command(command, &arguments)?;
        let timeout = whole_milliseconds(timeout);
        let deadline = Instant::now() + timeout;
        let (reply_to, answered) = oneshot::channel();
        let token = QmpCaller {
            name: command.to_owned(),
            timeout,
            thaw: self
                .freeze_probe
                .clone()
                .map(|probe| ThawWait::new(probe, Instant::now())),
            reply_to,
        };
        let request = QmpRequest::Execute(SessionRequest {
            name: command.to_owned(),
            arguments,
            fd,
            is_oob,
            deadline,
            token,
        });
        match tokio::time::timeout_at(deadline.into(), self.requests.send(request)).await {
            Err(_) => Err(QmpError::NotSent {
                command: command.to_owned(),
                after: timeout,
            }),
            Ok(Err(_)) => Err(self.closed_error(command)),
            // The task enforces the deadline, because only the task knows whether anything was sent.
            Ok(Ok(())) => Ok(answered),
        }
    }

    fn closed_error(&self, command: &str) -> QmpError {
        let reason = self.closed.borrow().clone();
        QmpError::Closed {
            command: command.to_owned(),
            reason: reason.unwrap_or_else(|| Arc::new(CloseReason::Released)),
        }
    }

    /// Subscribes to the events from now on.
    pub fn events(&self) -> QmpEvents {
        QmpEvents::new(self.events.upgrade().map(|events| events.subscribe()))
    }

    /// Waits for the connection to end.
    pub async fn closed(&self) -> Arc<CloseReason> {
        let mut ended = self.closed.clone();
        match ended.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_else(|| Arc::new(CloseReason::Released)),
            Err(_) => Arc::new(CloseReason::Released),
        }
    }

    /// Ends the connection for all clones, and waits until the socket is closed. QEMU keeps running.
    pub async fn close(self) {
        // An error means that the connection has already ended.
        if self.requests.send(QmpRequest::Close).await.is_ok() {
            self.closed().await;
        }
    }
}

/// Rounds a time down to whole milliseconds, because error messages show it.
pub(crate) fn whole_milliseconds(duration: Duration) -> Duration {
    Duration::new(duration.as_secs(), duration.subsec_millis() * 1_000_000)
}

/// Checks what can be checked without QEMU.
fn validate_command(command: &str, arguments: &Value) -> Result<(), QmpError> {
    if !arguments.is_object() && !arguments.is_null() {
        return Err(QmpError::BadArguments {
            command: command.to_owned(),
            problem: super::refusal::line_excerpt(arguments.to_string().as_bytes()),
        });
    }
    let bytes = command.len() + arguments.to_string().len();
    if bytes > MAX_COMMAND_BYTES {
        return Err(QmpError::TooLong {
            command: command.to_owned(),
            bytes,
            limit: MAX_COMMAND_BYTES,
        });
    }
    Ok(())
}
