//! Join tokens. A token is `ID.SECRET`. The cluster stores the id, a hash of the secret, the expiry and the number of
//! uses left.
//!
//! Must never: store, log or show a secret after it was handed out.

use plasmavmc_api::access::authority;
use plasmavmc_api::{ApiError, Member, TokenError};
use plasmavmc_core::view::ClusterView;
use plasmavmc_identity::{Invitation, Secret};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Entry, JoinTokenRecord, Key, SingletonId, Transaction};
use plasmavmc_types::{TokenId, UserName};

const DEFAULT_TTL_S: u32 = 3600;
/// A lost token must not stay dangerous forever.
const MAX_TTL_S: u32 = 7 * 24 * 3600;
const MAX_USES: u32 = 100;

/// Makes a token. Returns the line that new hosts join with, which is shown once, and when it expires.
pub async fn create(member: &Member, valid_s: u32, uses: u32) -> Result<(Invitation, u64), ApiError> {
    let valid_s = if valid_s == 0 { DEFAULT_TTL_S } else { valid_s };
    let uses = if uses == 0 { 1 } else { uses };
    require_at_most("valid_s", valid_s, MAX_TTL_S)?;
    require_at_most("uses", uses, MAX_USES)?;
    let id = format!("{:012x}", rand::random::<u64>() >> 16);
    let secret = Secret::generate();
    let expires_at_ms = wall_ms() + u64::from(valid_s) * 1000;
    let token = JoinTokenRecord {
        secret_sha256: secret.hash(),
        expires_at_ms,
        uses_left: uses,
    };
    let key = TokenId::new(id.clone())?;
    let created = member.backend.change(|view| {
        authority::check_no_key_rotation(view)?;
        // A server that has not yet seen a key rotation must not create an invitation either.
        let write = Transaction::new().expect_unchanged(Key::CONFIG, view.config.get(&SingletonId));
        Ok(Some(write.create(Entry::Token(key.clone(), token))))
    });
    created.await?;
    Ok((member.invitation(id, secret)?, expires_at_ms))
}

fn require_at_most(field: &str, value: u32, max: u32) -> Result<(), ApiError> {
    if value <= max {
        return Ok(());
    }
    Err(ApiError::invalid_field(
        field,
        format!("must be at most {max}, not {value}"),
    ))
}

/// A token of this cluster that a caller presented with its secret.
#[derive(Debug)]
pub struct VerifiedToken {
    id: TokenId,
    token: JoinTokenRecord,
    revision: u64,
}

/// Looks a token up. This does not check whether it may still be used.
pub fn verify(view: &ClusterView, text: &str) -> Result<VerifiedToken, ApiError> {
    let (id, secret) = text.trim().split_once('.').ok_or(TokenError::Unknown)?;
    let user = UserName::new(id).ok();
    let id = TokenId::new(id).map_err(|_| TokenError::Unknown)?;
    let stored =
        view.tokens.get(&id).ok_or_else(
            || match user.is_some_and(|user| is_user_invitation(view, &user, secret)) {
                true => TokenError::UserInvitation,
                false => TokenError::Unknown,
            },
        )?;
    let token = stored.value;
    if !Secret::from(secret.to_owned()).matches_hash(&token.secret_sha256) {
        return Err(TokenError::Unknown.into());
    }
    if token.expires_at_ms <= wall_ms() {
        return Err(TokenError::Expired.into());
    }
    Ok(VerifiedToken {
        id,
        token,
        revision: stored.revision,
    })
}

/// Whether this is the invitation of a user, who has mixed up the two kinds.
fn is_user_invitation(view: &ClusterView, name: &UserName, secret: &str) -> bool {
    let user = view.users.get(name).map(|user| &user.value);
    user.is_some_and(|user| Secret::from(secret.to_owned()).matches_hash(&user.secret_sha256))
}

impl VerifiedToken {
    /// Takes one use off, in the same transaction as the change that the token allows.
    pub fn consume(&self, write: Transaction) -> Result<Transaction, ApiError> {
        let uses_left = self.token.uses_left.checked_sub(1).ok_or(TokenError::UsedUp)?;
        let token = JoinTokenRecord {
            uses_left,
            ..self.token
        };
        Ok(write
            .expect(Key::Token(self.id.clone()), self.revision)
            .put(Entry::Token(self.id.clone(), token)))
    }
}
