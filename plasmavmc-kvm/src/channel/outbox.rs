//! The queue of outgoing frames, without a socket.

use std::collections::VecDeque;
use std::time::Instant;

/// The outcome of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SendOutcome {
    Written,
    /// Nothing of it was written by its deadline.
    NotSent,
    /// It was begun but not finished by its deadline. The rest follows when the guest reads again.
    Unfinished {
        written: usize,
    },
    /// The session ended before the frame was finished.
    Disconnected {
        written: usize,
    },
}

struct QueuedFrame<T> {
    bytes: Vec<u8>,
    written: usize,
    deadline: Instant,
    /// `None` once the outcome has been reported.
    token: Option<T>,
}

/// Frames in the order in which they are written.
pub(super) struct Outbox<T> {
    frames: VecDeque<QueuedFrame<T>>,
}

const MAX_FRAMES: usize = 64;

impl<T> Outbox<T> {
    pub fn new() -> Self {
        Self {
            frames: VecDeque::new(),
        }
    }

    pub fn has_space(&self) -> bool {
        self.frames.len() < MAX_FRAMES
    }

    pub fn push(&mut self, bytes: Vec<u8>, deadline: Instant, token: T) {
        self.frames.push_back(QueuedFrame {
            bytes,
            written: 0,
            deadline,
            token: Some(token),
        });
    }

    /// The bytes to write now.
    pub fn pending_bytes(&self) -> Option<&[u8]> {
        self.frames.front().map(|frame| &frame.bytes[frame.written..])
    }

    /// Records that `count` bytes of `next` were written.
    pub fn mark_written(&mut self, count: usize, outcomes: &mut Vec<(T, SendOutcome)>) {
        let Some(frame) = self.frames.front_mut() else { return };
        frame.written += count;
        if frame.written >= frame.bytes.len() {
            let done = self.frames.pop_front().and_then(|frame| frame.token);
            outcomes.extend(done.map(|token| (token, SendOutcome::Written)));
        }
    }

    pub fn next_deadline(&self) -> Option<Instant> {
        let waiting = self.frames.iter().filter(|frame| frame.token.is_some());
        waiting.map(|frame| frame.deadline).min()
    }

    pub fn expire_frames(&mut self, now: Instant, outcomes: &mut Vec<(T, SendOutcome)>) {
        self.frames.retain_mut(|frame| {
            if frame.deadline > now {
                return true;
            }
            let outcome = match frame.written {
                0 => SendOutcome::NotSent,
                written => SendOutcome::Unfinished { written },
            };
            outcomes.extend(frame.token.take().map(|token| (token, outcome)));
            frame.written > 0
        });
    }

    /// The session ended: none of these frames may go to the next session.
    pub fn abort_frames(&mut self, outcomes: &mut Vec<(T, SendOutcome)>) {
        for frame in self.frames.drain(..) {
            let outcome = SendOutcome::Disconnected { written: frame.written };
            outcomes.extend(frame.token.map(|token| (token, outcome)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_frame_that_was_begun_is_finished_and_one_that_was_not_is_taken_back() {
        let start = Instant::now();
        let mut outbox = Outbox::new();
        let mut outcomes = Vec::new();
        outbox.push(b"first".to_vec(), start, 1);
        outbox.push(b"second".to_vec(), start, 2);
        outbox.push(b"third".to_vec(), start + Duration::from_secs(1), 3);
        outbox.mark_written(2, &mut outcomes);
        outbox.expire_frames(start, &mut outcomes);
        assert_eq!(
            outcomes,
            [(1, SendOutcome::Unfinished { written: 2 }), (2, SendOutcome::NotSent)]
        );
        assert_eq!(outbox.next_deadline(), Some(start + Duration::from_secs(1)));

        outcomes.clear();
        assert_eq!(outbox.pending_bytes(), Some(&b"rst"[..]));
        outbox.mark_written(3, &mut outcomes);
        assert_eq!(outbox.pending_bytes(), Some(&b"third"[..]));
        outbox.mark_written(5, &mut outcomes);
        assert_eq!(outcomes, [(3, SendOutcome::Written)], "its fate was told before");
        assert_eq!(outbox.pending_bytes(), None);
    }

    #[test]
    fn nothing_goes_over_into_the_next_session() {
        let start = Instant::now();
        let mut outbox = Outbox::new();
        let mut outcomes = Vec::new();
        outbox.push(b"first".to_vec(), start, 1);
        outbox.push(b"second".to_vec(), start, 2);
        outbox.mark_written(1, &mut outcomes);
        outbox.abort_frames(&mut outcomes);
        let gone = |written| SendOutcome::Disconnected { written };
        assert_eq!(outcomes, [(1, gone(1)), (2, gone(0))]);
        assert_eq!(outbox.pending_bytes(), None);
    }
}
