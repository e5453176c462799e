//! The transport and the credentials for a server.
//!
//! ```text
//!   a server of a login      TLS with servers of that cluster only; the user's secret
//!   this machine             its Unix socket; both ends ask the kernel who the other one is
//!   another machine          TLS with a certificate of this host, for those who can read its keys
//! ```
//! Must never: send a secret before the certificate of the server has shown that it belongs to the cluster.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::TryFutureExt;
use hyper_util::rt::TokioIo;
use plasmavmc_identity::{Authority, IdentityError, Invitation, pinned_client_config};
use plasmavmc_types::HostId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, Error as TlsError};
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::transport::{self, Channel, Endpoint, Uri};
use tonic::{Request, Status};
use uuid::Uuid;

use super::local;
use crate::failure::{Failure, OTHER_CLUSTER_KEY};
use crate::loopback::is_loopback;

/// The default is an unencrypted, unauthenticated connection.
#[derive(Debug, Clone, Default)]
pub struct ServerAccess {
    transport: Transport,
    bearer: BearerInterceptor,
}

#[derive(Debug, Clone, Default)]
enum Transport {
    #[default]
    Plain,
    Tls(Arc<ClientConfig>),
    /// The server has to run as root, as the caller, or as this user, who owns the state of this host.
    Local {
        owner: Option<u32>,
        /// The runtime directory of a server that keeps everything in one directory.
        run_dir: PathBuf,
    },
}

/// A connection of any kind.
pub trait TransportStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> TransportStream for T {}

impl Transport {
    async fn open(self, address: String) -> io::Result<Box<dyn TransportStream>> {
        Ok(match self {
            Self::Plain => Box::new(TcpStream::connect(address).await?),
            Self::Tls(tls) => Box::new(connect_tls(&address, tls).await?),
            Self::Local { owner, run_dir } => Box::new(local::connect(&address, owner, &run_dir).await?),
        })
    }
}

/// Adds the secret of a user to each call.
#[derive(Debug, Clone, Default)]
pub struct BearerInterceptor(Option<AsciiMetadataValue>);

impl Interceptor for BearerInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(secret) = &self.0 {
            request.metadata_mut().insert("authorization", secret.clone());
        }
        Ok(request)
    }
}

/// Decides how to reach a server. `None`: the user is not logged in there. The last login is the current one.
pub fn choose_server_access(
    address: &str,
    logins: &[Invitation],
    authority: &Path,
) -> Result<Option<ServerAccess>, Failure> {
    let has_server = |login: &&Invitation| login.servers.iter().any(|server| server.as_str() == address);
    if let Some(login) = logins.iter().rev().find(has_server) {
        return ServerAccess::from_login(login).map(Some);
    }
    if address.rsplit_once(':').is_some_and(|(host, _)| is_this_machine(host)) {
        let owner = authority.metadata().ok().map(|keys| keys.uid());
        let run_dir = authority.with_file_name("run");
        return Ok(Some(ServerAccess {
            transport: Transport::Local { owner, run_dir },
            bearer: BearerInterceptor::default(),
        }));
    }
    if let Some(access) = ServerAccess::from_host_keys(authority)? {
        return Ok(Some(access));
    }
    // The server may have joined after the login. Its certificate proves whether it is a member.
    logins.last().map(ServerAccess::from_login).transpose()
}

/// Also true for the other addresses of this machine: a server may listen at one of them only.
fn is_this_machine(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    is_loopback(host) || address.is_ok_and(|address| is_local_address(address).unwrap_or(false))
}

/// The kernel reaches an address of this machine from that same address. Nothing is sent.
fn is_local_address(address: IpAddr) -> io::Result<bool> {
    let any = match address {
        IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((address, 1))?;
    Ok(socket.local_addr()?.ip() == address)
}

impl ServerAccess {
    /// Authenticates as a user of one cluster.
    pub fn from_login(login: &Invitation) -> Result<Self, Failure> {
        let tls = pinned_client_config(login.authority).map_err(tls_failure)?;
        let secret = format!("Bearer {}.{}", login.id, login.secret.reveal());
        let secret = AsciiMetadataValue::try_from(secret);
        let mut secret = secret.map_err(|_| Failure::Usage("the invitation is malformed; copy it again".to_owned()))?;
        secret.set_sensitive(true);
        Ok(Self {
            transport: Transport::Tls(tls),
            bearer: BearerInterceptor(Some(secret)),
        })
    }

    /// Authenticates as a host of the cluster. `None` if this machine is not a host, or if the caller cannot read its
    /// keys.
    fn from_host_keys(directory: &Path) -> Result<Option<Self>, Failure> {
        let authority = match Authority::load(directory) {
            Ok(Some(authority)) => authority,
            Ok(None) => return Ok(None),
            Err(IdentityError::Io { source, .. }) if source.kind() == io::ErrorKind::PermissionDenied => {
                return Ok(None);
            }
            Err(error) => return Err(tls_failure(error)),
        };
        let tls = authority.host_tls(read_host_id(directory), &[]).map_err(tls_failure)?;
        Ok(Some(Self {
            transport: Transport::Tls(tls.client_config),
            bearer: BearerInterceptor::default(),
        }))
    }

    pub(super) fn bearer(&self) -> BearerInterceptor {
        self.bearer.clone()
    }

    pub(super) async fn connect(&self, endpoint: &Endpoint, address: &str) -> Result<Channel, transport::Error> {
        let (address, transport) = (address.to_owned(), self.transport.clone());
        let connector = tower::service_fn(move |_: Uri| transport.clone().open(address.clone()).map_ok(TokioIo::new));
        endpoint.connect_with_connector(connector).await
    }

    /// For a request without gRPC.
    pub async fn connect_for_http_1(&self, address: &str) -> io::Result<Box<dyn TransportStream>> {
        let mut transport = self.transport.clone();
        if let Transport::Tls(tls) = &mut transport {
            Arc::make_mut(tls).alpn_protocols = vec![b"http/1.1".to_vec()];
        }
        transport.open(address.to_owned()).await
    }

    /// The Authorization header line for a plain HTTP request, or an empty string.
    pub fn authorization_header(&self) -> String {
        let secret = self.bearer.0.as_ref().and_then(|secret| secret.to_str().ok());
        secret.map_or_else(String::new, |secret| format!("Authorization: {secret}\r\n"))
    }
}

fn tls_failure(error: IdentityError) -> Failure {
    Failure::io("set up TLS", io::Error::other(error))
}

/// The id of the host with these keys, by which the cluster logs who called.
fn read_host_id(keys: &Path) -> HostId {
    let read = || {
        let text = std::fs::read_to_string(keys.parent()?.join("host.json")).ok()?;
        let identity: serde_json::Value = serde_json::from_str(&text).ok()?;
        identity.get("host_id")?.as_str()?.parse().ok()
    };
    read().unwrap_or(HostId::from_uuid(Uuid::nil()))
}

/// Opens an encrypted connection to HOST:PORT.
async fn connect_tls(address: &str, tls: Arc<ClientConfig>) -> io::Result<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    // The authority decides whether it is the right server. Names and addresses may change.
    let any_name = ServerName::from(Ipv4Addr::UNSPECIFIED);
    let connected = TlsConnector::from(tls).connect(any_name, stream).await;
    connected.map_err(|error| {
        let reason = error.get_ref().and_then(|reason| reason.downcast_ref::<TlsError>());
        io::Error::other(match reason {
            Some(TlsError::InvalidCertificate(_)) => OTHER_CLUSTER_KEY.to_owned(),
            _ => format!("TLS handshake failed ({error}); check that the server belongs to a cluster"),
        })
    })
}

#[cfg(test)]
mod tests {
    use std::slice;
    use std::time::Duration;

    use plasmavmc_identity::Secret;
    use plasmavmc_proto::api::{WhoAmIRequest, WhoAmIResponse};

    use super::*;
    use crate::client::{Client, parse_server};
    use crate::failure::ExitKind;
    use crate::fake::{FakeServer, single_response};

    /// Calls a server the way that is decided for it.
    async fn call(address: &str, logins: &[Invitation], authority: &Path) -> ExitKind {
        let access = choose_server_access(address, logins, authority).unwrap();
        let server = parse_server(address).unwrap().with_access(access);
        let client = Client::new(vec![server], Duration::from_secs(10));
        let answer = client.call("ask who calls", WhoAmIRequest {}).await;
        answer.map_or_else(|failure| failure.exit_kind(), |_| ExitKind::Ok)
    }

    async fn server_of(authority: &Authority) -> (FakeServer, String) {
        let mut fake = FakeServer::with_responses(|_, _| single_response(&WhoAmIResponse::default())).await;
        let tls = authority.host_tls(HostId::from_uuid(Uuid::nil()), &[]).unwrap();
        let address = fake.listen_with_tls(tls.client_port).await;
        (fake, address)
    }

    #[tokio::test]
    async fn the_secret_of_a_user_is_shown_to_servers_of_the_cluster_only() {
        let (ours, foreign) = (Authority::generate().unwrap(), Authority::generate().unwrap());
        let ((own, own_address), (thief, its_address)) = (server_of(&ours).await, server_of(&foreign).await);
        let servers = [&own_address, &its_address, &thief.address];
        let login = Invitation {
            id: "alice".to_owned(),
            secret: Secret::generate(),
            authority: ours.fingerprint(),
            servers: servers.map(|server| server.parse().unwrap()).to_vec(),
        };
        for (address, exit) in servers
            .into_iter()
            .zip([ExitKind::Ok, ExitKind::Unavailable, ExitKind::Unavailable])
        {
            let called = call(address, slice::from_ref(&login), Path::new("/nowhere")).await;
            assert_eq!(called, exit, "{address}");
        }
        assert_eq!(
            own.authorization_headers(),
            [format!("Bearer alice.{}", login.secret.reveal())]
        );
        assert!(thief.calls().is_empty());
    }

    #[test]
    fn only_addresses_of_this_machine_count_as_it() {
        // The last two are for documentation only, so no machine has them.
        for (host, expected) in [
            ("localhost", true),
            ("127.0.0.2", true),
            ("0.0.0.0", false),
            ("[::]", false),
            ("203.0.113.77", false),
            ("[2001:db8::1]", false),
        ] {
            assert_eq!(is_this_machine(host), expected, "{host}");
        }
    }

    #[tokio::test]
    async fn whoever_can_read_the_keys_of_a_host_reaches_the_others_without_a_login() {
        let authority = Authority::generate().unwrap();
        let state = tempfile::tempdir().unwrap();
        let keys = state.path().join("tls");
        authority.save(&keys).unwrap();
        let host = "6f1c2d3e-0000-4000-8000-00000000002a";
        std::fs::write(state.path().join("host.json"), format!("{{\"host_id\": \"{host}\"}}")).unwrap();
        assert_eq!(read_host_id(&keys).to_string(), host);

        let (fake, address) = server_of(&authority).await;
        // It reaches this machine, but does not count as it.
        let elsewhere = address.replace("127.0.0.1", "0.0.0.0");
        assert_eq!(call(&elsewhere, &[], &keys).await, ExitKind::Ok);
        assert_eq!(call(&elsewhere, &[], Path::new("/nowhere")).await, ExitKind::Denied);
        assert_eq!(call(&fake.address, &[], Path::new("/nowhere")).await, ExitKind::Ok);
        assert_eq!(fake.authorization_headers(), ["", ""]);
    }
}
