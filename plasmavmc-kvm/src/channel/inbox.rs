//! A bounded queue of received data that the consumer has not taken yet.
//!
//! Must never: block the reader, or lose data without a mark in its place.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// What a channel's consumer receives, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChannelEvent {
    /// QEMU has connected. A partial frame from before will never be completed.
    Connected,
    Data(Vec<u8>),
    /// This many bytes are missing here, because the consumer did not take them in time.
    Lost {
        bytes: u64,
    },
    Disconnected,
}

/// Small reads are combined up to this size.
const MAX_COALESCED_BYTES: usize = 64 * 1024;
/// Limits the connection changes that are kept while the consumer takes nothing.
const MAX_ENTRIES: usize = 4096;

/// A queue from the task to the consumer.
#[derive(Debug)]
pub(super) struct Inbox {
    state: Mutex<InboxState>,
    filled: Notify,
}

#[derive(Debug, Default)]
struct InboxState {
    entries: VecDeque<ChannelEvent>,
    bytes: usize,
    limit_bytes: usize,
    lost_bytes: u64,
    closed: bool,
}

impl Inbox {
    pub fn new(limit_bytes: usize) -> Self {
        Self {
            state: Mutex::new(InboxState {
                limit_bytes,
                ..InboxState::default()
            }),
            filled: Notify::new(),
        }
    }

    pub fn put(&self, incoming: ChannelEvent) {
        self.state.lock().put(incoming);
        self.filled.notify_one();
    }

    pub fn put_data(&self, bytes: &[u8]) {
        self.state.lock().put_data(bytes);
        self.filled.notify_one();
    }

    /// Marks the end of the queue.
    pub fn close(&self) {
        self.state.lock().closed = true;
        self.filled.notify_one();
    }

    /// The next entry; `None` once the channel is closed and everything was taken. For one consumer only. Cancel-safe.
    pub async fn take(&self) -> Option<ChannelEvent> {
        loop {
            {
                let mut state = self.state.lock();
                if let Some(incoming) = state.take() {
                    return Some(incoming);
                }
                if state.closed {
                    return None;
                }
            }
            self.filled.notified().await;
        }
    }

    /// The total number of dropped bytes.
    pub fn lost_bytes(&self) -> u64 {
        self.state.lock().lost_bytes
    }
}

impl InboxState {
    fn put(&mut self, incoming: ChannelEvent) {
        if self.entries.len() >= MAX_ENTRIES {
            // A consumer that is this far behind cannot follow anyway: one mark replaces all entries.
            let lost = std::mem::take(&mut self.entries).iter().map(entry_bytes).sum();
            self.lost_bytes += self.bytes as u64;
            self.bytes = 0;
            self.entries.push_back(ChannelEvent::Lost { bytes: lost });
        }
        self.entries.push_back(incoming);
    }

    fn put_data(&mut self, bytes: &[u8]) {
        if self.bytes + bytes.len() > self.limit_bytes {
            let more = bytes.len() as u64;
            self.lost_bytes += more;
            match self.entries.back_mut() {
                Some(ChannelEvent::Lost { bytes }) => *bytes += more,
                _ => self.put(ChannelEvent::Lost { bytes: more }),
            }
            return;
        }
        match self.entries.back_mut() {
            Some(ChannelEvent::Data(last)) if last.len() + bytes.len() <= MAX_COALESCED_BYTES => {
                last.extend_from_slice(bytes)
            }
            _ => self.put(ChannelEvent::Data(bytes.to_vec())),
        }
        self.bytes += bytes.len();
    }

    fn take(&mut self) -> Option<ChannelEvent> {
        let incoming = self.entries.pop_front()?;
        if let ChannelEvent::Data(bytes) = &incoming {
            self.bytes -= bytes.len();
        }
        Some(incoming)
    }
}

/// The number of bytes that are lost when this entry is dropped.
fn entry_bytes(incoming: &ChannelEvent) -> u64 {
    match incoming {
        ChannelEvent::Data(bytes) => bytes.len() as u64,
        ChannelEvent::Lost { bytes } => *bytes,
        ChannelEvent::Connected | ChannelEvent::Disconnected => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn taken(inbox: &Inbox) -> Vec<ChannelEvent> {
        inbox.close();
        let mut all = Vec::new();
        while let Some(incoming) = inbox.take().await {
            all.push(incoming);
        }
        all
    }

    #[tokio::test]
    async fn what_does_not_fit_is_dropped_counted_and_marked_in_its_place() {
        let inbox = Inbox::new(10);
        inbox.put(ChannelEvent::Connected);
        inbox.put_data(b"12345678");
        inbox.put_data(b"abc");
        inbox.put_data(b"def");
        assert_eq!(inbox.take().await, Some(ChannelEvent::Connected));
        assert_eq!(inbox.take().await, Some(ChannelEvent::Data(b"12345678".to_vec())));
        inbox.put_data(b"later");
        assert_eq!(inbox.lost_bytes(), 6);
        let rest = taken(&inbox).await;
        assert_eq!(
            rest,
            [ChannelEvent::Lost { bytes: 6 }, ChannelEvent::Data(b"later".to_vec())]
        );
    }

    #[tokio::test]
    async fn small_reads_are_gathered_within_one_session_only() {
        let inbox = Inbox::new(100);
        inbox.put_data(b"ab");
        inbox.put_data(b"cd");
        inbox.put(ChannelEvent::Disconnected);
        inbox.put_data(b"ef");
        let all = taken(&inbox).await;
        let data = |bytes: &[u8]| ChannelEvent::Data(bytes.to_vec());
        assert_eq!(all, [data(b"abcd"), ChannelEvent::Disconnected, data(b"ef")]);
    }

    #[tokio::test]
    async fn a_storm_of_connections_takes_no_more_than_its_bound() {
        let inbox = Inbox::new(1_000_000);
        for _ in 0..10 * MAX_ENTRIES {
            inbox.put(ChannelEvent::Connected);
            inbox.put_data(b"x");
            inbox.put(ChannelEvent::Disconnected);
        }
        let all = taken(&inbox).await;
        assert!(all.len() <= MAX_ENTRIES, "{}", all.len());
        let kept = all.iter().map(entry_bytes).sum::<u64>();
        assert_eq!(kept, 10 * MAX_ENTRIES as u64, "bytes vanished without a mark");
        assert_eq!(all.last(), Some(&ChannelEvent::Disconnected));
    }
}
