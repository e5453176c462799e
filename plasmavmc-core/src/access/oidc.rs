//! Single sign-on with OpenID Connect: which user a provider has vouched for, and with which role.
//!
//! The provider is asked only at a login. So the login is short, and the user, with all tokens, expires unless there is
//! another one.
//!
//! Must never: find a user by the name in a claim, which people can often choose themselves.

use plasmavmc_types::{Role, UserName};
use serde_json::Value;

use super::logins::BROWSER_TTL_MS;
use crate::stored::{Entry, Key, OidcConfig, OidcSubject, User};
use crate::transaction::Transaction;
use crate::view::ClusterView;

pub const LOGIN_TTL_MS: u64 = 12 * 3600 * 1000;
const MAX_SUBJECT_BYTES: usize = 255;
/// Bounds what a provider can add to the store.
const MAX_USERS: usize = 1000;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OidcRefusal {
    #[error("the provider's ID token has a wrong or no claim '{0}': check the settings for single sign-on")]
    WrongClaim(&'static str),
    #[error("none of your groups (the claim '{0}') has a role in this cluster: ask an admin")]
    NoRole(String),
    #[error("the claim '{0}' gives no valid user name: ask an admin to choose another claim")]
    NoName(String),
    #[error("another user of this cluster has the name {0}: ask an admin to remove that user")]
    NameTaken(UserName),
    #[error("this cluster has {MAX_USERS} users: ask an admin to remove expired ones")]
    TooManyUsers,
}

/// Checks the claims of an ID token that came straight from the provider, over TLS, and so needs no signature.
pub fn check_id_token(
    config: &OidcConfig,
    claims: &Value,
    nonce: &str,
    now_ms: u64,
) -> Result<OidcSubject, OidcRefusal> {
    let subject = claims["sub"].as_str().unwrap_or_default();
    let checks = [
        ("iss", claims["iss"] == config.issuer),
        ("aud", texts(&claims["aud"]).any(|client| client == config.client_id)),
        ("azp", claims["azp"].is_null() || claims["azp"] == config.client_id),
        ("exp", claims["exp"].as_u64().is_some_and(|end_s| end_s > now_ms / 1000)),
        ("nonce", claims["nonce"] == nonce),
        ("sub", (1..=MAX_SUBJECT_BYTES).contains(&subject.len())),
    ];
    match checks.into_iter().find(|(_, holds)| !holds) {
        Some((claim, _)) => Err(OidcRefusal::WrongClaim(claim)),
        None => Ok(OidcSubject {
            issuer: config.issuer.clone(),
            subject: subject.to_owned(),
        }),
    }
}

/// A claim is one text, or a list.
fn texts(claim: &Value) -> impl Iterator<Item = &str> {
    let items = claim.as_array().map_or(std::slice::from_ref(claim), Vec::as_slice);
    items.iter().filter_map(Value::as_str)
}

fn role(config: &OidcConfig, claims: &Value) -> Option<Role> {
    // Anybody may enter any address in a profile.
    if config.groups_claim == "email" && claims["email_verified"] != true {
        return None;
    }
    let groups = texts(&claims[&config.groups_claim]);
    groups.filter_map(|group| config.roles.get(group).copied()).max()
}

/// `Alice.Smith@example.org` becomes `alice-smith`.
fn user_name(claim: &str) -> Option<UserName> {
    let local_part = claim.split('@').next()?.to_lowercase();
    UserName::new(local_part.replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "-")).ok()
}

/// The user of this subject after a login. A new one gets `secret_sha256`, whose secret nobody has.
pub fn admit(
    view: &ClusterView,
    config: &OidcConfig,
    (subject, claims): (&OidcSubject, &Value),
    secret_sha256: [u8; 32],
    now_ms: u64,
) -> Result<(UserName, User), OidcRefusal> {
    let role = role(config, claims).ok_or_else(|| OidcRefusal::NoRole(config.groups_claim.clone()))?;
    let known = view
        .users
        .iter()
        .find(|(_, user)| user.value.oidc.as_ref() == Some(subject));
    let (name, mut user) = match known {
        Some((name, user)) => (name.clone(), user.value.clone()),
        None => {
            let name = claims[&config.name_claim].as_str().and_then(user_name);
            let name = name.ok_or_else(|| OidcRefusal::NoName(config.name_claim.clone()))?;
            if view.users.contains_key(&name) {
                return Err(OidcRefusal::NameTaken(name));
            }
            if view.users.len() >= MAX_USERS {
                return Err(OidcRefusal::TooManyUsers);
            }
            (name, User::new(role, secret_sha256, now_ms))
        }
    };
    user.role = role;
    user.only = user.only.filter(|_| role != Role::Admin);
    user.oidc = Some(subject.clone());
    user.expires_at_ms = now_ms + BROWSER_TTL_MS;
    Ok((name, user))
}

/// Ends the access of the users whose subject `has_lost_access`. They keep their names and limits, but not their tokens.
pub fn expire_users(
    view: &ClusterView,
    has_lost_access: impl Fn(&OidcSubject) -> bool,
    now_ms: u64,
    write: Transaction,
) -> Transaction {
    let users = view
        .users
        .iter()
        .filter(|(_, user)| !user.value.is_expired(now_ms) || !user.value.tokens.is_empty());
    let lost = users.filter(|(_, user)| user.value.oidc.as_ref().is_some_and(&has_lost_access));
    lost.fold(write, |write, (name, stored)| {
        let mut user = stored.value.clone();
        user.expires_at_ms = now_ms;
        user.tokens.clear();
        let write = write.expect(Key::User(name.clone()), stored.revision);
        write.put(Entry::User(name.clone(), user))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn config() -> OidcConfig {
        OidcConfig {
            issuer: "https://auth.lan".to_owned(),
            client_id: "vms".to_owned(),
            name_claim: "email".to_owned(),
            groups_claim: "groups".to_owned(),
            roles: [("staff".to_owned(), Role::Viewer), ("ops".to_owned(), Role::Admin)].into(),
            ..OidcConfig::default()
        }
    }

    fn claims(change: Value) -> Value {
        let mut claims = json!({
            "iss": "https://auth.lan", "aud": ["other", "vms"], "exp": 60, "nonce": "n", "sub": "1",
            "email": "Alice.Smith@example.org", "groups": ["staff", "ops", "golf"],
        });
        claims
            .as_object_mut()
            .unwrap()
            .extend(change.as_object().unwrap().clone());
        claims
    }

    #[test]
    fn an_id_token_is_for_this_client_this_login_and_now() {
        assert!(check_id_token(&config(), &claims(json!({})), "n", 59_000).is_ok());
        for (claim, value) in [
            ("iss", json!("https://evil.lan")),
            ("aud", json!("other")),
            ("azp", json!("other")),
            ("exp", json!(59)),
            ("nonce", Value::Null),
            ("sub", json!("")),
        ] {
            let checked = check_id_token(&config(), &claims(json!({claim: value})), "n", 59_000);
            assert_eq!(checked, Err(OidcRefusal::WrongClaim(claim)));
        }
    }

    #[test]
    fn a_user_is_found_by_the_subject_and_gets_the_role_of_each_login() {
        let log_in = |view: &ClusterView, change| {
            let claims = claims(change);
            let subject = check_id_token(&config(), &claims, "n", 0).unwrap();
            admit(view, &config(), (&subject, &claims), [1; 32], 0)
        };
        let mut view = ClusterView::default();
        let (name, user) = log_in(&view, json!({})).unwrap();
        assert_eq!((name.as_str(), user.role), ("alice-smith", Role::Admin));
        view.put(Entry::User(name.clone(), user), 1);

        let (same, demoted) = log_in(&view, json!({"email": "root@example.org", "groups": "staff"})).unwrap();
        assert_eq!((&same, demoted.role), (&name, Role::Viewer));
        assert_eq!(log_in(&view, json!({"sub": "2"})), Err(OidcRefusal::NameTaken(name)));
        assert!(matches!(
            log_in(&view, json!({"groups": ["golf"]})),
            Err(OidcRefusal::NoRole(_))
        ));
    }
}
