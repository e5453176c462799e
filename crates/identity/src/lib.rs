//! The certificates of a cluster, and the invitations with which hosts join and users log in.
//!
//! ```text
//!   Authority      the cluster's own certificate authority; every host has it, so root on any host controls the cluster
//!   HostTls        what one server needs to accept and to make connections
//!   Keyring        the authorities that one host accepts; more than one while the key of the cluster is replaced
//!   Invitation     one line to paste: a secret, servers, and the fingerprint by which they are known
//! ```
//! The cluster's own certificates do not expire: a cluster at home must not stop because nobody renewed them, or because a clock is wrong.
//!
//! Must never: accept a server because of its name or address; show a key or a secret in a message or a log.

mod authority;
mod datagrams;
mod invitation;
mod keyring;
mod public;
mod redact;
mod tls;
pub mod totp;

use std::io;
use std::path::PathBuf;

pub use authority::{Authority, Fingerprint};
pub use datagrams::TAG_BYTES;
pub use invitation::{Invitation, Secret};
pub use keyring::{Keyring, LockedKeyring, remove_inactive_authorities};
pub use public::{CertificateError, PublicCertificate, is_dns_name};
pub use redact::{REDACTED_TEXT, is_secret_name, redact_text};
pub use tls::{HostTls, certificate_host_id, pinned_client_config};

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("cannot read or write {path}")]
    Io { path: PathBuf, source: io::Error },
    #[error("{path} is damaged ({reason}); copy it from another host of the cluster")]
    Damaged { path: PathBuf, reason: String },
    #[error("failed to create a certificate")]
    Generate(#[from] rcgen::Error),
    #[error("failed to set up TLS")]
    Tls(#[from] rustls::Error),
    #[error("failed to set up TLS")]
    Verifier(#[from] rustls::client::VerifierBuilderError),
}
