//! Charges what a request costs to the account of its caller. This layer is around all routes, so a new route or
//! method needs no code for it.
//!
//! ```text
//!   a connection    from its first login until it closes, with the buffers that its small unread frames keep
//!   its headers     with room for a refusal, to the payer of the connection, until they are those of a call
//!   a call          until the last byte of its response has left
//!   its request     each message when its length is known, and what it would decode to before it is decoded: see `requests`
//!   its response    each part, until it has left
//!   its time        what the processor spends until the response begins. It delays the next calls of a user
//! ```
//! A request is charged to its address until its caller is authenticated. A connection whose payer has no room even
//! for a refusal is closed. One without a payer has the small budget that chainfire gives to strangers.
//!
//! Must never: charge a caller with a login to its address, where a stranger could lock it out; replace the short
//! response of a call that has been carried out with a refusal.

pub mod requests;
pub mod shapes;

use std::net::{IpAddr, Ipv4Addr};
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use bytes::BufMut;
use chainfire::service::{CLIENT_WINDOW_BYTES, ConnectionSlot};
use futures::{TryStreamExt, stream};
use http::header::{CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderMap, HeaderValue, StatusCode};
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use plasmavmc_api::ApiError;
use plasmavmc_api::accounts::{Account, Accounts, Charge};
use plasmavmc_api::caller::Identity;
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::server::TcpConnectInfo;

use super::methods::MethodInfo;
use super::rest;

/// The buffers of TLS and HTTP.
const CONNECTION_BYTES: usize = 128 << 10;
/// The task and the buffers of a call, and a response of up to this size.
const CALL_BYTES: usize = 32 << 10;
/// The same for a call with a stream of responses, which has a queue.
const RESPONSE_STREAM_BYTES: usize = 64 << 10;
/// The same for a call with a stream of requests, which is passed on to a host or a disk. While that is slow, HTTP/2
/// holds a window of input. Other calls read their whole request before they do anything else.
const REQUEST_STREAM_BYTES: usize = (128 << 10) + CLIENT_WINDOW_BYTES as usize;
/// The stream and the task of any request, and a response of up to [`SHORT_RESPONSE_BYTES`].
const REQUEST_BYTES: usize = 6 << 10;
const SHORT_RESPONSE_BYTES: usize = 2 << 10;
/// An entry in a map of headers, without its text.
const HEADER_BYTES: usize = 96;
/// A refusal may quote the path or a header twice, and escaped.
const HEADER_COPIES: usize = 6;
/// The cost of a call includes a request whose headers cost this much.
const USUAL_HEAD_BYTES: usize = 10 << 10;
/// How long a response waits for a short body that its route has not read.
const UNREAD_BODY_TIMEOUT: Duration = Duration::from_secs(1);
/// Marks the trailers in the body of a gRPC-web response.
const WEB_TRAILERS_FLAG: u8 = 0x80;
/// The least time between two warnings of closed connections, so that a flood cannot fill the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The state of this layer. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Gate {
    accounts: Accounts,
    warned_at: Arc<Mutex<Option<Instant>>>,
}

impl Gate {
    fn is_warning_due(&self) -> bool {
        let mut warned_at = self.warned_at.lock();
        let is_due = warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        if is_due {
            *warned_at = Some(Instant::now());
        }
        is_due
    }
}

/// An extension of a response whose body is the same memory for all callers.
#[derive(Debug, Clone, Copy)]
pub struct SharedBody;

/// What one HTTP request costs, and who pays for it. It is an extension of the request, and of the calls that the server
/// makes for it. The charges are released when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Bill(Arc<BillState>);

#[derive(Debug)]
struct BillState {
    accounts: Accounts,
    address: IpAddr,
    connection: Option<ConnectionSlot>,
    caller: OnceLock<Account>,
    /// What the request costs if it is not admitted as a call, and the charge for that.
    head_bytes: usize,
    head_charge: Mutex<Option<Charge>>,
    charges: Mutex<Vec<Charge>>,
}

impl Bill {
    fn new(accounts: Accounts, request: &Request) -> Self {
        let peer = request.extensions().get::<TcpConnectInfo>();
        let peer = peer.and_then(TcpConnectInfo::remote_addr);
        Self(Arc::new(BillState {
            accounts,
            address: peer.map_or(Ipv4Addr::UNSPECIFIED.into(), |peer| peer.ip()),
            connection: request.extensions().get::<ConnectionSlot>().cloned(),
            caller: OnceLock::new(),
            head_bytes: head_bytes(request),
            head_charge: Mutex::default(),
            charges: Mutex::default(),
        }))
    }

    /// A client that gets this error reads no answers, or sends far too much. So its connection is closed.
    fn add_head(&self) -> Result<(), ApiError> {
        if let Some(connection) = &self.0.connection
            && let Some(payer) = connection.get::<Charge>()
        {
            let charge = payer.account().overdraw(self.0.head_bytes);
            *self.0.head_charge.lock() = Some(charge.inspect_err(|_| connection.abort())?);
        }
        Ok(())
    }

    /// Keeps the bill until the headers of a response have left. HTTP/2 queues them without a limit, and drops the
    /// extensions before that, so the value of a header has to own the bill.
    fn attach_to(&self, headers: &mut HeaderMap) {
        let value = Bytes::from_owner(ChargedPart {
            data: Bytes::from_static(b"nosniff"),
            _bill: self.clone(),
            _charge: None,
        });
        let mut value = HeaderValue::from_maybe_shared(value).expect("these letters are a valid value");
        // Otherwise header compression would keep it for as long as the connection lasts.
        value.set_sensitive(true);
        headers.insert(X_CONTENT_TYPE_OPTIONS, value);
    }

    pub fn account(&self) -> Account {
        let caller = self.0.caller.get().cloned();
        caller.unwrap_or_else(|| self.0.accounts.of_stranger(self.0.address))
    }

    /// From now on, this caller pays. It also pays for the connection, if it is the first to log in there.
    pub fn assign_to(&self, caller: &Identity) -> Result<(), ApiError> {
        let account = self.0.caller.get_or_init(|| self.0.accounts.of_caller(caller));
        if let Some(connection) = self.0.connection.as_ref().filter(|slot| slot.is_empty()) {
            connection.keep(account.charge(CONNECTION_BYTES)?);
            let account = account.clone();
            let mut held: Option<Charge> = None;
            connection.charge_unread_input_with(move |bytes| {
                drop(held.take());
                held = account.overdraw(bytes).ok();
                held.is_some()
            });
        }
        Ok(())
    }

    pub fn add_call(&self, method: MethodInfo) -> Result<(), ApiError> {
        let bytes = match (method.client_streaming, method.server_streaming) {
            (true, _) => REQUEST_STREAM_BYTES,
            (false, true) => RESPONSE_STREAM_BYTES,
            (false, false) => CALL_BYTES,
        };
        self.add(bytes + self.0.head_bytes.saturating_sub(USUAL_HEAD_BYTES))?;
        *self.0.head_charge.lock() = None;
        Ok(())
    }

    /// Waits for the caller's share of a processor. Meanwhile, HTTP/2 may hold a window of the request.
    pub async fn wait_for_turn(&self) -> Result<(), ApiError> {
        let Some(caller) = self.0.caller.get() else {
            return Ok(());
        };
        caller.wait_for_turn(CLIENT_WINDOW_BYTES as usize).await
    }

    /// Counts the processor time of some work, once its caller is known.
    async fn measure<T>(&self, mut work: Pin<&mut impl Future<Output = T>>) -> T {
        let thread_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
        std::future::poll_fn(|context| {
            let before = thread_time();
            let polled = work.as_mut().poll(context);
            if let Some(caller) = self.0.caller.get() {
                caller.spend(thread_time().saturating_sub(before));
            }
            polled
        })
        .await
    }

    fn is_call(&self) -> bool {
        !self.0.charges.lock().is_empty()
    }

    fn add(&self, bytes: usize) -> Result<(), ApiError> {
        self.keep(self.account().charge(bytes)?);
        Ok(())
    }

    fn keep(&self, charge: Charge) {
        self.0.charges.lock().push(charge);
    }

    /// Charges a request that waits for its client, unless it is charged as a call already.
    fn add_waiting(&self) -> Result<(), ApiError> {
        if !self.is_call() {
            return self.add(RESPONSE_STREAM_BYTES);
        }
        Ok(())
    }
}

fn head_bytes(request: &Request) -> usize {
    let (uri, headers) = (request.uri(), request.headers());
    let host = uri.authority().map_or(0, |authority| authority.as_str().len());
    let path = uri.path_and_query().map_or(0, |path| path.as_str().len());
    let fields: usize = headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len())
        .sum();
    let text = request.method().as_str().len() + host + path + fields;
    REQUEST_BYTES + HEADER_BYTES * headers.len() + HEADER_COPIES * text
}

pub async fn charge(State(gate): State<Gate>, request: Request, next: Next) -> Response {
    let bill = Bill::new(gate.accounts.clone(), &request);
    if let Err(error) = bill.add_head() {
        if gate.is_warning_due() {
            tracing::warn!(from = %bill.0.address, %error, "closing a connection with too many unanswered requests");
        }
        return StatusCode::TOO_MANY_REQUESTS.into_response();
    }
    let mut response = respond(bill.clone(), request, next).await;
    bill.attach_to(response.headers_mut());
    response
}

async fn respond(bill: Bill, mut request: Request, next: Next) -> Response {
    let is_rest = request.uri().path().starts_with(plasmavmc_json::rest::PATH_PREFIX);
    request.extensions_mut().insert(bill.clone());
    let is_http2 = request.version() == http::Version::HTTP_2;
    let unread = UnreadBody::default();
    let request = request.map(|body| charge_when_read(body, bill.clone(), Arc::clone(&unread)));
    let response = bill.measure(pin!(next.run(request))).await;
    // Before the wait, so that a large response is not kept for free.
    let response = charge_response(response, bill.clone(), is_rest);
    if let Some(body) = Arc::into_inner(unread).and_then(Mutex::into_inner).filter(|_| is_http2) {
        discard_short_body(body, &bill).await;
    }
    response
}

fn charge_response(response: Response, bill: Bill, is_rest: bool) -> Response {
    if response.body().is_end_stream() {
        return response;
    }
    let length = response.body().size_hint().exact();
    let length = length.map(|length| usize::try_from(length).unwrap_or(usize::MAX));
    let charged = match length {
        Some(_) if response.extensions().get::<SharedBody>().is_some() => Ok(()),
        Some(length) if length <= SHORT_RESPONSE_BYTES || (length <= CALL_BYTES && bill.is_call()) => Ok(()),
        Some(length) => bill.add(length),
        None => bill.add_waiting(),
    };
    let (response, prepaid_bytes) = match charged {
        Ok(()) => (response, length.unwrap_or(CALL_BYTES)),
        Err(error) if is_rest => (rest::error_response(&error.into(), None), SHORT_RESPONSE_BYTES),
        Err(error) => {
            let refusal = (StatusCode::TOO_MANY_REQUESTS, format!("{error}\n"));
            (refusal.into_response(), SHORT_RESPONSE_BYTES)
        }
    };
    let protocol = Protocol::of_response(response.headers());
    response.map(|body| {
        Body::new(ChargedBody {
            body: Some(body),
            bill,
            prepaid_bytes,
            protocol,
        })
    })
}

/// Holds the body of a request until its route begins to read it.
type UnreadBody = Arc<Mutex<Option<Body>>>;

/// HTTP/2 resets a stream whose response ends before its request. The curl of Debian 12 then reports a stream error, and
/// drops the response that says why the request was refused.
async fn discard_short_body(body: Body, bill: &Bill) {
    let is_short = |length| length <= RESPONSE_STREAM_BYTES as u64;
    if body.size_hint().exact().is_some_and(is_short)
        && let Ok(_charge) = bill.account().charge(RESPONSE_STREAM_BYTES)
    {
        let discard = body.into_data_stream().try_for_each(|_| std::future::ready(Ok(())));
        // The response is the same if the body is late or broken.
        drop(tokio::time::timeout(UNREAD_BODY_TIMEOUT, discard).await);
    }
}

/// A route that reads a body waits for its client, who may never send it.
fn charge_when_read(body: Body, bill: Bill, unread: UnreadBody) -> Body {
    if body.is_end_stream() {
        return body;
    }
    *unread.lock() = Some(body);
    let parts = async move {
        let body = unread.lock().take().unwrap_or_default();
        let charged = bill
            .add_waiting()
            .map_err(|error| axum::Error::new(Status::from(error)));
        charged.map(|()| body.into_data_stream())
    };
    Body::from_stream(stream::once(parts).try_flatten())
}

/// How a response that has begun can say why it ends.
#[derive(Debug, Clone, Copy)]
enum Protocol {
    Grpc,
    GrpcWeb,
    Other,
}

impl Protocol {
    fn of_response(headers: &HeaderMap) -> Self {
        match headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()) {
            Some("application/grpc") => Self::Grpc,
            Some("application/grpc-web+proto") => Self::GrpcWeb,
            _ => Self::Other,
        }
    }

    fn last_frame(self, status: Status) -> Result<Frame<Bytes>, axum::Error> {
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers).map_err(axum::Error::new)?;
        match self {
            Self::Grpc => Ok(Frame::trailers(trailers)),
            Self::GrpcWeb => {
                let mut lines = Vec::new();
                for (name, value) in &trailers {
                    lines.extend_from_slice(name.as_str().as_bytes());
                    lines.push(b':');
                    lines.extend_from_slice(value.as_bytes());
                    lines.extend_from_slice(b"\r\n");
                }
                let mut frame = vec![WEB_TRAILERS_FLAG];
                frame.put_u32(u32::try_from(lines.len()).unwrap_or(u32::MAX));
                frame.extend(lines);
                Ok(Frame::data(Bytes::from(frame)))
            }
            Self::Other => Err(axum::Error::new(status)),
        }
    }
}

/// A response that ends when its next part does not fit into the account.
struct ChargedBody {
    /// `None`: it was ended.
    body: Option<Body>,
    bill: Bill,
    /// So many more bytes are covered by the bill.
    prepaid_bytes: usize,
    protocol: Protocol,
}

/// A part of a response. The connection drops it when it has been sent, which may be long after the body has ended.
struct ChargedPart {
    data: Bytes,
    _bill: Bill,
    _charge: Option<Charge>,
}

impl AsRef<[u8]> for ChargedPart {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl ChargedBody {
    fn charge_part(&mut self, data: Bytes) -> Result<Bytes, ApiError> {
        let charge = match self.prepaid_bytes.checked_sub(data.len()) {
            Some(left) => {
                self.prepaid_bytes = left;
                None
            }
            None => Some(self.bill.account().charge(data.len() + size_of::<ChargedPart>())?),
        };
        Ok(Bytes::from_owner(ChargedPart {
            data,
            _bill: self.bill.clone(),
            _charge: charge,
        }))
    }
}

impl HttpBody for ChargedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Some(body) = &mut self.body else {
            return Poll::Ready(None);
        };
        let data = match ready!(Pin::new(body).poll_frame(cx)) {
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            },
            end => return Poll::Ready(end),
        };
        Poll::Ready(Some(match self.charge_part(data) {
            Ok(data) => Ok(Frame::data(data)),
            Err(error) => {
                self.body = None;
                self.protocol.last_frame(error.into())
            }
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(HttpBody::size_hint).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
