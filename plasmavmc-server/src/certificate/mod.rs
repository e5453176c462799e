//! The certificate for browsers.
//!
//! ```text
//!   leader      orders and renews it by ACME (`acme`), and stores it
//!   each host   shows the stored one, and answers the stored HTTP challenges
//! ```

mod acme;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use chainfire::service::{HostAddresses, serve_connections};
use chainfire::transport::{self, AcceptMode, Address};
use http::StatusCode;
use plasmavmc_api::Member;
use plasmavmc_core::certificate;
use plasmavmc_core::certificate::AcmeChallenge;
use plasmavmc_core::view::ClusterView;
use plasmavmc_identity::PublicCertificate;
use plasmavmc_store::SingletonId;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

const CHALLENGE_PATH: &str = "/.well-known/acme-challenge";
const MAX_CHALLENGE_CONNECTIONS: usize = 64;
const BIND_RETRY_DELAY: Duration = Duration::from_secs(2);

pub struct CertificateTasks {
    pub member: Arc<Member>,
    pub leadership: watch::Receiver<bool>,
    /// Challenges are answered on this address, at their own port.
    pub listen: Address,
    pub dns_hook: PathBuf,
}

impl CertificateTasks {
    /// Runs until it is dropped.
    pub async fn run(self) {
        tokio::join!(self.install(), self.answer_challenges(), acme::renew_when_due(&self));
    }

    async fn install(&self) {
        let mut installed = None;
        loop {
            let changed = self.member.backend.wait_for(|view| {
                let revision = view.certificate.get(&SingletonId).map(|stored| stored.revision);
                (revision != installed).then(|| (revision, certificate::issued(view).cloned()))
            });
            let Ok((revision, issued)) = changed.await else { return };
            // It was parsed before it was stored.
            let parsed = issued.and_then(|it| PublicCertificate::parse(&it.chain_pem, &it.key_pem).ok());
            self.member.tls.set_public_certificate(parsed);
            installed = revision;
        }
    }

    /// The port is open only during an order.
    async fn answer_challenges(&self) {
        let backend = &self.member.backend;
        while let Ok(port) = backend.wait_for(challenge_port).await {
            let listener = match transport::bind(&self.listen.with_port(port).to_string()).await {
                Ok(listener) => listener,
                // The leader notices, and names this host if the order fails.
                Err(error) => {
                    tracing::warn!(%error, "cannot answer ACME challenges");
                    sleep(BIND_RETRY_DELAY).await;
                    continue;
                }
            };
            let routes = axum::Router::new()
                .route(&format!("{CHALLENGE_PATH}/{{token}}"), axum::routing::get(answer))
                .with_state(Arc::clone(&self.member));
            let stop = CancellationToken::new();
            let _close_connections = stop.clone().drop_guard();
            let hosts = HostAddresses::default();
            tokio::select! {
                () = serve_connections(listener, AcceptMode::Plain, hosts, routes, MAX_CHALLENGE_CONNECTIONS, stop) => {}
                _ = backend.wait_for(|view| (challenge_port(view) != Some(port)).then_some(())) => {}
            }
        }
    }
}

fn challenge_port(view: &ClusterView) -> Option<u16> {
    let record = certificate::record(view).filter(|record| !record.http_challenges.is_empty())?;
    match record.acme.as_ref()?.challenge {
        AcmeChallenge::Http { port } => Some(port),
        AcmeChallenge::Dns => None,
    }
}

async fn answer(State(member): State<Arc<Member>>, Path(token): Path<String>) -> Result<String, StatusCode> {
    let find = |view: &ClusterView| certificate::record(view)?.http_challenges.get(&token).cloned();
    member.backend.read_view(find).ok_or(StatusCode::NOT_FOUND)
}
