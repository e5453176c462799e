//! Recognizes a browser by its login: one half of the secret is in `authorization`, and the other one in a cookie.

use std::sync::Arc;
use std::time::Duration;

use http::header::{AUTHORIZATION, COOKIE};
use http::{HeaderMap, HeaderValue};
use plasmavmc_api::caller::{Browser, Identity};
use plasmavmc_api::{ApiError, BrowserError, Member};
use plasmavmc_core::access::logins::{Holder, holder};
use plasmavmc_core::access::scope::Scope;
use plasmavmc_core::view::ClusterView;
use plasmavmc_identity::Secret;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{LoginKind, LoginOwner};
use plasmavmc_types::{Role, TokenId};
use tokio::time::timeout;

use super::KNOWN_WITHIN;

pub const SCHEME: &str = "Browser ";
/// A login also ends by time alone, when nothing is written.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// The `authorization` of a request. That of a browser is completed with its cookie.
pub fn authorization(headers: &HeaderMap) -> Option<HeaderValue> {
    let given = headers.get(AUTHORIZATION)?;
    let completed = Key::read(given).and_then(|key| {
        let name = format!("{}=", Browser::cookie(&key.id));
        let lines = headers.get_all(COOKIE).iter().filter_map(|line| line.to_str().ok());
        let mut cookies = lines.flat_map(|line| line.split(';'));
        let half = cookies.find_map(|cookie| cookie.trim().strip_prefix(&name))?;
        HeaderValue::from_bytes(&[given.as_bytes(), half.as_bytes()].concat()).ok()
    });
    Some(completed.unwrap_or_else(|| given.clone()))
}

/// `Browser ID.SECRET`.
pub struct Key {
    id: TokenId,
    secret: Secret,
}

impl Key {
    pub fn read(authorization: &HeaderValue) -> Option<Self> {
        let (id, secret) = authorization.to_str().ok()?.strip_prefix(SCHEME)?.split_once('.')?;
        Some(Self {
            id: TokenId::new(id).ok()?,
            secret: Secret::from(secret.to_owned()),
        })
    }

    /// The login, if it is valid.
    pub fn find(&self, place: &Member) -> Option<(Identity, Browser)> {
        let authority = place.authority();
        place.backend.cache.read(|view| self.find_in(view, &authority))
    }

    fn find_in(&self, view: &ClusterView, authority: &str) -> Option<(Identity, Browser)> {
        let login = &view.logins.get(&self.id)?.value;
        if login.kind != LoginKind::Browser || !self.secret.has_hash(&login.secret_sha256) {
            return None;
        }
        let (who, role, scope) = match (&login.owner, holder(view, login, authority, wall_ms())?) {
            (LoginOwner::User { name, .. }, Holder::User(user)) => (name.to_string(), user.role, Scope::of(name, user)),
            (LoginOwner::Root(who), Holder::Root) => (who.clone(), Role::Admin, Scope::All),
            _ => return None,
        };
        let (id, login) = (self.id.clone(), login.clone());
        Some((Identity { who, role, scope }, Browser { id, login }))
    }

    pub async fn identity(&self, place: &Member) -> Result<Identity, ApiError> {
        let authority = place.authority();
        let found = place.backend.wait_for(|view| self.find_in(view, &authority));
        match timeout(KNOWN_WITHIN, found).await {
            Ok(found) => Ok(found?.0),
            // The page would forget its login, although this server has only just started.
            Err(_) if place.backend.cache.listed(Duration::ZERO).await.is_err() => Err(ApiError::Starting),
            Err(_) => Err(BrowserError::Ended.into()),
        }
    }

    /// Returns when the login is no longer valid.
    pub async fn ended(self, place: Arc<Member>) -> ApiError {
        loop {
            let authority = place.authority();
            let gone = place
                .backend
                .wait_for(|view| self.find_in(view, &authority).is_none().then_some(()));
            if let Ok(gone) = timeout(LOOK_EVERY, gone).await {
                return gone.err().unwrap_or(BrowserError::Ended.into());
            }
        }
    }
}
