//! Orders a certificate from an ACME authority (RFC 8555). A new leader begins an unfinished order again.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType, Identifier, NewAccount, NewOrder, Order,
    OrderStatus, RetryPolicy,
};
use plasmavmc_api::ApiError;
use plasmavmc_api::certificate::parse_certificate;
use plasmavmc_api::one_line::one_line;
use plasmavmc_core::certificate;
use plasmavmc_core::certificate::{AcmeChallenge, AcmeSettings, CertificateRecord, IssuedCertificate};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::clock::{next_tick, wall_ms};
use tokio::time::{sleep, sleep_until, timeout};

use super::{CHALLENGE_PATH, CertificateTasks};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After the store has refused the outcome of an order. Authorities limit how many certificates they issue.
const STORE_RETRY_DELAY: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const ORDER_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// The hook waits until its record is visible.
const HOOK_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// How long the hosts may take to open the port for challenges.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);
const LISTEN_POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(120));
const MAX_RESPONSE_BYTES: usize = 1 << 20;
const MAX_ERROR_BYTES: usize = 600;

#[derive(Debug, thiserror::Error)]
enum OrderError {
    #[error("the request to the certificate authority failed: {}", error_chain(.0))]
    Acme(#[from] instant_acme::Error),
    #[error("the certificate authority cannot be reached, or its own certificate is not trusted: {0}")]
    Unreachable(String),
    #[error("the certificate authority does not offer the chosen challenge for {0}")]
    ChallengeNotOffered(String),
    #[error("the certificate authority could not validate {0}")]
    Invalid(String),
    #[error("the DNS hook {} on host {host} failed: {problem}", program.display())]
    Hook {
        program: PathBuf,
        host: String,
        problem: String,
    },
    #[error("the stored ACME account is damaged: {0}")]
    Account(#[from] serde_json::Error),
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("the order did not finish within 30 minutes")]
    Timeout,
}

/// A challenge, as the authority expects to find it.
struct Proof {
    /// The token for HTTP, or the name of the TXT record.
    place: String,
    value: String,
}

pub async fn renew_when_due(tasks: &CertificateTasks) {
    let (backend, mut leadership) = (&tasks.member.backend, tasks.leadership.clone());
    let due = || backend.read_view(|view| certificate::record(view)?.due_order(wall_ms()).cloned());
    loop {
        sleep_until(next_tick(CHECK_INTERVAL)).await;
        // An outdated cache would repeat the order of the previous leader.
        if !*leadership.borrow() || due().is_none() || backend.catch_up().await.is_err() {
            continue;
        }
        let Some(settings) = due() else { continue };
        let order = AcmeOrder { tasks, settings };
        let replaced = backend.wait_for(|view| (!order.is_current(certificate::record(view))).then_some(()));
        let outcome = tokio::select! {
            outcome = timeout(ORDER_TIMEOUT, order.run()) => outcome.unwrap_or(Err(OrderError::Timeout)),
            _ = leadership.wait_for(|is_leader| !is_leader) => continue,
            _ = replaced => continue,
        };
        let outcome = outcome.map_err(|error| one_line(&error.to_string(), MAX_ERROR_BYTES));
        if let Err(error) = order
            .store(|record| record.finish_order(outcome.clone(), wall_ms()))
            .await
        {
            tracing::warn!(%error, "cannot store the outcome of a certificate order, which will be repeated");
            sleep(STORE_RETRY_DELAY).await;
        }
    }
}

struct AcmeOrder<'a> {
    tasks: &'a CertificateTasks,
    settings: AcmeSettings,
}

impl AcmeOrder<'_> {
    fn is_current(&self, record: Option<&CertificateRecord>) -> bool {
        record.is_some_and(|record| record.acme.as_ref() == Some(&self.settings))
    }

    /// Changes nothing if an admin has replaced the settings.
    async fn store(&self, change: impl Fn(&mut CertificateRecord) + Sync) -> Result<(), ApiError> {
        let decide = |view: &_| {
            let is_current = self.is_current(certificate::record(view));
            Ok(is_current.then(|| certificate::edit(view, &change)))
        };
        self.tasks.member.backend.change(decide).await
    }

    async fn run(&self) -> Result<IssuedCertificate, OrderError> {
        let names: Vec<Identifier> = self.settings.names.iter().cloned().map(Identifier::Dns).collect();
        let mut order = self.account().await?.new_order(&NewOrder::new(&names)).await?;
        let proofs = self.collect_proofs(&mut order).await?;
        match self.settings.challenge {
            AcmeChallenge::Http { port } => {
                let note = self.publish_by_http(&proofs, port).await?;
                self.validate(&mut order, &note).await?;
            }
            AcmeChallenge::Dns => {
                let validated = async {
                    self.run_hook("present", &proofs).await?;
                    self.validate(&mut order, "").await
                };
                let validated = validated.await;
                // A record that stays behind is harmless, and must not cost the certificate.
                if let Err(error) = self.run_hook("cleanup", &proofs).await {
                    tracing::warn!(%error, "cannot remove the DNS record of an ACME challenge");
                }
                validated?;
            }
        }
        let key_pem = order.finalize().await?;
        Ok(parse_certificate(&order.poll_certificate(&POLLING).await?, &key_pem)?)
    }

    async fn account(&self) -> Result<Account, OrderError> {
        let (member, url) = (&self.tasks.member, &self.settings.directory_url);
        let agent = member.local.http_client(url, REQUEST_TIMEOUT);
        let agent = agent.ok_or_else(|| OrderError::Unreachable(format!("invalid URL {url}")))?;
        let builder = Account::builder_with_http(Box::new(HttpClient(agent)));
        let unreachable = |error| match error {
            instant_acme::Error::Other(cause) => OrderError::Unreachable(cause.to_string()),
            other => other.into(),
        };
        let stored = member.backend.read_view(|view| {
            // An authority that was set up anew has forgotten the account.
            let record = certificate::record(view)?;
            let is_lost = |failure: &certificate::OrderFailure| failure.message.contains("accountDoesNotExist");
            record
                .account_key
                .clone()
                .filter(|_| !record.failure.as_ref().is_some_and(is_lost))
        });
        if let Some(stored) = stored {
            return builder
                .from_credentials(serde_json::from_str(&stored)?)
                .await
                .map_err(unreachable);
        }
        let contact = format!("mailto:{}", self.settings.email);
        let contacts = [contact.as_str()];
        let new = NewAccount {
            contact: if self.settings.email.is_empty() { &[] } else { &contacts },
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let (account, credentials) = builder.create(&new, url.clone(), None).await.map_err(unreachable)?;
        let key = serde_json::to_string(&credentials)?;
        self.store(|record| record.account_key = Some(key.clone())).await?;
        Ok(account)
    }

    const fn challenge_type(&self) -> ChallengeType {
        match self.settings.challenge {
            AcmeChallenge::Http { .. } => ChallengeType::Http01,
            AcmeChallenge::Dns => ChallengeType::Dns01,
        }
    }

    /// For the names that the authority has not validated recently.
    async fn collect_proofs(&self, order: &mut Order) -> Result<Vec<Proof>, OrderError> {
        let (mut authorizations, mut proofs) = (order.authorizations(), Vec::new());
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status == AuthorizationStatus::Valid {
                continue;
            }
            // The authority chooses this text, and it goes to a program that runs as root.
            let name = authorization.identifier().to_string();
            let challenge = authorization.challenge(self.challenge_type());
            let challenge = challenge.filter(|_| self.settings.names.contains(&name));
            let challenge = challenge.ok_or_else(|| OrderError::ChallengeNotOffered(name.clone()))?;
            proofs.push(match self.settings.challenge {
                AcmeChallenge::Http { .. } => Proof {
                    place: challenge.token.clone(),
                    value: challenge.key_authorization().as_str().to_owned(),
                },
                AcmeChallenge::Dns => Proof {
                    place: format!("_acme-challenge.{}.", name.trim_start_matches("*.")),
                    value: challenge.key_authorization().dns_value(),
                },
            });
        }
        Ok(proofs)
    }

    /// Waits until the hosts answer. Returns a sentence about those that do not.
    async fn publish_by_http(&self, proofs: &[Proof], port: u16) -> Result<String, OrderError> {
        let Some(first) = proofs.first() else {
            return Ok(String::new());
        };
        let challenges: BTreeMap<_, _> = proofs.iter().map(|it| (it.place.clone(), it.value.clone())).collect();
        self.store(|record| record.http_challenges.clone_from(&challenges))
            .await?;
        let hosts: Vec<(String, String)> = self.tasks.member.backend.read_view(|view| {
            let hosts = view.host_records().filter_map(|host| {
                let (ip, _) = host.addresses().first()?.as_str().rsplit_once(':')?;
                let url = format!("http://{ip}:{port}{CHALLENGE_PATH}/{}", first.place);
                Some((host.name().to_string(), url))
            });
            hosts.collect()
        });
        let checks = hosts.into_iter().map(async |(host, url)| {
            let answered = timeout(LISTEN_TIMEOUT, wait_for_answer(url, &first.value)).await;
            answered.is_err().then_some(host)
        });
        let silent: Vec<String> = join_all(checks).await.into_iter().flatten().collect();
        Ok(match silent.as_slice() {
            [] => String::new(),
            hosts => format!(" (port {port} is in use, blocked or offline on {})", hosts.join(", ")),
        })
    }

    async fn run_hook(&self, action: &str, proofs: &[Proof]) -> Result<(), OrderError> {
        let (program, backend) = (&self.tasks.dns_hook, &self.tasks.member.backend);
        let failed = |problem: String| OrderError::Hook {
            program: program.clone(),
            host: backend.read_view(|view| view.host_name(backend.host)),
            problem,
        };
        for proof in proofs {
            let mut command = tokio::process::Command::new(program);
            command.args([action, &proof.place, &proof.value]);
            let ended = timeout(HOOK_TIMEOUT, command.stdin(Stdio::null()).kill_on_drop(true).output()).await;
            let output = match ended.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    return Err(failed("it does not exist: install it on every host".to_owned()));
                }
                ended => ended.map_err(|error| failed(error.to_string()))?,
            };
            if !output.status.success() {
                let stderr = String::from_utf8_lossy(&output.stderr);
                return Err(failed(format!("{} ({})", stderr.trim(), output.status)));
            }
        }
        Ok(())
    }

    async fn validate(&self, order: &mut Order, note: &str) -> Result<(), OrderError> {
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status == AuthorizationStatus::Pending
                && let Some(mut challenge) = authorization.challenge(self.challenge_type())
            {
                challenge.set_ready().await?;
            }
        }
        let polled = order.poll_ready(&POLLING).await;
        if matches!(polled, Ok(OrderStatus::Ready)) {
            return Ok(());
        }
        // Only the challenges say what has gone wrong.
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            let state = authorization.refresh().await?;
            if let Some(problem) = state.challenges.iter().find_map(|it| it.error.as_ref()) {
                let (name, detail) = (state.identifier(), problem.detail.as_deref().unwrap_or_default());
                return Err(OrderError::Invalid(format!("{name}{note}: {detail}")));
            }
        }
        polled?;
        Err(OrderError::Invalid(format!("the names{note}")))
    }
}

async fn wait_for_answer(url: String, expected: &str) {
    loop {
        let url = url.clone();
        let fetched = tokio::task::spawn_blocking(move || {
            let request = ureq::get(url).config().proxy(None).max_redirects(0);
            let mut response = request.timeout_global(Some(LISTEN_TIMEOUT)).build().call().ok()?;
            response.body_mut().read_to_string().ok()
        });
        if fetched.await.ok().flatten().as_deref() == Some(expected) {
            return;
        }
        sleep(LISTEN_POLL_INTERVAL).await;
    }
}

/// With the trusted certificates and the proxy of this host.
struct HttpClient(ureq::Agent);

impl instant_acme::HttpClient for HttpClient {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let agent = self.0.clone();
        let send = async move {
            let (head, body) = request.into_parts();
            let body = axum::body::to_bytes(axum::body::Body::new(body), usize::MAX).await?;
            let response = tokio::task::spawn_blocking(move || {
                let (head, mut body) = match body.is_empty() {
                    true => agent.run(http::Request::from_parts(head, ())),
                    false => agent.run(http::Request::from_parts(head, &body[..])),
                }?
                .into_parts();
                let body = body.with_config().limit(MAX_RESPONSE_BYTES as u64).read_to_vec()?;
                Ok::<_, ureq::Error>(http::Response::from_parts(head, axum::body::Body::from(body)))
            });
            Ok(BytesResponse::from(response.await??))
        };
        Box::pin(async { send.await.map_err(instant_acme::Error::Other) })
    }
}
