//! Mutual TLS with certificates from files, for programs that have no authority of their own.
//!
//! What must never happen: a member accepts somebody without a certificate of the authority.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::VerifierBuilderError;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

const AUTHORITY: &str = "ca.crt";
const CERTIFICATE: &str = "tls.crt";
const KEY: &str = "tls.key";

/// The configurations of a program that has a certificate.
#[derive(Debug, Clone)]
pub struct Tls {
    /// For connections from members and clients.
    pub accepts: Arc<ServerConfig>,
    /// For connections to members.
    pub connects: Arc<ClientConfig>,
}

/// Why certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot read {path}")]
    Read {
        path: PathBuf,
        #[source]
        source: pem::Error,
    },
    #[error("invalid TLS certificate or key")]
    Certificates(#[from] rustls::Error),
    #[error("invalid CA certificates in ca.crt")]
    Authority(#[from] VerifierBuilderError),
}

/// Reads `ca.crt`, `tls.crt` and `tls.key` from a directory.
pub fn load(directory: &Path) -> Result<Tls, TlsError> {
    let mut roots = RootCertStore::empty();
    for authority in certificates(&directory.join(AUTHORITY))? {
        roots.add(authority)?;
    }
    let roots = Arc::new(roots);
    let chain = certificates(&directory.join(CERTIFICATE))?;
    let path = directory.join(KEY);
    let key = PrivateKeyDer::from_pem_file(&path).map_err(|source| TlsError::Read { path, source })?;

    let clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider()).build()?;
    let mut accepts = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(clients)
        .with_single_cert(chain.clone(), key.clone_key())?;
    // Whoever collects the metrics may have no HTTP/2.
    accepts.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let mut connects = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)?;
    connects.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Tls {
        accepts: Arc::new(accepts),
        connects: Arc::new(connects),
    })
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    found.map_err(|source| TlsError::Read {
        path: path.to_owned(),
        source,
    })
}

#[expect(
    deprecated,
    reason = "the provider that rustls prefers needs cmake, and takes a minute to build"
)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}
