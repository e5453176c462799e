//! `plasmavmc.CertificateService`.
//!
//! Must never: return the key of the certificate, or that of the ACME account.

use plasmavmc_core::certificate;
use plasmavmc_core::certificate::{AcmeChallenge, AcmeSettings, CertificateRecord, IssuedCertificate};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::rejection;
use plasmavmc_identity::{CertificateError, PublicCertificate, is_dns_name};
use plasmavmc_proto::api;
use plasmavmc_proto::api::acme_settings::Challenge;
use plasmavmc_proto::api::certificate_service_server::CertificateService;
use plasmavmc_proto::api::{GetCertificateRequest, RenewCertificateRequest, SetCertificateRequest};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::Reason;
use tonic::{Request, Response};

use crate::Api;
use crate::error::{ApiError, RpcResult};
use crate::update_mask::{Update, maskable, paths};

maskable!(api::AcmeSettings: names directory_url email challenge http_port);

const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";
const MAX_NAMES: usize = 100;
const MAX_PEM_BYTES: usize = 32 << 10;
const MAX_TEXT_BYTES: usize = 500;

/// Checks a certificate and its key, whether a user or an authority has sent them.
pub fn parse_certificate(chain_pem: &str, key_pem: &str) -> Result<IssuedCertificate, ApiError> {
    if chain_pem.len() + key_pem.len() > MAX_PEM_BYTES {
        return Err(ApiError::invalid_field(
            "chain_pem",
            "must be at most 32 KiB, together with the key",
        ));
    }
    let parsed = PublicCertificate::parse(chain_pem, key_pem).map_err(|error| {
        let field = match error {
            CertificateError::NoCertificate | CertificateError::NoNames => "chain_pem",
            CertificateError::NoKey | CertificateError::WrongKey => "key_pem",
        };
        ApiError::invalid_field(field, error.to_string())
    })?;
    if parsed.expires_at_ms <= wall_ms() {
        return Err(ApiError::invalid_field("chain_pem", "has expired"));
    }
    Ok(IssuedCertificate {
        chain_pem: chain_pem.to_owned(),
        key_pem: key_pem.to_owned(),
        names: parsed.names,
        issuer: parsed.issuer,
        valid_from_ms: parsed.valid_from_ms,
        expires_at_ms: parsed.expires_at_ms,
    })
}

fn parse_acme(requested: &api::AcmeSettings) -> Result<AcmeSettings, ApiError> {
    let invalid = |field: &str, problem: &str| ApiError::invalid_field(format!("acme.{field}"), problem);
    let mut names: Vec<String> = requested.names.iter().map(|name| name.to_ascii_lowercase()).collect();
    names.sort();
    names.dedup();
    if !(1..=MAX_NAMES).contains(&names.len()) || !names.iter().all(|name| is_dns_name(name) && name.contains('.')) {
        return Err(invalid(
            "names",
            "must be 1 to 100 DNS names, such as attic.example.org",
        ));
    }
    let challenge = match (requested.challenge(), u16::try_from(requested.http_port)) {
        (Challenge::Dns01, _) => AcmeChallenge::Dns,
        _ if names.iter().any(|name| name.starts_with('*')) => {
            return Err(invalid("names", "can contain a wildcard only with the DNS challenge"));
        }
        (Challenge::Http01, Ok(0)) => AcmeChallenge::Http { port: 80 },
        (Challenge::Http01, Ok(port)) => AcmeChallenge::Http { port },
        (Challenge::Http01, Err(_)) => return Err(invalid("http_port", "must be at most 65535")),
    };
    let directory_url = match requested.directory_url.as_str() {
        "" => LETS_ENCRYPT,
        url if url.starts_with("https://") && url.len() <= MAX_TEXT_BYTES => url,
        _ => return Err(invalid("directory_url", "must begin with https://")),
    };
    let email = &requested.email;
    if !email.is_empty() && (email.len() > MAX_TEXT_BYTES || email.parse::<lettre::Address>().is_err()) {
        return Err(invalid("email", "must be an email address"));
    }
    Ok(AcmeSettings {
        names,
        directory_url: directory_url.to_owned(),
        email: email.clone(),
        challenge,
    })
}

fn acme_to_api(acme: &AcmeSettings) -> api::AcmeSettings {
    let (challenge, http_port) = match acme.challenge {
        AcmeChallenge::Http { port } => (Challenge::Http01, port.into()),
        AcmeChallenge::Dns => (Challenge::Dns01, 0),
    };
    api::AcmeSettings {
        names: acme.names.clone(),
        directory_url: acme.directory_url.clone(),
        email: acme.email.clone(),
        challenge: challenge.into(),
        http_port,
    }
}

fn certificate_to_api(view: &ClusterView) -> api::Certificate {
    let record = certificate::record(view).cloned().unwrap_or_default();
    let is_ordering = record.due_order(wall_ms()).is_some();
    let issued = record.issued.unwrap_or_default();
    let hosts = view.host_records().map(|host| host.name().as_str());
    api::Certificate {
        host_names: hosts
            .filter_map(|host| Some((host.to_owned(), issued.name_of_host(host)?)))
            .collect(),
        names: issued.names,
        issuer: issued.issuer,
        expires_at_ms: issued.expires_at_ms,
        acme: record.acme.as_ref().map(acme_to_api),
        is_ordering,
        problem: record.failure.map(|failure| failure.message).unwrap_or_default(),
    }
}

/// The record that a request asks for. An order keeps the present certificate, and the account at the same authority.
fn requested_record(before: CertificateRecord, request: &SetCertificateRequest) -> Result<CertificateRecord, ApiError> {
    let has_files = !request.chain_pem.is_empty() || !request.key_pem.is_empty();
    let Some(acme) = &request.acme else {
        let issued = has_files.then(|| parse_certificate(&request.chain_pem, &request.key_pem));
        return Ok(CertificateRecord {
            issued: issued.transpose()?,
            ..CertificateRecord::default()
        });
    };
    if has_files {
        return Err(ApiError::invalid_field(
            "acme",
            "cannot be combined with a certificate of your own",
        ));
    }
    let stored = before.acme.as_ref().map(acme_to_api).unwrap_or_default();
    let acme = parse_acme(&Update::new(acme.clone(), paths!(request))?.apply_to(stored))?;
    if !request.accept_terms {
        return Err(ApiError::invalid_field(
            "accept_terms",
            "is required by the certificate authority",
        ));
    }
    if before.acme.as_ref() == Some(&acme) && before.failure.is_none() {
        return Ok(before);
    }
    let is_same_account = |old: &AcmeSettings| (&old.directory_url, &old.email) == (&acme.directory_url, &acme.email);
    Ok(CertificateRecord {
        issued: before.issued,
        account_key: before
            .account_key
            .filter(|_| before.acme.as_ref().is_some_and(is_same_account)),
        acme: Some(acme),
        is_requested: true,
        ..CertificateRecord::default()
    })
}

#[tonic::async_trait]
impl CertificateService for Api {
    async fn get_certificate(&self, request: Request<GetCertificateRequest>) -> RpcResult<api::Certificate> {
        let backend = self.backend(&request)?;
        backend.catch_up().await?;
        Ok(Response::new(backend.read_view(certificate_to_api)))
    }

    async fn set_certificate(&self, request: Request<SetCertificateRequest>) -> RpcResult<api::Certificate> {
        let backend = self.backend(&request)?;
        let changed = backend.change(|view| {
            let next = requested_record(
                certificate::record(view).cloned().unwrap_or_default(),
                request.get_ref(),
            )?;
            Ok(Some(certificate::edit(view, |record| *record = next)))
        });
        changed.await?;
        Ok(Response::new(backend.read_view(certificate_to_api)))
    }

    async fn renew_certificate(&self, request: Request<RenewCertificateRequest>) -> RpcResult<api::Certificate> {
        let backend = self.backend(&request)?;
        let changed = backend.change(|view| {
            if certificate::record(view).is_none_or(|record| record.acme.is_none()) {
                let message = "the certificate does not come from ACME: set up ACME, or upload a new one".to_owned();
                return Err(rejection(Reason::NoAcme, message).into());
            }
            Ok(Some(certificate::edit(view, |record| record.is_requested = true)))
        });
        changed.await?;
        Ok(Response::new(backend.read_view(certificate_to_api)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_for_other_names_keeps_the_authority_and_the_challenge() {
        let request = |acme| SetCertificateRequest {
            acme: Some(acme),
            accept_terms: true,
            ..SetCertificateRequest::default()
        };
        let first = api::AcmeSettings {
            names: vec!["a.example.org".to_owned()],
            directory_url: "https://ca.lan/acme".to_owned(),
            email: "me@example.org".to_owned(),
            challenge: Challenge::Dns01.into(),
            http_port: 0,
        };
        let stored = requested_record(CertificateRecord::default(), &request(first.clone())).unwrap();
        let names = vec!["b.example.org".to_owned()];
        let renamed = request(api::AcmeSettings {
            names: names.clone(),
            ..api::AcmeSettings::default()
        });
        let next = requested_record(stored, &renamed).unwrap().acme.unwrap();
        assert_eq!(acme_to_api(&next), api::AcmeSettings { names, ..first });
    }
}
