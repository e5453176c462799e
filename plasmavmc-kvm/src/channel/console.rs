//! A serial console: its recent output, and any number of watchers.
//!
//! Watchers read directly from the scroll-back, each at its own position, so a slow watcher costs nothing: when the
//! data it needs has been overwritten, it learns how many bytes it missed.
//!
//! Must never: slow the guest down because a watcher is slow, or lose the scroll-back when QEMU reconnects.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::inbox::ChannelEvent;
use super::port::{Channel, ChannelSender, SendError};

/// The last bytes of a console, with their position in its whole output.
#[derive(Debug)]
struct Scrollback {
    bytes: VecDeque<u8>,
    /// The position of the first byte that is kept.
    start: u64,
    limit_bytes: usize,
}

impl Scrollback {
    fn end_position(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    fn append(&mut self, bytes: &[u8]) {
        self.bytes.extend(bytes);
        let surplus = self.bytes.len().saturating_sub(self.limit_bytes);
        self.bytes.drain(..surplus);
        self.start += surplus as u64;
    }

    /// Lost bytes still count in the positions.
    fn skip_lost_bytes(&mut self, count: u64) {
        self.start = self.end_position() + count;
        self.bytes.clear();
    }

    fn bytes_from(&self, position: u64) -> Vec<u8> {
        let skipped = usize::try_from(position.saturating_sub(self.start)).unwrap_or(usize::MAX);
        self.bytes.iter().skip(skipped).copied().collect()
    }
}

/// Returns the console's output from before this process was attached.
pub type HistoryLoader = Box<dyn FnOnce() -> Vec<u8> + Send>;

/// What a watcher receives next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConsoleChunk {
    Bytes(Vec<u8>),
    /// This many bytes were overwritten before the watcher read them.
    Missed {
        bytes: u64,
    },
}

/// A console and its scroll-back. It ends when it is dropped or closed.
#[derive(Debug)]
pub struct Console {
    scrollback: Arc<Mutex<Scrollback>>,
    /// The total number of bytes that the console has written.
    end_position: watch::Receiver<u64>,
    sender: ChannelSender,
    /// Dropping it ends the task.
    _alive: tokio::sync::oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Console {
    pub fn attach(channel: Channel, scrollback_bytes: usize) -> Self {
        Self::reattach(channel, scrollback_bytes, Box::new(Vec::new))
    }

    /// Attaches to a console that another server was attached to before. `history` is called when QEMU has connected:
    /// from then on no output is missed, and output from the same moment is shown twice rather than not at all.
    pub fn reattach(channel: Channel, scrollback_bytes: usize, history: HistoryLoader) -> Self {
        let scrollback = Arc::new(Mutex::new(Scrollback {
            bytes: VecDeque::new(),
            start: 0,
            limit_bytes: scrollback_bytes,
        }));
        let (end_sender, end_position) = watch::channel(0);
        let (alive, released) = tokio::sync::oneshot::channel();
        let sender = channel.sender();
        let task = tokio::spawn(fill_scrollback(
            channel,
            Arc::clone(&scrollback),
            end_sender,
            released,
            history,
        ));
        Self {
            scrollback,
            end_position,
            sender,
            _alive: alive,
            task,
        }
    }

    /// A new watcher, which first receives the scroll-back.
    pub fn watch(&self) -> ConsoleWatcher {
        ConsoleWatcher {
            position: self.scrollback.lock().start,
            scrollback: Arc::clone(&self.scrollback),
            end_position: self.end_position.clone(),
        }
    }

    /// The output that is still kept.
    pub fn scrollback(&self) -> Vec<u8> {
        self.scrollback.lock().bytes_from(0)
    }

    /// Sends input to the console.
    pub async fn write(&self, bytes: Vec<u8>, timeout: Duration) -> Result<(), SendError> {
        self.sender.send(bytes, timeout).await
    }

    /// Ends the console and its channel, and waits for both.
    pub async fn close(self) {
        let Self { _alive, task, .. } = self;
        drop(_alive);
        // The task ends at once. If it panicked, the runtime has reported it.
        let _ = task.await;
    }
}

async fn fill_scrollback(
    mut channel: Channel,
    scrollback: Arc<Mutex<Scrollback>>,
    end_sender: watch::Sender<u64>,
    mut released: tokio::sync::oneshot::Receiver<()>,
    history: HistoryLoader,
) {
    let mut history = Some(history);
    loop {
        let incoming = tokio::select! {
            _ = &mut released => break,
            incoming = channel.receive() => incoming,
        };
        let end = {
            let mut scrollback = scrollback.lock();
            match incoming {
                Some(ChannelEvent::Data(bytes)) => scrollback.append(&bytes),
                Some(ChannelEvent::Lost { bytes }) => scrollback.skip_lost_bytes(bytes),
                Some(ChannelEvent::Connected) => {
                    if let Some(history) = history.take() {
                        scrollback.append(&history());
                    }
                }
                Some(ChannelEvent::Disconnected) => {}
                None => break,
            }
            scrollback.end_position()
        };
        end_sender.send_replace(end);
    }
    channel.close().await;
}

/// A reader of a console's output.
#[derive(Debug, Clone)]
pub struct ConsoleWatcher {
    scrollback: Arc<Mutex<Scrollback>>,
    end_position: watch::Receiver<u64>,
    /// The position up to which it has read.
    position: u64,
}

impl ConsoleWatcher {
    /// The next output; `None` once the console has ended and everything was read. Cancel-safe.
    pub async fn next(&mut self) -> Option<ConsoleChunk> {
        loop {
            // Before reading, so that output that arrives after the read wakes us up again.
            self.end_position.borrow_and_update();
            if let Some(seen) = self.try_next() {
                return Some(seen);
            }
            if self.end_position.changed().await.is_err() {
                return self.try_next();
            }
        }
    }

    fn try_next(&mut self) -> Option<ConsoleChunk> {
        let scrollback = self.scrollback.lock();
        if self.position < scrollback.start {
            let bytes = scrollback.start - self.position;
            self.position = scrollback.start;
            return Some(ConsoleChunk::Missed { bytes });
        }
        let bytes = scrollback.bytes_from(self.position);
        self.position = scrollback.end_position();
        (!bytes.is_empty()).then_some(ConsoleChunk::Bytes(bytes))
    }
}
