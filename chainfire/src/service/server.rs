//! Serves the connections of a port. [`Server`] offers all gRPC services of a member on one port.
//!
//! The replication runtime accepts connections and serves those of other members. All others go to the client runtime,
//! so no heartbeat waits behind client calls, even on a new connection.
//!
//! On this shared port, a member announces itself with the first byte of a connection. A program that embeds a member
//! can use a separate port for members instead.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::unix::UCred;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tonic::service::Routes;
use tonic::transport::server::TcpConnectInfo;
use tower::ServiceExt as _;

use super::connections::{Connection, ConnectionSlot, Connections, IDLE_TIMEOUTS, IdleTimeouts};
use super::hosts::HostAddresses;
use super::intake::PacedReader;
use super::raft::RaftService;
use super::unauthenticated::{AuthQueue, BudgetedReader, MAX_QUEUED, QueueTicket};
use super::{ClusterService, KvService};
use crate::fd_limit::share_for_strangers;
use crate::node::Node;
use crate::proto::cluster_server::ClusterServer;
use crate::proto::raft_server::RaftServer;
use crate::raft::network::MAX_MESSAGE_BYTES;
use crate::transport::{self, AcceptMode, AcceptedStream, BindError, PeerInfo};

/// How long active calls may continue after a shutdown began.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(1000);
/// How long to keep a connection over the limit open in order to send the refusal.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a peer may take to close a connection that this server is closing.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long active calls may continue on a connection whose TLS configuration was replaced. It accepts no new calls, and
/// a write that is cut off would have an unknown outcome.
const TLS_RELOAD_GRACE: Duration = Duration::from_secs(10);
/// The maximum number of concurrent calls per connection.
const MAX_CONCURRENT_CALLS: u32 = 4096;
/// How much unread input HTTP/2 buffers for one call of a client. It allows 250 MB/s at a round trip of 1 ms. The window
/// of the connection keeps its default, because that also decides how many small requests may arrive at once.
pub const CLIENT_WINDOW_BYTES: u32 = 256 << 10;
/// The same for a connection with HTTP/1. It also limits the headers of a request.
const CLIENT_HTTP1_BUFFER_BYTES: usize = 64 << 10;

#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error("failed to read the listen address: {0}")]
    Io(#[from] std::io::Error),
}

/// A listening server.
#[derive(Debug)]
pub struct Server {
    address: SocketAddr,
    stop: CancellationToken,
    accept_task: tokio::task::JoinHandle<()>,
}

impl Server {
    /// Listens on an address and serves a node until [`stop`](Self::stop). Clients are served on the current runtime.
    pub async fn start(node: Node, listen: &str, accepts: AcceptMode) -> Result<Self, ServerError> {
        let listener = transport::bind(listen).await?;
        let address = listener.local_addr()?;
        let stop = CancellationToken::new();
        let max_clients = node.options().limits.clients;
        let replication = node.replication_runtime().clone();
        let port = PortServer {
            accepts,
            hosts: HostAddresses::default(),
            app: router(node, &stop),
            max_clients,
            idle_timeouts: IDLE_TIMEOUTS,
            client_runtime: Some(Handle::current()),
            has_small_buffers: false,
        };
        // A socket is watched by the runtime in which it is created.
        let _inside = replication.enter();
        let listener = TcpListener::from_std(listener.into_std()?)?;
        let accept_task = replication.spawn(port.serve(listener, stop.clone()));
        Ok(Self {
            address,
            stop,
            accept_task,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Ends watches, waits for active calls, and closes every connection.
    pub async fn stop(self) {
        self.stop.cancel();
        // The panic hook has already reported a panic of this task.
        let _ = self.accept_task.await;
    }
}

fn router(node: Node, stop: &CancellationToken) -> axum::Router {
    let kv = KvService::new(Arc::new(node.kv()), stop.clone()).into_server();
    let routes = member_routes(node).add_service(kv);
    routes.into_axum_router().layer(from_fn(require_http2))
}

/// Refuses HTTP/1, which no client of these services uses. Browsers do: otherwise a web page could call these services
/// by resolving its own host name to this machine.
pub async fn require_http2(request: Request, next: Next) -> Response {
    match request.version() {
        http::Version::HTTP_2 => next.run(request).await,
        _ => (
            StatusCode::UPGRADE_REQUIRED,
            "this port only supports gRPC over HTTP/2\n",
        )
            .into_response(),
    }
}

/// The services that other members call, for a program that serves them next to its own services.
pub fn member_routes(node: Node) -> Routes {
    let raft = RaftServer::new(RaftService::new(node.clone()))
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    Routes::new(ClusterServer::new(ClusterService::new(node))).add_service(raft)
}

/// Serves the connections of a listener until `stop`, at most `max_clients` at once. Then waits up to a second for active
/// calls.
pub async fn serve_connections(
    listener: TcpListener,
    accepts: AcceptMode,
    hosts: HostAddresses,
    app: axum::Router,
    max_clients: usize,
    stop: CancellationToken,
) {
    PortServer::new(accepts, hosts, app, max_clients)
        .serve(listener, stop)
        .await;
}

/// The same for clients that are not trusted with memory: see [`CLIENT_WINDOW_BYTES`].
pub async fn serve_client_connections(
    listener: TcpListener,
    accepts: AcceptMode,
    hosts: HostAddresses,
    app: axum::Router,
    max_clients: usize,
    stop: CancellationToken,
) {
    let mut port = PortServer::new(accepts, hosts, app, max_clients);
    port.has_small_buffers = true;
    port.serve(listener, stop).await;
}

/// The same for a Unix socket. `is_trusted` authenticates the program that has connected.
pub async fn serve_local_connections(
    listener: UnixListener,
    is_trusted: fn(&UnixStream, UCred) -> bool,
    app: axum::Router,
    max_clients: usize,
    stop: CancellationToken,
) {
    let tasks = TaskTracker::new();
    let mut connections = Connections::new(max_clients);
    let mut auth_queue = AuthQueue::new(HostAddresses::default());
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    while let Some((stream, _)) = accept(|| listener.accept(), &stop).await {
        let trusted_uid = stream
            .peer_cred()
            .ok()
            .filter(|peer| is_trusted(&stream, *peer))
            .map(|peer| peer.uid());
        let is_trusted = trusted_uid.is_some();
        let ticket = if is_trusted {
            None
        } else {
            auth_queue.enqueue(address.ip(), share_for_strangers())
        };
        // Other users of this machine cannot take the share of the trusted ones.
        let group = if is_trusted {
            Ipv4Addr::LOCALHOST
        } else {
            Ipv4Addr::UNSPECIFIED
        };
        let Some(connection) = (is_trusted || ticket.is_some())
            .then(|| connections.admit(group.into(), &stop))
            .flatten()
        else {
            continue;
        };
        let remote = PeerInfo {
            address,
            local: Some(address),
            is_encrypted: false,
            certificate: None,
            trusted_uid: Arc::new(trusted_uid.into()),
            is_unix: true,
            authenticated: connection.authenticated.clone(),
        };
        let app = app.clone();
        tasks.spawn(async move {
            serve_via_auth_queue(ticket, &connection, || {
                serve_stream(stream, remote, app, &connection, IDLE_TIMEOUTS, true)
            })
            .await;
        });
    }
    drain_connections(tasks).await;
}

/// The next connection; `None` after `stop`.
async fn accept<T, F: Future<Output = std::io::Result<T>>>(
    next: impl Fn() -> F,
    stop: &CancellationToken,
) -> Option<T> {
    loop {
        match stop.run_until_cancelled(next()).await? {
            Ok(accepted) => return Some(accepted),
            Err(error) => {
                // The process is probably out of file descriptors: wait until a connection ends.
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

async fn drain_connections(tasks: TaskTracker) {
    tasks.close();
    if tokio::time::timeout(DRAIN_TIMEOUT, tasks.wait()).await.is_err() {
        tracing::warn!("timed out waiting for connections to close");
    }
}

/// A connection without a ticket needs no authentication.
async fn serve_via_auth_queue<F: Future<Output = Result<(), ConnectionError>>>(
    ticket: Option<QueueTicket>,
    connection: &Connection,
    serve: impl FnOnce() -> F,
) {
    let serve = || async {
        if let Err(error) = serve().await {
            tracing::debug!(error, "connection closed");
        }
    };
    match ticket {
        Some(ticket) => ticket.serve_with_permit(connection, serve).await,
        None => {
            connection.authenticated.set();
            Box::pin(serve()).await;
        }
    }
}

/// How the connections of a listener are served.
#[derive(Clone)]
pub(super) struct PortServer {
    pub accepts: AcceptMode,
    pub hosts: HostAddresses,
    pub app: axum::Router,
    pub max_clients: usize,
    pub idle_timeouts: IdleTimeouts,
    /// Serves the connections that do not come from members. `None`: the runtime that accepts serves all.
    pub client_runtime: Option<Handle>,
    /// Whether [`CLIENT_WINDOW_BYTES`] and the limits of [`super::intake`] apply.
    pub has_small_buffers: bool,
}

type ConnectionError = Box<dyn std::error::Error + Send + Sync>;

impl PortServer {
    fn new(accepts: AcceptMode, hosts: HostAddresses, app: axum::Router, max_clients: usize) -> Self {
        Self {
            accepts,
            hosts,
            app,
            max_clients,
            idle_timeouts: IDLE_TIMEOUTS,
            client_runtime: None,
            has_small_buffers: false,
        }
    }

    pub async fn serve(self, listener: TcpListener, stop: CancellationToken) {
        let tasks = TaskTracker::new();
        let mut connections = Connections::new(self.max_clients);
        let refusal = Self {
            app: over_limit_router(self.max_clients),
            ..self.clone()
        };
        let mut auth_queue = AuthQueue::new(self.hosts.clone());
        while let Some((stream, peer)) = accept(|| listener.accept(), &stop).await {
            let descriptors = share_for_strangers();
            let ticket = match self.accepts {
                // Those that are being refused or closed still have a descriptor.
                AcceptMode::Plain if tasks.len() >= self.max_clients.saturating_add(descriptors.min(MAX_QUEUED)) => {
                    continue;
                }
                AcceptMode::Plain => None,
                AcceptMode::Tls(_) | AcceptMode::Both(_) => match auth_queue.enqueue(peer.ip(), descriptors) {
                    None => continue,
                    ticket => ticket,
                },
            };
            let admitted = connections.admit(peer.ip(), &stop);
            let (port, max_lifetime) = match admitted {
                Some(_) => (self.clone(), Duration::MAX),
                None => (refusal.clone(), REFUSAL_TIMEOUT),
            };
            let connection = admitted.unwrap_or_else(|| Arc::new(Connection::new(&stop)));
            tasks.spawn(async move {
                // A connection that sends nothing gets no permit.
                if ticket.is_some() {
                    let sent = connection
                        .close
                        .run_until_cancelled(transport::first_byte(&stream))
                        .await;
                    if !matches!(sent, Some(Ok(_))) {
                        return;
                    }
                }
                let serve = || port.dispatch_to_runtime(stream, peer, Arc::clone(&connection));
                let _ = tokio::time::timeout(max_lifetime, serve_via_auth_queue(ticket, &connection, serve)).await;
            });
        }
        drain_connections(tasks).await;
    }

    async fn dispatch_to_runtime(
        self,
        mut stream: TcpStream,
        peer: SocketAddr,
        connection: Arc<Connection>,
    ) -> Result<(), ConnectionError> {
        transport::set_socket_options(&stream);
        let Some(client_runtime) = self.client_runtime.clone() else {
            return self.serve_connection(stream, peer, &connection).await;
        };
        let is_from_member = tokio::select! {
            biased;
            first = transport::is_from_member(&mut stream) => first?,
            () = connection.close.cancelled() => return Ok(()),
            () = connection.wait_idle_timeout(self.idle_timeouts) => return Ok(()),
        };
        if is_from_member {
            return self.serve_connection(stream, peer, &connection).await;
        }
        let stream = stream.into_std()?;
        let serving = async move {
            self.serve_connection(TcpStream::from_std(stream)?, peer, &connection)
                .await
        };
        AbortOnDropHandle::new(client_runtime.spawn(serving)).await?
    }

    /// Serves one connection to its end.
    async fn serve_connection(
        self,
        stream: TcpStream,
        peer: SocketAddr,
        connection: &Arc<Connection>,
    ) -> Result<(), ConnectionError> {
        let Self {
            accepts,
            hosts,
            app,
            idle_timeouts,
            has_small_buffers,
            ..
        } = self;
        // A peer that sends nothing must not keep a slot that is needed, nor delay a stop.
        let (stream, remote) = tokio::select! {
            biased;
            secured = accepts.handshake(stream, peer, connection.authenticated.clone()) => secured?,
            () = connection.close.cancelled() => return Ok(()),
        };
        if remote.certificate.is_some() {
            hosts.record_seen(peer.ip());
        }
        match stream {
            AcceptedStream::Plain(stream) => {
                serve_stream(stream, remote, app, connection, idle_timeouts, has_small_buffers).await
            }
            AcceptedStream::Tls(stream, tls) => tokio::select! {
                served = serve_stream(*stream, remote, app, connection, idle_timeouts, has_small_buffers) => served,
                () = async {
                    accepts.wait_tls_replaced(&tls).await;
                    connection.close.cancel();
                    tokio::time::sleep(TLS_RELOAD_GRACE).await;
                } => Ok(()),
            },
        }
    }
}

async fn serve_stream(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    remote: PeerInfo,
    app: axum::Router,
    connection: &Arc<Connection>,
    idle_timeouts: IdleTimeouts,
    has_small_buffers: bool,
) -> Result<(), ConnectionError> {
    let peer = TcpConnectInfo {
        local_addr: remote.local,
        remote_addr: Some(remote.address),
    };
    let slot = ConnectionSlot::default();
    let service = service_fn(|request: http::Request<Incoming>| {
        let call = connection.begin_call();
        let (head, body) = request.into_parts();
        let (unstarted, body) = slot.intake.begin_request(body);
        let mut request = http::Request::from_parts(head, body);
        request.extensions_mut().insert(peer.clone());
        request.extensions_mut().insert(remote.clone());
        request.extensions_mut().insert(slot.clone());
        let answer = app.clone().oneshot(request);
        async move {
            drop(unstarted);
            Ok::<_, Infallible>(answer.await?.map(|body| call.track_body(body)))
        }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_CONCURRENT_CALLS)
        .keep_alive_interval(Some(Duration::from_secs(10)))
        .keep_alive_timeout(Duration::from_secs(10));
    let (input, output) = tokio::io::split(stream);
    let input = BudgetedReader::new(input, connection);
    let input = if has_small_buffers {
        builder.http1().max_buf_size(CLIENT_HTTP1_BUFFER_BYTES);
        builder.http2().initial_stream_window_size(CLIENT_WINDOW_BYTES);
        Either::Left(PacedReader::new(input, slot.intake.clone()))
    } else {
        Either::Right(input)
    };
    let stream = tokio::io::join(input, output);
    let serving = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    tokio::pin!(serving);
    tokio::select! {
        ended = &mut serving => return ended,
        () = slot.wait_aborted() => return Ok(()),
        () = connection.close.cancelled() => {}
        () = connection.wait_idle_timeout(idle_timeouts) => {}
    }
    serving.as_mut().graceful_shutdown();
    tokio::select! {
        ended = serving => ended,
        () = slot.wait_aborted() => Ok(()),
        // A call that arrived at the last moment is still handled. A peer that does not respond is not waited for.
        () = async {
            tokio::time::sleep(CLOSE_TIMEOUT).await;
            connection.wait_idle_timeout(IdleTimeouts { before_first_call: CLOSE_TIMEOUT, between_calls: CLOSE_TIMEOUT }).await;
        } => Ok(()),
    }
}

/// The routes for a client over the limit: every call gets an error that states the limit.
fn over_limit_router(limit: usize) -> axum::Router {
    axum::Router::new().fallback(move || async move {
        let error = crate::kv::KvError::TooMany { what: "clients", limit };
        crate::wire::status_from_error(&error).into_http::<axum::body::Body>()
    })
}
