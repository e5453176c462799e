//! The cluster's TLS: version 1.3, with certificates of the cluster's own CA only.
//!
//! ```text
//!   members   server <- server    both show a certificate
//!   clients   server <- person    the server shows one; root on a host can show one, others log in
//! ```
//! A host's configurations consult [`TrustStore`] for each connection, so that the cluster key can be rotated online.
//! Session resumption is disabled because it would skip that check.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};

use plasmavmc_types::HostId;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, SanType};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{
    ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, ServerConfig,
    SignatureScheme,
};

use crate::authority::generate_key;
use crate::datagrams::DatagramKeys;
use crate::{Authority, Fingerprint, IdentityError, PublicCertificate};

/// Names a host in its certificate.
const HOST_URI_PREFIX: &str = "plasmavmc:host:";
/// The file with the certificate of this host, and its key.
const HOST_KEY_FILE: &str = "host.key";
const HTTP_2: &[u8] = b"h2";
/// Browsers without HTTP/2, and the metrics.
const HTTP_1: &[u8] = b"http/1.1";

/// The TLS configuration of one server.
#[derive(Debug, Clone)]
pub struct HostTls {
    /// For connections from other servers.
    pub cluster_port: Arc<ServerConfig>,
    /// For connections from clients.
    pub client_port: Arc<ServerConfig>,
    /// For connections to other servers.
    pub client_config: Arc<ClientConfig>,
    trust: Arc<TrustStore>,
}

impl Authority {
    /// Makes a certificate for a server. `names` are the names and addresses that browsers know it by.
    pub fn host_tls(&self, host: HostId, names: &[String]) -> Result<HostTls, IdentityError> {
        let now = TrustState::new(self, &[], load_or_issue_certificate(self, host, names, None)?)?;
        let hints = now.client_verifier.root_hint_subjects().to_vec();
        let trust = Arc::new(TrustStore {
            host,
            names: names.to_vec(),
            state: RwLock::new(now),
            public: RwLock::default(),
        });
        let accepts = |is_mandatory, protocols: &[&[u8]]| -> Result<Arc<ServerConfig>, IdentityError> {
            let verifier = ClusterClientVerifier {
                trust: Arc::clone(&trust),
                is_mandatory,
                hints: hints.clone(),
            };
            let mut config = ServerConfig::builder_with_provider(crypto_provider())
                .with_protocol_versions(&[&rustls::version::TLS13])?
                .with_client_cert_verifier(Arc::new(verifier))
                // The cluster port never shows the public certificate.
                .with_cert_resolver(match is_mandatory {
                    true => trust.clone(),
                    false => Arc::new(ByServerName(Arc::clone(&trust))),
                });
            config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            Ok(Arc::new(config))
        };
        Ok(HostTls {
            cluster_port: accepts(true, &[HTTP_2])?,
            client_port: accepts(false, &[HTTP_2, HTTP_1])?,
            client_config: client_config(TrustedServers::TrustState(Arc::clone(&trust)))?,
            trust,
        })
    }
}

impl HostTls {
    /// From now on, clients that ask for one of its names get this certificate. Servers and the command line ask for no
    /// name, and keep getting that of the cluster.
    pub fn set_public_certificate(&self, certificate: Option<PublicCertificate>) {
        *self.trust.public.write().unwrap_or_else(PoisonError::into_inner) = certificate;
    }

    /// Returns the [`TAG_BYTES`](crate::TAG_BYTES) bytes by which the other hosts know that a datagram is from one of them.
    pub fn sign_datagram(&self, message: &[u8]) -> impl AsRef<[u8]> + use<> {
        self.datagram_keys().sign(message)
    }

    pub fn verify_datagram(&self, message: &[u8], tag: &[u8]) -> bool {
        self.datagram_keys().verify(message, tag)
    }

    fn datagram_keys(&self) -> Arc<DatagramKeys> {
        let state = self.trust.state.read().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(&state.datagram_keys)
    }

    /// From now on, new connections present a certificate of the first CA, and trust all given CAs.
    pub(crate) fn trust(
        &self,
        active: &Authority,
        others: &[&Authority],
        directory: &Path,
    ) -> Result<(), IdentityError> {
        let own = load_or_issue_certificate(
            active,
            self.trust.host,
            &self.trust.names,
            Some(&directory.join(HOST_KEY_FILE)),
        )?;
        let now = TrustState::new(active, others, own)?;
        *self.trust.state.write().unwrap_or_else(PoisonError::into_inner) = now;
        Ok(())
    }
}

/// What the configurations of one host share.
#[derive(Debug)]
struct TrustStore {
    host: HostId,
    names: Vec<String>,
    state: RwLock<TrustState>,
    public: RwLock<Option<PublicCertificate>>,
}

#[derive(Debug, Clone)]
struct TrustState {
    /// This host's certificate.
    certificate: Arc<CertifiedKey>,
    authorities: Vec<Fingerprint>,
    client_verifier: Arc<dyn ClientCertVerifier>,
    datagram_keys: Arc<DatagramKeys>,
}

impl TrustState {
    fn new(active: &Authority, others: &[&Authority], own: CertifiedKey) -> Result<Self, IdentityError> {
        let mut roots = RootCertStore::empty();
        let mut authorities = Vec::new();
        for authority in [active].iter().chain(others) {
            roots.add(authority.certificate.clone())?;
            authorities.push(authority.fingerprint());
        }
        Ok(Self {
            certificate: Arc::new(own),
            authorities,
            datagram_keys: Arc::new(DatagramKeys::new(active, others)?),
            client_verifier: WebPkiClientVerifier::builder_with_provider(Arc::new(roots), crypto_provider()).build()?,
        })
    }
}

/// The certificate of a host. It is kept in a file, because browsers warn again whenever it changes.
fn load_or_issue_certificate(
    authority: &Authority,
    host: HostId,
    names: &[String],
    file: Option<&Path>,
) -> Result<CertifiedKey, IdentityError> {
    let read = |pem: &str| {
        let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).ok()?;
        CertifiedKey::from_der(
            vec![certificate, authority.certificate.clone()],
            key,
            &crypto_provider(),
        )
        .ok()
    };
    let heading = format!(
        "Version 2, of host {host}, for {}, by {}\n",
        names.join(" "),
        authority.fingerprint()
    );
    let cached = file.and_then(|file| fs::read_to_string(file).ok());
    if let Some(cached) = cached.and_then(|cached| read(cached.strip_prefix(&heading)?)) {
        return Ok(cached);
    }
    let pem = issue_certificate(authority, host, names)?;
    if let Some(file) = file {
        // If this fails, the next start makes another one.
        let opened = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(file);
        let _ = opened.and_then(|mut file| file.write_all((heading + &pem).as_bytes()));
    }
    Ok(read(&pem).ok_or_else(|| Error::General("failed to parse the new certificate".to_owned()))?)
}

/// A new certificate and its key, in PEM.
fn issue_certificate(authority: &Authority, host: HostId, names: &[String]) -> Result<String, IdentityError> {
    let key = generate_key()?;
    let mut parameters = CertificateParams::new(names)?;
    let uri = format!("{HOST_URI_PREFIX}{host}").try_into()?;
    parameters.subject_alt_names.push(SanType::URI(uri));
    parameters
        .distinguished_name
        .push(DnType::CommonName, format!("host {host}"));
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    // Strict clients require it, such as Python from 3.13 on.
    parameters.use_authority_key_identifier_extension = true;
    let certificate = parameters.signed_by(&key, &authority.issuer()?)?;
    Ok(certificate.pem() + &key.serialize_pem())
}

impl TrustStore {
    fn state(&self) -> TrustState {
        self.state.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl ResolvesServerCert for TrustStore {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.state().certificate)
    }
}

/// Shows the public certificate to clients that ask for one of its names.
#[derive(Debug)]
struct ByServerName(Arc<TrustStore>);

impl ResolvesServerCert for ByServerName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let public = self.0.public.read().unwrap_or_else(PoisonError::into_inner);
        let matching = public.as_ref().filter(|public| {
            let name = hello.server_name().and_then(|name| ServerName::try_from(name).ok());
            let leaf = public
                .key
                .cert
                .first()
                .and_then(|der| webpki::EndEntityCert::try_from(der).ok());
            leaf.zip(name)
                .is_some_and(|(leaf, name)| leaf.verify_is_valid_for_subject_name(&name).is_ok())
        });
        Some(matching.map_or_else(|| self.0.state().certificate, |public| Arc::clone(&public.key)))
    }
}

impl ResolvesClientCert for TrustStore {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.state().certificate)
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Accepts connections from hosts of the cluster, and if a certificate is not mandatory, from others without one.
#[derive(Debug)]
struct ClusterClientVerifier {
    trust: Arc<TrustStore>,
    is_mandatory: bool,
    /// The name of the authority, which stays the same. Browsers offer no certificates of others.
    hints: Vec<DistinguishedName>,
}

impl ClientCertVerifier for ClusterClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let clients = self.trust.state().client_verifier;
        clients.verify_client_cert(end_entity, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let clients = self.trust.state().client_verifier;
        clients.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let clients = self.trust.state().client_verifier;
        clients.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.state().client_verifier.supported_verify_schemes()
    }
}

/// Connects to servers of the cluster with this fingerprint, without a certificate.
pub fn pinned_client_config(authority: Fingerprint) -> Result<Arc<ClientConfig>, IdentityError> {
    client_config(TrustedServers::Pinned(authority))
}

fn client_config(servers: TrustedServers) -> Result<Arc<ClientConfig>, IdentityError> {
    let config = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(servers.clone()));
    let mut config = match servers {
        TrustedServers::TrustState(trust) => config.with_client_cert_resolver(trust),
        TrustedServers::Pinned(_) => config.with_no_client_auth(),
    };
    config.alpn_protocols = vec![HTTP_2.to_vec()];
    // With a name, the server might show a public certificate instead of the cluster's.
    config.enable_sni = false;
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

#[expect(
    deprecated,
    reason = "the provider that rustls prefers needs cmake, and takes a minute to build"
)]
pub(crate) fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// The host that a certificate belongs to. Only for certificates that TLS has accepted.
pub fn certificate_host_id(certificate: &CertificateDer<'_>) -> Option<HostId> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let mut uris = certificate.valid_uri_names();
    uris.find_map(|uri| uri.strip_prefix(HOST_URI_PREFIX)?.parse().ok())
}

/// Accepts the servers of one cluster. Their names and addresses do not matter, because they may change; the authority
/// signs certificates for hosts of the cluster only.
#[derive(Debug, Clone)]
enum TrustedServers {
    /// Those of the cluster with this fingerprint.
    Pinned(Fingerprint),
    /// Those that this host trusts at the moment.
    TrustState(Arc<TrustStore>),
}

impl TrustedServers {
    fn authorities(&self) -> Vec<Fingerprint> {
        match self {
            Self::Pinned(authority) => vec![*authority],
            Self::TrustState(trust) => trust.state().authorities,
        }
    }
}

impl ServerCertVerifier for TrustedServers {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let ours = self.authorities();
        let is_ours = |certificate: &&CertificateDer<'_>| ours.contains(&Fingerprint::from_certificate(certificate));
        let authority = intermediates.iter().find(is_ours);
        let authority = authority.ok_or(Error::InvalidCertificate(CertificateError::UnknownIssuer))?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        let algorithms = crypto_provider().signature_verification_algorithms.all;
        let certificate = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(&certificate, &roots, &[], now, algorithms)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = crypto_provider().signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, &algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = crypto_provider().signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        crypto_provider().signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    const HOST: &str = "6f1c2d3e-0000-4000-8000-00000000002a";

    fn tls(authority: &Authority) -> HostTls {
        authority
            .host_tls(HOST.parse().unwrap(), &["alpha".to_owned(), "10.0.0.1".to_owned()])
            .unwrap()
    }

    /// Connects, and returns the host that the server sees.
    async fn meet(connects: &Arc<ClientConfig>, accepts: &Arc<ServerConfig>) -> io::Result<Option<HostId>> {
        let (near, far) = tokio::io::duplex(1 << 16);
        let name = ServerName::try_from("alpha.example.org").unwrap();
        let client = async {
            let mut stream = TlsConnector::from(Arc::clone(connects)).connect(name, near).await?;
            // In TLS 1.3 the client learns only now whether it was accepted.
            stream.read_u8().await
        };
        let server = async {
            let mut stream = TlsAcceptor::from(Arc::clone(accepts)).accept(far).await?;
            stream.write_u8(1).await?;
            stream.flush().await?;
            let active = stream.get_ref().1.peer_certificates();
            Ok(active.and_then(|chain| certificate_host_id(&chain[0])))
        };
        let (heard, seen) = tokio::join!(client, server);
        heard.and(seen)
    }

    #[test]
    fn the_keys_are_on_the_curve_with_fast_handshakes() {
        let authority = Authority::generate().unwrap();
        let host = issue_certificate(&authority, HOST.parse().unwrap(), &[]).unwrap();
        for pem in [authority.key_pem(), &host[host.find("-----BEGIN PRIVATE").unwrap()..]] {
            let key = rcgen::KeyPair::from_pem(pem).unwrap();
            assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
        }
    }

    #[tokio::test]
    async fn only_hosts_of_the_cluster_reach_each_other() {
        let (ours, foreign) = (Authority::generate().unwrap(), Authority::generate().unwrap());
        let (own, strange) = (tls(&ours), tls(&foreign));
        let host = HOST.parse::<HostId>().ok();
        assert_eq!(meet(&own.client_config, &own.cluster_port).await.unwrap(), host);
        assert_eq!(meet(&own.client_config, &own.client_port).await.unwrap(), host);
        let nobody = pinned_client_config(ours.fingerprint()).unwrap();
        assert_eq!(meet(&nobody, &own.client_port).await.unwrap(), None);
        for (connects, accepts) in [
            (&nobody, &own.cluster_port),
            (&strange.client_config, &own.cluster_port),
            (&strange.client_config, &own.client_port),
            (&own.client_config, &strange.cluster_port),
            (&nobody, &strange.client_port),
        ] {
            assert!(meet(connects, accepts).await.is_err());
        }
    }

    #[tokio::test]
    async fn only_clients_that_ask_for_a_public_name_get_the_public_certificate() {
        let own = tls(&Authority::generate().unwrap());
        let made = rcgen::generate_simple_self_signed(["*.example.org".to_owned()]).unwrap();
        own.set_public_certificate(PublicCertificate::parse(&made.cert.pem(), &made.signing_key.serialize_pem()).ok());
        let mut naming = ClientConfig::clone(&own.client_config);
        naming.enable_sni = true;
        let naming = Arc::new(naming);
        assert!(meet(&naming, &own.client_port).await.is_err());
        meet(&naming, &own.cluster_port).await.unwrap();
        meet(&own.client_config, &own.client_port).await.unwrap();
    }

    #[tokio::test]
    async fn open_configurations_accept_both_authorities_during_a_replacement_and_then_only_the_new_one() {
        let (old, new) = (Authority::generate().unwrap(), Authority::generate().unwrap());
        let (one, other, thief) = (tls(&old), tls(&old), tls(&old));
        let check = async |connects: &Arc<ClientConfig>, to: &HostTls, expected: bool| {
            for accepts in [&to.cluster_port, &to.client_port] {
                // Twice, because a second connection could resume the session of the first.
                for _ in 0..2 {
                    assert_eq!(meet(connects, accepts).await.is_ok(), expected);
                }
            }
        };
        check(&thief.client_config, &one, true).await;
        one.trust(&old, &[&new], Path::new("/nonexistent")).unwrap();
        other.trust(&new, &[&old], Path::new("/nonexistent")).unwrap();
        check(&one.client_config, &other, true).await;
        check(&other.client_config, &one, true).await;
        check(&thief.client_config, &one, true).await;
        for host in [&one, &other] {
            host.trust(&new, &[], Path::new("/nonexistent")).unwrap();
        }
        check(&one.client_config, &other, true).await;
        check(&other.client_config, &one, true).await;
        check(&thief.client_config, &one, false).await;
        check(&one.client_config, &thief, false).await;
    }

    #[tokio::test]
    async fn a_certificate_that_only_copies_the_authority_is_refused() {
        let (ours, thief) = (Authority::generate().unwrap(), Authority::generate().unwrap());
        // The certificate of the authority is public. The thief sends it beside a certificate of its own.
        let copied = Authority::from_pem(ours.certificate_pem(), thief.key_pem()).unwrap();
        let nobody = pinned_client_config(ours.fingerprint()).unwrap();
        assert!(meet(&nobody, &tls(&copied).client_port).await.is_err());
    }

    #[test]
    fn a_certificate_stays_until_its_names_or_its_authority_change() {
        let directory = tempfile::tempdir().unwrap();
        let (file, host) = (
            directory.path().join(HOST_KEY_FILE),
            "00000000-0000-4000-8000-000000000001".parse().unwrap(),
        );
        let active = |authority: &Authority, name: &str| {
            load_or_issue_certificate(authority, host, &[name.to_owned()], Some(&file))
                .unwrap()
                .cert
                .remove(0)
        };
        let [one, other] = [(); 2].map(|()| Authority::generate().unwrap());
        let first = active(&one, "h1");
        assert_eq!(active(&one, "h1"), first);
        let renamed = active(&one, "h2");
        assert!(renamed != first && active(&other, "h2") != renamed);
    }
}
