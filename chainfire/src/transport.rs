//! Creates connections: addresses, outgoing channels, listeners.
//!
//! Clients and members open all sockets through this module, so that all connections have the same settings (no delay,
//! keepalive, deadlines, TLS). The program that uses this crate decides whom to trust: it makes the configurations of
//! TLS.

use std::future::pending;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use hyper_util::rt::TokioIo;
use rustix::net::sockopt;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ServerConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{OnceCell, watch};
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

/// The time until the kernel sends the first keepalive probe to a silent peer, and between probes.
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// The time after which the kernel closes a connection whose peer acknowledges nothing.
const TCP_USER_TIMEOUT_MS: u32 = 45_000;
/// The timeout for a peer's first byte, and for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How many connections may wait to be accepted, if `net.core.somaxconn` allows it. Linux drops further ones, whoever
/// sends them, and their clients try again only after a second. A flood fills the usual 128 within milliseconds.
const LISTEN_BACKLOG: u32 = 4096;
/// The first byte of a TLS connection. No HTTP request begins with it.
const TLS_FIRST_BYTE: u8 = 0x16;
/// The byte that a member sends first, if the port that it connects to also serves clients. Neither TLS nor HTTP begins
/// with it. It proves nothing: it only chooses the threads that serve the connection.
const MEMBER_PREAMBLE: u8 = 0x01;

/// `host:port`, where the host is a name, an IPv4 or a bracketed IPv6 address.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Address {
    /// Without brackets.
    host: String,
    port: u16,
}

/// Why a text is not a valid address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("the address is empty; expected host:port, such as 10.0.0.1:50061, [::1]:50061 or name:50061")]
    Empty,
    #[error("the address {text:?} has the unsupported scheme {scheme}; omit the scheme or use http")]
    Scheme { text: String, scheme: String },
    #[error("the address {text:?} has no port; expected host:port, such as {text}:50061")]
    NoPort { text: String },
    #[error("the address {text:?} has an invalid port {port:?}; expected a number from 0 to 65535")]
    BadPort { text: String, port: String },
    #[error("the address {text:?} is IPv6 without brackets; expected [address]:port, such as [::1]:50061")]
    Unbracketed { text: String },
    #[error("the address {text:?} has {host:?} in brackets, which is not an IPv6 address")]
    BadIpv6 { text: String, host: String },
    #[error(
        "the address {text:?} has an invalid host {host:?}; expected a hostname, an IPv4 address \
         or a bracketed IPv6 address"
    )]
    BadHost { text: String, host: String },
}

impl Address {
    pub fn host(&self) -> &str {
        &self.host
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Another port of the same host.
    #[must_use]
    pub fn with_port(&self, port: u16) -> Self {
        let host = self.host.clone();
        Self { host, port }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(given: &str) -> Result<Self, AddressError> {
        let text = || given.trim().to_owned();
        let mut rest = given.trim();
        if let Some((scheme, after)) = rest.split_once("://") {
            if scheme != "http" {
                let scheme = scheme.to_owned();
                return Err(AddressError::Scheme { text: text(), scheme });
            }
            rest = after;
        }
        rest = rest.strip_suffix('/').unwrap_or(rest);
        if rest.is_empty() {
            return Err(AddressError::Empty);
        }
        let (host, port) = match rest.strip_prefix('[') {
            Some(bracketed) => split_ipv6_host_port(bracketed, &text)?,
            None => split_host_port(rest, &text)?,
        };
        match port.parse() {
            // Accept only digits: `parse` would also accept a plus sign.
            Ok(number) if port.bytes().all(|byte| byte.is_ascii_digit()) => Ok(Self {
                host: host.to_owned(),
                port: number,
            }),
            _ => Err(AddressError::BadPort {
                text: text(),
                port: port.to_owned(),
            }),
        }
    }
}

fn split_ipv6_host_port<'a>(rest: &'a str, text: &impl Fn() -> String) -> Result<(&'a str, &'a str), AddressError> {
    let (host, after) = rest.split_once(']').ok_or_else(|| AddressError::BadIpv6 {
        text: text(),
        host: rest.to_owned(),
    })?;
    if host.parse::<Ipv6Addr>().is_err() {
        return Err(AddressError::BadIpv6 {
            text: text(),
            host: host.to_owned(),
        });
    }
    let port = after
        .strip_prefix(':')
        .ok_or_else(|| AddressError::NoPort { text: text() })?;
    Ok((host, port))
}

fn split_host_port<'a>(rest: &'a str, text: &impl Fn() -> String) -> Result<(&'a str, &'a str), AddressError> {
    let (host, port) = rest
        .rsplit_once(':')
        .ok_or_else(|| AddressError::NoPort { text: text() })?;
    if host.contains(':') {
        return Err(AddressError::Unbracketed { text: text() });
    }
    let legal = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    if host.is_empty() || host.len() > 253 || !host.bytes().all(legal) {
        return Err(AddressError::BadHost {
            text: text(),
            host: host.to_owned(),
        });
    }
    Ok((host, port))
}

/// The settings of a connection.
#[derive(Debug, Clone)]
pub struct ConnectOptions {
    /// The timeout for name resolution, TCP and TLS together.
    pub connect_timeout: Duration,
    /// How much longer TLS may take. A peer that has accepted the connection is alive, and may only be busy.
    pub extra_tls_time: Duration,
    /// The interval of keepalive pings on a silent connection.
    pub keepalive_interval: Duration,
    /// How long the peer may take to respond to a ping. After that, every call on the connection fails.
    pub keepalive_timeout: Duration,
    /// Encrypts the connection, and decides which servers to trust. `None`: it is not encrypted.
    pub tls: Option<Arc<ClientConfig>>,
    /// Tells a port that also serves clients that this connection carries replication.
    pub as_member: bool,
    /// How much of a response is buffered before it is read. `None`: the default of HTTP/2, which is 2 MiB here.
    pub stream_window_bytes: Option<u32>,
}

impl Default for ConnectOptions {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(1),
            extra_tls_time: Duration::ZERO,
            keepalive_interval: Duration::from_secs(2),
            keepalive_timeout: Duration::from_secs(2),
            tls: None,
            as_member: false,
            stream_window_bytes: None,
        }
    }
}

/// Creates a channel that connects on first use and reconnects after every failure. Must be called inside a runtime,
/// which then runs the connection.
pub fn connect(address: &str, options: &ConnectOptions) -> Result<Channel, AddressError> {
    let address: Address = address.parse()?;
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|_| AddressError::BadHost {
        text: address.to_string(),
        host: address.host.clone(),
    })?;
    let endpoint = endpoint
        .connect_timeout(options.connect_timeout)
        .initial_stream_window_size(options.stream_window_bytes)
        .http2_keep_alive_interval(options.keepalive_interval)
        .keep_alive_timeout(options.keepalive_timeout)
        .keep_alive_while_idle(true);
    let (as_member, tcp_timeout) = (options.as_member, options.connect_timeout);
    Ok(match options.tls.clone() {
        None if !as_member => endpoint.tcp_nodelay(true).connect_lazy(),
        None => endpoint.connect_with_connector_lazy(tower::service_fn(move |_: http::Uri| {
            let address = address.clone();
            async move { open_tcp(&address, as_member).await.map(TokioIo::new) }
        })),
        Some(tls) => endpoint
            .connect_timeout(tcp_timeout + options.extra_tls_time)
            .connect_with_connector_lazy(tower::service_fn(move |_: http::Uri| {
                open_tls(address.clone(), as_member, Arc::clone(&tls), tcp_timeout)
            })),
    })
}

type ClientTlsStream = TokioIo<tokio_rustls::client::TlsStream<TcpStream>>;

async fn open_tls(
    address: Address,
    as_member: bool,
    tls: Arc<ClientConfig>,
    tcp_timeout: Duration,
) -> io::Result<ClientTlsStream> {
    let name = ServerName::try_from(address.host.clone()).map_err(io::Error::other)?;
    let stream = timeout(tcp_timeout, open_tcp(&address, as_member)).await??;
    Ok(TokioIo::new(TlsConnector::from(tls).connect(name, stream).await?))
}

async fn open_tcp(address: &Address, as_member: bool) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect((address.host(), address.port())).await?;
    stream.set_nodelay(true)?;
    if as_member {
        stream.write_u8(MEMBER_PREAMBLE).await?;
    }
    Ok(stream)
}

/// Waits for the first byte of an accepted connection, and removes it if it announces a member.
pub(crate) async fn is_from_member(stream: &mut TcpStream) -> io::Result<bool> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    if first[0] == MEMBER_PREAMBLE {
        stream.read_u8().await?;
    }
    Ok(first[0] == MEMBER_PREAMBLE)
}

/// Waits for the first byte of an accepted connection, and leaves it there.
pub(crate) async fn first_byte(stream: &TcpStream) -> io::Result<u8> {
    let mut first = [0];
    match timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)).await?? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(first[0]),
    }
}

/// Which connections a server accepts. If the configuration of TLS is replaced, connections that were accepted with the
/// earlier one end.
#[derive(Debug, Clone)]
pub enum AcceptMode {
    /// Without encryption.
    Plain,
    Tls(watch::Receiver<Option<Arc<ServerConfig>>>),
    /// Plaintext and TLS, distinguished by the first byte. Only plaintext while there is no TLS configuration.
    Both(watch::Receiver<Option<Arc<ServerConfig>>>),
}

/// The other end of an accepted connection. Each request has it as an extension.
#[derive(Debug, Clone)]
pub struct PeerInfo {
    pub address: SocketAddr,
    /// The address of this machine that it has connected to.
    pub local: Option<SocketAddr>,
    pub is_encrypted: bool,
    /// The peer's verified client certificate.
    pub certificate: Option<CertificateDer<'static>>,
    /// Whether the program trusts its peer even without a certificate. It finds that out once for each connection: a
    /// later connection may come from the same address and belong to somebody else.
    /// If so, this is its user id.
    pub trusted_uid: Arc<OnceCell<Option<u32>>>,
    /// Whether it came through a Unix socket. Its addresses are those of the loopback interface then.
    pub is_unix: bool,
    /// On a port that accepts [`AcceptMode::Both`], the program sets this once the peer has shown a valid login.
    pub authenticated: AuthFlag,
}

/// Whether the peer of a connection has authenticated. Until then, the connection has tight limits and a deadline.
#[derive(Debug, Clone, Default)]
pub struct AuthFlag(CancellationToken);

impl AuthFlag {
    pub fn set(&self) {
        self.0.cancel();
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.is_cancelled()
    }

    pub(crate) async fn wait(&self) {
        self.0.cancelled().await;
    }
}

/// The key for per-client limits. Whoever has one address of an IPv6 /64 network has all of them.
pub fn client_network(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// An accepted connection.
pub(crate) enum AcceptedStream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>, Arc<ServerConfig>),
}

impl AcceptMode {
    /// Performs the TLS handshake, if the connection is to be encrypted.
    pub(crate) async fn handshake(
        &self,
        stream: TcpStream,
        address: SocketAddr,
        authenticated: AuthFlag,
    ) -> io::Result<(AcceptedStream, PeerInfo)> {
        let mut remote = PeerInfo {
            address,
            local: stream.local_addr().ok(),
            is_encrypted: false,
            certificate: None,
            trusted_uid: Arc::default(),
            is_unix: false,
            authenticated,
        };
        let tls = match self {
            Self::Plain => None,
            Self::Tls(tls) => {
                let tls = tls.borrow().clone();
                Some(tls.ok_or_else(|| io::Error::other("TLS is not configured yet"))?)
            }
            Self::Both(tls) => {
                if first_byte(&stream).await? == TLS_FIRST_BYTE {
                    tls.borrow().clone()
                } else {
                    None
                }
            }
        };
        let Some(tls) = tls else {
            return Ok((AcceptedStream::Plain(stream), remote));
        };
        let stream = timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(Arc::clone(&tls)).accept(stream)).await??;
        remote.is_encrypted = true;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        remote.certificate = chain.first().map(|certificate| certificate.clone().into_owned());
        if remote.certificate.is_some() || matches!(self, Self::Tls(_)) {
            remote.authenticated.set();
        }
        Ok((AcceptedStream::Tls(Box::new(stream), tls), remote))
    }

    /// Returns when this configuration, with which a connection was accepted, is replaced.
    pub(crate) async fn wait_tls_replaced(&self, accepted: &Arc<ServerConfig>) {
        if let Self::Tls(tls) | Self::Both(tls) = self {
            let is_other = |now: &Option<Arc<ServerConfig>>| now.as_ref().is_none_or(|now| !Arc::ptr_eq(now, accepted));
            if tls.clone().wait_for(is_other).await.is_ok() {
                return;
            }
        }
        // Nobody can replace it any more.
        pending().await
    }
}

/// Configures an accepted connection: responses are sent without delay, and the kernel detects a peer that disappeared
/// silently, whatever the protocol. The connection also works if an option cannot be set.
pub fn set_socket_options(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    let _ = sockopt::set_socket_keepalive(stream, true);
    let _ = sockopt::set_tcp_keepidle(stream, TCP_KEEPALIVE_INTERVAL);
    let _ = sockopt::set_tcp_keepintvl(stream, TCP_KEEPALIVE_INTERVAL);
    let _ = sockopt::set_tcp_user_timeout(stream, TCP_USER_TIMEOUT_MS);
}

/// Why the server cannot listen on an address.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error("cannot resolve {address}: {source}")]
    Resolve { address: Address, source: io::Error },
    #[error("cannot listen on {address}: {source}")]
    Bind { address: Address, source: io::Error },
}

/// Listens on an address. If a name has several addresses, uses the first one that is available.
pub async fn bind(address: &str) -> Result<TcpListener, BindError> {
    let address: Address = address.parse()?;
    let found = tokio::net::lookup_host((address.host(), address.port())).await;
    let found: Vec<SocketAddr> = match found.map(Iterator::collect) {
        Ok(found) => found,
        Err(source) => return Err(BindError::Resolve { address, source }),
    };
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "no addresses found for the hostname");
    for candidate in found {
        match listen(candidate) {
            Ok(listener) => return Ok(listener),
            Err(error) => failure = error,
        }
    }
    Err(BindError::Bind {
        address,
        source: failure,
    })
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[expect(deprecated, reason = "the servers use this provider too")]
    async fn a_server_that_has_accepted_the_connection_gets_extra_time_for_tls() {
        let silent = bind("127.0.0.1:0").await.unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let tls = tls.unwrap().with_root_certificates(rustls::RootCertStore::empty());
        let options = ConnectOptions {
            connect_timeout: Duration::from_millis(200),
            extra_tls_time: Duration::from_millis(300),
            tls: Some(Arc::new(tls.with_no_client_auth())),
            ..ConnectOptions::default()
        };
        let channel = connect(&silent.local_addr().unwrap().to_string(), &options).unwrap();
        let mut client = crate::proto::cluster_client::ClusterClient::new(channel);
        let began = std::time::Instant::now();
        let answer = timeout(HANDSHAKE_TIMEOUT, client.status(crate::proto::StatusRequest {})).await;
        assert!(matches!(answer, Ok(Err(_))), "{answer:?}");
        assert!(began.elapsed() >= Duration::from_millis(500));
    }

    #[tokio::test]
    async fn a_burst_of_connections_waits_for_a_busy_server() {
        let allowed = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
        let listener = bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        // A connection stays in the backlog when its client closes it.
        for number in 0..allowed.trim().parse::<usize>().unwrap().min(1000) {
            let connected = timeout(HANDSHAKE_TIMEOUT, TcpStream::connect(address)).await;
            assert!(matches!(connected, Ok(Ok(_))), "connection {number}: {connected:?}");
        }
    }

    #[test]
    fn addresses_are_read_and_printed() {
        for (text, printed) in [
            ("127.0.0.1:50061", "127.0.0.1:50061"),
            ("http://127.0.0.1:50061", "127.0.0.1:50061"),
            (" http://host-1.lan:1/ ", "host-1.lan:1"),
            ("[::1]:50061", "[::1]:50061"),
            ("http://[fd00::a:1]:7", "[fd00::a:1]:7"),
            ("localhost:0", "localhost:0"),
        ] {
            let address: Address = text.parse().expect(text);
            assert_eq!(address.to_string(), printed);
            assert_eq!(printed.parse::<Address>(), Ok(address), "what is printed can be read");
        }
    }

    #[test]
    fn what_is_wrong_with_an_address_is_said() {
        for (text, expected) in [
            ("", "empty"),
            ("http://", "empty"),
            ("https://a:1", "unsupported scheme https"),
            ("10.0.0.1", "has no port"),
            ("[::1]", "has no port"),
            ("::1:50061", "IPv6 without brackets"),
            ("[::1:50061", "not an IPv6 address"),
            ("[host]:1", "not an IPv6 address"),
            ("host:", "expected a number"),
            ("host:+1", "expected a number"),
            ("host:65536", "expected a number"),
            (":50061", "expected a hostname"),
            ("a b:1", "expected a hostname"),
            ("user@host:1", "expected a hostname"),
        ] {
            let error = text.parse::<Address>().expect_err(text).to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[tokio::test]
    async fn a_name_and_an_ipv6_address_can_be_listened_on() {
        for text in ["localhost:0", "[::1]:0", "127.0.0.1:0"] {
            let listener = bind(text).await.expect(text);
            assert_ne!(listener.local_addr().expect("an address").port(), 0);
        }
    }

    #[tokio::test]
    async fn an_address_in_use_is_named() {
        let taken = bind("127.0.0.1:0").await.expect("a listener");
        let address = taken.local_addr().expect("an address").to_string();
        let error = bind(&address).await.expect_err("it is taken").to_string();
        assert!(error.contains(&address), "{error}");
    }
}
