//! The task that owns a channel's listener and its session.
//!
//! Must never: wait for anything except sockets, commands and the next deadline.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot, watch};

use super::inbox::{ChannelEvent, Inbox};
use super::outbox::{Outbox, SendOutcome};
use super::port::ChannelState;
use super::socket::Listener;

const READ_BUFFER_BYTES: usize = 64 * 1024;
/// The maximum number of consecutive reads before the task checks commands and deadlines again.
const MAX_CONSECUTIVE_READS: usize = 16;
/// A process without free descriptors cannot accept; it must pause before it tries again.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Commands from the channel's handles to the task.
pub(super) enum ChannelCommand {
    Send {
        frame: Vec<u8>,
        deadline: Instant,
        /// Receives `None` if there is no session.
        reply: oneshot::Sender<Option<SendOutcome>>,
    },
    Disconnect,
}

type OutcomeSender = oneshot::Sender<Option<SendOutcome>>;

pub(super) struct ChannelTask {
    listener: Listener,
    inbox: Arc<Inbox>,
    commands: mpsc::Receiver<ChannelCommand>,
    publish: watch::Sender<ChannelState>,
    session: Option<UnixStream>,
    outbox: Outbox<OutcomeSender>,
    outcomes: Vec<(OutcomeSender, SendOutcome)>,
    accept_after: Option<Instant>,
}

/// Whether a session's stream is still open.
#[derive(PartialEq, Eq)]
enum StreamState {
    Open,
    Ended,
}

impl ChannelTask {
    pub fn new(
        listener: Listener,
        inbox: Arc<Inbox>,
        commands: mpsc::Receiver<ChannelCommand>,
        publish: watch::Sender<ChannelState>,
    ) -> Self {
        Self {
            listener,
            inbox,
            commands,
            publish,
            session: None,
            outbox: Outbox::new(),
            outcomes: Vec::new(),
            accept_after: None,
        }
    }

    pub async fn run(mut self, mut released: oneshot::Receiver<()>) {
        loop {
            let deadline = self.outbox.next_deadline();
            let wants_to_write = self.outbox.pending_bytes().is_some();
            tokio::select! {
                _ = &mut released => break,
                accepted = self.listener.accept(), if self.accept_after.is_none() => self.handle_accept(accepted),
                () = wait_for_deadline(self.accept_after) => self.accept_after = None,
                Some(command) = self.commands.recv() => self.handle_command(command),
                ready = wait_socket_ready(self.session.as_ref(), wants_to_write) => self.handle_io(ready),
                () = wait_for_deadline(deadline) => {}
            }
            self.outbox.expire_frames(Instant::now(), &mut self.outcomes);
            self.report_send_outcomes();
        }
        self.end_session();
        self.report_send_outcomes();
        self.inbox.close();
    }

    fn handle_accept(&mut self, accepted: io::Result<UnixStream>) {
        let stream = match accepted {
            Ok(stream) => stream,
            Err(error) => {
                tracing::warn!(path = ?self.listener.path(), %error, "cannot accept QEMU's connection");
                self.accept_after = Some(Instant::now() + ACCEPT_RETRY_DELAY);
                return;
            }
        };
        // The old connection may still hold data that QEMU wrote before it gave the connection up.
        self.read_available();
        self.end_session();
        let peer_pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
        self.session = Some(stream);
        self.inbox.put(ChannelEvent::Connected);
        self.publish.send_modify(|state| {
            state.sessions += 1;
            state.connected = true;
            state.peer_pid = peer_pid;
        });
    }

    fn handle_command(&mut self, command: ChannelCommand) {
        match command {
            // The queue is full because the guest does not read: the frame is not sent.
            ChannelCommand::Send { reply, .. } if !self.outbox.has_space() => {
                self.outcomes.push((reply, SendOutcome::NotSent))
            }
            ChannelCommand::Send { frame, deadline, reply } if self.session.is_some() => {
                self.outbox.push(frame, deadline, reply)
            }
            ChannelCommand::Send { reply, .. } => {
                // The sender may have stopped waiting.
                let _ = reply.send(None);
            }
            ChannelCommand::Disconnect => self.end_session(),
        }
    }

    fn handle_io(&mut self, ready: io::Result<tokio::io::Ready>) {
        let Ok(ready) = ready else { return self.end_session() };
        let ended = ready.is_readable() && self.read_available() == StreamState::Ended;
        if ready.is_writable() {
            self.write_outbox();
        }
        if ended {
            self.end_session();
        }
    }

    /// Reads the available data, with at most `MAX_CONSECUTIVE_READS` reads.
    fn read_available(&mut self) -> StreamState {
        let Some(session) = &self.session else {
            return StreamState::Open;
        };
        // Allocated for each call, because hundreds of idle channels would otherwise keep one buffer each.
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        for _ in 0..MAX_CONSECUTIVE_READS {
            match session.try_read(&mut buffer) {
                Ok(0) => return StreamState::Ended,
                Ok(count) => self.inbox.put_data(&buffer[..count]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return StreamState::Open,
                // After any error the connection has ended, and QEMU opens a new one.
                Err(_) => return StreamState::Ended,
            }
        }
        StreamState::Open
    }

    /// Writes as much as the socket accepts. The end of the session is detected by reading, after the last received
    /// bytes.
    fn write_outbox(&mut self) {
        let Some(session) = &self.session else { return };
        while let Some(bytes) = self.outbox.pending_bytes() {
            match session.try_write(bytes) {
                Ok(count) => self.outbox.mark_written(count, &mut self.outcomes),
                Err(_) => return,
            }
        }
    }

    fn end_session(&mut self) {
        if self.session.take().is_none() {
            return;
        }
        self.outbox.abort_frames(&mut self.outcomes);
        self.inbox.put(ChannelEvent::Disconnected);
        self.publish.send_modify(|state| {
            state.connected = false;
            state.peer_pid = None;
        });
    }

    fn report_send_outcomes(&mut self) {
        for (reply, fate) in self.outcomes.drain(..) {
            // The sender may have stopped waiting.
            let _ = reply.send(Some(fate));
        }
    }
}

async fn wait_socket_ready(session: Option<&UnixStream>, wants_to_write: bool) -> io::Result<tokio::io::Ready> {
    let interest = if wants_to_write {
        Interest::READABLE | Interest::WRITABLE
    } else {
        Interest::READABLE
    };
    match session {
        Some(session) => session.ready(interest).await,
        None => std::future::pending().await,
    }
}

/// Returns at the deadline; never returns without one.
pub async fn wait_for_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
}
