//! Connections with any certificate or login, to check whom the servers let in.

use std::sync::Arc;

use anyhow::{Context, Result};
use chainfire::transport::{ConnectOptions, connect};
use plasmavmc_identity::{Authority, Fingerprint, Invitation, pinned_client_config};
use plasmavmc_proto::api::user_service_client::UserServiceClient;
use plasmavmc_proto::api::{CreateUserRequest, Limits, Role, WhoAmIRequest};
use plasmavmc_types::HostId;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::version::TLS12;
use tokio_rustls::rustls::{AlertDescription, ClientConfig, Error, RootCertStore};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::Client;

/// Connects lazily. Without `tls`, the connection is not encrypted.
pub fn channel(address: &str, tls: Option<Arc<ClientConfig>>) -> Result<Channel> {
    let options = ConnectOptions {
        tls,
        ..ConnectOptions::default()
    };
    Ok(connect(address, &options)?)
}

/// Trusts servers of the cluster with this fingerprint, and presents a client certificate from the given CA.
pub fn tls_with_client_cert(server: Fingerprint, own: &Authority, host: HostId) -> Result<Arc<ClientConfig>> {
    let own = own.host_tls(host, &[])?.client_config;
    let nobody = pinned_client_config(server)?;
    let mut tls = ClientConfig::clone(&nobody);
    tls.client_auth_cert_resolver = Arc::clone(&own.client_auth_cert_resolver);
    Ok(Arc::new(tls))
}

/// The provider that the cluster itself uses.
pub fn crypto_provider() -> Result<Arc<CryptoProvider>> {
    let any = pinned_client_config(Authority::generate()?.fingerprint())?;
    Ok(Arc::clone(any.crypto_provider()))
}

/// Whether a server accepts TLS 1.2. An error means that the check was inconclusive.
pub async fn accepts_tls12(address: &str) -> Result<bool> {
    let config = ClientConfig::builder_with_provider(crypto_provider()?)
        .with_protocol_versions(&[&TLS12])?
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let stream = TcpStream::connect(address).await?;
    let connected = TlsConnector::from(Arc::new(config)).connect(ServerName::try_from("host")?, stream);
    let Err(error) = connected.await else {
        return Ok(true);
    };
    match error.get_ref().and_then(|error| error.downcast_ref::<Error>()) {
        Some(Error::AlertReceived(AlertDescription::ProtocolVersion)) => Ok(false),
        // The server has agreed to it. This client trusts no certificate.
        Some(Error::InvalidCertificate(_)) => Ok(true),
        _ => Err(error.into()),
    }
}

/// A user who calls from another machine.
pub struct RemoteUser {
    pub channel: Channel,
    /// `None`: the client certificate identifies the user.
    pub bearer: Option<MetadataValue<Ascii>>,
}

impl RemoteUser {
    /// Logs in at the first server of an invitation.
    pub fn new(invitation: &Invitation) -> Result<Self> {
        let server = invitation.servers.first().context("no server")?;
        Self::with_server(server.as_str(), invitation)
    }

    /// Logs in at this server.
    pub fn with_server(server: &str, invitation: &Invitation) -> Result<Self> {
        let (name, secret) = (&invitation.id, invitation.secret.reveal());
        Ok(Self {
            channel: channel(server, Some(pinned_client_config(invitation.authority)?))?,
            bearer: Some(format!("Bearer {name}.{secret}").parse()?),
        })
    }

    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(bearer) = &self.bearer {
            request.metadata_mut().insert("authorization", bearer.clone());
        }
        request
    }

    /// The name and role that the cluster authenticates this user as.
    pub async fn who_am_i(&self) -> Result<(String, Role), Status> {
        let mut users = UserServiceClient::new(self.channel.clone());
        let seen = users.who_am_i(self.request(WhoAmIRequest {})).await?.into_inner();
        Ok((seen.name.clone(), seen.role()))
    }
}

/// Creates a user.
pub async fn invite_user(client: &Client, name: &str, role: Role, only: Option<Limits>) -> Result<Invitation> {
    let request = CreateUserRequest {
        name: name.to_owned(),
        role: role.into(),
        valid_s: 0,
        only,
    };
    let made = client.users().create_user(request).await?.into_inner();
    made.invitation.parse().map_err(anyhow::Error::msg)
}
