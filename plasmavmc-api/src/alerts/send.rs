//! Delivers a message by webhook, by ntfy and by mail, and the heartbeat to an outside monitor.
//!
//! Must never: put a URL or the password into an error.

use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::Request;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::request::Builder;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::Credentials;
use lettre::{SmtpTransport, Transport};
use percent_encoding::percent_decode_str;
use plasmavmc_store::{Alerts, MailConfig};
use serde_json::json;

use crate::LocalHost;
use crate::accounts::Account;
use crate::blocking;

const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// The length limit of chat services.
const MAX_TEXT_CHARS: usize = 1900;

/// An alert notification.
#[derive(Debug, Clone, Default)]
pub struct AlertMessage {
    /// The host that sends it.
    pub host: String,
    pub firing: Vec<String>,
    pub resolved: Vec<String>,
}

impl AlertMessage {
    fn lines(&self) -> Vec<String> {
        let resolved = self.resolved.iter().map(|text| format!("resolved: {text}"));
        self.firing.iter().cloned().chain(resolved).collect()
    }

    fn subject(&self) -> String {
        let lines = self.lines();
        let first: String = lines
            .first()
            .into_iter()
            .flat_map(|line| line.chars())
            .take(100)
            .collect();
        match lines.len() {
            0 | 1 => format!("PlasmaVMC: {first}"),
            all => format!("PlasmaVMC: {first}, and {} more", all - 1),
        }
    }

    fn text(&self) -> String {
        format!("{}\n\nFrom PlasmaVMC on {}.\n", self.lines().join("\n"), self.host)
    }
}

/// How a delivery has ended.
#[derive(Debug, Default)]
pub struct DeliveryResult {
    pub any_delivered: bool,
    /// Why it has not arrived everywhere.
    pub problem: String,
}

pub async fn deliver(host: Arc<dyn LocalHost>, config: &Alerts, message: AlertMessage) -> DeliveryResult {
    let config = config.clone();
    let account = Account::of_the_cluster();
    let outcomes = blocking::run(&account, None, move || {
        let posted = config
            .webhook
            .map(|url| post_webhook(&*host, &url, &message).map_err(|why| format!("the webhook failed: {why}")));
        let mailed = config
            .mail
            .map(|mail| send_mail(&mail, &message).map_err(|why| format!("failed to send mail: {why}")));
        let pushed = config
            .ntfy
            .map(|url| post_ntfy(&*host, &url, &message).map_err(|why| format!("ntfy failed: {why}")));
        posted.into_iter().chain(pushed).chain(mailed).collect()
    });
    let outcomes: Vec<Result<(), String>> = outcomes.await.unwrap_or_else(|error| vec![Err(error.to_string())]);
    DeliveryResult {
        any_delivered: outcomes.iter().any(Result::is_ok),
        problem: outcomes
            .into_iter()
            .filter_map(Result::err)
            .collect::<Vec<_>>()
            .join("; "),
    }
}

/// Slack and Mattermost read `text`, Discord `content`, and Gotify `title` and `message`.
fn post_webhook(host: &dyn LocalHost, url: &str, message: &AlertMessage) -> Result<(), String> {
    let text: String = message.text().chars().take(MAX_TEXT_CHARS).collect();
    let body = json!({
        "title": message.subject(), "text": text, "content": text, "message": text,
        "host": message.host, "begun": message.firing, "over": message.resolved,
    });
    let request = Request::post(url).header(CONTENT_TYPE, "application/json");
    send_request(host, url, request, body.to_string())
}

fn post_ntfy(host: &dyn LocalHost, url: &str, message: &AlertMessage) -> Result<(), String> {
    let (priority, tag) = match message.firing.is_empty() {
        true => ("default", "white_check_mark"),
        false => ("high", "warning"),
    };
    let request = Request::post(url)
        .header("title", format!("PlasmaVMC on {}", message.host))
        .header("priority", priority)
        .header("tags", tag);
    let text = message.lines().join("\n");
    send_request(host, url, request, text.chars().take(MAX_TEXT_CHARS).collect())
}

pub async fn send_heartbeat(host: Arc<dyn LocalHost>, url: String) -> Result<(), String> {
    let send = move || send_request(&*host, &url, Request::get(&url), String::new());
    let sent = blocking::run(&Account::of_the_cluster(), None, send).await;
    let sent = sent.unwrap_or_else(|error| Err(error.to_string()));
    sent.map_err(|why| format!("the heartbeat failed: {why}"))
}

/// The client would send the user and password of the URL without decoding them.
fn with_login(request: Builder) -> Builder {
    let authority = request.uri_ref().and_then(http::Uri::authority);
    match authority.and_then(|authority| authority.as_str().rsplit_once('@')) {
        Some((login, _)) => {
            let login = BASE64_STANDARD.encode(Vec::from_iter(percent_decode_str(login)));
            request.header(AUTHORIZATION, format!("Basic {login}"))
        }
        None => request,
    }
}

fn send_request(host: &dyn LocalHost, url: &str, request: Builder, body: String) -> Result<(), String> {
    let agent = host.http_client(url, SEND_TIMEOUT).ok_or("invalid URL")?;
    let request = with_login(request).body(body).map_err(|_| "invalid URL")?;
    // A redirect would turn it into a request without a body.
    let answer = agent.run(agent.configure_request(request).max_redirects(0).build());
    match answer
        .map_err(|error| error.to_string().replace(url, "the URL"))?
        .status()
    {
        status if status.is_success() => Ok(()),
        status => Err(format!("HTTP status {status}")),
    }
}

/// The connection for these settings, and a mail with their sender and recipients. The error names the wrong field.
pub fn prepare_mail(
    mail: &MailConfig,
    message: &AlertMessage,
) -> Result<(SmtpTransport, lettre::Message), (&'static str, String)> {
    if mail.server.contains('@') {
        return Err((
            "server",
            "must not contain credentials: specify the user and password in their own fields".to_owned(),
        ));
    }
    let example = |_| {
        (
            "server",
            "must be a URL such as smtps://HOST or smtp://HOST:587?tls=required".to_owned(),
        )
    };
    let mut server = SmtpTransport::from_url(&mail.server)
        .map_err(example)?
        .timeout(Some(SEND_TIMEOUT));
    if !mail.user.is_empty() {
        server = server.credentials(Credentials::new(mail.user.clone(), mail.password.clone()));
    }
    let mailbox = |field, text: &String| {
        text.parse()
            .map_err(|_| (field, format!("contains the invalid email address {text:?}")))
    };
    let mut head = lettre::Message::builder().from(mailbox("from", &mail.from)?);
    for to in &mail.to {
        head = head.to(mailbox("to", to)?);
    }
    let head = head
        .subject(message.subject())
        .message_id(None)
        .header(ContentType::TEXT_PLAIN);
    let email = head
        .body(message.text())
        .map_err(|_| ("to", "must contain at least one recipient".to_owned()))?;
    Ok((server.build(), email))
}

fn send_mail(mail: &MailConfig, message: &AlertMessage) -> Result<(), String> {
    let (server, email) = prepare_mail(mail, message).map_err(|(field, problem)| format!("{field} {problem}"))?;
    server.send(&email).map(drop).map_err(|error| error.to_string())
}
