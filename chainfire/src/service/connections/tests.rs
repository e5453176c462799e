use std::convert::Infallible;
use std::net::SocketAddr;

use axum::routing::get;
use futures::StreamExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;

use super::*;
use crate::service::{HostAddresses, server};
use crate::transport::AcceptMode;

const SOON: Duration = Duration::from_secs(10);
const SHORT: Duration = Duration::from_millis(100);
const LONG: Duration = Duration::from_secs(60);

/// A port with two pages: one responds immediately, the other ends its response only when `release` is set.
struct TestServer {
    address: SocketAddr,
    release: watch::Sender<bool>,
    stop: CancellationToken,
}

impl TestServer {
    async fn open(limit: usize, allowed: Duration) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (release, released) = watch::channel(false);
        let quiet = move || {
            let mut released = released.clone();
            let last_word = async move {
                released.wait_for(|released| *released).await.unwrap();
                Ok::<_, Infallible>("last word")
            };
            let words = futures::stream::once(async { Ok("first") }).chain(futures::stream::once(last_word));
            async { Body::from_stream(words) }
        };
        let app = axum::Router::new()
            .route("/", get(async || "here"))
            .route("/quiet", get(quiet));
        let stop = CancellationToken::new();
        let idle_timeouts = IdleTimeouts {
            before_first_call: allowed,
            between_calls: allowed,
        };
        let port = server::PortServer {
            accepts: AcceptMode::Plain,
            hosts: HostAddresses::default(),
            app,
            max_clients: limit,
            idle_timeouts,
            client_runtime: Some(tokio::runtime::Handle::current()),
            has_small_buffers: false,
        };
        tokio::spawn(port.serve(listener, stop.clone()));
        Self { address, release, stop }
    }

    async fn client(&self) -> RawClient {
        RawClient(TcpStream::connect(self.address).await.unwrap())
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

struct RawClient(TcpStream);

impl RawClient {
    async fn ask(&mut self, path: &str) {
        let head = format!("GET {path} HTTP/1.1\r\nhost: here\r\n\r\n");
        self.0.write_all(head.as_bytes()).await.unwrap();
    }

    async fn hears(&mut self, word: &str) {
        let mut heard = Vec::new();
        let hearing = async {
            while !String::from_utf8_lossy(&heard).contains(word) {
                assert_ne!(self.0.read_buf(&mut heard).await.unwrap(), 0, "closed before {word:?}");
            }
        };
        let heard_it = tokio::time::timeout(SOON, hearing).await;
        heard_it.unwrap_or_else(|_| panic!("no {word:?} in {}", String::from_utf8_lossy(&heard)));
    }

    async fn is_closed(&mut self) {
        let mut rest = Vec::new();
        let closed = tokio::time::timeout(SOON, self.0.read_to_end(&mut rest)).await;
        // A connection reset is acceptable too.
        drop(closed.expect("it stays open"));
    }
}

#[tokio::test]
async fn who_says_nothing_is_closed_and_a_quiet_stream_is_not() {
    let port = TestServer::open(100, SHORT).await;
    let mut quiet = port.client().await;
    quiet.ask("/quiet").await;
    quiet.hears("first").await;
    let (mut mute, mut stuck, mut done) = (port.client().await, port.client().await, port.client().await);
    stuck.0.write_all(b"PRI * HTTP/2.0\r\n").await.unwrap();
    done.ask("/").await;
    done.hears("here").await;
    for client in [&mut mute, &mut stuck, &mut done] {
        client.is_closed().await;
    }
    // Wait for the same time again.
    port.client().await.is_closed().await;
    port.release.send_replace(true);
    quiet.hears("last word").await;
}

#[tokio::test]
async fn a_new_client_takes_the_place_of_the_one_that_was_idle_for_longest() {
    let port = TestServer::open(3, LONG).await;
    let mut quiet = port.client().await;
    quiet.ask("/quiet").await;
    quiet.hears("first").await;
    let mut used = port.client().await;
    used.ask("/").await;
    used.hears("here").await;
    let mut later = port.client().await;
    later.ask("/").await;
    later.hears("here").await;
    let mut new = port.client().await;
    new.ask("/quiet").await;
    new.hears("first").await;
    used.is_closed().await;
    later.ask("/quiet").await;
    later.hears("first").await;
    // Now all connections have active calls.
    let mut refused = port.client().await;
    refused.ask("/").await;
    refused.hears("grpc-status: 8").await;
    refused.is_closed().await;
    port.release.send_replace(true);
    for client in [&mut quiet, &mut later, &mut new] {
        client.hears("last word").await;
    }
}

#[tokio::test]
async fn a_client_that_has_not_said_whether_it_encrypts_does_not_delay_a_stop() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (_keys, no_keys) = watch::channel(None);
    let stop = CancellationToken::new();
    let idle_timeouts = IdleTimeouts {
        before_first_call: LONG,
        between_calls: LONG,
    };
    let accepts = AcceptMode::Both(no_keys);
    let port = server::PortServer {
        accepts,
        hosts: HostAddresses::default(),
        app: axum::Router::new(),
        max_clients: 100,
        idle_timeouts,
        client_runtime: None,
        has_small_buffers: false,
    };
    let serving = port.serve(listener, stop.clone());
    tokio::spawn(serving);
    let mut mute = RawClient(TcpStream::connect(address).await.unwrap());
    // Connections are accepted in their order.
    let mut later = RawClient(TcpStream::connect(address).await.unwrap());
    later.ask("/").await;
    later.hears("404").await;
    stop.cancel();
    tokio::time::timeout(SOON / 2, mute.is_closed()).await.unwrap();
}

#[tokio::test]
async fn one_address_leaves_connections_for_the_others() {
    let (mut connections, stop) = (Connections::new(100), CancellationToken::new());
    let mut busy = |address: &str| Some(connections.admit(address.parse().unwrap(), &stop)?.begin_call());
    let greedy: Vec<ActiveCall> = std::iter::from_fn(|| busy("10.0.0.1")).collect();
    assert_eq!(greedy.len(), 50);
    assert!(busy("10.0.0.2").is_some());
}

#[tokio::test]
async fn a_client_is_served_before_silent_connections_from_many_addresses_have_timed_out() {
    let listener = crate::transport::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (_keys, no_keys) = watch::channel(None);
    let stop = CancellationToken::new();
    let _stop = stop.clone().drop_guard();
    let accepts = AcceptMode::Both(no_keys);
    let app = axum::Router::new();
    tokio::spawn(server::serve_connections(
        listener,
        accepts,
        HostAddresses::default(),
        app,
        1000,
        stop,
    ));
    let connect_from = async |last: u8| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 1, last], 0).into()).unwrap();
        socket.connect(address).await.unwrap()
    };
    crate::fd_limit::raise_limit();
    let mut silent = Vec::new();
    for last in 1..=80 {
        silent.push(connect_from(last).await);
    }
    let mut client = RawClient(connect_from(200).await);
    client.ask("/").await;
    client.hears("404").await;
    let oldest = silent.remove(0).into_std().unwrap().peek(&mut [0]);
    assert!(oldest.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock));
}
