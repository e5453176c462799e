//! Single sign-on with OpenID Connect: the authorization code flow with PKCE. [`plasmavmc_core::access::oidc`] decides.
//!
//! ```text
//!   page --BeginOidcLogin--> any server       a verifier, which the page keeps; no server stores anything
//!   page --> provider --> page                a code
//!   page --LogIn--> server --> provider       code and verifier for an ID token
//! ```
//! Must never: call a provider without TLS, show the client's secret, or send it to another issuer.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine as _};
use plasmavmc_core::access::logins;
use plasmavmc_core::access::oidc::{self, LOGIN_TTL_MS, OidcRefusal};
use plasmavmc_core::stored::OidcConfig;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::rejection;
use plasmavmc_identity::Secret;
use plasmavmc_proto::api;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Entry, Key, Login, LoginKind, SingletonId, Transaction};
use plasmavmc_types::{Reason, Role, TokenId};
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::logins::login_owner;
use crate::accounts::Account;
use crate::blocking;
use crate::update_mask::{Update, maskable, paths};
use crate::{ApiError, Member};

const PROVIDER_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: u64 = 256 << 10;
const MAX_SETTINGS_BYTES: usize = 16 << 10;
const KEY: Key = Key::Oidc(SingletonId);

maskable!(api::Oidc: issuer client_id client_secret name_claim groups_claim admin_groups operator_groups viewer_groups);

fn stored_config(view: &ClusterView) -> Option<OidcConfig> {
    view.oidc.get(&SingletonId).map(|stored| stored.value.clone())
}

fn config_to_api(config: Option<OidcConfig>) -> api::Oidc {
    let config = config.unwrap_or_default();
    let groups = |role| {
        config
            .roles
            .iter()
            .filter(|it| *it.1 == role)
            .map(|it| it.0.clone())
            .collect()
    };
    api::Oidc {
        admin_groups: groups(Role::Admin),
        operator_groups: groups(Role::Operator),
        viewer_groups: groups(Role::Viewer),
        issuer: config.issuer,
        client_id: config.client_id,
        client_secret: String::new(),
        name_claim: config.name_claim,
        groups_claim: config.groups_claim,
    }
}

pub async fn get(member: &Member) -> Result<api::Oidc, ApiError> {
    member.backend.catch_up().await?;
    Ok(config_to_api(member.backend.read_view(stored_config)))
}

/// The settings after a change, with the secret. `None`: single sign-on is off.
fn updated_settings(stored: Option<OidcConfig>, update: &Update<api::Oidc>) -> Option<api::Oidc> {
    let old = api::Oidc {
        client_secret: stored.as_ref().map(|it| it.client_secret.clone()).unwrap_or_default(),
        ..config_to_api(stored)
    };
    let mut next = update.apply_to(old.clone());
    let is_same_issuer = next.issuer.trim_end_matches('/') == old.issuer.trim_end_matches('/');
    let is_same_client = is_same_issuer && next.client_id == old.client_id;
    if !is_same_client && !update.names("client_secret") {
        next.client_secret.clear();
    }
    // The highest role of a group counts, so a group that gets a role has to leave the one that it had.
    let given = &update.given;
    let moved = [&given.admin_groups, &given.operator_groups, &given.viewer_groups];
    for (field, groups) in [
        ("admin_groups", &mut next.admin_groups),
        ("operator_groups", &mut next.operator_groups),
    ] {
        if !update.names(field) {
            groups.retain(|group| moved.iter().all(|named| !named.contains(group)));
        }
    }
    let turns_off = update.names("issuer") && next.issuer.is_empty();
    (!turns_off).then_some(next)
}

pub async fn set(member: &Member, request: &api::SetOidcRequest) -> Result<api::Oidc, ApiError> {
    let update = Update::new(request.oidc.clone().unwrap_or_default(), paths!(request))?;
    member.backend.catch_up().await?;
    let before = member.backend.read_view(stored_config);
    let next = match updated_settings(before.clone(), &update) {
        Some(settings) => Some(discover(member, &settings).await?),
        None => None,
    };
    let changed = member.backend.change_returning(|view| {
        let stored = stored_config(view);
        if stored != before && stored != next {
            let message = "the settings for single sign-on were changed meanwhile: try again".to_owned();
            return Err(rejection(Reason::Contended, message).into());
        }
        let write = Transaction::new().expect_unchanged(KEY, view.oidc.get(&SingletonId));
        let issuer = next.as_ref().map(|next| &next.issuer);
        let write = oidc::expire_users(view, |subject| Some(&subject.issuer) != issuer, wall_ms(), write);
        let write = match next.clone() {
            Some(next) => write.put(Entry::Oidc(SingletonId, next)),
            None => write.delete(KEY),
        };
        Ok((Some(write), config_to_api(next.clone())))
    });
    changed.await
}

/// Completes the settings with what the provider publishes.
async fn discover(member: &Member, request: &api::Oidc) -> Result<OidcConfig, ApiError> {
    let groups = [
        (&request.viewer_groups, Role::Viewer),
        (&request.operator_groups, Role::Operator),
        (&request.admin_groups, Role::Admin),
    ];
    for (is_wrong, field, problem) in [
        (
            prost::Message::encoded_len(request) > MAX_SETTINGS_BYTES,
            "admin_groups",
            "and the other settings exceed 16 KiB",
        ),
        (
            !request.issuer.starts_with("https://"),
            "issuer",
            "must be a URL that starts with https://",
        ),
        (request.client_id.is_empty(), "client_id", "is required"),
        (
            groups.iter().all(|it| it.0.is_empty()),
            "admin_groups",
            "or the groups of another role are required",
        ),
    ] {
        if is_wrong {
            return Err(ApiError::invalid_field(field, problem));
        }
    }
    let issuer = request.issuer.trim_end_matches('/');
    let unusable = |why: &str| ApiError::invalid_field("issuer", format!("is not a usable provider: {why}"));
    let published = call_provider(
        member,
        &Account::of_the_cluster(),
        &format!("{issuer}/.well-known/openid-configuration"),
        None,
        None,
    )
    .await;
    let published = published.map_err(|why| unusable(&why))?;
    let url = |name: &str| {
        let url = published[name]
            .as_str()
            .filter(|url| url.starts_with("https://") && url.len() < 1024);
        url.map(str::to_owned)
            .ok_or_else(|| unusable(&format!("its {name} is no https:// URL")))
    };
    let own_name = url("issuer")?;
    if own_name.trim_end_matches('/') != issuer {
        return Err(unusable(&format!("it calls itself {own_name}: specify that")));
    }
    // Some providers refuse a scope that they do not know.
    let scopes = published["scopes_supported"].as_array();
    let has_groups = scopes.is_some_and(|scopes| scopes.contains(&"groups".into()));
    let or = |given: &str, default: &str| if given.is_empty() { default } else { given }.to_owned();
    let roles = groups
        .iter()
        .flat_map(|(names, role)| names.iter().map(|name| (name.clone(), *role)));
    Ok(OidcConfig {
        issuer: own_name,
        client_id: request.client_id.clone(),
        client_secret: request.client_secret.clone(),
        name_claim: or(&request.name_claim, "preferred_username"),
        groups_claim: or(&request.groups_claim, "groups"),
        roles: roles.collect(),
        authorization_endpoint: url("authorization_endpoint")?,
        token_endpoint: url("token_endpoint")?,
        userinfo_endpoint: url("userinfo_endpoint").ok(),
        scope: format!("openid profile email{}", if has_groups { " groups" } else { "" }),
    })
}

/// Gets JSON, or with a form, posts that.
async fn call_provider(
    member: &Member,
    account: &Account,
    url: &str,
    authorization: Option<String>,
    form: Option<String>,
) -> Result<Value, String> {
    let agent = member.local.http_client(url, PROVIDER_TIMEOUT).ok_or("invalid URL")?;
    let mut request = http::Request::builder().uri(url).header("accept", "application/json");
    if let Some(authorization) = authorization {
        request = request.header("authorization", authorization);
    }
    if form.is_some() {
        request = request
            .method(http::Method::POST)
            .header("content-type", "application/x-www-form-urlencoded");
    }
    let request = request
        .body(form.unwrap_or_default())
        .map_err(|error| error.to_string())?;
    let call = move || {
        let request = agent
            .configure_request(request)
            .http_status_as_error(false)
            .max_redirects(0);
        let mut response = agent.run(request.timeout_global(Some(PROVIDER_TIMEOUT)).build())?;
        let body = response
            .body_mut()
            .with_config()
            .limit(MAX_RESPONSE_BYTES)
            .read_to_vec()?;
        Ok::<_, ureq::Error>((
            response.status(),
            serde_json::from_slice::<Value>(&body).unwrap_or_default(),
        ))
    };
    let answer = blocking::run(account, None, call)
        .await
        .map_err(|error| error.to_string())?;
    match answer.map_err(|error| error.to_string())? {
        (status, body) if status.is_success() && body.is_object() => Ok(body),
        (status, body) => Err(format!(
            "HTTP status {status}: {}",
            body["error"].as_str().unwrap_or("no JSON")
        )),
    }
}

fn form(pairs: &[(&str, &str)]) -> String {
    form_urlencoded::Serializer::new(String::new())
        .extend_pairs(pairs)
        .finish()
}

/// The code challenge, and also the nonce: a code is useless to whoever does not have the verifier.
fn challenge(verifier: &str) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(Sha256::digest(verifier))
}

pub fn begin_login(member: &Member, redirect_uri: &str) -> api::OidcRedirect {
    let Some(config) = member.backend.read_view(stored_config) else {
        return api::OidcRedirect::default();
    };
    let [state, verifier] = [(); 2].map(|()| challenge(Secret::generate().reveal()));
    let query = form(&[
        ("response_type", "code"),
        ("client_id", &config.client_id),
        ("redirect_uri", redirect_uri),
        ("scope", &config.scope),
        ("state", &state),
        ("nonce", &challenge(&verifier)),
        ("code_challenge", &challenge(&verifier)),
        ("code_challenge_method", "S256"),
    ]);
    let separator = if config.authorization_endpoint.contains('?') {
        '&'
    } else {
        '?'
    };
    let url = format!("{}{separator}{query}", config.authorization_endpoint);
    api::OidcRedirect { url, state, verifier }
}

/// The claims of the ID token, and those that the provider tells only at its UserInfo endpoint.
async fn fetch_claims(
    member: &Member,
    account: &Account,
    config: &OidcConfig,
    response: &api::OidcResponse,
) -> Result<Value, String> {
    let request = form(&[
        ("grant_type", "authorization_code"),
        ("client_id", &config.client_id),
        ("code", &response.code),
        ("code_verifier", &response.verifier),
        ("redirect_uri", &response.redirect_uri),
    ]);
    let [id, secret] = [&config.client_id, &config.client_secret]
        .map(|it| String::from_iter(form_urlencoded::byte_serialize(it.as_bytes())));
    let basic = (!secret.is_empty()).then(|| format!("Basic {}", BASE64_STANDARD.encode(format!("{id}:{secret}"))));
    let tokens = call_provider(member, account, &config.token_endpoint, basic, Some(request)).await?;
    let payload = tokens["id_token"].as_str().and_then(|token| token.split('.').nth(1));
    let payload = payload.and_then(|payload| BASE64_URL_SAFE_NO_PAD.decode(payload).ok());
    let claims = payload.and_then(|payload| serde_json::from_slice::<Value>(&payload).ok());
    let mut claims = claims.filter(Value::is_object).ok_or("it has sent no ID token")?;
    let missing: Vec<&str> = [&config.name_claim, &config.groups_claim, "email_verified"]
        .into_iter()
        .filter(|claim| claims[claim].is_null())
        .collect();
    if let Some((url, token)) = config.userinfo_endpoint.as_ref().zip(tokens["access_token"].as_str())
        && missing.iter().any(|claim| *claim != "email_verified")
    {
        let info = call_provider(member, account, url, Some(format!("Bearer {token}")), None).await?;
        if info["sub"] == claims["sub"] {
            missing
                .into_iter()
                .for_each(|claim| claims[claim] = info[claim].clone());
        }
    }
    Ok(claims)
}

/// Stores the login of a browser, with this id and secret.
pub async fn log_in(
    member: &Member,
    account: &Account,
    response: &api::OidcResponse,
    id: &TokenId,
    secret_sha256: [u8; 32],
) -> Result<(), ApiError> {
    let refused = |refusal: OidcRefusal| ApiError::Oidc(refusal.to_string());
    let turned_off = || ApiError::Oidc("it is not set up in this cluster".to_owned());
    let config = member.backend.read_view(stored_config).ok_or_else(turned_off)?;
    let claims = fetch_claims(member, account, &config, response).await;
    let claims = claims.map_err(|why| ApiError::Oidc(format!("the provider has not confirmed the login: {why}")))?;
    let subject = oidc::check_id_token(&config, &claims, &challenge(&response.verifier), wall_ms()).map_err(refused)?;
    let authority = member.ca_fingerprint();
    let admitted = member.backend.change_returning(|view| {
        let current = view
            .oidc
            .get(&SingletonId)
            .filter(|current| current.value.issuer == config.issuer);
        let current = current.ok_or_else(turned_off)?;
        let (write, now_ms) = (Transaction::new().expect(KEY, current.revision), wall_ms());
        let (name, user) = match oidc::admit(
            view,
            &current.value,
            (&subject, &claims),
            Secret::generate().hash(),
            now_ms,
        ) {
            Ok(admitted) => admitted,
            Err(refusal) => {
                return Ok((
                    Some(oidc::expire_users(view, |it| *it == subject, now_ms, write)),
                    Err(refusal),
                ));
            }
        };
        let login = Login {
            owner: login_owner(name.clone(), &user),
            kind: LoginKind::Browser,
            secret_sha256,
            expires_at_ms: now_ms + LOGIN_TTL_MS,
            browser: id.clone(),
            authority: authority.clone(),
        };
        let before = view.users.get(&name);
        let write = write.expect_unchanged(Key::User(name.clone()), before);
        // Open pages would keep the old rights, and those of an expired user would be valid again.
        let write = match before.is_some_and(|it| !it.value.has_same_access(&user) || it.value.is_expired(now_ms)) {
            true => logins::revoke(view, |old| old.owner == login.owner, write).create(Entry::Login(id.clone(), login)),
            false => logins::add_login(view, id, &login, write),
        };
        Ok((Some(write.put(Entry::User(name, user))), Ok(())))
    });
    admitted.await?.map_err(refused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_keeps_what_it_does_not_name_but_no_secret_for_another_issuer() {
        let stored = OidcConfig {
            issuer: "https://one.lan".to_owned(),
            client_id: "vms".to_owned(),
            client_secret: "rosebud".to_owned(),
            roles: [("ops".to_owned(), Role::Admin)].into(),
            ..OidcConfig::default()
        };
        let after = |edit: fn(&mut api::Oidc), paths: &[String]| {
            let mut given = api::Oidc::default();
            edit(&mut given);
            updated_settings(Some(stored.clone()), &Update::new(given, paths).unwrap())
        };
        let more = after(|it| it.viewer_groups = vec!["staff".to_owned()], &[]).unwrap();
        assert_eq!(more.client_secret, "rosebud");
        assert_eq!([more.admin_groups, more.viewer_groups], [["ops"], ["staff"]]);
        let demoted = after(|it| it.viewer_groups = vec!["ops".to_owned()], &[]).unwrap();
        assert!(demoted.admin_groups.is_empty());
        let moved = after(|it| it.issuer = "https://other.lan".to_owned(), &[]).unwrap();
        assert_eq!([moved.client_id, moved.client_secret], ["vms", ""]);
        assert_eq!(after(|_| (), &["issuer".to_owned()]), None);
    }
}
