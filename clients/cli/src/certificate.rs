//! `plasmavmc certificate`: the certificate that the servers show to browsers.

use std::path::Path;
use std::time::Duration;

use plasmavmc_proto::api::acme_settings::Challenge;
use plasmavmc_proto::api::{
    AcmeSettings, Certificate, GetCertificateRequest, RenewCertificateRequest, SetCertificateRequest,
};
use tokio::time::{Instant, sleep};

use crate::args::{AcmeArgs, CertificateCommand};
use crate::context::Context;
use crate::failure::Failure;
use crate::show::format_timestamp;
use crate::update_mask::UpdateMask;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The leader gives up an order after 30 minutes.
const ORDER_TIMEOUT: Duration = Duration::from_secs(31 * 60);

pub async fn run(context: &Context, command: CertificateCommand) -> Result<(), Failure> {
    let set = |request: SetCertificateRequest| context.call("set the certificate", request);
    let certificate = match command {
        CertificateCommand::Show => context.call("get the certificate", GetCertificateRequest {}).await?,
        CertificateCommand::Remove => set(SetCertificateRequest::default()).await?,
        CertificateCommand::Upload { chain, key } => {
            let request = SetCertificateRequest {
                chain_pem: read_pem(&chain)?,
                key_pem: read_pem(&key)?,
                ..SetCertificateRequest::default()
            };
            set(request).await?
        }
        CertificateCommand::Acme(args) => wait_for_order(context, set(acme_request(args)).await?).await?,
        CertificateCommand::Renew => {
            let requested = context.call("renew the certificate", RenewCertificateRequest {});
            wait_for_order(context, requested.await?).await?
        }
    };
    context.print(&certificate, || format_certificate(&certificate))
}

fn read_pem(path: &Path) -> Result<String, Failure> {
    let text = std::fs::read_to_string(path).map_err(|error| Failure::io(format!("read {}", path.display()), error))?;
    if text.is_empty() {
        return Err(Failure::Usage(format!("{} is empty", path.display())));
    }
    Ok(text)
}

fn acme_request(args: AcmeArgs) -> SetCertificateRequest {
    let challenge = if args.dns {
        Some(Challenge::Dns01)
    } else {
        args.http_port.map(|_| Challenge::Http01)
    };
    let mut named = UpdateMask::default();
    let acme = AcmeSettings {
        names: named.list("names", args.names),
        directory_url: named.value("directory_url", args.directory),
        email: named.value("email", args.email),
        challenge: named.value("challenge", challenge).into(),
        http_port: named.value("http_port", args.http_port).into(),
    };
    SetCertificateRequest {
        accept_terms: args.accept_terms,
        acme: Some(acme),
        update_mask: Some(named.into()),
        ..SetCertificateRequest::default()
    }
}

async fn wait_for_order(context: &Context, mut certificate: Certificate) -> Result<Certificate, Failure> {
    let deadline = Instant::now() + context.timeout.unwrap_or(ORDER_TIMEOUT);
    if certificate.is_ordering {
        context.print_note("ordering the certificate; the order continues if you interrupt this command");
    }
    while certificate.is_ordering {
        if Instant::now() > deadline {
            let why = "it is still in progress: follow it with 'plasmavmc certificate show'";
            return Err(Failure::action_failed("wait for the order", why));
        }
        sleep(POLL_INTERVAL).await;
        certificate = context.call("get the certificate", GetCertificateRequest {}).await?;
    }
    match certificate.problem.as_str() {
        "" => Ok(certificate),
        problem => Err(Failure::action_failed(
            "get the certificate",
            format!("{problem}. The order is repeated every 15 minutes"),
        )),
    }
}

fn format_certificate(certificate: &Certificate) -> String {
    let mut lines = match certificate.names.as_slice() {
        [] => vec!["issuer   the cluster's own authority; browsers show a warning".to_owned()],
        names => vec![
            format!("names    {}", names.join(", ")),
            format!("issuer   {}", certificate.issuer),
            format!("expires  {}", format_timestamp(certificate.expires_at_ms)),
        ],
    };
    if let Some(acme) = &certificate.acme {
        let state = if certificate.is_ordering {
            "ordering now"
        } else {
            "automatic"
        };
        lines.push(format!("renewal  {state}, from {}", acme.directory_url));
    }
    lines.extend((!certificate.problem.is_empty()).then(|| format!("problem  {}", certificate.problem)));
    lines.join("\n")
}
