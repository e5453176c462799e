//! The handles by which the rest of the program uses a channel.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::inbox::{ChannelEvent, Inbox};
use super::outbox::SendOutcome;
use super::socket::{Listener, SocketError};
use super::task::{ChannelCommand, ChannelTask};

/// The number of commands that may be queued for the task.
const QUEUE_CAPACITY: usize = 32;
/// The longest frame that is sent.
const MAX_FRAME_BYTES: usize = 8 * 1024 * 1024;

/// The settings of a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChannelOptions {
    /// The maximum size of data that waits for the consumer; the rest is dropped and counted.
    pub inbox_bytes: usize,
}

impl Default for ChannelOptions {
    fn default() -> Self {
        Self {
            inbox_bytes: 4 * 1024 * 1024,
        }
    }
}

/// The state of the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ChannelState {
    /// The number of connections so far.
    pub sessions: u64,
    pub connected: bool,
    /// The process that is connected, as the kernel reports it.
    pub peer_pid: Option<i32>,
}

/// Why a frame was not passed to QEMU. Success does not mean that the guest has read the frame.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    #[error("QEMU is not connected to {path:?}")]
    NotConnected { path: PathBuf },
    #[error("writing to {path:?} timed out after {} s: the guest is not reading", after.as_secs_f32())]
    NotSent { path: PathBuf, after: Duration },
    /// The rest follows, unless the session ends.
    #[error("only {written} bytes could be written to {path:?} within {} s: the guest is not reading", after.as_secs_f32())]
    Unfinished {
        path: PathBuf,
        written: usize,
        after: Duration,
    },
    #[error("QEMU disconnected from {path:?} after {written} bytes of the frame")]
    Disconnected { path: PathBuf, written: usize },
    #[error("a frame of {bytes} bytes exceeds the channel limit of {limit}")]
    TooLong { bytes: usize, limit: usize },
    #[error("the channel {path:?} was closed by the server")]
    Closed { path: PathBuf },
}

impl SendError {
    /// Whether QEMU has received a part of the frame.
    pub fn is_partially_sent(&self) -> bool {
        match self {
            Self::Unfinished { .. } => true,
            Self::Disconnected { written, .. } => *written > 0,
            Self::NotConnected { .. } | Self::NotSent { .. } | Self::TooLong { .. } | Self::Closed { .. } => false,
        }
    }
}

/// The consumer's end of a channel. The listener and its socket file are removed when it is dropped or closed.
#[derive(Debug)]
pub struct Channel {
    inbox: Arc<Inbox>,
    sender: ChannelSender,
    state: watch::Receiver<ChannelState>,
    /// Dropping it ends the task.
    _alive: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Channel {
    /// Listens at `path`, replacing an older socket. Needs a tokio runtime.
    pub fn listen(path: &Path, options: ChannelOptions) -> Result<Self, SocketError> {
        let listener = Listener::bind(path)?;
        let inbox = Arc::new(Inbox::new(options.inbox_bytes));
        let (commands, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let (publish, state) = watch::channel(ChannelState::default());
        let (alive, released) = oneshot::channel();
        let task = ChannelTask::new(listener, Arc::clone(&inbox), receiver, publish);
        Ok(Self {
            inbox,
            sender: ChannelSender {
                commands,
                path: path.into(),
            },
            state,
            _alive: alive,
            task: tokio::spawn(task.run(released)),
        })
    }

    /// The next entry; `None` once the channel has ended. Cancel-safe.
    pub async fn receive(&mut self) -> Option<ChannelEvent> {
        self.inbox.take().await
    }

    /// The writer's end. Its clones do not keep the channel open.
    pub fn sender(&self) -> ChannelSender {
        self.sender.clone()
    }

    pub fn state(&self) -> watch::Receiver<ChannelState> {
        self.state.clone()
    }

    /// The total number of bytes that were dropped because the consumer did not take them.
    pub fn lost_bytes(&self) -> u64 {
        self.inbox.lost_bytes()
    }

    /// Ends the session and the listener, and waits until their descriptors are closed.
    pub async fn close(self) {
        let Self { _alive, task, .. } = self;
        drop(_alive);
        // The task ends at once. If it panicked, the runtime has reported it.
        let _ = task.await;
    }
}

/// Writes frames into a channel.
#[derive(Debug, Clone)]
pub struct ChannelSender {
    commands: mpsc::Sender<ChannelCommand>,
    path: Arc<Path>,
}

impl ChannelSender {
    /// Writes a whole frame, after all earlier ones. Fails at once if QEMU is not connected.
    pub async fn send(&self, frame: Vec<u8>, timeout: Duration) -> Result<(), SendError> {
        let path = || self.path.to_path_buf();
        if frame.len() > MAX_FRAME_BYTES {
            return Err(SendError::TooLong {
                bytes: frame.len(),
                limit: MAX_FRAME_BYTES,
            });
        }
        let deadline = Instant::now() + timeout;
        let (reply, outcome) = oneshot::channel();
        let command = ChannelCommand::Send { frame, deadline, reply };
        match tokio::time::timeout_at(deadline.into(), self.commands.send(command)).await {
            Err(_) => {
                return Err(SendError::NotSent {
                    path: path(),
                    after: timeout,
                });
            }
            Ok(Err(_)) => return Err(SendError::Closed { path: path() }),
            Ok(Ok(())) => {}
        }
        // The task enforces the deadline, because only the task knows how much was written.
        let path = path();
        match outcome.await {
            Ok(Some(SendOutcome::Written)) => Ok(()),
            Ok(Some(SendOutcome::NotSent)) => Err(SendError::NotSent { path, after: timeout }),
            Ok(Some(SendOutcome::Unfinished { written })) => Err(SendError::Unfinished {
                path,
                written,
                after: timeout,
            }),
            Ok(Some(SendOutcome::Disconnected { written })) => Err(SendError::Disconnected { path, written }),
            Ok(None) => Err(SendError::NotConnected { path }),
            Err(_) => Err(SendError::Closed { path }),
        }
    }

    /// Ends the session. QEMU then reconnects.
    pub async fn disconnect(&self) {
        // A closed channel has no session either.
        let _ = self.commands.send(ChannelCommand::Disconnect).await;
    }
}
