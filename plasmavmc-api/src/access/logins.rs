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
use chainfire::transport::{PeerInfo, client_network};
use parking_lot::Mutex;
use plasmavmc_core::access::logins::{BROWSER_TTL_MS, LINK_TTL_MS};
use plasmavmc_core::access::totp::count_wrong_code;
use plasmavmc_core::access::{logins, tokens};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::Rejection;
use plasmavmc_identity::{Secret, totp};
use plasmavmc_proto::api::{
    LogInRequest, LogInResponse, LogOutResponse, LoginLink, SetPasswordRequest, SetTotpRequest,
};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Entry, Key, Login, LoginKind, LoginOwner, SingletonId, Totp, Transaction, User};
use plasmavmc_types::{Role, TokenId, UserName};
use tokio::time::Instant;
use tonic::{Request, Response};
use uuid::Uuid;

use crate::Member;
use crate::accounts::Account;
use crate::blocking::{self, WorkQueue};
use crate::caller::{BrowserLogin, Identity, ProxmoxCall};
use crate::error::{ApiError, BrowserLoginError};

const PASSWORD_LENGTH: std::ops::RangeInclusive<usize> = 8..=256;
const MAX_TOTP_SECRET_BYTES: usize = 128;
/// The limit on wrong passwords from one address within the window.
const MAX_ATTEMPTS_PER_ADDRESS: u32 = 10;
const ATTEMPT_WINDOW: Duration = Duration::from_secs(60);
/// The limit for one user from all addresses together. It is higher, so that one address cannot lock a user out.
const MAX_ATTEMPTS_PER_USER: u32 = 3 * MAX_ATTEMPTS_PER_ADDRESS;
/// Beyond that limit, an address still gets its first attempts, so that a few addresses cannot lock a user out either. A
/// login with a second factor takes two.
const FIRST_ATTEMPTS_PER_ADDRESS: u32 = 3;
/// The limit for one user, including those.
const MAX_FIRST_ATTEMPTS_PER_USER: u32 = 10 * MAX_ATTEMPTS_PER_USER;
/// Above this number of tracked addresses and users, a new one replaces the address with the fewest attempts, so a flood
/// locks nobody out. No user is replaced. Each one has cost a hash, and a window has time for only some thousands.
const MAX_RATE_LIMIT_KEYS: usize = 20_000;

/// What login attempts are counted by.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum RateLimitKey {
    Address(IpAddr),
    /// Whether the user exists or not. `None`: the name is invalid.
    User(Option<UserName>),
}

/// Checks passwords. Clones share the limits.
#[derive(Debug, Clone, Default)]
pub struct PasswordChecker {
    /// The start of the window and the number of attempts, by key.
    attempts: Arc<Mutex<HashMap<RateLimitKey, (Instant, u32)>>>,
    /// One hash at a time: each takes 19 MiB.
    hashing: WorkQueue,
}

impl PasswordChecker {
    async fn hash(&self, account: &Account, password: &str) -> Result<String, ApiError> {
        let password = password.to_owned();
        blocking::run(account, Some(&self.hashing), move || hash_password(&password)).await?
    }

    /// Fails unless the user exists and has this password, and `second_factor` succeeds. Either failure counts as an attempt.
    async fn verify<T, R>(
        &self,
        request: &Request<T>,
        name: &str,
        user: Option<&User>,
        password: &str,
        second_factor: impl FnOnce() -> Result<R, BrowserLoginError>,
    ) -> Result<R, ApiError> {
        let address_key = RateLimitKey::Address(client_address(request));
        let user_key = RateLimitKey::User(UserName::new(name).ok());
        let max_for_user = max_attempts_per_user(self.count_attempt(&address_key)?);
        let account = account_of(request);
        let (checker, key, password) = (self.clone(), user_key.clone(), password.to_owned());
        let hash = user.and_then(|user| user.password_hash.clone());
        let verified = blocking::run(&account, Some(&self.hashing), move || {
            // Counted only now, so that calls which hang up before their turn cannot fill the table with names.
            checker.count_attempt_up_to(&key, max_for_user)?;
            verify_password(&password, hash.as_deref())
        });
        verified.await??;
        let passed = second_factor()?;
        // Refund only this attempt: knowing one password must not give more attempts at others.
        for limit_key in [address_key, user_key] {
            self.attempts
                .lock()
                .entry(limit_key)
                .and_modify(|(_, count)| *count = count.saturating_sub(1));
        }
        Ok(passed)
    }

    /// Returns the number of this attempt in its window.
    fn count_attempt(&self, limit_key: &RateLimitKey) -> Result<u32, ApiError> {
        let max = match limit_key {
            RateLimitKey::Address(_) => MAX_ATTEMPTS_PER_ADDRESS,
            RateLimitKey::User(_) => MAX_ATTEMPTS_PER_USER,
        };
        self.count_attempt_up_to(limit_key, max)
    }

    fn count_attempt_up_to(&self, limit_key: &RateLimitKey, max: u32) -> Result<u32, ApiError> {
        let mut tries = self.attempts.lock();
        let now = Instant::now();
        tries.retain(|_, (since, _)| now.duration_since(*since) < ATTEMPT_WINDOW);
        if tries.get(limit_key).is_some_and(|(_, count)| *count >= max) {
            return Err(BrowserLoginError::TooManyAttempts.into());
        }
        if tries.len() >= MAX_RATE_LIMIT_KEYS && !tries.contains_key(limit_key) {
            let addresses = tries.iter().filter(|(key, _)| matches!(key, RateLimitKey::Address(_)));
            let fewest = addresses.min_by_key(|(_, (since, count))| (*count, *since));
            if let Some(evicted) = fewest.map(|(key, _)| key.clone()) {
                tries.remove(&evicted);
            }
        }
        let (_, count) = tries.entry(limit_key.clone()).or_insert((now, 0));
        *count += 1;
        Ok(*count)
    }

    /// Counts a login by single sign-on, which makes this server call the provider.
    pub(super) fn count_login<T>(&self, request: &Request<T>) -> Result<(), ApiError> {
        self.count_attempt(&RateLimitKey::Address(client_address(request)))
            .map(drop)
    }
}

fn max_attempts_per_user(attempt_of_address: u32) -> u32 {
    if attempt_of_address <= FIRST_ATTEMPTS_PER_ADDRESS {
        MAX_FIRST_ATTEMPTS_PER_USER
    } else {
        MAX_ATTEMPTS_PER_USER
    }
}

fn hash_password(password: &str) -> Result<String, ApiError> {
    Argon2::default()
        .hash_password(password.as_bytes())
        .map(|hash| hash.to_string())
        .map_err(|error| ApiError::Internal(error.to_string()))
}

fn verify_password(password: &str, hash: Option<&str>) -> Result<(), ApiError> {
    let Some(hash) = hash else {
        // Hash anyway, so that the response takes equally long.
        return hash_password(password).and(Err(BrowserLoginError::WrongPassword.into()));
    };
    let verified = Argon2::default().verify_password(password.as_bytes(), hash);
    verified.map_err(|_| BrowserLoginError::WrongPassword.into())
}

fn client_address<T>(request: &Request<T>) -> IpAddr {
    client_network(
        request
            .remote_addr()
            .map_or(Ipv4Addr::UNSPECIFIED.into(), |from| from.ip()),
    )
}

fn account_of<T>(request: &Request<T>) -> Account {
    let account = request.extensions().get::<Account>();
    account.cloned().unwrap_or_else(Account::of_the_cluster)
}

fn new_token_id() -> Result<TokenId, ApiError> {
    Ok(TokenId::new(&Uuid::new_v4().simple().to_string()[..16])?)
}

fn find_user(view: &ClusterView, name: &str) -> Option<(UserName, User)> {
    let name = UserName::new(name).ok()?;
    let user = view.users.get(&name)?.value.clone();
    Some((name, user))
}

pub(super) fn login_owner(name: UserName, user: &User) -> LoginOwner {
    let created_at_ms = user.created_at_ms;
    LoginOwner::User { name, created_at_ms }
}

pub(super) fn caller_identity<T>(request: &Request<T>) -> Result<&Identity, ApiError> {
    request.extensions().get().ok_or(ApiError::NotLoggedIn)
}

/// The user with this name, if that is the caller, or the caller is an admin.
pub(super) async fn find_managed_user<T>(
    member: &Member,
    request: &Request<T>,
    name: &str,
) -> Result<(UserName, User), ApiError> {
    let caller = caller_identity(request)?;
    if caller.name != name && caller.role < Role::Admin {
        return Err(Rejection::needs_admin("see or change how another user logs in".to_owned()).into());
    }
    member.backend.catch_up().await?;
    let found = member.backend.read_view(|view| find_user(view, name));
    found.ok_or_else(|| ApiError::UserNotFound(name.to_owned()))
}

/// The user whose password, second factor or tokens the caller may change. In a browser, users first prove who they are.
pub(super) async fn authorize_credential_change<T>(
    member: &Member,
    passwords: &PasswordChecker,
    request: &Request<T>,
    name: &str,
    current_password: &str,
) -> Result<(UserName, User), ApiError> {
    let (caller, browser) = (caller_identity(request)?, request.extensions().get::<BrowserLogin>());
    if caller.name == name && caller.token.is_some() {
        return Err(tokens::refusal_for_token().into());
    }
    let (name, user) = find_managed_user(member, request, name).await?;
    if browser.is_some() && caller.name == name.as_str() && user.password_hash.is_some() {
        let verified = passwords.verify(request, name.as_str(), Some(&user), current_password, || Ok(()));
        match verified.await {
            Err(ApiError::Browser(BrowserLoginError::WrongPassword)) => {
                return Err(ApiError::invalid_field("current_password", "is incorrect"));
            }
            checked => checked?,
        }
    }
    Ok((name, user))
}

/// Changes the credentials of a user, and ends the user's logins in other browsers.
async fn change_credentials<T>(
    member: &Member,
    request: &Request<T>,
    (name, user): (UserName, User),
    change: impl Fn(&mut User) + Sync,
) -> Result<(), ApiError> {
    let (owner, browser) = (
        login_owner(name.clone(), &user),
        request.extensions().get::<BrowserLogin>(),
    );
    let ends = |login: &Login| login.owner == owner && browser.is_none_or(|own| own.login.browser != login.browser);
    let changed = member.backend.change(|view| {
        let stored = view.users.get(&name);
        let stored = stored.filter(|stored| stored.value.created_at_ms == user.created_at_ms);
        let stored = stored.ok_or_else(|| ApiError::UserNotFound(name.to_string()))?;
        let mut user = stored.value.clone();
        change(&mut user);
        let write = Transaction::new().expect(Key::User(name.clone()), stored.revision);
        let write = write.put(Entry::User(name.clone(), user));
        Ok(Some(logins::revoke(view, ends, write)))
    });
    changed.await
}

pub async fn set_password(
    member: &Member,
    passwords: &PasswordChecker,
    request: &Request<SetPasswordRequest>,
) -> Result<(), ApiError> {
    let SetPasswordRequest {
        name,
        password,
        current_password,
    } = request.get_ref();
    if !password.is_empty() && !PASSWORD_LENGTH.contains(&password.chars().count()) {
        return Err(ApiError::invalid_field("password", "must have 8 to 256 characters"));
    }
    let user = authorize_credential_change(member, passwords, request, name, current_password).await?;
    if user.1.oidc.is_some() {
        return Err(ApiError::invalid_field(
            "password",
            "cannot be set for a user who logs in by single sign-on",
        ));
    }
    if caller_identity(request)?.role < Role::Admin {
        // Rate-limited, because hashing delays other callers.
        passwords.count_attempt(&RateLimitKey::Address(client_address(request)))?;
    }
    let hash = match password.as_str() {
        "" => None,
        password => Some(passwords.hash(&account_of(request), password).await?),
    };
    change_credentials(member, request, user, |user| {
        user.password_hash.clone_from(&hash);
        user.totp.iter_mut().for_each(Totp::unlock);
    })
    .await
}

pub async fn set_totp(
    member: &Member,
    passwords: &PasswordChecker,
    request: &Request<SetTotpRequest>,
) -> Result<(), ApiError> {
    let SetTotpRequest {
        name,
        secret,
        totp_code,
        current_password,
    } = request.get_ref();
    let user = authorize_credential_change(member, passwords, request, name, current_password).await?;
    if secret.len() > MAX_TOTP_SECRET_BYTES {
        return Err(ApiError::invalid_field("secret", "is too long"));
    }
    let wrong = || {
        ApiError::invalid_field(
            "totp_code",
            "is incorrect: enter the current code, and check the clock of your device",
        )
    };
    let next = match secret.as_str() {
        "" => None,
        secret => {
            let step = totp::matching_step(secret, totp_code, wall_ms()).ok_or_else(wrong)?;
            Some(Totp::new(secret.to_owned(), step))
        }
    };
    change_credentials(member, request, user, |user| user.totp.clone_from(&next)).await
}

/// The user's second factor after this code was used.
fn use_totp_code(user: Option<&User>, code: &str, now_ms: u64) -> Result<Option<Totp>, BrowserLoginError> {
    let Some(known) = user.and_then(|user| user.totp.clone()) else {
        return Ok(None);
    };
    if now_ms < known.locked_until_ms {
        let minutes = (known.locked_until_ms - now_ms).div_ceil(60_000);
        return Err(BrowserLoginError::TooManyCodes { minutes });
    }
    if code.is_empty() {
        return Err(BrowserLoginError::TotpRequired);
    }
    let step = totp::matching_step(&known.secret, code, now_ms).filter(|step| *step > known.last_step);
    let last_step = step.ok_or(BrowserLoginError::WrongTotpCode)?;
    Ok(Some(Totp::new(known.secret, last_step)))
}

pub async fn create_link<T>(member: &Member, request: &Request<T>) -> Result<LoginLink, ApiError> {
    let (caller, browser) = (caller_identity(request)?, request.extensions().get::<BrowserLogin>());
    if caller.token.is_some() {
        return Err(tokens::refusal_for_token().into());
    }
    let (id, secret, authority) = (new_token_id()?, Secret::generate(), member.ca_fingerprint());
    let created = member.backend.change_returning(|view| {
        // Whoever has the old key could get a login that outlives it.
        super::authority::check_no_key_rotation(view)?;
        let mut write = Transaction::new().expect_unchanged(Key::CONFIG, view.config.get(&SingletonId));
        let link = match browser {
            Some(BrowserLogin { id, login }) => {
                // The login is rewritten, so that a concurrent revocation notices the new link and revokes it too.
                let stored = view.logins.get(id).ok_or(BrowserLoginError::Ended)?;
                write = write
                    .expect(Key::Login(id.clone()), stored.revision)
                    .put(Entry::Login(id.clone(), login.clone()));
                Login {
                    kind: LoginKind::Spare,
                    secret_sha256: secret.hash(),
                    ..login.clone()
                }
            }
            None => Login {
                // The names of root and of hosts have a space, and those of users none.
                owner: match UserName::new(caller.name.as_str()) {
                    Ok(_) => find_user(view, &caller.name)
                        .map(|(name, user)| login_owner(name, &user))
                        .ok_or(ApiError::LoginRefused)?,
                    Err(_) => LoginOwner::Root(caller.name.clone()),
                },
                kind: LoginKind::Link,
                secret_sha256: secret.hash(),
                expires_at_ms: wall_ms() + LINK_TTL_MS,
                browser: id.clone(),
                authority: authority.clone(),
            },
        };
        Ok((Some(logins::add_login(view, &id, &link, write)), link.expires_at_ms))
    });
    let expires_at_ms = created.await?;
    let code = format!("{id}.{}", secret.reveal());
    let servers = member.web_addresses().into_iter();
    Ok(LoginLink {
        urls: servers
            .map(|server| format!("https://{server}/#login={code}"))
            .collect(),
        code,
        expires_at_ms,
    })
}

pub async fn log_in(
    member: &Member,
    passwords: &PasswordChecker,
    request: &Request<LogInRequest>,
) -> Result<Response<LogInResponse>, ApiError> {
    let LogInRequest {
        name,
        password,
        code,
        totp_code,
        oidc,
    } = request.get_ref();
    let (id, for_page, for_cookie) = (new_token_id()?, Secret::generate(), Secret::generate());
    let secret_sha256 = Secret::from([for_page.reveal(), for_cookie.reveal()].concat()).hash();
    if let Some(response) = oidc {
        passwords.count_login(request)?;
        super::oidc::log_in(member, &account_of(request), response, &id, secret_sha256).await?;
    } else if code.is_empty() {
        member.backend.catch_up().await?;
        let found = member.backend.read_view(|view| find_user(view, name));
        let found = found.filter(|(_, user)| !user.is_expired(wall_ms()));
        let user = found.as_ref().map(|(_, user)| user);
        let second_factor = || use_totp_code(user, totp_code, wall_ms());
        let verified = passwords.verify(request, name, user, password, second_factor).await;
        if let (Err(ApiError::Browser(BrowserLoginError::WrongTotpCode)), Some((name, _))) = (&verified, &found) {
            // The answer waits for this, so that no guess goes uncounted.
            let counted = member
                .backend
                .change(|view| Ok(count_wrong_code(view, name, wall_ms())));
            counted.await?;
        }
        let totp = verified?;
        let (name, user) = found.ok_or(BrowserLoginError::WrongPassword)?;
        let is_ticket = request.extensions().get::<ProxmoxCall>().is_some();
        let (kind, expires_at_ms) = logins::kind_and_expiry(is_ticket, wall_ms());
        let login = Login {
            owner: login_owner(name.clone(), &user),
            kind,
            secret_sha256,
            expires_at_ms,
            browser: id.clone(),
            authority: member.ca_fingerprint(),
        };
        let added = member.backend.change(|view| {
            // The password may have been replaced meanwhile, or the code been used.
            let stored = view.users.get(&name).filter(|stored| stored.value == user);
            let revision = stored.ok_or(BrowserLoginError::WrongPassword)?.revision;
            let mut write = Transaction::new().expect(Key::User(name.clone()), revision);
            if totp.is_some() {
                let totp = totp.clone();
                write = write.put(Entry::User(name.clone(), User { totp, ..user.clone() }));
            }
            Ok(Some(logins::add_login(view, &id, &login, write)))
        });
        added.await?;
    } else {
        let authority = member.ca_fingerprint();
        let exchanged = member.backend.change(|view| {
            let link =
                find_link(view, code).filter(|link| logins::principal(view, link, &authority, wall_ms()).is_some());
            let write = link.and_then(|link| logins::redeem_link(view, link, &id, secret_sha256, wall_ms()));
            write.map(Some).ok_or(BrowserLoginError::LinkRefused.into())
        });
        exchanged.await?;
    }
    let key = format!("{id}.{}", for_page.reveal());
    with_cookie(request, LogInResponse { key }, &id, for_cookie.reveal())
}

fn find_link<'a>(view: &'a ClusterView, code: &str) -> Option<&'a Login> {
    let (id, secret) = code.split_once('.')?;
    let link = &view.logins.get(&TokenId::new(id).ok()?)?.value;
    Secret::from(secret.to_owned())
        .matches_hash(&link.secret_sha256)
        .then_some(link)
}

pub async fn log_out<T>(member: &Member, request: &Request<T>) -> Result<Response<LogOutResponse>, ApiError> {
    let Some(BrowserLogin { id, login }) = request.extensions().get() else {
        return Ok(Response::new(LogOutResponse {}));
    };
    let is_same_browser = |stored: &Login| stored.browser == login.browser;
    let ended = member.backend.change(|view| {
        let is_left = view.logins.values().any(|stored| is_same_browser(&stored.value));
        Ok(is_left.then(|| logins::revoke(view, is_same_browser, Transaction::new())))
    });
    ended.await?;
    with_cookie(request, LogOutResponse {}, id, "")
}

/// Sets the cookie of a login; without a value, removes it.
fn with_cookie<T, R>(request: &Request<T>, message: R, id: &TokenId, value: &str) -> Result<Response<R>, ApiError> {
    let age_s = if value.is_empty() { 0 } else { BROWSER_TTL_MS / 1000 };
    // Without encryption, the browser runs on this host.
    let is_encrypted = request
        .extensions()
        .get::<PeerInfo>()
        .is_none_or(|remote| remote.is_encrypted);
    let secure = if is_encrypted { "; Secure" } else { "" };
    let cookie = format!(
        "{}={value}; Max-Age={age_s}; Path=/; HttpOnly; SameSite=Strict{secure}",
        BrowserLogin::cookie_name(id)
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
        let passwords = PasswordChecker::default();
        let [one, other] = &[1, 2].map(|last| RateLimitKey::Address(IpAddr::from([10, 0, 0, last])));
        assert!((0..MAX_ATTEMPTS_PER_ADDRESS).all(|_| passwords.count_attempt(one).is_ok()));
        assert!(passwords.count_attempt(one).is_err() && passwords.count_attempt(other).is_ok());
        tokio::time::advance(ATTEMPT_WINDOW).await;
        assert!(passwords.count_attempt(one).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_table_locks_nobody_out_and_forgets_no_guessing() {
        let passwords = PasswordChecker::default();
        let alice = RateLimitKey::User(UserName::new("alice").ok());
        assert!((0..MAX_ATTEMPTS_PER_USER).all(|_| passwords.count_attempt(&alice).is_ok()));
        let address = |number: u32| RateLimitKey::Address(Ipv4Addr::from(number).into());
        let flood = (1..).take(MAX_RATE_LIMIT_KEYS - 1);
        let flood = flood.map(|number| (address(number), (Instant::now(), MAX_ATTEMPTS_PER_ADDRESS)));
        passwords.attempts.lock().extend(flood);
        for newcomer in [address(0), RateLimitKey::User(UserName::new("bob").ok())] {
            assert_eq!(passwords.count_attempt(&newcomer), Ok(1));
        }
        assert!(passwords.count_attempt(&alice).is_err());
        // This counter is the lowest of all.
        let bob = RateLimitKey::User(UserName::new("bob").ok());
        assert_eq!(passwords.count_attempt(&address(u32::MAX)), Ok(1));
        assert!(passwords.attempts.lock().contains_key(&bob));
        assert_eq!(passwords.attempts.lock().len(), MAX_RATE_LIMIT_KEYS);
    }

    #[tokio::test]
    async fn a_call_that_hangs_up_before_its_hash_adds_no_name_to_the_table() {
        let (passwords, request) = (PasswordChecker::default(), Request::new(()));
        let _busy = passwords.hashing.lock().await;
        let call = passwords.verify(&request, "alice", None, "guess", || Ok(()));
        assert_eq!(futures::FutureExt::now_or_never(call), None);
        let alice = RateLimitKey::User(UserName::new("alice").ok());
        assert!(!passwords.attempts.lock().contains_key(&alice));
    }

    #[tokio::test]
    async fn many_addresses_share_the_tries_for_one_user_and_leave_a_few_to_each_other_one() {
        let passwords = PasswordChecker::default();
        let alice = RateLimitKey::User(UserName::new("alice").ok());
        assert!((0..MAX_ATTEMPTS_PER_USER).all(|_| passwords.count_attempt(&alice).is_ok()));
        let guess = async |passwords: &PasswordChecker| {
            let request = Request::new(());
            passwords.verify(&request, "alice", None, "guess", || Ok(())).await
        };
        for _ in 0..FIRST_ATTEMPTS_PER_ADDRESS {
            assert_eq!(guess(&passwords).await, Err(BrowserLoginError::WrongPassword.into()));
        }
        assert_eq!(guess(&passwords).await, Err(BrowserLoginError::TooManyAttempts.into()));

        let besieged = PasswordChecker::default();
        let attempts = (Instant::now(), MAX_FIRST_ATTEMPTS_PER_USER);
        besieged.attempts.lock().insert(alice, attempts);
        assert_eq!(guess(&besieged).await, Err(BrowserLoginError::TooManyAttempts.into()));
    }
}
