//! Replacing the key of the cluster: when a host shows certificates of the new authority, and when the old one is
//! dropped.
//!
//! ```text
//!   Offered   hosts get the new authority, and accept both
//!   Shown     hosts show certificates of the new one, and accept both
//!   Done      hosts accept only the new one
//! ```
//! Must never: drop the old authority while a host may still need it, since that host would be locked out.

use crate::values::{KeyChange, KeyStep};

/// What a host does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Act {
    /// Show certificates of the authority that it only accepts so far.
    ShowNext,
    /// Accept only the authority whose certificates it shows.
    DropOthers,
}

/// The authorities of one host, by their fingerprints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Held {
    pub shown: String,
    pub next: Option<String>,
    pub has_old: bool,
}

/// What a host with these authorities does, once it has read the latest step.
pub fn due(change: Option<&KeyChange>, held: &Held) -> Option<Act> {
    let KeyChange { authority, step } = change?;
    if *step == KeyStep::Offered {
        return None;
    }
    if held.next.as_ref() == Some(authority) {
        return Some(Act::ShowNext);
    }
    let has_others = held.next.is_some() || held.has_old;
    (*step == KeyStep::Done && held.shown == *authority && has_others).then_some(Act::DropOthers)
}

/// The hosts that do not show certificates of this authority, or do not say so. The old one may be dropped once there
/// are none.
pub fn behind<'a>(authority: &str, hosts: &'a [(String, Option<String>)]) -> Vec<&'a str> {
    let behind = hosts.iter().filter(|(_, shown)| shown.as_deref() != Some(authority));
    behind.map(|(host, _)| host.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(step: Option<KeyStep>, shown: &str, next: Option<&str>, has_old: bool, expected: Option<Act>) {
        let change = step.map(|step| KeyChange {
            authority: "new".to_owned(),
            step,
        });
        let held = Held {
            shown: shown.to_owned(),
            next: next.map(str::to_owned),
            has_old,
        };
        assert_eq!(due(change.as_ref(), &held), expected, "{change:?} {held:?}");
    }

    #[test]
    fn a_host_shows_the_new_authority_when_all_have_it_and_drops_the_old_one_when_all_show_it() {
        check(None, "old", None, false, None);
        check(Some(KeyStep::Offered), "old", Some("new"), false, None);
        check(Some(KeyStep::Shown), "old", Some("new"), false, Some(Act::ShowNext));
        check(Some(KeyStep::Shown), "new", None, true, None);
        check(Some(KeyStep::Done), "new", None, true, Some(Act::DropOthers));
        check(Some(KeyStep::Done), "new", None, false, None);
    }

    #[test]
    fn a_host_never_drops_the_authority_that_it_shows_or_takes_one_that_is_not_decided() {
        check(Some(KeyStep::Done), "old", None, true, None);
        check(Some(KeyStep::Shown), "old", Some("third"), false, None);
        // Left by a replacement that was given up.
        check(Some(KeyStep::Done), "new", Some("third"), false, Some(Act::DropOthers));
        check(None, "new", Some("third"), true, None);
    }

    #[test]
    fn steps_are_stored_as_ever() {
        for (step, name) in [
            (KeyStep::Offered, "offered"),
            (KeyStep::Shown, "shown"),
            (KeyStep::Done, "done"),
        ] {
            let authority = "new".to_owned();
            let stored = format!("{{\"authority\":\"new\",\"step\":\"{name}\"}}");
            let change = KeyChange { authority, step };
            assert_eq!(serde_json::to_string(&change).unwrap(), stored);
            assert_eq!(serde_json::from_str::<KeyChange>(&stored).unwrap(), change);
        }
    }

    #[test]
    fn one_host_that_is_silent_or_late_keeps_the_old_authority() {
        let host = |name: &str, shown: Option<&str>| (name.to_owned(), shown.map(str::to_owned));
        let mut hosts = vec![
            host("alpha", Some("new")),
            host("beta", Some("old")),
            host("gamma", None),
        ];
        assert_eq!(behind("new", &hosts), ["beta", "gamma"]);
        hosts.truncate(1);
        assert!(behind("new", &hosts).is_empty());
    }
}
