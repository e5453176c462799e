//! The certificate that servers show to browsers, and how it is ordered.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CertificateRecord {
    pub issued: Option<IssuedCertificate>,
    pub acme: Option<AcmeSettings>,
    /// The credentials of the account at the authority of `acme`, as JSON.
    pub account_key: Option<String>,
    /// A user has asked for an order, and it has not ended yet.
    pub is_requested: bool,
    /// What all hosts answer during an order, by token.
    pub http_challenges: BTreeMap<String, String>,
    pub failure: Option<OrderFailure>,
}

#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct IssuedCertificate {
    pub chain_pem: String,
    pub key_pem: String,
    /// In lower case; they may be wildcards.
    pub names: Vec<String>,
    pub issuer: String,
    pub valid_from_ms: u64,
    pub expires_at_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeSettings {
    pub names: Vec<String>,
    pub directory_url: String,
    pub email: String,
    pub challenge: AcmeChallenge,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AcmeChallenge {
    Http { port: u16 },
    Dns,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderFailure {
    pub at_ms: u64,
    pub message: String,
}

impl fmt::Debug for IssuedCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "certificate for {:?}", self.names)
    }
}
