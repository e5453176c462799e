//! The two ways in which clients of Proxmox log in. Both carry one of our credentials.
//!
//! ```text
//!   authorization: PVEAPIToken=USER@REALM!NAME=SECRET     an API token
//!   cookie: PVEAuthCookie=TICKET                          an API token, or a login for this API alone
//! ```

use axum::extract::Request;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use http::header::{AUTHORIZATION, COOKIE};
use http::{HeaderValue, Method};
use plasmavmc_identity::Secret;
use plasmavmc_proto::api::user_service_client::UserServiceClient;
use plasmavmc_proto::api::{LogInRequest, WhoAmIRequest};
use serde_json::{Map, Value, json};
use tonic::Status;

use crate::serve::access::browser::AUTH_SCHEME;
use crate::serve::in_process::InProcessChannel;

const TICKET_PREFIX: &str = "PVE:";
const MAX_LOGIN_BYTES: usize = 4 << 10;

fn refused() -> Status {
    Status::unauthenticated("authentication failure: use a user of PlasmaVMC, with an API token or a password")
}

/// The value of `authorization` for our own API.
pub fn authorization(request: &Request) -> Result<HeaderValue, Status> {
    let header = |name: &str| request.headers().get(name).and_then(|value| value.to_str().ok());
    if let Some(token) = header(AUTHORIZATION.as_str()).and_then(|value| value.strip_prefix("PVEAPIToken=")) {
        let (_, secret) = token.split_once('=').ok_or_else(refused)?;
        return format!("Bearer {secret}").parse().map_err(|_| refused());
    }
    let lines = request
        .headers()
        .get_all(COOKIE)
        .iter()
        .filter_map(|line| line.to_str().ok());
    let mut cookies = lines.flat_map(|line| line.split(';'));
    let ticket = cookies.find_map(|cookie| cookie.trim().strip_prefix("PVEAuthCookie="));
    let ticket = ticket.ok_or_else(refused)?.trim_matches('"').replace("%3A", ":");
    if request.method() != Method::GET && header("csrfpreventiontoken") != Some(&csrf_token(&ticket)) {
        return Err(Status::unauthenticated(
            "the header CSRFPreventionToken is missing or wrong",
        ));
    }
    open_ticket(&ticket).ok_or_else(refused)
}

fn open_ticket(ticket: &str) -> Option<HeaderValue> {
    let credential = BASE64_URL_SAFE_NO_PAD.decode(ticket.strip_prefix(TICKET_PREFIX)?);
    HeaderValue::from_bytes(&credential.ok()?).ok()
}

fn csrf_token(ticket: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(Secret::from(ticket.to_owned()).hash())
}

/// The password may also be an API token, or a ticket, which clients renew in this way.
pub async fn create_ticket(channel: InProcessChannel, request: Request) -> Result<Value, Status> {
    let body = axum::body::to_bytes(request.into_body(), MAX_LOGIN_BYTES)
        .await
        .map_err(|_| refused())?;
    let form = || {
        form_urlencoded::parse(&body)
            .map(|(name, value)| (name.into(), value.into()))
            .collect()
    };
    let fields: Map<String, Value> = serde_json::from_slice(&body).unwrap_or_else(|_| form());
    let [user, password, code] =
        ["username", "password", "otp"].map(|name| fields.get(name).and_then(Value::as_str).unwrap_or_default());
    let name = user.split('@').next().unwrap_or_default();
    let is_valid = async |credential: &HeaderValue| {
        let mut users = UserServiceClient::new(channel.clone().with_login(credential.clone()));
        users.who_am_i(WhoAmIRequest {}).await.is_ok()
    };
    let token = password
        .starts_with(&format!("{name}."))
        .then(|| format!("Bearer {password}").parse().ok());
    let given = open_ticket(password).or(token.flatten());
    let old_ticket = given
        .as_ref()
        .and_then(|it| it.to_str().ok()?.strip_prefix(AUTH_SCHEME));
    let login = match old_ticket {
        Some(old_ticket) => LogInRequest {
            code: old_ticket.to_owned(),
            ..Default::default()
        },
        None => LogInRequest {
            name: name.to_owned(),
            password: password.to_owned(),
            totp_code: code.to_owned(),
            ..Default::default()
        },
    };
    let is_renewal = old_ticket.is_some();
    let credential = match given {
        Some(token) if !is_renewal && is_valid(&token).await => token.as_bytes().to_vec(),
        _ => log_in(channel.clone(), login).await?.into_bytes(),
    };
    let ticket = format!("{TICKET_PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(credential));
    Ok(json!({"username": user, "CSRFPreventionToken": csrf_token(&ticket), "ticket": ticket, "cap": {}}))
}

/// Logs in as a browser does, and joins the two halves of its secret.
async fn log_in(channel: InProcessChannel, request: LogInRequest) -> Result<String, Status> {
    let login = UserServiceClient::new(channel).log_in(request).await?;
    let cookie = login
        .metadata()
        .get("set-cookie")
        .and_then(|cookie| cookie.to_str().ok());
    let half = cookie
        .and_then(|cookie| cookie.split(['=', ';']).nth(1))
        .ok_or_else(refused)?;
    Ok(format!("{AUTH_SCHEME}{}{half}", login.get_ref().key))
}
