//! Rotation of the cluster's key: when a host presents certificates of the new CA, and when the old CA is dropped.
//!
//! ```text
//!   Offered   hosts get the new authority, and accept both
//!   Shown     hosts show certificates of the new one, and accept both
//!   Done      hosts accept only the new one
//! ```
//! Must never: drop the old authority while a host may still need it, since that host would be locked out.

use std::collections::BTreeMap;

use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::values::{KeyRotation, KeyRotationStep, User};
use crate::view::ClusterView;

/// No secret has this hash.
const NO_SECRET: [u8; 32] = [0; 32];
/// The store limits the size of a transaction, and a user with many tokens takes some kilobytes.
const MAX_REVOKED_PER_TXN: usize = 16;

/// What a host does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RekeyAction {
    /// Present certificates of the new CA, which so far it only trusts.
    ActivateNext,
    /// Trust only the CA whose certificates it presents.
    DropOthers,
}

/// The authorities of one host, by their fingerprints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostAuthorities {
    pub active: String,
    pub next: Option<String>,
    pub has_old: bool,
}

/// What a host with these authorities does, once it has read the latest step.
pub fn next_action(change: Option<&KeyRotation>, authorities: &HostAuthorities) -> Option<RekeyAction> {
    let KeyRotation { authority, step } = change?;
    if *step == KeyRotationStep::Offered {
        return None;
    }
    if authorities.next.as_ref() == Some(authority) {
        return Some(RekeyAction::ActivateNext);
    }
    let has_others = authorities.next.is_some() || authorities.has_old;
    (*step == KeyRotationStep::Done && authorities.active == *authority && has_others)
        .then_some(RekeyAction::DropOthers)
}

/// The hosts that do not present certificates of this CA, or have not reported it. The old CA may be dropped once there
/// are none.
pub fn lagging_hosts<'a>(authority: &str, hosts: &'a [(String, Option<String>)]) -> Vec<&'a str> {
    let behind = hosts.iter().filter(|(_, active)| active.as_deref() != Some(authority));
    behind.map(|(host, _)| host.as_str()).collect()
}

/// The next part of the secrets that end after a theft: all that users and joining hosts can log in with. The thief has
/// read some, and may have set any. `None`: none is left.
pub fn revoke_secrets(view: &ClusterView) -> Option<Transaction> {
    let users = view.users.iter().filter_map(|(name, stored)| {
        let user = User {
            secret_sha256: NO_SECRET,
            password_hash: None,
            totp: None,
            tokens: BTreeMap::new(),
            ..stored.value.clone()
        };
        let has_secrets = user != stored.value;
        has_secrets.then(|| Transaction::new().put_if_revision(stored.revision, Entry::User(name.clone(), user)))
    });
    let logins = view.logins.iter();
    let logins = logins.map(|(id, login)| Transaction::new().delete_if_unchanged(Key::Login(id.clone()), Some(login)));
    let joins = view.tokens.iter();
    let joins = joins.map(|(id, token)| Transaction::new().delete_if_unchanged(Key::Token(id.clone()), Some(token)));
    let all = users.chain(logins).chain(joins);
    all.take(MAX_REVOKED_PER_TXN).reduce(Transaction::merge)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(
        step: Option<KeyRotationStep>,
        active: &str,
        next: Option<&str>,
        has_old: bool,
        expected: Option<RekeyAction>,
    ) {
        let change = step.map(|step| KeyRotation {
            authority: "new".to_owned(),
            step,
        });
        let authorities = HostAuthorities {
            active: active.to_owned(),
            next: next.map(str::to_owned),
            has_old,
        };
        assert_eq!(
            next_action(change.as_ref(), &authorities),
            expected,
            "{change:?} {authorities:?}"
        );
    }

    #[test]
    fn a_host_shows_the_new_authority_when_all_have_it_and_drops_the_old_one_when_all_show_it() {
        check(None, "old", None, false, None);
        check(Some(KeyRotationStep::Offered), "old", Some("new"), false, None);
        check(
            Some(KeyRotationStep::Shown),
            "old",
            Some("new"),
            false,
            Some(RekeyAction::ActivateNext),
        );
        check(Some(KeyRotationStep::Shown), "new", None, true, None);
        check(
            Some(KeyRotationStep::Done),
            "new",
            None,
            true,
            Some(RekeyAction::DropOthers),
        );
        check(Some(KeyRotationStep::Done), "new", None, false, None);
    }

    #[test]
    fn a_host_never_drops_the_authority_that_it_shows_or_takes_one_that_is_not_decided() {
        check(Some(KeyRotationStep::Done), "old", None, true, None);
        check(Some(KeyRotationStep::Shown), "old", Some("third"), false, None);
        // Left by a replacement that was given up.
        check(
            Some(KeyRotationStep::Done),
            "new",
            Some("third"),
            false,
            Some(RekeyAction::DropOthers),
        );
        check(None, "new", Some("third"), true, None);
    }

    #[test]
    fn steps_are_stored_as_ever() {
        for (step, name) in [
            (KeyRotationStep::Offered, "offered"),
            (KeyRotationStep::Shown, "shown"),
            (KeyRotationStep::Done, "done"),
        ] {
            let authority = "new".to_owned();
            let stored = format!("{{\"authority\":\"new\",\"step\":\"{name}\"}}");
            let change = KeyRotation { authority, step };
            assert_eq!(serde_json::to_string(&change).unwrap(), stored);
            assert_eq!(serde_json::from_str::<KeyRotation>(&stored).unwrap(), change);
        }
    }

    #[test]
    fn one_host_that_is_silent_or_late_keeps_the_old_authority() {
        let host = |name: &str, active: Option<&str>| (name.to_owned(), active.map(str::to_owned));
        let mut hosts = vec![
            host("alpha", Some("new")),
            host("beta", Some("old")),
            host("gamma", None),
        ];
        assert_eq!(lagging_hosts("new", &hosts), ["beta", "gamma"]);
        hosts.truncate(1);
        assert!(lagging_hosts("new", &hosts).is_empty());
    }
}
