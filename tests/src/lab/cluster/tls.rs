//! TLS connections as root on a host makes them: with a certificate from the cluster CA, which every host has.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hyper_util::rt::TokioIo;
use plasmavmc_identity::Authority;
use plasmavmc_types::HostId;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::transport::{Channel, Endpoint, Uri};
use uuid::Uuid;

/// Connects lazily. The CA is read each time, because a host has none before it joins a cluster.
pub fn connect(endpoint: &Endpoint, authority: &Path) -> Channel {
    let authority = authority.to_owned();
    endpoint.connect_with_connector_lazy(tower::service_fn(move |server: Uri| {
        open_stream(server, authority.clone())
    }))
}

async fn open_stream(server: Uri, authority: PathBuf) -> io::Result<TokioIo<TlsStream<TcpStream>>> {
    let tls = client_config(&authority)?;
    let (host, port) = (server.host().unwrap_or_default(), server.port_u16().unwrap_or_default());
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let stream = TcpStream::connect((host, port)).await?;
    stream.set_nodelay(true)?;
    Ok(TokioIo::new(TlsConnector::from(tls).connect(name, stream).await?))
}

/// A configuration with a new certificate of this authority.
fn client_config(directory: &Path) -> io::Result<Arc<ClientConfig>> {
    let authority = Authority::load(directory).map_err(io::Error::other)?;
    let authority = authority.ok_or_else(|| io::Error::other("the host is in no cluster yet"))?;
    let host = HostId::from_uuid(Uuid::nil());
    Ok(authority.host_tls(host, &[]).map_err(io::Error::other)?.client_config)
}
