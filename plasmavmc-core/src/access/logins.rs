//! Validation, creation and revocation of browser logins.
//!
//! ```text
//!   password ----------+
//!   link, 15 minutes --+--> login, 30 days --> spare link --> login on another server, until the same time
//!   password, at the Proxmox API --> ticket, 2 hours --> the next ticket, for 30 days in all
//! ```
//! Must never: let a login outlive its user or the key of the cluster, or prolong itself beyond its 30 days.

use plasmavmc_types::TokenId;

use crate::stored::{Entry, Key, Login, LoginKind, LoginOwner, User};
use crate::transaction::Transaction;
use crate::view::ClusterView;

pub const LINK_TTL_MS: u64 = 15 * 60 * 1000;
pub const BROWSER_TTL_MS: u64 = 30 * 24 * 3600 * 1000;
/// As in Proxmox, whose clients renew their tickets in time.
const TICKET_TTL_MS: u64 = 2 * 3600 * 1000;
/// The maximum number of logins and links per owner.
const MAX_LOGINS: usize = 64;

/// The identity that a valid login authenticates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoginPrincipal<'a> {
    Root,
    User(&'a User),
}

/// `None`: it is no longer valid. `authority` is the fingerprint of the cluster's key.
pub fn principal<'a>(view: &'a ClusterView, login: &Login, authority: &str, now_ms: u64) -> Option<LoginPrincipal<'a>> {
    if login.expires_at_ms <= now_ms || login.authority != authority {
        return None;
    }
    let LoginOwner::User { name, created_at_ms } = &login.owner else {
        return Some(LoginPrincipal::Root);
    };
    let user = &view.users.get(name)?.value;
    (user.created_at_ms == *created_at_ms && !user.is_expired(now_ms)).then_some(LoginPrincipal::User(user))
}

/// The kind and the end of the login that a password gives.
pub fn kind_and_expiry(is_ticket: bool, now_ms: u64) -> (LoginKind, u64) {
    let renewable_until_ms = now_ms + BROWSER_TTL_MS;
    if is_ticket {
        (LoginKind::Ticket { renewable_until_ms }, now_ms + TICKET_TTL_MS)
    } else {
        (LoginKind::Browser, now_ms + BROWSER_TTL_MS)
    }
}

/// Stores a login. If its owner has too many, evicts the one that expires first, but never that of the same browser.
pub fn add_login(view: &ClusterView, id: &TokenId, login: &Login, write: Transaction) -> Transaction {
    let owned = || {
        view.logins
            .values()
            .filter(|existing| existing.value.owner == login.owner)
    };
    let first = owned()
        .filter(|existing| existing.value.kind != LoginKind::Browser || existing.value.browser != login.browser)
        .min_by_key(|existing| existing.value.expires_at_ms);
    let surplus = first
        .filter(|_| owned().count() >= MAX_LOGINS)
        .map(|first| &first.value);
    revoke(view, |existing| Some(existing) == surplus, write).create(Entry::Login(id.clone(), login.clone()))
}

/// Exchanges a link for the login of a browser, or a ticket for the next one, which has this id and secret.
pub fn redeem_link(
    view: &ClusterView,
    link: &Login,
    id: &TokenId,
    secret_sha256: [u8; 32],
    now_ms: u64,
) -> Option<Transaction> {
    let (kind, expires_at_ms) = match link.kind {
        LoginKind::Browser => return None,
        LoginKind::Link => (LoginKind::Browser, now_ms + BROWSER_TTL_MS),
        LoginKind::Spare => (LoginKind::Browser, link.expires_at_ms),
        LoginKind::Ticket { renewable_until_ms } => (link.kind, renewable_until_ms.min(now_ms + TICKET_TTL_MS)),
    };
    let login = Login {
        kind,
        secret_sha256,
        expires_at_ms,
        ..link.clone()
    };
    Some(revoke(view, |existing| existing == link, Transaction::new()).create(Entry::Login(id.clone(), login)))
}

/// Deletes these logins and links.
pub fn revoke(view: &ClusterView, predicate: impl Fn(&Login) -> bool, write: Transaction) -> Transaction {
    let matching = view.logins.iter().filter(|(_, existing)| predicate(&existing.value));
    matching.fold(write, |write, (id, existing)| {
        write.delete_if_unchanged(Key::Login(id.clone()), Some(existing))
    })
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{Role, UserName};

    use super::*;
    use crate::view::Stored;

    #[test]
    fn a_login_ends_with_its_time_its_user_and_the_key() {
        let name = UserName::new("alice").unwrap();
        let login = Login {
            owner: LoginOwner::User {
                name: name.clone(),
                created_at_ms: 5,
            },
            kind: LoginKind::Browser,
            secret_sha256: [1; 32],
            expires_at_ms: 100,
            browser: TokenId::new("b").unwrap(),
            authority: "key".to_owned(),
        };
        let is_valid = |user: Option<(u64, u64)>, authority: &str, now_ms: u64| {
            let mut view = ClusterView::default();
            view.users.extend(user.map(|(created_at_ms, expires_at_ms)| {
                let user = User {
                    expires_at_ms,
                    ..User::new(Role::Viewer, [2; 32], created_at_ms)
                };
                (name.clone(), Stored::new(user, 1))
            }));
            principal(&view, &login, authority, now_ms).is_some()
        };
        assert!(is_valid(Some((5, 0)), "key", 99));
        assert!(!is_valid(Some((5, 0)), "key", 100));
        assert!(!is_valid(Some((5, 0)), "new key", 99));
        assert!(!is_valid(Some((5, 50)), "key", 99), "the user has expired");
        assert!(!is_valid(Some((6, 0)), "key", 99), "another user has the name now");
        assert!(!is_valid(None, "key", 99));
    }

    #[test]
    fn a_ticket_lasts_two_hours_and_is_renewed_for_thirty_days() {
        let (kind, expires_at_ms) = kind_and_expiry(true, 0);
        assert_eq!(expires_at_ms, 7_200_000);
        let id = TokenId::new("b").unwrap();
        let ticket = Login {
            owner: LoginOwner::Root("root on h1".to_owned()),
            kind,
            secret_sha256: [1; 32],
            expires_at_ms,
            browser: id.clone(),
            authority: "key".to_owned(),
        };
        for (now_ms, expected_ms) in [(1000, 7_201_000), (BROWSER_TTL_MS - 1, BROWSER_TTL_MS)] {
            let mut view = ClusterView::default();
            let write = redeem_link(&view, &ticket, &id, [2; 32], now_ms).unwrap();
            assert!(write.apply_to(&mut view, 1));
            let next = &view.logins[&id].value;
            assert_eq!((next.kind, next.expires_at_ms), (kind, expected_ms));
        }
    }
}
