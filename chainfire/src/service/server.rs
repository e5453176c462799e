//! All services of a member on one port: gRPC, health, reflection (v1 and v1alpha) and, for plain HTTP,
//! `/metrics`.
//!
//! The threads of replication accept the connections, and keep those of other members. All others go to the threads of
//! clients. So no heartbeat waits behind the calls of clients, not even on a new connection.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::StatusCode;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::unix::UCred;
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tonic::service::Routes;
use tonic::transport::server::TcpConnectInfo;
use tonic_health::ServingStatus;
use tower::ServiceExt as _;

use super::connections::{Connection, Connections, PATIENCE, Patience};
use super::raft::RaftService;
use super::strangers::{Budgeted, Strangers, Ticket};
use super::{ClusterService, KvService};
use crate::node::{Node, Phase};
use crate::proto::cluster_server::ClusterServer;
use crate::proto::kv_server::KvServer;
use crate::proto::raft_server::RaftServer;
use crate::proto::{self};
use crate::raft::network::MAX_MESSAGE_BYTES;
use crate::transport::{self, Accepted, Accepts, BindError, Remote};

/// How long active calls may continue after a shutdown began.
const DRAIN_DEADLINE: Duration = Duration::from_millis(1000);
/// How long to keep a connection over the limit open in order to send the refusal.
const REFUSE_WITHIN: Duration = Duration::from_secs(2);
/// How long a peer may take to close a connection that this server is closing.
const LEAVE_WITHIN: Duration = Duration::from_secs(5);
/// How long active calls may continue on a connection whose TLS configuration was replaced. It accepts no new calls, and
/// a write that is cut off would have an unknown outcome.
const REPLACED_WITHIN: Duration = Duration::from_secs(10);
/// The maximum number of concurrent calls per connection.
const CALLS_PER_CONNECTION: u32 = 4096;

#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error("failed to build the reflection service: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
    #[error("failed to read the listen address: {0}")]
    Io(#[from] std::io::Error),
}

/// A listening server.
#[derive(Debug)]
pub struct Server {
    address: SocketAddr,
    stop: CancellationToken,
    accepting: tokio::task::JoinHandle<()>,
}

impl Server {
    /// Listens on an address and serves a node until [`stop`](Self::stop). Clients are served on the current runtime.
    pub async fn start(node: Node, listen: &str, accepts: Accepts) -> Result<Self, ServerError> {
        let listener = transport::bind(listen).await?;
        let address = listener.local_addr()?;
        let stop = CancellationToken::new();
        let clients = node.options().limits.clients;
        let replication = node.replication().clone();
        let port = Port {
            accepts,
            app: router(node, &stop).await?,
            clients,
            patience: PATIENCE,
            client_threads: Some(Handle::current()),
        };
        // A socket is watched by the runtime in which it is created.
        let _inside = replication.enter();
        let listener = TcpListener::from_std(listener.into_inner().into_std()?)?;
        let accepting = replication.spawn(port.serve(listener, stop.clone()));
        Ok(Self {
            address,
            stop,
            accepting,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Ends watches, waits for active calls, and closes every connection.
    pub async fn stop(self) {
        self.stop.cancel();
        // The panic hook has already reported a panic of this task.
        let _ = self.accepting.await;
    }
}

async fn router(node: Node, stop: &CancellationToken) -> Result<axum::Router, ServerError> {
    let (health, health_service) = tonic_health::server::health_reporter();
    tokio::spawn(report_health(node.clone(), health, stop.clone()));
    let reflection = |descriptors: &'static [u8]| {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(descriptors)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let kv = KvService::new(Arc::new(node.kv()), stop.clone()).into_server();
    let routes = member_routes(node.clone())
        .add_service(kv)
        .add_service(health_service)
        .add_service(reflection(proto::DESCRIPTORS).build_v1()?)
        .add_service(reflection(proto::DESCRIPTORS).build_v1alpha()?);
    Ok(routes
        .into_axum_router()
        .layer(from_fn(only_http2))
        .route("/metrics", get(move || async move { node.metrics().render() })))
}

/// Refuses HTTP/1, which no client of these services uses. Browsers do: otherwise a web page could call these services
/// by resolving its own host name to this machine.
pub async fn only_http2(request: Request, next: Next) -> Response {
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

/// Reports a member as healthy while it serves. The status call reports whether there is a quorum.
async fn report_health(node: Node, health: tonic_health::server::HealthReporter, stop: CancellationToken) {
    let mut phase = node.phase();
    loop {
        let serving = matches!(*phase.borrow_and_update(), Phase::Serving(_));
        let status = if serving {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        };
        for name in ["", KV_NAME, CLUSTER_NAME] {
            health.set_service_status(name, status).await;
        }
        tokio::select! {
            () = stop.cancelled() => return,
            changed = phase.changed() => if changed.is_err() { return },
        }
    }
}

const KV_NAME: &str = <KvServer<KvService> as tonic::server::NamedService>::NAME;
const CLUSTER_NAME: &str = <ClusterServer<ClusterService> as tonic::server::NamedService>::NAME;

/// Serves the connections of a listener until `stop`, at most `clients` at once. Then waits up to a second for active
/// calls.
pub async fn serve_connections(
    listener: TcpListener,
    accepts: Accepts,
    app: axum::Router,
    clients: usize,
    stop: CancellationToken,
) {
    let port = Port {
        accepts,
        app,
        clients,
        patience: PATIENCE,
        client_threads: None,
    };
    port.serve(listener, stop).await;
}

/// The same for a Unix socket. `is_trusted` authenticates the program that has connected.
pub async fn serve_local_connections(
    listener: UnixListener,
    is_trusted: fn(UCred) -> bool,
    app: axum::Router,
    clients: usize,
    stop: CancellationToken,
) {
    let (tasks, mut connections, mut strangers) = (TaskTracker::new(), Connections::new(clients), Strangers::new());
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    while let Some((stream, _)) = accept(|| listener.accept(), &stop).await {
        let is_trusted = stream.peer_cred().is_ok_and(is_trusted);
        let ticket = if is_trusted {
            None
        } else {
            strangers.enqueue(address.ip())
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
        let remote = Remote {
            address,
            local: Some(address),
            is_encrypted: false,
            certificate: None,
            is_trusted: Arc::new(is_trusted.into()),
            is_unix: true,
            authenticated: connection.authenticated.clone(),
        };
        let app = app.clone();
        tasks.spawn(async move {
            serve_in_turn(ticket, &connection, || {
                serve_stream(stream, remote, app, &connection, PATIENCE)
            })
            .await;
        });
    }
    drain(tasks).await;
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

async fn drain(tasks: TaskTracker) {
    tasks.close();
    if tokio::time::timeout(DRAIN_DEADLINE, tasks.wait()).await.is_err() {
        tracing::warn!("timed out waiting for connections to close");
    }
}

/// A connection without a ticket needs no authentication.
async fn serve_in_turn<F: Future<Output = Result<(), ConnectionError>>>(
    ticket: Option<Ticket>,
    connection: &Connection,
    serve: impl FnOnce() -> F,
) {
    let serve = || async {
        if let Err(error) = serve().await {
            tracing::debug!(error, "connection closed");
        }
    };
    match ticket {
        Some(ticket) => ticket.serve(connection, serve).await,
        None => {
            connection.authenticated.set();
            Box::pin(serve()).await;
        }
    }
}

/// How the connections of a listener are served.
#[derive(Clone)]
pub(super) struct Port {
    pub accepts: Accepts,
    pub app: axum::Router,
    pub clients: usize,
    pub patience: Patience,
    /// Serves the connections that do not come from members. `None`: the runtime that accepts serves all.
    pub client_threads: Option<Handle>,
}

type ConnectionError = Box<dyn std::error::Error + Send + Sync>;

impl Port {
    pub async fn serve(self, listener: TcpListener, stop: CancellationToken) {
        let tasks = TaskTracker::new();
        let mut connections = Connections::new(self.clients);
        let refusal = Self {
            app: over_limit(self.clients),
            ..self.clone()
        };
        let mut strangers = Strangers::new();
        while let Some((stream, peer)) = accept(|| listener.accept(), &stop).await {
            let ticket = match self.accepts {
                Accepts::Plain => None,
                Accepts::Tls(_) | Accepts::Both(_) => match strangers.enqueue(peer.ip()) {
                    None => continue,
                    ticket => ticket,
                },
            };
            let admitted = connections.admit(peer.ip(), &stop);
            let (port, longest) = match admitted {
                Some(_) => (self.clone(), Duration::MAX),
                None => (refusal.clone(), REFUSE_WITHIN),
            };
            let connection = admitted.unwrap_or_else(|| Arc::new(Connection::new(&stop)));
            tasks.spawn(async move {
                let serve = || port.serve_on_its_threads(stream, peer, Arc::clone(&connection));
                let _ = tokio::time::timeout(longest, serve_in_turn(ticket, &connection, serve)).await;
            });
        }
        drain(tasks).await;
    }

    async fn serve_on_its_threads(
        self,
        mut stream: TcpStream,
        peer: SocketAddr,
        connection: Arc<Connection>,
    ) -> Result<(), ConnectionError> {
        transport::tune(&stream);
        let Some(client_threads) = self.client_threads.clone() else {
            return self.serve_connection(stream, peer, &connection).await;
        };
        let is_from_member = tokio::select! {
            biased;
            first = transport::is_from_member(&mut stream) => first?,
            () = connection.close.cancelled() => return Ok(()),
            () = connection.is_left(self.patience) => return Ok(()),
        };
        if is_from_member {
            return self.serve_connection(stream, peer, &connection).await;
        }
        let stream = stream.into_std()?;
        let serving = async move {
            self.serve_connection(TcpStream::from_std(stream)?, peer, &connection)
                .await
        };
        AbortOnDropHandle::new(client_threads.spawn(serving)).await?
    }

    /// Serves one connection to its end.
    async fn serve_connection(
        self,
        stream: TcpStream,
        peer: SocketAddr,
        connection: &Arc<Connection>,
    ) -> Result<(), ConnectionError> {
        let Self {
            accepts, app, patience, ..
        } = self;
        // A peer that sends nothing must not keep a slot that is needed, nor delay a stop.
        let (stream, remote) = tokio::select! {
            biased;
            secured = accepts.secure(stream, peer, connection.authenticated.clone()) => secured?,
            () = connection.close.cancelled() => return Ok(()),
        };
        match stream {
            Accepted::Plain(stream) => serve_stream(stream, remote, app, connection, patience).await,
            Accepted::Tls(stream, tls) => tokio::select! {
                served = serve_stream(*stream, remote, app, connection, patience) => served,
                () = async {
                    accepts.replaced(&tls).await;
                    connection.close.cancel();
                    tokio::time::sleep(REPLACED_WITHIN).await;
                } => Ok(()),
            },
        }
    }
}

async fn serve_stream(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    remote: Remote,
    app: axum::Router,
    connection: &Arc<Connection>,
    patience: Patience,
) -> Result<(), ConnectionError> {
    let peer = TcpConnectInfo {
        local_addr: remote.local,
        remote_addr: Some(remote.address),
    };
    let service = service_fn(|mut request: http::Request<Incoming>| {
        let call = connection.call();
        request.extensions_mut().insert(peer.clone());
        request.extensions_mut().insert(remote.clone());
        let answer = app.clone().oneshot(request);
        async move { Ok::<_, Infallible>(answer.await?.map(|body| call.answer(body))) }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(CALLS_PER_CONNECTION)
        .keep_alive_interval(Some(Duration::from_secs(10)))
        .keep_alive_timeout(Duration::from_secs(10));
    let serving = builder.serve_connection_with_upgrades(TokioIo::new(Budgeted::new(stream, connection)), service);
    tokio::pin!(serving);
    tokio::select! {
        ended = &mut serving => return ended,
        () = connection.close.cancelled() => {}
        () = connection.is_left(patience) => {}
    }
    serving.as_mut().graceful_shutdown();
    tokio::select! {
        ended = serving => ended,
        // A call that arrived at the last moment is still handled. A peer that does not respond is not waited for.
        () = async {
            tokio::time::sleep(LEAVE_WITHIN).await;
            connection.is_left(Patience { first: LEAVE_WITHIN, next: LEAVE_WITHIN }).await;
        } => Ok(()),
    }
}

/// The routes for a client over the limit: every call gets an error that states the limit.
fn over_limit(limit: usize) -> axum::Router {
    axum::Router::new().fallback(move || async move {
        let error = crate::kv::KvError::TooMany { what: "clients", limit };
        crate::wire::status_from_error(&error).into_http::<axum::body::Body>()
    })
}
