//! Passwords, and the logins of browsers.
//!
//! The secret of a login has two halves. One is in a cookie, which no script can read. The other one is in the page's
//! storage: browsers send cookies to every port of a host, also to one that is exposed for a guest.
//!
//! Must never: store or log a password or a secret; let the answer or its time say whether a user exists.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use argon2::{Argon2, PasswordHasher, PasswordVerifier};
use chainfire::transport::{Remote, client_network};
use parking_lot::Mutex;
use plasmavmc_core::access::logins;
use plasmavmc_core::access::logins::{BROWSER_MS, LINK_MS};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::Rejection;
use plasmavmc_identity::Secret;
use plasmavmc_proto::api::{LogInRequest, LogInResponse, LogOutResponse, LoginLink, SetPasswordRequest};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Entry, Key, Login, LoginKind, LoginOwner, TheCluster, Transaction, User};
use plasmavmc_types::{Role, TokenId, UserName};
use tokio::time::Instant;
use tonic::{Request, Response};
use uuid::Uuid;

use crate::Member;
use crate::caller::{Browser, Identity};
use crate::error::{ApiError, BrowserError};

const PASSWORD_LETTERS: std::ops::RangeInclusive<usize> = 8..=256;
/// One address may try so many wrong passwords in this time.
const TRIES: u32 = 10;
const TRIES_WITHIN: Duration = Duration::from_secs(60);
/// All addresses together may try so many for one user. It is more, so that one address cannot lock a user out.
const TRIES_PER_USER: u32 = 3 * TRIES;
/// So many addresses and users are counted. More are refused, until the time of some is over.
const COUNTED: usize = 2000;

/// Whose tries are counted.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Counted {
    Address(IpAddr),
    /// Whether the user exists or not. `None`: the name is invalid.
    User(Option<UserName>),
}

/// Checks passwords. Clones share the limits.
#[derive(Debug, Clone, Default)]
pub struct Passwords {
    /// Since when each has tried, and how often.
    tries: Arc<Mutex<HashMap<Counted, (Instant, u32)>>>,
    /// One hash at a time: each takes 19 MiB.
    hashing: Arc<tokio::sync::Mutex<()>>,
}

impl Passwords {
    async fn work<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
        let turn = Arc::clone(&self.hashing).lock_owned().await;
        let done = tokio::task::spawn_blocking(move || (work(), turn).0).await;
        done.map_err(|error| ApiError::Internal(error.to_string()))
    }

    async fn hash(&self, password: &str) -> Result<String, ApiError> {
        let password = password.to_owned();
        let hash = self.work(move || {
            Argon2::default()
                .hash_password(password.as_bytes())
                .map(|hash| hash.to_string())
        });
        hash.await?.map_err(|error| ApiError::Internal(error.to_string()))
    }

    /// Fails unless the user exists and has this password.
    async fn check<T>(
        &self,
        request: &Request<T>,
        name: &str,
        user: Option<&User>,
        password: &str,
    ) -> Result<(), ApiError> {
        let counted = [
            Counted::Address(address_of(request)),
            Counted::User(UserName::new(name).ok()),
        ];
        counted.iter().try_for_each(|counted| self.count_try(counted))?;
        let Some(hash) = user.and_then(|user| user.password_hash.clone()) else {
            // This takes as long.
            return self.hash(password).await.and(Err(BrowserError::WrongPassword.into()));
        };
        let password = password.to_owned();
        let verified = self.work(move || Argon2::default().verify_password(password.as_bytes(), hash.as_str()));
        verified.await?.map_err(|_| BrowserError::WrongPassword)?;
        // Only this try: who knows one password must not get more tries at others.
        for counted in counted {
            self.tries
                .lock()
                .entry(counted)
                .and_modify(|(_, count)| *count = count.saturating_sub(1));
        }
        Ok(())
    }

    fn count_try(&self, counted: &Counted) -> Result<(), ApiError> {
        let most = match counted {
            Counted::Address(_) => TRIES,
            Counted::User(_) => TRIES_PER_USER,
        };
        let mut tries = self.tries.lock();
        tries.retain(|_, (since, _)| since.elapsed() < TRIES_WITHIN);
        if tries
            .get(counted)
            .map_or(tries.len() >= COUNTED, |(_, count)| *count >= most)
        {
            return Err(BrowserError::TooManyPasswords.into());
        }
        tries.entry(counted.clone()).or_insert((Instant::now(), 0)).1 += 1;
        Ok(())
    }
}

fn address_of<T>(request: &Request<T>) -> IpAddr {
    client_network(
        request
            .remote_addr()
            .map_or(Ipv4Addr::UNSPECIFIED.into(), |from| from.ip()),
    )
}

fn new_id() -> Result<TokenId, ApiError> {
    Ok(TokenId::new(&Uuid::new_v4().simple().to_string()[..16])?)
}

fn user_named(view: &ClusterView, name: &str) -> Option<(UserName, User)> {
    let name = UserName::new(name).ok()?;
    let user = view.users.get(&name)?.value.clone();
    Some((name, user))
}

fn owner(name: UserName, user: &User) -> LoginOwner {
    let created_at_ms = user.created_at_ms;
    LoginOwner::User { name, created_at_ms }
}

fn identity<T>(request: &Request<T>) -> Result<&Identity, ApiError> {
    request.extensions().get().ok_or(ApiError::NotLoggedIn)
}

pub async fn set_password(
    place: &Member,
    passwords: &Passwords,
    request: &Request<SetPasswordRequest>,
) -> Result<(), ApiError> {
    let (caller, browser) = (identity(request)?, request.extensions().get::<Browser>());
    let SetPasswordRequest {
        name,
        password,
        current_password,
    } = request.get_ref();
    let field = |field: &str, problem: &str| ApiError::Field {
        field: field.to_owned(),
        problem: problem.to_owned(),
    };
    if caller.who != *name && caller.role < Role::Admin {
        return Err(Rejection::needs_admin("set another user's password".to_owned()).into());
    }
    if !password.is_empty() && !PASSWORD_LETTERS.contains(&password.chars().count()) {
        return Err(field("password", "must have 8 to 256 characters"));
    }
    place.backend.catch_up().await?;
    let unknown = || ApiError::UserNotFound(name.clone());
    let (name, user) = place
        .backend
        .cache
        .read(|view| user_named(view, name))
        .ok_or_else(unknown)?;
    if browser.is_some() && caller.who == name.as_str() && user.password_hash.is_some() {
        match passwords
            .check(request, name.as_str(), Some(&user), current_password)
            .await
        {
            Err(ApiError::Browser(BrowserError::WrongPassword)) => {
                return Err(field("current_password", "is incorrect"));
            }
            checked => checked?,
        }
    }
    if caller.role < Role::Admin {
        // Others would wait for these hashes.
        passwords.count_try(&Counted::Address(address_of(request)))?;
    }
    let password_hash = match password.as_str() {
        "" => None,
        password => Some(passwords.hash(password).await?),
    };
    let owner = owner(name.clone(), &user);
    let ends = |login: &Login| login.owner == owner && browser.is_none_or(|own| own.login.browser != login.browser);
    let changed = place.backend.change(|view| {
        let known = view
            .users
            .get(&name)
            .filter(|known| known.value.created_at_ms == user.created_at_ms);
        let known = known.ok_or_else(unknown)?;
        let user = User {
            password_hash: password_hash.clone(),
            ..known.value.clone()
        };
        let write = Transaction::new().expect(Key::User(name.clone()), known.revision);
        Ok(Some(logins::end(
            view,
            ends,
            write.put(Entry::User(name.clone(), user)),
        )))
    });
    changed.await
}

pub async fn create_link<T>(place: &Member, request: &Request<T>) -> Result<LoginLink, ApiError> {
    let (caller, browser) = (identity(request)?, request.extensions().get::<Browser>());
    let (id, secret, authority) = (new_id()?, Secret::generate(), place.authority());
    let created = place.backend.change_to(|view| {
        // Whoever has the old key could get a login that outlives it.
        super::authority::refuse_meanwhile(view)?;
        let mut write = Transaction::new().expect_seen(Key::CONFIG, view.config.get(&TheCluster));
        let link = match browser {
            Some(Browser { id, login }) => {
                // It is written again, so that whoever ends it at this moment notices the new link, and ends that, too.
                let known = view.logins.get(id).ok_or(BrowserError::Ended)?;
                write = write
                    .expect(Key::Login(id.clone()), known.revision)
                    .put(Entry::Login(id.clone(), login.clone()));
                Login {
                    kind: LoginKind::Spare,
                    secret_sha256: secret.hash(),
                    ..login.clone()
                }
            }
            None => Login {
                // The names of root and of hosts have a space, and those of users none.
                owner: match UserName::new(caller.who.as_str()) {
                    Ok(_) => user_named(view, &caller.who)
                        .map(|(name, user)| owner(name, &user))
                        .ok_or(ApiError::LoginRefused)?,
                    Err(_) => LoginOwner::Root(caller.who.clone()),
                },
                kind: LoginKind::Link,
                secret_sha256: secret.hash(),
                expires_at_ms: wall_ms() + LINK_MS,
                browser: id.clone(),
                authority: authority.clone(),
            },
        };
        Ok((Some(logins::add(view, &id, &link, write)), link.expires_at_ms))
    });
    let expires_at_ms = created.await?;
    let code = format!("{id}.{}", secret.reveal());
    let servers = place.servers().into_iter();
    Ok(LoginLink {
        urls: servers
            .map(|server| format!("https://{server}/#login={code}"))
            .collect(),
        code,
        expires_at_ms,
    })
}

pub async fn log_in(
    place: &Member,
    passwords: &Passwords,
    request: &Request<LogInRequest>,
) -> Result<Response<LogInResponse>, ApiError> {
    let LogInRequest { name, password, code } = request.get_ref();
    let (id, for_page, for_cookie) = (new_id()?, Secret::generate(), Secret::generate());
    let secret_sha256 = Secret::from([for_page.reveal(), for_cookie.reveal()].concat()).hash();
    if code.is_empty() {
        place.backend.catch_up().await?;
        let found = place.backend.cache.read(|view| user_named(view, name));
        let found = found.filter(|(_, user)| !user.is_expired(wall_ms()));
        passwords
            .check(request, name, found.as_ref().map(|(_, user)| user), password)
            .await?;
        let (name, user) = found.ok_or(BrowserError::WrongPassword)?;
        let login = Login {
            owner: owner(name.clone(), &user),
            kind: LoginKind::Browser,
            secret_sha256,
            expires_at_ms: wall_ms() + BROWSER_MS,
            browser: id.clone(),
            authority: place.authority(),
        };
        let added = place.backend.change(|view| {
            // The password may have been replaced meanwhile.
            let known = view.users.get(&name).filter(|known| known.value == user);
            let write = Transaction::new().expect(
                Key::User(name.clone()),
                known.ok_or(BrowserError::WrongPassword)?.revision,
            );
            Ok(Some(logins::add(view, &id, &login, write)))
        });
        added.await?;
    } else {
        let authority = place.authority();
        let exchanged = place.backend.change(|view| {
            let link = link_of(view, code).filter(|link| logins::holder(view, link, &authority, wall_ms()).is_some());
            let write = link.and_then(|link| logins::exchange(view, link, &id, secret_sha256, wall_ms()));
            write.map(Some).ok_or(BrowserError::LinkRefused.into())
        });
        exchanged.await?;
    }
    let key = format!("{id}.{}", for_page.reveal());
    with_cookie(request, LogInResponse { key }, &id, for_cookie.reveal())
}

fn link_of<'a>(view: &'a ClusterView, code: &str) -> Option<&'a Login> {
    let (id, secret) = code.split_once('.')?;
    let link = &view.logins.get(&TokenId::new(id).ok()?)?.value;
    Secret::from(secret.to_owned())
        .has_hash(&link.secret_sha256)
        .then_some(link)
}

pub async fn log_out<T>(place: &Member, request: &Request<T>) -> Result<Response<LogOutResponse>, ApiError> {
    let Some(Browser { id, login }) = request.extensions().get() else {
        return Ok(Response::new(LogOutResponse {}));
    };
    let is_meant = |known: &Login| known.browser == login.browser;
    let ended = place.backend.change(|view| {
        let is_left = view.logins.values().any(|known| is_meant(&known.value));
        Ok(is_left.then(|| logins::end(view, is_meant, Transaction::new())))
    });
    ended.await?;
    with_cookie(request, LogOutResponse {}, id, "")
}

/// Sets the cookie of a login; without a value, removes it.
fn with_cookie<T, R>(request: &Request<T>, message: R, id: &TokenId, value: &str) -> Result<Response<R>, ApiError> {
    let age_s = if value.is_empty() { 0 } else { BROWSER_MS / 1000 };
    // Without encryption, the browser runs on this host.
    let is_encrypted = request
        .extensions()
        .get::<Remote>()
        .is_none_or(|remote| remote.is_encrypted);
    let secure = if is_encrypted { "; Secure" } else { "" };
    let cookie = format!(
        "{}={value}; Max-Age={age_s}; Path=/; HttpOnly; SameSite=Strict{secure}",
        Browser::cookie(id)
    );
    let cookie = cookie
        .parse()
        .map_err(|_| ApiError::Internal("a cookie is malformed".to_owned()))?;
    let mut response = Response::new(message);
    response.metadata_mut().insert("set-cookie", cookie);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_address_gets_ten_tries_in_a_minute() {
        let passwords = Passwords::default();
        let [one, other] = &[1, 2].map(|last| Counted::Address(IpAddr::from([10, 0, 0, last])));
        assert!((0..TRIES).all(|_| passwords.count_try(one).is_ok()));
        assert!(passwords.count_try(one).is_err() && passwords.count_try(other).is_ok());
        tokio::time::advance(TRIES_WITHIN).await;
        assert!(passwords.count_try(one).is_ok());
    }

    #[tokio::test]
    async fn many_addresses_share_the_tries_for_one_user() {
        let passwords = Passwords::default();
        let alice = Counted::User(UserName::new("alice").ok());
        assert!((0..TRIES_PER_USER).all(|_| passwords.count_try(&alice).is_ok()));
        let refused = passwords.check(&Request::new(()), "alice", None, "guess").await;
        assert_eq!(refused, Err(BrowserError::TooManyPasswords.into()));
    }
}
