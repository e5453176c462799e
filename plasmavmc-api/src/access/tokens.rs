//! The API tokens of users.
//!
//! Must never: store, log or show a secret after it was handed out.

use plasmavmc_core::access::tokens;
use plasmavmc_core::stored::ApiToken;
use plasmavmc_core::vms::lifecycle::Rejection;
use plasmavmc_identity::Secret;
use plasmavmc_proto::api;
use plasmavmc_proto::convert::role::role_from_api;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Entry, Key, Transaction, User};
use plasmavmc_types::{ShortName, UserName};
use tonic::Request;

use super::logins::{PasswordChecker, authorize_credential_change, caller_identity, find_managed_user};
use crate::{ApiError, Member};

/// When something that is valid for so long ends; 0: never.
pub(super) fn expiry_ms(created_at_ms: u64, valid_s: u64) -> u64 {
    match valid_s {
        0 => 0,
        valid_s => created_at_ms.saturating_add(valid_s.saturating_mul(1000)),
    }
}

fn token_to_api((name, token): (&ShortName, &ApiToken)) -> api::ApiToken {
    api::ApiToken {
        name: name.to_string(),
        role: api::Role::from(token.role).into(),
        created_at_ms: token.created_at_ms,
        expires_at_ms: token.expires_at_ms,
    }
}

async fn change_user(
    member: &Member,
    (name, user): &(UserName, User),
    change: impl Fn(&User) -> Result<User, Rejection> + Sync,
) -> Result<(), ApiError> {
    let changed = member.backend.change(|view| {
        let stored = view.users.get(name);
        let stored = stored.filter(|stored| stored.value.created_at_ms == user.created_at_ms);
        let stored = stored.ok_or_else(|| ApiError::UserNotFound(name.to_string()))?;
        let write = Transaction::new().expect(Key::User(name.clone()), stored.revision);
        Ok(Some(write.put(Entry::User(name.clone(), change(&stored.value)?))))
    });
    changed.await
}

pub async fn create(
    member: &Member,
    passwords: &PasswordChecker,
    request: &Request<api::CreateApiTokenRequest>,
) -> Result<api::CreateApiTokenResponse, ApiError> {
    let wanted = request.get_ref();
    let name = ShortName::new(wanted.token.as_str());
    let name = name.map_err(|_| {
        ApiError::invalid_field("token", "must have 1 to 63 letters, digits or hyphens, such as ansible")
    })?;
    let owner = authorize_credential_change(member, passwords, request, &wanted.name, &wanted.current_password).await?;
    let (secret, created_at_ms) = (Secret::generate(), wall_ms());
    let token = ApiToken {
        role: if wanted.role == 0 {
            owner.1.role
        } else {
            role_from_api(wanted.role)?
        },
        secret_sha256: secret.hash(),
        created_at_ms,
        expires_at_ms: expiry_ms(created_at_ms, wanted.valid_s),
    };
    // The invitation and the certificate would be void in a moment.
    member.backend.read_view(super::authority::check_no_key_rotation)?;
    let response = api::CreateApiTokenResponse {
        token: Some(token_to_api((&name, &token))),
        secret: format!("{}.{}", owner.0, secret.reveal()),
        invitation: member.invitation(owner.0.to_string(), secret)?.to_string(),
        ca_certificate: member.keys.active_ca().certificate_pem().to_owned(),
    };
    change_user(member, &owner, |user| tokens::add(user, &name, token.clone())).await?;
    Ok(response)
}

pub async fn list(
    member: &Member,
    request: &Request<api::ListApiTokensRequest>,
) -> Result<Vec<api::ApiToken>, ApiError> {
    let (_, user) = find_managed_user(member, request, &request.get_ref().name).await?;
    Ok(user.tokens.iter().map(token_to_api).collect())
}

pub async fn delete(member: &Member, request: &Request<api::DeleteApiTokenRequest>) -> Result<(), ApiError> {
    let (caller, api::DeleteApiTokenRequest { name, token }) = (caller_identity(request)?, request.get_ref());
    // A token may revoke itself, but not disable the other programs of its user.
    if caller.name == *name && caller.token.as_ref().is_some_and(|own| own.as_str() != token) {
        return Err(tokens::refusal_for_token().into());
    }
    let owner = find_managed_user(member, request, name).await?;
    change_user(member, &owner, |user| tokens::remove(user, token)).await
}
