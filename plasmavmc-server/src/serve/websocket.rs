//! Serial consoles and screens for browsers, which cannot send a stream with gRPC-web.
//!
//! ```text
//!   /consoles/serial/VM   <->  VmService.Console       binary messages: the bytes
//!   /consoles/screen/VM   <->  VmService.Connect       a text message: why it has ended
//! ```
//! Each WebSocket becomes a call to this server's own API on behalf of its caller, so roles, limits and auditing apply
//! as for any other client.

use std::time::Duration;

use axum::Router;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{SinkExt, Stream, StreamExt, TryStreamExt, stream};
use http::{HeaderValue, StatusCode};
use plasmavmc_proto::api::vm_service_client::VmServiceClient;
use plasmavmc_proto::api::{ConnectRequest, ConsoleInput, connect_request};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::access::browser::AUTH_SCHEME;
use super::in_process::InProcessChannel;

pub const CONSOLE_ROUTE: &str = "/consoles/{kind}/{vm}";
const SUBPROTOCOL: &str = "plasmavmc";
/// Browsers set no headers for a WebSocket, so the key of the login is offered as a second protocol.
const KEY_PROTOCOL_PREFIX: &str = "plasmavmc.key.";
const MAX_MESSAGE_BYTES: usize = 256 << 10;
/// Only the call is charged to an account, so no more than one message waits in front of it.
const QUEUE_CAPACITY: usize = 1;
const PING_INTERVAL: Duration = Duration::from_secs(20);
/// A browser that neither reads nor answers pings for this long is gone.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn handle_upgrade(
    State(api): State<Router>,
    Path((kind, vm)): Path<(String, String)>,
    upgrade: WebSocketUpgrade,
    request: Request,
) -> Response {
    let is_screen = match kind.as_str() {
        "serial" => false,
        "screen" => true,
        _ => return StatusCode::NOT_FOUND.into_response(),
    };
    let key = upgrade
        .requested_protocols()
        .find_map(|protocol| protocol.to_str().ok()?.strip_prefix(KEY_PROTOCOL_PREFIX));
    let Some(key) = key.and_then(|key| HeaderValue::from_str(&format!("{AUTH_SCHEME}{key}")).ok()) else {
        return (StatusCode::FORBIDDEN, "log in to open a console\n").into_response();
    };
    // A certificate must not count here: nothing would end this socket when the key of the cluster is replaced.
    let api = InProcessChannel::new(api, &request).with_login(key);
    let upgrade = upgrade
        .protocols([SUBPROTOCOL])
        .max_message_size(MAX_MESSAGE_BYTES)
        .max_frame_size(MAX_MESSAGE_BYTES);
    upgrade.on_upgrade(move |socket| {
        let (input_sender, input) = mpsc::channel(QUEUE_CAPACITY);
        let output = stream::once(open_console(api, is_screen, vm, ReceiverStream::new(input))).try_flatten();
        relay_console(socket, input_sender, output.boxed())
    })
}

type ConsoleByteStream = BoxStream<'static, Result<Vec<u8>, Status>>;

async fn open_console(
    api: InProcessChannel,
    is_screen: bool,
    id: String,
    input: ReceiverStream<Vec<u8>>,
) -> Result<ConsoleByteStream, Status> {
    let mut vms = VmServiceClient::new(api);
    if is_screen {
        let target = Some(connect_request::Target::Screen(true));
        let first = ConnectRequest {
            id,
            target,
            data: Vec::new(),
            source: 0,
        };
        let later = |data| ConnectRequest {
            data,
            ..Default::default()
        };
        let output = vms.connect(request_stream(first, later, input)).await?;
        Ok(output.into_inner().map_ok(|output| output.data).boxed())
    } else {
        let first = ConsoleInput {
            id,
            ..Default::default()
        };
        let later = |data| ConsoleInput {
            data,
            ..Default::default()
        };
        let output = vms.console(request_stream(first, later, input)).await?;
        Ok(output.into_inner().map_ok(|output| output.data).boxed())
    }
}

fn request_stream<T>(first: T, later: fn(Vec<u8>) -> T, input: ReceiverStream<Vec<u8>>) -> impl Stream<Item = T> {
    stream::iter([first]).chain(input.map(later))
}

/// Passes bytes both ways, until one side ends. The API ends its streams when the server stops.
async fn relay_console(socket: WebSocket, input_sender: mpsc::Sender<Vec<u8>>, mut output: ConsoleByteStream) {
    let (mut to_browser, mut from_browser) = socket.split();
    let receiving = async {
        while let Ok(Some(Ok(message))) = timeout(IDLE_TIMEOUT, from_browser.next()).await {
            if let Message::Binary(data) = message {
                // If the call has ended, the other direction says why.
                let _ = input_sender.send(data.into()).await;
            }
        }
    };
    let sending = async {
        let mut pings = tokio::time::interval(PING_INTERVAL);
        loop {
            let (message, is_last) = tokio::select! {
                _ = pings.tick() => (Message::Ping(Bytes::new()), false),
                next = output.next() => match next {
                    Some(Ok(data)) => (Message::binary(data), false),
                    Some(Err(status)) => (Message::text(status.message()), true),
                    None => (Message::Close(None), true),
                },
            };
            if !matches!(timeout(IDLE_TIMEOUT, to_browser.send(message)).await, Ok(Ok(()))) || is_last {
                return;
            }
        }
    };
    tokio::select! {
        () = receiving => {}
        () = sending => {}
    }
}
