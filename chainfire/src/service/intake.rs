//! Bounds what HTTP/2 holds for a client where no route can see it.
//!
//! - HTTP/2 parses all requests that it can read before the first one starts. So it gets them one by one, and none
//!   while a few have not started.
//! - An unread DATA frame keeps the whole buffer that it was read into, however short it is. Frames that are close
//!   together share one. The program is asked to pay for that, and the connection is closed if it refuses.
//!
//! Only the headers of frames are looked at. HTTP/2 checks them, and ends the connection if they are wrong.
//!
//! Must never: pass on a byte after the headers of a request before HTTP/2 has handed that request over. That is how
//! the stream of a request is known.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::io::{AsyncBufRead, AsyncRead, BufReader, ReadBuf};

const MAX_UNSTARTED_REQUESTS: usize = 4;
/// The size of the largest frame.
const BUFFER_BYTES: usize = 16 << 10;
/// HTTP/2 doubles its read buffer when a frame does not fit, which can happen until it holds two of the largest.
const MAX_KEPT_BUFFER_BYTES: usize = 4 * BUFFER_BYTES;
/// The entry of an unread frame in the queue of its stream.
const QUEUED_FRAME_BYTES: usize = 256;
const MAX_PADDING_BYTES: usize = 256;
/// Less than this is part of the cost of a call.
const CHARGE_STEP_BYTES: usize = 64 << 10;

const FRAME_HEADER_BYTES: usize = 9;
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const PADDED_FLAG: u8 = 8;

/// What one connection has received, and no route has taken yet.
#[derive(Clone, Default)]
pub struct Intake(Arc<Mutex<IntakeState>>);

#[derive(Default)]
struct IntakeState {
    unstarted_requests: usize,
    /// Waits for a request to start.
    reader: Option<Waker>,
    /// The stream of the last HEADERS frame.
    last_stream: u32,
    /// For each stream whose body is still held.
    unread: HashMap<u32, UnreadFrames>,
    /// How much all unread frames may keep besides their content.
    slack_bytes: usize,
    /// How much was received since there was no slack. The buffers that are kept hold no more than that.
    received_bytes: usize,
    charged_bytes: usize,
    charge: Option<Box<dyn FnMut(usize) -> bool + Send>>,
}

#[derive(Default)]
struct UnreadFrames {
    /// For each frame, the oldest first: how much it keeps besides its content and the buffer of the oldest.
    slack: VecDeque<usize>,
    /// Where in the connection the newest one ends.
    end: u64,
}

impl fmt::Debug for Intake {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Intake").finish_non_exhaustive()
    }
}

impl Intake {
    pub fn charge_with(&self, charge: impl FnMut(usize) -> bool + Send + 'static) {
        let mut state = self.0.lock();
        state.charge = Some(Box::new(charge));
        state.charged_bytes = 0;
    }

    /// Records the request that HTTP/2 has just handed over.
    pub fn begin_request(&self, body: Incoming) -> (UnstartedRequest, RequestBody) {
        let mut state = self.0.lock();
        let stream = state.last_stream;
        state.unstarted_requests += 1;
        state.unread.entry(stream).or_default();
        let intake = self.clone();
        (UnstartedRequest(self.clone()), RequestBody { body, stream, intake })
    }
}

impl IntakeState {
    /// `start` is where its payload begins in the connection.
    fn add_frame(&mut self, stream: u32, start: u64, length: usize, padding_bytes: usize) {
        // HTTP/2 discards the frames of other streams.
        let Some(unread) = self.unread.get_mut(&stream) else {
            return;
        };
        let gap = if unread.slack.is_empty() {
            self.slack_bytes += MAX_KEPT_BUFFER_BYTES;
            0
        } else {
            start.saturating_sub(unread.end).min(MAX_KEPT_BUFFER_BYTES as u64) as usize
        };
        let slack = gap + padding_bytes + QUEUED_FRAME_BYTES;
        unread.slack.push_back(slack);
        unread.end = start + length as u64;
        self.slack_bytes += slack;
        self.received_bytes = self.received_bytes.saturating_add(QUEUED_FRAME_BYTES);
    }

    /// Releases the oldest frames of a stream.
    fn release_frames(&mut self, stream: u32, count: usize) {
        if let Some(unread) = self.unread.get_mut(&stream).filter(|unread| !unread.slack.is_empty()) {
            let count = count.min(unread.slack.len());
            self.slack_bytes -= unread.slack.drain(..count).sum::<usize>();
            if unread.slack.is_empty() {
                self.slack_bytes -= MAX_KEPT_BUFFER_BYTES;
                unread.slack.shrink_to(8);
            }
        }
        // If this is refused, the next read asks again and reports it.
        self.update_charge();
    }

    /// Returns whether the program pays.
    fn update_charge(&mut self) -> bool {
        if self.slack_bytes == 0 {
            self.received_bytes = 0;
        }
        let bytes = self.slack_bytes.min(self.received_bytes);
        let bytes = bytes - bytes % CHARGE_STEP_BYTES;
        let is_paid = bytes == self.charged_bytes || self.charge.as_mut().is_none_or(|charge| charge(bytes));
        self.charged_bytes = if is_paid { bytes } else { 0 };
        is_paid
    }
}

/// Drop it when the task of the request runs.
pub struct UnstartedRequest(Intake);

impl Drop for UnstartedRequest {
    fn drop(&mut self) {
        let Self(Intake(state)) = self;
        let mut state = state.lock();
        state.unstarted_requests -= 1;
        if let Some(reader) = state.reader.take() {
            reader.wake();
        }
    }
}

/// The body of a request. It reports which frames have been read.
pub struct RequestBody {
    body: Incoming,
    stream: u32,
    intake: Intake,
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let next = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &next
            && frame.data_ref().is_some_and(|data| !data.is_empty())
        {
            self.intake.0.lock().release_frames(self.stream, 1);
        }
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let mut state = self.intake.0.lock();
        state.release_frames(self.stream, usize::MAX);
        state.unread.remove(&self.stream);
    }
}

/// Follows the frames of a connection.
#[derive(Default)]
struct FrameScanner {
    has_begun: bool,
    /// Where in the connection the current frame ends.
    frame_end: u64,
    /// What has arrived of the next frame's header.
    header: Vec<u8>,
    remaining_payload_bytes: usize,
    /// Whether the current frame may complete a request. Once it has ended, nothing is scanned until this is cleared.
    has_fields: bool,
}

impl FrameScanner {
    fn is_after_fields(&self) -> bool {
        self.has_fields && self.remaining_payload_bytes == 0
    }

    /// Returns how many of these bytes may be passed on.
    fn scan(&mut self, bytes: &[u8], state: &mut IntakeState) -> usize {
        let mut count = 0;
        while count < bytes.len() && !self.is_after_fields() {
            if self.remaining_payload_bytes > 0 {
                let skipped = self.remaining_payload_bytes.min(bytes.len() - count);
                self.remaining_payload_bytes -= skipped;
                count += skipped;
                continue;
            }
            self.header.push(bytes[count]);
            count += 1;
            if let Ok(header) = <[u8; FRAME_HEADER_BYTES]>::try_from(self.header.as_slice()) {
                self.header.clear();
                self.begin_frame(header, state);
            }
        }
        count
    }

    fn begin_frame(&mut self, header: [u8; FRAME_HEADER_BYTES], state: &mut IntakeState) {
        if !std::mem::replace(&mut self.has_begun, true) {
            // HTTP/1 is like one frame that never ends.
            self.remaining_payload_bytes = PREFACE.strip_prefix(&header[..]).map_or(usize::MAX, <[u8]>::len);
            return;
        }
        let [high, middle, low, kind, flags, stream @ ..] = header;
        let length = (usize::from(high) << 16) | (usize::from(middle) << 8) | usize::from(low);
        let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
        let start = self.frame_end + FRAME_HEADER_BYTES as u64;
        self.frame_end = start + length as u64;
        self.remaining_payload_bytes = length;
        self.has_fields = matches!(kind, HEADERS | CONTINUATION);
        match kind {
            HEADERS => state.last_stream = stream,
            // One that has only padding is never read, so its stream stays charged for one frame too many.
            DATA if flags & PADDED_FLAG != 0 => state.add_frame(stream, start, length, MAX_PADDING_BYTES),
            DATA if length > 0 => state.add_frame(stream, start, length, 0),
            _ => {}
        }
    }
}

/// The input of a connection, read as fast as its [`Intake`] allows.
pub struct PacedReader<S> {
    stream: BufReader<S>,
    scanner: FrameScanner,
    intake: Intake,
}

impl<S: AsyncRead> PacedReader<S> {
    pub fn new(stream: S, intake: Intake) -> Self {
        Self {
            stream: BufReader::with_capacity(BUFFER_BYTES, stream),
            scanner: FrameScanner::default(),
            intake,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for PacedReader<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self {
            stream,
            scanner,
            intake,
        } = self.get_mut();
        // HTTP/2 hands a request over only when it has nothing to read.
        if scanner.is_after_fields() {
            scanner.has_fields = false;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let available = ready!(Pin::new(&mut *stream).poll_fill_buf(context))?;
        let mut state = intake.0.lock();
        if state.unstarted_requests >= MAX_UNSTARTED_REQUESTS {
            state.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        let count = scanner.scan(&available[..available.len().min(buffer.remaining())], &mut state);
        state.received_bytes = state.received_bytes.saturating_add(count);
        if !state.update_charge() {
            let problem = "the unread frames of this connection keep more memory than its client may use";
            return Poll::Ready(Err(io::Error::other(problem)));
        }
        buffer.put_slice(&available[..count]);
        Pin::new(stream).consume(count);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests;
