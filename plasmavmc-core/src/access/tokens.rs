//! The secrets with which programs call: that of a user's invitation, and the user's API tokens.
//!
//! Must never: let a token do more than its user may, or outlive its user.

use plasmavmc_types::{Reason, Role, ShortName};

use crate::stored::{ApiToken, User};
use crate::vms::lifecycle::{Rejection, rejection};

/// Bounds the record of a user.
const MAX_TOKENS: usize = 32;

/// What a secret allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// `None`: it is the secret of the invitation.
    pub token: Option<ShortName>,
    pub role: Role,
    pub expires_at_ms: Option<u64>,
}

/// The grant of the secret whose hash `matches` accepts.
pub fn grant(user: &User, matches: impl Fn(&[u8; 32]) -> bool) -> Option<Grant> {
    let token = user.tokens.iter().find(|(_, token)| matches(&token.secret_sha256));
    if token.is_none() && !matches(&user.secret_sha256) {
        return None;
    }
    let ends = [user.expires_at_ms, token.map_or(0, |(_, token)| token.expires_at_ms)];
    Some(Grant {
        token: token.map(|(name, _)| name.clone()),
        role: token.map_or(user.role, |(_, token)| token.role.min(user.role)),
        expires_at_ms: ends.into_iter().filter(|end| *end != 0).min(),
    })
}

/// The user with one more token.
pub fn add(user: &User, name: &ShortName, token: ApiToken) -> Result<User, Rejection> {
    if token.role > user.role {
        let message = format!(
            "the user has the role {}, so a token cannot have the role {}",
            user.role, token.role
        );
        return Err(rejection(Reason::NotAllowed, message));
    }
    if user.tokens.contains_key(name) {
        let message = format!("token {name} already exists: revoke it, or choose another name");
        return Err(rejection(Reason::NameTaken, message));
    }
    if user.tokens.len() >= MAX_TOKENS {
        let message = format!("a user can have {MAX_TOKENS} tokens: revoke one first");
        return Err(rejection(Reason::TooManyTokens, message));
    }
    let mut user = user.clone();
    user.tokens.insert(name.clone(), token);
    Ok(user)
}

/// The user without this token.
pub fn remove(user: &User, name: &str) -> Result<User, Rejection> {
    let mut rest = user.clone();
    rest.tokens.retain(|known, _| known.as_str() != name);
    match rest == *user {
        true => Err(rejection(Reason::ApiTokenNotFound, format!("token {name} not found"))),
        false => Ok(rest),
    }
}

/// With a password, a browser login or another token, the holder of a token would get its user's role, and keep it.
pub fn refusal_for_token() -> Rejection {
    let message = "a token cannot change how its own user logs in: use the web page, or ask an admin";
    rejection(Reason::NotAllowed, message.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_has_at_most_the_role_and_the_time_of_its_user() {
        let token = |role| ApiToken {
            role,
            secret_sha256: [2; 32],
            created_at_ms: 1,
            expires_at_ms: 50,
        };
        let (plain, name) = (User::new(Role::Operator, [1; 32], 1), ShortName::new("ci").unwrap());
        assert!(add(&plain, &name, token(Role::Admin)).is_err());
        let user = add(&plain, &name, token(Role::Operator)).unwrap();
        let allows = |user: &User, byte| grant(user, |hash| *hash == [byte; 32]).map(|it| (it.role, it.expires_at_ms));
        assert_eq!(allows(&user, 1), Some((Role::Operator, None)));
        assert_eq!(allows(&user, 2), Some((Role::Operator, Some(50))));
        assert_eq!(allows(&user, 3), None);
        assert_eq!(allows(&remove(&user, "ci").unwrap(), 2), None);
        let demoted = User {
            role: Role::Viewer,
            expires_at_ms: 40,
            ..user
        };
        assert_eq!(allows(&demoted, 2), Some((Role::Viewer, Some(40))));
    }
}
