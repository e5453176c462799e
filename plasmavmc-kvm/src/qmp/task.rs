//! The task that owns a monitor's socket.
//!
//! Must never: wait for anything except the socket, the queue of commands, the next deadline, and the pause in a
//! flood. So neither a slow caller nor a slow subscriber delays it.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use serde_json::Value;
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::sync::{broadcast, mpsc, oneshot, watch};

use super::error::{CloseReason, QmpError};
use super::event::QmpEvent;
use super::freeze::ThawWait;
use super::limits::ReadPace;
use super::session::{QmpOutcome, QmpSession, SessionOutput, SessionRequest};
use crate::channel::wait_for_deadline;

/// After each read, the task checks deadlines and new commands, and lets other tasks run.
const READ_BUFFER_BYTES: usize = 16 * 1024;
/// Further unexpected messages of a connection are not logged.
const MAX_LOGGED_STRAYS: usize = 16;

/// Requests from the handles to the task.
pub(super) enum QmpRequest {
    Execute(SessionRequest<QmpCaller>),
    Close,
}

/// The caller that waits for a command.
pub(super) struct QmpCaller {
    pub name: String,
    pub timeout: Duration,
    pub thaw: Option<ThawWait>,
    pub reply_to: oneshot::Sender<Result<Value, QmpError>>,
}

impl QmpCaller {
    /// The next deadline, if a freeze is the reason why the last one has passed.
    fn next_deadline(&mut self, now: Instant) -> Option<Instant> {
        self.thaw.as_mut()?.extends_deadline(now).then_some(now + self.timeout)
    }

    fn reply(self, outcome: QmpOutcome) {
        let is_frozen = self.thaw.is_some_and(|thaw| thaw.is_frozen);
        let command = self.name;
        let after = self.timeout;
        let result = match outcome {
            QmpOutcome::Answered(result) => result.map_err(|refusal| QmpError::Refused { command, refusal }),
            _ if is_frozen => Err(QmpError::Frozen { command }),
            QmpOutcome::NotSent => Err(QmpError::NotSent { command, after }),
            QmpOutcome::TimedOut => Err(QmpError::TimedOut { command, after }),
        };
        // The caller may have stopped waiting.
        let _ = self.reply_to.send(result);
    }
}

pub(super) struct QmpTask {
    pub stream: UnixStream,
    pub requests: mpsc::Receiver<QmpRequest>,
    pub events: broadcast::Sender<QmpEvent>,
    /// Publishes why the connection has ended.
    pub closed: watch::Sender<Option<Arc<CloseReason>>>,
    pub logged_strays: usize,
}

impl QmpTask {
    pub async fn run(mut self) {
        let mut session = QmpSession::new();
        let reason = Arc::new(self.serve_connection(&mut session).await);
        tracing::debug!(%reason, "QEMU monitor connection closed");
        // From here on no command is accepted, and the commands in the queue get an error.
        self.requests.close();
        drop(self.stream);
        self.closed.send_replace(Some(Arc::clone(&reason)));
        for (caller, sent) in session.into_pending() {
            let (command, reason) = (caller.name, Arc::clone(&reason));
            let error = if sent {
                QmpError::Interrupted { command, reason }
            } else {
                QmpError::Closed { command, reason }
            };
            let _ = caller.reply_to.send(Err(error));
        }
        while let Some(request) = self.requests.recv().await {
            if let QmpRequest::Execute(SessionRequest { name, token, .. }) = request {
                let reason = Arc::clone(&reason);
                let _ = token.reply_to.send(Err(QmpError::Closed { command: name, reason }));
            }
        }
    }

    async fn serve_connection(&mut self, session: &mut QmpSession<QmpCaller>) -> CloseReason {
        let mut outputs = Vec::new();
        let mut pace = ReadPace::new(Instant::now());
        loop {
            let mut read_bytes = 0;
            session.drop_abandoned_commands(|caller| caller.reply_to.is_closed());
            let interest = match session.bytes_to_send() {
                Some(_) => Interest::READABLE | Interest::WRITABLE,
                None => Interest::READABLE,
            };
            let deadline = session.next_deadline();
            tokio::select! {
                request = self.requests.recv() => match request {
                    Some(QmpRequest::Execute(command)) if session.has_space() => session.enqueue_command(command),
                    // The queue is full because QEMU does not accept commands: this command is not sent.
                    Some(QmpRequest::Execute(command)) => command.token.reply(QmpOutcome::NotSent),
                    Some(QmpRequest::Close) | None => return CloseReason::Released,
                },
                ready = self.stream.ready(interest) => {
                    if let Err(reason) = ready.map_err(CloseReason::Io).and_then(|ready| {
                        if ready.is_writable() {
                            self.write_socket(session)?;
                        }
                        if ready.is_readable() {
                            read_bytes = self.read_socket(session, &mut outputs)?;
                        }
                        Ok(())
                    }) {
                        self.dispatch_outputs(&mut outputs);
                        return reason;
                    }
                },
                () = wait_for_deadline(deadline) => {}
            }
            let pause = pace.record(Instant::now(), read_bytes, outputs.len());
            let now = Instant::now();
            session.extend_deadlines(now, |caller| caller.next_deadline(now));
            session.expire_commands(now, &mut outputs);
            self.dispatch_outputs(&mut outputs);
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            } else if read_bytes > 0 {
                // Waiting for a socket that is always ready never yields.
                tokio::task::yield_now().await;
            }
        }
    }

    fn read_socket(
        &self,
        session: &mut QmpSession<QmpCaller>,
        outputs: &mut Vec<SessionOutput<QmpCaller>>,
    ) -> Result<usize, CloseReason> {
        // Allocated for each call, because hundreds of idle connections would otherwise keep one buffer each.
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        match self.stream.try_read(&mut buffer) {
            Ok(0) => Err(CloseReason::Eof),
            Ok(count) => {
                let received = session.receive_bytes(&buffer[..count], outputs);
                received.map(|()| count).map_err(CloseReason::NotQmp)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(0),
            // If QEMU is killed before it has read all commands, the kernel resets the connection.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Err(CloseReason::Eof),
            Err(error) => Err(CloseReason::Io(error)),
        }
    }

    fn write_socket(&self, session: &mut QmpSession<QmpCaller>) -> Result<(), CloseReason> {
        while let Some((bytes, fd)) = session.bytes_to_send() {
            let sent = self
                .stream
                .try_io(Interest::WRITABLE, || send_with_fd(self.stream.as_fd(), bytes, fd));
            match sent {
                Ok(count) => session.mark_sent(count),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                // Replies to earlier commands may still be unread: the read side detects the end after them.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => break,
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Err(CloseReason::Eof),
                Err(error) => return Err(CloseReason::Io(error)),
            }
        }
        Ok(())
    }

    fn dispatch_outputs(&mut self, outputs: &mut Vec<SessionOutput<QmpCaller>>) {
        for output in outputs.drain(..) {
            match output {
                SessionOutput::Done { token, outcome } => token.reply(outcome),
                SessionOutput::Event(event) => {
                    // There may be no subscribers at the moment.
                    let _ = self.events.send(event);
                }
                SessionOutput::Late { id } => tracing::debug!(id, "QEMU responded after the timeout"),
                SessionOutput::Stray(text) if self.logged_strays < MAX_LOGGED_STRAYS => {
                    self.logged_strays += 1;
                    tracing::warn!(text, "unexpected message from QEMU");
                }
                SessionOutput::Stray(_) => {}
            }
        }
    }
}

/// Writes the bytes, and passes the descriptor with the first one.
fn send_with_fd(socket: BorrowedFd<'_>, bytes: &[u8], fd: Option<BorrowedFd<'_>>) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    let fds: Vec<BorrowedFd<'_>> = fd.into_iter().collect();
    if !fds.is_empty() && !ancillary.push(SendAncillaryMessage::ScmRights(&fds)) {
        return Err(io::Error::other("no buffer space to pass the file descriptor"));
    }
    let parts = [io::IoSlice::new(bytes)];
    rustix::net::sendmsg(socket, &parts, &mut ancillary, SendFlags::NOSIGNAL).map_err(io::Error::from)
}
