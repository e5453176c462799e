//! Recognizes a browser by its login: one half of the secret is in `authorization`, and the other one in a cookie.

use std::sync::Arc;
use std::time::Duration;

use http::header::{AUTHORIZATION, COOKIE};
use http::{Extensions, HeaderMap, HeaderValue};
use plasmavmc_api::caller::{BrowserLogin, Identity, ProxmoxCall};
use plasmavmc_api::{ApiError, BrowserLoginError, Member};
use plasmavmc_core::access::logins::{LoginPrincipal, principal};
use plasmavmc_core::access::scope::Scope;
use plasmavmc_core::view::ClusterView;
use plasmavmc_identity::Secret;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{LoginKind, LoginOwner};
use plasmavmc_types::{Role, TokenId};
use tokio::time::timeout;

use super::USER_LOOKUP_TIMEOUT;

pub const AUTH_SCHEME: &str = "Browser ";
/// A login can expire without any write to the store.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The `authorization` of a request. That of a browser is completed with its cookie.
pub fn authorization(headers: &HeaderMap) -> Option<HeaderValue> {
    let given = headers.get(AUTHORIZATION)?;
    let completed = BrowserCredential::parse(given).and_then(|key| {
        let name = format!("{}=", BrowserLogin::cookie_name(&key.id));
        let lines = headers.get_all(COOKIE).iter().filter_map(|line| line.to_str().ok());
        let mut cookies = lines.flat_map(|line| line.split(';'));
        let half = cookies.find_map(|cookie| cookie.trim().strip_prefix(&name))?;
        HeaderValue::from_bytes(&[given.as_bytes(), half.as_bytes()].concat()).ok()
    });
    Some(completed.unwrap_or_else(|| given.clone()))
}

/// Refuses a ticket of the Proxmox API in any call that this API has not made.
fn check_ticket(caller: &BrowserLogin, request: &Extensions) -> Result<(), BrowserLoginError> {
    if matches!(caller.login.kind, LoginKind::Ticket { .. }) && request.get::<ProxmoxCall>().is_none() {
        return Err(BrowserLoginError::Ended);
    }
    Ok(())
}

/// `Browser ID.SECRET`.
pub struct BrowserCredential {
    id: TokenId,
    secret: Secret,
}

impl BrowserCredential {
    pub fn parse(authorization: &HeaderValue) -> Option<Self> {
        let (id, secret) = authorization
            .to_str()
            .ok()?
            .strip_prefix(AUTH_SCHEME)?
            .split_once('.')?;
        Some(Self {
            id: TokenId::new(id).ok()?,
            secret: Secret::from(secret.to_owned()),
        })
    }

    /// The login, if it is valid.
    pub fn find_login(&self, member: &Member) -> Option<(Identity, BrowserLogin)> {
        let authority = member.ca_fingerprint();
        member
            .backend
            .cache
            .read(|view| self.find_login_in_view(view, &authority))
    }

    fn find_login_in_view(&self, view: &ClusterView, authority: &str) -> Option<(Identity, BrowserLogin)> {
        let login = &view.logins.get(&self.id)?.value;
        if matches!(login.kind, LoginKind::Link | LoginKind::Spare) || !self.secret.matches_hash(&login.secret_sha256) {
            return None;
        }
        let (who, role, scope) = match (&login.owner, principal(view, login, authority, wall_ms())?) {
            (LoginOwner::User { name, .. }, LoginPrincipal::User(user)) => {
                (name.to_string(), user.role, Scope::for_user(name, user))
            }
            (LoginOwner::Root(who), LoginPrincipal::Root) => (who.clone(), Role::Admin, Scope::All),
            _ => return None,
        };
        let (id, login) = (self.id.clone(), login.clone());
        Some((
            Identity {
                name: who,
                role,
                scope,
                token: None,
            },
            BrowserLogin { id, login },
        ))
    }

    pub async fn authenticate(&self, member: &Member, request: &Extensions) -> Result<Identity, ApiError> {
        let authority = member.ca_fingerprint();
        let found = member
            .backend
            .wait_for(|view| self.find_login_in_view(view, &authority));
        match timeout(USER_LOOKUP_TIMEOUT, found).await {
            Ok(found) => {
                let (identity, login) = found?;
                check_ticket(&login, request)?;
                Ok(identity)
            }
            // The page would forget its login, although this server has only just started.
            Err(_) if member.backend.cache.wait_until_loaded(Duration::ZERO).await.is_err() => Err(ApiError::Starting),
            Err(_) => Err(BrowserLoginError::Ended.into()),
        }
    }

    /// Returns when the login is no longer valid.
    pub async fn wait_until_invalid(self, member: Arc<Member>) -> ApiError {
        loop {
            let authority = member.ca_fingerprint();
            let gone = member
                .backend
                .wait_for(|view| self.find_login_in_view(view, &authority).is_none().then_some(()));
            if let Ok(gone) = timeout(EXPIRY_CHECK_INTERVAL, gone).await {
                return gone.err().unwrap_or(BrowserLoginError::Ended.into());
            }
        }
    }
}
