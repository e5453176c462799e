//! `plasmavmc.UserService`. Root on a host needs no user, so nobody can lock himself out by deleting one.
//!
//! Must never: store, log or show a secret after it was handed out.

use plasmavmc_core::access::logins::revoke;
use plasmavmc_core::stored::{QuotaAmounts, UserScope};
use plasmavmc_core::view::ClusterView;
use plasmavmc_identity::{Secret, totp};
use plasmavmc_proto::api;
use plasmavmc_proto::api::user_service_server::UserService;
use plasmavmc_proto::api::{
    CreateUserRequest, CreateUserResponse, DeleteUserRequest, DeleteUserResponse, ListUsersRequest, ListUsersResponse,
    WhoAmIRequest, WhoAmIResponse,
};
use plasmavmc_proto::convert::role::role_from_api;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Entry, Key, SingletonId, Transaction, User};
use plasmavmc_types::{LabelKey, LabelValue, PortRanges, Role, ShortName, UserName};
use tonic::{Request, Response};

use crate::access::{authority, logins, oidc, tokens};
use crate::caller::Identity;
use crate::error::{ApiError, RpcResult, to_rpc_result};
use crate::update_mask::{Update, maskable, paths};
use crate::{Api, Member};

maskable!(api::Limits: key value max_vms max_vcpus max_memory_mb max_disk_mb networks ports);

fn user_to_api(name: &UserName, user: &User) -> api::User {
    api::User {
        name: name.to_string(),
        role: api::Role::from(user.role).into(),
        created_at_ms: user.created_at_ms,
        expires_at_ms: user.expires_at_ms,
        only: user.only.as_ref().map(limits_to_api),
        has_password: user.password_hash.is_some(),
        has_totp: user.totp.is_some(),
        is_from_oidc: user.oidc.is_some(),
    }
}

fn limits_to_api(limits: &UserScope) -> api::Limits {
    api::Limits {
        key: limits.key.to_string(),
        value: limits.value.to_string(),
        ports: limits.ports.to_string(),
        max_vms: limits.quota.vms,
        max_vcpus: limits.quota.vcpus,
        max_memory_mb: limits.quota.memory_mb,
        max_disk_mb: limits.quota.disk_mb,
        networks: limits.networks.iter().map(ToString::to_string).collect(),
    }
}

fn limits_from_api(role: Role, only: &api::Limits) -> Result<UserScope, ApiError> {
    if role == Role::Admin {
        return Err(ApiError::invalid_field(
            "only",
            "cannot be set for an admin: choose the role operator or viewer, or remove the user's limits",
        ));
    }
    Ok(UserScope {
        key: LabelKey::new(only.key.as_str())?,
        value: LabelValue::new(only.value.as_str())?,
        ports: PortRanges::new(&only.ports)?,
        networks: only
            .networks
            .iter()
            .map(|name| ShortName::new(name.as_str()))
            .collect::<Result<_, _>>()?,
        quota: QuotaAmounts {
            vms: only.max_vms,
            vcpus: only.max_vcpus,
            memory_mb: only.max_memory_mb,
            disk_mb: only.max_disk_mb,
        },
    })
}

fn check_networks_exist(view: &ClusterView, user: &User) -> Result<(), ApiError> {
    let mut networks = user.only.iter().flat_map(|only| &only.networks);
    match networks.find(|network| !view.networks.contains_key(*network)) {
        Some(unknown) => Err(ApiError::NetworkNotFound(unknown.to_string())),
        None => Ok(()),
    }
}

fn create_transaction(view: &ClusterView, name: &UserName, user: &User) -> Result<Transaction, ApiError> {
    // The invitation names the key of the cluster, and would be void with the old one.
    authority::check_no_key_rotation(view)?;
    if view.users.contains_key(name) {
        return Err(ApiError::UserNameTaken(name.to_string()));
    }
    check_networks_exist(view, user)?;
    let write = Transaction::new().expect_unchanged(Key::CONFIG, view.config.get(&SingletonId));
    Ok(write.create(Entry::User(name.clone(), user.clone())))
}

async fn create(member: &Member, request: &CreateUserRequest) -> Result<CreateUserResponse, ApiError> {
    let name = UserName::new(request.name.as_str())?;
    let role = role_from_api(request.role)?;
    let only = request
        .only
        .as_ref()
        .map(|only| limits_from_api(role, only))
        .transpose()?;
    let secret = Secret::generate();
    let created_at_ms = wall_ms();
    let user = User {
        expires_at_ms: tokens::expiry_ms(created_at_ms, request.valid_s),
        only,
        ..User::new(role, secret.hash(), created_at_ms)
    };
    let created = member
        .backend
        .change(|view| create_transaction(view, &name, &user).map(Some));
    created.await?;
    tracing::info!(user = %name, %role, "user created");
    Ok(CreateUserResponse {
        user: Some(user_to_api(&name, &user)),
        invitation: member.invitation(name.to_string(), secret)?.to_string(),
    })
}

fn updated_user(stored: &User, request: &api::UpdateUserRequest) -> Result<User, ApiError> {
    let role = match request.role {
        0 => stored.role,
        role => role_from_api(role)?,
    };
    let mut only = if request.remove_limits {
        None
    } else {
        stored.only.as_ref().map(limits_to_api)
    };
    let update = Update::new(request.only.clone().unwrap_or_default(), paths!(request))?;
    if !update.is_empty() {
        only = Some(update.apply_to(only.unwrap_or_default()));
    }
    if only.as_ref().is_some_and(|only| only.key.is_empty()) {
        let problem = "is required: limits apply to the VMs with a label, so specify that label too";
        return Err(ApiError::invalid_field("only.key", problem));
    }
    Ok(User {
        role,
        only: only.map(|only| limits_from_api(role, &only)).transpose()?,
        ..stored.clone()
    })
}

async fn update(member: &Member, request: &api::UpdateUserRequest) -> Result<api::User, ApiError> {
    let unknown = || ApiError::UserNotFound(request.name.clone());
    let name = UserName::new(request.name.as_str()).map_err(|_| unknown())?;
    let updated = member.backend.change_returning(|view| {
        let stored = view.users.get(&name).ok_or_else(unknown)?;
        let user = updated_user(&stored.value, request)?;
        check_networks_exist(view, &user)?;
        let shown = user_to_api(&name, &user);
        // An open page or console would go on with the rights that it began with.
        let (owner, keeps_logins) = (
            logins::login_owner(name.clone(), &user),
            user.has_same_access(&stored.value),
        );
        let write = Transaction::new().expect(Key::User(name.clone()), stored.revision);
        let write = write.put(Entry::User(name.clone(), user));
        Ok((
            Some(revoke(view, |login| !keeps_logins && login.owner == owner, write)),
            shown,
        ))
    });
    updated.await
}

async fn delete(member: &Member, name: &str) -> Result<api::User, ApiError> {
    let unknown = || ApiError::UserNotFound(name.to_owned());
    let user = UserName::new(name).map_err(|_| unknown())?;
    let deleted = member.backend.change_returning(|view| {
        let stored = view.users.get(&user).ok_or_else(unknown)?;
        let key = Key::User(user.clone());
        let write = Transaction::new().expect(key.clone(), stored.revision).delete(key);
        Ok((Some(write), user_to_api(&user, &stored.value)))
    });
    let removed = deleted.await?;
    tracing::info!(%user, "user deleted");
    Ok(removed)
}

#[tonic::async_trait]
impl UserService for Api {
    async fn create_user(&self, request: Request<CreateUserRequest>) -> RpcResult<CreateUserResponse> {
        to_rpc_result(create(&*self.member()?, request.get_ref()).await)
    }

    async fn list_users(&self, _: Request<ListUsersRequest>) -> RpcResult<ListUsersResponse> {
        let member = self.member()?;
        let backend = &member.backend;
        backend.catch_up().await?;
        let users = backend.read_view(|view| {
            let users = view.users.iter();
            users.map(|(name, user)| user_to_api(name, &user.value)).collect()
        });
        Ok(Response::new(ListUsersResponse { users }))
    }

    async fn update_user(&self, request: Request<api::UpdateUserRequest>) -> RpcResult<api::User> {
        to_rpc_result(update(&*self.member()?, request.get_ref()).await)
    }

    async fn delete_user(&self, request: Request<DeleteUserRequest>) -> RpcResult<DeleteUserResponse> {
        let user = delete(&*self.member()?, &request.get_ref().name).await?;
        Ok(Response::new(DeleteUserResponse { user: Some(user) }))
    }

    async fn who_am_i(&self, request: Request<WhoAmIRequest>) -> RpcResult<WhoAmIResponse> {
        let identity = request.extensions().get::<Identity>().ok_or(ApiError::NotLoggedIn)?;
        let user = self.member().ok().and_then(|member| {
            let name = UserName::new(identity.name.as_str()).ok()?;
            member
                .backend
                .read_view(|view| Some(user_to_api(&name, &view.users.get(&name)?.value)))
        });
        let user = user.unwrap_or_default();
        Ok(Response::new(WhoAmIResponse {
            name: identity.name.clone(),
            role: api::Role::from(identity.role).into(),
            only: user.only,
            has_password: user.has_password,
            has_totp: user.has_totp,
        }))
    }

    async fn set_password(&self, request: Request<api::SetPasswordRequest>) -> RpcResult<api::SetPasswordResponse> {
        logins::set_password(&*self.member()?, &self.passwords, &request).await?;
        Ok(Response::new(api::SetPasswordResponse {}))
    }

    async fn create_totp_secret(&self, request: Request<api::CreateTotpSecretRequest>) -> RpcResult<api::TotpSecret> {
        let name = UserName::new(request.get_ref().name.as_str()).map_err(ApiError::from)?;
        let secret = totp::generate_secret();
        let uri = format!("otpauth://totp/PlasmaVMC:{name}?secret={secret}&issuer=PlasmaVMC");
        Ok(Response::new(api::TotpSecret { secret, uri }))
    }

    async fn set_totp(&self, request: Request<api::SetTotpRequest>) -> RpcResult<api::SetTotpResponse> {
        logins::set_totp(&*self.member()?, &self.passwords, &request).await?;
        Ok(Response::new(api::SetTotpResponse {}))
    }

    async fn create_api_token(
        &self,
        request: Request<api::CreateApiTokenRequest>,
    ) -> RpcResult<api::CreateApiTokenResponse> {
        to_rpc_result(tokens::create(&*self.member()?, &self.passwords, &request).await)
    }

    async fn list_api_tokens(
        &self,
        request: Request<api::ListApiTokensRequest>,
    ) -> RpcResult<api::ListApiTokensResponse> {
        let tokens = tokens::list(&*self.member()?, &request).await?;
        Ok(Response::new(api::ListApiTokensResponse { tokens }))
    }

    async fn delete_api_token(
        &self,
        request: Request<api::DeleteApiTokenRequest>,
    ) -> RpcResult<api::DeleteApiTokenResponse> {
        tokens::delete(&*self.member()?, &request).await?;
        Ok(Response::new(api::DeleteApiTokenResponse {}))
    }

    async fn create_login_link(&self, request: Request<api::CreateLoginLinkRequest>) -> RpcResult<api::LoginLink> {
        to_rpc_result(logins::create_link(&*self.member()?, &request).await)
    }

    async fn log_in(&self, request: Request<api::LogInRequest>) -> RpcResult<api::LogInResponse> {
        Ok(logins::log_in(&*self.member()?, &self.passwords, &request).await?)
    }

    async fn begin_oidc_login(&self, request: Request<api::BeginOidcLoginRequest>) -> RpcResult<api::OidcRedirect> {
        Ok(Response::new(oidc::begin_login(
            &*self.member()?,
            &request.get_ref().redirect_uri,
        )))
    }

    async fn get_oidc(&self, _: Request<api::GetOidcRequest>) -> RpcResult<api::Oidc> {
        to_rpc_result(oidc::get(&*self.member()?).await)
    }

    async fn set_oidc(&self, request: Request<api::SetOidcRequest>) -> RpcResult<api::Oidc> {
        to_rpc_result(oidc::set(&*self.member()?, request.get_ref()).await)
    }

    async fn log_out(&self, request: Request<api::LogOutRequest>) -> RpcResult<api::LogOutResponse> {
        Ok(logins::log_out(&*self.member()?, &request).await?)
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_store::{KeyRotation, KeyRotationStep};

    use super::*;

    #[test]
    fn a_change_of_a_user_keeps_what_it_does_not_name() {
        let limits = api::Limits {
            key: "owner".to_owned(),
            value: "bob".to_owned(),
            max_vms: 3,
            ports: "80".to_owned(),
            ..api::Limits::default()
        };
        let bob = User {
            only: Some(limits_from_api(Role::Operator, &limits).unwrap()),
            ..User::new(Role::Operator, [1; 32], 1)
        };
        let after = |edit: fn(&mut api::UpdateUserRequest)| {
            let mut request = api::UpdateUserRequest::default();
            edit(&mut request);
            let user = updated_user(&bob, &request).ok()?;
            Some((user.role, user.only.as_ref().map(limits_to_api)))
        };
        let viewer = after(|it| it.set_role(api::Role::Viewer));
        assert_eq!(viewer, Some((Role::Viewer, Some(limits.clone()))));
        let with_vcpus = api::Limits {
            max_vcpus: 4,
            ..limits.clone()
        };
        let changed = after(|it| it.only.get_or_insert_default().max_vcpus = 4);
        assert_eq!(changed, Some((Role::Operator, Some(with_vcpus))));
        let cleared = after(|it| it.update_mask.get_or_insert_default().paths = vec!["max_vms".to_owned()]);
        assert_eq!(
            cleared,
            Some((Role::Operator, Some(api::Limits { max_vms: 0, ..limits })))
        );
        assert_eq!(after(|it| it.remove_limits = true), Some((Role::Operator, None)));
        assert_eq!(after(|it| it.set_role(api::Role::Admin)), None);
        assert_eq!(
            after(|it| it.update_mask.get_or_insert_default().paths = vec!["typo".to_owned()]),
            None
        );
    }

    #[test]
    fn nobody_is_invited_while_the_key_of_the_cluster_is_replaced() {
        let user = User::new(Role::Viewer, [1; 32], 1);
        for (step, is_added) in [
            (KeyRotationStep::Offered, false),
            (KeyRotationStep::Shown, false),
            (KeyRotationStep::Done, true),
        ] {
            let mut view = ClusterView::default();
            view.edit_settings(|config| {
                config.key_change = Some(KeyRotation {
                    authority: "a".to_owned(),
                    step,
                });
            });
            let added = create_transaction(&view, &UserName::new("alice").unwrap(), &user);
            assert_eq!(added.is_ok(), is_added, "{added:?}");
        }
    }
}
