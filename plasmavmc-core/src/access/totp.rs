//! Limits how often the codes of two-factor authentication can be guessed. All servers share the count.
//!
//! Must never: count an attempt without the right password, because then anybody could lock a user out.

use plasmavmc_types::UserName;

use crate::problem::{BySubject, Problem};
use crate::stored::{Entry, Totp};
use crate::transaction::Transaction;
use crate::view::ClusterView;

/// This many wrong codes in a row lock the logins with a password, and raise an alert.
const MAX_WRONG_CODES: u32 = 5;
/// Longer than a code is valid. Each further wrong code doubles it.
const FIRST_LOCK_MS: u64 = 2 * 60_000;
const MAX_LOCK_MS: u64 = 24 * 3_600_000;

impl Totp {
    /// After a right code of this time step.
    pub fn new(secret: String, last_step: u64) -> Self {
        Self {
            secret,
            last_step,
            wrong_codes: 0,
            locked_until_ms: 0,
        }
    }

    /// Forgets the wrong codes.
    pub fn unlock(&mut self) {
        self.wrong_codes = 0;
        self.locked_until_ms = 0;
    }
}

/// Counts a wrong code. `None`: the user has no second factor any more.
pub fn count_wrong_code(view: &ClusterView, name: &UserName, now_ms: u64) -> Option<Transaction> {
    let stored = view.users.get(name)?;
    let mut user = stored.value.clone();
    let totp = user.totp.as_mut()?;
    totp.wrong_codes = totp.wrong_codes.saturating_add(1);
    if let Some(doublings) = totp.wrong_codes.checked_sub(MAX_WRONG_CODES) {
        let lock_ms = FIRST_LOCK_MS.saturating_mul(2_u64.saturating_pow(doublings));
        totp.locked_until_ms = now_ms + lock_ms.min(MAX_LOCK_MS);
    }
    Some(Transaction::new().put_if_revision(stored.revision, Entry::User(name.clone(), user)))
}

/// The users whose codes somebody seems to guess.
pub fn problems(view: &ClusterView) -> BySubject<Problem> {
    let is_guessed = |totp: &Totp| totp.wrong_codes >= MAX_WRONG_CODES;
    let users = view.users.iter();
    let guessed = users.filter(|(_, user)| user.value.totp.as_ref().is_some_and(is_guessed));
    let problems = guessed.map(|(name, _)| {
        let text = format!(
            "somebody who knows the password of user {name} has entered {MAX_WRONG_CODES} or more wrong codes for \
             two-factor authentication: set a new password"
        );
        (format!("codes {name}"), Problem::with_delay(0, text))
    });
    problems.collect()
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::Role;

    use super::*;
    use crate::health::{self, Probes};
    use crate::stored::User;
    use crate::view::HeartbeatAges;

    #[test]
    fn guessing_raises_an_alert_and_gets_one_code_a_day_in_the_end() {
        let name = UserName::new("alice").unwrap();
        let user = User {
            totp: Some(Totp::new("secret".to_owned(), 0)),
            ..User::new(Role::Admin, [1; 32], 1)
        };
        let mut view = ClusterView::default();
        view.put(Entry::User(name.clone(), user), 1);
        let mut locked_minutes = Vec::new();
        for guess in 1..=100 {
            let write = count_wrong_code(&view, &name, 0).unwrap();
            assert!(write.apply_to(&mut view, 1 + guess));
            let found = health::problems(&view, &HeartbeatAges::default(), 3, &Probes::default(), 0);
            assert_eq!(found.contains_key("codes alice"), guess >= 5);
            locked_minutes.push(view.users[&name].value.totp.as_ref().unwrap().locked_until_ms / 60_000);
        }
        assert_eq!(locked_minutes[..7], [0, 0, 0, 0, 2, 4, 8]);
        assert_eq!(locked_minutes[14..], [24 * 60; 86]);
    }
}
