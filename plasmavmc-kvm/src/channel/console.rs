//! A serial console: its recent output, and any number of watchers.
//!
//! QEMU appends the output to a log, and reads the input from a FIFO. A socket would not do: QEMU holds the serial port
//! until its peer reads, so a server that hangs would stall the guest after some hundred bytes.
//!
//! Watchers read the log, each at its own position, so a slow watcher costs nothing: when the data it needs has been
//! trimmed, it learns how many bytes it missed. Nothing is polled while nobody watches.
//!
//! Must never: make the guest wait for a watcher, or for this server.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::port::SendError;
use crate::file;

/// How much output a new watcher gets, and the size of the largest chunk.
const SCROLLBACK_BYTES: u64 = 256 * 1024;
const POLL_INTERVAL: Duration = Duration::from_millis(15);

#[derive(Debug)]
struct ConsoleLog {
    file: Option<File>,
    /// The position of the file's first byte in the whole output. It is locked while the file is trimmed.
    start: Mutex<u64>,
}

impl ConsoleLog {
    fn length_bytes(&self) -> u64 {
        let found = self.file.as_ref().and_then(|file| file.metadata().ok());
        found.map_or(0, |found| found.len())
    }

    fn read_chunk(&self, offset: u64) -> io::Result<Vec<u8>> {
        let wanted = self.length_bytes().saturating_sub(offset).min(SCROLLBACK_BYTES);
        let mut bytes = vec![0; wanted as usize];
        if let Some(file) = self.file.as_ref().filter(|_| wanted > 0) {
            let count = file.read_at(&mut bytes, offset)?;
            bytes.truncate(count);
        }
        Ok(bytes)
    }
}

/// What a watcher receives next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConsoleChunk {
    Bytes(Vec<u8>),
    /// This many bytes were trimmed before the watcher read them.
    Missed {
        bytes: u64,
    },
}

/// The console of a QEMU. It ends when it is dropped.
#[derive(Debug)]
pub struct Console {
    log: Arc<ConsoleLog>,
    input: Option<File>,
    /// Dropping it ends the watchers.
    alive: watch::Sender<()>,
}

impl Console {
    /// `input` must not block. Without a log the console is silent, and without `input` it refuses writes.
    pub fn new(log: Option<File>, input: Option<File>) -> Self {
        Self {
            log: Arc::new(ConsoleLog {
                file: log,
                start: Mutex::new(0),
            }),
            input,
            alive: watch::Sender::new(()),
        }
    }

    /// A new watcher, which first receives the scroll-back.
    pub fn watch(&self) -> ConsoleWatcher {
        let start = self.log.start.lock();
        ConsoleWatcher {
            position: *start + self.log.length_bytes().saturating_sub(SCROLLBACK_BYTES),
            log: Arc::clone(&self.log),
            alive: self.alive.subscribe(),
        }
    }

    /// The recent output.
    pub fn scrollback(&self) -> Vec<u8> {
        match self.watch().try_next() {
            Ok(Some(ConsoleChunk::Bytes(bytes))) => bytes,
            _ => Vec::new(),
        }
    }

    /// Keeps the positions of the watchers while `trim` removes the beginning of the log, and returns its length.
    pub fn trim_log(&self, trim: impl FnOnce() -> io::Result<u64>) -> io::Result<u64> {
        let mut start = self.log.start.lock();
        let bytes = trim()?;
        // QEMU chooses the length of the file.
        *start = start.saturating_add(bytes).min(u64::MAX / 2);
        Ok(bytes)
    }

    /// Sends input to the console. What is not written by the deadline is dropped.
    pub async fn write(&self, bytes: Vec<u8>, limit: Duration) -> Result<(), SendError> {
        let path = PathBuf::from(file::CONSOLE_INPUT);
        let Some(mut input) = self.input.as_ref() else {
            return Err(SendError::NotConnected { path });
        };
        let (deadline, mut written) = (Instant::now() + limit, 0);
        while written < bytes.len() {
            match input.write(&bytes[written..]) {
                Ok(count) => written += count,
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                    return Err(SendError::Disconnected { path, written });
                }
                Err(_) if Instant::now() >= deadline => return Err(SendError::NotSent { path, after: limit }),
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
        Ok(())
    }
}

/// A reader of a console's output.
#[derive(Debug, Clone)]
pub struct ConsoleWatcher {
    log: Arc<ConsoleLog>,
    alive: watch::Receiver<()>,
    /// The position up to which it has read.
    position: u64,
}

impl ConsoleWatcher {
    /// The next output; `None` once the console has ended and everything was read, or if the log cannot be read.
    /// Cancel-safe.
    pub async fn next(&mut self) -> Option<ConsoleChunk> {
        loop {
            if let Some(chunk) = self.try_next().ok()? {
                return Some(chunk);
            }
            // Nothing is ever sent, so only the end of the console comes before the timeout.
            if timeout(POLL_INTERVAL, self.alive.changed()).await.is_ok() {
                return self.try_next().ok()?;
            }
        }
    }

    fn try_next(&mut self) -> io::Result<Option<ConsoleChunk>> {
        let start = self.log.start.lock();
        if self.position < *start {
            let bytes = *start - self.position;
            self.position = *start;
            return Ok(Some(ConsoleChunk::Missed { bytes }));
        }
        let bytes = self.log.read_chunk(self.position - *start)?;
        self.position += bytes.len() as u64;
        Ok((!bytes.is_empty()).then_some(ConsoleChunk::Bytes(bytes)))
    }
}
